//! Lists a replica's inbound TCP connections by querying `sock_diag` in its network namespace.
//!
//! This is preferable to reading conntrack on every node that routes to the replica: a single query sees the
//! connections from all ingress paths, and also shows whether a request is waiting for its response, which conntrack
//! does not know.
//!
//! **Invariant:** only inbound connections count; outbound connections and those from the replica to itself do not.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr as SocketAddress};
use std::path::Path;

use gantry_model::DurationMs;
use gantry_model::spec::Protocol;
use gantry_netplan::HostListener;
use rtnetlink::sys::protocols::NETLINK_SOCK_DIAG;
use rtnetlink::sys::{Socket, SocketAddr};

use crate::{NetworkError, namespace};

// linux/netlink.h, linux/sock_diag.h, linux/inet_diag.h, linux/tcp.h, net/tcp_states.h.
const HEADER_LENGTH: usize = 16;
const DONE: u16 = 3;
const ERROR: u16 = 2;
const BY_FAMILY: u16 = 20;
const REQUEST_DUMP: u16 = 0x301;
const REQUEST_LENGTH: usize = 56;
const ENTRY_LENGTH: usize = 72;
const INFO: u16 = 2;
const V6_ONLY: u16 = 11;
const TCP: u8 = 6;
const UDP: u8 = 17;
const INET: u8 = 2;
const INET6: u8 = 10;
const ESTABLISHED: u8 = 1;
const FIN_WAIT1: u8 = 4;
const CLOSE: u8 = 7;
const CLOSE_WAIT: u8 = 8;
const LAST_ACK: u8 = 9;
const LISTEN: u8 = 10;
const CLOSING: u8 = 11;
/// Half-open. The kernel lists such sockets under `SYN_RECV`, their state before Linux 4.4.
const SYN_RECV: u8 = 3;

/// A replica's client connections at one moment.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Connections {
    /// Inbound connections that neither side has fully closed.
    pub open: Vec<Connection>,
    /// The number of connections that the replica has closed but that still have unacknowledged data.
    pub sending: usize,
    /// The number of connections that its namespace has ever accepted, including those from the replica to itself.
    pub accepted: u64,
}

/// An inbound TCP connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Connection {
    /// The kernel's cookie of the socket, which is never reused.
    pub id: u64,
    /// The client's address.
    pub remote: IpAddr,
    /// Whether the handshake is incomplete, the replica has data to read, or the client has data to acknowledge.
    pub has_backlog: bool,
    /// What the replica has received.
    pub received: Transfer,
    /// What the replica has written.
    pub sent: Transfer,
}

/// One direction of a [`Connection`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Transfer {
    /// The total payload.
    pub bytes: u64,
    /// The time since the last data, or since the handshake if there was none. Its resolution is the kernel's tick, up to 10 ms.
    pub silence: DurationMs,
}

/// The TCP ports that a replica listens on.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ListeningPorts {
    /// Ports reachable from outside the replica.
    pub reachable: BTreeSet<u16>,
    /// Ports bound to a loopback address.
    pub loopback: BTreeSet<u16>,
}

/// A socket in a namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Entry {
    state: u8,
    local: (IpAddr, u16),
    /// Bytes sent but not yet acknowledged.
    unacknowledged: u32,
    connection: Connection,
}

/// Lists the connections in the namespace mounted at `path`. Returns `None` if there is no namespace.
pub(crate) async fn connections(path: &Path) -> Result<Option<Connections>, NetworkError> {
    if !namespace::exists(path) {
        return Ok(None);
    }
    let read = || {
        let counters = std::fs::read_to_string("/proc/thread-self/net/snmp").unwrap_or_default();
        Ok(Connections {
            accepted: passive_opens(&counters).unwrap_or_default(),
            ..inbound(&sockets()?)
        })
    };
    namespace::inside(path, read).await.map(Some)
}

/// Reads `tcpPassiveOpens` (RFC 4022) from a row of names and a row of values.
fn passive_opens(counters: &str) -> Option<u64> {
    let mut rows = counters.lines().filter(|line| line.starts_with("Tcp:"));
    let column = rows.next()?.split(' ').position(|name| name == "PassiveOpens")?;
    rows.next()?.split(' ').nth(column)?.parse().ok()
}

/// Lists the TCP sockets of the calling thread's network namespace.
fn sockets() -> io::Result<Vec<Entry>> {
    let mut entries = dump(INET)?;
    // Fails on a kernel without IPv6, which has no such sockets.
    entries.extend(dump(INET6).unwrap_or_default());
    Ok(entries)
}

/// Returns the listening TCP ports in the namespace mounted at `path`.
pub(crate) async fn listening(path: &Path) -> Result<Option<ListeningPorts>, NetworkError> {
    if !namespace::exists(path) {
        return Ok(None);
    }
    let entries = namespace::inside(path, sockets).await?;
    let mut listening = ListeningPorts::default();
    for entry in entries.iter().filter(|entry| entry.state == LISTEN) {
        let ports = if entry.local.0.is_loopback() {
            &mut listening.loopback
        } else {
            &mut listening.reachable
        };
        ports.insert(entry.local.1);
    }
    Ok(Some(listening))
}

fn inbound(entries: &[Entry]) -> Connections {
    let listened = entries.iter().filter(|entry| entry.state == LISTEN);
    let ports: BTreeSet<u16> = listened.map(|entry| entry.local.1).collect();
    let mut connections = Connections::default();
    let foreign = |entry: &&Entry| !entry.connection.remote.is_loopback() && entry.connection.remote != entry.local.0;
    for entry in entries.iter().filter(foreign) {
        match entry.state {
            ESTABLISHED | CLOSE_WAIT | SYN_RECV if ports.contains(&entry.local.1) => {
                connections.open.push(entry.connection);
            }
            FIN_WAIT1 | CLOSING | LAST_ACK if entry.unacknowledged > 0 => connections.sending += 1,
            _ => {}
        }
    }
    connections
}

fn dump(family: u8) -> io::Result<Vec<Entry>> {
    query(&request(family), parse)
}

/// A listening socket in the host's network namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HostSocket {
    /// Protocol and bound address.
    pub listener: HostListener,
    /// The socket is bound to `[::]` and accepts IPv4 as well.
    pub is_dual_stack: bool,
    /// The socket's inode number, as in `/proc/PID/fd`.
    pub inode: u32,
}

/// Lists the listening TCP sockets or the unconnected UDP sockets of the calling thread's network namespace, of one address family.
pub(crate) fn host_sockets(protocol: Protocol, is_ipv6: bool) -> io::Result<Vec<HostSocket>> {
    let (number, state) = match protocol {
        Protocol::Tcp => (TCP, LISTEN),
        Protocol::Udp => (UDP, CLOSE),
    };
    let family = if is_ipv6 { INET6 } else { INET };
    query(&request_for(family, number, &[state]), |body| {
        let address = SocketAddress::from(parse(body)?.local);
        let is_ipv6_only = attribute(body.get(ENTRY_LENGTH..)?, V6_ONLY).is_some_and(|value| value == [1]);
        Some(HostSocket {
            listener: HostListener { protocol, address },
            is_dual_stack: address.ip() == Ipv6Addr::UNSPECIFIED && !is_ipv6_only,
            inode: u32_at(body, 68)?,
        })
    })
}

fn query<T>(request: &[u8], parse: impl Fn(&[u8]) -> Option<T>) -> io::Result<Vec<T>> {
    let mut socket = Socket::new(NETLINK_SOCK_DIAG)?;
    socket.bind_auto()?;
    socket.connect(&SocketAddr::new(0, 0))?;
    socket.send(request, 0)?;
    let mut entries = Vec::new();
    loop {
        let (bytes, _) = socket.recv_from_full()?;
        let mut rest = &bytes[..];
        while let Some((kind, body, next)) = split_message(rest) {
            match kind {
                DONE => return Ok(entries),
                ERROR => {
                    let code = body.first_chunk().map_or(0, |code| i32::from_ne_bytes(*code));
                    return Err(io::Error::from_raw_os_error(-code));
                }
                _ => entries.extend(parse(body)),
            }
            rest = next;
        }
    }
}

/// Builds an `nlmsghdr` and `inet_diag_req_v2` that request all relevant sockets, with `tcp_info`.
fn request(family: u8) -> Vec<u8> {
    let states = [ESTABLISHED, SYN_RECV, FIN_WAIT1, CLOSE_WAIT, LAST_ACK, LISTEN, CLOSING];
    request_for(family, TCP, &states)
}

fn request_for(family: u8, protocol: u8, states: &[u8]) -> Vec<u8> {
    let states: u32 = states.iter().map(|state| 1 << state).sum();
    let length = HEADER_LENGTH + REQUEST_LENGTH;
    let mut bytes = Vec::with_capacity(length);
    bytes.extend_from_slice(&(length as u32).to_ne_bytes());
    bytes.extend_from_slice(&BY_FAMILY.to_ne_bytes());
    bytes.extend_from_slice(&REQUEST_DUMP.to_ne_bytes());
    bytes.extend_from_slice(&[0; 8]);
    bytes.extend_from_slice(&[family, protocol, 1 << (INFO - 1), 0]);
    bytes.extend_from_slice(&states.to_ne_bytes());
    bytes.resize(length, 0);
    bytes
}

/// Returns the type and body of the first message, and the remaining bytes.
fn split_message(bytes: &[u8]) -> Option<(u16, &[u8], &[u8])> {
    let length = u32_at(bytes, 0)? as usize;
    let kind = u16::from_ne_bytes(*bytes.get(4..)?.first_chunk()?);
    let body = bytes.get(HEADER_LENGTH..length)?;
    Some((kind, body, bytes.get(length.next_multiple_of(4)..).unwrap_or_default()))
}

/// Parses an `inet_diag_msg` and its attributes.
fn parse(body: &[u8]) -> Option<Entry> {
    let family = *body.first()?;
    let address = |at: usize| -> Option<IpAddr> {
        let bytes = body.get(at..)?;
        Some(match family {
            INET => IpAddr::V4(Ipv4Addr::from(*bytes.first_chunk::<4>()?)),
            _ => Ipv6Addr::from(*bytes.first_chunk::<16>()?).to_canonical(),
        })
    };
    let port = u16::from_be_bytes(*body.get(4..)?.first_chunk()?);
    let unread = u32_at(body, 56)?;
    let unacknowledged = u32_at(body, 60)?;
    // A half-open socket has no `tcp_info`.
    let transfers = tcp_info(body.get(ENTRY_LENGTH..)?).and_then(|info| transfers(info, unacknowledged));
    let (received, sent) = transfers.unwrap_or_default();
    Some(Entry {
        state: *body.get(1)?,
        local: (address(8)?, port),
        unacknowledged,
        connection: Connection {
            id: u64_at(body, 44)?,
            remote: address(24)?,
            has_backlog: unread > 0 || unacknowledged > 0 || transfers.is_none(),
            received,
            sent,
        },
    })
}

fn tcp_info(attributes: &[u8]) -> Option<&[u8]> {
    attribute(attributes, INFO)
}

fn attribute(mut attributes: &[u8], wanted: u16) -> Option<&[u8]> {
    loop {
        let length = usize::from(u16::from_ne_bytes(*attributes.first_chunk()?));
        let kind = u16::from_ne_bytes(*attributes.get(2..)?.first_chunk()?);
        if kind == wanted {
            return attributes.get(4..length);
        }
        attributes = attributes.get(length.max(4).next_multiple_of(4)..)?;
    }
}

/// Returns what was received and what was written, from `tcpi_bytes_received`, `tcpi_last_data_recv`, `tcpi_bytes_acked` and
/// `tcpi_last_data_sent`.
fn transfers(info: &[u8], unacknowledged: u32) -> Option<(Transfer, Transfer)> {
    let received = Transfer {
        bytes: u64_at(info, 128)?,
        silence: DurationMs(u32_at(info, 52)?.into()),
    };
    let sent = Transfer {
        bytes: u64_at(info, 120)? + u64::from(unacknowledged),
        silence: DurationMs(u32_at(info, 44)?.into()),
    };
    Some((received, sent))
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_ne_bytes(*bytes.get(at..)?.first_chunk()?))
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(*bytes.get(at..)?.first_chunk()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(state: u8, port: u16, remote: &str) -> Entry {
        Entry {
            state,
            local: ("10.128.0.2".parse().expect("valid address"), port),
            unacknowledged: 0,
            connection: Connection {
                id: 1,
                remote: remote.parse().expect("valid address"),
                has_backlog: false,
                received: Transfer::default(),
                sent: Transfer::default(),
            },
        }
    }

    #[test]
    fn only_inbound_connections_count() {
        let listener = entry(LISTEN, 80, "0.0.0.0");
        let own = entry(ESTABLISHED, 40_000, "10.128.0.9");
        let client = entry(ESTABLISHED, 80, "10.128.0.9");
        let inner = entry(ESTABLISHED, 80, "127.0.0.1");
        let itself = entry(ESTABLISHED, 80, "10.128.0.2");
        let expected = vec![client.connection];
        let found = inbound(&[listener, own, client, inner, itself]);
        assert_eq!((found.open, found.sending), (expected, 0));
    }

    #[test]
    fn closed_connection_with_unacknowledged_data_counts_as_sending() {
        let sent = entry(FIN_WAIT1, 80, "10.128.0.9");
        let pending = Entry {
            unacknowledged: 5,
            ..sent.clone()
        };
        assert_eq!(inbound(&[sent, pending]).sending, 1);
    }

    #[test]
    fn truncated_messages_are_ignored() {
        let mut bytes = request(INET);
        for length in 0..bytes.len() {
            let truncated = &bytes[..length];
            assert!(split_message(truncated).is_none() || length >= HEADER_LENGTH);
            assert_eq!(parse(&bytes[..length.min(ENTRY_LENGTH)]), None);
        }
        bytes.truncate(3);
        assert_eq!(tcp_info(&bytes), None);
    }
}
