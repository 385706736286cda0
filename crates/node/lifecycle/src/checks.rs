//! The checks of one run of a container: either a Docker health check or Kubernetes' three probes.
//!
//! Both reduce to the same three answers: whether the container has started, is ready, and has failed. A health check
//! acts as a startup and a liveness probe in one, except that it does not delay the containers after a sidecar.

use gantry_model::container::HealthResult;
use gantry_model::phase::Health;
use gantry_model::spec::{HealthCheck, Probe, Probes};
use gantry_model::{DurationMs, Timestamp, plural};
use serde::{Deserialize, Serialize};

use crate::health::HealthState;

/// Maximum length of a check's output in a status message. Docker keeps 4 KiB, but one line is enough for display.
const OUTPUT_LENGTH_MAX: usize = 256;

/// The kinds of checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CheckKind {
    /// A Docker health check.
    Health,
    /// A startup probe.
    Startup,
    /// A readiness probe.
    Readiness,
    /// A liveness probe.
    Liveness,
}

impl CheckKind {
    fn noun(self) -> &'static str {
        match self {
            Self::Health => "health check",
            Self::Startup => "startup probe",
            Self::Readiness => "readiness probe",
            Self::Liveness => "liveness probe",
        }
    }
}

/// A check to run once.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Check {
    /// A Docker health check.
    Health(HealthCheck),
    /// A probe of this kind.
    Probe(CheckKind, Probe),
}

impl Check {
    /// Returns the kind to report the result with.
    #[must_use]
    pub fn kind(&self) -> CheckKind {
        match self {
            Self::Health(_) => CheckKind::Health,
            Self::Probe(kind, _) => *kind,
        }
    }
}

/// The consequence of a check's result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Nothing to report.
    None,
    /// Why the container is not ready.
    Unready(String),
    /// Why the container should be restarted.
    Failed(String),
}

/// The state of all checks of one run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Checks {
    started_at: Timestamp,
    health_check: Option<HealthCheck>,
    health: HealthState,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    probes: Vec<ProbeState>,
    /// How many ports the replica was last seen to listen on, while the health check had yet to pass.
    #[serde(skip)]
    open_ports: usize,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ProbeState {
    kind: CheckKind,
    probe: Probe,
    next_at: Timestamp,
    #[serde(skip)]
    is_in_progress: bool,
    successes_in_row: u32,
    failures_in_row: u32,
    /// Whether the success threshold has ever been reached.
    has_passed: bool,
    /// Whether the failure threshold was reached more recently than the success threshold.
    is_failing: bool,
}

impl Checks {
    /// Creates the state for a container that has just started.
    pub(crate) fn new(health_check: Option<HealthCheck>, probes: &Probes, started_at: Timestamp) -> Self {
        let state = |(kind, probe): (CheckKind, &Option<Probe>)| {
            let probe = probe.clone()?;
            Some(ProbeState {
                kind,
                next_at: started_at.after(probe.initial_delay),
                probe,
                is_in_progress: false,
                successes_in_row: 0,
                failures_in_row: 0,
                has_passed: false,
                is_failing: false,
            })
        };
        let probes = [
            (CheckKind::Startup, &probes.startup),
            (CheckKind::Readiness, &probes.readiness),
            (CheckKind::Liveness, &probes.liveness),
        ];
        Self {
            started_at,
            health: HealthState::new(health_check.as_ref(), started_at),
            health_check,
            probes: probes.into_iter().filter_map(state).collect(),
            open_ports: 0,
        }
    }

    /// See [`HealthState::skip_early_checks`].
    pub(crate) fn skip_early(&mut self) {
        if let Some(check) = &self.health_check {
            self.health.skip_early_checks(check, self.started_at);
        }
    }

    fn passes(&self, kind: CheckKind) -> bool {
        let mut probes = self.probes.iter().filter(|probe| probe.kind == kind);
        probes.all(|probe| probe.has_passed && !probe.is_failing)
    }

    /// Returns whether the startup probe, if any, has succeeded.
    pub(crate) fn has_started(&self) -> bool {
        self.passes(CheckKind::Startup)
    }

    /// Returns whether the container may receive traffic.
    pub(crate) fn is_ready(&self) -> bool {
        self.health.is_ready() && self.has_started() && self.passes(CheckKind::Readiness)
    }

    /// Returns whether a check must succeed before the container is ready.
    pub(crate) fn decide_readiness(&self) -> bool {
        self.health_check.is_some() || self.probes.iter().any(|probe| probe.kind != CheckKind::Liveness)
    }

    /// Returns the user-visible health. A readiness probe that has never succeeded means a slow start, not a failure.
    pub(crate) fn status(&self) -> Health {
        let has_failed =
            |probe: &ProbeState| probe.is_failing && (probe.has_passed || probe.kind != CheckKind::Readiness);
        if self.probes.is_empty() {
            self.health.status()
        } else if self.probes.iter().any(has_failed) {
            Health::Unhealthy
        } else if !self.is_ready() {
            Health::Starting
        } else if self.probes.iter().any(|probe| probe.has_passed) {
            Health::Healthy
        } else {
            // A liveness probe alone has no result yet, and nothing waits for one.
            Health::None
        }
    }

    /// Returns the grace period that a probe sets for the stop after its failure.
    pub(crate) fn stop_grace(&self, kind: CheckKind) -> Option<DurationMs> {
        self.probes.iter().find(|probe| probe.kind == kind)?.probe.stop_grace
    }

    /// Returns the number of counted health check failures since the last success.
    pub(crate) fn failing_streak(&self) -> u32 {
        self.health.failures_in_row()
    }

    /// Returns when the next check is due.
    pub(crate) fn next_at(&self) -> Option<Timestamp> {
        let has_started = self.has_started();
        let probes = self.probes.iter().filter_map(|probe| probe.due_at(has_started));
        probes.chain(self.health.next_at()).min()
    }

    /// Returns the number of open ports that is known, and until when another one would bring the health check forward.
    pub(crate) fn port_wait(&self) -> Option<(usize, Timestamp)> {
        let until = self
            .health
            .next_at()
            .filter(|_| self.health.status() == Health::Starting)?;
        Some((self.open_ports, until))
    }

    /// See [`HealthState::on_port_opened`].
    pub(crate) fn on_port_opened(&mut self, open_ports: usize, now: Timestamp) {
        self.open_ports = open_ports;
        self.health.on_port_opened(now);
    }

    /// Begins the checks that are due.
    pub(crate) fn begin_due(&mut self, now: Timestamp) -> Vec<Check> {
        let mut due = Vec::new();
        if self.health.next_at().is_some_and(|at| at <= now) {
            self.health.begin(now);
            due.extend(self.health_check.clone().map(Check::Health));
        }
        let has_started = self.has_started();
        for probe in &mut self.probes {
            if probe.due_at(has_started).is_some_and(|at| at <= now) {
                probe.is_in_progress = true;
                probe.next_at = now.after(probe.probe.period);
                due.push(Check::Probe(probe.kind, probe.probe.clone()));
            }
        }
        due
    }

    /// Discards checks lost in an agent restart and schedules the next ones soon, even if the clock has changed.
    pub(crate) fn resume(&mut self, now: Timestamp) {
        if let Some(check) = &self.health_check {
            self.health.resume(check, now);
        }
        self.open_ports = 0;
        for probe in &mut self.probes {
            probe.is_in_progress = false;
            probe.next_at = probe
                .next_at
                .min(now.after(probe.probe.period.max(probe.probe.initial_delay)));
        }
    }

    /// Records a result. Ignores it if no such check is in progress.
    pub(crate) fn record(&mut self, kind: CheckKind, result: &HealthResult, now: Timestamp) -> Verdict {
        let is_success = result.exit_code == 0;
        let noun = kind.noun();
        let describe = |what: &str| with_output(&format!("{noun} {what}"), &result.output);
        let failing = || Verdict::Unready(describe("is failing"));
        let failed = |times: u32| Verdict::Failed(describe(&format!("failed {}", plural(times, "time"))));
        if let (CheckKind::Health, Some(check)) = (kind, &self.health_check) {
            // Early checks usually run before the program is up.
            let is_significant = !HealthState::is_early(check, self.started_at, now) && !self.health.is_extra();
            let status = self.health.record_result(check, is_success, self.started_at, now);
            // The container may keep running, and every new status is a write to the cluster's log.
            let streak = self.health.failures_in_row();
            let is_reported = streak <= check.retries || streak.is_power_of_two();
            return match status {
                Health::Unhealthy if is_reported => failed(streak),
                // A failure in the start period is expected, and does not count.
                Health::Starting if !is_success && is_significant && streak == 0 => {
                    Verdict::Unready(describe("has not passed yet"))
                }
                Health::Starting if !is_success && is_significant => failing(),
                Health::Unhealthy | Health::Starting | Health::Healthy | Health::None => Verdict::None,
            };
        }
        let is_awaited = |probe: &&mut ProbeState| probe.kind == kind && probe.is_in_progress;
        let Some(probe) = self.probes.iter_mut().find(is_awaited) else {
            return Verdict::None;
        };
        probe.record(is_success);
        if is_success {
            Verdict::None
        } else if probe.is_failing && kind != CheckKind::Readiness {
            failed(probe.probe.failure_threshold)
        } else if probe.is_reported() && (probe.is_failing || (!probe.has_passed && kind != CheckKind::Liveness)) {
            failing()
        } else {
            Verdict::None
        }
    }
}

impl ProbeState {
    /// The startup probe runs until it succeeds, and the others from then on.
    fn due_at(&self, has_started: bool) -> Option<Timestamp> {
        let is_active = (self.kind == CheckKind::Startup) != has_started;
        (is_active && !self.is_in_progress).then_some(self.next_at)
    }

    /// Returns whether the last failure updates the status. A probe may fail forever with a different output each time,
    /// and every new status is a write to the cluster's log.
    fn is_reported(&self) -> bool {
        self.failures_in_row == self.probe.failure_threshold || self.failures_in_row.is_power_of_two()
    }

    fn record(&mut self, is_success: bool) {
        self.is_in_progress = false;
        if is_success {
            self.successes_in_row = self.successes_in_row.saturating_add(1);
            self.failures_in_row = 0;
            if self.successes_in_row >= self.probe.success_threshold {
                self.has_passed = true;
                self.is_failing = false;
            }
        } else {
            self.successes_in_row = 0;
            self.failures_in_row = self.failures_in_row.saturating_add(1);
            self.is_failing |= self.failures_in_row >= self.probe.failure_threshold;
        }
    }
}

/// Appends a command's shortened output, if any, to a status message.
pub(crate) fn with_output(message: &str, output: &str) -> String {
    let line = output.trim();
    match line.char_indices().nth(OUTPUT_LENGTH_MAX) {
        Some((end, _)) => format!("{message}: {}…", &line[..end]),
        None if line.is_empty() => message.to_string(),
        None => format!("{message}: {line}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_output_leaves_no_colon() {
        assert_eq!(with_output("probe failed", " \n"), "probe failed");
        assert_eq!(with_output("probe failed", "refused\n"), "probe failed: refused");
    }
}
