//! Makes a container pay for the files that are copied to its memory-backed mounts, such as `/dev/shm`.
//!
//! A tmpfs charges the cgroup of the process that writes. Before the helper changes one, it therefore asks the agent, which
//! moves it into the container's cgroup. All other files are written outside, where their page cache cannot crowd out a small container.

use std::ffi::OsStr;
use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use gantry_archive::Member;
use gantry_helper::{Helpers, Process};
use gantry_model::{ApiError, ByteSize};
use nix::sys::stat::fstat;
use rustix::fs::{AtFlags, FsWord, fstatfs, fstatvfs, statat};
use serde::{Deserialize, Serialize};

use super::CopyError;
use crate::Handle;

/// The magic numbers of tmpfs and ramfs (`statfs(2)`).
const MEMORY_FILE_SYSTEMS: [FsWord; 2] = [0x0102_1994, 0x8584_58f6];

/// What must remain below the limit for the helper's own buffers and for the kernel's records of the file.
const MARGIN: ByteSize = ByteSize::mib(1);

/// A file that the helper is about to create in memory.
#[derive(Serialize, Deserialize)]
pub(super) struct MemoryWrite {
    /// Its path in the container, for messages.
    path: String,
    bytes: u64,
    /// The device number of the file system.
    device: u64,
    /// The bytes that the file system has room for; `None` if its size is not limited.
    room: Option<u64>,
}

impl MemoryWrite {
    /// Describes a member of an archive that is extracted to `destination`, unless the `directory` that it changes is on a disk.
    pub(super) fn of(member: &Member, directory: BorrowedFd<'_>, destination: &Path) -> io::Result<Option<Self>> {
        if !MEMORY_FILE_SYSTEMS.contains(&fstatfs(directory)?.f_type) {
            return Ok(None);
        }
        let attribute_bytes: usize = member.xattrs.iter().map(|(_, value)| value.len()).sum();
        Ok(Some(Self {
            path: format!("{}", destination.join(member.name()).display()),
            bytes: member.size.saturating_add(attribute_bytes as u64),
            device: fstat(directory)?.st_dev,
            room: room_for(member, directory)?,
        }))
    }
}

/// Returns the free bytes of a file system, including those of the file that `member` replaces in `directory`.
fn room_for(member: &Member, directory: BorrowedFd<'_>) -> io::Result<Option<u64>> {
    let file_system = fstatvfs(directory)?;
    let name = Path::new(OsStr::from_bytes(&member.path)).file_name();
    let replaced = name.and_then(|name| statat(directory, name, AtFlags::SYMLINK_NOFOLLOW).ok());
    let replaced_bytes = replaced.map_or(0, |status| status.st_size.unsigned_abs());
    let free_bytes = file_system.f_bavail.saturating_mul(file_system.f_frsize);
    Ok((file_system.f_blocks > 0).then_some(free_bytes.saturating_add(replaced_bytes)))
}

/// Decides on the memory writes of one copy.
pub(super) struct MemoryWrites<'a> {
    container: &'a Handle,
    is_of_namespace: bool,
    /// The device of the agent's data directory. Its volumes count as files on a disk, even if it is a tmpfs.
    data_device: u64,
    has_moved_helper: bool,
}

impl<'a> MemoryWrites<'a> {
    pub(super) fn of(container: &'a Handle, helpers: &Helpers) -> Result<Self, CopyError> {
        let bundle = container.bundle.metadata();
        Ok(Self {
            container,
            is_of_namespace: helpers.namespace().is_some(),
            data_device: bundle.map_err(CopyError::io("stat", Path::new("/")))?.dev(),
            has_moved_helper: false,
        })
    }

    /// Moves the helper into the container's cgroup, or refuses the file. The errors have no object.
    pub(super) fn admit(&mut self, write: &MemoryWrite, helper: &mut Process) -> Result<(), ApiError> {
        if write.device == self.data_device {
            return Ok(());
        }
        let path = &write.path;
        // The kernel would refuse only after the file of that name is gone, and leave the file system full.
        if let Some(room) = write.room.filter(|room| write.bytes > *room) {
            let reason = format!(
                "{path} has {}, but its tmpfs has room for {}",
                ByteSize(write.bytes),
                ByteSize(room)
            );
            return Err(
                ApiError::exhausted("", reason).hint("copy it to a volume, or raise shm_size or the size of the tmpfs")
            );
        }
        let group = &self.container.group;
        let is_running = self.container.init_pid().is_ok_and(|pid| pid.is_some());
        // A frozen cgroup would freeze the helper too.
        if !is_running || group.is_frozen().unwrap_or(true) {
            // The user of a standalone container is root on the node.
            if !self.is_of_namespace {
                return Ok(());
            }
            let reason = format!("{path} is in memory, and the container is stopped or paused");
            return Err(ApiError::conflict("", reason).hint("copy the file while the container runs"));
        }
        // The kernel would stop the copy too, but leave the container without any memory.
        if let Some(headroom) = group.memory_headroom()
            && write.bytes.saturating_add(MARGIN.0) > headroom.available
        {
            let reason = format!(
                "{path} would take {} of the container's memory, of which {} are free",
                ByteSize(write.bytes),
                ByteSize(headroom.available)
            );
            return Err(
                ApiError::exhausted("", reason).hint("copy it to a volume, or raise the container's memory limit")
            );
        }
        if !self.has_moved_helper {
            let moved = helper.move_into(group);
            moved.map_err(|error| ApiError::internal("", format!("failed to charge it for {path}: {error}")))?;
            self.has_moved_helper = true;
        }
        Ok(())
    }
}
