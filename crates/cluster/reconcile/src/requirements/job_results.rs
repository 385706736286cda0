//! What the replicas of a job have achieved, under its rules for failure and success.
//!
//! **Invariant:** the results follow from the records of the replicas, so `reap` retains every replica that counts.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::object::{Replica, Service, Slot, StopCause};
use gantry_model::phase::{Desired, ObservedContainer, Phase};
use gantry_model::spec::{CONDITION_DISRUPTED, ConditionPattern, FailureEffect, FailureRule, ServiceSpec, SuccessRule};
use gantry_state::State;

/// The results of the current revision of a job.
#[derive(Debug, Default)]
pub struct JobResults<'a> {
    /// The slots that have succeeded.
    pub succeeded: BTreeSet<Slot>,
    /// The slots that have failed and are not retried, because of their own backoff limit or a failure rule.
    pub failed_slots: BTreeSet<Slot>,
    /// The number of failed replicas that no rule ignores.
    pub failed_replicas: u32,
    /// The same, plus the restarts of containers.
    pub(crate) failures: u32,
    /// A replica that fails the whole job, and the index of the rule that it matches.
    pub(crate) fatal: Option<(&'a Replica, usize)>,
}

impl<'a> JobResults<'a> {
    /// Counts the replicas of a job.
    #[must_use]
    pub fn of(state: &'a State, service: &Service) -> Self {
        let spec = &*service.spec;
        let mut results = Self::default();
        let mut by_slot: BTreeMap<Slot, u32> = BTreeMap::new();
        let has_free_restarts = spec.has_free_restarts();
        for replica in state
            .replicas_of(service.id)
            .filter(|replica| service.is_current(replica.revision))
        {
            if has_succeeded(spec, replica) {
                results.succeeded.insert(replica.slot);
            }
            let failure = failure_of(spec, replica);
            let is_counted = failure.is_some_and(|(effect, _)| effect != FailureEffect::Ignore);
            let restarts = if has_free_restarts {
                0
            } else {
                replica.observed.restarts
            };
            let failures = restarts.saturating_add(is_counted.into());
            results.failed_replicas += u32::from(is_counted);
            results.failures = results.failures.saturating_add(failures);
            if let Some((FailureEffect::FailJob, rule)) = failure {
                results.fatal = Some((replica, rule));
            }
            if let Some(limit) = spec.job.backoff_limit_per_slot {
                let of_slot = by_slot.entry(replica.slot).or_default();
                *of_slot = of_slot.saturating_add(failures);
                if *of_slot > limit || matches!(failure, Some((FailureEffect::FailSlot, _))) {
                    results.failed_slots.insert(replica.slot);
                }
            }
        }
        results.failed_slots.retain(|slot| !results.succeeded.contains(slot));
        results
    }

    /// Whether one of the job's success rules holds.
    pub(crate) fn meets_success_rule(&self, spec: &ServiceSpec) -> bool {
        spec.job.success_rules.iter().any(|rule| self.meets(rule))
    }

    /// Whether enough of the slots that the rule lists have succeeded.
    fn meets(&self, rule: &SuccessRule) -> bool {
        let indexes = self.succeeded.iter().filter_map(|slot| slot.index());
        indexes.filter(|index| is_listed(rule, *index)).count() >= rule.count as usize
    }
}

/// Whether the replica was asked to stop by someone other than its job. A shutdown of its node is neither a success nor a failure.
fn is_interrupted(replica: &Replica) -> bool {
    let reason = &replica.desired_reason;
    (reason.is_disruption() || reason.is(StopCause::Deleted)) && !replica.observed.is_interrupted_by_shutdown()
}

/// Whether the rule applies to the slot with this index. A rule without indexes applies to all.
fn is_listed(rule: &SuccessRule, index: u32) -> bool {
    let position = rule.indexes.partition_point(|range| range.last < index);
    rule.indexes.is_empty() || rule.indexes.get(position).is_some_and(|range| range.first <= index)
}

/// Whether a replica of a job has done its work.
pub(crate) fn has_succeeded(spec: &ServiceSpec, replica: &Replica) -> bool {
    let phase = replica.observed.phase;
    phase == Phase::Completed
        || (phase == Phase::Stopped
            && spec.job.awaits_exit
            && is_interrupted(replica)
            && has_exited_cleanly(spec, replica))
}

/// Whether every main container has exited with code 0.
fn has_exited_cleanly(spec: &ServiceSpec, replica: &Replica) -> bool {
    let statuses = replica.observed.container_statuses(&spec.template);
    spec.template.containers.iter().all(|main| {
        let status = statuses.iter().find(|status| status.name == main.name);
        status
            .and_then(|status| status.last_exit)
            .is_some_and(|exit| exit.code == 0)
    })
}

/// Returns whether a replica of a job has failed. An interruption may be a failure too, because the replica may have done part of the work.
#[must_use]
pub fn has_failed(spec: &ServiceSpec, replica: &Replica) -> bool {
    match replica.observed.phase {
        Phase::Failed => true,
        Phase::Completed | Phase::Rejected => false,
        _ if !spec.behavior.interruptions_count_as_failures() => false,
        Phase::Lost => true,
        _ if replica.observed.is_interrupted_by_shutdown() => false,
        phase if replica.desired == Desired::Run => phase == Phase::Stopped,
        Phase::Stopped => is_interrupted(replica) && !has_succeeded(spec, replica),
        _ if replica.node.is_none() => is_interrupted(replica),
        // A node that is down reports no exit.
        _ => is_interrupted(replica) && (!spec.job.awaits_exit || replica.desired_reason.is(StopCause::NodeDown)),
    }
}

/// Returns what the failure of a replica means and the index of the deciding rule, or `None` if the replica has not failed.
pub(crate) fn failure_of(spec: &ServiceSpec, replica: &Replica) -> Option<(FailureEffect, usize)> {
    if !has_failed(spec, replica) {
        return None;
    }
    let rules = &spec.job.failure_rules;
    let matching = rules.iter().position(|rule| matches_rule(rule, spec, replica));
    Some(matching.map_or((FailureEffect::Count, rules.len()), |index| {
        (rules[index].effect, index)
    }))
}

fn matches_rule(rule: &FailureRule, spec: &ServiceSpec, replica: &Replica) -> bool {
    rule.conditions.iter().any(|pattern| has_condition(replica, pattern))
        || replica
            .observed
            .container_statuses(&spec.template)
            .iter()
            .any(|status| matches_exit(rule, status))
}

/// Whether a client has written the condition, or it is that of a disruption and the replica was disrupted.
fn has_condition(replica: &Replica, pattern: &ConditionPattern) -> bool {
    let mut written = replica.metadata().conditions.iter();
    (pattern.kind == CONDITION_DISRUPTED && pattern.status == Some(true) && replica.is_disrupted())
        || written.any(|condition| condition.kind == pattern.kind && condition.status == pattern.status)
}

/// Whether the rule covers the container and its last exit code. No rule covers code 0.
fn matches_exit(rule: &FailureRule, status: &ObservedContainer) -> bool {
    let code = status.last_exit.map(|exit| exit.code).filter(|code| *code != 0);
    rule.container.as_ref().is_none_or(|name| *name == status.name)
        && code.is_some_and(|code| rule.exit_codes.contains(&code) != rule.is_inverted)
}
