//! Checks a volume's snapshots in their repository, and verifies one by restoring it.
//!
//! **Invariant:** neither changes the volume, nor anything in the repository except for a lock.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use gantry_model::{ApiError, ErrorCode};
use gantry_proto::api::{BackupObstacle, SnapshotVerification};
use gantry_proto::internal::{BackUpVolumeReply, CheckBackupsRequest, VolumeRepository};
use gantry_rpc::task;
use gantry_volume_backup::{Comparison, Coverage, Error, Repository, Snapshot};
use gantry_volume_sync::Usage;

use super::Moves;
use super::backup::{Turn, blocked};
use super::repository::{in_repository, volume_error, with_flag};
use super::restore::usage;
use super::store::MoveStore;
use crate::drivers::volumes::gate::Activity;

impl Moves {
    /// Serves `NodeAgent.CheckBackups`.
    pub(crate) async fn check_backups(&self, request: CheckBackupsRequest) -> Result<BackUpVolumeReply, ApiError> {
        let coverage = if request.is_complete {
            Coverage::All
        } else {
            Coverage::Sample
        };
        let target = request.repository.unwrap_or_default();
        let moves = self.clone();
        let name = target.volume.clone();
        let turn = self.take_turn(&target).await?;
        // The turn must last as long as the check's thread, even if the caller disconnects.
        let task = task::spawn(async move { turn.run(moves.run_check(&turn, &target, coverage)).await });
        let crashed = |_| Err(volume_error(ErrorCode::Internal, &name, "the check crashed"));
        task.await.unwrap_or_else(crashed)
    }

    async fn run_check(
        &self,
        turn: &Turn,
        target: &VolumeRepository,
        coverage: Coverage,
    ) -> Result<BackUpVolumeReply, ApiError> {
        let mut reply = BackUpVolumeReply::default();
        let history = match self.history(target, Repository::open).await? {
            Ok(history) => history,
            // The first backup creates it.
            Err(BackupObstacle::MissingRepository) if target.id.is_empty() => return Ok(reply),
            Err(obstacle) => return Ok(blocked(reply, obstacle)),
        };
        reply.repository_id = history.repository.id().to_string();
        if history.is_new_volume {
            return Ok(blocked(reply, BackupObstacle::NewVolume));
        }
        let is_cancelled = Arc::new(AtomicBool::new(false));
        let repository = history.repository;
        let series = target.volume.clone();
        let flag = Arc::clone(&is_cancelled);
        let check = move || match repository.check(&series, coverage, &flag) {
            Err(damage @ Error::Damaged { .. }) => Ok(damage.to_string()),
            result => result.map(|()| String::new()),
        };
        reply.damage = with_flag(&turn.cancel, &is_cancelled, in_repository(&target.volume, check)).await?;
        Ok(reply)
    }

    /// Restores a snapshot to a scratch directory, and compares that with the volume.
    pub(super) async fn verify(
        &self,
        repository: &Arc<Repository>,
        snapshot: &Snapshot,
        turn: &Turn,
        activity: Arc<Activity>,
    ) -> Result<SnapshotVerification, ApiError> {
        let store = self.store.clone();
        let repository = Arc::clone(repository);
        let saved = snapshot.clone();
        let own_activity = Arc::clone(&activity);
        let work = in_repository(&snapshot.series, move || {
            let result = restore_and_compare(&store, &repository, &saved, &own_activity.is_cancelled);
            if let Err(error) = store.remove_scratch(&saved.series) {
                tracing::warn!(%error, volume = saved.series, "failed to remove the scratch directory of a backup");
            }
            result
        });
        let result = with_flag(&turn.cancel, &activity.is_cancelled, work).await;
        let comparison = result.map_err(|mut error| {
            error.reason = format!("snapshot {} was saved, but not verified: {}", snapshot.id, error.reason);
            error
        })?;
        Ok(SnapshotVerification {
            identical_files: comparison.identical_files,
            changed_files: comparison.changed_files,
        })
    }
}

fn restore_and_compare(
    store: &MoveStore,
    repository: &Repository,
    snapshot: &Snapshot,
    cancel: &AtomicBool,
) -> Result<Comparison, Error> {
    let data = store.volume(&snapshot.series).join("_data");
    let prepare = || -> io::Result<(File, File)> {
        // The restored root gets the volume's permissions, so it is inside the private directory.
        let copy = store.create_scratch(&snapshot.series)?.join("restored");
        fs::create_dir(&copy)?;
        check_space(&copy, snapshot)?;
        Ok((File::open(&copy)?, File::open(&data)?))
    };
    let (restored, original) = prepare().map_err(|cause| Error::Io {
        action: "create a second copy of",
        path: data.clone(),
        cause,
    })?;
    repository.restore(snapshot, restored.as_fd(), cancel)?;
    repository.compare(snapshot, restored.as_fd(), original.as_fd(), cancel)
}

/// Fails if the copy would put the node under disk pressure.
fn check_space(dir: &Path, snapshot: &Snapshot) -> io::Result<()> {
    let reserve = Usage {
        bytes: crate::pressure::disk_reserve_bytes(dir),
        inodes: 0,
    };
    let free = gantry_volume_sync::available(dir).map_err(io::Error::other)?;
    match usage(snapshot).with_overhead().fits_in(free.saturating_sub(reserve)) {
        true => Ok(()),
        false => Err(io::Error::new(io::ErrorKind::StorageFull, "not enough disk space")),
    }
}
