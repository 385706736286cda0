//! Computes the status of a service, which the controller stores and clients wait on.
//!
//! **Invariant:** the result equals the stored status unless something that it reports has changed.

use gantry_model::limits::{MESSAGE_BYTES_MAX, truncate};
use gantry_model::object::{
    ConditionKind, ConditionReason, Rollout, RolloutKind, RolloutState, Service, ServiceCondition, ServiceStatus,
};
use gantry_model::spec::{Mode, Replacement};
use gantry_model::trial::{Trial, TrialVerdict};
use gantry_model::{DurationMs, Text, Timestamp};
use gantry_state::State;

use crate::names::{display_name, warning};
use crate::quotas::resource_quotas::{Allowance, check_required};
use crate::reports::deadlines::{self, Deadline};
use crate::reports::degraded::{Degradation, degradation};
use crate::reports::tally::Tally;
use crate::reports::verdict::{Verdict, is_migrating, rollout_cause, verdict};
use crate::requirements::strategy;
use crate::workloads::delete;

/// Number of replicas that a summary names for staying at an earlier revision.
const SKIPPED_NAMED_MAX: usize = 3;

/// The status of a service at some time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Assessment {
    /// The status.
    pub status: ServiceStatus,
    /// When it changes, even if the state does not.
    pub expires_at: Option<Timestamp>,
}

/// Returns the status of a service. It changes only with the inputs of [`crate::reconcile`], and at `expires_at`.
#[must_use]
pub fn assess(state: &State, service: &Service, now: Timestamp) -> Assessment {
    let tally = Tally::of(state, service);
    let assessor = Assessor {
        state,
        service,
        refusal: refusal(state, service, &tally),
        degradation: degradation(state, service, &tally, now),
        tally,
        stored: state.status_of(service.id),
        now,
    };
    let (verdict, expires_at) = assessor.timed_verdict();
    let is_monitoring = matches!(verdict, Verdict::Progressing(ConditionReason::Monitoring, _));
    let status = ServiceStatus {
        service: service.id,
        observed_generation: service.generation(),
        observed_revision: service.revision,
        replicas: assessor.tally.counts,
        summary: bounded(&assessor.summary(&verdict)),
        conditions: assessor.conditions(&verdict),
        monitor_until: expires_at.filter(|_| is_monitoring),
    };
    let degraded_until = assessor.degradation.and_then(|degradation| degradation.until);
    Assessment {
        status,
        expires_at: expires_at
            .into_iter()
            .chain(degraded_until)
            .filter(|at| *at > now)
            .min(),
    }
}

/// Returns why the limits of the namespace do not allow the replica that the service needs next.
fn refusal(state: &State, service: &Service, tally: &Tally<'_>) -> Option<String> {
    let spec = &service.spec;
    if !spec.behavior.limits_bind_replicas || service.deleting || service.suspension.is_some() {
        return None;
    }
    let counts = tally.counts;
    let unfinished = counts.desired.saturating_sub(counts.completed);
    let wanted = match spec.mode {
        _ if spec.mode.is_job() && service.job.ended.is_some() => 0,
        Mode::ReplicatedJob { parallelism, .. } if parallelism > 0 => unfinished.min(parallelism),
        Mode::ReplicatedJob { .. } | Mode::GlobalJob | Mode::Replicated { .. } | Mode::Global => unfinished,
    };
    let is_rolling = service.rollout.as_deref().is_some_and(Rollout::is_running);
    let limits = spec
        .update
        .limits()
        .filter(|limits| limits.replacement == Replacement::Rolling && limits.partition == 0);
    let surge = limits
        .filter(|_| is_rolling)
        .map_or(0, |limits| limits.surge(wanted as usize));
    if counts.updated >= wanted || counts.active as usize >= wanted as usize + surge {
        return None;
    }
    let required = check_required(state, &service.namespace, spec);
    let refusal = required
        .and_then(|()| Allowance::of(state, service).check(spec))
        .err()?;
    Some(format!("{refusal} ({})", refusal.hint()))
}

struct Assessor<'a> {
    state: &'a State,
    service: &'a Service,
    tally: Tally<'a>,
    refusal: Option<String>,
    degradation: Option<Degradation>,
    stored: Option<&'a ServiceStatus>,
    now: Timestamp,
}

impl Assessor<'_> {
    /// Applies deadlines and monitor periods to the verdict, and returns when the next one ends.
    fn timed_verdict(&self) -> (Verdict, Option<Timestamp>) {
        let state = self.state;
        let service = self.service;
        let tally = &self.tally;
        let monitoring = |until| (Verdict::Progressing(ConditionReason::Monitoring, String::new()), until);
        match verdict(state, service, tally) {
            converged @ Verdict::Converged(ConditionReason::ReplicasReady, _) => match self.monitored_until() {
                Some(until) => monitoring(Some(until)),
                None => (converged, None),
            },
            rolling @ Verdict::Progressing(ConditionReason::RollingOut, _)
                if service.spec.update.limits().is_none() =>
            {
                let until = deadlines::rollout_monitored_until(service, tally);
                match until.filter(|_| !is_migrating(state, service, tally)) {
                    Some(_) if deadlines::is_proven(service, tally) => {
                        (Verdict::Converged(ConditionReason::ReplicasReady, String::new()), None)
                    }
                    Some(until) => monitoring(Some(until)),
                    None => (rolling, None),
                }
            }
            // A rollout with limits does not handle failures itself.
            pending @ Verdict::Progressing(ConditionReason::ReplicasPending | ConditionReason::RollingOut, _) => {
                let deadline = Deadline::of(service, tally);
                if let Some(missed) = deadline.as_ref().filter(|deadline| deadline.at <= self.now) {
                    let message = missed.describe(state, service);
                    return (
                        Verdict::Failed(ConditionReason::ProgressDeadlineExceeded, message),
                        None,
                    );
                }
                let crash_loop = deadlines::crash_loop(state, service, tally, self.now);
                let failed = crash_loop.map(|message| Verdict::Failed(ConditionReason::CrashLoop, message));
                (failed.unwrap_or(pending), deadline.map(|deadline| deadline.at))
            }
            // A slow pull has no deadline, but one that keeps failing does.
            Verdict::Progressing(reason @ ConditionReason::PullingImage, message) if service.pull.attempts > 0 => {
                let deadline =
                    Some(service.spec.update.progress_deadline()).filter(|deadline| *deadline != DurationMs::ZERO);
                match deadline.map(|deadline| service.updated_at.after(deadline)) {
                    Some(due) if due <= self.now => (Verdict::Failed(ConditionReason::ImagePullFailed, message), None),
                    due => (Verdict::Progressing(reason, message), due),
                }
            }
            other @ (Verdict::Converged(..) | Verdict::Progressing(..) | Verdict::Failed(..)) => (other, None),
        }
    }

    /// Returns the end of the monitor period of a service whose replicas are all ready, if it is still to come.
    fn monitored_until(&self) -> Option<Timestamp> {
        let until = deadlines::unproven_until(self.service, &self.tally).filter(|until| *until > self.now)?;
        // Start times are by the nodes' clocks. One that is ahead must neither prolong nor repeat the period.
        let stored = self
            .stored
            .filter(|status| status.observed_generation == self.service.generation());
        let latest = self.now.after(self.service.spec.update.monitor());
        let until = match stored.map(|status| (status.is_converged(), status.monitor_until)) {
            Some((true, _)) if until > latest => return None,
            Some((_, Some(earlier))) if until > latest => earlier,
            Some(_) | None => until.min(latest),
        };
        (until > self.now).then_some(until)
    }

    fn summary(&self, verdict: &Verdict) -> String {
        let state = self.state;
        let service = self.service;
        if let Verdict::Converged(ConditionReason::Asleep, message) = verdict {
            return message.clone();
        }
        let mut text = self.tally.describe(service);
        let is_active = service.suspension.is_none();
        if let Some(rollout) = service
            .rollout
            .as_deref()
            .filter(|rollout| is_active && rollout.is_running())
        {
            let word = match rollout.kind {
                RolloutKind::Update => "rolling out",
                RolloutKind::Rollback => "rolling back to",
            };
            let trial = rollout.trial.as_ref().filter(|trial| trial.is_notable());
            let is_good =
                |trial: &&Trial| matches!(trial.verdict, Some(TrialVerdict::Passed | TrialVerdict::Overridden));
            // A terminal cuts the line off, so the revision is named once.
            text.push_str(&match trial.filter(|trial| !is_good(trial)) {
                Some(trial) => format!("; {}", trial.describe(rollout.to)),
                None => format!(", {word} revision {}", rollout.to),
            });
        }
        if is_active && strategy::awaiting_promotion(service).is_some() {
            let name = format!("{}/{}", service.namespace, service.name);
            text.push_str(&format!(
                ", waiting for `gantry service promote {name}` or `gantry service abort {name}`"
            ));
        }
        match verdict {
            Verdict::Failed(..) => {}
            Verdict::Progressing(ConditionReason::Deleting, _) => {
                if let Some(reason) = delete::waiting_for(state, service) {
                    text.push_str(&format!("; {reason}"));
                }
            }
            Verdict::Progressing(ConditionReason::Monitoring, _) => {
                let running = service.rollout.as_deref().filter(|rollout| rollout.is_running());
                let kind = running.map_or(RolloutKind::Update, |rollout| rollout.kind);
                let period = strategy::engine_of(&service.spec, kind).monitor();
                text.push_str(&format!("; watching for failures for the monitor period of {period}"));
            }
            Verdict::Converged(_, message) | Verdict::Progressing(_, message) if message.is_empty() => {}
            Verdict::Converged(_, message) | Verdict::Progressing(_, message) => text.push_str(&format!("; {message}")),
        }
        if let Some(refusal) = &self.refusal {
            text.push_str(&format!("; {refusal}"));
        }
        let mut replicas = self.tally.replicas.iter();
        if let Some(degradation) = &self.degradation
            && self.is_worth_mentioning(degradation)
        {
            text.push_str(&format!("; {}", degradation.message));
        } else if let Some((replica, warning)) = replicas.find_map(|replica| Some((replica, warning(replica)?))) {
            text.push_str(&format!("; {} {warning}", display_name(state, replica)));
        }
        for replica in self.tally.skipped.iter().take(SKIPPED_NAMED_MAX) {
            let name = display_name(state, replica);
            let revision = replica.revision;
            text.push_str(&format!(
                "; {name} stays at revision {revision} while its node accepts no new replicas"
            ));
        }
        text
    }

    /// Whether the summary mentions a degradation. A replica that is down for lack of memory, or is not ready because it does not listen,
    /// has given the reason already.
    fn is_worth_mentioning(&self, degradation: &Degradation) -> bool {
        if matches!(
            degradation.reason,
            ConditionReason::NotListening | ConditionReason::AwaitingPort
        ) {
            let mut replicas = self.tally.replicas.iter();
            return replicas.any(|replica| replica.is_ready() && replica.observed.has_closed_ports());
        }
        degradation.reason != ConditionReason::OutOfMemory || self.tally.is_available()
    }

    fn conditions(&self, verdict: &Verdict) -> Vec<ServiceCondition> {
        let is_available = self.tally.is_available();
        let availability = match is_available {
            true if self.service.is_asleep() => ConditionReason::Asleep,
            true => ConditionReason::ReplicasReady,
            false => ConditionReason::ReplicasPending,
        };
        let (Verdict::Converged(reason, message)
        | Verdict::Progressing(reason, message)
        | Verdict::Failed(reason, message)) = verdict;
        let is_converged = matches!(verdict, Verdict::Converged(..));
        let mut conditions = vec![
            self.condition(ConditionKind::Available, is_available, availability, ""),
            self.condition(ConditionKind::Converged, is_converged, *reason, message),
        ];
        if matches!(verdict, Verdict::Failed(..)) {
            conditions.push(self.condition(ConditionKind::Failed, true, *reason, message));
        }
        if let Some(rollout) = self.service.rollout.as_deref()
            && rollout.kind == RolloutKind::Rollback
            && rollout.state == RolloutState::Completed
        {
            // Only automatic rollbacks have a message.
            let reason = match rollout.message.is_empty() {
                true => ConditionReason::RollbackRequested,
                false => ConditionReason::UpdateFailed,
            };
            let message = format!("rolled back to revision {}: {}", rollout.to, rollout_cause(rollout));
            conditions.push(self.condition(ConditionKind::RolledBack, true, reason, &message));
        }
        if let Some(refusal) = &self.refusal {
            let reason = ConditionReason::ReplicasPending;
            conditions.push(self.condition(ConditionKind::CreationRefused, true, reason, refusal));
        }
        if let Some(Degradation { reason, message, .. }) = &self.degradation {
            conditions.push(self.condition(ConditionKind::Degraded, true, *reason, message));
        }
        conditions
    }

    fn condition(&self, kind: ConditionKind, holds: bool, reason: ConditionReason, message: &str) -> ServiceCondition {
        let earlier = self.stored.and_then(|status| status.condition(kind));
        let unchanged = earlier.filter(|earlier| earlier.holds == holds);
        ServiceCondition {
            kind,
            holds,
            reason,
            message: bounded(message),
            since: unchanged.map_or(self.now, |earlier| earlier.since),
        }
    }
}

fn bounded(text: &str) -> Text {
    truncate(text, MESSAGE_BYTES_MAX).to_string().into()
}
