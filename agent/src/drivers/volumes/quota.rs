//! Enforces the size limit of a named volume with a project quota.
//!
//! **Invariant:** a limit is changed only for the project that both the record and the data directory name. A container can change
//! the project of its directory, and a restore replaces the directory; the volume then gets a new project.
//! **Invariant:** the record is not among the files that a move transfers, because a project belongs to one file system.

use std::collections::BTreeSet;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use gantry_env::{WriteOptions, write_checksummed};
use gantry_sys::path::Resolve;
use gantry_sys::tree::{self, Entry, Visit};
use gantry_sys::{Errno, quota};
use nix::fcntl::AT_FDCWD;
use nix::sys::stat::fstat;
use serde::{Deserialize, Serialize};

use crate::data_dir;

/// File with the [`Record`], stored next to the data directory.
pub(super) const RECORD: &str = "quota.json";

/// The first project that volumes use, far above those that administrators and other container engines assign.
const PROJECT_FIRST: u32 = 1 << 30;

/// How many projects are examined to find an unused one.
const PROBES_MAX: u32 = 4096;

/// Held while a project is chosen and assigned, so that two volumes never get the same, nor one volume two.
static ASSIGNING: Mutex<()> = Mutex::new(());

/// Why a limit was not set or removed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum QuotaError {
    #[error("its file system does not enforce project quotas; use XFS or ext4 with the mount option prjquota")]
    Unsupported,
    #[error("no unused project ID was found; remove stale project quotas from the file system")]
    NoProject,
    #[error("failed to set its project quota: {0}")]
    Kernel(#[from] Errno),
    #[error("failed to write {RECORD}: {0}")]
    Record(#[from] io::Error),
}

/// The project of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    project: u32,
    /// The services that have requested the limit.
    services: BTreeSet<String>,
}

/// Sets the limit of the volume with the data directory `data`, for a replica of `service`. Without a limit, removes the one that
/// this service has requested earlier: other users, such as a one-off command, do not know the policy.
pub(crate) fn apply(data: &Path, service: &str, limit_bytes: Option<u64>) -> Result<(), QuotaError> {
    match limit_bytes {
        Some(bytes) => limit(data, service, bytes),
        None if read(data).is_some_and(|record| record.services.contains(service)) => lift(data),
        None => Ok(()),
    }
}

/// Removes the limit of a volume, if it has one. The volume keeps its project.
pub(crate) fn lift(data: &Path) -> Result<(), QuotaError> {
    let Some(mut record) = read(data) else { return Ok(()) };
    let root = tree::open_directory(AT_FDCWD, data)?;
    if is_current(&root, &record) && quota::is_enforced(&root) {
        quota::set_limit(&root, record.project, 0)?;
    }
    record.services.clear();
    write(data, &record)
}

fn limit(data: &Path, service: &str, bytes: u64) -> Result<(), QuotaError> {
    let root = tree::open_directory(AT_FDCWD, data)?;
    if !quota::is_enforced(&root) {
        return Err(QuotaError::Unsupported);
    }
    let _guard = ASSIGNING.lock().unwrap_or_else(PoisonError::into_inner);
    let mut record = match read(data).filter(|record| is_current(&root, record)) {
        Some(record) => record,
        None => Record {
            project: assign(&root)?,
            services: BTreeSet::new(),
        },
    };
    if record.services.insert(service.to_string()) {
        write(data, &record)?;
    }
    Ok(quota::set_limit(&root, record.project, bytes)?)
}

fn is_current(root: &OwnedFd, record: &Record) -> bool {
    quota::project(root) == Ok(record.project)
}

/// Assigns a tree to a new project. That has no limit yet, so content that exceeds the limit is counted too.
fn assign(root: &OwnedFd) -> Result<u32, QuotaError> {
    let project = unused_project(root)?;
    quota::set_project(root, project)?;
    tree::walk(root, |entry: &Entry<'_>| {
        let opened = match entry.visit {
            Visit::Enter => tree::open_directory(entry.parent, entry.name),
            Visit::Leaf => Resolve::NoSymlinks.open_regular(entry.parent, Path::new(entry.name)),
            Visit::Leave => return Ok(()),
        };
        match opened {
            // A symlink or a special file cannot be opened for the ioctl, and a running container may have replaced the entry.
            Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP | Errno::EINVAL) => Ok(()),
            opened => quota::set_project(opened?, project),
        }
    })?;
    Ok(project)
}

/// Starts at a number that follows from the directory's inode, so that agents that share a file system choose different ones.
fn unused_project(root: &OwnedFd) -> Result<u32, QuotaError> {
    let offset = u32::try_from(fstat(root)?.st_ino % u64::from(PROJECT_FIRST)).unwrap_or(0);
    for project in (PROJECT_FIRST + offset..).take(PROBES_MAX as usize) {
        if quota::quota(root, project)? == quota::Quota::default() {
            return Ok(project);
        }
    }
    Err(QuotaError::NoProject)
}

/// A missing or damaged record only causes a new assignment.
fn read(data: &Path) -> Option<Record> {
    data_dir::read_disposable(&data.with_file_name(RECORD))
}

fn write(data: &Path, record: &Record) -> Result<(), QuotaError> {
    let text = serde_json::to_vec(record).map_err(io::Error::from)?;
    let options = WriteOptions::PRIVATE.unsynced();
    Ok(write_checksummed(&data.with_file_name(RECORD), &text, options)?)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::Write;
    use std::path::PathBuf;
    use std::process::Command;

    use super::*;

    const MIB: u64 = 1 << 20;

    /// A loop-mounted file system.
    struct Disk(tempfile::TempDir);

    impl Disk {
        fn mount(mkfs: &str, options: &str) -> Option<Self> {
            let disk = Self(tempfile::tempdir().unwrap());
            let script = format!("mkdir mnt && truncate -s 320M image && {mkfs} image && mount -o {options} image mnt");
            let mut shell = Command::new("sh");
            let output = shell.args(["-c", &script]).current_dir(disk.0.path()).output().unwrap();
            if !output.status.success() {
                let error = String::from_utf8_lossy(&output.stderr);
                println!(
                    "SKIP: cannot mount the result of {mkfs} with {options}: {}",
                    error.trim()
                );
                return None;
            }
            Some(disk)
        }

        fn volume(&self, name: &str) -> PathBuf {
            let data = self.0.path().join("mnt").join(name).join("_data");
            fs::create_dir_all(data.join("sub")).unwrap();
            data
        }
    }

    impl Drop for Disk {
        fn drop(&mut self) {
            let _ = Command::new("umount").arg(self.0.path().join("mnt")).output();
        }
    }

    /// Returns whether a new file of this size fits. On ext4, CAP_SYS_RESOURCE overrides quotas, so a thread without capabilities writes it.
    fn fits(data: &Path, mib: u64) -> bool {
        let path = data.join("sub/probe");
        let fill = || {
            gantry_sys::capability::set(0, 0, 0).unwrap();
            let mut file = fs::File::create(&path)?;
            (0..mib).try_for_each(|_| file.write_all(&vec![1; MIB as usize]))?;
            file.sync_all()
        };
        let result = std::thread::scope(|scope| scope.spawn(fill).join().unwrap());
        // XFS releases the blocks of a deleted file in the background, and those of a truncated one at once.
        let _ = fs::File::create(&path);
        result.is_ok()
    }

    fn project_of(path: &Path) -> u32 {
        quota::project(fs::File::open(path).unwrap()).unwrap()
    }

    fn check_limits(disk: &Disk) {
        let data = disk.volume("a");
        let other = disk.volume("b");
        let outside = disk.volume("outside");
        fs::write(data.join("sub/old"), vec![1; 6 * MIB as usize]).unwrap();
        std::os::unix::fs::symlink(&outside, data.join("link")).unwrap();
        nix::unistd::mkfifo(&data.join("fifo"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        apply(&data, "db", Some(10 * MIB)).unwrap();
        apply(&other, "db", Some(10 * MIB)).unwrap();
        assert_ne!(project_of(&data), project_of(&other));
        assert_eq!(project_of(&outside), quota::PROJECT_NONE);
        assert!(fits(&data, 2) && !fits(&data, 6), "existing content counts");
        assert!(fits(&other, 6));

        apply(&data, "db", Some(20 * MIB)).unwrap();
        apply(&data, "one-off", None).unwrap();
        assert!(fits(&data, 6) && !fits(&data, 20));
        apply(&data, "db", None).unwrap();
        assert!(fits(&data, 20));
        apply(&data, "db", Some(2 * MIB)).unwrap();
        assert!(!fits(&data, 1), "a limit may be below the usage");

        quota::set_project(fs::File::open(&data).unwrap(), project_of(&other)).unwrap();
        apply(&data, "db", Some(8 * MIB)).unwrap();
        assert_ne!(project_of(&data), project_of(&other));
        assert!(!fits(&data, 4) && fits(&other, 9), "the other limit is unchanged");

        let renamed = disk.0.path().join("mnt/renamed");
        fs::rename(other.parent().unwrap(), &renamed).unwrap();
        assert!(!fits(&renamed.join("_data"), 12));
        lift(&renamed.join("_data")).unwrap();
        assert!(fits(&renamed.join("_data"), 12));
    }

    #[test]
    fn limits_are_enforced_changed_and_lifted_on_ext4() {
        Disk::mount("mkfs.ext4 -q -I 256 -O quota,project", "loop,prjquota").inspect(check_limits);
    }

    #[test]
    fn limits_are_enforced_changed_and_lifted_on_xfs() {
        Disk::mount("mkfs.xfs -q", "loop,prjquota").inspect(check_limits);
    }

    #[test]
    fn a_file_system_that_does_not_enforce_quotas_is_reported() {
        for mkfs in ["mkfs.ext4 -q", "mkfs.ext4 -q -I 256 -O quota,project"] {
            let Some(disk) = Disk::mount(mkfs, "loop") else {
                continue;
            };
            let data = disk.volume("a");
            assert!(matches!(apply(&data, "db", Some(MIB)), Err(QuotaError::Unsupported)));
            apply(&data, "db", None).unwrap();
        }
    }
}
