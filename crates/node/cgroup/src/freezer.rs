//! Freezes and kills all processes in a cgroup, including ones that fork concurrently.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::time::Duration;

use gantry_sys::path::Resolve;
use gantry_sys::tree::{Entry, Visit, walk};
use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::CgroupError;
use crate::error::{read, read_keyed, write};
use crate::path::CgroupPath;

/// Timeout for freezing. A process in the middle of a disk request freezes only once that completes.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(10);
/// Poll interval while waiting for the freezer.
const FREEZE_POLL: Duration = Duration::from_millis(1);

/// Freezes or thaws the cgroup and waits for the change to complete.
pub(crate) fn set_frozen(cgroup: &CgroupPath, frozen: bool) -> Result<(), CgroupError> {
    let mut waited = Duration::ZERO;
    loop {
        // v1 misses processes that fork during the freeze; writing again catches them.
        request_state(cgroup, frozen)?;
        if is_frozen(cgroup)? == frozen {
            return Ok(());
        }
        if waited >= FREEZE_TIMEOUT {
            let state = match cgroup {
                CgroupPath::V2(group) => format!("frozen {}", read_keyed(&group.join("cgroup.events"), "frozen")?),
                CgroupPath::V1(group) => read(&group.join("freezer.state"))?.trim().to_string(),
            };
            return Err(CgroupError::NotFrozen {
                path: cgroup.path().to_path_buf(),
                state,
                seconds: FREEZE_TIMEOUT.as_secs(),
            });
        }
        std::thread::sleep(FREEZE_POLL);
        waited += FREEZE_POLL;
    }
}

fn request_state(cgroup: &CgroupPath, frozen: bool) -> Result<(), CgroupError> {
    match cgroup {
        CgroupPath::V2(group) => write(&group.join("cgroup.freeze"), if frozen { "1" } else { "0" }),
        CgroupPath::V1(group) => write(&group.join("freezer.state"), if frozen { "FROZEN" } else { "THAWED" }),
    }
}

/// Returns whether all processes in the cgroup are frozen.
pub(crate) fn is_frozen(cgroup: &CgroupPath) -> Result<bool, CgroupError> {
    match cgroup {
        CgroupPath::V2(group) => Ok(read_keyed(&group.join("cgroup.events"), "frozen")? == 1),
        CgroupPath::V1(group) => Ok(read(&group.join("freezer.state"))?.trim() == "FROZEN"),
    }
}

/// Sends SIGKILL to all processes in the cgroup once.
pub(crate) fn kill_once(cgroup: &CgroupPath) -> Result<(), CgroupError> {
    let kill_file = cgroup.path().join("cgroup.kill");
    match cgroup {
        // Since Linux 5.14: atomic, safe against forks, and also kills frozen processes.
        CgroupPath::V2(_) if kill_file.exists() => write(&kill_file, "1"),
        CgroupPath::V2(_) | CgroupPath::V1(_) => {
            request_state(cgroup, true)?;
            let outcome = signal_all(cgroup.path(), Signal::SIGKILL as i32);
            // The processes die when they are thawed.
            request_state(cgroup, false)?;
            outcome
        }
    }
}

/// Sends a signal to every process in the cgroup and its descendants.
pub(crate) fn signal_all(group: &Path, signal: i32) -> Result<(), CgroupError> {
    for process in processes(group)? {
        match raw_kill(process, signal) {
            Ok(()) | Err(Errno::ESRCH) => {}
            Err(error) => {
                return Err(CgroupError::Signal {
                    path: group.to_path_buf(),
                    process,
                    signal,
                    source: error.into(),
                });
            }
        }
    }
    Ok(())
}

fn raw_kill(process: i32, signal: i32) -> Result<(), Errno> {
    let signal = Signal::try_from(signal)?;
    kill(Pid::from_raw(process), signal)
}

/// Returns the PIDs in a cgroup and its descendants. Omits 0, which denotes a process outside this PID namespace.
pub(crate) fn processes(group: &Path) -> Result<Vec<i32>, CgroupError> {
    let mut listed = read(&group.join("cgroup.procs"))?;
    let append = |entry: &Entry<'_>| -> io::Result<()> {
        let file = Path::new(entry.name).join("cgroup.procs");
        let opened = Resolve::NoSymlinks.open(entry.parent, &file, OFlag::O_RDONLY)?;
        File::from(opened).read_to_string(&mut listed).map(drop)
    };
    for_each_subgroup(group, append).map_err(|source| CgroupError::Read {
        path: group.to_path_buf(),
        source,
    })?;
    let ids = listed.lines().filter_map(|line| line.parse::<i32>().ok());
    Ok(ids.filter(|process| *process > 0).collect())
}

/// Visits all descendants of `group`, innermost first. A container with a writable cgroup can nest them beyond
/// `PATH_MAX`.
///
/// Concurrently removed cgroups are skipped, as is the `EOPNOTSUPP` of a threaded cgroup, whose parent lists its
/// processes.
pub(crate) fn for_each_subgroup(group: &Path, mut visit: impl FnMut(&Entry<'_>) -> io::Result<()>) -> io::Result<()> {
    const SKIPPED: [Errno; 3] = [Errno::ENOENT, Errno::ENODEV, Errno::EOPNOTSUPP];
    let unless_skipped = |outcome: io::Result<()>| match outcome {
        Err(error) if SKIPPED.contains(&Errno::from_raw(error.raw_os_error().unwrap_or(0))) => Ok(()),
        outcome => outcome,
    };
    let on_leave = |entry: &Entry<'_>| match entry.visit {
        Visit::Leave => unless_skipped(visit(entry)),
        Visit::Enter | Visit::Leaf => Ok(()),
    };
    unless_skipped(File::open(group).and_then(|root| walk(root, on_leave)))
}

/// Returns the direct children of a cgroup.
pub(crate) fn subgroups(group: &Path) -> Vec<std::path::PathBuf> {
    let entries = std::fs::read_dir(group).into_iter().flatten().flatten();
    let dirs = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    dirs.map(|entry| entry.path()).collect()
}
