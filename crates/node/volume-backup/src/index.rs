//! Maps each blob to its place in a pack file.
//!
//! **Invariant:** blobs of missing packs are not in the index, so the next backup stores them again.

use std::collections::BTreeSet;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::backend::{Name, Section};
use crate::error::Context;
use crate::id::Id;
use crate::store::Store;
use crate::table::{self, Table};
use crate::{Error, Result};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BlobType {
    Data,
    Tree,
}

#[derive(Serialize, Deserialize)]
pub struct IndexFile {
    pub packs: Option<Vec<PackEntry>>,
}

#[derive(Serialize, Deserialize)]
pub struct PackEntry {
    pub id: Id,
    pub blobs: Vec<BlobEntry>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct BlobEntry {
    pub id: Id,
    #[serde(rename = "type")]
    pub kind: BlobType,
    pub offset: u32,
    pub length: u32,
    /// Present if the blob is compressed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uncompressed_length: Option<u32>,
}

/// The pack number of a blob that the running backup adds.
const NEW_PACK: u32 = u32::MAX;

pub struct Index {
    /// The values are the pack's position in `packs`, the three numbers of a [`BlobEntry`], and the mark.
    table: Table,
    /// The existing packs and their sizes in bytes, sorted.
    pub packs: Vec<(Id, u64)>,
    /// The index files that were read.
    pub files: Vec<Id>,
    /// The number of marked blobs.
    pub marked: u64,
    /// The stored size of the blobs that have ever been marked.
    pub marked_bytes: u64,
}

impl Index {
    /// Reads all index files. A large index is kept in an unnamed file in `scratch`.
    pub fn load(store: &Store, scratch: &Path) -> Result<Self> {
        // A pack is written before its index file, so this order finds the packs of all listed files.
        let files = store.ids(Section::Index)?;
        let mut packs = store.backend.list(Section::Packs)?;
        packs.sort_unstable();
        let mut index = Self {
            table: Table::new(scratch),
            packs,
            files: Vec::new(),
            marked: 0,
            marked_bytes: 0,
        };
        for file in &files {
            for pack in read_file(store, *file)? {
                let Some(number) = index.pack_number(pack.id) else {
                    continue;
                };
                for blob in pack.blobs {
                    let value = [
                        number as u32,
                        blob.offset,
                        blob.length,
                        blob.uncompressed_length.unwrap_or(0),
                        0,
                    ];
                    index.set(blob.kind, blob.id, value)?;
                }
            }
        }
        Ok(Self { files, ..index })
    }

    pub fn pack_number(&self, id: Id) -> Option<usize> {
        self.packs.binary_search_by_key(&id, |(id, _)| *id).ok()
    }

    pub fn contains(&self, kind: BlobType, id: Id) -> Result<bool> {
        Ok(self.get(kind, id)?.is_some())
    }

    /// Records a blob that is about to be stored. Returns false if it is already known.
    pub fn add(&mut self, kind: BlobType, id: Id) -> Result<bool> {
        let new = !self.contains(kind, id)?;
        if new {
            self.set(kind, id, [NEW_PACK, 0, 0, 0, 0])?;
        }
        Ok(new)
    }

    /// Returns the pack that has a blob, and the blob's place in it.
    pub fn locate(&self, kind: BlobType, id: Id) -> Result<(Id, BlobEntry)> {
        let [pack, offset, length, uncompressed, _] = self.get(kind, id)?.ok_or_else(|| missing(id))?;
        let (pack, _) = self.packs.get(pack as usize).ok_or_else(|| missing(id))?;
        let uncompressed_length = (uncompressed != 0).then_some(uncompressed);
        Ok((
            *pack,
            BlobEntry {
                id,
                kind,
                offset,
                length,
                uncompressed_length,
            },
        ))
    }

    /// Returns the size of a data blob's content, or 0 if the blob was not in the repository when the index was loaded.
    pub fn plaintext_bytes(&self, id: Id) -> Result<u64> {
        let [_, _, length, uncompressed, _] = self.get(BlobType::Data, id)?.unwrap_or_default();
        Ok(match uncompressed {
            0 => u64::from(length).saturating_sub(crate::crypto::OVERHEAD_BYTES as u64),
            bytes => bytes.into(),
        })
    }

    /// Marks a blob as used. Returns false if it was already marked.
    pub fn mark(&mut self, kind: BlobType, id: Id) -> Result<bool> {
        let [pack, offset, length, uncompressed, mark] = self.get(kind, id)?.ok_or_else(|| missing(id))?;
        if mark == 0 {
            self.marked += 1;
            self.marked_bytes += u64::from(length);
            self.set(kind, id, [pack, offset, length, uncompressed, 1])?;
        }
        Ok(mark == 0)
    }

    /// Removes the mark of a blob, if this is the copy of it that [`Index::locate`] returns. Returns whether it did.
    pub fn take_mark(&mut self, pack_number: usize, blob: &BlobEntry) -> Result<bool> {
        match self.get(blob.kind, blob.id)? {
            Some([pack, offset, length, uncompressed, 1]) if (pack as usize, offset) == (pack_number, blob.offset) => {
                self.marked -= 1;
                self.set(blob.kind, blob.id, [pack, offset, length, uncompressed, 0])
                    .map(|()| true)
            }
            Some(_) | None => Ok(false),
        }
    }

    fn get(&self, kind: BlobType, id: Id) -> Result<Option<table::Value>> {
        self.table
            .get(&key(kind, id))
            .context("read a temporary file in", &self.table.directory)
    }

    fn set(&mut self, kind: BlobType, id: Id, value: table::Value) -> Result<()> {
        self.table
            .set(&key(kind, id), value)
            .context("write a temporary file in", &self.table.directory)
    }
}

pub fn read_file(store: &Store, id: Id) -> Result<Vec<PackEntry>> {
    let file: Option<IndexFile> = store.load(Section::Index, id)?;
    let file =
        file.ok_or_else(|| Error::damaged(Name::File(Section::Index, id), "the file was deleted while in use"))?;
    Ok(file.packs.unwrap_or_default())
}

/// Writes the content of each index file under a new name, which no pending deletion can have. The next pruning removes the copies.
pub fn duplicate_files(store: &Store) -> Result<()> {
    // Copies of copies would double the index each time.
    let mut copied = BTreeSet::new();
    for file in store.ids(Section::Index)? {
        let content = match store.read_plaintext(Section::Index, file) {
            Ok(Some(content)) => content,
            // No backup can rely on it.
            Ok(None) | Err(Error::Damaged { .. }) => continue,
            Err(error) => return Err(error),
        };
        if copied.insert(Id::of(&content)) {
            store.write_plaintext(Section::Index, &content)?;
        }
    }
    Ok(())
}

fn key(kind: BlobType, id: Id) -> table::Key {
    let mut key = [kind as u8 + 1; _];
    key[1..].copy_from_slice(&id.0);
    key
}

fn missing(id: Id) -> Error {
    Error::damaged(
        format_args!("blob {id}"),
        "it is not in the index, or its pack is missing",
    )
}
