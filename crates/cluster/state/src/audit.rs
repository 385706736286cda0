//! The audit log.
//!
//! A record is among the latest ones at first. It then moves to the archive, where a repeat only counts toward the day's first record.
//!
//! **Invariant:** the record of an allowed call stays until the end of the next day, unless owners exceed [`AUDIT_ACTIONS_PER_DAY_MAX`],
//! or so many use it up that the archive holds nothing older. Servers refuse a user's calls beyond that limit. Those of service
//! accounts are only counted, because a controller serves other users, who could otherwise stop it by using up its limit.
//! **Invariant:** denied and failed calls never evict archived records of allowed calls.
//! **Invariant:** a log is determined by its records, so a server that restores a snapshot continues like the others.

use std::cmp::Ordering;
use std::sync::Arc;

use gantry_model::audit::{AuditOutcome, AuditRecord};
use imbl::{OrdMap, Vector};

/// The number of different allowed calls of one owner on one day (UTC), after which further ones are refused or only counted.
pub const AUDIT_ACTIONS_PER_DAY_MAX: usize = 10_000;

/// Number of latest records. A client that follows the log misses nothing unless it falls further behind.
const LATEST_MAX: usize = 2_000;

/// Maximum number of archived records of one owner: two days, each with the calls that were admitted before they were archived.
const OWNER_RECORDS_MAX: usize = 2 * (AUDIT_ACTIONS_PER_DAY_MAX + LATEST_MAX + 1_000);

/// Maximum number of archived records of allowed calls. At about 500 bytes each, they take 30 MB.
const ALLOWED_MAX: usize = 60_000;

/// Maximum number of archived records of denied and failed calls.
const REJECTED_MAX: usize = 2_000;

// An editor is two owners: the user, and the service accounts of the namespace.
const _: () = assert!(2 * OWNER_RECORDS_MAX < ALLOWED_MAX);

const ACCOUNT_PREFIX: &str = "system:serviceaccount:";

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// Controllers write Kubernetes events with ever new names. Like the usual audit policies of Kubernetes, the archive omits that.
const EVENT_RESOURCES: [&str; 2] = ["events.core", "events.events.k8s.io"];

/// A bounded audit log. Clones are cheap and independent.
#[derive(Debug, Clone, Default)]
pub(crate) struct AuditLog {
    latest: Vector<Arc<AuditRecord>>,
    allowed: Partition,
    rejected: Partition,
    /// Total number of records, which is also the last sequence number.
    recorded: u64,
}

/// A part of the archive.
#[derive(Debug, Clone, Default)]
struct Partition {
    /// The current value of `suppressed` of each record.
    repeats: OrdMap<Action, u32>,
    /// By [`owner`].
    shares: OrdMap<String, Share>,
}

/// The records of one owner in a partition.
#[derive(Debug, Clone, Default)]
struct Share {
    /// Oldest first.
    actions: Vector<Action>,
    /// The number of records by [`day`].
    days: OrdMap<u64, usize>,
}

/// A record that equals its repeats on the same day.
#[derive(Debug, Clone)]
struct Action(Arc<AuditRecord>);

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
        let mut record = record.clone().bounded();
        record.sequence = self.recorded;
        self.latest.push_back(Arc::new(record));
        if self.latest.len() > LATEST_MAX
            && let Some(oldest) = self.latest.pop_front()
        {
            self.archive(&oldest);
        }
    }

    fn archive(&mut self, record: &Arc<AuditRecord>) {
        if record.outcome != AuditOutcome::Allowed {
            self.rejected.insert(Arc::clone(record));
            if self.rejected.repeats.len() > REJECTED_MAX {
                self.rejected.evict_from_largest(|_| true);
            }
        } else if !is_event_write(record) {
            let kept = self.allowed.summarize_excess(record);
            self.allowed.insert(kept);
            let share = self.allowed.shares.get(owner(record));
            if share.is_some_and(|share| share.actions.len() > OWNER_RECORDS_MAX) {
                self.allowed.evict(owner(record));
            } else if self.allowed.repeats.len() > ALLOWED_MAX {
                self.allowed.evict_from_largest(|oldest| day(oldest) + 1 < day(record));
            }
        }
    }

    /// Returns whether the record of an allowed call would evict no recent record of its owner.
    pub(crate) fn has_room(&self, record: &AuditRecord) -> bool {
        record.user.starts_with(ACCOUNT_PREFIX)
            || is_event_write(record)
            || self.allowed.is_within(record, AUDIT_ACTIONS_PER_DAY_MAX)
    }

    /// Returns the records, oldest first.
    pub(crate) fn records(&self) -> Vec<Arc<AuditRecord>> {
        let archived = self.allowed.repeats.iter().chain(self.rejected.repeats.iter());
        let mut records: Vec<_> = archived.map(|(action, repeats)| action.counting(*repeats)).collect();
        records.sort_by_key(|record| record.sequence);
        records.extend(self.latest.iter().cloned());
        records
    }
}

impl Partition {
    /// Returns whether a record is a repeat, or its owner has fewer than `limit` records of that day.
    fn is_within(&self, record: &AuditRecord, limit: usize) -> bool {
        let share = self.shares.get(owner(record));
        let today = share.and_then(|share| share.days.get(&day(record)));
        today.is_none_or(|count| *count < limit)
            || self.repeats.contains_key(&Action(Arc::new(record.clone().bounded())))
    }

    /// Removes the details from a service account's record beyond the daily limit, so that it is a repeat of similar ones.
    fn summarize_excess(&self, record: &Arc<AuditRecord>) -> Arc<AuditRecord> {
        if !record.user.starts_with(ACCOUNT_PREFIX) || self.is_within(record, AUDIT_ACTIONS_PER_DAY_MAX) {
            return Arc::clone(record);
        }
        let mut summary = AuditRecord {
            credential: String::new(),
            source: String::new(),
            method: String::new(),
            name: "*".to_string(),
            ..AuditRecord::clone(record)
        };
        // A caller can vary these too.
        if !self.is_within(&summary, AUDIT_ACTIONS_PER_DAY_MAX + LATEST_MAX) {
            summary.user = format!("{}:*", owner(record));
            summary.namespace.clear();
        }
        Arc::new(summary)
    }

    fn insert(&mut self, record: Arc<AuditRecord>) {
        let action = Action(record);
        let record = action.0.as_ref();
        if let Some(repeats) = self.repeats.get_mut(&action) {
            *repeats = repeats.saturating_add(record.suppressed).saturating_add(1);
            return;
        }
        let share = self.shares.entry(owner(record).to_string()).or_default();
        *share.days.entry(day(record)).or_default() += 1;
        share.actions.push_back(action.clone());
        self.repeats.insert(action.clone(), record.suppressed);
    }

    /// Evicts from the largest share whose oldest record `is_dispensable`, or else from the largest of all.
    fn evict_from_largest(&mut self, is_dispensable: impl Fn(&AuditRecord) -> bool) {
        let largest = self.shares.iter().max_by_key(|(_, share)| {
            let oldest = share.actions.front();
            (
                oldest.is_some_and(|action| is_dispensable(&action.0)),
                share.actions.len(),
            )
        });
        if let Some(owner) = largest.map(|(owner, _)| owner.clone()) {
            self.evict(&owner);
        }
    }

    /// Removes the oldest record of an owner.
    fn evict(&mut self, owner: &str) {
        let Some(share) = self.shares.get_mut(owner) else {
            return;
        };
        if let Some(action) = share.actions.pop_front() {
            let day = day(&action.0);
            if let Some(count) = share.days.remove(&day).filter(|count| *count > 1) {
                share.days.insert(day, count - 1);
            }
            self.repeats.remove(&action);
        }
        if share.actions.is_empty() {
            self.shares.remove(owner);
        }
    }
}

impl Action {
    /// The address is not part of the key, because a caller can have any number of them.
    fn key(&self) -> (u64, u8, [&str; 7]) {
        let record = self.0.as_ref();
        let texts = [
            &record.name,
            &record.user,
            &record.credential,
            &record.method,
            &record.verb,
            &record.resource,
            &record.namespace,
        ];
        (day(record), record.outcome as u8, texts.map(String::as_str))
    }

    /// Returns the record with its current count.
    fn counting(&self, suppressed: u32) -> Arc<AuditRecord> {
        if suppressed == self.0.suppressed {
            return Arc::clone(&self.0);
        }
        Arc::new(AuditRecord {
            suppressed,
            ..AuditRecord::clone(&self.0)
        })
    }
}

impl Ord for Action {
    fn cmp(&self, other: &Self) -> Ordering {
        self.key().cmp(&other.key())
    }
}

impl PartialOrd for Action {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Action {
    fn eq(&self, other: &Self) -> bool {
        self.key() == other.key()
    }
}

impl Eq for Action {}

/// Returns whose share a record counts toward. The service accounts of a namespace have one share, and so have all nodes, because one
/// caller can create many of them.
fn owner(record: &AuditRecord) -> &str {
    let user = record.user.as_str();
    let is_grouped = user.starts_with(ACCOUNT_PREFIX) || user.starts_with("system:node:");
    match user.rsplit_once(':') {
        Some((group, _)) if is_grouped => group,
        Some(_) | None => user,
    }
}

/// Returns the number of whole days between the Unix epoch and the call.
const fn day(record: &AuditRecord) -> u64 {
    record.at.0 / DAY_MS
}

fn is_event_write(record: &AuditRecord) -> bool {
    EVENT_RESOURCES.contains(&record.resource.as_str()) && !record.verb.starts_with("delete")
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use gantry_model::Timestamp;

    use super::*;
    use crate::{NewEvent, Op, State, Transaction};

    fn record(user: &str, outcome: AuditOutcome) -> AuditRecord {
        AuditRecord {
            user: user.to_string(),
            outcome,
            ..AuditRecord::default()
        }
    }

    fn call(user: &str, day: u64, name: usize) -> AuditRecord {
        AuditRecord {
            at: Timestamp(day * DAY_MS),
            name: name.to_string(),
            ..record(user, AuditOutcome::Allowed)
        }
    }

    /// Appends the calls that a server would admit, and returns their number.
    fn flood(log: &mut AuditLog, user: &str, day: u64, names: Range<usize>) -> usize {
        let mut admitted = 0;
        for record in names.map(|name| call(user, day, name)) {
            if log.has_room(&record) {
                log.append(&record);
                admitted += 1;
            }
        }
        admitted
    }

    fn count(log: &AuditLog, user: &str, wanted_day: u64) -> usize {
        let is_counted = |record: &&Arc<AuditRecord>| record.user == user && day(record) == wanted_day;
        log.records().iter().filter(is_counted).count()
    }

    #[test]
    fn a_flood_is_refused_before_it_evicts_a_record_of_today_or_yesterday() {
        const ADMITTED: usize = AUDIT_ACTIONS_PER_DAY_MAX + LATEST_MAX;
        let mut log = AuditLog::default();
        flood(&mut log, "alice", 0, 0..10);
        for day in 0..3 {
            assert_eq!(flood(&mut log, "mallory", day, 0..ADMITTED + 100), ADMITTED);
        }
        assert!(log.has_room(&call("mallory", 2, 0)), "a repeat needs no room");
        assert!(log.has_room(&call("alice", 2, 0)));
        for name in 0..2 * (LATEST_MAX + REJECTED_MAX) {
            log.append(&AuditRecord {
                outcome: AuditOutcome::Denied,
                ..call("stranger", 2, name)
            });
        }
        assert_eq!(count(&log, "stranger", 2), LATEST_MAX + REJECTED_MAX);
        assert_eq!(count(&log, "alice", 0), 10);
        assert_eq!(count(&log, "mallory", 0), OWNER_RECORDS_MAX - 2 * ADMITTED);
        for day in [1, 2] {
            assert_eq!(count(&log, "mallory", day), ADMITTED);
        }
    }

    #[test]
    fn service_accounts_are_counted_instead_of_refused() {
        const OPERATOR: &str = "system:serviceaccount:tools:operator";
        const CALLS: usize = AUDIT_ACTIONS_PER_DAY_MAX + LATEST_MAX + 500;
        let mut log = AuditLog::default();
        assert_eq!(flood(&mut log, OPERATOR, 0, 0..CALLS), CALLS);
        for account in 0..3 * LATEST_MAX {
            assert_eq!(
                flood(&mut log, &format!("system:serviceaccount:tools:{account}"), 0, 0..1),
                1
            );
        }
        let records = log.records();
        assert_eq!(records[0].name, "0");
        assert_eq!(count(&log, OPERATOR, 0), AUDIT_ACTIONS_PER_DAY_MAX + 1);
        assert_eq!(count(&log, "system:serviceaccount:tools:*", 0), 1);
        let calls: usize = records.iter().map(|record| 1 + record.suppressed as usize).sum();
        assert_eq!(calls, CALLS + 3 * LATEST_MAX);
    }

    #[test]
    fn repeats_are_counted_also_after_a_snapshot() {
        let mut log = AuditLog::default();
        for _ in 0..LATEST_MAX {
            flood(&mut log, "ci", 0, 0..2);
        }
        let mut restored = AuditLog::from_records(log.records(), log.recorded());
        for log in [&mut log, &mut restored] {
            flood(log, "ci", 1, 0..LATEST_MAX);
        }
        let records = log.records();
        assert_eq!(records, restored.records());
        assert_eq!(count(&log, "ci", 0), 2);
        assert_eq!(records[0].suppressed as usize, LATEST_MAX - 1);
    }

    #[test]
    fn a_full_archive_evicts_old_records_first() {
        let mut log = AuditLog::default();
        flood(&mut log, "alice", 0, 0..10);
        flood(&mut log, "bob", 1, 0..10);
        for namespace in 0..7 {
            for account in 0..10 {
                let user = format!("system:serviceaccount:team-{namespace}:{account}");
                flood(&mut log, &user, 2, 0..900);
            }
        }
        assert_eq!(log.records().len(), ALLOWED_MAX + LATEST_MAX);
        assert_eq!(log.allowed.shares.len(), 1 + 7);
        assert_eq!(count(&log, "alice", 0), 0);
        assert_eq!(count(&log, "bob", 1), 10);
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
