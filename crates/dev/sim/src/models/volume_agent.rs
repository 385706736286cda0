//! The agent's process: what it reports, and how it performs the actions of [`next_action`]. A crash loses all of it.

use std::collections::{BTreeMap, BTreeSet};

use gantry_env::Env;
use gantry_model::object::NodeFacts;
use gantry_model::spec::is_anonymous_volume;
use gantry_model::volume_copy::{CopyKind, VolumeCopy};
use gantry_model::volume_move::{
    CopyState, MoveAction, MoveAssignment, MovePhase, MoveReport, Origin, Transfer, next_action,
};
use gantry_model::{ByteSize, MoveId, NodeId, Timestamp};

use super::disk::{Directories, Disk, Halt, lacks_data_of};

/// The state of an agent.
#[derive(Debug, Default)]
pub(crate) struct Agent {
    /// The moves as last received.
    pub(crate) assigned: Option<Vec<MoveAssignment>>,
    /// The downloads of the restores that the leader has prepared.
    pub(crate) snapshots: BTreeMap<MoveId, Directories>,
    /// The named volumes as reported.
    pub(crate) volumes: BTreeMap<String, Timestamp>,
    /// The copies as last listed.
    pub(crate) copies: BTreeMap<String, VolumeCopy>,
    /// The copies as last measured.
    pub(crate) measured: BTreeSet<String>,
    reports: BTreeMap<MoveId, MoveReport>,
    /// The transfers whose names are reserved.
    reserved: BTreeMap<MoveId, Transfer>,
    replicating: BTreeSet<MoveId>,
}

/// What an action depends on, apart from its agent.
pub(crate) struct Surroundings<'a> {
    pub(crate) disk: &'a mut Disk,
    pub(crate) env: &'a dyn Env,
    /// The volumes of the replicas that have not terminated.
    pub(crate) mounted: Vec<String>,
    /// The volumes of the source, if it serves them now.
    pub(crate) served: Option<Directories>,
}

impl Agent {
    pub(crate) fn start(disk: &Disk) -> Self {
        let mut agent = Self::default();
        agent.refresh(disk, |_| true);
        for report in disk.load().into_values() {
            agent.set_reserved(&report.transfer, report.transfer.reserves_names(report.state));
            agent.reports.insert(report.transfer.id, report);
        }
        agent
    }

    pub(crate) fn facts(&self) -> NodeFacts {
        NodeFacts {
            os: "linux".to_string(),
            arch: "amd64".to_string(),
            fences: true,
            volumes: self.volumes.clone(),
            volume_sizes: self.measured.iter().map(|name| (name.clone(), ByteSize(1))).collect(),
            copies: self.copies.clone(),
            volume_moves: self.reports.values().cloned().collect(),
            ..NodeFacts::default()
        }
    }

    /// Lists the copies, and makes the selected volumes agree with the disk.
    pub(crate) fn refresh(&mut self, disk: &Disk, is_selected: impl Fn(&str) -> bool) {
        self.copies = disk.list();
        self.volumes.retain(|name, _| !is_selected(name));
        for (name, directory) in &disk.copies {
            if is_selected(name) && directory.copy.kind == CopyKind::Current && !is_anonymous_volume(name) {
                self.volumes.insert(name.clone(), directory.used_at);
            }
        }
    }

    pub(crate) fn measure(&mut self, disk: &Disk) {
        self.measured = disk.copies.keys().cloned().collect();
    }

    pub(crate) fn is_reserved(&self, name: &str) -> bool {
        let mut reserved = self.reserved.values();
        reserved.any(|transfer| transfer.includes(name) || transfer.adopts(name))
    }

    pub(crate) fn is_adopting(&self, name: &str) -> bool {
        self.reports.values().any(|report| report.transfer.adopts(name))
    }

    fn assignment(&self, id: MoveId) -> Option<&MoveAssignment> {
        self.assigned
            .iter()
            .flatten()
            .find(|assignment| assignment.transfer.id == id)
    }

    fn state(&self, id: MoveId) -> Option<CopyState> {
        self.reports.get(&id).map(|report| report.state)
    }

    /// Returns the next action of each move, and cancels the replications that are no longer assigned.
    pub(crate) fn actions(&mut self, node: NodeId) -> Vec<(Transfer, MoveAction)> {
        let Some(assigned) = &self.assigned else {
            return Vec::new();
        };
        let unassigned = self.reports.values().map(|report| &report.transfer);
        let unassigned = unassigned.filter(|transfer| self.assignment(transfer.id).is_none());
        let action = |transfer: &Transfer| {
            let phase = self.assignment(transfer.id).map(|assignment| assignment.phase);
            let part = (transfer.origin, transfer.role_of(node)?);
            Some((transfer.clone(), next_action(part, phase, self.state(transfer.id))?))
        };
        let transfers = assigned.iter().map(|assignment| &assignment.transfer).chain(unassigned);
        let actions: Vec<_> = transfers.filter_map(action).collect();
        let replications = actions.iter().filter(|(_, action)| *action == MoveAction::Replicate);
        let replicating: BTreeSet<MoveId> = replications.map(|(transfer, _)| transfer.id).collect();
        for id in self.replicating.difference(&replicating) {
            self.reports.entry(*id).and_modify(|report| report.error = None);
        }
        self.replicating = replicating;
        actions
    }

    /// Returns whether this agent, as the source, serves the pass that `action` needs.
    pub(crate) fn serves(&self, id: MoveId, action: MoveAction) -> bool {
        let phase = self.assignment(id).map(|assignment| assignment.phase);
        let state = self.state(id);
        let is_offered = matches!(state, Some(CopyState::Offered | CopyState::Sealed));
        (action == MoveAction::Replicate && phase == Some(MovePhase::Standby))
            || (action == MoveAction::Finalize
                && (phase, state) == (Some(MovePhase::Finalizing), Some(CopyState::Sealed)))
            || (action == MoveAction::Copy && phase.is_some_and(MovePhase::is_cancellable) && is_offered)
    }

    /// Returns the standby copies of this node's volumes, including those whose promotion can still fail.
    pub(crate) fn outgoing_standbys(&self, node: NodeId) -> Vec<Transfer> {
        let assigned = self.assigned.iter().flatten();
        assigned
            .filter(|assignment| assignment.phase == MovePhase::Standby || assignment.phase.is_cancellable())
            .map(|assignment| assignment.transfer.clone())
            .filter(|transfer| transfer.origin == Origin::Standby && transfer.source == node)
            .collect()
    }

    pub(crate) fn report_planned_stop(&mut self, transfer: Transfer, last_copy: Option<Timestamp>) {
        self.reports
            .insert(transfer.id, MoveReport::planned_stop(transfer, last_copy));
    }

    /// Learns that the source of a standby copy stops. Returns the phase of that move, unless it is not assigned.
    pub(crate) fn receive_announcement(&mut self, id: MoveId) -> Option<MovePhase> {
        let phase = self.assignment(id)?.phase;
        if let Some(report) = self.reports.get_mut(&id) {
            report.set_follows_source(false);
        }
        Some(phase)
    }

    /// Returns the time of the standby copy, if it is later than every announced stop of its source.
    pub(crate) fn followed_copy(&self, id: MoveId) -> Option<Timestamp> {
        self.reports.get(&id).filter(|report| report.follows_source())?.taken_at
    }

    /// Performs an action and reports its result.
    pub(crate) fn perform(
        &mut self,
        transfer: &Transfer,
        action: MoveAction,
        around: Surroundings<'_>,
    ) -> Result<(), Halt> {
        let disk = &mut *around.disk;
        let env = around.env;
        match action {
            MoveAction::Offer => disk.save(transfer, CopyState::Offered)?,
            MoveAction::Seal => {
                self.exclude_users(transfer, &around)?;
                if transfer.origin == Origin::Source {
                    around.disk.raise_checkpoints(transfer);
                }
                around.disk.save(transfer, CopyState::Sealed)?;
            }
            MoveAction::Copy => self.copy(transfer, around)?,
            MoveAction::Replicate => return self.replicate(transfer, around),
            MoveAction::Finalize => self.finalize(transfer, around)?,
            MoveAction::Activate => {
                disk.save(transfer, CopyState::Activating)?;
                self.report(transfer, Some(CopyState::Activating));
                let replaced = self
                    .assignment(transfer.id)
                    .map(|assignment| assignment.replaced.as_slice());
                disk.activate(transfer, replaced.unwrap_or_default(), env)?;
                self.refresh_volumes(transfer, disk);
            }
            MoveAction::Retire => {
                disk.retire(transfer, env)?;
                self.refresh_volumes(transfer, disk);
            }
            MoveAction::Unseal => {
                disk.unseal(transfer, env)?;
                self.copies = disk.list();
            }
            MoveAction::Discard | MoveAction::Acknowledge | MoveAction::Forget => {
                if action == MoveAction::Acknowledge {
                    self.measure(disk);
                }
                disk.forget(transfer, env)?;
                self.copies = disk.list();
            }
        }
        self.report(transfer, action.result());
        Ok(())
    }

    /// Reports that an action has failed.
    pub(crate) fn fail(&mut self, transfer: &Transfer, action: MoveAction, reason: String) {
        let state = match action == MoveAction::Seal && transfer.is_failover() {
            true => CopyState::Offered,
            false => self.state(transfer.id).unwrap_or(CopyState::Idle),
        };
        self.report(transfer, Some(state));
        (self.reports.entry(transfer.id)).and_modify(|report| report.error = Some(reason));
    }

    fn copy(&mut self, transfer: &Transfer, around: Surroundings<'_>) -> Result<(), Halt> {
        let snapshots = self.snapshots.get(&transfer.id).cloned();
        match transfer.origin {
            Origin::Standby => return Err(failed("the target has no complete copy")),
            Origin::Backup if snapshots.is_none() => return Err(failed("the agent lacks the credentials")),
            Origin::Backup if transfer.is_in_place() => {}
            Origin::Source | Origin::Backup => check_names(transfer, around.disk)?,
            Origin::Adopted => check_adopted(transfer, around.disk)?,
        }
        around.disk.save(transfer, CopyState::Copying)?;
        if transfer.origin == Origin::Source && around.served.is_none() {
            self.report(transfer, Some(CopyState::Copying));
            return Err(Halt::Waiting);
        }
        if let Some(snapshots) = self.snapshots.remove(&transfer.id) {
            around.disk.publish(transfer, snapshots, around.env.now());
        }
        Ok(())
    }

    fn finalize(&mut self, transfer: &Transfer, mut around: Surroundings<'_>) -> Result<(), Halt> {
        let is_complete = (around.disk.moves.get(&transfer.id)).is_some_and(|record| record.taken_at.is_some());
        match transfer.origin {
            Origin::Source => {
                let served = around.served.take().ok_or(Halt::Waiting)?;
                check_names(transfer, around.disk)?;
                around.disk.publish(transfer, served, around.env.now());
            }
            Origin::Adopted => {
                self.exclude_users(transfer, &around)?;
                check_adopted(transfer, around.disk)?;
            }
            Origin::Standby | Origin::Backup if !is_complete => return Err(failed("the target has no complete copy")),
            Origin::Standby | Origin::Backup if transfer.is_in_place() => self.exclude_users(transfer, &around)?,
            Origin::Standby | Origin::Backup => check_names(transfer, around.disk)?,
        }
        around.disk.save(transfer, CopyState::Staged)
    }

    /// Updates a standby copy, if the volumes have changed.
    fn replicate(&mut self, transfer: &Transfer, around: Surroundings<'_>) -> Result<(), Halt> {
        let disk = around.disk;
        if self.state(transfer.id).is_none()
            || disk.moves.get(&transfer.id).map(|stored| stored.state) != Some(CopyState::Copying)
        {
            disk.save(transfer, CopyState::Copying)?;
        }
        let complete = &disk.moves[&transfer.id].complete;
        let is_lost = (around.served.as_ref()).map(|served| lacks_data_of(served, complete, transfer));
        let mut is_updated = false;
        let reason = match around.served {
            None => Some("the source did not respond"),
            Some(_) if is_lost == Some(true) => Some("the source has lost a volume"),
            Some(served) if served.is_empty() => Some("the source has none of the volumes"),
            Some(served) => {
                if !is_same(complete, &served) {
                    disk.publish(transfer, served, around.env.now());
                    self.copies = disk.list();
                }
                is_updated = true;
                check_names(transfer, disk)
                    .err()
                    .map(|_| "the target already has a volume")
            }
        };
        self.report(transfer, Some(CopyState::Copying));
        self.reports.entry(transfer.id).and_modify(|report| {
            report.taken_at = disk.moves[&transfer.id].taken_at;
            report.state = report.taken_at.map_or(CopyState::Copying, |_| CopyState::Synced);
            report.error = reason.map(String::from);
            report.is_original_lost = is_lost.unwrap_or(report.is_original_lost);
            if is_updated {
                report.set_follows_source(true);
            }
        });
        Err(Halt::Waiting)
    }

    fn exclude_users(&mut self, transfer: &Transfer, around: &Surroundings<'_>) -> Result<(), Halt> {
        self.set_reserved(transfer, true);
        match around.mounted.iter().any(|volume| transfer.includes(volume)) {
            true => Err(failed("still mounted")),
            false => Ok(()),
        }
    }

    fn refresh_volumes(&mut self, transfer: &Transfer, disk: &Disk) {
        self.refresh(disk, |name| transfer.includes(name));
        let is_kept = |name: &String| transfer.is_in_place() || transfer.adopted.contains_key(name);
        self.measured.retain(|name| is_kept(name) || !transfer.includes(name));
    }

    fn report(&mut self, transfer: &Transfer, state: Option<CopyState>) {
        self.set_reserved(transfer, state.is_some_and(|state| transfer.reserves_names(state)));
        let before = self.reports.remove(&transfer.id);
        let Some(state) = state else { return };
        let mut report = before.unwrap_or_else(|| MoveReport::new(transfer.clone(), state));
        report.state = state;
        report.error = None;
        report
            .taken_at
            .take_if(|_| matches!(state, CopyState::Idle | CopyState::Copying));
        self.reports.insert(transfer.id, report);
    }

    fn set_reserved(&mut self, transfer: &Transfer, is_reserved: bool) {
        self.reserved.remove(&transfer.id);
        self.reserved
            .extend(is_reserved.then(|| (transfer.id, transfer.clone())));
    }
}

fn is_same(first: &Directories, other: &Directories) -> bool {
    let mut pairs = first.values().zip(other.values());
    first.keys().eq(other.keys())
        && pairs.all(|(directory, other)| {
            directory.contents == other.contents && directory.copy.lineage == other.copy.lineage
        })
}

fn check_names(transfer: &Transfer, disk: &Disk) -> Result<(), Halt> {
    let is_free = disk.existing(transfer).is_empty();
    is_free
        .then_some(())
        .ok_or_else(|| failed("the target already has a volume"))
}

fn check_adopted(transfer: &Transfer, disk: &Disk) -> Result<(), Halt> {
    for copy in transfer.adopted.values() {
        let directory = disk
            .copies
            .get(&copy.name)
            .ok_or_else(|| failed("the copy does not exist"))?;
        if copy.was_rolled_back(&directory.copy.lineage) {
            return Err(failed("the copy was rolled back"));
        }
    }
    Ok(())
}

fn failed(reason: &str) -> Halt {
    Halt::Failed(reason.to_string())
}
