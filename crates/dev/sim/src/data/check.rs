//! Compares the disks with the oracle whenever a replica starts or a copy is purged, and describes the cluster for the trace.

use gantry_env::Env;
use gantry_model::phase::Desired;
use gantry_model::spec::is_anonymous_volume;
use gantry_model::volume_copy::{COPY_RETENTION, CopyKind, Lineage};
use gantry_model::volume_move::{Origin, Transfer};
use gantry_model::{ReplicaId, Uid};
use gantry_state::{Change, Object};

use super::machine::{Activity, Container, Machine, Power};
use super::oracle::Waiver;
use super::world::{START, World};
use crate::Violation;
use crate::models::disk::{Directory, Effect, WriteId};

impl World {
    pub(super) fn violate(&mut self, invariant: &'static str, message: String) {
        if self.violation.is_none() {
            self.log(|| format!("violation of {invariant}: {message}"));
            self.log_disks();
            let at = self.env.now().since(START).0;
            self.violation = Some(Violation { at, invariant, message });
        }
    }

    /// Returns whether a disk that still exists has the write.
    pub(super) fn exists(&self, write: WriteId) -> bool {
        let mut machines = self.machines.iter().filter(|machine| machine.power != Power::Destroyed);
        machines.any(|machine| machine.has(write))
    }

    /// Lets the replicas serve that have started with all required writes. One that has restarted without them must be stopped before
    /// the cluster comes to rest, since its agent could not know better.
    pub(super) fn check_starts(&mut self, node: usize) {
        let containers = self.machines[node].containers.iter();
        let started =
            containers.filter(|(_, container)| matches!(container.activity, Activity::Started | Activity::Restarted));
        for (id, activity) in started
            .map(|(id, container)| (*id, container.activity))
            .collect::<Vec<_>>()
        {
            let is_unreconciled = self.state.recovery().is_some_and(|recovery| !recovery.is_reconciled);
            if !self.is_wanted(id) || (activity == Activity::Restarted && is_unreconciled) {
                continue;
            }
            match self.missing_writes(node, id) {
                Some(message) if activity == Activity::Started => self.violate("older-data", message),
                Some(_) => {}
                None => {
                    self.log(|| format!("n{node} serves {id}"));
                    let container = self.machines[node].containers.entry(id);
                    container.and_modify(|container| container.activity = Activity::Serving);
                    self.write_data(node);
                }
            }
        }
    }

    pub(super) fn check_restarted(&mut self) {
        for node in 0..self.machines.len() {
            let machine = &self.machines[node];
            let containers = machine.containers.iter().filter(|_| machine.session.is_some());
            let mut restarted =
                containers.filter(|(id, container)| container.activity == Activity::Restarted && self.is_wanted(**id));
            if let Some(message) = restarted.find_map(|(id, _)| self.missing_writes(node, *id)) {
                self.violate("older-data", message);
            }
        }
    }

    /// Returns whether the cluster sends clients to the replica once it runs.
    fn is_wanted(&self, id: ReplicaId) -> bool {
        let replica = self.state.replica(id);
        replica.is_some_and(|replica| replica.desired == Desired::Run && !replica.observed.phase.is_terminal())
    }

    fn missing_writes(&self, node: usize, id: ReplicaId) -> Option<String> {
        let machine = &self.machines[node];
        machine.containers[&id].volumes.iter().find_map(|volume| {
            let missing = self.oracle.missing(volume, &machine.disk.copies.get(volume)?.contents);
            (!missing.is_empty())
                .then(|| format!("replica {id} runs on n{node} without the writes {missing:?} to {volume}"))
        })
    }

    /// Has each serving replica of the node acknowledge a write to each of its volumes.
    pub(super) fn write_data(&mut self, node: usize) {
        let Machine { containers, disk, .. } = &mut self.machines[node];
        let is_serving = |container: &&Container| container.activity == Activity::Serving;
        // Clients find only the replicas that the leader knows, or the former leader while the cluster is paused.
        let is_known = |id: &ReplicaId| {
            let replica = self.state.replica(*id);
            self.state.recovery_hold().is_some() || replica.is_some_and(|replica| !replica.observed.phase.is_terminal())
        };
        let known = containers.iter().filter(|(id, _)| is_known(id));
        for container in known.map(|(_, container)| container).filter(is_serving) {
            for volume in &container.volumes {
                let Some(directory) = disk.copies.get_mut(volume) else {
                    let message = format!("{volume} has left n{node} while a replica uses it");
                    return self.violate("mounted", message);
                };
                self.oracle.write(volume, &mut directory.contents);
                let waiver = self.deleted.get(&container.service);
                if let Some(waiver) =
                    waiver.filter(|waiver| **waiver == Waiver::Released || is_anonymous_volume(volume))
                {
                    self.oracle.give_up(directory.contents.clone(), *waiver);
                }
            }
        }
    }

    pub(super) fn check_effects(&mut self, node: usize) {
        for effect in std::mem::take(&mut self.machines[node].disk.effects) {
            self.is_active = true;
            match effect {
                Effect::Purged(directory) => self.check_purge(node, &directory),
                Effect::Activated(transfer, directory) => self.note_choice(&transfer, &directory),
            }
        }
    }

    /// The last copy of a write leaves a disk only if an operator has given it up, and after the retention period.
    fn check_purge(&mut self, node: usize, directory: &Directory) {
        let copy = &directory.copy;
        let mut last = directory.contents.clone();
        // A standby copy that is being maintained has no retention period.
        let is_retired = copy.kind != CopyKind::Current;
        if is_retired {
            self.log(|| format!("n{node} purges the {} of {}", copy.kind, copy.volume));
        }
        last.retain(|write| !self.exists(*write));
        let is_due = self.machines[node].has_disk_pressure || self.env.now().since(copy.at) >= COPY_RETENTION;
        let reason = match last.iter().all(|write| self.oracle.is_released(*write)) {
            true if last.is_empty() || is_due || !is_retired => return,
            true => "before the end of its retention period",
            false => "which no operator has given up",
        };
        let message = format!(
            "n{node} purged the last copy of the writes {last:?} to {}, {reason}",
            copy.volume
        );
        self.violate("last-copy", message);
    }

    /// A promotion, a restore or a requested adoption gives up the other writes to its volume.
    fn note_choice(&mut self, transfer: &Transfer, directory: &Directory) {
        if transfer.origin == Origin::Standby {
            self.check_automatic_promotion(transfer, directory);
        }
        if matches!(transfer.origin, Origin::Standby | Origin::Backup) || self.chosen.contains(&transfer.id) {
            let others = &self.oracle.of(&directory.copy.volume) - &directory.contents;
            self.oracle.give_up(others, Waiver::Released);
        }
    }

    pub(super) fn log_changes(&self, changes: &[Change], last_event: Option<u64>) {
        for change in changes {
            match change.after.as_deref().filter(|_| change.before != change.after) {
                Some(Object::VolumeMove(record)) => self.log(|| {
                    let Transfer { id, origin, .. } = &record.transfer;
                    let source = Self::index(record.transfer.source);
                    let target = Self::index(record.transfer.target);
                    format!(
                        "  {origin:?} move {id} of {:?}, n{source} to n{target}: {}",
                        record.keys, record.phase
                    )
                }),
                Some(Object::Volume(record)) => self.log(|| {
                    let key = &record.key;
                    let node = Self::index(record.node);
                    let lost = &record.lost;
                    let lineages: Vec<String> = record.lineages.values().map(describe).collect();
                    format!(
                        "  record {key} on n{node}: {lineages:?}, lost {lost:?}, missing {}",
                        record.is_missing
                    )
                }),
                _ => {}
            }
        }
        for event in self.state.events().filter(|event| Some(event.sequence) > last_event) {
            self.log(|| format!("  {}: {}: {}", event.object, event.kind, event.message));
        }
    }

    pub(super) fn log_disks(&self) {
        for (node, machine) in self.machines.iter().enumerate().filter(|_| self.is_verbose) {
            let facts = self.state.node(machine.id).map(|node| &node.facts);
            let staged = machine.disk.moves.values().flat_map(|stored| &stored.complete);
            let staged = staged.map(|(name, directory)| (format!("(in a move) {name}"), directory));
            for (name, directory) in machine
                .disk
                .copies
                .iter()
                .map(|(name, directory)| (name.clone(), directory))
                .chain(staged)
            {
                let is_unverified = facts.is_some_and(|facts| facts.unverified_copies.contains(&name));
                let mark = if is_unverified { " unverified" } else { "" };
                let lineage = describe(&directory.copy.lineage);
                let contents = &directory.contents;
                println!(
                    "        | n{node} {:?} {name} {lineage}{mark} {contents:?}",
                    machine.power
                );
            }
        }
    }
}

/// Abbreviates the steps of a lineage, latest first.
fn describe(lineage: &Lineage) -> String {
    let steps = std::iter::once(&lineage.step).chain(&lineage.ancestors);
    let short = |step: &Uid| format!("{:.4}", step.to_string());
    steps.map(short).collect::<Vec<_>>().join("<")
}
