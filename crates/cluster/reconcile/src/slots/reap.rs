//! Garbage collection of old replicas, replicas on removed nodes, and unused revisions.

use std::collections::BTreeSet;

use gantry_model::object::{HISTORY_REVISIONS, Replica};
use gantry_model::phase::Desired;
use gantry_model::spec::{FailureEffect, Mode, ServiceSpec};
use gantry_state::{Key, Op};

use crate::builder::{Disposition, PlanBuilder};
use crate::plan::{DesiredSlots, HISTORY_PER_SLOT};
use crate::requirements::desired::was_scaled_in;
use crate::requirements::job_results;
use crate::slots::stage;

/// The slots of a service without replicas whose last logs are kept. Each costs a record, and files on its node.
const LOG_SLOTS_MAX: u32 = 32;

/// Deletes the records beyond the history limits.
pub(crate) fn reap(builder: &mut PlanBuilder<'_>, wanted: &DesiredSlots) {
    reap_slots(builder, wanted);
    reap_orphans(builder);
    reap_revisions(builder);
}

fn reap_slots(builder: &mut PlanBuilder<'_>, wanted: &DesiredSlots) {
    let remembered = builder.latest_rejected();
    for &slot in &wanted.slots {
        let replicas = builder.slot(slot);
        if let [_, .., last] = replicas
            && last.observed.phase.is_terminal()
            && stage::was_temporary_blue(builder, last)
            && !builder.locates_data(last)
        {
            builder.terminate(last, "temporary replacement until promotion", Disposition::Remove);
        }
        let current = replicas
            .last()
            .filter(|last| last.desired == Desired::Run)
            .map(|last| last.id);
        let ended = replicas
            .iter()
            .rev()
            .filter(|replica| {
                replica.observed.phase.is_terminal() && Some(replica.id) != current && replica.desired < Desired::Remove
            })
            .filter(|replica| {
                !counts_as_failure(builder, replica)
                    && !remembered.contains(&replica.id)
                    && !builder.locates_data(replica)
            });
        for old in ended.skip(HISTORY_PER_SLOT).collect::<Vec<_>>() {
            builder.terminate(old, "exceeds the history limit of its slot", Disposition::Remove);
        }
    }
}

/// Whether the replica still counts towards a job's backoff limit and must be retained.
fn counts_as_failure(builder: &PlanBuilder<'_>, replica: &Replica) -> bool {
    let spec = &builder.service.spec;
    let limited = spec.job.backoff_limit.is_some() || spec.job.backoff_limit_per_slot.is_some();
    limited
        && builder.service.is_current(replica.revision)
        && (has_counted_failure(spec, replica) || replica.observed.restarts > 0)
}

/// Whether the replica has failed in a way that the job does not ignore.
fn has_counted_failure(spec: &ServiceSpec, replica: &Replica) -> bool {
    job_results::failure_of(spec, replica).is_some_and(|(effect, _)| effect != FailureEffect::Ignore)
}

/// Deletes replicas that no agent will report on: those never placed, unless their job counts them, and those whose node was removed.
pub(crate) fn reap_orphans(builder: &mut PlanBuilder<'_>) {
    for replica in builder.replicas() {
        let never_placed = replica.node.is_none() && replica.desired > Desired::Run;
        let node_gone = replica.desired == Desired::Remove
            && replica.node.is_some_and(|node| builder.view.state.node(node).is_none());
        if (never_placed && !counts_as_failure(builder, replica)) || node_gone {
            builder.delete_replica(replica);
        }
    }
}

fn reap_revisions(builder: &mut PlanBuilder<'_>) {
    let numbers: Vec<u32> = builder
        .view
        .state
        .revisions_of(builder.service.id)
        .map(|revision| revision.number)
        .collect();
    let kept = builder.service.spec.revisions_kept;
    let old = numbers
        .len()
        .saturating_sub(kept.map_or(HISTORY_REVISIONS, |kept| kept.get().into()));
    if old == 0 {
        return;
    }
    let mut used: BTreeSet<u32> = builder.replicas().map(|replica| replica.revision).collect();
    used.insert(builder.service.revision);
    if let Some(rollout) = &builder.service.rollout {
        used.extend([rollout.from, rollout.to]);
    }
    for number in numbers.into_iter().take(old).filter(|number| !used.contains(number)) {
        builder.require_unchanged_service();
        builder.push(Op::Delete(Key::Revision(builder.service.id, number)));
    }
}

/// Decides whether a terminating replica's record is retained.
pub(crate) fn disposition(builder: &PlanBuilder<'_>, replica: &Replica, wanted: &DesiredSlots) -> Disposition {
    if wanted.contains(replica.slot) || builder.locates_data(replica) || keeps_logs(builder, replica) {
        Disposition::Stop
    } else {
        Disposition::Remove
    }
}

/// Whether a replica is stopped instead of removed, so that its logs stay readable: its node no longer runs the service, or the service
/// is scaled to zero. Its record would also keep its temporary volumes.
fn keeps_logs(builder: &PlanBuilder<'_>, replica: &Replica) -> bool {
    let has_node = replica.node.is_some_and(|node| builder.view.state.node(node).is_some());
    let spec = &builder.service.spec;
    let is_scaled_to_zero = spec.mode == (Mode::Replicated { replicas: 0 })
        && !spec.behavior.temporary_anonymous_volumes()
        && replica.slot.index().is_some_and(|index| index < LOG_SLOTS_MAX);
    has_node && (is_scaled_to_zero || (spec.mode == Mode::Global && is_last(builder, replica)))
}

/// Whether no later replica has replaced this one in its slot.
fn is_last(builder: &PlanBuilder<'_>, replica: &Replica) -> bool {
    let newest = builder.slot(replica.slot).last();
    replica.is_active()
        || was_scaled_in(replica)
        || (replica.desired == Desired::Run && newest.is_some_and(|newest| newest.id == replica.id))
}
