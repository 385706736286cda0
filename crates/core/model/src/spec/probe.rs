//! Probes and lifecycle hooks of a container, with Kubernetes' semantics and defaults.
//!
//! A network action connects from inside the replica's network namespace, unless [the behavior](super::Behavior::probes_from_node) differs.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::User;
use crate::{DurationMs, SmallMap};

/// The probes of a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Probes {
    /// Delays the other probes and readiness until it succeeds once. If it fails, the container is restarted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub startup: Option<Probe>,
    /// The replica receives traffic only while this succeeds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub readiness: Option<Probe>,
    /// If it fails, the container is restarted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub liveness: Option<Probe>,
}

impl Probes {
    /// Iterates over the probes that are set, with their field names.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, &Probe)> {
        let all = [
            ("startup", &self.startup),
            ("readiness", &self.readiness),
            ("liveness", &self.liveness),
        ];
        all.into_iter()
            .filter_map(|(name, probe)| Some((name, probe.as_ref()?)))
    }
}

/// A periodic check of a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Probe {
    /// The check.
    pub action: ProbeAction,
    /// Time from the container's start to the first check.
    pub initial_delay: DurationMs,
    /// Time between two checks.
    pub period: DurationMs,
    /// A check that takes longer fails.
    pub timeout: DurationMs,
    /// Consecutive successes after which the probe succeeds; 1 for startup and liveness probes.
    pub success_threshold: u32,
    /// Consecutive failures after which the probe fails.
    pub failure_threshold: u32,
    /// Replaces the grace period of a container that is stopped because this probe has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_grace: Option<DurationMs>,
}

impl Probe {
    /// Returns a probe with Kubernetes' defaults: no delay, 10 s period, 1 s timeout, 1 success, 3 failures.
    #[must_use]
    pub const fn with_defaults(action: ProbeAction) -> Self {
        Self {
            action,
            initial_delay: DurationMs::ZERO,
            period: DurationMs::secs(10),
            timeout: DurationMs::secs(1),
            success_threshold: 1,
            failure_threshold: 3,
            stop_grace: None,
        }
    }
}

/// One check of a probe.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum ProbeAction {
    /// Executes an argument vector in the container; exit code 0 is a success.
    Exec(Vec<String>),
    /// Sends a request.
    Http(HttpGet),
    /// Opens a TCP connection.
    Tcp {
        /// The name or address to connect to instead of the replica.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        host: Option<String>,
        /// The replica's port.
        port: u16,
    },
    /// Fails for this reason.
    Fail(String),
    /// Calls `grpc.health.v1.Health/Check` without TLS; `SERVING` is a success.
    Grpc {
        /// The replica's port.
        port: u16,
        /// The service to check; empty for the whole server.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        service: String,
    },
}

/// An HTTP `GET` request. A status from 200 to 399 is a success.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HttpGet {
    /// The name or address to connect to instead of the replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// The replica's port.
    pub port: u16,
    /// Path and query, starting with `/`.
    pub path: String,
    /// Whether to use HTTPS. The certificate is not verified.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub tls: bool,
    /// Request headers: name and value.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub headers: Vec<(String, String)>,
    /// Whether redirects to the same host are followed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub follows_redirects: bool,
    /// Whether every response is a success, whatever its status.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ignores_status: bool,
}

impl fmt::Display for HttpGet {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "GET {} on port {}", self.path, self.port)?;
        self.host.iter().try_for_each(|host| write!(formatter, " of {host}"))
    }
}

/// The lifecycle hooks of a container. Those of one list run in order, until one fails.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Hooks {
    /// Run after each start, before any probe. If one fails, the container is stopped and counts as failed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub post_start: Vec<Hook>,
    /// Run before the stop signal. Their time counts against the grace period.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pre_stop: Vec<Hook>,
}

/// One action of a lifecycle hook.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Hook {
    /// Executes a command in the container.
    Exec(ExecHook),
    /// Sends a request.
    Http(HttpGet),
    /// Fails for this reason.
    Fail(String),
    /// Waits.
    Sleep(DurationMs),
}

/// A command of a hook, as in Compose's `post_start` and `pre_stop`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExecHook {
    /// The argument vector.
    pub command: Vec<String>,
    /// Runs as this user instead of the container's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<User>,
    /// Runs with all capabilities.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub privileged: bool,
    /// Absolute path of the working directory; the container's when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub working_dir: Option<String>,
    /// Added to the container's environment.
    #[serde(default, skip_serializing_if = "SmallMap::is_empty")]
    pub environment: SmallMap<String, String>,
}
