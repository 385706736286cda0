//! Blocking netlink requests, and the framing of messages that no crate decodes for us (linux/netlink.h).

use std::io;
use std::net::IpAddr;
use std::ops::Range;

use gantry_env::{Env, System};
use gantry_model::spec::Protocol;
use rtnetlink::packet_core::{
    NLA_TYPE_MASK, NLMSG_DONE, NLMSG_ERROR, NetlinkBuffer, NetlinkDeserializable, NetlinkHeader, NetlinkMessage,
    NetlinkPayload, NetlinkSerializable,
};
use rtnetlink::sys::{Socket, SocketAddr};

/// `nlmsghdr`
pub(crate) const HEADER_LENGTH: usize = 16;
/// The kernel splits a dump into datagrams of at most this size.
const DUMP_BYTES_MAX: usize = 32_768;
/// Port IDs that the kernel never assigns. It uses the process ID, which is at most 2²², or else a negative number.
const UNASSIGNED_PORTS: Range<u32> = 1 << 23..1 << 31;

/// Opens a socket to the kernel in the calling thread's network namespace.
pub(crate) fn open(protocol: isize) -> io::Result<Socket> {
    let mut socket = Socket::new(protocol)?;
    socket.bind_auto()?;
    socket.connect(&SocketAddr::new(0, 0))?;
    Ok(socket)
}

/// Like [`open`], for a socket that is to own a netfilter queue or table.
///
/// When a socket is closed, the kernel first frees its port ID, and then removes whatever belongs to that ID. A new socket that was assigned
/// the ID in between loses its queue and its tables without an error, so this one has a random ID instead.
pub(crate) fn open_owner(protocol: isize) -> io::Result<Socket> {
    let port = UNASSIGNED_PORTS.start + System.random_below(UNASSIGNED_PORTS.len() as u64) as u32;
    let mut socket = Socket::new(protocol)?;
    socket.bind(&SocketAddr::new(port, 0))?;
    socket.connect(&SocketAddr::new(0, 0))?;
    Ok(socket)
}

/// Sends one message, and passes each response to `receive` up to the end of the dump or the acknowledgement.
pub(crate) fn exchange<M: NetlinkSerializable + NetlinkDeserializable>(
    socket: &Socket,
    message: M,
    flags: u16,
    mut receive: impl FnMut(M),
) -> io::Result<()> {
    let mut header = NetlinkHeader::default();
    header.flags = flags;
    let mut packet = NetlinkMessage::new(header, NetlinkPayload::InnerMessage(message));
    packet.finalize();
    let mut bytes = vec![0; packet.buffer_len()];
    packet.serialize(&mut bytes);
    socket.send(&bytes, 0)?;
    loop {
        let (bytes, _) = socket.recv_from_full()?;
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            let invalid =
                |error| io::Error::new(io::ErrorKind::InvalidData, format!("invalid netlink message: {error}"));
            let length = NetlinkBuffer::new_checked(rest).map_err(invalid)?.length() as usize;
            match NetlinkMessage::<M>::deserialize(rest).map_err(invalid)?.payload {
                NetlinkPayload::Done(_) => return Ok(()),
                NetlinkPayload::Error(error) if error.raw_code() == 0 => return Ok(()),
                NetlinkPayload::Error(error) => return Err(error.to_io()),
                NetlinkPayload::InnerMessage(message) => receive(message),
                _ => {}
            }
            rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        }
    }
}

/// Encodes a message. The kernel needs neither a sequence number nor a port ID.
pub(crate) fn encode(kind: u16, flags: u16, body: &[u8]) -> Vec<u8> {
    let length = (HEADER_LENGTH + body.len()) as u32;
    [
        &length.to_ne_bytes()[..],
        &kind.to_ne_bytes(),
        &flags.to_ne_bytes(),
        &[0; 8],
        body,
    ]
    .concat()
}

/// Returns the outcome that a message reports, if it is an acknowledgement or an error.
pub(crate) fn outcome((kind, body): (u16, &[u8])) -> Option<io::Result<()>> {
    let code = body.first_chunk().filter(|_| kind == NLMSG_ERROR)?;
    Some(match i32::from_ne_bytes(*code) {
        0 => Ok(()),
        code => Err(io::Error::from_raw_os_error(-code)),
    })
}

/// Iterates over the type and body of each message in a datagram.
pub(crate) fn messages(bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    let mut rest = bytes;
    std::iter::from_fn(move || {
        let length = u32::from_ne_bytes(*rest.first_chunk()?) as usize;
        let kind = u16::from_ne_bytes(*rest.get(4..)?.first_chunk()?);
        let body = rest.get(HEADER_LENGTH..length)?;
        rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((kind, body))
    })
}

/// Sends the request for a netfilter dump, and passes the attributes of each response to `receive`.
pub(crate) fn dump(socket: &Socket, request: &[u8], mut receive: impl FnMut(&[u8])) -> io::Result<()> {
    socket.send(request, 0)?;
    let mut buffer = Vec::with_capacity(DUMP_BYTES_MAX);
    loop {
        buffer.clear();
        socket.recv(&mut buffer, 0)?;
        for (kind, body) in messages(&buffer) {
            if kind == NLMSG_DONE || kind == NLMSG_ERROR {
                // Both start with an error code.
                return outcome((NLMSG_ERROR, body)).unwrap_or(Ok(()));
            }
            receive(body.get(4..).unwrap_or_default());
        }
    }
}

/// Iterates over the type, without its flags, and the value of each attribute.
pub(crate) fn attributes(mut rest: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let length = usize::from(u16::from_ne_bytes(*rest.first_chunk()?));
        let kind = u16::from_ne_bytes(*rest.get(2..)?.first_chunk()?);
        let value = rest.get(4..length)?;
        rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((kind & NLA_TYPE_MASK, value))
    })
}

/// Returns the value of the first attribute of a type.
pub(crate) fn attribute(bytes: &[u8], wanted: u16) -> Option<&[u8]> {
    attributes(bytes).find_map(|(kind, value)| (kind == wanted).then_some(value))
}

/// Returns the value at a path of nested attributes.
pub(crate) fn nested<'a>(bytes: &'a [u8], path: &[u16]) -> Option<&'a [u8]> {
    path.iter().try_fold(bytes, |bytes, kind| attribute(bytes, *kind))
}

/// Returns the big-endian number at the start of an attribute.
pub(crate) fn number(bytes: &[u8], wanted: u16) -> Option<u32> {
    Some(u32::from_be_bytes(*attribute(bytes, wanted)?.first_chunk()?))
}

/// Parses an address of either family.
pub(crate) fn address(bytes: &[u8]) -> Option<IpAddr> {
    let ipv4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    ipv4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

/// Parses an IP protocol number.
pub(crate) const fn protocol(number: u8) -> Option<Protocol> {
    match number {
        6 => Some(Protocol::Tcp),
        17 => Some(Protocol::Udp),
        _ => None,
    }
}
