//! The state of one simulated node: its replicas and the latest unsent status of each.
//!
//! **Invariant:** like a real machine, a node keeps its replicas across sessions and reports all of them in each
//! session. A delta that does not follow the current set has no effect.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::sync::Arc;

use gantry_model::assignment::AssignmentKey;
use gantry_model::assignment_digest::{AssignmentDigest, BucketMask};
use gantry_model::id_map::IdMap;
use gantry_model::object::Slot;
use gantry_model::phase::{Desired, Observed, Phase};
use gantry_model::{ApiError, DataId, ReplicaId, ServiceId, Timestamp};
use gantry_proto::Convert;
use gantry_proto::internal::{Assignments, HashedPeers, ReplicaGroup, Status};
use prost::Message;
use prost::bytes::Bytes;

use crate::application::OPEN;
use crate::clock::micros;
use crate::metrics::{Arrival, Metrics, add, subtract};
use crate::peers::Peers;

/// Maximum statuses per message, as in a real agent.
const STATUSES_PER_MESSAGE: usize = 1000;

/// The first fields of a `FrontendAssignment` or an `AssignedRevision`, which are all that a simulated agent needs.
#[derive(Message)]
struct Header {
    #[prost(fixed64, tag = "1")]
    service: u64,
    #[prost(string, tag = "2")]
    namespace: String,
    #[prost(string, tag = "3")]
    name: String,
}

/// The first field of a `FrontendDelta`.
#[derive(Message)]
struct DeltaHeader {
    #[prost(fixed64, tag = "1")]
    service: u64,
}

fn decode_header<T: Message + Default>(encoded: &Bytes) -> Result<T, ApiError> {
    T::decode(&encoded[..]).map_err(|error| invalid_set(&error.to_string()))
}

fn invalid_set(reason: &str) -> ApiError {
    ApiError::invalid("assignment set", reason)
}

#[derive(Debug, Clone, Copy)]
struct SimulatedReplica {
    desired: Desired,
    phase: Phase,
    sequence: u64,
}

/// The result of applying an assignment set.
#[derive(Debug, PartialEq, Eq)]
pub enum ApplyOutcome {
    /// The set was applied.
    Applied(u64),
    /// The delta is based on a different set than the node has.
    Resync,
}

/// The state of a simulated node.
pub struct Node {
    metrics: Arc<Metrics>,
    /// Container start delay.
    delay: u64,
    /// Namespace whose arrivals are recorded individually.
    watched: String,
    set: u64,
    /// Hashes of all assignments. Nothing else is stored for non-replica assignments.
    hashes: IdMap<AssignmentKey, u64>,
    peers: Peers,
    /// Number of new peers not yet added to the metrics.
    new_peers: usize,
    digest: AssignmentDigest,
    /// The service that every node routes to.
    open: Option<ServiceId>,
    replicas: IdMap<ReplicaId, SimulatedReplica>,
    outbox: BTreeMap<ReplicaId, Option<Phase>>,
    starting: VecDeque<(u64, ReplicaId)>,
}

impl Drop for Node {
    fn drop(&mut self) {
        for (_, replica) in self.replicas.drain() {
            uncount(&self.metrics, replica);
        }
    }
}

fn uncount(metrics: &Metrics, replica: SimulatedReplica) {
    if wanted(replica.desired) {
        subtract(&metrics.wanted, 1);
    }
    if replica.phase == Phase::Running {
        subtract(&metrics.running, 1);
    }
}

fn wanted(desired: Desired) -> bool {
    desired == Desired::Run
}

impl Node {
    /// Creates an empty node whose containers take `delay` microseconds to start.
    pub fn new(metrics: Arc<Metrics>, delay: u64, watched: String) -> Self {
        Self {
            metrics,
            delay,
            watched,
            set: 0,
            hashes: IdMap::default(),
            peers: Peers::default(),
            new_peers: 0,
            digest: AssignmentDigest::default(),
            open: None,
            replicas: IdMap::default(),
            outbox: BTreeMap::new(),
            starting: VecDeque::new(),
        }
    }

    /// Prepares for a new session. Returns the digest of the assignments that the leader need not resend.
    pub fn begin_session(&mut self) -> &AssignmentDigest {
        self.set = 0;
        &self.digest
    }

    /// Queues the status of every replica.
    pub fn resend_all(&mut self) {
        for (id, replica) in &self.replicas {
            let is_removed = replica.desired == Desired::Remove;
            self.outbox.insert(*id, (!is_removed).then_some(replica.phase));
        }
    }

    /// Sets or removes the hash of an assignment.
    fn set_hash(&mut self, key: AssignmentKey, hash: Option<u64>) {
        let previous = match (key, hash) {
            (AssignmentKey::Peer(_), _) => self.peers.replace(self.metrics.directory().register(key, hash), hash),
            (_, Some(hash)) => self.hashes.insert(key, hash),
            (_, None) => self.hashes.remove(&key),
        };
        self.update_digest(key, previous, hash);
    }

    fn update_digest(&mut self, key: AssignmentKey, previous: Option<u64>, hash: Option<u64>) {
        if let (AssignmentKey::Peer(_), None, Some(_)) = (key, previous, hash) {
            self.new_peers += 1;
        }
        if let Some(hash) = hash {
            self.digest.add(&key, hash);
        }
        if let Some(previous) = previous {
            self.digest.remove(&key, previous);
        }
    }

    fn put_service(&mut self, id: ServiceId, hash: u64) {
        if self.open == Some(id) {
            self.metrics.record_propagation(hash, micros());
        }
        self.set_hash(AssignmentKey::Frontend(id), Some(hash));
    }

    /// Starts a complete set, dropping all assignments outside the kept buckets. Returns the replicas that remain.
    fn clear(&mut self, kept: &BucketMask) -> HashSet<ReplicaId> {
        if !kept.is_full() && !self.hashes.is_empty() {
            let removed: Vec<AssignmentKey> = self
                .hashes
                .keys()
                .chain(self.metrics.directory().keys())
                .filter(|key| !kept.contains(key))
                .copied()
                .collect();
            removed.into_iter().for_each(|key| self.set_hash(key, None));
        }
        let replicas = self.replicas.keys().copied();
        replicas
            .filter(|id| kept.contains(&AssignmentKey::Replica(*id)))
            .collect()
    }

    /// Applies an assignment set.
    ///
    /// # Errors
    /// Returns an error if the set cannot be decoded.
    pub fn apply_set(&mut self, set: &Assignments) -> Result<ApplyOutcome, ApiError> {
        let is_complete = set.applies_to == 0;
        if !is_complete && set.applies_to != self.set {
            add(&self.metrics.resyncs, 1);
            return Ok(ApplyOutcome::Resync);
        }
        let counter = if is_complete {
            &self.metrics.complete
        } else {
            &self.metrics.deltas
        };
        add(counter, 1);
        let items = set.peers.len() + set.services.len() + set.replicas.len() + set.changes.len();
        add(&self.metrics.items, items);
        add(&self.metrics.item_bytes, set.encoded_len());
        let mut named = HashSet::new();
        if is_complete {
            let kept =
                BucketMask::from_words(&set.matching_buckets).ok_or_else(|| invalid_set("invalid bucket mask"))?;
            named = self.clear(&kept);
        }
        self.apply_shared(set)?;
        for group in &set.replicas {
            self.apply_replicas(group)?;
            if is_complete {
                named.extend(group.replicas.iter().map(|replica| ReplicaId(replica.id)));
            }
        }
        for key in &set.removed {
            let key = AssignmentKey::from_proto(*key)?;
            self.set_hash(key, None);
            if let AssignmentKey::Replica(id) = key {
                self.forget(id);
            }
        }
        if is_complete {
            let removed: Vec<ReplicaId> = self.replicas.keys().filter(|id| !named.contains(id)).copied().collect();
            removed.into_iter().for_each(|id| self.forget(id));
        }
        add(&self.metrics.peers, std::mem::take(&mut self.new_peers));
        self.set = set.results_in;
        Ok(ApplyOutcome::Applied(self.set))
    }

    /// Records the hashes of all assignments but the replicas.
    fn apply_shared(&mut self, set: &Assignments) -> Result<(), ApiError> {
        if let Some(node) = &set.node {
            self.set_hash(AssignmentKey::Node, Some(node.hash));
        }
        for page in &set.peers {
            self.apply_peers(page)?;
        }
        for hashed in &set.services {
            let header: Header = decode_header(&hashed.service)?;
            if header.namespace == OPEN {
                self.open = Some(ServiceId(header.service));
            }
            self.put_service(ServiceId(header.service), hashed.hash);
        }
        for change in &set.changes {
            let header: DeltaHeader = decode_header(&change.delta)?;
            self.put_service(ServiceId(header.service), change.hash);
        }
        for hashed in &set.data {
            let record = hashed
                .record
                .as_ref()
                .ok_or_else(|| invalid_set("missing data record"))?;
            self.set_hash(AssignmentKey::Data(DataId(record.id)), Some(hashed.hash));
        }
        Ok(())
    }

    /// Decodes the peers only if no other agent in the process has.
    fn apply_peers(&mut self, page: &HashedPeers) -> Result<(), ApiError> {
        let directory = self.metrics.directory();
        let known: Option<Vec<_>> = page.hashes.iter().map(|hash| directory.find(*hash)).collect();
        drop(directory);
        if let Some(known) = known {
            for ((index, key), hash) in known.into_iter().zip(&page.hashes) {
                let previous = self.peers.replace(index, Some(*hash));
                self.update_digest(key, previous, Some(*hash));
            }
        } else {
            for (peer, hash) in page.decode_peers()?.iter().zip(&page.hashes) {
                self.set_hash(AssignmentKey::Peer(peer.id), Some(*hash));
            }
        }
        Ok(())
    }

    fn apply_replicas(&mut self, group: &ReplicaGroup) -> Result<(), ApiError> {
        let Header { namespace, name, .. } = decode_header(&group.revision)?;
        let is_watched = [self.watched.as_str(), OPEN].contains(&namespace.as_str());
        for replica in &group.replicas {
            let id = ReplicaId(replica.id);
            self.set_hash(AssignmentKey::Replica(id), Some(replica.hash));
            if self.put(id, Desired::from_proto(replica.desired)?) && is_watched {
                let replica = format!("{name}.{}", Slot::from_proto(replica.slot)?);
                self.metrics.arrived(Arrival { replica, at: micros() });
            }
        }
        Ok(())
    }

    /// Adds or updates a replica. Returns whether it is new.
    fn put(&mut self, id: ReplicaId, desired: Desired) -> bool {
        let Some(replica) = self.replicas.get_mut(&id) else {
            let replica = SimulatedReplica {
                desired,
                phase: Phase::Preparing,
                sequence: 0,
            };
            self.replicas.insert(id, replica);
            if wanted(desired) {
                add(&self.metrics.wanted, 1);
                add(&self.metrics.assigned, 1);
            }
            self.reconcile(id, desired);
            return true;
        };
        if replica.desired != desired {
            if wanted(replica.desired) && !wanted(desired) {
                subtract(&self.metrics.wanted, 1);
            }
            replica.desired = desired;
            self.reconcile(id, desired);
        }
        false
    }

    /// Moves a replica toward its desired state, immediately unless it has a start delay.
    fn reconcile(&mut self, id: ReplicaId, desired: Desired) {
        match desired {
            Desired::Run | Desired::Drain if self.delay == 0 => self.advance(id, Phase::Running),
            Desired::Run | Desired::Drain => {
                self.outbox.insert(id, Some(Phase::Preparing));
                self.starting.push_back((micros() + self.delay, id));
            }
            Desired::Stop => self.advance(id, Phase::Stopped),
            Desired::Remove => {
                self.advance(id, Phase::Stopped);
                self.outbox.insert(id, None);
            }
        }
    }

    /// Advances a replica to a phase. Phases never go backward.
    fn advance(&mut self, id: ReplicaId, phase: Phase) {
        let Some(replica) = self.replicas.get_mut(&id).filter(|replica| replica.phase < phase) else {
            return;
        };
        match (replica.phase == Phase::Running, phase == Phase::Running) {
            (false, true) => add(&self.metrics.running, 1),
            (true, false) => subtract(&self.metrics.running, 1),
            (true, true) | (false, false) => {}
        }
        replica.phase = phase;
        replica.sequence += 1;
        self.outbox.insert(id, Some(phase));
    }

    fn forget(&mut self, id: ReplicaId) {
        self.outbox.remove(&id);
        if let Some(replica) = self.replicas.remove(&id) {
            uncount(&self.metrics, replica);
        }
    }

    /// Returns when the next container finishes starting.
    pub fn next_start(&self) -> Option<u64> {
        self.starting.front().map(|(at, _)| *at)
    }

    /// Marks containers whose start delay has elapsed as running.
    pub fn started(&mut self, now: u64) {
        while self.starting.front().is_some_and(|(at, _)| *at <= now) {
            if let Some((_, id)) = self.starting.pop_front() {
                self.advance(id, Phase::Running);
            }
        }
    }

    /// Whether any statuses are pending.
    pub fn has_pending_statuses(&self) -> bool {
        !self.outbox.is_empty()
    }

    /// Takes one message's worth of pending statuses.
    pub fn report(&mut self, now: Timestamp) -> Vec<Status> {
        let mut items = Vec::new();
        while items.len() < STATUSES_PER_MESSAGE {
            let Some((id, pending)) = self.outbox.pop_first() else {
                break;
            };
            let observed = pending.and_then(|phase| self.observed(id, phase, now));
            items.push(Status::new(id, observed.as_ref()));
        }
        items
    }

    fn observed(&self, id: ReplicaId, phase: Phase, now: Timestamp) -> Option<Observed> {
        let replica = self.replicas.get(&id)?;
        let is_running = phase == Phase::Running;
        Some(Observed {
            phase,
            sequence: replica.sequence,
            ready: is_running,
            pid: is_running.then_some(std::num::NonZeroU32::MIN),
            started_at: is_running.then_some(now).into(),
            ready_since: is_running.then_some(now).into(),
            at: now,
            ..Observed::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use gantry_model::assignment::Assignment;
    use std::sync::atomic::Ordering;

    fn node(delay: u64) -> (Node, Arc<Metrics>) {
        let metrics = Arc::new(Metrics::default());
        (Node::new(metrics.clone(), delay, "one".into()), metrics)
    }

    fn replica(id: u64, namespace: &str, desired: &str) -> Assignment {
        let spec = gantry_model::spec::ServiceSpec::default();
        let item = serde_json::json!({
            "item": "replica", "id": ReplicaId(id), "service": ReplicaId(9), "namespace": namespace, "service_name": "s",
            "slot": { "index": id }, "revision": 1, "address": "10.0.0.1", "desired": desired, "spec": spec,
        });
        serde_json::from_value(item).expect("an item")
    }

    fn set(applies_to: u64, put: Vec<Assignment>, remove: &[u64]) -> Assignments {
        let removed: Vec<_> = remove.iter().map(|id| AssignmentKey::Replica(ReplicaId(*id))).collect();
        let mut set = Assignments {
            applies_to,
            results_in: applies_to + 1,
            removed: Convert::to_proto(&removed),
            ..Assignments::default()
        };
        put.iter().for_each(|assignment| set.put(assignment, 0));
        set
    }

    fn phases(node: &mut Node) -> Vec<(String, Option<Phase>)> {
        let pending = node.report(Timestamp(1)).into_iter().map(|status| {
            let observed = status.decode_observed().expect("a report");
            (
                ReplicaId(status.replica).to_string(),
                observed.map(|observed| observed.phase),
            )
        });
        pending.collect()
    }

    #[test]
    fn replica_follows_its_desired_state() {
        let (mut node, metrics) = node(0);
        let id = ReplicaId(1).to_string();
        assert_eq!(
            node.apply_set(&set(0, vec![replica(1, "one", "run")], &[])),
            Ok(ApplyOutcome::Applied(1))
        );
        assert_eq!(phases(&mut node), [(id.clone(), Some(Phase::Running))]);
        assert_eq!(metrics.running.load(Ordering::Relaxed), 1);
        assert_eq!(metrics.take_arrivals().len(), 1, "its namespace is watched");
        assert_eq!(
            node.apply_set(&set(1, vec![replica(1, "one", "drain")], &[])),
            Ok(ApplyOutcome::Applied(2))
        );
        assert!(!node.has_pending_statuses(), "the replica keeps running");
        assert_eq!(
            node.apply_set(&set(2, vec![replica(1, "one", "stop")], &[])),
            Ok(ApplyOutcome::Applied(3))
        );
        assert_eq!(phases(&mut node), [(id.clone(), Some(Phase::Stopped))]);
        assert_eq!(
            node.apply_set(&set(3, vec![replica(1, "one", "remove")], &[])),
            Ok(ApplyOutcome::Applied(4))
        );
        assert_eq!(phases(&mut node), [(id, None)]);
        assert_eq!(node.apply_set(&set(4, vec![], &[1])), Ok(ApplyOutcome::Applied(5)));
        let counts = [&metrics.wanted, &metrics.running, &metrics.assigned].map(|count| count.load(Ordering::Relaxed));
        assert_eq!(counts, [0, 0, 1]);
    }

    #[test]
    fn mismatched_delta_is_ignored() {
        let (mut node, metrics) = node(0);
        assert_eq!(node.apply_set(&set(0, vec![], &[])), Ok(ApplyOutcome::Applied(1)));
        assert_eq!(
            node.apply_set(&set(7, vec![replica(1, "a", "run")], &[])),
            Ok(ApplyOutcome::Resync)
        );
        assert!(!node.has_pending_statuses());
        assert_eq!(metrics.resyncs.load(Ordering::Relaxed), 1);
    }

    #[test]
    fn start_is_delayed_and_a_new_session_reports_all_replicas() {
        let (mut node, metrics) = node(1_000_000);
        let complete = set(0, vec![replica(1, "a", "run"), replica(2, "a", "run")], &[]);
        assert_eq!(node.apply_set(&complete), Ok(ApplyOutcome::Applied(1)));
        assert!(
            phases(&mut node)
                .iter()
                .all(|(_, phase)| *phase == Some(Phase::Preparing))
        );
        let due = node.next_start().expect("two containers start");
        node.started(due - 1);
        assert!(!node.has_pending_statuses());
        node.started(due + 1_000_000);
        assert_eq!(phases(&mut node).len(), 2);
        node.begin_session();
        node.resend_all();
        assert_eq!(
            node.apply_set(&set(0, vec![replica(2, "a", "run")], &[])),
            Ok(ApplyOutcome::Applied(1))
        );
        assert_eq!(phases(&mut node), [(ReplicaId(2).to_string(), Some(Phase::Running))]);
        assert_eq!(
            metrics.wanted.load(Ordering::Relaxed),
            1,
            "the other replica is not in the complete set"
        );
        drop(node);
        assert_eq!(metrics.running.load(Ordering::Relaxed), 0);
    }
}
