//! Faults of a host's power, disk and wall clock.
//!
//! A power cut loses what the kernel has not written to the disk. What it has written survives even without a flush: a loop device has
//! no volatile write cache, and tears no sector.

use std::path::PathBuf;

use crate::Lab;

/// The file system on the disks of a lab's hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileSystem {
    /// ext4, with `errors=remount-ro`.
    Ext4,
    /// XFS.
    Xfs,
}

impl FileSystem {
    /// Every file system.
    pub const ALL: [Self; 2] = [Self::Ext4, Self::Xfs];

    /// Returns the name that `mount -t` takes.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Ext4 => "ext4",
            Self::Xfs => "xfs",
        }
    }
}

impl Lab {
    /// Starts `count` hosts, each with `/var/lib/gantry` on a loop device of its own. This machine sees that directory as `data` in
    /// [`Lab::dir`], also while the host is off. It is a link through `/proc`, so it cannot be canonicalized.
    #[must_use]
    pub fn up_with_disks(count: usize, file_system: FileSystem) -> Self {
        Self::up_with(count, &["--disks", file_system.name()])
    }

    /// Cuts the power of hosts with disks, all at once and without a flush. Their processes die without sending anything. No file on
    /// their disks may be open in the test.
    pub fn cut_power(&self, hosts: &[&str]) {
        let _ = self.run(&[&["power-cut"], hosts].concat()).ok();
    }

    /// Boots a host that is off, with a new boot ID, `/run/gantry`, network namespace and cgroups. Only a host with systemd starts
    /// daemons. Changes that the test has made to the disk are flushed first.
    pub fn power_on(&self, host: &str) {
        let _ = self.run(&["power-on", host]).ok();
    }

    /// Uses up the free space of a host's disk.
    pub fn fill_disk(&self, host: &str) {
        let _ = self.run(&["fill", host]).ok();
    }

    /// Releases the space that [`Lab::fill_disk`] has taken.
    pub fn free_disk(&self, host: &str) {
        let _ = self.run(&["free", host]).ok();
    }

    /// Reports an error to a host's file system. Until the next power cut, ext4 fails writes with `EROFS`. XFS shuts down instead, and
    /// fails reads and writes with `EIO`.
    pub fn make_disk_read_only(&self, host: &str) {
        let _ = self.run(&["read-only", host]).ok();
    }

    /// Takes a snapshot of a host's disk, with everything that has been written so far. It replaces an earlier one.
    pub fn snapshot_disk(&self, host: &str) {
        let _ = self.run(&["snapshot", host]).ok();
    }

    /// Restores the snapshot of a host that is off.
    pub fn roll_back_disk(&self, host: &str) {
        let _ = self.run(&["roll-back", host]).ok();
    }

    /// Sets a host's wall clock to the real time plus `seconds`. It applies to the processes that are spawned after the first call,
    /// which see a later step within two seconds. It does not apply to containers, or to the monotonic clocks, and outlives a power cut.
    pub fn set_clock_offset(&self, host: &str, seconds: i64) {
        let _ = self.run(&["clock", host, &seconds.to_string()]).ok();
    }

    /// Returns a program that runs its arguments with a host's wall clock, if that is faked.
    #[must_use]
    pub fn clock_wrapper(&self, host: &str) -> Option<PathBuf> {
        let wrapper = self.dir(host).join("with-clock");
        wrapper.exists().then_some(wrapper)
    }
}
