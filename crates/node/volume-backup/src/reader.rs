//! Reads blobs, and verifies each against its ID.

use std::collections::VecDeque;
use std::ops::Range;

use crate::backend::{Name, Section};
use crate::id::Id;
use crate::index::{BlobType, Index};
use crate::listing::{BLOB_BYTES_MAX, Listing};
use crate::store::Store;
use crate::{Error, Result};

/// Small blobs are read with their neighbours, in aligned windows that overlap by the size of a small blob.
const SMALL_BLOB_BYTES_MAX: u64 = 128 << 10;
const WINDOW_BYTES: u64 = 1 << 20;
const WINDOWS_MAX: usize = 8;

pub struct Reader<'a> {
    store: &'a Store,
    pub index: Index,
    /// The pack, offset and content of recent windows, most recently used first.
    windows: VecDeque<(Id, u64, Vec<u8>)>,
}

impl<'a> Reader<'a> {
    pub fn new(store: &'a Store, index: Index) -> Self {
        Self {
            store,
            index,
            windows: VecDeque::new(),
        }
    }

    pub fn tree(&mut self, id: Id) -> Result<Listing> {
        Listing::new(self.blob(BlobType::Tree, id)?, format!("tree {id}"))
    }

    pub fn blob(&mut self, kind: BlobType, id: Id) -> Result<Vec<u8>> {
        let (pack, blob) = self.index.locate(kind, id)?;
        let damaged = |reason| {
            Error::damaged(
                format_args!("blob {id} in {}", Name::File(Section::Packs, pack)),
                reason,
            )
        };
        if blob.length.max(blob.uncompressed_length.unwrap_or(0)) as usize > BLOB_BYTES_MAX + 32 {
            return Err(damaged("it is too large"));
        }
        let sealed = self.sealed(pack, blob.offset.into(), blob.length.into())?;
        let mut plaintext = self
            .store
            .key
            .open(sealed)
            .ok_or_else(|| damaged("the checksum does not match"))?;
        if let Some(length) = blob.uncompressed_length {
            let undecodable = |_| damaged("it cannot be decompressed");
            plaintext = self.store.decompress(&plaintext, length.into(), undecodable)?;
        }
        (Id::of(&plaintext) == id)
            .then_some(plaintext)
            .ok_or_else(|| damaged("the content does not match the ID"))
    }

    /// Returns fewer bytes if the pack is truncated.
    fn sealed(&mut self, pack: Id, offset: u64, length: u64) -> Result<Vec<u8>> {
        if length > SMALL_BLOB_BYTES_MAX {
            return self.read(pack, offset..offset + length);
        }
        let start = offset - offset % WINDOW_BYTES;
        let cached = self
            .windows
            .iter()
            .position(|window| (window.0, window.1) == (pack, start));
        let window = match cached.and_then(|position| self.windows.remove(position)) {
            Some(window) => window,
            None => (
                pack,
                start,
                self.read(pack, start..start + WINDOW_BYTES + SMALL_BLOB_BYTES_MAX)?,
            ),
        };
        let range = (offset - start) as usize..(offset - start + length) as usize;
        let sealed = window.2.get(range).unwrap_or_default().to_vec();
        self.windows.push_front(window);
        self.windows.truncate(WINDOWS_MAX);
        Ok(sealed)
    }

    fn read(&self, pack: Id, range: Range<u64>) -> Result<Vec<u8>> {
        let name = Name::File(Section::Packs, pack);
        self.store
            .backend
            .read(name, Some(range))?
            .ok_or_else(|| Error::damaged(name, "the file is missing"))
    }
}
