//! `names ADDRESS [DOMAIN]`: a DNS server that resolves every name, or every name in the domain, to 192.0.2.7.

use std::net::UdpSocket;

/// Size of the DNS header (RFC 1035, 4.1.1).
const HEADER_BYTES: usize = 12;
/// An A record for the queried name with a TTL of 60 s: 192.0.2.7 (RFC 1035, 4.1.3).
const ANSWER: [u8; 16] = [0xC0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4, 192, 0, 2, 7];
/// The response code for a name that does not exist (RFC 1035, 4.1.1).
const NXDOMAIN: u8 = 3;

fn main() -> std::io::Result<()> {
    let address = std::env::args().nth(1).expect("an address to listen on");
    let domain = std::env::args().nth(2).unwrap_or_default();
    let labels = domain.split('.').filter(|label| !label.is_empty());
    let suffix: Vec<u8> = labels
        .flat_map(|label| std::iter::once(label.len() as u8).chain(label.bytes()))
        .collect();
    let socket = UdpSocket::bind(address)?;
    let mut packet = [0; 512];
    loop {
        let (length, from) = socket.recv_from(&mut packet)?;
        let name = packet[HEADER_BYTES..length].iter().position(|byte| *byte == 0);
        let Some(end) = name.map(|name| HEADER_BYTES + name + 5).filter(|end| *end <= length) else {
            continue;
        };
        let exists = packet[..end - 5].ends_with(&suffix);
        let is_address = exists && packet[end - 4..end] == [0, 1, 0, 1];
        // Mark the packet as a response with at most one answer and no other records.
        packet[2..4].copy_from_slice(&[0x81, 0x80 | if exists { 0 } else { NXDOMAIN }]);
        packet[6..HEADER_BYTES].copy_from_slice(&[0, u8::from(is_address), 0, 0, 0, 0]);
        let mut reply = packet[..end].to_vec();
        reply.extend(ANSWER.iter().filter(|_| is_address));
        socket.send_to(&reply, from)?;
    }
}
