//! The node's assignment set, built from a full set followed by chained deltas.
//!
//! **Invariant:** a delta is applied only if it is based on exactly the current set. Otherwise nothing changes and a
//! full set must be requested. This module is pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use gantry_model::assignment::{
    Assignment, AssignmentKey, FrontendAssignment, FrontendDelta, GatewayAssignment, NodeAssignment, PeerAssignment,
    ReplicaAssignment, RouteAssignment,
};
use gantry_model::assignment_digest::{AssignmentDigest, BucketMask};
use gantry_model::object::DataRecord;
use gantry_model::{DataId, NodeId, ReplicaId, ServiceId};
use imbl::OrdMap;

/// The latest assignments from the leader. Large collections are structurally shared between clones, so comparing them
/// costs only as much as they differ.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct AssignmentSet {
    /// Sequence number within the session; 0 if no set was received in this session.
    number: u64,
    node: Option<NodeAssignment>,
    replicas: OrdMap<ReplicaId, Arc<ReplicaAssignment>>,
    services: OrdMap<ServiceId, Arc<FrontendAssignment>>,
    peers: OrdMap<NodeId, Arc<PeerAssignment>>,
    data: OrdMap<DataId, Arc<DataRecord>>,
    routes: OrdMap<ServiceId, Arc<RouteAssignment>>,
    gateways: OrdMap<ServiceId, Arc<GatewayAssignment>>,
    /// Item hashes from the leader, which distinguish versions of an item. Unknown for items loaded from disk.
    hashes: BTreeMap<AssignmentKey, u64>,
}

/// A decoded assignments message.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Update {
    /// The number of the base set, or 0 for a full set.
    pub applies_to: u64,
    /// The set's number after the update.
    pub results_in: u64,
    /// For a full set, the buckets that are unchanged.
    pub kept: BucketMask,
    /// New and changed items.
    pub put: Vec<Assignment>,
    /// Services whose replicas were added or removed.
    pub change: Vec<FrontendDelta>,
    /// The hash of each item in `put`, followed by the hash of the result of each `change`. Empty if the leader sends
    /// no hashes.
    pub hashes: Vec<u64>,
    /// Removed items.
    pub remove: Vec<AssignmentKey>,
}

/// The changes made by an update.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Delta {
    /// Whether the update was a full set, in which case any replica it omits is unwanted.
    pub complete: bool,
    /// New or changed replicas. After a full set this lists all replicas, because a previous agent may have saved the
    /// set without acting on it.
    pub replicas_put: Vec<ReplicaId>,
    /// Replicas that are no longer in the set.
    pub replicas_removed: Vec<ReplicaId>,
}

/// A delta is not based on the current set, or modifies a missing item.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("delta for set {applies_to} does not apply to the current set {current}")]
pub struct DeltaMismatch {
    /// The number of the delta's base set.
    pub applies_to: u64,
    /// The number of the current set.
    pub current: u64,
}

impl AssignmentSet {
    /// Creates a set from persisted items. It belongs to no session.
    #[must_use]
    pub fn from_saved(items: Vec<Assignment>) -> Self {
        let mut set = Self::default();
        items.into_iter().for_each(|item| set.insert(item));
        set
    }

    /// Returns a copy without service endpoints, since some of them may have stopped after the set was saved.
    #[must_use]
    pub fn without_endpoints(&self) -> Self {
        let bare = |(id, service): (&ServiceId, &Arc<FrontendAssignment>)| {
            let mut service = Arc::clone(service);
            if !service.endpoints.is_empty() {
                Arc::make_mut(&mut service).endpoints.clear();
            }
            (*id, service)
        };
        Self {
            services: self.services.iter().map(bare).collect(),
            ..self.clone()
        }
    }

    /// Returns the set's number within the session.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Starts a new session, after which only a full set is accepted. Returns a digest that lets the leader skip
    /// unchanged items, or `None` if the hashes are unknown, as for a set loaded from disk.
    pub fn begin_session(&mut self) -> Option<AssignmentDigest> {
        self.number = 0;
        if self.hashes.len() != self.keys().count() {
            return None;
        }
        let mut digest = AssignmentDigest::default();
        self.hashes.iter().for_each(|(key, hash)| digest.add(key, *hash));
        Some(digest)
    }

    /// Applies an update.
    ///
    /// # Errors
    /// Fails if a delta does not apply to the current set, which is then unchanged.
    pub fn apply(&mut self, update: Update) -> Result<Delta, DeltaMismatch> {
        let complete = update.applies_to == 0;
        let is_known = |change: &FrontendDelta| self.services.contains_key(&change.id);
        if !complete && (update.applies_to != self.number || !update.change.iter().all(is_known)) {
            return Err(DeltaMismatch {
                applies_to: update.applies_to,
                current: self.number,
            });
        }
        let mut delta = Delta {
            complete,
            ..Delta::default()
        };
        let mut gone: Vec<AssignmentKey> = match complete {
            true => self.keys().filter(|key| !update.kept.contains(key)).collect(),
            false => Vec::new(),
        };
        gone.retain(|key| self.remove(key));
        let mut hashes = update.hashes.into_iter();
        for item in update.put {
            let key = item.key();
            if let Assignment::Replica(replica) = &item
                && self.replica(replica.id) != Some(replica)
            {
                delta.replicas_put.push(replica.id);
            }
            self.insert(item);
            self.set_hash(key, hashes.next());
        }
        for change in &update.change {
            if let Some(service) = self.services.get_mut(&change.id) {
                Arc::make_mut(service).apply_delta(change);
            }
            self.set_hash(AssignmentKey::Frontend(change.id), hashes.next());
        }
        gone.extend(update.remove.into_iter().filter(|key| self.remove(key)));
        let is_gone = |key: &AssignmentKey| !self.contains(key);
        delta.replicas_removed = gone.into_iter().filter(is_gone).filter_map(replica_of).collect();
        if complete {
            delta.replicas_put = self.replicas.keys().copied().collect();
        }
        self.number = update.results_in;
        Ok(delta)
    }

    fn set_hash(&mut self, key: AssignmentKey, hash: Option<u64>) {
        match hash {
            Some(hash) => self.hashes.insert(key, hash),
            None => self.hashes.remove(&key),
        };
    }

    fn insert(&mut self, item: Assignment) {
        match item {
            Assignment::Node(node) => self.node = Some(node),
            Assignment::Replica(replica) => drop(self.replicas.insert(replica.id, Arc::new(replica))),
            Assignment::Frontend(service) => drop(self.services.insert(service.id, service)),
            Assignment::Peer(peer) => drop(self.peers.insert(peer.id, Arc::new(peer))),
            Assignment::Data(record) => drop(self.data.insert(record.id, Arc::new(record))),
            Assignment::Route(route) => drop(self.routes.insert(route.id, route)),
            Assignment::Gateway(gateway) => drop(self.gateways.insert(gateway.id, gateway)),
        }
    }

    /// Removes an item and returns whether it was present.
    fn remove(&mut self, key: &AssignmentKey) -> bool {
        self.hashes.remove(key);
        match key {
            AssignmentKey::Node => self.node.take().is_some(),
            AssignmentKey::Replica(id) => self.replicas.remove(id).is_some(),
            AssignmentKey::Frontend(id) => self.services.remove(id).is_some(),
            AssignmentKey::Peer(id) => self.peers.remove(id).is_some(),
            AssignmentKey::Data(id) => self.data.remove(id).is_some(),
            AssignmentKey::Route(id) => self.routes.remove(id).is_some(),
            AssignmentKey::Gateway(id) => self.gateways.remove(id).is_some(),
        }
    }

    fn contains(&self, key: &AssignmentKey) -> bool {
        match key {
            AssignmentKey::Node => self.node.is_some(),
            AssignmentKey::Replica(id) => self.replicas.contains_key(id),
            AssignmentKey::Frontend(id) => self.services.contains_key(id),
            AssignmentKey::Peer(id) => self.peers.contains_key(id),
            AssignmentKey::Data(id) => self.data.contains_key(id),
            AssignmentKey::Route(id) => self.routes.contains_key(id),
            AssignmentKey::Gateway(id) => self.gateways.contains_key(id),
        }
    }

    fn keys(&self) -> impl Iterator<Item = AssignmentKey> + '_ {
        let node = self.node.iter().map(|_| AssignmentKey::Node);
        let replicas = self.replicas.keys().map(|id| AssignmentKey::Replica(*id));
        let services = self.services.keys().map(|id| AssignmentKey::Frontend(*id));
        let peers = self.peers.keys().map(|id| AssignmentKey::Peer(*id));
        let data = self.data.keys().map(|id| AssignmentKey::Data(*id));
        let routes = self.routes.keys().map(|id| AssignmentKey::Route(*id));
        let gateways = self.gateways.keys().map(|id| AssignmentKey::Gateway(*id));
        let ingress = routes.chain(gateways);
        node.chain(replicas)
            .chain(services)
            .chain(peers)
            .chain(data)
            .chain(ingress)
    }

    /// Returns all items, for persisting.
    #[must_use]
    pub fn items(&self) -> Vec<Assignment> {
        let node = self.node.iter().cloned().map(Assignment::Node);
        let replicas = self.replicas().cloned().map(Assignment::Replica);
        let services = self.services.values().cloned().map(Assignment::Frontend);
        let peers = self
            .peers
            .values()
            .map(|peer| Assignment::Peer(PeerAssignment::clone(peer)));
        let data = self
            .data
            .values()
            .map(|record| Assignment::Data(DataRecord::clone(record)));
        let routes = self.routes.values().cloned().map(Assignment::Route);
        let gateways = self.gateways.values().cloned().map(Assignment::Gateway);
        let ingress = routes.chain(gateways);
        node.chain(replicas)
            .chain(services)
            .chain(peers)
            .chain(data)
            .chain(ingress)
            .collect()
    }

    /// Returns the node's own assignment, or `None` before the first full set.
    #[must_use]
    pub const fn node(&self) -> Option<&NodeAssignment> {
        self.node.as_ref()
    }

    /// Returns a replica by ID.
    #[must_use]
    pub fn replica(&self, id: ReplicaId) -> Option<&ReplicaAssignment> {
        self.replicas.get(&id).map(Arc::as_ref)
    }

    /// Returns all replicas of the node.
    pub fn replicas(&self) -> impl Iterator<Item = &ReplicaAssignment> {
        self.replicas.values().map(Arc::as_ref)
    }

    /// Returns all replicas of the node, as a map that is cheap to clone and to compare.
    #[must_use]
    pub const fn replicas_by_id(&self) -> &OrdMap<ReplicaId, Arc<ReplicaAssignment>> {
        &self.replicas
    }

    /// Returns the configs and secrets.
    #[must_use]
    pub const fn data(&self) -> &OrdMap<DataId, Arc<DataRecord>> {
        &self.data
    }

    /// Returns the services that this node can route to.
    #[must_use]
    pub const fn services(&self) -> &OrdMap<ServiceId, Arc<FrontendAssignment>> {
        &self.services
    }

    /// Returns the stored routes. Only an ingress node, also a draining one, has any.
    #[must_use]
    pub const fn routes(&self) -> &OrdMap<ServiceId, Arc<RouteAssignment>> {
        &self.routes
    }

    /// Returns the gateways.
    #[must_use]
    pub const fn gateways(&self) -> &OrdMap<ServiceId, Arc<GatewayAssignment>> {
        &self.gateways
    }

    /// Returns the other nodes.
    #[must_use]
    pub const fn peers(&self) -> &OrdMap<NodeId, Arc<PeerAssignment>> {
        &self.peers
    }
}

fn replica_of(key: AssignmentKey) -> Option<ReplicaId> {
    match key {
        AssignmentKey::Replica(id) => Some(id),
        AssignmentKey::Node
        | AssignmentKey::Frontend(_)
        | AssignmentKey::Peer(_)
        | AssignmentKey::Data(_)
        | AssignmentKey::Route(_)
        | AssignmentKey::Gateway(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use gantry_model::Timestamp;
    use gantry_model::net::Ipv4Net;
    use proptest::prelude::*;
    use std::net::Ipv4Addr;

    fn data(id: u64, version: u32) -> Assignment {
        Assignment::Data(DataRecord {
            id: DataId(id),
            kind: gantry_model::spec::DataKind::Config,
            namespace: "shop".parse().expect("a name"),
            name: "conf".parse().expect("a name"),
            version,
            data: Default::default(),
            labels: BTreeMap::new(),
            created_at: Timestamp(1),
            binary_keys: Vec::new(),
        })
    }

    fn node() -> Assignment {
        let net = |base: [u8; 4], prefix| Ipv4Net::new(Ipv4Addr::from(base), prefix);
        Assignment::Node(NodeAssignment {
            id: NodeId(1),
            name: "alpha".into(),
            subnet: net([10, 128, 0, 0], 24),
            replica_pools: vec![net([10, 128, 0, 0], 10)],
            service_pools: vec![net([10, 96, 0, 0], 12)],
            allowed_addresses: Vec::new(),
            dns_rules: Vec::new(),
            signature_rules: Vec::new(),
            isolated: Default::default(),
            encryption: Default::default(),
            key_epoch: Default::default(),
            labels: BTreeMap::new(),
            attached: Default::default(),
            user_defined: Default::default(),
            static_addresses: Default::default(),
            refused_addresses: Default::default(),
            volume_moves: Vec::new(),
            recovery: None,
            unverified_volumes: Vec::new(),
            sleeping_volumes: Default::default(),
            is_ingress_draining: false,
            csi: None,
            images_to_prepare: Vec::new(),
            internal: Default::default(),
        })
    }

    fn complete(results_in: u64, put: Vec<Assignment>) -> Update {
        Update {
            results_in,
            put,
            ..Update::default()
        }
    }

    #[test]
    fn mismatched_delta_changes_nothing() {
        let mut set = AssignmentSet::default();
        set.apply(complete(5, vec![node(), data(1, 1)])).expect("complete");
        let before = set.clone();
        for applies_to in [4, 6] {
            let update = Update {
                applies_to,
                results_in: 7,
                put: vec![data(1, 2)],
                remove: vec![AssignmentKey::Node],
                ..Update::default()
            };
            assert_eq!(set.apply(update), Err(DeltaMismatch { applies_to, current: 5 }));
            assert_eq!(set, before);
        }
    }

    #[test]
    fn change_to_an_unknown_service_requires_a_full_set() {
        let mut set = AssignmentSet::default();
        set.apply(complete(5, vec![node()])).expect("complete");
        let change = FrontendDelta {
            id: ServiceId(1),
            endpoints: Default::default(),
            members: BTreeMap::new(),
            hosts: Default::default(),
            lost: None,
        };
        let update = Update {
            applies_to: 5,
            results_in: 6,
            change: vec![change],
            ..Update::default()
        };
        assert!(set.apply(update).is_err() && set.number() == 5);
    }

    #[test]
    fn new_session_accepts_only_a_full_set() {
        let mut set = AssignmentSet::default();
        set.apply(complete(5, vec![node()])).expect("complete");
        set.begin_session();
        let increment = Update {
            applies_to: 5,
            results_in: 6,
            ..Update::default()
        };
        assert!(set.apply(increment).is_err());
        assert!(set.node().is_some(), "the current set is kept until a full set arrives");
        set.apply(complete(1, vec![data(2, 1)])).expect("complete");
        assert!(set.node().is_none());
    }

    #[test]
    fn saved_set_is_resent_in_full() {
        let mut saved = AssignmentSet::from_saved(vec![node()]);
        assert_eq!(saved.begin_session(), None);
        let mut update = Update {
            hashes: vec![1, 2],
            ..complete(1, vec![node(), data(1, 1)])
        };
        saved.apply(update.clone()).expect("complete");
        assert!(saved.begin_session().is_some());
        // A set without hashes cannot be resumed.
        update.hashes.clear();
        saved.apply(update).expect("complete");
        assert_eq!(saved.begin_session(), None);
    }

    #[test]
    fn full_set_lists_all_replicas_including_known_ones() {
        let replica = Assignment::Replica(ReplicaAssignment {
            id: ReplicaId(7),
stable_addresses: Vec::new(),
            stop_timeout: None,
is_watched: false,
            pod: None,
            service: ServiceId(1),
            namespace: "shop".parse().expect("a name"),
            service_name: "web".parse().expect("a name"),
            slot: gantry_model::object::Slot::Index(1),
            revision: 1,
            address: Ipv4Addr::new(10, 128, 0, 2),
            desired: gantry_model::phase::Desired::Run,
            spec: serde_json::from_str::<std::sync::Arc<_>>(
                r#"{"mode":{"replicated":{"replicas":1}},"template":{"containers":[{"name":"main","spec":{"image":"app"}}]}}"#,
            )
            .expect("a spec"),
        });
        // A previous agent saved the set and exited before persisting the replica's state.
        let mut set = AssignmentSet::from_saved(vec![replica.clone()]);
        set.begin_session();
        let delta = set.apply(complete(1, vec![replica.clone()])).expect("complete");
        assert_eq!(delta.replicas_put, [ReplicaId(7)]);
        let again = Update {
            applies_to: 1,
            results_in: 2,
            put: vec![replica],
            ..Update::default()
        };
        assert!(set.apply(again).expect("the delta applies").replicas_put.is_empty());
    }

    proptest! {
        /// A new leader with different items sends only the buckets that differ.
        #[test]
        fn unchanged_and_resent_buckets_form_the_desired_set(
            held in proptest::collection::btree_map(0u64..300, 1u32..3, 0..200),
            changes in proptest::collection::btree_map(0u64..300, proptest::option::of(1u32..3), 0..20),
        ) {
            let update = |items: &BTreeMap<u64, u32>, kept: BucketMask| {
                let sent = items.iter().filter(|(id, _)| !kept.contains(&AssignmentKey::Data(DataId(**id))));
                let sent: Vec<(Assignment, u64)> = sent.map(|(id, version)| (data(*id, *version), u64::from(*version))).collect();
                let (put, hashes) = sent.into_iter().unzip();
                Update { kept, hashes, ..complete(1, put) }
            };
            let mut wanted = held.clone();
            for (id, version) in changes {
                match version {
                    Some(version) => wanted.insert(id, version),
                    None => wanted.remove(&id),
                };
            }
            let mut set = AssignmentSet::default();
            set.apply(update(&held, BucketMask::default())).expect("complete");
            let digest = set.begin_session().expect("all hashes are known");
            let mut theirs = AssignmentDigest::default();
            wanted.iter().for_each(|(id, version)| theirs.add(&AssignmentKey::Data(DataId(*id)), u64::from(*version)));
            set.apply(update(&wanted, digest.matching_buckets(&theirs))).expect("complete");
            let mut whole = AssignmentSet::default();
            whole.apply(update(&wanted, BucketMask::default())).expect("complete");
            prop_assert_eq!(set, whole);
        }

        #[test]
        fn deltas_produce_the_same_set_as_a_full_update(
            steps in proptest::collection::vec((0u64..6, proptest::option::of(1u32..4)), 0..40),
        ) {
            let mut chained = AssignmentSet::default();
            chained.apply(complete(1, vec![node()])).expect("complete");
            let mut wanted = BTreeMap::from([(AssignmentKey::Node, node())]);
            for (number, (id, version)) in (1u64..).zip(steps) {
                let mut update = Update { applies_to: number, results_in: number + 1, ..Update::default() };
                match version {
                    Some(version) => {
                        wanted.insert(AssignmentKey::Data(DataId(id)), data(id, version));
                        update.put.push(data(id, version));
                    }
                    None => {
                        wanted.remove(&AssignmentKey::Data(DataId(id)));
                        update.remove.push(AssignmentKey::Data(DataId(id)));
                    }
                }
                chained.apply(update).expect("the delta applies");
            }
            let mut whole = AssignmentSet::default();
            whole.apply(complete(chained.number(), wanted.into_values().collect())).expect("complete");
            prop_assert_eq!(chained, whole);
        }
    }
}
