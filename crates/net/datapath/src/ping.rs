//! Probes other nodes with an ICMP echo request (RFC 792) to their gateway address, which their kernel replies to. When
//! probing a tunnel, only replies that return through the tunnel count.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use gantry_env::{Env, System};
use gantry_model::net::Ipv4Net;
use gantry_netplan::{PLAIN_QUERY_ID, TunnelEnd};
use nix::sys::socket::{
    AddressFamily, SockFlag, SockProtocol, SockType, SockaddrIn, bind, setsockopt, socket, sockopt,
};
use tokio::net::UdpSocket;
use tokio::time::timeout;

/// A node that takes longer to reply counts as unreachable.
const REPLY_TIMEOUT: Duration = Duration::from_millis(500);
const ECHO: u8 = 8;
const ECHO_REPLY: u8 = 0;
/// Echo identifier of probes through tunnels, to distinguish them from a user's `ping`.
const TUNNEL_ID: Identifier = *b"gt";
/// Echo identifier of direct probes. It differs because other nodes use one return path for all requests with the same
/// identifier.
const DIRECT_ID: Identifier = *b"gs";
/// Echo identifier of probes through a WireGuard link.
const ENCRYPTED_ID: Identifier = *b"gw";
/// Echo identifier of the probes that show whether a node is silent.
const SILENCE_ID: Identifier = *b"gq";
/// How many requests a silent node has left unanswered within [`REPLY_TIMEOUT`].
const SILENCE_ROUNDS: u32 = 5;

/// Size of the IPv4 header without options that the kernel prepends to a request.
const HEADER_BYTES: u32 = 20;
/// Socket buffer size that holds all requests or replies of one round of [`largest_sizes`] with jumbo frames.
const SOCKET_BUFFER_BYTES: usize = 2 << 20;

type Identifier = [u8; 2];

/// Returns the gateway addresses that replied through the tunnel link.
pub(crate) async fn via_tunnel(link: &str, ends: &BTreeSet<TunnelEnd>) -> io::Result<BTreeSet<Ipv4Addr>> {
    let socket = open()?;
    setsockopt(&socket, sockopt::BindToDevice, &OsString::from(link))?;
    probe(socket, TUNNEL_ID, ends, TunnelEnd::mark).await
}

/// Returns the gateway addresses that replied through the WireGuard link, whatever this node's routes to them are.
pub(crate) async fn via_wireguard(link: &str, ends: &BTreeSet<TunnelEnd>) -> io::Result<BTreeSet<Ipv4Addr>> {
    if ends.is_empty() {
        return Ok(BTreeSet::new());
    }
    let socket = open()?;
    setsockopt(&socket, sockopt::BindToDevice, &OsString::from(link))?;
    probe(socket, ENCRYPTED_ID, ends, |_| 0).await
}

/// Returns the gateway addresses that replied to unencapsulated packets from this node's gateway address `own`.
pub(crate) async fn direct(own: Option<Ipv4Addr>, ends: &BTreeSet<TunnelEnd>) -> io::Result<BTreeSet<Ipv4Addr>> {
    along_routes(own, DIRECT_ID, ends).await
}

/// Returns the gateway addresses of the nodes that would accept plain packets from this one.
pub(crate) async fn plain_query(own: Option<Ipv4Addr>, ends: &BTreeSet<TunnelEnd>) -> io::Result<BTreeSet<Ipv4Addr>> {
    along_routes(own, PLAIN_QUERY_ID, ends).await
}

/// Returns those of the nodes with these subnets that do not reply to the gateway address `own`, over the path of replica traffic.
///
/// It counts rounds instead of watching the clock, so that a pause of this process does not make a node silent.
pub(crate) async fn silent(own: Ipv4Addr, subnets: impl IntoIterator<Item = Ipv4Net>) -> io::Result<BTreeSet<Ipv4Net>> {
    let gateways = subnets
        .into_iter()
        .filter_map(|subnet| Some((subnet.address(1)?, subnet)));
    let mut pending: BTreeMap<Ipv4Addr, Ipv4Net> = gateways.collect();
    if pending.is_empty() {
        return Ok(BTreeSet::new());
    }
    let socket = UdpSocket::from_std(std::net::UdpSocket::from(open_at(own)?))?;
    let mut buffer = [0; 128];
    for _ in 0..SILENCE_ROUNDS {
        let round = async {
            for gateway in pending.keys() {
                // A failed send counts as no reply.
                let _ = socket
                    .send_to(&echo_request(SILENCE_ID), SocketAddr::from((*gateway, 0)))
                    .await;
            }
            while !pending.is_empty() {
                let length = socket.recv(&mut buffer).await?;
                if let Some(gateway) = parse_reply(SILENCE_ID, &buffer[..length]) {
                    pending.remove(&gateway);
                }
            }
            io::Result::Ok(())
        };
        timeout(REPLY_TIMEOUT / SILENCE_ROUNDS, round).await.unwrap_or(Ok(()))?;
    }
    Ok(pending.into_values().collect())
}

async fn along_routes(
    own: Option<Ipv4Addr>,
    identifier: Identifier,
    ends: &BTreeSet<TunnelEnd>,
) -> io::Result<BTreeSet<Ipv4Addr>> {
    let Some(own) = own.filter(|_| !ends.is_empty()) else {
        return Ok(BTreeSet::new());
    };
    probe(open_at(own)?, identifier, ends, |_| 0).await
}

/// Probes each gateway with packets of the given sizes, over the path that replica traffic takes. Returns the largest
/// size that each gateway replied to.
pub(crate) async fn largest_sizes(
    own: Ipv4Addr,
    sizes: &BTreeMap<Ipv4Addr, BTreeSet<u32>>,
) -> io::Result<BTreeMap<Ipv4Addr, u32>> {
    let socket = open_at(own)?;
    gantry_sys::socket::enable_pmtu_probe(&socket)?;
    // Fails in a user namespace, where the default buffer sizes have to suffice.
    let _ = setsockopt(&socket, sockopt::RcvBufForce, &SOCKET_BUFFER_BYTES);
    let _ = setsockopt(&socket, sockopt::SndBufForce, &SOCKET_BUFFER_BYTES);
    let socket = UdpSocket::from_std(std::net::UdpSocket::from(socket))?;
    // A new identifier per round, so that late replies to earlier rounds are ignored.
    let identifier = [b'm', System.random_u64() as u8];
    let mut largest_sizes = BTreeMap::new();
    let mut buffer = [0; 128];
    let all = async {
        for (gateway, sizes) in sizes {
            for size in sizes {
                // Zero padding does not change the checksum.
                let mut message = echo_request(identifier).to_vec();
                message.resize(size.saturating_sub(HEADER_BYTES) as usize, 0);
                let _ = socket.send_to(&message, SocketAddr::from((*gateway, 0))).await;
            }
        }
        while sizes
            .iter()
            .any(|(gateway, sizes)| largest_sizes.get(gateway) != sizes.last())
        {
            let length = socket.recv(&mut buffer).await?;
            let size = u32::from(u16::from_be_bytes([buffer[2], buffer[3]]));
            if let Some(gateway) = parse_reply(identifier, &buffer[..length])
                && sizes.get(&gateway).is_some_and(|sizes| sizes.contains(&size))
                && largest_sizes.get(&gateway) < Some(&size)
            {
                largest_sizes.insert(gateway, size);
            }
        }
        io::Result::Ok(())
    };
    timeout(REPLY_TIMEOUT, all).await.unwrap_or(Ok(()))?;
    Ok(largest_sizes)
}

fn open() -> io::Result<OwnedFd> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    Ok(socket(AddressFamily::Inet, SockType::Raw, flags, SockProtocol::Icmp)?)
}

fn open_at(own: Ipv4Addr) -> io::Result<OwnedFd> {
    let socket = open()?;
    let [a, b, c, d] = own.octets();
    bind(socket.as_raw_fd(), &SockaddrIn::new(a, b, c, d, 0))?;
    Ok(socket)
}

async fn probe(
    socket: OwnedFd,
    identifier: Identifier,
    ends: &BTreeSet<TunnelEnd>,
    mark: impl Fn(&TunnelEnd) -> u32,
) -> io::Result<BTreeSet<Ipv4Addr>> {
    // The socket only sends and receives whole packets, which works the same for raw and UDP sockets.
    let socket = UdpSocket::from_std(std::net::UdpSocket::from(socket))?;
    let mut replied = BTreeSet::new();
    let mut buffer = [0; 128];
    let all = async {
        for end in ends {
            setsockopt(&socket, sockopt::Mark, &mark(end))?;
            // A failed send counts as no reply.
            let to = SocketAddr::from((end.gateway, 0));
            let _ = socket.send_to(&echo_request(identifier), to).await;
        }
        while replied.len() < ends.len() {
            let length = socket.recv(&mut buffer).await?;
            let sender = parse_reply(identifier, buffer.get(..length).unwrap_or_default());
            replied.extend(sender.filter(|gateway| ends.iter().any(|end| end.gateway == *gateway)));
        }
        io::Result::Ok(())
    };
    match timeout(REPLY_TIMEOUT, all).await {
        Ok(Err(error)) => Err(error),
        Ok(Ok(())) | Err(_) => Ok(replied),
    }
}

/// Builds an echo request without a payload.
fn echo_request(identifier: Identifier) -> [u8; 8] {
    let [high, low] = identifier;
    // The checksum covers two words: type and code, and the identifier. There is no carry because the first word is
    // small.
    let sum = !(u16::from_be_bytes([ECHO, 0]) + u16::from_be_bytes(identifier));
    let [sum_high, sum_low] = sum.to_be_bytes();
    [ECHO, 0, sum_high, sum_low, high, low, 0, 0]
}

/// Returns the source of an IPv4 packet if it is a reply to [`echo_request`].
fn parse_reply(identifier: Identifier, packet: &[u8]) -> Option<Ipv4Addr> {
    let header_length = usize::from(packet.first()? & 0x0f) * 4;
    let source: [u8; 4] = *packet.get(12..)?.first_chunk()?;
    let message: [u8; 8] = *packet.get(header_length..)?.first_chunk()?;
    let is_ours = message[0] == ECHO_REPLY && message[4..6] == identifier;
    is_ours.then(|| Ipv4Addr::from(source))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The 16-bit words of a valid message sum to all ones (RFC 1071).
    fn sum(message: &[u8]) -> u32 {
        let words = message
            .chunks(2)
            .map(|word| u32::from(u16::from_be_bytes([word[0], word[1]])));
        let sum: u32 = words.sum();
        (sum & 0xffff) + (sum >> 16)
    }

    #[test]
    fn echo_request_has_valid_checksum() {
        assert_eq!(sum(&echo_request(TUNNEL_ID)), 0xffff);
    }

    #[test]
    fn only_matching_replies_are_accepted() {
        let mut packet = vec![0x45; 20];
        packet[12..16].copy_from_slice(&[10, 128, 2, 1]);
        packet.extend_from_slice(&[ECHO_REPLY, 0, 0, 0, b'g', b't', 0, 0]);
        assert_eq!(parse_reply(TUNNEL_ID, &packet), Some(Ipv4Addr::new(10, 128, 2, 1)));
        for cut in 0..packet.len() {
            assert_eq!(parse_reply(TUNNEL_ID, &packet[..cut]), None, "truncated at {cut}");
        }
        for (position, value) in [(20, ECHO), (25, b's')] {
            let mut other = packet.clone();
            other[position] = value;
            assert_eq!(parse_reply(TUNNEL_ID, &other), None);
        }
    }
}
