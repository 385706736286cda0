//! Retry backoff for rejected replicas and failed job slots.
//!
//! The delay after a rejection is twice the time between the last two attempts, by the leader's clock.

use gantry_model::object::Replica;
use gantry_model::phase::Phase;
use gantry_model::{DurationMs, Timestamp};

/// The wait after the first rejection.
pub const BACKOFF_FIRST: DurationMs = DurationMs::secs(5);
/// The longest wait.
pub const BACKOFF_MAX: DurationMs = DurationMs::secs(5 * 60);

/// The wait after a slot of a job failed for the first time, as in Kubernetes.
const JOB_BACKOFF_FIRST: DurationMs = DurationMs::secs(10);
/// The longest wait of a job, as in Kubernetes.
const JOB_BACKOFF_MAX: DurationMs = DurationMs::secs(6 * 60);

/// Returns when a failed job slot may be retried. `replicas` are the slot's replicas, oldest first.
pub(crate) fn job_retry_at(replicas: &[&Replica]) -> Option<Timestamp> {
    let last = replicas.last()?;
    let failed = replicas
        .iter()
        .filter(|replica| replica.observed.phase == Phase::Failed && replica.revision == last.revision)
        .count();
    let doublings = u32::try_from(failed.saturating_sub(1)).unwrap_or(u32::MAX);
    let wait = JOB_BACKOFF_FIRST.doubled(doublings).min(JOB_BACKOFF_MAX);
    Some(last.created_at.after(wait))
}

/// Returns when a slot may be retried. `replicas` are the slot's replicas, oldest first; the last one was rejected.
pub(crate) fn retry_at(replicas: &[&Replica]) -> Option<Timestamp> {
    let (last, earlier) = replicas.split_last()?;
    let before = earlier
        .last()
        .filter(|replica| replica.observed.phase == Phase::Rejected && replica.revision == last.revision);
    let wait = before.map_or(BACKOFF_FIRST, |before| {
        let between = last.created_at.since(before.created_at);
        between.doubled(1).clamp(BACKOFF_FIRST, BACKOFF_MAX)
    });
    Some(last.created_at.after(wait))
}
