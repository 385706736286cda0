//! The target of a move from backups: restores snapshots into the staging directory.
//!
//! **Invariant:** credentials stay in memory, and only until the copy is complete or the move has ended.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::AsFd;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, MutexGuard, PoisonError};

use gantry_model::volume_move::{CopyState, MOVE_VOLUMES_MAX, Transfer};
use gantry_model::{ApiError, DurationMs, ErrorCode, MoveId, Timestamp};
use gantry_proto::internal::{PrepareRestoreRequest, SnapshotList};
use gantry_volume_backup::{Repository, Snapshot};
use gantry_volume_sync::Usage;
use tokio_util::sync::CancellationToken;

use super::repository::{TAG_ALLOCATED, TAG_LABEL, identity_of, in_repository, to_proto, with_flag};
use super::store::MoveStore;
use super::{Moves, conflict};
use crate::drivers::volumes::metadata;

/// Maximum number of prepared restores.
const PREPARED_MAX: usize = 64;

/// How long a prepared restore waits for its assignment.
const ASSIGNMENT_WAIT_MAX: DurationMs = DurationMs::secs(300);

/// The snapshots of a restore. The series of each is the name of its volume.
#[derive(Clone)]
pub(super) struct PreparedRestore {
    prepared_at: Timestamp,
    snapshots: Vec<(Arc<Repository>, Snapshot)>,
}

impl Moves {
    /// Serves `NodeAgent.PrepareRestore`.
    pub(crate) async fn prepare_restore(&self, request: PrepareRestoreRequest) -> Result<SnapshotList, ApiError> {
        let id = MoveId(request.move_id);
        let refused = |code, reason: String| Err(ApiError::new(code, format!("restore {id}"), reason));
        if !(1..=MOVE_VOLUMES_MAX).contains(&request.volumes.len()) {
            return refused(ErrorCode::Invalid, format!("expected 1 to {MOVE_VOLUMES_MAX} volumes"));
        }
        let mut snapshots = Vec::new();
        for volume in request.volumes {
            let source = volume.repository.unwrap_or_default();
            let name = source.volume.clone();
            let namespace = source.namespace.clone();
            let moves = self.clone();
            let read = async move {
                let repository = Arc::new(moves.open_repository(&source, Repository::open).await?);
                let opened = Arc::clone(&repository);
                let series = source.volume.clone();
                let snapshot = in_repository(&source.volume, move || opened.find(&series, &volume.snapshot)).await?;
                let series = source.volume;
                Ok((repository, Snapshot { series, ..snapshot }))
            };
            snapshots.push(self.restore_readers.run(&namespace, &name, read).await?);
        }
        let found = snapshots.iter().map(|(_, snapshot)| to_proto(snapshot)).collect();
        let prepared_at = self.shared.clock.now();
        let mut restores = self.restores();
        if restores.len() >= PREPARED_MAX {
            let reason = format!("the node has {PREPARED_MAX} unfinished restores: try again later");
            return refused(ErrorCode::Exhausted, reason);
        }
        restores.insert(id, PreparedRestore { prepared_at, snapshots });
        Ok(SnapshotList { snapshots: found })
    }

    pub(super) fn restores(&self) -> MutexGuard<'_, BTreeMap<MoveId, PreparedRestore>> {
        self.restores.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Drops the restores that were prepared but not assigned.
    pub(super) fn expire_restores(&self) {
        let now = self.shared.clock.now();
        self.restores().retain(|id, restore| {
            now.since(restore.prepared_at) < ASSIGNMENT_WAIT_MAX || self.assignment(*id).is_some()
        });
    }

    /// Restores all snapshots from scratch, and makes the copies durable.
    pub(super) async fn restore(&self, transfer: &Transfer, cancel: &CancellationToken) -> Result<(), ApiError> {
        let snapshots = self.prepared_snapshots(transfer)?;
        match transfer.is_in_place() {
            true => drop(self.check_movable(transfer).await?),
            false => self.check_names(transfer).await?,
        }
        self.save(transfer, CopyState::Copying).await?;
        self.report(transfer, Some(CopyState::Copying), None);
        self.fetch_images(transfer, cancel).await?;
        let names: Vec<String> = snapshots.iter().map(|(_, snapshot)| snapshot.series.clone()).collect();
        let prepare = move |store: &MoveStore, transfer: &Transfer| {
            store.remove_copies(transfer)?;
            store.prepare(transfer, &names)
        };
        self.on_disk(transfer, "create the copy", prepare).await?;
        let sizes = snapshots.iter().map(|(_, snapshot)| usage(snapshot));
        self.check_space(transfer, sizes.collect(), cancel).await?;
        for (repository, snapshot) in snapshots {
            self.restore_volume(transfer, repository, snapshot, cancel).await?;
        }
        let now = self.shared.clock.wall();
        let publish = move |store: &MoveStore, transfer: &Transfer| store.publish(transfer, now);
        self.on_disk(transfer, "complete the copy", publish).await?;
        self.restores().remove(&transfer.id);
        self.report_with(transfer, Some(CopyState::Synced), |report| report.copied = report.total);
        Ok(())
    }

    fn prepared_snapshots(&self, transfer: &Transfer) -> Result<Vec<(Arc<Repository>, Snapshot)>, ApiError> {
        let Some(PreparedRestore { snapshots, .. }) = self.restores().get(&transfer.id).cloned() else {
            let reason =
                "the target's agent has restarted and lacks the repository's credentials: run the restore again";
            return Err(conflict(transfer, reason.to_string()));
        };
        match snapshots
            .iter()
            .find(|(_, snapshot)| !transfer.includes(&snapshot.series))
        {
            Some((_, snapshot)) => Err(conflict(
                transfer,
                format!("{} is not part of the restore", snapshot.series),
            )),
            None => Ok(snapshots),
        }
    }

    async fn restore_volume(
        &self,
        transfer: &Transfer,
        repository: Arc<Repository>,
        snapshot: Snapshot,
        cancel: &CancellationToken,
    ) -> Result<(), ApiError> {
        let name = snapshot.series.clone();
        let labels = labels(&snapshot);
        let dir = self.store.staged(transfer, &name);
        let identity = identity_of(&snapshot).map(String::from);
        let create = move |_: &MoveStore, _: &Transfer| {
            metadata::write_restored(&dir, &labels, identity.as_deref())?;
            std::fs::create_dir(dir.join("_data"))?;
            File::open(dir.join("_data"))
        };
        let data = self.on_disk(transfer, "create the copy", create).await?;
        let is_cancelled = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&is_cancelled);
        let work = in_repository(&name, move || repository.restore(&snapshot, data.as_fd(), &flag));
        let restored = with_flag(cancel, &is_cancelled, work).await;
        restored.map_err(|error| conflict(transfer, format!("failed to restore {name}: {}", error.reason)))
    }
}

fn tags<'a>(snapshot: &'a Snapshot, prefix: &'a str) -> impl Iterator<Item = &'a str> {
    snapshot.tags.iter().filter_map(move |tag| tag.strip_prefix(prefix))
}

pub(super) fn usage(snapshot: &Snapshot) -> Usage {
    let allocated = tags(snapshot, TAG_ALLOCATED).find_map(|bytes| bytes.parse().ok());
    Usage {
        bytes: allocated.unwrap_or(snapshot.bytes),
        inodes: snapshot.files,
    }
}

fn labels(snapshot: &Snapshot) -> BTreeMap<String, String> {
    let pairs = tags(snapshot, TAG_LABEL).filter_map(|label| label.split_once('='));
    pairs.map(|(key, value)| (key.to_string(), value.to_string())).collect()
}
