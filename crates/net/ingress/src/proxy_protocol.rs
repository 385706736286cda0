//! The header of HAProxy's PROXY protocol, versions 1 and 2, with which a TCP load balancer reports the client's address.
//!
//! **Invariant:** the header is never guessed. It is required from the configured peers, and not looked for in other connections.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use tokio::io::AsyncRead;

use crate::peek::Peeked;

const TEXT_SIGNATURE: &[u8] = b"PROXY ";
/// Maximum length of a version 1 header.
const TEXT_BYTES_MAX: usize = 107;
const BINARY_SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";

/// Version 2 of a connection that the load balancer has made for itself, such as a health check.
const COMMAND_LOCAL: u8 = 0x20;
/// Version 2 of a relayed connection.
const COMMAND_PROXY: u8 = 0x21;
const TCP_OVER_IPV4: u8 = 0x11;
const TCP_OVER_IPV6: u8 = 0x21;

#[derive(Debug, PartialEq, Eq)]
enum Header {
    Incomplete,
    Invalid,
    /// Its length in bytes, and the client's address if it has one.
    Complete(usize, Option<IpAddr>),
}

/// Consumes the header, and returns the client's address if it has one. The caller must apply a timeout.
pub(crate) async fn read<T: AsyncRead + Unpin>(stream: &mut Peeked<T>) -> io::Result<Option<IpAddr>> {
    loop {
        match parse(stream.buffered()) {
            Header::Incomplete => stream.fill().await?,
            Header::Invalid => return Err(io::Error::other("missing or invalid PROXY protocol header")),
            Header::Complete(length, client) => {
                stream.consume(length);
                return Ok(client);
            }
        }
    }
}

fn parse(bytes: &[u8]) -> Header {
    if let Some(rest) = bytes.strip_prefix(BINARY_SIGNATURE) {
        return parse_binary(rest);
    }
    if !bytes.starts_with(TEXT_SIGNATURE) {
        let is_prefix = TEXT_SIGNATURE.starts_with(bytes) || BINARY_SIGNATURE.starts_with(bytes);
        return if is_prefix { Header::Incomplete } else { Header::Invalid };
    }
    match bytes.iter().take(TEXT_BYTES_MAX).position(|byte| *byte == b'\n') {
        Some(end) => parse_text(&bytes[..=end]).unwrap_or(Header::Invalid),
        None if bytes.len() < TEXT_BYTES_MAX => Header::Incomplete,
        None => Header::Invalid,
    }
}

fn parse_text(line: &[u8]) -> Option<Header> {
    let text = str::from_utf8(line).ok()?.strip_suffix("\r\n")?;
    let fields: Vec<&str> = text.split(' ').collect();
    let client = match fields[..] {
        [_, "UNKNOWN", ..] => None,
        [_, "TCP4", source, _, _, _] => Some(IpAddr::V4(source.parse().ok()?)),
        [_, "TCP6", source, _, _, _] => Some(IpAddr::V6(source.parse().ok()?)),
        _ => return None,
    };
    Some(Header::Complete(line.len(), client))
}

/// Parses what follows the signature. Extensions after the addresses are skipped.
fn parse_binary(bytes: &[u8]) -> Header {
    let Some((&[command, family, high, low], rest)) = bytes.split_first_chunk::<4>() else {
        return Header::Incomplete;
    };
    let Some(body) = rest.get(..usize::from(u16::from_be_bytes([high, low]))) else {
        return Header::Incomplete;
    };
    let client = match (command, family) {
        (COMMAND_PROXY, TCP_OVER_IPV4) if body.len() >= 12 => {
            body.first_chunk::<4>().map(|ip| IpAddr::V4(Ipv4Addr::from(*ip)))
        }
        (COMMAND_PROXY, TCP_OVER_IPV6) if body.len() >= 36 => {
            body.first_chunk::<16>().map(|ip| IpAddr::V6(Ipv6Addr::from(*ip)))
        }
        (COMMAND_PROXY, TCP_OVER_IPV4 | TCP_OVER_IPV6) => return Header::Invalid,
        (COMMAND_PROXY | COMMAND_LOCAL, _) => None,
        _ => return Header::Invalid,
    };
    Header::Complete(BINARY_SIGNATURE.len() + 4 + body.len(), client)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{any, proptest};

    use super::*;

    fn binary(command: u8, family: u8, body: &[u8]) -> Vec<u8> {
        let length = u16::try_from(body.len()).unwrap().to_be_bytes();
        [BINARY_SIGNATURE, &[command, family][..], &length[..], body].concat()
    }

    #[test]
    fn a_header_is_complete_only_with_its_last_byte() {
        let ipv4_with_extension = [192, 0, 2, 1, 10, 0, 0, 1, 0, 9, 0, 80, 4, 0, 1, 0];
        let ipv6 = [&Ipv6Addr::LOCALHOST.octets()[..], &[0; 20][..]].concat();
        for (header, client) in [
            (b"PROXY TCP4 192.0.2.1 10.0.0.1 9 80\r\n".to_vec(), Some("192.0.2.1")),
            (b"PROXY TCP6 2001:db8::1 ::1 9 80\r\n".to_vec(), Some("2001:db8::1")),
            (b"PROXY UNKNOWN\r\n".to_vec(), None),
            (binary(0x21, 0x11, &ipv4_with_extension), Some("192.0.2.1")),
            (binary(0x21, 0x21, &ipv6), Some("::1")),
            (binary(0x20, 0x11, &ipv4_with_extension), None),
            (binary(0x21, 0x00, &[]), None),
        ] {
            for length in 0..header.len() {
                assert_eq!(parse(&header[..length]), Header::Incomplete, "{header:?} {length}");
            }
            let expected = Header::Complete(header.len(), client.map(|ip| ip.parse().unwrap()));
            assert_eq!(parse(&[&header[..], &b"GET /\r\n"[..]].concat()), expected);
        }
    }

    #[test]
    fn anything_else_is_invalid() {
        for bytes in [
            b"GET / HTTP/1.1\r\n".to_vec(),
            b"PROXY TCP4 ::1 ::1 9 80\r\n".to_vec(),
            b"PROXY TCP4 192.0.2.1\r\n".to_vec(),
            b"PROXY TCP4 192.0.2.1 10.0.0.1 9 80\n".to_vec(),
            [TEXT_SIGNATURE, &[b'x'; TEXT_BYTES_MAX][..]].concat(),
            binary(0x11, 0x11, &[0; 12]),
            binary(0x21, 0x11, &[0; 11]),
        ] {
            assert_eq!(parse(&bytes), Header::Invalid, "{bytes:?}");
        }
    }

    proptest! {
        #[test]
        fn a_header_never_exceeds_its_input(rest in any::<Vec<u8>>(), is_text in any::<bool>()) {
            let bytes = [if is_text { TEXT_SIGNATURE } else { BINARY_SIGNATURE }, &rest[..]].concat();
            if let Header::Complete(length, _) = parse(&bytes) {
                assert!(length <= bytes.len());
            }
        }
    }
}
