//! Reads the stored volume moves, and what their nodes report about them.
//!
//! Out of scope: which volumes move together (`reconcile`), and the steps of a move (`leader`).

use gantry_model::object::VolumeRecord;
use gantry_model::spec::LocalKind;
use gantry_model::volume_move::{CopyState, MoveAssignment, MovePhase, MoveReport, Transfer, VolumeMove};
use gantry_model::{ByteSize, MoveId, NodeId};

use crate::{Key, Object, State, Table};

impl State {
    /// All moves, including those that ended recently, in order of id.
    pub fn volume_moves(&self) -> impl Iterator<Item = &VolumeMove> {
        let stored = self.objects.range(Table::VolumeMove.keys());
        stored.filter_map(|(_, stored)| match stored.object.as_ref() {
            Object::VolumeMove(record) => Some(record.as_ref()),
            _ => None,
        })
    }

    /// The move with this id.
    #[must_use]
    pub fn volume_move(&self, id: MoveId) -> Option<&VolumeMove> {
        match self.get(&Key::VolumeMove(id))?.object.as_ref() {
            Object::VolumeMove(record) => Some(record),
            _ => None,
        }
    }

    /// The move of the record with this key that has no outcome yet, or else its latest one.
    #[must_use]
    pub fn move_of(&self, key: &str) -> Option<&VolumeMove> {
        let moves = self.volume_moves().filter(|one| one.keys.contains(key));
        moves.max_by_key(|one| (!one.phase.has_outcome(), one.started_at))
    }

    /// What a node reports about a move.
    #[must_use]
    pub fn move_report(&self, node: NodeId, id: MoveId) -> Option<&MoveReport> {
        self.node(node)?.move_report(id)
    }

    /// The moves that a node is told about.
    #[must_use]
    pub fn move_assignments(&self, node: NodeId) -> Vec<MoveAssignment> {
        let own = self.volume_moves().filter(|one| one.transfer.role_of(node).is_some());
        let needed = own.filter(|one| !one.phase.has_ended() || self.move_report(node, one.id()).is_some());
        let assignment = |one: &VolumeMove| MoveAssignment {
            transfer: one.transfer.clone(),
            phase: one.phase,
            rate_limit: one.rate_limit,
        };
        needed.map(assignment).collect()
    }

    /// Whether a node reports a volume of the transfer. Anonymous volumes appear only among the sizes.
    #[must_use]
    pub fn has_data_of(&self, node: NodeId, transfer: &Transfer) -> bool {
        self.node(node).is_some_and(|node| {
            let mut names = node.facts.volumes.keys().chain(node.facts.volume_sizes.keys());
            names.any(|name| transfer.includes(name))
        })
    }

    /// Whether the users of the move's volumes must not run.
    #[must_use]
    pub fn holds_users(&self, record: &VolumeMove) -> bool {
        match record.phase {
            MovePhase::Stopping | MovePhase::Finalizing | MovePhase::Activating => true,
            MovePhase::Recovering => {
                let source = record.transfer.source;
                let report = self.move_report(source, record.id());
                report.is_some_and(|report| report.state == CopyState::Sealed)
                    || !self.has_data_of(source, &record.transfer)
            }
            MovePhase::Copying | MovePhase::Retiring | MovePhase::Done | MovePhase::Aborted => false,
        }
    }

    /// The bytes that the target has, and the size of the volumes.
    #[must_use]
    pub fn move_progress(&self, record: &VolumeMove) -> (ByteSize, ByteSize) {
        let report = self.move_report(record.transfer.target, record.id());
        match report.filter(|report| report.total > ByteSize::ZERO) {
            Some(report) => (report.copied.min(report.total), report.total),
            None if record.phase == MovePhase::Done => (record.size, record.size),
            None => (ByteSize::ZERO, record.size),
        }
    }

    /// The approximate size of the data; `None` until its node has reported it.
    #[must_use]
    pub fn volume_size(&self, record: &VolumeRecord) -> Option<ByteSize> {
        let sizes = &self.node(record.node)?.facts.volume_sizes;
        match record.kind {
            LocalKind::Named | LocalKind::Memory => sizes.get(&record.name).copied(),
            LocalKind::Anonymous => {
                let own = sizes.iter().filter(|(name, _)| name.starts_with(&record.key));
                own.map(|(_, size)| size.0).reduce(u64::saturating_add).map(ByteSize)
            }
            LocalKind::Bind => None,
        }
    }
}
