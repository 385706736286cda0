//! Sends the packets of probes and collects the replies.
//!
//! **Invariant:** a TCP probe is a SYN without the rest of the handshake. The kernels of both ends handle it, so no application sees a
//! connection, and a busy application does not delay the reply.
//! **Invariant:** time is counted in sleeps, and every socket is read after the last one. A thread that gets no CPU therefore waits
//! longer instead of missing a reply.

use std::fs::File;
use std::io::{self, Read};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use gantry_env::{Env, System};
use gantry_model::spec::Protocol;
use hickory_proto::op::{Message, MessageType, OpCode, Query};
use hickory_proto::rr::{Name, RecordType};
use nix::libc;
use nix::sched::{CloneFlags, setns};
use socket2::{Domain, SockFilter, Socket, Type};

/// How often a packet is sent, because one may be lost.
const ATTEMPTS: u32 = 3;
/// Sleeps per attempt. Together they exceed the round-trip time between continents.
const SLEEPS_PER_ATTEMPT: u32 = 40;
const SLEEP: Duration = Duration::from_millis(20);

// TCP header flags (RFC 9293, 3.1).
const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const ACK: u8 = 0x10;

/// The namespace from which a packet is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    Node,
    ProbeClient,
}

/// A packet to send: a SYN, or for UDP a DNS query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Request {
    pub(super) origin: Origin,
    pub(super) protocol: Protocol,
    pub(super) destination: SocketAddr,
}

/// The reply to a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reply {
    /// A SYN-ACK or a DNS response.
    Accepted,
    /// A TCP reset, from the destination or from a firewall.
    Reset,
    /// Nothing, or an ICMP error.
    Missing,
    /// The packet did not leave its namespace.
    Unsent,
}

/// An open socket and the packet that it sends.
struct Exchange {
    socket: Socket,
    request: Request,
    packet: Vec<u8>,
    /// Keeps other sockets from using the source port of a SYN.
    _reserved_port: Option<Socket>,
}

/// Sends all requests at once, and returns the replies in the same order. Moves the calling thread to the namespace `client`.
pub(super) fn run(requests: &[Request], client: &File) -> io::Result<Vec<Reply>> {
    let open_from = |origin: Origin| -> Vec<(usize, Exchange)> {
        let selected = requests
            .iter()
            .enumerate()
            .filter(|(_, request)| request.origin == origin);
        selected
            .filter_map(|(index, request)| Some((index, Exchange::open(*request).ok()?)))
            .collect()
    };
    let from_node = open_from(Origin::Node);
    setns(client, CloneFlags::CLONE_NEWNET)?;
    // A control probe comes after its probe, so that a slow server does not respond to the control probe alone.
    let mut pending = open_from(Origin::ProbeClient);
    pending.extend(from_node);
    let mut replies = vec![Reply::Unsent; requests.len()];
    for sleeps in 0..ATTEMPTS * SLEEPS_PER_ATTEMPT {
        if sleeps % SLEEPS_PER_ATTEMPT == 0 {
            pending.retain(|(_, exchange)| exchange.send());
        }
        receive(&mut pending, &mut replies);
        if pending.is_empty() {
            break;
        }
        std::thread::sleep(SLEEP);
    }
    receive(&mut pending, &mut replies);
    Ok(replies)
}

/// Records the replies so far, and removes the exchanges that have one.
fn receive(pending: &mut Vec<(usize, Exchange)>, replies: &mut [Reply]) {
    pending.retain(|(index, exchange)| {
        replies[*index] = exchange.receive();
        replies[*index] == Reply::Missing
    });
}

impl Exchange {
    fn open(request: Request) -> io::Result<Self> {
        let exchange = match request.protocol {
            Protocol::Tcp => Self::open_tcp(request)?,
            Protocol::Udp => Self::open_dns(request)?,
        };
        exchange.socket.set_nonblocking(true)?;
        Ok(exchange)
    }

    fn open_tcp(request: Request) -> io::Result<Self> {
        let destination = request.destination;
        let domain = Domain::for_address(destination);
        let socket = Socket::new(domain, Type::RAW, Some(socket2::Protocol::TCP))?;
        socket.connect(&SocketAddr::new(destination.ip(), 0).into())?;
        let reserved_port = Socket::new(domain, Type::STREAM, None)?;
        reserved_port.bind(&SocketAddr::new(local_address(&socket)?.ip(), 0).into())?;
        let source = local_address(&reserved_port)?;
        socket.attach_filter(&port_filter(source))?;
        Ok(Self {
            socket,
            request,
            packet: syn(source, destination, System.random_u64() as u32),
            _reserved_port: Some(reserved_port),
        })
    }

    /// Asks for the name of the server's own address, which the server does not forward.
    fn open_dns(request: Request) -> io::Result<Self> {
        let socket = Socket::new(Domain::for_address(request.destination), Type::DGRAM, None)?;
        socket.connect(&request.destination.into())?;
        let mut query = Message::new(System.random_u64() as u16, MessageType::Query, OpCode::Query);
        query.add_query(Query::query(Name::from(request.destination.ip()), RecordType::PTR));
        Ok(Self {
            socket,
            request,
            packet: query.to_vec().map_err(io::Error::other)?,
            _reserved_port: None,
        })
    }

    /// Returns `false` if the firewall of the socket's namespace drops the packet.
    fn send(&self) -> bool {
        // A pending ICMP error would fail the call.
        let _ = self.socket.take_error();
        let sent = self.socket.send(&self.packet);
        !sent.is_err_and(|error| error.raw_os_error() == Some(libc::EPERM))
    }

    fn receive(&self) -> Reply {
        let mut buffer = [0; 128];
        // A raw socket gets the ICMP errors of all probes to its address, so errors mean nothing.
        let _ = self.socket.take_error();
        while let Ok(length) = (&self.socket).read(&mut buffer) {
            if let Some(reply) = self.parse(&buffer[..length]) {
                return reply;
            }
        }
        Reply::Missing
    }

    fn parse(&self, received: &[u8]) -> Option<Reply> {
        match self.request.protocol {
            Protocol::Udp => (received.get(..2) == self.packet.get(..2)).then_some(Reply::Accepted),
            // Only IPv4 raw sockets receive the IP header.
            Protocol::Tcp if self.request.destination.is_ipv4() => {
                let header_length = usize::from(received.first()? & 0x0f) * 4;
                parse_segment(&self.packet, received.get(header_length..)?)
            }
            Protocol::Tcp => parse_segment(&self.packet, received),
        }
    }
}

fn local_address(socket: &Socket) -> io::Result<SocketAddr> {
    let address = socket.local_addr()?.as_socket();
    address.ok_or_else(|| io::ErrorKind::AddrNotAvailable.into())
}

/// Returns a BPF program that accepts the segments for the port of `local`. A raw socket gets a copy of every segment from its peer,
/// which would fill its buffer.
fn port_filter(local: SocketAddr) -> [SockFilter; 5] {
    let instruction = |code: u32, operand: u32| SockFilter::new(code as u16, 0, 0, operand);
    let skip_unless_equal = (libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K) as u16;
    let load_header_length = match local {
        SocketAddr::V4(_) => libc::BPF_LDX | libc::BPF_B | libc::BPF_MSH,
        SocketAddr::V6(_) => libc::BPF_LDX | libc::BPF_IMM,
    };
    [
        instruction(load_header_length, 0),
        instruction(libc::BPF_LD | libc::BPF_H | libc::BPF_IND, 2),
        SockFilter::new(skip_unless_equal, 0, 1, local.port().into()),
        instruction(libc::BPF_RET | libc::BPF_K, u32::MAX),
        instruction(libc::BPF_RET | libc::BPF_K, 0),
    ]
}

/// Builds a SYN segment without options.
fn syn(source: SocketAddr, destination: SocketAddr, sequence: u32) -> Vec<u8> {
    const HEADER_WORDS: u8 = 5;
    const CHECKSUM: std::ops::Range<usize> = 16..18;
    let mut segment = [
        &source.port().to_be_bytes()[..],
        &destination.port().to_be_bytes(),
        &sequence.to_be_bytes(),
        &[0; 4],
        &[HEADER_WORDS << 4, SYN, 0xff, 0xff],
        &[0; 4],
    ]
    .concat();
    let octets = |address: SocketAddr| match address.ip() {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    };
    // The pseudo-headers of both families have the same non-zero words.
    let protocol_and_length = vec![0, libc::IPPROTO_TCP as u8, 0, HEADER_WORDS * 4];
    let summed = [
        octets(source),
        octets(destination),
        protocol_and_length,
        segment.clone(),
    ]
    .concat();
    let words = summed
        .chunks(2)
        .map(|word| u32::from(word[0]) << 8 | u32::from(word[1]));
    // The ones' complement sum is the remainder modulo 2^16 - 1 (RFC 1071).
    let sum = (words.sum::<u32>() % 0xffff) as u16;
    segment[CHECKSUM].copy_from_slice(&(!sum).to_be_bytes());
    segment
}

/// Classifies a segment that acknowledges `syn`.
fn parse_segment(syn: &[u8], segment: &[u8]) -> Option<Reply> {
    let sequence = u32::from_be_bytes(*syn.get(4..)?.first_chunk()?);
    let acknowledged = u32::from_be_bytes(*segment.get(8..)?.first_chunk()?);
    let flags = *segment.get(13)?;
    if flags & ACK == 0 || acknowledged != sequence.wrapping_add(1) {
        return None;
    }
    match flags & (SYN | RST) {
        SYN => Some(Reply::Accepted),
        RST => Some(Reply::Reset),
        _ => None,
    }
}
