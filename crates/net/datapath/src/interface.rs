//! What a standalone container may choose about its interface: the MAC address and static addresses.
//!
//! The node translates a static address to the one that it routes to the container. Rules in the container's namespace translate it
//! back, so programs can bind it, while isolation and routing deal with one address for each container.

use std::fmt::Write;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use gantry_model::net::{Ipv4Net, MacAddress};
use gantry_netplan::HAS_SOCKET;
use rtnetlink::LinkUnspec;
use rtnetlink::packet_route::address::AddressFlags;
use tokio::runtime::Handle;

use crate::error::NetlinkContext;
use crate::links::{Link, Links, REPLICA_LINKS};
use crate::routes::Target;
use crate::{NetworkError, namespace, nft};

/// The table in a container's namespace.
const TABLE: &str = "gantry_static";

/// A further address of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StaticAddress {
    /// The address.
    pub address: Ipv4Addr,
    /// The subnet of a local network, and the node's address in it.
    pub subnet: Option<(Ipv4Net, Ipv4Addr)>,
}

/// A container's end of a veth pair.
struct Interface {
    /// Index into [`REPLICA_LINKS`].
    position: usize,
    link: Link,
    address: Ipv4Addr,
    gateway: Ipv4Addr,
}

impl Interface {
    async fn with_address(inside: &Links, wanted: Ipv4Addr) -> Result<Self, NetworkError> {
        for (position, name) in REPLICA_LINKS.into_iter().enumerate() {
            if let Some(link) = inside.find(name).await?
                && let Some((address, gateway)) = inside.address_and_gateway(&link).await?
                && address == wanted
            {
                return Ok(Self {
                    position,
                    link,
                    address,
                    gateway,
                });
            }
        }
        let name = format!("with address {wanted}");
        Err(NetworkError::LinkMissing { name })
    }

    /// Renders the table. Its rules name the link by index, so they do not apply to a repaired link, which lacks the addresses.
    fn rules(&self, addresses: &[StaticAddress]) -> String {
        let own = self.address;
        let link = self.link.index;
        let mut arriving = format!("{HAS_SOCKET} return\n");
        let mut gateways = String::new();
        let mut leaving = String::new();
        for StaticAddress { address, subnet } in addresses {
            if let Some((subnet, gateway)) = subnet {
                let _ = writeln!(
                    arriving,
                    "iif {link} ip daddr {own} ip saddr {subnet} dnat to {address}"
                );
                let _ = writeln!(gateways, "ip daddr {gateway} dnat to {}", self.gateway);
            }
            let _ = writeln!(leaving, "oif {link} ip saddr {address} snat to {own}");
        }
        // The source of any other connection does not show its network, and those from a cluster network are among them.
        if let Some(other) = addresses.iter().min_by_key(|other| other.subnet.is_some()) {
            let _ = writeln!(arriving, "iif {link} ip daddr {own} dnat to {}", other.address);
        }
        format!(
            "add table ip {TABLE}\ndelete table ip {TABLE}\ntable ip {TABLE} {{\n\
             chain arriving {{ type nat hook prerouting priority -101;\n{arriving}}}\n\
             chain gateways {{ type nat hook output priority -101;\n{gateways}}}\n\
             chain leaving {{ type nat hook postrouting priority 101;\n{leaving}}}\n}}\n"
        )
    }
}

/// Changes the MAC address of the interface that has `address` in a namespace. The container must then be attached again, which
/// updates the neighbor entries at both ends.
///
/// # Errors
/// Fails if no interface has the address, or the kernel rejects the change.
pub async fn set_mac_address(path: &Path, address: Ipv4Addr, mac: MacAddress) -> Result<(), NetworkError> {
    let inside = namespace::open_or_create(path).await?.links;
    let link = Interface::with_address(&inside, address).await?.link;
    let message = LinkUnspec::new_with_index(link.index).address(mac.0.to_vec()).build();
    let changed = inside.handle.link().change(message).execute().await;
    changed.context(|| format!("set the MAC address of {}", link.name))
}

/// Replaces the static addresses of the interface that has `address` in a namespace.
///
/// # Errors
/// Fails if no interface has the address, or the kernel rejects a change.
pub async fn set_static_addresses(
    path: &Path,
    address: Ipv4Addr,
    addresses: &[StaticAddress],
) -> Result<(), NetworkError> {
    let inside = namespace::open_or_create(path).await?.links;
    let interface = Interface::with_address(&inside, address).await?;
    let Interface {
        position,
        link,
        gateway,
        ..
    } = &interface;
    let is_kept = |found: Ipv4Addr, _| found == address || addresses.iter().any(|other| other.address == found);
    inside.retain_addresses(link, &is_kept).await?;
    for other in addresses {
        let prefix = other.subnet.map_or(32, |(subnet, _)| subnet.prefix());
        inside
            .add_address(link, other.address, prefix, AddressFlags::Noprefixroute)
            .await?;
        // The default route may use another link.
        inside.set_source_route(other.address, *gateway, *position).await?;
        if let Some((subnet, _)) = other.subnet {
            inside.set_route(subnet, Target::Via(IpAddr::V4(*gateway))).await?;
        }
    }
    let rules = interface.rules(addresses);
    let runtime = Handle::current();
    // `nft` inherits the namespace of the thread that starts it.
    namespace::inside(path, move || Ok(runtime.block_on(nft::commit(TABLE, &rules)))).await?
}
