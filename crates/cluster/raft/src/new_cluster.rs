//! Makes a stopped server's directory the start of a cluster of one, after a lost quorum or from a backup.
//!
//! **Invariant:** the change is the rename of one snapshot file, so a crash leaves either the old cluster or the new one. Raft
//! discards the old log when it starts, because the snapshot is ahead of it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use gantry_model::ServerId;
use gantry_state::State;
use openraft::storage::RaftLogStorage as _;
use openraft::{EntryPayload, Membership, RaftLogReader as _};
use tokio::task::spawn_blocking;

use crate::log_store::LogStore;
use crate::options::Options;
use crate::snapshot::LoadedSnapshot;
use crate::stores::{OnLoss, Stores};
use crate::types::{LogId, ServerAddress, SnapshotMeta, StoredMembership, Vote};
use crate::{Damage, OpenError};

/// Everything that a stopped server knows.
#[derive(Debug)]
pub struct LocalHistory {
    /// The state after the last entry of the log.
    pub state: State,
    /// The members after that entry, with their addresses.
    pub servers: Vec<(ServerId, String)>,
    /// The newest term that the server has seen.
    pub term: u64,
    /// The number of entries in `state` that the server does not know to be committed.
    pub unconfirmed: u64,
    /// The damage, if any, because of which `state` may lack acknowledged writes.
    pub damage: Option<Damage>,
}

/// Replays all that is readable of a stopped server's log. Entries that it does not know to be committed are included, since a follower learns of a
/// commit only after the client.
///
/// # Errors
/// Fails if the directory cannot be used.
pub async fn read_history(options: &Options) -> Result<LocalHistory, OpenError> {
    let Stores {
        mut log,
        loaded,
        damage,
        ..
    } = Stores::open(options.clone(), OnLoss::Accept).await?;
    let history = replay(log.store, loaded, damage).await;
    log.close_handle.wait().await;
    history.map_err(|error| OpenError::reading(&options.dir, error))
}

async fn replay(mut store: LogStore, loaded: LoadedSnapshot, damage: Option<Damage>) -> io::Result<LocalHistory> {
    let mut state = loaded.state;
    let mut membership = loaded.meta.last_membership.membership().clone();
    let committed = store.read_committed().await?.map_or(0, |id| id.index);
    let mut reader = store.get_log_reader().await;
    let voted_in = reader.read_vote().await?.map_or(0, |vote| vote.leader_id.term);
    let snapshot_term = loaded
        .meta
        .last_log_id
        .map_or(0, |last| last.committed_leader_id().term);
    let first = loaded.meta.last_log_id.map_or(0, |last| last.index + 1);
    let mut unconfirmed = 0;
    for entry in reader.try_get_log_entries(first..).await? {
        let index = entry.log_id.index;
        unconfirmed += u64::from(index > committed);
        match entry.payload {
            EntryPayload::Normal(proposal) => {
                state.apply_or_reject(index, entry.log_id.committed_leader_id().term, proposal.transaction());
            }
            EntryPayload::Membership(changed) => membership = changed,
            EntryPayload::Blank => {}
        }
        state.skip(index);
    }
    let servers = membership.nodes();
    Ok(LocalHistory {
        state,
        servers: servers
            .map(|(id, node)| (ServerId(*id), node.address.clone()))
            .collect(),
        term: voted_in.max(snapshot_term),
        unconfirmed,
        damage,
    })
}

/// Stores `state` as that of a cluster whose only member is this server. The state's revision and `term` must exceed those of the
/// directory's [`LocalHistory`], if it has one.
///
/// # Errors
/// Fails if the directory cannot be used or written.
pub async fn write_new_cluster(options: &Options, state: State, term: u64) -> Result<(), OpenError> {
    let Stores {
        mut log,
        snapshots,
        mut version,
        recovery,
        ..
    } = Stores::open(options.clone(), OnLoss::Accept).await?;
    let id = options.id.0;
    let address = options.address.clone();
    let mut store = log.store;
    let write = async move {
        let nodes = BTreeMap::from([(id, ServerAddress { address })]);
        let membership = Membership::new(vec![BTreeSet::from([id])], nodes).map_err(io::Error::other)?;
        let last_log_id = Some(LogId::new_term_index(term, state.revision()));
        let meta = SnapshotMeta {
            last_log_id,
            last_membership: StoredMembership::new(last_log_id, membership),
        };
        // The vote must not be older than the snapshot. Without the snapshot it is only that of an election that failed.
        store.save_vote(&Vote::new(term, id)).await?;
        version.record(state.cluster_version())?;
        let database = store.dir_lock();
        let written = spawn_blocking(move || {
            snapshots.write(&meta, &state)?;
            database.record_snapshot(&meta)?;
            // No other voter is left to catch up with.
            recovery.complete()?;
            database.dir.delete_set_aside()
        });
        written.await?
    };
    let written: io::Result<()> = write.await;
    log.close_handle.wait().await;
    written.map_err(|source| OpenError::Io {
        path: options.dir.clone(),
        source,
    })
}
