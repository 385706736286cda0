//! Answers the questions of the collectors in the background, so that a webhook or server that hangs delays only what waits for it.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::FutureExt;
use gantry_kube_objects::Status;
use gantry_kube_translate::{Check, Verdict, api_services};
use gantry_model::DurationMs;
use gantry_state::State;

use crate::api::kubernetes::{await_dependents, delete_contents};
use crate::context::Context;
use crate::operations::dynamic_admission::admit_collection;
use crate::runner::{Activation, Jobs};

/// Maximum number of checks that run at once.
const RUNNING_MAX: usize = 128;

/// The delay after the first failure of a check, which doubles up to the maximum.
const RETRY_MIN: DurationMs = DurationMs(500);
const RETRY_MAX: DurationMs = DurationMs::secs(30);

/// How long an admitted deletion may be carried out.
const ADMITTED_FOR: DurationMs = DurationMs::secs(20);

/// How long an answer is kept after it was last asked for.
const KEPT_FOR: DurationMs = DurationMs::secs(60);

/// The checks of one collector. Dropping it cancels them.
#[derive(Default)]
pub struct Checks {
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    answers: BTreeMap<Check, Answer>,
    running: Jobs<Check, Result<(), Status>>,
}

/// Times are monotonic.
struct Answer {
    verdict: Verdict,
    /// When the check runs next; `None` while it runs, or if the verdict is final.
    due_at: Option<DurationMs>,
    asked_at: DurationMs,
    retry: DurationMs,
}

impl Checks {
    /// Returns what is known, and starts the check if it is due.
    pub fn ask(&self, activation: &Activation, state: &State, check: Check) -> Verdict {
        let context = &activation.context;
        let is_needed = match check {
            Check::Deletion { .. } => context
                .admission_rules
                .get(state)
                .is_some_and(|rules| rules.matches_deletions),
            Check::AggregatedContents(..) | Check::AggregatedDependents(..) => {
                !api_services::with_objects(state).is_empty()
            }
        };
        if !is_needed {
            return Verdict::Passed;
        }
        let now = context.env.monotonic();
        let mut inner = self.lock();
        let Inner { answers, running } = &mut *inner;
        let answer = answers.entry(check.clone()).or_insert(Answer {
            verdict: Verdict::Pending,
            due_at: Some(now),
            asked_at: now,
            retry: RETRY_MIN,
        });
        answer.asked_at = now;
        if answer.due_at.is_some_and(|due_at| due_at <= now) {
            if answer.verdict == Verdict::Passed {
                answer.verdict = Verdict::Pending;
            }
            if running.count() < RUNNING_MAX {
                answer.due_at = None;
                let context = context.clone();
                running.spawn(activation, check.clone(), async move { run(&context, &check).await });
            }
        }
        answer.verdict.clone()
    }

    /// Takes the results of the checks that have finished. Call it before a pass, with the monotonic time.
    pub fn update(&self, now: DurationMs) {
        let mut inner = self.lock();
        inner
            .answers
            .retain(|_, answer| now < answer.asked_at.saturating_add(KEPT_FOR));
        for job in inner.running.take_finished() {
            let check = job.key;
            let result = job
                .output
                .unwrap_or_else(|| Err(Status::internal("the check has panicked")));
            let Some(answer) = inner.answers.get_mut(&check) else {
                continue;
            };
            let Err(status) = result else {
                answer.verdict = Verdict::Passed;
                answer.due_at = matches!(check, Check::Deletion { .. }).then(|| now.saturating_add(ADMITTED_FOR));
                continue;
            };
            if answer.verdict == Verdict::Pending {
                tracing::warn!(error = %status, "a deletion is delayed; retrying");
            }
            answer.verdict = Verdict::Failed(status.message);
            answer.due_at = Some(now.saturating_add(answer.retry));
            answer.retry = answer.retry.doubled(1).min(RETRY_MAX);
        }
    }

    /// Returns when to ask again at the latest, unless all checks have passed.
    pub fn retry_interval(&self) -> Option<Duration> {
        let inner = self.lock();
        let is_open = inner.answers.values().any(|answer| answer.verdict != Verdict::Passed);
        is_open.then(|| RETRY_MIN.to_std())
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn run(context: &Context, check: &Check) -> Result<(), Status> {
    match check {
        Check::Deletion { key, account, .. } => admit_collection(context, key, account).boxed().await,
        Check::AggregatedContents(namespace, _) => delete_contents(context, namespace).boxed().await,
        Check::AggregatedDependents(namespace, owner) => await_dependents(context, namespace, *owner).boxed().await,
    }
}
