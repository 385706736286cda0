//! Summarizes a service's verdict in the words of `explain`.

use std::collections::BTreeSet;

use gantry_model::object::{Replica, Rollout, RolloutKind, RolloutState, Service};
use gantry_model::phase::{Desired, Phase};
use gantry_model::{ServiceId, plural};
use gantry_state::State;

use crate::names::{display_name, not_serving_reason, warning};
use crate::reports::roles;
use crate::reports::tally::{Tally, describe_schedule};
use crate::reports::verdict::{Verdict, suspended, verdict};
use crate::requirements::retry::job_failure;
use crate::requirements::strategy;
use crate::slots::{closed_node, preparation_status};
use crate::workloads::delete;

/// The progress of a service, without the deadlines and monitor periods of its status.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServiceProgress {
    /// Desired replicas, or completions for a job.
    pub wanted: u32,
    /// Serving slots, or completed slots for a job.
    pub ready: u32,
    /// Of these, slots at the current revision.
    pub updated: u32,
    /// One human-readable line: what the service is waiting for, or why it failed.
    pub message: String,
    /// The service has converged, or its rollout is waiting for promotion.
    pub done: bool,
    /// The service will not converge without user action.
    pub failed: bool,
}

/// Returns the service's progress. A deleted service is done.
#[must_use]
pub fn converged(state: &State, service: ServiceId) -> ServiceProgress {
    let Some(service) = state.service(service) else {
        return ServiceProgress {
            message: "deleted".to_string(),
            done: true,
            ..ServiceProgress::default()
        };
    };
    if !service.quarantine.is_empty() {
        return ServiceProgress {
            message: format!("quarantined: {}", service.quarantine),
            failed: true,
            ..ServiceProgress::default()
        };
    }
    if service.deleting {
        let left = state.replicas_of(service.id).count();
        let waiting = delete::waiting_for(state, service).map_or_else(String::new, |reason| format!(", {reason}"));
        return ServiceProgress {
            message: format!("being deleted, {} left{waiting}", plural(left, "replica")),
            ..ServiceProgress::default()
        };
    }
    progress_of(state, service)
}

fn progress_of(state: &State, service: &Service) -> ServiceProgress {
    let tally = Tally::of(state, service);
    let wanted = tally.counts.desired;
    let ready = tally.filled;
    let updated = tally.filled_current;
    let verdict = verdict(state, service, &tally);
    let replicas: Vec<&Replica> = state.replicas_of(service.id).collect();
    let obstacle = match suspended(state, service) {
        Some(Verdict::Converged(_, why) | Verdict::Progressing(_, why) | Verdict::Failed(_, why)) => Some(why),
        None => service
            .describe_pull()
            .or_else(|| preparation_status::failure(state, &replicas)),
    };
    ServiceProgress {
        wanted,
        ready,
        updated,
        done: matches!(verdict, Verdict::Converged(..)),
        failed: matches!(verdict, Verdict::Failed(..)) || rolled_back(service.rollout.as_deref()),
        message: obstacle.unwrap_or_else(|| message(state, service, &replicas, wanted, ready, updated)),
    }
}

/// Whether an update failed and was rolled back. Only automatic rollbacks have a message.
fn rolled_back(rollout: Option<&Rollout>) -> bool {
    rollout.is_some_and(|rollout| rollout.kind == RolloutKind::Rollback && !rollout.message.is_empty())
}

fn message(state: &State, service: &Service, replicas: &[&Replica], wanted: u32, ready: u32, updated: u32) -> String {
    if let Some(rollout) = &service.rollout
        && matches!(rollout.state, RolloutState::Running | RolloutState::Paused)
        && !rollout.message.is_empty()
    {
        return match rollout.is_running() {
            true => format!("rolling back to revision {}: {}", rollout.to, rollout.message),
            false => rollout.message.clone(),
        };
    }
    let running = service.rollout.as_deref().filter(|rollout| rollout.is_running());
    if let Some(why) = running.and_then(|rollout| rollout.blocked.as_ref()) {
        return why.summary.clone();
    }
    if let Some(stage) = strategy::awaiting_promotion(service) {
        return stage;
    }
    let trial = running.and_then(|rollout| {
        Some(
            rollout
                .trial
                .as_ref()
                .filter(|trial| trial.is_notable())?
                .describe(rollout.to),
        )
    });
    if let Some(cron) = &service.spec.cron {
        return describe_schedule(cron);
    }
    if let Some(failure) = job_failure(service) {
        return format!("the job failed: {failure}");
    }
    let mut newest_first: Vec<&&Replica> = replicas
        .iter()
        .filter(|replica| replica.desired == Desired::Run)
        .collect();
    newest_first.sort_by_key(|replica| std::cmp::Reverse((replica.created_at, replica.id)));
    let mut seen = BTreeSet::new();
    newest_first.retain(|replica| seen.insert(replica.slot));
    let first_problem = newest_first.iter().find_map(|replica| {
        Some(format!(
            "{}: {}",
            display_name(state, replica),
            not_serving_reason(replica)?
        ))
    });
    let fetching = preparation_status::progress(state, replicas);
    let count = match ready.saturating_sub(updated) {
        _ if service.spec.mode.is_job() => format!("{updated} of {wanted} completed"),
        0 => format!("{ready} of {wanted} ready"),
        old => format!("{ready} of {wanted} ready ({updated} new, {old} old)"),
    };
    let done = newest_first
        .iter()
        .filter(|replica| replica.observed.phase == Phase::Completed)
        .count();
    let count = match done {
        0 => count,
        _ if service.spec.mode.is_job() => count,
        done if done == wanted as usize => format!("{done} of {wanted} completed"),
        done => format!("{count}, {done} completed"),
    };
    let failed = service.rollout.as_deref().filter(|rollout| rolled_back(Some(rollout)));
    let first_warning = newest_first
        .iter()
        .find_map(|replica| Some(format!("{}: {}", display_name(state, replica), warning(replica)?)));
    let obstacle = first_problem.or_else(|| closed_node::describe_rollout(state, service));
    let obstacle = obstacle
        .filter(|_| updated < wanted)
        .or_else(|| roles::describe_turn(state, service))
        .or_else(|| crate::slots::clients::describe_wait(state, service))
        .or_else(|| roles::missing_primary(state, service).filter(|_| ready > 0));
    match (fetching.or(obstacle).or(first_warning).or(trial), failed) {
        (Some(first_problem), _) => format!("{count}; {first_problem}"),
        (_, Some(rollout)) => format!("{count}; the last update failed: {}", rollout.message),
        _ => count,
    }
}
