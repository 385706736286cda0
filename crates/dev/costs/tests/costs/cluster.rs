//! A leader, a follower and all nodes in one thread, without disk, network or encryption. Only production code is metered.

use std::collections::{BTreeMap, BTreeSet};

use gantry_env::{Env, FreshIds, Seeded};
use gantry_leader::admission::{self, Decision, policy};
use gantry_leader::dispatch::{Acknowledgements, AssignmentDelta, Subscriptions};
use gantry_leader::{
    Clocks, Controller, Leases, NodeInfo, Report, Session, SessionUpdate, VolatileState, register, report,
};
use gantry_model::assignment::Assignment;
use gantry_model::object::{ClusterConfig, ClusterRecord, ImageRecord, NodeFacts, RootCertificate, TagRecord};
use gantry_model::phase::{Desired, Observed, Phase};
use gantry_model::spec::Application;
use gantry_model::{ByteSize, DurationMs, MilliCpu, NodeId, ReplicaId, Timestamp};
use gantry_proto::internal::Status;
use gantry_state::{Object, Op, Outcome, State, Transaction};
use serde_json::json;

use crate::meter::{Cost, Detail, Meter, Quantity};

pub const IMAGE: &str = "docker.io/library/app:v1";
const TERM: u64 = 1;
const LEASE: DurationMs = DurationMs::secs(5);

/// A simulated cluster. Its containers start and stop instantly.
pub struct Cluster {
    pub env: Seeded,
    /// The leader's state.
    pub state: State,
    /// A state that is built from the encoded entries.
    pub follower: State,
    pub meter: Meter,
    controller: Controller,
    subscriptions: Subscriptions,
    leases: Leases,
    acks: Acknowledgements,
    sessions: BTreeMap<NodeId, Session>,
    /// Nodes with pending updates.
    affected: BTreeSet<NodeId>,
    /// What the nodes have last been asked to do.
    replicas: BTreeMap<ReplicaId, Desired>,
}

impl Cluster {
    pub fn new() -> Self {
        let env = Seeded::new(1, Timestamp(1_795_446_030_000));
        let mut state = State::default();
        state.apply(1, TERM, &Transaction::new(env.now(), bootstrap_ops(env.now())));
        Self {
            controller: Controller::begin(TERM, state.clone()),
            subscriptions: Subscriptions::of(state.clone()),
            follower: state.clone(),
            env,
            state,
            meter: Meter::default(),
            leases: Leases::default(),
            acks: Acknowledgements::default(),
            sessions: BTreeMap::new(),
            affected: BTreeSet::new(),
            replicas: BTreeMap::new(),
        }
    }

    /// Runs a workload, and returns the cost of its steps.
    pub fn measure(&mut self, detail: Detail, workload: impl FnOnce(&mut Self)) -> Meter {
        self.meter = Meter::start(detail);
        workload(self);
        std::mem::take(&mut self.meter).finish()
    }

    /// Counts the replicas that receive traffic.
    pub fn endpoints(&self) -> usize {
        self.state.replicas().filter(|replica| replica.is_endpoint()).count()
    }

    /// Registers nodes, opens their sessions, and announces them to each other.
    pub fn join(&mut self, count: u8) {
        for number in 1..=count {
            let facts = NodeFacts {
                os: "linux".to_string(),
                arch: "amd64".to_string(),
                cpu: MilliCpu(12_000),
                memory: ByteSize::mib(16_384),
                ..NodeFacts::default()
            };
            let info = NodeInfo {
                id: self.env.node_id(),
                name: format!("n{number:03}"),
                address: format!("10.200.0.{number}:7601"),
                facts,
            };
            let now = self.env.now();
            let registered = self.meter.count("register", || register(&self.state, now, &info));
            self.commit(&registered.expect("a subnet is free"));
            self.open_session(info.id);
            self.dispatch();
        }
        let outdated = self.meter.count("dispatch", || self.subscriptions.announce_peers());
        self.affected.extend(outdated);
        self.dispatch();
        self.settle();
    }

    /// Admits and commits an application, together with its replicas if the controller is idle.
    pub fn apply(&mut self, application: &Application) {
        let write = self.meter.count("admit", || {
            let admitted = admission::apply_request(&self.state, &self.env, application, false, &[]);
            let mut decision = admitted.expect("the application is valid");
            admission::suspend::start_applied(&self.state, application, &mut decision);
            admission::releases::record_apply(&self.state, application, &BTreeSet::new(), "costs", &mut decision);
            checked(&self.state, &self.env, decision)
        });
        if !self.decide(Some(&write)) {
            self.commit(&write);
        }
    }

    /// Runs a workload with the controller in its mode for heavy load.
    pub fn under_load(&mut self, workload: impl FnOnce(&mut Self)) {
        self.controller.set_busy(true);
        workload(self);
        self.settle();
        self.controller.set_busy(false);
        self.controller.resume_starting();
    }

    /// Disconnects nodes, whose leases then expire.
    pub fn disconnect(&mut self, count: usize) {
        for _ in 0..count {
            let (node, session) = self.sessions.pop_first().expect("a node is connected");
            session.close(&mut self.leases, &mut self.acks);
            self.subscriptions.close(node);
        }
    }

    /// Starts a new term, in which every node gets a full set. Returns the memory of the old controller, and of the old dispatcher.
    pub fn fail_over(&mut self) -> [Cost; 2] {
        let controller = self.meter.count("plan", || Controller::begin(TERM, self.state.clone()));
        let subscriptions = self.meter.count("dispatch", || Subscriptions::of(self.state.clone()));
        let sessions = std::mem::take(&mut self.sessions);
        sessions.keys().for_each(|node| self.open_session(*node));
        let retained = [
            Cost::of_keeping(std::mem::replace(&mut self.controller, controller)),
            Cost::of_keeping((std::mem::replace(&mut self.subscriptions, subscriptions), sessions)),
        ];
        self.dispatch();
        self.settle();
        retained
    }

    /// Lets time pass, with a heartbeat from each node and the leader's periodic work in every second.
    pub fn wait(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.settle();
            self.env.advance(DurationMs::secs(1));
            let now = self.env.monotonic();
            self.meter.count("renew leases", || {
                for session in self.sessions.values() {
                    let renewed = session.renew_lease(&self.state, now + LEASE, &mut self.leases);
                    renewed.expect("the node is ready");
                }
                for node in self.leases.take_expired(now) {
                    self.controller.mark_node_down(node);
                }
            });
            self.meter.count("dispatch", || self.subscriptions.evict_unused());
        }
        self.settle();
    }

    /// Runs the controller until it has nothing left to write.
    pub fn settle(&mut self) {
        while self.decide(None) || self.controller.has_more() {}
    }

    /// Commits the controller's next transaction, or the one that it makes of a client's write. Returns whether there was one.
    pub fn decide(&mut self, write: Option<&Transaction>) -> bool {
        self.env.advance(DurationMs(1));
        let clocks = Clocks {
            now: self.env.now(),
            monotonic: self.env.monotonic(),
        };
        let volatile = VolatileState {
            applied: &|node| self.acks.revision(node),
            lease_deadline: &|node| self.leases.granted_until(node),
        };
        let mut ids = |service| self.env.replica_id().with_service_bits(service);
        let revision = self.state.revision();
        let proposal = self.meter.count("plan", || match write {
            Some(write) => self
                .controller
                .schedule_inline((write, revision), clocks, volatile, &mut ids),
            None => self.controller.propose(clocks, volatile, &mut ids),
        });
        let Some(transaction) = proposal else { return false };
        let outcome = self.commit(&transaction);
        self.controller.proposed(Ok(outcome), clocks.monotonic);
        self.dispatch();
        true
    }

    /// Passes a transaction through the log, and its changes to the controller and the dispatcher. The state is applied on both servers
    /// and metered on the leader, whose readers hold the previous version.
    pub fn commit(&mut self, transaction: &Transaction) -> Outcome {
        let entry = self.meter.count("encode", || rmp_serde::to_vec_named(transaction));
        let entry = entry.expect("encode the transaction");
        self.meter.add("encode", Quantity::LogEntries, 1);
        self.meter.add("encode", Quantity::LogBytes, entry.len());
        let decoded = self
            .meter
            .count("decode", || gantry_raft::decode::<Transaction>(&entry));
        let index = self.state.revision() + 1;
        self.follower
            .apply(index, TERM, &decoded.expect("decode the transaction"));

        let apply = || self.state.apply_or_reject(index, TERM, transaction);
        let (outcome, changes) = self.meter.count("apply", apply);
        assert!(matches!(outcome, Outcome::Committed { .. }), "{outcome:?}");
        let follow = || self.controller.changed(self.state.clone(), &changes);
        self.meter.count("follow changes", follow);
        let route = || self.subscriptions.changed(self.state.clone(), &changes);
        let affected = self.meter.count("find affected nodes", route);
        self.acks.routed(index, &affected);
        self.affected.extend(affected);
        outcome
    }

    /// Returns all assignments of one node.
    pub fn assignments(&self) -> Vec<Assignment> {
        let node = *self.sessions.keys().next().expect("a node is connected");
        let mut acks = Acknowledgements::default();
        let mut session = Session::open(node, self.env.session_id(), LEASE, &mut Leases::default(), &mut acks);
        let set = session.full_set(&self.state, &mut acks);
        set.assignments().map(|hashed| (*hashed.assignment).clone()).collect()
    }

    fn open_session(&mut self, node: NodeId) {
        let deadline = self.env.monotonic() + LEASE;
        let session = Session::open(node, self.env.session_id(), deadline, &mut self.leases, &mut self.acks);
        self.sessions.insert(node, session);
        self.affected.insert(node);
    }

    /// Sends updates to all affected nodes, which acknowledge them and report their replicas.
    fn dispatch(&mut self) {
        for node in std::mem::take(&mut self.affected) {
            let Some(session) = self.sessions.get_mut(&node) else {
                continue;
            };
            let acks = &mut self.acks;
            let refresh = || session.refresh(&self.leases, &mut self.subscriptions, || acks);
            let Ok(SessionUpdate::Delta(delta)) = self.meter.count("dispatch", refresh) else {
                continue;
            };
            let items = delta.hashes().count() + delta.remove.len();
            self.meter.add("dispatch", Quantity::Messages, 1);
            self.meter.add("dispatch", Quantity::Items, items);
            session.applied(delta.results_in, &mut self.acks);
            self.report(node, &delta);
        }
        self.controller.acknowledged();
    }

    fn report(&mut self, node: NodeId, delta: &AssignmentDelta) {
        let mut statuses = Vec::new();
        for hashed in &delta.put {
            if let Assignment::Replica(replica) = hashed.assignment.as_ref()
                && self.replicas.insert(replica.id, replica.desired) != Some(replica.desired)
            {
                let observed = observe(replica.desired, self.env.now());
                statuses.push(Status::new(replica.id, observed.as_ref()));
            }
        }
        let convert = |status: &Status| {
            let observed = status.decode_observed().expect("decode the status");
            let content = observed.map_or(Report::Removed, |observed| Report::Observed(Box::new(observed)));
            report(&self.state, node, ReplicaId(status.replica), content)
        };
        self.meter.count("receive statuses", || {
            self.controller.report(statuses.iter().filter_map(convert).collect());
        });
    }
}

/// Subjects the decision of an administrator to the checks that a server makes before it commits.
pub fn checked(state: &State, env: &dyn Env, mut decision: Decision) -> Transaction {
    gantry_kube_translate::check_immutable(state, &decision.transaction).expect("nothing is immutable");
    policy::raise_levels(state, env, &mut decision).expect("an administrator may raise levels");
    policy::check_write(state, &mut decision.transaction, true).expect("the policy allows the write");
    gantry_kube_translate::verbs::check_limits(state, &mut decision.transaction).expect("there are no quotas");
    decision.transaction
}

/// Creates the cluster record and a tagged image.
fn bootstrap_ops(now: Timestamp) -> Vec<Op> {
    let digest = format!("sha256:{}", "1".repeat(64));
    let image = json!({ "digest": digest, "config_digest": digest, "size": 1, "platform": "linux/amd64", "nodes": [NodeId(1)] });
    let image: ImageRecord = serde_json::from_value(image).expect("a valid record");
    let tag = TagRecord {
        reference: IMAGE.to_string(),
        digest,
        updated_at: now,
        pushed: false,
    };
    let cluster = ClusterRecord {
        name: "costs".to_string(),
        created_at: now,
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
    vec![Op::put(cluster), Op::put(image), Op::put(Object::Tag(tag))]
}

/// Returns the status of a replica that has reached its desired state; `None` if it is removed.
fn observe(desired: Desired, now: Timestamp) -> Option<Observed> {
    let phase = match desired {
        Desired::Run | Desired::Drain => Phase::Running,
        Desired::Stop => Phase::Stopped,
        Desired::Remove => return None,
    };
    let runs = phase == Phase::Running;
    Some(Observed {
        phase,
        sequence: u64::from(!runs) + 1,
        ready: runs,
        pid: runs.then_some(std::num::NonZeroU32::MIN),
        started_at: runs.then_some(now).into(),
        ready_since: runs.then_some(now).into(),
        at: now,
        ..Observed::default()
    })
}
