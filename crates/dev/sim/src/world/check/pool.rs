//! A machine pool grows only for pending replicas, deletes no machine that is in use, and ends with the machines that it needs.

use gantry_leader::tasks::machines::Pool;
use gantry_model::NodeId;
use gantry_model::object::{Machine, MachinePhase, Replica, Service};
use gantry_state::{Object, Op, State, Transaction};

use super::Checker;
use crate::specs::{BURST, BURST_CPU, MACHINE_CPU};
use crate::world::node::Node;
use crate::world::pool::Provider;

impl Checker {
    /// Checks the machines that a write of the scaler adds to the state that it was decided on.
    pub(crate) fn check_growth(&mut self, now: u64, pool: &Pool, state: &State, write: &Transaction) {
        let added = write.ops.iter().filter(|op| adds_machine(state, op)).count();
        let existing = state.machines().filter(|machine| exists(machine)).count();
        let staying = state.machines().filter(|machine| is_staying(machine)).count();
        let pending = state.replicas().filter(|replica| is_pending(replica)).count();
        let allowed = pending.max((pool.min as usize).saturating_sub(staying));
        if added > allowed || (added > 0 && existing + added > pool.max as usize) {
            let message = format!("{added} machines are added to {existing} for {pending} pending replicas");
            self.violation(now, "pool-growth", message);
        }
    }

    /// Checks a machine whose node the scaler has just removed.
    pub(super) fn check_retirement(&mut self, now: u64, machine: &Machine, nodes: &[Node]) {
        let Some(node) = nodes.iter().find(|node| node.id == machine.id) else {
            return;
        };
        let name = &machine.name;
        if let Some(directory) = node.disk.directories().next() {
            let message = format!("{name} is deleted with a copy of {}", directory.copy.volume);
            self.violation(now, "pool-data", message);
        }
        if node.csi.can_write {
            self.violation(now, "pool-data", format!("{name} is deleted with a mounted CSI volume"));
        }
        if let Some(replica) = node.running().next() {
            self.violation(now, "pool-replicas", format!("{name} is deleted while {replica} runs"));
        }
    }

    /// Checks that the provider is asked to delete only a machine that has no node and cannot join.
    pub(crate) fn check_machine_deletion(&mut self, now: u64, id: NodeId) {
        if self.state.node(id).is_some() || !self.state.is_revoked(&id.to_string()) {
            self.violation(now, "pool-deletion", format!("{id} has a node, or can still join"));
        }
    }

    /// Describes a machine that is missing, leaked or needless, or is still on its way in or out.
    pub(crate) fn unsettled_pool(&self, provider: &Provider, nodes: &[Node]) -> Option<String> {
        let machines = Vec::from_iter(self.state.machines().filter(|machine| exists(machine)));
        if let Some(machine) = machines.iter().find(|machine| machine.phase != MachinePhase::Running) {
            return Some(format!("a machine is not running: {machine:?}"));
        }
        let instances = &provider.cloud.instances;
        if provider.cloud.is_busy() || instances.len() != machines.len() {
            return Some(format!(
                "the provider has {instances:?} for {} machines",
                machines.len()
            ));
        }
        let min = provider.pool.min as usize;
        if machines.len() < min {
            return Some("the pool is below its minimum".to_string());
        }
        let headroom = self.state.cluster()?.config.consolidation.headroom;
        if machines.len() == min || headroom > 0 || self.state.replicas().any(is_pending) {
            return None;
        }
        let mut own = nodes.iter().filter(|node| self.state.machine(node.id).is_some());
        let needless = own.find(|node| !node.removed && !self.is_in_use(node))?;
        Some(format!("the empty machine {} is not deleted", needless.name()))
    }

    fn is_in_use(&self, node: &Node) -> bool {
        let mut replicas = self.state.replicas_on(node.id);
        replicas.any(|replica| replica.holds_resources() && replica.slot.index().is_some())
            || node.disk.directories().next().is_some()
            || self.state.volumes("").any(|record| record.node == node.id)
            // Even an aborted move keeps its target, for as long as its record is retained.
            || self.state.volume_moves().any(|record| record.transfer.target == node.id)
    }

    /// Returns whether the service needs the pool, and that has no room for all of it even at its maximum.
    pub(crate) fn exceeds_pool(&self, service: &Service, pool: &Pool) -> bool {
        if service.name.as_str() != BURST {
            return false;
        }
        let machines = Vec::from_iter(self.state.machines().filter(|machine| exists(machine)));
        let vacancies = u64::from(pool.max).saturating_sub(machines.len() as u64);
        let mut room = vacancies * (MACHINE_CPU.0 / BURST_CPU.0);
        for machine in machines {
            room += MACHINE_CPU.0.saturating_sub(self.reserved_cpu(machine.id)) / BURST_CPU.0;
        }
        let own = self.state.replicas_of(service.id);
        own.filter(|replica| is_pending(replica)).count() as u64 > room
    }

    /// Returns the millicores that the replicas on a node reserve.
    fn reserved_cpu(&self, node: NodeId) -> u64 {
        let holding = self.state.replicas_on(node).filter(|replica| replica.holds_resources());
        let specs = holding.filter_map(|replica| self.state.effective_spec(replica));
        let reservations = specs.map(|spec| spec.reserved());
        reservations.map(|(cpu, _)| cpu.0).sum()
    }
}

fn adds_machine(state: &State, op: &Op) -> bool {
    let Op::Put(object) = op else { return false };
    matches!(object.as_ref(), Object::Machine(machine) if state.machine(machine.id).is_none())
}

fn exists(machine: &Machine) -> bool {
    machine.phase != MachinePhase::Deleted
}

fn is_staying(machine: &Machine) -> bool {
    exists(machine) && machine.phase != MachinePhase::Deleting
}

fn is_pending(replica: &Replica) -> bool {
    replica.is_active() && replica.node.is_none()
}
