//! Compares the two revisions during one attempt, by failures, overdue requests and latency.
//!
//! Each of the three has one test that can condemn the new revision and one that can clear it. Until all have cleared it, it is in doubt.

use gantry_model::DurationMs;
use gantry_model::trial::{BUCKETS_PER_SLOWDOWN, Evidence, Outcomes, SHARE_ALL};

use crate::criteria::{Criteria, FailureCriterion, LatencyCriterion};
use crate::record::Record;
use crate::statistics::{ALARM_LEVEL, Alarm, Hypotheses};

/// The increase of the rate of overdue requests that must be ruled out.
const OVERDUE_MARGIN: f64 = 0.05;

/// The support that rules out such an increase. A revision that has it gets this much with a probability of e^-3.5, or 3 %.
const CLEARING_SUPPORT: f64 = 3.5;

/// The same in place, where each success gives ten times the support. It takes 23 of them.
const IN_PLACE_CLEARING_SUPPORT: f64 = 7.0;

/// How often a response takes longer than the manifest's limit, which is meant for 5 % of them.
const LATE_RESPONSES: Hypotheses = Hypotheses { good: 0.02, bad: 0.1 };

/// How often a response takes more than 1.5 times the old revision's 75th percentile. With log-normal latencies whose sigma is 1, these
/// are the rates of an equal revision and of one that is three times as slow.
const SLOW_RESPONSES: Hypotheses = Hypotheses { good: 0.15, bad: 0.5 };

/// The support that decides about latency. It is high because these tests start again from zero, and so have many chances.
const LATENCY_SUPPORT: f64 = 9.0;

/// A revision seems slow if it has this little support for its speed after this many responses.
const SLOW_SUPPORT_MAX: f64 = 1.0;
const SLOW_REQUESTS_MIN: f64 = 10.0;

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
    /// The latencies of the new revision that those two have counted.
    timed_requests: f64,
}

impl Comparison {
    /// Ends the time for a cold start.
    pub(crate) fn set_warm(&mut self) {
        if !std::mem::replace(&mut self.is_warm, true) {
            self.new_is_overdue_more = Alarm::default();
        }
    }

    /// Adds evidence that `record` already includes.
    pub(crate) fn add(&mut self, evidence: &Evidence, record: &Record, criteria: Criteria, now: DurationMs) {
        let Evidence { old, new, step, .. } = evidence;
        if new.failed > 0 {
            self.first_failure_at.get_or_insert(now);
        } else if self.first_failure_at.is_none() {
            self.early_successes += f64::from(new.succeeded);
        }
        // Clients with session affinity can give the new revision more than its share.
        let intended = f64::from(step.share_ppm.min(SHARE_ALL)) / f64::from(SHARE_ALL);
        let share = match step.is_in_place {
            true => record.observed_share(),
            false => intended.max(record.observed_share() / SHARE_TOLERANCE),
        };
        self.new_fails_more.add(new.failed, old.failed, share);
        self.old_fails_more.add(old.failed, new.failed, 1.0 - share);
        self.new_is_overdue_more.add(new.overdue, old.overdue, share);
        self.add_failures(new, record, criteria.failures);
        let overdue = Hypotheses::around(record.usual_overdue_rate(), OVERDUE_MARGIN);
        let support = overdue.support(new.overdue.into(), new.started.into());
        self.overdue_support = (self.overdue_support + support).max(0.0);
        match criteria.latency {
            LatencyCriterion::Compared if let Some(quartile) = record.old.latencies.upper_quartile() => {
                self.add_latencies(new, quartile + BUCKETS_PER_SLOWDOWN, SLOW_RESPONSES);
            }
            LatencyCriterion::Limited(limit) => self.add_latencies(new, limit, LATE_RESPONSES),
            LatencyCriterion::Compared | LatencyCriterion::Ignored => {}
        }
    }

    fn add_failures(&mut self, new: &Outcomes, record: &Record, criterion: FailureCriterion) {
        let hypotheses = match criterion {
            FailureCriterion::Compared { margin } => Hypotheses::around(record.usual_failure_rate(), margin),
            FailureCriterion::NearUsual => Hypotheses::far_above(record.usual_failure_rate()),
            FailureCriterion::Limited(rate) => Hypotheses::beside_limit(rate),
        };
        let failed = f64::from(new.failed);
        if !record.has_outage() {
            self.failure_support += hypotheses.support(failed, failed + f64::from(new.succeeded));
        }
    }

    /// Adds the new revision's latencies, of which those above the bucket `limit` are slow.
    fn add_latencies(&mut self, new: &Outcomes, limit: usize, hypotheses: Hypotheses) {
        let counts = new.latencies.iter().copied().map(f64::from);
        let support = hypotheses.support(counts.clone().skip(limit + 1).sum(), counts.clone().sum());
        self.timed_requests += counts.sum::<f64>();
        self.speed_support = (self.speed_support + support).max(0.0);
        if self.is_warm {
            self.slowness_support = (self.slowness_support - support).max(0.0);
        }
    }

    pub(crate) fn finding(&self, record: &Record, criteria: Criteria) -> Finding {
        if let Some(reason) = self.objection(record, criteria) {
            return Finding::Bad(reason);
        }
        if self.is_fix(record) {
            return Finding::Good("it fails less often than the old one");
        }
        let needed = match criteria.failures {
            FailureCriterion::NearUsual => IN_PLACE_CLEARING_SUPPORT,
            FailureCriterion::Compared { .. } | FailureCriterion::Limited(_) => CLEARING_SUPPORT,
        };
        let is_fast = match criteria.latency {
            LatencyCriterion::Compared => {
                self.overdue_support >= CLEARING_SUPPORT && self.speed_support >= LATENCY_SUPPORT
            }
            LatencyCriterion::Limited(_) => self.speed_support >= LATENCY_SUPPORT,
            LatencyCriterion::Ignored => true,
        };
        match (criteria.failures, criteria.latency) {
            _ if self.failure_support < needed || !is_fast => Finding::InDoubt,
            (FailureCriterion::Limited(_), _) | (_, LatencyCriterion::Limited(_)) => {
                Finding::Good("it is within its limits")
            }
            (FailureCriterion::NearUsual, _) => Finding::Good("it serves its clients"),
            (FailureCriterion::Compared { .. }, _) => Finding::Good("it serves as well as the old one"),
        }
    }

    /// Returns what condemns the new revision, if anything does.
    fn objection(&self, record: &Record, criteria: Criteria) -> Option<&'static str> {
        let is_above_rate = self.failure_support <= -ALARM_LEVEL.ln();
        let is_slow = self.slowness_support >= LATENCY_SUPPORT;
        let new = &record.new.counts;
        // A revision that is only warming up answers its overdue requests in the end.
        let hangs = self.new_is_overdue_more.is_raised() && new.succeeded <= new.started / 3.0;
        let stays_overdue = self.new_is_overdue_more.is_raised() && self.is_warm;
        let of_failures = match criteria.failures {
            FailureCriterion::Compared { .. } => self
                .new_fails_more
                .is_raised()
                .then_some("it fails more often than the old one"),
            FailureCriterion::NearUsual => is_above_rate.then_some("too much of its traffic fails"),
            FailureCriterion::Limited(_) => is_above_rate.then_some("it fails more often than max_error_rate allows"),
        };
        let of_latency = match criteria.latency {
            LatencyCriterion::Ignored => None,
            _ if hangs => Some("it leaves more requests waiting"),
            LatencyCriterion::Compared if stays_overdue => Some("it leaves more requests waiting"),
            LatencyCriterion::Compared => is_slow.then_some("it stays slower"),
            LatencyCriterion::Limited(_) => is_slow.then_some("it stays slower than max_latency allows"),
        };
        of_failures.or(of_latency)
    }

    /// Returns whether the new revision's latest responses were slow, which only the end of its cold start can explain or condemn.
    pub(crate) fn seems_slow(&self) -> bool {
        self.timed_requests >= SLOW_REQUESTS_MIN && self.speed_support < SLOW_SUPPORT_MAX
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
