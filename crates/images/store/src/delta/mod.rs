//! Transfers a layer without the content that the receiving node already has.
//!
//! Suppose that a node runs `shop/web:1`, and that one dependency in a large layer changes in `shop/web:2`:
//!
//! 1. The node lists the blocks of the files in the old layer ([`Store::delta_base`]), and sends the list to a node with the new blob.
//! 2. That node writes the layer's tar with a reference in place of each listed block ([`Store::make_delta`]). This delta is stored as a
//!    blob, and travels like any other. Nodes that ran the same version send the same list, and so get the same delta.
//! 3. The node puts the tar together and unpacks it ([`Store::apply_delta`]). It can then run the image, but lacks the layer's blob,
//!    because compression cannot be reproduced.
//!
//! **Invariant:** a checksum only proposes a block. The tar must match the image's diff ID, so a collision, a damaged file or a lying
//! source makes step 3 fail, and the node fetches the blob.
//!
//! **Invariant:** blocks come only from an image that the same namespace has used on this node, so a delta can neither obtain nor detect
//! the content of another.
//!
//! A delta is [`MAGIC`], the digest of the layer's blob, and a zstd stream of [`Instruction`]s.

mod apply;
mod make;

use std::io::{self, Read, Write};

use gantry_model::Digest;

pub use apply::DeltaBase;
pub(crate) use make::MakeDelta;

#[cfg(doc)]
use crate::Store;

const MAGIC: &str = "gantry-layer-delta-1 ";

/// Files are divided into blocks of this size, which bounds what either node buffers.
const BLOCK_BYTES_MAX: u64 = 1 << 20;

/// The most blocks in a list: 1.6 MB.
const BLOCKS_MAX: usize = 200_000;

/// Identifies a block by its length in the upper half and its CRC-32 in the lower.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct BlockKey(pub u64);

impl BlockKey {
    fn of(block: &[u8]) -> Self {
        let mut checksum = flate2::Crc::new();
        checksum.update(block);
        Self((block.len() as u64) << 32 | u64::from(checksum.sum()))
    }

    const fn bytes(self) -> u64 {
        self.0 >> 32
    }
}

/// How the tar continues. It is encoded as a byte for the variant and a little-endian number.
enum Instruction {
    /// With this many bytes that follow in the delta.
    Literal(u64),
    /// With a block that the receiver has.
    Copy(BlockKey),
    End,
}

impl Instruction {
    fn write(&self, sink: &mut impl Write) -> io::Result<()> {
        let (variant, number) = match *self {
            Self::End => (0, 0),
            Self::Literal(bytes) => (1, bytes),
            Self::Copy(key) => (2, key.0),
        };
        sink.write_all(&[variant])?;
        sink.write_all(&number.to_le_bytes())
    }

    fn read(source: &mut impl Read) -> io::Result<Self> {
        let mut encoded = [0; 9];
        source.read_exact(&mut encoded)?;
        let [variant, number @ ..] = encoded;
        match (variant, u64::from_le_bytes(number)) {
            (0, 0) => Ok(Self::End),
            // An empty literal would let a delta cost time without reaching the limit on the layer's size.
            (1, bytes @ 1..=BLOCK_BYTES_MAX) => Ok(Self::Literal(bytes)),
            (2, key) => Ok(Self::Copy(BlockKey(key))),
            _ => Err(io::Error::other("the delta has an invalid instruction")),
        }
    }
}

fn header(blob: Digest) -> Vec<u8> {
    format!("{MAGIC}{blob}").into_bytes()
}

/// Reads the start of a blob, and returns whether it is a delta of the layer `blob`. A node that may read that layer may read the delta.
pub fn is_delta_of(mut content: impl Read, blob: Digest) -> bool {
    let expected = header(blob);
    let mut found = vec![0; expected.len()];
    content.read_exact(&mut found).is_ok() && found == expected
}
