//! Restores into a CSI volume. That is another file system, so its files are replaced one by one instead of by a rename.
//!
//! **Invariant:** the former files are a durable old copy before the first is replaced, and the restored copy remains until the last is.

use std::os::unix::net::UnixStream;
use std::path::Path;
use std::{fs, io, thread};

use gantry_env::sync_dir;
use gantry_model::volume_move::Transfer;
use gantry_sys::tree::remove_if_exists;
use gantry_volume_sync::{Control, Pass, SendOptions, available, measure, receive, send};

use super::{MoveStore, create_dir, names_in};

/// An empty directory in a restored copy that must not become a node-local volume.
const MARKER: &str = "for-csi";

impl MoveStore {
    /// Marks the copy in `dir` as that of a CSI volume.
    pub(in crate::volume_moves) fn mark_for_csi(dir: &Path) -> io::Result<()> {
        fs::create_dir(dir.join(MARKER))
    }

    /// Returns the CSI volumes whose files a restore has yet to replace.
    pub(in crate::volume_moves) fn csi_copies(&self, transfer: &Transfer) -> io::Result<Vec<String>> {
        let staging = self.complete(transfer).join("volumes");
        let mut marked = Vec::new();
        for name in names_in(&staging)? {
            if staging.join(&name).join(MARKER).try_exists()? {
                marked.push(name);
            }
        }
        Ok(marked)
    }

    /// Checks that the restored files fit into the volume at `root`, and makes an old copy of its current ones.
    pub(in crate::volume_moves) fn keep_files(
        &self,
        transfer: &Transfer,
        name: &str,
        root: &Path,
        control: &Control,
    ) -> io::Result<()> {
        let former = self.dir(transfer.id).join("former");
        remove_if_exists(&former)?;
        create_dir(&former)?;
        let restored = self.complete(transfer).join("volumes").join(name).join("_data");
        let needed = measure(&restored, control).map_err(io::Error::other)?;
        let current = measure(root, control).map_err(io::Error::other)?;
        if !needed
            .saturating_sub(current)
            .fits_in(available(root).map_err(io::Error::other)?)
        {
            return Err(io::Error::other("the snapshot does not fit: enlarge the volume"));
        }
        let mut free = available(&former).map_err(io::Error::other)?;
        free.bytes = free.bytes.saturating_sub(crate::pressure::disk_reserve_bytes(&former));
        if !current.with_overhead().fits_in(free) {
            return Err(io::Error::other(
                "the node's disk has no room for a copy of the current files",
            ));
        }
        self.mirror(transfer, root, &former.join("_data"), control)?;
        self.keep_as_old_copy(transfer, name, &former)?;
        sync_dir(&self.volumes)
    }

    /// Makes the volume at `root` equal to its restored copy, and sets that aside until the move is forgotten.
    pub(in crate::volume_moves) fn replace_files(
        &self,
        transfer: &Transfer,
        name: &str,
        root: &Path,
        control: &Control,
    ) -> io::Result<()> {
        let staging = self.complete(transfer).join("volumes");
        self.mirror(transfer, &staging.join(name).join("_data"), root, control)?;
        let used = self.dir(transfer.id).join("used");
        remove_if_exists(&used)?;
        fs::rename(staging.join(name), used)?;
        sync_dir(&staging)
    }

    /// Makes `target` a durable copy of `source`. No writer may use either.
    fn mirror(&self, transfer: &Transfer, source: &Path, target: &Path, control: &Control) -> io::Result<()> {
        // An index is only valid on the file system of its copy, so no pass reuses one.
        let index = self.dir(transfer.id).join("index");
        remove_if_exists(&index)?;
        let (sending, receiving) = UnixStream::pair()?;
        thread::scope(|scope| {
            // The sender reports its errors to the receiver, and ends when that closes the stream.
            thread::Builder::new().spawn_scoped(scope, move || {
                drop(send(
                    sending,
                    source,
                    &SendOptions::new(Pass::Final),
                    &Control::default(),
                ));
            })?;
            receive(receiving, target, &index, control)
                .map(drop)
                .map_err(io::Error::other)
        })
    }
}
