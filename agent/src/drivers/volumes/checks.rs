//! Checks of the volume paths that images and containers influence.

use std::path::{Component, Path, PathBuf};

use gantry_lifecycle::Failure;
use gantry_sys::Errno;
use gantry_sys::path::open_subpath;

/// The runtime's own mounts, which its masked and read-only paths rely on.
const RESERVED: [&str; 3] = ["/dev", "/proc", "/sys"];

/// Why a path cannot be mounted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PathError {
    #[error(
        "invalid VOLUME {target} in the image: {reserved} is reserved for the runtime; rebuild the image without it"
    )]
    Reserved { target: String, reserved: &'static str },
    #[error(
        "this node has no Docker socket at {socket}: start the agent with --docker-socket, or the daemon that serves this path"
    )]
    NoDockerSocket { socket: PathBuf },
    #[error("subpath '{subpath}' escapes its volume")]
    SubpathEscapes { subpath: String },
    #[error("subpath '{subpath}' does not exist in its volume: create it with another container first")]
    SubpathMissing { subpath: String },
    #[error("failed to open subpath '{subpath}': {}", errno.desc())]
    OpenSubpath { subpath: String, errno: Errno },
}

impl From<PathError> for Failure {
    fn from(error: PathError) -> Self {
        Self {
            reason: error.to_string(),
            retryable: false,
        }
    }
}

/// Rejects an image's `VOLUME` at or below a reserved directory. The shim rejects targets that get there through a symlink or `..`.
pub(super) fn image_volume(target: &str) -> Result<(), PathError> {
    match RESERVED.iter().find(|reserved| Path::new(target).starts_with(reserved)) {
        Some(reserved) => Err(PathError::Reserved {
            target: target.to_string(),
            reserved,
        }),
        None => Ok(()),
    }
}

/// Rejects a bind source at or below a Docker socket that does not exist. A directory there would keep Docker from starting.
pub(super) fn docker_socket(source: &Path) -> Result<(), PathError> {
    let socket = source.ancestors().find(|path| path.ends_with("docker.sock"));
    match socket.filter(|socket| !socket.exists() || socket.is_dir()) {
        Some(socket) => Err(PathError::NoDockerSocket {
            socket: socket.to_path_buf(),
        }),
        None => Ok(()),
    }
}

/// Checks that a subpath exists in its volume, in order to fail early. The shim resolves it again for the mount.
pub(crate) fn subpath(volume: &Path, subpath: &str) -> Result<PathBuf, PathError> {
    let path = PathBuf::from(subpath);
    let is_plain = path
        .components()
        .all(|part| matches!(part, Component::Normal(_) | Component::CurDir));
    let opened = if is_plain {
        open_subpath(volume, &path)
    } else {
        Err(Errno::EXDEV)
    };
    match opened {
        Ok(_) => Ok(path),
        Err(Errno::EXDEV) => Err(PathError::SubpathEscapes {
            subpath: subpath.to_string(),
        }),
        Err(Errno::ENOENT | Errno::ENOTDIR) => Err(PathError::SubpathMissing {
            subpath: subpath.to_string(),
        }),
        Err(errno) => Err(PathError::OpenSubpath {
            subpath: subpath.to_string(),
            errno,
        }),
    }
}
