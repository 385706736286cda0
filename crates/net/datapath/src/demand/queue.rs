//! A netfilter queue (linux/netfilter/nfnetlink_queue.h), and the tables that pass the packets with [`HELD_LABEL`] to it.
//!
//! The packets stay in the kernel, which sends only their headers. The tables belong to a socket, so they survive
//! `nft flush ruleset` and disappear with the agent.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd};

use gantry_netplan::{Attempt, HELD_LABEL, QUEUED_LABEL};
use nix::errno::Errno;
use nix::net::if_::if_indextoname;
use nix::sys::socket::{MsgFlags, recv, setsockopt, sockopt};
use rtnetlink::sys::Socket;
use rtnetlink::sys::protocols::NETLINK_NETFILTER;
use tokio::net::UdpSocket;

use crate::netlink::{self, attribute};
use crate::nft_netlink::{
    ACKNOWLEDGE, APPEND, Attributes, BATCH_BEGIN, BATCH_END, CHAIN_NEW, CREATE, REQUEST, RULE_NEW, SUBSYSTEM,
};

/// The queue numbers to try, because other programs may have queues too.
const NUMBERS: std::ops::Range<u16> = 7600..7664;
/// The most packets in the kernel's queue, held or unread. It exceeds what the agent holds.
const LENGTH_MAX: u32 = 32_768;
/// The size of the socket's buffer, which has room for about 2,000 unread packets.
const BUFFER_BYTES: usize = 1 << 20;
/// How much of a packet the kernel sends: enough for the ports behind any IPv4 header.
const HEADER_BYTES: u32 = 64;

const PACKET: u16 = 3 << 8;
const VERDICT: u16 = 3 << 8 | 1;
const CONFIGURE: u16 = 3 << 8 | 2;
const BIND: u8 = 1;
const COPY_PACKET: u8 = 2;
/// `NFQA_CFG_F_GSO`: the kernel would otherwise segment a packet, and drop the segments of a new connection.
const UNSEGMENTED: u32 = 4;

const TABLE_NEW: u16 = SUBSYSTEM << 8;
const TABLE_OWNER: u32 = 2;
const IPV4: u8 = 2;
const IPV6: u8 = 10;
/// The chains, with the numbers of their hooks.
const CHAINS: [(&str, u32); 2] = [("pre_nat", 0), ("out_nat", 3)];
/// Follows the chains that set the label.
const PRIORITY: i32 = -99;
const CT_LABELS: u32 = 13;

/// A bound queue.
pub(super) struct Queue {
    socket: Socket,
    number: u16,
    /// Owns the tables. On the other socket, its responses would mix with the first packets.
    owner: Socket,
}

/// A packet that waits for a verdict.
#[derive(Debug, Clone, Copy)]
pub(super) struct Queued {
    pub(super) id: u32,
    /// `None` if its headers are not understood.
    pub(super) attempt: Option<Attempt>,
    /// Its length.
    pub(super) bytes: usize,
}

/// What becomes of a packet, as the kernel's verdict.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// `NF_DROP`. A TCP client retransmits.
    Drop = 0,
    /// `NF_ACCEPT`. The packet continues untranslated, and is refused as if the service had no endpoint.
    Refuse = 1,
    /// `NF_REPEAT`. The packet passes the current NAT rules.
    Release = 4,
}

impl Queue {
    /// Binds a queue, and creates the tables that fill it.
    pub(super) fn open(table: &str) -> io::Result<Self> {
        let socket = netlink::open_owner(NETLINK_NETFILTER)?;
        socket.set_non_blocking(true)?;
        let owner = netlink::open_owner(NETLINK_NETFILTER)?;
        owner.set_non_blocking(true)?;
        socket.set_no_enobufs(true)?;
        // In a user namespace, the default size has to do.
        let _ = setsockopt(&socket, sockopt::RcvBufForce, &BUFFER_BYTES);
        let mut queue = Self {
            socket,
            number: NUMBERS.start,
            owner,
        };
        while let Err(error) = queue.bind() {
            queue.number += 1;
            if error.kind() != io::ErrorKind::PermissionDenied || queue.number == NUMBERS.end {
                return Err(error);
            }
        }
        queue.add_table(table, IPV4)?;
        // On a kernel without IPv6, no packet needs it.
        if let Err(error) = queue.add_table(table, IPV6) {
            tracing::debug!(%error, "failed to add the table that holds IPv6 connections");
        }
        Ok(queue)
    }

    fn bind(&self) -> io::Result<()> {
        let copied = [&HEADER_BYTES.to_be_bytes()[..], &[COPY_PACKET]].concat();
        let settings = Attributes::default().bytes(1, &[BIND, 0, 0, 0]).bytes(2, &copied);
        let settings = settings.number(3, LENGTH_MAX);
        let settings = settings.number(4, UNSEGMENTED).number(5, UNSEGMENTED);
        request(
            &self.socket,
            &settings.message(CONFIGURE, REQUEST | ACKNOWLEDGE, (0, self.number)),
        )
    }

    /// Uses the `NFQUEUE` target of iptables if the kernel lacks the `queue` statement, or the other way round.
    fn add_table(&self, table: &str, family: u8) -> io::Result<()> {
        let native = Attributes::default().bytes(1, &self.number.to_be_bytes());
        let info = [&self.number.to_ne_bytes()[..], &[0; 6]].concat();
        let target = Attributes::default().text(1, "NFQUEUE").number(2, 0).bytes(3, &info);
        request(&self.owner, &transaction(table, family, ("queue", &native)))
            .or_else(|_| request(&self.owner, &transaction(table, family, ("target", &target))))
    }

    /// Returns a copy of the socket for waiting until it is readable, which works as for a UDP socket.
    pub(super) fn readiness(&self) -> io::Result<UdpSocket> {
        UdpSocket::from_std(self.socket.as_fd().try_clone_to_owned()?.into())
    }

    /// Returns the next packet, or `None` for another message, such as the error for a packet that the kernel has dropped meanwhile.
    pub(super) fn receive(&self) -> io::Result<Option<Queued>> {
        let mut buffer = [0; 1024];
        let length = recv(self.socket.as_raw_fd(), &mut buffer, MsgFlags::empty())?;
        let message = netlink::messages(&buffer[..length]).find(|(kind, _)| *kind == PACKET);
        Ok(message.and_then(|(_, body)| parse_message(body.get(4..)?)))
    }

    /// Sends the verdict on a packet.
    pub(super) fn decide(&self, id: u32, verdict: Verdict) {
        let header = [(verdict as u32).to_be_bytes(), id.to_be_bytes()].concat();
        let message = Attributes::default().bytes(2, &header);
        if let Err(error) = self
            .socket
            .send(&message.message(VERDICT, REQUEST, (0, self.number)), 0)
        {
            tracing::debug!(%error, "failed to send the verdict on a held packet");
        }
    }
}

/// Sends messages, and returns the first outcome among the responses. The kernel responds before the send returns.
fn request(socket: &Socket, messages: &[u8]) -> io::Result<()> {
    socket.send(messages, 0)?;
    let mut outcome = None;
    while let Ok((response, _)) = socket.recv_from_full() {
        outcome = outcome.or_else(|| netlink::messages(&response).find_map(netlink::outcome));
    }
    outcome.unwrap_or_else(|| Err(Errno::ENOMSG.into()))
}

/// Encodes a table whose chains have the rule `ct label HELD ct label != QUEUED ct label set QUEUED`, followed by `statement`.
fn transaction(table: &str, family: u8, (statement, data): (&str, &Attributes)) -> Vec<u8> {
    let none = Attributes::default;
    let labels = |bits: u128| none().bytes(1, &bits.to_ne_bytes());
    let held = 1_u128 << HELD_LABEL;
    let queued = 1_u128 << QUEUED_LABEL;
    let mask = none().number(1, 1).number(2, 1).number(3, 16);
    let rule = none()
        .expression("ct", &none().number(1, 1).number(2, CT_LABELS))
        .expression("bitwise", &mask.nest(4, &labels(held | queued)).nest(5, &labels(0)))
        .expression("cmp", &none().number(1, 1).number(2, 0).nest(3, &labels(held)))
        .expression("immediate", &none().number(1, 1).nest(2, &labels(queued)))
        .expression("ct", &none().number(2, CT_LABELS).number(4, 1))
        .expression(statement, data);
    let named = || none().text(1, table);
    let create = REQUEST | CREATE;
    let mut batch = none().message(BATCH_BEGIN, REQUEST, (0, SUBSYSTEM));
    batch.extend(named().number(2, TABLE_OWNER).message(TABLE_NEW, create, (family, 0)));
    for (index, (name, hook)) in CHAINS.into_iter().enumerate() {
        let hook = none().number(1, hook).bytes(2, &PRIORITY.to_be_bytes());
        let chain = named().text(3, name).nest(4, &hook).text(7, "nat");
        batch.extend(chain.message(CHAIN_NEW, create, (family, 0)));
        let acknowledge = if index + 1 == CHAINS.len() { ACKNOWLEDGE } else { 0 };
        let appended = named().text(2, name).nest(4, &rule);
        batch.extend(appended.message(RULE_NEW, create | APPEND | acknowledge, (family, 0)));
    }
    batch.extend(none().message(BATCH_END, REQUEST, (0, SUBSYSTEM)));
    batch
}

fn parse_message(attributes: &[u8]) -> Option<Queued> {
    const HEADER: u16 = 1;
    const INPUT_LINK: u16 = 5;
    const PAYLOAD: u16 = 10;
    const FULL_LENGTH: u16 = 13;
    let payload = attribute(attributes, PAYLOAD).unwrap_or_default();
    let attempt = parse_packet(payload).and_then(|attempt| {
        let link = match netlink::number(attributes, INPUT_LINK) {
            // The rules cannot name a link with an unusual name either.
            Some(index) => {
                let name = if_indextoname(index).ok()?;
                let parsed = name.to_str().ok().and_then(|name| name.parse().ok());
                Some(parsed.or_else(|| "-".parse().ok())?)
            }
            None => None,
        };
        Some(Attempt { link, ..attempt })
    });
    Some(Queued {
        id: netlink::number(attributes, HEADER)?,
        attempt,
        bytes: netlink::number(attributes, FULL_LENGTH).map_or(payload.len(), |length| length as usize),
    })
}

/// Parses the headers of a packet that conntrack has reassembled. IPv6 extension headers are not supported.
fn parse_packet(packet: &[u8]) -> Option<Attempt> {
    let (protocol, addresses, header_length) = match packet.first()? >> 4 {
        4 => (packet.get(9)?, packet.get(12..20)?, usize::from(packet[0] & 15) * 4),
        6 => (packet.get(6)?, packet.get(8..40)?, 40),
        _ => return None,
    };
    let (source, destination) = addresses.split_at(addresses.len() / 2);
    let [a, b, c, d] = *packet.get(header_length..)?.first_chunk()?;
    let at = |address: Option<IpAddr>, port| Some(SocketAddr::new(address?, u16::from_be_bytes(port)));
    Some(Attempt {
        protocol: netlink::protocol(*protocol)?,
        source: at(netlink::address(source), [a, b])?,
        destination: at(netlink::address(destination), [c, d])?,
        link: None,
    })
}

#[cfg(test)]
mod tests {
    use gantry_model::spec::Protocol;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn ports_follow_the_ipv4_options() {
        let mut packet = [0; 28];
        packet[0] = 0x46;
        packet[9] = 17;
        packet[12..20].copy_from_slice(&[192, 0, 2, 1, 192, 0, 2, 2]);
        packet[24..].copy_from_slice(&[1, 0, 0, 53]);
        let attempt = parse_packet(&packet).expect("the packet is valid");
        assert_eq!(attempt.protocol, Protocol::Udp);
        assert_eq!(attempt.source.to_string(), "192.0.2.1:256");
        assert_eq!(attempt.destination.to_string(), "192.0.2.2:53");
        assert_eq!(parse_packet(&packet[..27]), None);
    }

    proptest! {
        #[test]
        fn no_packet_causes_a_panic(packet in prop::collection::vec(any::<u8>(), 0..64)) {
            let _ = parse_packet(&packet);
        }
    }
}
