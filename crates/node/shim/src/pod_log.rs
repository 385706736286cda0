//! The copy of a container's log for log shippers, which is rotated as by the kubelet: `0.log` becomes `0.log.20261123-103756`.
//!
//! It is a copy because shippers mount only `/var/log`, often without propagation, and that may be another file system.
//! **Invariant:** a file is renamed at most once and never truncated, so a shipper that has it open reads every line once.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use gantry_sys::path::{Resolve, proc_path};
use nix::fcntl::OFlag;
use nix::sys::statvfs::fstatvfs;

/// The kubelet's default `containerLogMaxSize`. With a container's own, smaller limit, files could be gone before a shipper sees them.
const FILE_BYTES_MAX: u64 = 10 << 20;
/// The kubelet's default `containerLogMaxFiles`. Here it includes the files of earlier runs.
const FILES_MAX: usize = 5;
/// With less free space, only the current file is kept. The agent watches only the file system of its data directory.
const FREE_BYTES_MIN: u64 = 512 << 20;

/// The log of one run, in a directory that holds only the logs of its container.
#[derive(Debug)]
pub(crate) struct PodLog {
    /// The path in the plan.
    location: PathBuf,
    dir: OwnedFd,
    /// The path by way of `dir`, which no symlink can redirect.
    path: PathBuf,
    file: File,
    size: u64,
    /// Whether the last write has failed.
    is_failing: bool,
}

impl PodLog {
    /// Follows no symlink in the final `POD/CONTAINER/FILE`, to which shippers can write.
    pub(crate) fn open(location: &Path) -> io::Result<Self> {
        let invalid = io::ErrorKind::InvalidInput;
        let root = location.ancestors().nth(3).ok_or(invalid)?;
        let parent = location.strip_prefix(root).ok().and_then(Path::parent).ok_or(invalid)?;
        let dir = Resolve::NoSymlinks.open(File::open(root.join("."))?, parent, OFlag::O_PATH)?;
        let path = proc_path(&dir).join(location.file_name().ok_or(invalid)?);
        let flags = OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK;
        let file = OpenOptions::new()
            .create(true)
            .append(true)
            .mode(0o640)
            .custom_flags(flags.bits())
            .open(&path)?;
        if !file.metadata()?.is_file() {
            return Err(invalid.into());
        }
        let log = Self {
            location: location.to_path_buf(),
            dir,
            path,
            size: file.metadata()?.len(),
            file,
            is_failing: false,
        };
        log.delete_old_files();
        Ok(log)
    }

    /// Appends a record, whose `time` is in RFC 3339. Drops it if that fails.
    pub(crate) fn append(&mut self, time: &str, record: &[u8]) {
        let has_room = self.size < FILE_BYTES_MAX || self.rotate(time).is_ok();
        if has_room && self.write(record).is_err() && !std::mem::replace(&mut self.is_failing, true) {
            // On a full disk, the file never reaches the size at which a rotation would make room.
            self.delete_old_files();
        }
    }

    fn write(&mut self, record: &[u8]) -> io::Result<()> {
        if self.is_failing {
            let size = self.file.metadata()?.len();
            // The next record must not become the end of a torn one.
            if size > self.size {
                self.file.write_all(b"\n")?;
                self.size = size + 1;
            }
        }
        self.file.write_all(record)?;
        self.size += record.len() as u64;
        self.is_failing = false;
        Ok(())
    }

    fn rotate(&mut self, time: &str) -> io::Result<()> {
        let precise = time.replace(['-', ':', 'Z'], "").replace('T', "-");
        let seconds = precise.split('.').next().unwrap_or_default();
        let mut rotated = self.path.with_extension(format!("log.{seconds}"));
        if rotated.exists() {
            rotated = self.path.with_extension(format!("log.{precise}"));
        }
        // Another program may have deleted the file.
        if self.path.exists() {
            fs::rename(&self.path, rotated)?;
        }
        *self = Self::open(&self.location)?;
        Ok(())
    }

    fn delete_old_files(&self) {
        let entries = fs::read_dir(proc_path(&self.dir)).into_iter().flatten().flatten();
        let mut old: Vec<_> = entries
            .filter(|entry| entry.path() != self.path)
            .filter_map(|entry| Some((entry.metadata().ok()?.modified().ok()?, entry.path())))
            .collect();
        old.sort_unstable();
        let kept = if self.is_disk_almost_full() { 0 } else { FILES_MAX - 1 };
        for (_, path) in old.iter().rev().skip(kept) {
            // The next rotation tries again.
            let _ = fs::remove_file(path);
        }
    }

    fn is_disk_almost_full(&self) -> bool {
        fstatvfs(&self.file)
            .is_ok_and(|disk| disk.blocks_available().saturating_mul(disk.fragment_size()) < FREE_BYTES_MIN)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn symlinks_redirect_neither_writes_nor_deletions() {
        let outside = tempfile::tempdir().unwrap();
        for number in 0..=FILES_MAX {
            fs::write(outside.path().join(number.to_string()), "").unwrap();
        }
        let pod = tempfile::tempdir().unwrap();
        let dir = pod.path().join("main");
        fs::create_dir(&dir).unwrap();
        symlink(outside.path().join("0"), dir.join("1.log")).unwrap();
        PodLog::open(&dir.join("1.log")).unwrap_err();

        let mut log = PodLog::open(&dir.join("0.log")).unwrap();
        fs::rename(&dir, pod.path().join("former")).unwrap();
        symlink(outside.path(), &dir).unwrap();
        log.delete_old_files();
        log.rotate("2026-11-23T10:37:56Z").unwrap_err();
        assert_eq!(fs::read_dir(outside.path()).unwrap().count(), FILES_MAX + 1);
    }

    #[test]
    fn a_record_that_a_full_disk_has_torn_does_not_damage_the_next() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = PodLog::open(&dir.path().join("0.log")).unwrap();
        let full = OpenOptions::new().append(true).open("/dev/full").unwrap();
        let mut file = std::mem::replace(&mut log.file, full);
        log.append("", b"first\n");
        file.write_all(b"fi").unwrap();
        log.file = file;
        log.append("", b"second\n");
        assert_eq!(fs::read_to_string(&log.path).unwrap(), "fi\nsecond\n");
    }

    #[test]
    fn rotations_within_a_second_overwrite_nothing_and_five_files_remain() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = PodLog::open(&dir.path().join("0.log")).unwrap();
        let read = |name: &str| fs::read(dir.path().join(name)).unwrap();
        for number in 0..5 {
            log.append(&format!("2026-11-23T10:37:56.{number}Z"), &[number]);
            log.size = FILE_BYTES_MAX;
        }
        assert_eq!(read("0.log.20261123-103756"), [0]);
        assert_eq!(read("0.log.20261123-103756.2"), [1]);
        assert_eq!(read("0.log"), [4]);

        PodLog::open(&dir.path().join("1.log")).unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), FILES_MAX);
    }
}
