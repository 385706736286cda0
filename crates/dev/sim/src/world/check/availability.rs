//! Neither a rollout, across all its steps, nor a rebalancing move reduces availability below the limit.

use std::collections::BTreeSet;

use gantry_model::ServiceId;
use gantry_model::object::{NodeStatus, Replica, Slot};
use gantry_model::spec::{Replacement, RolloutEngine};

use super::Checker;

impl Checker {
    /// Checks that a rollout makes at most one batch of slots unavailable.
    pub(super) fn check_rollout(&mut self, now: u64, id: ServiceId) {
        let Some(service) = self.state.service(id).cloned() else {
            return;
        };
        let Some(rollout) = service.rollout.as_deref().filter(|rollout| rollout.is_running()) else {
            self.retired.remove(&id);
            self.batches.remove(&id);
            return;
        };
        let state = &self.state;
        let engine: &RolloutEngine = match rollout.kind {
            gantry_model::object::RolloutKind::Update => &service.spec.update,
            gantry_model::object::RolloutKind::Rollback => &service.spec.rollback,
        };
        let slots: BTreeSet<Slot> = state.replicas_of(id).map(|replica| replica.slot).collect();
        // The batch size is based on the initial slot count, because a node may be removed before the first
        // replacement.
        let batch = self.batches.entry(id).or_default();
        let limit = match engine {
            RolloutEngine::Batches(config) => config.batch(slots.len()),
            RolloutEngine::Window(limits) if limits.replacement == Replacement::Recreate => usize::MAX,
            RolloutEngine::Window(limits) => limits.surge(slots.len()) + limits.unavailable(slots.len()),
        };
        *batch = limit.max(*batch);
        let Some(retired) = self.retired.get_mut(&id) else {
            return;
        };
        // A slot may have had two serving replicas and still have one.
        let settled = |slot: &Slot| {
            let mut own = state.replicas_of(id).filter(|replica| replica.slot == *slot);
            own.any(|replica| {
                let finished = replica.observed.phase.is_terminal() || rollout.failed.contains(&replica.id);
                replica.is_endpoint() || (replica.revision == rollout.to && finished)
            })
        };
        // Slots on a node that is down are not unavailable because of the rollout.
        let lost = |slot: &Slot| {
            let mut left = state
                .replicas_of(id)
                .filter(|replica| replica.slot == *slot && replica.holds_resources());
            left.any(|replica| {
                replica
                    .node
                    .and_then(|node| state.node(node))
                    .is_none_or(|node| node.status == NodeStatus::Down)
            })
        };
        // Pausing, draining or relabelling a node so that it becomes ineligible removes its slot from the rollout.
        let withdrawn = |slot: &Slot| match slot {
            Slot::Node(node) => state.node(*node).is_none_or(|node| {
                !node.is_schedulable()
                    || gantry_scheduler::eligible(
                        node,
                        &service.spec,
                        gantry_scheduler::Tenant::of(state, &service.namespace),
                        None,
                    )
                    .is_err()
            }),
            Slot::Index(_) => false,
        };
        retired.retain(|slot| !settled(slot) && !lost(slot) && !withdrawn(slot));
        let missing = retired.len();
        let batch = *batch;
        if missing > batch && !service.deleting {
            let message = format!(
                "{missing} slots of {} are being replaced at once, the limit is {batch}",
                service.object()
            );
            self.violation(now, "availability", message);
        }
    }

    /// Checks that a relocated replica keeps serving until its successor has served, unless its predecessor still serves.
    pub(super) fn check_successor(&mut self, now: u64, replica: &Replica) {
        // The decision was made before the reports of its entry.
        let is_covered = self
            .before
            .replicas_of(replica.service)
            .any(|other| other.slot == replica.slot && other.id != replica.id && other.is_endpoint());
        if is_covered {
            return;
        }
        let newest = self.served.get(&(replica.service, replica.slot));
        if newest.is_none_or(|created_at| *created_at <= replica.created_at) {
            let message = format!("{} was relocated before its successor served", replica.object());
            self.violation(now, "availability", message);
        }
    }
}
