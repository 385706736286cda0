//! Times, durations and states in Docker's words.

use gantry_model::container::{ContainerState, ContainerStatus};
use gantry_model::phase::Health;
use gantry_model::{DurationMs, Timestamp};

const MINUTE: u64 = 60;
const HOUR: u64 = 60 * MINUTE;

/// Formats a time as `2026-11-23T10:45:16.123Z`.
#[must_use]
pub fn time(at: Timestamp) -> String {
    let millis = i64::try_from(at.0).unwrap_or(i64::MAX);
    jiff::Timestamp::from_millisecond(millis).map_or_else(|_| at.millis().to_string(), |time| format!("{time:.3}"))
}

/// Formats a duration as Docker does: `Less than a second`, `42 seconds`, `About a minute`, `3 hours`, `2 weeks`.
#[must_use]
pub fn duration(duration: DurationMs) -> String {
    let seconds = duration.0 / 1000;
    let minutes = seconds / MINUTE;
    let hours = (seconds + HOUR / 2) / HOUR;
    let days = hours / 24;
    match () {
        () if seconds < 1 => "Less than a second".to_string(),
        () if seconds == 1 => "1 second".to_string(),
        () if seconds < MINUTE => format!("{seconds} seconds"),
        () if minutes == 1 => "About a minute".to_string(),
        () if minutes < 60 => format!("{minutes} minutes"),
        () if hours == 1 => "About an hour".to_string(),
        () if hours < 48 => format!("{hours} hours"),
        () if days < 14 => format!("{days} days"),
        () if days < 60 => format!("{} weeks", days / 7),
        () if days < 730 => format!("{} months", days / 30),
        () => format!("{} years", days / 365),
    }
}

/// Formats the status in Docker's words, which scripts match on: `Up 3 minutes (healthy)`, `Exited (1) 2 hours ago`.
#[must_use]
pub fn status(state: &ContainerState, now: Timestamp) -> String {
    let since = |at: Option<Timestamp>| duration(at.map(|at| now.since(at)).unwrap_or_default());
    let code = state.exit_code.unwrap_or_default();
    match state.status {
        ContainerStatus::Running => {
            format!("Up {}{}", since(state.started_at), health(state.health))
        }
        ContainerStatus::Paused => format!("Up {} (Paused)", since(state.started_at)),
        ContainerStatus::Created => "Created".to_string(),
        ContainerStatus::Restarting => format!("Restarting ({code}) {} ago", since(state.finished_at)),
        ContainerStatus::Exited => format!("Exited ({code}) {} ago", since(state.finished_at)),
        ContainerStatus::Removing => "Removal In Progress".to_string(),
    }
}

/// Returns the health suffix for the status of a running container.
#[must_use]
pub fn health(health: Health) -> &'static str {
    match health {
        Health::None => "",
        Health::Starting => " (health: starting)",
        Health::Healthy => " (healthy)",
        Health::Unhealthy => " (unhealthy)",
    }
}

/// Returns an architecture as `uname -m` names it.
pub(crate) fn machine(architecture: &str) -> &str {
    match architecture {
        "amd64" => "x86_64",
        "arm64" => "aarch64",
        other => other,
    }
}

/// Returns the name of a health status, as in `docker ps --filter health=`.
pub(crate) const fn health_name(health: Health) -> &'static str {
    match health {
        Health::None => "none",
        Health::Starting => "starting",
        Health::Healthy => "healthy",
        Health::Unhealthy => "unhealthy",
    }
}
