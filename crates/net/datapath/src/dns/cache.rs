//! A bounded cache of upstream DNS responses that honors their TTL.
//!
//! **Invariant:** a response from a replica's own servers is served only to that replica.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use gantry_model::{DurationMs, ReplicaId};
use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::rdata::opt::EdnsCode;
use hickory_proto::rr::{RData, RecordType};

use super::decode::DECODED_BYTES_MAX;
use super::responder::{Query, Transport};

/// Maximum number of entries: about 300 KiB at 300 bytes each.
const ENTRIES_MAX: usize = 1024;
/// Maximum TTL, so that upstream changes are seen quickly.
const TTL_SECONDS_MAX: u32 = 60;
/// Maximum TTL of negative responses, so that a name resolves as soon as it exists.
const NEGATIVE_TTL_SECONDS_MAX: u32 = 1;

/// The parts of a query that determine its response.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    owner: Option<ReplicaId>,
    stub_servers: Vec<SocketAddr>,
    name: String,
    kind: u16,
    dnssec: Option<bool>,
    checking_disabled: bool,
    recursion_desired: bool,
    transport: Transport,
}

#[derive(Debug)]
struct Entry {
    /// Encoded, because a decoded record takes many times its size.
    reply: Box<[u8]>,
    stored_at: DurationMs,
    expires_at: DurationMs,
}

/// The response cache.
#[derive(Debug, Default)]
pub(super) struct Cache {
    entries: BTreeMap<Key, Entry>,
}

impl Key {
    /// Returns `None` if the question section is empty, or the client asks for the response for a subnet of its choice (RFC 7871).
    pub(super) fn of(query: &Query) -> Option<Self> {
        let question = query.message.queries.first()?;
        if let Some(edns) = &query.message.edns
            && edns.option(EdnsCode::Subnet).is_some()
        {
            return None;
        }
        Some(Self {
            owner: query.owner(),
            stub_servers: query.stub_servers.clone(),
            name: question.name().to_lowercase().to_ascii(),
            kind: question.query_type().into(),
            dnssec: query.message.edns.as_ref().map(|edns| edns.flags().dnssec_ok),
            checking_disabled: query.message.metadata.checking_disabled,
            recursion_desired: query.message.metadata.recursion_desired,
            transport: query.transport,
        })
    }
}

impl Cache {
    /// Returns the cached response to `query`, with its TTLs reduced by its age at `now`.
    pub(super) fn get(&self, query: &Query, now: DurationMs) -> Option<Vec<u8>> {
        let entry = self.entries.get(&Key::of(query)?)?;
        if entry.expires_at.0 <= now.0 {
            return None;
        }
        let mut reply = Message::from_vec(&entry.reply).ok()?;
        let age = u32::try_from(now.0.saturating_sub(entry.stored_at.0) / 1000).unwrap_or(u32::MAX);
        let records = reply.answers.iter_mut().chain(&mut reply.authorities);
        for record in records.chain(&mut reply.additionals) {
            record.decrement_ttl(age);
        }
        reply.metadata.id = query.message.metadata.id;
        reply.queries.clone_from(&query.message.queries);
        let bytes = reply.to_vec().ok()?;
        (bytes.len() <= query.reply_bytes_max()).then_some(bytes)
    }

    /// Stores a response if it is cacheable.
    pub(super) fn put(&mut self, query: &Query, reply: Message, now: DurationMs) {
        let (Some(key), Some(seconds)) = (Key::of(query), lifetime_seconds(&reply)) else {
            return;
        };
        let Some(bytes) = reply.to_vec().ok().filter(|bytes| bytes.len() <= DECODED_BYTES_MAX) else {
            return;
        };
        if self.entries.len() >= ENTRIES_MAX && !self.entries.contains_key(&key) {
            self.evict(now);
        }
        let entry = Entry {
            reply: bytes.into(),
            stored_at: now,
            expires_at: DurationMs(now.0 + u64::from(seconds) * 1000),
        };
        self.entries.insert(key, entry);
    }

    fn evict(&mut self, now: DurationMs) {
        self.entries.retain(|_, entry| entry.expires_at.0 > now.0);
        if self.entries.len() >= ENTRIES_MAX {
            let soonest = self.entries.iter().min_by_key(|(_, entry)| entry.expires_at.0);
            let soonest = soonest.map(|(key, _)| key.clone());
            soonest.and_then(|key| self.entries.remove(&key));
        }
    }
}

/// Returns how long a response may be cached, or `None` for errors and truncated responses.
fn lifetime_seconds(reply: &Message) -> Option<u32> {
    let cacheable = [ResponseCode::NoError, ResponseCode::NXDomain].contains(&reply.metadata.response_code);
    if !cacheable || reply.metadata.truncation {
        return None;
    }
    let seconds = if reply.answers.is_empty() {
        negative_seconds(reply)
    } else {
        reply.answers.iter().map(|record| record.ttl).min()?
    };
    let seconds = seconds.min(TTL_SECONDS_MAX);
    (seconds > 0).then_some(seconds)
}

/// RFC 2308, 5: the smaller of the SOA record's TTL and its MINIMUM field.
fn negative_seconds(reply: &Message) -> u32 {
    let soa = reply
        .authorities
        .iter()
        .find(|record| record.record_type() == RecordType::SOA);
    match soa.map(|record| (record.ttl, &record.data)) {
        Some((ttl, RData::SOA(soa))) => ttl.min(soa.minimum).min(NEGATIVE_TTL_SECONDS_MAX),
        _ => NEGATIVE_TTL_SECONDS_MAX,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hickory_proto::op::{Edns, MessageType, OpCode, Query as Question};
    use hickory_proto::rr::rdata::A;
    use hickory_proto::rr::rdata::opt::{ClientSubnet, EdnsOption};
    use hickory_proto::rr::{Name, Record};

    fn query(name: &str) -> Query {
        let mut message = Message::query();
        message.add_query(Question::query(
            Name::from_ascii(name).expect("valid name"),
            RecordType::A,
        ));
        let bytes = message.to_vec().expect("encode the query");
        Query::decode(&bytes, Transport::Udp).expect("decode the query")
    }

    fn reply(query: &Query, ttl: Option<u32>) -> Message {
        let mut reply = Message::new(0, MessageType::Response, OpCode::Query);
        reply.add_queries(query.message.queries.iter().cloned());
        let record = |ttl| {
            Record::from_rdata(
                query.message.queries[0].name().clone(),
                ttl,
                RData::A(A::new(192, 0, 2, 1)),
            )
        };
        reply.add_answers(ttl.map(record));
        reply
    }

    fn ttl(bytes: &[u8]) -> Option<u32> {
        Some(Message::from_vec(bytes).expect("valid message").answers.first()?.ttl)
    }

    #[test]
    fn entries_age_and_expire() {
        let mut cache = Cache::default();
        let query = query("example.org.");
        cache.put(&query, reply(&query, Some(10)), DurationMs(1_000));
        let cached = cache.get(&query, DurationMs(4_500)).expect("the response is cached");
        assert_eq!(ttl(&cached), Some(7));
        assert_eq!(&cached[..2], &query.bytes[..2], "the response has the ID of the query");
        assert_eq!(cache.get(&query, DurationMs(11_000)), None);
    }

    #[test]
    fn ttl_is_capped_and_errors_are_not_cached() {
        let mut cache = Cache::default();
        let query = query("example.org.");
        cache.put(&query, reply(&query, Some(86_400)), DurationMs(0));
        assert_eq!(cache.get(&query, DurationMs(u64::from(TTL_SECONDS_MAX) * 1000)), None);
        for code in [ResponseCode::ServFail, ResponseCode::Refused] {
            let mut failed = reply(&query, None);
            failed.metadata.response_code = code;
            let mut cache = Cache::default();
            cache.put(&query, failed, DurationMs(0));
            assert_eq!(cache.get(&query, DurationMs(0)), None);
        }
        cache.put(&query, reply(&query, None), DurationMs(0));
        assert!(
            cache.get(&query, DurationMs(999)).is_some(),
            "negative responses are cached briefly"
        );
        assert_eq!(cache.get(&query, DurationMs(1_000)), None);
    }

    #[test]
    fn cache_size_is_bounded() {
        let mut cache = Cache::default();
        for index in 0..ENTRIES_MAX as u64 + 50 {
            let query = query(&format!("name{index}.example."));
            cache.put(&query, reply(&query, Some(30)), DurationMs(index));
        }
        assert_eq!(cache.entries.len(), ENTRIES_MAX);
        let newest = query(&format!("name{}.example.", ENTRIES_MAX + 49));
        assert!(cache.get(&newest, DurationMs(2_000)).is_some());
    }

    #[test]
    fn a_large_response_is_not_cached() {
        let mut cache = Cache::default();
        let query = query("example.org.");
        let mut large = reply(&query, Some(30));
        large.answers = vec![large.answers[0].clone(); 200];
        cache.put(&query, large, DurationMs(0));
        assert!(cache.entries.is_empty());
    }

    #[test]
    fn the_options_of_one_client_do_not_change_the_response_for_others() {
        let mut query = query("example.org.");
        let plain = Key::of(&query);
        query.message.metadata.recursion_desired ^= true;
        assert_ne!(Key::of(&query), plain);
        let mut edns = Edns::new();
        let subnet = ClientSubnet::new("192.0.2.0".parse().unwrap(), 24, 0);
        edns.options_mut().insert(EdnsOption::Subnet(subnet));
        query.message.set_edns(edns);
        assert_eq!(Key::of(&query), None);
    }
}
