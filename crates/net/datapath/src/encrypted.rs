//! A node's two WireGuard links to all other nodes. The active link carries traffic while the spare link has the next
//! key. See `gantry_model::KeyEpoch` for when the cluster switches links.
//!
//! **Invariant:** a link's key is rotated only while no node sends through that link.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use arc_swap::ArcSwap;
use gantry_model::{KeyEpoch, TunnelKey};
use gantry_netplan::{Plan, TunnelEnd};
use rtnetlink::LinkWireguard;
use tokio::sync::Mutex;

use crate::NetworkError;
use crate::links::Links;
use crate::node::Names;
use crate::wireguard::{Device, KeyFile, Peer, UserspaceLink};

/// UDP ports of the two links on every node, next to the VXLAN port (7602).
const PORTS: [u16; 2] = gantry_model::system_ports::WIREGUARD_PORTS;
/// WireGuard overhead per packet: 40 bytes for IPv6, 8 for UDP and 32 for WireGuard itself.
pub(crate) const WIREGUARD_OVERHEAD: u32 = 80;

/// The status of a node's WireGuard links, as reported to the leader and other nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TunnelStatus {
    /// Public keys. `None` if the kernel supports neither WireGuard nor TUN.
    pub keys: [Option<TunnelKey>; 2],
    /// Whether the links are the kernel's rather than userspace ones.
    pub is_in_kernel: bool,
    /// The epoch in which the spare link's key was rotated. Set once all other nodes are reachable with that key.
    pub rotated_in: Option<u64>,
}

/// The active and spare WireGuard links.
pub(crate) struct EncryptedLinks {
    names: [String; 2],
    /// Userspace fallbacks, used if the kernel lacks WireGuard.
    userspace: [Option<UserspaceLink>; 2],
    key_files: [KeyFile; 2],
    status: ArcSwap<TunnelStatus>,
    applied: Mutex<AppliedState>,
}

/// The state that was applied to the kernel.
#[derive(Default)]
struct AppliedState {
    /// Interface index and peers of each link.
    links: [(u32, BTreeSet<Peer>); 2],
    /// The epoch in which the spare link's key was rotated.
    rotated_in: Option<u64>,
}

impl EncryptedLinks {
    pub(crate) fn new(node: &Names) -> Self {
        let names = node.tunnel_links().wireguard;
        let userspace = [0, 1].map(|index| {
            Some(UserspaceLink {
                link: names[index].clone(),
                port: PORTS[index],
                dir: node.run_dir().with_file_name(&names[index]),
                arguments: node.tunnel_daemon_args.clone()?,
            })
        });
        Self {
            key_files: names
                .each_ref()
                .map(|name| KeyFile(node.key_dir.as_ref().map(|dir| dir.join(name)))),
            userspace,
            names,
            status: ArcSwap::default(),
            applied: Mutex::default(),
        }
    }

    pub(crate) fn status(&self) -> TunnelStatus {
        **self.status.load()
    }

    /// Creates the links, keeping existing keys.
    pub(crate) async fn init(&self, links: &Links) -> Result<(), NetworkError> {
        for index in [0, 1] {
            self.init_link(links, index).await?;
        }
        Ok(())
    }

    async fn init_link(&self, links: &Links, index: usize) -> Result<(), NetworkError> {
        let name = &self.names[index];
        if links.find(name).await?.is_none() {
            let added = links.add(LinkWireguard::new(name).build(), name).await;
            match (added, self.userspace[index].clone()) {
                (Err(_), Some(userspace)) => on_thread(name, move || userspace.add()).await?,
                (added, _) => added?,
            }
        }
        let file = self.key_files[index].clone();
        let key = self
            .on_device(links, index, move |device| device.ensure_key(&file))
            .await?;
        let is_in_kernel = links.find(name).await?.is_some_and(|link| !link.is_tun);
        self.update_status(|status| {
            status.keys[index] = Some(key);
            status.is_in_kernel = is_in_kernel;
        });
        Ok(())
    }

    /// Runs `work` on the link's device. A link keeps the type (kernel or userspace) that it was created with.
    async fn on_device<T: Send + 'static>(
        &self,
        links: &Links,
        index: usize,
        work: impl FnOnce(&Device) -> std::io::Result<T> + Send + 'static,
    ) -> Result<T, NetworkError> {
        let name = &self.names[index];
        let port = PORTS[index];
        let is_tun = links.find(name).await?.is_some_and(|link| link.is_tun);
        let device = match &self.userspace[index] {
            Some(userspace) if is_tun => Device::Userspace(userspace.clone()),
            Some(_) | None => Device::Kernel {
                link: name.clone(),
                port,
            },
        };
        on_thread(name, move || work(&device)).await
    }

    fn update_status(&self, change: impl FnOnce(&mut TunnelStatus)) {
        let mut status = self.status();
        change(&mut status);
        self.status.store(status.into());
    }

    /// Returns whether both this node and the peer have a key for the current epoch.
    pub(crate) fn can_reach(&self, end: &TunnelEnd, plan: &Plan) -> bool {
        let active = plan.key_epoch.active();
        let theirs = plan.keys.get(&end.subnet).and_then(|keys| keys[active]);
        theirs.is_some() && self.status().keys[active].is_some()
    }

    /// Configures all nodes that have keys as peers of both links, for an underlay with the given MTU. Returns the
    /// index of the active link, or `None` if this node has no keys. Set `force` if a node does not reply through
    /// the active link.
    pub(crate) async fn ensure(
        &self,
        links: &Links,
        plan: &Plan,
        mtu: u32,
        force: bool,
    ) -> Result<Option<u32>, NetworkError> {
        if self.status().keys == [None; 2] {
            return Ok(None);
        }
        let mut applied = self.applied.lock().await;
        let epoch = plan.key_epoch;
        if epoch.is_settled && applied.rotated_in != Some(epoch.number) {
            log_failure(self.rotate_key(links, epoch, &mut applied).await);
        }
        for (index, name) in self.names.iter().enumerate() {
            if links.find(name).await?.is_none() {
                // The link was removed externally. A kernel link loses its key when removed.
                self.init_link(links, index).await?;
            }
            let link = links
                .ensure_tunnel(name, mtu.saturating_sub(WIREGUARD_OVERHEAD), plan.gateway.address)
                .await?;
            let desired = (link.index, peers(plan, index));
            if applied.links[index] != desired || !link.has_carrier || (force && index == epoch.active()) {
                let known = desired.1.clone();
                let connected = self
                    .on_device(links, index, move |device| device.set_peers(&known))
                    .await;
                applied.links[index] = (link.index, BTreeSet::new());
                log_failure(connected.map(|()| applied.links[index] = desired));
            }
        }
        log_failure(self.check_spare(links, plan, &applied).await);
        Ok(Some(applied.links[epoch.active()].0))
    }

    /// Rotates the spare link's key. Its peers are re-added, so that only handshakes with the new key count.
    async fn rotate_key(&self, links: &Links, epoch: KeyEpoch, applied: &mut AppliedState) -> Result<(), NetworkError> {
        let index = epoch.spare();
        let name = &self.names[epoch.spare()];
        if links.find(name).await?.is_none() {
            self.init_link(links, index).await?;
        }
        let file = self.key_files[index].clone();
        let key = self
            .on_device(links, index, move |device| device.rotate_key(&file))
            .await?;
        self.update_status(|status| status.keys[index] = Some(key));
        applied.links[index] = Default::default();
        applied.rotated_in = Some(epoch.number);
        Ok(())
    }

    /// Records the rotation as complete once all other nodes have responded through the spare link.
    async fn check_spare(&self, links: &Links, plan: &Plan, applied: &AppliedState) -> Result<(), NetworkError> {
        let epoch = plan.key_epoch;
        let is_pending = applied.rotated_in == Some(epoch.number) && self.status().rotated_in != applied.rotated_in;
        let (_, peers) = &applied.links[epoch.spare()];
        if !is_pending || peers.len() < plan.keys.len() {
            return Ok(());
        }
        let responsive = self.on_device(links, epoch.spare(), Device::handshaken_peers).await?;
        if peers.iter().all(|peer| responsive.contains(&peer.key)) {
            self.update_status(|status| status.rotated_in = applied.rotated_in);
        }
        Ok(())
    }

    pub(crate) async fn teardown(&self, links: &Links) -> Result<(), NetworkError> {
        *self.applied.lock().await = AppliedState::default();
        self.status.store(Default::default());
        for (name, userspace) in self.names.iter().zip(self.userspace.clone()) {
            if let Some(userspace) = userspace {
                on_thread(name, move || userspace.remove()).await?;
            }
            links.delete(name).await?;
        }
        Ok(())
    }
}

/// Logs a failure on one link. It is retried on the next apply and does not disturb working transports.
fn log_failure(result: Result<(), NetworkError>) {
    if let Err(error) = result {
        tracing::warn!(
            error = &error as &dyn std::error::Error,
            "failed to configure WireGuard link"
        );
    }
}

/// Returns the peers of one link. Every node with a key may send, regardless of the transport that this node uses to
/// reach it.
fn peers(plan: &Plan, index: usize) -> BTreeSet<Peer> {
    let ends = plan.tunnel_ends().into_iter();
    let peers = ends.filter_map(|end| {
        Some(Peer {
            key: plan.keys.get(&end.subnet)?[index]?,
            endpoint: SocketAddr::new(end.node, PORTS[index]),
            subnet: end.subnet,
        })
    });
    peers.collect()
}

async fn on_thread<T: Send + 'static>(
    link: &str,
    work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> Result<T, NetworkError> {
    let result = tokio::task::spawn_blocking(work).await;
    let result = result.unwrap_or_else(|panic| Err(std::io::Error::other(panic)));
    let link = link.to_string();
    result.map_err(|source| NetworkError::Tunnel { link, source })
}
