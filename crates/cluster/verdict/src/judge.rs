//! Runs one trial: raises the share, pauses after a first alarm, and gives the verdict.
//!
//! Requests and connections are compared separately. Either can condemn the new revision. Only the requests can clear it if there are any,
//! because a connection succeeds whatever is answered on it.

use gantry_model::DurationMs;
use gantry_model::spec::TrialConfig;
use gantry_model::trial::{CONNECTION_GAP_MAX, Evidence, RECENT_PERIOD, SHARE_ALL, Trial, TrialVerdict};

use crate::comparison::{Comparison, Finding};
use crate::criteria::Criteria;
use crate::record::{Figures, Record};
use crate::situation::{RecentTraffic, Situation};

/// A service with fewer recent requests, and fewer connections, has no clients whose verdict would be worth a wait.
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

/// The same in place. A verdict withdraws no traffic there, so patience costs the clients nothing.
const IN_PLACE_RETRY_PAUSE: DurationMs = DurationMs::secs(10);

/// How long a revision may be slow, or refuse connections, after its first request.
const WARM_UP_TIME: DurationMs = DurationMs::secs(65);

/// A revision that has had fewer than [`JUDGED_REQUESTS_MIN`] requests after this time is not judged, if none has gone wrong.
const SPARSE_TRIAL_TIME: DurationMs = DurationMs::secs(30);

/// Clearing a revision of failures takes about 120 requests.
const JUDGED_REQUESTS_MIN: f64 = 150.0;

/// After this time without any request, the clients have left.
const SILENCE_MAX: DurationMs = DurationMs::secs(10);

/// A revision that has refused a connection cannot go unjudged for this long. It includes a [`RETRY_PAUSE`].
const REFUSAL_QUIET_TIME: DurationMs = DurationMs::secs(8);

/// The requests or the connections of a trial.
#[derive(Debug)]
struct Traffic {
    criteria: Criteria,
    record: Record,
    comparison: Comparison,
}

impl Traffic {
    fn new(criteria: Criteria) -> Self {
        Self {
            criteria,
            record: Record::default(),
            comparison: Comparison::default(),
        }
    }

    fn finding(&self) -> Finding {
        self.comparison.finding(&self.record, self.criteria)
    }

    /// Returns whether any of it has gone wrong. Overdue requests are normal if the old revision has them too.
    fn has_faults(&self) -> bool {
        let new = &self.record.new.counts;
        new.failed > 0.0 || new.overdue_rate() > 2.0 * self.record.old.counts.overdue_rate()
    }
}

/// The judge of one trial. All times are readings of one monotonic clock.
#[derive(Debug)]
pub struct Judge {
    trial: Trial,
    requests: Traffic,
    connections: Traffic,
    /// The nodes' first reports.
    history: Option<RecentTraffic>,
    /// Since when the nodes would have reported a client.
    listening_since: Option<DurationMs>,
    /// When the new revision first got traffic.
    began_at: Option<DurationMs>,
    /// When the current attempt began, or will after its pause.
    attempt_at: DurationMs,
    /// When the share is next raised.
    step_at: DurationMs,
    /// The attempts that have ended with an alarm.
    alarms: u32,
    /// Whether the new revision has refused a connection while it may be starting, and has accepted none since.
    is_refusing: bool,
    /// When it last did that.
    refused_at: Option<DurationMs>,
}

impl Judge {
    /// Creates a judge that continues the attempt of a stored trial without any evidence, from the smallest share. It leaves the fields
    /// about the test job to its caller.
    #[must_use]
    pub fn new(stored: &Trial, config: &TrialConfig) -> Self {
        Self {
            trial: Trial {
                attempt: stored.attempt,
                is_in_place: stored.is_in_place,
                has_clients: stored.has_clients,
                ..Trial::default()
            },
            requests: Traffic::new(Criteria::for_requests(config, stored.is_in_place)),
            connections: Traffic::new(Criteria::for_connections(config, stored.is_in_place)),
            history: None,
            listening_since: None,
            began_at: None,
            attempt_at: DurationMs::ZERO,
            step_at: DurationMs::ZERO,
            alarms: 0,
            is_refusing: false,
            refused_at: None,
        }
    }

    /// Adds evidence about the revision on trial.
    pub fn record(&mut self, evidence: &Evidence, now: DurationMs) {
        if self.trial.verdict.is_some() {
            return;
        }
        let has_share = evidence.step.share_ppm > 0 || (self.trial.is_in_place && now >= self.attempt_at);
        let is_current = has_share && evidence.step.attempt == self.trial.attempt;
        if self.is_start_up(evidence, now) {
            self.is_refusing = evidence.new.succeeded == 0;
            self.refused_at = Some(now);
            self.forget_attempt();
            if is_current && !self.trial.is_in_place {
                self.pause(now);
            }
            return;
        }
        let traffic = match evidence.is_of_connections {
            true => &mut self.connections,
            false => &mut self.requests,
        };
        self.is_refusing &= evidence.new.succeeded == 0;
        traffic.record.add(evidence, now);
        if is_current {
            traffic.comparison.add(evidence, &traffic.record, traffic.criteria, now);
        }
    }

    /// Returns whether connections were refused by a replica that may still be starting. Without a health check or a known port, a replica
    /// is ready before its program listens.
    fn is_start_up(&self, evidence: &Evidence, now: DurationMs) -> bool {
        let is_mostly_refused = evidence.new.refused > evidence.new.failed / 2;
        let is_possible = match evidence.is_of_connections {
            // Clients may keep trying a port that no revision opens.
            true => evidence.old.failed == 0 && self.connections.record.usual_failure_rate() <= 0.05,
            // A replica beside the old ones is not ready until it listens on the ports of its rules.
            false => self.trial.is_in_place,
        };
        is_mostly_refused && is_possible && !self.is_warm(now)
    }

    fn is_warm(&self, now: DurationMs) -> bool {
        self.began_at.is_some_and(|at| now >= at + WARM_UP_TIME)
    }

    /// Returns the trial as it should be stored. Once it has a verdict, it no longer changes.
    pub fn decide(&mut self, situation: &Situation, now: DurationMs) -> &Trial {
        if self.trial.verdict.is_none() {
            match self.began_at {
                Some(began_at) => self.advance(situation, began_at, now),
                None => self.begin(situation, now),
            }
        }
        &self.trial
    }

    /// Starts the first attempt once a new replica is ready, unless the service has no clients.
    fn begin(&mut self, situation: &Situation, now: DurationMs) {
        let Some(recent) = situation.recent else { return };
        if self.history.is_none() && self.trial.is_in_place && !situation.is_recent_mixed {
            self.requests.record.add_history(recent.requests);
            self.connections.record.add_history(recent.connections);
        }
        self.history.get_or_insert(recent);
        let is_busy = self.requests.record.total().max(self.connections.record.total()) >= CLIENT_REQUESTS_MIN;
        let was_busy = f64::from(recent.requests.total.max(recent.connections.total)) >= CLIENT_REQUESTS_MIN;
        self.trial.has_clients |= is_busy || was_busy;
        let is_ready = situation.capacity > 0.0;
        // In place, no replica may have been there to get a request.
        if is_ready || !self.trial.is_in_place {
            self.listening_since.get_or_insert(now);
        }
        // The first share needs the current rate, which is higher than the recent one if the clients have just come.
        let has_listened = self.listening_since.is_some_and(|since| now >= since + LISTEN_TIME);
        // The counts of recent connections do not lag.
        let knows_clients = has_listened || !(situation.has_ingress || self.trial.is_in_place);
        if is_ready && (is_busy || (has_listened && self.trial.has_clients)) {
            self.began_at = Some(now);
            self.attempt_at = now;
            self.set_share(situation, now);
        } else if is_ready && knows_clients && !self.trial.has_clients {
            let reason = "the service gets almost no requests or new connections";
            self.trial.conclude(TrialVerdict::NotJudged, reason);
        }
    }

    fn advance(&mut self, situation: &Situation, began_at: DurationMs, now: DurationMs) {
        if self.is_warm(now) {
            self.requests.comparison.set_warm();
        }
        if situation.new_crashes.out_of_memory > 0 && situation.old_crashes.out_of_memory == 0 {
            return self.conclude(TrialVerdict::Failed, "it runs out of memory", situation);
        }
        let is_late = situation.deadline != DurationMs::ZERO && now >= began_at + situation.deadline;
        match self.finding() {
            Finding::Good(reason) => self.conclude(TrialVerdict::Passed, reason, situation),
            Finding::Bad(reason) if self.is_last_attempt(now) => self.conclude(TrialVerdict::Failed, reason, situation),
            Finding::Bad(_) => {
                self.alarms += 1;
                self.pause(now);
                self.trial.summary = self.figures(situation);
            }
            Finding::InDoubt
                if situation.capacity > 0.0 && self.lacks_traffic(began_at, now) && self.is_faultless(now) =>
            {
                self.conclude(TrialVerdict::NotJudged, "it got too little traffic", situation);
            }
            Finding::InDoubt if is_late => {
                let reason = format!("it was still in doubt after {}", situation.deadline);
                self.conclude(TrialVerdict::Failed, &reason, situation);
            }
            Finding::InDoubt => self.set_share(situation, now),
        }
    }

    fn finding(&self) -> Finding {
        match (self.requests.finding(), self.connections.finding()) {
            (bad @ Finding::Bad(_), _) | (_, bad @ Finding::Bad(_)) => bad,
            (of_requests, _) if self.has_requests() => of_requests,
            (_, of_connections) => of_connections,
        }
    }

    /// Returns whether the requests decide the trial.
    fn has_requests(&self) -> bool {
        let earlier = self.history.map_or(0, |recent| recent.requests.total);
        self.requests.record.total().max(earlier.into()) >= CLIENT_REQUESTS_MIN || self.requests.has_faults()
    }

    /// The second alarm condemns, unless it is a burst. The third always does.
    fn is_last_attempt(&self, now: DurationMs) -> bool {
        let is_burst = |traffic: &Traffic| traffic.comparison.is_burst(now);
        self.alarms > u32::from(is_burst(&self.requests) || is_burst(&self.connections))
    }

    fn forget_attempt(&mut self) {
        self.requests.comparison = Comparison::default();
        self.connections.comparison = Comparison::default();
    }

    /// Ends the attempt, and withdraws the share until the next.
    fn pause(&mut self, now: DurationMs) {
        self.forget_attempt();
        self.attempt_at = now
            + if self.trial.is_in_place {
                IN_PLACE_RETRY_PAUSE
            } else {
                RETRY_PAUSE
            };
        self.step_at = self.attempt_at;
        self.trial.attempt = self.trial.attempt.wrapping_add(1);
        self.trial.share_ppm = 0;
    }

    fn set_share(&mut self, situation: &Situation, now: DurationMs) {
        if now < self.step_at {
            return;
        }
        self.step_at = now + STEP_TIME;
        self.trial.summary = self.figures(situation);
        if self.trial.is_in_place {
            return;
        }
        let recent_requests = situation.recent.unwrap_or_default().requests.total;
        let recent_rate = f64::from(recent_requests) / RECENT_PERIOD.to_std().as_secs_f64();
        let current_rate = self.requests.record.request_rate(now) + self.connections.record.request_rate(now);
        let rate = current_rate.max(recent_rate).max(FIRST_RATE);
        let doublings = now.saturating_sub(self.attempt_at).0 as f64 / DOUBLING_TIME.0 as f64;
        let share = (FIRST_RATE * doublings.exp2() / rate)
            .min(SHARE_MAX)
            .min(situation.capacity);
        self.trial.share_ppm = (share * f64::from(SHARE_ALL)).ceil() as u32;
    }

    fn lacks_traffic(&self, began_at: DurationMs, now: DurationMs) -> bool {
        let (record, silence_max) = match self.has_requests() {
            true => (&self.requests.record, SILENCE_MAX),
            false => (&self.connections.record, CONNECTION_GAP_MAX),
        };
        // The time of a slow start does not count.
        let began_at = began_at.max(self.refused_at.unwrap_or_default());
        let is_sparse = now >= began_at + SPARSE_TRIAL_TIME && record.new.counts.started < JUDGED_REQUESTS_MIN;
        (is_sparse && !self.requests.comparison.seems_slow()) || now >= record.used_at.max(began_at) + silence_max
    }

    /// Returns whether nothing speaks against the new revision. Some programs end their connections with a reset, so those count only if
    /// the old revision has fewer.
    fn is_faultless(&self, now: DurationMs) -> bool {
        let has_refused = self.is_refusing || self.refused_at.is_some_and(|at| now < at + REFUSAL_QUIET_TIME);
        let connections = &self.connections.record;
        let resets_more = connections.new.counts.failure_rate() > 2.0 * connections.old.counts.failure_rate();
        self.alarms == 0 && !has_refused && !self.requests.has_faults() && !resets_more
    }

    fn conclude(&mut self, verdict: TrialVerdict, reason: &str, situation: &Situation) {
        let summary = format!("{reason} ({})", self.figures(situation));
        self.trial.conclude(verdict, summary);
    }

    /// Describes both revisions in one line.
    fn figures(&self, situation: &Situation) -> String {
        let requests = &self.requests.record;
        let connections = &self.connections.record;
        let new = self.describe(&requests.new, &connections.new);
        let old = self.describe(&requests.old, &connections.old);
        let mut text = format!(
            "new: {new}{}; old: {old}{}",
            situation.new_crashes, situation.old_crashes
        );
        if self.is_refusing {
            text.push_str("; the new revision refuses connections");
        }
        if !requests.failing_paths.is_empty() {
            text.push_str(&format!("; failing paths: {}", requests.failing_paths.join(" ")));
        }
        text
    }

    /// Describes one revision, without the kind of traffic that the service does not get.
    fn describe(&self, requests: &Figures, connections: &Figures) -> String {
        match (self.has_requests(), self.connections.record.total() > 0.0) {
            _ if requests.counts.started + connections.counts.started == 0.0 => "nothing counted".to_string(),
            (true, true) => format!(
                "{}, {}",
                requests.describe("requests"),
                connections.describe("connections")
            ),
            (true, false) => requests.describe("requests"),
            (false, _) => connections.describe("connections"),
        }
    }
}
