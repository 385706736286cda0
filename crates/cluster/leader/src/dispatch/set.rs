//! One node's assignment set: what was last sent, and the deltas that follow.

use std::sync::Arc;

use gantry_model::NodeId;
use gantry_model::assignment::{AssignmentKey, FrontendDelta};
use gantry_model::assignment_digest::{AssignmentDigest, BucketMask};
use gantry_model::object::IngressRole;
use gantry_state::State;

use super::assignment_cache::SharedAssignments;
use super::assignments::assignment;
use super::hashes::assignment_hashes;
use super::ingress;
use super::members::{NetworkId, Networks};
use super::peers::Page;
use super::sent::{HashedAssignment, Need, SentHashes};
use super::subscriptions::Pending;

/// The assignment set last sent to a node.
#[derive(Debug)]
pub struct NodeSet {
    node: NodeId,
    number: u64,
    /// The node's networks. Together with cluster-wide published ports, they determine which services it routes to.
    networks: Networks,
    /// The node's part in the ingress as of the last set.
    ingress_role: IngressRole,
    sent: SentHashes,
}

/// An update to a node's assignment set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AssignmentDelta {
    /// The set it applies to; 0 for a full set.
    pub applies_to: u64,
    /// The set it results in.
    pub results_in: u64,
    /// For a full set: the buckets whose assignments the node already has and keeps.
    pub kept: BucketMask,
    /// Whole pages of peer assignments.
    pub pages: Vec<Arc<Page>>,
    /// All other new and changed assignments.
    pub put: Vec<HashedAssignment>,
    /// Endpoint deltas for services that the node already has, each with the hash of the resulting assignment.
    pub change: Vec<(Arc<FrontendDelta>, u64)>,
    /// Assignments that are no longer in the set, or never were.
    pub remove: Vec<AssignmentKey>,
}

impl AssignmentDelta {
    /// Iterates over all new and changed assignments.
    pub fn assignments(&self) -> impl Iterator<Item = &HashedAssignment> {
        self.pages.iter().flat_map(|page| page.assignments()).chain(&self.put)
    }

    /// Iterates over the hashes of [`AssignmentDelta::assignments`], then those of the results of the service deltas.
    pub fn hashes(&self) -> impl Iterator<Item = u64> + '_ {
        let put = self.assignments().map(|hashed| hashed.hash);
        put.chain(self.change.iter().map(|(_, hash)| *hash))
    }
}

impl NodeSet {
    /// Computes a full set, omitting the buckets that the node already holds.
    #[must_use]
    pub fn full(
        state: &State,
        shared: &mut SharedAssignments,
        (node, held): (NodeId, Option<&AssignmentDigest>),
        number: u64,
    ) -> (Self, AssignmentDelta) {
        let networks = shared.members.networks_of(node).cloned().unwrap_or_default();
        let prepared = shared.prepared.remove(&node);
        let hashes = prepared.unwrap_or_else(|| assignment_hashes(state, shared, node, &networks));
        let kept = held.map_or_else(BucketMask::default, |held| {
            let mut wanted = shared.peers.digest_without(node);
            hashes.iter().for_each(|(key, hash)| wanted.add(key, *hash));
            held.matching_buckets(&wanted)
        });
        let mut put: Vec<HashedAssignment> = hashes
            .iter()
            .filter(|(key, _)| !kept.contains(key))
            .filter_map(|(key, _)| assignment(state, shared, node, &networks, key))
            .collect();
        let from = if kept.is_full() { shared.peers.end() } else { 0 };
        let (pages, peers) = shared
            .peers
            .since(from, |id| id != node && !kept.contains(&AssignmentKey::Peer(id)));
        put.extend(peers);
        let delta = AssignmentDelta {
            applies_to: 0,
            results_in: number,
            kept,
            pages,
            put,
            change: Vec::new(),
            remove: Vec::new(),
        };
        let set = Self {
            node,
            number,
            networks,
            ingress_role: ingress::role_of(state, node),
            sent: SentHashes::of(&hashes),
        };
        (set, delta)
    }

    /// Returns the number of the last set sent.
    #[must_use]
    pub const fn number(&self) -> u64 {
        self.number
    }

    /// Returns the delta for the pending keys.
    pub fn refresh(
        &mut self,
        state: &State,
        shared: &mut SharedAssignments,
        pending: Pending,
    ) -> Option<AssignmentDelta> {
        let mut keys = pending.keys;
        if keys.contains(&AssignmentKey::Node) && self.ingress_role != ingress::role_of(state, self.node) {
            self.ingress_role = ingress::role_of(state, self.node);
            keys.extend(shared.ingress.keys(state));
            keys.extend(shared.ingress.confidential.iter().copied().map(AssignmentKey::Frontend));
        }
        if pending.networks {
            let networks = shared.members.networks_of(self.node).cloned().unwrap_or_default();
            let is_other = |network: &&NetworkId| pending.left || !self.networks.contains_key(*network);
            for network in networks.keys().filter(is_other) {
                keys.extend(shared.members.on(*network).map(AssignmentKey::Frontend));
            }
            // Some services may no longer share a network with the node.
            if pending.left || self.networks.keys().any(|network| !networks.contains_key(network)) {
                keys.extend(self.sent.services().map(AssignmentKey::Frontend));
            }
            self.networks = networks;
        }
        let is_unsent = |id| id != self.node && !keys.contains(&AssignmentKey::Peer(id));
        let (pages, mut put) = pending
            .new_peers
            .map(|place| shared.peers.since(place, is_unsent))
            .unwrap_or_default();
        let mut change = Vec::new();
        let mut remove = Vec::new();
        state.prefetch_replicas(&mut keys.iter().filter_map(|key| {
            let AssignmentKey::Replica(id) = key else { return None };
            Some(*id)
        }));
        for key in keys {
            match assignment(state, shared, self.node, &self.networks, &key) {
                Some(hashed) => match self.sent.put(&hashed) {
                    Need::Nothing => {}
                    Need::Full => put.push(hashed),
                    Need::DeltaFrom(former) => match shared.delta(former, &hashed) {
                        Some(found) => change.push((found, hashed.hash)),
                        None => put.push(hashed),
                    },
                },
                None if shared.has_failed(&key) => {}
                None => {
                    if self.sent.remove(&key) && key != AssignmentKey::Peer(self.node) {
                        remove.push(key);
                    }
                }
            }
        }
        if pages.is_empty() && put.is_empty() && change.is_empty() && remove.is_empty() {
            return None;
        }
        let applies_to = self.number;
        self.number += 1;
        Some(AssignmentDelta {
            applies_to,
            results_in: self.number,
            kept: BucketMask::default(),
            pages,
            put,
            change,
            remove,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::super::Subscriptions;
    use super::super::assignments::all_keys;
    use super::super::peers::changes_peer;
    use super::*;
    use gantry_model::assignment::Assignment;
    use gantry_model::id_map::mix;
    use gantry_model::object::{Node, Replica, Service};
    use gantry_model::phase::{Desired, Observed, Phase};
    use gantry_model::resource::{DataObject, Resource, Spec};
    use gantry_model::{DataId, ReplicaId, ServiceId, Timestamp};
    use gantry_state::{Change, Key, Object, Op, Transaction};
    use serde_json::{Value, from_value, json};

    const HERE: NodeId = NodeId(1);

    impl NodeSet {
        /// Returns the delta for `changes`, or `None` if the node's set is unchanged. Recomputes every assignment.
        fn advance(&mut self, state: &State, changes: &[Change]) -> Option<AssignmentDelta> {
            let mut shared = SharedAssignments::of(state);
            // The new index renumbers the networks.
            self.networks = shared.members.networks_of(self.node).cloned().unwrap_or_default();
            let mut pending = Pending {
                keys: all_keys(state, &shared, self.node, &self.networks),
                ..Pending::default()
            };
            pending.keys.extend(self.sent.keys());
            for change in changes.iter().filter(|change| changes_peer(state, change)) {
                if let Key::Node(id) = change.key {
                    pending.keys.insert(AssignmentKey::Peer(id));
                }
            }
            self.refresh(state, &mut shared, pending)
        }
    }

    fn put(object: Object) -> Op {
        Op::Put(Box::new(object))
    }

    fn node(id: u64, status: &str) -> Op {
        let node: Node = from_value(json!({
            "id": NodeId(id), "name": format!("n{id}"), "address": format!("10.0.0.{id}:7601"), "status": status,
            "subnet": format!("10.1.{id}.0/24"), "status_since": 0, "joined_at": 0, "facts": gantry_model::object::NodeFacts::default(),
        }))
        .expect("a node");
        put(Object::from(node))
    }

    /// Services 1 and 2 share a network, service 3 has its own, and service 4 has none but publishes a port.
    fn service(id: u64, networks: &[&str], ports: &Value) -> Op {
        let networks: BTreeMap<&str, Value> = networks
            .iter()
            .map(|name| (*name, json!({ "vip": "10.96.0.1", "names": [] })))
            .collect();
        let service: Service = from_value(json!({
            "id": ServiceId(id), "namespace": "a", "name": format!("s{id}"), "revision": 1, "networks": networks, "ports": ports,
            "spec": { "mode": { "replicated": { "replicas": 1 } }, "template": { "containers": [{ "name": "main", "spec": { "image": "i" } }] } },
            "created_at": 0, "updated_at": 0,
        }))
        .expect("a service");
        put(Object::from(service))
    }

    fn replica(id: u64, service: u64) -> Op {
        let replica: Replica = from_value(json!({
            "id": ReplicaId(id), "service": ServiceId(service), "namespace": "a", "service_name": format!("s{service}"),
            "slot": { "index": id }, "revision": 1, "created_at": 0,
        }))
        .expect("a replica");
        put(Object::Replica(replica))
    }

    fn assign(id: u64, node: u64) -> Op {
        Op::Assign {
            replica: ReplicaId(id),
            node: NodeId(node),
            address: std::net::Ipv4Addr::new(10, 1, u8::try_from(node).unwrap_or(0), u8::try_from(id).unwrap_or(0)),
            devices: Vec::new(),
            explanation: None,
        }
    }

    fn observe(id: u64, phase: Phase) -> Op {
        let observed = Observed {
            phase,
            sequence: phase.rank().into(),
            ready: phase == Phase::Running,
            ..Observed::default()
        };
        Op::Observe {
            replica: ReplicaId(id),
            observed,
        }
    }

    fn history() -> Vec<Vec<Op>> {
        let port = json!([{ "target": 80, "published": 8080, "protocol": "tcp", "mode": "ingress" }]);
        vec![
            vec![node(1, "ready"), node(2, "ready")],
            vec![
                service(1, &["x"], &json!([])),
                service(2, &["x"], &json!([])),
                service(3, &["y"], &json!([])),
            ],
            vec![
                replica(1, 1),
                replica(2, 2),
                replica(3, 3),
                assign(1, 2),
                assign(2, 2),
                assign(3, 2),
            ],
            vec![
                observe(1, Phase::Running),
                observe(2, Phase::Running),
                observe(3, Phase::Running),
            ],
            // The first replica on this node adds the services of its network.
            vec![replica(4, 1), assign(4, 1)],
            vec![observe(4, Phase::Running), service(4, &[], &port)],
            vec![replica(5, 3), assign(5, 1), observe(5, Phase::Running)],
            // A service moves to another network while a replica of it is here.
            vec![service(3, &["x", "z"], &json!([]))],
            vec![node(2, "down")],
            vec![node(2, "ready"), observe(1, Phase::Failed)],
            // The last replica on this node removes them.
            vec![Op::SetDesiredState {
                replica: ReplicaId(5),
                desired: Desired::Stop,
                reason: Default::default(),
            }],
            vec![observe(5, Phase::Stopped)],
            vec![observe(4, Phase::Stopped), Op::Delete(Key::Replica(ReplicaId(5)))],
            vec![
                Op::Delete(Key::Replica(ReplicaId(4))),
                Op::Delete(Key::Service(ServiceId(4))),
            ],
            vec![Op::Delete(Key::Node(NodeId(2)))],
            vec![node(3, "ready"), replica(6, 1), assign(6, 1)],
            vec![replica(7, 2), assign(7, 3), observe(7, Phase::Running)],
            // An endpoint is removed while the node is on no network, and the node may rejoin before its next update.
            vec![observe(6, Phase::Failed)],
            vec![observe(7, Phase::Failed)],
            vec![replica(8, 1), assign(8, 1)],
        ]
    }

    fn apply(state: &mut State, index: u64, ops: Vec<Op>) -> Vec<Change> {
        let (outcome, changes) = state.apply(index, 1, &Transaction::new(Timestamp(index), ops));
        assert!(
            matches!(outcome, gantry_state::Outcome::Committed { .. }),
            "{outcome:?}"
        );
        changes
    }

    fn fresh(state: &State) -> NodeSet {
        NodeSet::full(state, &mut SharedAssignments::of(state), (HERE, None), 1).0
    }

    /// Returns the updated keys, whether sent whole or as a delta, and the removed keys.
    fn sent(delta: AssignmentDelta) -> (BTreeSet<AssignmentKey>, Vec<AssignmentKey>) {
        let changed = delta
            .change
            .iter()
            .map(|(change, _)| AssignmentKey::Frontend(change.id));
        let put = delta.put.iter().map(|hashed| hashed.assignment.key());
        (put.chain(changed).collect(), delta.remove)
    }

    fn peers(delta: &AssignmentDelta) -> BTreeSet<AssignmentKey> {
        let put = delta.put.iter().map(|hashed| hashed.assignment.key());
        let keys = put.chain(delta.remove.iter().copied());
        keys.filter(|key| matches!(key, AssignmentKey::Peer(_))).collect()
    }

    #[test]
    fn deltas_converge_to_the_full_set() {
        let mut state = State::default();
        let mut set = fresh(&state);
        let mut subscriptions = Subscriptions::of(state.clone());
        subscriptions.open(HERE);
        let mut routed = fresh(&state);
        let mut seen = BTreeSet::new();
        for (index, ops) in (1..).zip(history()) {
            let changes = apply(&mut state, index, ops);
            let all = set.advance(&state, &changes);
            subscriptions.changed(state.clone(), &changes);
            let pending = subscriptions.take(HERE);
            let (routed_state, shared) = subscriptions.parts();
            let some = routed.refresh(routed_state, shared, pending);
            let fresh = fresh(&state);
            assert_eq!(set.sent, fresh.sent, "after step {index}");
            assert_eq!(routed.sent, fresh.sent, "via subscriptions, after step {index}");
            assert_eq!(all.map(sent), some.map(sent), "step {index} sends the same keys");
            seen.extend(fresh.sent.services());
        }
        assert_eq!(seen.len(), 4, "the history must route to every service once");
    }

    #[test]
    fn hashes_equal_those_of_the_assignments() {
        let mut state = State::default();
        let mut subscriptions = Subscriptions::of(state.clone());
        for (index, ops) in (1..).zip(history()) {
            let changes = apply(&mut state, index, ops);
            subscriptions.changed(state.clone(), &changes);
            let (state, shared) = subscriptions.parts();
            for node in [HERE, NodeId(2)] {
                let networks = shared.members.networks_of(node).cloned().unwrap_or_default();
                let expected: Vec<_> = all_keys(state, shared, node, &networks)
                    .into_iter()
                    .filter_map(|key| Some((key, assignment(state, shared, node, &networks, &key)?.hash)))
                    .collect();
                assert_eq!(
                    assignment_hashes(state, shared, node, &networks),
                    expected,
                    "step {index}"
                );
            }
        }
    }

    #[test]
    fn a_prepared_set_is_kept_only_while_no_change_affects_it() {
        let mut state = State::default();
        let mut kept = 0;
        for (index, ops) in (1..).zip(history()) {
            let mut subscriptions = Subscriptions::of(state.clone());
            subscriptions.fill_cache(|| true);
            let changes = apply(&mut state, index, ops);
            subscriptions.changed(state.clone(), &changes);
            let (state, shared) = subscriptions.parts();
            kept += usize::from(shared.prepared.get(&HERE).is_some());
            let (set, _) = NodeSet::full(state, shared, (HERE, None), 1);
            assert_eq!(set.sent, fresh(state).sent, "step {index}");
            assert_eq!(shared.prepared.get(&HERE), None);
        }
        assert!(kept > 0, "some steps affect only other nodes");
    }

    /// The node's digest shows a new leader, which recomputes all hashes, that there is nothing to send.
    #[test]
    fn new_leader_sends_only_missing_assignments() {
        let mut state = State::default();
        let mut subscriptions = Subscriptions::of(state.clone());
        subscriptions.open(HERE);
        let mut set = fresh(&state);
        let mut held: BTreeMap<AssignmentKey, u64> = BTreeMap::new();
        let complete = |state: &State, held: &BTreeMap<AssignmentKey, u64>| {
            let mut digest = AssignmentDigest::default();
            held.iter().for_each(|(key, hash)| digest.add(key, *hash));
            NodeSet::full(state, &mut SharedAssignments::of(state), (HERE, Some(&digest)), 1).1
        };
        for (index, ops) in (1..).zip(history()) {
            let changes = apply(&mut state, index, ops);
            subscriptions.changed(state.clone(), &changes);
            let pending = subscriptions.take(HERE);
            let (routed, shared) = subscriptions.parts();
            let before = held.clone();
            if let Some(sent) = set.refresh(routed, shared, pending) {
                let put = sent.put.iter().map(|hashed| hashed.assignment.key());
                let changed = sent.change.iter().map(|(change, _)| AssignmentKey::Frontend(change.id));
                held.extend(put.chain(changed).zip(sent.hashes()));
                held.retain(|key, _| !sent.remove.contains(key));
            }
            let nothing = complete(&state, &held);
            assert!(nothing.put.is_empty(), "step {index}: {:?}", nothing.put);
            let missing = complete(&state, &before);
            let is_sent = |key: &AssignmentKey| missing.put.iter().any(|hashed| hashed.assignment.key() == *key);
            let different = held.iter().filter(|(key, hash)| before.get(key) != Some(hash));
            assert!(different.map(|(key, _)| key).all(is_sent), "step {index}");
            assert!(
                before
                    .keys()
                    .all(|key| held.contains_key(key) || !missing.kept.contains(key)),
                "step {index}"
            );
        }
    }

    #[test]
    fn late_and_batched_deltas_converge_to_the_full_set() {
        let steps = u64::try_from(history().len()).expect("a few");
        for number in 0..200u32 {
            // Multiplicative hashing samples the batching patterns evenly.
            let batching = number.wrapping_mul(0x9E37_79B1) >> (32 - steps);
            let mut state = State::default();
            let mut subscriptions = Subscriptions::of(state.clone());
            subscriptions.open(HERE);
            let mut set = fresh(&state);
            let mut batch = Vec::new();
            for (index, ops) in (1..).zip(history()) {
                batch.extend(apply(&mut state, index, ops));
                // A set bit batches the update with the next one. The session refreshes at every third step.
                if batching >> (index - 1) & 1 == 0 || index == steps {
                    subscriptions.changed(state.clone(), &std::mem::take(&mut batch));
                    if index % 3 == 0 || index == steps {
                        let pending = subscriptions.take(HERE);
                        let (state, shared) = subscriptions.parts();
                        set.refresh(state, shared, pending);
                    }
                }
            }
            assert_eq!(set.sent, fresh(&state).sent, "batching {batching:b}");
        }
    }

    #[test]
    fn endpoint_deltas_reproduce_the_whole_service() {
        let mut state = State::default();
        apply(
            &mut state,
            1,
            vec![node(1, "ready"), node(2, "ready"), service(1, &["x"], &json!([]))],
        );
        let place = |id: u64| {
            [
                replica(id, 1),
                assign(id, if id == 1 { 1 } else { 2 }),
                observe(id, Phase::Running),
            ]
        };
        apply(&mut state, 2, (1..=20).flat_map(place).collect());
        let mut subscriptions = Subscriptions::of(state.clone());
        subscriptions.open(HERE);
        let (routed, shared) = subscriptions.parts();
        let (mut set, _) = NodeSet::full(routed, shared, (HERE, None), 1);
        let key = AssignmentKey::Frontend(ServiceId(1));
        let whole = |state: &State| match super::super::common_assignment(state, &key) {
            Some(Assignment::Frontend(service)) => service,
            other => panic!("{other:?}"),
        };
        let mut held = whole(&state);
        let mut deltas_sent = 0;
        for step in 0..60 {
            if step % 6 == 3 {
                // A long idle period.
                subscriptions.evict_unused();
                subscriptions.evict_unused();
            }
            // Add one replica and remove one, so that each step is a distinct version.
            let ops = place(21 + step)
                .into_iter()
                .chain([observe(2 + step, Phase::Failed)])
                .collect();
            let changes = apply(&mut state, 3 + step, ops);
            subscriptions.changed(state.clone(), &changes);
            if step % 3 == 1 {
                continue;
            }
            let pending = subscriptions.take(HERE);
            let (state, shared) = subscriptions.parts();
            let sent = set.refresh(state, shared, pending).expect("a delta");
            for (change, _) in &sent.change {
                Arc::make_mut(&mut held).apply_delta(change);
                deltas_sent += 1;
            }
            for HashedAssignment { assignment, .. } in &sent.put {
                if let Assignment::Frontend(service) = assignment.as_ref() {
                    held = Arc::clone(service);
                }
            }
            assert_eq!(held, whole(state), "step {step}");
        }
        assert_eq!(deltas_sent, 40);
    }

    #[test]
    fn node_has_only_the_current_version_of_what_its_pods_refer_to() {
        let secret = |name: &str, id: u64| {
            let data = DataObject {
                version: Some(DataId(id)),
                ..DataObject::default()
            };
            Resource::new("a".parse().ok(), name.parse().expect("a name"), Spec::Secret(data))
        };
        let container = json!({"image": "i", "env_from": [{"source": {"kind": "secret", "name": "key"}}]});
        let template = json!({"containers": [{"name": "main", "spec": container}]});
        let revision = json!({
            "service": ServiceId(1), "number": 1, "created_at": 0, "cause": "apply",
            "spec": {"mode": {"replicated": {"replicas": 1}}, "template": template},
        });
        let revision = put(Object::Revision(from_value(revision).expect("a revision")));
        let mut state = State::default();
        let mut subscriptions = Subscriptions::of(state.clone());
        subscriptions.open(HERE);
        let mut set = fresh(&state);
        let steps = [
            (vec![node(1, "ready"), service(1, &[], &json!([])), revision], None),
            (vec![replica(1, 1), assign(1, 1)], None),
            (vec![Op::put(secret("key", 1)), Op::put(secret("other", 2))], Some(1)),
            (vec![Op::put(secret("key", 3))], Some(3)),
            (vec![Op::Delete(Key::Resource(secret("key", 3).key()))], None),
            (vec![Op::put(secret("key", 4))], Some(4)),
            (
                vec![Op::put(secret("key", 5)), Op::Delete(Key::Replica(ReplicaId(1)))],
                None,
            ),
        ];
        for (index, (ops, expected)) in (1..).zip(steps) {
            let changes = apply(&mut state, index, ops);
            subscriptions.changed(state.clone(), &changes);
            next(&mut set, &mut subscriptions);
            let held = set.sent.keys().filter(|key| matches!(key, AssignmentKey::Data(_)));
            assert!(
                held.eq(expected.map(|id| AssignmentKey::Data(DataId(id)))),
                "step {index}"
            );
            assert_eq!(set.sent, fresh(&state).sent, "step {index}");
        }
    }

    #[test]
    fn changes_on_unrelated_networks_send_nothing() {
        let mut state = State::default();
        let steps = history();
        let mut set = fresh(&state);
        let mut subscriptions = Subscriptions::of(state.clone());
        subscriptions.open(HERE);
        for (index, ops) in (1..).zip(steps.into_iter().take(4)) {
            let changes = apply(&mut state, index, ops);
            let sent = set.advance(&state, &changes);
            assert_eq!(
                sent.is_some(),
                index == 1,
                "step {index} affects only other nodes: {sent:?}"
            );
            let affected = subscriptions.changed(state.clone(), &changes);
            assert_eq!(affected.contains(&HERE), index == 1, "step {index}");
        }
    }

    fn next(set: &mut NodeSet, subscriptions: &mut Subscriptions) -> Option<AssignmentDelta> {
        let pending = subscriptions.take(HERE);
        let (state, shared) = subscriptions.parts();
        set.refresh(state, shared, pending)
    }

    /// Nodes join, change address and leave in random order, and some rejoin.
    #[test]
    fn many_peers_are_sent_in_pages_without_duplicates() {
        for every in [1, 7, 300, 1_000] {
            let mut state = State::default();
            apply(&mut state, 1, vec![node(1, "ready")]);
            let mut subscriptions = Subscriptions::of(state.clone());
            subscriptions.open(HERE);
            let mut set = fresh(&state);
            let mut held = BTreeMap::new();
            let mut pages = 0;
            for index in 2..=1_000 {
                let id = 2 + if index < 200 { index } else { mix(index) % 250 };
                let op = match state.node(NodeId(id)).filter(|_| index > 300) {
                    None => node(id, "ready"),
                    Some(_) if index % 2 == 0 => Op::Delete(Key::Node(NodeId(id))),
                    Some(known) => Op::put(Node {
                        address: format!("10.0.0.{id}:{index}"),
                        ..known.clone()
                    }),
                };
                let changes = apply(&mut state, index, vec![op]);
                subscriptions.changed(state.clone(), &changes);
                if index % every != 0 {
                    continue;
                }
                if let Some(sent) = next(&mut set, &mut subscriptions) {
                    pages += sent.pages.len();
                    held.extend(peer_hashes(&sent));
                    held.retain(|key, _| !sent.remove.contains(key));
                }
                let others = state
                    .nodes()
                    .filter(|node| node.id != HERE)
                    .map(|node| AssignmentKey::Peer(node.id));
                assert!(held.keys().copied().eq(others), "step {index}");
                let (_, whole) = NodeSet::full(&state, subscriptions.parts().1, (HERE, None), 1);
                assert_eq!(held, peer_hashes(&whole), "step {index}");
            }
            let (_, rebuilt) = NodeSet::full(&state, &mut SharedAssignments::of(&state), (HERE, None), 1);
            let (_, incremental) = NodeSet::full(&state, subscriptions.parts().1, (HERE, None), 1);
            assert_eq!(peer_hashes(&incremental), peer_hashes(&rebuilt));
            assert_eq!(
                subscriptions.parts().1.peers.digest_without(HERE),
                SharedAssignments::of(&state).peers.digest_without(HERE)
            );
            assert!(!rebuilt.pages.is_empty() && (every != 300 || pages > 0));
        }
    }

    fn peer_hashes(delta: &AssignmentDelta) -> BTreeMap<AssignmentKey, u64> {
        let mut hashes = BTreeMap::new();
        for hashed in delta
            .assignments()
            .filter(|hashed| matches!(*hashed.assignment, Assignment::Peer(_)))
        {
            assert_eq!(hashes.insert(hashed.assignment.key(), hashed.hash), None, "sent twice");
        }
        hashes
    }

    #[test]
    fn new_peers_are_piggybacked_or_announced_together() {
        let mut state = State::default();
        apply(&mut state, 1, vec![node(1, "ready")]);
        let mut subscriptions = Subscriptions::of(state.clone());
        subscriptions.open(HERE);
        let mut step = |subscriptions: &mut Subscriptions, index, ops| {
            let changes = apply(&mut state, index, ops);
            subscriptions.changed(state.clone(), &changes)
        };
        let keys = |ids: &[u64]| {
            ids.iter()
                .map(|id| AssignmentKey::Peer(NodeId(*id)))
                .collect::<BTreeSet<_>>()
        };
        let none = BTreeSet::new();
        let mut set = fresh(subscriptions.state());
        assert_eq!(step(&mut subscriptions, 2, vec![node(2, "ready")]), none);
        assert_eq!(step(&mut subscriptions, 3, vec![node(3, "ready")]), none);
        assert!(subscriptions.has_new_peers());
        assert_eq!(subscriptions.announce_peers(), BTreeSet::from([HERE]));
        assert!(!subscriptions.has_new_peers(), "all sessions were woken");
        assert_eq!(
            peers(&next(&mut set, &mut subscriptions).expect("a delta")),
            keys(&[2, 3])
        );
        assert_eq!(subscriptions.announce_peers(), none, "they are known");

        step(&mut subscriptions, 4, vec![node(4, "ready")]);
        let replica = vec![service(1, &["x"], &json!([])), replica(1, 1), assign(1, 1)];
        assert_eq!(step(&mut subscriptions, 5, replica), BTreeSet::from([HERE]));
        assert_eq!(peers(&next(&mut set, &mut subscriptions).expect("a delta")), keys(&[4]));
        subscriptions.open(NodeId(4));
        assert_eq!(
            subscriptions.announce_peers(),
            none,
            "a new session gets them in its full set"
        );
    }

    #[test]
    fn peer_is_sent_only_on_visible_changes() {
        let mut state = State::default();
        let mut set = fresh(&state);
        let sent_keys: Vec<BTreeSet<AssignmentKey>> = [
            vec![node(1, "ready"), node(2, "ready")],
            vec![node(2, "down")],
            vec![Op::Delete(Key::Node(NodeId(2)))],
        ]
        .into_iter()
        .zip(1..)
        .map(|(ops, index)| {
            let changes = apply(&mut state, index, ops);
            set.advance(&state, &changes)
                .map(|sent| peers(&sent))
                .unwrap_or_default()
        })
        .collect();
        let other = BTreeSet::from([AssignmentKey::Peer(NodeId(2))]);
        assert_eq!(sent_keys, [other.clone(), BTreeSet::new(), other]);
    }
}
