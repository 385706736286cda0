//! Compares the two revisions during one attempt, by failures, overdue requests and latency.
//!
//! Each of the three has one test that can condemn the new revision and one that can clear it. Until all have cleared it, it is in doubt.

use gantry_model::DurationMs;
use gantry_model::trial::{BUCKETS_PER_SLOWDOWN, Evidence, Outcomes, SHARE_ALL};

use crate::record::Record;
use crate::statistics::{Alarm, Hypotheses};

/// The increase of the failure rate that must be ruled out: from 0.1 % to 3 %.
const FAILURE_MARGIN: f64 = 0.029;

/// Likewise for overdue requests.
const OVERDUE_MARGIN: f64 = 0.05;

/// The support that rules out such an increase. A revision that has it gets this much with a probability of e^-3.5, or 3 %.
const CLEARING_SUPPORT: f64 = 3.5;

/// How often a response takes more than 1.5 times the old revision's 75th percentile. With log-normal latencies whose sigma is 1, these
/// are the rates of an equal revision and of one that is three times as slow.
const SLOW_RESPONSES: Hypotheses = Hypotheses { good: 0.15, bad: 0.5 };

/// The support that decides about latency. It is high because these tests start again from zero, and so have many chances.
const LATENCY_SUPPORT: f64 = 9.0;

/// The old revision counts as broken if this share of its requests fails.
const BROKEN_RATE: f64 = 0.2;

/// The successes that a revision needs to replace a broken one.
const FIX_SUCCESSES_MIN: f64 = 5.0;

/// Failures count as one burst if they follow this many successes, and raise the alarm within [`BURST_TIME_MAX`].
const BURST_SUCCESSES_MIN: f64 = 10.0;
const BURST_TIME_MAX: DurationMs = DurationMs(1500);

/// The observed share may exceed the intended one by this factor by chance.
const SHARE_TOLERANCE: f64 = 1.5;

/// What the evidence shows, with the reason in words.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Finding {
    Good(&'static str),
    Bad(&'static str),
    InDoubt,
}

/// The state of all tests.
#[derive(Debug, Default)]
pub(crate) struct Comparison {
    /// Whether a cold start no longer excuses slow responses.
    is_warm: bool,
    /// The new revision's first failure, and its successes before that.
    first_failure_at: Option<DurationMs>,
    early_successes: f64,
    new_fails_more: Alarm,
    old_fails_more: Alarm,
    new_is_overdue_more: Alarm,
    failure_support: f64,
    /// The remaining sums never fall below zero (CUSUM), so they forget a cold start.
    overdue_support: f64,
    speed_support: f64,
    slowness_support: f64,
}

impl Comparison {
    /// Ends the time for a cold start.
    pub(crate) fn set_warm(&mut self) {
        if !std::mem::replace(&mut self.is_warm, true) {
            self.new_is_overdue_more = Alarm::default();
        }
    }

    /// Adds evidence that `record` already includes.
    pub(crate) fn add(&mut self, evidence: &Evidence, record: &Record, now: DurationMs) {
        let Evidence { old, new, step, .. } = evidence;
        if new.failed > 0 {
            self.first_failure_at.get_or_insert(now);
        } else if self.first_failure_at.is_none() {
            self.early_successes += f64::from(new.succeeded);
        }
        // Clients with session affinity can give the new revision more than its share.
        let intended = f64::from(step.share_ppm.min(SHARE_ALL)) / f64::from(SHARE_ALL);
        let share = intended.max(record.observed_share() / SHARE_TOLERANCE);
        self.new_fails_more.add(new.failed, old.failed, share);
        self.old_fails_more.add(old.failed, new.failed, 1.0 - share);
        self.new_is_overdue_more.add(new.overdue, old.overdue, share);
        if !record.has_outage() {
            let failures = Hypotheses::around(record.usual_failure_rate(), FAILURE_MARGIN);
            let failed = f64::from(new.failed);
            self.failure_support += failures.support(failed, failed + f64::from(new.succeeded));
        }
        let overdue = Hypotheses::around(record.usual_overdue_rate(), OVERDUE_MARGIN);
        let support = overdue.support(new.overdue.into(), new.started.into());
        self.overdue_support = (self.overdue_support + support).max(0.0);
        if let Some(quartile) = record.old.latencies.upper_quartile() {
            self.add_latencies(new, quartile + BUCKETS_PER_SLOWDOWN);
        }
    }

    /// Adds the new revision's latencies, of which those above the bucket `limit` are slow.
    fn add_latencies(&mut self, new: &Outcomes, limit: usize) {
        let counts = new.latencies.iter().copied().map(f64::from);
        let support = SLOW_RESPONSES.support(counts.clone().skip(limit + 1).sum(), counts.sum());
        self.speed_support = (self.speed_support + support).max(0.0);
        if self.is_warm {
            self.slowness_support = (self.slowness_support - support).max(0.0);
        }
    }

    pub(crate) fn finding(&self, record: &Record) -> Finding {
        let new = &record.new.counts;
        // A revision that is only warming up answers its overdue requests in the end.
        let hangs = new.succeeded <= new.started / 3.0;
        if self.new_fails_more.is_raised() {
            Finding::Bad("more of its requests fail")
        } else if self.new_is_overdue_more.is_raised() && (hangs || self.is_warm) {
            Finding::Bad("it leaves more requests waiting")
        } else if self.slowness_support >= LATENCY_SUPPORT {
            Finding::Bad("it stays slower")
        } else if self.is_fix(record) {
            Finding::Good("fewer of its requests fail")
        } else if self.failure_support >= CLEARING_SUPPORT
            && self.overdue_support >= CLEARING_SUPPORT
            && self.speed_support >= LATENCY_SUPPORT
        {
            Finding::Good("it serves as well as the old one")
        } else {
            Finding::InDoubt
        }
    }

    /// Returns whether the new revision has worked until a moment ago, so that an alarm may be a short fault of one replica.
    pub(crate) fn is_burst(&self, now: DurationMs) -> bool {
        self.early_successes >= BURST_SUCCESSES_MIN
            && self.first_failure_at.is_some_and(|at| now <= at + BURST_TIME_MAX)
    }

    /// Returns whether the old revision is broken, and the new one is clearly better.
    fn is_fix(&self, record: &Record) -> bool {
        let new = &record.new.counts;
        let old_rate = record.old.counts.failure_rate();
        self.old_fails_more.is_raised()
            && old_rate >= BROKEN_RATE
            && new.succeeded >= FIX_SUCCESSES_MIN
            && new.failure_rate() + new.overdue_rate() <= old_rate / 2.0
    }
}
