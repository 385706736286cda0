//! Planned stops and removals of nodes, after which no acknowledged write may be missing. It follows the agent's `planned_stop`.

use gantry_model::object::NodeCondition;
use gantry_model::volume_copy::CopyKind;
use gantry_model::volume_move::{MoveAction, MovePhase, Transfer};
use gantry_model::{DurationMs, Timestamp};

use super::machine::Activity;
use super::script::Audience;
use super::world::World;
use crate::InjectedBug;
use crate::models::disk::{Contents, Directory};
use crate::models::volume_agent::Surroundings;

/// One in this many last copies is not complete before the machine must power off.
const LAST_COPY_FAILS_EVERY: u64 = 3;

/// What stops on purpose.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stop {
    /// The agent. Its containers write until their lease expires.
    Agent,
    /// The machine, with all its containers.
    Machine,
}

impl World {
    /// Stops a node's agent or machine cleanly, right after its replicas have acknowledged a write.
    pub(super) fn stop_cleanly(&mut self, node: usize, stop: Stop, audience: Audience) -> Option<()> {
        let transfers = self.machines[node]
            .agent
            .as_ref()?
            .outgoing_standbys(self.machines[node].id);
        self.env.advance(DurationMs::secs(1));
        self.write_data(node);
        self.machines[node].is_stopped_on_purpose = self.is_undisturbed(node);
        if stop == Stop::Machine {
            for container in self.machines[node].containers.values_mut() {
                container.activity = Activity::Idle;
            }
        }
        if self.bug != Some(InjectedBug::UnannouncedStop) {
            for transfer in transfers {
                let last_copy = self.announce_to_target(&transfer, stop);
                self.machines[node]
                    .agent
                    .as_mut()?
                    .report_planned_stop(transfer, last_copy);
            }
            if audience == Audience::All {
                self.send_last_facts(node, stop);
            }
        }
        match stop {
            Stop::Agent => self.machines[node].stop_agent(),
            Stop::Machine => self.switch_off(node),
        }
        Some(())
    }

    /// Returns whether the node knows its standby copies, and no earlier failure has led to a promotion that is still running.
    fn is_undisturbed(&self, node: usize) -> bool {
        let machine = &self.machines[node];
        let is_promoting = self.state.volume_moves().any(|record| {
            record.transfer.is_failover() && record.transfer.source == machine.id && record.phase.is_running()
        });
        machine.session.as_ref().is_some_and(|session| session.has_received)
            && self.state.is_ready(machine.id)
            && !is_promoting
            && self.proposal.is_none()
    }

    /// Returns the time of the last copy, if the target has made one.
    fn announce_to_target(&mut self, transfer: &Transfer, stop: Stop) -> Option<Timestamp> {
        let target = Self::index(transfer.target);
        let phase = self.machines[target]
            .agent
            .as_mut()?
            .receive_announcement(transfer.id)?;
        if stop == Stop::Agent || phase != MovePhase::Standby || self.rng.one_in(LAST_COPY_FAILS_EVERY) {
            return None;
        }
        self.raise_checkpoints(target, transfer);
        let served = self.served(transfer, MoveAction::Replicate);
        let machine = &mut self.machines[target];
        // A crash that is due in the target's next action waits for a regular one.
        let crash_after = machine.disk.crash_after.take();
        let around = Surroundings {
            mounted: machine.mounted(),
            disk: &mut machine.disk,
            env: &self.env,
            served,
        };
        let agent = machine.agent.as_mut()?;
        // A replication never ends, so its outcome is in the report.
        drop(agent.perform(transfer, MoveAction::Replicate, around));
        let last_copy = agent.followed_copy(transfer.id);
        machine.disk.crash_after = crash_after;
        self.check_effects(target);
        last_copy
    }

    fn send_last_facts(&mut self, node: usize, stop: Stop) -> Option<()> {
        self.machines[node].session.as_ref()?;
        let machine = &mut self.machines[node];
        machine.agent.as_mut()?.copies = machine.disk.list();
        let mut facts = self.facts(node)?;
        if stop == Stop::Machine {
            facts.conditions.insert(NodeCondition::ShutDown);
        }
        self.register(node, facts);
        Some(())
    }

    /// Checks that the leader has not replaced the volume of a node that was stopped on purpose with a copy that lacks writes.
    pub(super) fn check_automatic_promotion(&mut self, transfer: &Transfer, promoted: &Directory) {
        let node = Self::index(transfer.source);
        let source = &self.machines[node];
        let volume = &promoted.copy.volume;
        let Some(original) = source.disk.copies.get(volume).filter(|_| source.is_stopped_on_purpose) else {
            return;
        };
        let lost = &original.contents - &promoted.contents;
        if !lost.is_empty() {
            let message = format!("a promotion after the clean stop of n{node} lost the writes {lost:?} to {volume}");
            self.violate("planned-stop", message);
        }
    }

    /// Runs `node rm` without `--abandon-volumes`.
    pub(super) fn remove_node_if_accepted(&mut self, node: usize) -> Option<()> {
        let id = self.machines[node].id;
        let known = self.state.node(id).filter(|_| !self.state.is_ready(id))?;
        let is_refused = match self.bug {
            Some(InjectedBug::RemoveLastCopy) => self.state.volumes_holding(known).next().is_some(),
            _ => !gantry_reconcile::describe_data_holding(&self.state, known).is_empty(),
        };
        if is_refused {
            self.log(|| format!("refused: n{node} holds data"));
            return None;
        }
        let endangered = self.endangered_writes(node);
        self.remove_node(node)?;
        if !endangered.is_empty() {
            let message = format!("n{node} was removed with the writes {endangered:?}, which no node that is up has");
            self.violate("node-removal", message);
        }
        Some(())
    }

    /// Returns the required writes on the node that no node that is up has, to volumes whose own node is down. It is empty if the cluster
    /// cannot know the node's disk, or a restore or a rollback has misled it.
    fn endangered_writes(&self, node: usize) -> Contents {
        let machine = &self.machines[node];
        let reported = self.state.node(machine.id).map(|known| &known.facts.copies);
        let mut endangered = Contents::new();
        if reported != Some(&machine.disk.list()) || self.state.recovery().is_some() || self.has_rolled_back {
            return endangered;
        }
        for directory in machine.disk.directories() {
            let record = self.state.record_of(&directory.copy.volume);
            let is_unreachable =
                record.is_some_and(|record| record.deleted_at.is_none() && !self.state.is_ready(record.node));
            if is_unreachable && directory.copy.kind != CopyKind::Deleted {
                endangered.extend(&directory.contents);
            }
        }
        for other in self.machines.iter().filter(|other| self.state.is_ready(other.id)) {
            endangered = &endangered - &other.writes();
        }
        &endangered - &self.oracle.waived()
    }
}
