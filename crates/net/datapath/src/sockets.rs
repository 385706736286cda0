//! Lists a replica's inbound TCP connections by querying `sock_diag` in its network namespace.
//!
//! This is preferable to reading conntrack on every node that routes to the replica: a single query sees the
//! connections from all ingress paths, and also shows whether a request is waiting for its response, which conntrack
//! does not know.
//!
//! **Invariant:** only inbound connections count; outbound connections and those from the replica to itself do not.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

use gantry_model::DurationMs;
use gantry_model::spec::Protocol;
use gantry_netplan::HostListener;
use rtnetlink::packet_core::{NLM_F_DUMP, NLM_F_REQUEST, NLMSG_DONE};
use rtnetlink::sys::protocols::NETLINK_SOCK_DIAG;

use crate::netlink::{self, attribute};
use crate::{NetworkError, namespace};

// linux/sock_diag.h, linux/inet_diag.h, linux/tcp.h, net/tcp_states.h.
const BY_FAMILY: u16 = 20;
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
/// The states that matter for [`Connections`].
const STATES: [u8; 7] = [ESTABLISHED, SYN_RECV, FIN_WAIT1, CLOSE_WAIT, LAST_ACK, LISTEN, CLOSING];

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
        let counters = read_statistics("snmp");
        let states: &[u8] = match table_counter(&counters, "Tcp:", "InSegs") {
            // Without a received segment, there is no connection.
            Some(0) => &[],
            _ => &STATES,
        };
        Ok(Connections {
            accepted: table_counter(&counters, "Tcp:", "PassiveOpens").unwrap_or_default(),
            ..inbound(&sockets(states)?)
        })
    };
    namespace::inside(path, read).await.map(Some)
}

/// Reads a file of the calling thread's `/proc/net`, or nothing if that fails.
pub(crate) fn read_statistics(name: &str) -> String {
    std::fs::read_to_string(format!("/proc/thread-self/net/{name}")).unwrap_or_default()
}

/// Reads a counter from a row of names and a row of values, which both start with `table`.
pub(crate) fn table_counter(counters: &str, table: &str, name: &str) -> Option<u64> {
    let mut rows = counters.lines().filter(|line| line.starts_with(table));
    let column = rows.next()?.split(' ').position(|title| title == name)?;
    rows.next()?.split(' ').nth(column)?.parse().ok()
}

/// Returns whether `sockstat` or `sockstat6` counts no TCP socket. Listeners and closed sockets with unsent data are counted.
fn has_no_tcp_socket(statistics: &str) -> bool {
    let is_zero = |line: &str| {
        matches!(
            Vec::from_iter(line.split(' '))[..],
            ["TCP:" | "TCP6:", "inuse", "0", ..]
        )
    };
    statistics.lines().any(is_zero)
}

/// Lists the TCP sockets of the calling thread's network namespace that are in one of `states`.
///
/// For any state but `LISTEN`, the kernel scans a hash table that all namespaces share, which takes about 2 ms with 24 GiB of memory.
/// Address families without sockets are therefore skipped.
fn sockets(states: &[u8]) -> io::Result<Vec<Entry>> {
    let list = |family, statistics| match states.is_empty() || has_no_tcp_socket(&read_statistics(statistics)) {
        true => Ok(Vec::new()),
        false => query(&request_for(family, TCP, states), parse),
    };
    let mut entries = list(INET, "sockstat")?;
    // Fails on a kernel without IPv6, which has no such sockets.
    entries.extend(list(INET6, "sockstat6").unwrap_or_default());
    Ok(entries)
}

/// Returns the listening TCP ports in the namespace mounted at `path`.
pub(crate) async fn listening(path: &Path) -> Result<Option<ListeningPorts>, NetworkError> {
    if !namespace::exists(path) {
        return Ok(None);
    }
    let entries = namespace::inside(path, || sockets(&[LISTEN])).await?;
    let mut listening = ListeningPorts::default();
    for entry in entries {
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
        let address = SocketAddr::from(parse(body)?.local);
        let is_ipv6_only = attribute(body.get(ENTRY_LENGTH..)?, V6_ONLY).is_some_and(|value| value == [1]);
        Some(HostSocket {
            listener: HostListener { protocol, address },
            is_dual_stack: address.ip() == Ipv6Addr::UNSPECIFIED && !is_ipv6_only,
            inode: u32_at(body, 68)?,
        })
    })
}

fn query<T>(request: &[u8], parse: impl Fn(&[u8]) -> Option<T>) -> io::Result<Vec<T>> {
    let socket = netlink::open(NETLINK_SOCK_DIAG)?;
    socket.send(request, 0)?;
    let mut entries = Vec::new();
    loop {
        let (bytes, _) = socket.recv_from_full()?;
        for (kind, body) in netlink::messages(&bytes) {
            netlink::outcome((kind, body)).transpose()?;
            if kind == NLMSG_DONE {
                return Ok(entries);
            }
            entries.extend(parse(body));
        }
    }
}

/// Builds an `nlmsghdr` and `inet_diag_req_v2` that request the sockets in `states`, with `tcp_info`.
fn request_for(family: u8, protocol: u8, states: &[u8]) -> Vec<u8> {
    let states: u32 = states.iter().map(|state| 1 << state).sum();
    let mut body = [[family, protocol, 1 << (INFO - 1), 0], states.to_ne_bytes()].concat();
    body.resize(REQUEST_LENGTH, 0);
    netlink::encode(BY_FAMILY, NLM_F_REQUEST | NLM_F_DUMP, &body)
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
    let transfers = attribute(body.get(ENTRY_LENGTH..)?, INFO).and_then(|info| transfers(info, unacknowledged));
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
    fn only_a_count_of_zero_skips_an_address_family() {
        assert!(has_no_tcp_socket(
            "sockets: used 3\nTCP: inuse 0 orphan 0 tw 2\nUDP: inuse 1\n"
        ));
        assert!(has_no_tcp_socket("TCP6: inuse 0\nUDP6: inuse 1\n"));
        assert!(!has_no_tcp_socket("TCP: inuse 1 orphan 0 tw 0\nUDP: inuse 0\n"));
        assert!(!has_no_tcp_socket(""));
    }

    #[test]
    fn truncated_messages_are_ignored() {
        let mut bytes = request_for(INET, TCP, &STATES);
        for length in 0..bytes.len() {
            let truncated = &bytes[..length];
            assert!(netlink::messages(truncated).next().is_none() || length >= netlink::HEADER_LENGTH);
            assert_eq!(parse(&bytes[..length.min(ENTRY_LENGTH)]), None);
        }
        bytes.truncate(3);
        assert_eq!(attribute(&bytes, INFO), None);
    }
}
