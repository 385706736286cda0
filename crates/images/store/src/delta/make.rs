//! The source's half: one pass over a layer's blob, which need not be unpacked.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::io::{self, Read, Write};

use gantry_archive::{TarError, TarReader};
use gantry_helper::{Grant, Job, Session};
use gantry_image_spec::{Descriptor, Hasher};
use gantry_model::{ApiError, Digest};
use serde::{Deserialize, Serialize};

use super::{BLOCK_BYTES_MAX, BLOCKS_MAX, BlockKey, Instruction, header};
use crate::blobs::StageWriter;
use crate::error::{ImageError, Result};
use crate::lease::GcNode;
use crate::limits::Limits;
use crate::pipeline::with_decompressed;
use crate::staging::{StagedFile, StagingArea, StagingWriter};
use crate::store::Store;

/// The default of zstd, which is about as dense as gzip's.
const ZSTD_LEVEL: i32 = 3;

/// The deltas that a node keeps for others. Garbage collection removes them after its minimum age.
const RECENT_DELTAS_MAX: usize = 16;

impl Store {
    /// Stores a delta of the layer `blob` for a node that has `blocks`. Returns `None` if it would have more than half of the blob's size.
    ///
    /// # Errors
    /// Fails if the blob is missing or is no layer, if there are too many blocks, or on an I/O error.
    pub fn make_delta(&self, blob: Digest, blocks: &[BlockKey]) -> Result<Option<Descriptor>> {
        if blocks.len() > BLOCKS_MAX {
            return Err(ImageError::too_large(
                "request for a delta",
                BLOCKS_MAX as u64,
                "blocks",
            ));
        }
        let request = request_digest(blob, blocks);
        let _guard = self.deltas.requests.lock(request);
        for (known, delta) in self.deltas.answers().iter() {
            if *known == request && delta.iter().all(|delta| self.blobs.size(delta.digest).is_some()) {
                return Ok(delta.clone());
            }
        }
        let delta = self.write_delta(blob, blocks)?;
        self.remember_delta(request, delta.clone())?;
        Ok(delta)
    }

    fn remember_delta(&self, request: Digest, delta: Option<Descriptor>) -> Result<()> {
        let mut answers = self.deltas.answers();
        answers.push_back((request, delta));
        if answers.len() > RECENT_DELTAS_MAX
            && let Some((_, Some(oldest))) = answers.pop_front()
            && answers.iter().all(|(_, delta)| delta.as_ref() != Some(&oldest))
        {
            self.remove_unused(&[GcNode::Blob(oldest.digest)].into())?;
        }
        Ok(())
    }

    fn write_delta(&self, blob: Digest, blocks: &[BlockKey]) -> Result<Option<Descriptor>> {
        let job = MakeDelta {
            blob,
            blob_bytes: self.blobs.size(blob),
            blocks: blocks.iter().map(|block| block.0).collect(),
        };
        let staging = StagingArea::new(self);
        let grants = [Grant::descriptor(self.blobs.open_blob(blob)?), staging.grant()?];
        let Some(delta) = self.run_job(&job, grants)? else {
            return Ok(None);
        };
        let staged = staging.take(&delta)?;
        self.blobs.publish(&staged)?;
        Ok(Some(Descriptor::new("", staged.digest, staged.size)))
    }
}

/// Writes a delta, unless that is too large to be useful. The grants are the layer's blob, and a staging area.
#[derive(Serialize, Deserialize)]
pub(crate) struct MakeDelta {
    blob: Digest,
    blob_bytes: Option<u64>,
    /// The keys of the blocks that the receiver has.
    blocks: Vec<u64>,
}

impl Job for MakeDelta {
    const NAME: &'static str = "make delta";
    type Output = Option<StagedFile>;

    fn run(self, session: &mut Session) -> std::result::Result<Option<StagedFile>, ApiError> {
        let compressed = session.next_grant()?;
        let mut staging = StagingWriter::new(session.next_grant()?);
        let blocks = self.blocks.into_iter().map(BlockKey).collect();
        let mut file = BoundedFile {
            file: staging.create()?,
            room: self.blob_bytes.map(|bytes| bytes / 2),
        };
        let encoded = with_decompressed(compressed, |plain| {
            file.write_all(&header(self.blob))?;
            let mut encoder = zstd::Encoder::new(&mut file, ZSTD_LEVEL)?;
            encode(plain, Limits::layer(self.blob_bytes), &blocks, &mut encoder)?;
            encoder.finish().map(drop)
        });
        if file.room.is_none() {
            return Ok(None);
        }
        encoded.map_err(ImageError::io("make a delta of", format!("blob {}", self.blob)))?;
        Ok(Some(staging.keep(file.file.finish()?)))
    }
}

fn request_digest(blob: Digest, blocks: &[BlockKey]) -> Digest {
    let mut hasher = Hasher::default();
    hasher.update(&header(blob));
    for block in blocks {
        hasher.update(&block.0.to_le_bytes());
    }
    hasher.digest()
}

/// Ends the pass as soon as the delta is too large to be useful.
struct BoundedFile {
    file: StageWriter,
    /// The bytes that may still be written; `None` once there were more.
    room: Option<u64>,
}

impl Write for BoundedFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.room = self.room.and_then(|room| room.checked_sub(bytes.len() as u64));
        self.room.ok_or(io::ErrorKind::FileTooLarge)?;
        self.file.append(bytes)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes the instructions that reproduce the tar `plain` exactly.
fn encode(plain: impl Read, limits: Limits, blocks: &BTreeSet<BlockKey>, sink: impl Write) -> io::Result<()> {
    let sink = RefCell::new(sink);
    let is_in_file = Cell::new(false);
    let recorder = HeaderRecorder {
        source: plain,
        sink: &sink,
        is_in_file: &is_in_file,
    };
    let mut tar = TarReader::new(recorder, limits);
    tar.allow_missing_padding();
    let mut buffer = vec![0; BLOCK_BYTES_MAX as usize];
    while tar.next_member().map_err(io::Error::other)?.is_some() {
        is_in_file.set(true);
        while let count @ 1.. = read_block(&mut tar, &mut buffer).map_err(io::Error::other)? {
            let key = BlockKey::of(&buffer[..count]);
            match blocks.contains(&key) {
                true => Instruction::Copy(key).write(&mut *sink.borrow_mut())?,
                false => write_literal(&buffer[..count], &mut *sink.borrow_mut())?,
            }
        }
        is_in_file.set(false);
    }
    tar.drain().map_err(io::Error::other)?;
    Instruction::End.write(&mut *sink.borrow_mut())
}

/// Fills the buffer, unless the member ends first.
fn read_block(tar: &mut TarReader<impl Read>, buffer: &mut [u8]) -> std::result::Result<usize, TarError> {
    let mut filled = 0;
    while filled < buffer.len() {
        match tar.read_body(&mut buffer[filled..])? {
            0 => break,
            count => filled += count,
        }
    }
    Ok(filled)
}

fn write_literal(bytes: &[u8], sink: &mut impl Write) -> io::Result<()> {
    for part in bytes.chunks(BLOCK_BYTES_MAX as usize) {
        Instruction::Literal(part.len() as u64).write(sink)?;
        sink.write_all(part)?;
    }
    Ok(())
}

/// Copies into the delta whatever the tar reader consumes outside the content of files: headers, padding and the end.
struct HeaderRecorder<'a, R, W> {
    source: R,
    sink: &'a RefCell<W>,
    is_in_file: &'a Cell<bool>,
}

impl<R: Read, W: Write> Read for HeaderRecorder<'_, R, W> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.source.read(buffer)?;
        if !self.is_in_file.get() {
            write_literal(&buffer[..count], &mut *self.sink.borrow_mut())?;
        }
        Ok(count)
    }
}
