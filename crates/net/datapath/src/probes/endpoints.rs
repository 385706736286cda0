//! The network namespaces of the probe client and the probe server.
//!
//! **Invariant:** they have no mount, so they and their links disappear with the process.

use std::fs::File;
use std::net::{IpAddr, TcpListener};

use gantry_env::{Env, System};
use gantry_model::DurationMs;
use gantry_model::net::Ipv4Net;
use gantry_netplan::{Gateway, Plan, ProbeAddresses, ReplicaInterface, mapped_ipv6};
use nix::sched::{CloneFlags, setns};

use crate::endpoint::{self, Endpoint, HostEntries};
use crate::links::Links;
use crate::{NetworkError, namespace};

/// The TCP port of the probe server. It is in a namespace of its own, so any port would do.
pub(super) const SERVER_PORT: u16 = 7606;

/// The MTU of the links, Ethernet's. Probes are small.
const MTU: u32 = 1500;

/// The attached namespaces.
pub(super) struct Endpoints {
    pub(super) gateway: Gateway,
    pub(super) has_ipv6: bool,
    pub(super) client: File,
    /// On the monotonic clock.
    pub(super) attached_at: DurationMs,
    /// Keep the server's namespace alive. No probe completes its handshake, so there is nothing to accept.
    _listeners: Vec<TcpListener>,
}

impl Endpoints {
    /// Creates both namespaces, and replaces any links with these names.
    pub(super) async fn attach(
        links: &Links,
        names: &[String; 2],
        plan: &Plan,
        has_ipv6: bool,
    ) -> Result<Self, NetworkError> {
        let addresses = ProbeAddresses::of(plan.gateway.subnet);
        let interfaces = [addresses.client, addresses.server].map(|address| ReplicaInterface {
            ipv6: has_ipv6,
            ..ReplicaInterface::plain(address)
        });
        let endpoint = |index: usize| Endpoint {
            name: &names[index],
            interface: &interfaces[index],
            // With the subnet's prefix, the kernel would take these addresses for broadcast addresses.
            gateway: Gateway {
                address: plan.gateway.address,
                subnet: Ipv4Net::new(interfaces[index].address, 32),
            },
            mtu: MTU,
            pools: &[],
        };
        let client = namespace::create_unmounted().await?;
        endpoint::attach_namespace(links, &client, &endpoint(0)).await?;
        let server = namespace::create_unmounted().await?;
        endpoint::attach_namespace(links, &server, &endpoint(1)).await?;
        let mut listen = vec![IpAddr::V4(addresses.server)];
        listen.extend(has_ipv6.then(|| IpAddr::V6(mapped_ipv6(addresses.server))));
        let server_file = server.file;
        let listeners = namespace::on_own_thread(move || {
            setns(&server_file, CloneFlags::CLONE_NEWNET)?;
            listen
                .into_iter()
                .map(|address| TcpListener::bind((address, SERVER_PORT)))
                .collect()
        });
        Ok(Self {
            gateway: plan.gateway,
            has_ipv6,
            client: client.file,
            _listeners: listeners.await?,
            attached_at: System.monotonic(),
        })
    }

    /// Returns whether the node still routes both addresses to their links. Other software may have removed a link or a route.
    pub(super) async fn is_intact(&self, links: &Links, names: &[String; 2]) -> Result<bool, NetworkError> {
        let addresses = ProbeAddresses::of(self.gateway.subnet);
        let entries = HostEntries::read(links).await?;
        let mut pairs = names.iter().zip([addresses.client, addresses.server]);
        Ok(pairs.all(|(name, address)| entries.link_to(name, address).is_some()))
    }
}
