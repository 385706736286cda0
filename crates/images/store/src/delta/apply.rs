//! The receiver's half: lists the blocks that it has, and assembles a layer from them and a delta.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::thread;

use gantry_archive::compression::decompress;
use gantry_model::Digest;
use gantry_sys::path::Resolve;
use gantry_sys::tree::{Entry, file_type, walk};
use nix::sys::stat::SFlag;

use super::{BLOCK_BYTES_MAX, BLOCKS_MAX, BlockKey, Instruction, is_delta_of};
use crate::document::invalid;
use crate::error::{ImageError, Result};
use crate::layers::LayerPlan;
use crate::lease::{GcNode, Lease};
use crate::pipeline::{CHUNK_BYTES, Chunk, channel};
use crate::store::{Store, lookup};

/// A shorter file costs little more than its header, and its content could be guessed from its checksum.
const FILE_BYTES_MIN: i64 = 256;

/// With [`BLOCKS_MAX`], this bounds the memory for the paths of a hostile layer.
const PATH_BYTES_MAX: usize = 256;

/// The content of this node that a delta of one layer may refer to.
#[derive(Debug)]
pub struct DeltaBase {
    layer: LayerPlan,
    blocks: BTreeMap<BlockKey, Location>,
}

#[derive(Debug)]
struct Location {
    root: Arc<File>,
    path: Arc<Path>,
    offset: u64,
}

impl DeltaBase {
    /// Returns the list for [`Store::make_delta`].
    pub fn blocks(&self) -> impl Iterator<Item = BlockKey> {
        self.blocks.keys().copied()
    }

    fn add_layer(&mut self, directory: &Path) -> io::Result<()> {
        let root = Arc::new(File::open(directory)?);
        let mut buffer = vec![0; BLOCK_BYTES_MAX as usize];
        // A large file with a million hard links is read once.
        let mut inodes = BTreeSet::new();
        walk(&*root, |entry| {
            if is_worth_listing(entry) && inodes.insert(entry.status.st_ino) {
                self.add_file(&root, entry, &mut buffer)?;
            }
            Ok(())
        })
    }

    fn add_file(&mut self, root: &Arc<File>, entry: &Entry<'_>, buffer: &mut [u8]) -> io::Result<()> {
        let file = File::from(Resolve::NoSymlinks.open_regular(entry.parent, Path::new(entry.name))?);
        let path = Arc::<Path>::from(entry.path);
        let size = entry.status.st_size.unsigned_abs();
        for offset in (0..size).step_by(buffer.len()) {
            let block = &mut buffer[..BLOCK_BYTES_MAX.min(size - offset) as usize];
            file.read_exact_at(block, offset)?;
            let location = Location {
                root: Arc::clone(root),
                path: Arc::clone(&path),
                offset,
            };
            self.blocks.insert(BlockKey::of(block), location);
            // Keys sort by length, so the shortest block goes.
            if self.blocks.len() > BLOCKS_MAX {
                self.blocks.pop_first();
            }
        }
        Ok(())
    }

    /// Sends the tar that the compressed instructions describe.
    fn assemble(&self, delta: File, tar: &SyncSender<Chunk>) -> io::Result<()> {
        let mut instructions = BufReader::with_capacity(CHUNK_BYTES, decompress(delta)?.1);
        let mut chunk = Vec::new();
        loop {
            match Instruction::read(&mut instructions)? {
                Instruction::Literal(bytes) => append(&mut chunk, &mut instructions, bytes)?,
                Instruction::Copy(key) => chunk.extend_from_slice(&self.read_block(key)?),
                Instruction::End => return tar.send(Ok(chunk)).map_err(io::Error::other),
            }
            if chunk.len() >= CHUNK_BYTES {
                tar.send(Ok(std::mem::take(&mut chunk))).map_err(io::Error::other)?;
            }
        }
    }

    fn read_block(&self, key: BlockKey) -> io::Result<Vec<u8>> {
        let Some(location) = self.blocks.get(&key) else {
            return Err(io::Error::other("the delta refers to a block that was not offered"));
        };
        let file = File::from(Resolve::NoSymlinks.open_regular(&*location.root, &location.path)?);
        let mut block = vec![0; key.bytes() as usize];
        file.read_exact_at(&mut block, location.offset)?;
        Ok(block)
    }
}

/// A file that is mostly holes is left out: its tar does not contain them, and reading them could take hours.
fn is_worth_listing(entry: &Entry<'_>) -> bool {
    // Generous, because a file system that compresses also allocates less than the size.
    const BYTES_PER_SECTOR_MAX: i64 = 64 * 512;
    let status = entry.status;
    file_type(status) == SFlag::S_IFREG
        && status.st_size >= FILE_BYTES_MIN
        && status.st_size / BYTES_PER_SECTOR_MAX <= status.st_blocks
        && entry.path.as_os_str().len() <= PATH_BYTES_MAX
}

fn append(chunk: &mut Vec<u8>, source: impl Read, bytes: u64) -> io::Result<()> {
    match source.take(bytes).read_to_end(chunk)? as u64 == bytes {
        true => Ok(()),
        false => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}

impl Store {
    /// Lists what the image `previous` may have of the layer `blob` of `image`, whose manifest and config are present. Returns `None` if
    /// a delta is not worth asking for. The lease retains the listed layers.
    ///
    /// # Errors
    /// Fails if those documents are missing, or on an I/O error.
    pub fn delta_base(
        &self,
        lease: &Lease,
        image: Digest,
        blob: Digest,
        previous: Digest,
    ) -> Result<Option<DeltaBase>> {
        let layers = self.layers_of(image)?;
        let layer = LayerPlan {
            previous: Some(previous),
            ..self.layer_of(image, blob)?
        };
        let is_repeated = layers.iter().filter(|layer| layer.blob.digest == blob).count() > 1;
        // A layer that was unpacked from another blob is available only to those who present theirs.
        if is_repeated || self.blobs.has_layer(layer.chain) {
            return Ok(None);
        }
        let mut replaced = self.chain_of(previous);
        replaced.retain(|chain| layers.iter().all(|layer| layer.chain != *chain));
        let similar = self.similar_layers(&layer, replaced);
        let blocks = BTreeMap::new();
        let mut base = DeltaBase { layer, blocks };
        for chain in similar {
            lease.retain(GcNode::Layer(chain))?;
            let directory = self.blobs.layer_path(chain);
            base.add_layer(&directory).map_err(ImageError::io("read", &directory))?;
        }
        Ok(Some(base).filter(|base| !base.blocks.is_empty()))
    }

    /// Unpacks the layer of `base` from the stored blob `delta`. The lease retains the layer until [`Store::commit_runnable`].
    ///
    /// # Errors
    /// Fails if the result is not that layer, or as [`Store::unpack`].
    pub fn apply_delta(&self, lease: &Lease, base: &DeltaBase, delta: Digest) -> Result<()> {
        let mut file = self.blobs.open_blob(delta)?;
        if !is_delta_of(&mut file, base.layer.blob.digest) {
            return Err(invalid(format!("blob {delta}"), "is no delta of this layer"));
        }
        lease.retain(GcNode::Layer(base.layer.chain))?;
        let mut staged = self.stage_layer(base.layer.clone(), None)?;
        staged.is_assembled = true;
        thread::scope(|scope| {
            let (sender, tar) = channel();
            scope.spawn(move || {
                if let Err(error) = base.assemble(file, &sender) {
                    // The receiver is gone if unpacking has failed.
                    drop(sender.send(Err(error)));
                }
            });
            staged.extract(tar)
        })?;
        // Without the blob, a layer that a power cut has damaged could not be unpacked again while the cluster is down.
        self.sync_layer(base.layer.chain)
    }

    /// Returns whether the layer `blob` of an image, whose manifest and config are present, needs no blob because it has been assembled
    /// from a delta. The lease then retains the layer.
    ///
    /// # Errors
    /// Fails if the image's documents are missing or invalid.
    pub fn retain_assembled(&self, lease: &Lease, image: Digest, blob: Digest) -> Result<bool> {
        let chain = self.layer_of(image, blob)?.chain;
        lease.retain(GcNode::Layer(chain))?;
        let is_assembled = self.can_do_without(image, blob);
        // The fetch that assembled it may have been interrupted, or may still be running.
        if is_assembled && self.blobs.unsynced()?.contains(&(chain, self.boot_id.clone())) {
            self.sync_layer(chain)?;
        }
        Ok(is_assembled)
    }

    /// Returns whether an image can be run but not copied, because it was registered without the blob of an assembled layer.
    /// [`Store::commit_image`] ends that once the blobs are stored.
    #[must_use]
    pub fn lacks_blobs(&self, image: Digest) -> bool {
        lookup(&self.state().catalog, image).is_ok_and(|(_, entry)| entry.lacks_blobs)
    }

    /// Returns whether every layer of an image that comes from `blob` has been assembled from a delta.
    pub(crate) fn can_do_without(&self, image: Digest, blob: Digest) -> bool {
        let mut layers = self.layers_of(image).unwrap_or_default();
        layers.retain(|layer| layer.blob.digest == blob);
        !layers.is_empty() && layers.iter().all(|layer| self.is_assembled(layer.chain, blob))
    }

    fn is_assembled(&self, chain: Digest, blob: Digest) -> bool {
        let record = self.require_layer(chain);
        record.is_ok_and(|record| record.is_assembled && record.blob.is_some_and(|source| source.digest == blob))
    }
}
