//! Reads untrusted tar streams and writes reproducible ones.
//!
//! The `tar` crate provides the header layout. Iteration over members is implemented here, because it must bound memory
//! use per member, accept arbitrary bytes in extended attributes, and detect truncated archives.
//!
//! **Invariant:** this module never touches the file system.

mod header;
mod pax;
mod reader;
mod reason;
mod sparse;
mod writer;

pub use reader::{Kind, Member, TarReader};
pub use reason::{FormatError, PathError};
pub use sparse::Segment;
pub use writer::{Entry, TarWriter};

/// An error while reading a tar stream.
#[derive(Debug, thiserror::Error)]
pub enum TarError {
    /// Reading from the source failed, or the compressed stream is corrupt.
    #[error("read failed: {0}")]
    Read(std::io::Error),
    /// The stream is truncated.
    #[error("truncated after {bytes} bytes (decompressed)")]
    Truncated {
        /// The number of decompressed bytes read.
        bytes: u64,
    },
    /// The stream is not a tar archive, or is corrupt.
    #[error("invalid tar at byte {position} (decompressed): {reason}")]
    Malformed {
        /// The offset in the decompressed stream.
        position: u64,
        /// The reason.
        reason: FormatError,
    },
    /// A member uses an unsupported feature.
    #[error("member '{member}': {reason}")]
    Unsupported {
        /// The member's path.
        member: String,
        /// The unsupported feature.
        reason: &'static str,
    },
    /// A member's path or link escapes the root.
    #[error("member '{member}' is unsafe: {reason}")]
    Unsafe {
        /// The member's path.
        member: String,
        /// The reason.
        reason: PathError,
    },
    /// The archive exceeds a limit.
    #[error("more than {limit} {unit}")]
    TooLarge {
        /// The limit.
        limit: u64,
        /// The unit of the limit.
        unit: &'static str,
    },
}

impl TarError {
    /// Returns a hint for the user when an image archive or layer fails with this error.
    #[must_use]
    pub fn hint(&self) -> &'static str {
        match self {
            Self::Read(_) | Self::Truncated { .. } | Self::Malformed { .. } => {
                "recreate the archive or transfer it again"
            }
            Self::Unsupported { .. } => "create the archive with GNU tar, bsdtar or docker",
            Self::Unsafe { .. } => "do not use this image: it tries to write outside its own root",
            Self::TooLarge { .. } => "split it into smaller layers",
        }
    }
}

/// Returns whether `block` is the header of a member, as the first 512 bytes of an archive are.
#[must_use]
pub fn is_tar_header(block: &[u8]) -> bool {
    <&[u8; 512]>::try_from(block).is_ok_and(|block| block[0] != 0 && header::checksum_matches(block, &block[148..156]))
}
