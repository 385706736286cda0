//! The container of the [helpers](gantry_helper) that do the file work of namespaces.
//!
//! A helper starts as root, and confines itself before its first job. Its root directory has only its own descriptors and the paths of its
//! [`Setup`], so it reaches no other files than those that a call grants it. It becomes a user that owns nothing, and keeps the capabilities
//! to read and create files of any owner. Its seccomp filter allows the system calls for files, and none to mount, execute or signal.

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use gantry_cgroup::Layout;
use gantry_helper::{Handler, Helpers, Kind, Setup, VisiblePath, WorkLimits};
use gantry_model::ByteSize;
use gantry_sys::capability;
use gantry_sys::mount::{MountChange, attach, attribute, change, clone_tree};
use gantry_sys::path::{ensure_in_root, kind_of};
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, OFlag, open};
use nix::mount::MsFlags;
use nix::sched::CloneFlags;
use nix::sys::prctl;
use nix::sys::resource::{Resource, setrlimit};
use nix::sys::signal::Signal;
use nix::sys::stat::Mode;
use nix::unistd::{Gid, Uid, dup2_stderr, dup2_stdout, setfsgid, setfsuid};

use super::confinement::{CAP_NET_BIND_SERVICE, CAP_SYS_ADMIN, change_user, helper_user};
use super::worker::{
    NEW_ROOT, enter_new_root, failed, filter_system_calls, mount_new_root, prefer_for_oom_kill, unshare_privately,
};
use super::{blocking, capacity};
use crate::config::AgentConfig;
use crate::limits::{WORK_MEMORY_DEFAULT_MIN, WORK_MEMORY_DIVISOR};

// Sets of one capability each (linux/capability.h).
const CAP_CHOWN: u64 = 1 << 0;
const CAP_DAC_OVERRIDE: u64 = 1 << 1;
const CAP_FOWNER: u64 = 1 << 3;
const CAP_FSETID: u64 = 1 << 4;
const CAP_SETGID: u64 = 1 << 6;
const CAP_SETUID: u64 = 1 << 7;
const CAP_MKNOD: u64 = 1 << 27;
const CAP_SETFCAP: u64 = 1 << 31;

/// What it takes to reproduce a file with its owner, mode, type and capabilities.
const FILE_CAPABILITIES: u64 = CAP_CHOWN | CAP_DAC_OVERRIDE | CAP_FOWNER | CAP_FSETID | CAP_MKNOD | CAP_SETFCAP;

const SECCOMP_PROFILE: &str = include_str!("helper_seccomp.json");

/// Returns the helpers for the node's own work, and ends the work of an earlier agent.
pub(crate) async fn open_helpers(config: &AgentConfig, layout: Layout) -> Helpers {
    let node_memory = capacity::memory().unwrap_or_default();
    let default_memory = ByteSize(node_memory.0 / WORK_MEMORY_DIVISOR).max(WORK_MEMORY_DEFAULT_MIN);
    let limits = WorkLimits {
        memory: config.work_memory_limit.unwrap_or(default_memory),
        cpu: config.work_cpu_limit,
    };
    let parent = config.cgroup_parent.clone();
    blocking(move || Helpers::open(layout, parent, limits)).await
}

/// Runs this process, which an agent has started, as a helper with these jobs.
///
/// # Errors
/// Fails if the process cannot be confined, or its socket fails.
pub(crate) fn run_helper(kind: Kind, jobs: &[Handler]) -> io::Result<()> {
    gantry_sys::process::close_inherited_from(3)?;
    gantry_helper::run(jobs, |setup| confine(kind, setup))
}

fn confine(kind: Kind, setup: &Setup) -> io::Result<()> {
    prepare(kind).map_err(failed("set its limits"))?;
    leave_the_node(&setup.paths).map_err(failed("enter its own root directory"))?;
    drop_privileges(kind, setup).map_err(failed("change its user"))?;
    // A restarted agent removes the directories that its predecessor's helpers write to. A change of credentials resets this.
    prctl::set_pdeathsig(Signal::SIGKILL).map_err(failed("set its parent-death signal"))?;
    restrict_system_calls(kind).map_err(failed("load its seccomp filter"))
}

fn restrict_system_calls(kind: Kind) -> io::Result<()> {
    // A profile can select rules only by capability. No helper has this one.
    let selected = match kind {
        Kind::Images | Kind::Copy => 0,
        Kind::Repository => CAP_NET_BIND_SERVICE,
    };
    filter_system_calls(SECCOMP_PROFILE, selected)
}

fn prepare(kind: Kind) -> io::Result<()> {
    prctl::set_name(match kind {
        Kind::Images => c"gantry-images",
        Kind::Copy => c"gantry-copy",
        Kind::Repository => c"gantry-backup",
    })?;
    prefer_for_oom_kill()?;
    setrlimit(Resource::RLIMIT_CORE, 0, 0)?;
    // They are the node's `/dev/null`, whose mode and owner the helper could change.
    let (nowhere, _) = io::pipe()?;
    dup2_stdout(&nowhere)?;
    Ok(dup2_stderr(&nowhere)?)
}

fn leave_the_node(paths: &[VisiblePath]) -> io::Result<()> {
    unshare_privately(CloneFlags::CLONE_NEWIPC)?;
    // The rest of `/proc` has links to the node's files.
    let descriptors = VisiblePath::read_only("/proc/self/fd");
    let mut trees = Vec::new();
    for path in std::iter::once(&descriptors).chain(paths) {
        if let Some(tree) = clone_path(path).map_err(at(&path.source))? {
            trees.push((&path.target, tree));
        }
    }
    mount_new_root(MsFlags::empty())?;
    let root = open(NEW_ROOT, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())?;
    for (target, tree) in trees {
        let point = ensure_in_root(&root, target, kind_of(&tree)?);
        point.and_then(|point| attach(&tree, &point)).map_err(at(target))?;
    }
    make_read_only(&root, false)?;
    Ok(enter_new_root()?)
}

/// Returns `None` if the path does not exist.
fn clone_path(path: &VisiblePath) -> nix::Result<Option<OwnedFd>> {
    let tree = match clone_tree(AT_FDCWD, path.source.as_path(), true) {
        Err(Errno::ENOENT | Errno::ENOTDIR) => return Ok(None),
        tree => tree?,
    };
    if !path.is_writable {
        make_read_only(&tree, true)?;
    }
    Ok(Some(tree))
}

fn make_read_only(mount: &OwnedFd, recursive: bool) -> nix::Result<()> {
    let read_only = MountChange {
        set: attribute::READ_ONLY,
        recursive,
        ..MountChange::default()
    };
    change(mount, read_only)
}

fn at(path: &Path) -> impl FnOnce(Errno) -> io::Error {
    move |errno| io::Error::other(format!("{}: {errno}", path.display()))
}

fn drop_privileges(kind: Kind, setup: &Setup) -> nix::Result<()> {
    let capabilities = match kind {
        Kind::Copy => FILE_CAPABILITIES,
        // Without it, the kernel hides the `trusted.` attributes, which mark the opaque directories of a layer and which a backup must not
        // lose. The seccomp filter denies the system calls through which it gives any other power over the node.
        Kind::Images | Kind::Repository => FILE_CAPABILITIES | CAP_SYS_ADMIN,
    };
    change_user(&helper_user(capabilities | CAP_SETUID | CAP_SETGID))?;
    setfsgid(Gid::from_raw(setup.file_gid));
    setfsuid(Uid::from_raw(setup.file_uid));
    capability::set(capabilities, capabilities, 0)
}

#[cfg(test)]
mod tests {
    use nix::fcntl::{FcntlArg, fcntl};
    use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};

    use super::*;

    #[test]
    fn the_filter_allows_only_the_listed_sockets_and_file_controls() {
        let (pipe, _) = io::pipe().unwrap();
        // The filter applies to this thread alone.
        let probe = std::thread::spawn(move || {
            restrict_system_calls(Kind::Repository).unwrap();
            let open = |family, protocol| socket(family, SockType::Datagram, SockFlag::empty(), protocol).map(drop);
            let allowed = [
                open(AddressFamily::Inet, None),
                open(AddressFamily::Netlink, Some(SockProtocol::NetlinkRoute)),
                fcntl(&pipe, FcntlArg::F_GETFL).map(drop),
            ];
            let denied = [
                open(AddressFamily::Netlink, Some(SockProtocol::NetlinkKObjectUEvent)),
                open(AddressFamily::Vsock, None),
                fcntl(&pipe, FcntlArg::F_GETPIPE_SZ).map(drop),
            ];
            (allowed, denied)
        });
        assert_eq!(probe.join().unwrap(), ([Ok(()); 3], [Err(Errno::ENOSYS); 3]));
    }
}
