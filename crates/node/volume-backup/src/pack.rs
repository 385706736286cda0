//! Compresses and encrypts blobs into pack files, and writes the index files for them.
//!
//! **Invariant:** an index file only lists packs that are in the repository, and is only written under a valid lock.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::backend::{Name, Section};
use crate::error::Context;
use crate::id::Id;
use crate::index::{BlobEntry, BlobType, IndexFile, PackEntry};
use crate::lock::Lock;
use crate::spool::{Extent, Spool};
use crate::store::{Store, from_json, to_json};
use crate::{Error, Result};

/// Each worker holds a pack, a blob and its compressed form.
const WORKERS: usize = 2;

/// A pack is complete when it reaches either limit.
const PACK_BYTES: usize = 8 << 20;
const PACK_BLOBS: usize = 8192;

/// An index file is written when this many blobs are not yet in one.
const INDEX_BLOBS: usize = 16_384;

/// A pass over a volume recurses once per directory, and a path has up to 2,048 components.
const STACK_BYTES: usize = 64 << 20;

struct Blob {
    kind: BlobType,
    id: Id,
    plaintext: Vec<u8>,
}

/// Passes blobs to the workers.
pub struct Queue(SyncSender<Blob>);

impl Queue {
    pub fn push(&self, kind: BlobType, id: Id, plaintext: Vec<u8>) -> Result<()> {
        // `Writer::run` returns the error of the worker instead.
        self.0.send(Blob { kind, id, plaintext }).map_err(|_| Error::Cancelled)
    }
}

pub struct Writer<'a> {
    store: &'a Store,
    lock: &'a Lock<'a>,
    /// Stored packs that are not yet in an index file.
    unindexed: Mutex<Vec<PackEntry>>,
    /// The content and the entry of each pack in the spool.
    spooled: Mutex<Vec<[Extent; 2]>>,
    written_bytes: AtomicU64,
}

impl<'a> Writer<'a> {
    pub fn new(store: &'a Store, lock: &'a Lock<'a>) -> Self {
        Self {
            store,
            lock,
            unindexed: Mutex::default(),
            spooled: Mutex::default(),
            written_bytes: AtomicU64::new(0),
        }
    }

    /// Runs `produce` on a large stack, and returns when all of its blobs are in the repository, or else in `spool`.
    pub fn run<T: Send>(&self, spool: Option<&Spool>, produce: impl FnOnce(&Queue) -> Result<T> + Send) -> Result<T> {
        on_large_stack(|| self.run_here(spool, produce))
    }

    /// Like [`Writer::run`], on the calling thread.
    pub fn run_here<T>(&self, spool: Option<&Spool>, produce: impl FnOnce(&Queue) -> Result<T>) -> Result<T> {
        let (sender, receiver) = sync_channel(1);
        let receiver = Mutex::new(Some(receiver));
        let work = || {
            let _close = Close(&receiver);
            self.work(&receiver, spool)
        };
        std::thread::scope(|scope| {
            let workers = [(); WORKERS].map(|()| scope.spawn(work));
            let result = produce(&Queue(sender));
            workers.map(join).into_iter().collect::<Result<()>>().and(result)
        })
    }

    fn work(&self, receiver: &Mutex<Option<Receiver<Blob>>>, spool: Option<&Spool>) -> Result<()> {
        let mut compressor = zstd::bulk::Compressor::new(0).context("compress", "a blob")?;
        // The format does not allow both types of blobs in one pack.
        let mut packs = [Pack::default(), Pack::default()];
        let receive = || locked(receiver).as_ref()?.recv().ok();
        while let Some(blob) = receive() {
            let compressed = self.store.compresses.then(|| compressor.compress(&blob.plaintext));
            let compressed = compressed.transpose().context("compress", "a blob")?;
            let pack = &mut packs[blob.kind as usize];
            pack.add(self.store, blob, compressed);
            if pack.content.len() >= PACK_BYTES || pack.blobs.len() >= PACK_BLOBS {
                self.complete(pack, spool)?;
            }
        }
        packs
            .iter_mut()
            .filter(|pack| !pack.blobs.is_empty())
            .try_for_each(|pack| self.complete(pack, spool))
    }

    fn complete(&self, pack: &mut Pack, spool: Option<&Spool>) -> Result<()> {
        let entry = pack.append_header(self.store);
        if let Some(spool) = spool {
            let extents = [spool.append(&pack.content)?, spool.append(&to_json(&entry))?];
            locked(&self.spooled).push(extents);
        } else {
            self.upload(&pack.content, entry)?;
        }
        pack.content.clear();
        Ok(())
    }

    /// Writes the packs in `spool` to the repository. `check` is called before each.
    pub fn upload_spooled(&self, spool: Spool, check: impl Fn() -> Result<()>) -> Result<()> {
        let spooled = std::mem::take(&mut *locked(&self.spooled));
        spooled.into_iter().try_for_each(|[content, entry]| {
            check()?;
            self.upload(
                &spool.read(content)?,
                from_json(&spool.read(entry)?, "a temporary file")?,
            )
        })
    }

    fn upload(&self, content: &[u8], entry: PackEntry) -> Result<()> {
        self.store
            .backend
            .write(Name::File(Section::Packs, entry.id), content)?;
        self.written_bytes.fetch_add(content.len() as u64, Ordering::Relaxed);
        self.index(entry)
    }

    /// Adds a stored pack to the next index file.
    pub fn index(&self, entry: PackEntry) -> Result<()> {
        let mut unindexed = locked(&self.unindexed);
        unindexed.push(entry);
        if unindexed.iter().map(|pack| pack.blobs.len()).sum::<usize>() < INDEX_BLOBS {
            return Ok(());
        }
        self.save_index(std::mem::take(&mut unindexed))
    }

    /// Writes the last index file, and returns the total size of the new packs in bytes.
    pub fn finish(self) -> Result<u64> {
        let unindexed = std::mem::take(&mut *locked(&self.unindexed));
        if !unindexed.is_empty() {
            self.save_index(unindexed)?;
        }
        Ok(self.written_bytes.into_inner())
    }

    fn save_index(&self, packs: Vec<PackEntry>) -> Result<()> {
        self.lock.verify()?;
        self.store
            .save(Section::Index, &IndexFile { packs: Some(packs) })
            .map(drop)
    }
}

/// Closes the queue when a worker ends, so that a failure stops the producer.
struct Close<'a>(&'a Mutex<Option<Receiver<Blob>>>);

impl Drop for Close<'_> {
    fn drop(&mut self) {
        locked(self.0).take();
    }
}

#[derive(Default)]
struct Pack {
    content: Vec<u8>,
    blobs: Vec<BlobEntry>,
}

impl Pack {
    /// Lengths fit in 32 bits because of [`crate::listing::BLOB_BYTES_MAX`].
    fn add(&mut self, store: &Store, blob: Blob, compressed: Option<Vec<u8>>) {
        let compressed = compressed.filter(|compressed| compressed.len() < blob.plaintext.len());
        let offset = self.content.len();
        store
            .key
            .seal(compressed.as_ref().unwrap_or(&blob.plaintext), &mut self.content);
        self.blobs.push(BlobEntry {
            id: blob.id,
            kind: blob.kind,
            offset: offset as u32,
            length: (self.content.len() - offset) as u32,
            uncompressed_length: compressed.map(|_| blob.plaintext.len() as u32),
        });
    }

    fn append_header(&mut self, store: &Store) -> PackEntry {
        let mut header = Vec::new();
        for blob in &self.blobs {
            header.push(blob.kind as u8 + 2 * u8::from(blob.uncompressed_length.is_some()));
            header.extend(blob.length.to_le_bytes());
            header.extend(blob.uncompressed_length.into_iter().flat_map(u32::to_le_bytes));
            header.extend(blob.id.0);
        }
        let offset = self.content.len();
        store.key.seal(&header, &mut self.content);
        self.content
            .extend(((self.content.len() - offset) as u32).to_le_bytes());
        PackEntry {
            id: Id::of(&self.content),
            blobs: std::mem::take(&mut self.blobs),
        }
    }
}

/// Runs `work` on a thread whose stack suffices for the deepest directory tree.
pub fn on_large_stack<T: Send>(work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new()
            .stack_size(STACK_BYTES)
            .spawn_scoped(scope, work);
        join(thread.context("start", "a thread")?)
    })
}

/// Returns the result of a thread, or resumes its panic.
pub fn join<T>(thread: std::thread::ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
