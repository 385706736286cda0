//! Encodes assignment deltas. Content shared by many nodes is encoded once: services, service changes, peers and
//! revision specs.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use gantry_leader::dispatch::{AssignmentDelta, Cache, Page};
use gantry_model::ServiceId;
use gantry_model::assignment::{Assignment, AssignmentKey, ReplicaAssignment, ServiceDelta};
use gantry_model::spec::ServiceSpec;
use gantry_proto::api::Document;
use gantry_proto::internal::Assignments;
use gantry_proto::{encode, kind, rows};

/// A cache of encoded assignments.
#[derive(Debug, Default)]
pub struct EncodingCache(Mutex<Caches>);

#[derive(Debug, Default)]
struct Caches {
    items: Documents<AssignmentKey, Assignment>,
    pages: Documents<u64, Page>,
    changes: Documents<ServiceId, ServiceDelta>,
    revisions: Documents<(ServiceId, u32), ServiceSpec>,
}

/// Encoded documents, each with its source value.
type Documents<K, T> = Cache<K, (Arc<T>, Document)>;

impl EncodingCache {
    /// Encodes a delta. Equal assignments share the same buffer.
    pub fn assignments(&self, delta: &AssignmentDelta) -> Assignments {
        let mut message = Assignments {
            applies_to: delta.applies_to,
            results_in: delta.results_in,
            matching_buckets: delta.kept.to_words(),
            put: Vec::with_capacity(delta.put.len()),
            remove: delta.remove.iter().map(|key| encode(kind::ITEM_KEY, key)).collect(),
            ..Assignments::default()
        };
        let (mut caches, mut replicas) = (self.caches(), Vec::new());
        for page in &delta.pages {
            message
                .put
                .push(get_or_encode(&mut caches.pages, page.number(), page, || {
                    rows::packed(
                        &page
                            .assignments()
                            .map(|hashed| hashed.assignment.as_ref())
                            .collect::<Vec<_>>(),
                    )
                }));
            message.hashes.extend(page.assignments().map(|hashed| hashed.hash));
        }
        for hashed in &delta.put {
            if let Assignment::Replica(replica) = hashed.assignment.as_ref() {
                replicas.push((replica, hashed.hash));
            } else {
                message.put.push(caches.item(&hashed.assignment));
                message.hashes.push(hashed.hash);
            }
        }
        // A delta is computed from a single state, in which each revision has one spec.
        replicas.sort_unstable_by_key(|(one, _)| (revision_of(one), one.id));
        for group in replicas.chunk_by(|one, other| revision_of(one.0) == revision_of(other.0)) {
            let (first, _) = group[0];
            let revision = get_or_encode(&mut caches.revisions, revision_of(first), &first.spec, || {
                rows::revision(first)
            });
            message
                .put
                .push(rows::replicas(revision, group.iter().map(|(one, _)| *one)));
            message.hashes.extend(group.iter().map(|(_, hash)| hash));
        }
        for (change, hash) in &delta.change {
            let encode_value = || encode(kind::SERVICE_CHANGE, change);
            message
                .change
                .push(get_or_encode(&mut caches.changes, change.id, change, encode_value));
            message.hashes.push(*hash);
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
    fn item(&mut self, item: &Arc<Assignment>) -> Document {
        let (key, plain) = (item.key(), || encode(kind::ITEM, item));
        match item.as_ref() {
            Assignment::Service(service) => get_or_encode(&mut self.items, key, item, || rows::service(service)),
            Assignment::Peer(_) => get_or_encode(&mut self.items, key, item, plain),
            // Not cached, to keep secrets in as few places as possible.
            Assignment::Node(_) | Assignment::Replica(_) | Assignment::Data(_) => plain(),
        }
    }
}

const fn revision_of(replica: &ReplicaAssignment) -> (ServiceId, u32) {
    (replica.service, replica.revision)
}

fn get_or_encode<K: Copy + Eq + std::hash::Hash, T>(
    caches: &mut Documents<K, T>,
    key: K,
    source: &Arc<T>,
    encode_value: impl FnOnce() -> Document,
) -> Document {
    if let Some((cached, document)) = caches.get(&key)
        && Arc::ptr_eq(cached, source)
    {
        return document.clone();
    }
    let document = encode_value();
    caches.insert(key, (source.clone(), document.clone()));
    document
}

#[cfg(test)]
mod tests {
    use gantry_leader::Session;
    use gantry_leader::dispatch::HashedAssignment;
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
            assert_eq!(message.put.len(), 3);
            let items = rows::items(&message.put).expect("items").into_iter().map(Arc::new);
            let mut got: Vec<HashedAssignment> = items
                .zip(message.hashes)
                .map(|(assignment, hash)| HashedAssignment { assignment, hash })
                .collect();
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
        let (mut state, mut acks) = (State::default(), Default::default());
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
    fn page_is_encoded_as_one_document_and_never_stale() {
        let cache = EncodingCache::default();
        for port in [1, 2] {
            let delta = large_cluster_set(port);
            let message = cache.assignments(&delta);
            let items = rows::items(&message.put).expect("items");
            assert!(
                items
                    .iter()
                    .eq(delta.assignments().map(|hashed| hashed.assignment.as_ref()))
            );
            assert!(delta.hashes().eq(message.hashes));
            let pages: Vec<_> = message
                .put
                .into_iter()
                .filter(|one| one.kind == kind::PACKED_ITEMS)
                .collect();
            assert_eq!(pages.len(), 2);
            for mut page in pages {
                page.rows.truncate(page.rows.len() - 1);
                assert!(rows::items(&[page]).is_err());
            }
        }
    }

    #[test]
    fn encoded_bytes_are_shared_until_evicted() {
        let cache = EncodingCache::default();
        let document = |hashed: &HashedAssignment| sent(&cache, vec![hashed.clone()]).put.remove(0);
        let (hashed, changed) = (peer("192.0.2.1"), peer("192.0.2.2"));
        let first = document(&hashed);
        for _ in 0..3 {
            cache.evict_unused();
            assert_eq!(document(&hashed).json.as_ptr(), first.json.as_ptr());
        }
        assert_eq!(document(&changed), encode(kind::ITEM, &changed.assignment));
        cache.evict_unused();
        cache.evict_unused();
        assert_eq!(
            [hashed, changed].map(|hashed| Arc::strong_count(&hashed.assignment)),
            [1, 1],
            "unused entries are evicted"
        );
    }
}
