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
use gantry_netplan::{StaleFlows, unmapped_ipv4};
use netlink_packet_netfilter::conntrack::{
    ConntrackAttribute, ConntrackMessage, IPTuple, ProtoTuple, Protocol, Status, Tuple,
};
use netlink_packet_netfilter::{NetfilterHeader, NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily};
use rtnetlink::packet_core::{
    NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NetlinkBuffer, NetlinkHeader, NetlinkMessage, NetlinkPayload,
};
use rtnetlink::sys::Socket;

use crate::NetworkError;
use crate::host_ports::local_addresses;
use crate::netfilter::Netfilter;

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

/// Deletes the UDP entries whose reply source is a removed endpoint. Returns the other addresses in `subnets`, those
/// of the replicas, that have UDP entries. TCP is left to [`delete_unreplied`], which runs slightly later because a just-removed endpoint may be
/// about to reply to new connections.
pub(crate) async fn delete_udp(
    netfilter: &Arc<Netfilter>,
    subnets: Vec<Ipv4Net>,
    removed: Arc<RemovedEndpoints>,
) -> Result<BTreeSet<Ipv4Addr>, NetworkError> {
    run_blocking(netfilter, move |socket| {
        let mut others = BTreeSet::new();
        let is_replica = |entry: &Entry| subnets.iter().any(|subnet| subnet.contains(entry.reply_source));
        let found = entries(socket, |entry| match entry.protocol {
            // Machines outside the cluster may use addresses of a pool.
            Protocol::Udp if removed.contains(entry.reply_source) => entry.is_translated_udp || is_replica(entry),
            Protocol::Udp if is_replica(entry) => {
                others.insert(entry.reply_source);
                false
            }
            _ => false,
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
        let found = dump(socket, |original, reply, _| {
            let flow = udp_flow(original).zip(udp_flow(reply));
            flow.is_some_and(|((_, destination), (reply_address, _))| {
                stale.matches(destination, reply_address, is_local)
            })
        })?;
        found.iter().try_for_each(|original| delete(socket, original))
    })
    .await
}

/// Returns the source address and the destination of one direction of a UDP flow.
fn udp_flow(tuples: &[Tuple]) -> Option<(IpAddr, SocketAddr)> {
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
            Tuple::Proto(parts) if parts.contains(&ProtoTuple::Protocol(Protocol::Udp)) => {
                port = parts.iter().find_map(|part| match part {
                    ProtoTuple::DestinationPort(port) => Some(*port),
                    _ => None,
                });
            }
            _ => {}
        }
    }
    Some((source?, SocketAddr::new(destination?, port?)))
}

/// The original tuples of unreplied TCP connections.
pub(crate) struct Unreplied(Vec<Vec<Tuple>>);

/// Lists the unreplied TCP entries of removed endpoints. Other nodes may still send connections to a removed endpoint
/// that keeps serving, and those are about to get a reply: see [`delete_unreplied`].
pub(crate) async fn list_unreplied(
    netfilter: &Arc<Netfilter>,
    removed: impl Fn(Ipv4Addr) -> bool + Send + 'static,
) -> Result<Unreplied, NetworkError> {
    run_blocking(netfilter, move |socket| {
        let is_wanted =
            |entry: &Entry| entry.protocol == Protocol::Tcp && !entry.is_replied && removed(entry.reply_source);
        entries(socket, is_wanted).map(Unreplied)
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
            let request = ConntrackMessage::Get(vec![ConntrackAttribute::CtaTupleOrig(original.clone())]);
            send((socket, family_of(original)), request, NLM_F_REQUEST | NLM_F_ACK)?;
            let mut is_unreplied = false;
            receive(socket, |attributes| is_unreplied = !is_replied(&attributes))?;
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
    let netfilter = Arc::clone(netfilter);
    let done = tokio::task::spawn_blocking(move || netfilter.exchange(|socket| operation(socket))).await;
    let done = done.unwrap_or_else(|panic| Err(io::Error::other(panic)));
    done.map_err(|source| NetworkError::Conntrack { source })
}

fn delete(socket: &Socket, original: &[Tuple]) -> io::Result<()> {
    let delete = ConntrackMessage::Delete(vec![ConntrackAttribute::CtaTupleOrig(original.to_vec())]);
    send((socket, family_of(original)), delete, NLM_F_REQUEST | NLM_F_ACK)?;
    receive(socket, |_| {})
}

fn is_replied(attributes: &[ConntrackAttribute]) -> bool {
    let seen_reply = |attribute: &ConntrackAttribute| matches!(attribute, ConntrackAttribute::CtaStatus(status) if status.contains(Status::SeenReply));
    attributes.iter().any(seen_reply)
}

fn family_of(tuples: &[Tuple]) -> NetfilterProtoFamily {
    let is_ipv6 = tuples.iter().any(|tuple| match tuple {
        Tuple::Ip(parts) => parts
            .iter()
            .any(|part| matches!(part, IPTuple::SourceAddress(IpAddr::V6(_)))),
        _ => false,
    });
    if is_ipv6 {
        NetfilterProtoFamily::IPv6
    } else {
        NetfilterProtoFamily::IPv4
    }
}

/// Summary of a conntrack entry.
struct Entry {
    protocol: Protocol,
    /// Source of the reply direction. For an IPv6 connection, the replica's IPv4 address.
    reply_source: Ipv4Addr,
    is_replied: bool,
    /// Whether this is a UDP flow whose destination address was translated.
    is_translated_udp: bool,
}

/// Returns the original tuples of the entries that match. Dumps the whole table once for both families, which takes the
/// kernel 20 ms.
fn entries(socket: &Socket, mut is_wanted: impl FnMut(&Entry) -> bool) -> io::Result<Vec<Vec<Tuple>>> {
    dump(socket, |original, reply, is_replied| {
        let flow = udp_flow(original).zip(udp_flow(reply));
        reply_source(reply).is_some_and(|(protocol, reply_origin)| {
            is_wanted(&Entry {
                protocol,
                reply_source: reply_origin,
                is_replied,
                is_translated_udp: flow.is_some_and(|((_, destination), (source, _))| destination.ip() != source),
            })
        })
    })
}

/// Returns the original tuples of the entries that pass `filter`, which gets both directions and whether a reply was seen.
fn dump(socket: &Socket, mut filter: impl FnMut(&[Tuple], &[Tuple], bool) -> bool) -> io::Result<Vec<Vec<Tuple>>> {
    let all = ConntrackMessage::Get(Vec::new());
    send((socket, NetfilterProtoFamily::Unspec), all, NLM_F_REQUEST | NLM_F_DUMP)?;
    let mut wanted = Vec::new();
    receive(socket, |attributes| {
        let is_answered = is_replied(&attributes);
        let mut original = None;
        let mut reply = None;
        for attribute in attributes {
            match attribute {
                ConntrackAttribute::CtaTupleOrig(tuples) => original = Some(tuples),
                ConntrackAttribute::CtaTupleReply(tuples) => reply = Some(tuples),
                _ => {}
            }
        }
        if let (Some(original), Some(reply)) = (original, reply)
            && filter(&original, &reply, is_answered)
        {
            wanted.push(original);
        }
    })?;
    Ok(wanted)
}

/// Returns the protocol and source address of the reply direction, or `None` if the source cannot be a replica.
fn reply_source(reply: &[Tuple]) -> Option<(Protocol, Ipv4Addr)> {
    let mut protocol = None;
    let mut address = None;
    for tuple in reply {
        match tuple {
            Tuple::Ip(parts) => {
                address = parts.iter().find_map(|part| match part {
                    IPTuple::SourceAddress(IpAddr::V4(source)) => Some(*source),
                    IPTuple::SourceAddress(IpAddr::V6(source)) => unmapped_ipv4(*source),
                    _ => None,
                });
            }
            Tuple::Proto(parts) => {
                let of = |known: Protocol| parts.contains(&ProtoTuple::Protocol(known)).then_some(known);
                protocol = of(Protocol::Udp).or(of(Protocol::Tcp));
            }
            _ => {}
        }
    }
    protocol.zip(address)
}

fn send((socket, family): (&Socket, NetfilterProtoFamily), message: ConntrackMessage, flags: u16) -> io::Result<()> {
    let mut header = NetlinkHeader::default();
    header.flags = flags;
    let message = NetfilterMessage::new(NetfilterHeader::new(family, 0, 0), message);
    let mut packet = NetlinkMessage::new(header, NetlinkPayload::from(message));
    packet.finalize();
    let mut bytes = vec![0; packet.buffer_len()];
    packet.serialize(&mut bytes);
    socket.send(&bytes, 0).map(|_| ())
}

/// Reads one response up to the end of the dump or the acknowledgement. An entry that no longer exists is not an error.
fn receive(socket: &Socket, mut entry: impl FnMut(Vec<ConntrackAttribute>)) -> io::Result<()> {
    loop {
        let (bytes, _) = socket.recv_from_full()?;
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            let invalid =
                |error| io::Error::new(io::ErrorKind::InvalidData, format!("invalid netlink message: {error}"));
            let length = NetlinkBuffer::new_checked(rest).map_err(invalid)?.length() as usize;
            let packet = NetlinkMessage::<NetfilterMessage>::deserialize(rest).map_err(invalid)?;
            match packet.payload {
                NetlinkPayload::Done(_) => return Ok(()),
                NetlinkPayload::Error(error) => {
                    let error = error.to_io();
                    let benign = [None, Some(0), Some(nix::libc::ENOENT)].contains(&error.raw_os_error());
                    return if benign { Ok(()) } else { Err(error) };
                }
                NetlinkPayload::InnerMessage(message) => {
                    if let NetfilterMessageInner::Conntrack(ConntrackMessage::New(attributes)) = message.inner {
                        entry(attributes);
                    }
                }
                _ => {}
            }
            rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        }
    }
}
