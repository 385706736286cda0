//! Restores of the cluster as the manual describes them, and the end of a run, in which the project must run again.

use gantry_env::Env;
use gantry_leader::admission;
use gantry_leader::volumes::retention;
use gantry_model::DurationMs;
use gantry_model::object::{Recovery, RecoveryHold, VolumeRecord};
use gantry_model::phase::{Desired, Phase};
use gantry_model::volume_copy::CopyKind;
use gantry_reconcile::copies::{self, Located};
use gantry_state::{Key, Op};

use super::machine::{Activity, Power};
use super::project::manifest;
use super::script::{Command, NODES};
use super::world::{LEASE, World};
use crate::models::disk::Contents;

/// Maximum number of times that the operator looks at the cluster and acts.
const REMEDIES_MAX: usize = 8;

/// The time between them, which outlasts the leader's delays before it repeats a step.
const PATIENCE: DurationMs = DurationMs::secs(1900);

impl World {
    /// Restores any backup, calls `while_paused`, and resumes.
    pub(super) fn restore(&mut self, while_paused: impl FnOnce(&mut Self)) -> Option<()> {
        let backup = self.any(Vec::from_iter(0..self.backups.len()))?;
        self.log(|| format!("restore of backup {backup}"));
        let (state, waived) = self.backups[backup].clone();
        self.state = state;
        self.deleted
            .retain(|id, _| self.state.service(*id).is_none_or(|service| service.deleting));
        self.note_deleted_services();
        self.elect();
        self.write(gantry_leader::suspend_volumes(&self.state, self.env.now()));
        self.set_hold(Some(RecoveryHold {
            reason: String::new(),
            is_confirmed: true,
        }));
        // The operator makes sure that each machine either responds or is off.
        for machine in self.machines.iter_mut().filter(|machine| machine.power == Power::On) {
            match self.state.node(machine.id) {
                Some(_) => machine.switch_on(),
                None => machine.switch_off(),
            }
        }
        for _ in 0..3 {
            self.env.advance(LEASE);
            (0..NODES).for_each(|node| self.run_node(node));
        }
        while_paused(self);
        self.resume(&waived);
        Some(())
    }

    fn set_hold(&mut self, hold: Option<RecoveryHold>) {
        let Some(mut cluster) = self.state.cluster().cloned() else {
            return;
        };
        cluster.recovery = Some(Recovery {
            at: self.env.now(),
            former_servers: Vec::new(),
            hold,
            is_reconciled: false,
        });
        self.write(vec![Op::put(cluster)]);
    }

    /// Gives up what only the silent nodes have. The leader schedules once the others have registered.
    fn resume(&mut self, waived: &Contents) {
        let responding: Vec<usize> = (0..NODES)
            .filter(|node| self.machines[*node].power == Power::On)
            .collect();
        let directories = responding
            .iter()
            .flat_map(|node| self.machines[*node].disk.directories());
        let heard: Vec<&Contents> = directories.map(|directory| &directory.contents).collect();
        self.oracle.skip_unheard(&heard, waived);
        self.oracle.release_unheard_rollbacks(&heard);
        self.may_dispute |=
            (self.machines.iter()).any(|machine| machine.power != Power::On && !machine.disk.copies.is_empty());
        for node in &responding {
            self.stop_unknown_replicas(*node);
        }
        self.set_hold(None);
        self.elect();
        let mut waiting = responding;
        while let Some(node) = self.any(waiting.clone()) {
            waiting.retain(|other| *other != node);
            self.connect(node);
        }
    }

    /// Makes a node's replicas and the state agree, as the control plane's hold does.
    fn stop_unknown_replicas(&mut self, node: usize) {
        let state = &self.state;
        let machine = &mut self.machines[node];
        let is_known = |id| {
            state
                .replica(id)
                .is_some_and(|replica| replica.node == Some(machine.id))
        };
        machine
            .containers
            .retain(|id, container| is_known(*id) && !container.is_removed());
        let gone = state
            .replicas_on(machine.id)
            .filter(|replica| !machine.containers.contains_key(&replica.id));
        let corrections = gone.filter_map(|gone| match gone.observed.phase {
            phase if phase.is_terminal() => (gone.desired < Desired::Stop).then(|| Op::SetDesiredState {
                replica: gone.id,
                desired: Desired::Stop,
                reason: "its node removed it before the recovery".into(),
            }),
            phase => (phase > Phase::Assigned).then_some(Op::Delete(Key::Replica(gone.id))),
        });
        let corrections = corrections.collect();
        self.write(corrections);
    }

    /// Ends all faults. The project must then run, if need be after the printed remedies, and the cluster must come to rest.
    pub(super) fn heal(&mut self) {
        self.log(|| "== heal".to_string());
        for machine in &mut self.machines {
            machine.has_disk_pressure = false;
            machine.fails_next_action = false;
            machine.disk.crash_after = None;
            machine.switch_on();
        }
        self.execute(Command::Activate);
        self.settle();
        for attempt in 0..REMEDIES_MAX {
            self.apply();
            let is_at_rest = self.settle();
            if self.violation.is_some() || (is_at_rest && self.is_healthy()) {
                return self.check_retention();
            }
            self.follow_remedies();
            if attempt == REMEDIES_MAX / 2 {
                self.remove_duplicates();
            }
            self.settle();
            self.round(PATIENCE);
        }
        let replicas = self.state.replicas().filter(|replica| replica.is_active());
        let replicas: Vec<_> = replicas
            .map(|replica| {
                (
                    replica.observed.phase,
                    replica.explanation.as_ref().map(|why| &why.summary),
                )
            })
            .collect();
        let moves = self
            .state
            .volume_moves()
            .filter(|volume_move| !volume_move.phase.has_ended());
        let moves: Vec<_> = moves
            .map(|volume_move| gantry_reconcile::volume_moves::describe(&self.state, volume_move))
            .collect();
        self.violate("convergence", format!("replicas {replicas:?}, moves {moves:?}"));
    }

    fn is_healthy(&self) -> bool {
        let machines = self.machines.iter().flat_map(|machine| machine.containers.values());
        let serving = machines
            .filter(|container| container.activity == Activity::Serving)
            .count();
        serving == manifest(self.layout, self.standby).services.len()
            && !self
                .state
                .volume_moves()
                .any(|volume_move| volume_move.phase.is_running())
            && !retention::findings(&self.state)
                .iter()
                .any(|finding| finding.is_blocking)
    }

    /// Lets every retention period end, so that each copy that is due is purged and checked.
    fn check_retention(&mut self) {
        self.execute(Command::Wait(25));
        if !self.settle() || !self.is_healthy() {
            self.violate("convergence", "the cluster does not stay at rest".to_string());
        }
    }

    fn follow_remedies(&mut self) {
        let records: Vec<VolumeRecord> = self.state.volumes("").cloned().collect();
        let is_disputed = |record: &&VolumeRecord| copies::dispute(&self.state, record).is_some();
        let disputed: Vec<&VolumeRecord> = records.iter().filter(is_disputed).collect();
        if let Some(record) = disputed.first().filter(|_| !self.may_dispute) {
            return self.violate(
                "needless-dispute",
                copies::dispute(&self.state, record).unwrap_or_default(),
            );
        }
        let findings = retention::findings(&self.state);
        for finding in findings.iter().filter(|_| disputed.is_empty()) {
            self.follow_move(&finding.remedy.text);
        }
        if disputed.is_empty() {
            self.follow_refusal();
        }
        let is_lost = |record: &&VolumeRecord| record.lost.is_some() || !self.state.is_ready(record.node);
        let is_held = |record: &&VolumeRecord| {
            (self.state.standby_of(&record.key)).is_some_and(|volume_move| self.state.holds_users(volume_move))
        };
        let lost: Vec<&VolumeRecord> = records
            .iter()
            .filter(|other| is_lost(other) || is_held(other))
            .collect();
        if lost.into_iter().any(|record| self.promote(record).is_some()) && self.rng.one_in(2) {
            return;
        }
        for node in 0..NODES {
            self.remove_node(node);
        }
        for record in disputed {
            self.choose_copy(record);
        }
    }

    /// Runs the `gantry volume move` in a remedy, if it has one.
    fn follow_move(&mut self, remedy: &str) -> Option<()> {
        let arguments = remedy.split('`').nth(1)?.strip_prefix("gantry volume move shop/")?;
        let (volume, node) = arguments.split_once(" n")?;
        self.start_move(&self.state.volume(volume)?.clone(), node.parse().ok()?)
    }

    /// Runs the `gantry volume move` that `up` recommends, to the node of another volume.
    fn follow_refusal(&mut self) -> Option<()> {
        let refusal = admission::apply(&self.state, &self.env, &manifest(self.layout, self.standby), false).err()?;
        let (_, arguments) = refusal.hint.split_once("gantry volume move ")?;
        let record = self.state.volume(arguments.split(' ').next()?)?.clone();
        let other = self
            .state
            .volumes("")
            .find(|other| other.node != record.node && other.lost.is_none())?;
        self.start_move(&record, Self::index(other.node))
    }

    /// Deletes the undisputed volumes that no record refers to. A move or a promotion to their node is refused because of them.
    fn remove_duplicates(&mut self) {
        let records = self
            .state
            .volumes("")
            .filter(|other| copies::dispute(&self.state, other).is_none());
        let duplicates = records.flat_map(|record| {
            let listed = copies::of(&self.state, record).into_iter();
            listed.filter(|located| located.copy.kind == CopyKind::Current && !located.is_bound(record))
        });
        // A volume without a record cannot be moved to the other volumes of its replica.
        let all = self.state.nodes().flat_map(Located::on);
        let unowned =
            all.filter(|located| located.name.starts_with("shop_") && self.state.volume(located.name).is_none());
        let duplicates: Vec<_> = duplicates
            .chain(unowned)
            .map(|located| (located.node.id, located.name.to_string()))
            .collect();
        for (node, name) in duplicates {
            self.remove(Self::index(node), &name);
        }
    }

    /// Adopts the most recently used copy that can be adopted, or else none.
    fn choose_copy(&mut self, record: &VolumeRecord) {
        let listed = copies::of(&self.state, record).into_iter();
        let listed: Vec<_> = listed
            .map(|located| (Self::index(located.node.id), located.name.to_string()))
            .collect();
        if !listed
            .iter()
            .any(|(node, name)| self.adopt(record, *node, name).is_some())
        {
            self.adopt_empty(record);
        }
    }
}
