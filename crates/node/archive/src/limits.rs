//! Limits on tar archives, so that a malicious or corrupt archive fails with a clear error instead of exhausting disk
//! or memory.

/// The longest path in bytes: Linux's `PATH_MAX` without the terminating NUL.
pub const PATH_BYTES_MAX: usize = 4095;

/// Maximum decompressed size of a layer, including tar headers. The largest public images (machine learning) have
/// layers of about 20 GiB. Too low a limit rejects legitimate images; too high a limit lets a decompression bomb fill
/// the disk.
pub const LAYER_BYTES_MAX: u64 = 64 << 30;
/// Maximum compression ratio of a layer larger than [`LAYER_BYTES_RATIO_EXEMPT`]. Gzip cannot exceed 1,032. Legitimate layers
/// stay below 20, or below 100 if they are mostly zeros; zstd bombs reach 30,000.
pub const LAYER_RATIO_MAX: u64 = 200;
/// Decompressed size that is allowed regardless of the ratio. It is less than any node's free space, and enough for the
/// large empty log files (`lastlog`) that some builders leave.
pub const LAYER_BYTES_RATIO_EXEMPT: u64 = 1 << 30;
/// Maximum number of members in a layer, including extension headers. Large monorepo layers hold about half a million
/// files; each member costs an inode.
pub const LAYER_ENTRIES_MAX: u64 = 4_000_000;
/// Maximum decompressed size of an archive passed to `load`, covering all layers of all its images.
pub const ARCHIVE_BYTES_MAX: u64 = 256 << 30;
/// Maximum number of members in an archive passed to `load`. `docker save` of 100 images stays below 20,000.
pub const ARCHIVE_ENTRIES_MAX: u64 = 1_000_000;
/// Maximum size of a tar extension header (long name, long link, or pax records with extended attributes).
pub const TAR_EXTENSION_BYTES_MAX: u64 = 1 << 20;
/// Maximum number of data segments in a sparse file.
pub const SPARSE_SEGMENTS_MAX: usize = 65_536;
/// Size of a tar block (POSIX ustar).
pub const TAR_BLOCK_BYTES: usize = 512;

const _: () = assert!(
    TAR_EXTENSION_BYTES_MAX > PATH_BYTES_MAX as u64,
    "a long path must fit an extension header"
);
const _: () = assert!(
    LAYER_BYTES_RATIO_EXEMPT < LAYER_BYTES_MAX,
    "the ratio must bound layers before the absolute limit does"
);
const _: () = assert!(
    ARCHIVE_BYTES_MAX > LAYER_BYTES_MAX,
    "an archive must be able to hold its largest layer"
);

/// Resource limits for one tar stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Maximum decompressed size.
    pub bytes: u64,
    /// Maximum number of members, including extension headers.
    pub entries: u64,
}

impl Limits {
    /// For one layer: [`LAYER_BYTES_MAX`] and [`LAYER_ENTRIES_MAX`].
    pub const LAYER: Self = Self {
        bytes: LAYER_BYTES_MAX,
        entries: LAYER_ENTRIES_MAX,
    };
    /// Limits for a layer with the given stored size: [`Limits::LAYER`], capped at [`LAYER_RATIO_MAX`] times that size.
    #[must_use]
    pub fn layer(stored: Option<u64>) -> Self {
        let by_ratio = stored.map_or(LAYER_BYTES_MAX, |stored| stored.saturating_mul(LAYER_RATIO_MAX));
        Self {
            bytes: by_ratio.clamp(LAYER_BYTES_RATIO_EXEMPT, LAYER_BYTES_MAX),
            ..Self::LAYER
        }
    }

    /// For files copied by a user, which are limited only by the disk. The size is the maximum file size.
    pub const UNLIMITED: Self = Self {
        bytes: i64::MAX as u64,
        entries: u64::MAX,
    };

    /// For an archive of images: [`ARCHIVE_BYTES_MAX`] and [`ARCHIVE_ENTRIES_MAX`].
    pub const ARCHIVE: Self = Self {
        bytes: ARCHIVE_BYTES_MAX,
        entries: ARCHIVE_ENTRIES_MAX,
    };
}
