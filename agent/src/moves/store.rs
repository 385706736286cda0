//! The files of moves. Everything here blocks, and can be repeated after a loss of power at any point.
//!
//! | path in `volumes/` | contents |
//! |---|---|
//! | `.moves/ID/STATE.json` | the transfer. The state is the file's name, so that changing it needs no free space |
//! | `.moves/ID/volumes/NAME` | the target's copy of a volume |
//! | `.moves/ID/index/NAME` | what the transfer knows about that copy |
//! | `moved.ID.NAME` | the source's old copy. Its modification time is that of the move |
//!
//! They are in `volumes/` because it may be a file system of its own, and a copy gets its name by a rename.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use gantry_env::{WriteOptions, write_atomic};
use gantry_model::MoveId;
use gantry_model::volume_move::{CopyState, MoveReport, Transfer};
use nix::sys::stat::futimens;
use nix::sys::time::TimeSpec;
use rustix::fs::{CWD, RenameFlags, renameat_with, syncfs};

use crate::drivers::volumes::gate::{old_copy_name, original_name};

/// The states that are stored, with the names of their files.
const RECORDS: [(CopyState, &str); 6] = [
    (CopyState::Offered, "offered.json"),
    (CopyState::Sealed, "sealed.json"),
    (CopyState::Copying, "copying.json"),
    (CopyState::Staged, "staged.json"),
    (CopyState::Activating, "activating.json"),
    (CopyState::Activated, "activated.json"),
];

/// The node's directory of volumes, as moves see it.
#[derive(Debug, Clone)]
pub(super) struct MoveStore {
    volumes: PathBuf,
}

impl MoveStore {
    pub(super) fn new(data_dir: &Path) -> Self {
        Self {
            volumes: data_dir.join("volumes"),
        }
    }

    /// Returns the directory of a volume.
    pub(super) fn volume(&self, name: &str) -> PathBuf {
        self.volumes.join(name)
    }

    /// Returns the directory of a move.
    pub(super) fn dir(&self, id: MoveId) -> PathBuf {
        self.volumes.join(".moves").join(id.to_string())
    }

    /// Returns the directory that becomes the volume.
    pub(super) fn staged(&self, id: MoveId, name: &str) -> PathBuf {
        self.dir(id).join("volumes").join(name)
    }

    /// Returns the path of the receiver's state for a volume.
    pub(super) fn index(&self, id: MoveId, name: &str) -> PathBuf {
        self.dir(id).join("index").join(name)
    }

    /// Loads the records, and removes the directories whose creation or removal was interrupted.
    pub(super) fn load(&self) -> io::Result<Vec<MoveReport>> {
        let mut reports = Vec::new();
        for name in names_in(&self.volumes.join(".moves"))? {
            let Ok(id) = name.parse() else { continue };
            match self.record(id)? {
                Some((state, path)) => reports.push(MoveReport::new(serde_json::from_slice(&fs::read(path)?)?, state)),
                None => remove(&self.dir(id))?,
            }
        }
        Ok(reports)
    }

    fn record(&self, id: MoveId) -> io::Result<Option<(CopyState, PathBuf)>> {
        let names = names_in(&self.dir(id))?;
        let found = RECORDS.iter().find(|(_, file)| names.iter().any(|name| name == file));
        Ok(found.map(|(state, file)| (*state, self.dir(id).join(file))))
    }

    /// Durably records one of the [`RECORDS`].
    pub(super) fn save(&self, transfer: &Transfer, state: CopyState) -> io::Result<()> {
        let file = RECORDS.iter().find(|(stored, _)| *stored == state);
        let (_, file) = file.expect("callers save only the states that have a file");
        let dir = self.dir(transfer.id);
        if let Some((_, current)) = self.record(transfer.id)? {
            fs::rename(current, dir.join(file))?;
            return sync_dir(&dir);
        }
        create_dir(&dir)?;
        write_atomic(&dir.join(file), &serde_json::to_vec(transfer)?, WriteOptions::PRIVATE)?;
        dir.ancestors().take(4).try_for_each(sync_dir)
    }

    /// Removes the record of a move and any copies that it has staged.
    pub(super) fn forget(&self, transfer: &Transfer) -> io::Result<()> {
        let dir = self.dir(transfer.id);
        // A partly removed copy must not pass for a complete one.
        if matches!(self.record(transfer.id)?, Some((CopyState::Staged, _))) {
            self.save(transfer, CopyState::Copying)?;
        }
        if !dir.try_exists()? {
            return Ok(());
        }
        remove(&dir.join("volumes"))?;
        remove(&dir.join("index"))?;
        remove(&dir)?;
        sync_dir(&self.volumes.join(".moves"))
    }

    /// Returns the volumes of the transfer that exist on this node.
    pub(super) fn existing(&self, transfer: &Transfer) -> io::Result<Vec<String>> {
        let mut names = names_in(&self.volumes)?;
        names.retain(|name| transfer.includes(name));
        Ok(names)
    }

    /// Returns whether the volume is a plain directory, which a rename can retire.
    pub(super) fn is_plain(&self, name: &str) -> io::Result<bool> {
        let found = fs::symlink_metadata(self.volume(name))?;
        Ok(found.is_dir() && found.dev() == fs::metadata(&self.volumes)?.dev())
    }

    /// Creates the directories for the copies of `names`, and removes those of other volumes.
    pub(super) fn prepare(&self, id: MoveId, names: &[&str]) -> io::Result<()> {
        for name in names_in(&self.dir(id).join("volumes"))? {
            if !names.contains(&name.as_str()) {
                remove(&self.staged(id, &name))?;
                remove(&self.index(id, &name))?;
            }
        }
        create_dir(&self.dir(id).join("index"))?;
        create_dir(&self.dir(id).join("volumes"))?;
        names
            .iter()
            .try_for_each(|name| fs::create_dir_all(self.staged(id, name)))
    }

    /// Flushes the copies and their metadata, and records that they are complete.
    pub(super) fn stage(&self, transfer: &Transfer) -> io::Result<()> {
        syncfs(File::open(self.dir(transfer.id))?)?;
        self.save(transfer, CopyState::Staged)
    }

    /// Gives the copies their names. An existing volume is never replaced.
    pub(super) fn activate(&self, transfer: &Transfer) -> io::Result<()> {
        let staging = self.dir(transfer.id).join("volumes");
        for name in names_in(&staging)? {
            rename_new(&staging.join(&name), &self.volume(&name))?;
        }
        sync_dir(&self.volumes)?;
        sync_dir(&staging)?;
        self.save(transfer, CopyState::Activated)
    }

    /// Turns the sealed volumes into old copies.
    pub(super) fn retire(&self, transfer: &Transfer) -> io::Result<()> {
        for name in self.existing(transfer)? {
            let (dir, now) = (self.volume(&name), TimeSpec::UTIME_NOW);
            futimens(File::open(&dir)?, &now, &now)?;
            rename_new(&dir, &self.volume(&old_copy_name(transfer.id, &name)))?;
        }
        if self.volumes.try_exists()? {
            sync_dir(&self.volumes)?;
        }
        self.forget(transfer)
    }

    /// Returns the names of the volumes, without old copies.
    pub(super) fn current(&self) -> io::Result<Vec<String>> {
        let mut names = names_in(&self.volumes)?;
        names.retain(|name| !name.starts_with('.') && original_name(name).is_none());
        Ok(names)
    }
}

/// Lists a directory in order; one that does not exist is empty.
fn names_in(dir: &Path) -> io::Result<Vec<String>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut names = Vec::new();
    for entry in entries {
        names.extend(entry?.file_name().into_string());
    }
    names.sort_unstable();
    Ok(names)
}

fn create_dir(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

fn rename_new(from: &Path, to: &Path) -> io::Result<()> {
    Ok(renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE)?)
}

fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

fn remove(path: &Path) -> io::Result<()> {
    match gantry_sys::tree::remove_all(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    use gantry_model::NodeId;

    use super::*;

    fn transfer() -> Transfer {
        Transfer {
            id: MoveId(9),
            source: NodeId(1),
            target: NodeId(2),
            names: ["a".to_string(), "b".to_string()].into(),
            prefixes: Default::default(),
        }
    }

    fn states(store: &MoveStore) -> Vec<CopyState> {
        store.load().unwrap().iter().map(|report| report.state).collect()
    }

    #[test]
    fn activation_never_replaces_a_volume_and_resumes() {
        let (dir, transfer) = (tempfile::tempdir().unwrap(), transfer());
        let store = MoveStore::new(dir.path());
        store.save(&transfer, CopyState::Copying).unwrap();
        store.prepare(transfer.id, &["a", "b"]).unwrap();
        fs::write(store.staged(transfer.id, "b").join("file"), "moved").unwrap();
        store.save(&transfer, CopyState::Activating).unwrap();
        fs::create_dir(store.volume("b")).unwrap();
        assert_eq!(
            store.activate(&transfer).unwrap_err().kind(),
            io::ErrorKind::AlreadyExists
        );
        assert_eq!(states(&store), [CopyState::Activating]);
        fs::remove_dir(store.volume("b")).unwrap();
        store.activate(&transfer).unwrap();
        assert_eq!(states(&store), [CopyState::Activated]);
        store.forget(&transfer).unwrap();
        assert_eq!(states(&store), []);
        assert_eq!(store.current().unwrap(), ["a", "b"]);
        assert_eq!(fs::read_to_string(store.volume("b").join("file")).unwrap(), "moved");
    }

    #[test]
    fn retiring_keeps_the_data_under_another_name() {
        let (dir, transfer) = (tempfile::tempdir().unwrap(), transfer());
        let store = MoveStore::new(dir.path());
        for name in ["a", "other"] {
            fs::create_dir_all(store.volume(name)).unwrap();
        }
        store.save(&transfer, CopyState::Offered).unwrap();
        store.save(&transfer, CopyState::Sealed).unwrap();
        assert_eq!(states(&store), [CopyState::Sealed]);
        store.retire(&transfer).unwrap();
        store.retire(&transfer).unwrap();
        assert_eq!(states(&store), []);
        assert_eq!(store.current().unwrap(), ["other"]);
        assert!(store.volume(&old_copy_name(transfer.id, "a")).is_dir());
    }
}
