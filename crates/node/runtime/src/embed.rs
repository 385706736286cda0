//! Embeds the shim executable and installs it on the node.

use std::fs::{self, Permissions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use gantry_env::{WriteOptions, write_atomic};
use gantry_sys::mount::{MountChange, attribute, change, clone_tree};
use gantry_sys::path::proc_path;
use nix::fcntl::AT_FDCWD;

use crate::LaunchError;

const SHIM: &[u8] = include_bytes!(env!("GANTRY_SHIM_PROGRAM"));

/// Identifies the shim build. Computed at build time, because hashing the executable would take longer than a
/// `gantry-oci` command.
const BUILD: &str = env!("GANTRY_SHIM_BUILD");

/// Writes the shim into `dir` as `shim-<build>` unless it already exists. Each build has its own name, so an upgrade
/// never touches running shims.
///
/// # Errors
/// Fails if the directory or file cannot be written.
pub fn install_shim(dir: &Path) -> Result<PathBuf, LaunchError> {
    let program = dir.join(format!("shim-{BUILD}"));
    let is_installed = fs::metadata(&program).is_ok_and(|found| found.len() == SHIM.len() as u64);
    if !is_installed {
        write_program(dir, &program).map_err(LaunchError::io("install shim", &program))?;
    }
    Ok(program)
}

/// Like [`install_shim`], but also compares an existing file with the shim, and replaces it if it is damaged.
///
/// # Errors
/// Fails if the file cannot be read or written.
pub fn install_verified_shim(dir: &Path) -> Result<PathBuf, LaunchError> {
    let program = install_shim(dir)?;
    if fs::read(&program).map_err(LaunchError::io("read", &program))? != SHIM {
        tracing::warn!(path = %program.display(), "replacing the damaged shim");
        write_program(dir, &program).map_err(LaunchError::io("install shim", &program))?;
    }
    Ok(program)
}

/// Returns a detached read-only mount of the program's directory, and the program's path on it, valid while the mount is open.
///
/// Container processes begin as copies of the shim and can reach its file through `/proc/PID/exe` (compare CVE-2019-5736). On this
/// mount the file cannot be changed, and once the descriptor is closed the mount is in no namespace and cannot be made writable.
/// Unlike a memfd, it shares one page cache among all shims and works with `vm.memfd_noexec`.
pub(crate) fn mount_read_only(program: &Path) -> io::Result<(OwnedFd, PathBuf)> {
    let (directory, name) = program
        .parent()
        .zip(program.file_name())
        .ok_or(io::ErrorKind::InvalidInput)?;
    let mount = clone_tree(AT_FDCWD, directory, false)?;
    let read_only = MountChange {
        set: attribute::READ_ONLY,
        ..MountChange::default()
    };
    change(&mount, read_only)?;
    let path = proc_path(&mount).join(name);
    Ok((mount, path))
}

fn write_program(dir: &Path, program: &Path) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    // Other processes and threads may be installing it concurrently.
    write_atomic(program, SHIM, WriteOptions::EXECUTABLE.concurrent())?;
    fs::set_permissions(program, Permissions::from_mode(0o755))
}
