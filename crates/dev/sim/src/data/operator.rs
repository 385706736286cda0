//! Carries out the commands and faults of a script, and reports to the oracle what each command gives up.

use std::collections::BTreeMap;

use gantry_env::Env;
use gantry_leader::admission::volume_adoption::{self, AdoptRequest};
use gantry_leader::admission::volume_deletion::Selection;
use gantry_leader::admission::volume_moves::{self, MoveRequest, RestoreRequest};
use gantry_leader::admission::{self, Decision, DeleteScope};
use gantry_model::container::Volume;
use gantry_model::object::{Availability, VolumeRecord};
use gantry_model::spec::{LocalKind, anonymous_service_prefix, anonymous_volume};
use gantry_model::volume_copy::CopyKind;
use gantry_model::volume_move::MovePhase;
use gantry_model::{ApiError, DurationMs, MoveId, Timestamp};
use gantry_reconcile::copies;
use gantry_state::Op;

use super::machine::{ANONYMOUS_TARGET, Power};
use super::maintenance::Stop;
use super::oracle::Waiver;
use super::project::{manifest, namespace};
use super::script::{Command, NODES, Place};
use super::world::World;
use crate::InjectedBug;
use crate::models::disk::{Contents, Directories, Directory};

impl World {
    /// Returns `None` if the command is refused, or has nothing to act on.
    pub(super) fn execute(&mut self, command: Command) -> Option<()> {
        match command {
            Command::Apply(standby) => {
                self.standby = standby;
                self.apply()?;
            }
            Command::Down => self.down()?,
            Command::DownWithVolumes => self.down_with_volumes()?,
            Command::Scale(replicas) => self.scale(replicas),
            Command::Move(node) => self.any_record().and_then(|record| self.start_move(&record, node))?,
            Command::Cancel => {
                let id = self
                    .state
                    .volume_moves()
                    .find(|volume_move| volume_move.phase.is_cancellable())?
                    .id();
                self.submit(volume_moves::cancel(&self.state, self.env.now(), id))?;
            }
            Command::Drain(place) => self.set_availability(self.find(place), Availability::Drain),
            Command::Activate => (0..NODES).for_each(|node| self.set_availability(node, Availability::Active)),
            Command::Promote => self.any_record().and_then(|record| self.promote(&record))?,
            Command::Snapshot => self.snapshot(),
            Command::RestoreSnapshot => self.restore_snapshot()?,
            Command::Remove(place) => {
                let name = self.any_copy(self.find(place), |kind| kind == CopyKind::Current)?;
                self.remove(self.find(place), &name)?;
            }
            Command::RemoveNow(place) => self.remove_now(self.find(place))?,
            Command::Prune(place) => self.prune(self.find(place)),
            Command::Undelete => self.undelete()?,
            Command::Adopt => self.adopt_any()?,
            Command::AdoptEmpty => self.any_record().and_then(|record| self.adopt_empty(&record))?,
            Command::RemoveNode(place) => self.remove_node(self.find(place))?,
            Command::TryRemoveNode(place) => self.remove_node_if_accepted(self.find(place))?,
            Command::Backup => self.backups.push((self.state.clone(), self.oracle.waived())),
            Command::Restore => self.restore(|_| {})?,
            Command::RestoreAndApply => self.restore(|world| _ = world.apply())?,
            Command::Wait(hours) => self.round(DurationMs::secs(hours * 3600)),
            Command::CrashLeader => self.elect(),
            Command::DiskPressure(place) => self.machine(place).has_disk_pressure = true,
            Command::StopAgent(place) => self.machine(place).stop_agent(),
            Command::CrashAgent(place) => self.machine(place).disk.crash_after = Some(self.rng.below(5)),
            Command::FailAction(place) => self.machine(place).fails_next_action = true,
            Command::TerminateAgent(place, audience) => self.stop_cleanly(self.find(place), Stop::Agent, audience)?,
            Command::ShutDown(place, audience) => self.stop_cleanly(self.find(place), Stop::Machine, audience)?,
            Command::PowerOff(place) => self.switch_off(self.find(place)),
            Command::PowerOn(node) => self.machines[node].switch_on(),
            Command::Destroy(place) => self.destroy(self.find(place))?,
            Command::SnapshotDisk(place) => {
                let node = self.find(place);
                self.disk_snapshot = Some((node, self.machines[node].snapshot_disk()));
            }
            Command::RollBackDisk => self.roll_back_disk()?,
        }
        Some(())
    }

    fn find(&self, place: Place) -> usize {
        match place {
            Place::Node(node) => node,
            Place::Standby => self
                .state
                .volume_moves()
                .find(|record| record.phase == MovePhase::Standby)
                .map_or(0, |record| Self::index(record.transfer.target)),
            Place::Home => self
                .state
                .volumes("")
                .last()
                .map_or(0, |volume| Self::index(volume.node)),
        }
    }

    fn machine(&mut self, place: Place) -> &mut super::machine::Machine {
        let node = self.find(place);
        &mut self.machines[node]
    }

    pub(super) fn any<T>(&mut self, mut items: Vec<T>) -> Option<T> {
        let index = self.rng.pick(&Vec::from_iter(0..items.len()))?;
        Some(items.swap_remove(index))
    }

    fn any_record(&mut self) -> Option<VolumeRecord> {
        self.any(self.state.volumes("").cloned().collect())
    }

    fn any_copy(&mut self, node: usize, is_selected: impl Fn(CopyKind) -> bool) -> Option<String> {
        let copies = self.machines[node].disk.copies.iter();
        let selected = copies.filter(|(_, directory)| is_selected(directory.copy.kind));
        self.any(selected.map(|(name, _)| name.clone()).collect())
    }

    fn submit(&mut self, admitted: Result<Decision, ApiError>) -> Option<()> {
        let decision = admitted.inspect_err(|error| self.log(|| format!("refused: {error}")));
        self.commit(&decision.ok()?.transaction);
        Some(())
    }

    fn is_off(&self, record: &VolumeRecord) -> bool {
        self.machines[Self::index(record.node)].power != Power::On
    }

    /// Returns the writes to the data of a record.
    fn writes_of(&self, record: &VolumeRecord) -> Contents {
        match record.kind == LocalKind::Anonymous {
            true => self.oracle.of(&anonymous_volume(&record.key, "", ANONYMOUS_TARGET)),
            false => self.oracle.of(&record.name),
        }
    }

    pub(super) fn apply(&mut self) -> Option<()> {
        self.submit(admission::apply(
            &self.state,
            &self.env,
            &manifest(self.layout, self.standby),
            false,
        ))
    }

    fn down(&mut self) -> Option<()> {
        self.submit(admission::delete(
            &self.state,
            &self.env,
            &namespace(),
            &DeleteScope::All,
        ))?;
        self.note_deleted_services();
        Some(())
    }

    /// A service that is created again gets new anonymous volumes.
    pub(super) fn note_deleted_services(&mut self) {
        for service in self.state.services().filter(|service| service.deleting) {
            let anonymous = anonymous_volume(&anonymous_service_prefix(service.id), "", ANONYMOUS_TARGET);
            self.oracle.give_up(self.oracle.of(&anonymous), Waiver::Skipped);
            self.deleted.entry(service.id).or_insert(Waiver::Skipped);
            self.may_dispute = true;
        }
    }

    fn down_with_volumes(&mut self) -> Option<()> {
        let named: Vec<String> = self.layout.named().iter().map(|name| format!("shop_{name}")).collect();
        let selection = Selection::new(&self.state, &namespace(), &DeleteScope::All, (&named, &[]));
        let responding = self.machines.iter().filter(|machine| machine.agent.is_some());
        let inventories: BTreeMap<_, _> = responding
            .map(|machine| {
                (
                    machine.id,
                    machine.disk.copies.keys().map(|name| listed(name)).collect(),
                )
            })
            .collect();
        let mut admitted =
            admission::delete_and_forget_directories(&self.state, &self.env, &namespace(), &DeleteScope::All);
        if let Ok(decision) = &mut admitted {
            selection.delete(&self.state, &inventories, &mut decision.transaction);
        }
        self.submit(admitted)?;
        self.deleted
            .extend(self.state.services().map(|service| (service.id, Waiver::Released)));
        self.oracle.give_up(self.oracle.all(), Waiver::Released);
        self.may_dispute = true;
        Some(())
    }

    fn scale(&mut self, replicas: u32) {
        for service in self
            .state
            .services()
            .filter(|service| !service.deleting)
            .cloned()
            .collect::<Vec<_>>()
        {
            self.submit(admission::scale(&self.state, &self.env, &service, replicas));
        }
    }

    pub(super) fn start_move(&mut self, record: &VolumeRecord, node: usize) -> Option<()> {
        let request = MoveRequest {
            key: record.key.clone(),
            target: self.machines[node].id,
            rate_limit: None,
        };
        let started = volume_moves::start(&self.state, self.env.now(), MoveId(self.env.random_u64()), &request);
        self.submit(started.map(|(_, decision)| decision))
    }

    fn set_availability(&mut self, node: usize, availability: Availability) {
        let node = self.state.node(self.machines[node].id);
        if let Some(mut node) = node.filter(|node| node.availability != availability).cloned() {
            node.availability = availability;
            self.write(vec![Op::put(node)]);
        }
    }

    pub(super) fn promote(&mut self, record: &VolumeRecord) -> Option<()> {
        let id = MoveId(self.env.random_u64());
        self.chosen.insert(id);
        let started = volume_moves::promote(&self.state, self.env.now(), id, &record.key, self.is_off(record));
        if started.is_ok() {
            // The operator has accepted the loss.
            self.machines[Self::index(record.node)].is_stopped_on_purpose = false;
        }
        self.submit(started.map(|(_, decision)| decision))
    }

    fn snapshot(&mut self) {
        for record in self.state.volumes("") {
            let machine = &self.machines[Self::index(record.node)];
            let directory = machine
                .disk
                .copies
                .get(&record.name)
                .filter(|_| machine.agent.is_some());
            self.snapshots.extend(directory.cloned());
        }
    }

    fn restore_snapshot(&mut self) -> Option<()> {
        self.may_dispute |= copies::unverified(&self.state).next().is_some();
        let record = self.any_record()?;
        let request = RestoreRequest {
            is_forced: self.is_off(&record),
            key: record.key,
            target: None,
        };
        let plan = volume_moves::plan_restore(&self.state, &request).ok()?;
        let mut downloads = Directories::new();
        for volume in plan.volumes {
            let snapshot = self
                .snapshots
                .iter()
                .rfind(|snapshot| snapshot.copy.volume == volume.name)?;
            let mut download = Directory::new(&volume.name, &self.env);
            download.copy.lineage.uid = snapshot.copy.lineage.uid;
            download.contents = snapshot.contents.clone();
            downloads.insert(volume.name, download);
        }
        let id = MoveId(self.env.random_u64());
        let now = self.env.now();
        let agent = self.machines[Self::index(plan.target)].agent.as_mut()?;
        agent.snapshots.insert(id, downloads);
        self.submit(volume_moves::restore(&self.state, now, id, &request, now).map(|(_, decision)| decision))
    }

    /// Deletes a volume, and returns the name of the deleted copy.
    pub(super) fn remove(&mut self, node: usize, volume: &str) -> Option<String> {
        let contents = self.machines[node].disk.copies.get(volume)?.contents.clone();
        let copy = self.delete(node, volume)?;
        self.oracle.give_up(contents, Waiver::Released);
        self.may_dispute = true;
        Some(copy)
    }

    fn remove_now(&mut self, node: usize) -> Option<()> {
        let mut name = self.any_copy(node, |_| true)?;
        if CopyKind::of(&name) == CopyKind::Current {
            name = self.remove(node, &name)?;
        }
        let machine = Some(&mut self.machines[node]).filter(|machine| machine.may_change(&name))?;
        let mut last = machine.disk.copies.remove(&name)?.contents;
        self.log(|| format!("n{node} purges {name}"));
        last.retain(|write| !(self.machines.iter()).any(|machine| machine.session.is_some() && machine.has(*write)));
        self.oracle.give_up(last.clone(), Waiver::Skipped);
        last.retain(|write| !self.exists(*write));
        self.oracle.give_up(last, Waiver::Released);
        self.may_dispute = true;
        Some(())
    }

    fn prune(&mut self, node: usize) {
        for name in self.machines[node].disk.copies.keys().cloned().collect::<Vec<_>>() {
            let machine = &mut self.machines[node];
            let is_used = machine
                .containers
                .values()
                .any(|container| container.volumes.contains(&name));
            match CopyKind::of(&name) {
                CopyKind::Current if !is_used => drop(self.remove(node, &name)),
                CopyKind::Old if self.bug == Some(InjectedBug::PruneOldCopies) => machine.disk.purge(&name),
                CopyKind::Current | CopyKind::Old | CopyKind::Deleted | CopyKind::Standby => {}
            }
        }
    }

    fn undelete(&mut self) -> Option<()> {
        let holders = (0..NODES).filter(|node| !self.machines[*node].disk.copies.is_empty());
        let node = self.any(holders.collect())?;
        let name = self.any_copy(node, |kind| kind != CopyKind::Current)?;
        let volume = self.machines[node].disk.copies[&name].copy.volume.clone();
        let mut responding = self.machines.iter().filter(|machine| machine.agent.is_some());
        let exists = responding.any(|machine| machine.disk.copies.contains_key(&volume));
        let machine = &mut self.machines[node];
        if exists || !machine.may_change(&name) || !machine.may_change(&volume) {
            return None;
        }
        machine.disk.undelete(&name, &self.env);
        machine.agent.as_mut()?.refresh(&machine.disk, |other| other == volume);
        self.log(|| format!("n{node} undeletes {name}"));
        self.report_facts(node);
        self.may_dispute = true;
        Some(())
    }

    fn adopt_any(&mut self) -> Option<()> {
        let record = self.any_record()?;
        let listed = copies::of(&self.state, &record).into_iter();
        let (node, name) = self.any(
            listed
                .map(|located| (Self::index(located.node.id), located.name.to_string()))
                .collect(),
        )?;
        self.adopt(&record, node, &name)
    }

    pub(super) fn adopt(&mut self, record: &VolumeRecord, node: usize, name: &str) -> Option<()> {
        let request = AdoptRequest {
            key: record.key.clone(),
            node: Some(self.machines[node].id),
            copy: Some(name.to_string()),
            is_forced: self.is_off(record),
        };
        let id = MoveId(self.env.random_u64());
        self.chosen.insert(id);
        self.log(|| format!("adopt {name} on n{node}"));
        self.submit(volume_adoption::adopt(&self.state, self.env.now(), id, &request))
    }

    pub(super) fn adopt_empty(&mut self, record: &VolumeRecord) -> Option<()> {
        self.submit(volume_adoption::start_empty(&self.state, self.env.now(), &record.key))?;
        self.oracle.give_up(self.writes_of(record), Waiver::Skipped);
        Some(())
    }

    /// A failover cannot supersede a fork that its source has not reported, so a later recovery may rightly ask an operator.
    pub(super) fn switch_off(&mut self, node: usize) {
        let machine = &mut self.machines[node];
        let reported = self.state.node(machine.id).map(|known| &known.facts.copies);
        self.may_dispute |= self.state.recovery().is_some() && reported != Some(&machine.disk.list());
        machine.switch_off();
    }

    /// The writes that only this disk had are gone. Replicas need those that other disks have, unless the node had not reported them.
    fn roll_back_disk(&mut self) -> Option<()> {
        let (node, snapshot) = self.disk_snapshot.take()?;
        let machine = Some(&mut self.machines[node]).filter(|machine| machine.power != Power::Destroyed)?;
        let reported = self.state.node(machine.id).map(|known| &known.facts.copies);
        let has_reported = reported == Some(&machine.disk.list());
        let before = machine.writes();
        machine.roll_back(snapshot);
        let mut lost = &before - &machine.writes();
        self.oracle.rolled_back.extend(&lost);
        self.has_rolled_back = true;
        // No record has the lineage of an unverified copy.
        if copies::unverified(&self.state).any(|located| Self::index(located.node.id) == node) {
            self.waive_unrecorded_rollback(node);
        }
        if !has_reported {
            self.oracle.give_up(lost.clone(), Waiver::Skipped);
        }
        lost.retain(|write| !self.exists(*write));
        self.oracle.give_up(lost, Waiver::Released);
        self.may_dispute = true;
        Some(())
    }

    /// Gives up what a restored cluster cannot miss after a rollback of the node: the writes of which it knows no other copy, and
    /// the volumes without a record that the disk now shows as deleted.
    fn waive_unrecorded_rollback(&mut self, node: usize) {
        let mut heard = Contents::new();
        for machine in &self.machines {
            if self
                .state
                .node(machine.id)
                .is_some_and(|known| !known.facts.is_outdated)
            {
                heard.extend(machine.writes());
            }
        }
        self.oracle.release_unheard_rollbacks(&[&heard]);
        for directory in self.machines[node].disk.copies.values() {
            if directory.copy.kind == CopyKind::Deleted && self.state.record_of(&directory.copy.volume).is_none() {
                self.oracle.give_up(directory.contents.clone(), Waiver::Skipped);
            }
        }
    }

    /// Leaves two machines, so that the project can run again.
    fn destroy(&mut self, node: usize) -> Option<()> {
        let others = (0..NODES).filter(|other| *other != node && self.machines[*other].power != Power::Destroyed);
        (others.count() >= 2).then(|| {
            self.machines[node].switch_off();
            self.machines[node].power = Power::Destroyed;
            self.may_dispute = true;
        })
    }

    pub(super) fn remove_node(&mut self, node: usize) -> Option<()> {
        let id = self.machines[node].id;
        self.state.node(id).filter(|_| !self.state.is_ready(id))?;
        self.destroy(node)?;
        let others = self.machines.iter().filter(|machine| machine.session.is_some());
        let volumes = others.flat_map(|machine| machine.disk.copies.values());
        let volumes = volumes.filter(|directory| directory.copy.kind == CopyKind::Current);
        let elsewhere: Contents = volumes.flat_map(|directory| &directory.contents).copied().collect();
        let mut abandoned = &self.machines[node].writes() - &elsewhere;
        abandoned.extend(
            self.state
                .volumes_pinned_to(id)
                .flat_map(|record| self.writes_of(record)),
        );
        self.oracle.give_up(abandoned, Waiver::Skipped);
        self.write(gantry_reconcile::remove_node(&self.state, id));
        Some(())
    }
}

/// Describes a volume as its node lists it.
fn listed(name: &str) -> Volume {
    Volume {
        name: name.to_string(),
        node: String::new(),
        path: String::new(),
        created_at: Timestamp(0),
        size: None,
        labels: BTreeMap::new(),
        device: None,
        anonymous: false,
        users: Vec::new(),
        containers: Vec::new(),
        is_of_service: true,
    }
}
