//! Turns the content of files and directories into blobs, and queues those that the repository does not have.

use std::fs::File;
use std::io::{Read, Seek};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::LazyLock;
use std::sync::atomic::AtomicBool;

use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

use crate::chunker::{CHUNK_BYTES_MAX, Chunker};
use crate::error::Context;
use crate::fingerprint::{Fingerprinter, KnownChunk};
use crate::id::Id;
use crate::index::{BlobType, Index};
use crate::listing::ListingBuilder;
use crate::lock::check_cancel;
use crate::node::{Kind, Node, escape};
use crate::pack::{self, Queue};
use crate::reader::Reader;
use crate::store::Store;
use crate::{Error, Result};

/// Holes of at least this size are not read.
const HOLE_BYTES: u64 = CHUNK_BYTES_MAX as u64;

/// Bounds the list of chunks, which a sparse file could make arbitrarily long.
const FILE_BYTES_MAX: u64 = 4 << 40;

static HOLE_ID: LazyLock<Id> = LazyLock::new(|| Id::of(&vec![0; CHUNK_BYTES_MAX]));

/// The state that all passes of one backup share.
pub struct Archiver<'a> {
    pub reader: Reader<'a>,
    pub cancel: &'a AtomicBool,
    chunker: Chunker,
    fingerprinter: Fingerprinter,
}

/// The chunks of a file and their total size.
#[derive(Default)]
pub struct Content {
    pub chunks: Vec<Id>,
    pub bytes: u64,
    /// The chunks before the first hole.
    pub known: Vec<KnownChunk>,
}

impl<'a> Archiver<'a> {
    pub fn new(store: &'a Store, scratch: &Path, cancel: &'a AtomicBool) -> Result<Self> {
        let reader = Reader::new(store, Index::load(store, scratch)?);
        Ok(Self {
            reader,
            cancel,
            chunker: Chunker::new(store.key.chunker_table()),
            fingerprinter: Fingerprinter::new(),
        })
    }

    /// Saves the first `size` bytes of a file, or fewer if it shrinks. `known` is what it had in an earlier pass or snapshot.
    pub fn file(
        &mut self,
        queue: &Queue,
        (mut file, size): (&File, u64),
        known: Vec<KnownChunk>,
        path: &Path,
    ) -> Result<Content> {
        if size > FILE_BYTES_MAX {
            return Err(Error::unsupported(path, "it is larger than 4 TiB"));
        }
        let mut content = self.reread(queue, (file, size), known, path)?;
        while content.bytes < size {
            check_cancel(self.cancel)?;
            let (holes, end) = next_segment(file, content.bytes, size).context("find the holes of", path)?;
            if holes > 0 && self.reader.index.add(BlobType::Data, *HOLE_ID)? {
                queue.push(BlobType::Data, *HOLE_ID, vec![0; CHUNK_BYTES_MAX])?;
            }
            content.chunks.extend((0..holes).map(|_| *HOLE_ID));
            content.bytes += holes * HOLE_BYTES;
            file.seek(std::io::SeekFrom::Start(content.bytes))
                .context("read", path)?;
            self.stream(queue, file.take(end - content.bytes), path, &mut content)?;
            if content.bytes < end {
                break;
            }
        }
        Ok(content)
    }

    /// Returns the first chunks of a file in a snapshot, up to a hole or a missing blob. The last chunk is omitted, so that it
    /// is joined with what has been appended.
    pub fn stored_chunks(&self, content: &[Id]) -> Result<Vec<KnownChunk>> {
        let mut known = Vec::new();
        for &id in &content[..content.len().saturating_sub(1)] {
            let bytes = self.reader.index.plaintext_bytes(id)?;
            if bytes == 0 || bytes > CHUNK_BYTES_MAX as u64 || (bytes == HOLE_BYTES && id == *HOLE_ID) {
                break;
            }
            let fingerprint = None;
            known.push(KnownChunk { id, bytes, fingerprint });
        }
        Ok(known)
    }

    /// Reads a file up to its last unchanged chunk. Only the ranges between unchanged chunks are split again.
    fn reread(
        &mut self,
        queue: &Queue,
        (mut file, size): (&File, u64),
        known: Vec<KnownChunk>,
        path: &Path,
    ) -> Result<Content> {
        let mut content = Content::default();
        for (offset, chunk) in self.unchanged_chunks((file, size), known, path)? {
            if content.bytes < offset {
                file.seek(std::io::SeekFrom::Start(content.bytes))
                    .context("read", path)?;
                self.stream(queue, file.take(offset - content.bytes), path, &mut content)?;
            }
            if content.bytes < offset {
                break;
            }
            content.chunks.push(chunk.id);
            content.bytes += chunk.bytes;
            content.known.push(chunk);
        }
        Ok(content)
    }

    /// Returns the known chunks that the file still has at the same offset, with that offset. Two threads read one half each.
    fn unchanged_chunks(
        &self,
        (file, size): (&File, u64),
        known: Vec<KnownChunk>,
        path: &Path,
    ) -> Result<Vec<(u64, KnownChunk)>> {
        let mut first: Vec<_> = known
            .into_iter()
            .scan(0, |end, chunk| {
                Some((std::mem::replace(end, *end + chunk.bytes), chunk))
            })
            .take_while(|(offset, chunk)| offset + chunk.bytes <= size)
            .collect();
        let second = first.split_off(first.len().div_ceil(2));
        let fingerprinter = &self.fingerprinter;
        let cancel = self.cancel;
        let compare = |chunks: Vec<(u64, KnownChunk)>| -> Result<Vec<(u64, KnownChunk)>> {
            let mut unchanged = Vec::new();
            let mut buffer = Vec::new();
            for (offset, mut chunk) in chunks {
                check_cancel(cancel)?;
                buffer.resize(buffer.len().max(chunk.bytes as usize), 0);
                let data = &mut buffer[..chunk.bytes as usize];
                match file.read_exact_at(data, offset) {
                    Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => break,
                    result => result.context("read", path)?,
                }
                let new = fingerprinter.of(data);
                let old = chunk.fingerprint.replace(new);
                if old.map_or_else(|| Id::of(data) == chunk.id, |old| old == new) {
                    unchanged.push((offset, chunk));
                }
            }
            Ok(unchanged)
        };
        if second.is_empty() {
            return compare(first);
        }
        std::thread::scope(|scope| {
            let second = scope.spawn(|| compare(second));
            let mut unchanged = compare(first)?;
            unchanged.extend(pack::join(second)?);
            Ok(unchanged)
        })
    }

    /// Appends all of `input` to `content`.
    pub fn stream(&mut self, queue: &Queue, input: impl Read, path: &Path, content: &mut Content) -> Result<()> {
        self.chunker.split(input, path, |chunk, id| {
            check_cancel(self.cancel)?;
            if content.known.len() == content.chunks.len() {
                let bytes = chunk.len() as u64;
                let fingerprint = Some(self.fingerprinter.of(chunk));
                content.known.push(KnownChunk { id, bytes, fingerprint });
            }
            if self.reader.index.add(BlobType::Data, id)? {
                queue.push(BlobType::Data, id, chunk.to_vec())?;
            }
            content.chunks.push(id);
            content.bytes += chunk.len() as u64;
            Ok(())
        })
    }

    pub fn tree(&mut self, queue: &Queue, listing: ListingBuilder) -> Result<Id> {
        let json = listing.finish();
        let id = Id::of(&json);
        if self.reader.index.add(BlobType::Tree, id)? {
            queue.push(BlobType::Tree, id, json)?;
        }
        Ok(id)
    }

    /// Returns the root of a snapshot that has `node` at `path`.
    pub fn root(&mut self, queue: &Queue, path: &str, mut node: Node) -> Result<Id> {
        let mut tree = None;
        for name in path.rsplit('/') {
            if tree.is_some() {
                node = Node {
                    subtree: tree,
                    ..Node::synthetic(name, Kind::Dir, jiff::Timestamp::UNIX_EPOCH)
                };
            }
            node.name = escape(name.as_ref());
            let mut listing = ListingBuilder::new();
            listing.push(&node, path.as_ref())?;
            tree = Some(self.tree(queue, listing)?);
        }
        Ok(tree.expect("a split has at least one part"))
    }
}

/// Returns how many whole chunks at `start` are in a hole, and where the next large hole after them begins.
fn next_segment(file: &File, start: u64, size: u64) -> rustix::io::Result<(u64, u64)> {
    if size - start < HOLE_BYTES {
        return Ok((0, size));
    }
    let find = |target| match seek(file, target) {
        Err(Errno::NXIO) => Ok(size),
        result => result.map(|offset| offset.min(size)),
    };
    let mut data = find(SeekFrom::Data(start))?;
    let holes = (data - start) / HOLE_BYTES;
    while data < size {
        let hole = find(SeekFrom::Hole(data))?;
        data = find(SeekFrom::Data(hole))?;
        if data - hole >= HOLE_BYTES {
            return Ok((holes, hole));
        }
    }
    Ok((holes, size))
}
