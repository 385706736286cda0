//! The target of a restore or a clone: writes snapshots, or the current data of another volume, into the staging directory.
//!
//! **Invariant:** credentials stay in memory, and only until the copy is complete or the move has ended.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, MutexGuard, PoisonError};

use gantry_model::volume_move::{CopyState, MOVE_VOLUMES_MAX, Transfer};
use gantry_model::{ApiError, DurationMs, ErrorCode, MoveId, Timestamp};
use gantry_proto::internal::{PrepareRestoreRequest, SnapshotList, VolumeRepository};
use gantry_volume_backup::Snapshot;
use gantry_volume_sync::Usage;
use tokio_util::sync::CancellationToken;

use super::repository::{in_repository, with_flag};
use super::repository_process::{IfMissing, RepositoryProcess};
use super::snapshot_tags::{TAG_ALLOCATED, TAG_LABEL, identity_of, to_proto};
use super::store::MoveStore;
use super::target::UNREACHABLE_MAX;
use super::{Moves, conflict};
use crate::drivers::volumes::metadata;

/// Maximum number of prepared restores.
const PREPARED_MAX: usize = 64;

/// A clone, which any editor can request, is prepared only below this number.
const PREPARED_FOR_CLONE_MAX: usize = PREPARED_MAX / 2;

/// How long a prepared restore waits for its assignment.
const ASSIGNMENT_WAIT_MAX: DurationMs = DurationMs::secs(300);

/// The snapshots of a restore.
#[derive(Clone)]
pub(super) struct PreparedRestore {
    prepared_at: Timestamp,
    snapshots: Vec<ChosenSnapshot>,
}

/// A snapshot that waits for its restore. Its repository is closed meanwhile, because an open one is a process.
#[derive(Clone)]
struct ChosenSnapshot {
    source: VolumeRepository,
    /// A digest of the snapshot, so the same one is found again.
    id: String,
    usage: Usage,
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
        let mut found = Vec::new();
        for volume in request.volumes {
            let source = volume.repository.unwrap_or_default();
            let read = self.clone().find_snapshot(source.clone(), volume.snapshot);
            let readers = if source.is_for_clone {
                &self.readers
            } else {
                &self.restore_readers
            };
            let (_, snapshot) = readers.run(&source.namespace, &source.volume, read).await?;
            found.push(to_proto(&snapshot));
            snapshots.push(ChosenSnapshot {
                source,
                usage: usage(&snapshot),
                id: snapshot.id,
            });
        }
        let prepared_at = self.shared.clock.now();
        let mut restores = self.restores();
        let is_clone = snapshots.iter().any(|chosen| chosen.source.is_for_clone);
        let max = if is_clone { PREPARED_FOR_CLONE_MAX } else { PREPARED_MAX };
        if restores.len() >= max {
            let reason = format!("the node has {max} unfinished restores: try again later");
            return refused(ErrorCode::Exhausted, reason);
        }
        restores.insert(id, PreparedRestore { prepared_at, snapshots });
        Ok(SnapshotList { snapshots: found })
    }

    async fn find_snapshot(
        self,
        source: VolumeRepository,
        selector: String,
    ) -> Result<(RepositoryProcess, Snapshot), ApiError> {
        let repository = self.open_repository(&source, IfMissing::Fail).await?;
        let find = move || repository.find(selector).map(|snapshot| (repository, snapshot));
        in_repository(&source.volume, find).await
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
        self.begin_restore(transfer, cancel).await?;
        let names: Vec<String> = snapshots
            .iter()
            .map(|chosen| transfer.name_on_target(&chosen.source.volume).to_string())
            .collect();
        let prepare = move |store: &MoveStore, transfer: &Transfer| {
            store.remove_copies(transfer)?;
            store.prepare(transfer, &names)
        };
        self.on_disk(transfer, "create the copy", prepare).await?;
        let sizes = snapshots.iter().map(|chosen| chosen.usage);
        self.check_space(transfer, sizes.collect(), cancel).await?;
        for chosen in snapshots {
            self.restore_volume(transfer, chosen, cancel).await?;
        }
        self.complete_restore(transfer).await
    }

    /// Copies the current data of a clone's source with the passes of a standby copy, and makes the copy durable.
    pub(super) async fn clone_current(&self, transfer: &Transfer, cancel: &CancellationToken) -> Result<(), ApiError> {
        self.begin_restore(transfer, cancel).await?;
        self.copy_live(transfer, UNREACHABLE_MAX, cancel).await?;
        self.copy_frozen(transfer, cancel).await?;
        self.complete_restore(transfer).await
    }

    async fn begin_restore(&self, transfer: &Transfer, cancel: &CancellationToken) -> Result<(), ApiError> {
        match transfer.is_in_place() {
            true => drop(self.check_movable(transfer).await?),
            false => self.check_names(transfer).await?,
        }
        self.save(transfer, CopyState::Copying).await?;
        self.report(transfer, Some(CopyState::Copying), None);
        self.fetch_images(transfer, cancel).await
    }

    async fn complete_restore(&self, transfer: &Transfer) -> Result<(), ApiError> {
        let now = self.shared.clock.wall();
        let publish = move |store: &MoveStore, transfer: &Transfer| store.publish(transfer, now);
        self.on_disk(transfer, "complete the copy", publish).await?;
        self.restores().remove(&transfer.id);
        self.report_with(transfer, Some(CopyState::Synced), |report| report.copied = report.total);
        Ok(())
    }

    fn prepared_snapshots(&self, transfer: &Transfer) -> Result<Vec<ChosenSnapshot>, ApiError> {
        let Some(PreparedRestore { snapshots, .. }) = self.restores().get(&transfer.id).cloned() else {
            let reason =
                "the target's agent has restarted and lacks the repository's credentials: run the restore again";
            return Err(conflict(transfer, reason.to_string()));
        };
        let read = transfer.to_read();
        match snapshots.iter().find(|chosen| !read.includes(&chosen.source.volume)) {
            Some(chosen) => Err(conflict(
                transfer,
                format!("{} is not part of the restore", chosen.source.volume),
            )),
            None => Ok(snapshots),
        }
    }

    async fn restore_volume(
        &self,
        transfer: &Transfer,
        chosen: ChosenSnapshot,
        cancel: &CancellationToken,
    ) -> Result<(), ApiError> {
        let name = transfer.name_on_target(&chosen.source.volume).to_string();
        let is_csi = !chosen.source.csi_volume.is_empty();
        let found = self.clone().find_snapshot(chosen.source, chosen.id).await;
        let (repository, snapshot) = found.map_err(|error| not_restored(transfer, &name, &error))?;
        let labels = labels(&snapshot);
        let dir = self.store.staged(transfer, &name);
        let identity = identity_of(&snapshot).map(String::from);
        let create = move |_: &MoveStore, transfer: &Transfer| {
            // A clone takes only the files from its source.
            if transfer.clone_of.is_none() {
                metadata::write_restored(&dir, &labels, identity.as_deref())?;
                if is_csi {
                    MoveStore::mark_for_csi(&dir)?;
                }
            }
            std::fs::create_dir(dir.join("_data"))?;
            Ok(dir.join("_data"))
        };
        let data = self.on_disk(transfer, "create the copy", create).await?;
        let is_cancelled = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&is_cancelled);
        let work = in_repository(&name, move || repository.restore(&snapshot, &data, &flag));
        let restored = with_flag(cancel, &is_cancelled, work).await;
        restored.map_err(|error| not_restored(transfer, &name, &error))
    }
}

fn not_restored(transfer: &Transfer, volume: &str, error: &ApiError) -> ApiError {
    conflict(transfer, format!("failed to restore {volume}: {}", error.reason))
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
