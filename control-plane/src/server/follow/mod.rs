//! Schedules the checks of the services that follow a tag. `gantry_leader::follow` decides about their updates.
//!
//! **Invariant:** the time and result of a check stay in the leader's memory, so one that finds nothing writes nothing. A new leader
//! checks everything again.
//! **Invariant:** a namespace has one check at a time, and starts at most one per [`TICK`].

mod check;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use gantry_leader::admission::Decision;
use gantry_leader::follow::{Group, monitored_revision};
use gantry_model::event::EventKind;
use gantry_model::limits::{MESSAGE_BYTES_MAX, truncate};
use gantry_model::object::Service;
use gantry_model::spec::FOLLOW_INTERVAL;
use gantry_model::{ApiError, DurationMs, Name, ServiceId};
use gantry_state::{Change, Key, NewEvent, Object, Op, State, Transaction};
use tokio::sync::Semaphore;

use self::check::{Check, Source};
use crate::context::Context;
use crate::context::term::TermHandle;
use crate::runner::{Activation, Changes, Jobs, Next, Pause, Schedule, Task, Trigger};

/// Interval at which due checks start and updates are judged, while any service follows.
const TICK: Duration = Duration::from_secs(1);

/// Maximum concurrent checks, including their pulls.
const CHECKS_MAX: usize = 64;

/// Maximum number of checks that ask registries at a time. Each may hold a manifest of 4 MiB, or a list of tags.
const REQUESTS_MAX: usize = 8;

/// The wait after a check that has failed or was held. It doubles with each further failure, up to the service's interval.
const RETRY_FIRST: DurationMs = DurationMs::secs(2);

/// Limits that wait to 36 hours, however long the interval is.
const DOUBLINGS_MAX: u32 = 16;

/// How long checks fail before that is reported. It leaves a pipeline time to sign what it has pushed.
const REPORT_AFTER: DurationMs = DurationMs::secs(900);

/// Updates the services that follow their images.
pub struct FollowImages {
    timetable: Timetable,
    requests: Arc<Semaphore>,
    /// Each returns its check with what that has learned.
    checks: Jobs<Check, (Check, Result<String, ApiError>)>,
    reports: Jobs<()>,
    /// At most one job, which returns whether an update depends on the time.
    conclusions: Jobs<(), bool>,
    /// The revision at which the updates were last judged; `None` if they must be judged again.
    judged_revision: Option<u64>,
}

impl Default for FollowImages {
    fn default() -> Self {
        Self {
            timetable: Timetable::default(),
            requests: Arc::new(Semaphore::new(REQUESTS_MAX)),
            checks: Jobs::default(),
            reports: Jobs::default(),
            conclusions: Jobs::default(),
            judged_revision: None,
        }
    }
}

#[tonic::async_trait]
impl Task for FollowImages {
    fn schedule(&self) -> Schedule {
        Schedule::new("followed-images", Trigger::Changes(may_need_check))
            .with_delay(TICK)
            .with_pause(Pause::fixed(TICK))
    }

    async fn step(&mut self, activation: &Activation) -> Result<Next, ApiError> {
        let (state, changes) = activation.take_changes().await;
        match changes {
            Changes::Known(changes) => changes.iter().for_each(|change| self.timetable.note(change)),
            Changes::Unknown => self.timetable.resync(&state),
        }
        self.finish_checks(activation);
        for check in self.timetable.start_due(&activation.context, &activation.term) {
            let context = activation.context.clone();
            let requests = self.requests.clone();
            self.checks.spawn(activation, check.clone(), async move {
                check.run(&context, &requests).await
            });
        }
        if self.timetable.entries.is_empty() {
            return Ok(Next::Idle);
        }
        self.judge_updates(activation, state.revision());
        Ok(Next::After(TICK))
    }
}

impl FollowImages {
    fn finish_checks(&mut self, activation: &Activation) {
        let Activation { context, term, .. } = activation;
        self.reports.take_finished();
        for job in self.checks.take_finished() {
            let panicked = || (job.key, Err(ApiError::internal("", "the check has panicked")));
            let (check, result) = job.output.unwrap_or_else(panicked);
            if let Some(text) = self.timetable.finish(context, term, &check, &result) {
                let context = context.clone();
                self.reports.spawn(activation, (), async move {
                    report_blocked(&context, check.service, text).await
                });
            }
        }
    }

    /// Starts to judge the updates, unless that is in progress or would have the same result as before.
    fn judge_updates(&mut self, activation: &Activation, revision: u64) {
        if self
            .conclusions
            .take_finished()
            .iter()
            .any(|job| job.output != Some(false))
        {
            self.judged_revision = None;
        }
        if self.conclusions.count() > 0 || self.judged_revision == Some(revision) {
            return;
        }
        self.judged_revision = Some(revision);
        let services = self.timetable.entries.keys().copied().collect();
        let Activation { context, term, .. } = activation.clone();
        self.conclusions.spawn(activation, (), async move {
            conclude_updates(&context, &term, services).await
        });
    }
}

/// Returns whether a change is a push, or that of a service that follows.
fn may_need_check(change: &Change) -> bool {
    let service = change.after.as_deref().and_then(Object::as_service);
    matches!(change.key, Key::Tag(_)) || service.is_some_and(|service| service.follow().is_some())
}

/// When each service that follows is checked.
#[derive(Default)]
struct Timetable {
    entries: BTreeMap<ServiceId, Entry>,
    /// The namespaces with a check in progress.
    running: BTreeSet<Name>,
}

#[derive(Default)]
struct Entry {
    /// On the monotonic clock. It is absent during a check, unless something has changed meanwhile.
    due_at: Option<DurationMs>,
    failures: u32,
    /// When the consecutive failures are to be reported, on the monotonic clock. It is absent once they have been.
    report_at: Option<DurationMs>,
    source: Source,
}

impl Entry {
    /// Counts a failed check, and returns whether to report it.
    fn count_failure(&mut self, now: DurationMs) -> bool {
        if self.failures == 0 {
            self.report_at = Some(now + REPORT_AFTER);
        }
        self.failures = self.failures.saturating_add(1);
        self.report_at.take_if(|at| *at <= now).is_some()
    }
}

impl Timetable {
    fn resync(&mut self, state: &State) {
        for service in state.services().filter(|service| service.follow().is_some()) {
            self.entries.entry(service.id).or_default().due_at = Some(DurationMs::ZERO);
        }
    }

    /// Makes a check due for a service with a new spec, and for those whose repository in the cluster has received a push.
    fn note(&mut self, change: &Change) {
        if let Key::Tag(tag) = &change.key {
            for entry in self.entries.values_mut().filter(|entry| entry.source.may_have(tag)) {
                entry.due_at = Some(DurationMs::ZERO);
            }
        }
        let after = change.after.as_deref().and_then(Object::as_service);
        let Some(service) = after.filter(|service| service.follow().is_some()) else {
            return;
        };
        let is_same = |before: &Service| before.revision == service.revision && before.follow() == service.follow();
        if !change
            .before
            .as_deref()
            .and_then(Object::as_service)
            .is_some_and(is_same)
        {
            self.entries.entry(service.id).or_default().due_at = Some(DurationMs::ZERO);
        }
    }

    /// Returns the checks to start, those that have waited longest first.
    fn start_due(&mut self, context: &Context, term: &TermHandle) -> Vec<Check> {
        let state = context.raft.shared_state();
        let now = context.env.monotonic();
        self.entries
            .retain(|id, _| state.service(*id).and_then(Service::follow).is_some());
        term.image_checks().retain(|id, _| self.entries.contains_key(id));
        let due = self
            .entries
            .iter()
            .filter_map(|(id, entry)| Some((entry.due_at.filter(|at| *at <= now)?, *id)));
        let due: BTreeSet<(DurationMs, ServiceId)> = due.collect();
        let mut started = Vec::new();
        for service in due.into_iter().filter_map(|(_, id)| state.service(id)) {
            if self.running.len() >= CHECKS_MAX || !self.running.insert(service.namespace.clone()) {
                continue;
            }
            let members = Group::of(&state, service.id)
                .into_iter()
                .flat_map(|group| group.members);
            let members: Vec<ServiceId> = members.map(|member| member.id).collect();
            for member in &members {
                self.entries.entry(*member).or_default().due_at = None;
            }
            started.push(Check {
                service: service.id,
                namespace: service.namespace.clone(),
                members,
                source: self.entries.entry(service.id).or_default().source.clone(),
                wait: service
                    .follow()
                    .and_then(|follow| follow.interval)
                    .unwrap_or(FOLLOW_INTERVAL),
            });
        }
        started
    }

    /// Publishes the result of a check, and schedules the next one. Returns the failure to report, if it has lasted.
    fn finish(
        &mut self,
        context: &Context,
        term: &TermHandle,
        check: &Check,
        result: &Result<String, ApiError>,
    ) -> Option<String> {
        self.running.remove(&check.namespace);
        let text = result.clone().unwrap_or_else(|error| format!("not updated: {error}"));
        let mut is_blocked = false;
        for member in &check.members {
            let Some(entry) = self.entries.get_mut(member) else {
                continue;
            };
            let mut wait = check.wait;
            if result.is_ok() {
                entry.failures = 0;
            } else {
                wait = wait.min(RETRY_FIRST.doubled(entry.failures.min(DOUBLINGS_MAX)));
                is_blocked |= entry.count_failure(context.env.monotonic());
            }
            entry.due_at.get_or_insert(context.env.monotonic() + wait);
            entry.source.clone_from(&check.source);
            term.record_image_check(*member, context.env.now(), &text);
        }
        is_blocked.then_some(text)
    }
}

/// Records the event from which a notification is sent.
async fn report_blocked(context: &Context, id: ServiceId, text: String) {
    let decide = |state: &State| -> Result<Decision, ApiError> {
        let message = truncate(&text, MESSAGE_BYTES_MAX).to_string();
        let event = state
            .service(id)
            .map(|service| NewEvent::new(service.reference(), EventKind::ImageUpdateBlocked, message));
        Ok(Transaction::new(context.env.now(), event.into_iter().map(Op::Record).collect()).into())
    };
    if let Err(error) = context.commit(decide).await {
        tracing::warn!(%error, "failed to report a blocked update");
    }
}

/// Stores the outcome of each update that has one. A slow pull of its namespace does not delay that.
/// Returns whether one must be judged again even if the state does not change.
async fn conclude_updates(context: &Context, term: &TermHandle, mut services: BTreeSet<ServiceId>) -> bool {
    let mut is_stabilizing = false;
    while let Some(id) = services.pop_first() {
        let state = context.raft.shared_state();
        let monitored = state.service(id).and_then(monitored_revision);
        let Some(group) = monitored.and_then(|_| Group::of(&state, id)) else {
            continue;
        };
        for member in &group.members {
            services.remove(&member.id);
        }
        is_stabilizing |= group.is_stabilizing(context.env.now());
        if group
            .conclude(context.env.as_ref())
            .is_ok_and(|decision| decision.transaction.ops.is_empty())
        {
            tokio::task::yield_now().await;
            continue;
        }
        let decide = |state: &State| match Group::of(state, id) {
            Some(group) => group.conclude(context.env.as_ref()),
            None => Ok(Transaction::new(context.env.now(), Vec::new()).into()),
        };
        // Like the rollback of a failed rollout, this returns to what was admitted before, which no newer policy may prevent.
        if let Err(error) = context.commit_unchecked(decide).await {
            term.record_image_check(
                id,
                context.env.now(),
                &format!("failed to complete or roll back the update: {error}"),
            );
        }
    }
    is_stabilizing
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lasting_failures_are_reported_once_until_a_check_succeeds() {
        let mut entry = Entry::default();
        for start in [0, 5000] {
            let reported = [0, 899, 900, 2000].map(|seconds| entry.count_failure(DurationMs::secs(start + seconds)));
            assert_eq!(reported, [false, false, true, false]);
            entry.failures = 0;
        }
    }
}
