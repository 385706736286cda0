//! Builds VXLAN frames, and sends datagrams from any address.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4, UdpSocket};

use gantry_netplan::{VXLAN_VNI, mapped_ipv6};
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, Protocol, Socket, Type};

pub const TARGET_PORT: u16 = 9000;
const UDP: u8 = 17;

/// How a payload passes the packet rules.
#[derive(Debug, Clone, Copy)]
pub enum Packaging {
    Single,
    /// As the second of two datagrams that the kernel separates after the rules.
    Segmented,
    /// Padded beyond the MTU.
    Fragmented,
}

/// Binds a socket, also to the address of another machine.
pub fn bind(address: SocketAddr) -> UdpSocket {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, None).expect("a socket");
    setsockopt(&socket, sockopt::IpTransparent, &true).expect("the tests run as root");
    // A child process of another test may briefly keep an earlier socket open.
    socket.set_reuse_address(true).expect("a socket option");
    socket.bind(&address.into()).expect("the port is free");
    socket.into()
}

/// Ignores errors, which a local rule causes by dropping the datagram.
pub fn send(socket: &UdpSocket, payload: &[u8], to: SocketAddr, packaging: Packaging) {
    let (segment_bytes, bytes) = match packaging {
        Packaging::Single => (0, payload.to_vec()),
        Packaging::Segmented => (payload.len(), [&vec![0; payload.len()], payload].concat()),
        Packaging::Fragmented => (0, [payload, &[0; 2_000]].concat()),
    };
    setsockopt(socket, sockopt::UdpGsoSegment, &(segment_bytes as i32)).expect("the kernel can segment");
    let _ = socket.send_to(&bytes, to);
}

/// Opens a socket that sends whole IPv4 packets.
pub fn raw_socket() -> Socket {
    let protocol = Protocol::from(nix::libc::IPPROTO_RAW);
    Socket::new(Domain::IPV4, Type::from(nix::libc::SOCK_RAW), Some(protocol)).expect("the tests run as root")
}

/// Returns the two fragments of a padded datagram without a checksum. The kernel completes their headers.
pub fn fragments(from: Ipv4Addr, to: SocketAddrV4, id: u16, payload: &[u8]) -> [Vec<u8>; 2] {
    const FIRST_BYTES: u16 = 1024;
    const LENGTH: u16 = FIRST_BYTES + 8;
    const MORE_FRAGMENTS: u16 = 0x2000;
    let header = [TARGET_PORT, to.port(), LENGTH, 0].map(u16::to_be_bytes).concat();
    let mut datagram = [&header, payload].concat();
    datagram.resize(LENGTH.into(), 0);
    let (first, last) = datagram.split_at(FIRST_BYTES.into());
    [(MORE_FRAGMENTS, first), (FIRST_BYTES / 8, last)].map(|(offset, data)| {
        let fields = [0x4500, 0, id, offset, 64 << 8 | u16::from(UDP), 0].map(u16::to_be_bytes);
        [&fields.concat()[..], &from.octets(), &to.ip().octets(), data].concat()
    })
}

/// Builds a frame for the node with that gateway. It holds a datagram for [`TARGET_PORT`], whose payload must have an even length.
pub fn frame(gateway: Ipv4Addr, from: Ipv4Addr, to: IpAddr, payload: &[u8]) -> Vec<u8> {
    let length = 8 + payload.len() as u8;
    let addresses = match to {
        IpAddr::V4(to) => [from.octets(), to.octets()].concat(),
        IpAddr::V6(to) => [mapped_ipv6(from).octets(), to.octets()].concat(),
    };
    let port = TARGET_PORT.to_be_bytes();
    let mut datagram = [&port, &port, &[0, length, 0, 0][..], payload].concat();
    let sum = checksum(&[&addresses, &[0, UDP, 0, length][..], &datagram].concat());
    datagram[6..8].copy_from_slice(&sum);
    let (ether_type, header) = if to.is_ipv4() {
        let mut header = [&[0x45, 0, 0, 20 + length, 0, 0, 0, 0, 64, UDP, 0, 0][..], &addresses].concat();
        let sum = checksum(&header);
        header[10..12].copy_from_slice(&sum);
        ([0x08, 0x00], header)
    } else {
        (
            [0x86, 0xdd],
            [&[0x60, 0, 0, 0, 0, length, UDP, 64][..], &addresses].concat(),
        )
    };
    let vxlan = [[8, 0, 0, 0], (VXLAN_VNI << 8).to_be_bytes()].concat();
    // The rules take the sender from the source MAC address. This one is of node 3.
    let ethernet = [
        &[2, 0x42][..],
        &gateway.octets(),
        &[2, 0x42, 10, 128, 3, 1],
        &ether_type,
    ]
    .concat();
    [vxlan, ethernet, header, datagram].concat()
}

/// RFC 1071.
fn checksum(bytes: &[u8]) -> [u8; 2] {
    let words = bytes.chunks(2).map(|word| u32::from(word[0]) << 8 | u32::from(word[1]));
    (!((words.sum::<u32>() % 0xffff) as u16)).to_be_bytes()
}
