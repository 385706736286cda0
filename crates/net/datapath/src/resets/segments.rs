//! Sends the segments that make one side of an established TCP connection answer with an ACK.

use std::io;
use std::net::{IpAddr, SocketAddr};

use nix::libc::{IPPROTO_RAW, IPPROTO_TCP};
use socket2::{Domain, Socket, Type};

const SYN: u8 = 0x02;
const ACK: u8 = 0x10;
const TCP: u8 = IPPROTO_TCP as u8;
/// The length of a TCP header without options.
const SEGMENT_BYTES: u8 = 20;
const HOP_LIMIT: u8 = 64;

/// Raw sockets for IPv4 and IPv6, which are opened on first use.
#[derive(Default)]
pub(super) struct Sender([Option<Socket>; 2]);

impl Sender {
    /// Sends a SYN in the client's name. It takes the path of the connection, as long as that has its conntrack entry.
    pub(super) fn provoke_server(&mut self, client: SocketAddr, destination: SocketAddr) -> io::Result<()> {
        self.send(client, destination, SYN)
    }

    /// Sends a SYN from the address that the client has connected to. Connection tracking on the way passes it only with an ACK.
    pub(super) fn provoke_client(&mut self, client: SocketAddr, destination: SocketAddr) -> io::Result<()> {
        self.send(destination, client, SYN | ACK)
    }

    fn send(&mut self, from: SocketAddr, to: SocketAddr, flags: u8) -> io::Result<()> {
        let socket = match &mut self.0[usize::from(to.is_ipv6())] {
            Some(socket) => socket,
            unopened @ None => {
                let raw = Type::RAW.nonblocking();
                unopened.insert(Socket::new(Domain::for_address(to), raw, Some(IPPROTO_RAW.into()))?)
            }
        };
        let route = SocketAddr::new(to.ip(), 0).into();
        let packet = packet(from, to, flags);
        if socket.send_to(&packet, &route).is_err() {
            // Packets that wait for the link address of a dead machine fill a socket's buffer, which must not hold up the others.
            self.0[usize::from(to.is_ipv6())] = None;
        }
        Ok(())
    }
}

/// Builds an IP packet with an empty segment. The kernel completes the IPv4 header.
fn packet(from: SocketAddr, to: SocketAddr, flags: u8) -> Vec<u8> {
    let addresses = [octets(from.ip()), octets(to.ip())].concat();
    let mut segment = [0; SEGMENT_BYTES as usize];
    segment[0..2].copy_from_slice(&from.port().to_be_bytes());
    segment[2..4].copy_from_slice(&to.port().to_be_bytes());
    segment[12] = (SEGMENT_BYTES / 4) << 4;
    segment[13] = flags;
    // The window, which is ignored.
    segment[14..16].fill(u8::MAX);
    // Apart from the addresses, the pseudo-headers of both families have the same sum.
    let sum = checksum(&[&addresses[..], &[0, TCP, 0, SEGMENT_BYTES], &segment].concat());
    segment[16..18].copy_from_slice(&sum.to_be_bytes());
    let header: &[u8] = match to {
        SocketAddr::V4(_) => &[0x45, 0, 0, 0, 0, 0, 0, 0, HOP_LIMIT, TCP, 0, 0],
        SocketAddr::V6(_) => &[0x60, 0, 0, 0, 0, SEGMENT_BYTES, TCP, HOP_LIMIT],
    };
    [header, &addresses, &segment].concat()
}

fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().into(),
        IpAddr::V6(address) => address.octets().into(),
    }
}

/// Returns the Internet checksum (RFC 1071) of an even number of bytes.
fn checksum(bytes: &[u8]) -> u16 {
    let (words, _) = bytes.as_chunks::<2>();
    let sum = words.iter().fold(0_u16, |sum, word| {
        let (sum, has_carry) = sum.overflowing_add(u16::from_be_bytes(*word));
        sum + u16::from(has_carry)
    });
    !sum
}
