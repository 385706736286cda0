//! The audit log.
//!
//! A record is among the latest ones at first. It then moves to the archive, where a repeat only counts toward the day's first record.
//! Each day (UTC) has room of its own there. A call that finds none for its owner is counted in a summary, and is never refused.
//!
//! **Invariant:** no call evicts a record before [`RETENTION_DAYS`] have passed, so how a call is recorded depends only on earlier calls.
//! **Invariant:** denied and failed calls take no room from allowed calls.
//! **Invariant:** a log is determined by its records, so a server that restores a snapshot continues like the others.

use std::cmp::Ordering;
use std::sync::Arc;

use gantry_model::audit::{AuditOutcome, AuditRecord};
use imbl::{OrdMap, OrdSet, Vector};

/// Number of whole days for which a record stays after the day of its call. It then stays until its room is needed.
const RETENTION_DAYS: u64 = 7;

/// Number of latest records. A client that follows the log misses nothing unless it falls further behind.
const LATEST_MAX: usize = 2_000;

// The archive holds eight days of each limit: 80,000 records. At about 500 bytes each, they take 40 MB.
const ALLOWED: DayLimits = DayLimits {
    guaranteed: 100,
    shared: 6_000,
    total: 8_000,
};
const REJECTED: DayLimits = DayLimits {
    guaranteed: 20,
    shared: 600,
    total: 1_000,
};
const SUMMARIES: DayLimits = DayLimits {
    guaranteed: 20,
    shared: 600,
    total: 1_000,
};

/// What a summary has in place of the values in which its calls differ.
const ANY: &str = "*";

const ACCOUNT_PREFIX: &str = "system:serviceaccount:";

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// Controllers write Kubernetes events with ever new names. Like the usual audit policies of Kubernetes, the archive omits that.
const EVENT_RESOURCES: [&str; 2] = ["events.core", "events.events.k8s.io"];

/// The number of records that a partition accepts for one day.
#[derive(Debug, Clone, Copy)]
struct DayLimits {
    /// What each owner gets, however busy the others are, until the day has its `total`.
    guaranteed: usize,
    /// An owner gets more while it has less than remains of this: a half if it is the only busy one, a third if there are two.
    shared: usize,
    total: usize,
}

/// A bounded audit log. Clones are cheap and independent.
#[derive(Debug, Clone)]
pub(crate) struct AuditLog {
    latest: Vector<Arc<AuditRecord>>,
    allowed: Partition,
    rejected: Partition,
    summaries: Partition,
    /// Total number of records, which is also the last sequence number.
    recorded: u64,
}

/// A part of the archive.
#[derive(Debug, Clone)]
struct Partition {
    limits: DayLimits,
    /// The current value of `suppressed` of each record.
    repeats: OrdMap<Action, u32>,
    days: DayCounts,
    /// By [`owner`].
    shares: OrdMap<String, Share>,
}

/// The records of one owner in a partition.
#[derive(Debug, Clone, Default)]
struct Share {
    actions: OrdSet<Action>,
    days: DayCounts,
}

/// The number of records by [`day`].
#[derive(Debug, Clone, Default)]
struct DayCounts(OrdMap<u64, usize>);

/// A record that equals its repeats on the same day. Those of earlier days are ordered first.
#[derive(Debug, Clone)]
struct Action(Arc<AuditRecord>);

impl Default for AuditLog {
    fn default() -> Self {
        Self {
            latest: Vector::new(),
            allowed: Partition::new(ALLOWED),
            rejected: Partition::new(REJECTED),
            summaries: Partition::new(SUMMARIES),
            recorded: 0,
        }
    }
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
            } else {
                log.partition_of(&record).insert(record);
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
            && !is_allowed_event_write(&oldest)
        {
            self.archive(oldest);
        }
    }

    fn archive(&mut self, mut record: Arc<AuditRecord>) {
        if !record.annotations.is_empty() {
            Arc::make_mut(&mut record).annotations.clear();
        }
        let kept = match self.partition_of(&record).has_share_for(&record) {
            true => record,
            false => self.summarize(&record),
        };
        let today = day(&kept);
        let partition = self.partition_of(&kept);
        partition.insert(kept);
        partition.evict_expired(today);
    }

    /// Returns the most precise summary for which there is room. The last one exists once per day and outcome.
    fn summarize(&self, record: &AuditRecord) -> Arc<AuditRecord> {
        let of_kind = Arc::new(AuditRecord {
            credential: String::new(),
            source: String::new(),
            method: String::new(),
            name: ANY.to_string(),
            ..record.clone()
        });
        if self.summaries.has_share_for(&of_kind) {
            return of_kind;
        }
        let of_user = |user: String| {
            Arc::new(AuditRecord {
                user,
                verb: ANY.to_string(),
                resource: ANY.to_string(),
                namespace: String::new(),
                ..AuditRecord::clone(&of_kind)
            })
        };
        let of_owner = match owner(record) == record.user {
            true => of_user(record.user.clone()),
            false => of_user(format!("{}:{ANY}", owner(record))),
        };
        match self.summaries.has_room_for(&of_owner) {
            true => of_owner,
            false => of_user(ANY.to_string()),
        }
    }

    fn partition_of(&mut self, record: &AuditRecord) -> &mut Partition {
        if record.method.is_empty() && record.name == ANY {
            return &mut self.summaries;
        }
        match record.outcome {
            AuditOutcome::Allowed => &mut self.allowed,
            AuditOutcome::Failed | AuditOutcome::Denied => &mut self.rejected,
        }
    }

    /// Returns the records, oldest first.
    pub(crate) fn records(&self) -> Vec<Arc<AuditRecord>> {
        let partitions = [&self.allowed, &self.rejected, &self.summaries];
        let archived = partitions.into_iter().flat_map(|partition| partition.repeats.iter());
        let mut records: Vec<_> = archived.map(|(action, repeats)| action.counting(*repeats)).collect();
        records.sort_by_key(|record| record.sequence);
        records.extend(self.latest.iter().cloned());
        records
    }
}

impl Partition {
    fn new(limits: DayLimits) -> Self {
        Self {
            limits,
            repeats: OrdMap::new(),
            days: DayCounts::default(),
            shares: OrdMap::new(),
        }
    }

    fn is_repeat(&self, record: &Arc<AuditRecord>) -> bool {
        self.repeats.contains_key(&Action(Arc::clone(record)))
    }

    /// Returns whether a record is a repeat, or its day is not full.
    fn has_room_for(&self, record: &Arc<AuditRecord>) -> bool {
        self.days.get(day(record)) < self.limits.total || self.is_repeat(record)
    }

    /// Returns whether a record is a repeat, or fits into its owner's share of its day.
    fn has_share_for(&self, record: &Arc<AuditRecord>) -> bool {
        let all = self.days.get(day(record));
        let share = self.shares.get(owner(record));
        let own = share.map_or(0, |share| share.days.get(day(record)));
        let is_within_share = own < self.limits.guaranteed || own + all < self.limits.shared;
        (is_within_share && all < self.limits.total) || self.is_repeat(record)
    }

    fn insert(&mut self, record: Arc<AuditRecord>) {
        let action = Action(record);
        let record = action.0.as_ref();
        if let Some(repeats) = self.repeats.get_mut(&action) {
            *repeats = repeats.saturating_add(record.suppressed).saturating_add(1);
            return;
        }
        self.days.increment(day(record));
        let share = self.shares.entry(owner(record).to_string()).or_default();
        share.days.increment(day(record));
        share.actions.insert(action.clone());
        self.repeats.insert(action.clone(), record.suppressed);
    }

    /// Evicts records whose retention has ended while the partition is too large, so the few records of a quiet owner stay longest.
    fn evict_expired(&mut self, today: u64) {
        let capacity = (RETENTION_DAYS + 1) * self.limits.total as u64;
        while self.repeats.len() as u64 > capacity {
            let Some(action) = self.expired_of_largest_share(today) else {
                return;
            };
            self.remove(&action);
        }
    }

    fn expired_of_largest_share(&self, today: u64) -> Option<Action> {
        let expired = self.shares.values().filter_map(|share| {
            let oldest = share.actions.get_min()?;
            (day(&oldest.0) + RETENTION_DAYS < today).then_some((share.actions.len(), oldest))
        });
        expired.max_by_key(|(size, _)| *size).map(|(_, oldest)| oldest.clone())
    }

    fn remove(&mut self, action: &Action) {
        let record = action.0.as_ref();
        self.repeats.remove(action);
        self.days.decrement(day(record));
        if let Some(share) = self.shares.get_mut(owner(record)) {
            share.actions.remove(action);
            share.days.decrement(day(record));
            if share.actions.is_empty() {
                self.shares.remove(owner(record));
            }
        }
    }
}

impl DayCounts {
    fn get(&self, day: u64) -> usize {
        self.0.get(&day).copied().unwrap_or_default()
    }

    fn increment(&mut self, day: u64) {
        *self.0.entry(day).or_default() += 1;
    }

    fn decrement(&mut self, day: u64) {
        if let Some(count) = self.0.remove(&day).filter(|count| *count > 1) {
            self.0.insert(day, count - 1);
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

fn is_allowed_event_write(record: &AuditRecord) -> bool {
    record.outcome == AuditOutcome::Allowed
        && EVENT_RESOURCES.contains(&record.resource.as_str())
        && !record.verb.starts_with("delete")
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use gantry_model::event::EventKind;
    use gantry_model::{ObjectRef, Timestamp};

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

    fn flood(log: &mut AuditLog, user: &str, day: u64, names: Range<usize>) {
        for name in names {
            log.append(&call(user, day, name));
        }
    }

    /// Moves the latest records to the archive, and adds none there.
    fn flush(log: &mut AuditLog) {
        let event = AuditRecord {
            resource: EVENT_RESOURCES[0].to_string(),
            ..call("controller", 0, 0)
        };
        for _ in 0..LATEST_MAX {
            log.append(&event);
        }
    }

    /// Returns the number of calls that the archive counts.
    fn archived_calls(log: &AuditLog) -> usize {
        let calls = log.records().into_iter().map(|record| 1 + record.suppressed as usize);
        calls.sum::<usize>() - LATEST_MAX
    }

    fn count(log: &AuditLog, user: &str, wanted_day: u64) -> usize {
        let is_counted = |record: &&Arc<AuditRecord>| record.user == user && day(record) == wanted_day;
        log.records().iter().filter(is_counted).count()
    }

    #[test]
    fn no_flood_evicts_a_record_within_its_retention() {
        let mut log = AuditLog::default();
        let denied = |day: u64, name: usize| AuditRecord {
            outcome: AuditOutcome::Denied,
            ..call("mallory", day, name)
        };
        let flood_day = |log: &mut AuditLog, day: u64| {
            flood(log, "mallory", day, 0..ALLOWED.shared / 2);
            for name in 0..REJECTED.shared {
                log.append(&denied(day, name));
            }
            for accomplice in 0..60 {
                flood(log, &accomplice.to_string(), day, 0..ALLOWED.guaranteed);
            }
            flush(log);
        };
        let first_day = |log: &AuditLog| -> Vec<Arc<AuditRecord>> {
            let mut records = log.records();
            records.retain(|record| day(record) == 1);
            records
        };
        flood(&mut log, "alice", 0, 0..10);
        flood_day(&mut log, 1);
        let recorded = first_day(&log);
        assert_eq!(count(&log, "mallory", 1), ALLOWED.shared / 2 + REJECTED.shared / 2 + 1);
        for day in 2..=1 + RETENTION_DAYS {
            flood_day(&mut log, day);
        }
        assert_eq!(first_day(&log), recorded);
        assert_eq!(log.allowed.repeats.len(), 8 * ALLOWED.total);
        assert_eq!(count(&log, "alice", 0), 0);

        flood_day(&mut log, 2 + RETENTION_DAYS);
        assert!(first_day(&log).len() < recorded.len());
        assert_eq!(log.allowed.repeats.len(), 8 * ALLOWED.total);
    }

    #[test]
    fn a_busy_owner_is_summarized_and_leaves_room_for_others() {
        const OPERATOR: &str = "system:serviceaccount:tools:operator";
        let mut log = AuditLog::default();
        flood(&mut log, OPERATOR, 0, 0..ALLOWED.total);
        for account in 0..SUMMARIES.total {
            flood(&mut log, &format!("system:serviceaccount:tools:{account}"), 0, 0..1);
        }
        flood(&mut log, "ci", 0, 0..ALLOWED.total);
        flood(&mut log, "alice", 0, 0..500);
        flood(&mut log, OPERATOR, 1, 0..500);
        flush(&mut log);
        assert_eq!(count(&log, OPERATOR, 0), ALLOWED.shared / 2 + 1);
        assert_eq!(count(&log, "system:serviceaccount:tools:*", 0), 1);
        assert_eq!(count(&log, "ci", 0), ALLOWED.shared / 4 + 1);
        assert_eq!(count(&log, "alice", 0), 500);
        assert_eq!(count(&log, OPERATOR, 1), 500);
        assert_eq!(archived_calls(&log), 2 * ALLOWED.total + SUMMARIES.total + 1_000);
    }

    #[test]
    fn any_number_of_owners_fits_into_a_day_also_after_a_snapshot() {
        const OWNERS: usize = ALLOWED.total + SUMMARIES.total + 100;
        let mut log = AuditLog::default();
        for user in 0..OWNERS {
            flood(&mut log, &user.to_string(), 0, 0..1);
        }
        flush(&mut log);
        assert_eq!(log.records().len(), LATEST_MAX + ALLOWED.total + SUMMARIES.total + 1);
        let mut restored = AuditLog::from_records(log.records(), log.recorded());
        for log in [&mut log, &mut restored] {
            flood(log, "late", 0, 0..1);
            flush(log);
        }
        assert_eq!(log.records(), restored.records());
        assert_eq!(count(&log, ANY, 0), 1);
        assert_eq!(archived_calls(&log), OWNERS + 1);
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
    fn an_audited_transaction_names_the_actor_of_its_events_and_survives_a_snapshot() {
        let event = || Op::Record(NewEvent::new(ObjectRef::node("alpha"), EventKind::Updated, ""));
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
