//! The audit log.
//!
//! A record is among the latest ones at first, whatever the limits. It then moves to the archive if that has room for it.
//!
//! **Invariant:** a user's calls never remove an archived record of that user, nor one of a user who has fewer records.
//! **Invariant:** denied and failed calls never remove archived records of allowed calls.
//! **Invariant:** a log is determined by its records, so a server that restores a snapshot continues like the others.

use std::sync::Arc;

use gantry_model::audit::{AuditOutcome, AuditRecord};
use gantry_model::{DurationMs, Timestamp};
use imbl::{OrdMap, OrdSet, Vector};

/// Number of latest records. A client that follows the log misses nothing unless it falls further behind.
const LATEST_MAX: usize = 2_000;

/// Maximum number of archived records of allowed calls. At about 400 bytes each, they take 4 MB.
const ALLOWED_MAX: usize = 10_000;

/// Maximum number of archived records of denied and failed calls.
const REJECTED_MAX: usize = 2_000;

/// Maximum number of summaries.
const SUMMARIES_MAX: usize = 2_000;

/// Maximum number of records of one owner, verb and resource in a partition, so that a busy loop leaves room for other actions.
const ACTION_RECORDS_MAX: usize = 1_000;

/// How many of an owner's latest summaries are searched for the one that counts a record. Bounds the time to apply an entry.
const SUMMARIES_SEARCHED_MAX: usize = 256;

const DAY: DurationMs = DurationMs::secs(24 * 60 * 60);

/// How long an archived record is kept.
const RETENTION: DurationMs = DurationMs(30 * DAY.0);

/// Records that expire from a partition per new record. More than one, so that it shrinks; few, so that a wrong clock costs little.
const EXPIRIES_MAX: usize = 2;

/// A bounded audit log. Clones are cheap and independent.
#[derive(Debug, Clone, Default)]
pub(crate) struct AuditLog {
    latest: Vector<Arc<AuditRecord>>,
    allowed: Partition,
    rejected: Partition,
    /// Counts the allowed calls for which `allowed` had no room.
    summaries: Partition,
    /// Total number of records, which is also the last sequence number.
    recorded: u64,
}

/// A part of the archive.
#[derive(Debug, Clone, Default)]
struct Partition {
    /// By sequence number.
    records: OrdMap<u64, Arc<AuditRecord>>,
    /// By [`owner`].
    shares: OrdMap<String, Share>,
}

/// The records of one owner in a partition.
#[derive(Debug, Clone, Default)]
struct Share {
    sequences: OrdSet<u64>,
    /// The number of records by [`action`].
    actions: OrdMap<String, usize>,
}

impl AuditLog {
    /// Restores a log from what remains of `recorded` records, oldest first.
    pub(crate) fn from_records(records: Vec<Arc<AuditRecord>>, recorded: u64) -> Self {
        let mut log = Self {
            recorded,
            ..Self::default()
        };
        for record in records {
            if recorded.saturating_sub(record.sequence) < LATEST_MAX as u64 {
                log.latest.push_back(record);
            } else if record.summary {
                log.summaries.insert(record);
            } else if record.outcome == AuditOutcome::Allowed {
                log.allowed.insert(record);
            } else {
                log.rejected.insert(record);
            }
        }
        log
    }

    pub(crate) const fn recorded(&self) -> u64 {
        self.recorded
    }

    pub(crate) fn append(&mut self, record: &AuditRecord) {
        self.recorded += 1;
        self.latest.push_back(Arc::new(AuditRecord {
            sequence: self.recorded,
            summary: false,
            ..record.clone().bounded()
        }));
        if self.latest.len() > LATEST_MAX
            && let Some(oldest) = self.latest.pop_front()
        {
            self.archive(oldest);
        }
    }

    fn archive(&mut self, record: Arc<AuditRecord>) {
        for partition in [&mut self.allowed, &mut self.rejected, &mut self.summaries] {
            partition.expire(record.at);
        }
        if record.outcome != AuditOutcome::Allowed {
            self.rejected.admit(record, REJECTED_MAX);
        } else if let Some(excess) = self.allowed.admit(record, ALLOWED_MAX) {
            self.summarize(&excess);
        }
    }

    fn summarize(&mut self, record: &AuditRecord) {
        if let Some(summary) = self.summaries.summary_of(record) {
            summary.suppressed = summary.suppressed.saturating_add(record.suppressed).saturating_add(1);
            return;
        }
        let summary = AuditRecord {
            credential: String::new(),
            source: String::new(),
            method: String::new(),
            name: "*".to_string(),
            summary: true,
            ..record.clone()
        };
        self.summaries.admit(Arc::new(summary), SUMMARIES_MAX);
    }

    /// Returns the records, oldest first.
    pub(crate) fn records(&self) -> Vec<Arc<AuditRecord>> {
        let partitions = [&self.allowed, &self.rejected, &self.summaries];
        let archived = partitions.into_iter().flat_map(|partition| partition.records.values());
        let mut records: Vec<Arc<AuditRecord>> = archived.chain(&self.latest).cloned().collect();
        records.sort_by_key(|record| record.sequence);
        records
    }
}

impl Partition {
    /// Adds a record if it is within its owner's share. Returns the record that has no room: this one, or the newest one of the
    /// owner with the most records.
    fn admit(&mut self, record: Arc<AuditRecord>, capacity: usize) -> Option<Arc<AuditRecord>> {
        let share = self.shares.get(owner(&record));
        let same_action = share.and_then(|share| share.actions.get(&action(&record)));
        if same_action.is_some_and(|count| *count >= ACTION_RECORDS_MAX) {
            return Some(record);
        }
        let mut evicted = None;
        if self.records.len() >= capacity {
            let own = share.map_or(0, |share| share.sequences.len());
            let largest = self.shares.values().max_by_key(|share| share.sequences.len());
            let largest = largest.filter(|share| share.sequences.len() > own + 1);
            let Some(newest) = largest.and_then(|share| share.sequences.get_max().copied()) else {
                return Some(record);
            };
            evicted = self.remove(newest);
        }
        self.insert(record);
        evicted
    }

    fn insert(&mut self, record: Arc<AuditRecord>) {
        let share = self.shares.entry(owner(&record).to_string()).or_default();
        share.sequences.insert(record.sequence);
        *share.actions.entry(action(&record)).or_default() += 1;
        self.records.insert(record.sequence, record);
    }

    fn remove(&mut self, sequence: u64) -> Option<Arc<AuditRecord>> {
        let record = self.records.remove(&sequence)?;
        let share = self.shares.get_mut(owner(&record))?;
        share.sequences.remove(&sequence);
        let action = action(&record);
        if let Some(count) = share.actions.remove(&action).filter(|count| *count > 1) {
            share.actions.insert(action, count - 1);
        }
        if share.sequences.is_empty() {
            self.shares.remove(owner(&record));
        }
        Some(record)
    }

    /// A record from the far future expires too, because it would keep all later ones from expiring.
    fn expire(&mut self, now: Timestamp) {
        for _ in 0..EXPIRIES_MAX {
            let oldest = self.records.values().next();
            let expired = oldest.filter(|record| record.at.0.abs_diff(now.0) > RETENTION.0);
            let Some(sequence) = expired.map(|record| record.sequence) else {
                return;
            };
            self.remove(sequence);
        }
    }

    fn summary_of(&mut self, record: &AuditRecord) -> Option<&mut AuditRecord> {
        let counts_record = |summary: &Arc<AuditRecord>| {
            summary.at.0 / DAY.0 == record.at.0 / DAY.0
                && summary.user == record.user
                && summary.verb == record.verb
                && summary.resource == record.resource
                && summary.namespace == record.namespace
        };
        let sequences = self.shares.get(owner(record))?.sequences.iter().rev().copied();
        let sequence = sequences
            .take(SUMMARIES_SEARCHED_MAX)
            .find(|sequence| self.records.get(sequence).is_some_and(counts_record))?;
        self.records.get_mut(&sequence).map(Arc::make_mut)
    }
}

/// Returns whose share a record counts toward. The service accounts of a namespace have one share, and so have all nodes, because one
/// caller can create many of them.
fn owner(record: &AuditRecord) -> &str {
    let user = record.user.as_str();
    let is_grouped = user.starts_with("system:serviceaccount:") || user.starts_with("system:node:");
    match user.rsplit_once(':') {
        Some((group, _)) if is_grouped => group,
        Some(_) | None => user,
    }
}

fn action(record: &AuditRecord) -> String {
    format!("{} {}", record.verb, record.resource)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{NewEvent, Op, State, Transaction};

    fn record(user: &str, outcome: AuditOutcome) -> AuditRecord {
        AuditRecord {
            user: user.to_string(),
            outcome,
            ..AuditRecord::default()
        }
    }

    /// Appends `count` calls on objects with different names, spread over `resources` resources.
    fn flood(log: &mut AuditLog, caller: &AuditRecord, resources: usize, count: usize) {
        for index in 0..count {
            log.append(&AuditRecord {
                resource: format!("resource-{}", index % resources),
                name: format!("name-{index}"),
                ..caller.clone()
            });
        }
    }

    fn count(log: &AuditLog, predicate: impl Fn(&AuditRecord) -> bool) -> usize {
        log.records().iter().filter(|record| predicate(record)).count()
    }

    #[test]
    fn a_flood_removes_no_earlier_record_of_any_user_and_its_calls_are_counted() {
        const CALLS: usize = 15_000;
        for resources in [1, 20] {
            let mut log = AuditLog::default();
            for outcome in [AuditOutcome::Allowed, AuditOutcome::Denied] {
                for user in ["alice", "mallory"] {
                    flood(&mut log, &record(user, outcome), resources, 50);
                }
            }
            let earlier = log.records();
            for outcome in [AuditOutcome::Allowed, AuditOutcome::Denied] {
                flood(&mut log, &record("mallory", outcome), resources, CALLS);
            }
            let records = log.records();
            assert_eq!(records[..earlier.len()], earlier[..]);
            assert!(records.len() <= LATEST_MAX + ALLOWED_MAX + REJECTED_MAX + resources);
            assert_eq!(count(&log, |record| record.summary), resources);
            let allowed = records.iter().filter(|record| record.outcome == AuditOutcome::Allowed);
            let calls: usize = allowed.map(|record| 1 + record.suppressed as usize).sum();
            assert_eq!(calls, 100 + CALLS);
        }
    }

    #[test]
    fn a_full_archive_makes_room_for_other_users_also_after_a_snapshot() {
        let mut log = AuditLog::default();
        for index in 0..200 {
            let account = record(&format!("system:serviceaccount:shop:{index}"), AuditOutcome::Allowed);
            flood(&mut log, &account, 20, 100);
        }
        assert_eq!(log.allowed.records.len(), ALLOWED_MAX);
        let mut restored = AuditLog::from_records(log.records(), log.recorded());
        for log in [&mut log, &mut restored] {
            flood(log, &record("alice", AuditOutcome::Allowed), 1, 500);
            flood(
                log,
                &record("system:serviceaccount:shop:new", AuditOutcome::Allowed),
                30,
                4_000,
            );
        }
        assert_eq!(count(&log, |record| record.user == "alice" && !record.summary), 500);
        assert!(log.records().len() <= LATEST_MAX + ALLOWED_MAX + SUMMARIES_MAX);
        assert_eq!(log.records(), restored.records());
    }

    #[test]
    fn archived_records_expire_after_the_retention() {
        let mut log = AuditLog::default();
        let mut caller = record("alice", AuditOutcome::Allowed);
        flood(&mut log, &caller, 1, 10);
        for (age, remaining) in [(RETENTION.0, 10), (RETENTION.0 + 1, 0)] {
            caller.at = Timestamp(age);
            flood(&mut log, &caller, 1, LATEST_MAX + 10);
            assert_eq!(count(&log, |record| record.at == Timestamp(0)), remaining);
        }
    }

    #[test]
    fn an_audited_transaction_names_the_actor_of_its_events_and_survives_a_snapshot() {
        let event = || Op::Record(NewEvent::new("node alpha", "updated", ""));
        let audit = Op::Audit(Box::new(record("alice", AuditOutcome::Allowed)));
        let mut state = State::default();
        state.apply(1, 1, &Transaction::new(Timestamp(1), vec![event()]));
        state.apply(2, 1, &Transaction::new(Timestamp(2), vec![event(), audit]));
        let bytes = rmp_serde::to_vec_named(&state).expect("state serializes");
        let restored: State = rmp_serde::from_slice(&bytes).expect("state deserializes");
        let actors: Vec<String> = restored.events().map(|event| event.actor).collect();
        assert_eq!(actors, ["", "alice"]);
        assert_eq!(restored.audit_records(), state.audit_records());
        assert_eq!(restored.fingerprint(), state.fingerprint());
    }
}
