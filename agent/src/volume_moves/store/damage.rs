//! Repairs after damage to the files of a move. The leader assigns a move again whose record is lost, and a standby copy is made again.
//!
//! **Invariant:** a copy that may be complete is kept as a retired standby copy, because it may be the last.

use std::path::Path;
use std::{fs, io};

use gantry_env::{Env, System, sync_dir};
use gantry_model::volume_copy::{CopyKind, RetiredName};
use gantry_model::volume_move::{CopyState, Origin, Transfer};
use gantry_model::{ApiError, MoveId};
use gantry_sys::tree::remove_if_exists;

use super::{MoveStore, RECORDS, RETIRING, TAKEN_AT, names_in};
use crate::data_dir::check;
use crate::drivers::volumes::{copies, metadata};

impl MoveStore {
    /// Fails if one of the repairs below would discard a file that exists. Changes nothing.
    pub(in crate::volume_moves) fn check_files(&self) -> Result<(), ApiError> {
        for dir in check::directories(&self.volumes.join(".moves"))? {
            for (_, file) in RECORDS {
                check::content(&dir.join(file), |text| serde_json::from_slice::<Transfer>(text).is_ok())?;
            }
            let complete = dir.join("complete");
            check::content(&complete.join(TAKEN_AT), |text| {
                str::from_utf8(text).is_ok_and(|text| text.parse::<u64>().is_ok())
            })?;
            for copy in check::directories(&complete.join("volumes"))? {
                metadata::check_lineage(&copy)?;
            }
        }
        Ok(())
    }

    /// Reads the record of a move. If that is missing or damaged, removes the move's directory and returns `None`.
    pub(super) fn load_record(&self, id: MoveId) -> io::Result<Option<(Transfer, CopyState)>> {
        let dir = self.dir(id);
        let mut damaged = dir.clone();
        if let Some((state, path)) = self.record(id)? {
            let transfer = serde_json::from_slice::<Transfer>(&fs::read(&path)?).ok();
            if let Some(transfer) = transfer.filter(|transfer| transfer.id == id) {
                return Ok(Some((transfer, state)));
            }
            damaged = path;
        }
        tracing::warn!(path = %damaged.display(), "the record of a volume move is damaged or missing; the leader assigns it again");
        self.salvage(&dir.join("complete/volumes"), |_| true)?;
        // A move writes the lineage after its last pass.
        self.salvage(&dir.join("volumes"), |copy| copy.join(metadata::LINEAGE).exists())?;
        remove_if_exists(dir).map(|()| None)
    }

    /// Retires a complete standby copy whose time or lineages are damaged, so that the next pass neither trusts nor overwrites it.
    pub(in crate::volume_moves) fn check_complete(&self, transfer: &Transfer) -> io::Result<()> {
        let complete = self.complete(transfer);
        let staging = complete.join("volumes");
        if transfer.origin != Origin::Standby || complete.join(RETIRING).exists() {
            return Ok(());
        }
        let mut damaged = None;
        for name in names_in(&staging)? {
            if self.taken_at(transfer)?.is_none() {
                damaged = Some(complete.join(TAKEN_AT));
            } else if metadata::stored_lineage(&staging.join(&name))?.is_none() {
                damaged = Some(staging.join(name).join(metadata::LINEAGE));
            }
        }
        let is_promoted = matches!(
            self.record(transfer.id)?,
            Some((CopyState::Staged | CopyState::Activating, _))
        );
        let Some(path) = damaged.filter(|_| !is_promoted) else {
            return Ok(());
        };
        tracing::warn!(path = %path.display(), "a file of a standby copy is damaged or missing; the copy is made again");
        // Otherwise an interruption would leave a complete copy that lacks some volumes.
        remove_if_exists(complete.join(TAKEN_AT))?;
        self.salvage(&staging, |_| true)?;
        remove_if_exists(complete)
    }

    /// Retires the selected copies in `staging`.
    fn salvage(&self, staging: &Path, is_complete: impl Fn(&Path) -> bool) -> io::Result<()> {
        // The move may continue, and its next copy has the move's ID.
        let id = MoveId(System.random_u64());
        for volume in &names_in(staging)? {
            let dir = staging.join(volume);
            if is_complete(&dir) {
                let kind = CopyKind::Standby;
                copies::retire(&dir, &self.volumes, RetiredName { kind, id, volume }, None)?;
                sync_dir(&self.volumes)?;
            }
        }
        Ok(())
    }
}
