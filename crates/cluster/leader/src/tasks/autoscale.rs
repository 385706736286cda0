//! The autoscaler: collects metrics from agents and evaluates autoscaled services, periodically and when their demand is reported.
//!
//! **Invariant:** metrics are held only in the leader's memory. A new leader starts without any and does not scale by
//! metrics until it has fresh ones. Decisions are stored with the service, like a manually set count.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gantry_model::demand::{DemandSample, UsageSample};
use gantry_model::event::EventKind;
use gantry_model::limits::CLUSTER_REPLICAS_MAX;
use gantry_model::object::{RevisionRecord, Service};
use gantry_model::spec::{Mode, ScalingAlgorithm, ServiceSpec, Usage};
use gantry_model::trial::TrialReport;
use gantry_model::usage_report::UsageReport;
use gantry_model::{ByteSize, DurationMs, MilliCpu, NodeId, ReplicaId, ServiceId, plural};
use gantry_reconcile::{DemandScaler, ScaleClocks, ScaleHistory, Scaling};
use gantry_state::{Change, Key, NewEvent, Object, Op, Precondition, State};

use crate::{Clocks, record_once, writes};

/// Interval between evaluations, and between agents' measurements (`horizontal-pod-autoscaler-sync-period` is 15 s).
pub const AUTOSCALE_INTERVAL: DurationMs = DurationMs::secs(5);
/// Minimum interval between the evaluations that reports cause, so that those of many nodes are taken together.
const REPORT_INTERVAL_MIN: DurationMs = DurationMs(100);
/// Age at which metrics expire: three intervals were missed.
const USAGE_AGE_MAX: DurationMs = DurationMs::secs(20);

/// A measurement reported by an agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MetricSample {
    /// The usage of a node and of all its replicas, which guides placement.
    Load(NodeId, UsageReport),
    /// A replica's resource usage.
    Use(ReplicaId, UsageSample),
    /// The demand for a frontend on one node.
    Demand {
        /// The frontend.
        frontend: ServiceId,
        /// The node.
        node: NodeId,
        /// What it has measured.
        sample: DemandSample,
    },
    /// A reading of the number by which a service scales.
    Metric {
        /// The service.
        service: ServiceId,
        /// In thousandths, or `None` if it could not be read.
        value: Option<u64>,
    },
    /// What one node has seen of a trial.
    Trial {
        /// The service.
        service: ServiceId,
        /// The node.
        node: NodeId,
        /// Its report.
        report: TrialReport,
    },
}

/// Metrics and scaling history of the autoscaled services.
#[derive(Debug, Default)]
pub(crate) struct Autoscaler {
    services: BTreeSet<ServiceId>,
    /// Of the services that follow their usage as in Kubernetes, or only a schedule.
    histories: BTreeMap<ServiceId, ScaleHistory>,
    usage: BTreeMap<ReplicaId, (DurationMs, Usage)>,
    /// Of the services that follow their demand.
    scalers: BTreeMap<ServiceId, DemandScaler>,
    /// Those with samples that have not been evaluated.
    reported: BTreeSet<ServiceId>,
    /// When all services were last evaluated.
    evaluated_at: Option<DurationMs>,
    /// When any was.
    reacted_at: DurationMs,
}

impl Autoscaler {
    /// Rescans the state for autoscaled services, retaining their histories.
    pub(crate) fn resync(&mut self, state: &State) {
        let scaled = state.services().filter(|service| is_autoscaled(service));
        self.services = scaled.map(|service| service.id).collect();
        let services = &self.services;
        self.histories.retain(|service, _| services.contains(service));
        self.scalers.retain(|service, _| services.contains(service));
    }

    /// Processes a state change.
    pub(crate) fn on_change(&mut self, change: &Change) {
        match (&change.key, change.after.as_deref()) {
            (Key::Service(id), Some(Object::Service(service))) if is_autoscaled(service) => {
                self.services.insert(*id);
            }
            (Key::Service(id), _) => {
                self.services.remove(id);
                self.histories.remove(id);
                self.scalers.remove(id);
            }
            (Key::Replica(id), None) => {
                self.usage.remove(id);
            }
            _ => {}
        }
    }

    /// Records the usage of a replica.
    pub(crate) fn record_usage(&mut self, state: &State, replica: ReplicaId, sample: &UsageSample, at: DurationMs) {
        let Some(service) = state
            .replica(replica)
            .and_then(|replica| state.service(replica.service))
        else {
            return;
        };
        match self.reported_scaler(service) {
            Some(scaler) => scaler.record_usage(replica, sample, at),
            None => drop(self.usage.insert(replica, (at, sample.usage))),
        }
    }

    /// Records a node's sample for a frontend that leads to the service.
    pub(crate) fn record_demand(
        &mut self,
        service: &Service,
        source: (NodeId, ServiceId),
        sample: &DemandSample,
        at: DurationMs,
    ) {
        if let Some(scaler) = self.reported_scaler(service) {
            scaler.record_demand(&service.spec, source, sample, at);
        }
    }

    /// Records a reading of the service's metric.
    pub(crate) fn record_metric(&mut self, service: &Service, value: Option<u64>, at: DurationMs) {
        if let Some(scaler) = self.reported_scaler(service) {
            scaler.record_metric(value, at);
        }
    }

    /// Returns the scaler of a service that follows its demand, and queues its evaluation.
    fn reported_scaler(&mut self, service: &Service) -> Option<&mut DemandScaler> {
        if !self.services.contains(&service.id) || !follows_demand(service) {
            return None;
        }
        self.reported.insert(service.id);
        Some(self.scalers.entry(service.id).or_default())
    }

    /// Returns each autoscaled service with the average usage of its serving replicas; `None` without fresh metrics.
    pub(crate) fn average_usage(&self, state: &State, now: DurationMs) -> Vec<(ServiceId, Option<Usage>)> {
        let average = |service: ServiceId| {
            let serving = state.replicas_of(service).filter(|replica| replica.is_endpoint());
            let samples = serving.filter_map(|replica| self.usage.get(&replica.id));
            let fresh: Vec<_> = samples
                .filter(|(at, _)| now.saturating_sub(*at) <= USAGE_AGE_MAX)
                .collect();
            let mean = |part: fn(&Usage) -> u64| {
                let total = fresh.iter().map(|(_, usage)| part(usage)).fold(0, u64::saturating_add);
                total.checked_div(fresh.len() as u64)
            };
            Some(Usage {
                cpu: MilliCpu(mean(|sample| sample.cpu.0)?),
                memory: ByteSize(mean(|sample| sample.memory.0)?),
            })
        };
        self.services.iter().map(|id| (*id, average(*id))).collect()
    }

    /// Whether an evaluation is due.
    pub(crate) fn is_due(&self, now: DurationMs) -> bool {
        let may_react = now.saturating_sub(self.reacted_at) >= REPORT_INTERVAL_MIN;
        self.is_round_due(now) || (may_react && !self.reported.is_empty())
    }

    fn is_round_due(&self, now: DurationMs) -> bool {
        let waited = |at: DurationMs| now.saturating_sub(at) >= AUTOSCALE_INTERVAL;
        !self.services.is_empty() && self.evaluated_at.is_none_or(waited)
    }

    /// Evaluates the services that are due. Returns the scaling operations, each with a precondition on its service.
    pub(crate) fn decide(&mut self, state: &State, moment: Clocks) -> Vec<(Precondition, Vec<Op>)> {
        self.reacted_at = moment.monotonic;
        let mut due = std::mem::take(&mut self.reported);
        due.retain(|id| self.services.contains(id));
        if self.is_round_due(moment.monotonic) {
            self.evaluated_at = Some(moment.monotonic);
            due.clone_from(&self.services);
        }
        let mut decided = Vec::new();
        let mut available = state.counts().replicas_available();
        for service in due.into_iter().filter_map(|id| state.service(id)) {
            if let Some(scaling) = self.evaluate(state, service, moment) {
                decided.extend(within_limit(state, service, scaling, &mut available, moment));
            }
        }
        decided
    }

    fn evaluate(&mut self, state: &State, service: &Service, moment: Clocks) -> Option<Scaling> {
        let clocks = ScaleClocks {
            now: moment.now,
            monotonic: moment.monotonic,
        };
        if follows_demand(service) {
            return self.scalers.entry(service.id).or_default().step(state, service, clocks);
        }
        let fresh = |id: ReplicaId| {
            let (at, usage) = self.usage.get(&id)?;
            (moment.monotonic.saturating_sub(*at) <= USAGE_AGE_MAX).then_some(*usage)
        };
        let history = self.histories.entry(service.id).or_default();
        history.step(state, service, &fresh, clocks)
    }
}

pub(super) fn follows_demand(service: &Service) -> bool {
    let autoscale = service.spec.autoscale.as_deref();
    autoscale.is_some_and(|autoscale| autoscale.algorithm == ScalingAlgorithm::Demand && autoscale.uses_metrics())
}

fn is_autoscaled(service: &Service) -> bool {
    service.spec.autoscale.is_some()
        && !service.deleting
        && service.suspension.is_none()
        && service.quarantine.is_empty()
}

/// Scales out by at most `available` replicas, and deducts them. Records a warning if none is available.
fn within_limit(
    state: &State,
    service: &Service,
    mut scaling: Scaling,
    available: &mut u64,
    moment: Clocks,
) -> Option<(Precondition, Vec<Op>)> {
    let current = service.spec.mode.slots().unwrap_or(0);
    let wanted = scaling.replicas.saturating_sub(current);
    let granted = wanted.min(u32::try_from(*available).unwrap_or(u32::MAX));
    *available -= u64::from(granted);
    if granted < wanted {
        let limit = format!("the cluster has reached its limit of {CLUSTER_REPLICAS_MAX} replicas");
        if granted == 0 {
            let event = NewEvent::new(
                service.reference(),
                EventKind::Warning,
                format!("cannot scale out: {limit}"),
            );
            return Some((unchanged(state, service), vec![record_once(state, event)?]));
        }
        scaling.replicas = current + granted;
        scaling.reason = format!("{}; {limit}", scaling.reason);
    }
    Some(ops(state, service, &scaling, moment))
}

fn unchanged(state: &State, service: &Service) -> Precondition {
    writes::unchanged(state, Key::Service(service.id))
}

/// Stores the count as a manual scale does: in the service and in its revision's spec.
pub(super) fn ops(state: &State, service: &Service, scaling: &Scaling, moment: Clocks) -> (Precondition, Vec<Op>) {
    let before = match service.spec.mode {
        Mode::Replicated { replicas } => replicas,
        Mode::Global | Mode::ReplicatedJob { .. } | Mode::GlobalJob => 0,
    };
    let mut spec = ServiceSpec::clone(&service.spec);
    spec.mode = Mode::Replicated {
        replicas: scaling.replicas,
    };
    let spec = Arc::new(spec);
    let mut ops = Vec::new();
    if let Some(record) = state.revision_of(service.id, service.revision) {
        let record = RevisionRecord {
            spec: spec.clone(),
            ..record.clone()
        };
        ops.push(Op::put(Object::Revision(record)));
    }
    let mut scaled = service.clone();
    scaled.set_spec(spec);
    scaled.updated_at = moment.now;
    let message = format!(
        "{before} to {}: {}",
        plural(scaling.replicas, "replica"),
        scaling.reason
    );
    ops.push(Op::put(scaled));
    ops.push(Op::Record(NewEvent::new(
        service.reference(),
        EventKind::Autoscaled,
        message,
    )));
    (unchanged(state, service), ops)
}

#[cfg(test)]
mod tests {
    use super::*;
    use gantry_model::Timestamp;
    use gantry_state::Transaction;

    /// A service with one serving replica on a ready node, autoscaled by CPU between 1 and 4.
    fn state() -> State {
        let node = serde_json::json!({
            "id": gantry_model::NodeId(1), "name": "alpha", "address": "192.0.2.1:7420", "subnet": "10.128.0.0/24",
            "status": "ready", "status_since": 1, "joined_at": 1,
            "facts": { "os": "linux", "arch": "amd64", "kernel": "", "version": "", "cpu": 4000, "memory": 1 << 30 },
        });
        let spec = serde_json::json!({
            "mode": { "replicated": { "replicas": 1 } }, "template": { "containers": [{ "name": "main", "spec": { "image": "app:1" } }] },
            "autoscale": { "min": 1, "max": 4, "cpu": { "each": 100 }, "algorithm": "kubernetes" },
        });
        let revision = serde_json::json!({ "service": ServiceId(5), "number": 1, "spec": spec, "created_at": 1, "cause": "apply" });
        let service = serde_json::json!({
            "id": ServiceId(5), "namespace": "shop", "name": "web", "spec": spec, "revision": 1, "created_at": 1, "updated_at": 1,
        });
        let replica = serde_json::json!({
            "id": ReplicaId(7), "service": ServiceId(5), "namespace": "shop", "service_name": "web", "slot": { "index": 1 },
            "revision": 1, "node": gantry_model::NodeId(1), "address": "10.128.0.5", "created_at": 1,
            "observed": { "phase": "running", "sequence": 1, "ready": true, "at": 1 },
        });
        let objects = [
            Object::Node(serde_json::from_value(node).expect("a node")),
            Object::Revision(serde_json::from_value(revision).expect("a revision")),
            Object::Service(serde_json::from_value(service).expect("a service")),
            Object::Replica(serde_json::from_value(replica).expect("a replica")),
        ];
        let ops = objects.into_iter().map(|object| Op::Put(Box::new(object))).collect();
        let mut state = State::default();
        state.apply(1, 1, &Transaction::new(Timestamp(1), ops));
        state
    }

    fn sample(usage: Usage) -> UsageSample {
        UsageSample {
            period: AUTOSCALE_INTERVAL,
            usage,
            is_saturated: false,
        }
    }

    fn moment(seconds: u64) -> Clocks {
        Clocks {
            now: Timestamp(1_000_000 + seconds * 1000),
            monotonic: DurationMs::secs(seconds),
        }
    }

    #[test]
    fn scales_only_on_fresh_metrics_and_records_reason() {
        let mut state = state();
        let mut scaler = Autoscaler::default();
        assert!(!scaler.is_due(DurationMs::ZERO), "no autoscaled service");
        scaler.resync(&state);
        assert!(scaler.is_due(DurationMs::ZERO));
        assert_eq!(scaler.decide(&state, moment(1)), [], "no metrics yet");
        assert!(!scaler.is_due(DurationMs::secs(3)) && scaler.is_due(DurationMs::secs(6)));

        let busy = Usage {
            cpu: MilliCpu(300),
            ..Usage::default()
        };
        scaler.record_usage(&state, ReplicaId(7), &sample(busy), DurationMs::secs(2));
        assert_eq!(scaler.decide(&state, moment(60)), [], "the metrics have expired");
        scaler.record_usage(&state, ReplicaId(7), &sample(busy), DurationMs::secs(60));
        let decided = scaler.decide(&state, moment(65));
        let [(unchanged, ops)] = decided.as_slice() else {
            panic!("{decided:?}")
        };
        let transaction = Transaction::new(Timestamp(2), ops.clone()).requiring(unchanged.clone());
        state.apply(2, 1, &transaction);
        let service = state.service(ServiceId(5)).expect("the service");
        assert_eq!(service.spec.mode, Mode::Replicated { replicas: 3 });
        let revision = state.revision_of(ServiceId(5), 1).expect("its revision");
        assert_eq!(revision.spec, service.spec, "the revision has the same spec");
        let event = state.events().next_back().expect("an event");
        assert_eq!(
            (event.kind, event.message.as_str()),
            (
                EventKind::Autoscaled,
                "1 to 3 replicas: CPU usage is at 300 % of the target, 0.1"
            )
        );
    }

    #[test]
    fn reported_demand_is_summed_over_nodes_and_evaluated_before_the_next_round() {
        let mut state = state();
        let mut service = state.service(ServiceId(5)).expect("the service").clone();
        let autoscale = serde_json::json!({ "min": 1, "max": 9, "requests_per_second": 10 });
        Arc::make_mut(&mut service.spec).autoscale = serde_json::from_value(autoscale).ok();
        state.apply(2, 1, &Transaction::new(Timestamp(2), vec![Op::put(service.clone())]));
        let mut scaler = Autoscaler::default();
        scaler.resync(&state);
        assert_eq!(scaler.decide(&state, moment(59)), []);
        assert!(!scaler.is_due(DurationMs::secs(60)));
        for (node, at, arrived) in [(1, 2, 900), (2, 60, 24), (3, 60, 18)] {
            let mut sample = DemandSample {
                period: DurationMs::secs(2),
                ..DemandSample::default()
            };
            sample.requests.arrived = arrived;
            scaler.record_demand(&service, (NodeId(node), service.id), &sample, DurationMs::secs(at));
        }
        assert!(scaler.is_due(DurationMs::secs(60)));
        let decided = scaler.decide(&state, moment(60));
        let message = |op: &Op| matches!(op, Op::Record(event) if event.message.contains("1 to 3 replicas: request rate is at 210 %"));
        assert!(decided.iter().any(|(_, ops)| ops.iter().any(message)), "{decided:?}");
    }

    #[test]
    fn scale_out_stops_at_cluster_replica_limit() {
        let mut state = state();
        let web = state.service(ServiceId(5)).expect("the service").clone();
        let filler = |number: u32| {
            let mut service = web.clone();
            service.id = ServiceId(100 + u64::from(number));
            service.name = gantry_model::Name::new(format!("filler{number}")).expect("a name");
            let spec = Arc::make_mut(&mut service.spec);
            let replicas = if number == 0 { 99_998 } else { 100_000 };
            spec.mode = Mode::Replicated { replicas };
            spec.autoscale = None;
            Op::put(service)
        };
        state.apply(2, 1, &Transaction::new(Timestamp(2), (0..20).map(filler).collect()));
        assert_eq!(state.counts().replicas_available(), 1);
        let mut scaler = Autoscaler::default();
        scaler.resync(&state);
        let busy = Usage {
            cpu: MilliCpu(400),
            ..Usage::default()
        };
        for (index, seconds) in [(3, 60), (4, 120)] {
            scaler.record_usage(&state, ReplicaId(7), &sample(busy), DurationMs::secs(seconds));
            let ops = scaler
                .decide(&state, moment(seconds))
                .into_iter()
                .flat_map(|(_, ops)| ops);
            state.apply(index, 1, &Transaction::new(Timestamp(index), ops.collect()));
            let service = state.service(ServiceId(5)).expect("the service");
            assert_eq!(service.spec.mode, Mode::Replicated { replicas: 2 });
        }
        assert!(state.events().any(|event| event.message.contains("limit of 2000000")));
    }
}
