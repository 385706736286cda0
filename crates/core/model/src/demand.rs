//! The demand for a frontend: what nodes measure, and how they treat requests that no replica can take yet.

use serde::{Deserialize, Serialize};

use crate::DurationMs;
use crate::spec::Usage;

/// How a node treats the demand for one frontend. A node measures the requests of every frontend that has a policy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DemandPolicy {
    /// Whether the node also measures the connections to the virtual IPs and published ports.
    pub counts_connections: bool,
    /// Whether demand starts replicas. Requests and connections then wait while there is no endpoint, instead of being refused.
    pub can_sleep: bool,
    /// Whether the service is asleep, or about to be. New requests and connections wait, even if endpoints are still listed.
    pub is_asleep: bool,
    /// See [`crate::spec::DemandSpec::max_concurrency`].
    pub max_concurrency: Option<u32>,
    /// The most requests that wait in the node's ingress, and the most connections that wait in its data path.
    pub queue_size: u32,
    /// The longest wait.
    pub queue_timeout: DurationMs,
}

impl DemandPolicy {
    /// Returns whether new requests and connections wait for a wake-up.
    #[must_use]
    pub const fn holds(&self, has_endpoints: bool) -> bool {
        self.is_asleep || (self.can_sleep && !has_endpoints)
    }
}

/// The requests, or the connections, that one node has seen for one frontend since its previous measurement.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Flow {
    /// How many have arrived, whatever became of them.
    pub arrived: u64,
    /// How many a replica has answered to the end. Not measured for connections.
    pub completed: u64,
    /// The sum of the times that they were in progress at replicas, in milliseconds, without time in a queue. Divided by the length of
    /// the period, it is the mean concurrency. Not measured for connections.
    pub busy_ms: u64,
    /// How many are in progress at replicas now.
    pub active: u32,
    /// How many wait for a replica now.
    pub waiting: u32,
}

impl Flow {
    /// Returns whether nothing has happened or is in progress.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        *self == Self::default()
    }

    /// Appends the period that follows this one.
    pub const fn extend(&mut self, later: &Self) {
        self.arrived = self.arrived.saturating_add(later.arrived);
        self.completed = self.completed.saturating_add(later.completed);
        self.busy_ms = self.busy_ms.saturating_add(later.busy_ms);
        self.active = later.active;
        self.waiting = later.waiting;
    }
}

/// One node's measurement of the demand for one frontend. An idle period is reported once; afterwards, silence means no demand.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DemandSample {
    /// The length of the period, which ends when the sample is sent.
    pub period: DurationMs,
    /// HTTP requests and relayed connections in the ingress, without health checks and scrapes.
    pub requests: Flow,
    /// Connections to the virtual IPs and published ports.
    pub connections: Flow,
}

impl DemandSample {
    /// Returns whether nothing has happened or is in progress.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.requests.is_idle() && self.connections.is_idle()
    }

    /// Returns how many requests and connections wait for a replica.
    #[must_use]
    pub const fn waiting(&self) -> u32 {
        self.requests.waiting.saturating_add(self.connections.waiting)
    }

    /// Returns how many requests and connections are in progress at replicas.
    #[must_use]
    pub const fn active(&self) -> u32 {
        self.requests.active.saturating_add(self.connections.active)
    }
}

/// An agent's measurement of an autoscaled replica.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UsageSample {
    /// The length of the period, which ends when the sample is sent.
    pub period: DurationMs,
    /// The mean CPU usage in the period, and the working set at its end.
    pub usage: Usage,
    /// Whether it would have used more CPU time: it was throttled at its limit, or waited for a CPU.
    pub is_saturated: bool,
}

/// The connections of one replica, as its agent has counted them for a scale-in. Fewer are lower.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Clients {
    /// Those that a stop would cut, such as streams, WebSockets and slow requests.
    pub long: u32,
    /// All that are open, including idle ones.
    pub open: u32,
}

/// Parses the output of a [metric](crate::spec::MetricTarget), and returns it in thousandths. The output of a command includes standard
/// error, so lines that are no number are ignored, but not a second number.
///
/// ```
/// # use gantry_model::demand::parse_metric;
/// assert_eq!(parse_metric("Warning: a password was given\n12\n"), Some(12_000));
/// assert_eq!(parse_metric("0.5"), Some(500));
/// for output in ["", "-1", "NaN", "inf", "1\n2", "12 jobs"] {
///     assert_eq!(parse_metric(output), None);
/// }
/// ```
#[must_use]
pub fn parse_metric(output: &str) -> Option<u64> {
    let mut numbers = output.lines().filter_map(|line| line.trim().parse::<f64>().ok());
    let number = numbers.next().filter(|_| numbers.next().is_none())?;
    (number.is_finite() && number >= 0.0).then(|| (number * 1000.0).ceil() as u64)
}
