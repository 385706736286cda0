//! The shim's startup: receives the task, daemonizes unless the task is shimless, starts the container and responds.
//! Steps that do not depend on the task may be done in advance.

mod shimless;

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use gantry_sys::process::{CloneResult, pidfd_send_signal, set_displayed_argument};
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use nix::sched::CloneFlags;
use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::socket::{AddressFamily, Backlog, SockFlag, SockType, UnixAddr, bind, listen, socket};
use nix::sys::wait::waitpid;
use nix::unistd::{chdir, dup2_stderr, getpid, setsid};

use crate::channel::{Channel, InitMessage};
use crate::container::{Container, InitProcess, own_pid_namespace};
use crate::daemon::Daemon;
use crate::failure::FailureContext;
use crate::lease::{self, Fence};
use crate::log::{LogWriter, Stream};
use crate::namespaces::{self, PreparedNamespaces, UserNamespace};
use crate::output::Output;
use crate::plan::{LaunchPlan, NamespacePlan, SupervisorConfig, Task};
use crate::process::Hold;
use crate::record::{
    self, EXIT_FILE, SHIM_LOG_FILE, SOCKET_FILE, START_SOCKET_FILE, STATE_FILE, StateRecord, start_ticks,
};
use crate::stdio::{self, ChildStreams, ShimStreams};
use crate::task::{self, Received, Reporter, TaskInput};
use crate::wire::LaunchReport;
use crate::{Failure, cgroups, container, hooks, reaper};

/// Locked by the bundle's shim.
const LOCK_FILE: &str = "shim.lock";
/// One second in total with [`LOCK_POLL`]. A shim that has written its exit record exits within a millisecond.
const LOCK_TRIES_MAX: u32 = 500;
const LOCK_POLL: Duration = Duration::from_millis(2);

/// The listen backlog.
const BACKLOG: i32 = 64;

/// The shim's entry point. Stdin is a socket that delivers the task and receives the single response. Stderr is
/// redirected to a file.
pub fn run() -> ExitCode {
    if std::env::args_os()
        .next()
        .is_some_and(|name| name == reaper::PAUSE_PROGRAM)
    {
        reaper::pause();
    }
    run_commands().unwrap_or_else(|failure| {
        // There is no other way to report this failure.
        eprintln!("shim: {failure}");
        ExitCode::FAILURE
    })
}

/// State that a shim prepares before it receives its task.
#[derive(Debug, Default)]
struct Prewarmed {
    /// Whether the shim has already left the launcher's process tree.
    is_detached: bool,
    /// A network namespace for the container.
    network: Option<OwnedFd>,
}

fn run_commands() -> Result<ExitCode, Failure> {
    let mut prewarmed = Prewarmed::default();
    task::close_inherited()?;
    loop {
        let result = match task::receive()? {
            Received::Closed => return Ok(ExitCode::SUCCESS),
            Received::Task(input) => return Ok(run_task(input, prewarmed)),
            Received::Detach(procs) => match detach(&procs) {
                Ok(false) => return Ok(ExitCode::SUCCESS),
                detached => detached.map(|_| prewarmed.is_detached = true),
            },
            Received::CreateNetwork => namespaces::new_network().map(|network| prewarmed.network = Some(network)),
        };
        if let Err(failure) = result {
            return Ok(respond(&Reporter::open()?, Err(failure)));
        }
    }
}

/// Leaves the agent's process tree and session, so that signals meant for the agent do not reach the container. Returns
/// false in the parent, which must exit.
fn detach(shim_procs: &[PathBuf]) -> Result<bool, Failure> {
    match cgroups::clone_into(CloneFlags::empty(), shim_procs).context("clone", "the shim")? {
        (CloneResult::Parent { .. }, _) => Ok(false),
        (CloneResult::Child, joining) => {
            setsid().context("start", "a session")?;
            joining.finish().map(|()| true)
        }
    }
}

fn run_task(input: TaskInput, prewarmed: Prewarmed) -> ExitCode {
    let TaskInput {
        task,
        reporter,
        streams,
        passed,
    } = input;
    let result = match task {
        Task::Launch(plan) => match plan.supervisor.clone() {
            Some(supervisor) => return supervise(&plan, &supervisor, reporter, prewarmed),
            None => shimless::launch(&plan, streams, passed),
        },
        Task::Exec(plan) => shimless::exec(&plan, streams, passed),
        Task::Hooks {
            hooks,
            state,
            must_succeed: true,
        } => hooks::run_all(&hooks, &state).map(|()| LaunchReport::Done),
        Task::Hooks { hooks, state, .. } => {
            hooks::run_and_log(&hooks, &state);
            Ok(LaunchReport::Done)
        }
    };
    respond(&reporter, result)
}

fn respond(reporter: &Reporter, result: Result<LaunchReport, Failure>) -> ExitCode {
    match result {
        Ok(report) => {
            reporter.report(&report);
            ExitCode::SUCCESS
        }
        Err(failure) => {
            reporter.report(&LaunchReport::Failed(failure));
            ExitCode::FAILURE
        }
    }
}

/// Starts the container and supervises it.
fn supervise(plan: &LaunchPlan, supervisor: &SupervisorConfig, reporter: Reporter, prewarmed: Prewarmed) -> ExitCode {
    if !prewarmed.is_detached {
        match detach(&supervisor.shim_procs) {
            Ok(true) => {}
            Ok(false) => return ExitCode::SUCCESS,
            Err(failure) => return respond(&reporter, Err(failure)),
        }
    }
    // On failure, process listings merely keep showing the shim as a spare.
    let _ = set_displayed_argument(&plan.id);
    let launched = open_log(&plan.bundle).and_then(|()| launch(plan, supervisor, prewarmed.network));
    let mut daemon = match launched {
        Ok(daemon) => daemon,
        Err(failure) => return respond(&reporter, Err(failure)),
    };
    reporter.report(&report_of(&daemon.state));
    drop(reporter);
    match daemon.serve() {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            eprintln!("shim: {failure}");
            ExitCode::FAILURE
        }
    }
}

/// Redirects stderr to the log file in the bundle.
fn open_log(bundle: &Path) -> Result<(), Failure> {
    let path = bundle.join(SHIM_LOG_FILE);
    let log = File::options().create(true).append(true).open(&path);
    log.context("open", path.display())
        .and_then(|log| dup2_stderr(log).context("write to", path.display()))
}

pub(crate) fn report_of(state: &StateRecord) -> LaunchReport {
    let StateRecord {
        pid,
        shim_pid,
        started_at_ms,
        ..
    } = *state;
    if state.is_held {
        LaunchReport::Created {
            pid,
            shim_pid,
            created_at_ms: started_at_ms,
        }
    } else {
        LaunchReport::Running {
            pid,
            shim_pid,
            started_at_ms,
        }
    }
}

fn launch(plan: &LaunchPlan, supervisor: &SupervisorConfig, network: Option<OwnedFd>) -> Result<Daemon, Failure> {
    let lock = lock_bundle(plan)?;
    let signals = prepare_self()?;
    let listener = listen_in(&plan.bundle, SOCKET_FILE, SockFlag::SOCK_NONBLOCK)?;
    let log = &supervisor.log;
    let log = LogWriter::open(log).context("open log", log.path.display())?;
    let own_pid_namespace = own_pid_namespace()?;
    let oom_kills_before = crate::daemon::oom_kills(&plan.cgroup);
    let (streams, shim_streams) = stdio::create(plan.process.tty, plan.process.stdin)?;
    let hold = plan.hold.then_some(Hold::Channel);
    lease::check(supervisor.lease.as_ref())?;
    let prepared = PreparedNamespaces::create(&plan.namespaces, network)?;
    let started = start_container(plan, prepared, streams, Vec::new(), hold)?;
    let state = record_start(plan, &started, getpid().as_raw())?;
    let (terminal, stdin, outputs) = own_streams(started.terminal, shim_streams)?;
    Ok(Daemon {
        bundle: plan.bundle.clone(),
        cgroup: plan.cgroup.clone(),
        container: Container {
            pid: started.pid,
            pidfd: started.pidfd,
            // A process that has already exited has no mount namespace.
            mounts: namespaces::open_namespace(Path::new(&format!("/proc/{}/ns/mnt", state.pid))).ok(),
            has_own_pids: plan.namespaces.pid == NamespacePlan::New,
            userns: started.userns,
        },
        held: started.held,
        poststart: (
            plan.hooks.poststart.clone(),
            hooks::state_of(plan, "running", state.pid),
        ),
        poststop: (plan.hooks.poststop.clone(), hooks::state_of(plan, "stopped", 0)),
        state,
        oom_kills_before,
        own_pid_namespace,
        signals,
        listener,
        log,
        outputs,
        attached: Vec::new(),
        stdin,
        terminal,
        clients: Vec::new(),
        execs_started: 0,
        fence: supervisor.lease.as_ref().map(Fence::new),
        lock: Some(lock),
    })
}

/// Writes the state record once the container has a process.
pub(crate) fn record_start(
    plan: &LaunchPlan,
    started: &StartedContainer,
    shim_pid: i32,
) -> Result<StateRecord, Failure> {
    let state = StateRecord {
        pid: started.pid.as_raw(),
        shim_pid,
        started_at_ms: record::wall_clock_ms(),
        start_ticks: start_ticks(started.pid.as_raw()).unwrap_or(0),
        is_held: plan.hold,
    };
    if shim_pid != 0 {
        record::reserve(&plan.bundle, EXIT_FILE)?;
    }
    record::write(&plan.bundle, STATE_FILE, &state)?;
    Ok(state)
}

/// Locks the bundle, so that two shims never run the same container. An agent that died during a launch may retry too
/// early. Waits for a shim that is about to exit.
fn lock_bundle(plan: &LaunchPlan) -> Result<Flock<File>, Failure> {
    let path = plan.bundle.join(LOCK_FILE);
    let object = path.display();
    let mut file = File::options()
        .create(true)
        .append(true)
        .open(&path)
        .context("open", &object)?;
    for _ in 0..LOCK_TRIES_MAX {
        match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(lock) => return Ok(lock),
            Err((same, Errno::EWOULDBLOCK)) => file = same,
            Err((_, errno)) => return Err(Failure::new("lock", object, errno)),
        }
        std::thread::sleep(LOCK_POLL);
    }
    Err(Failure::with_reason(
        "lock",
        object,
        "another shim is running a container in this bundle",
    ))
}

/// Makes the shim a child subreaper and returns a signalfd for SIGCHLD.
fn prepare_self() -> Result<SignalFd, Failure> {
    prctl::set_child_subreaper(true).context("become", "a subreaper")?;
    // All other signals stay pending forever, so only SIGKILL terminates the shim before its container.
    SigSet::all().thread_block().context("block", "signals")?;
    // Needs CAP_SYS_RESOURCE. Without it, the shim is still an unlikely OOM victim because of its small size.
    let _ = fs::write("/proc/self/oom_score_adj", "-999");
    let mut child_exited = SigSet::empty();
    child_exited.add(Signal::SIGCHLD);
    SignalFd::with_flags(&child_exited, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK).context("create", "a signalfd")
}

/// Listens on a socket in the bundle. Binds a relative name from within the directory, because a Unix socket address is
/// limited to 108 bytes and the path may be longer.
pub(crate) fn listen_in(bundle: &Path, name: &str, flags: SockFlag) -> Result<OwnedFd, Failure> {
    let object = bundle.join(name);
    let object = object.display();
    chdir(bundle).context("enter", bundle.display())?;
    match fs::remove_file(name) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error).context("remove", object),
        _ => {}
    }
    let flags = SockFlag::SOCK_CLOEXEC | flags;
    let listener = socket(AddressFamily::Unix, SockType::SeqPacket, flags, None).context("create", &object)?;
    let address = UnixAddr::new(name).context("build the address of", &object)?;
    bind(listener.as_raw_fd(), &address).context("bind", &object)?;
    fs::set_permissions(name, fs::Permissions::from_mode(0o600)).context("set mode of", &object)?;
    let backlog = Backlog::new(BACKLOG).context("listen on", &object)?;
    listen(&listener, backlog).context("listen on", &object)?;
    chdir("/").context("enter", "/")?;
    Ok(listener)
}

/// A container that has executed its program or is waiting to.
#[derive(Debug)]
pub(crate) struct StartedContainer {
    pub(crate) pid: nix::unistd::Pid,
    pub(crate) pidfd: OwnedFd,
    /// The terminal's master, unless it was sent to a console socket.
    pub(crate) terminal: Option<OwnedFd>,
    /// The channel on which a held container waits to be started.
    pub(crate) held: Option<Channel>,
    pub(crate) userns: Option<UserNamespace>,
}

/// Creates the container's init process and performs the setup steps that it cannot do itself.
pub(crate) fn start_container(
    plan: &LaunchPlan,
    prepared: PreparedNamespaces,
    streams: ChildStreams,
    passed: Vec<OwnedFd>,
    hold: Option<Hold>,
) -> Result<StartedContainer, Failure> {
    let InitProcess { pid, pidfd, channel } = container::start(plan, &prepared, streams, hold)?;
    drop(passed);
    let setup = complete_setup(plan, pid.as_raw(), &channel);
    let (terminal, is_held) = setup.inspect_err(|_| {
        // The process exits right after reporting the failure. Reap it so that no zombie remains.
        let _ = pidfd_send_signal(&pidfd, Signal::SIGKILL as i32);
        let _ = waitpid(pid, None);
    })?;
    Ok(StartedContainer {
        pid,
        pidfd,
        terminal,
        held: is_held.then_some(channel),
        userns: prepared.user,
    })
}

/// Handles messages until the process is held or has executed its program. Returns its terminal and whether it is held.
fn complete_setup(plan: &LaunchPlan, pid: i32, channel: &Channel) -> Result<(Option<OwnedFd>, bool), Failure> {
    let mut terminal = None;
    loop {
        match channel.receive()? {
            InitMessage::Terminal(master) => match &plan.process.console_socket {
                Some(console) => stdio::send_to_console_socket(&master, console)?,
                None => terminal = Some(master),
            },
            InitMessage::Hooks => {
                let state = hooks::state_of(plan, "creating", pid);
                hooks::run_all(&plan.hooks.prestart, &state)?;
                hooks::run_all(&plan.hooks.create_runtime, &state)?;
                channel.resume()?;
            }
            InitMessage::Created => return Ok((terminal, true)),
            InitMessage::Failed(failure) => return Err(failure),
            InitMessage::Executed => {
                if !plan.hooks.poststart.is_empty() {
                    hooks::run_and_log(&plan.hooks.poststart, &hooks::state_of(plan, "running", pid));
                }
                return Ok((terminal, false));
            }
        }
    }
}

/// The terminal's master, stdin, and the outputs to log.
type OwnStreams = (Option<OwnedFd>, Option<OwnedFd>, Vec<Output>);

fn own_streams(terminal: Option<OwnedFd>, streams: ShimStreams) -> Result<OwnStreams, Failure> {
    let named = [Stream::Stdout, Stream::Stderr];
    let mut outputs = Vec::new();
    for (fd, stream) in streams.outputs.into_iter().zip(named) {
        stdio::set_nonblocking(&fd)?;
        outputs.push(Output::new(fd, stream));
    }
    if let Some(master) = &terminal {
        stdio::set_nonblocking(master)?;
        let copy = master
            .as_fd()
            .try_clone_to_owned()
            .context("duplicate", "the terminal")?;
        outputs.push(Output::new(copy, Stream::Stdout));
    }
    Ok((terminal, streams.stdin, outputs))
}

/// Creates the socket on which a shimless container waits to be started.
pub(crate) fn start_socket(plan: &LaunchPlan) -> Result<Option<Hold>, Failure> {
    // Files from an earlier run must not be mistaken for this run's.
    for stale in [EXIT_FILE, START_SOCKET_FILE] {
        match fs::remove_file(plan.bundle.join(stale)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(error).context("remove", plan.bundle.join(stale).display());
            }
            _ => {}
        }
    }
    if !plan.hold {
        return Ok(None);
    }
    listen_in(&plan.bundle, START_SOCKET_FILE, SockFlag::empty()).map(|listener| Some(Hold::Connection(listener)))
}
