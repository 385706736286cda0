//! A machine: its disk, its containers, its agent, and the messages of that agent's session.

use std::collections::BTreeMap;

use gantry_env::Env;
use gantry_model::object::{NodeFacts, Replica};
use gantry_model::phase::{Desired, Phase};
use gantry_model::spec::{LocalKind, anonymous_volume, is_anonymous_volume};
use gantry_model::volume_copy::{COPY_RETENTION, CopyKind};
use gantry_model::volume_move::MoveAssignment;
use gantry_model::{MoveId, NodeId, ReplicaId, ServiceId, Timestamp};
use gantry_state::State;

use crate::models::disk::{Contents, Directories, Disk, MoveRecord, WriteId};
use crate::models::volume_agent::Agent;

/// The mount point of the anonymous volume.
pub(super) const ANONYMOUS_TARGET: &str = "/var/lib/db";

/// Whether a machine runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Power {
    On,
    Off,
    /// It never returns. Its disk is kept only for the checks.
    Destroyed,
}

/// How far a replica's container has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Activity {
    /// It does not run.
    Idle,
    /// It has started as a leader has assigned.
    Started,
    /// It has started from its record, before its agent could learn whether it is still wanted.
    Restarted,
    /// It acknowledges writes.
    Serving,
}

/// A replica on a machine.
#[derive(Debug, Clone)]
pub(super) struct Container {
    pub(super) service: ServiceId,
    /// `NAMESPACE/SERVICE`.
    pub(super) user: String,
    pub(super) volumes: Vec<String>,
    pub(super) is_leased: bool,
    pub(super) desired: Desired,
    pub(super) phase: Phase,
    pub(super) started_at: Option<Timestamp>,
    pub(super) activity: Activity,
}

/// What the leader sends to a node.
pub(super) struct Assignments {
    moves: Vec<MoveAssignment>,
    recovery: Option<Timestamp>,
    replicas: BTreeMap<ReplicaId, Container>,
}

/// The connection of an agent to the leader. One message in each direction can be delayed.
#[derive(Default)]
pub(super) struct Session {
    pub(super) inbox: Option<Assignments>,
    /// The revision of the last assignments.
    pub(super) revision: u64,
    pub(super) has_received: bool,
    pub(super) outbox: Option<NodeFacts>,
    /// The last facts.
    pub(super) facts: NodeFacts,
}

/// A machine.
pub(super) struct Machine {
    pub(super) id: NodeId,
    pub(super) power: Power,
    /// Incremented whenever it loses power.
    pub(super) boot: u32,
    pub(super) disk: Disk,
    pub(super) containers: BTreeMap<ReplicaId, Container>,
    pub(super) agent: Option<Agent>,
    pub(super) session: Option<Session>,
    /// When it last renewed its lease.
    pub(super) renewed_at: Timestamp,
    pub(super) has_disk_pressure: bool,
    pub(super) fails_next_action: bool,
    /// Whether its agent has stopped cleanly, and has not started again.
    pub(super) is_stopped_on_purpose: bool,
    /// The recovery in the saved assignments.
    recovery: Option<Timestamp>,
}

/// Everything on a machine's disk at one time.
pub(super) struct DiskSnapshot {
    copies: Directories,
    moves: BTreeMap<MoveId, MoveRecord>,
    containers: BTreeMap<ReplicaId, Container>,
    recovery: Option<Timestamp>,
}

impl Container {
    fn new(state: &State, replica: &Replica) -> Self {
        let revision = state.revision_without_changes(replica);
        let volumes = state.claims_of(replica).into_iter().map(|claim| match claim.kind {
            LocalKind::Anonymous => anonymous_volume(&claim.key, "", ANONYMOUS_TARGET),
            LocalKind::Named | LocalKind::Memory | LocalKind::Bind => claim.name,
        });
        Self {
            service: replica.service,
            user: format!("{}/{}", replica.namespace, replica.service_name),
            volumes: volumes.collect(),
            is_leased: revision.is_some_and(|revision| revision.spec.is_leased()),
            desired: gantry_leader::dispatch::assigned_state(replica),
            phase: Phase::Assigned,
            // A recovered cluster may assign a replica that its node has run and removed.
            started_at: (replica.observed.phase >= Phase::Running).then_some(replica.created_at),
            activity: Activity::Idle,
        }
    }

    /// Returns whether only the report of its removal remains.
    pub(super) fn is_removed(&self) -> bool {
        self.desired == Desired::Remove && self.phase.is_terminal()
    }

    pub(super) const fn stop(&mut self) {
        self.phase = Phase::Stopped;
        self.activity = Activity::Idle;
    }
}

impl Assignments {
    pub(super) fn of(state: &State, node: NodeId) -> Self {
        let replicas = state.replicas_on(node);
        Self {
            moves: state.move_assignments(node),
            recovery: state
                .recovery()
                .filter(|recovery| recovery.is_reconciled)
                .map(|recovery| recovery.at),
            replicas: replicas
                .map(|replica| (replica.id, Container::new(state, replica)))
                .collect(),
        }
    }
}

impl Machine {
    pub(super) fn new(id: NodeId) -> Self {
        Self {
            id,
            power: Power::Off,
            boot: 0,
            disk: Disk::default(),
            containers: BTreeMap::new(),
            agent: None,
            session: None,
            renewed_at: Timestamp(0),
            has_disk_pressure: false,
            fails_next_action: false,
            is_stopped_on_purpose: false,
            recovery: None,
        }
    }

    pub(super) fn switch_on(&mut self) {
        if self.power != Power::Destroyed && self.agent.is_none() {
            self.power = Power::On;
            self.is_stopped_on_purpose = false;
            self.agent = Some(Agent::start(&self.disk));
        }
    }

    pub(super) fn stop_agent(&mut self) {
        self.agent = None;
        self.session = None;
    }

    pub(super) fn switch_off(&mut self) {
        self.stop_agent();
        if self.power == Power::On {
            self.power = Power::Off;
            self.boot += 1;
        }
        for container in self.containers.values_mut() {
            container.activity = Activity::Idle;
        }
    }

    pub(super) fn snapshot_disk(&self) -> DiskSnapshot {
        DiskSnapshot {
            copies: self.disk.copies.clone(),
            moves: self.disk.moves.clone(),
            containers: self.containers.clone(),
            recovery: self.recovery,
        }
    }

    /// Boots from a snapshot of the disk.
    pub(super) fn roll_back(&mut self, snapshot: DiskSnapshot) {
        self.disk.copies = snapshot.copies;
        self.disk.moves = snapshot.moves;
        self.containers = snapshot.containers;
        self.recovery = snapshot.recovery;
        self.switch_off();
        self.switch_on();
    }

    /// Returns whether a complete copy on the disk has the write.
    pub(super) fn has(&self, write: WriteId) -> bool {
        self.disk
            .directories()
            .any(|directory| directory.contents.contains(&write))
    }

    pub(super) fn writes(&self) -> Contents {
        self.disk
            .directories()
            .flat_map(|directory| &directory.contents)
            .copied()
            .collect()
    }

    pub(super) fn receive(&mut self, assignments: Assignments) {
        let is_kept = |own: &Container, assigned: &Container| !own.is_removed() || assigned.desired == Desired::Remove;
        (self.containers).retain(|id, own| {
            assignments
                .replicas
                .get(id)
                .is_some_and(|assigned| is_kept(own, assigned))
        });
        for (id, assigned) in assignments.replicas {
            let desired = assigned.desired;
            let container = self.containers.entry(id).or_insert(assigned);
            container.desired = container.desired.max(desired);
        }
        self.recovery = assignments.recovery;
        if let (Some(agent), Some(session)) = (&mut self.agent, &mut self.session) {
            agent.assigned = Some(assignments.moves);
            session.has_received = true;
        }
    }

    /// Starts and stops containers. Returns whether any has changed.
    pub(super) fn run_containers(&mut self, env: &dyn Env) -> bool {
        let Some(agent) = &mut self.agent else { return false };
        let is_current = self.session.as_ref().is_some_and(|session| session.has_received);
        let mut has_changed = false;
        for container in self
            .containers
            .values_mut()
            .filter(|container| !container.phase.is_terminal())
        {
            let is_blocked = container.volumes.iter().any(|volume| agent.is_reserved(volume));
            if container.desired >= Desired::Stop {
                container.stop();
            } else if container.activity == Activity::Idle && !is_blocked && (is_current || !container.is_leased) {
                for volume in &container.volumes {
                    self.disk.mount(volume, container.user.clone(), env);
                    (agent.volumes).extend((!is_anonymous_volume(volume)).then(|| (volume.clone(), env.now())));
                }
                let is_first = container.started_at.replace(env.now()).is_none() && is_current;
                container.activity = if is_first {
                    Activity::Started
                } else {
                    Activity::Restarted
                };
                container.phase = Phase::Running;
            } else {
                continue;
            }
            has_changed = true;
        }
        has_changed
    }

    /// Returns the volumes of the replicas that have not terminated.
    pub(super) fn mounted(&self) -> Vec<String> {
        let live = self
            .containers
            .values()
            .filter(|container| !container.phase.is_terminal());
        live.flat_map(|container| container.volumes.clone()).collect()
    }

    /// Forks the copies that are used after a recovery, purges the deleted copies that are due, and lists the rest.
    pub(super) fn maintain_inventory(&mut self, env: &dyn Env) {
        let Some(agent) = &mut self.agent else { return };
        let wanted = self
            .containers
            .values()
            .filter(|container| container.desired == Desired::Run);
        for volume in wanted
            .flat_map(|container| &container.volumes)
            .filter(|_| self.recovery.is_some())
        {
            let directory = self.disk.copies.get_mut(volume);
            if let Some(directory) = directory.filter(|directory| directory.copy.lineage.recovery != self.recovery) {
                directory.fork(env);
                directory.copy.lineage.recovery = self.recovery;
            }
        }
        let deleted = self
            .disk
            .copies
            .iter()
            .filter(|(_, directory)| directory.copy.kind == CopyKind::Deleted);
        let oldest = deleted.min_by_key(|(_, directory)| directory.copy.at);
        let due = oldest
            .filter(|(_, directory)| self.has_disk_pressure || env.now().since(directory.copy.at) >= COPY_RETENTION);
        if let Some(name) = due
            .map(|(name, _)| name.clone())
            .filter(|name| !agent.is_adopting(name))
        {
            self.disk.purge(&name);
        }
        agent.copies = self.disk.list();
        agent.measure(&self.disk);
    }

    /// Serves `RemoveVolume` for a volume. Returns the name of the deleted copy, unless the agent refuses.
    pub(super) fn delete(&mut self, volume: &str, env: &dyn Env) -> Option<String> {
        let is_mounted = self.mounted().iter().any(|name| name == volume);
        let agent = self
            .agent
            .as_mut()
            .filter(|agent| !is_mounted && !agent.is_reserved(volume))?;
        agent.volumes.remove(volume);
        self.disk.delete(volume, env)
    }

    /// Returns whether the agent accepts a request for a copy.
    pub(super) fn may_change(&self, name: &str) -> bool {
        self.agent.as_ref().is_some_and(|agent| !agent.is_reserved(name))
    }
}
