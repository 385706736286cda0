//! Input events and output actions of a container's state machine.

use std::fmt;

use gantry_model::container::HealthResult;
use gantry_model::phase::{Exit, OomCause};
use gantry_model::spec::{HealthCheck, Hook};
use gantry_model::{DurationMs, Timestamp};
use serde::{Deserialize, Serialize};

use crate::checks::{Check, CheckKind};

/// The 1-based number of a container start. Distinguishes events of a previous container from those of the current one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Attempt(pub u32);

impl fmt::Display for Attempt {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

/// The reason an operation failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// Human-readable description.
    pub reason: String,
    /// Whether a retry on this node may succeed.
    pub retryable: bool,
}

/// The state in which a restarted agent found a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecoveredContainer {
    /// The container is running.
    Running {
        /// PID of its init process.
        pid: u32,
        /// Start time.
        started_at: Timestamp,
    },
    /// The container exited while the agent was down.
    Exited(Exit),
    /// The container does not exist: it was never started, or the host rebooted.
    Missing,
}

/// Overrides for one stop.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StopOptions {
    /// Grace period before SIGKILL. Defaults to the container's own. Zero also cuts short a stop in progress.
    pub grace: Option<DurationMs>,
    /// Overrides the container's stop signal.
    pub signal: Option<i32>,
}

/// The point in a container's life at which hooks run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HookKind {
    /// After the start.
    PostStart,
    /// Before the stop signal.
    PreStop,
}

/// An input to a container's state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ContainerEvent {
    /// Start the container now, unless it is starting or has a process. Resets the restart count.
    Start,
    /// Let the current process run, but start no other.
    Finish,
    /// Stop the container and do not restart it.
    Stop(StopOptions),
    /// Stop the container and start it again, whatever its restart policy, or else end its backoff. It counts as no failure.
    Restart,
    /// The same, with this grace period and signal.
    RestartWith(StopOptions),
    /// The same, because the container has a new image or size. It counts as a restart, and resets the backoff.
    SpecChanged,
    /// The container was frozen (true) or thawed.
    Paused(bool),
    /// Image, volumes, files and network are ready.
    Prepared {
        /// The image's health check, used if the spec has none.
        image_health: Option<HealthCheck>,
    },
    /// Preparation continues, and this is how far an image is.
    FetchingImage(String),
    /// Preparation failed.
    PrepareFailed(Failure),
    /// Preparation waits for the given reason, without a limit, and the owner of the machine repeats it.
    PrepareBlocked(String),
    /// The same, if the source of a volume is missing.
    MountBlocked(String),
    /// The preparation or the start has failed with this message, because the node cannot write. That does not count as a failure, and the
    /// owner prepares the container again.
    DiskUnwritable(String),
    /// The container's init process has executed its program.
    Started {
        /// The start attempt.
        attempt: Attempt,
        /// Host PID of the init process.
        pid: u32,
        /// Start time.
        at: Timestamp,
    },
    /// The container failed to start, and none of its processes are running.
    StartFailed {
        /// The start attempt.
        attempt: Attempt,
        /// The cause.
        failure: Failure,
    },
    /// The container's init process has exited and no longer serves traffic. The exit status follows as
    /// [`ContainerEvent::Exited`] once it has been persisted, which may take a while.
    Exiting {
        /// The start attempt.
        attempt: Attempt,
    },
    /// The OOM killer has killed a process of the container. If that was its init process, the exit supersedes this.
    OomKilled(Option<OomCause>),
    /// The termination message of the exit that is reported next.
    LeftMessage(String),
    /// The container exited.
    Exited {
        /// The start attempt.
        attempt: Attempt,
        /// The exit status.
        exit: Exit,
    },
    /// A health check or probe finished.
    Checked {
        /// The start attempt.
        attempt: Attempt,
        /// Which one.
        kind: CheckKind,
        /// The result; exit code 0 is a success.
        result: HealthResult,
    },
    /// The replica listens on more ports than before.
    PortOpened {
        /// The start attempt.
        attempt: Attempt,
        /// The number of its listening TCP ports.
        open_ports: usize,
    },
    /// The hooks of one kind have run.
    HooksFinished {
        /// The start attempt.
        attempt: Attempt,
        /// Which ones.
        kind: HookKind,
        /// Why one failed.
        error: Option<String>,
    },
    /// The agent restarted and looked up the container of the last attempt.
    Recovered(RecoveredContainer),
    /// The exit that was recovered is from before a reboot of the host. Ends and resets the backoff.
    HostRebooted,
    /// The time returned by [`crate::ContainerMachine::wake_at`] has been reached.
    Tick,
}

/// An action on a container. Actions must be begun in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ContainerAction {
    /// Prepare the image, volumes, files and network. Idempotent.
    Prepare,
    /// Start the container.
    Start(Attempt),
    /// Operate on the process of this attempt.
    Process(Attempt, Operation),
}

/// An operation on a started container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    /// Wait for the exit.
    Wait,
    /// Send a stop signal.
    Signal {
        /// Overrides the container's stop signal.
        signal: Option<i32>,
        /// Whether to thaw the container afterwards, so that it handles the signal.
        thaw: bool,
    },
    /// Kill all processes in the container.
    Kill,
    /// Run a health check or probe once.
    Check(Check),
    /// Run hooks in order, until one fails.
    Hooks(HookKind, Vec<Hook>),
}
