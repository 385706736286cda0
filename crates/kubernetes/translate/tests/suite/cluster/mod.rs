//! A leader and its nodes in one thread. After each call, everything has happened that needs no further time.
//!
//! Containers start at once and become ready, unless their image is `app:broken`. They exit only on request.

mod client;
mod gateways;
mod nodes;
mod reports;

use std::collections::{BTreeMap, BTreeSet};

pub use client::{assert_refused, condition};
use gantry_auth::Principal;
use gantry_env::{Env, FreshIds, Seeded};
use gantry_kube_translate::workloads::pods::{name_of, replica_named};
use gantry_kube_translate::{CONTROLLERS, CSI_OBJECTS, Verdict, Write, controller, native_quota};
use gantry_leader::admission::{self, policy};
use gantry_leader::tasks::garbage;
use gantry_leader::volumes::deletion::{self, Step};
use gantry_leader::volumes::renaming;
use gantry_leader::{Clocks, Controller, MetricSample, NodeInfo, Report, VolatileState, register, report};
use gantry_model::assignment::{Assignment, AssignmentKey};
use gantry_model::demand::{DemandPolicy, DemandSample, Flow, UsageSample};
use gantry_model::object::{ClusterConfig, ClusterRecord, ImageRecord, NodeFacts, Replica, RootCertificate, TagRecord};
use gantry_model::phase::{Desired, Exit, Observed, Phase};
use gantry_model::resource::{NamespaceSpec, Quota, Resource, Spec};
use gantry_model::spec::{ServiceSpec, Usage};
use gantry_model::version::VersionRange;
use gantry_model::{ApiError, ByteSize, DurationMs, MilliCpu, Name, NodeId, Timestamp};
use gantry_state::{Object, Op, Outcome, State, Transaction};
use serde_json::json;

/// Monday, 2026-11-23 15:00:30 UTC.
const START: Timestamp = Timestamp(1_795_446_030_000);
const TERM: u64 = 1;

/// More transactions than any test needs at one instant.
const STEPS_MAX: usize = 1000;

pub struct Cluster {
    env: Seeded,
    state: State,
    controller: Controller,
    /// Runs once the Gateway API is installed.
    gateways: Option<gantry_kube_translate::gateway::Controller>,
    controllers: Vec<controller::Controller>,
    /// The number of objects that each of them has examined.
    pub examined: BTreeMap<&'static str, usize>,
    /// The author of the writes.
    pub principal: Principal,
    /// The mutating webhook for the pods of workloads.
    pub mutator: Option<fn(&mut serde_json::Value)>,
    /// The warnings of the last write.
    pub warnings: Vec<String>,
    /// The names of the pods whose readiness probes fail.
    unready: BTreeSet<String>,
    /// Whether containers keep running after their stop is requested.
    delays_stops: bool,
    /// The nodes that are down, and when their leases expired.
    lease_ends: BTreeMap<NodeId, DurationMs>,
}

impl Cluster {
    /// Starts a cluster of the nodes `n1`, `n2` and so on, each with 4 CPUs and 4 GiB.
    pub fn with_nodes(count: u8) -> Self {
        let record = ClusterRecord {
            name: "test".to_string(),
            created_at: START,
            keys: Default::default(),
            root: RootCertificate {
                certificate_pem: String::new(),
                key_pem: String::new(),
            },
            config: ClusterConfig::default(),
            subnets_allocated: 0,
            last_backup_at: None,
            recovery: None,
            tunnels: Default::default(),
        };
        let mut state = State::default();
        state.apply(1, TERM, &Transaction::new(START, vec![Op::put(record)]));
        let mut cluster = Self {
            env: Seeded::new(1, START),
            controller: Controller::begin(TERM, state.clone()),
            state,
            gateways: None,
            controllers: CONTROLLERS
                .into_iter()
                .chain([CSI_OBJECTS])
                .map(controller::Controller::new)
                .collect(),
            examined: BTreeMap::new(),
            principal: Principal::admin("test"),
            mutator: None,
            warnings: Vec::new(),
            unready: BTreeSet::new(),
            delays_stops: false,
            lease_ends: BTreeMap::new(),
        };
        (1..=count).for_each(|number| cluster.join(number));
        cluster.add_images();
        cluster
    }

    pub fn new() -> Self {
        Self::with_nodes(1)
    }

    pub fn join(&mut self, number: u8) {
        let facts = NodeFacts {
            os: "linux".to_string(),
            arch: "amd64".to_string(),
            cluster_versions: VersionRange::CURRENT,
            cpu: MilliCpu::cores(4),
            memory: ByteSize::mib(4096),
            fences: true,
            ..NodeFacts::default()
        };
        let name = format!("n{number}");
        let address = format!("192.0.2.{number}:7420");
        let info = NodeInfo {
            id: self.env.node_id(),
            name,
            address,
            facts,
        };
        self.commit(&register(&self.state, START, &info).expect("a subnet is free"));
    }

    fn add_images(&mut self) {
        let nodes: Vec<_> = self.state.nodes().map(|node| node.id).collect();
        for (number, tag) in ["v1", "v2", "v3", "broken"].into_iter().enumerate() {
            let digest = format!("sha256:{number:064}");
            let image = json!({"digest": digest, "config_digest": digest, "size": 1, "platform": "linux/amd64", "nodes": nodes});
            let image: ImageRecord = serde_json::from_value(image).expect("a valid record");
            let tag = TagRecord {
                reference: format!("docker.io/library/app:{tag}"),
                digest,
                updated_at: START,
                pushed: false,
            };
            self.commit(&Transaction::new(
                START,
                vec![Op::put(image), Op::put(Object::Tag(tag))],
            ));
        }
    }

    /// Stores objects that no Kubernetes request creates.
    pub fn store(&mut self, objects: impl IntoIterator<Item = Object>) {
        let ops = objects.into_iter().map(Op::put).collect();
        self.commit(&Transaction::new(self.env.now(), ops));
    }

    /// Commits what a task of the leader has decided.
    pub fn submit(&mut self, transaction: &Transaction) {
        self.commit(transaction);
        self.settle();
    }

    /// Lets time pass, one second at a time.
    pub fn wait(&mut self, seconds: u64) {
        (0..seconds).for_each(|_| self.skip(1));
    }

    /// Lets time pass without a leader.
    pub fn skip(&mut self, seconds: u64) {
        self.env.advance(DurationMs::secs(seconds));
        self.settle();
    }

    /// Sets the result of a pod's readiness probe.
    pub fn set_ready(&mut self, pod: &str, is_ready: bool) {
        self.unready.retain(|name| name != pod);
        self.unready.extend((!is_ready).then(|| pod.to_string()));
        self.settle();
    }

    /// Sets whether containers keep running after their stop is requested.
    pub fn delay_stops(&mut self, delays: bool) {
        self.delays_stops = delays;
        self.settle();
    }

    /// Ends a pod that is not restarted in place.
    pub fn exit(&mut self, pod: &str, code: i32) {
        let replica = replica_named(&self.state, "default", pod).expect("the pod exists");
        self.exit_replica(replica.id, code);
    }

    /// Like [`Self::exit`], for any replica.
    pub fn exit_replica(&mut self, id: gantry_model::ReplicaId, code: i32) {
        let replica = self.state.replica(id).expect("the replica exists");
        let phase = if code == 0 { Phase::Completed } else { Phase::Failed };
        let mut observed = self.observed(replica, phase, false);
        *observed.last_exit = Some(Exit {
            code,
            oom_killed: false,
            oom_cause: None,
            vanished: false,
            at: self.env.now(),
        });
        let op = Op::Observe {
            replica: replica.id,
            observed,
        };
        self.controller.report(vec![op]);
        self.settle();
    }

    /// Lets time pass while every pod reports this usage, and then stores the usage as the leader does periodically.
    pub fn run_with_usage(&mut self, seconds: u64, usage: Option<Usage>) {
        let sample = usage.map(|usage| UsageSample {
            usage,
            ..Default::default()
        });
        for _ in 0..seconds {
            for sample in self
                .state
                .replicas()
                .filter_map(|replica| Some(MetricSample::Use(replica.id, sample?)))
            {
                self.controller.record_sample(sample, self.env.monotonic());
            }
            self.wait(1);
        }
        let measured = self.controller.average_usage(self.env.monotonic());
        self.commit(&gantry_kube_translate::record_usage(&self.state, &self.env, &measured));
        let again = gantry_kube_translate::record_usage(&self.state, &self.env, &measured);
        assert_eq!(again.ops, [], "an unchanged usage is not written");
    }

    /// Reports the connections that the first node has to a frontend in `default`.
    pub fn report_connections(&mut self, frontend: &str, connections: Flow) {
        let sample = MetricSample::Demand {
            frontend: self.frontend_id(frontend),
            node: self.state.nodes().next().expect("a node").id,
            sample: DemandSample {
                connections,
                ..DemandSample::default()
            },
        };
        self.controller.record_sample(sample, self.env.monotonic());
        self.settle();
    }

    /// Returns how the nodes treat the demand for a frontend in `default`.
    pub fn demand_policy(&self, frontend: &str) -> Option<DemandPolicy> {
        let key = AssignmentKey::Frontend(self.frontend_id(frontend));
        match gantry_leader::dispatch::common_assignment(&self.state, &key)? {
            Assignment::Frontend(assignment) => assignment.demand.as_deref().copied(),
            other => panic!("{other:?}"),
        }
    }

    fn frontend_id(&self, name: &str) -> gantry_model::ServiceId {
        let [namespace, name] = ["default", name].map(|text| Name::new(text).expect("a valid name"));
        self.state
            .frontend_named(&namespace, &name)
            .expect("the frontend exists")
            .id
    }

    /// Replaces the controller, as a new leader does.
    pub fn fail_over(&mut self) {
        self.controller = Controller::begin(TERM, self.state.clone());
        self.settle();
    }

    /// Scales a service as `gantry scale` does.
    pub fn scale_natively(&mut self, name: &str, replicas: u32) -> Result<(), ApiError> {
        let [namespace, name] = ["default", name].map(|text| Name::new(text).expect("a valid name"));
        let service = self.state.service_named(&namespace, &name).expect("the service exists");
        let decision = admission::scale(&self.state, &self.env, service, replicas)?;
        self.commit_natively(decision.transaction)
    }

    /// Applies a Compose service that runs `app:v1`.
    pub fn apply_natively(&mut self, name: &str, cpu_limit: Option<MilliCpu>) -> Result<(), ApiError> {
        self.apply_edited_natively(name, |spec| spec.template.first_mut().resources.cpu_limit = cpu_limit)
    }

    /// Like [`Self::apply_natively`], with any change of the spec.
    pub fn apply_edited_natively(&mut self, name: &str, edit: impl FnOnce(&mut ServiceSpec)) -> Result<(), ApiError> {
        let [namespace, name] = ["default", name].map(|text| Name::new(text).expect("a valid name"));
        let mut spec = ServiceSpec::default();
        spec.template.first_mut().spec.image = "app:v1".to_string();
        edit(&mut spec);
        let application = admission::application_of(&self.state, &namespace, &name, &spec);
        let mut decision = admission::apply(&self.state, &self.env, &application, false)?;
        gantry_kube_translate::csi_volumes::admit(&self.state, &mut decision)?;
        self.commit_natively(decision.transaction)
    }

    /// Sets the quota of `default` as `gantry namespace update` does.
    pub fn set_native_quota(&mut self, quota: Quota) -> Result<(), ApiError> {
        let namespace = Name::new("default").expect("a valid name");
        let settings = Resource::new(None, namespace.clone(), Spec::Namespace(NamespaceSpec::default()));
        let admitted = match self.state.resource(&settings.key()) {
            Some(stored) => admission::resources::update(&self.state, &self.env, stored, 0)?,
            None => admission::resources::create(&self.state, &self.env, &settings)?,
        };
        let mut write = Write::new(&self.state, &self.env, &self.principal, &[]);
        native_quota::write_settings(&mut write, &namespace, admitted.transaction, Some(quota))?;
        let transaction = write.finish().0;
        self.commit_natively(transaction)
    }

    pub fn commit_natively(&mut self, mut transaction: Transaction) -> Result<(), ApiError> {
        policy::check_write(&self.state, &mut transaction, true)?;
        gantry_kube_translate::verbs::check_limits(&self.state, &mut transaction)?;
        self.commit(&transaction);
        self.settle();
        Ok(())
    }

    pub const fn env(&self) -> &Seeded {
        &self.env
    }

    pub fn now(&self) -> Timestamp {
        self.env.now()
    }

    pub const fn state(&self) -> &State {
        &self.state
    }

    fn settle(&mut self) {
        let mut steps = 0..STEPS_MAX;
        let is_settled = steps.any(|_| {
            !(self.control_gateways()
                || self.reconcile()
                || self.run_agents()
                || self.collect()
                || self.remove_volume()
                || self.rename_volume())
        });
        assert!(is_settled, "the cluster keeps changing: {}", self.pods());
    }

    fn reconcile(&mut self) -> bool {
        self.env.advance(DurationMs(1));
        let clocks = Clocks {
            now: self.env.now(),
            monotonic: self.env.monotonic(),
        };
        let revision = self.state.revision();
        let env = &self.env;
        let volatile = VolatileState {
            applied: &|_| revision,
            lease_deadline: &|node| self.lease_ends.get(&node).copied().unwrap_or(DurationMs(u64::MAX)),
        };
        self.controller.acknowledged();
        let proposal = self.controller.propose(clocks, volatile, &mut |service| {
            env.replica_id().with_service_bits(service)
        });
        let Some(transaction) = proposal else {
            return self.controller.has_more();
        };
        assert_eq!(self.controller.invariant_violations(&transaction), []);
        let outcome = self.commit(&transaction);
        self.controller.proposed(Ok(outcome), clocks.monotonic);
        true
    }

    fn run_agents(&mut self) -> bool {
        let step = |replica: &Replica| report(&self.state, replica.node?, replica.id, self.next_report(replica)?);
        let ops: Vec<Op> = self.state.replicas().filter_map(step).collect();
        let has_reports = !ops.is_empty();
        self.controller.report(ops);
        has_reports
    }

    fn next_report(&self, replica: &Replica) -> Option<Report> {
        replica.node.filter(|node| self.state.is_ready(*node))?;
        if replica.observed.phase.is_terminal() {
            return (replica.desired == Desired::Remove).then_some(Report::Removed);
        }
        let spec = &self.state.revision_of(replica.service, replica.revision)?.spec;
        let is_broken = spec.template.containers[0].spec.image.ends_with(":broken");
        let (phase, ready) = match replica.desired {
            Desired::Stop | Desired::Remove if !self.delays_stops => (Phase::Stopped, false),
            _ => (
                Phase::Running,
                !is_broken && !self.unready.contains(&name_of(&self.state, replica)),
            ),
        };
        let is_new = (phase, ready) != (replica.observed.phase, replica.observed.ready);
        is_new.then(|| Report::Observed(Box::new(self.observed(replica, phase, ready))))
    }

    fn observed(&self, replica: &Replica, phase: Phase, ready: bool) -> Observed {
        let old = &replica.observed;
        let now = self.env.now();
        Observed {
            phase,
            sequence: old.sequence + 1,
            ready,
            started_at: old.started_at.get().or(Some(now)).into(),
            ready_since: old.ready_since.get().or(ready.then_some(now)).into(),
            at: now,
            ..old.clone()
        }
    }

    /// Runs the native garbage collector, and the controllers of the Kubernetes API once the former has nothing to do.
    fn collect(&mut self) -> bool {
        let (garbage, _) = garbage::collect_garbage(&self.state, &self.env, &garbage::Cursor::default(), &|_| true);
        if !garbage.ops.is_empty() {
            self.commit(&garbage);
            return true;
        }
        if self.run_controllers() {
            return true;
        }
        // Every test thus checks that the controllers find from the changes whatever a visit of all objects finds.
        let missed = gantry_kube_translate::collect(&self.state, &self.env, &|_| Verdict::Passed);
        if missed.ops.is_empty() {
            return false;
        }
        // An object that waits would be examined within seconds.
        self.controllers.iter_mut().for_each(controller::Controller::retry);
        assert!(self.run_controllers(), "no controller has found {:?}", missed.ops);
        true
    }

    /// Commits a pass of the first controller that has a step.
    fn run_controllers(&mut self) -> bool {
        for controller in &mut self.controllers {
            controller.poll(&self.state, self.env.monotonic());
            let pass = controller.plan(&self.state, &self.env, &|_| Verdict::Passed);
            *self.examined.entry(controller.definition().name).or_default() += pass.examined;
            let transaction = pass.transaction.clone();
            controller.finish(&self.state, pass);
            if !transaction.ops.is_empty() {
                self.commit(&transaction);
                return true;
            }
        }
        false
    }

    /// Returns the objects on which a controller fails, each with its error.
    pub fn failures(&self) -> Vec<String> {
        let failures = self.controllers.iter().flat_map(controller::Controller::failures);
        failures
            .map(|failure| format!("{}: {}", failure.object, failure.message))
            .collect()
    }

    /// Completes the deletion of one volume, if any is due.
    fn remove_volume(&mut self) -> bool {
        let mut deleted = self.state.deleted_volumes();
        let due = deleted.find_map(|record| match deletion::next_step(&self.state, record) {
            Step::Wait => None,
            Step::Cancel => Some(deletion::cancel(&self.state, self.env.now(), record)),
            Step::Remove | Step::Finish => Some(deletion::finish(&self.state, self.env.now(), record)),
        });
        drop(deleted);
        due.map(|transaction| self.commit(&transaction)).is_some()
    }

    /// Takes one step of a rename, if any is due.
    fn rename_volume(&mut self) -> bool {
        let now = self.env.now();
        let due = self.state.renamable_volumes().find_map(|record| {
            Some(match renaming::next_step(&self.state, record)? {
                renaming::Step::Begin => renaming::begin(&self.state, now, record),
                renaming::Step::Rename | renaming::Step::Finish => renaming::finish(&self.state, now, record),
            })
        });
        due.map(|transaction| self.commit(&transaction)).is_some()
    }

    fn commit(&mut self, transaction: &Transaction) -> Outcome {
        assert!(garbage::encoded_size(transaction) <= 3 << 20, "Raft would reject it");
        let (outcome, changes) = self.state.apply(self.state.revision() + 1, TERM, transaction);
        assert!(matches!(outcome, Outcome::Committed { .. }), "{outcome:?}");
        self.controller.changed(self.state.clone(), &changes);
        for controller in &mut self.controllers {
            let reads = controller.definition().reads;
            controller.observe(
                &self.state,
                &Vec::from_iter(changes.iter().filter(|change| reads(change)).cloned()),
            );
        }
        if let Some(gateways) = &mut self.gateways {
            changes.iter().for_each(|change| gateways.observe(change));
        }
        outcome
    }
}
