//! Backs up and restores the volumes of CSI drivers, which the agent publishes for itself.
//!
//! **Invariant:** a volume stays open until the thread that reads or writes it has ended.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use gantry_model::volume_move::{Origin, Transfer};
use gantry_model::{ApiError, DurationMs, ErrorCode, Uid};
use gantry_volume_sync::Control;
use tokio_util::sync::CancellationToken;

use super::repository::volume_error;
use super::store::MoveStore;
use super::stream::controlled;
use super::{Moves, conflict};
use crate::csi::OpenVolume;

/// Time for a volume to be attached and published: that of one call to its driver.
const OPEN_TIMEOUT: DurationMs = DurationMs::secs(120);

/// Interval between the attempts meanwhile.
const OPEN_INTERVAL: DurationMs = DurationMs::secs(1);

/// A step of a restore, given the name of a volume and the path at which it is published.
type Step = fn(&MoveStore, &Transfer, &str, &Path, &Control) -> io::Result<()>;

/// What a backup reads.
#[derive(Clone)]
pub(super) enum VolumeData {
    Local { dir: PathBuf },
    Csi { volume: Arc<OpenVolume>, uid: Uid },
}

impl VolumeData {
    /// Returns the directory that containers mount.
    pub(super) fn root(&self) -> PathBuf {
        match self {
            Self::Local { dir } => dir.join("_data"),
            Self::Csi { volume, .. } => volume.path().to_path_buf(),
        }
    }
}

impl Moves {
    /// Publishes the volume of a claim, once it is attached.
    pub(super) async fn open_csi(&self, claim: &str, cancel: &CancellationToken) -> Result<OpenVolume, ApiError> {
        let mut reason = "it is not attached to its node, or its driver does not respond".to_string();
        let attempts = async {
            loop {
                match self.shared.csi.open(claim).await {
                    Ok(Some(volume)) => return volume,
                    Ok(None) => {}
                    Err(failure) => reason = failure.reason,
                }
                tokio::time::sleep(OPEN_INTERVAL.to_std()).await;
            }
        };
        let opened = cancel
            .run_until_cancelled(tokio::time::timeout(OPEN_TIMEOUT.to_std(), attempts))
            .await;
        opened
            .and_then(Result::ok)
            .ok_or_else(|| volume_error(ErrorCode::Conflict, claim, reason))
    }

    /// Copies the files that a restore is about to replace to this node. A failure aborts the restore.
    pub(super) async fn keep_csi_files(&self, transfer: &Transfer, cancel: &CancellationToken) -> Result<(), ApiError> {
        self.on_csi_volumes(transfer, "prepare the restore of", MoveStore::keep_files, cancel)
            .await
    }

    /// Replaces the files of CSI volumes with the restored ones.
    pub(super) async fn replace_csi_files(
        &self,
        transfer: &Transfer,
        cancel: &CancellationToken,
    ) -> Result<(), ApiError> {
        self.on_csi_volumes(transfer, "replace the files of", MoveStore::replace_files, cancel)
            .await
    }

    async fn on_csi_volumes(
        &self,
        transfer: &Transfer,
        action: &str,
        step: Step,
        cancel: &CancellationToken,
    ) -> Result<(), ApiError> {
        if transfer.origin != Origin::Backup {
            return Ok(());
        }
        for name in self.on_disk(transfer, "read the copy", MoveStore::csi_copies).await? {
            let volume = self.open_csi(&name, cancel).await?;
            let store = self.store.clone();
            let own = transfer.clone();
            let claim = name.clone();
            let run = move |control: &Control| step(&store, &own, &claim, volume.path(), control);
            let outcome = controlled(Control::default(), cancel, run).await;
            outcome.map_err(|error| conflict(transfer, format!("failed to {action} {name}: {error}")))?;
        }
        Ok(())
    }
}
