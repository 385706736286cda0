//! What a judge has seen in all attempts: the totals for users, and the old revision's behaviour as a baseline.

use std::collections::VecDeque;

use gantry_model::DurationMs;
use gantry_model::trial::{Evidence, LATENCY_BUCKETS, Outcomes, TrafficCount, add_failing_path, latency_bound_ms};

/// The period over which rates are current.
const WINDOW: DurationMs = DurationMs::secs(2);

/// The resolution of that period, which is the interval of the nodes' reports.
const SLICE: DurationMs = DurationMs(250);

/// A percentile of fewer latencies is not used.
const LATENCIES_MIN: f64 = 20.0;

/// Latencies lose half their weight when there are more, so that the percentile follows a change of load.
const LATENCIES_MAX: f64 = 400.0;

/// A rate starts as if this many requests without an event had been seen, so that one early event does not dominate it.
const PRIOR_REQUESTS: f64 = 50.0;

/// The old revision has an outage if at least this many of its current requests fail, and more than [`OUTAGE_RATE`] of them.
const OUTAGE_FAILURES_MIN: f64 = 3.0;
const OUTAGE_RATE: f64 = 0.3;

/// Sums of [`Outcomes`].
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Counts {
    pub(crate) started: f64,
    pub(crate) succeeded: f64,
    pub(crate) failed: f64,
    pub(crate) overdue: f64,
}

impl Counts {
    fn add(&mut self, outcomes: &Outcomes) {
        self.started += f64::from(outcomes.started);
        self.succeeded += f64::from(outcomes.succeeded);
        self.failed += f64::from(outcomes.failed);
        self.overdue += f64::from(outcomes.overdue);
    }

    /// Returns the share of the completed requests that have failed.
    pub(crate) fn failure_rate(&self) -> f64 {
        self.failed / (self.failed + self.succeeded).max(1.0)
    }

    pub(crate) fn overdue_rate(&self) -> f64 {
        self.overdue / self.started.max(1.0)
    }
}

/// The recent latencies of one revision.
#[derive(Debug)]
pub(crate) struct Latencies([f64; LATENCY_BUCKETS]);

impl Default for Latencies {
    fn default() -> Self {
        Self([0.0; LATENCY_BUCKETS])
    }
}

impl Latencies {
    fn add(&mut self, counts: &[u32]) {
        let total: f64 = self.0.iter().sum();
        if total > LATENCIES_MAX {
            self.0 = self.0.map(|weight| weight * LATENCIES_MAX / 2.0 / total);
        }
        for (weight, count) in self.0.iter_mut().zip(counts) {
            *weight += f64::from(*count);
        }
    }

    /// Returns the bucket of the 75th percentile, or `None` if there are too few latencies.
    pub(crate) fn upper_quartile(&self) -> Option<usize> {
        let total: f64 = self.0.iter().sum();
        let mut below = 0.0;
        let bucket = self.0.iter().position(|weight| {
            below += weight;
            below >= 0.75 * total
        });
        bucket.filter(|_| total >= LATENCIES_MIN)
    }
}

/// Everything that is known of one revision.
#[derive(Debug, Default)]
pub(crate) struct Figures {
    pub(crate) counts: Counts,
    pub(crate) latencies: Latencies,
}

impl Figures {
    fn add(&mut self, outcomes: &Outcomes) {
        self.counts.add(outcomes);
        self.latencies.add(&outcomes.latencies);
    }

    /// Describes them in a few words. `unit` is what they count, in the plural.
    pub(crate) fn describe(&self, unit: &str) -> String {
        let counts = &self.counts;
        let mut text = format!("{} of {} {unit} failed", counts.failed, counts.started);
        if counts.overdue > 0.0 {
            text.push_str(&format!(", {} overdue", counts.overdue));
        }
        if let Some(bucket) = self.latencies.upper_quartile() {
            text.push_str(&format!(", p75 latency {:.0} ms", latency_bound_ms(bucket)));
        }
        text
    }
}

/// The reports of one [`SLICE`].
#[derive(Debug, Default)]
struct Slice {
    began_at: DurationMs,
    old: Counts,
    new: Counts,
}

/// The evidence of a whole trial about one kind of traffic.
#[derive(Debug, Default)]
pub(crate) struct Record {
    pub(crate) old: Figures,
    pub(crate) new: Figures,
    pub(crate) failing_paths: Vec<String>,
    /// The old revision outside its outages.
    baseline: Counts,
    /// The last [`WINDOW`], oldest first.
    slices: VecDeque<Slice>,
    /// When a request was last reported.
    pub(crate) used_at: DurationMs,
}

impl Record {
    pub(crate) fn add(&mut self, evidence: &Evidence, now: DurationMs) {
        self.old.add(&evidence.old);
        self.new.add(&evidence.new);
        for path in &evidence.failing_paths {
            add_failing_path(&mut self.failing_paths, path);
        }
        if evidence.old.started > 0 || evidence.new.started > 0 {
            self.used_at = now;
        }
        self.slices.retain(|slice| slice.began_at + WINDOW > now);
        let current = self.slices.pop_back_if(|slice| slice.began_at + SLICE > now);
        let mut slice = current.unwrap_or_else(|| Slice {
            began_at: now,
            ..Slice::default()
        });
        slice.old.add(&evidence.old);
        slice.new.add(&evidence.new);
        self.slices.push_back(slice);
        if !self.has_outage() {
            self.baseline.add(&evidence.old);
        }
    }

    /// Adds what the old revision did before the trial, because in place it may be gone before it has served anything more.
    pub(crate) fn add_history(&mut self, history: TrafficCount) {
        let outcomes = Outcomes {
            started: history.total,
            succeeded: history.total.saturating_sub(history.failed),
            failed: history.failed.min(history.total),
            ..Outcomes::default()
        };
        self.old.add(&outcomes);
        self.baseline.add(&outcomes);
    }

    /// Returns the requests of both revisions.
    pub(crate) fn total(&self) -> f64 {
        self.old.counts.started + self.new.counts.started
    }

    fn current(&self, count: impl Fn(&Slice) -> f64) -> f64 {
        self.slices.iter().map(count).sum()
    }

    /// Returns the requests per second of both revisions.
    pub(crate) fn request_rate(&self, now: DurationMs) -> f64 {
        let began_at = self.slices.front().map_or(now, |slice| slice.began_at);
        let period = now.saturating_sub(began_at).max(SLICE);
        self.current(|slice| slice.old.started + slice.new.started) / period.to_std().as_secs_f64()
    }

    /// Returns the share of the current requests that the new revision has really got.
    pub(crate) fn observed_share(&self) -> f64 {
        let all = self.current(|slice| slice.old.started + slice.new.started);
        self.current(|slice| slice.new.started) / all.max(1.0)
    }

    /// Returns whether the old revision fails so often right now that a comparison with it clears nothing.
    pub(crate) fn has_outage(&self) -> bool {
        let failed = self.current(|slice| slice.old.failed);
        let completed = failed + self.current(|slice| slice.old.succeeded);
        failed >= OUTAGE_FAILURES_MIN && failed > OUTAGE_RATE * completed
    }

    pub(crate) fn usual_failure_rate(&self) -> f64 {
        self.baseline.failed / (self.baseline.failed + self.baseline.succeeded + PRIOR_REQUESTS)
    }

    pub(crate) fn usual_overdue_rate(&self) -> f64 {
        self.baseline.overdue / (self.baseline.started + PRIOR_REQUESTS)
    }
}
