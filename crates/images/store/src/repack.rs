//! Copies a directory by packing it and unpacking the tar, so that the copy is what any node gets from that tar.

use std::io::{self, BufWriter, Write};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::mpsc::SyncSender;
use std::thread;

use gantry_image_spec::{Hasher, HashingWriter};
use gantry_model::{ByteSize, Digest};

use crate::diff::{DiffMode, write_layer};
use crate::error::{ImageError, Result};
use crate::layer_record::LayerStats;
use crate::limits::Limits;
use crate::meter::LayerMeter;
use crate::pipeline::{CHUNK_BYTES, Chunk, channel};
use crate::unpack::unpack_layer;

/// The tar of a new layer.
pub(crate) struct CopiedTar {
    pub(crate) diff_id: Digest,
    pub(crate) size: ByteSize,
    pub(crate) extent: LayerStats,
}

/// Copies `source` into the empty directory `target`. The digest is that of the bytes that were unpacked, whatever happens to `source`
/// meanwhile. Files may share their storage with those of the `similar` layers.
pub(crate) fn copy_through_tar(
    source: &Path,
    mode: DiffMode,
    meter: Option<Box<dyn LayerMeter>>,
    target: &Path,
    similar: Vec<OwnedFd>,
) -> Result<CopiedTar> {
    let (sender, tar) = channel();
    let (packed, unpacked) = thread::scope(|scope| {
        let packing = scope.spawn(move || pack(source, mode, meter, sender));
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

/// Hashes the tar of a directory that nothing else writes to.
pub(crate) fn hash_in_place(dir: &Path, mode: DiffMode, meter: Option<Box<dyn LayerMeter>>) -> Result<CopiedTar> {
    let (hashed, extent) = write_layer(dir, mode, meter, HashingWriter::new(io::sink()))?;
    Ok(CopiedTar {
        diff_id: hashed.digest(),
        size: ByteSize(hashed.size()),
        extent,
    })
}

/// Returns whether the tar of a stored directory has this digest.
pub(crate) fn packs_to(dir: &Path, diff_id: Digest) -> bool {
    write_layer(dir, DiffMode::ReadOnly, None, Hasher::default()).is_ok_and(|(hasher, _)| hasher.digest() == diff_id)
}

/// Sends the tar of a directory, and returns its size.
fn pack(dir: &Path, mode: DiffMode, meter: Option<Box<dyn LayerMeter>>, sender: SyncSender<Chunk>) -> Result<ByteSize> {
    let sink = BufWriter::with_capacity(CHUNK_BYTES, ChunkWriter { sender, bytes: 0 });
    let (mut sink, _) = write_layer(dir, mode, meter, sink)?;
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
