//! Image store errors and their user-facing messages.

use std::io;
use std::path::{Path, PathBuf};

use gantry_archive::TarError;
use gantry_helper::CallError;
use gantry_model::{ApiError, ByteSize, Digest, ErrorCode};

/// A failed operation on the image store.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// A file system operation failed.
    #[error("failed to {action} {}: {source}", path.display())]
    Io {
        /// The operation, such as `write`.
        action: &'static str,
        /// The path it was applied to.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// Reading from the caller's source failed.
    #[error("failed to read {what}: {source}")]
    Source {
        /// The object being read, such as `the image archive`.
        what: String,
        /// The underlying error.
        source: io::Error,
    },
    /// Writing to the caller's sink failed.
    #[error("failed to write {what}: {source}")]
    Sink {
        /// The object being written.
        what: String,
        /// The underlying error.
        source: io::Error,
    },
    /// A tar is corrupt or malicious.
    #[error("{what}: {source}")]
    Archive {
        /// The tar, such as `layer sha256:…`.
        what: String,
        /// The underlying error.
        source: TarError,
    },
    /// A member of a layer could not be extracted.
    #[error("failed to unpack {what}: member '{member}': {source}")]
    Member {
        /// The layer.
        what: String,
        /// The path within the layer.
        member: String,
        /// The OS error.
        source: io::Error,
    },
    /// The archive contains no image in a supported format.
    #[error("invalid image archive: {reason}")]
    NotAnImage {
        /// The reason.
        reason: String,
    },
    /// An image's JSON document violates its specification.
    #[error("{document}: {reason}")]
    Document {
        /// The document, such as `manifest sha256:…`.
        document: String,
        /// The reason.
        reason: String,
    },
    /// Content does not match its digest.
    #[error("digest mismatch for {what}: got {found}, expected {expected}")]
    DigestMismatch {
        /// The object that was checked.
        what: String,
        /// The expected digest.
        expected: Digest,
        /// The actual digest.
        found: Digest,
    },
    /// Content does not match its declared size.
    #[error("size mismatch for {what}: got {found} bytes, expected {expected}")]
    SizeMismatch {
        /// The object that was checked.
        what: String,
        /// The declared size.
        expected: u64,
        /// The number of bytes received.
        found: u64,
    },
    /// A resumed transfer does not start where the previous one ended.
    #[error("invalid offset {offset} for blob {digest}: expected {expected}")]
    OffsetMismatch {
        /// The blob.
        digest: Digest,
        /// The number of bytes already received.
        expected: u64,
        /// The offset requested by the caller.
        offset: u64,
    },
    /// An upload chunk does not start where the previous one ended.
    #[error("invalid offset {offset} for upload {upload}: expected {expected}")]
    UploadOffsetMismatch {
        /// The upload.
        upload: String,
        /// The number of bytes already received.
        expected: u64,
        /// The offset requested by the caller.
        offset: u64,
    },
    /// An image or blob is not in this store.
    #[error("no such {what}: {name}")]
    NotFound {
        /// `image` or `blob`.
        what: &'static str,
        /// The name as given by the user.
        name: String,
    },
    /// A digest prefix matches several images.
    #[error("image ID '{prefix}' is ambiguous: it matches {count} images")]
    Ambiguous {
        /// The prefix given by the user.
        prefix: String,
        /// The number of matching images.
        count: usize,
    },
    /// The image is used by a container or replica on this node.
    #[error("image {digest} is in use")]
    InUse {
        /// The image.
        digest: Digest,
    },
    /// Some of the image's blobs are missing.
    #[error("image {digest} is incomplete: {missing} of its blobs are missing")]
    Incomplete {
        /// The image.
        digest: Digest,
        /// The number of missing blobs.
        missing: usize,
    },
    /// Another process has the store open.
    #[error("image store {} is open in another process", path.display())]
    Locked {
        /// The store.
        path: PathBuf,
    },
    /// The store was written in another format.
    #[error("image store {} has format {found}, but this version supports only {supported}", path.display())]
    UnsupportedFormat {
        /// The store's index.
        path: PathBuf,
        /// The format found.
        found: u32,
        /// The format that this version supports.
        supported: u32,
    },
    /// The output of a build step cannot be represented in a layer.
    #[error("cannot add '/{path}' to a layer: {reason}")]
    Upper {
        /// The path within the step's root.
        path: String,
        /// The reason.
        reason: &'static str,
    },
    /// An image exceeds a documented limit.
    #[error("{what} has more than {limit} {unit}")]
    TooLarge {
        /// The object that is too large.
        what: String,
        /// The limit.
        limit: u64,
        /// The unit of the limit.
        unit: &'static str,
    },
    /// A helper has reported one of the other errors.
    #[error("{}: {}", .0.object, .0.reason)]
    Job(ApiError),
    /// A helper has failed or was cancelled, which is no fault of the image.
    #[error("{}: {}", .0.object, .0.reason)]
    Helper(ApiError),
}

impl From<CallError> for ImageError {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Job(error) => Self::Job(error),
            CallError::Helper(error) => Self::Helper(error),
        }
    }
}

/// The result type of this crate.
pub type Result<T> = std::result::Result<T, ImageError>;

impl ImageError {
    /// For `map_err` on file system calls.
    pub(crate) fn io(action: &'static str, path: impl AsRef<Path>) -> impl FnOnce(io::Error) -> Self {
        let path = path.as_ref().to_path_buf();
        move |source| Self::Io { action, path, source }
    }

    /// Returns the error for a missing object of the kind `what`.
    pub fn not_found(what: &'static str, name: impl ToString) -> Self {
        let name = name.to_string();
        Self::NotFound { what, name }
    }

    /// Returns a function that converts the error of reading `what`.
    pub fn reading(what: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Source {
            what: what.into(),
            source,
        }
    }

    /// Returns the error for an object with more than `limit` of `unit`.
    pub fn too_large(what: impl Into<String>, limit: u64, unit: &'static str) -> Self {
        let what = what.into();
        Self::TooLarge { what, limit, unit }
    }

    /// Returns whether the error was caused by a full disk.
    pub(crate) fn is_disk_full(&self) -> bool {
        if let Self::Job(error) = self {
            return error.code == ErrorCode::Exhausted;
        }
        let (Self::Io { source, .. } | Self::Member { source, .. } | Self::Sink { source, .. }) = self else {
            return false;
        };
        matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
    }

    /// Returns the API error code.
    #[must_use]
    pub fn code(&self) -> ErrorCode {
        if self.is_disk_full() {
            return ErrorCode::Exhausted;
        }
        match self {
            Self::Io { source, .. } if source.kind() == io::ErrorKind::NotFound => ErrorCode::NotFound,
            Self::Io { .. } | Self::Sink { .. } | Self::Member { .. } => ErrorCode::Internal,
            Self::Source { source, .. } if source.kind() == io::ErrorKind::NotFound => ErrorCode::NotFound,
            Self::Source { .. }
            | Self::OffsetMismatch { .. }
            | Self::UploadOffsetMismatch { .. }
            | Self::Incomplete { .. } => ErrorCode::Unavailable,
            Self::Archive { .. }
            | Self::NotAnImage { .. }
            | Self::Document { .. }
            | Self::DigestMismatch { .. }
            | Self::SizeMismatch { .. }
            | Self::Ambiguous { .. }
            | Self::Upper { .. }
            | Self::TooLarge { .. } => ErrorCode::Invalid,
            Self::Job(error) | Self::Helper(error) => error.code,
            Self::NotFound { .. } => ErrorCode::NotFound,
            Self::InUse { .. } | Self::Locked { .. } | Self::UnsupportedFormat { .. } => ErrorCode::Conflict,
        }
    }

    /// Returns the object that the error is about.
    fn object(&self) -> String {
        match self {
            Self::Io { path, .. } | Self::Locked { path } | Self::UnsupportedFormat { path, .. } => {
                path.display().to_string()
            }
            Self::Source { what, .. }
            | Self::Sink { what, .. }
            | Self::Archive { what, .. }
            | Self::Member { what, .. }
            | Self::DigestMismatch { what, .. }
            | Self::SizeMismatch { what, .. }
            | Self::TooLarge { what, .. } => what.clone(),
            Self::Job(error) | Self::Helper(error) => error.object.clone(),
            Self::NotAnImage { .. } => "image archive".to_string(),
            Self::Upper { path, .. } => format!("/{path}"),
            Self::Document { document, .. } => document.clone(),
            Self::OffsetMismatch { digest, .. } => format!("blob {digest}"),
            Self::UploadOffsetMismatch { upload, .. } => format!("upload {upload}"),
            Self::NotFound { what, name } => format!("{what} {name}"),
            Self::Ambiguous { prefix, .. } => format!("image {prefix}"),
            Self::InUse { digest } | Self::Incomplete { digest, .. } => format!("image {digest}"),
        }
    }

    /// Returns the reason, without the object.
    fn reason(&self) -> String {
        match self {
            Self::Io { action, source, .. } => format!("failed to {action}: {source}"),
            Self::Source { source, .. } => format!("read failed: {source}"),
            Self::Sink { source, .. } => format!("write failed: {source}"),
            Self::Job(error) | Self::Helper(error) => error.reason.clone(),
            Self::Archive { source, .. } => source.to_string(),
            Self::Member { member, source, .. } => format!("failed to unpack '{member}': {source}"),
            Self::NotAnImage { reason } | Self::Document { reason, .. } => reason.clone(),
            Self::Upper { reason, .. } => format!("cannot be added to a layer: {reason}"),
            Self::DigestMismatch { expected, found, .. } => {
                format!("digest mismatch: got {found}, expected {expected}")
            }
            Self::SizeMismatch { expected, found, .. } => {
                format!("size mismatch: got {found} bytes, expected {expected}")
            }
            Self::OffsetMismatch { expected, offset, .. } | Self::UploadOffsetMismatch { expected, offset, .. } => {
                format!("invalid offset {offset}: expected {expected}")
            }
            Self::NotFound { .. } => "not found in this node's image store".to_string(),
            Self::Ambiguous { count, .. } => format!("ambiguous ID: matches {count} images"),
            Self::InUse { .. } => "in use by a container or replica on this node".to_string(),
            Self::Incomplete { missing, .. } => format!("{missing} of its blobs are missing on this node"),
            Self::Locked { .. } => "another process has this image store open".to_string(),
            Self::UnsupportedFormat { found, supported, .. } => {
                format!("written in format {found}, but this version of gantry supports only {supported}")
            }
            Self::TooLarge {
                limit, unit: "bytes", ..
            } => format!("larger than {}", ByteSize(*limit)),
            Self::TooLarge { limit, unit, .. } => format!("has more than {limit} {unit}"),
        }
    }

    /// Returns a hint for resolving the error.
    fn hint(&self) -> &str {
        if self.is_disk_full() {
            return "free some space on the node's disk, for example with gantry image prune";
        }
        match self {
            Self::Job(error) | Self::Helper(error) => &error.hint,
            Self::Archive { source, .. } => source.hint(),
            Self::NotAnImage { .. } => {
                "use an archive from docker save, podman save or skopeo; to import a root filesystem, use gantry image import"
            }
            Self::Source { .. }
            | Self::DigestMismatch { .. }
            | Self::SizeMismatch { .. }
            | Self::OffsetMismatch { .. }
            | Self::UploadOffsetMismatch { .. } => "retry the transfer",
            Self::NotFound { what: "image", .. } => {
                "list images with `gantry image ls`; add one with `gantry image pull`, `load` or `import`"
            }
            Self::Ambiguous { .. } => "use a longer prefix",
            Self::InUse { .. } => {
                "remove the containers that use it first; `gantry container ls -a` and `gantry ps` show their images"
            }
            Self::Incomplete { .. } => "load it again on this node, or restore a node that has it",
            Self::Locked { .. } => "stop the other gantry agent, or give this one its own data directory",
            Self::UnsupportedFormat { .. } => "run the version of gantry that wrote it",
            Self::Document { .. } => "build or save the image again",
            Self::TooLarge { .. } => "split the image into smaller layers",
            Self::Io { .. } | Self::Sink { .. } | Self::Member { .. } | Self::NotFound { .. } | Self::Upper { .. } => {
                ""
            }
        }
    }

    /// Converts the error to a user-facing API error.
    #[must_use]
    pub fn to_api_error(&self) -> ApiError {
        ApiError::new(self.code(), self.object(), self.reason()).hint(self.hint())
    }
}

impl From<ImageError> for ApiError {
    fn from(error: ImageError) -> Self {
        error.to_api_error()
    }
}
