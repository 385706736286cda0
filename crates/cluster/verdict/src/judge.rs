//! Runs one trial: raises the share, pauses after a first alarm, and gives the verdict.

use gantry_model::DurationMs;
use gantry_model::trial::{Evidence, RECENT_PERIOD, SHARE_ALL, Trial, TrialVerdict};

use crate::comparison::{Comparison, Finding};
use crate::record::Record;

/// A service with fewer recent requests has no clients whose verdict would be worth a wait.
const CLIENT_REQUESTS_MIN: f64 = 5.0;

/// How long the nodes' reports are awaited before that is concluded. Their counts of recent requests lag, and start with the agent.
const LISTEN_TIME: DurationMs = DurationMs(750);

/// The requests per second that the new revision gets at first. A fixed share would fail the more requests the busier the service is.
const FIRST_RATE: f64 = 2.0;

/// That rate doubles in this time.
const DOUBLING_TIME: DurationMs = DurationMs::secs(2);

/// The interval between changes of the share, each of which is a write.
const STEP_TIME: DurationMs = DurationMs::secs(1);

/// The largest share. The old revision must keep enough requests for the comparison.
const SHARE_MAX: f64 = 1.0 / 3.0;

/// The pause before another attempt, which outlasts a short fault of one replica.
const RETRY_PAUSE: DurationMs = DurationMs::secs(3);

/// How long a revision may be slow after its first request.
const WARM_UP_TIME: DurationMs = DurationMs::secs(65);

/// A revision that has had fewer than [`JUDGED_REQUESTS_MIN`] requests after this time is not judged, if none has gone wrong.
const SPARSE_TRIAL_TIME: DurationMs = DurationMs::secs(30);

/// Clearing a revision of failures takes about 120 requests.
const JUDGED_REQUESTS_MIN: f64 = 150.0;

/// After this time without any request, the clients have left.
const SILENCE_MAX: DurationMs = DurationMs::secs(10);

/// What the leader knows about a trial besides its evidence.
#[derive(Debug, Clone, Copy)]
pub struct Situation {
    /// The largest share that the ready replicas of the new revision may get, from 0 to 1. It is 0 if there are none.
    pub capacity: f64,
    /// The service's requests in the last [`RECENT_PERIOD`] on all nodes; `None` while their first reports are awaited.
    pub recent_requests: Option<u64>,
    /// A revision that is still in doubt this long after its first request fails. Zero is unlimited.
    pub deadline: DurationMs,
}

/// The judge of one trial. All times are readings of one monotonic clock.
#[derive(Debug)]
pub struct Judge {
    trial: Trial,
    record: Record,
    comparison: Comparison,
    /// When all nodes had sent their first report.
    reported_at: Option<DurationMs>,
    /// When the new revision first got a share.
    began_at: Option<DurationMs>,
    /// When the current attempt began, or will after its pause.
    attempt_at: DurationMs,
    /// When the share is next raised.
    step_at: DurationMs,
    /// The attempts that have ended with an alarm.
    alarms: u32,
}

impl Judge {
    /// Creates a judge that continues the stored attempt without any evidence, from the smallest share.
    #[must_use]
    pub fn new(attempt: u32) -> Self {
        Self {
            trial: Trial {
                attempt,
                ..Trial::default()
            },
            record: Record::default(),
            comparison: Comparison::default(),
            reported_at: None,
            began_at: None,
            attempt_at: DurationMs::ZERO,
            step_at: DurationMs::ZERO,
            alarms: 0,
        }
    }

    /// Adds evidence about the revision on trial.
    pub fn record(&mut self, evidence: &Evidence, now: DurationMs) {
        self.record.add(evidence, now);
        if evidence.step.attempt == self.trial.attempt && evidence.step.share_ppm > 0 {
            self.comparison.add(evidence, &self.record, now);
        }
    }

    /// Returns the trial as it should be stored. Once it has a verdict, it no longer changes.
    pub fn decide(&mut self, situation: &Situation, now: DurationMs) -> &Trial {
        if self.trial.verdict.is_none() {
            self.advance(situation, now);
        }
        &self.trial
    }

    fn advance(&mut self, situation: &Situation, now: DurationMs) {
        let Some(began_at) = self.began_at else {
            return self.begin(situation, now);
        };
        let age = now.saturating_sub(began_at);
        if age >= WARM_UP_TIME {
            self.comparison.set_warm();
        }
        match self.comparison.finding(&self.record) {
            Finding::Good(reason) => self.conclude(TrialVerdict::Passed, reason),
            Finding::Bad(reason) if self.is_last_attempt(now) => self.conclude(TrialVerdict::Failed, reason),
            Finding::Bad(_) => self.retry(now),
            Finding::InDoubt
                if situation.capacity > 0.0 && self.lacks_traffic(began_at, now) && self.is_faultless() =>
            {
                self.conclude(TrialVerdict::NotJudged, "it got too few requests");
            }
            Finding::InDoubt if situation.deadline != DurationMs::ZERO && age >= situation.deadline => {
                let reason = format!("it was still in doubt after {}", situation.deadline);
                self.conclude(TrialVerdict::Failed, &reason);
            }
            Finding::InDoubt => self.set_share(situation, now),
        }
    }

    /// Starts the first attempt once a new replica is ready, unless the service has no clients.
    fn begin(&mut self, situation: &Situation, now: DurationMs) {
        let Some(recent) = situation.recent_requests else {
            return;
        };
        let reported_at = *self.reported_at.get_or_insert(now);
        if situation.capacity <= 0.0 {
            return;
        }
        // The first share needs the current rate, which is higher than the recent one if the clients have just come.
        let has_listened = now >= reported_at + LISTEN_TIME;
        let is_busy = self.record.old.counts.started >= CLIENT_REQUESTS_MIN;
        if is_busy || (has_listened && recent as f64 >= CLIENT_REQUESTS_MIN) {
            self.began_at = Some(now);
            self.attempt_at = now;
            self.set_share(situation, now);
        } else if has_listened {
            let reason = "the service gets almost no requests through the ingress";
            self.trial.conclude(TrialVerdict::NotJudged, reason);
        }
    }

    /// The second alarm condemns, unless it is a burst. The third always does.
    fn is_last_attempt(&self, now: DurationMs) -> bool {
        self.alarms > u32::from(self.comparison.is_burst(now))
    }

    fn retry(&mut self, now: DurationMs) {
        self.alarms += 1;
        self.comparison = Comparison::default();
        self.attempt_at = now + RETRY_PAUSE;
        self.step_at = self.attempt_at;
        self.trial.attempt = self.trial.attempt.wrapping_add(1);
        self.trial.share_ppm = 0;
        self.trial.summary = self.record.to_string();
    }

    fn set_share(&mut self, situation: &Situation, now: DurationMs) {
        if now < self.step_at {
            return;
        }
        self.step_at = now + STEP_TIME;
        let recent_rate = situation.recent_requests.unwrap_or(0) as f64 / RECENT_PERIOD.to_std().as_secs_f64();
        let rate = self.record.request_rate(now).max(recent_rate).max(FIRST_RATE);
        let doublings = now.saturating_sub(self.attempt_at).0 as f64 / DOUBLING_TIME.0 as f64;
        let share = (FIRST_RATE * doublings.exp2() / rate)
            .min(SHARE_MAX)
            .min(situation.capacity);
        self.trial.share_ppm = (share * f64::from(SHARE_ALL)).ceil() as u32;
        self.trial.summary = self.record.to_string();
    }

    fn lacks_traffic(&self, began_at: DurationMs, now: DurationMs) -> bool {
        let is_sparse = now >= began_at + SPARSE_TRIAL_TIME && self.record.new.counts.started < JUDGED_REQUESTS_MIN;
        is_sparse || now >= self.record.used_at.max(began_at) + SILENCE_MAX
    }

    /// Returns whether nothing speaks against the new revision. Overdue requests are normal if the old revision has them too.
    fn is_faultless(&self) -> bool {
        let new = &self.record.new.counts;
        self.alarms == 0 && new.failed == 0.0 && new.overdue_rate() <= 2.0 * self.record.old.counts.overdue_rate()
    }

    fn conclude(&mut self, verdict: TrialVerdict, reason: &str) {
        self.trial.conclude(verdict, format!("{reason} ({})", self.record));
    }
}
