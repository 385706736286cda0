//! The network of standalone containers: a node-local pool with masqueraded egress, and ingress through ports published
//! on this node.
//!
//! As in the service network, each container has its own veth pair and the node routes between them. The cluster is not
//! involved, so this network works while no server is reachable.
//!
//! **Invariant:** this network has its own link names, route protocol and table; neither network touches the other's
//! resources. They share only the anchor table.
//! **Invariant:** applied state outlives the agent: a new agent adopts containers with their addresses and ports.
//! Out of scope: allocating ports and names (the agent).

mod addresses;
mod rules;

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use gantry_env::{Env, System};
use gantry_model::ReplicaId;
use gantry_model::net::Ipv4Net;
use gantry_netplan::{Gateway, HostListener, StaleFlows};
use tokio::runtime::Handle;
use tokio::sync::RwLock;

use crate::conntrack::{self, RemovedEndpoints};
use crate::endpoint::{self, Endpoint, HostEntries};
use crate::firewall::{Anchor, Firewall, Requirements, poll_legacy};
use crate::inventory::Inventory;
use crate::link_events::LinkFilter;
use crate::links::{LOCAL_PROTOCOL, Links};
use crate::netfilter::Netfilter;
use crate::node::{self, Names};
use crate::routes::Target;
use crate::watch::{Drift, DriftKind, DriftWatcher};
use crate::{Config, HostSocket, NetworkError, RecentListeners, namespace, nft, nft_comparison, sysctl};
use addresses::AddressAllocator;

pub use rules::LocalPort;

/// Pools to try, in order, if none is configured. None overlaps the cluster's defaults.
const POOLS: [(Ipv4Addr, u8); 6] = [
    (Ipv4Addr::new(172, 30, 0, 0), 16),
    (Ipv4Addr::new(172, 29, 0, 0), 16),
    (Ipv4Addr::new(172, 28, 0, 0), 16),
    (Ipv4Addr::new(172, 27, 0, 0), 16),
    (Ipv4Addr::new(192, 168, 224, 0), 20),
    (Ipv4Addr::new(192, 168, 208, 0), 20),
];
/// Stores the pool in use, so that the next agent reuses it.
const POOL_FILE: &str = "pool";

/// Names of a local network's resources. Two networks on one host need different names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalConfig {
    /// Name of the link that has the gateway address, at most 15 characters.
    pub link: String,
    /// The nftables table.
    pub table: String,
    /// Directory of the containers' network namespaces, created if missing. Must be on a file system that is cleared on
    /// reboot.
    pub run_dir: PathBuf,
    /// The container address pool. If unset, a non-conflicting pool is chosen.
    pub pool: Option<Ipv4Net>,
    /// The service network's [`Config::anchor_dir`]. If it is set, `table` must be that network's table followed by `_local`.
    pub anchor_dir: Option<PathBuf>,
}

/// A container's attachment to the network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalAttachment {
    /// The network namespace file.
    pub namespace: PathBuf,
    /// The container's address.
    pub address: Ipv4Addr,
    /// The node's address as seen from the container.
    pub gateway: Ipv4Addr,
}

/// The network of standalone containers. All methods may be called concurrently.
pub struct LocalNetwork {
    names: Names,
    configured: Option<Ipv4Net>,
    links: Links,
    firewall: Firewall,
    anchor: Anchor,
    /// The applied settings, or `None` before first use. Adding or removing individual ports holds the read lock until
    /// the kernel has the change, and replacing all rules holds the write lock. Otherwise a stale ruleset could restore
    /// a withdrawn port or drop a newly published one. Likewise, a container is attached under the read lock, so that a repair
    /// sees no partially created link.
    link_settings: RwLock<Option<LinkSettings>>,
    state: Mutex<State>,
    netfilter: Arc<Netfilter>,
    watch: DriftWatcher,
}

#[derive(Clone, Copy)]
struct LinkSettings {
    gateway: Gateway,
    mtu: u32,
}

#[derive(Default)]
struct State {
    addresses: AddressAllocator,
    ports: BTreeSet<LocalPort>,
    recent_listeners: RecentListeners,
    /// Listeners of host programs that the rules exempt.
    host_listeners: BTreeSet<HostListener>,
}

impl LocalNetwork {
    /// Opens the network in the calling thread's network namespace without changing anything.
    ///
    /// # Errors
    /// Fails if a configured name is invalid or the netlink socket cannot be opened. Must be called inside a tokio
    /// runtime.
    pub fn new(config: LocalConfig) -> Result<Self, NetworkError> {
        let names = Config {
            link: config.link,
            table: config.table,
            run_dir: config.run_dir,
            ..Config::default()
        };
        let names = Names::new(names, "gl")?;
        let netfilter = Arc::new(Netfilter::default());
        Ok(Self {
            watch: DriftWatcher::start(
                vec![names.table.clone()],
                LinkFilter::new(&names, LOCAL_PROTOCOL.into()),
                Arc::clone(&netfilter),
                poll_legacy,
            )?,
            firewall: Firewall::new(&names.table),
            anchor: Anchor::new(config.anchor_dir, &names),
            names,
            configured: config.pool,
            links: Links::with_protocol(&Handle::current(), LOCAL_PROTOCOL)?,
            link_settings: RwLock::new(None),
            state: Mutex::default(),
            netfilter,
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adopts a container from a previous agent. Call this before any other operation.
    pub fn adopt(&self, container: ReplicaId, address: Ipv4Addr, ports: impl IntoIterator<Item = LocalPort>) {
        let mut state = self.state();
        state.addresses.reserve(container, address);
        state.ports.extend(ports);
    }

    /// Creates the gateway, routes and rules on first use, and returns the gateway. `avoid` lists pools in use that do
    /// not appear in this node's routes.
    ///
    /// # Errors
    /// Fails if the configured pool or all default pools overlap a route, or if the kernel rejects a change.
    pub async fn ensure(&self, avoid: &[Ipv4Net]) -> Result<Gateway, NetworkError> {
        Ok(self.link_settings(avoid).await?.gateway)
    }

    /// Returns the name of the link that has the gateway address, and the MTU of the containers. `None` before first use.
    pub async fn link(&self) -> Option<(String, u32)> {
        let link_settings = (*self.link_settings.read().await)?;
        Some((self.names.link.clone(), link_settings.mtu))
    }

    async fn link_settings(&self, avoid: &[Ipv4Net]) -> Result<LinkSettings, NetworkError> {
        if let Some(link_settings) = *self.link_settings.read().await {
            return Ok(link_settings);
        }
        let mut link_settings = self.link_settings.write().await;
        if let Some(link_settings) = *link_settings {
            return Ok(link_settings);
        }
        let applied = self.apply(self.choose_pool(avoid).await?).await?;
        *link_settings = Some(applied);
        Ok(applied)
    }

    /// Waits until the applied state may have been changed externally. See [`NodeDatapath::wait_for_drift`](crate::NodeDatapath::wait_for_drift).
    pub async fn wait_for_drift(&self) -> Drift {
        self.watch.wait_for_drift().await
    }

    /// Compares the given kinds of kernel state with the desired state, and restores what differs. Does nothing before first use.
    ///
    /// # Errors
    /// Fails if the kernel rejects a change.
    pub async fn repair(&self, drift: Drift) -> Result<(), NetworkError> {
        let mut link_settings = self.link_settings.write().await;
        let Some(link_settings) = link_settings.as_mut() else {
            return Ok(());
        };
        let pool = link_settings.gateway.subnet;
        if drift.rules {
            self.repair_rules(pool).await?;
        }
        if drift.firewall && self.firewall.allow(Requirements::of_pool(pool)).await {
            self.watch.record_repair(DriftKind::Firewall);
        }
        if drift.links {
            let names = [self.names.link.as_str()];
            let before = Inventory::read(&self.links, &names).await?;
            *link_settings = self.ensure_links(pool).await?;
            let mut restored = Inventory::read(&self.links, &names).await?.added_since(&before);
            restored.extend(self.repair_container_links(*link_settings).await?);
            self.watch.record_restored(DriftKind::Links, &restored);
        }
        if drift == Drift::ALL {
            self.anchor.ensure_standalone(&self.watch, pool).await;
        }
        Ok(())
    }

    async fn repair_rules(&self, pool: Ipv4Net) -> Result<(), NetworkError> {
        let Some(generation) = self.watch.unverified_generation() else {
            return Ok(());
        };
        let table = &self.names.table;
        if nft_comparison::is_modified(table, self.render(pool)).await? {
            self.commit(&self.render(pool)).await?;
            self.watch
                .record_restored(DriftKind::Rules, &[format!("table {table}")]);
        }
        self.watch.set_verified(generation);
        Ok(())
    }

    /// Reattaches the containers whose link, route or neighbor entry is missing, and describes them.
    async fn repair_container_links(&self, link_settings: LinkSettings) -> Result<Vec<String>, NetworkError> {
        let entries = HostEntries::read(&self.links).await?;
        let mut restored = Vec::new();
        for container in self.names.replicas()? {
            let Some(address) = self.state().addresses.get(container) else {
                continue;
            };
            let is_connected = entries.link_to(&self.names.replica_link(container), address).is_some();
            if !is_connected && namespace::exists(&self.names.namespace(container)) {
                self.attach_at(link_settings, container, address).await?;
                restored.push(format!("link of container {container}"));
            }
        }
        Ok(restored)
    }

    async fn apply(&self, pool: Ipv4Net) -> Result<LinkSettings, NetworkError> {
        self.firewall.allow(Requirements::of_pool(pool)).await;
        let link_settings = self.ensure_links(pool).await?;
        self.commit(&self.render(pool)).await?;
        self.anchor.ensure_standalone(&self.watch, pool).await;
        Ok(link_settings)
    }

    async fn ensure_links(&self, pool: Ipv4Net) -> Result<LinkSettings, NetworkError> {
        sysctl::set("ipv4/ip_forward", "1")?;
        let address = pool.address(1).unwrap_or_else(|| pool.base());
        self.links.ensure_gateway(&self.names.link, address).await?;
        sysctl::set_if_present(&format!("ipv6/conf/{}/disable_ipv6", self.names.link), "1")?;
        // Reject traffic to removed containers immediately, instead of sending it to the default route.
        if self.links.own_routes().await?.get(&pool) != Some(&Target::Unreachable) {
            self.links.set_route(pool, Target::Unreachable).await?;
        }
        let gateway = Gateway { address, subnet: pool };
        Ok(LinkSettings {
            gateway,
            mtu: node::smallest_mtu(&self.links, BTreeSet::new()).await?,
        })
    }

    /// Commits one transaction to this network's table.
    async fn commit(&self, text: &str) -> Result<(), NetworkError> {
        self.watch.tracked(nft::commit(&self.names.table, text)).await
    }

    fn render(&self, pool: Ipv4Net) -> String {
        let state = self.state();
        rules::render(&self.names.table, pool, &state.ports, &state.host_listeners)
    }

    /// Returns the pool of the network with this [`LocalConfig::run_dir`], once it has been used. Reads a file.
    #[must_use]
    pub fn chosen_pool(run_dir: &Path) -> Option<Ipv4Net> {
        fs::read_to_string(run_dir.join(POOL_FILE)).ok()?.trim().parse().ok()
    }

    /// Returns the configured pool, else the previously used one, else the first default pool without a conflict.
    async fn choose_pool(&self, avoid: &[Ipv4Net]) -> Result<Ipv4Net, NetworkError> {
        let path = self.names.run_dir().join(POOL_FILE);
        let before = Self::chosen_pool(self.names.run_dir());
        let wanted = self.configured.or(before);
        if let (Some(before), Some(wanted)) = (before, wanted)
            && before == wanted
        {
            return Ok(wanted);
        }
        let mut taken = self.links.foreign_routes().await?;
        taken.extend(avoid);
        let conflict = |pool: Ipv4Net| taken.iter().copied().find(|route| route.overlaps(pool));
        let chosen = match wanted {
            Some(pool) => match conflict(pool) {
                Some(route) => return Err(NetworkError::PoolOverlap { pool, route }),
                None => pool,
            },
            None => {
                let pools = POOLS.map(|(base, prefix)| Ipv4Net::new(base, prefix));
                let free = pools.into_iter().find(|pool| conflict(*pool).is_none());
                free.ok_or(NetworkError::NoPool)?
            }
        };
        fs::create_dir_all(self.names.run_dir()).map_err(sysctl::failed("create the parent directory of", &path))?;
        fs::write(&path, format!("{chosen}\n")).map_err(sysctl::failed("write", &path))?;
        Ok(chosen)
    }

    /// Gives the container a network namespace and an address, keeping existing ones.
    ///
    /// # Errors
    /// Fails if no address is free or the kernel rejects a change. A retry resumes where this call stopped.
    pub async fn attach(&self, container: ReplicaId, avoid: &[Ipv4Net]) -> Result<LocalAttachment, NetworkError> {
        let link_settings = self.link_settings(avoid).await?;
        let _shared = self.link_settings.read().await;
        let pool = link_settings.gateway.subnet;
        let address = self.state().addresses.allocate(container, pool);
        let address = address.ok_or(NetworkError::PoolExhausted { pool })?;
        self.attach_at(link_settings, container, address).await
    }

    async fn attach_at(
        &self,
        link_settings: LinkSettings,
        container: ReplicaId,
        address: Ipv4Addr,
    ) -> Result<LocalAttachment, NetworkError> {
        let namespace = self.names.namespace(container);
        let endpoint = Endpoint {
            name: &self.names.replica_link(container),
            interface: &gantry_netplan::ReplicaInterface::plain(address),
            gateway: link_settings.gateway,
            mtu: link_settings.mtu,
            pools: &[link_settings.gateway.subnet],
        };
        endpoint::attach(&self.links, &namespace, &endpoint).await?;
        Ok(LocalAttachment {
            namespace,
            address,
            gateway: link_settings.gateway.address,
        })
    }

    /// Releases the container's namespace and address, if any.
    ///
    /// # Errors
    /// Fails if the namespace cannot be unmounted. The address then stays allocated.
    pub fn detach(&self, container: ReplicaId) -> Result<(), NetworkError> {
        namespace::release(&self.names.namespace(container))?;
        self.state().addresses.release(container);
        Ok(())
    }

    /// Makes the container use the existing `namespace`, which is already on another network. Call this before
    /// attaching.
    ///
    /// # Errors
    /// Fails if the file cannot be mounted or a stale link cannot be removed.
    pub async fn share_namespace(&self, container: ReplicaId, namespace: &Path) -> Result<(), NetworkError> {
        let _shared = self.link_settings.read().await;
        endpoint::share_namespace(&self.links, &self.names, container, namespace).await
    }

    /// Disconnects a container from this network while its namespace stays in use. Does nothing if the container is not
    /// attached.
    ///
    /// # Errors
    /// Fails if the namespace cannot be unmounted or the link cannot be removed. The address then stays allocated.
    pub async fn disconnect(&self, container: ReplicaId) -> Result<(), NetworkError> {
        let _shared = self.link_settings.read().await;
        node::disconnect(&self.links, &self.names, container).await?;
        self.state().addresses.release(container);
        Ok(())
    }

    /// Publishes container ports on the node.
    ///
    /// # Errors
    /// Fails if the kernel rejects the rules. No port is published in that case.
    pub async fn publish(&self, ports: &[LocalPort], avoid: &[Ipv4Net]) -> Result<(), NetworkError> {
        if ports.is_empty() {
            return Ok(());
        }
        self.link_settings(avoid).await?;
        let table = &self.names.table;
        let guard = self.link_settings.read().await;
        let fresh: Vec<LocalPort> = {
            let mut state = self.state();
            ports
                .iter()
                .filter(|port| state.ports.insert(**port))
                .copied()
                .collect()
        };
        let is_added = fresh.is_empty() || self.commit(&rules::add(table, &fresh)).await.is_ok();
        drop(guard);
        // If the update failed, the table was modified externally and only a full replacement is sure to apply.
        if !is_added && let Err(error) = self.replace_rules().await {
            self.state().ports.retain(|port| !fresh.contains(port));
            return Err(error);
        }
        let udp = fresh.iter().filter(|port| port.is_udp());
        let stale = StaleFlows {
            ports: udp.clone().map(|port| port.published).collect(),
            targets: udp.map(|port| port.to).collect(),
            ..StaleFlows::default()
        };
        if let Err(error) = conntrack::delete_stale(&self.netfilter, stale).await {
            tracing::warn!(%error, "failed to delete stale conntrack entries");
        }
        Ok(())
    }

    /// Yields published ports to host programs that started listening on them, and reclaims ports that they closed.
    /// Call this periodically.
    ///
    /// # Errors
    /// Fails if the kernel rejects the rules. The next call retries.
    pub async fn protect_host_ports(&self) -> Result<(), NetworkError> {
        let key = |port: &LocalPort| (port.protocol, port.published);
        let published = self.state().ports.iter().map(key).collect();
        let sockets = HostSocket::list(published).await;
        let seen = sockets.iter().flat_map(HostSocket::listeners);
        let seen = seen.filter(|listener| listener.address.is_ipv4());
        let after = self.state().recent_listeners.update(seen, System.monotonic());
        let link_settings = self.link_settings.read().await;
        let before = self.state().host_listeners.clone();
        if after == before || link_settings.is_none() {
            return Ok(());
        }
        self.commit(&rules::host_chain(&self.names.table, &after)).await?;
        for HostListener { protocol, address } in after.difference(&before) {
            tracing::warn!(%protocol, %address, "a container's published port is in use by a host program, which keeps the port");
        }
        let stale = StaleFlows::of_listeners(&before, &after);
        self.state().host_listeners = after;
        conntrack::delete_stale(&self.netfilter, stale).await
    }

    /// Replaces the table with the currently published ports.
    async fn replace_rules(&self) -> Result<(), NetworkError> {
        let link_settings = self.link_settings.write().await;
        let Some(LinkSettings { gateway, .. }) = *link_settings else {
            return Ok(());
        };
        self.commit(&self.render(gateway.subnet)).await
    }

    /// Returns the container's published ports.
    pub fn ports_of(&self, container: ReplicaId) -> Vec<LocalPort> {
        let state = self.state();
        let address = state.addresses.get(container);
        let ports = state.ports.iter().filter(|port| Some(port.to) == address);
        ports.copied().collect()
    }

    /// Unpublishes ports. Open connections continue as long as their container runs.
    ///
    /// # Errors
    /// Fails if the kernel rejects the rules. The ports then stay published.
    pub async fn unpublish(&self, ports: &[LocalPort]) -> Result<(), NetworkError> {
        let guard = self.link_settings.read().await;
        let removed: Vec<LocalPort> = {
            let mut state = self.state();
            ports.iter().filter(|port| state.ports.remove(port)).copied().collect()
        };
        if removed.is_empty() || guard.is_none() {
            return Ok(());
        }
        let table = &self.names.table;
        let deleted = self.commit(&rules::delete(table, &removed)).await;
        drop(guard);
        if deleted.is_err()
            && let Err(error) = self.replace_rules().await
        {
            self.state().ports.extend(removed);
            return Err(error);
        }
        if removed.iter().any(LocalPort::is_udp) {
            let to: BTreeSet<Ipv4Addr> = removed.iter().map(|port| port.to).collect();
            let containers = to.iter().map(|address| Ipv4Net::new(*address, 32)).collect();
            conntrack::delete_udp(&self.netfilter, containers, Arc::new(RemovedEndpoints::Only(to))).await?;
        }
        Ok(())
    }

    /// Lists the containers that have a namespace on this node, including stale ones.
    ///
    /// # Errors
    /// Fails if the run directory cannot be read.
    pub fn list(&self) -> Result<Vec<ReplicaId>, NetworkError> {
        self.names.replicas()
    }

    /// Removes everything this network created, except the anchor table, which [`NodeDatapath::teardown`](crate::NodeDatapath::teardown) removes.
    ///
    /// # Errors
    /// Stops at the first resource that cannot be removed.
    pub async fn teardown(&self) -> Result<(), NetworkError> {
        let mut link_settings = self.link_settings.write().await;
        *link_settings = None;
        nft::delete_table(&self.names.table).await?;
        self.firewall.remove_rules().await?;
        let path = self.names.run_dir().join(POOL_FILE);
        if let Err(source) = fs::remove_file(&path)
            && source.kind() != io::ErrorKind::NotFound
        {
            return Err(sysctl::failed("remove", &path)(source));
        }
        node::teardown(&self.links, &self.names).await?;
        *self.state() = State::default();
        Ok(())
    }
}
