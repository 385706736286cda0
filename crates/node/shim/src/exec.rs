//! Runs additional processes in a running container. Each shares the container's namespaces and cgroups and gets its
//! own child cgroup, so that all its descendants can be killed together.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use gantry_sys::path::Resolve;
use gantry_sys::process::{CloneResult, exit_now};
use gantry_sys::tree::{Visit, walk};
use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::sched::{CloneFlags, setns};
use nix::sys::prctl;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::cgroups::CgroupJoin;
use crate::channel::Channel;
use crate::failure::FailureContext;
use crate::namespaces::UserNamespace;
use crate::plan::{CgroupPlan, ProcessPlan};
use crate::process::{Role, Setup};
use crate::stdio::{ChildStreams, Streams};
use crate::{Failure, cgroups, process};

/// A process started by a request.
#[derive(Debug)]
pub(crate) struct Exec {
    pub(crate) pid: Pid,
    /// The sync channel, until the process has executed its program or failed.
    pub(crate) channel: Option<Channel>,
    /// Descriptors to send to the client once the process runs: its terminal or the other ends of its pipes.
    pub(crate) streams: Vec<OwnedFd>,
    group: PathBuf,
}

/// The container that an exec runs in.
#[derive(Debug)]
pub(crate) struct ExecTarget<'a> {
    /// The pidfd of the container's init process.
    pub(crate) container: BorrowedFd<'a>,
    /// The shim's own PID namespace.
    pub(crate) own_pid_namespace: BorrowedFd<'a>,
    pub(crate) cgroup: &'a CgroupPlan,
    pub(crate) userns: Option<&'a UserNamespace>,
    /// Distinguishes this exec's cgroup from others.
    pub(crate) number: u64,
}

impl Exec {
    pub(crate) fn start(plan: &ProcessPlan, streams: Streams, target: &ExecTarget<'_>) -> Result<Self, Failure> {
        let group = target.cgroup.tracking_dir.join(format!("exec-{}", target.number));
        create_group(&group).context("create cgroup", group.display())?;
        Self::start_in(plan, streams, target, &group).inspect_err(|_| remove_group(&group))
    }

    fn start_in(plan: &ProcessPlan, streams: Streams, target: &ExecTarget<'_>, group: &Path) -> Result<Self, Failure> {
        let (child_streams, shim_streams) = streams;
        let (own_end, child_end) = Channel::pair()?;
        // Joining a PID namespace only affects children. They are direct children of the shim, so it is notified of
        // their exit.
        setns(target.container, CloneFlags::CLONE_NEWPID).context("enter", "the container's pid namespace")?;
        // In v2 the exec's cgroup is a child of the container's, which it need not join first. In v1 it is in the
        // freezer hierarchy.
        let own = cgroups::join_file(group);
        let is_unified = own.ends_with("cgroup.procs");
        let container_files = &target.cgroup.procs;
        let joined = container_files
            .iter()
            .filter(|file| !is_unified || !file.ends_with("cgroup.procs"));
        let joined: Vec<PathBuf> = joined.cloned().chain([own]).collect();
        let cloned = cgroups::clone_into(CloneFlags::empty(), &joined);
        let restored = setns(target.own_pid_namespace, CloneFlags::CLONE_NEWPID);
        let pid = match cloned.context("clone", "a process for exec")? {
            (CloneResult::Child, cgroup_join) => {
                drop(own_end);
                enter_and_execute(plan, target, cgroup_join, child_streams, child_end)
            }
            (CloneResult::Parent { pid, .. }, _) => pid,
        };
        restored.context("return to", "the host's pid namespace")?;
        let streams = shim_streams.stdin.into_iter().chain(shim_streams.outputs).collect();
        Ok(Self {
            pid,
            channel: Some(own_end),
            streams,
            group: group.to_path_buf(),
        })
    }

    /// Kills the process and all its descendants.
    pub(crate) fn kill_all(&self) -> Result<(), Failure> {
        kill_group(&self.group)
    }

    /// Removes the exec's cgroup. If background processes remain, the cgroup stays and the agent removes both with the
    /// container.
    pub(crate) fn clean_up(&self) {
        remove_group(&self.group);
    }
}

/// Kills all processes in a cgroup and its descendants. Cgroup v2 does this atomically.
pub(crate) fn kill_group(group: &Path) -> Result<(), Failure> {
    let kill_file = group.join("cgroup.kill");
    if kill_file.exists() {
        return fs::write(&kill_file, "1").context("kill", group.display());
    }
    // A container with a writable cgroup can nest cgroups beyond `PATH_MAX`.
    let root = File::open(group).context("open", group.display())?;
    let below = walk(&root, |entry| {
        if entry.visit != Visit::Leave {
            return Ok(());
        }
        match kill_listed(entry.parent, Path::new(entry.name)) {
            // The cgroup was removed concurrently, or is threaded, in which case its parent lists its processes.
            Err(Errno::ENOENT | Errno::ENODEV | Errno::EOPNOTSUPP) => Ok(()),
            result => result,
        }
    });
    below
        .and(kill_listed(root.as_fd(), Path::new(".")))
        .context("kill", group.display())
}

/// Kills the listed processes until no new ones appear. A killed process cannot fork, and children forked just before
/// appear in the next listing.
fn kill_listed(parent: BorrowedFd<'_>, group: &Path) -> Result<(), Errno> {
    let mut killed = BTreeSet::new();
    loop {
        let file = Resolve::NoSymlinks.open(parent, &group.join("cgroup.procs"), OFlag::O_RDONLY)?;
        let listed = io::read_to_string(File::from(file))
            .map_err(|error| error.raw_os_error().map_or(Errno::EIO, Errno::from_raw))?;
        let listed = listed.lines().filter_map(|line| line.parse::<i32>().ok());
        // 0 means a process outside this PID namespace. `kill` would interpret it as the shim's own process group.
        let new_pids: Vec<i32> = listed.filter(|id| *id > 0 && killed.insert(*id)).collect();
        if new_pids.is_empty() {
            return Ok(());
        }
        for id in new_pids {
            match kill(Pid::from_raw(id), Signal::SIGKILL) {
                Ok(()) | Err(Errno::ESRCH) => {}
                result => result?,
            }
        }
    }
}

/// Creates the cgroup, replacing one left from the container's previous run, whose background processes have exited
/// with it.
fn create_group(group: &Path) -> io::Result<()> {
    match fs::create_dir(group) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            fs::remove_dir(group)?;
            fs::create_dir(group)
        }
        result => result,
    }
}

/// Removes the cgroup unless it still contains processes.
fn remove_group(group: &Path) {
    let _ = fs::remove_dir(group);
}

fn enter_and_execute(
    plan: &ProcessPlan,
    target: &ExecTarget<'_>,
    cgroup_join: CgroupJoin,
    streams: ChildStreams,
    channel: Channel,
) -> ! {
    match enter(target, cgroup_join) {
        Ok(()) => process::execute(Setup {
            plan,
            role: Role::Exec,
            streams,
            channel,
            userns: target.userns,
            is_supervised: true,
            hold: None,
            hooks: None,
        }),
        Err(failure) => {
            channel.send_failure(&failure);
            exit_now(failure.exit_code())
        }
    }
}

fn enter(target: &ExecTarget<'_>, cgroup_join: CgroupJoin) -> Result<(), Failure> {
    // Processes in the container must not be able to trace this process while it still holds the host's descriptors.
    prctl::set_dumpable(false).context("clear", "the dumpable flag")?;
    cgroup_join.finish()?;
    join_container(target.container, target.userns)
}

/// Joins all namespaces except the PID namespace, which only children can enter, and the user namespace, which is
/// entered last.
pub(crate) fn join_container(container: BorrowedFd<'_>, userns: Option<&UserNamespace>) -> Result<(), Failure> {
    let mut namespaces = CloneFlags::CLONE_NEWNS
        | CloneFlags::CLONE_NEWNET
        | CloneFlags::CLONE_NEWUTS
        | CloneFlags::CLONE_NEWIPC
        | CloneFlags::CLONE_NEWCGROUP;
    if Path::new("/proc/self/ns/time").exists() {
        namespaces |= CloneFlags::from_bits_retain(nix::libc::CLONE_NEWTIME);
    }
    setns(container, namespaces).context("enter", "the container's namespaces")?;
    userns.map_or(Ok(()), UserNamespace::set_fs_ids_to_root)
}
