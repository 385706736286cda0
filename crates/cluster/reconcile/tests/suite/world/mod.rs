//! An in-memory cluster: the production reconciler and scheduler on a real state, with seeded simulated agents, nodes
//! and users.
//!
//! **Invariant:** beyond the state, the leader knows only which drains are acknowledged and when leases expired. A
//! failover discards both.

pub mod agents;
pub mod invariants;
pub mod kubernetes;
mod pod_invariants;
pub mod users;

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::object::Replica;
use gantry_model::{DurationMs, NodeId, ReplicaId, ServiceId, Timestamp};
use gantry_reconcile::{Acks, ServicePlan, View, WatchStatus, reconcile};
use gantry_scheduler::SchedulerCache;
use gantry_state::{Key, Op, Outcome, State, Transaction};

/// A seeded RNG: SplitMix64 (Steele, Lea, Flood 2014).
pub struct Rng(u64);

impl Rng {
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    pub fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }

    pub fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound
    }

    pub fn one_in(&mut self, bound: u64) -> bool {
        self.below(bound) == 0
    }

    pub fn pick<T: Copy>(&mut self, from: &[T]) -> Option<T> {
        if from.is_empty() {
            return None;
        }
        Some(from[self.below(from.len() as u64) as usize])
    }
}

/// The leader's acknowledgements and leases.
#[derive(Default)]
pub struct FakeAcks {
    /// Drained replicas that all nodes have acknowledged.
    pub drained: BTreeSet<ReplicaId>,
    /// When each node's last lease expired, as far as the leader knows.
    pub lease_ended: BTreeMap<NodeId, Timestamp>,
    /// What watchers have been sent, if there are any.
    pub watch_status: Option<WatchStatus>,
    /// The time just after the last step of the leader's clock.
    pub clock_stepped_at: Option<Timestamp>,
    /// The connections of replicas.
    pub clients: BTreeMap<ReplicaId, gantry_model::demand::Clients>,
    /// Whether those are not known yet.
    pub is_counting: bool,
    now: Timestamp,
}

impl Acks for FakeAcks {
    fn drained(&self, replica: &Replica) -> bool {
        self.drained.contains(&replica.id)
    }

    fn watch_status(&self, _: &Replica) -> WatchStatus {
        self.watch_status.unwrap_or(WatchStatus::Unwatched)
    }

    fn since_lease_expiry(&self, node: NodeId) -> Option<DurationMs> {
        let ended = self.lease_ended.get(&node).filter(|ended| **ended <= self.now)?;
        Some(self.now.since(*ended))
    }

    fn clients(
        &self,
        _: &gantry_model::object::Service,
    ) -> Option<&BTreeMap<ReplicaId, gantry_model::demand::Clients>> {
        (!self.is_counting).then_some(&self.clients)
    }

    fn clock_stepped_at(&self) -> Option<Timestamp> {
        self.clock_stepped_at
    }
}

/// How long a new leader assumes that nodes hold a lease.
const LEASE: DurationMs = DurationMs::secs(5);

/// The cluster.
pub struct World {
    pub state: State,
    pub cache: SchedulerCache,
    pub now: Timestamp,
    pub rng: Rng,
    pub acks: FakeAcks,
    /// When each partitioned node lost its connection, whether or not the leader knows.
    pub partitioned_since: BTreeMap<NodeId, Timestamp>,
    /// Replicas that their nodes self-fenced and have not reported yet.
    pub fenced: BTreeSet<ReplicaId>,
    /// Revisions that cannot run.
    pub broken: BTreeSet<(ServiceId, u32)>,
    /// Revisions whose containers crash soon after becoming ready and are restarted.
    pub crashing: BTreeSet<(ServiceId, u32)>,
    /// Nodes that reject every replica.
    pub rejecting: BTreeSet<NodeId>,
    /// Whether agents fail at random.
    pub chaos: bool,
    /// Set if the users create Kubernetes objects instead of services. It selects the fields that they cannot change.
    pub kubernetes_seed: Option<u64>,
    next_id: u64,
}

impl World {
    pub fn new(seed: u64) -> Self {
        let state = State::default();
        Self {
            cache: SchedulerCache::from_state(&state),
            state,
            now: Timestamp(1_000_000),
            rng: Rng::new(seed),
            acks: FakeAcks::default(),
            partitioned_since: BTreeMap::new(),
            fenced: BTreeSet::new(),
            broken: BTreeSet::new(),
            crashing: BTreeSet::new(),
            rejecting: BTreeSet::new(),
            chaos: false,
            kubernetes_seed: None,
            next_id: 1,
        }
    }

    pub fn fresh_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    /// The id that the next object gets.
    pub fn next_id(&self) -> u64 {
        self.next_id
    }

    /// Resets the ID counter, after a plan that was not committed.
    pub fn set_next_id(&mut self, next: u64) {
        self.next_id = next;
    }

    pub fn advance(&mut self, by: DurationMs) {
        self.now = self.now.after(by);
    }

    /// Applies a transaction and updates the scheduler cache.
    pub fn commit(&mut self, transaction: Transaction) -> bool {
        let (outcome, changes) = self.state.apply(self.state.revision() + 1, 1, &transaction);
        for change in &changes {
            self.cache.apply(change);
        }
        matches!(outcome, Outcome::Committed { .. })
    }

    pub fn write(&mut self, ops: Vec<Op>) {
        let transaction = Transaction::new(self.now, ops);
        assert!(self.commit(transaction), "unconditional writes are committed");
    }

    pub fn plan(&mut self, service: ServiceId) -> ServicePlan {
        let mut next = self.next_id;
        self.acks.now = self.now;
        let view = View {
            state: &self.state,
            now: self.now,
            acks: &self.acks,
        };
        let plan = reconcile(&view, service, &mut || {
            next += 1;
            match self.kubernetes_seed {
                // A pod may take one of the following IDs to get a free name.
                Some(_) => ReplicaId(Rng::new(next).next()).with_service_bits(service),
                None => ReplicaId(next),
            }
        });
        self.next_id = next;
        plan
    }

    /// Reconciles one service once. Returns whether it had anything to write.
    pub fn reconcile_once(&mut self, service: ServiceId) -> bool {
        let plan = self.plan(service);
        invariants::check_plan(self, &plan);
        let mut ops = plan.ops;
        let decisions = self.cache.place(&plan.place, self.now);
        let lost = self.rng.one_in(20);
        // Placing mutates the cache before the commit, so a rejected write must leave no trace.
        self.cache.undo(&decisions);
        ops.extend(decisions.iter().filter_map(|decision| decision.op(&self.state)));
        assert_eq!(
            gantry_reconcile::check_invariants(&self.state, &ops, self.now),
            [],
            "{:#?}",
            self.describe()
        );
        if ops.is_empty() || lost {
            return !ops.is_empty();
        }
        let mut transaction = Transaction::new(self.now, ops);
        transaction.require = plan.require;
        let before = self.kubernetes_seed.map(|_| self.state.clone());
        self.commit(transaction);
        invariants::check(self);
        if let Some(before) = before {
            pod_invariants::check(self, &before, service);
            self.collect_objects();
        }
        true
    }

    pub fn service_ids(&self) -> Vec<ServiceId> {
        self.state.services().map(|service| service.id).collect()
    }

    pub fn node_ids(&self) -> Vec<NodeId> {
        self.state.nodes().map(|node| node.id).collect()
    }

    /// Reconciles all services until nothing more is written.
    pub fn reconcile_all(&mut self) {
        for _ in 0..200 {
            let mut wrote = false;
            for service in self.service_ids() {
                wrote |= self.reconcile_once(service);
            }
            if !wrote {
                return;
            }
        }
        panic!("the control loop does not converge: {:?}", self.describe());
    }

    /// Simulates a failover, which discards acknowledgements.
    pub fn fail_over(&mut self) {
        self.acks.drained.clear();
        let lease_ends = self.now.after(LEASE);
        self.acks.lease_ended.values_mut().for_each(|ended| *ended = lease_ends);
        self.cache = SchedulerCache::from_state(&self.state);
    }

    pub fn delete_replica(&mut self, replica: ReplicaId) {
        self.write(vec![Op::Delete(Key::Replica(replica))]);
    }

    /// All services and replicas as text, for failed assertions.
    pub fn describe(&self) -> Vec<String> {
        let services = self.state.services().map(|service| {
            let mode = service.spec.mode;
            format!(
                "{} revision {} {mode:?} deleting {} {:?}",
                service.object(),
                service.revision,
                service.deleting,
                service.rollout
            )
        });
        let replicas = self.state.replicas().map(|replica| {
            format!(
                "  {} {} r{} node {:?} desired {:?} ({}) {} ready {} {:?}",
                replica.object(),
                replica.id,
                replica.revision,
                replica.node,
                replica.desired,
                replica.desired_reason,
                replica.observed.phase,
                replica.observed.ready,
                replica.explanation.as_ref().map(|why| &why.summary)
            )
        });
        let nodes = self.state.nodes().map(|node| {
            format!(
                "  node {} {} {} {:?}",
                node.id, node.status, node.availability, node.labels
            )
        });
        services.chain(replicas).chain(nodes).collect()
    }
}

impl World {
    /// A cluster of `count` nodes.
    pub fn with_nodes(count: usize) -> (Self, Vec<NodeId>) {
        let mut world = Self::new(7);
        let names = ["alpha", "beta", "gamma", "delta", "epsilon"];
        let name = |number: usize| {
            names
                .get(number)
                .map_or_else(|| format!("n{number}"), ToString::to_string)
        };
        let nodes = (0..count)
            .map(|number| world.join(&name(number), &agents::NodeSize::default()))
            .collect();
        (world, nodes)
    }

    /// Runs `count` one-second rounds of reconciliation, agent steps and acknowledgements.
    pub fn rounds(&mut self, count: usize) {
        for _ in 0..count {
            self.reconcile_all();
            let ids: Vec<ReplicaId> = self.state.replicas().map(|replica| replica.id).collect();
            ids.into_iter().for_each(|id| self.agent_step(id));
            self.acknowledge_all();
            self.advance(DurationMs::secs(1));
        }
        self.reconcile_all();
    }

    /// The service's replicas that serve.
    pub fn endpoints(&self, service: ServiceId) -> Vec<&Replica> {
        self.state
            .replicas_of(service)
            .filter(|replica| replica.is_endpoint())
            .collect()
    }

    pub fn rollout(&self, service: ServiceId) -> gantry_model::object::Rollout {
        let stored = self.state.service(service).expect("the service exists");
        *stored.rollout.clone().expect("it has a rollout")
    }
}
