//! The Ethernet frames of floating addresses: ARP (RFC 826), and the holders' heartbeats.
//!
//! Heartbeats are not IP packets, so they test the very link of the address, no router or container can send one, and no host firewall
//! drops them. A receiver ignores one that is not newer than the last from its sender, so a recording cannot stand in for a dead holder.

use std::net::Ipv4Addr;

use gantry_model::NodeId;
use hmac::{Hmac, KeyInit, Mac as _};
use sha2::Sha256;

/// An Ethernet address.
pub type Mac = [u8; 6];

/// The Ethernet type of ARP.
pub const ARP_ETHER_TYPE: u16 = 0x0806;
/// The Ethernet type of heartbeats, which IEEE 802 reserves for local use.
pub const HEARTBEAT_ETHER_TYPE: u16 = 0x88b5;

const BROADCAST: Mac = [0xff; 6];
/// Length of the Ethernet header in bytes.
const HEADER_BYTES: usize = 14;
/// Hardware type, protocol type and the lengths of their addresses, for IPv4 over Ethernet.
const ARP_PREFIX: [u8; 6] = [0, 1, 8, 0, 6, 4];
const ARP_REQUEST: [u8; 2] = [0, 1];
const ARP_REPLY: [u8; 2] = [0, 2];
/// Length of an HMAC-SHA256 in bytes.
const TAG_BYTES: usize = 32;
/// Maximum number of addresses in a frame, which then fits an MTU of 1280.
const ADDRESSES_PER_FRAME: usize = 128;

/// An ARP packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Arp {
    /// Whether it is a request rather than a reply.
    pub is_request: bool,
    /// The sender's Ethernet address.
    pub sender_mac: Mac,
    /// The sender's address.
    pub sender: Ipv4Addr,
    /// The address that is asked for, or the one that has asked.
    pub target: Ipv4Addr,
}

/// What a holder sends to the candidates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Heartbeat {
    /// The holder.
    pub sender: Station,
    /// Milliseconds since the Unix epoch by the holder's clock, which increase also across its restarts.
    pub sequence: u64,
    /// Its floating addresses, each with its epoch.
    pub held: Vec<(Ipv4Addr, u32)>,
}

/// A node on a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Station {
    /// The node.
    pub node: NodeId,
    /// Its own address on the link.
    pub source: Ipv4Addr,
    /// Its Ethernet address.
    pub mac: Mac,
}

impl Arp {
    /// Parses a frame.
    #[must_use]
    pub fn parse(frame: &[u8]) -> Option<Self> {
        let mut rest = frame.get(HEADER_BYTES..)?.strip_prefix(&ARP_PREFIX)?;
        let is_request = take::<2>(&mut rest)? == ARP_REQUEST;
        let sender_mac = take(&mut rest)?;
        let sender = Ipv4Addr::from(take::<4>(&mut rest)?);
        take::<6>(&mut rest)?;
        Some(Self {
            is_request,
            sender_mac,
            sender,
            target: Ipv4Addr::from(take::<4>(&mut rest)?),
        })
    }

    /// Returns the frame that asks for `target`. If that is the sender, it is a gratuitous ARP request (RFC 5227, section 2.3).
    #[must_use]
    pub fn request(mac: Mac, sender: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
        let header = header(BROADCAST, mac, ARP_ETHER_TYPE);
        [
            &header[..],
            &ARP_PREFIX,
            &ARP_REQUEST,
            &mac,
            &sender.octets(),
            &[0; 6],
            &target.octets(),
        ]
        .concat()
    }

    /// Returns the frame from `own` that answers this request with `mac`.
    #[must_use]
    pub fn reply(&self, own: Mac, mac: Mac) -> Vec<u8> {
        let header = header(self.sender_mac, own, ARP_ETHER_TYPE);
        let answered = self.target.octets();
        [
            &header[..],
            &ARP_PREFIX,
            &ARP_REPLY,
            &mac,
            &answered,
            &self.sender_mac,
            &self.sender.octets(),
        ]
        .concat()
    }
}

impl Heartbeat {
    /// Parses a frame. Returns `None` unless it was made with `key`.
    #[must_use]
    pub fn parse(frame: &[u8], key: &str) -> Option<Self> {
        let mut rest = frame.get(HEADER_BYTES..)?;
        let tag = take::<TAG_BYTES>(&mut rest)?;
        let length = u16::from_be_bytes(take(&mut rest)?);
        let mut body = rest.get(..usize::from(length))?;
        authenticator(key, body).verify_slice(&tag).ok()?;
        let sender = Station {
            node: NodeId(u64::from_be_bytes(take(&mut body)?)),
            source: Ipv4Addr::from(take::<4>(&mut body)?),
            mac: take(&mut body)?,
        };
        let sequence = u64::from_be_bytes(take(&mut body)?);
        let entry = || {
            Some((
                Ipv4Addr::from(take::<4>(&mut body)?),
                u32::from_be_bytes(take(&mut body)?),
            ))
        };
        let held = std::iter::from_fn(entry).collect();
        Some(Self { sender, sequence, held })
    }

    /// Returns its frames, each of which is a heartbeat for some of the addresses.
    #[must_use]
    pub fn frames(&self, key: &str) -> Vec<Vec<u8>> {
        let Station { node, source, mac } = self.sender;
        let frame = |held: &[(Ipv4Addr, u32)]| {
            let mut body = node.0.to_be_bytes().to_vec();
            body.extend(source.octets());
            body.extend(mac);
            body.extend(self.sequence.to_be_bytes());
            for (address, epoch) in held {
                body.extend(address.octets());
                body.extend(epoch.to_be_bytes());
            }
            let mut frame = header(BROADCAST, mac, HEARTBEAT_ETHER_TYPE);
            frame.extend(authenticator(key, &body).finalize().into_bytes());
            frame.extend((body.len() as u16).to_be_bytes());
            frame.extend(body);
            frame
        };
        self.held.chunks(ADDRESSES_PER_FRAME).map(frame).collect()
    }
}

fn header(destination: Mac, source: Mac, ether_type: u16) -> Vec<u8> {
    [&destination[..], &source, &ether_type.to_be_bytes()].concat()
}

fn authenticator(key: &str, body: &[u8]) -> Hmac<Sha256> {
    let authenticator = Hmac::<Sha256>::new_from_slice(key.as_bytes()).expect("HMAC accepts keys of any length");
    authenticator.chain_update(body)
}

/// Removes the first `N` bytes, and returns them.
fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    let (first, rest) = bytes.split_first_chunk::<N>()?;
    *bytes = rest;
    Some(*first)
}
