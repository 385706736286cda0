//! Manages links and addresses over netlink, in the namespace where the socket was opened.
//!
//! **Invariant:** every operation is idempotent.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsRawFd;
use std::time::Duration;

use futures::{Stream, TryStreamExt};
use nix::errno::Errno;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::address::{AddressAttribute, AddressFlags, AddressMessage};
use rtnetlink::packet_route::link::{InfoData, InfoKind, InfoVeth, LinkAttribute, LinkFlags, LinkInfo, LinkMessage};
use rtnetlink::packet_route::neighbour::{NeighbourAddress, NeighbourAttribute, NeighbourMessage, NeighbourState};
use rtnetlink::packet_route::route::RouteProtocol;
use rtnetlink::{Handle, LinkBridge, LinkUnspec, LinkVeth};
use tokio::task::JoinHandle;

use crate::error::{NetlinkContext, errno};
use crate::{NetworkError, sysctl};

/// Route protocol of the service network (`ip route` shows `proto 103`). Unassigned in iproute2's rt_protos.
pub(crate) const SERVICE_PROTOCOL: RouteProtocol = RouteProtocol::Other(103);
/// Route protocol of the standalone container network, so that neither network treats the other's routes as stale.
pub(crate) const LOCAL_PROTOCOL: RouteProtocol = RouteProtocol::Other(104);

/// Interface names inside a replica's namespace, for its first and second network.
pub(crate) const REPLICA_LINKS: [&str; 2] = ["eth0", "eth1"];

/// The pause before a dump is requested again, while the socket is busy with another one.
const DUMP_RETRY_PAUSE: Duration = Duration::from_millis(2);
/// Limits the wait for the socket to about ten seconds. A dump takes milliseconds.
const DUMP_RETRIES_MAX: u32 = 5000;

/// Returns all messages of the dump that `request` starts. Every list that is read through [`Links::handle`] must use this.
///
/// The kernel runs one dump per socket, and rejects a further one with `EBUSY` before its first message. A lock would not be enough,
/// because a dump continues after its caller has been cancelled.
pub(crate) async fn dump<T, S>(request: impl Fn() -> S) -> Result<Vec<T>, rtnetlink::Error>
where
    S: Stream<Item = Result<T, rtnetlink::Error>>,
{
    let mut retries = 0..DUMP_RETRIES_MAX;
    loop {
        match request().try_collect().await {
            Err(error) if errno(&error) == Some(Errno::EBUSY) && retries.next().is_some() => {}
            result => return result,
        }
        tokio::time::sleep(DUMP_RETRY_PAUSE).await;
    }
}

/// A netlink socket.
pub(crate) struct Links {
    pub(crate) handle: Handle,
    /// Route protocol of the routes created through this socket.
    pub(crate) protocol: RouteProtocol,
    task: JoinHandle<()>,
}

/// The relevant attributes of a link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Link {
    pub(crate) index: u32,
    pub(crate) name: String,
    pub(crate) mtu: u32,
    /// The MAC address, if the link has one.
    pub(crate) mac: Option<[u8; 6]>,
    /// Interface index of the peer, in any namespace. The link's own index if the kernel reports no peer.
    pub(crate) peer: u32,
    /// Whether this is a TUN device.
    pub(crate) is_tun: bool,
    /// Whether the link has carrier. For a TUN device, whether a process has it open.
    pub(crate) has_carrier: bool,
    up: bool,
}

impl Link {
    pub(crate) const fn is_up(&self) -> bool {
        self.up
    }
}

/// A veth pair to create between the host and a replica's namespace.
pub(crate) struct Veth<'a> {
    /// Name of the host end.
    pub(crate) name: &'a str,
    /// Name of the container end.
    pub(crate) inner: &'a str,
    /// Namespace of the container end.
    pub(crate) namespace: &'a std::fs::File,
    /// Address of the host end.
    pub(crate) gateway: Ipv4Addr,
    /// Address of the container end.
    pub(crate) address: Ipv4Addr,
    pub(crate) mtu: u32,
}

impl Links {
    /// Opens a socket in the calling thread's namespace and drives it on `runtime`.
    pub(crate) fn open(runtime: &tokio::runtime::Handle) -> Result<Self, NetworkError> {
        Self::with_protocol(runtime, SERVICE_PROTOCOL)
    }

    /// Like `open`, but tags routes with the given protocol.
    pub(crate) fn with_protocol(
        runtime: &tokio::runtime::Handle,
        protocol: RouteProtocol,
    ) -> Result<Self, NetworkError> {
        let (connection, handle, _) = rtnetlink::new_connection().map_err(|source| NetworkError::Socket { source })?;
        let task = runtime.spawn(connection);
        Ok(Self { handle, protocol, task })
    }

    /// Looks up a link by name.
    pub(crate) async fn find(&self, name: &str) -> Result<Option<Link>, NetworkError> {
        let found = self.handle.link().get().match_name(name).execute().try_next().await;
        match found {
            Ok(message) => Ok(message.map(|message| Link::from(&message))),
            Err(error) if errno(&error) == Some(Errno::ENODEV) => Ok(None),
            Err(error) => Err(error).context(|| format!("look up link {name}")),
        }
    }

    /// Looks up a link that must exist.
    pub(crate) async fn existing(&self, name: &str) -> Result<Link, NetworkError> {
        let missing = || NetworkError::LinkMissing { name: name.to_string() };
        self.find(name).await?.ok_or_else(missing)
    }

    /// Looks up a link by index.
    pub(crate) async fn by_index(&self, index: u32) -> Result<Option<Link>, NetworkError> {
        let request = self.handle.link().get().match_index(index);
        let found = request.execute().try_next().await;
        let found = found.context(|| format!("look up link with index {index}"))?;
        Ok(found.map(|message| Link::from(&message)))
    }

    /// Creates a link.
    pub(crate) async fn add(&self, message: LinkMessage, name: &str) -> Result<(), NetworkError> {
        let added = self.handle.link().add(message).execute().await;
        added.context(|| format!("create link {name}"))
    }

    /// Ensures that the gateway link exists, is up and has only this address. It is a bridge without ports, which every
    /// kernel supports, and only anchors the address and the route for VIPs.
    pub(crate) async fn ensure_gateway(&self, name: &str, address: Ipv4Addr) -> Result<Link, NetworkError> {
        if self.find(name).await?.is_none() {
            let message = LinkBridge::new(name).address(mac_of(address).to_vec()).up().build();
            self.add(message, name).await?;
        }
        let link = self.existing(name).await?;
        self.set_up(&link).await?;
        self.ensure_address(&link, address, 32, AddressFlags::empty()).await?;
        Ok(link)
    }

    /// Brings a VXLAN or WireGuard link up and assigns it the gateway address.
    pub(crate) async fn ensure_tunnel(&self, name: &str, mtu: u32, gateway: Ipv4Addr) -> Result<Link, NetworkError> {
        let link = self.existing(name).await?;
        if link.mtu != mtu {
            let message = LinkUnspec::new_with_index(link.index).mtu(mtu).build();
            let changed = self.handle.link().change(message).execute().await;
            changed.context(|| format!("set the MTU of {name}"))?;
        }
        // Client packets arrive here although their route points elsewhere. If the host uses reverse path filtering, it
        // must take the mark into account.
        sysctl::set(&format!("ipv4/conf/{name}/src_valid_mark"), "1")?;
        let is_filtering = !sysctl::has_value("ipv4/conf/all/rp_filter", "0")?;
        sysctl::set(
            &format!("ipv4/conf/{name}/rp_filter"),
            if is_filtering { "2" } else { "0" },
        )?;
        self.set_up(&link).await?;
        // Makes replies to traffic that the node sends or masquerades return through the same link.
        self.ensure_address(&link, gateway, 32, AddressFlags::empty()).await?;
        Ok(link)
    }

    /// Ensures that a link has this IPv4 address and no other.
    pub(crate) async fn ensure_address(
        &self,
        link: &Link,
        address: Ipv4Addr,
        prefix: u8,
        flags: AddressFlags,
    ) -> Result<(), NetworkError> {
        let is_wanted = |found: Ipv4Addr, length: u8| (found, length) == (address, prefix);
        match self.retain_addresses(link, &is_wanted).await?.is_empty() {
            true => self.add_address(link, address, prefix, flags).await,
            false => Ok(()),
        }
    }

    /// Removes the IPv4 addresses of a link that `is_kept` rejects, given their prefix lengths, and returns the others.
    pub(crate) async fn retain_addresses(
        &self,
        link: &Link,
        is_kept: &(dyn Fn(Ipv4Addr, u8) -> bool + Sync),
    ) -> Result<Vec<Ipv4Addr>, NetworkError> {
        let present = dump(|| self.handle.address().get().set_link_index_filter(link.index).execute()).await;
        let mut kept = Vec::new();
        for message in present.context(|| format!("list the addresses of {}", link.name))? {
            let Some(IpAddr::V4(address)) = local_address(&message) else {
                continue;
            };
            if is_kept(address, message.header.prefix_len) {
                kept.push(address);
            } else {
                let deleted = self.handle.address().del(message).execute().await;
                deleted.context(|| format!("remove a stale address from {}", link.name))?;
            }
        }
        Ok(kept)
    }

    /// Adds an IPv4 address to a link, unless the link has it.
    pub(crate) async fn add_address(
        &self,
        link: &Link,
        address: Ipv4Addr,
        prefix: u8,
        flags: AddressFlags,
    ) -> Result<(), NetworkError> {
        let mut request = self
            .handle
            .address()
            .add(link.index, IpAddr::V4(address), prefix)
            .replace();
        if !flags.is_empty() {
            request.message_mut().attributes.push(AddressAttribute::Flags(flags));
        }
        request
            .execute()
            .await
            .context(|| format!("add address {address}/{prefix} to {}", link.name))
    }

    /// Creates a veth pair with the peer directly inside the namespace. The peer stays down, because it cannot be
    /// brought up before the pair is complete.
    pub(crate) async fn add_veth(&self, veth: &Veth<'_>) -> Result<(), NetworkError> {
        let peer = LinkUnspec::new_with_name(veth.inner)
            .address(mac_of(veth.address).to_vec())
            .mtu(veth.mtu)
            .setns_by_fd(veth.namespace.as_raw_fd())
            .build();
        let message = LinkVeth::new(veth.name, veth.inner)
            .set_info_data(InfoData::Veth(InfoVeth::Peer(peer)))
            .address(mac_of(veth.gateway).to_vec())
            .mtu(veth.mtu)
            .up()
            .build();
        self.add(message, veth.name).await
    }

    /// Adds a static neighbor entry for the link's only neighbor, so that no packet waits for ARP.
    pub(crate) async fn set_neighbor(&self, link: &Link, address: Ipv4Addr) -> Result<(), NetworkError> {
        self.set_neighbor_at(link, IpAddr::V4(address), mac_of(address)).await
    }

    /// Like `set_neighbor`, for any IP and MAC address.
    pub(crate) async fn set_neighbor_at(&self, link: &Link, address: IpAddr, mac: [u8; 6]) -> Result<(), NetworkError> {
        let entry = self.handle.neighbours().add(link.index, address).replace();
        let added = entry.link_layer_address(&mac).execute().await;
        added.context(|| format!("add a neighbor entry for {address} on {}", link.name))
    }

    /// Returns the link and the address of each static IPv4 neighbor entry.
    pub(crate) async fn static_neighbors(&self) -> Result<BTreeSet<(u32, Ipv4Addr)>, NetworkError> {
        let request = || self.handle.neighbours().get().set_address_family(AddressFamily::Inet);
        let entries = dump(|| request().execute()).await;
        let entries = entries.context(|| "list neighbor entries".to_string())?;
        let is_static = |entry: &&NeighbourMessage| entry.header.state == NeighbourState::Permanent;
        let parse = |entry: &NeighbourMessage| {
            entry.attributes.iter().find_map(|attribute| match attribute {
                NeighbourAttribute::Destination(NeighbourAddress::Inet(address)) => {
                    Some((entry.header.ifindex, *address))
                }
                _ => None,
            })
        };
        Ok(entries.iter().filter(is_static).filter_map(parse).collect())
    }

    /// Brings a link up.
    pub(crate) async fn set_up(&self, link: &Link) -> Result<(), NetworkError> {
        if link.up {
            return Ok(());
        }
        let message = LinkUnspec::new_with_index(link.index).up().build();
        let changed = self.handle.link().change(message).execute().await;
        changed.context(|| format!("bring up {}", link.name))
    }

    /// Deletes a link if it exists.
    pub(crate) async fn delete(&self, name: &str) -> Result<(), NetworkError> {
        let Some(link) = self.find(name).await? else {
            return Ok(());
        };
        match self.handle.link().del(link.index).execute().await {
            Err(error) if errno(&error) != Some(Errno::ENODEV) => Err(error).context(|| format!("delete link {name}")),
            _ => Ok(()),
        }
    }
}

impl Drop for Links {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl From<&LinkMessage> for Link {
    fn from(message: &LinkMessage) -> Self {
        let mut link = Self {
            index: message.header.index,
            name: String::new(),
            mtu: 0,
            mac: None,
            peer: message.header.index,
            is_tun: false,
            has_carrier: message.header.flags.contains(LinkFlags::LowerUp),
            up: message.header.flags.contains(LinkFlags::Up),
        };
        for attribute in &message.attributes {
            match attribute {
                LinkAttribute::IfName(name) => link.name.clone_from(name),
                LinkAttribute::Mtu(mtu) => link.mtu = *mtu,
                LinkAttribute::Address(mac) => link.mac = mac.as_slice().try_into().ok(),
                LinkAttribute::Link(peer) => link.peer = *peer,
                LinkAttribute::LinkInfo(info) => link.is_tun = info.contains(&LinkInfo::Kind(InfoKind::Tun)),
                _ => {}
            }
        }
        link
    }
}

fn local_address(message: &AddressMessage) -> Option<IpAddr> {
    message.attributes.iter().find_map(|attribute| match attribute {
        AddressAttribute::Local(address) => Some(*address),
        _ => None,
    })
}

/// Derives a MAC address from an IPv4 address, so that the ends of a veth pair need no ARP.
#[must_use]
pub fn mac_of(address: Ipv4Addr) -> [u8; 6] {
    let [a, b, c, d] = address.octets();
    // 02: locally administered, unicast.
    [0x02, 0x42, a, b, c, d]
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::num::NonZeroI32;

    use futures::stream;
    use rtnetlink::packet_core::ErrorMessage;

    use super::*;

    /// Dumps a list whose first two requests the kernel rejects with `error`.
    async fn dump_after(error: Errno) -> Result<Vec<u8>, rtnetlink::Error> {
        let requests = Cell::new(0);
        let mut rejection = ErrorMessage::default();
        rejection.code = NonZeroI32::new(-(error as i32));
        dump(|| match requests.replace(requests.get() + 1) {
            0 | 1 => stream::iter(vec![Err(rtnetlink::Error::NetlinkError(rejection.clone()))]),
            _ => stream::iter(vec![Ok(1), Ok(2)]),
        })
        .await
    }

    #[tokio::test]
    async fn a_dump_is_repeated_only_while_the_socket_is_busy() {
        assert_eq!(dump_after(Errno::EBUSY).await.ok(), Some(vec![1, 2]));
        assert!(dump_after(Errno::EPERM).await.is_err());
    }
}
