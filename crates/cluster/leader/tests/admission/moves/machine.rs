//! A model of a node: its disk, its replicas, and its side of moves as [`next_action`] prescribes it.

use std::collections::BTreeMap;

use gantry_model::phase::{Desired, Phase};
use gantry_model::volume_move::{CopyState, MoveAction, MoveAssignment, MovePhase, MoveReport, Transfer, next_action};
use gantry_model::{MoveId, NodeId, ReplicaId};

/// The writes that each volume holds.
pub type Volumes = BTreeMap<String, Vec<u32>>;

pub struct Machine {
    pub id: NodeId,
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
        self.reports.values().any(|report| !is_free(report.state))
    }

    fn position(&self, id: MoveId) -> (Option<MovePhase>, Option<CopyState>) {
        let assignment = self.assigned.iter().flatten().find(|one| one.transfer.id == id);
        (
            assignment.map(|one| one.phase),
            self.reports.get(&id).map(|one| one.state),
        )
    }

    pub fn actions(&self) -> Vec<(Transfer, MoveAction)> {
        let Some(assigned) = &self.assigned else {
            return Vec::new();
        };
        let assigned = assigned.iter().map(|one| &one.transfer);
        let transfers = assigned.chain(self.reports.values().map(|one| &one.transfer));
        let action = |transfer: &Transfer| {
            let (phase, state) = self.position(transfer.id);
            Some((transfer.clone(), next_action(transfer.role_of(self.id)?, phase, state)?))
        };
        transfers.filter_map(action).collect()
    }

    /// Returns the volumes if this node, as the source, serves the pass that `action` needs.
    pub fn serve(&self, id: MoveId, action: MoveAction) -> Option<Volumes> {
        let is_served = match self.position(id) {
            (Some(MovePhase::Finalizing), Some(CopyState::Sealed)) => true,
            (Some(phase), Some(CopyState::Offered)) => phase.is_cancellable() && action == MoveAction::Copy,
            _ => false,
        };
        is_served.then(|| self.volumes.clone())
    }

    pub fn fail(&mut self, transfer: &Transfer) {
        let idle = || MoveReport::new(transfer.clone(), CopyState::Idle);
        self.reports.entry(transfer.id).or_insert_with(idle).error = Some("injected".to_string());
    }

    /// Performs the next part of an action. Each part is one write to the disk, so that a crash can come between any two.
    pub fn perform(&mut self, transfer: &Transfer, action: MoveAction, served: Option<Volumes>) {
        let (id, state) = (transfer.id, self.position(transfer.id).1);
        match action {
            MoveAction::Seal if self.replicas.values().any(|(_, phase)| *phase == Phase::Running) => {
                self.fail(transfer)
            }
            MoveAction::Copy | MoveAction::Finalize if !self.volumes.is_empty() => self.fail(transfer),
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
                Some((name, data)) => assert_eq!(self.volumes.insert(name, data), None),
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
        self.durable
            .insert(transfer.id, MoveReport::new(transfer.clone(), state));
        self.report(transfer, state);
    }

    fn report(&mut self, transfer: &Transfer, state: CopyState) {
        self.reports
            .insert(transfer.id, MoveReport::new(transfer.clone(), state));
    }
}
