//! A leader and three nodes in one thread, without a network or a log.

use gantry_env::{Env, FreshIds, Seeded};
use gantry_leader::admission::{self, Decision, DeleteScope};
use gantry_leader::{Clocks, Controller, MetricSample, NodeInfo, Report, VolatileState, register, report};
use gantry_model::object::{ClusterConfig, ClusterRecord, ImageRecord, NodeFacts, Replica, Service, TagRecord};
use gantry_model::phase::{Desired, Observed, Phase};
use gantry_model::spec::Application;
use gantry_model::{ApiError, ByteSize, DurationMs, MilliCpu, NodeId, Timestamp};
use gantry_proto::{Convert, api};
use gantry_state::{Object, Op, Outcome, State, Transaction};
use serde_json::{Value, json};

const TERM: u64 = 1;
const START: Timestamp = Timestamp(1_795_446_030_000);
pub(crate) const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
/// Controller passes after each instruction: enough for the dependency chain of `compose.yaml`.
const PASSES_MAX: usize = 10;
/// With more replicas than this no further pass runs; the invariant checks of a debug build would take minutes.
const REPLICAS_MAX: usize = 300;

pub(crate) struct Cluster {
    env: Seeded,
    state: State,
    controller: Controller,
    /// Whether replicas fail instead of starting.
    crashes: bool,
}

impl Cluster {
    pub(crate) fn new() -> Self {
        let mut cluster = Self {
            env: Seeded::new(1, START),
            state: State::default(),
            controller: Controller::begin(TERM, State::default()),
            crashes: false,
        };
        let now = cluster.env.now();
        cluster.commit(&Transaction::new(now, bootstrap(now)));
        for (number, id) in (1..).zip(NODES) {
            let node_info = NodeInfo {
                id,
                name: format!("n{number}"),
                address: format!("192.0.2.{number}:7601"),
                facts: NodeFacts {
                    os: "linux".to_string(),
                    arch: "amd64".to_string(),
                    cpu: MilliCpu(4000),
                    memory: ByteSize::mib(4096),
                    ..NodeFacts::default()
                },
            };
            cluster.commit(&register(&cluster.state, now, &node_info).expect("a node can register"));
        }
        cluster
    }

    /// Continues with the state of another cluster, a minute after that was created, and with other IDs.
    pub(crate) fn resume(state: State) -> Self {
        Self {
            env: Seeded::new(2, START.after(DurationMs::secs(60))),
            controller: Controller::begin(TERM, state.clone()),
            state,
            crashes: false,
        }
    }

    pub(crate) const fn state(&self) -> &State {
        &self.state
    }

    pub(crate) const fn env(&self) -> &Seeded {
        &self.env
    }

    pub(crate) fn record_samples(&mut self, samples: Vec<MetricSample>) {
        for sample in samples {
            self.controller.record_sample(sample, self.env.monotonic());
        }
    }

    /// Returns whether the document was admitted.
    pub(crate) fn apply(&mut self, document: &Value) -> bool {
        let Ok(application) = serde_json::from_value::<Application>(document.clone()) else {
            return false;
        };
        self.apply_message(application.to_proto())
    }

    /// Returns whether the message was admitted.
    pub(crate) fn apply_message(&mut self, message: api::Application) -> bool {
        let Ok(application) = Application::from_proto(message) else {
            return false;
        };
        self.submit(admission::apply_request(
            &self.state,
            &self.env,
            &application,
            true,
            &[7600],
        ))
    }

    pub(crate) fn scale(&mut self, service: usize, replicas: u32) {
        if let Some(service) = self.service(service) {
            self.submit(admission::scale(&self.state, &self.env, &service, replicas));
        }
    }

    pub(crate) fn roll_back(&mut self, service: usize) {
        if let Some(service) = self.service(service) {
            self.submit(admission::rollback(&self.state, &self.env, &service, 0));
        }
    }

    pub(crate) fn delete(&mut self) {
        if let Some(service) = self.service(0) {
            self.submit(admission::delete(
                &self.state,
                &self.env,
                &service.namespace,
                &DeleteScope::All,
            ));
        }
    }

    pub(crate) fn advance(&mut self, time: DurationMs) {
        self.env.advance(time);
        self.settle();
    }

    pub(crate) fn lose_node(&mut self, index: usize) {
        self.controller.mark_node_down(NODES[index % NODES.len()]);
        self.settle();
    }

    pub(crate) fn toggle_crashes(&mut self) {
        self.crashes = !self.crashes;
    }

    fn service(&self, index: usize) -> Option<Service> {
        self.state.services().nth(index % 8).cloned()
    }

    fn submit(&mut self, decision: Result<Decision, ApiError>) -> bool {
        let Ok(decision) = decision else { return false };
        self.commit(&decision.transaction);
        self.settle();
        true
    }

    fn settle(&mut self) {
        for _ in 0..PASSES_MAX {
            if self.state.replicas().count() > REPLICAS_MAX {
                return;
            }
            self.env.advance(DurationMs(500));
            let moment = Clocks {
                now: self.env.now(),
                monotonic: self.env.monotonic(),
            };
            let reports = self
                .state
                .replicas()
                .flat_map(|replica| self.agent_report(replica))
                .collect();
            self.controller.report(reports);
            self.controller.acknowledged();
            let revision = self.state.revision();
            let memory = VolatileState {
                applied: &|_| revision,
                lease_deadline: &|_| DurationMs(0),
            };
            let env = &self.env;
            let Some(transaction) = self.controller.propose(moment, memory, &mut |service| {
                env.replica_id().with_service_bits(service)
            }) else {
                return;
            };
            let outcome = self.commit(&transaction);
            self.controller.proposed(Ok(outcome), moment.monotonic);
        }
    }

    /// Nothing writes concurrently, so every transaction must commit; followers must decode the same one from the log.
    pub(crate) fn commit(&mut self, transaction: &Transaction) -> Outcome {
        let entry = rmp_serde::to_vec_named(transaction).expect("a transaction can be encoded");
        let decoded: Transaction = rmp_serde::from_slice(&entry).expect("a follower can decode the entry");
        assert!(decoded == *transaction, "the log changes a transaction");
        let (outcome, changes) = self.state.apply(self.state.revision() + 1, TERM, transaction);
        assert!(matches!(outcome, Outcome::Committed { .. }), "{outcome:?}");
        self.controller.changed(self.state.clone(), &changes);
        outcome
    }

    /// Containers start and stop at once, and jobs complete one pass after their start.
    fn agent_report(&self, replica: &Replica) -> Vec<Op> {
        let Some(node) = replica.node else { return Vec::new() };
        let is_job = self
            .state
            .service(replica.service)
            .is_some_and(|service| service.spec.mode.is_job());
        let phase = match replica.desired {
            Desired::Remove => {
                return report(&self.state, node, replica.id, Report::Removed)
                    .into_iter()
                    .collect();
            }
            Desired::Stop => Phase::Stopped,
            Desired::Run | Desired::Drain if self.crashes => Phase::Failed,
            Desired::Run | Desired::Drain if is_job && replica.observed.phase == Phase::Running => Phase::Completed,
            Desired::Run | Desired::Drain => Phase::Running,
        };
        if phase <= replica.observed.phase {
            return Vec::new();
        }
        let now = self.env.now();
        let is_running = phase == Phase::Running;
        let observed = Observed {
            phase,
            sequence: replica.observed.sequence.saturating_add(1),
            ready: is_running,
            started_at: now.into(),
            ready_since: is_running.then_some(now).into(),
            at: now,
            ..Observed::default()
        };
        report(&self.state, node, replica.id, Report::Observed(Box::new(observed)))
            .into_iter()
            .collect()
    }
}

/// The cluster record, and the one image with its tag.
fn bootstrap(now: Timestamp) -> Vec<Op> {
    let digest = format!("sha256:{}", "1".repeat(64));
    let image =
        json!({ "digest": digest, "config_digest": digest, "size": 1, "platform": "linux/amd64", "nodes": NODES });
    let image: ImageRecord = serde_json::from_value(image).expect("a valid image record");
    let tag = json!({ "reference": "docker.io/library/app:v1", "digest": digest, "updated_at": now });
    let tag: TagRecord = serde_json::from_value(tag).expect("a valid tag record");
    let root = json!({ "certificate_pem": "", "key_pem": "" });
    let cluster = json!({ "name": "fuzz", "created_at": now, "root": root, "config": ClusterConfig::default(), "subnets_allocated": 0 });
    let cluster: ClusterRecord = serde_json::from_value(cluster).expect("a valid cluster record");
    let objects = [Object::from(cluster), Object::from(image), Object::Tag(tag)];
    objects.into_iter().map(|object| Op::Put(Box::new(object))).collect()
}
