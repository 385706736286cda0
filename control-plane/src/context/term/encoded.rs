//! Encodes assignment deltas. Content shared by many nodes is encoded once: services, service changes, routes, peers and
//! revision specs.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use gantry_leader::dispatch::{AssignmentDelta, Cache, HashedAssignment, Page};
use gantry_model::ServiceId;
use gantry_model::assignment::{Assignment, AssignmentKey, FrontendDelta, ReplicaAssignment};
use gantry_model::spec::ServiceSpec;
use gantry_proto::Convert;
use gantry_proto::internal::{
    AssignedReplica, Assignments, HashedFrontend, HashedFrontendDelta, HashedPeers, HashedRoute, ReplicaGroup,
};
use gantry_proto::session::{encode_delta, encode_peer, encode_revision, encode_route, encode_service};

/// A cache of encoded assignments.
#[derive(Debug, Default)]
pub struct EncodingCache(Mutex<Caches>);

#[derive(Debug, Default)]
struct Caches {
    items: Encodings<AssignmentKey, Assignment>,
    pages: Encodings<u64, Page>,
    changes: Encodings<ServiceId, FrontendDelta>,
    revisions: Encodings<(ServiceId, u32), ServiceSpec>,
}

/// Encoded messages, each with its source value.
type Encodings<K, T> = Cache<K, (Arc<T>, Bytes)>;

impl EncodingCache {
    /// Encodes a delta. Equal assignments share the same buffer.
    pub fn assignments(&self, delta: &AssignmentDelta) -> Assignments {
        let mut message = Assignments {
            applies_to: delta.applies_to,
            results_in: delta.results_in,
            matching_buckets: delta.kept.to_words(),
            removed: Convert::to_proto(&delta.remove),
            ..Assignments::default()
        };
        let mut caches = self.caches();
        let mut replicas = Vec::new();
        message.peers.extend(delta.pages.iter().map(|page| caches.page(page)));
        let mut hashes = Vec::new();
        let mut peers = Vec::new();
        for HashedAssignment { assignment, hash } in &delta.put {
            let key = assignment.key();
            let hash = *hash;
            match assignment.as_ref() {
                Assignment::Replica(replica) => replicas.push((replica, hash)),
                Assignment::Frontend(service) => {
                    let service = get_or_encode(&mut caches.items, key, assignment, || encode_service(service));
                    message.services.push(HashedFrontend { hash, service });
                }
                Assignment::Peer(peer) => {
                    hashes.push(hash);
                    peers.extend_from_slice(&get_or_encode(&mut caches.items, key, assignment, || encode_peer(peer)));
                }
                Assignment::Route(route) => {
                    let route = get_or_encode(&mut caches.items, key, assignment, || encode_route(route));
                    message.routes.push(HashedRoute { hash, route });
                }
                // Not cached, to keep secrets in as few places as possible.
                Assignment::Node(_) | Assignment::Data(_) | Assignment::Gateway(_) => message.put(assignment, hash),
            }
        }
        if !hashes.is_empty() {
            let peers = peers.into();
            message.peers.push(HashedPeers { hashes, peers });
        }
        // A delta is computed from a single state, in which each revision has one spec.
        replicas.sort_unstable_by_key(|(replica, _)| (revision_of(replica), replica.id));
        let groups = replicas.chunk_by(|first, other| revision_of(first.0) == revision_of(other.0));
        message.replicas.extend(groups.map(|group| caches.replicas(group)));
        for (change, hash) in &delta.change {
            let delta = get_or_encode(&mut caches.changes, change.id, change, || encode_delta(change));
            message.changes.push(HashedFrontendDelta { hash: *hash, delta });
        }
        message
    }

    /// Evicts entries that have not been used since the last call.
    pub fn evict_unused(&self) {
        let mut caches = self.caches();
        caches.items.evict_unused();
        caches.pages.evict_unused();
        caches.changes.evict_unused();
        caches.revisions.evict_unused();
    }

    fn caches(&self) -> MutexGuard<'_, Caches> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Caches {
    fn page(&mut self, page: &Arc<Page>) -> HashedPeers {
        let encode = || {
            let mut peers = Vec::new();
            for hashed in page.assignments() {
                if let Assignment::Peer(peer) = hashed.assignment.as_ref() {
                    peers.extend_from_slice(&encode_peer(peer));
                }
            }
            Bytes::from(peers)
        };
        HashedPeers {
            hashes: page.assignments().map(|hashed| hashed.hash).collect(),
            peers: get_or_encode(&mut self.pages, page.number(), page, encode),
        }
    }

    /// Encodes the replicas of one revision, with their hashes.
    fn replicas(&mut self, group: &[(&ReplicaAssignment, u64)]) -> ReplicaGroup {
        let (first, _) = group[0];
        let replicas = group.iter().map(|(replica, hash)| AssignedReplica::new(replica, *hash));
        ReplicaGroup {
            revision: get_or_encode(&mut self.revisions, revision_of(first), &first.spec, || {
                encode_revision(first)
            }),
            replicas: replicas.collect(),
        }
    }
}

const fn revision_of(replica: &ReplicaAssignment) -> (ServiceId, u32) {
    (replica.service, replica.revision)
}

fn get_or_encode<K: Copy + Eq + std::hash::Hash, T>(
    caches: &mut Encodings<K, T>,
    key: K,
    source: &Arc<T>,
    encode_value: impl FnOnce() -> Bytes,
) -> Bytes {
    if let Some((cached, encoded)) = caches.get(&key)
        && Arc::ptr_eq(cached, source)
    {
        return encoded.clone();
    }
    let encoded = encode_value();
    caches.insert(key, (source.clone(), encoded.clone()));
    encoded
}

#[cfg(test)]
mod tests {
    use gantry_leader::Session;
    use gantry_model::object::{Node, NodeFacts};
    use gantry_model::{DurationMs, NodeId, SessionId, Timestamp};
    use gantry_state::{Op, State, Transaction};
    use serde_json::{from_value, json};

    use super::*;

    fn peer(address: &str) -> HashedAssignment {
        let peer =
            json!({ "item": "peer", "id": 2, "name": "b", "subnet": "10.1.2.0/24", "address": address, "port": 7601 });
        HashedAssignment::new(from_value(peer).expect("an item"))
    }

    fn replica(id: u32, desired: &str, image: &str) -> HashedAssignment {
        let item = json!({
            "item": "replica", "id": id, "service": 7, "namespace": "shop", "service_name": "web", "slot": { "index": id },
            "revision": id % 2, "address": format!("10.1.2.{id}"), "desired": desired,
            "spec": { "mode": "global", "template": { "containers": [{ "name": "main", "spec": { "image": image } }] } },
        });
        HashedAssignment::new(from_value(item).expect("an item"))
    }

    fn sent(cache: &EncodingCache, put: Vec<HashedAssignment>) -> Assignments {
        let delta = AssignmentDelta {
            applies_to: 1,
            results_in: 2,
            kept: Default::default(),
            pages: Vec::new(),
            put,
            change: Vec::new(),
            remove: Vec::new(),
        };
        cache.assignments(&delta)
    }

    fn received(message: &Assignments) -> Vec<HashedAssignment> {
        let put = message.decode_put().expect("valid assignments").into_iter();
        put.map(|(assignment, hash)| HashedAssignment {
            assignment: Arc::new(assignment),
            hash,
        })
        .collect()
    }

    #[test]
    fn each_assignment_is_sent_with_its_hash() {
        let cache = EncodingCache::default();
        // A different spec with the same revision, as after scaling a service.
        for image in ["web:v1", "web:v2"] {
            let replicas = (1..)
                .zip(["run", "drain", "stop", "remove"])
                .map(|(id, desired)| replica(id, desired, image));
            let put: Vec<HashedAssignment> = replicas.chain([peer("192.0.2.1")]).collect();
            let message = sent(&cache, put.clone());
            assert_eq!(message.replicas.len(), 2);
            let mut got = received(&message);
            got.sort_by_key(|hashed| hashed.assignment.key());
            assert_eq!(got, put);
        }
    }

    /// Returns the complete assignment set of the first of 200 nodes.
    fn large_cluster_set(port: u16) -> AssignmentDelta {
        let node = |id: u64| {
            let node = json!({
                "id": id, "name": format!("n{id}"), "address": format!("10.0.0.{id}:{port}"), "status": "ready",
                "subnet": format!("10.1.{id}.0/24"), "status_since": 0, "joined_at": 0, "facts": NodeFacts::default(),
            });
            Op::put(from_value::<Node>(node).expect("a node"))
        };
        let mut state = State::default();
        let mut acks = Default::default();
        state.apply(1, 1, &Transaction::new(Timestamp(1), (1..=200).map(node).collect()));
        Session::open(
            NodeId(1),
            SessionId(1),
            DurationMs(1),
            &mut Default::default(),
            &mut acks,
        )
        .full_set(&state, &mut acks)
    }

    #[test]
    fn pages_are_never_stale() {
        let cache = EncodingCache::default();
        for port in [1, 2] {
            let delta = large_cluster_set(port);
            let message = cache.assignments(&delta);
            let mut got = received(&message);
            let mut wanted = delta.assignments().cloned().collect::<Vec<_>>();
            got.sort_by_key(|hashed| hashed.assignment.key());
            wanted.sort_by_key(|hashed| hashed.assignment.key());
            assert_eq!(got, wanted);
            assert_eq!(message.peers.len(), 3, "two pages and the remaining peers");
        }
    }

    #[test]
    fn encoded_bytes_are_shared_until_evicted() {
        let cache = EncodingCache::default();
        let encoded = |hashed: &HashedAssignment| sent(&cache, vec![hashed.clone()]).services.remove(0).service;
        let service = |name: &str| {
            let item =
                json!({ "item": "frontend", "id": 9, "namespace": "shop", "name": name, "endpoint_mode": "vip" });
            HashedAssignment::new(from_value(item).expect("an item"))
        };
        let hashed = service("web");
        let changed = service("www");
        let first = encoded(&hashed);
        for _ in 0..3 {
            cache.evict_unused();
            assert_eq!(encoded(&hashed).as_ptr(), first.as_ptr());
        }
        assert_ne!(encoded(&changed), first);
        cache.evict_unused();
        cache.evict_unused();
        assert_eq!(
            [hashed, changed].map(|hashed| Arc::strong_count(&hashed.assignment)),
            [1, 1],
            "unused entries are evicted"
        );
    }
}
