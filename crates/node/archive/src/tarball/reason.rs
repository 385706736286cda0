//! The reasons for which an archive or a member is rejected.

/// Why a stream is not a valid tar archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    /// The stream ends within its first block.
    #[error("input is shorter than one header")]
    ShortInput,
    /// A header is corrupt.
    #[error("header checksum mismatch")]
    Checksum,
    /// The named field cannot be parsed.
    #[error("{0} is not a number")]
    NotANumber(&'static str),
    /// A device has neither a ustar nor a GNU header.
    #[error("device node in a format without device numbers")]
    NoDeviceNumbers,
    /// Linux cannot represent a device number.
    #[error("device number out of range")]
    DeviceRange,
    /// Linux cannot represent a user or group ID.
    #[error("owner out of range")]
    OwnerRange,
    /// A pax header or GNU long name exceeds its limit.
    #[error("extension header too long")]
    LongExtension,
    /// A path exceeds its limit.
    #[error("path too long")]
    LongPath,
    /// A system call would cut a path short.
    #[error("path contains a NUL byte")]
    NulInPath,
    /// A record is not `LENGTH KEY=VALUE`.
    #[error("malformed pax record")]
    PaxRecord,
    /// No record has the size of a sparse file.
    #[error("sparse file without a real size")]
    NoRealSize,
    /// The header has no room for a sparse map.
    #[error("sparse file without a GNU header")]
    NoGnuHeader,
    /// A map of format 0.1 cannot be parsed.
    #[error("GNU.sparse.map is not a list of numbers")]
    SparseMap,
    /// A map of format 1.0 does not end.
    #[error("sparse map is longer than its member")]
    LongSparseMap,
    /// The size is no valid file offset.
    #[error("sparse file too large")]
    LargeSparseFile,
    /// A map ends with an offset.
    #[error("sparse segment without a length")]
    NoSegmentLength,
    /// A map exceeds its limit.
    #[error("sparse file with too many segments")]
    TooManySegments,
    /// A segment starts before the previous one ends.
    #[error("sparse segments overlap or are out of order")]
    SegmentOrder,
    /// The end of a segment exceeds 64 bits.
    #[error("sparse segment end overflows")]
    SegmentOverflow,
    /// A segment exceeds the real size.
    #[error("sparse segment past the end of its file")]
    SegmentPastEnd,
    /// The map disagrees with the stored size.
    #[error("sparse segments do not add up to the member's data")]
    SegmentTotal,
}

/// Why a member's path or link is unsafe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PathError {
    /// It has too many `..` components.
    #[error("path escapes the root")]
    EscapesRoot,
    /// A manifest could not name it unambiguously.
    #[error("path is not UTF-8")]
    NotUtf8,
    /// It would replace the destination.
    #[error("the root must be a directory")]
    ReplacesRoot,
    /// Its target is the destination.
    #[error("hard link to the root")]
    LinkToRoot,
    /// Its target is a directory.
    #[error("hard link to a directory")]
    LinkToDirectory,
    /// Its target does not exist.
    #[error("hard link to a file that is not in the archive")]
    LinkToMissingFile,
    /// It hides no entry of its directory.
    #[error("whiteout without a file name")]
    UnnamedWhiteout,
}
