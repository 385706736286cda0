//! The storage of a simulated node: its CSI volume, the writes of its replicas to local volumes, and the moves of those.
//!
//! The agent learns of attachments and moves from its assignment set, and answers in its facts, so both have the delays and the faults
//! of its session. Out of scope: backups, clean stops and the deletion of volumes, which [`crate::data`] covers.

use gantry_env::Seeded;
use gantry_model::assignment::ReplicaAssignment;
use gantry_model::csi::CsiPhase;
use gantry_model::object::NodeFacts;
use gantry_model::spec::is_anonymous_volume;
use gantry_model::volume_move::{MoveAction, Transfer};
use gantry_model::{ReplicaId, Timestamp};

use super::{Node, Worker};
use crate::models::disk::{Directories, Effect, Halt};
use crate::models::volume_agent::{Agent as VolumeAgent, Surroundings};
use crate::script::{Feature, Host, Script};
use crate::specs::local_volumes;
use crate::world::World;

/// The agent takes a step with its volumes in one of this many ticks.
const TICKS_PER_STEP: u64 = 3;
/// A replica writes in one of this many steps.
const STEPS_PER_WRITE: u64 = 3;
/// A standby copy is updated in one of this many steps.
const STEPS_PER_REPLICATION: u64 = 12;
/// Until the faults heal, one in this many actions of a move fails.
const ACTIONS_PER_FAILURE: u64 = 40;

impl Node {
    /// Returns the facts that describe its volumes.
    pub(crate) fn storage_facts(&self, script: &Script) -> NodeFacts {
        let mut facts = NodeFacts::default();
        if script.has(Feature::Volumes) {
            facts = self.volume_agent.facts();
        } else {
            let named = self.disk.copies.keys().filter(|name| !is_anonymous_volume(name));
            facts.volumes = named.map(|name| (name.clone(), Timestamp(0))).collect();
        }
        if script.has(Feature::Csi) {
            facts.csi = self.csi.report(&self.name()).into();
        }
        facts
    }

    /// Returns whether the stored facts lack something that a move or an attachment may wait for.
    pub(crate) fn has_storage_news(&self, stored: &NodeFacts, script: &Script) -> bool {
        if !script.has(Feature::Volumes) && !script.has(Feature::Csi) {
            return false;
        }
        let own = self.storage_facts(script);
        own.volume_moves != stored.volume_moves || own.copies != stored.copies || own.csi != stored.csi
    }

    /// Passes the moves and the attachment of a new assignment set on.
    pub(super) fn assign_storage(&mut self) {
        let Some(assignment) = self.agent.as_ref().and_then(|agent| agent.set.node()) else {
            return;
        };
        self.volume_agent.assigned = Some(assignment.volume_moves.clone());
        self.csi.assigned = assignment.csi.as_ref().and_then(|csi| csi.attachments.first().cloned());
    }

    /// Returns whether a container must wait, because a move holds its local volumes, or its CSI volume is not published.
    pub(super) fn lacks_volumes(&self, item: &ReplicaAssignment) -> bool {
        let volumes = local_volumes(item.service, &item.spec, item.slot);
        volumes.iter().any(|volume| self.volume_agent.is_reserved(volume))
            || (uses_csi(item) && !(self.is_csi_granted() && self.csi.can_write))
    }

    fn is_csi_granted(&self) -> bool {
        let attachment = self.csi.assigned.as_ref();
        attachment.is_some_and(|attachment| attachment.phase == CsiPhase::Attached)
    }

    /// Returns the local volumes of its running containers.
    fn mounted(&self) -> Vec<String> {
        let running = self.containers.values().filter(|container| container.exit.is_none());
        running.flat_map(|container| container.volumes.clone()).collect()
    }

    /// Iterates over the replicas that have a running container on a local volume.
    pub(crate) fn users_of<'a>(&'a self, volume: &'a String) -> impl Iterator<Item = ReplicaId> + 'a {
        let containers = self.containers.iter();
        let users = containers.filter(|(_, container)| container.exit.is_none() && container.volumes.contains(volume));
        users.map(|((replica, _), _)| *replica)
    }

    fn advance_csi(&mut self) {
        let mut workers = self.agent.iter().flat_map(|agent| agent.workers.values());
        let is_needed = workers.any(Worker::needs_csi_volume);
        let mut containers = self.containers.values();
        let is_mounted = containers.any(|container| container.uses_csi && container.exit.is_none());
        if is_needed && self.is_csi_granted() {
            self.csi.stage();
        } else if !is_mounted {
            self.csi.unstage();
        }
    }
}

impl Worker {
    fn needs_csi_volume(&self) -> bool {
        uses_csi(&self.item) && !self.machine.observed().phase.is_terminal()
    }
}

pub(super) fn uses_csi(item: &ReplicaAssignment) -> bool {
    !item.spec.placement.attached_volumes.is_empty()
}

impl World {
    /// Has the agent take the next steps with its volumes, and report at once what that changes.
    pub(super) fn advance_storage(&mut self, node: usize) {
        let has_storage = self.script.has(Feature::Volumes) || self.script.has(Feature::Csi);
        if !has_storage || !self.rng.one_in(TICKS_PER_STEP) {
            return;
        }
        let before = self.nodes[node].storage_facts(&self.script);
        self.nodes[node].advance_csi();
        self.check.check_csi_writers(self.now, &self.nodes);
        if self.script.has(Feature::Volumes) {
            self.write_to_volumes(node);
            let machine = &mut self.nodes[node];
            for (transfer, action) in machine.volume_agent.actions(machine.id) {
                self.perform_move_action(node, &transfer, action);
            }
        }
        let machine = &mut self.nodes[node];
        if machine.has_storage_news(&before, &self.script)
            && let Some(agent) = &mut machine.agent
        {
            agent.beat_at = self.now;
        }
    }

    /// Has the running replicas write to their local volumes, until the repairs.
    fn write_to_volumes(&mut self, node: usize) {
        if self.check.repaired_at.is_some() || !self.rng.one_in(STEPS_PER_WRITE) {
            return;
        }
        let Node {
            id, containers, disk, ..
        } = &mut self.nodes[node];
        for ((replica, _), container) in containers {
            if container.exit.is_none() && container.is_main && self.check.keeps_writing(*replica) {
                self.check
                    .data_written(self.now, (*id, disk), *replica, &container.volumes);
            }
        }
    }

    /// On a replica's first start, creates the volumes that its node lacks, and writes to all of them.
    pub(super) fn mount_volumes(&mut self, node: usize, item: &ReplicaAssignment) {
        let volumes = local_volumes(item.service, &item.spec, item.slot);
        if volumes.is_empty() || !self.check.is_first_start(item.id) {
            return;
        }
        let env = Seeded::new(item.id.0, self.node_wall(node));
        let machine = &mut self.nodes[node];
        for volume in &volumes {
            let user = format!("{}/{}", item.namespace, item.service_name);
            machine.disk.mount(volume, user, &env);
        }
        machine.volume_agent.refresh(&machine.disk, |_| true);
        machine.volume_agent.measure(&machine.disk);
        self.check
            .data_written(self.now, (machine.id, &mut machine.disk), item.id, &volumes);
    }

    /// Starts the part of a new agent that moves volumes, from what the disk has.
    pub(super) fn start_volume_agent(&mut self, node: usize) {
        let machine = &mut self.nodes[node];
        machine.volume_agent = VolumeAgent::start(&machine.disk);
        machine.volume_agent.measure(&machine.disk);
        machine.csi.assigned = None;
    }

    fn perform_move_action(&mut self, node: usize, transfer: &Transfer, action: MoveAction) {
        let is_replication = action == MoveAction::Replicate;
        if is_replication && !self.rng.one_in(STEPS_PER_REPLICATION) {
            return;
        }
        let fails = !is_replication && !self.healed && self.rng.one_in(ACTIONS_PER_FAILURE);
        let served = self.serve_volumes(node, transfer, action);
        let env = Seeded::new(self.rng.next_u64(), self.node_wall(node));
        let machine = &mut self.nodes[node];
        let around = Surroundings {
            mounted: machine.mounted(),
            disk: &mut machine.disk,
            env: &env,
            served,
        };
        let outcome = match fails {
            true => Err(Halt::Failed("injected".to_string())),
            false => machine.volume_agent.perform(transfer, action, around),
        };
        if !matches!(outcome, Err(Halt::Waiting)) {
            self.trace.log(self.now, || {
                format!(
                    "node {node} {action:?} of {} {:?}: {outcome:?}",
                    transfer.id, transfer.names
                )
            });
        }
        if let Err(Halt::Failed(reason)) = outcome {
            machine.volume_agent.fail(transfer, action, reason);
        }
        for effect in std::mem::take(&mut machine.disk.effects) {
            if let Effect::Activated(transfer, directory) = effect {
                self.check.data_activated(self.now, &self.nodes, &transfer, &directory);
            }
        }
    }

    /// Returns the volumes that the source of a transfer sends to the node `target` for an action, if it is reachable and serves them.
    fn serve_volumes(&mut self, target: usize, transfer: &Transfer, action: MoveAction) -> Option<Directories> {
        let source = self.nodes.iter().position(|node| node.id == transfer.source)?;
        let is_cut =
            self.is_cut(Host::Node(source), Host::Node(target)) || self.is_cut(Host::Node(target), Host::Node(source));
        let machine = &self.nodes[source];
        if is_cut || machine.agent.is_none() || !machine.volume_agent.serves(transfer.id, action) {
            return None;
        }
        if action == MoveAction::Replicate {
            let complete = self.nodes[target].disk.complete_copies(transfer);
            let machine = &mut self.nodes[source];
            machine.disk.freeze_for_standby(transfer, &complete);
            machine.volume_agent.copies = machine.disk.list();
        }
        Some(self.nodes[source].disk.volumes_of(transfer))
    }
}
