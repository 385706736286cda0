//! Forwards queries for non-cluster names to the client's own servers, those of a stub zone or the node's resolvers.
//!
//! **Invariant:** a query to a client's own server is sent from the client's network namespace, so it reaches only what the client
//! itself could reach.
//! **Invariant:** a response is accepted only if it comes from the queried resolver and matches the query's random
//! port, random ID and question section.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::net::{IpAddr, SocketAddr, SocketAddrV6};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use gantry_env::{Env, System};
use gantry_model::{DurationMs, ReplicaId};
use hickory_proto::op::{Message, MessageType, ResponseCode};
use nix::net::if_::if_nametoindex;
use tokio::net::{TcpSocket, UdpSocket};
use tokio::time::timeout;

use super::broker::{Broker, SocketKind};
use super::cache::Cache;
use super::responder::{Query, Transport};
use super::{decode, read_framed, write_framed};

/// Timeout per resolver. glibc allows 5 s, but by then its clients would have given up on this server.
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of the node's resolvers tried, as in glibc (MAXNS).
const NODE_RESOLVERS_MAX: usize = 3;
/// The time in which the first round reaches the last resolver. Clients give up after 5 s.
const LAST_RESOLVER_DELAY_MAX: Duration = Duration::from_secs(4);
/// After this many consecutive failures, a resolver is temporarily tried last. A single failure may be a lost packet,
/// or a name whose authoritative servers are down.
const FAILURES_MAX: u32 = 3;
const PENALTY_PERIOD: DurationMs = DurationMs(30_000);
/// Attempts per resolver over UDP, where datagrams may be lost.
const UDP_ATTEMPTS: usize = 2;
/// The DNS port.
const PORT: u16 = 53;

/// The source of the upstream resolver addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Upstreams {
    /// A file such as `/etc/resolv.conf`. It is reread for each uncached query because it changes with the network.
    File(PathBuf),
    /// A fixed list.
    List(Vec<SocketAddr>),
}

impl Default for Upstreams {
    fn default() -> Self {
        Self::File(PathBuf::from("/etc/resolv.conf"))
    }
}

impl Upstreams {
    pub(crate) fn resolvers(&self) -> Vec<SocketAddr> {
        match self {
            Self::List(list) => list.clone(),
            Self::File(path) => parse(&fs::read_to_string(path).unwrap_or_default()),
        }
    }
}

/// Parses the `nameserver` lines of resolv.conf(5).
fn parse(text: &str) -> Vec<SocketAddr> {
    let servers = text
        .lines()
        .filter_map(|line| line.trim_start().strip_prefix("nameserver"));
    let addresses = servers.filter_map(|server| parse_address(server.split_whitespace().next()?));
    addresses.collect()
}

/// Parses an address. An IPv6 address may have an interface, as in `fe80::1%eth0` (RFC 4007, 11).
fn parse_address(text: &str) -> Option<SocketAddr> {
    let Some((address, interface)) = text.split_once('%') else {
        return Some(SocketAddr::new(text.parse::<IpAddr>().ok()?, PORT));
    };
    let scope: u32 = interface.parse().ok().or_else(|| if_nametoindex(interface).ok())?;
    Some(SocketAddrV6::new(address.parse().ok()?, PORT, 0, scope).into())
}

/// A resolver, and the replica that has chosen it unless it is the node's.
type Resolver = (Option<ReplicaId>, SocketAddr);

/// Forwards queries.
#[derive(Debug)]
pub(super) struct Forwarder {
    upstreams: Upstreams,
    /// This server's own address, which is never used as an upstream.
    own: SocketAddr,
    pub(super) broker: Option<Arc<Broker>>,
    cache: Mutex<Cache>,
    /// Resolvers whose last query failed.
    failures: Mutex<BTreeMap<Resolver, UpstreamFailures>>,
}

/// The number of consecutive failed queries and the time of the last failure.
#[derive(Debug, Clone, Copy, Default)]
struct UpstreamFailures {
    count: u32,
    last_at: DurationMs,
}

impl Forwarder {
    pub(super) fn new(upstreams: Upstreams, own: SocketAddr) -> Self {
        Self {
            upstreams,
            own,
            broker: None,
            cache: Mutex::default(),
            failures: Mutex::default(),
        }
    }

    /// Returns the cached response, if any.
    pub(super) fn cached(&self, query: &Query) -> Option<Vec<u8>> {
        self.cache().get(query, System.monotonic())
    }

    /// Returns the response of the first resolver that replies. As in Docker, SERVFAIL and REFUSED lead to the next resolver.
    pub(super) async fn resolve(&self, query: &Query) -> Vec<u8> {
        let mut resolvers = self.resolvers(query);
        self.deprioritize_failing(&mut resolvers);
        let rounds = match query.transport {
            Transport::Udp => UDP_ATTEMPTS,
            Transport::Tcp => 1,
        };
        let short_timeout = early_timeout(resolvers.len());
        for round in 0..rounds {
            let count = resolvers.len();
            for (index, resolver) in std::mem::take(&mut resolvers).into_iter().enumerate() {
                let limit = if round == 0 && index + 1 < count {
                    short_timeout
                } else {
                    UPSTREAM_TIMEOUT
                };
                let Ok(Ok(reply)) = timeout(limit, self.exchange(query, resolver)).await else {
                    self.record_failure(resolver);
                    resolvers.push(resolver);
                    continue;
                };
                self.failures().remove(&resolver);
                let code = reply.message.metadata.response_code;
                if ![ResponseCode::ServFail, ResponseCode::Refused].contains(&code) {
                    self.cache().put(query, reply.message, System.monotonic());
                    return reply.bytes;
                }
            }
        }
        query.servfail()
    }

    fn resolvers(&self, query: &Query) -> Vec<Resolver> {
        let addresses: Vec<SocketAddr> = match &query.own_servers {
            Some(servers) => {
                let addresses = servers.addresses.iter();
                addresses.map(|address| SocketAddr::new(*address, PORT)).collect()
            }
            None if query.stub_servers.is_empty() => self.upstreams.resolvers(),
            None => query.stub_servers.clone(),
        };
        let others = addresses.into_iter().filter(|address| *address != self.own);
        let count_max = if query.own_servers.is_some() {
            usize::MAX
        } else {
            NODE_RESOLVERS_MAX
        };
        others.take(count_max).map(|address| (query.owner(), address)).collect()
    }

    async fn exchange(&self, query: &Query, resolver: Resolver) -> io::Result<Reply> {
        let socket = self.open_socket(resolver, query.transport).await?;
        let (_, address) = resolver;
        let id = (System.random_u64() & 0xffff) as u16;
        let mut packet = query.bytes.clone();
        set_id(&mut packet, id);
        let mut reply = match query.transport {
            Transport::Udp => {
                let socket = UdpSocket::from_std(socket.into())?;
                // This also binds the socket to a random port.
                socket.connect(address).await?;
                exchange_udp(query, &packet, id, &socket).await?
            }
            Transport::Tcp => {
                let mut stream = TcpSocket::from_std_stream(socket.into()).connect(address).await?;
                write_framed(&mut stream, &packet).await?;
                let bytes = read_framed(&mut stream, usize::from(u16::MAX)).await?;
                validate_reply(query, &bytes, id).ok_or(io::ErrorKind::InvalidData)?
            }
        };
        set_id(&mut reply.bytes, query.message.metadata.id);
        Ok(reply)
    }

    /// Creates a socket in the network namespace of the resolver's owner.
    async fn open_socket(&self, (owner, address): Resolver, transport: Transport) -> io::Result<OwnedFd> {
        let is_ipv6 = address.is_ipv6();
        let kind = SocketKind { is_ipv6, transport };
        let Some(replica) = owner else { return kind.open() };
        let broker = self.broker.as_ref().ok_or(io::ErrorKind::NotFound)?;
        broker.open(replica, kind).await
    }

    fn record_failure(&self, resolver: Resolver) {
        let mut failures = self.failures();
        let entry = failures.entry(resolver).or_default();
        entry.count += 1;
        entry.last_at = System.monotonic();
    }

    /// Moves unresponsive resolvers to the end of the list.
    fn deprioritize_failing(&self, resolvers: &mut [Resolver]) {
        let now = System.monotonic();
        let mut failures = self.failures();
        failures.retain(|_, entry| entry.last_at + PENALTY_PERIOD > now);
        let is_failing = |resolver: &Resolver| {
            let entry = failures.get(resolver);
            entry.is_some_and(|entry| entry.count >= FAILURES_MAX)
        };
        resolvers.sort_by_key(is_failing);
    }

    fn failures(&self) -> std::sync::MutexGuard<'_, BTreeMap<Resolver, UpstreamFailures>> {
        self.failures.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn cache(&self) -> std::sync::MutexGuard<'_, Cache> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns how long the first round waits for each of `count` resolvers except the last.
fn early_timeout(count: usize) -> Duration {
    let earlier = u32::try_from(count.saturating_sub(1)).unwrap_or(u32::MAX);
    UPSTREAM_TIMEOUT.min(LAST_RESOLVER_DELAY_MAX / earlier.max(1))
}

struct Reply {
    message: Message,
    bytes: Vec<u8>,
}

async fn exchange_udp(query: &Query, packet: &[u8], id: u16, socket: &UdpSocket) -> io::Result<Reply> {
    socket.send(packet).await?;
    let mut buffer = vec![0; usize::from(u16::MAX)];
    loop {
        let length = socket.recv(&mut buffer).await?;
        // A mismatched response may be spoofed, so keep waiting for the real one.
        if let Some(reply) = validate_reply(query, &buffer[..length], id) {
            return Ok(reply);
        }
    }
}

fn validate_reply(query: &Query, bytes: &[u8], id: u16) -> Option<Reply> {
    let message = decode::response(bytes)?;
    let metadata = &message.metadata;
    let is_response = metadata.id == id && metadata.message_type == MessageType::Response;
    // Names are compared case-insensitively, because some resolvers change the case.
    (is_response && message.queries == query.message.queries).then(|| Reply {
        message,
        bytes: bytes.to_vec(),
    })
}

fn set_id(packet: &mut [u8], id: u16) {
    if let Some(field) = packet.get_mut(..2) {
        field.copy_from_slice(&id.to_be_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_resolver_is_queried_before_the_client_gives_up() {
        let timeouts = [1, 3, 5].map(|count| early_timeout(count).as_millis());
        assert_eq!(timeouts, [2_000, 2_000, 1_000]);
    }

    #[test]
    fn parses_resolv_conf() {
        let text = "# comment\nsearch example\nnameserver 192.0.2.1\n nameserver\t2001:db8::1 \nnameserver nonsense\nnameserver fe80::1%7\noptions x\n";
        let resolvers = parse(text);
        assert_eq!(
            resolvers,
            [
                "192.0.2.1:53".parse(),
                "[2001:db8::1]:53".parse(),
                "[fe80::1%7]:53".parse()
            ]
            .map(|text| text.expect("valid address"))
        );
    }
}
