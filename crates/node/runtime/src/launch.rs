//! Spawns shims, sends them a task and waits for the result.

use std::fs::File;
use std::io::{ErrorKind, Seek, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use gantry_cgroup::Layout;
use gantry_model::Timestamp;
use gantry_shim::SHIM_LOG_FILE;
use gantry_shim::plan::{HookPlan, HookState, LaunchPlan, ShimlessExecPlan, Task};
use gantry_shim::wire::{LaunchReport, MESSAGE_LENGTH_MAX, ShimCommand, TaskHeader};
use gantry_sys::{Errno, socket};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socketpair};

use crate::handle::readable_within;
use crate::prepare::{ensure_dir, shim_group};
use crate::{LaunchError, embed};

/// A container that is running or, if held, created.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Launched {
    /// The shim's PID, or 0 if there is no shim.
    pub shim_pid: u32,
    /// PID of the container's init process in this process's PID namespace.
    pub pid: u32,
    /// When the container executed its program or, if held, was created.
    pub started_at: Timestamp,
    /// Whether the container is waiting to be started.
    pub is_held: bool,
}

/// Descriptors that a shimless process inherits.
#[derive(Debug, Default)]
pub struct PassedFds {
    /// Stdin, stdout and stderr. Defaults to `/dev/null`. Ignored if the process has a terminal.
    pub stdio: Option<[OwnedFd; 3]>,
    /// Descriptors from 3 upwards. Their number must equal the plan's `passed_fds`.
    pub extra: Vec<OwnedFd>,
}

/// The argument that process listings show for a spare shim. It has the length of a replica ID, which later replaces
/// it.
pub const SPARE_SHIM_ARG: &str = "waiting-spare";

/// A spawned shim that waits for its task, so that it starts up while the caller prepares the task. If dropped without
/// a task, it exits and leaves nothing behind.
#[derive(Debug)]
pub struct Shim {
    program: PathBuf,
    child: Child,
    /// The control socket. `None` once the shim should exit.
    control: Option<OwnedFd>,
}

impl Shim {
    /// Spawns the shim of a container, with its log in the bundle. Creates the bundle if missing.
    ///
    /// # Errors
    /// Fails if the shim cannot be run or its log cannot be opened.
    pub fn for_bundle(program: &Path, id: &str, bundle: &Path) -> Result<Self, LaunchError> {
        ensure_dir(bundle, 0o700)?;
        let path = bundle.join(SHIM_LOG_FILE);
        let log = File::options().create(true).append(true).open(&path);
        let log = log.map_err(LaunchError::io("open", &path))?;
        Self::spawn(program, id, log.into())
    }

    /// Spawns a spare shim for the next supervised container, in the shared shim cgroup below `cgroup_parent`.
    ///
    /// # Errors
    /// Fails if the shim cannot be run or the cgroup cannot be created. If the shim exits immediately,
    /// [`Shim::is_waiting`] returns false and [`Shim::launch`] reports how it exited.
    pub fn spare(program: &Path, layout: &Layout, cgroup_parent: &str) -> Result<Self, LaunchError> {
        let procs = shim_group(layout, cgroup_parent)?;
        let shim = Self::spawn(program, SPARE_SHIM_ARG, Stdio::inherit())?;
        match shim.send(&ShimCommand::Detach(procs)) {
            // Treat it like a shim that exits slightly later.
            Err(LaunchError::Spawn { source, .. }) if is_hung_up(&source) => Ok(shim),
            result => result.map(|()| shim),
        }
    }

    fn spawn(program: &Path, id: &str, stderr: Stdio) -> Result<Self, LaunchError> {
        let failed = |source| LaunchError::Spawn {
            path: program.to_path_buf(),
            source,
        };
        let (control, shim_end) = socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC)
            .map_err(|errno| failed(errno.into()))?;
        let (mount, read_only_program) = embed::mount_read_only(program).map_err(failed)?;
        let child = Command::new(read_only_program)
            .arg0(program)
            .arg(id)
            .env_clear()
            .stdin(shim_end)
            .stdout(Stdio::null())
            .stderr(stderr)
            .spawn()
            .map_err(failed)?;
        drop(mount);
        Ok(Self {
            program: program.to_path_buf(),
            child,
            control: Some(control),
        })
    }

    /// Waits until the shim has detached from this process's tree, leaving no child behind.
    ///
    /// # Errors
    /// Fails if the wait fails.
    pub fn wait_detached(&mut self) -> Result<(), LaunchError> {
        let status = self.child.wait();
        status.map(drop).map_err(|source| self.spawn_failed(source))
    }

    /// Returns whether the shim is still waiting for a task.
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        // Any message before the task is a failure report.
        let is_idle =
            |control: &OwnedFd| readable_within(control, Duration::ZERO).is_ok_and(|is_readable| !is_readable);
        self.control.as_ref().is_some_and(is_idle)
    }

    /// Makes the shim create an empty network namespace while the caller prepares the rest. Do not use this for a
    /// container with its own user namespace, which must own the network namespace.
    ///
    /// # Errors
    /// Fails if the shim has exited. Failures in the shim are reported by [`Shim::launch`].
    pub fn create_network(&self) -> Result<(), LaunchError> {
        self.send(&ShimCommand::CreateNetwork)
    }

    fn send(&self, command: &ShimCommand) -> Result<(), LaunchError> {
        let Some(control) = &self.control else { return Ok(()) };
        let text = serde_json::to_vec(command).map_err(std::io::Error::from);
        let sent = text.and_then(|text| socket::send(control, &text, &[]).map_err(Into::into));
        sent.map_err(|source| self.spawn_failed(source))
    }

    fn spawn_failed(&self, source: std::io::Error) -> LaunchError {
        LaunchError::Spawn {
            path: self.program.clone(),
            source,
        }
    }

    /// Starts the container, and returns once its process has executed its program or, if held, is waiting to. Takes a
    /// few milliseconds, plus the time to populate the slowest volume from the image.
    ///
    /// # Errors
    /// Fails if a step failed. Nothing is running then, and the resources from [`crate::prepare`] remain for a retry or
    /// for [`crate::Handle::delete`].
    pub fn launch(self, plan: &LaunchPlan) -> Result<Launched, LaunchError> {
        self.launch_with(plan, PassedFds::default())
    }

    /// Like [`Shim::launch`], for a shimless container that inherits descriptors. The container is reparented to the
    /// nearest child subreaper, which may be this process.
    ///
    /// # Errors
    /// See [`Shim::launch`].
    pub fn launch_with(self, plan: &LaunchPlan, fds: PassedFds) -> Result<Launched, LaunchError> {
        let program = self.program.clone();
        launched(&program, self.run(&Task::Launch(Box::new(plan.clone())), fds)?)
    }

    /// Sends the task and receives the response.
    fn run(mut self, task: &Task, fds: PassedFds) -> Result<LaunchReport, LaunchError> {
        let control = self.control.take();
        let control = control.ok_or_else(|| self.spawn_failed(ErrorKind::NotConnected.into()))?;
        let delivered = deliver(&control, task, &fds);
        drop(fds);
        let mut buffer = vec![0; MESSAGE_LENGTH_MAX];
        let received = match delivered {
            // A shim that has already exited may have reported why. Otherwise its exit status is more informative.
            Err(error) if !is_hung_up(&error) => {
                return Err(self.spawn_failed(error));
            }
            Ok(()) | Err(_) => match socket::receive(&control, &mut buffer) {
                // The shim exited with a command unread. That error is reported once, before the shim's response.
                Err(Errno::ECONNRESET) => socket::receive(&control, &mut buffer),
                received => received,
            },
        };
        // The spawned process only forks the daemon and exits, or has finished its task by now.
        let status = self.child.wait().map_err(|source| self.spawn_failed(source))?;
        let no_response = |detail: String| LaunchError::NoResponse {
            path: self.program.clone(),
            detail,
            log: log_of(task).unwrap_or_default(),
        };
        match received {
            Ok((0, _)) => Err(no_response(status.to_string())),
            Ok((length, _)) => match serde_json::from_slice(&buffer[..length]) {
                Ok(LaunchReport::Failed(failure)) => Err(LaunchError::Step(failure)),
                Ok(report) => Ok(report),
                Err(error) => Err(no_response(error.to_string())),
            },
            Err(errno) => Err(no_response(errno.to_string())),
        }
    }
}

fn is_hung_up(error: &std::io::Error) -> bool {
    matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset)
}

impl Drop for Shim {
    fn drop(&mut self) {
        // The shim exits when its control socket closes, even if it has detached. A child that was already reaped is
        // not waited for again.
        self.control = None;
        drop(self.child.wait());
    }
}

/// Spawns a shim and starts a container with it, like [`Shim::launch`].
///
/// # Errors
/// See [`Shim::for_bundle`] and [`Shim::launch`].
pub fn launch(shim: &Path, plan: &LaunchPlan) -> Result<Launched, LaunchError> {
    Shim::for_bundle(shim, &plan.id, &plan.bundle)?.launch(plan)
}

/// Returns the shim's log file, or `None` if it logs to this process's stderr.
fn log_of(task: &Task) -> Option<PathBuf> {
    match task {
        Task::Launch(plan) => Some(plan.bundle.join(SHIM_LOG_FILE)),
        Task::Exec(_) | Task::Hooks { .. } => None,
    }
}

/// Starts an additional process in a shimless container and returns once it has executed its program. The process is
/// reparented to the nearest child subreaper.
///
/// # Errors
/// Fails if a step failed. Nothing is running then.
pub fn exec_shimless(shim: &Path, id: &str, plan: ShimlessExecPlan, fds: PassedFds) -> Result<Launched, LaunchError> {
    let task = Task::Exec(Box::new(plan));
    launched(shim, Shim::spawn(shim, id, Stdio::inherit())?.run(&task, fds)?)
}

/// Runs a container's hooks in sequence on the host.
///
/// # Errors
/// Returns the first failure if `must_succeed` is set.
pub fn run_hooks(shim: &Path, hooks: &[HookPlan], state: &HookState, must_succeed: bool) -> Result<(), LaunchError> {
    if hooks.is_empty() {
        return Ok(());
    }
    let task = Task::Hooks {
        hooks: hooks.to_vec(),
        state: state.clone(),
        must_succeed,
    };
    Shim::spawn(shim, &state.id, Stdio::inherit())?
        .run(&task, PassedFds::default())
        .map(drop)
}

fn launched(shim: &Path, report: LaunchReport) -> Result<Launched, LaunchError> {
    let launched = |pid, shim_pid, at_ms, is_held| Launched {
        shim_pid: u32::try_from(shim_pid).unwrap_or(0),
        pid: u32::try_from(pid).unwrap_or(0),
        started_at: Timestamp(at_ms),
        is_held,
    };
    match report {
        LaunchReport::Running {
            pid,
            shim_pid,
            started_at_ms,
        } => Ok(launched(pid, shim_pid, started_at_ms, false)),
        LaunchReport::Created {
            pid,
            shim_pid,
            created_at_ms,
        } => Ok(launched(pid, shim_pid, created_at_ms, true)),
        LaunchReport::Failed(failure) => Err(LaunchError::Step(failure)),
        LaunchReport::Done => Err(LaunchError::NoResponse {
            path: shim.to_path_buf(),
            detail: "unexpected launch report".to_string(),
            log: shim.to_path_buf(),
        }),
    }
}

/// Queues the task on the socket. See [`TaskHeader`] for the order of the descriptors.
fn deliver(control: &OwnedFd, task: &Task, fds: &PassedFds) -> std::io::Result<()> {
    let file = task_file(task)?;
    let mut all: Vec<BorrowedFd<'_>> = fds.extra.iter().map(AsFd::as_fd).collect();
    all.push(file.as_fd());
    all.extend(fds.stdio.iter().flatten().map(AsFd::as_fd));
    if all.len() > socket::FDS_MAX {
        return Err(std::io::Error::other(format!(
            "too many file descriptors: {}",
            all.len()
        )));
    }
    let delivery = TaskHeader {
        passed_fds: u32::try_from(fds.extra.len()).unwrap_or(u32::MAX),
        has_stdio: fds.stdio.is_some(),
    };
    socket::send(control, &serde_json::to_vec(&ShimCommand::Task(delivery))?, &all).map_err(Into::into)
}

/// Writes the task to a memfd, because it contains secrets that must not reach a disk.
fn task_file(task: &Task) -> std::io::Result<File> {
    let mut file = File::from(memfd_create(c"task", MFdFlags::MFD_CLOEXEC)?);
    file.write_all(&serde_json::to_vec(task)?)?;
    file.rewind()?;
    Ok(file)
}
