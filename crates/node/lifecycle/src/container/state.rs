//! The stages of a container. The parent module has the transition table.

use gantry_model::Timestamp;
use serde::{Deserialize, Serialize};

use super::event::StopOptions;

/// Where a container is in its lifecycle.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Stage {
    /// Waiting to be started.
    #[default]
    Idle,
    /// The container is being prepared.
    Preparing {
        /// Time of the next attempt, or `None` while one is in progress.
        retry_at: Option<Timestamp>,
    },
    /// The container is being started.
    Starting,
    /// The container is running.
    Running {
        /// Whether its post-start hooks have not finished.
        in_hooks: bool,
    },
    /// Waiting to be restarted.
    Backoff {
        /// End of the backoff.
        until: Timestamp,
    },
    /// The container is being stopped.
    Stopping {
        /// The reason for the stop.
        cause: StopCause,
        /// Whether the stop signal waits for the pre-stop hooks.
        in_hooks: bool,
        /// When SIGKILL is sent (again).
        kill_at: Timestamp,
    },
    /// The container has no process and is not restarted automatically.
    Ended(Ending),
}

/// The reason a container is being stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StopCause {
    /// The stop was requested.
    Requested,
    /// A check or hook failed. The container may be restarted.
    Unhealthy,
}

/// How a container ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Ending {
    /// It exited with status 0.
    Completed,
    /// It was stopped, or exited when no restart was wanted.
    Stopped,
    /// It failed, and the restart policy gave up.
    Failed,
    /// It could not be started.
    Rejected,
}

/// What was last requested of a container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Goal {
    #[default]
    Run,
    Finish,
    Stop(StopOptions),
}
