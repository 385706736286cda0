//! Finds, labels and deletes single conntrack entries (linux/netfilter/nfnetlink_conntrack.h).

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

use gantry_netplan::RESET_LABEL;
use nix::libc::{NFPROTO_IPV4, NFPROTO_IPV6, c_ulong};
use rtnetlink::packet_core::{NLA_F_NESTED, NLM_F_DUMP};
use rtnetlink::sys::Socket;

use crate::netlink::{self, attribute};
use crate::nft_netlink::{ACKNOWLEDGE, Attributes, REQUEST};

/// Without the flag for creating an entry, this message changes one.
const UPDATE: u16 = 1 << 8;
const GET: u16 = 1 << 8 | 1;
const DELETE: u16 = 1 << 8 | 2;

const ORIGINAL: u16 = 1;
const REPLY: u16 = 2;
const TCP_STATE: [u16; 3] = [4, 1, 1];
const ID: u16 = 12;
const LABELS: u16 = 22;
const LABELS_MASK: u16 = 23;
/// The kernel has 128 labels.
const LABEL_WORDS: u32 = u128::BITS / c_ulong::BITS;

/// The states from `SYN_RECV` to `LAST_ACK`, in which the client has an open socket.
const TCP_ESTABLISHED: RangeInclusive<u8> = 2..=6;

/// The entry of a TCP or UDP flow.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) client: SocketAddr,
    /// The address that the client has connected to.
    pub(super) destination: SocketAddr,
    /// The address that it leads to.
    pub(super) server: IpAddr,
    /// Whether it is a TCP connection that the server has accepted, and that is not closed.
    pub(super) is_established: bool,
    /// The encoded original tuple, which includes the zone.
    tuple: Vec<u8>,
    id: u32,
}

/// Returns the entries for which `decide` has a result. Dumps the whole table.
pub(super) fn select<T>(socket: &Socket, decide: impl Fn(&Entry) -> Option<T>) -> io::Result<Vec<(Entry, T)>> {
    let mut selected = Vec::new();
    let request = Attributes::default().message(GET, REQUEST | NLM_F_DUMP, (0, 0));
    netlink::dump(socket, &request, |attributes| {
        if let Some(entry) = Entry::parse(attributes)
            && let Some(decision) = decide(&entry)
        {
            selected.push((entry, decision));
        }
    })?;
    Ok(selected)
}

impl Entry {
    fn parse(attributes: &[u8]) -> Option<Self> {
        let tuple = attribute(attributes, ORIGINAL)?;
        netlink::protocol(*netlink::nested(tuple, &[2, 1])?.first()?)?;
        let (client, destination) = ends(tuple)?;
        let (server, _) = ends(attribute(attributes, REPLY)?)?;
        let state = netlink::nested(attributes, &TCP_STATE).and_then(<[u8]>::first);
        Some(Self {
            client,
            destination,
            server: server.ip(),
            is_established: state.is_some_and(|state| TCP_ESTABLISHED.contains(state)),
            tuple: tuple.to_vec(),
            id: netlink::number(attributes, ID)?,
        })
    }

    /// Adds [`RESET_LABEL`] to its labels.
    pub(super) fn label(&self, socket: &Socket) -> io::Result<()> {
        let word = |index: u32| c_ulong::from(index == RESET_LABEL / c_ulong::BITS) << (RESET_LABEL % c_ulong::BITS);
        let bits: Vec<u8> = (0..LABEL_WORDS).flat_map(|index| word(index).to_ne_bytes()).collect();
        let labels = Attributes::default().bytes(LABELS, &bits).bytes(LABELS_MASK, &bits);
        match self.request(socket, UPDATE, labels) {
            // The entry is older than the node's rules, and has no room for labels.
            Err(error) if error.kind() == io::ErrorKind::StorageFull => self.delete(socket),
            result => result,
        }
    }

    /// Deletes it, but not a later entry with the same addresses and ports.
    pub(super) fn delete(&self, socket: &Socket) -> io::Result<()> {
        self.request(socket, DELETE, Attributes::default().number(ID, self.id))
    }

    /// Sends a request about the entry. It is no error if that no longer exists.
    fn request(&self, socket: &Socket, kind: u16, attributes: Attributes) -> io::Result<()> {
        let family = if self.client.is_ipv4() {
            NFPROTO_IPV4
        } else {
            NFPROTO_IPV6
        };
        let attributes = attributes.bytes(ORIGINAL | NLA_F_NESTED, &self.tuple);
        let request = attributes.message(kind, REQUEST | ACKNOWLEDGE, (family as u8, 0));
        match netlink::dump(socket, &request, |_| {}) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }
}

/// Returns the source and the destination of a tuple.
fn ends(tuple: &[u8]) -> Option<(SocketAddr, SocketAddr)> {
    let addresses = attribute(tuple, 1)?;
    let end = |ipv4: u16, ipv6: u16, port: u16| {
        let address = netlink::address(attribute(addresses, ipv4).or_else(|| attribute(addresses, ipv6))?)?;
        let port = netlink::nested(tuple, &[2, port])?.first_chunk()?;
        Some(SocketAddr::new(address, u16::from_be_bytes(*port)))
    };
    end(1, 3, 2).zip(end(2, 4, 3))
}
