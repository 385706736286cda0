//! Shimless containers and processes. Their parent is the launcher's nearest child subreaper, which receives their exit
//! status directly. This is how the shims of containerd and Podman call an OCI runtime.

use std::os::fd::{AsFd, OwnedFd};

use gantry_sys::process::{CloneResult, exit_now, pidfd_open, pidfd_send_signal};
use nix::sched::{CloneFlags, setns};
use nix::sys::prctl;
use nix::sys::signal::{SigSet, SigmaskHow, Signal, sigprocmask};
use nix::sys::wait::waitpid;
use nix::unistd::Pid;

use crate::cgroups::CgroupJoin;
use crate::channel::{Channel, InitMessage};
use crate::exec::join_container;
use crate::failure::FailureContext;
use crate::launch::{record_start, report_of, start_container, start_socket};
use crate::namespaces::{self, PreparedNamespaces, UserNamespace};
use crate::plan::{LaunchPlan, ProcessPlan, ShimlessExecPlan};
use crate::process::{self, Role, Setup};
use crate::stdio::{self, ChildStreams};
use crate::wire::LaunchReport;
use crate::{Failure, cgroups, record};

/// Creates or starts a container without supervising it.
pub(crate) fn launch(
    plan: &LaunchPlan,
    streams: Option<ChildStreams>,
    passed: Vec<OwnedFd>,
) -> Result<LaunchReport, Failure> {
    block_signals()?;
    let streams = streams_of(&plan.process, streams)?;
    let hold = start_socket(plan)?;
    let prepared = PreparedNamespaces::create(&plan.namespaces, None)?;
    let started = start_container(plan, prepared, streams, passed, hold)?;
    let state = record_start(plan, &started, 0)?;
    Ok(report_of(&state))
}

/// Starts a process in a running container without supervising it.
pub(crate) fn exec(
    plan: &ShimlessExecPlan,
    streams: Option<ChildStreams>,
    passed: Vec<OwnedFd>,
) -> Result<LaunchReport, Failure> {
    block_signals()?;
    let streams = streams_of(&plan.process, streams)?;
    let object = || format!("process {}", plan.container_pid);
    let container = pidfd_open(Pid::from_raw(plan.container_pid)).context("open", object())?;
    let userns = UserNamespace::of_process(plan.container_pid)?;
    let (own_end, child_end) = Channel::pair()?;
    let pids = namespaces::open_namespace(format!("/proc/{}/ns/pid", plan.container_pid).as_ref())?;
    setns(&pids, CloneFlags::CLONE_NEWPID).context("enter", "the container's pid namespace")?;
    let (pid, pidfd) =
        match cgroups::clone_into(CloneFlags::empty(), &plan.procs).context("clone", "a process for exec")? {
            (CloneResult::Parent { pid, pidfd }, _) => (pid, pidfd),
            (CloneResult::Child, cgroup_join) => {
                drop(own_end);
                enter_and_execute(plan, (&container, userns.as_ref()), cgroup_join, streams, child_end)
            }
        };
    drop((passed, streams));
    drop(child_end);
    let setup = complete_setup(&plan.process, &own_end);
    setup.inspect_err(|_| {
        let _ = pidfd_send_signal(&pidfd, Signal::SIGKILL as i32);
        let _ = waitpid(pid, None);
    })?;
    Ok(LaunchReport::Running {
        pid: pid.as_raw(),
        shim_pid: 0,
        started_at_ms: record::wall_clock_ms(),
    })
}

/// Blocks signals, so that this process is not interrupted before the program is executed.
fn block_signals() -> Result<(), Failure> {
    sigprocmask(SigmaskHow::SIG_SETMASK, Some(&SigSet::all()), None).context("block", "signals")
}

/// Returns a terminal, the passed streams, or `/dev/null`.
fn streams_of(plan: &ProcessPlan, streams: Option<ChildStreams>) -> Result<ChildStreams, Failure> {
    match streams {
        _ if plan.tty => Ok(ChildStreams::Terminal),
        Some(streams) => Ok(streams),
        None => Ok(ChildStreams::Open([
            stdio::open_null()?,
            stdio::open_null()?,
            stdio::open_null()?,
        ])),
    }
}

fn enter_and_execute(
    plan: &ShimlessExecPlan,
    (container, userns): (&OwnedFd, Option<&UserNamespace>),
    cgroup_join: CgroupJoin,
    streams: ChildStreams,
    channel: Channel,
) -> ! {
    let entered = prctl::set_dumpable(false)
        .context("clear", "the dumpable flag")
        .and_then(|()| cgroup_join.finish())
        .and_then(|()| join_container(container.as_fd(), userns));
    match entered {
        Ok(()) => process::execute(Setup {
            plan: &plan.process,
            role: Role::Exec,
            streams,
            channel,
            userns,
            is_supervised: false,
            hold: None,
            hooks: None,
        }),
        Err(failure) => {
            channel.send_failure(&failure);
            exit_now(failure.exit_code())
        }
    }
}

fn complete_setup(plan: &ProcessPlan, channel: &Channel) -> Result<(), Failure> {
    loop {
        match channel.receive()? {
            InitMessage::Terminal(master) => match &plan.console_socket {
                Some(console) => stdio::send_to_console_socket(&master, console)?,
                None => {
                    return Err(Failure::with_reason(
                        "allocate",
                        "a terminal",
                        "no console socket was specified",
                    ));
                }
            },
            InitMessage::Failed(failure) => return Err(failure),
            InitMessage::Executed => return Ok(()),
            InitMessage::Hooks | InitMessage::Created => {}
        }
    }
}
