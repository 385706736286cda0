//! Checks of the volume paths that images and containers influence. Errors are the reason shown to the user.

use std::path::{Component, Path, PathBuf};

use gantry_sys::Errno;
use gantry_sys::path::open_subpath;

/// The runtime's own mounts, which its masked and read-only paths rely on.
const RESERVED: [&str; 3] = ["/dev", "/proc", "/sys"];

/// Rejects an image's `VOLUME` at or below a reserved directory. The shim rejects targets that get there through a symlink or `..`.
pub(super) fn image_volume(target: &str) -> Result<(), String> {
    match RESERVED.iter().find(|reserved| Path::new(target).starts_with(reserved)) {
        Some(reserved) => Err(format!(
            "invalid VOLUME {target} in the image: {reserved} is reserved for the runtime; rebuild the image without it"
        )),
        None => Ok(()),
    }
}

/// Rejects a bind source at or below a Docker socket that does not exist. A directory there would keep Docker from starting.
pub(super) fn docker_socket(source: &Path) -> Result<(), String> {
    let socket = source.ancestors().find(|path| path.ends_with("docker.sock"));
    match socket.filter(|socket| !socket.exists() || socket.is_dir()) {
        Some(socket) => Err(format!(
            "this node has no Docker socket at {}: start the agent with --docker-socket, or the daemon that serves this path",
            socket.display()
        )),
        None => Ok(()),
    }
}

/// Checks that a subpath exists in its volume, in order to fail early. The shim resolves it again for the mount.
pub(crate) fn subpath(volume: &Path, subpath: &str) -> Result<PathBuf, String> {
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
        Err(Errno::EXDEV) => Err(format!("subpath '{subpath}' escapes its volume")),
        Err(Errno::ENOENT | Errno::ENOTDIR) => Err(format!(
            "subpath '{subpath}' does not exist in its volume: create it with another container first"
        )),
        Err(errno) => Err(format!("failed to open subpath '{subpath}': {}", errno.desc())),
    }
}
