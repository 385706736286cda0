//! The Raft state machine: applies committed entries, publishes the state, and builds and installs snapshots.
//!
//! **Invariant:** a state is published before the response to any of its entries is sent, so a proposer reads its own
//! write.
//! Out of scope: durability of individual entries. After a restart, the log is replayed onto the newest snapshot.

use std::io;
use std::sync::Arc;

use futures::{Stream, StreamExt};
use gantry_model::panic::contain;
use gantry_state::{Change, Outcome, State, Transaction};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use tokio::task::spawn_blocking;

use crate::clock;
use crate::dir::VersionFile;
use crate::feed::{Feed, Update};
use crate::log_store::Database;
use crate::snapshot::{LoadedSnapshot, Snapshot, SnapshotFile, Snapshots};
use crate::types::{Entry, LogId, Reply, SnapshotMeta, StoredMembership, TypeConfig};

/// Maximum number of entries applied before the state is published. Bounds the latency of the first entry of a long
/// batch.
const APPLY_BATCH_MAX: usize = 512;

/// [`State::apply`] or [`State::apply_or_reject`].
type Apply = fn(&mut State, u64, u64, &Transaction) -> (Outcome, Vec<Change>);

/// The only writer of the state.
pub struct StateMachine {
    state: State,
    applied: Option<LogId>,
    membership: StoredMembership,
    snapshots: Arc<Snapshots>,
    feed: Arc<Feed>,
    dir_lock: Arc<Database>,
    version: VersionFile,
}

impl StateMachine {
    pub fn new(
        loaded: LoadedSnapshot,
        snapshots: Arc<Snapshots>,
        feed: Arc<Feed>,
        dir_lock: Arc<Database>,
        version: VersionFile,
    ) -> Self {
        clock::configure(&loaded.state);
        Self {
            state: loaded.state,
            applied: loaded.meta.last_log_id,
            membership: loaded.meta.last_membership,
            snapshots,
            feed,
            dir_lock,
            version,
        }
    }

    /// Applies entries like [`State::apply_or_reject`]. Keeping a state to return to makes each write copy its paths in the tables, so
    /// one is kept for the whole batch, which is repeated if an entry panics.
    fn apply_batch(&mut self, entries: &[Entry]) -> (Vec<Reply>, Vec<Change>) {
        let before = self.state.clone();
        contain(|| self.apply_entries(entries, State::apply)).unwrap_or_else(|_| {
            self.state = before;
            self.apply_entries(entries, State::apply_or_reject)
        })
    }

    fn apply_entries(&mut self, entries: &[Entry], apply: Apply) -> (Vec<Reply>, Vec<Change>) {
        let mut changes = Vec::new();
        let replies = entries.iter().map(|entry| self.apply_entry(entry, apply, &mut changes));
        (replies.collect(), changes)
    }

    fn apply_entry(&mut self, entry: &Entry, apply: Apply, changes: &mut Vec<Change>) -> Reply {
        let index = entry.log_id.index;
        let term = entry.log_id.committed_leader_id().term;
        self.applied = Some(entry.log_id);
        match &entry.payload {
            EntryPayload::Normal(proposal) => {
                let (outcome, applied_changes) = apply(&mut self.state, index, term, proposal.transaction());
                changes.extend(applied_changes);
                Reply { outcome: Some(outcome) }
            }
            EntryPayload::Membership(membership) => {
                self.membership = StoredMembership::new(Some(entry.log_id), membership.clone());
                self.state.skip(index);
                Reply::default()
            }
            EntryPayload::Blank => {
                self.state.skip(index);
                Reply::default()
            }
        }
    }

    fn builder(&self) -> Builder {
        Builder {
            meta: SnapshotMeta {
                last_log_id: self.applied,
                last_membership: self.membership.clone(),
            },
            state: self.state.clone(),
            snapshots: self.snapshots.clone(),
            dir_lock: self.dir_lock.clone(),
        }
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let mut batches = entries.ready_chunks(APPLY_BATCH_MAX);
        while let Some(batch) = batches.next().await {
            let (entries, responders): (Vec<Entry>, Vec<_>) = batch.into_iter().collect::<io::Result<_>>()?;
            let (replies, changes) = self.apply_batch(&entries);
            self.version.record(self.state.cluster_version())?;
            if entries
                .iter()
                .any(|entry| matches!(entry.payload, EntryPayload::Membership(_)))
            {
                self.dir_lock.watermark.record_members(&self.membership)?;
            }
            clock::configure(&self.state);
            self.feed.publish(&Update::Changes {
                state: self.state.clone(),
                changes: changes.into(),
            });
            for (responder, reply) in responders.into_iter().zip(replies) {
                if let Some(responder) = responder {
                    responder.send(reply);
                }
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        self.builder()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotFile) -> io::Result<()> {
        let snapshots = self.snapshots.clone();
        let database = self.dir_lock.clone();
        let meta = meta.clone();
        let file = snapshot.clone();
        let loaded = spawn_blocking(move || file.load()).await??;
        self.version.record(loaded.state.cluster_version())?;
        let installed = spawn_blocking(move || {
            // The snapshot must not outlast a power cut that undoes the truncation of the entries that it contradicts.
            database.tables.flush()?;
            snapshots.install(&meta, &snapshot)?;
            database.record_snapshot(&meta)
        });
        installed.await??;
        clock::configure(&loaded.state);
        self.state = loaded.state;
        self.applied = loaded.meta.last_log_id;
        self.membership = loaded.meta.last_membership;
        let state = self.state.clone();
        self.feed.publish(&Update::Reset { state });
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        match self.snapshots.current() {
            Some((_, snapshot)) if snapshot.is_damaged() => {
                tracing::warn!("the snapshot file is damaged; writing a new one. Check the disk");
                self.builder().build_snapshot().await.map(Some)
            }
            current => Ok(current.map(|(meta, snapshot)| Snapshot { meta, snapshot })),
        }
    }
}

/// Writes a point-in-time snapshot while the state advances. It may outlive Raft, but not the directory lock.
pub struct Builder {
    meta: SnapshotMeta,
    state: State,
    snapshots: Arc<Snapshots>,
    dir_lock: Arc<Database>,
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let snapshots = self.snapshots.clone();
        let meta = self.meta.clone();
        let state = self.state.clone();
        let dir_lock = self.dir_lock.clone();
        let snapshot = spawn_blocking(move || {
            // An entry may be applied before this server has synced it.
            dir_lock.tables.flush()?;
            snapshots.write(&meta, &state)
        })
        .await??;
        Ok(Snapshot {
            meta: self.meta.clone(),
            snapshot,
        })
    }
}
