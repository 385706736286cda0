//! Encodes and decodes the `lazy` fields of session messages, which hold an encoded message as [`Bytes`].
//!
//! The leader encodes a shared assignment once for all nodes, a follower need not decode what it relays, and a malformed report
//! affects only itself.

use std::sync::Arc;

use bytes::Bytes;
use gantry_model::assignment::{
    Assignment, FrontendAssignment, FrontendDelta, GatewayAssignment, PeerAssignment, PodAssignment, ReplicaAssignment,
    RouteAssignment,
};
use gantry_model::object::NodeFacts;
use gantry_model::phase::Observed;
use gantry_model::spec::ServiceSpec;
use gantry_model::{DurationMs, Name, ReplicaId, ServiceId};
use prost::Message;

use crate::convert::field;
use crate::internal::{
    AssignedReplica, AssignedRevision, Assignments, HashedData, HashedFrontend, HashedGateway, HashedNode, HashedPeers,
    HashedRoute, Hello, ReplicaGroup, Status,
};
use crate::{Convert, DecodeError, api, internal};

fn encode<P: Message, M: Convert<P>>(value: &M) -> Bytes {
    value.to_proto().encode_to_vec().into()
}

fn parse<P: Message + Default>(name: &str, encoded: &Bytes) -> Result<P, DecodeError> {
    P::decode(encoded.clone()).map_err(|error| DecodeError::new(error).within(name))
}

fn decode<P: Message + Default, M: Convert<P>>(name: &str, encoded: &Bytes) -> Result<M, DecodeError> {
    field(name, parse::<P>(name, encoded)?)
}

/// Encodes [`Hello::facts`].
#[must_use]
pub fn encode_facts(facts: &NodeFacts) -> Bytes {
    encode::<api::NodeFacts, _>(facts)
}

/// Encodes [`HashedPeers::peers`] for one peer. The concatenation of several results is valid too.
#[must_use]
pub fn encode_peer(peer: &PeerAssignment) -> Bytes {
    let items = vec![Convert::to_proto(peer)];
    internal::PeerList { items }.encode_to_vec().into()
}

/// Encodes [`HashedRoute::route`].
#[must_use]
pub fn encode_route(route: &RouteAssignment) -> Bytes {
    encode::<internal::RouteAssignment, _>(route)
}

/// Encodes [`HashedGateway::gateway`].
#[must_use]
pub fn encode_gateway(gateway: &GatewayAssignment) -> Bytes {
    encode::<internal::GatewayAssignment, _>(gateway)
}

/// Encodes [`HashedFrontend::service`].
#[must_use]
pub fn encode_service(service: &FrontendAssignment) -> Bytes {
    encode::<internal::FrontendAssignment, _>(service)
}

/// Encodes [`internal::HashedFrontendDelta::delta`].
#[must_use]
pub fn encode_delta(delta: &FrontendDelta) -> Bytes {
    encode::<internal::FrontendDelta, _>(delta)
}

/// Encodes [`ReplicaGroup::revision`] for the group of a replica.
#[must_use]
pub fn encode_revision(replica: &ReplicaAssignment) -> Bytes {
    let spec = api::ServiceSpec {
        // Only its translator reads it.
        source: String::new(),
        ..Convert::to_proto(&replica.spec)
    };
    let revision = AssignedRevision {
        service: replica.service.0,
        namespace: replica.namespace.to_string(),
        service_name: replica.service_name.to_string(),
        number: replica.revision,
        spec: Some(spec),
    };
    revision.encode_to_vec().into()
}

impl Hello {
    /// Decodes the node's facts.
    ///
    /// # Errors
    /// Fails if they are malformed.
    pub fn decode_facts(&self) -> Result<NodeFacts, DecodeError> {
        decode::<api::NodeFacts, _>("facts", &self.facts)
    }
}

impl Status {
    /// Creates the report of a replica's status, or with `None` of its removal.
    #[must_use]
    pub fn new(replica: ReplicaId, observed: Option<&Observed>) -> Self {
        Self {
            replica: replica.0,
            observed: observed.map(encode::<api::Observed, _>).unwrap_or_default(),
            removed: observed.is_none(),
        }
    }

    /// Decodes the status; `None` if the replica was removed.
    ///
    /// # Errors
    /// Fails if it is malformed.
    pub fn decode_observed(&self) -> Result<Option<Observed>, DecodeError> {
        let observed = || decode::<api::Observed, _>("observed", &self.observed);
        (!self.removed).then(observed).transpose()
    }
}

impl AssignedReplica {
    /// Returns the fields that a replica does not share with its revision.
    #[must_use]
    pub fn new(replica: &ReplicaAssignment, hash: u64) -> Self {
        Self {
            id: replica.id.0,
            hash,
            address: replica.address.to_bits(),
            slot: Convert::to_proto(&replica.slot),
            desired: Convert::to_proto(&replica.desired),
            stop_timeout_ms: replica.stop_timeout.map(|timeout| timeout.0),
            is_watched: replica.is_watched,
            stable_addresses: Convert::to_proto(&replica.stable_addresses),
            pod: replica.pod.as_deref().map(Convert::to_proto),
        }
    }
}

impl HashedPeers {
    /// Decodes the peers, which are in the order of their hashes.
    ///
    /// # Errors
    /// Fails if a peer is malformed or has no hash.
    pub fn decode_peers(&self) -> Result<Vec<PeerAssignment>, DecodeError> {
        let peers = decode::<internal::PeerList, Vec<PeerAssignment>>("peers", &self.peers)?;
        if peers.len() != self.hashes.len() {
            return Err(DecodeError::new("must have one entry for each peer").within("hashes"));
        }
        Ok(peers)
    }
}

impl ReplicaGroup {
    fn decode_into(&self, put: &mut Vec<(Assignment, u64)>) -> Result<(), DecodeError> {
        let revision: AssignedRevision = parse("revision", &self.revision)?;
        let namespace: Name = field("namespace", revision.namespace)?;
        let service_name: Name = field("service_name", revision.service_name)?;
        let spec: Arc<ServiceSpec> = field("spec", revision.spec)?;
        for replica in &self.replicas {
            let assignment = ReplicaAssignment {
                id: ReplicaId(replica.id),
                service: ServiceId(revision.service),
                namespace: namespace.clone(),
                service_name: service_name.clone(),
                slot: field("slot", replica.slot)?,
                revision: revision.number,
                address: replica.address.into(),
                stable_addresses: field("stable_addresses", replica.stable_addresses.clone())?,
                desired: field("desired", replica.desired)?,
                stop_timeout: replica.stop_timeout_ms.map(DurationMs),
                is_watched: replica.is_watched,
                spec: spec.clone(),
                pod: field::<Option<PodAssignment>, _>("pod", replica.pod.clone())?.map(Arc::new),
            };
            put.push((Assignment::Replica(assignment), replica.hash));
        }
        Ok(())
    }
}

impl Assignments {
    /// Adds an assignment, without sharing its encoding.
    pub fn put(&mut self, assignment: &Assignment, hash: u64) {
        match assignment {
            Assignment::Node(node) => {
                let node = encode::<internal::NodeAssignment, _>(node);
                self.node = Some(HashedNode { hash, node });
            }
            Assignment::Peer(peer) => self.peers.push(HashedPeers {
                hashes: vec![hash],
                peers: encode_peer(peer),
            }),
            Assignment::Frontend(service) => self.services.push(HashedFrontend {
                hash,
                service: encode_service(service),
            }),
            Assignment::Route(route) => self.routes.push(HashedRoute {
                hash,
                route: encode_route(route),
            }),
            Assignment::Gateway(gateway) => self.gateways.push(HashedGateway {
                hash,
                gateway: encode_gateway(gateway),
            }),
            Assignment::Data(record) => self.data.push(HashedData {
                hash,
                record: Convert::to_proto(record),
            }),
            Assignment::Replica(replica) => self.replicas.push(ReplicaGroup {
                revision: encode_revision(replica),
                replicas: vec![AssignedReplica::new(replica, hash)],
            }),
        }
    }

    /// Decodes the new and changed assignments, each with its hash.
    ///
    /// # Errors
    /// Fails if one is malformed.
    pub fn decode_put(&self) -> Result<Vec<(Assignment, u64)>, DecodeError> {
        let mut put = Vec::new();
        if let Some(HashedNode { hash, node }) = &self.node {
            put.push((
                Assignment::Node(decode::<internal::NodeAssignment, _>("node", node)?),
                *hash,
            ));
        }
        for page in &self.peers {
            let peers = page.decode_peers()?.into_iter().map(Assignment::Peer);
            put.extend(peers.zip(page.hashes.iter().copied()));
        }
        for HashedFrontend { hash, service } in &self.services {
            let service = decode::<internal::FrontendAssignment, FrontendAssignment>("service", service)?;
            put.push((Assignment::Frontend(Arc::new(service)), *hash));
        }
        for HashedRoute { hash, route } in &self.routes {
            let route = decode::<internal::RouteAssignment, RouteAssignment>("route", route)?;
            put.push((Assignment::Route(Arc::new(route)), *hash));
        }
        for HashedGateway { hash, gateway } in &self.gateways {
            let gateway = decode::<internal::GatewayAssignment, GatewayAssignment>("gateway", gateway)?;
            put.push((Assignment::Gateway(Arc::new(gateway)), *hash));
        }
        for HashedData { hash, record } in &self.data {
            put.push((Assignment::Data(field("record", record.clone())?), *hash));
        }
        for group in &self.replicas {
            group.decode_into(&mut put)?;
        }
        Ok(put)
    }

    /// Decodes the changes to services, each with the hash of the resulting assignment.
    ///
    /// # Errors
    /// Fails if one is malformed.
    pub fn decode_changes(&self) -> Result<Vec<(FrontendDelta, u64)>, DecodeError> {
        let changes = self.changes.iter();
        changes
            .map(|change| {
                Ok((
                    decode::<internal::FrontendDelta, _>("delta", &change.delta)?,
                    change.hash,
                ))
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn assignments() -> Vec<(Assignment, u64)> {
        let moved = json!([{ "published": 80, "protocol": "tcp", "target": 81, "mode": "ingress" }]);
        let items = [
            json!({
                "item": "node", "id": 1, "name": "a", "subnet": "10.1.1.0/24", "replica_pools": ["10.0.0.0/8"],
                "service_pools": ["172.16.0.0/12"], "encryption": "always", "key_epoch": { "number": 3 }, "attached": ["x"],
            }),
            json!({ "item": "peer", "id": 2, "name": "b", "subnet": "10.1.2.0/24", "address": "192.0.2.2", "port": 7601 }),
            json!({ "item": "peer", "id": 3, "name": "c", "subnet": "10.1.3.0/24", "address": "2001:db8::3", "port": 1 }),
            json!({
                "item": "frontend", "id": 9, "namespace": "shop", "name": "web", "endpoint_mode": "vip",
                "members": { "front": ["10.1.2.3"] }, "policies": [{ "addresses": [], "ingress": [[]], "egress": [] }],
                "endpoints": [
                    { "replica": 1, "node": 2, "address": "10.1.2.3", "slot": { "index": 4 }, "earlier_ports": [] },
                    { "replica": u64::MAX, "node": 6, "address": "10.1.3.7", "slot": { "node": 8 }, "earlier_ports": moved },
                ],
            }),
            json!({
                "item": "route", "id": 10, "namespace": "shop", "name": "r".repeat(253), "created_at": 1,
                "attachments": [{ "namespace": "edge", "gateway": "g".repeat(253), "listener": "https" }],
                "rules": [{
                    "host": "**.example.com", "path": "~*/a(.*)", "conditions": { "method": "GET" },
                    "backends": [{ "weight": 0 }, { "target": { "frontend": "web", "port": 80 }, "tls": { "trust": "unverified" } }],
                    "protections": { "allow": ["2001:db8::/32"] },
                    "filters": { "rewrite_path": { "regex": { "pattern": "a", "replacement": "b" } } },
                }],
            }),
            json!({
                "item": "gateway", "id": 11, "namespace": "edge", "name": "g".repeat(253), "created_at": 1,
                "listeners": [{
                    "name": "https", "port": 443, "protocol": "https", "host": "*",
                    "certificates": [{ "secret": { "source": "s".repeat(253), "namespace": "shop" } }],
                }],
            }),
            json!({
                "item": "replica", "id": 5, "service": 9, "namespace": "shop", "service_name": "web", "slot": { "index": 2 },
                "revision": 7, "address": "10.1.1.5", "desired": "drain", "spec": ServiceSpec::default(),
            }),
        ];
        let items = items.into_iter().map(|item| from_value(item).expect("an assignment"));
        items.zip(1..).collect()
    }

    fn message() -> Assignments {
        let mut message = Assignments::default();
        for (assignment, hash) in assignments() {
            message.put(&assignment, hash);
        }
        message
    }

    #[test]
    fn assignments_round_trip() {
        let received = Assignments::decode(message().encode_to_vec().as_slice()).expect("a message");
        assert_eq!(received.decode_put(), Ok(assignments()));
    }

    #[test]
    fn peer_lists_can_be_concatenated() {
        let mut message = message();
        let second = message.peers.pop().expect("two peers");
        let first = &mut message.peers[0];
        first.peers = [&first.peers[..], &second.peers[..]].concat().into();
        assert_eq!(first.decode_peers().map_err(|error| error.path), Err("hashes".into()));
        first.hashes.extend(second.hashes);
        assert_eq!(message.decode_put(), Ok(assignments()));
    }

    #[test]
    fn malformed_assignments_are_rejected() {
        let path = |damage: fn(&mut Assignments)| {
            let mut message = message();
            damage(&mut message);
            message.decode_put().expect_err("a malformed message").path
        };
        assert_eq!(path(|message| message.replicas[0].replicas[0].slot = None), "slot");
        assert_eq!(path(|message| message.replicas[0].replicas[0].desired = 9), "desired");
        assert_eq!(path(|message| message.services[0].service.truncate(4)), "service");
    }
}
