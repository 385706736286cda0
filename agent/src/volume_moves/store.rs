//! The files of moves. Everything here blocks, and can be repeated after a loss of power at any point.
//!
//! | path in `volumes/` | contents |
//! |---|---|
//! | `.moves/ID/STATE.json` | the transfer. The state is the file's name, so that changing it needs no free space |
//! | `.moves/ID/volumes/NAME` | the target's copy of a volume |
//! | `.moves/ID/index/NAME` | what the transfer knows about that copy |
//! | `.moves/ID/{work,complete}/{volumes,index}` | the same for a standby copy or a restore, while it is written and once it is complete |
//! | `.moves/ID/complete/taken_at` | when that copy was taken. Without this file, it is not complete |
//! | `.backups/NAME` | the scratch directory of a running backup |
//! | `moved.ID.NAME`, `standby.ID.NAME` | a volume that the move has replaced, and a complete copy that it has not used |
//!
//! They are in `volumes/` because it may be a file system of its own, and a copy gets its name by a rename.

mod csi;
mod damage;

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use gantry_env::{Env, System, WriteOptions, sync_dir, write_atomic};
use gantry_model::volume_copy::{CopyKind, Lineage, RetiredName, VolumeCopy};
use gantry_model::volume_move::{AdoptedCopy, CopyState, MoveReport, Origin, ReplacedCopy, Transfer};
use gantry_model::{MoveId, Timestamp, Uid};
use gantry_sys::tree::remove_if_exists;
use rustix::fs::{CWD, RenameFlags, renameat_with, syncfs};

use crate::drivers::volumes::copies::{self, rename_new};
use crate::drivers::volumes::known::KnownVolumes;
use crate::drivers::volumes::metadata;

/// The directory that [`MoveStore::keep_spare`] prepares, and its file.
const SPARE: &str = ".moves/spare";
const SPARE_RECORD: &str = "record";

/// Enough for 256 names of 255 bytes.
const SPARE_BYTES: usize = 80 << 10;

/// The states that are stored, with the names of their files.
const RECORDS: [(CopyState, &str); 6] = [
    (CopyState::Offered, "offered.json"),
    (CopyState::Sealed, "sealed.json"),
    (CopyState::Copying, "copying.json"),
    (CopyState::Staged, "staged.json"),
    (CopyState::Activating, "activating.json"),
    (CopyState::Activated, "activated.json"),
];

/// File with the time of a complete copy.
const TAKEN_AT: &str = "taken_at";

/// The same file while the copy is being retired, and so no longer complete.
const RETIRING: &str = "retiring";

/// File in a volume with the ID of the restore that replaced it in place. It distinguishes the two sides of an exchange.
const RESTORED_BY: &str = "restored-by";

/// Directory with the scratch directories of backups.
const SCRATCH: &str = ".backups";

/// The node's directory of volumes, as moves see it.
#[derive(Debug, Clone)]
pub(super) struct MoveStore {
    volumes: PathBuf,
    pub(super) known: KnownVolumes,
}

impl MoveStore {
    pub(super) fn new(data_dir: &Path) -> Self {
        Self {
            volumes: data_dir.join("volumes"),
            known: KnownVolumes::new(data_dir),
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

    /// Returns the directory of the copies that are being written.
    pub(super) fn work(&self, transfer: &Transfer) -> PathBuf {
        self.copies(transfer, "work")
    }

    /// Returns the directory of the copies that become the volumes.
    fn complete(&self, transfer: &Transfer) -> PathBuf {
        self.copies(transfer, "complete")
    }

    fn copies(&self, transfer: &Transfer, name: &str) -> PathBuf {
        match transfer.origin {
            Origin::Source => self.dir(transfer.id),
            Origin::Standby | Origin::Backup | Origin::Adopted => self.dir(transfer.id).join(name),
        }
    }

    /// Returns the directory that a volume is copied to.
    pub(super) fn staged(&self, transfer: &Transfer, name: &str) -> PathBuf {
        self.work(transfer).join("volumes").join(name)
    }

    /// Returns the path of the receiver's state for a volume.
    pub(super) fn index(&self, transfer: &Transfer, name: &str) -> PathBuf {
        self.work(transfer).join("index").join(name)
    }

    /// Loads the records, and removes what interrupted operations have left.
    pub(super) fn load(&self) -> io::Result<Vec<MoveReport>> {
        if let Err(error) = remove_if_exists(self.volumes.join(SCRATCH)) {
            tracing::warn!(%error, "failed to remove the scratch directories of backups");
        }
        let mut reports = Vec::new();
        for name in names_in(&self.volumes.join(".moves"))? {
            let Ok(id) = name.parse() else { continue };
            if let Some((transfer, state)) = self.load_record(id)? {
                self.check_complete(&transfer)?;
                reports.push(self.report(transfer, state)?);
            }
        }
        // The previous agent may have been killed before it had flushed a lineage, which must not be reported until then.
        for (name, copy) in copies::select(&self.volumes, |name| CopyKind::of(name) == CopyKind::Current) {
            if copy.lineage != Lineage::new(copy.lineage.uid)
                && let Err(error) = sync_dir(&self.volume(&name))
            {
                tracing::warn!(%error, volume = name, "failed to flush the lineage of a volume");
            }
        }
        Ok(reports)
    }

    fn report(&self, transfer: Transfer, recorded: CopyState) -> io::Result<MoveReport> {
        let taken_at = self.taken_at(&transfer)?;
        let is_synced = recorded == CopyState::Copying && taken_at.is_some();
        Ok(MoveReport {
            taken_at: taken_at.filter(|_| transfer.origin == Origin::Standby),
            ..MoveReport::new(transfer, if is_synced { CopyState::Synced } else { recorded })
        })
    }

    /// Returns the time of the copy that was last published, if there is one.
    pub(super) fn taken_at(&self, transfer: &Transfer) -> io::Result<Option<Timestamp>> {
        let text = read_if_exists(&self.complete(transfer).join(TAKEN_AT))?;
        Ok(text.and_then(|text| text.parse().ok()).map(Timestamp))
    }

    /// Returns the volumes of the copy that was last published.
    pub(super) fn complete_names(&self, transfer: &Transfer) -> io::Result<Vec<String>> {
        match self.taken_at(transfer)? {
            Some(_) => names_in(&self.complete(transfer).join("volumes")),
            None => Ok(Vec::new()),
        }
    }

    /// Returns the lineage of a volume of the complete copy.
    pub(super) fn complete_lineage(&self, transfer: &Transfer, name: &str) -> io::Result<Lineage> {
        metadata::lineage(&self.complete(transfer).join("volumes").join(name))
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
        let content = serde_json::to_vec(transfer)?;
        let written = create_dir(&dir).and_then(|()| write_atomic(&dir.join(file), &content, WriteOptions::PRIVATE));
        if let Err(error) = written {
            let is_full = error.kind() == io::ErrorKind::StorageFull;
            if !is_full || self.save_in_spare(&dir, file, &content).is_err() {
                return Err(error);
            }
        }
        dir.ancestors().take(4).try_for_each(sync_dir)
    }

    /// Allocates the record of one future move, so that volumes can leave a full disk.
    pub(super) fn keep_spare(&self) -> io::Result<()> {
        let dir = self.volumes.join(SPARE);
        if dir.join(SPARE_RECORD).try_exists()? {
            return Ok(());
        }
        remove_if_exists(&dir)?;
        create_dir(&dir)?;
        write_atomic(&dir.join(SPARE_RECORD), &vec![b' '; SPARE_BYTES], WriteOptions::PRIVATE)
    }

    /// Overwrites the spare record, whose remaining spaces are valid JSON, and renames its directory to `dir`.
    fn save_in_spare(&self, dir: &Path, file: &str, content: &[u8]) -> io::Result<()> {
        let spare = self.volumes.join(SPARE);
        fs::rename(spare.join(SPARE_RECORD), spare.join(file))?;
        let mut record = File::options().write(true).open(spare.join(file))?;
        record.write_all(content)?;
        record.sync_all()?;
        sync_dir(&spare)?;
        remove_if_exists(dir)?;
        fs::rename(spare, dir)
    }

    /// Removes the record of a move and its incomplete copies. Complete copies of the source are kept, since they may be the last.
    pub(super) fn forget(&self, transfer: &Transfer) -> io::Result<()> {
        let dir = self.dir(transfer.id);
        if !dir.try_exists()? {
            return Ok(());
        }
        let is_staged = matches!(self.record(transfer.id)?, Some((CopyState::Staged, _)));
        match transfer.origin {
            Origin::Source if is_staged => self.keep_complete(transfer, None)?,
            Origin::Standby => self.keep_standby(transfer)?,
            Origin::Source | Origin::Backup | Origin::Adopted => {}
        }
        // A partly removed copy must not pass for a complete one.
        if is_staged {
            self.save(transfer, CopyState::Copying)?;
        }
        self.remove_copies(transfer)?;
        remove_if_exists(&dir)?;
        sync_dir(&self.volumes.join(".moves"))
    }

    fn keep_standby(&self, transfer: &Transfer) -> io::Result<()> {
        self.check_complete(transfer)?;
        let complete = self.complete(transfer);
        if self.taken_at(transfer)?.is_some() {
            fs::rename(complete.join(TAKEN_AT), complete.join(RETIRING))?;
            sync_dir(&complete)?;
        }
        match read_if_exists(&complete.join(RETIRING))? {
            Some(taken_at) => self.keep_complete(transfer, taken_at.parse().ok().map(Timestamp)),
            None => Ok(()),
        }
    }

    fn keep_complete(&self, transfer: &Transfer, taken_at: Option<Timestamp>) -> io::Result<()> {
        let staging = self.complete(transfer).join("volumes");
        for volume in names_in(&staging)? {
            let name = self.free_name(CopyKind::Standby, transfer, &volume)?;
            copies::retire(&staging.join(&volume), &self.volumes, name, taken_at)?;
        }
        sync_dir(&self.volumes)
    }

    /// Raises the checkpoints of the transfer's volumes, before a complete copy is taken of them.
    pub(super) fn raise_checkpoints(&self, transfer: &Transfer) -> io::Result<()> {
        for name in self.existing(transfer)? {
            metadata::raise_checkpoint(&self.volume(&name));
        }
        Ok(())
    }

    /// Forks the volumes of a move that is aborted, and removes its record.
    pub(super) fn unseal(&self, transfer: &Transfer) -> io::Result<()> {
        for name in self.existing(transfer)? {
            // The replicas must be able to return to a full disk.
            if let Err(error) = metadata::update_lineage(&self.volume(&name), |own| own.fork(Uid(System.random_u64())))
            {
                tracing::warn!(%error, volume = name, "failed to update the lineage of a volume");
            }
        }
        self.forget(transfer)
    }

    /// Returns the copies that the node reports: those in `volumes/`, and the complete standby copies.
    pub(super) fn all_copies(&self) -> BTreeMap<String, VolumeCopy> {
        let mut all = BTreeMap::new();
        let moves = names_in(&self.volumes.join(".moves")).unwrap_or_default();
        for id in moves.iter().filter_map(|name| name.parse().ok()) {
            all.extend(self.standby_copies(id).unwrap_or_default());
        }
        all.extend(copies::select(&self.volumes, |_| true));
        copies::limit(all)
    }

    /// Returns the copies that have the names of the transfer, without reading the others.
    pub(super) fn current_copies(&self, transfer: &Transfer) -> BTreeMap<String, VolumeCopy> {
        copies::select(&self.volumes, |name| transfer.includes(name))
    }

    fn standby_copies(&self, id: MoveId) -> io::Result<Vec<(String, VolumeCopy)>> {
        let Some((_, path)) = self.record(id)? else {
            return Ok(Vec::new());
        };
        let transfer: Transfer = serde_json::from_slice(&fs::read(path)?)?;
        if transfer.origin != Origin::Standby {
            return Ok(Vec::new());
        }
        let describe = |volume: String| {
            let name = CopyKind::Standby.copy_name(id, &volume);
            let copy = copies::describe(&self.complete(&transfer).join("volumes").join(&volume), &name)?;
            let at = Timestamp(0);
            Ok((name, VolumeCopy { volume, at, ..copy }))
        };
        self.complete_names(&transfer)?.into_iter().map(describe).collect()
    }

    /// Removes the copies of a move, but not its record.
    pub(super) fn remove_copies(&self, transfer: &Transfer) -> io::Result<()> {
        let dir = self.dir(transfer.id);
        let complete = self.complete(transfer);
        if self.taken_at(transfer)?.is_some() {
            fs::remove_file(complete.join(TAKEN_AT))?;
            sync_dir(&complete)?;
        }
        ["volumes", "index", "work", "complete"]
            .iter()
            .try_for_each(|name| remove_if_exists(dir.join(name)))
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
    pub(super) fn prepare(&self, transfer: &Transfer, names: &[String]) -> io::Result<()> {
        if transfer.origin == Origin::Standby {
            // After a crash in `publish`, the disk may still have the work copy as the complete one.
            sync_dir(&self.dir(transfer.id))?;
        }
        let work = self.work(transfer);
        for name in names_in(&work.join("volumes"))? {
            if !names.contains(&name) {
                remove_if_exists(self.staged(transfer, &name))?;
                remove_if_exists(self.index(transfer, &name))?;
            }
        }
        create_dir(&work.join("index"))?;
        create_dir(&work.join("volumes"))?;
        names
            .iter()
            .try_for_each(|name| fs::create_dir_all(self.staged(transfer, name)))
    }

    /// Atomically and durably makes the work copy the complete one. The previous complete copy becomes the work copy.
    pub(super) fn publish(&self, transfer: &Transfer, taken_at: Timestamp) -> io::Result<()> {
        self.complete_work(transfer, taken_at)?;
        let work = self.work(transfer);
        let complete = self.complete(transfer);
        match complete.try_exists()? {
            true => exchange(&work, &complete)?,
            false => rename_new(&work, &complete)?,
        }
        sync_dir(&self.dir(transfer.id))
    }

    fn complete_work(&self, transfer: &Transfer, taken_at: Timestamp) -> io::Result<()> {
        let work = self.work(transfer);
        // Opened first, because `syncfs(2)` reports the errors since then.
        let file_system = File::open(&work)?;
        if transfer.is_in_place() {
            for name in names_in(&work.join("volumes"))? {
                if transfer.clone_of.is_some() {
                    self.write_clone_metadata(transfer, &name)?;
                }
                fs::write(self.staged(transfer, &name).join(RESTORED_BY), transfer.id.to_string())?;
            }
        }
        fs::write(work.join(TAKEN_AT), taken_at.millis().to_string())?;
        Ok(syncfs(file_system)?)
    }

    /// Gives a clone the labels and the uid of the volume that it replaces. It thus stays in that volume's project, continues that
    /// volume's backups, and is unrelated to every copy of its source.
    fn write_clone_metadata(&self, transfer: &Transfer, name: &str) -> io::Result<()> {
        let replaced = self.volume(name);
        let uid = metadata::stored_lineage(&replaced)?.map(|lineage| lineage.uid.to_string());
        metadata::write_restored(
            &self.staged(transfer, name),
            &metadata::labels(&replaced)?,
            uid.as_deref(),
        )
    }

    /// Flushes the copies and their metadata, and records that they are complete. The same flush covers their next lineages, because
    /// the users wait for the activation.
    pub(super) fn stage(&self, transfer: &Transfer) -> io::Result<()> {
        let id = self.activation_id(transfer)?;
        for name in names_in(&self.work(transfer).join("volumes"))? {
            let dir = self.staged(transfer, &name);
            metadata::write_next_lineage(&dir, &metadata::lineage(&dir)?.advance(id, &[]))?;
        }
        syncfs(File::open(self.dir(transfer.id))?)?;
        self.save(transfer, CopyState::Staged)
    }

    /// Advances the lineages of the copies, and gives them their names. Only a restore in place or an adoption replaces a volume.
    pub(super) fn activate(&self, transfer: &Transfer, replaced: &[ReplacedCopy]) -> io::Result<()> {
        if transfer.origin == Origin::Adopted {
            return self.adopt(transfer, replaced);
        }
        let staging = self.complete(transfer).join("volumes");
        for name in names_in(&staging)? {
            let is_replacing = transfer.is_in_place() && self.volume(&name).try_exists()?;
            let is_advanced = match transfer.origin {
                Origin::Source => metadata::take_next_lineage(&staging.join(&name))?,
                Origin::Standby | Origin::Backup | Origin::Adopted => {
                    is_replacing && self.is_exchanged(transfer, &name)?
                }
            };
            if !is_advanced {
                self.advance(transfer, &name, &staging.join(&name), replaced)?;
            }
            match is_replacing {
                true => self.replace(transfer, &name, &staging)?,
                false => rename_new(&staging.join(&name), &self.volume(&name))?,
            }
        }
        sync_dir(&self.volumes)?;
        sync_dir(&staging)?;
        self.save(transfer, CopyState::Activated)
    }

    /// Makes the copy in `dir` supersede the `replaced` copies of a volume, and the volume on this node.
    fn advance(&self, transfer: &Transfer, volume: &str, dir: &Path, replaced: &[ReplacedCopy]) -> io::Result<()> {
        let mut replaced = ReplacedCopy::lineages(replaced, volume);
        if self.volume(volume).try_exists()? {
            replaced.push(metadata::lineage(&self.volume(volume))?);
        }
        let id = self.activation_id(transfer)?;
        metadata::update_lineage(dir, |lineage| lineage.advance(id, &replaced))
    }

    /// The source knows the move's ID, and must not be able to compute the step. This value is the same when the activation is repeated.
    fn activation_id(&self, transfer: &Transfer) -> io::Result<MoveId> {
        let private = metadata::lineage(&self.dir(transfer.id))?.uid;
        Ok(MoveId(transfer.id.0 ^ private.0))
    }

    /// Fails unless the copies of an adoption exist, and are as recent as when they were chosen.
    pub(super) fn check_adopted(&self, transfer: &Transfer) -> io::Result<()> {
        let names = self.names()?;
        for (volume, copy) in &transfer.adopted {
            let name = &copy.name;
            if !names.contains(name) || !transfer.includes(volume) || volume.contains('/') || volume.starts_with('.') {
                return Err(io::Error::other(format!("{name} does not exist")));
            }
            if copy.was_rolled_back(&metadata::lineage(&self.volume(name))?) {
                return Err(io::Error::other(format!("{name} was rolled back after it was chosen")));
            }
        }
        Ok(())
    }

    fn adopt(&self, transfer: &Transfer, replaced: &[ReplacedCopy]) -> io::Result<()> {
        for (volume, AdoptedCopy { name: copy, .. }) in &transfer.adopted {
            let dir = self.volume(copy);
            let current = self.volume(volume);
            // An earlier attempt has renamed it.
            if !dir.try_exists()? {
                continue;
            }
            if copy == volume {
                separate_from_later_data(&dir, &ReplacedCopy::lineages(replaced, volume))?;
            }
            self.advance(transfer, volume, &dir, replaced)?;
            if copy != volume {
                if current.try_exists()? {
                    self.retire_volume(transfer, volume)?;
                }
                self.known.remove_with(copy, || rename_new(&dir, &current))?;
            }
        }
        sync_dir(&self.volumes)?;
        self.save(transfer, CopyState::Activated)
    }

    fn is_exchanged(&self, transfer: &Transfer, name: &str) -> io::Result<bool> {
        Ok(read_if_exists(&self.volume(name).join(RESTORED_BY))? == Some(transfer.id.to_string()))
    }

    /// Exchanges a volume with its copy in `staging`, so that its name always exists, and keeps the former data.
    fn replace(&self, transfer: &Transfer, name: &str, staging: &Path) -> io::Result<()> {
        let staged = staging.join(name);
        let volume = self.volume(name);
        if !self.is_exchanged(transfer, name)? {
            exchange(&staged, &volume)?;
        }
        sync_dir(&self.volumes)?;
        sync_dir(staging)?;
        self.keep_as_old_copy(transfer, name, &staged)
    }

    fn keep_as_old_copy(&self, transfer: &Transfer, name: &str, dir: &Path) -> io::Result<()> {
        copies::retire(dir, &self.volumes, self.free_name(CopyKind::Old, transfer, name)?, None)
    }

    fn retire_volume(&self, transfer: &Transfer, name: &str) -> io::Result<()> {
        let retire = || self.keep_as_old_copy(transfer, name, &self.volume(name));
        self.known.remove_with(name, retire)
    }

    /// Names a copy after its move, unless a recovered cluster has repeated a move that had already left one.
    fn free_name<'a>(&self, kind: CopyKind, transfer: &Transfer, volume: &'a str) -> io::Result<RetiredName<'a>> {
        let id = match self.volume(&kind.copy_name(transfer.id, volume)).try_exists()? {
            true => MoveId(System.random_u64()),
            false => transfer.id,
        };
        Ok(RetiredName { kind, id, volume })
    }

    /// Turns the sealed volumes into old copies.
    pub(super) fn retire(&self, transfer: &Transfer) -> io::Result<()> {
        for name in self.existing(transfer)? {
            self.retire_volume(transfer, &name)?;
        }
        // Another node has replaced them, so they are no longer missing.
        for name in self.known.missing().iter().filter(|name| transfer.includes(name)) {
            self.known.remove_with(name, || Ok(()))?;
        }
        if self.volumes.try_exists()? {
            sync_dir(&self.volumes)?;
        }
        self.forget(transfer)
    }

    /// Creates an empty directory for the backup of a volume.
    pub(super) fn create_scratch(&self, name: &str) -> io::Result<PathBuf> {
        let dir = self.volumes.join(SCRATCH).join(name);
        remove_if_exists(&dir)?;
        create_dir(&dir).map(|()| dir)
    }

    pub(super) fn remove_scratch(&self, name: &str) -> io::Result<()> {
        remove_if_exists(self.volumes.join(SCRATCH).join(name))
    }

    /// Returns the names of the volumes and the retired copies.
    pub(super) fn names(&self) -> io::Result<Vec<String>> {
        let mut names = names_in(&self.volumes)?;
        names.retain(|name| !name.starts_with('.'));
        Ok(names)
    }
}

/// Gives a rolled-back volume a new uid, so that the retention of its backups leaves the snapshots of the `later` data alone.
fn separate_from_later_data(dir: &Path, later: &[Lineage]) -> io::Result<()> {
    let own = metadata::lineage(dir)?;
    let is_later = |other: &Lineage| other.uid == own.uid && other.checkpoint > own.checkpoint && !own.includes(other);
    if !later.iter().any(is_later) {
        return Ok(());
    }
    metadata::update_lineage(dir, |own| Lineage {
        uid: Uid(System.random_u64()),
        ..own.clone()
    })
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

fn exchange(first: &Path, other: &Path) -> io::Result<()> {
    Ok(renameat_with(CWD, first, CWD, other, RenameFlags::EXCHANGE)?)
}

fn read_if_exists(path: &Path) -> io::Result<Option<String>> {
    match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        text => Ok(Some(String::from_utf8_lossy(&text?).into_owned())),
    }
}

#[cfg(test)]
mod tests;
