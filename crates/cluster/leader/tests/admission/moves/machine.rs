//! A model of a node: its disk, its replicas, and its side of moves as [`next_action`] prescribes it.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::object::NodeCondition;
use gantry_model::phase::{Desired, Phase};
use gantry_model::volume_copy::VolumeCopy;
use gantry_model::volume_move::{
    CopyState, MoveAction, MoveAssignment, MovePhase, MoveReport, Origin, Transfer, next_action,
};
use gantry_model::{MoveId, NodeId, ReplicaId, Timestamp};

/// The writes that each volume holds.
pub type Volumes = BTreeMap<String, Vec<u32>>;

pub struct Machine {
    pub id: NodeId,
    pub conditions: BTreeSet<NodeCondition>,
    /// The copies that it lists. No action changes them.
    pub copies: BTreeMap<String, VolumeCopy>,
    pub volumes: Volumes,
    pub staged: BTreeMap<MoveId, Volumes>,
    /// The reports that survive a crash.
    pub durable: BTreeMap<MoveId, MoveReport>,
    pub reports: BTreeMap<MoveId, MoveReport>,
    /// The moves as last received; `None` after a crash.
    pub assigned: Option<Vec<MoveAssignment>>,
    /// Containers outlive a crash of the agent.
    pub replicas: BTreeMap<ReplicaId, (Desired, Phase)>,
}

impl Machine {
    pub fn new(id: NodeId) -> Self {
        Self {
            id,
            conditions: BTreeSet::new(),
            copies: BTreeMap::new(),
            volumes: Volumes::new(),
            staged: BTreeMap::new(),
            durable: BTreeMap::new(),
            reports: BTreeMap::new(),
            assigned: None,
            replicas: BTreeMap::new(),
        }
    }

    pub fn crash(&mut self) {
        self.reports = self.durable.clone();
        self.assigned = None;
    }

    /// Whether a move keeps containers from mounting the volumes. All moves of the tests have the same ones.
    pub fn is_reserved(&self) -> bool {
        let is_free = |state| matches!(state, CopyState::Idle | CopyState::Offered | CopyState::Activated);
        let reserves = |report: &MoveReport| match report.transfer.origin {
            Origin::Source => !is_free(report.state),
            Origin::Standby | Origin::Backup | Origin::Adopted => {
                matches!(
                    report.state,
                    CopyState::Sealed | CopyState::Staged | CopyState::Activating
                )
            }
        };
        self.reports.values().any(reserves)
    }

    pub fn is_writing(&self) -> bool {
        self.replicas.values().any(|(_, phase)| *phase == Phase::Running)
    }

    pub fn stop_replicas(&mut self) {
        self.replicas
            .values_mut()
            .for_each(|(_, phase)| *phase = Phase::Stopped);
    }

    /// Replaces the standby copy, or reports that the source is unreachable.
    pub fn replicate(&mut self, transfer: &Transfer, served: Option<Volumes>, now: Timestamp) {
        let Some(volumes) = served else {
            return self.fail(transfer);
        };
        self.staged.insert(transfer.id, volumes);
        let mut report = MoveReport::new(transfer.clone(), CopyState::Synced);
        report.taken_at = Some(now);
        self.durable.insert(transfer.id, report.clone());
        report.set_follows_source(true);
        self.reports.insert(transfer.id, report);
    }

    /// Receives the moves. That cancels a failing replication, and clears its error.
    pub fn assign(&mut self, moves: Vec<MoveAssignment>) {
        for assignment in moves
            .iter()
            .filter(|assignment| assignment.phase == MovePhase::Stopping)
        {
            if let Some(report) = self
                .reports
                .get_mut(&assignment.transfer.id)
                .filter(|report| report.taken_at.is_some())
            {
                report.error = None;
            }
        }
        self.assigned = Some(moves);
    }

    fn position(&self, id: MoveId) -> (Option<MovePhase>, Option<CopyState>) {
        let assignment = self
            .assigned
            .iter()
            .flatten()
            .find(|assignment| assignment.transfer.id == id);
        (
            assignment.map(|assignment| assignment.phase),
            self.reports.get(&id).map(|report| report.state),
        )
    }

    pub fn actions(&self) -> Vec<(Transfer, MoveAction)> {
        let Some(assigned) = &self.assigned else {
            return Vec::new();
        };
        let assigned = assigned.iter().map(|assignment| &assignment.transfer);
        let transfers = assigned.chain(self.reports.values().map(|report| &report.transfer));
        let action = |transfer: &Transfer| {
            let (phase, state) = self.position(transfer.id);
            Some((
                transfer.clone(),
                next_action((transfer.origin, transfer.role_of(self.id)?), phase, state)?,
            ))
        };
        transfers.filter_map(action).collect()
    }

    /// Returns the volumes if this node, as the source, serves the pass that `action` needs.
    pub fn serve(&self, id: MoveId, action: MoveAction) -> Option<Volumes> {
        let is_served = match self.position(id) {
            (Some(MovePhase::Finalizing), Some(CopyState::Sealed)) => true,
            (Some(MovePhase::Standby), _) => !self.volumes.is_empty(),
            (Some(phase), Some(CopyState::Offered)) => phase.is_cancellable() && action == MoveAction::Copy,
            _ => false,
        };
        is_served.then(|| self.volumes.clone())
    }

    pub fn fail(&mut self, transfer: &Transfer) {
        let is_replaced = transfer.is_failover() && transfer.source == self.id;
        let state = if is_replaced {
            CopyState::Offered
        } else {
            CopyState::Idle
        };
        let idle = || MoveReport::new(transfer.clone(), state);
        self.reports.entry(transfer.id).or_insert_with(idle).error = Some("injected".to_string());
    }

    /// Performs the next part of an action. Each part is one write to the disk, so that a crash can come between any two.
    pub fn perform(&mut self, transfer: &Transfer, action: MoveAction, served: Option<Volumes>) {
        let id = transfer.id;
        let state = self.position(transfer.id).1;
        match action {
            MoveAction::Seal | MoveAction::Finalize if self.is_writing() => self.fail(transfer),
            MoveAction::Copy | MoveAction::Finalize if !self.volumes.is_empty() && !transfer.is_in_place() => {
                self.fail(transfer)
            }
            MoveAction::Replicate => unreachable!("it needs the time"),
            MoveAction::Finalize if transfer.origin != Origin::Source => self.save(transfer, CopyState::Staged),
            MoveAction::Copy if state != Some(CopyState::Copying) => self.save(transfer, CopyState::Copying),
            MoveAction::Copy | MoveAction::Finalize => {
                let Some(served) = served else { return };
                self.staged.insert(id, served);
                match action {
                    MoveAction::Copy => self.report(transfer, CopyState::Synced),
                    _ => self.save(transfer, CopyState::Staged),
                }
            }
            MoveAction::Offer => self.save(transfer, CopyState::Offered),
            MoveAction::Seal => self.save(transfer, CopyState::Sealed),
            MoveAction::Activate if state == Some(CopyState::Staged) => self.save(transfer, CopyState::Activating),
            MoveAction::Activate => match self.staged.entry(id).or_default().pop_first() {
                Some((name, data)) => assert!(self.volumes.insert(name, data).is_none() || transfer.is_in_place()),
                None => self.save(transfer, CopyState::Activated),
            },
            MoveAction::Retire if !self.volumes.is_empty() => drop(self.volumes.pop_first()),
            MoveAction::Discard if state == Some(CopyState::Staged) => self.save(transfer, CopyState::Copying),
            MoveAction::Retire
            | MoveAction::Unseal
            | MoveAction::Discard
            | MoveAction::Acknowledge
            | MoveAction::Forget => {
                self.staged.remove(&id);
                self.durable.remove(&id);
                self.reports.remove(&id);
                if let Some(state) = action.result() {
                    self.report(transfer, state);
                }
            }
        }
    }

    fn save(&mut self, transfer: &Transfer, state: CopyState) {
        self.report(transfer, state);
        let mut stored = self.reports[&transfer.id].clone();
        stored.set_follows_source(false);
        self.durable.insert(transfer.id, stored);
    }

    fn report(&mut self, transfer: &Transfer, state: CopyState) {
        let mut report = MoveReport::new(transfer.clone(), state);
        if let Some(old) = self.reports.get(&transfer.id) {
            report.taken_at = old.taken_at;
            report.set_follows_source(old.follows_source());
        }
        self.reports.insert(transfer.id, report);
    }
}
