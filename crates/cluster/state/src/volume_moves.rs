//! Reads the stored volume moves, what their nodes report about them, and the policies of volumes.
//!
//! Out of scope: which volumes move together (`reconcile`), and the steps of a move (`leader`).

use std::collections::BTreeMap;

use gantry_model::object::{PreparationState, PreparedImage, Service, VolumeRecord};
use gantry_model::spec::{LocalKind, StandbyPolicy, VolumePolicy};
use gantry_model::volume_move::{CopyState, MoveAssignment, MovePhase, MoveReport, Origin, Transfer, VolumeMove};
use gantry_model::{ByteSize, MoveId, NodeId, Timestamp};

use crate::{Key, State, Table};

impl State {
    /// All moves, including those that ended recently, in order of id.
    pub fn volume_moves(&self) -> impl Iterator<Item = &VolumeMove> {
        let stored = self.objects.range(Table::VolumeMove.keys());
        stored.filter_map(|(_, stored)| stored.object.as_volume_move())
    }

    /// The move with this id.
    #[must_use]
    pub fn volume_move(&self, id: MoveId) -> Option<&VolumeMove> {
        self.get(&Key::VolumeMove(id))?.object.as_volume_move()
    }

    /// The move of the record with this key that has no outcome yet, or else its latest one. A standby copy counts only
    /// once it is promoted.
    #[must_use]
    pub fn move_of(&self, key: &str) -> Option<&VolumeMove> {
        let is_standby = |volume_move: &VolumeMove| {
            volume_move.transfer.origin == Origin::Standby
                && matches!(volume_move.phase, MovePhase::Standby | MovePhase::Aborted)
        };
        let moves = self
            .volume_moves()
            .filter(|volume_move| volume_move.keys.contains(key) && !is_standby(volume_move));
        moves.max_by_key(|volume_move| (!volume_move.phase.has_outcome(), volume_move.phase_since))
    }

    /// The standby copy of the record with this key, unless it is being promoted.
    #[must_use]
    pub fn standby_of(&self, key: &str) -> Option<&VolumeMove> {
        self.volume_moves()
            .find(|volume_move| volume_move.phase == MovePhase::Standby && volume_move.keys.contains(key))
    }

    /// When the complete standby copy was taken; `None` if the target has none.
    #[must_use]
    pub fn standby_taken_at(&self, record: &VolumeMove) -> Option<Timestamp> {
        let report = self.move_report(record.transfer.target, record.id())?;
        report
            .taken_at
            .filter(|_| matches!(report.state, CopyState::Synced | CopyState::Staged))
    }

    /// Whether the data of one of the move's volumes is gone, or is not on its node for now.
    #[must_use]
    pub fn has_lost_volume(&self, record: &VolumeMove) -> bool {
        let mut volumes = record.keys.iter().filter_map(|key| self.volume(key));
        let report = self.move_report(record.transfer.target, record.id());
        let is_reported =
            record.transfer.origin == Origin::Standby && report.is_some_and(|report| report.is_original_lost);
        is_reported || volumes.any(|volume| volume.lost.is_some() || volume.fault.is_some())
    }

    /// Whether an existing service mounts the data.
    #[must_use]
    pub fn has_users(&self, record: &VolumeRecord) -> bool {
        !self.users_of(record).is_empty()
    }

    /// The users of a named volume that have a policy for it, with that policy.
    #[must_use]
    pub fn volume_policies(&self, record: &VolumeRecord) -> Vec<(&Service, &VolumePolicy)> {
        if record.kind != LocalKind::Named || record.key != record.name || record.deleted_at.is_some() {
            return Vec::new();
        }
        let users = self
            .users_of(record)
            .into_iter()
            .filter(|service| !service.spec.is_one_off());
        users
            .filter_map(|service| Some((service, service.spec.volume_policy(&service.namespace, &record.name)?)))
            .collect()
    }

    /// The volume's standby policy.
    #[must_use]
    pub fn standby_policy(&self, record: &VolumeRecord) -> Option<StandbyPolicy> {
        self.volume_policies(record)
            .into_iter()
            .find_map(|(_, policy)| policy.standby)
            .filter(|_| record.csi.is_none())
    }

    /// What a node reports about a move.
    #[must_use]
    pub fn move_report(&self, node: NodeId, id: MoveId) -> Option<&MoveReport> {
        self.node(node)?.move_report(id)
    }

    /// The moves that a node is assigned. That of a clone lets the node serve the cloned volume, and ends with the phase `Copying`.
    #[must_use]
    pub fn move_assignments(&self, node: NodeId) -> Vec<MoveAssignment> {
        let own = self.volume_moves().filter(|volume_move| {
            let is_read = volume_move.phase == MovePhase::Copying && volume_move.transfer.cloned_node() == Some(node);
            is_read || volume_move.transfer.role_of(node).is_some()
        });
        let needed = own
            .filter(|volume_move| !volume_move.phase.has_ended() || self.move_report(node, volume_move.id()).is_some());
        let assignment = |volume_move: &VolumeMove| {
            let images = self.images_to_fetch(volume_move, node);
            let volume = volume_move
                .keys
                .iter()
                .find_map(|key| self.volume(key))
                .filter(|_| !images.is_empty());
            MoveAssignment {
                transfer: volume_move.transfer.clone(),
                phase: volume_move.phase,
                rate_limit: volume_move.rate_limit,
                interval: volume_move.interval,
                images,
                namespace: volume
                    .map(|volume| volume.user.namespace.to_string())
                    .unwrap_or_default(),
                replaced: match volume_move.transfer.target == node {
                    true => volume_move.replaced.clone(),
                    false => Vec::new(),
                },
            }
        };
        needed.map(assignment).collect()
    }

    /// What the target of a move reports about an image that it does not have yet.
    #[must_use]
    pub fn awaited_image(&self, record: &VolumeMove) -> Option<&PreparedImage> {
        let target = self.node(record.transfer.target)?;
        let volume = record.keys.iter().find_map(|key| self.volume(key))?;
        self.images_to_fetch(record, target.id)
            .into_keys()
            .filter_map(|digest| target.prepared_image(&volume.user.namespace, &digest))
            .find(|report| report.state != PreparationState::Ready)
    }

    fn images_to_fetch(&self, record: &VolumeMove, node: NodeId) -> BTreeMap<String, String> {
        let is_needed =
            record.transfer.target == node && matches!(record.phase, MovePhase::Copying | MovePhase::Standby);
        let volumes = record
            .keys
            .iter()
            .filter(|_| is_needed)
            .filter_map(|key| self.volume(key));
        let users = volumes.flat_map(|volume| self.users_of(volume));
        let containers = users.flat_map(|service| service.spec.containers());
        containers
            .filter_map(|container| Some((container.image_digest.as_deref()?.to_string(), container.image.clone())))
            .collect()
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
            // The users would start on empty volumes, whose copies would replace the last data.
            MovePhase::Standby => self.has_lost_volume(record) && self.standby_taken_at(record).is_some(),
            MovePhase::Recovering if record.transfer.origin != Origin::Source => true,
            MovePhase::Recovering => {
                let source = record.transfer.source;
                let report = self.move_report(source, record.id());
                // The lost history may have returned volumes that this state binds to the target.
                let is_elsewhere = |key: &String| self.volume_node(key) != Some(source);
                report.is_some_and(|report| report.state == CopyState::Sealed)
                    || record.keys.iter().any(is_elsewhere)
                    || !self.has_data_of(source, &record.transfer)
            }
            // Volumes that were deleted or lost on the target would be found again on the source, which is about to retire them.
            MovePhase::Retiring => {
                let source = record.transfer.source;
                let is_unbound = |key: &String| self.volume_node(key).is_none_or(|node| node == source);
                record.transfer.is_failover() && self.is_ready(source) && record.keys.iter().any(is_unbound)
            }
            MovePhase::Copying | MovePhase::Done | MovePhase::Aborted => false,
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
