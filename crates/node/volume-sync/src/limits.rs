//! Sizes and limits. Those of messages are part of the protocol: changing one needs a new [`PROTOCOL_VERSION`].

/// Both sides must have the same version.
pub const PROTOCOL_VERSION: u32 = 1;

/// The unit of comparison. Equal to a page of PostgreSQL, so that a changed row costs one block.
pub const BLOCK_BYTES: u64 = 8 << 10;

/// The size of a block's digest.
pub const DIGEST_BYTES: usize = 16;

/// The largest read from a file, and the largest payload of a message.
pub const CHUNK_BYTES: u64 = 256 << 10;

/// File data that is compared in one round trip.
pub const WINDOW_BYTES: u64 = 32 << 20;

/// Ranges that are compared in one round trip.
pub const WINDOW_RANGES_MAX: usize = 1024;

/// A changed file up to this size is sent whole, which takes about as long as a round trip to compare it.
pub const SMALL_FILE_BYTES: u64 = 64 << 10;

/// Files that are offered in one round trip. Both sides hold their paths.
pub const BATCH_FILES_MAX: usize = 1024;

/// The largest encoded message, without its payload.
pub const MESSAGE_BYTES_MAX: usize = 1 << 20;

/// Names and values of the extended attributes of one file. The kernel allows 64 KiB per value (`xattr(7)`).
pub const XATTR_BYTES_MAX: usize = 256 << 10;

/// Memory for the names of the directories on the current path. A directory that does not fit is read repeatedly.
pub const LISTINGS_BYTES: usize = 32 << 20;

/// Memory that a directory gets even if its ancestors have used up [`LISTINGS_BYTES`].
pub const LISTING_BYTES_MIN: usize = 8 << 10;

/// Files with more than one name. Fits a hash table of 2²⁰ buckets, which has 25 MiB.
pub const LINKED_FILES_MAX: usize = 900_000;

/// Characters of an error message that are exchanged with the peer.
pub const ERROR_CHARS_MAX: usize = 800;

const _: () = {
    assert!(CHUNK_BYTES.is_multiple_of(BLOCK_BYTES) && WINDOW_BYTES.is_multiple_of(CHUNK_BYTES));
    // The digests of a window fit one payload, even if every range ends with a partial block.
    assert!((WINDOW_BYTES / BLOCK_BYTES + WINDOW_RANGES_MAX as u64) * DIGEST_BYTES as u64 <= CHUNK_BYTES);
    // A byte of an attribute takes up to two on the wire.
    assert!(3 * XATTR_BYTES_MAX < MESSAGE_BYTES_MAX);
};
