//! Tracks the state revision that each node's data path has applied.
//!
//! A draining replica may stop once every node with a live lease has acknowledged an assignment set in which the
//! replica is no longer an endpoint. This is volatile leader state: after a failover, sessions reopen with full sets
//! and acknowledge them again.

use std::collections::{BTreeSet, VecDeque};

use gantry_model::id_map::IdMap;
use gantry_model::{NodeId, SessionId};

/// The acknowledgements of all sessions.
///
/// **Invariant:** only a node's newest session counts. Sets are numbered per session, so a late message from an older
/// session would be mistaken for another set.
#[derive(Debug, Default)]
pub struct Acknowledgements {
    nodes: IdMap<NodeId, NodeProgress>,
    /// The revision up to which changes have been fanned out to sessions.
    routed: u64,
}

#[derive(Debug)]
struct NodeProgress {
    session: SessionId,
    /// The sets sent, each with the revision it reflects, oldest first. The first may already be acknowledged. The last
    /// one's revision advances as long as later changes do not affect the node.
    sent: VecDeque<(u64, u64)>,
    /// The newest set that the node has applied.
    applied: Option<u64>,
    /// Whether the newest set reflects all fanned-out changes, with nothing pending for the node.
    follows: bool,
}

impl Acknowledgements {
    /// Starts a session with nothing acknowledged.
    pub fn begin(&mut self, node: NodeId, session: SessionId) {
        let progress = NodeProgress {
            session,
            sent: VecDeque::new(),
            applied: None,
            follows: false,
        };
        self.nodes.insert(node, progress);
    }

    /// Ends a session.
    pub fn end(&mut self, node: NodeId, session: SessionId) {
        if self.of(node, session).is_some() {
            self.nodes.remove(&node);
        }
    }

    fn of(&mut self, node: NodeId, session: SessionId) -> Option<&mut NodeProgress> {
        self.nodes.get_mut(&node).filter(|progress| progress.session == session)
    }

    /// Records that the changes up to `revision` were fanned out and affect the nodes in `affected`. All other
    /// up-to-date nodes advance to `revision`.
    pub fn routed(&mut self, revision: u64, affected: &BTreeSet<NodeId>) {
        let before = self.routed;
        for node in affected {
            if let Some(progress) = self.nodes.get_mut(node) {
                progress.stop_following(before);
            }
        }
        self.routed = revision;
    }

    /// Records that `set`, the latest sent to the node, is up to date until a change affects the node.
    pub fn follows(&mut self, node: NodeId, session: SessionId, set: u64) {
        let routed = self.routed;
        if let Some(progress) = self.of(node, session) {
            // Only new peers were pending, so the applied set remains as current as it was.
            progress.stop_following(routed);
        }
        self.reflects(node, session, set, routed);
        if let Some(progress) = self.of(node, session) {
            progress.follows = true;
        }
    }

    /// Records that `set`, the latest sent to the node, reflects the state at `revision`.
    pub fn reflects(&mut self, node: NodeId, session: SessionId, set: u64, revision: u64) {
        let Some(progress) = self.of(node, session) else {
            return;
        };
        match progress.sent.back_mut() {
            Some((last, reflected)) if *last == set => *reflected = revision,
            _ => progress.sent.push_back((set, revision)),
        }
    }

    /// Records that the node has applied `set`. Returns whether that is newer than its last acknowledgement.
    pub fn applied(&mut self, node: NodeId, session: SessionId, set: u64) -> bool {
        let Some(progress) = self.of(node, session) else {
            return false;
        };
        if progress.applied >= Some(set) {
            return false;
        }
        progress.applied = Some(set);
        while progress.sent.front().is_some_and(|(front, _)| *front < set) {
            progress.sent.pop_front();
        }
        true
    }

    /// Returns the revision that the node's data path has applied, or 0 without a session or acknowledgement.
    #[must_use]
    pub fn revision(&self, node: NodeId) -> u64 {
        let Some(progress) = self.nodes.get(&node) else {
            return 0;
        };
        match (progress.applied, progress.sent.front()) {
            (Some(applied), Some((front, _))) if *front == applied && progress.sent.len() == 1 && progress.follows => {
                self.routed
            }
            (Some(applied), Some((front, revision))) if *front == applied => *revision,
            _ => 0,
        }
    }
}

impl NodeProgress {
    fn stop_following(&mut self, routed: u64) {
        if std::mem::take(&mut self.follows)
            && let Some((_, revision)) = self.sent.back_mut()
        {
            *revision = routed;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(1);
    const SESSION: SessionId = SessionId(7);

    #[test]
    fn acknowledged_set_advances_with_unrelated_changes() {
        let mut acks = Acknowledgements::default();
        assert_eq!(acks.revision(NODE), 0);
        acks.begin(NODE, SESSION);
        acks.reflects(NODE, SESSION, 1, 10);
        assert_eq!(acks.revision(NODE), 0, "sent but not applied");
        assert!(acks.applied(NODE, SESSION, 1));
        assert_eq!(acks.revision(NODE), 10);
        acks.reflects(NODE, SESSION, 1, 15);
        assert_eq!(acks.revision(NODE), 15);
        acks.reflects(NODE, SESSION, 2, 16);
        acks.reflects(NODE, SESSION, 2, 20);
        assert_eq!(acks.revision(NODE), 15, "set 2 is not applied yet");
        assert!(!acks.applied(NODE, SESSION, 1));
        assert!(acks.applied(NODE, SESSION, 2));
        assert_eq!(acks.revision(NODE), 20);
        acks.end(NODE, SESSION);
        assert_eq!(acks.revision(NODE), 0);
    }

    #[test]
    fn unaffected_node_advances_with_fanout() {
        let mut acks = Acknowledgements::default();
        let affected = BTreeSet::from([NODE]);
        let none = BTreeSet::new();
        acks.routed(10, &none);
        acks.begin(NODE, SESSION);
        acks.follows(NODE, SESSION, 1);
        acks.routed(11, &none);
        assert_eq!(acks.revision(NODE), 0, "sent but not applied");
        acks.applied(NODE, SESSION, 1);
        assert_eq!(acks.revision(NODE), 11);
        acks.routed(12, &none);
        assert_eq!(acks.revision(NODE), 12);
        acks.routed(15, &affected);
        acks.routed(16, &none);
        assert_eq!(acks.revision(NODE), 12, "changes are pending");
        acks.follows(NODE, SESSION, 2);
        acks.routed(17, &none);
        assert_eq!(acks.revision(NODE), 12, "set 2 is not applied");
        acks.applied(NODE, SESSION, 2);
        assert_eq!(acks.revision(NODE), 17);
        acks.routed(18, &affected);
        acks.routed(19, &affected);
        acks.follows(NODE, SESSION, 2);
        assert_eq!(acks.revision(NODE), 19, "the pending changes had no effect");
    }

    #[test]
    fn peer_only_update_keeps_acknowledged_revision() {
        let mut acks = Acknowledgements::default();
        let none = BTreeSet::new();
        acks.begin(NODE, SESSION);
        acks.follows(NODE, SESSION, 1);
        acks.applied(NODE, SESSION, 1);
        acks.routed(20, &none);
        acks.follows(NODE, SESSION, 2);
        assert_eq!(acks.revision(NODE), 20, "set 1 has the same replicas");
        acks.routed(21, &none);
        assert_eq!(acks.revision(NODE), 20, "set 2 is not applied");
        acks.applied(NODE, SESSION, 2);
        assert_eq!(acks.revision(NODE), 21);
    }

    #[test]
    fn late_messages_of_older_session_are_ignored() {
        let mut acks = Acknowledgements::default();
        acks.begin(NODE, SESSION);
        acks.reflects(NODE, SESSION, 3, 10);
        let newer = SessionId(8);
        acks.begin(NODE, newer);
        acks.reflects(NODE, newer, 1, 20);
        assert!(!acks.applied(NODE, SESSION, 3));
        acks.reflects(NODE, SESSION, 4, 30);
        assert_eq!(acks.revision(NODE), 0, "the newer session has acknowledged nothing");
        acks.reflects(NODE, newer, 3, 40);
        assert_eq!(acks.revision(NODE), 0, "set 3 of this session is not applied");
        acks.end(NODE, SESSION);
        assert!(acks.applied(NODE, newer, 3));
        assert_eq!(acks.revision(NODE), 40);
    }
}
