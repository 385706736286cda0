//! Copies a directory by packing it and unpacking the tar, so that the copy is what any node gets from that tar.

use std::io::{self, BufWriter, Write};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::mpsc::SyncSender;
use std::thread;

use gantry_helper::{Job, Session};
use gantry_image_spec::{Hasher, HashingWriter};
use gantry_model::{ApiError, ByteSize, Digest};
use serde::{Deserialize, Serialize};

use crate::diff::{DiffMode, write_layer};
use crate::error::{ImageError, Result};
use crate::jobs::{Destination, path_of, readable, writable};
use crate::layer_record::LayerStats;
use crate::limits::Limits;
use crate::pipeline::{CHUNK_BYTES, Chunk, channel};
use crate::store::Store;
use crate::unpack::unpack_layer;

/// The tar of a new layer.
#[derive(Serialize, Deserialize)]
pub(crate) struct CopiedTar {
    pub(crate) diff_id: Digest,
    pub(crate) size: ByteSize,
    pub(crate) extent: LayerStats,
}

impl Store {
    /// Copies `source` into the empty directory `target`. The digest is that of the bytes that were unpacked, whatever happens to `source`
    /// meanwhile. Files may share their storage with those of the `similar` layers.
    pub(crate) fn repack(
        &self,
        source: &Path,
        mode: DiffMode,
        target: &Path,
        similar: &[PathBuf],
    ) -> Result<CopiedTar> {
        let source = match mode {
            DiffMode::Commit { .. } => writable(source)?,
            DiffMode::ReadOnly => readable(source)?,
        };
        let (destination, root) = self.destination(target, similar)?;
        self.run_job(&RepackLayer { destination, mode }, [root, source])
    }
}

/// The job of [`Store::repack`]. The grants are those of the destination, and the source.
#[derive(Serialize, Deserialize)]
pub(crate) struct RepackLayer {
    destination: Destination,
    mode: DiffMode,
}

impl Job for RepackLayer {
    const NAME: &'static str = "repack layer";
    type Output = CopiedTar;

    fn run(self, session: &mut Session) -> std::result::Result<CopiedTar, ApiError> {
        let root = session.next_grant()?;
        let source = session.next_grant()?;
        let target = self.destination.target(&root);
        let similar = self.destination.open_similar(&root);
        Ok(copy_through_tar(&path_of(&source), self.mode, &target, similar)?)
    }
}

fn copy_through_tar(source: &Path, mode: DiffMode, target: &Path, similar: Vec<OwnedFd>) -> Result<CopiedTar> {
    let (sender, tar) = channel();
    let (packed, unpacked) = thread::scope(|scope| {
        let packing = scope.spawn(move || pack(source, mode, sender));
        let unpacked = unpack_layer(tar, target, "the new layer", Limits::LAYER, similar);
        (packing.join(), unpacked)
    });
    match (
        packed.unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
        unpacked,
    ) {
        (Ok(size), Ok((diff_id, extent))) => Ok(CopiedTar { diff_id, size, extent }),
        (Err(ImageError::Io { source, .. }), Err(error)) if source.kind() == io::ErrorKind::BrokenPipe => Err(error),
        // The unpacker accepts a tar that ends between two members, so its success proves nothing here.
        (Err(error), _) | (Ok(_), Err(error)) => Err(error),
    }
}

/// Hashes the tar of a directory that nothing else writes to, which is the grant.
#[derive(Serialize, Deserialize)]
pub(crate) struct HashInPlace(pub(crate) DiffMode);

impl Job for HashInPlace {
    const NAME: &'static str = "hash in place";
    type Output = CopiedTar;

    fn run(self, session: &mut Session) -> std::result::Result<CopiedTar, ApiError> {
        let dir = session.next_grant()?;
        let (hashed, extent) = write_layer(&path_of(&dir), self.0, HashingWriter::new(io::sink()))?;
        Ok(CopiedTar {
            diff_id: hashed.digest(),
            size: ByteSize(hashed.size()),
            extent,
        })
    }
}

/// Returns whether the tar of a stored directory has this digest.
pub(crate) fn packs_to(dir: &Path, diff_id: Digest) -> bool {
    write_layer(dir, DiffMode::ReadOnly, Hasher::default()).is_ok_and(|(hasher, _)| hasher.digest() == diff_id)
}

/// Sends the tar of a directory, and returns its size.
fn pack(dir: &Path, mode: DiffMode, sender: SyncSender<Chunk>) -> Result<ByteSize> {
    let sink = BufWriter::with_capacity(CHUNK_BYTES, ChunkWriter { sender, bytes: 0 });
    let (mut sink, _) = write_layer(dir, mode, sink)?;
    sink.flush().map_err(ImageError::io("archive", dir))?;
    Ok(ByteSize(sink.get_ref().bytes))
}

/// Sends and counts what is written to it. Fails with `BrokenPipe` once the reader is dropped.
struct ChunkWriter {
    sender: SyncSender<Chunk>,
    bytes: u64,
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sent = self.sender.send(Ok(bytes.to_vec()));
        sent.map_err(|_| io::ErrorKind::BrokenPipe)?;
        self.bytes += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
