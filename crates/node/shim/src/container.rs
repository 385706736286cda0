//! Sets up the container's init process, from clone to exec. The order of the steps is essential.

use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use gantry_sys::path;
use gantry_sys::process::{CloneResult, exit_now, set_domain_name};
use nix::fcntl::OFlag;
use nix::sched::{CloneFlags, setns};
use nix::sys::prctl;
use nix::sys::stat::{Mode, umask};
use nix::unistd::{Pid, getpid, sethostname};

use crate::cgroups::CgroupJoin;
use crate::channel::Channel;
use crate::failure::FailureContext;
use crate::namespaces::{self, PreparedNamespaces, UserNamespace};
use crate::plan::{LaunchPlan, NamespacePlan};
use crate::process::{Hold, Role, Setup};
use crate::stdio::ChildStreams;
use crate::{Failure, cgroups, devices, filesystem, hooks, mounts, process, reaper};

/// The parent's handle to the container's init process.
#[derive(Debug)]
pub(crate) struct InitProcess {
    pub(crate) pid: Pid,
    pub(crate) pidfd: OwnedFd,
    /// The sync channel to the process.
    pub(crate) channel: Channel,
}

/// Clones the container's init process, which runs [`run_init`] and reports over the channel.
pub(crate) fn start(
    plan: &LaunchPlan,
    prepared: &PreparedNamespaces,
    streams: ChildStreams,
    hold: Option<Hold>,
) -> Result<InitProcess, Failure> {
    let (channel, child_end) = Channel::pair()?;
    let foreign = match &plan.namespaces.pid {
        NamespacePlan::Path(path) => Some((namespaces::open_namespace(path)?, own_pid_namespace()?)),
        NamespacePlan::Host | NamespacePlan::New => None,
    };
    if let Some((foreign, _)) = &foreign {
        // Joining a PID namespace only affects children.
        setns(foreign, CloneFlags::CLONE_NEWPID).context("join", "the pid namespace")?;
    }
    let cloned = cgroups::clone_into(prepared.clone_flags(&plan.namespaces), &plan.cgroup.procs);
    let started = match cloned.context("clone", "the container's init process")? {
        (CloneResult::Parent { pid, pidfd }, _) => InitProcess { pid, pidfd, channel },
        (CloneResult::Child, cgroup_join) => {
            // Only the shim keeps this end open, so that the channel closes when the shim exits.
            drop(channel);
            run_init(plan, prepared, cgroup_join, streams, child_end, hold)
        }
    };
    if let Some((_, own)) = &foreign {
        setns(own, CloneFlags::CLONE_NEWPID).context("return to", "the host's pid namespace")?;
    }
    Ok(started)
}

/// Opens the shim's own PID namespace.
pub(crate) fn own_pid_namespace() -> Result<OwnedFd, Failure> {
    namespaces::open_namespace(Path::new("/proc/self/ns/pid"))
}

fn run_init(
    plan: &LaunchPlan,
    prepared: &PreparedNamespaces,
    cgroup_join: CgroupJoin,
    streams: ChildStreams,
    channel: Channel,
    hold: Option<Hold>,
) -> ! {
    if let Err(failure) = prepare(plan, prepared, cgroup_join, &channel) {
        channel.send_failure(&failure);
        exit_now(failure.exit_code());
    }
    let start_hooks = &plan.hooks.start_container;
    let setup = Setup {
        plan: &plan.process,
        role: Role::Init,
        streams,
        channel,
        userns: prepared.user.as_ref(),
        is_supervised: plan.supervisor.is_some(),
        hold,
        hooks: (!start_hooks.is_empty()).then(|| {
            (
                start_hooks.as_slice(),
                hooks::state_of(plan, "created", getpid().as_raw()),
            )
        }),
    };
    if plan.init {
        reaper::fork_user_process(setup)
    } else {
        process::execute(setup)
    }
}

fn prepare(
    plan: &LaunchPlan,
    prepared: &PreparedNamespaces,
    cgroup_join: CgroupJoin,
    channel: &Channel,
) -> Result<(), Failure> {
    // Processes in the container must not be able to trace this process or reach its descriptors while it still holds
    // the host's.
    prctl::set_dumpable(false).context("clear", "the dumpable flag")?;
    umask(Mode::empty());
    cgroup_join.finish()?;
    prepared.join(&plan.namespaces)?;
    set_names(plan)?;
    let userns = prepared.user.as_ref();
    let sources = mounts::clone_sources(&plan.mounts, userns)?;
    filesystem::stop_propagation()?;
    let files = filesystem::stage_files(&plan.files, &plan.root.mount_point, userns)?;
    if let Some(userns) = userns {
        userns.set_fs_ids_to_root()?;
    }
    let root = filesystem::mount_root(&plan.root, userns)?;
    mounts::attach_all(&root, &plan.mounts, sources, userns)?;
    devices::create_all(&root, plan, userns)?;
    filesystem::attach_files(&root, &plan.files, files)?;
    if plan.hooks.has_runtime_hooks() {
        channel.request_hooks()?;
    }
    let state = hooks::state_of(plan, "creating", getpid().as_raw());
    hooks::run_all(&plan.hooks.create_container, &state)?;
    set_sysctls(plan, &root)?;
    filesystem::restrict_paths(&root, plan)?;
    filesystem::enter_root(&root, &plan.root)
}

fn set_names(plan: &LaunchPlan) -> Result<(), Failure> {
    if let Some(name) = &plan.hostname {
        sethostname(name).context("set hostname", name)?;
    }
    if let Some(name) = &plan.domain_name {
        set_domain_name(name).context("set domain name", name)?;
    }
    Ok(())
}

fn set_sysctls(plan: &LaunchPlan, root: impl AsFd) -> Result<(), Failure> {
    plan.sysctls.iter().try_for_each(|(name, value)| {
        let file = Path::new("/proc/sys").join(name.replace('.', "/"));
        let opened = path::open_in_root(&root, &file, OFlag::O_WRONLY, Mode::empty()).context("set sysctl", name)?;
        let object = format!("{name} to '{value}'");
        nix::unistd::write(&opened, value.as_bytes())
            .map(drop)
            .context("set sysctl", object)
    })
}

/// The container's init process.
#[derive(Debug)]
pub(crate) struct Container {
    pub(crate) pid: Pid,
    pub(crate) pidfd: OwnedFd,
    /// Keeps the mount namespace alive until the exit has been detected. Unmounting an overlay flushes all dirty data
    /// on the node's disk, and if the init process held the last reference, it would appear to be running until then.
    pub(crate) mounts: Option<OwnedFd>,
    /// Whether the container has its own PID namespace, so that all its processes exit with the init process.
    pub(crate) has_own_pids: bool,
    pub(crate) userns: Option<UserNamespace>,
}
