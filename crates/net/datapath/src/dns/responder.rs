//! Turns a query into a response or a decision to forward it. Performs no I/O.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::atomic::{AtomicUsize, Ordering};

use gantry_model::ReplicaId;
use gantry_model::dns_rule::DnsAction;
use gantry_netplan::{OwnServers, SrvTarget, Zone, ZoneRecord, unmapped_ipv4};
use hickory_proto::op::{Edns, Message, MessageType, Metadata, OpCode, Query as Question, ResponseCode};
use hickory_proto::rr::rdata::{A, AAAA, CNAME, PTR, SRV};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};

use super::decode::{self, HEADER_BYTES};

/// TTL of responses. Short, so that clients soon stop using a removed replica.
const TTL_SECONDS: u32 = 5;
/// Maximum UDP response size, below any reasonable MTU (DNS flag day 2020).
const UDP_BYTES_MAX: u16 = 1232;
/// Maximum length of a chain of aliases in the cluster domain, which may be a loop.
const ALIASES_MAX: usize = 8;

/// The transport that a query arrived on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Transport {
    Udp,
    Tcp,
}

/// A decoded query and its raw bytes.
#[derive(Debug, Clone)]
pub(super) struct Query {
    pub(super) message: Message,
    pub(super) bytes: Vec<u8>,
    pub(super) transport: Transport,
    /// The servers to forward it to instead of the node's resolvers.
    pub(super) own_servers: Option<OwnServers>,
    /// The servers of the stub zone that has the name, if any. They are queried from the node's network.
    pub(super) stub_servers: Vec<SocketAddr>,
    /// The alias whose target this asks for, in place of the client's query.
    alias: Option<Box<Alias>>,
}

/// How to handle a packet.
#[derive(Debug)]
pub(super) enum Decision {
    /// Not a query. Responding could start an endless exchange of errors.
    Drop,
    /// Send this response.
    Reply(Vec<u8>),
    /// Forward the query.
    Forward(Box<Query>),
}

/// A client's query for an alias.
#[derive(Debug, Clone)]
struct Alias {
    original: Query,
    /// The CNAME records from the queried name to the target.
    records: Vec<Record>,
}

impl Query {
    /// Decodes a packet, or returns `None` if it is not a query. A malformed query has an empty question section.
    pub(super) fn decode(packet: &[u8], transport: Transport) -> Option<Self> {
        if packet.len() < HEADER_BYTES || packet[2] & 0x80 != 0 {
            return None;
        }
        let message = decode::query(packet).unwrap_or_else(|| {
            let id = u16::from_be_bytes([packet[0], packet[1]]);
            Message::new(id, MessageType::Query, OpCode::Query)
        });
        Some(Self {
            message,
            bytes: packet.to_vec(),
            transport,
            own_servers: None,
            stub_servers: Vec::new(),
            alias: None,
        })
    }

    /// Returns what the client is sent, given the response to this query. Stub resolvers do not follow a CNAME themselves.
    pub(super) fn client_reply(&self, response: Vec<u8>) -> Vec<u8> {
        match self.alias.as_deref() {
            Some(alias) if response.len() > decode::DECODED_BYTES_MAX => alias.original.servfail(),
            Some(_) | None => self.with_aliases(response),
        }
    }

    /// Like [`Self::client_reply`], for a response that is small or that this server has built.
    fn with_aliases(&self, response: Vec<u8>) -> Vec<u8> {
        let Some(Alias { original, records }) = self.alias.as_deref() else {
            return response;
        };
        let Ok(target) = Message::from_vec(&response) else {
            return original.servfail();
        };
        let mut reply = original.empty_reply();
        reply.metadata.response_code = target.metadata.response_code;
        reply.metadata.truncation = target.metadata.truncation;
        reply.add_answers(records.iter().cloned().chain(target.answers));
        encode_truncated(reply, original.reply_bytes_max())
    }

    /// Returns the replica whose own servers resolve the query, if any.
    pub(super) fn owner(&self) -> Option<ReplicaId> {
        self.own_servers.as_ref().map(|servers| servers.replica)
    }

    /// Returns the largest response size that the client accepts.
    pub(super) fn reply_bytes_max(&self) -> usize {
        match self.transport {
            Transport::Udp => usize::from(self.message.max_payload().min(UDP_BYTES_MAX)),
            Transport::Tcp => usize::from(u16::MAX),
        }
    }

    /// Returns a SERVFAIL response.
    pub(super) fn servfail(&self) -> Vec<u8> {
        self.error_reply(ResponseCode::ServFail)
    }

    fn error_reply(&self, code: ResponseCode) -> Vec<u8> {
        let mut reply = self.empty_reply();
        reply.metadata.response_code = code;
        encode(&reply)
    }

    fn empty_reply(&self) -> Message {
        let requested = &self.message.metadata;
        let mut reply = Message::new(requested.id, MessageType::Response, requested.op_code);
        reply.metadata = Metadata::response_from_request(requested);
        reply.metadata.recursion_available = true;
        reply.add_queries(self.message.queries.iter().cloned());
        if self.message.edns.is_some() {
            let mut edns = Edns::new();
            edns.set_max_payload(UDP_BYTES_MAX).set_version(0);
            reply.set_edns(edns);
        }
        reply
    }

    /// Returns the queried name if it could be a service name.
    fn name(&self) -> Option<String> {
        let name = self.message.queries.first()?.name();
        let mut text = String::with_capacity(name.len());
        for label in name {
            if !text.is_empty() {
                text.push('.');
            }
            text.push_str(std::str::from_utf8(label).ok()?);
        }
        Some(text)
    }
}

/// Resolves queries from a zone.
#[derive(Debug, Default)]
pub(super) struct Responder {
    /// Rotates the record order between responses.
    rotation: AtomicUsize,
}

impl Responder {
    pub(super) fn respond(&self, zone: &Zone, source: Ipv4Addr, query: Query) -> Decision {
        if !zone.owns(source) {
            return Decision::Reply(query.error_reply(ResponseCode::Refused));
        }
        if query.message.metadata.op_code != OpCode::Query {
            return Decision::Reply(query.error_reply(ResponseCode::NotImp));
        }
        let [question] = query.message.queries.as_slice() else {
            return Decision::Reply(query.error_reply(ResponseCode::FormErr));
        };
        if question.query_class() != DNSClass::IN {
            return Decision::Reply(query.error_reply(ResponseCode::NotImp));
        }
        let is_srv = question.query_type() == RecordType::SRV;
        let resolve = |name: String| {
            let targets = is_srv.then(|| zone.all_srv_targets(source, &name)).flatten();
            targets
                .or_else(|| zone.resolve(source, &name))
                .or_else(|| rewritten(zone, source, &name))
        };
        if let Some(record) = query.name().and_then(resolve) {
            return match record {
                ZoneRecord::Alias(target) => self.follow(zone, source, query, target),
                record => Decision::Reply(self.reply(zone, source, &query, record)),
            };
        }
        let requested = question.name().parse_arpa_name().ok().map(|network| network.addr());
        let address = requested.and_then(|address| match address {
            IpAddr::V4(address) => Some(address),
            IpAddr::V6(address) => unmapped_ipv4(address).or_else(|| zone.ipv4_of_static(source, address)),
        });
        if let Some(address) = address
            && zone.owns(address)
        {
            return Decision::Reply(match zone.reverse_lookup(source, address) {
                Some(name) => ptr_reply(&query, &name),
                None => query.error_reply(ResponseCode::NXDomain),
            });
        }
        if !zone.allows_external(source) {
            return Decision::Reply(query.error_reply(ResponseCode::NXDomain));
        }
        forward(zone, source, query)
    }

    fn reply(&self, zone: &Zone, source: Ipv4Addr, query: &Query, record: ZoneRecord) -> Vec<u8> {
        match record {
            ZoneRecord::Addresses(addresses) => self.address_reply(query, addresses, |ipv4| match query.name() {
                Some(name) if zone.is_single_stack(&name) => Vec::new(),
                Some(_) | None => zone.lookup_ipv6(source, ipv4),
            }),
            ZoneRecord::Srv(targets) => self.srv_reply(query, targets),
            ZoneRecord::Alias(_) => query.servfail(),
            ZoneRecord::Missing => query.error_reply(ResponseCode::NXDomain),
        }
    }

    /// Follows an alias until a name is no alias or is outside the cluster.
    fn follow(&self, zone: &Zone, source: Ipv4Addr, original: Query, mut target: String) -> Decision {
        let mut query = original.clone();
        let mut records = Vec::new();
        let record = loop {
            let (Some(question), Some(name)) = (query.message.queries.first_mut(), fqdn(&target)) else {
                return Decision::Reply(original.servfail());
            };
            let data = RData::CNAME(CNAME(name.clone()));
            records.push(Record::from_rdata(question.name().clone(), TTL_SECONDS, data));
            if question.query_type() == RecordType::CNAME {
                break Some(ZoneRecord::Addresses(Vec::new()));
            }
            *question = Question::query(name, question.query_type());
            match zone
                .resolve(source, &target)
                .or_else(|| rewritten(zone, source, &target))
            {
                Some(ZoneRecord::Alias(next)) if records.len() < ALIASES_MAX => target = next,
                record => break record,
            }
        };
        query.bytes = encode(&query.message);
        query.alias = Some(Box::new(Alias { original, records }));
        match record {
            Some(record) => Decision::Reply(query.with_aliases(self.reply(zone, source, &query, record))),
            None => forward(zone, source, query),
        }
    }

    /// Builds an SRV response in round-robin order, with the targets' addresses as additional records.
    fn srv_reply(&self, query: &Query, mut places: Vec<SrvTarget>) -> Vec<u8> {
        let mut reply = query.empty_reply();
        reply.metadata.authoritative = true;
        let Some(question) = query.message.queries.first() else {
            return encode(&reply);
        };
        if !places.is_empty() && matches!(question.query_type(), RecordType::SRV | RecordType::ANY) {
            let rotation = self.rotation.fetch_add(1, Ordering::Relaxed) % places.len();
            places.rotate_left(rotation);
            for place in places {
                let Some(target) = fqdn(&place.name) else { continue };
                let service = RData::SRV(SRV::new(0, 0, place.port, target.clone()));
                reply.add_answer(Record::from_rdata(question.name().clone(), TTL_SECONDS, service));
                reply.add_additional(Record::from_rdata(target, TTL_SECONDS, RData::A(A(place.address))));
            }
        }
        encode_truncated(reply, query.reply_bytes_max())
    }

    /// Builds an address response in round-robin order. The answer section is empty for other record types.
    fn address_reply(
        &self,
        query: &Query,
        ipv4: Vec<Ipv4Addr>,
        ipv6: impl Fn(&[Ipv4Addr]) -> Vec<Ipv6Addr>,
    ) -> Vec<u8> {
        let mut reply = query.empty_reply();
        reply.metadata.authoritative = true;
        let Some(question) = query.message.queries.first() else {
            return encode(&reply);
        };
        let mut addresses: Vec<RData> = match question.query_type() {
            RecordType::A | RecordType::ANY => ipv4.into_iter().map(|address| RData::A(A(address))).collect(),
            RecordType::AAAA => ipv6(&ipv4)
                .into_iter()
                .map(|address| RData::AAAA(AAAA(address)))
                .collect(),
            _ => Vec::new(),
        };
        if !addresses.is_empty() {
            let rotation = self.rotation.fetch_add(1, Ordering::Relaxed) % addresses.len();
            addresses.rotate_left(rotation);
            let record = |address| Record::from_rdata(question.name().clone(), TTL_SECONDS, address);
            reply.add_answers(addresses.into_iter().map(record));
        }
        encode_truncated(reply, query.reply_bytes_max())
    }
}

/// Returns the record that a rewrite gives an external name.
fn rewritten(zone: &Zone, source: Ipv4Addr, name: &str) -> Option<ZoneRecord> {
    match zone.action_for(source, name)? {
        DnsAction::Alias(target) => Some(ZoneRecord::Alias(target.clone())),
        DnsAction::Address(address) => Some(ZoneRecord::Addresses(vec![*address])),
        DnsAction::Forward(_) => None,
    }
}

/// Selects the servers for an external name.
fn forward(zone: &Zone, source: Ipv4Addr, mut query: Query) -> Decision {
    query.own_servers = zone.own_servers(source).cloned();
    if let Some(DnsAction::Forward(servers)) = query.name().and_then(|name| zone.action_for(source, &name)) {
        query.stub_servers.clone_from(servers);
    }
    Decision::Forward(Box::new(query))
}

fn ptr_reply(query: &Query, name: &str) -> Vec<u8> {
    let mut reply = query.empty_reply();
    reply.metadata.authoritative = true;
    if let (Some(question), Some(name)) = (query.message.queries.first(), fqdn(name))
        && matches!(question.query_type(), RecordType::PTR | RecordType::ANY)
    {
        let data = RData::PTR(PTR(name));
        reply.add_answer(Record::from_rdata(question.name().clone(), TTL_SECONDS, data));
    }
    encode_truncated(reply, query.reply_bytes_max())
}

/// Returns `None` if the name is not a valid DNS name, for example because a label is too long.
fn fqdn(name: &str) -> Option<Name> {
    let mut full = Name::from_labels(name.split('.').map(str::as_bytes)).ok()?;
    full.set_fqdn(true);
    Some(full)
}

/// Encodes as many answers as fit and sets the TC bit if some were dropped, so that a client without TCP can still use
/// the rest.
fn encode_truncated(mut reply: Message, bytes_max: usize) -> Vec<u8> {
    let mut bytes = encode(&reply);
    if bytes.len() > bytes_max {
        // The client can query the additional records separately.
        reply.additionals.clear();
        bytes = encode(&reply);
    }
    while bytes.len() > bytes_max && !reply.answers.is_empty() {
        reply.metadata.truncation = true;
        let kept = reply.answers.len() * bytes_max / bytes.len();
        reply.answers.truncate(kept.min(reply.answers.len() - 1));
        bytes = encode(&reply);
    }
    bytes
}

fn encode(reply: &Message) -> Vec<u8> {
    // Encoding fails only for a name that could not have been decoded. An empty datagram is then equivalent to no
    // response.
    reply.to_vec().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const CLIENT: Ipv4Addr = Ipv4Addr::new(10, 128, 1, 2);

    fn zone() -> Zone {
        Zone {
            pools: vec!["10.128.0.0/10".parse().expect("valid CIDR")],
            ..Zone::default()
        }
    }

    fn packet(name: &str, kind: RecordType) -> Vec<u8> {
        let mut message = Message::query();
        message.add_query(Question::query(Name::from_ascii(name).expect("valid name"), kind));
        message.to_vec().expect("encode the query")
    }

    fn code(decision: Decision) -> Option<ResponseCode> {
        match decision {
            Decision::Reply(bytes) => Some(Message::from_vec(&bytes).expect("valid message").metadata.response_code),
            Decision::Drop | Decision::Forward(_) => None,
        }
    }

    fn decide(source: Ipv4Addr, packet: &[u8]) -> Decision {
        let Some(query) = Query::decode(packet, Transport::Udp) else {
            return Decision::Drop;
        };
        Responder::default().respond(&zone(), source, query)
    }

    #[test]
    fn reverse_lookups_of_cluster_addresses_are_not_forwarded() {
        let ours = packet("9.1.128.10.in-addr.arpa.", RecordType::PTR);
        assert_eq!(code(decide(CLIENT, &ours)), Some(ResponseCode::NXDomain));
        let theirs = packet("9.1.0.192.in-addr.arpa.", RecordType::PTR);
        assert!(matches!(decide(CLIENT, &theirs), Decision::Forward(_)));
    }

    #[test]
    fn external_clients_and_invalid_queries_are_rejected() {
        let query = packet("example.org.", RecordType::A);
        let refused = code(decide(Ipv4Addr::new(192, 0, 2, 1), &query));
        assert_eq!(refused, Some(ResponseCode::Refused));
        assert_eq!(code(decide(CLIENT, &query[..14])), Some(ResponseCode::FormErr));
        let mut update = query.clone();
        update[2] |= 5 << 3;
        assert_eq!(code(decide(CLIENT, &update)), Some(ResponseCode::NotImp));
        let mut response = query;
        response[2] |= 0x80;
        assert!(matches!(decide(CLIENT, &response), Decision::Drop));
        assert!(matches!(decide(CLIENT, b"short"), Decision::Drop));
    }

    #[test]
    fn an_external_name_is_answered_with_the_addresses_of_its_target() {
        let mut zone = zone();
        let client = gantry_netplan::Client {
            namespace: "shop".parse().expect("valid name"),
            networks: [gantry_model::cluster_network::POD_NETWORK.to_string()].into(),
            links: Default::default(),
            confined: false,
            own_servers: None,
        };
        zone.clients.insert(CLIENT, client);
        for (name, target) in [("pay", "example.org"), ("loop", "loop.shop.svc.cluster.local")] {
            let service = serde_json::json!({
                "namespace": "shop", "name": name, "network": "cluster.local", "external_name": target, "is_standalone": false,
                "unready": [], "replicas": [], "hostnames": [], "ports": [], "target_overrides": [], "ipv6": false,
            });
            let entry = gantry_netplan::ZoneEntry {
                service: std::sync::Arc::new(serde_json::from_value(service).expect("valid service")),
                addresses: Vec::new().into(),
            };
            let key = ("cluster.local".to_string(), format!("{name}.shop.svc.cluster.local"));
            zone.names.insert(key, vec![entry]);
        }
        let responder = Responder::default();
        let decide = |name: &str| {
            let query = Query::decode(
                &packet(&format!("{name}.shop.svc.cluster.local."), RecordType::A),
                Transport::Udp,
            );
            responder.respond(&zone, CLIENT, query.expect("a query"))
        };
        assert_eq!(code(decide("loop")), Some(ResponseCode::ServFail));
        assert_eq!(code(decide("missing")), Some(ResponseCode::NXDomain));
        let Decision::Forward(query) = decide("pay") else {
            panic!("the target is not queried");
        };
        let upstream = responder.address_reply(&query, vec![Ipv4Addr::new(192, 0, 2, 1)], |_| Vec::new());
        let reply = Message::from_vec(&query.client_reply(upstream)).expect("valid message");
        let types: Vec<RecordType> = reply.answers.iter().map(Record::record_type).collect();
        assert_eq!(types, [RecordType::CNAME, RecordType::A]);
        assert_eq!(reply.queries[0].name().to_string(), "pay.shop.svc.cluster.local.");
    }

    #[test]
    fn rewrites_and_stub_zones_apply_unless_the_client_is_confined() {
        let rules = [
            "rewrite site.test=kubernetes.default.svc.cluster.local",
            "rewrite wiki.test=wiki.corp.test",
            "stub-zone corp.test=192.0.2.53",
        ];
        let mut planned = zone();
        planned.rules = rules.map(|text| text.parse().unwrap()).into();
        let mut zone = Zone::default();
        zone.apply(Zone::default().delta_to(&planned));
        let ask = |zone: &Zone, name: &str| {
            let query = Query::decode(&packet(name, RecordType::A), Transport::Udp).unwrap();
            Responder::default().respond(zone, CLIENT, query)
        };
        for (name, count) in [("site.test.", 0), ("wiki.test.", 1), ("db.corp.test.", 1)] {
            assert!(
                matches!(ask(&zone, name), Decision::Forward(query) if query.stub_servers.len() == count),
                "{name}"
            );
        }
        zone.pod_gateway = Some(CLIENT);
        let Decision::Reply(bytes) = ask(&zone, "site.test.") else {
            panic!("the name is not rewritten for a pod");
        };
        assert!(bytes.ends_with(&gantry_model::cluster_network::API_ADDRESS.octets()));
        let client = gantry_netplan::Client {
            namespace: "shop".parse().unwrap(),
            networks: Default::default(),
            links: Default::default(),
            confined: true,
            own_servers: None,
        };
        zone.clients.insert(CLIENT, client);
        for name in ["wiki.test.", "db.corp.test."] {
            assert_eq!(code(ask(&zone, name)), Some(ResponseCode::NXDomain));
        }
    }

    proptest! {
        #[test]
        fn arbitrary_packets_do_not_panic(packet in proptest::collection::vec(any::<u8>(), 0..600)) {
            decide(CLIENT, &packet);
        }

        #[test]
        fn corrupted_queries_do_not_panic(at in 0usize..40, value: u8) {
            let mut packet = packet("web.shop.", RecordType::A);
            let at = at % packet.len();
            packet[at] = value;
            decide(CLIENT, &packet);
        }
    }
}
