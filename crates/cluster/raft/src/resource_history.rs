//! The recent changes of each kind of object, from which watches resume and the pages of a list are read.
//!
//! **Invariant:** the log of a topic has every change after its `start` and up to the history's revision. Every server applies
//! the same log, so a version from one server means the same on all others. Each topic has its own memory limit, so the
//! changes of one never expire the versions of another.
//! Out of scope: durability. After a restart, the history starts at the snapshot and is rebuilt from the log.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use gantry_model::resource::Kind;
use gantry_state::{Change, Key, Object, Table};
use tokio::sync::watch;

/// Maximum size of the retained changes of one topic.
pub const RESOURCE_HISTORY_BYTES: usize = 8 << 20;

/// The size that every change counts for. It covers the change itself and a small object such as a replica.
const CHANGE_BYTES: usize = 512;

/// A set of objects with its own log of changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Topic {
    /// The stored resources of one kind.
    Resources(Kind),
    /// A table whose objects are served as resources, or decide access.
    Table(Table),
}

impl Topic {
    /// Returns the topic of an object; `None` if its changes are not retained.
    #[must_use]
    pub fn of(key: &Key) -> Option<Self> {
        if let Key::Resource(key) = key {
            return Some(Self::Resources(key.kind));
        }
        let table = key.table();
        let is_retained = matches!(
            table,
            Table::Cluster
                | Table::Service
                | Table::Status
                | Table::Revision
                | Table::Replica
                | Table::Node
                | Table::Volume
                | Table::Identity
                | Table::SignIn
                | Table::CsiAttachment
        );
        is_retained.then_some(Self::Table(table))
    }
}

/// The recent changes of all topics.
#[derive(Debug)]
pub struct ResourceHistory(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    logs: BTreeMap<Topic, Log>,
    /// The revision of the snapshot that all logs start from.
    start: u64,
    revision: u64,
    is_closed: bool,
    /// One sender for each list of topics, so that a write does not visit every open call.
    subscribers: Vec<(Vec<Topic>, watch::Sender<()>)>,
}

#[derive(Debug, Default)]
struct Log {
    /// Changes with their sizes, oldest first.
    changes: VecDeque<(Change, usize)>,
    bytes: usize,
    /// The revision of the last discarded change.
    start: u64,
}

impl ResourceHistory {
    /// Creates an empty history.
    #[must_use]
    pub fn starting_at(revision: u64) -> Self {
        Self(Mutex::new(Inner {
            start: revision,
            revision,
            ..Inner::default()
        }))
    }

    /// Returns the changes of `topics` after `version` in order, and the version that they lead to; `None` if some are no
    /// longer retained. The result ends with the first transaction in which a topic reaches `limit` changes.
    #[must_use]
    pub fn after(&self, topics: &[Topic], version: u64, limit: usize) -> Option<(Vec<Change>, u64)> {
        let inner = self.lock();
        let logs = || topics.iter().filter_map(|topic| inner.logs.get(topic));
        if version < inner.start || logs().any(|log| version < log.start) {
            return None;
        }
        let ends = logs().filter_map(|log| log.after(version).nth(limit.saturating_sub(1)));
        let end = ends.map(|change| change.revision).min();
        let reached = end.unwrap_or(inner.revision).max(version);
        let within = logs().flat_map(|log| log.after(version).take_while(|change| change.revision <= reached));
        let mut changes: Vec<Change> = within.cloned().collect();
        drop(inner);
        changes.sort_by_key(|change| change.revision);
        Some((changes, reached))
    }

    /// Returns the revision of the last recorded entry. The state with that revision is published just afterwards.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.lock().revision
    }

    /// Returns the first retained change of an object after `version`.
    #[must_use]
    pub fn next_change(&self, key: &Key, version: u64) -> Option<Change> {
        let inner = self.lock();
        let log = inner.logs.get(&Topic::of(key)?)?;
        log.after(version).find(|change| change.key == *key).cloned()
    }

    /// Returns a receiver that is notified when one of the topics changes or a snapshot is installed, and that is closed when
    /// the server stops.
    #[must_use]
    pub fn subscribe(&self, topics: &[Topic]) -> watch::Receiver<()> {
        let mut inner = self.lock();
        if let Some((_, sender)) = inner.subscribers.iter().find(|(known, _)| known == topics) {
            return sender.subscribe();
        }
        let (sender, receiver) = watch::channel(());
        if !inner.is_closed {
            inner.subscribers.push((topics.to_vec(), sender));
        }
        receiver
    }

    pub(crate) fn close(&self) {
        let mut inner = self.lock();
        inner.is_closed = true;
        inner.subscribers.clear();
    }

    /// Discards all changes, because a snapshot skipped some.
    pub(crate) fn reset(&self, revision: u64) {
        let mut inner = self.lock();
        inner.logs.clear();
        inner.start = revision;
        inner.revision = revision;
        inner.subscribers.retain(|(_, sender)| sender.send(()).is_ok());
    }

    /// Records the changes that lead to `revision`.
    pub(crate) fn record(&self, changes: &[Change], revision: u64) {
        let mut inner = self.lock();
        let mut changed = Vec::new();
        for change in changes {
            let Some(topic) = Topic::of(&change.key) else { continue };
            inner.logs.entry(topic).or_default().push(change);
            if !changed.contains(&topic) {
                changed.push(topic);
            }
        }
        inner.revision = revision;
        inner.subscribers.retain(|(topics, sender)| {
            if topics.iter().any(|topic| changed.contains(topic)) {
                sender.send_replace(());
            }
            !sender.is_closed()
        });
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Log {
    fn after(&self, version: u64) -> impl Iterator<Item = &Change> {
        let first = self.changes.partition_point(|(change, _)| change.revision <= version);
        self.changes.range(first..).map(|(change, _)| change)
    }

    fn push(&mut self, change: &Change) {
        let bytes = CHANGE_BYTES + replaced_bytes(change);
        self.bytes += bytes;
        while self.bytes > RESOURCE_HISTORY_BYTES {
            let Some((oldest, oldest_bytes)) = self.changes.pop_front() else {
                break;
            };
            self.bytes -= oldest_bytes;
            self.start = oldest.revision;
        }
        self.changes.push_back((change.clone(), bytes));
    }
}

/// Returns the size of what only this change keeps in memory. The new object costs nothing: the state holds it, or else a
/// later change does.
fn replaced_bytes(change: &Change) -> usize {
    match (change.before.as_deref(), change.after.as_deref()) {
        (None, _) => 0,
        (Some(Object::Replica(before)), _) if before.extra.is_default() => 0,
        (Some(Object::Replica(before)), _) => encoded_bytes(&before.extra),
        (Some(Object::Status(_)), _) => CHANGE_BYTES,
        (Some(Object::Service(before)), Some(Object::Service(after))) if Arc::ptr_eq(&before.spec, &after.spec) => {
            CHANGE_BYTES + encoded_bytes(&before.metadata)
        }
        (Some(before), _) => encoded_bytes(before),
    }
}

fn encoded_bytes(value: &impl serde::Serialize) -> usize {
    rmp_serde::to_vec(value).map_or(0, |encoded| encoded.len())
}

#[cfg(test)]
mod tests {
    use gantry_model::object::ReplicaMetadata;
    use gantry_model::resource::{Resource, RoleSpec, Spec, UserSpec};
    use gantry_model::{Name, ReplicaId, ServiceId, Timestamp};
    use gantry_state::{Op, State, Transaction};

    use super::*;

    const USERS: [Topic; 1] = [Topic::Resources(Kind::User)];
    const ROLES: [Topic; 1] = [Topic::Resources(Kind::Role)];

    /// Returns the history of transactions that each write the named users, or the role `role`.
    fn history(transactions: &[&[&str]]) -> ResourceHistory {
        let mut state = State::default();
        let history = ResourceHistory::starting_at(0);
        for (index, names) in (1_u64..).zip(transactions) {
            let ops = names.iter().map(|name| {
                let spec = match *name {
                    "role" => Spec::Role(RoleSpec::default()),
                    _ => Spec::User(UserSpec::default()),
                };
                Op::put(Resource::new(None, Name::new(*name).expect("valid name"), spec))
            });
            let (_, changes) = state.apply(index, 1, &Transaction::new(Timestamp(1), ops.collect()));
            history.record(&changes, index);
        }
        history
    }

    #[test]
    fn a_read_never_splits_a_transaction() {
        let history = history(&[&["a", "b"], &["a"], &[]]);
        let (changes, reached) = history.after(&USERS, 0, 1).expect("retained");
        assert_eq!((changes.len(), reached), (2, 1));
        let (changes, reached) = history.after(&USERS, 1, usize::MAX).expect("retained");
        assert_eq!((changes.len(), reached), (1, 3));
        assert_eq!(changes[0].modified_before, 1);
    }

    #[test]
    fn topics_are_merged_in_order() {
        let history = history(&[&["role"], &["a"], &["role"], &["a"]]);
        let (changes, reached) = history.after(&[USERS[0], ROLES[0]], 0, 2).expect("retained");
        let revisions: Vec<u64> = changes.iter().map(|change| change.revision).collect();
        assert_eq!((revisions, reached), (vec![1, 2, 3], 3));
    }

    #[test]
    fn changes_of_one_topic_do_not_expire_another() {
        let churn = vec!["a"; RESOURCE_HISTORY_BYTES / CHANGE_BYTES + 1];
        let history = history(&[&["role"], &churn]);
        assert!(history.after(&USERS, 0, 1).is_none());
        assert_eq!(history.after(&ROLES, 0, 1).expect("retained").0.len(), 1);
    }

    #[test]
    fn the_metadata_of_a_replica_counts_against_the_limit() {
        let replica = serde_json::json!({
            "id": ReplicaId(7), "service": ServiceId(5), "namespace": "shop", "service_name": "web", "slot": { "index": 1 },
            "revision": 1, "created_at": 1,
        });
        let mut ops = vec![Op::put(Object::Replica(
            serde_json::from_value(replica).expect("a replica"),
        ))];
        let mut metadata = Box::<ReplicaMetadata>::default();
        metadata
            .annotations
            .set
            .insert("note".to_string(), "x".repeat(RESOURCE_HISTORY_BYTES / 32));
        ops.extend((0..34).map(|_| Op::SetMetadata {
            replica: ReplicaId(7),
            metadata: metadata.clone(),
        }));
        let mut state = State::default();
        let history = ResourceHistory::starting_at(0);
        for (index, op) in (1_u64..).zip(ops) {
            let (_, changes) = state.apply(index, 1, &Transaction::new(Timestamp(1), vec![op]));
            history.record(&changes, index);
        }
        let replicas = [Topic::Table(Table::Replica)];
        assert!(history.after(&replicas, 0, 1).is_none() && history.after(&replicas, 30, 1).is_some());
    }

    #[test]
    fn subscribers_of_the_same_topics_are_notified_of_later_changes_only() {
        let write = history(&[&["a"]]);
        let history = history(&[]);
        let (changes, _) = write.after(&USERS, 0, 1).expect("retained");
        let early = history.subscribe(&USERS);
        let other = history.subscribe(&ROLES);
        history.record(&changes, 1);
        let late = history.subscribe(&USERS);
        let has_changed = |receiver: &watch::Receiver<()>| receiver.has_changed().expect("open");
        assert_eq!([&early, &other, &late].map(has_changed), [true, false, false]);
        drop(early);
        history.record(&changes, 2);
        assert!(has_changed(&late));
        history.close();
        assert!(late.has_changed().is_err() && history.subscribe(&USERS).has_changed().is_err());
    }

    #[test]
    fn versions_before_a_snapshot_are_too_old() {
        let history = history(&[&["a"]]);
        history.reset(7);
        assert!(history.after(&USERS, 6, 1).is_none());
        assert!(history.after(&USERS, 7, 1).is_some());
        assert!(ResourceHistory::starting_at(7).after(&USERS, 6, 1).is_none());
    }
}
