//! Fills an empty volume, such that the next attempt repeats or completes one whose process has failed or was killed.
//!
//! **Invariant:** only the two staging directories are ever deleted, because a container may have written to the volume in between.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;

use nix::fcntl::{AtFlags, renameat};
use nix::sys::stat::{FileStat, Mode, fchmod, fstatat, futimens, mkdirat};
use nix::sys::time::TimeSpec;
use nix::unistd::{Gid, Uid, fchown};

use crate::Errno;
use crate::tree::{Listing, open_directory, remove_at};

/// Holds a copy that may be incomplete.
const PARTIAL: &str = ".gantry-copying";
/// Holds the entries of a complete copy that have not been moved into the volume yet.
const COMPLETE: &str = ".gantry-copied";

/// If `volume` is empty, lets `copy` fill a directory, moves its entries into `volume`, and gives that the owner, mode and times of
/// `status`. The caller must hold the volume's lock.
///
/// # Errors
/// The error from `copy`, or any error from the kernel.
pub fn populate(
    volume: BorrowedFd<'_>,
    status: &FileStat,
    copy: impl FnOnce(&File) -> io::Result<()>,
) -> io::Result<()> {
    if open_directory(volume, PARTIAL).is_ok() {
        remove_at(volume, Path::new(PARTIAL))?;
    }
    if is_empty(volume)? {
        mkdirat(volume, PARTIAL, Mode::S_IRWXU)?;
        let staging = File::from(open_directory(volume, PARTIAL)?);
        copy(&staging)?;
        // Otherwise a power cut would leave empty files in a volume that is never populated again.
        if !is_empty(staging.as_fd())? {
            nix::unistd::syncfs(&staging)?;
        }
        renameat(volume, PARTIAL, volume, COMPLETE)?;
    }
    let complete = match open_directory(volume, COMPLETE) {
        Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP) => return Ok(()),
        opened => opened?,
    };
    let mut listing = Listing::read(complete.as_fd())?;
    while let Some(name) = listing.next_name(complete.as_fd())? {
        // NFS has no `RENAME_NOREPLACE`.
        match fstatat(volume, name.as_os_str(), AtFlags::AT_SYMLINK_NOFOLLOW) {
            Ok(_) => {}
            Err(Errno::ENOENT) => renameat(&complete, name.as_os_str(), volume, name.as_os_str())?,
            Err(errno) => return Err(errno.into()),
        }
    }
    let user = Uid::from_raw(status.st_uid);
    let group = Gid::from_raw(status.st_gid);
    fchown(volume, Some(user), Some(group))?;
    fchmod(volume, Mode::from_bits_truncate(status.st_mode & 0o7777))?;
    remove_at(volume, Path::new(COMPLETE))?;
    let accessed = TimeSpec::new(status.st_atime, status.st_atime_nsec);
    let modified = TimeSpec::new(status.st_mtime, status.st_mtime_nsec);
    Ok(futimens(volume, &accessed, &modified)?)
}

fn is_empty(directory: BorrowedFd<'_>) -> io::Result<bool> {
    Ok(Listing::read(directory)?.next_name(directory)?.is_none())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use nix::sys::stat::fstat;

    use super::*;
    use crate::tree::names;

    /// Copies `files` and then returns `result`. Returns the names in the volume.
    fn attempt(path: &Path, files: &[&str], result: io::Result<()>) -> Vec<std::ffi::OsString> {
        let volume = File::open(path).unwrap();
        let is_ok = result.is_ok();
        let outcome = populate(volume.as_fd(), &fstat(&volume).unwrap(), |_| {
            for file in files {
                fs::write(path.join(PARTIAL).join(file), "image")?;
            }
            result
        });
        assert_eq!(outcome.is_ok(), is_ok);
        names(&volume).unwrap()
    }

    #[test]
    fn interrupted_copy_is_repeated_and_a_complete_one_is_not() {
        let volume = tempfile::tempdir().unwrap();
        attempt(volume.path(), &["a"], Err(Errno::ENOSPC.into()));
        assert_eq!(attempt(volume.path(), &["a", "b"], Ok(())), ["a", "b"]);
        assert_eq!(attempt(volume.path(), &["c"], Ok(())), ["a", "b"]);
    }

    #[test]
    fn interrupted_move_is_completed_and_replaces_nothing() {
        let volume = tempfile::tempdir().unwrap();
        let complete = volume.path().join(COMPLETE);
        fs::create_dir(&complete).unwrap();
        fs::write(complete.join("a"), "image").unwrap();
        fs::write(complete.join("b"), "image").unwrap();
        fs::write(volume.path().join("a"), "data").unwrap();
        assert_eq!(attempt(volume.path(), &[], Ok(())), ["a", "b"]);
        assert_eq!(fs::read_to_string(volume.path().join("a")).unwrap(), "data");
    }
}
