//! Copies files into and out of a container as tar streams. Every lookup stays inside the container's root, whatever
//! symlinks it contains and even if it changes concurrently.
//!
//! A running container is accessed through its init process, with its mounts except `/proc` and `/sys`. The root of a stopped container is
//! assembled in a mount namespace that is private to the copying thread and destroyed with it.
//!
//! The agent only opens the root. A [helper](gantry_helper) reads and writes the files.
//!
//! Owners in the streams are container IDs. Out of scope: extended attributes, except for file capabilities, which are
//! copied out.

mod changes;
mod memory;
mod pack;
mod unpack;
mod view;

use std::io::{Read, Write};
use std::path::{Path, PathBuf};

use gantry_archive::TarError;
use gantry_helper::{Call, CallError, Grant, Handler, Helper, Helpers, Kind, Setup, with_input, with_output};
use gantry_model::{ApiError, ErrorCode};
use serde::{Deserialize, Serialize};

use self::changes::ListChanges;
pub use self::changes::{ChangeKind, FileChange};
use self::memory::MemoryWrites;
use self::pack::Pack;
use self::unpack::Unpack;
use self::view::RootView;
use crate::handle::require_record;
use crate::prepare::{ROOT_FILE, RootRecord};
use crate::{Handle, HandleError};

/// The jobs of a helper of [`Kind::Copy`].
pub const COPY_JOBS: &[Handler] = &[Handler::of::<Pack>(), Handler::of::<Unpack>()];

/// The jobs for a helper of [`Kind::Images`], which alone can see the opaque directories of a layer.
pub const LAYER_JOBS: &[Handler] = &[Handler::of::<ListChanges>()];

/// An error from copying files.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    /// The container could not be accessed.
    #[error(transparent)]
    Handle(#[from] HandleError),
    /// The path does not exist.
    #[error("path {path} not found in the container")]
    NotFound {
        /// The path in the container.
        path: PathBuf,
    },
    /// The path is not a directory.
    #[error("{path} is not a directory in the container")]
    NotADirectory {
        /// The path in the container.
        path: PathBuf,
    },
    /// The stream is not a valid tar archive, or a member escapes the destination.
    #[error("invalid archive: {0}")]
    Archive(#[from] TarError),
    /// A container replaced a volume subpath with a symlink that escapes the volume.
    #[error("the subpath mounted at {target} escapes its volume; remove the symlink from the volume")]
    Subpath {
        /// The mount target in the container.
        target: PathBuf,
    },
    /// The user that is to own the files does not exist.
    #[error("{0}")]
    Owner(gantry_shim::users::UnknownName),
    /// The helper has reported one of the other errors, or has failed.
    #[error("{}", .0.reason)]
    Helper(#[from] ApiError),
    /// A system call failed.
    #[error("failed to {action} {path} in the container: {source}")]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// The path in the container or in the stream.
        path: PathBuf,
        /// The underlying system or stream error.
        source: std::io::Error,
    },
}

impl From<CallError> for CopyError {
    fn from(error: CallError) -> Self {
        Self::Helper(error.into())
    }
}

impl CopyError {
    /// Returns the category of the error.
    #[must_use]
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::NotFound { .. } => ErrorCode::NotFound,
            Self::NotADirectory { .. } | Self::Archive(_) | Self::Subpath { .. } | Self::Owner(_) => ErrorCode::Invalid,
            Self::Io { source, .. } if source.kind() == std::io::ErrorKind::ReadOnlyFilesystem => ErrorCode::Invalid,
            Self::Handle(_) | Self::Io { .. } => ErrorCode::Internal,
            Self::Helper(error) => error.code,
        }
    }

    /// Converts it to an error about `container`, which is how users name that.
    #[must_use]
    pub fn into_api_error(self, container: &str) -> ApiError {
        match self {
            Self::Helper(error) if error.object.is_empty() => ApiError {
                object: container.to_string(),
                ..error
            },
            Self::Helper(error) => error,
            error => ApiError::new(error.code(), container, error.to_string()),
        }
    }

    fn io(action: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.to_path_buf();
        move |source| Self::Io { action, path, source }
    }

    fn from_errno(action: &'static str, path: &Path, errno: gantry_sys::Errno) -> Self {
        match errno {
            gantry_sys::Errno::ENOENT => Self::NotFound {
                path: path.to_path_buf(),
            },
            gantry_sys::Errno::ENOTDIR => Self::NotADirectory {
                path: path.to_path_buf(),
            },
            errno => Self::Io {
                action,
                path: path.to_path_buf(),
                source: errno.into(),
            },
        }
    }
}

/// Metadata of a path in a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathStat {
    /// The last path component.
    pub name: String,
    /// Size in bytes.
    pub size: u64,
    /// Type and mode bits, as in `stat(2)`.
    pub mode: u32,
    /// Modification time in nanoseconds since the Unix epoch.
    pub modified_ns: i64,
    /// The target, if the path is a symlink.
    pub link: Option<PathBuf>,
    /// For a symlink, the absolute path without symlinks that it leads to. That may not exist.
    pub resolved: Option<PathBuf>,
}

/// Options for extracting a stream.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyInOptions {
    /// Overrides the UID and GID from the stream. Both are container IDs.
    pub owner: Option<(u32, u32)>,
    /// Overrides both with those of the container's user, if its spec or image names one.
    pub owned_by_user: bool,
    /// Allows replacing a directory with a file and vice versa.
    pub allow_type_change: bool,
    /// Whether the stream may be compressed with gzip, bzip2, xz or zstd.
    pub detects_compression: bool,
}

impl Handle {
    /// Returns the metadata of an absolute path in the container, without following a trailing symlink.
    ///
    /// # Errors
    /// [`CopyError::NotFound`] if the path does not exist.
    pub fn stat_path(&self, path: &Path) -> Result<PathStat, CopyError> {
        self.in_root(|view| pack::stat_path(&view, path))
    }

    /// Writes a path and everything below it as a tar stream. Entry names start with the last path component, or with
    /// `.` if the path ends in `/.`, or with `/` for the root. A trailing symlink is not followed. Blocks until everything is written.
    ///
    /// # Errors
    /// Fails if the path does not exist, or on a read or write error.
    pub fn copy_out(&self, helpers: &Helpers, path: &Path, stream: impl Write + Send) -> Result<(), CopyError> {
        self.in_root(|view| pack_in_helper(helpers, view, Some(path), stream))
    }

    /// Writes the container's root file system as a tar stream, excluding volumes and other mounts. Blocks until
    /// everything is written.
    ///
    /// # Errors
    /// Fails on a read or write error.
    pub fn export(&self, helpers: &Helpers, stream: impl Write + Send) -> Result<(), CopyError> {
        self.in_bare_root(|view| pack_in_helper(helpers, view, None, stream))
    }

    /// Extracts a tar stream into an existing directory of the container. Blocks until the end of the stream.
    ///
    /// # Errors
    /// Fails if the destination is not a directory, an entry escapes it or does not fit into the container's memory, or on a read or
    /// write error. Entries that were already extracted remain.
    pub fn copy_in(
        &self,
        helpers: &Helpers,
        dir: &Path,
        stream: impl Read + Send,
        options: CopyInOptions,
    ) -> Result<(), CopyError> {
        let user = match options.owned_by_user {
            true => require_record::<RootRecord>(&self.bundle, ROOT_FILE)?.user,
            false => (String::new(), None),
        };
        let mut memory = MemoryWrites::of(self, helpers)?;
        self.in_root(|view| {
            let job = Unpack {
                dir: dir.into(),
                user,
                options,
                ranges: view.ranges.clone(),
            };
            let mut helper = start_helper(helpers, &view)?;
            let copied = with_input(stream, |input| {
                let call = Call::with([Grant::descriptor(view.root), input]);
                helper.call(&job, call.answering(|write, process| memory.admit(&write, process)))
            });
            Ok(copied.map_err(TarError::Read)??)
        })
    }
}

/// Packs `path`, or for `None` the contents of the root.
fn pack_in_helper(helpers: &Helpers, view: RootView, path: Option<&Path>, stream: impl Write) -> Result<(), CopyError> {
    let job = Pack {
        path: path.map(Into::into),
        ranges: view.ranges.clone(),
    };
    let mut helper = start_helper(helpers, &view)?;
    let copied = with_output(stream, |output| {
        helper.call(&job, Call::with([Grant::descriptor(view.root), output]))
    });
    Ok(copied.map_err(CopyError::io("read", path.unwrap_or(Path::new("/"))))??)
}

fn start_helper(helpers: &Helpers, view: &RootView) -> Result<Helper, CopyError> {
    // The host's root user is unmapped in an ID-mapped root, so the helper creates files as the container's root user.
    let (file_uid, file_gid) = view.to_host_ids(0, 0).unwrap_or_default();
    let setup = Setup {
        file_uid,
        file_gid,
        paths: Vec::new(),
    };
    Ok(helpers.start(Kind::Copy, &setup)?)
}
