//! The containers of a replica start and stop in the order of its template, and so do the hooks and probes of each.

use gantry_lifecycle::{CheckKind, HookKind, Operation};
use gantry_model::assignment::ReplicaAssignment;

use super::Checker;
use crate::specs::members;
use crate::world::node::{Container, ContainerKey, Node};

impl Checker {
    /// Checks that a container starts only after the init containers and sidecars before it, and after its dependency.
    pub(crate) fn check_start_order(&mut self, now: u64, node: &Node, item: &ReplicaAssignment, index: usize) {
        let init_count = item.spec.template.init_containers.len();
        let Some(own) = members(&item.spec).nth(index) else {
            return;
        };
        for (position, earlier) in members(&item.spec).take(index).enumerate() {
            let has_completed = has_completed(node, (item.id, position));
            let has_started = has_started(node, (item.id, position));
            let is_satisfied = if earlier.sidecar {
                has_started
            } else if position < init_count {
                has_completed
            } else {
                own.start_after.as_ref() != Some(&earlier.name) || has_started || has_completed
            };
            if !is_satisfied {
                let message = format!("{} of {} started before {}", own.name, item.id, earlier.name);
                self.violation(now, "order", message);
            }
        }
    }

    /// Checks an operation on a running container.
    pub(crate) fn check_operation(
        &mut self,
        now: u64,
        node: &Node,
        item: &ReplicaAssignment,
        index: usize,
        operation: &Operation,
    ) {
        let (Some(spec), Some(Container { progress, .. })) =
            (members(&item.spec).nth(index), node.containers.get(&(item.id, index)))
        else {
            return;
        };
        // The checks and hooks of a simulated auxiliary container never fail, so it stops only with its replica.
        let stops_early = spec.is_auxiliary() && node.runs(item.id);
        let reason = match operation {
            Operation::Check(_) if !progress.post_start => "was checked before its post-start hooks finished",
            Operation::Check(check) if check.kind() != CheckKind::Startup && !progress.startup => {
                "was checked before its startup probe succeeded"
            }
            Operation::Signal { .. } if !progress.pre_stop => "got its stop signal before its pre-stop hooks",
            Operation::Signal { .. } | Operation::Kill | Operation::Hooks(HookKind::PreStop, _) if stops_early => {
                "was stopped before the main containers"
            }
            Operation::Wait
            | Operation::Check(_)
            | Operation::Signal { .. }
            | Operation::Kill
            | Operation::Hooks(..) => return,
        };
        self.violation(now, "order", format!("{} of {} {reason}", spec.name, item.id));
    }

    /// Checks that a replica is reported as ready only after all its containers have started or completed.
    pub(crate) fn check_ready(&mut self, now: u64, node: &Node, item: &ReplicaAssignment) {
        for (index, spec) in members(&item.spec).enumerate() {
            if !has_started(node, (item.id, index)) && !has_completed(node, (item.id, index)) {
                let message = format!("{} is reported as ready before {} has started", item.id, spec.name);
                self.violation(now, "order", message);
            }
        }
    }
}

fn has_started(node: &Node, key: ContainerKey) -> bool {
    node.containers.get(&key).is_some_and(|container| container.has_started)
}

fn has_completed(node: &Node, key: ContainerKey) -> bool {
    let exit = node.containers.get(&key).and_then(|container| container.exit);
    exit.is_some_and(|exit| exit.code == 0) || node.completed.contains(&key)
}
