//! Sends small nftables transactions over netlink, without running `nft`.
//!
//! Adding or removing an endpoint changes a few map elements. `nft` takes 2.5 ms for that, and far longer with 10,000
//! services because it reads all maps first. The kernel itself takes 0.1 ms, or 2 ms with 10,000 services when a
//! service's replica count changes.
//!
//! **Invariant:** the resulting ruleset equals what `nft` would produce from the same commands.
//! Out of scope: new sets and maps of anything but IPv4 addresses, changes to many elements, and the rules in nft syntax that [`isolation`] does
//! not know. `nft` handles those.

mod isolation;

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use gantry_model::spec::Protocol;
use gantry_netplan::{
    Command, ISOLATION_CHAIN, Key, LbAlgorithm, LbChain, MatchKey, Rule, SetKind, Target, Transaction, ipv6_equivalent,
};
use rtnetlink::sys::Socket;

use crate::netfilter::Netfilter;
use crate::{NetworkError, netlink};

/// Larger transactions are left to `nft`, because the kernel requires a transaction in a single write.
const BYTES_MAX: usize = 60_000;

// linux/netlink.h
pub(crate) const REQUEST: u16 = 1;
pub(crate) const ACKNOWLEDGE: u16 = 4;
pub(crate) const CREATE: u16 = 0x400;
pub(crate) const APPEND: u16 = 0x800;
const NESTED: u16 = 1 << 15;
/// Offset of the flags in a message header.
const FLAGS_OFFSET: usize = 6;

// linux/netfilter/nfnetlink.h and nf_tables.h. Attribute numbers start at 1 for each object type.
pub(crate) const BATCH_BEGIN: u16 = 16;
pub(crate) const BATCH_END: u16 = 17;
pub(crate) const SUBSYSTEM: u16 = 10;
pub(crate) const CHAIN_NEW: u16 = SUBSYSTEM << 8 | 3;
const CHAIN_DELETE: u16 = SUBSYSTEM << 8 | 5;
pub(crate) const RULE_NEW: u16 = SUBSYSTEM << 8 | 6;
const RULE_DELETE: u16 = SUBSYSTEM << 8 | 8;
const SET_NEW: u16 = SUBSYSTEM << 8 | 9;
const SET_DELETE: u16 = SUBSYSTEM << 8 | 11;
const ELEMENT_NEW: u16 = SUBSYSTEM << 8 | 12;
pub(crate) const ELEMENT_GET: u16 = SUBSYSTEM << 8 | 13;
const ELEMENT_DELETE: u16 = SUBSYSTEM << 8 | 14;
const META_LINK: u32 = 6;
const META_PROTOCOL: u32 = 16;
const NETWORK_HEADER: u32 = 1;
const TRANSPORT_HEADER: u32 = 2;
const RANDOM: u32 = 1;
const DESTINATION: u32 = 1;
const SET_IS_MAP: u32 = 8;
const GOTO: i32 = -4;
/// The first of the 16 four-byte registers.
const FIRST_REGISTER: u32 = 8;
/// Length of an interface name, in registers.
const LINK_LENGTH: u32 = 4;
/// The number by which `nft` recognizes `ipv4_addr` (`TYPE_IPADDR` in its datatype.h).
const IPV4_ADDRESS_TYPE: u32 = 7;
// The types of a set's user data (libnftnl's udata.h).
const KEY_BYTE_ORDER: u8 = 0;
const VALUE_BYTE_ORDER: u8 = 1;

/// The kernel's number for a table family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Family {
    Ipv4 = 2,
    Ipv6 = 10,
}

/// A sequence of encoded netlink attributes.
#[derive(Debug, Default)]
pub(crate) struct Attributes(Vec<u8>);

impl Attributes {
    pub(crate) fn bytes(mut self, kind: u16, value: &[u8]) -> Self {
        // A longer attribute exceeds `BYTES_MAX`, so its transaction is never sent.
        let length = u16::try_from(value.len() + 4).unwrap_or(u16::MAX);
        self.0.extend_from_slice(&length.to_ne_bytes());
        self.0.extend_from_slice(&kind.to_ne_bytes());
        self.0.extend_from_slice(value);
        self.0.resize(self.0.len().next_multiple_of(4), 0);
        self
    }

    pub(crate) fn number(self, kind: u16, value: u32) -> Self {
        self.bytes(kind, &value.to_be_bytes())
    }

    pub(crate) fn text(self, kind: u16, text: &str) -> Self {
        self.bytes(kind, &[text.as_bytes(), &[0]].concat())
    }

    pub(crate) fn nest(self, kind: u16, inner: &Self) -> Self {
        self.bytes(kind | NESTED, &inner.0)
    }

    /// Appends a list element.
    fn item(self, inner: &Self) -> Self {
        self.nest(1, inner)
    }

    fn list(self, kind: u16, items: impl Iterator<Item = Self>) -> Self {
        self.nest(kind, &items.fold(Self::default(), |list, item| list.item(&item)))
    }

    pub(crate) fn expression(self, name: &str, data: &Self) -> Self {
        self.item(&Self::default().text(1, name).nest(2, data))
    }

    /// Encodes a netfilter message with these attributes.
    pub(crate) fn message(&self, kind: u16, flags: u16, (family, resource): (u8, u16)) -> Vec<u8> {
        netlink::encode(
            kind,
            flags,
            &[&[family, 0][..], &resource.to_be_bytes(), &self.0].concat(),
        )
    }

    /// Loads part of a header into a register.
    fn payload(self, register: u32, (header, offset, length): (u32, u32, u32)) -> Self {
        let data = Self::default().number(1, register).number(2, header);
        self.expression("payload", &data.number(3, offset).number(4, length))
    }

    fn meta(self, register: u32, key: u32) -> Self {
        self.expression("meta", &Self::default().number(1, register).number(2, key))
    }
}

/// A transaction being encoded.
struct Batch<'a> {
    table: &'a str,
    family: Family,
    bytes: Vec<u8>,
    /// Offset of the last message.
    last: usize,
}

/// Encodes a transaction as a netlink batch. Returns `None` if it requires `nft`.
pub(crate) fn encode(transaction: &Transaction, table: &str) -> Option<Vec<u8>> {
    let mut batch = Batch {
        table,
        family: Family::Ipv4,
        bytes: Vec::new(),
        last: 0,
    };
    batch.boundary(BATCH_BEGIN);
    for (family, commands) in [(Family::Ipv4, &transaction.ipv4), (Family::Ipv6, &transaction.ipv6)] {
        batch.family = family;
        commands.iter().try_for_each(|command| batch.add(command))?;
    }
    // The last message is acknowledged once the whole batch has been processed.
    batch.request_ack();
    batch.boundary(BATCH_END);
    (batch.bytes.len() <= BYTES_MAX).then_some(batch.bytes)
}

/// Commits a transaction atomically.
pub(crate) async fn commit(netfilter: &Arc<Netfilter>, table: &str, transaction: Vec<u8>) -> Result<(), NetworkError> {
    let result = netfilter.run(move |socket| send_batch(socket, &transaction)).await;
    result.map_err(|error| NetworkError::Rules {
        table: table.to_string(),
        message: error.to_string(),
    })
}

/// Returns whether the set contains any of the addresses, in the table of either family.
pub(crate) async fn has_any_address(
    netfilter: &Arc<Netfilter>,
    (table, set): (String, &'static str),
    addresses: BTreeSet<Ipv4Addr>,
) -> Result<bool, NetworkError> {
    let found = netfilter.run(move |socket| {
        for address in addresses {
            if has_address(socket, (&table, set), address)? {
                return Ok(true);
            }
        }
        Ok(false)
    });
    found.await.map_err(|source| NetworkError::Conntrack { source })
}

fn has_address(socket: &mut Socket, (table, set): (&str, &str), address: Ipv4Addr) -> io::Result<bool> {
    for family in [Family::Ipv4, Family::Ipv6] {
        let mut batch = Batch {
            table,
            family,
            bytes: Vec::new(),
            last: 0,
        };
        let element = batch.element(Key::Address(address), None);
        let list = Attributes::default().item(&element);
        let request = Attributes::default().text(1, table).text(2, set).nest(3, &list);
        batch.message(ELEMENT_GET, ACKNOWLEDGE, &request);
        socket.send(&batch.bytes, 0)?;
        // If the element exists, it precedes the acknowledgement.
        let result = loop {
            let (response, _) = socket.recv_from_full()?;
            if let Some(result) = netlink::messages(&response).find_map(netlink::outcome) {
                break result;
            }
        };
        match result {
            // The element does not exist, or this family has no such table.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => return result.map(|()| true),
        }
    }
    Ok(false)
}

fn send_batch(socket: &mut Socket, transaction: &[u8]) -> io::Result<()> {
    socket.send(transaction, 0)?;
    // The kernel has already responded. Errors precede the acknowledgement.
    socket.set_non_blocking(true)?;
    let (response, _) = socket.recv_from_full()?;
    socket.set_non_blocking(false)?;
    let reason = "unexpected response to an nftables transaction";
    let first = netlink::messages(&response).next().and_then(netlink::outcome);
    first.unwrap_or_else(|| Err(io::Error::new(io::ErrorKind::InvalidData, reason)))
}

impl Batch<'_> {
    /// Returns `None` if the command requires `nft`.
    fn add(&mut self, command: &Command) -> Option<()> {
        let table = Attributes::default().text(1, self.table);
        match command {
            Command::AddChain(name, None) => self.message(CHAIN_NEW, CREATE, &table.text(3, name)),
            Command::DeleteChain(name) => self.message(CHAIN_DELETE, 0, &table.text(3, name)),
            Command::FlushChain(name) => self.message(RULE_DELETE, 0, &table.text(2, name)),
            Command::AddRules(name, rules) => {
                for rule in rules {
                    match rule {
                        Rule::LoadBalance(spread) => self.lb_rules(name, *spread),
                        Rule::Text(text) if self.family == Family::Ipv4 && name.starts_with(ISOLATION_CHAIN) => {
                            self.rule(name, &isolation::encode(text)?);
                        }
                        Rule::Text(_) => return None,
                    }
                }
            }
            Command::AddElements(name, elements) => {
                let elements = elements.iter().map(|(key, chain)| self.element(*key, chain.as_deref()));
                let attributes = table.text(2, name).list(3, elements);
                self.message(ELEMENT_NEW, CREATE, &attributes);
            }
            Command::DeleteElements(name, keys) => {
                let elements = keys.iter().map(|key| self.element(*key, None));
                let attributes = table.text(2, name).list(3, elements);
                self.message(ELEMENT_DELETE, 0, &attributes);
            }
            Command::AddTargets(by, targets) => {
                let elements = targets
                    .iter()
                    .map(|(key, bucket, target)| self.target(*key, *bucket, Some(*target)));
                let attributes = table.text(2, by.targets()).list(3, elements);
                self.message(ELEMENT_NEW, CREATE, &attributes);
            }
            Command::DeleteTargets(by, buckets) => {
                let elements = buckets.iter().map(|(key, bucket)| self.target(*key, *bucket, None));
                let attributes = table.text(2, by.targets()).list(3, elements);
                self.message(ELEMENT_DELETE, 0, &attributes);
            }
            Command::AddSet(name, SetKind::Keys("ipv4_addr")) if self.family == Family::Ipv4 => {
                let set = table.text(2, name).number(4, IPV4_ADDRESS_TYPE).number(5, 4);
                // The kernel requires an ID, although the other messages refer to the set by its name.
                self.message(
                    SET_NEW,
                    CREATE,
                    &set.number(10, 1).bytes(13, &big_endian(KEY_BYTE_ORDER)),
                );
            }
            Command::AddSet(name, SetKind::Addresses) if self.family == Family::Ipv4 => {
                let map = table.text(2, name).number(3, SET_IS_MAP);
                let map = map.number(4, IPV4_ADDRESS_TYPE).number(5, 4);
                let map = map.number(6, IPV4_ADDRESS_TYPE).number(7, 4);
                let byte_order = [big_endian(KEY_BYTE_ORDER), big_endian(VALUE_BYTE_ORDER)].concat();
                self.message(SET_NEW, CREATE, &map.number(10, 1).bytes(13, &byte_order));
            }
            Command::DeleteSet(name) => self.message(SET_DELETE, 0, &table.text(2, name)),
            Command::AddChain(_, Some(_)) | Command::AddSet(..) => return None,
        }
        (self.bytes.len() <= BYTES_MAX).then_some(())
    }

    /// Adds the rules of a load-balancing chain. The second rule catches packets that selected a bucket which was just
    /// removed.
    fn lb_rules(&mut self, chain: &str, LbChain { match_key, algorithm }: LbChain) {
        let address = self.address_length();
        let (destination, source) = match self.family {
            Family::Ipv4 => (16, 12),
            Family::Ipv6 => (24, 8),
        };
        let destination = (NETWORK_HEADER, destination, address * 4);
        let port = |expressions: Attributes, register| {
            let expressions = expressions.meta(register, META_PROTOCOL);
            expressions.payload(register + 1, (TRANSPORT_HEADER, 2, 2))
        };
        let key = || {
            let none = Attributes::default();
            match match_key {
                MatchKey::Address => (none.payload(FIRST_REGISTER, destination), address),
                MatchKey::Port => (port(none, FIRST_REGISTER), 2),
                MatchKey::AddressPort => (
                    port(none.payload(FIRST_REGISTER, destination), FIRST_REGISTER + address),
                    address + 2,
                ),
                MatchKey::LinkPort => (
                    port(none.meta(FIRST_REGISTER, META_LINK), FIRST_REGISTER + LINK_LENGTH),
                    LINK_LENGTH + 2,
                ),
            }
        };
        let random_bucket = |buckets: u32| {
            let (key, length) = key();
            let random = Attributes::default()
                .number(1, FIRST_REGISTER + length)
                .number(2, buckets);
            key.expression("numgen", &random.number(3, RANDOM).number(4, 0))
        };
        let hashed_bucket = || {
            let (key, length) = key();
            let bucket = FIRST_REGISTER + length;
            let client = FIRST_REGISTER + length + 1;
            let hash = Attributes::default().number(1, client).number(2, bucket);
            let hash = hash.number(3, address * 4).number(4, LbAlgorithm::BUCKETS);
            key.payload(client, (NETWORK_HEADER, source, address * 4))
                .expression("hash", &hash.number(5, LbAlgorithm::SEED))
        };
        let buckets = match algorithm {
            LbAlgorithm::Random(1) => vec![random_bucket(1)],
            LbAlgorithm::Random(buckets) => vec![random_bucket(buckets), random_bucket(1)],
            LbAlgorithm::SourceHash => vec![hashed_bucket(), random_bucket(1)],
        };
        for bucket in buckets {
            let lookup = Attributes::default().text(1, match_key.targets());
            let lookup = lookup.number(2, FIRST_REGISTER).number(3, FIRST_REGISTER);
            let mut nat = Attributes::default()
                .number(1, DESTINATION)
                .number(2, self.family as u32)
                .number(3, FIRST_REGISTER);
            if !match_key.keeps_port() {
                nat = nat.number(5, FIRST_REGISTER + address);
            }
            self.rule(chain, &bucket.expression("lookup", &lookup).expression("nat", &nat));
        }
    }

    fn rule(&mut self, chain: &str, expressions: &Attributes) {
        let rule = Attributes::default().text(1, self.table).text(2, chain);
        self.message(RULE_NEW, CREATE | APPEND, &rule.nest(4, expressions));
    }

    /// Returns the address length in registers.
    const fn address_length(&self) -> u32 {
        match self.family {
            Family::Ipv4 => 1,
            Family::Ipv6 => 4,
        }
    }

    /// Encodes an element of a target map.
    fn target(&self, key: Key, bucket: u32, target: Option<Target>) -> Attributes {
        let key = [self.key(key), bucket.to_ne_bytes().to_vec()].concat();
        let element = Attributes::default().nest(1, &Attributes::default().bytes(1, &key));
        let Some(target) = target else { return element };
        let mut value = self.address(IpAddr::V4(target.address));
        if let Some(port) = target.port {
            value.extend(port.to_be_bytes());
            value.extend([0; 2]);
        }
        element.nest(2, &Attributes::default().bytes(1, &value))
    }

    fn element(&self, key: Key, chain: Option<&str>) -> Attributes {
        let element = Attributes::default().nest(1, &Attributes::default().bytes(1, &self.key(key)));
        if let Key::Mapping(_, value) = key {
            return element.nest(2, &Attributes::default().bytes(1, &self.address(value)));
        }
        let Some(chain) = chain else { return element };
        let verdict = Attributes::default().bytes(1, &GOTO.to_be_bytes()).text(2, chain);
        element.nest(2, &Attributes::default().nest(2, &verdict))
    }

    /// Encodes a key, with each part aligned to four bytes.
    fn key(&self, key: Key) -> Vec<u8> {
        let port = |protocol, port: u16| {
            let [high, low] = port.to_be_bytes();
            [number(protocol), 0, 0, 0, high, low, 0, 0]
        };
        match key {
            Key::Address(address) | Key::Mapping(address, _) => self.address(IpAddr::V4(address)),
            Key::Ipv6(address) => self.address(IpAddr::V6(address)),
            Key::Port(protocol, number) => port(protocol, number).to_vec(),
            Key::AddressPort(address, protocol, number) => {
                [&self.address(address)[..], &port(protocol, number)].concat()
            }
            Key::LinkPort(link, protocol, number) => {
                let mut name = link.to_string().into_bytes();
                name.resize(16, 0);
                [&name[..], &port(protocol, number)].concat()
            }
            Key::Pair(source, destination) => [source, destination]
                .map(|address: Ipv4Addr| self.address(IpAddr::V4(address)))
                .concat(),
        }
    }

    /// Encodes an address in the table's family.
    fn address(&self, address: IpAddr) -> Vec<u8> {
        match (self.family, address) {
            (Family::Ipv6, IpAddr::V4(address)) => ipv6_equivalent(address).octets().to_vec(),
            (_, IpAddr::V4(address)) => address.octets().to_vec(),
            (_, IpAddr::V6(address)) => address.octets().to_vec(),
        }
    }

    fn message(&mut self, kind: u16, flags: u16, attributes: &Attributes) {
        self.append((kind, REQUEST | flags), (self.family as u8, 0), attributes);
    }

    fn boundary(&mut self, kind: u16) {
        self.append((kind, REQUEST), (0, SUBSYSTEM), &Attributes::default());
    }

    fn append(&mut self, (kind, flags): (u16, u16), header: (u8, u16), attributes: &Attributes) {
        self.last = self.bytes.len();
        self.bytes.extend(attributes.message(kind, flags, header));
    }

    /// Requests an acknowledgement for the last message.
    fn request_ack(&mut self) {
        let [low, high] = ACKNOWLEDGE.to_ne_bytes();
        self.bytes[self.last + FLAGS_OFFSET] |= low;
        self.bytes[self.last + FLAGS_OFFSET + 1] |= high;
    }
}

/// Returns the user data in which `nft` records that the keys or values of a set are in network byte order: a type, a length and a value.
fn big_endian(kind: u8) -> Vec<u8> {
    [&[kind, 4][..], &2_u32.to_ne_bytes()].concat()
}

/// Returns the IP protocol number.
const fn number(protocol: Protocol) -> u8 {
    match protocol {
        Protocol::Tcp => 6,
        Protocol::Udp => 17,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsupported_transactions_fall_back_to_nft() {
        let of = |command: Command| Transaction {
            ipv4: vec![command],
            ..Transaction::default()
        };
        let spread = LbChain {
            match_key: MatchKey::Address,
            algorithm: LbAlgorithm::Random(200),
        };
        let rules = |rule| of(Command::AddRules("c".to_string(), vec![rule]));
        assert!(encode(&rules(Rule::LoadBalance(spread)), "t").is_some());
        assert_eq!(encode(&rules(Rule::Text("return".to_string())), "t"), None);
        let keys = |count: u32| (0..count).map(|host| Key::Address(Ipv4Addr::from(host))).collect();
        let elements = |count| of(Command::DeleteElements("s".to_string(), keys(count)));
        assert!(encode(&elements(1_000), "t").is_some());
        assert_eq!(encode(&elements(10_000), "t"), None, "the transaction is too large");
    }
}
