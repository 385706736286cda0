//! One leader and all its nodes in one thread.

use std::collections::{BTreeMap, BTreeSet};

use gantry_env::{Env, FreshIds, Seeded};
use gantry_leader::dispatch::{Acknowledgements, AssignmentDelta, Subscriptions};
use gantry_leader::{
    Clocks, Controller, Leases, NodeInfo, Report, Session, SessionUpdate, VolatileState, admission, register, report,
};
use gantry_model::assignment::Assignment;
use gantry_model::object::{ClusterConfig, ClusterRecord, ImageRecord, NodeFacts, RootCertificate, TagRecord};
use gantry_model::phase::{Desired, Observed, Phase};
use gantry_model::spec::Application;
use gantry_model::{ByteSize, DurationMs, MilliCpu, NodeId, ReplicaId, Timestamp};
use gantry_state::{Change, Object, Op, Outcome, State, Transaction};
use serde_json::{Map, Value, json};

use super::stopwatch::Stopwatch;

/// Replicas of each service of an application: a few large, many small.
pub const SIZES: &[u32] = &[60, 20, 12, 6, 2];

/// Their sum.
pub const REPLICAS_PER_APPLICATION: u64 = 100;

const IMAGE: &str = "docker.io/library/app:v1";
const TERM: u64 = 1;
/// Longer than any run.
const LEASE: DurationMs = DurationMs(u64::MAX / 2);

/// A simulated cluster.
pub struct Cluster {
    env: Seeded,
    state: State,
    controller: Controller,
    routes: Subscriptions,
    leases: Leases,
    acks: Acknowledgements,
    sessions: BTreeMap<NodeId, Session>,
    /// Nodes with pending updates.
    affected: BTreeSet<NodeId>,
    /// What each node runs.
    replicas: BTreeMap<ReplicaId, Desired>,
    /// Time spent.
    pub watch: Stopwatch,
}

impl Default for Cluster {
    fn default() -> Self {
        let env = Seeded::new(1, Timestamp(1_795_446_030_000));
        let mut state = State::default();
        state.apply(1, TERM, &Transaction::new(env.now(), bootstrap_ops(env.now())));
        Self {
            controller: Controller::begin(TERM, state.clone()),
            routes: Subscriptions::of(state.clone()),
            env,
            state,
            leases: Leases::default(),
            acks: Acknowledgements::default(),
            sessions: BTreeMap::new(),
            affected: BTreeSet::new(),
            replicas: BTreeMap::new(),
            watch: Stopwatch::default(),
        }
    }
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
    };
    let cluster = ClusterRecord {
        name: "scale".to_string(),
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
    let objects = [Object::from(cluster), Object::from(image), Object::Tag(tag)];
    objects.into_iter().map(|object| Op::Put(Box::new(object))).collect()
}

fn application(namespace: &str, sizes: &[u32]) -> Application {
    let service = |replicas: u32| {
        json!({
            "mode": { "replicated": { "replicas": replicas } },
            "template": { "containers": [{
                "name": "main",
                "spec": {
                    "image": IMAGE,
                    "command": ["serve", "--listen", "0.0.0.0:8080"],
                    "environment": { "LOG_LEVEL": "info", "DATABASE_URL": "postgres://db:5432/app", "WORKERS": "4" },
                },
                "resources": { "cpu_reservation": MilliCpu(100), "memory_reservation": ByteSize::mib(64) },
            }] },
            "networks": { "default": { "aliases": [], "network": format!("{namespace}_default") } },
        })
    };
    let services: Map<String, Value> = (0..)
        .zip(sizes)
        .map(|(index, size)| (format!("s{index}"), service(*size)))
        .collect();
    let application = json!({ "namespace": namespace, "services": services, "networks": { "default": {} } });
    serde_json::from_value(application).expect("an application")
}

impl Cluster {
    /// Counts the replicas reported as running.
    pub fn running(&self) -> u64 {
        self.state.replicas().filter(|replica| replica.is_endpoint()).count() as u64
    }

    /// Registers a node and opens its session.
    pub fn join(&mut self, number: u64) {
        let facts = NodeFacts {
            os: "linux".to_string(),
            arch: "amd64".to_string(),
            cpu: MilliCpu(12_000),
            memory: ByteSize::mib(16_384),
            ..NodeFacts::default()
        };
        let info = NodeInfo {
            id: self.env.node_id(),
            name: format!("n{number:05}"),
            address: format!("10.200.{}.{}:7601", number / 250, number % 250 + 1),
            facts,
        };
        let registered = self
            .watch
            .time("register", || register(&self.state, self.env.now(), &info));
        self.commit(&registered.expect("a subnet is free"));
        let session = self.env.session_id();
        let session = Session::open(info.id, session, LEASE, &mut self.leases, &mut self.acks);
        self.sessions.insert(info.id, session);
        self.affected.insert(info.id);
        self.dispatch();
    }

    /// Announces recently joined nodes to all nodes.
    pub fn announce_peers(&mut self) {
        let routes = &mut self.routes;
        let outdated = self.watch.time("announce peers", || routes.announce_peers());
        self.affected.extend(outdated);
        self.dispatch();
    }

    /// Admits an application.
    pub fn apply(&mut self, namespace: &str, sizes: &[u32]) {
        let application = application(namespace, sizes);
        let decided = self.watch.time("admission", || {
            admission::apply(&self.state, &self.env, &application, false)
        });
        self.commit(&decided.expect("it is valid").transaction);
    }

    /// Takes `count` nodes down and returns how many replicas they had.
    pub fn lose(&mut self, count: u64) -> u64 {
        let lost: Vec<NodeId> = self.sessions.keys().copied().take(count as usize).collect();
        let mut moved = 0;
        for node in lost {
            self.sessions.remove(&node);
            self.routes.close(node);
            moved += self.state.replicas_on(node).count() as u64;
            self.controller.mark_node_down(node);
        }
        moved
    }

    /// Rebuilds the leader's volatile state and sends every node a full assignment set.
    pub fn fail_over(&mut self) {
        let state = &self.state;
        self.controller = self.watch.time("controller", || Controller::begin(TERM, state.clone()));
        self.routes = self.watch.time("routes", || Subscriptions::of(state.clone()));
        let nodes: Vec<NodeId> = self.sessions.keys().copied().collect();
        for node in nodes {
            let session = self.env.session_id();
            let session = Session::open(node, session, LEASE, &mut self.leases, &mut self.acks);
            self.sessions.insert(node, session);
            self.affected.insert(node);
        }
        self.dispatch();
        self.settle();
    }

    /// Runs the controller until it has nothing left to write.
    pub fn settle(&mut self) {
        while self.step() {}
    }

    /// Simulates an idle period, which evicts cached assignments.
    pub fn idle(&mut self) {
        self.routes.evict_unused();
        self.routes.evict_unused();
    }

    /// Runs one controller transaction. Returns whether there was one.
    pub fn step(&mut self) -> bool {
        self.env.advance(DurationMs(1));
        let moment = Clocks {
            now: self.env.now(),
            monotonic: self.env.monotonic(),
        };
        let controller = &mut self.controller;
        let acks = &self.acks;
        let env = &self.env;
        let memory = VolatileState {
            applied: &|node| acks.revision(node),
            lease_deadline: &|_| DurationMs(u64::MAX),
        };
        let proposal = self.watch.time("decide", || {
            controller.propose(moment, memory, &mut |service| {
                env.replica_id().with_service_bits(service)
            })
        });
        let Some(transaction) = proposal else { return false };
        let outcome = self.commit(&transaction);
        self.controller.proposed(Ok(outcome), moment.monotonic);
        self.dispatch();
        true
    }

    /// Passes a transaction through the log, without disk or network, and applies its changes.
    fn commit(&mut self, transaction: &Transaction) -> Outcome {
        let encoded = self.watch.time("log: encode", || rmp_serde::to_vec_named(transaction));
        let encoded = encoded.expect("it can be encoded");
        let decode = || rmp_serde::from_slice::<Transaction>(&encoded);
        let decoded = self.watch.time("log: decode (a follower)", decode);
        assert!(decoded.is_ok_and(|decoded| decoded == *transaction));
        let index = self.state.revision() + 1;
        let state = &mut self.state;
        let (outcome, changes) = self.watch.time("apply", || state.apply(index, TERM, transaction));
        assert!(matches!(outcome, Outcome::Committed { .. }), "{outcome:?}");
        self.follow(&changes);
        self.watch.time("drop old values", || drop(changes));
        outcome
    }

    fn follow(&mut self, changes: &[Change]) {
        let state = &self.state;
        let controller = &mut self.controller;
        let routes = &mut self.routes;
        self.watch
            .time("controller follows", || controller.changed(state.clone(), changes));
        let affected = self.watch.time("route", || routes.changed(state.clone(), changes));
        self.acks.routed(self.state.revision(), &affected);
        self.affected.extend(affected);
    }

    /// Sends updates to all affected nodes and collects their reports.
    fn dispatch(&mut self) {
        let mut reports = Vec::new();
        for node in std::mem::take(&mut self.affected) {
            let Some(session) = self.sessions.get_mut(&node) else {
                continue;
            };
            let leases = &self.leases;
            let routes = &mut self.routes;
            let acks = &mut self.acks;
            let update = self.watch.time("dispatch", || session.refresh(leases, routes, || acks));
            let Ok(SessionUpdate::Delta(increment)) = update else {
                continue;
            };
            let own = |item: &&std::sync::Arc<Assignment>| !matches!(item.as_ref(), Assignment::Peer(_));
            let encode = |item| serde_json::to_vec::<Assignment>(item).map_or(0, |json| json.len());
            self.watch.time("encode items", || {
                let changes = increment.change.iter().map(|(change, _)| serde_json::to_vec(change));
                let put = increment.assignments().map(|hashed| &hashed.assignment);
                let changes = changes.map(|json| json.map_or(0, |json| json.len())).sum::<usize>();
                changes + put.filter(own).map(|item| encode(item)).sum::<usize>()
            });
            session.applied(increment.results_in, &mut self.acks);
            reports.extend(self.respond(node, &increment));
        }
        self.controller.report(reports);
        self.controller.acknowledged();
    }

    fn respond(&mut self, node: NodeId, increment: &AssignmentDelta) -> Vec<Op> {
        let mut ops = Vec::new();
        for hashed in &increment.put {
            let Assignment::Replica(replica) = hashed.assignment.as_ref() else {
                continue;
            };
            if self.replicas.insert(replica.id, replica.desired) == Some(replica.desired) {
                continue;
            }
            let status = respond(replica.desired, self.env.now());
            let state = &self.state;
            let id = replica.id;
            ops.extend(self.watch.time("handle reports", || report(state, node, id, status)));
        }
        ops
    }
}

/// Simulates a container that starts and stops instantly.
fn respond(desired: Desired, now: Timestamp) -> Report {
    let phase = match desired {
        Desired::Run | Desired::Drain => Phase::Running,
        Desired::Stop => Phase::Stopped,
        Desired::Remove => return Report::Removed,
    };
    let runs = phase == Phase::Running;
    Report::Observed(Box::new(Observed {
        phase,
        sequence: u64::from(!runs) + 1,
        ready: runs,
        pid: runs.then_some(std::num::NonZeroU32::MIN),
        started_at: runs.then_some(now).into(),
        ready_since: runs.then_some(now).into(),
        at: now,
        ..Observed::default()
    }))
}
