//! Deletes the data that no snapshot uses, under the exclusive lock.
//!
//! **Invariant:** the order is new packs, new index files, deletion of the old index files, deletion of packs. After
//! any step, every used blob is in an indexed pack.
//!
//! # Example
//!
//! [`mark`] marks the blobs that the remaining snapshots use. Then each of three packs gets a [`Decision`]:
//!
//! | Unused bytes | Decision | In the new index | Its file |
//! |---|---|---|---|
//! | 10 % | `Keep` | as it is | stays |
//! | 60 % | `Rewritten` | its used blobs, in new packs | is deleted |
//! | 100 % | `Unused` | nothing | is deleted |
//!
//! If a snapshot cannot be read or lacks a blob, nothing is deleted. If the lock is lost, nothing more is.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;

use crate::backend::{Name, Section};
use crate::id::Id;
use crate::index::{self, BlobType, Index, PackEntry};
use crate::lock::{Lock, check_cancel};
use crate::node::Node;
use crate::pack::{Queue, Writer};
use crate::reader::Reader;
use crate::snapshot::SnapshotFile;
use crate::store::Store;
use crate::{Error, Result};

/// A pack is rewritten if a larger share of it is unused.
const UNUSED_PERCENT_MAX: u64 = 20;

/// Returns the freed bytes, or `None` if the repository is in use.
pub fn run(store: &Store) -> Result<Option<u64>> {
    match Lock::exclusive(store) {
        Ok(lock) => lock.hold(|lock| prune(store, lock)).map(Some),
        Err(Error::Locked { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// What happens to a pack.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Decision {
    /// No index file has listed a used blob in the pack, so it is deleted.
    Unused,
    /// Too little of it is unused to be worth a download and an upload.
    Keep,
    /// Its used blobs have been copied to new packs, so it is deleted.
    Rewritten,
}

/// Returns by how many bytes the packs have shrunk.
fn prune(store: &Store, lock: &Lock<'_>) -> Result<u64> {
    let mut reader = Reader::new(store, Index::load(store, &std::env::temp_dir())?);
    mark(store, &mut reader)?;

    let writer = Writer::new(store, lock);
    // One for each of `reader.index.packs`.
    let mut decisions = vec![Decision::Unused; reader.index.packs.len()];
    let old_files = std::mem::take(&mut reader.index.files);
    writer.run_here(None, |queue| {
        for file in &old_files {
            let packs = index::read_file(store, *file)?;
            for pack in packs {
                let Some(number) = reader.index.pack_number(pack.id) else {
                    continue;
                };
                // An interrupted prune leaves packs in several index files. Sweeping a kept pack again would find no marks.
                if decisions[number] == Decision::Unused {
                    decisions[number] = sweep(&mut reader, &writer, queue, number, pack)?;
                }
            }
        }
        Ok(())
    })?;
    let added_bytes = writer.finish()?;
    // `sweep` has removed the mark of every blob that is in the new index. One that is still marked would be lost.
    if reader.index.marked != 0 {
        return Err(Error::damaged("index", "its files list different blobs for one pack"));
    }

    delete_index_files(store, lock, &old_files)?;
    let deleted_bytes = delete_packs(store, lock, &reader.index, &decisions)?;
    Ok(deleted_bytes.saturating_sub(added_bytes))
}

fn delete_index_files(store: &Store, lock: &Lock<'_>, files: &[Id]) -> Result<()> {
    for file in files {
        // Without the lock, a backup may have begun to rely on what the old index lists.
        lock.verify()?;
        if let Err(error) = store.delete(Section::Index, *file) {
            // A request that was not refused may still take effect.
            if !matches!(error, Error::Denied { .. }) {
                lock.abandon();
            }
            return Err(error);
        }
    }
    Ok(())
}

/// Deletes the packs of the old index that the new one does not list, and returns their size in bytes.
fn delete_packs(store: &Store, lock: &Lock<'_>, old_index: &Index, decisions: &[Decision]) -> Result<u64> {
    // A process that tried to break the lock may have copied the old index files.
    let mut indexed = BTreeSet::new();
    for file in store.ids(Section::Index)? {
        indexed.extend(index::read_file(store, file)?.iter().map(|pack| pack.id));
    }
    let mut deleted_bytes = 0_u64;
    for (number, &(id, bytes)) in old_index.packs.iter().enumerate() {
        if decisions[number] != Decision::Keep && !indexed.contains(&id) {
            lock.verify()?;
            store.delete(Section::Packs, id)?;
            deleted_bytes = deleted_bytes.saturating_add(bytes);
        }
    }
    Ok(deleted_bytes)
}

/// Marks the blobs of all snapshots, including those that restic has written. Fails if one is missing.
fn mark(store: &Store, reader: &mut Reader<'_>) -> Result<()> {
    let mut pending = Vec::new();
    for id in store.ids(Section::Snapshots)? {
        match store.load::<SnapshotFile>(Section::Snapshots, id)? {
            Some(file) => pending.push(file.tree),
            // Skipping it would delete its data.
            None if store.ids(Section::Snapshots)?.contains(&id) => {
                return Err(Error::damaged(
                    Name::File(Section::Snapshots, id),
                    "it is listed, but cannot be read",
                ));
            }
            // It was deleted since the first listing, which needs no lock.
            None => {}
        }
    }
    mark_trees(reader, pending, &AtomicBool::new(false))
}

/// Marks the trees and all blobs below them. Fails if one is missing.
pub fn mark_trees(reader: &mut Reader<'_>, mut pending: Vec<Id>, cancel: &AtomicBool) -> Result<()> {
    while let Some(tree) = pending.pop() {
        check_cancel(cancel)?;
        // Snapshots share most of their trees, so each is read only once.
        let is_first_visit = reader.index.mark(BlobType::Tree, tree)?;
        if !is_first_visit {
            continue;
        }
        let mut listing = reader.tree(tree)?;
        while let Some(node) = listing.next::<Node>()? {
            pending.extend(node.subtree);
            for id in node.content.into_iter().flatten() {
                reader.index.mark(BlobType::Data, id)?;
            }
        }
    }
    Ok(())
}

/// Adds a pack to the new index, or copies its used blobs to new packs.
fn sweep(
    reader: &mut Reader<'_>,
    writer: &Writer<'_>,
    queue: &Queue,
    number: usize,
    pack: PackEntry,
) -> Result<Decision> {
    let mut used = Vec::new();
    let mut total_bytes = 0;
    let mut unused_bytes = 0;
    for blob in &pack.blobs {
        total_bytes += u64::from(blob.length);
        if reader.index.take_mark(number, blob)? {
            used.push(*blob);
        } else {
            unused_bytes += u64::from(blob.length);
        }
    }
    if used.is_empty() {
        return Ok(Decision::Unused);
    }
    if unused_bytes * 100 <= total_bytes * UNUSED_PERCENT_MAX {
        writer.index(pack)?;
        return Ok(Decision::Keep);
    }
    for blob in used {
        queue.push(blob.kind, blob.id, reader.blob(blob.kind, blob.id)?)?;
    }
    Ok(Decision::Rewritten)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::tests::with_blob;

    #[test]
    fn a_pack_stays_while_a_copy_of_the_old_index_lists_it() {
        let (directory, store, _) = with_blob();
        let lock = Lock::exclusive(&store).unwrap();
        let old = Index::load(&store, directory.path()).unwrap();
        index::duplicate_files(&store).unwrap();
        delete_index_files(&store, &lock, &old.files).unwrap();
        assert_eq!(delete_packs(&store, &lock, &old, &[Decision::Unused]).unwrap(), 0);

        assert!(prune(&store, &lock).unwrap() > 0);
        assert_eq!(store.ids(Section::Packs).unwrap(), []);
    }

    #[test]
    fn the_lock_stays_after_a_deletion_of_an_index_file_has_failed() {
        let (directory, store, _) = with_blob();
        let file = Id([1; 32]);
        std::fs::create_dir(directory.path().join(Name::File(Section::Index, file).to_string())).unwrap();
        let lock = Lock::exclusive(&store).unwrap();
        lock.hold(|lock| delete_index_files(&store, lock, &[file])).unwrap_err();
        assert_eq!(store.ids(Section::Locks).unwrap().len(), 1);
    }
}
