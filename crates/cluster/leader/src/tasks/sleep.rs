//! Puts idle services to sleep, and wakes them.
//!
//! A service `web` with `sleep_after: 5m` has had no request for five minutes, as far as the nodes have reported. It becomes
//! [`Suspension::Idle`]: nodes hold new requests and connections, but its replicas keep running. Each node reports what it has in progress
//! before it acknowledges that. If one has anything, such as a stream that began a moment ago, `web` is awake again and nothing was cut.
//! Otherwise it becomes [`Suspension::Asleep`], and its replicas stop. The next request wakes it, together with its dependencies.
//!
//! **Invariant:** a replica stops for sleep only after every ready node has held new demand, and has reported none in progress.
//! **Invariant:** a sleeping service costs no periodic work, unless it has a schedule or a metric.
//! **Invariant:** nodes repeat their reports while anything waits, so a new leader needs no memory of the last one.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::demand::DemandSample;
use gantry_model::event::EventKind;
use gantry_model::object::{Service, Suspension};
use gantry_model::{DurationMs, NodeId, ServiceId, Timestamp};
use gantry_reconcile::{SILENT_NODE_WAIT, Scaling, dependencies, is_silent, reason_to_be_awake, scheduled_awake};
use gantry_state::{Change, Key, NewEvent, Object, Op, Precondition, State};

use super::autoscale;
use crate::{Clocks, writes};

/// Interval between checks of the services that are awake.
const CHECK_INTERVAL: DurationMs = DurationMs(500);

/// How long a node's report of requests in progress holds. It repeats the report every 5 seconds.
const REPORT_AGE_MAX: DurationMs = DurationMs::secs(20);

/// The activity of the services that can sleep.
#[derive(Debug, Default)]
pub(crate) struct Sleeper {
    /// The services that are checked periodically.
    watched: BTreeMap<ServiceId, Activity>,
    /// The services that are asleep, or about to be.
    asleep: BTreeSet<ServiceId>,
    /// Of these, the ones that may have to wake up, with the reason if that is demand. They stay until they are seen awake.
    candidates: BTreeMap<ServiceId, Option<&'static str>>,
    checked_at: Option<DurationMs>,
}

#[derive(Debug, Default)]
struct Activity {
    /// When it was last in use, or was first checked.
    used_at: Option<DurationMs>,
    /// Whether the last reading of its metric was zero. Readings may be further apart than `sleep_after`.
    is_metric_zero: bool,
    /// When each node last reported anything in progress at each frontend.
    in_progress: BTreeMap<(NodeId, ServiceId), DurationMs>,
    /// When each node last reported any demand.
    sources: BTreeMap<NodeId, DurationMs>,
    /// Whether all nodes held its requests at the last check. Their reports may have been queued then, but have been recorded by the next.
    was_held: bool,
}

impl Sleeper {
    /// Starts from a state. Every service counts as just used.
    pub(crate) fn begin(state: &State) -> Self {
        let mut sleeper = Self::default();
        for service in state.services() {
            sleeper.follow(service);
            if service.suspension == Some(Suspension::Idle) {
                sleeper
                    .candidates
                    .insert(service.id, Some("its last reports are unknown"));
            }
        }
        sleeper
    }

    /// Processes a state change.
    pub(crate) fn on_change(&mut self, state: &State, change: &Change) {
        let dependant = match (&change.key, change.after.as_deref()) {
            (Key::Service(_), Some(Object::Service(service))) => {
                self.follow(service);
                Some(service)
            }
            (Key::Service(id), _) => {
                self.watched.remove(id);
                self.asleep.remove(id);
                self.candidates.remove(id);
                None
            }
            (_, Some(Object::Replica(replica))) if change.before.is_none() && !self.asleep.is_empty() => {
                state.service(replica.service)
            }
            (_, _) => None,
        };
        for dependency in dependant
            .into_iter()
            .flat_map(|dependant| dependencies(state, dependant))
        {
            if self.asleep.contains(&dependency.id) {
                self.candidates.entry(dependency.id).or_default();
            }
        }
    }

    fn follow(&mut self, service: &Service) {
        let id = service.id;
        let is_managed = !service.deleting && service.quarantine.is_empty();
        if is_managed && service.is_asleep() {
            self.asleep.insert(id);
            self.candidates.entry(id).or_default();
        } else {
            self.candidates.remove(&id);
            if self.asleep.remove(&id) {
                self.watched.remove(&id);
            }
        }
        let is_watched = match service.suspension {
            None | Some(Suspension::Idle) => service.spec.sleep_after().is_some(),
            Some(Suspension::Asleep) => service
                .spec
                .autoscale
                .as_ref()
                .is_some_and(|scale| !scale.schedule.is_empty()),
            Some(Suspension::Stopped | Suspension::Starting) => false,
        };
        if is_managed && is_watched {
            self.watched.entry(id).or_default();
        } else {
            self.watched.remove(&id);
        }
    }

    /// Records a node's sample for a frontend that leads to the service.
    pub(crate) fn record(
        &mut self,
        service: ServiceId,
        source: (NodeId, ServiceId),
        sample: &DemandSample,
        at: DurationMs,
    ) {
        if !sample.is_idle() && self.asleep.contains(&service) {
            let reason = match sample.requests.is_idle() {
                true => "a connection has arrived",
                false => "a request has arrived",
            };
            self.candidates.insert(service, Some(reason));
        }
        let Some(activity) = self.watched.get_mut(&service) else {
            return;
        };
        if !sample.is_idle() {
            activity.used_at = Some(at);
            activity.sources.insert(source.0, at);
        }
        if sample.active() > 0 || sample.waiting() > 0 {
            activity.in_progress.insert(source, at);
        } else {
            activity.in_progress.remove(&source);
        }
    }

    /// Records a reading of the service's metric. One that has failed keeps the service awake, but does not wake it.
    pub(crate) fn record_metric(&mut self, service: ServiceId, value: Option<u64>, at: DurationMs) {
        if value.is_some_and(|value| value > 0) && self.asleep.contains(&service) {
            self.candidates.insert(service, Some("its metric is above zero"));
        }
        if let Some(activity) = self.watched.get_mut(&service) {
            activity.is_metric_zero = value == Some(0);
            if !activity.is_metric_zero {
                activity.used_at = Some(at);
            }
        }
    }

    /// Returns the next transitions, each with a precondition on its service. `applied` returns the state revision that all ready nodes
    /// have applied.
    pub(crate) fn decide(
        &mut self,
        state: &State,
        clocks: Clocks,
        applied: &dyn Fn() -> u64,
    ) -> Vec<(Precondition, Vec<Op>)> {
        let woken = self.wake_ups(state, clocks.now);
        let is_due = |at: DurationMs| clocks.monotonic.saturating_sub(at) >= CHECK_INTERVAL;
        if !woken.is_empty() || self.watched.is_empty() || !self.checked_at.is_none_or(is_due) {
            return woken;
        }
        self.checked_at = Some(clocks.monotonic);
        let mut decided = Vec::new();
        for (id, activity) in &mut self.watched {
            let Some(service) = state.service(*id) else { continue };
            if service.is_asleep() && must_be_awake(state, service, clocks.now).is_some() {
                self.candidates.entry(*id).or_default();
            } else if service.suspension == Some(Suspension::Idle)
                && activity.has_silent_source(state, clocks.monotonic)
            {
                self.candidates.insert(*id, Some("a node with clients is down"));
            } else if service.suspension == Some(Suspension::Idle) {
                let is_held = applied() >= state.modified(&Key::Service(*id));
                if std::mem::replace(&mut activity.was_held, is_held) && is_held {
                    decided.push(fall_asleep(state, service, clocks));
                }
            } else if service.suspension.is_none() && activity.is_idle(state, service, clocks) {
                let mut idle = service.clone();
                idle.suspension = Some(Suspension::Idle);
                decided.push((unchanged(state, service), vec![Op::put(idle)]));
            }
        }
        decided
    }

    /// Wakes the candidates that have a reason, and everything that they depend on.
    fn wake_ups(&mut self, state: &State, now: Timestamp) -> Vec<(Precondition, Vec<Op>)> {
        let mut pending = Vec::new();
        self.candidates.retain(|id, demand| {
            let service = state.service(*id).filter(|service| service.is_asleep());
            let reason = service.and_then(|service| {
                demand
                    .map(str::to_string)
                    .or_else(|| must_be_awake(state, service, now))
            });
            let is_woken = reason.is_some();
            pending.extend(service.zip(reason));
            is_woken
        });
        let mut seen: BTreeSet<ServiceId> = pending.iter().map(|(service, _)| service.id).collect();
        let mut decided = Vec::new();
        while let Some((service, reason)) = pending.pop() {
            decided.push(wake(state, service, &reason, now));
            for dependency in dependencies(state, service) {
                if self.asleep.contains(&dependency.id) && seen.insert(dependency.id) {
                    pending.push((dependency, format!("{} depends on it", service.name)));
                }
            }
        }
        decided
    }
}

impl Activity {
    /// Returns whether a node that has had clients is down. Its ingress and its rules outlive its agent, and could not wake the service.
    fn has_silent_source(&mut self, state: &State, now: DurationMs) -> bool {
        self.sources.retain(|_, at| now.saturating_sub(*at) <= SILENT_NODE_WAIT);
        self.sources.keys().any(|node| is_silent(state, *node))
    }

    /// Returns whether an awake service has been unused for long enough. One that does not serve stays awake, so that its fault is seen.
    fn is_idle(&mut self, state: &State, service: &Service, clocks: Clocks) -> bool {
        let now = clocks.monotonic;
        self.in_progress
            .retain(|_, at| now.saturating_sub(*at) <= REPORT_AGE_MAX);
        let serves = state
            .status_of(service.id)
            .is_some_and(|status| status.replicas.ready > 0 && status.is_converged());
        let may_have_work = service.spec.metric_target().is_some() && !self.is_metric_zero;
        if !serves || may_have_work || !self.in_progress.is_empty() || self.has_silent_source(state, now) {
            self.used_at = Some(now);
        }
        let unused = now.saturating_sub(*self.used_at.get_or_insert(now));
        service.spec.sleep_after().is_some_and(|after| unused >= after)
            && must_be_awake(state, service, clocks.now).is_none()
    }
}

fn must_be_awake(state: &State, service: &Service, now: Timestamp) -> Option<String> {
    reason_to_be_awake(state, service).or_else(|| scheduled_awake(service, now))
}

fn fall_asleep(state: &State, service: &Service, clocks: Clocks) -> (Precondition, Vec<Op>) {
    let mut asleep = service.clone();
    asleep.suspension = Some(Suspension::Asleep);
    // Otherwise a service that sleeps sooner than it scales in would always wake with the count of its last surge.
    let fewest = service
        .spec
        .autoscale
        .as_ref()
        .filter(|_| autoscale::follows_demand(service))
        .map(|scale| scale.min.max(1));
    let mut ops = match fewest.filter(|fewest| Some(*fewest) < service.spec.mode.slots()) {
        Some(replicas) => {
            let reason = "it has no demand".to_string();
            autoscale::ops(state, &asleep, &Scaling { replicas, reason }, clocks).1
        }
        None => vec![Op::put(asleep)],
    };
    let after = service.spec.sleep_after().unwrap_or_default();
    let message = format!("asleep: no request or connection for {after}");
    ops.push(Op::Record(NewEvent::new(
        service.reference(),
        EventKind::Autoscaled,
        message,
    )));
    (unchanged(state, service), ops)
}

fn wake(state: &State, service: &Service, reason: &str, now: Timestamp) -> (Precondition, Vec<Op>) {
    let mut awake = service.clone();
    awake.suspension = None;
    if service.suspension == Some(Suspension::Idle) {
        return (unchanged(state, service), vec![Op::put(awake)]);
    }
    if !service.spec.depends_on.is_empty() {
        awake.suspension = Some(Suspension::Starting);
    }
    // Progress deadlines count from here.
    awake.updated_at = now;
    let event = NewEvent::new(service.reference(), EventKind::Autoscaled, format!("awake: {reason}"));
    (unchanged(state, service), vec![Op::put(awake), Op::Record(event)])
}

fn unchanged(state: &State, service: &Service) -> Precondition {
    writes::unchanged(state, Key::Service(service.id))
}
