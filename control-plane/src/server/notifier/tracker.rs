//! Decides which problems a channel gets, and when they become a message. It does no I/O.

use std::collections::BTreeMap;
use std::sync::Arc;

use gantry_model::notification::{Alert, AlertKind, Delivery, Notification, NotificationChannel};
use gantry_model::{DurationMs, Timestamp, Uid};

/// Maximum number of problems of one kind in a channel's record. One more alert stands for the others.
pub const ALERTS_PER_KIND_MAX: usize = 50;

/// The object of that alert.
const OVERFLOW: &str = "further objects";

/// How long a change waits for others with the same cause, unless the channel's delay is shorter.
const GROUP_WAIT: DurationMs = DurationMs::secs(5);

/// A problem that returns within this time is flapping. Each return doubles the time for which it must be absent, up to half of this.
const FLAPPING_PERIOD: DurationMs = DurationMs::secs(3600);

/// What the sources of a server have found. It is empty while the server has nothing to send.
pub type Observation = Vec<Arc<Findings>>;

/// What one source has found.
#[derive(Debug, Default)]
pub struct Findings {
    /// The current problems.
    pub alerts: Vec<Alert>,
    /// Failures that may already be over, with the sequence numbers of their events.
    pub events: Vec<(u64, Alert)>,
    /// The kinds to which the next two fields apply.
    pub kinds: &'static [AlertKind],
    /// The objects that are not known to be healthy, each with a time at which it was. Their later problems are not resolved.
    pub unconfirmed: BTreeMap<String, Timestamp>,
    /// Whether the source has not measured anything yet.
    pub is_blind: bool,
}

impl Findings {
    fn leaves_open(&self, alert: &Alert) -> bool {
        let healthy_at = self.unconfirmed.get(&alert.object);
        self.kinds.contains(&alert.kind) && (self.is_blind || healthy_at.is_some_and(|at| *at <= alert.since))
    }
}

/// The time of a step.
#[derive(Debug, Clone, Copy)]
pub struct Clocks {
    pub wall: Timestamp,
    pub monotonic: DurationMs,
}

type AlertKey = (AlertKind, String);

fn key(alert: &Alert) -> AlertKey {
    (alert.kind, alert.object.clone())
}

/// A period in which a problem was present, apart from short gaps. Its times are monotonic.
#[derive(Debug, Default)]
struct Episode {
    since: DurationMs,
    absent_since: Option<DurationMs>,
    returns: u32,
}

impl Episode {
    fn absence(&self, now: DurationMs) -> DurationMs {
        now.saturating_sub(self.absent_since.unwrap_or(now))
    }

    fn has_ended(&self, delay: DurationMs, now: DurationMs) -> bool {
        let damped = delay
            .doubled(self.returns.min(16))
            .min(DurationMs(FLAPPING_PERIOD.0 / 2));
        self.absence(now) >= delay.max(damped)
    }
}

/// The timers of one sender. Losing them only delays a message.
#[derive(Debug, Default)]
pub struct Tracker {
    episodes: BTreeMap<AlertKey, Episode>,
    pending_since: Option<DurationMs>,
}

impl Tracker {
    /// Adds the problems that have begun, and marks those that have ended.
    pub fn update(&mut self, delivery: &mut Delivery, delay: DurationMs, observation: &Observation, clocks: Clocks) {
        let now = clocks.monotonic;
        let present = present(delivery, observation);
        let open = delivery.alerts.iter().filter(|alert| alert.is_firing());
        let mut lasting: Vec<AlertKey> = present.keys().cloned().collect();
        for alert in open {
            // An earlier leader may have stored it.
            self.episodes.entry(key(alert)).or_default();
            lasting.extend(
                observation
                    .iter()
                    .any(|findings| findings.leaves_open(alert))
                    .then(|| key(alert)),
            );
        }
        self.note_presence(lasting, delay, now);

        for alert in delivery.alerts.iter_mut().filter(|alert| alert.is_firing()) {
            let episode = self.episodes.get(&key(alert));
            if let Some(episode) = episode.filter(|episode| episode.has_ended(delay, now)) {
                let ended_at = Timestamp(clocks.wall.0.saturating_sub(episode.absence(now).0));
                alert.resolved_at.get_or_insert(ended_at);
            }
        }
        for (id, alert) in present {
            let age = self.episodes.get(&id).map(|episode| now.saturating_sub(episode.since));
            if !can_heal_itself(alert.kind) || age >= Some(delay) {
                raise(&mut delivery.alerts, alert);
            }
        }
    }

    fn note_presence(&mut self, mut lasting: Vec<AlertKey>, delay: DurationMs, now: DurationMs) {
        lasting.sort();
        self.episodes.retain(|id, episode| {
            if lasting.binary_search(id).is_err() {
                episode.absent_since.get_or_insert(now);
            }
            episode.absence(now) <= delay + FLAPPING_PERIOD
        });
        for id in lasting {
            let episode = self.episodes.entry(id).or_insert(Episode {
                since: now,
                ..Episode::default()
            });
            if episode.has_ended(delay, now) {
                episode.since = now;
                episode.returns += 1;
            }
            episode.absent_since = None;
        }
    }

    /// Moves all pending changes into one message, if the channel may have another.
    pub fn compose(&mut self, delivery: &mut Delivery, channel: &NotificationChannel, id: Uid, clocks: Clocks) {
        if !delivery.alerts.iter().any(Alert::is_pending) {
            self.pending_since = None;
            return;
        }
        let pending_since = *self.pending_since.get_or_insert(clocks.monotonic);
        let is_grouping = clocks.monotonic.saturating_sub(pending_since) < GROUP_WAIT.min(channel.delay);
        // The clock of an earlier leader may be far ahead.
        let is_limited = delivery
            .sent_at
            .is_some_and(|at| at.0.abs_diff(clocks.wall.0) < channel.interval.0);
        if is_grouping || is_limited || delivery.outbox.is_some() {
            return;
        }
        let mut alerts: Vec<Alert> = delivery
            .alerts
            .iter()
            .filter(|alert| alert.is_pending())
            .cloned()
            .collect();
        alerts.sort_by_key(|alert| (alert.resolved_at.is_some(), alert.kind));
        delivery.alerts.retain_mut(|alert| {
            alert.is_reported = true;
            alert.is_firing()
        });
        delivery.outbox = Some(Notification {
            id,
            created_at: clocks.wall,
            alerts,
        });
    }
}

/// Returns whether a problem of this kind must last for the channel's delay.
const fn can_heal_itself(kind: AlertKind) -> bool {
    matches!(
        kind,
        AlertKind::NoQuorum
            | AlertKind::ServerDown
            | AlertKind::ServiceUnavailable
            | AlertKind::NodeDown
            | AlertKind::CrashLoop
            | AlertKind::ServiceFailed
    )
}

/// Returns the observed problems for which the record has room, and consumes the new events.
fn present(delivery: &mut Delivery, observation: &Observation) -> BTreeMap<AlertKey, Alert> {
    let consumed = delivery.event_sequence;
    let events = observation.iter().flat_map(|findings| &findings.events);
    let events = events.filter(|(sequence, _)| *sequence > consumed);
    delivery.event_sequence = events.clone().map(|(sequence, _)| *sequence).fold(consumed, u64::max);
    let current = observation.iter().flat_map(|findings| &findings.alerts);

    let mut counts = BTreeMap::<AlertKind, usize>::new();
    for alert in &delivery.alerts {
        *counts.entry(alert.kind).or_default() += 1;
    }
    let mut present = BTreeMap::new();
    for alert in current.chain(events.map(|(_, alert)| alert)) {
        if present.contains_key(&key(alert)) {
            continue;
        }
        let count = counts.entry(alert.kind).or_default();
        let is_stored = delivery.alerts.iter().any(|stored| is_same(stored, alert));
        let admitted = if is_stored || *count < ALERTS_PER_KIND_MAX {
            *count += usize::from(!is_stored);
            alert.clone()
        } else {
            let reason = format!("more than {ALERTS_PER_KIND_MAX} objects have this problem");
            Alert::new(alert.kind, OVERFLOW, &reason, "see `gantry console`", alert.since)
        };
        present.entry(key(&admitted)).or_insert(admitted);
    }
    present
}

fn is_same(first: &Alert, other: &Alert) -> bool {
    first.kind == other.kind && first.object == other.object
}

fn raise(alerts: &mut Vec<Alert>, alert: Alert) {
    // A crash loop, for example, also exceeds the progress deadline in the end.
    let explains = |stored: &Alert| stored.object == alert.object && stored.is_firing();
    let is_explained = alert.kind == AlertKind::ServiceFailed && alerts.iter().any(explains);
    match alerts.iter_mut().find(|stored| is_same(stored, &alert)) {
        // Its resolution is in no message yet, so the receiver need not learn of it.
        Some(stored) if stored.resolved_at.is_some() => {
            stored.resolved_at = None;
            stored.since = alert.since;
        }
        Some(stored) if alert.kind.is_notice() => *stored = alert,
        None if !is_explained => alerts.push(alert),
        Some(_) | None => {}
    }
}

#[cfg(test)]
mod tests {
    use gantry_model::Name;
    use gantry_model::notification::Receiver;

    use super::*;

    /// A channel with a delay of 10 s and an interval of 60 s, which is stepped once per second.
    struct Fixture {
        channel: NotificationChannel,
        delivery: Delivery,
        tracker: Tracker,
        seconds: u64,
        is_receiver_down: bool,
    }

    impl Fixture {
        fn new() -> Self {
            let channel = NotificationChannel {
                name: Name::new("ops").unwrap(),
                uid: Uid(1),
                receiver: Receiver::default(),
                delay: DurationMs::secs(10),
                interval: DurationMs::secs(60),
                created_at: Timestamp(0),
                delivery: Delivery::default(),
            };
            Self {
                channel,
                delivery: Delivery::default(),
                tracker: Tracker::default(),
                seconds: 0,
                is_receiver_down: false,
            }
        }

        /// Returns each message as its second, and its objects after `+` or `-`.
        fn run(&mut self, seconds: u64, findings: Findings) -> Vec<String> {
            let observation = vec![Arc::new(findings)];
            let mut messages = Vec::new();
            for _ in 0..seconds {
                self.seconds += 1;
                let clocks = Clocks {
                    wall: Timestamp(self.seconds * 1000),
                    monotonic: DurationMs::secs(self.seconds),
                };
                self.tracker
                    .update(&mut self.delivery, self.channel.delay, &observation, clocks);
                self.tracker
                    .compose(&mut self.delivery, &self.channel, Uid(self.seconds), clocks);
                if let Some(message) = self.delivery.outbox.take_if(|_| !self.is_receiver_down) {
                    self.delivery.sent_at = Some(clocks.wall);
                    let sign = |alert: &Alert| if alert.resolved_at.is_some() { '-' } else { '+' };
                    let changes = message
                        .alerts
                        .iter()
                        .map(|alert| format!(" {}{}", sign(alert), alert.object));
                    messages.push(format!("{}{}", self.seconds, changes.collect::<String>()));
                }
            }
            messages
        }
    }

    fn down(nodes: &[&str]) -> Findings {
        let alert = |node: &&str| Alert::new(AlertKind::NodeDown, node, "", "", Timestamp(0));
        Findings {
            alerts: nodes.iter().map(alert).collect(),
            kinds: &[AlertKind::NodeDown],
            ..Findings::default()
        }
    }

    const NONE: [&str; 0] = [];

    #[test]
    fn changes_are_delayed_grouped_and_rate_limited() {
        let mut fixture = Fixture::new();
        assert_eq!(fixture.run(3, down(&["a", "blip"])), NONE);
        assert_eq!(fixture.run(17, down(&["a", "b"])), ["16 +a +b"]);
        assert_eq!(fixture.run(100, down(&["b", "c"])), ["76 +c -a"]);
        let before = fixture.delivery.clone();
        assert_eq!(fixture.run(7200, down(&["b", "c"])), NONE);
        assert_eq!(fixture.delivery, before, "a lasting problem causes no write");
        assert_eq!(fixture.run(20, down(&[])), ["7336 -b -c"]);
        assert_eq!(fixture.delivery.alerts, []);
    }

    #[test]
    fn a_flapping_problem_stays_open() {
        let mut fixture = Fixture::new();
        let mut messages = Vec::new();
        for _ in 0..100 {
            messages.extend(fixture.run(70, down(&["a"])));
            messages.extend(fixture.run(70, down(&[])));
        }
        assert_eq!(messages.len(), 7, "{messages:?}");
        assert_eq!(fixture.run(100, down(&[])).len(), 1);
    }

    #[test]
    fn a_new_leader_neither_repeats_a_problem_nor_resolves_what_it_has_not_measured() {
        let mut fixture = Fixture::new();
        assert_eq!(fixture.run(100, down(&["a", "b"])), ["16 +a +b"]);
        fixture.tracker = Tracker::default();
        let blind = Findings {
            is_blind: true,
            ..down(&[])
        };
        assert_eq!(fixture.run(100, blind), NONE);
        let partial = Findings {
            unconfirmed: [("a".to_string(), Timestamp(0))].into(),
            ..down(&[])
        };
        assert_eq!(fixture.run(100, partial), ["216 -b"]);
    }

    #[test]
    fn a_receiver_that_was_down_gets_what_it_has_missed() {
        let mut fixture = Fixture::new();
        fixture.is_receiver_down = true;
        fixture.run(50, down(&["a"]));
        fixture.run(50, down(&["b"]));
        fixture.run(50, down(&[]));
        fixture.is_receiver_down = false;
        assert_eq!(fixture.run(100, down(&[])), ["151 +a", "211 -a -b"]);
    }

    #[test]
    fn the_failure_of_a_deleted_job_is_sent_once() {
        let mut fixture = Fixture::new();
        let findings = || Findings {
            events: vec![(7, Alert::new(AlertKind::JobFailed, "job", "", "", Timestamp(0)))],
            ..Findings::default()
        };
        assert_eq!(fixture.run(100, findings()), ["6 +job", "66 -job"]);
        fixture.tracker = Tracker::default();
        assert_eq!(fixture.run(100, findings()), NONE);
    }

    #[test]
    fn each_image_update_is_sent_once_and_never_resolved() {
        let mut fixture = Fixture::new();
        let findings = |sequence| Findings {
            events: vec![(
                sequence,
                Alert::new(AlertKind::ImageUpdated, "web", "", "", Timestamp(0)),
            )],
            ..Findings::default()
        };
        assert_eq!(fixture.run(100, findings(7)), ["6 +web"]);
        assert_eq!(fixture.run(100, findings(8)), ["106 +web"]);
        assert_eq!(fixture.delivery.alerts, []);
    }

    #[test]
    fn a_mass_failure_is_one_bounded_message() {
        let mut fixture = Fixture::new();
        let names: Vec<String> = (0..200).map(|number| number.to_string()).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        assert_eq!(fixture.run(100, down(&names)).len(), 1);
        assert_eq!(fixture.delivery.alerts.len(), ALERTS_PER_KIND_MAX + 1);
        assert_eq!(fixture.run(100, down(&[])).len(), 1);
        assert_eq!(fixture.delivery.alerts, []);
    }
}
