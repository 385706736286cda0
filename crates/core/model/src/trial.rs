//! The trial of a new revision, which compares how it serves clients with the old one, until a verdict ends that.
//!
//! Where the two revisions may overlap, the new one runs *beside* the old one and gets a growing share of the traffic. Otherwise the trial is
//! *in place*: the first batch replaces its predecessors as usual, and the rest of the rollout waits for the verdict.
//!
//! The stored part is [`Trial`]. What the nodes measure, [`Evidence`], is sent to the leader and never stored.

use serde::{Deserialize, Serialize};

use crate::{DurationMs, Name, ServiceId};

/// The share that stands for all requests. Shares are in parts per million (ppm).
pub const SHARE_ALL: u32 = 1_000_000;

/// A request is overdue once it has waited this long for the head of its response.
pub const OVERDUE_AFTER: DurationMs = DurationMs::secs(1);

/// The period that [`TrialReport::recent_requests`] covers.
pub const RECENT_PERIOD: DurationMs = DurationMs::secs(20);

/// A node forgets the connections to a replica when it has passed none to it for this long.
pub const CONNECTION_GAP_MAX: DurationMs = DurationMs::secs(5);

/// The number of buckets of [`Outcomes::latencies`]. The last has everything above 68 s.
pub const LATENCY_BUCKETS: usize = 96;

/// A latency that is 1.5 times another is this many buckets higher.
pub const BUCKETS_PER_SLOWDOWN: usize = 4;

/// The upper bound of the first bucket, in milliseconds. Differences below it are noise of the network and the scheduler.
const LATENCY_FLOOR_MS: f64 = 5.0;

const FAILING_PATHS_MAX: usize = 5;
const PATH_LENGTH_MAX: usize = 60;

/// The stored state of a rollout's trial.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Trial {
    /// How often it has started again. Evidence counts only for its own attempt.
    pub attempt: u32,
    /// The share of the requests and new connections that the new revision gets, in ppm. It is 0 in place.
    pub share_ppm: u32,
    /// Whether new replicas replace old ones before the verdict, instead of running beside them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_in_place: bool,
    /// Whether the service has been seen to have clients.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_clients: bool,
    /// Whether the manifest names a test job that has yet to succeed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_test: bool,
    /// The service that runs that job, once it has been created.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub test_run: Option<Name>,
    /// How it has ended; `None` while it runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verdict: Option<TrialVerdict>,
    /// The figures of both revisions, after the reason for the verdict if there is one.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub summary: String,
}

/// How a trial has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TrialVerdict {
    /// The new revision serves its clients as well as the old one.
    Passed,
    /// There was too little evidence, and none against the new revision.
    NotJudged,
    /// The new revision serves its clients worse, or was still in doubt at the deadline.
    Failed,
    /// A user or the failure action has let the rollout continue regardless.
    Overridden,
}

impl Trial {
    /// Returns whether it has yet to let the rollout continue.
    #[must_use]
    pub const fn is_open(&self) -> bool {
        matches!(self.verdict, None | Some(TrialVerdict::Failed))
    }

    /// Returns whether the old revision must keep all its replicas.
    #[must_use]
    pub const fn keeps_old_revision(&self) -> bool {
        self.is_open() && !self.is_in_place
    }

    /// Returns whether it is running, and is worth waiting for. In place, a service without clients waits for nothing.
    #[must_use]
    pub const fn is_awaited(&self) -> bool {
        self.verdict.is_none() && (!self.is_in_place || self.has_clients || self.awaits_test)
    }

    /// Returns whether it is worth a word to the user.
    #[must_use]
    pub const fn is_notable(&self) -> bool {
        let is_uneventful = matches!(self.verdict, None | Some(TrialVerdict::NotJudged));
        !self.is_in_place || self.has_clients || self.awaits_test || !is_uneventful
    }

    /// Starts it again, without any figures.
    pub fn restart(&mut self) {
        *self = Self {
            attempt: self.attempt.wrapping_add(1),
            is_in_place: self.is_in_place,
            // Without that, a rollout in place would continue before the first reports.
            has_clients: self.has_clients,
            awaits_test: self.awaits_test,
            ..Self::default()
        };
    }

    /// Ends the trial.
    pub fn conclude(&mut self, verdict: TrialVerdict, summary: impl Into<String>) {
        self.share_ppm = 0;
        self.verdict = Some(verdict);
        self.summary = summary.into();
    }

    /// Describes the trial of `revision` in one line. The figures are left out until there is a verdict.
    #[must_use]
    pub fn describe(&self, revision: u32) -> String {
        let summary = &self.summary;
        match self.verdict {
            None if let Some(run) = self.test_run.as_ref().filter(|_| self.awaits_test) => {
                format!("revision {revision} is on trial, and is being tested by {run}")
            }
            None if self.is_in_place => format!("revision {revision} is on trial"),
            None if self.share_ppm == 0 => {
                format!("revision {revision} is on trial, with no share of the traffic at the moment")
            }
            None => {
                let percent = f64::from(self.share_ppm) * 100.0 / f64::from(SHARE_ALL);
                let decimals = if percent < 1.0 { 2 } else { 0 };
                format!("revision {revision} is on trial with {percent:.decimals$} % of the traffic")
            }
            Some(TrialVerdict::Passed) => format!("revision {revision} passed its trial: {summary}"),
            Some(TrialVerdict::NotJudged) => format!("revision {revision} was not judged: {summary}"),
            Some(TrialVerdict::Failed) => format!("revision {revision} failed its trial: {summary}"),
            Some(TrialVerdict::Overridden) => format!("the trial of revision {revision} was overridden: {summary}"),
        }
    }
}

/// A period of a trial in which the share does not change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TrialStep {
    /// The service on trial, which a frontend with a selector leads to under another ID.
    pub service: ServiceId,
    /// See [`Trial::is_in_place`]. Nodes then only observe the traffic.
    pub is_in_place: bool,
    /// The new revision.
    pub revision: u32,
    /// See [`Trial::attempt`].
    pub attempt: u32,
    /// See [`Trial::share_ppm`].
    pub share_ppm: u32,
}

impl Default for TrialStep {
    fn default() -> Self {
        Self {
            service: ServiceId(0),
            is_in_place: false,
            revision: 0,
            attempt: 0,
            share_ppm: 0,
        }
    }
}

/// What became of the first attempts of one revision's requests, or of its connections. Each event counts in the report that follows it,
/// so a request may start in one report and complete in another.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Outcomes {
    /// Requests that were sent.
    pub started: u32,
    /// Requests that were answered without a server error.
    pub succeeded: u32,
    /// Server errors, refused and reset connections, timeouts, and requests whose client gave up waiting.
    pub failed: u32,
    /// Those among `failed` whose connection was never accepted.
    pub refused: u32,
    /// Requests that have become overdue, whatever became of them later.
    pub overdue: u32,
    /// The successes by [`latency_bucket`], without trailing zeros.
    pub latencies: Vec<u32>,
}

impl Outcomes {
    /// Adds a latency, in microseconds.
    pub fn add_latency(&mut self, latency_us: u64) {
        let bucket = latency_bucket(latency_us);
        if self.latencies.len() <= bucket {
            self.latencies.resize(bucket + 1, 0);
        }
        self.latencies[bucket] = self.latencies[bucket].saturating_add(1);
    }
}

/// Returns the bucket of a latency in microseconds, which is below [`LATENCY_BUCKETS`].
#[must_use]
pub fn latency_bucket(latency_us: u64) -> usize {
    let slowdowns = (latency_us as f64 / 1000.0 / LATENCY_FLOOR_MS).log(1.5);
    // The conversion turns negative numbers into 0.
    ((slowdowns * BUCKETS_PER_SLOWDOWN as f64).ceil() as usize).min(LATENCY_BUCKETS - 1)
}

/// Returns the upper bound of a bucket, in milliseconds.
#[must_use]
pub fn latency_bound_ms(bucket: usize) -> f64 {
    LATENCY_FLOOR_MS * 1.5_f64.powf(bucket as f64 / BUCKETS_PER_SLOWDOWN as f64)
}

/// What one node has seen of the requests or connections that began in one step, since its previous report.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Evidence {
    /// The step.
    pub step: TrialStep,
    /// Whether it counts the TCP connections to virtual IPs and published ports, instead of the ingress's requests.
    pub is_of_connections: bool,
    /// The old revision. Its latencies are those of the replicas on the nodes of the new ones, if there are any.
    pub old: Outcomes,
    /// The new revision.
    pub new: Outcomes,
    /// Some paths of the new revision's failures; see [`add_failing_path`].
    pub failing_paths: Vec<String>,
}

/// Adds a path to a short list, unless that has it or is full. Clients choose paths, so it is shortened, and loses its query and all
/// characters that a terminal could interpret.
pub fn add_failing_path(paths: &mut Vec<String>, path: &str) {
    if paths.len() >= FAILING_PATHS_MAX {
        return;
    }
    let characters = path.chars().take_while(|character| *character != '?');
    let printable: String = characters
        .take(PATH_LENGTH_MAX)
        .filter(char::is_ascii_graphic)
        .collect();
    if !printable.is_empty() && !paths.contains(&printable) {
        paths.push(printable);
    }
}

/// A count of requests or connections.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TrafficCount {
    /// All of them.
    pub total: u32,
    /// Those that have failed.
    pub failed: u32,
}

impl std::iter::Sum for TrafficCount {
    fn sum<I: Iterator<Item = Self>>(counts: I) -> Self {
        counts.fold(Self::default(), |sum, count| Self {
            total: sum.total.saturating_add(count.total),
            failed: sum.failed.saturating_add(count.failed),
        })
    }
}

/// One node's report about the trial of one service.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TrialReport {
    /// The service's requests in the last [`RECENT_PERIOD`], which may have begun before the trial.
    pub recent_requests: TrafficCount,
    /// The connections to its old replicas since the last pause of [`CONNECTION_GAP_MAX`].
    pub recent_connections: TrafficCount,
    /// The new evidence.
    pub evidence: Vec<Evidence>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_latency_is_within_the_bound_of_its_bucket() {
        for latency_us in [5_001, 20_000, 999_999, 60_000_000] {
            let bucket = latency_bucket(latency_us);
            let latency_ms = latency_us as f64 / 1000.0;
            assert!(latency_bound_ms(bucket - 1) < latency_ms && latency_ms <= latency_bound_ms(bucket));
        }
        assert_eq!([0, 5_000, u64::MAX].map(latency_bucket), [0, 0, LATENCY_BUCKETS - 1]);
    }

    #[test]
    fn failing_paths_are_few_short_and_printable() {
        let mut paths = Vec::new();
        let long = "/x".repeat(100);
        for path in ["/a?token=secret", "/a", "/b\u{1b}\n", &long, "", "/c", "/d", "/e"] {
            add_failing_path(&mut paths, path);
        }
        assert_eq!(paths, ["/a", "/b", &long[..PATH_LENGTH_MAX], "/c", "/d"]);
    }
}
