//! Deletes conntrack entries that point to removed endpoints.
//!
//! An established TCP connection ends with its endpoint. A UDP client that keeps its source port, however, would be
//! sent to the removed endpoint for as long as it keeps sending, so its entry is deleted and its next packet is
//! load-balanced again. The same applies to unreplied TCP connections: the retransmitted SYN can then reach another
//! endpoint.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use gantry_model::net::Ipv4Net;
use gantry_netplan::{StaleFlows, as_ipv4};
use netlink_packet_netfilter::conntrack::{
    ConntrackAttribute, ConntrackMessage, IPTuple, ProtoTuple, Protocol, Status, Tuple,
};
use netlink_packet_netfilter::{NetfilterHeader, NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily};
use rtnetlink::packet_core::{NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST};
use rtnetlink::sys::Socket;

use crate::host_ports::local_addresses;
use crate::netfilter::Netfilter;
use crate::{NetworkError, netlink};

/// Addresses that are no longer endpoints.
#[derive(Debug)]
pub(crate) enum RemovedEndpoints {
    Only(BTreeSet<Ipv4Addr>),
    /// All addresses of the pools except the given ones.
    AllExcept(Vec<Ipv4Net>, BTreeSet<Ipv4Addr>),
}

impl RemovedEndpoints {
    pub(crate) fn contains(&self, address: Ipv4Addr) -> bool {
        match self {
            Self::Only(addresses) => addresses.contains(&address),
            Self::AllExcept(pools, remaining) => {
                pools.iter().any(|pool| pool.contains(address)) && !remaining.contains(&address)
            }
        }
    }
}

/// Deletes the UDP entries whose reply source is a removed endpoint, or that hide one behind a stable address. Returns the other addresses in `subnets`, those
/// of the replicas, that have UDP entries. TCP is left to [`delete_unreplied`], which runs slightly later because a just-removed endpoint may be
/// about to reply to new connections.
pub(crate) async fn delete_udp(
    netfilter: &Arc<Netfilter>,
    subnets: Vec<Ipv4Net>,
    removed: Arc<RemovedEndpoints>,
) -> Result<BTreeSet<Ipv4Addr>, NetworkError> {
    run_blocking(netfilter, move |socket| {
        let mut others = BTreeSet::new();
        let is_in_subnet = |address| subnets.iter().any(|subnet| subnet.contains(address));
        let found = dump(socket, |entry| {
            let Some(source) = entry.reply_ipv4().filter(|_| entry.protocol == Protocol::Udp) else {
                return false;
            };
            let is_replica = is_in_subnet(source);
            let hidden = entry
                .hidden_source
                .and_then(as_ipv4)
                .filter(|client| is_replica && is_in_subnet(*client));
            if hidden.is_some_and(|client| removed.contains(client)) {
                return true;
            }
            if removed.contains(source) {
                // Machines outside the cluster may use addresses of a pool.
                return is_replica || entry.destination.ip() != entry.reply_source;
            }
            others.extend(is_replica.then_some(source).into_iter().chain(hidden));
            false
        })?;
        found.iter().try_for_each(|original| delete(socket, original))?;
        Ok(others)
    })
    .await
}

/// Deletes the UDP entries that `stale` matches, so that the next packet of each flow passes the current NAT rules.
pub(crate) async fn delete_stale(netfilter: &Arc<Netfilter>, stale: StaleFlows) -> Result<(), NetworkError> {
    if stale.is_empty() {
        return Ok(());
    }
    run_blocking(netfilter, move |socket| {
        // Listing the addresses dumps every interface, so it is done only when an entry has one of the ports.
        let local = LazyCell::new(local_addresses);
        let is_local = |address: IpAddr| address.is_loopback() || local.contains(&address);
        let found = dump(socket, |entry| {
            entry.protocol == Protocol::Udp && stale.matches(entry.destination, entry.reply_source, is_local)
        })?;
        found.iter().try_for_each(|original| delete(socket, original))
    })
    .await
}

/// The original tuples of unreplied TCP connections.
pub(crate) struct Unreplied(Vec<Vec<Tuple>>);

impl Unreplied {
    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Lists the unreplied TCP entries of removed endpoints. Other nodes may still send connections to a removed endpoint
/// that keeps serving, and those are about to get a reply: see [`delete_unreplied`].
pub(crate) async fn list_unreplied(
    netfilter: &Arc<Netfilter>,
    removed: impl Fn(Ipv4Addr) -> bool + Send + 'static,
) -> Result<Unreplied, NetworkError> {
    run_blocking(netfilter, move |socket| {
        let is_wanted = |entry: &Entry| {
            entry.protocol == Protocol::Tcp && !entry.is_replied && entry.reply_ipv4().is_some_and(&removed)
        };
        dump(socket, is_wanted).map(Unreplied)
    })
    .await
}

/// Deletes the entries that are still unreplied, so that the retransmitted SYN is balanced to another endpoint.
pub(crate) async fn delete_unreplied(
    netfilter: &Arc<Netfilter>,
    Unreplied(connections): Unreplied,
) -> Result<(), NetworkError> {
    if connections.is_empty() {
        return Ok(());
    }
    run_blocking(netfilter, move |socket| {
        for original in &connections {
            let mut is_unreplied = false;
            request(socket, ConntrackMessage::Get, original, |attributes| {
                is_unreplied = !is_replied(&attributes);
            })?;
            if is_unreplied {
                delete(socket, original)?;
            }
        }
        Ok(())
    })
    .await
}

async fn run_blocking<T: Send + 'static>(
    netfilter: &Arc<Netfilter>,
    operation: impl FnOnce(&Socket) -> io::Result<T> + Send + 'static,
) -> Result<T, NetworkError> {
    let done = netfilter.run(move |socket| operation(socket)).await;
    done.map_err(|source| NetworkError::Conntrack { source })
}

fn delete(socket: &Socket, original: &[Tuple]) -> io::Result<()> {
    request(socket, ConntrackMessage::Delete, original, |_| {})
}

fn is_replied(attributes: &[ConntrackAttribute]) -> bool {
    let seen_reply = |attribute: &ConntrackAttribute| matches!(attribute, ConntrackAttribute::CtaStatus(status) if status.contains(Status::SeenReply));
    attributes.iter().any(seen_reply)
}

/// One direction of a flow that has ports.
struct Direction {
    protocol: Protocol,
    source: IpAddr,
    destination: SocketAddr,
}

impl Direction {
    fn of(tuples: &[Tuple]) -> Option<Self> {
        let mut protocol = None;
        let mut source = None;
        let mut destination = None;
        let mut port = None;
        for tuple in tuples {
            match tuple {
                Tuple::Ip(parts) => parts.iter().for_each(|part| match part {
                    IPTuple::SourceAddress(address) => source = Some(*address),
                    IPTuple::DestinationAddress(address) => destination = Some(*address),
                    _ => {}
                }),
                Tuple::Proto(parts) => parts.iter().for_each(|part| match part {
                    ProtoTuple::Protocol(number) => protocol = Some(*number),
                    ProtoTuple::DestinationPort(number) => port = Some(*number),
                    _ => {}
                }),
                _ => {}
            }
        }
        Some(Self {
            protocol: protocol?,
            source: source?,
            destination: SocketAddr::new(destination?, port?),
        })
    }
}

/// Summary of a conntrack entry.
struct Entry {
    protocol: Protocol,
    /// The destination before any translation.
    destination: SocketAddr,
    reply_source: IpAddr,
    /// The source, if it is translated.
    hidden_source: Option<IpAddr>,
    is_replied: bool,
}

impl Entry {
    /// Returns the source of the replies, if it can be a replica. For an IPv6 connection, that is the replica's IPv4 address.
    fn reply_ipv4(&self) -> Option<Ipv4Addr> {
        as_ipv4(self.reply_source)
    }
}

/// Returns the original tuples of the entries that match. Dumps the whole table once for both families, which takes the
/// kernel 20 ms.
fn dump(socket: &Socket, mut is_wanted: impl FnMut(&Entry) -> bool) -> io::Result<Vec<Vec<Tuple>>> {
    let mut wanted = Vec::new();
    let all = ConntrackMessage::Get(Vec::new());
    exchange(socket, NetfilterProtoFamily::Unspec, all, NLM_F_DUMP, |attributes| {
        let is_replied = is_replied(&attributes);
        let mut original = Vec::new();
        let mut reply = None;
        for attribute in attributes {
            match attribute {
                ConntrackAttribute::CtaTupleOrig(tuples) => original = tuples,
                ConntrackAttribute::CtaTupleReply(tuples) => reply = Direction::of(&tuples),
                _ => {}
            }
        }
        let entry = Direction::of(&original).zip(reply).map(|(forward, reply)| Entry {
            protocol: forward.protocol,
            destination: forward.destination,
            reply_source: reply.source,
            hidden_source: (forward.source != reply.destination.ip()).then_some(forward.source),
            is_replied,
        });
        if entry.is_some_and(|entry| is_wanted(&entry)) {
            wanted.push(original);
        }
    })?;
    Ok(wanted)
}

/// Sends a request about one entry.
fn request(
    socket: &Socket,
    message: fn(Vec<ConntrackAttribute>) -> ConntrackMessage,
    original: &[Tuple],
    receive: impl FnMut(Vec<ConntrackAttribute>),
) -> io::Result<()> {
    let family = match Direction::of(original).is_some_and(|forward| forward.source.is_ipv6()) {
        true => NetfilterProtoFamily::IPv6,
        false => NetfilterProtoFamily::IPv4,
    };
    let message = message(vec![ConntrackAttribute::CtaTupleOrig(original.to_vec())]);
    exchange(socket, family, message, NLM_F_ACK, receive)
}

/// Passes each entry of the response to `receive`. An entry that no longer exists is not an error.
fn exchange(
    socket: &Socket,
    family: NetfilterProtoFamily,
    message: ConntrackMessage,
    flags: u16,
    mut receive: impl FnMut(Vec<ConntrackAttribute>),
) -> io::Result<()> {
    let message = NetfilterMessage::new(NetfilterHeader::new(family, 0, 0), message);
    let result = netlink::exchange(socket, message, NLM_F_REQUEST | flags, |response| {
        if let NetfilterMessageInner::Conntrack(ConntrackMessage::New(attributes)) = response.inner {
            receive(attributes);
        }
    });
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}
