//! The queue of audit records that are written in batches, its rate limit, and the records in the server's log.
//!
//! **Invariant:** memory is bounded, and a record that exceeds a limit is counted in `suppressed` of a later record of its user.

use std::collections::BTreeMap;

use gantry_auth::Principal;
use gantry_model::DurationMs;
use gantry_model::audit::{AuditOutcome, AuditRecord};
use gantry_model::token_bucket::{Charge, TokenBucket};

/// Maximum number of queued records, and so the size of a batch.
const QUEUE_MAX: usize = 1000;

/// Number of denied and failed calls of one user that are recorded before the rate limit applies.
const BURST: u64 = 100;

/// Interval between the records of a user's denied and failed calls after the burst.
const USER_INTERVAL: DurationMs = DurationMs::secs(1);

/// The same interval for all anonymous callers together.
const ANONYMOUS_INTERVAL: DurationMs = DurationMs::secs(10);

/// Writes a record to this server's log, from which an operator can keep it beyond the limits of the replicated log. Each record is
/// written only by the server that served the call.
pub fn log(record: &AuditRecord) {
    tracing::info!(
        target: "gantry_audit",
        user = record.user.as_str(),
        credential = record.credential.as_str(),
        source = record.source.as_str(),
        method = record.method.as_str(),
        verb = record.verb.as_str(),
        resource = record.resource.as_str(),
        namespace = record.namespace.as_str(),
        name = record.name.as_str(),
        outcome = %record.outcome,
        suppressed = record.suppressed,
        annotations = (!record.annotations.is_empty()).then(|| tracing::field::debug(&record.annotations)),
        "audit"
    );
}

/// Records that wait for the next batch. Times are monotonic.
#[derive(Debug, Default)]
pub struct AuditQueue {
    records: Vec<AuditRecord>,
    /// By user and by whether the calls were allowed.
    limits: BTreeMap<(String, bool), UserLimit>,
}

#[derive(Debug)]
struct UserLimit {
    interval_ms: u64,
    /// In milliseconds.
    bucket: TokenBucket,
    /// The latest record that exceeded a limit. It counts the earlier ones.
    deferred: Option<AuditRecord>,
}

impl AuditQueue {
    /// Adds a record, subject to the limits.
    pub fn push(&mut self, record: AuditRecord, now: DurationMs) {
        let mut record = record.bounded();
        let key = (record.user.clone(), record.outcome == AuditOutcome::Allowed);
        let limit = self.limits.entry(key).or_insert_with(|| UserLimit::new(&record));
        if let Some(earlier) = &limit.deferred {
            record.suppressed = earlier.suppressed.saturating_add(1);
        }
        limit.deferred = Some(record);
        limit.enqueue_deferred(&mut self.records, now);
    }

    /// Removes and returns the next batch, which may be empty.
    pub fn take(&mut self, now: DurationMs) -> Vec<AuditRecord> {
        let mut batch = std::mem::take(&mut self.records);
        self.limits.retain(|_, limit| {
            limit.enqueue_deferred(&mut batch, now);
            limit.deferred.is_some() || limit.bucket.full_at() > now.0
        });
        batch
    }

    /// Returns whether no record is queued or deferred.
    pub fn is_empty(&self) -> bool {
        self.records.is_empty() && self.limits.values().all(|limit| limit.deferred.is_none())
    }
}

impl UserLimit {
    fn new(record: &AuditRecord) -> Self {
        let interval_ms = match record.outcome {
            AuditOutcome::Allowed => 0,
            AuditOutcome::Failed | AuditOutcome::Denied if record.user == Principal::anonymous().name => {
                ANONYMOUS_INTERVAL.0
            }
            AuditOutcome::Failed | AuditOutcome::Denied => USER_INTERVAL.0,
        };
        Self {
            interval_ms,
            bucket: TokenBucket::default(),
            deferred: None,
        }
    }

    /// Moves the deferred record to `records` if there is room and a token.
    fn enqueue_deferred(&mut self, records: &mut Vec<AuditRecord>, now: DurationMs) {
        let token = Charge::one_token(self.interval_ms, BURST);
        if self.deferred.is_some() && records.len() < QUEUE_MAX && self.bucket.take(token, now.0).is_ok() {
            records.extend(self.deferred.take());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flood(queue: &mut AuditQueue, user: &str, outcome: AuditOutcome, count: usize) {
        let record = AuditRecord {
            user: user.to_string(),
            outcome,
            ..AuditRecord::default()
        };
        (0..count).for_each(|_| queue.push(record.clone(), DurationMs(0)));
    }

    fn suppressed(batch: &[AuditRecord]) -> Vec<u32> {
        batch.iter().map(|record| record.suppressed).collect()
    }

    #[test]
    fn denied_calls_beyond_the_burst_are_counted_in_a_later_record() {
        for (user, interval_ms) in [("mallory", 1_000), ("system:anonymous", 10_000)] {
            let mut queue = AuditQueue::default();
            flood(&mut queue, user, AuditOutcome::Denied, 150);
            flood(&mut queue, "alice", AuditOutcome::Denied, 1);
            assert_eq!(suppressed(&queue.take(DurationMs(0))), [0; 101]);
            assert!(queue.take(DurationMs(interval_ms - 1)).is_empty());
            assert!(!queue.is_empty());
            assert_eq!(suppressed(&queue.take(DurationMs(interval_ms))), [49]);
            assert!(queue.is_empty());
        }
    }

    #[test]
    fn allowed_calls_are_limited_only_by_the_size_of_the_queue() {
        let mut queue = AuditQueue::default();
        flood(&mut queue, "alice", AuditOutcome::Allowed, QUEUE_MAX + 3);
        assert_eq!(queue.take(DurationMs(0)).len(), QUEUE_MAX);
        assert_eq!(suppressed(&queue.take(DurationMs(0))), [2]);
        assert!(queue.limits.is_empty());
    }
}
