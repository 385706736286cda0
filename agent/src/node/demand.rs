//! Decides when the demand that the ingress and the data path have counted is reported to the leader.
//!
//! Steady demand is reported every few seconds, and none is not reported at all. A surge, the first request after a pause and anything
//! that waits for a replica are reported at once.
//!
//! **Invariant:** while anything waits or is in progress, it is reported again, so that a new leader learns of it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use gantry_model::assignment::FrontendAssignment;
use gantry_model::demand::{DemandSample, Flow};
use gantry_model::{DurationMs, ServiceId, Timestamp};
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use tokio::sync::Notify;

use crate::limits::USAGE_INTERVAL;

/// Interval between measurements while a service with a demand policy is awake.
pub(crate) const DEMAND_INTERVAL: DurationMs = DurationMs(500);

/// The flows by frontend since the previous measurement. Idle ones are absent.
pub(crate) type Flows = BTreeMap<ServiceId, Flow>;

/// Why the demand is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Occasion {
    /// The interval has passed.
    Interval,
    /// A request or connection has begun to wait, or a service to sleep. The other frontends continue their intervals.
    Sleep,
}

/// The demand that has not been reported yet.
#[derive(Debug, Default)]
pub struct DemandMeter {
    state: Mutex<State>,
    /// Notified when measurements may have become necessary.
    pub(crate) activated: Notify,
}

#[derive(Debug, Default)]
struct State {
    frontends: OrdMap<ServiceId, Arc<FrontendAssignment>>,
    /// Those with a policy that are not asleep.
    awake: BTreeSet<ServiceId>,
    /// Those that have begun to sleep with one of the last sets.
    falling_asleep: BTreeSet<ServiceId>,
    /// Those with recent demand.
    tracks: BTreeMap<ServiceId, Track>,
    /// The number of further sets that are acknowledged only after a measurement.
    measured_sets: u8,
}

#[derive(Debug, Default)]
struct Track {
    /// The current interval.
    current: DemandSample,
    current_since: Timestamp,
    /// The intervals before it that have not been reported.
    unreported: DemandSample,
    reported: DemandSample,
    /// Until then, every interval is reported.
    surge_until: Timestamp,
}

impl DemandMeter {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes the frontends after a set was applied. Returns whether the demand must be reported before that is acknowledged, because a
    /// service may have begun to sleep.
    pub(crate) fn follow(&self, frontends: &OrdMap<ServiceId, Arc<FrontendAssignment>>) -> bool {
        let mut state = self.lock();
        let before = std::mem::replace(&mut state.frontends, frontends.clone());
        if state.measured_sets == 0 {
            state.falling_asleep.clear();
        }
        for change in before.diff(frontends) {
            let (id, policy) = match change {
                DiffItem::Add(id, frontend)
                | DiffItem::Update {
                    new: (id, frontend), ..
                } => (id, frontend.demand.as_deref()),
                DiffItem::Remove(id, _) => (id, None),
            };
            let is_asleep = policy.is_some_and(|policy| policy.is_asleep);
            if policy.is_some() && !is_asleep {
                state.awake.insert(*id);
                self.activated.notify_one();
            } else if state.awake.remove(id) || is_asleep {
                // These frontends can be newer than the set, in which case the data path has them only with the next one.
                state.measured_sets = 2;
                state.falling_asleep.extend(is_asleep.then_some(*id));
            }
        }
        // The last report may have been lost with its session.
        let is_in_use = state.tracks.keys().any(|id| !state.awake.contains(id));
        let is_measured = state.measured_sets > 0 || is_in_use;
        state.measured_sets = state.measured_sets.saturating_sub(1);
        is_measured
    }

    /// Returns a substitute for a measurement that has failed, with which no service falls asleep.
    pub(crate) fn assume_in_use(&self) -> Flows {
        let state = self.lock();
        let in_use = Flow {
            active: 1,
            ..Flow::default()
        };
        let has_replicas = |id: &&ServiceId| {
            state
                .frontends
                .get(*id)
                .is_some_and(|frontend| !frontend.endpoints.is_empty())
        };
        let serving = state.awake.union(&state.falling_asleep).filter(has_replicas);
        serving.map(|id| (*id, in_use)).collect()
    }

    /// Returns whether periodic measurements are needed.
    pub(crate) fn is_active(&self) -> bool {
        let state = self.lock();
        !state.awake.is_empty() || !state.tracks.is_empty()
    }

    /// Adds a measurement, and returns the samples to report.
    pub(crate) fn record(
        &self,
        requests: &Flows,
        connections: &Flows,
        occasion: Occasion,
        now: Timestamp,
    ) -> Vec<(ServiceId, DemandSample)> {
        let State { awake, tracks, .. } = &mut *self.lock();
        for id in requests.keys().chain(connections.keys()) {
            tracks.entry(*id).or_insert_with(|| Track::new(now));
        }
        let mut samples = Vec::new();
        tracks.retain(|id, track| {
            track
                .current
                .requests
                .extend(&requests.get(id).copied().unwrap_or_default());
            track
                .current
                .connections
                .extend(&connections.get(id).copied().unwrap_or_default());
            let is_asleep = !awake.contains(id);
            let begins_to_wait = track.current.waiting() > 0 && track.reported.waiting() == 0;
            if occasion == Occasion::Interval || begins_to_wait || (is_asleep && track.current.waiting() == 0) {
                samples.extend(
                    track
                        .end_interval(is_asleep, now)
                        .into_iter()
                        .map(|sample| (*id, sample)),
                );
            }
            !(track.reported.is_idle() && track.unreported.is_idle() && track.current.is_idle())
        });
        if occasion == Occasion::Sleep && !tracks.is_empty() {
            self.activated.notify_one();
        }
        samples
    }
}

impl Track {
    fn new(now: Timestamp) -> Self {
        Self {
            current_since: Timestamp(now.0.saturating_sub(DEMAND_INTERVAL.0)),
            ..Self::default()
        }
    }

    /// Returns the samples to report, in order of time.
    fn end_interval(&mut self, is_asleep: bool, now: Timestamp) -> Vec<DemandSample> {
        let mut interval = std::mem::take(&mut self.current);
        interval.period = now
            .since(std::mem::replace(&mut self.current_since, now))
            .max(DurationMs(1));
        let mut samples = Vec::new();
        if is_surge(&self.reported, &interval) {
            self.surge_until = now.after(USAGE_INTERVAL);
            // The calm before would dilute it.
            samples.extend(Some(std::mem::take(&mut self.unreported)).filter(|calm| calm.period > DurationMs::ZERO));
        }
        self.unreported.period += interval.period;
        self.unreported.requests.extend(&interval.requests);
        self.unreported.connections.extend(&interval.connections);
        let is_queued = interval.waiting() > 0 || self.reported.waiting() > 0;
        let is_urgent = is_asleep || is_queued || self.reported.is_idle() || now < self.surge_until;
        if is_urgent || self.unreported.period >= USAGE_INTERVAL {
            self.reported = std::mem::take(&mut self.unreported);
            samples.push(self.reported);
        }
        samples
    }
}

/// Returns whether an interval has a quarter more than the last report, and more than chance explains.
fn is_surge(reported: &DemandSample, interval: &DemandSample) -> bool {
    let exceeds = |seen: u64, expected: u64| seen > expected + expected / 4 + 2 * expected.isqrt() + 2;
    let expected = reported.requests.arrived.saturating_mul(interval.period.0) / reported.period.0.max(1);
    exceeds(interval.requests.arrived, expected) || exceeds(interval.active().into(), reported.active().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    const WEB: ServiceId = ServiceId(1);

    fn awake() -> DemandMeter {
        let meter = DemandMeter::default();
        meter.lock().awake.insert(WEB);
        meter
    }

    /// Measures this many arrivals in the numbered interval. Returns the periods and arrivals of the reported samples.
    fn measure(meter: &DemandMeter, number: u64, arrived: u64) -> Vec<(u64, u64)> {
        let flow = Flow {
            arrived,
            ..Flow::default()
        };
        let requests: Flows = (arrived > 0).then_some((WEB, flow)).into_iter().collect();
        let samples = meter.record(&requests, &Flows::new(), Occasion::Interval, Timestamp(number * 500));
        samples
            .iter()
            .map(|(_, sample)| (sample.period.0, sample.requests.arrived))
            .collect()
    }

    #[test]
    fn steady_demand_is_reported_rarely_and_a_surge_at_once() {
        let meter = awake();
        assert_eq!(measure(&meter, 1, 1), [(500, 1)]);
        let steady: Vec<_> = (2..=14).flat_map(|number| measure(&meter, number, 1)).collect();
        assert_eq!(steady, [(5000, 10)]);
        assert_eq!(measure(&meter, 15, 7), [(1500, 3), (500, 7)]);
        assert_eq!(measure(&meter, 16, 7), [(500, 7)]);
    }

    #[test]
    fn the_end_of_demand_is_reported_once() {
        let meter = awake();
        measure(&meter, 1, 1);
        let quiet: Vec<_> = (2..=100).flat_map(|number| measure(&meter, number, 0)).collect();
        assert_eq!(quiet, [(5000, 0)]);
        meter.lock().awake.clear();
        assert!(!meter.is_active(), "a sleeping service needs no measurements");
    }

    #[test]
    fn a_held_request_is_reported_at_once_and_then_in_every_interval() {
        let meter = DemandMeter::default();
        let flow = Flow {
            waiting: 1,
            ..Flow::default()
        };
        let held = Flows::from([(WEB, flow)]);
        let report = |occasion, at| meter.record(&held, &Flows::new(), occasion, Timestamp(at)).len();
        assert_eq!(report(Occasion::Sleep, 1000), 1);
        assert_eq!(report(Occasion::Sleep, 1010), 0, "a flood is not passed on");
        assert_eq!(report(Occasion::Interval, 1500), 1);
        assert_eq!(report(Occasion::Interval, 2000), 1);
    }
}
