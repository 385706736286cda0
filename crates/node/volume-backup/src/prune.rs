//! Deletes the data that no snapshot uses, under the exclusive lock.
//!
//! **Invariant:** the order is new packs, new index files, deletion of the old index files, deletion of packs. After
//! any step, every used blob is in an indexed pack.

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
        Err(Error::Locked { .. }) => Ok(None),
        lock => lock?.hold(|lock| prune(store, lock)).map(Some),
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Decision {
    /// No index file has listed a used blob in the pack, so it is deleted.
    Unused,
    Keep,
    Rewritten,
}

fn prune(store: &Store, lock: &Lock<'_>) -> Result<u64> {
    let mut reader = Reader::new(store, Index::load(store, &std::env::temp_dir())?);
    mark(store, &mut reader)?;
    let writer = Writer::new(store, lock);
    let mut decisions = vec![Decision::Unused; reader.index.packs.len()];
    let old_files = std::mem::take(&mut reader.index.files);
    writer.run_here(None, |queue| {
        for file in &old_files {
            for pack in index::read_file(store, *file)? {
                // An interrupted prune leaves packs in several index files.
                if let Some(number) = reader
                    .index
                    .pack_number(pack.id)
                    .filter(|number| decisions[*number] == Decision::Unused)
                {
                    decisions[number] = sweep(&mut reader, &writer, queue, number, pack)?;
                }
            }
        }
        Ok(())
    })?;
    let added_bytes = writer.finish()?;
    // `sweep` has removed the mark of every blob that is in the new index.
    if reader.index.marked != 0 {
        return Err(Error::damaged("index", "its files list different blobs for one pack"));
    }
    for file in old_files {
        lock.verify()?;
        store.delete(Section::Index, file)?;
    }
    let mut deleted_bytes = 0_u64;
    for (&(id, bytes), _) in reader
        .index
        .packs
        .iter()
        .zip(decisions)
        .filter(|(_, decision)| *decision != Decision::Keep)
    {
        lock.verify()?;
        store.delete(Section::Packs, id)?;
        deleted_bytes = deleted_bytes.saturating_add(bytes);
    }
    Ok(deleted_bytes.saturating_sub(added_bytes))
}

/// Marks the blobs of all snapshots, including those that restic has written. Fails if one is missing.
fn mark(store: &Store, reader: &mut Reader<'_>) -> Result<()> {
    let mut pending = Vec::new();
    for id in store.ids(Section::Snapshots)? {
        let file = store.load::<SnapshotFile>(Section::Snapshots, id)?;
        if file.is_none() && store.ids(Section::Snapshots)?.contains(&id) {
            return Err(Error::damaged(
                Name::File(Section::Snapshots, id),
                "it is listed, but cannot be read",
            ));
        }
        pending.extend(file.map(|file| file.tree));
    }
    mark_trees(reader, pending, &AtomicBool::new(false))
}

/// Marks the trees and all blobs below them. Fails if one is missing.
pub fn mark_trees(reader: &mut Reader<'_>, mut pending: Vec<Id>, cancel: &AtomicBool) -> Result<()> {
    while let Some(tree) = pending.pop() {
        check_cancel(cancel)?;
        if !reader.index.mark(BlobType::Tree, tree)? {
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
        return writer.index(pack).map(|()| Decision::Keep);
    }
    for blob in used {
        queue.push(blob.kind, blob.id, reader.blob(blob.kind, blob.id)?)?;
    }
    Ok(Decision::Rewritten)
}
