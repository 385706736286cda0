//! One agent's session with the leader: its assignment set and the handling of its messages.
//!
//! A session ends permanently when the node opens a newer one. Tasks may still hold messages of older sessions; their
//! acknowledgements are ignored, since sets are numbered per session.

use std::ops::{Deref, DerefMut};

use gantry_model::assignment_digest::AssignmentDigest;
use gantry_model::panic::contain;
use gantry_model::{ApiError, DurationMs, NodeId, SessionId};
use gantry_state::State;

use crate::Leases;
use crate::dispatch::{Acknowledgements, AssignmentDelta, NodeSet, SharedAssignments, Subscriptions};

/// The leader's side of an agent session.
#[derive(Debug)]
pub struct Session {
    node: NodeId,
    id: SessionId,
    set: Option<NodeSet>,
    digest: DigestState,
}

/// The digest of the assignments that the node has from a previous leader.
#[derive(Debug)]
enum DigestState {
    /// The node is about to send it.
    Awaited,
    /// Retained until this session's first set is computed.
    Known(AssignmentDigest),
    /// There is no digest.
    Unknown,
}

/// The result of updating a session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SessionUpdate {
    /// A delta to send to the agent.
    Delta(AssignmentDelta),
    /// No change affects the node, so its applied set also reflects the newer state.
    UpToDate,
    /// The set could not be computed. The node keeps its assignments, and the next update is a full set.
    Quarantined,
}

impl Session {
    /// Opens a session for a just-registered node, superseding any older one.
    #[must_use]
    pub fn open(
        node: NodeId,
        id: SessionId,
        deadline: DurationMs,
        leases: &mut Leases,
        acks: &mut Acknowledgements,
    ) -> Self {
        leases.begin_session(node, id);
        acks.begin(node, id);
        leases.extend(node, deadline);
        Self {
            node,
            id,
            set: None,
            digest: DigestState::Unknown,
        }
    }

    /// Marks the session as waiting for the node's digest. No set may be computed before it arrives.
    #[must_use]
    pub fn awaiting(self) -> Self {
        Self {
            digest: DigestState::Awaited,
            ..self
        }
    }

    /// Whether the node's digest is still outstanding.
    #[must_use]
    pub const fn is_awaiting(&self) -> bool {
        matches!(self.digest, DigestState::Awaited)
    }

    /// Records the node's digest, if it has one. A repeated or late digest is ignored, since it describes the start of
    /// the session.
    pub fn set_digest(&mut self, digest: Option<AssignmentDigest>) {
        if self.is_awaiting() {
            self.digest = digest.map_or(DigestState::Unknown, DigestState::Known);
        }
    }

    /// Closes the session.
    pub fn close(&self, leases: &mut Leases, acks: &mut Acknowledgements) {
        if leases.end_session(self.node, self.id) {
            acks.end(self.node, self.id);
        }
    }

    /// Checks that the node has not opened a newer session.
    ///
    /// # Errors
    /// Fails if it has.
    pub fn check_current(&self, leases: &Leases) -> Result<(), ApiError> {
        if leases.is_current(self.node, self.id) {
            return Ok(());
        }
        Err(ApiError::conflict("session", "superseded by a newer session"))
    }

    /// Computes a full set, at the start and whenever the agent or the change feed has lost track.
    pub fn full_set(&mut self, state: &State, acks: &mut Acknowledgements) -> AssignmentDelta {
        let delta = self.build_full_set(state, &mut SharedAssignments::of(state));
        acks.reflects(self.node, self.id, delta.results_in, state.revision());
        delta
    }

    fn build_full_set(&mut self, state: &State, shared: &mut SharedAssignments) -> AssignmentDelta {
        let number = self.last_set_number() + 1;
        debug_assert!(
            !self.is_awaiting(),
            "a set was computed before the node sent its digest"
        );
        let held = match std::mem::replace(&mut self.digest, DigestState::Unknown) {
            DigestState::Known(digest) => Some(digest),
            DigestState::Awaited | DigestState::Unknown => None,
        };
        let (set, delta) = NodeSet::full(state, shared, (self.node, held.as_ref()), number);
        self.set = Some(set);
        delta
    }

    /// Like [`Session::full_set`], for a session that continues with [`Session::refresh`].
    ///
    /// Both release `leases` before computing the set and acquire `acks` afterwards, so the controller is not blocked
    /// on either. A newer session that opens in between acquires the subscriptions later and starts with a full set.
    ///
    /// # Errors
    /// Fails if the node has opened a newer session, which then owns the node's pending changes.
    pub fn begin<A: DerefMut<Target = Acknowledgements>>(
        &mut self,
        leases: impl Deref<Target = Leases>,
        subscriptions: &mut Subscriptions,
        acks: impl FnOnce() -> A,
    ) -> Result<SessionUpdate, ApiError> {
        self.check_current(&leases)?;
        drop(leases);
        Ok(self.update(subscriptions, acks, |session, subscriptions| {
            Some(session.subscribe(subscriptions))
        }))
    }

    /// Computes an update with `compute`. After a panic nothing is sent, because an agent removes the replicas that are
    /// missing from a partial set.
    fn update<A: DerefMut<Target = Acknowledgements>>(
        &mut self,
        subscriptions: &mut Subscriptions,
        acks: impl FnOnce() -> A,
        compute: fn(&mut Self, &mut Subscriptions) -> Option<AssignmentDelta>,
    ) -> SessionUpdate {
        match contain(|| compute(self, subscriptions)) {
            Ok(delta) => {
                acks().follows(self.node, self.id, self.last_set_number());
                delta.map_or(SessionUpdate::UpToDate, SessionUpdate::Delta)
            }
            Err(reason) => {
                subscriptions.quarantine(self.node, &reason.to_string());
                SessionUpdate::Quarantined
            }
        }
    }

    /// Returns the number of the last set sent, or 0 before the first.
    fn last_set_number(&self) -> u64 {
        self.set.as_ref().map_or(0, NodeSet::number)
    }

    fn subscribe(&mut self, subscriptions: &mut Subscriptions) -> AssignmentDelta {
        subscriptions.open(self.node);
        let (state, shared) = subscriptions.parts();
        self.build_full_set(state, shared)
    }

    /// Returns the node's pending changes as one delta.
    ///
    /// # Errors
    /// Fails if the node has opened a newer session. Nothing is taken in that case: the newer session would otherwise
    /// see nothing pending, and its acknowledgement would cover changes that the node never received.
    pub fn refresh<A: DerefMut<Target = Acknowledgements>>(
        &mut self,
        leases: impl Deref<Target = Leases>,
        subscriptions: &mut Subscriptions,
        acks: impl FnOnce() -> A,
    ) -> Result<SessionUpdate, ApiError> {
        self.check_current(&leases)?;
        drop(leases);
        Ok(self.update(subscriptions, acks, Self::take_pending))
    }

    fn take_pending(&mut self, subscriptions: &mut Subscriptions) -> Option<AssignmentDelta> {
        let pending = subscriptions.take(self.node);
        match self.set.as_mut().filter(|_| !pending.everything) {
            Some(set) => {
                let (state, shared) = subscriptions.parts();
                set.refresh(state, shared, pending)
            }
            None => Some(self.subscribe(subscriptions)),
        }
    }

    /// Renews the lease on a heartbeat.
    ///
    /// A connection may outlast its lease during a network outage. The agent must then register again, since only
    /// registration makes a node ready.
    ///
    /// # Errors
    /// Fails if the lease has already expired or the node was removed. The session then ends.
    pub fn renew_lease(&self, state: &State, deadline: DurationMs, leases: &mut Leases) -> Result<(), ApiError> {
        leases.renew(state, self.node, deadline)
    }

    /// Records that the agent has applied `set`. Returns whether that is newer than its last acknowledgement.
    pub fn applied(&self, set: u64, acks: &mut Acknowledgements) -> bool {
        acks.applied(self.node, self.id, set)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use gantry_model::assignment::Assignment;
    use gantry_model::object::Node;
    use gantry_model::{ObjectRef, Timestamp};
    use gantry_state::{Change, Op, Transaction};

    /// Sets the address of node 2.
    fn step(state: &mut State, address: &str) -> Vec<Change> {
        let node = serde_json::json!({
            "id": NodeId(2), "name": "beta", "address": address, "subnet": "10.128.1.0/24", "status": "ready", "status_since": 1,
            "joined_at": 1, "facts": gantry_model::object::NodeFacts::default(),
        });
        let node: Node = serde_json::from_value(node).expect("a node");
        let write = Transaction::new(Timestamp(1), vec![Op::put(node)]);
        state.apply(state.revision() + 1, 1, &write).1
    }

    fn peer(delta: &AssignmentDelta) -> Option<String> {
        delta.put.iter().find_map(|hashed| match hashed.assignment.as_ref() {
            Assignment::Peer(peer) => Some(peer.address.to_string()),
            _ => None,
        })
    }

    fn sent(update: Result<SessionUpdate, ApiError>) -> AssignmentDelta {
        match update {
            Ok(SessionUpdate::Delta(delta)) => delta,
            other => panic!("expected a delta: {other:?}"),
        }
    }

    #[test]
    fn panic_quarantines_the_node_until_a_full_set_succeeds() {
        let mut leases = Leases::default();
        let mut acks = Acknowledgements::default();
        let mut session = Session::open(NodeId(1), SessionId(1), DurationMs(10), &mut leases, &mut acks);
        let mut state = State::default();
        step(&mut state, "192.0.2.1:1");
        let mut subscriptions = Subscriptions::of(state.clone());
        let first = sent(session.begin(&leases, &mut subscriptions, || &mut acks));
        assert!(session.applied(first.results_in, &mut acks));
        let changes = step(&mut state, "192.0.2.2:1");
        let affected = subscriptions.changed(state.clone(), &changes);
        acks.routed(state.revision(), &affected);

        let update = session.update(
            &mut subscriptions,
            || &mut acks,
            |session, subscriptions| {
                session.take_pending(subscriptions);
                panic!("injected")
            },
        );
        assert_eq!(update, SessionUpdate::Quarantined);
        assert!(acks.revision(NodeId(1)) < state.revision(), "the change was not sent");
        let failures = subscriptions.take_failures();
        let [Op::Record(event)] = &failures[..] else {
            panic!("expected one event: {failures:?}");
        };
        assert_eq!(event.object, ObjectRef::node(NodeId(1).to_string()));
        assert!(event.message.contains("injected"), "{}", event.message);

        let retried = sent(session.refresh(&leases, &mut subscriptions, || &mut acks));
        assert_eq!((retried.applies_to, peer(&retried).as_deref()), (0, Some("192.0.2.2")));
        assert!(session.applied(retried.results_in, &mut acks));
        assert_eq!(acks.revision(NodeId(1)), state.revision());
    }

    /// The changes in between are unknown, so a delta of the pending keys would omit them and yet mark the node as up
    /// to date.
    #[test]
    fn change_feed_gap_causes_a_full_set() {
        let mut leases = Leases::default();
        let mut acks = Acknowledgements::default();
        let mut session = Session::open(NodeId(1), SessionId(1), DurationMs(10), &mut leases, &mut acks);
        let mut state = State::default();
        step(&mut state, "192.0.2.1:1");
        let mut subscriptions = Subscriptions::of(state.clone());
        let first = sent(session.begin(&leases, &mut subscriptions, || &mut acks));
        assert_eq!(peer(&first).as_deref(), Some("192.0.2.1"));
        step(&mut state, "192.0.2.2:1");
        subscriptions.resync(state.clone());
        acks.routed(state.revision(), &[NodeId(1)].into());
        let Ok(SessionUpdate::Delta(complete)) = session.refresh(&leases, &mut subscriptions, || &mut acks) else {
            panic!("the node must receive an update");
        };
        assert_eq!(
            (complete.applies_to, peer(&complete).as_deref()),
            (0, Some("192.0.2.2"))
        );
        assert!(session.applied(first.results_in, &mut acks));
        assert!(
            acks.revision(NodeId(1)) < state.revision(),
            "only the first set is applied"
        );
        assert!(session.applied(complete.results_in, &mut acks));
        assert_eq!(acks.revision(NodeId(1)), state.revision());
        let changes = step(&mut state, "192.0.2.3:1");
        let affected = subscriptions.changed(state.clone(), &changes);
        acks.routed(state.revision(), &affected);
        let Ok(SessionUpdate::Delta(delta)) = session.refresh(&leases, &mut subscriptions, || &mut acks) else {
            panic!("a later change must be sent");
        };
        assert_eq!(
            (delta.applies_to, peer(&delta).as_deref()),
            (complete.results_in, Some("192.0.2.3"))
        );
    }

    #[test]
    fn older_session_does_not_take_pending_changes() {
        let mut leases = Leases::default();
        let mut acks = Acknowledgements::default();
        let mut state = State::default();
        step(&mut state, "192.0.2.1:1");
        let mut subscriptions = Subscriptions::of(state.clone());
        let mut open = |id| Session::open(NodeId(1), SessionId(id), DurationMs(10), &mut leases, &mut acks);
        let mut older = open(1);
        let mut newer = open(2);
        assert!(older.begin(&leases, &mut subscriptions, || &mut acks).is_err());
        let first = sent(newer.begin(&leases, &mut subscriptions, || &mut acks));
        assert!(newer.applied(first.results_in, &mut acks));
        let changes = step(&mut state, "192.0.2.2:1");
        let affected = subscriptions.changed(state.clone(), &changes);
        acks.routed(state.revision(), &affected);
        assert!(older.refresh(&leases, &mut subscriptions, || &mut acks).is_err());
        let update = newer.refresh(&leases, &mut subscriptions, || &mut acks);
        assert!(
            matches!(&update, Ok(SessionUpdate::Delta(delta)) if peer(delta).as_deref() == Some("192.0.2.2")),
            "{update:?}"
        );
        assert!(acks.revision(NodeId(1)) < state.revision(), "sent but not applied");
    }
}
