//! Gradually moves replicas: to make [`room`], for [`consolidation`], and to nodes that have joined or recovered, in that order.
//! Each successor serves before its predecessor stops.
//!
//! The scheduler chooses the target and `reconcile` performs the move; this module decides when, and how many.
//!
//! **Invariant:** moves are counted from the stored state, so a failover does not bypass the rate limit.
//! **Invariant:** a service moves one replica at a time, and only while all its other replicas serve.
//! Only the set of services still to check is volatile; a new leader checks all of them again.

mod consolidation;
mod room;
mod round;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use gantry_model::object::{RelocationCause, RelocationRequest, Replica, Service};
use gantry_model::panic::contain;
use gantry_model::spec::Rebalance;
use gantry_model::{DurationMs, NodeId, ServiceId, Timestamp};
use gantry_scheduler::pace::{RATE_WINDOW, rate_limit};
use gantry_scheduler::{
    RebalanceTarget, SchedulerCache, check_relocatable, check_service_relocatable, is_stable, rebalance_policy,
};
use gantry_state::{Change, Object, Op, Precondition, State};

use self::consolidation::Consolidator;
use self::room::RoomMaker;
use self::round::Round;
pub(crate) use self::round::ops;
use crate::Clocks;

/// Interval between rounds.
const INTERVAL: DurationMs = DurationMs::secs(1);
/// Maximum services per round, since each scans all nodes.
const SERVICES_PER_ROUND: usize = 16;
/// Source nodes considered per service, those with the most replicas first. The others are already better balanced.
const NODES_PER_SERVICE: usize = 8;

/// Returns whether the measured usage of a node leaves room for a replica of a service.
pub(crate) type Admits<'a> = &'a dyn Fn(ServiceId, NodeId) -> bool;

/// What the reports of nodes allow the target of a move to be.
#[derive(Clone, Copy)]
pub(crate) struct TargetChecks<'a> {
    /// By CPU and memory, for a move that improves the balance.
    pub(crate) admits: Admits<'a>,
    /// By memory alone, for a plan, which is not repeated when a burst of CPU usage ends.
    pub(crate) has_memory: Admits<'a>,
}

/// Selects replicas to relocate.
#[derive(Debug)]
pub(crate) struct Rebalancer {
    /// Nodes have joined since the last round, which records the time.
    needs_rescan: bool,
    /// When this leader last saw a node join.
    arrived_at: DurationMs,
    /// Services that may have a replica to move.
    unchecked: BTreeSet<ServiceId>,
    /// The last service checked. The next round starts after it.
    last: Option<ServiceId>,
    /// The start times of the moves within the window.
    moves: Vec<Timestamp>,
    checked_at: Option<DurationMs>,
    pub(crate) room: RoomMaker,
    consolidator: Option<Consolidator>,
}

/// The result of checking a service.
enum Finding<'a> {
    /// The service is balanced.
    Settled,
    /// Check again later.
    Later,
    /// Move this replica.
    Relocate {
        replica: &'a Replica,
        target: RebalanceTarget,
    },
}

impl Rebalancer {
    /// Creates a rebalancer that checks all services once, since it cannot know which nodes joined recently.
    pub(crate) fn begin(state: &State) -> Self {
        let moves = state
            .replicas_in_transition()
            .filter_map(|replica| Some(replica.extra.relocation.as_ref()?.since));
        Self {
            needs_rescan: true,
            arrived_at: DurationMs::ZERO,
            unchecked: BTreeSet::new(),
            last: None,
            moves: moves.collect(),
            checked_at: None,
            room: RoomMaker::begin(state),
            consolidator: state.cluster().and_then(Consolidator::new),
        }
    }

    /// Processes a change. A newly schedulable node, changed node labels or changed cluster placement settings trigger
    /// a check of all services; a service's changed placement, or the end of a replica's backoff, triggers a check of that service.
    pub(crate) fn on_change(&mut self, change: &Change) {
        self.room.on_change(change);
        Consolidator::on_change(&mut self.consolidator, change);
        let before = change.before.as_deref();
        let after = change.after.as_deref();
        let labels = schedulable_labels(after);
        self.needs_rescan |= labels.is_some() && labels != schedulable_labels(before);
        self.needs_rescan |= has_new_rules(before, after);
        if let (Some(Object::Service(before)), Some(Object::Service(after))) = (before, after)
            && before.spec.placement != after.spec.placement
        {
            self.unchecked.insert(after.id);
        }
        if let (Some(Object::Replica(before)), Some(Object::Replica(after))) = (before, after)
            && before.extra.relocation.is_some()
            && after.extra.relocation.is_none()
        {
            self.unchecked.insert(after.service);
        }
    }

    /// Schedules a check of all services, for when the changes are unknown.
    pub(crate) fn resync(&mut self, state: &State) {
        self.consolidator = state.cluster().and_then(Consolidator::new);
        self.needs_rescan = true;
    }

    /// Whether a round is due.
    pub(crate) fn is_due(&self, now: DurationMs) -> bool {
        let has_waited = self.checked_at.is_none_or(|at| now.saturating_sub(at) >= INTERVAL);
        let has_plans = self.room.has_work() || self.consolidator.as_ref().is_some_and(Consolidator::has_work);
        (has_plans || self.needs_rescan || !self.unchecked.is_empty()) && has_waited
    }

    /// Checks some services. Returns the relocation operations, each with a precondition on its service.
    pub(crate) fn decide(
        &mut self,
        state: &State,
        cache: &mut SchedulerCache,
        clocks: Clocks,
        checks: TargetChecks<'_>,
    ) -> Vec<(Precondition, Vec<Op>)> {
        self.checked_at = Some(clocks.monotonic);
        if std::mem::take(&mut self.needs_rescan) {
            self.arrived_at = clocks.monotonic;
            self.unchecked = state.services().map(|service| service.id).collect();
        }
        self.moves
            .retain(|at| *at <= clocks.now && clocks.now.since(*at) < RATE_WINDOW);
        let mut round = Round::new(state, cache, clocks, checks.has_memory);
        // The first cause that writes anything takes the round.
        let planned = contain(|| {
            self.make_room(&mut round);
            if round.moved.is_empty() {
                self.consolidate(&mut round);
            }
        });
        if planned.is_err() {
            // The planner has left its tentative moves in the cache, and would panic again.
            *round.cache = SchedulerCache::from_state(state);
            self.consolidator = None;
            return Vec::new();
        }
        if round.writes.is_empty() {
            self.balance(&mut round, checks.admits);
        }
        self.moves.extend(std::iter::repeat_n(clocks.now, round.moved.len()));
        round.writes
    }

    /// Returns how many more moves may start in this round at the rate of a policy.
    fn relocations_left(&self, round: &Round<'_>, policy: Rebalance) -> usize {
        rate_limit(policy)
            .moves
            .saturating_sub(self.moves.len() + round.moved.len())
    }

    /// Makes room for a pending replica. A user waits for that, so it has the highest rate.
    fn make_room(&mut self, round: &mut Round<'_>) {
        if self.room.has_work() {
            let relocations_max = self.relocations_left(round, Rebalance::Aggressive);
            self.room.decide(round, relocations_max);
        }
    }

    /// Empties nodes. A user waits for a one-time run, so that has the highest rate.
    fn consolidate(&mut self, round: &mut Round<'_>) {
        let cluster_policy = round.state.cluster().map(|cluster| cluster.config.rebalance);
        let is_run = self.consolidator.as_ref().is_some_and(Consolidator::is_run);
        let policy = match is_run || cluster_policy == Some(Rebalance::Aggressive) {
            true => Rebalance::Aggressive,
            false => Rebalance::Conservative,
        };
        let relocations_max = self.relocations_left(round, policy);
        if let Some(consolidator) = &mut self.consolidator
            && consolidator.has_work()
        {
            consolidator.decide(round, relocations_max, rate_limit(policy).settled);
        }
    }

    /// Checks the next services for a replica that another node would suit better.
    fn balance(&mut self, round: &mut Round<'_>, admits: Admits<'_>) {
        let state = round.state;
        for id in self.next_services() {
            let service = state.service(id);
            match service.map_or(Finding::Settled, |service| self.check_service(round, service, admits)) {
                Finding::Later => {}
                Finding::Settled => {
                    self.unchecked.remove(&id);
                }
                Finding::Relocate { replica, target } => {
                    // Services that all react to the same load would overshoot together, and then move back.
                    let must_wait =
                        target.is_for_load && (!round.moved.is_empty() || is_load_changing(state, round.clocks.now));
                    if !must_wait {
                        round.start(replica, RelocationRequest::new(RelocationCause::Balance, target.reason));
                    }
                }
            }
        }
    }

    /// Selects the next services in round-robin order.
    fn next_services(&mut self) -> Vec<ServiceId> {
        let after = self
            .last
            .map_or(ServiceId(0), |last| ServiceId(last.0.saturating_add(1)));
        let round_robin = self.unchecked.range(after..).chain(self.unchecked.range(..after));
        let services: Vec<ServiceId> = round_robin.take(SERVICES_PER_ROUND).copied().collect();
        self.last = services.last().copied();
        services
    }

    fn check_service<'a>(&self, round: &mut Round<'a>, service: &Service, admits: Admits<'_>) -> Finding<'a> {
        let state = round.state;
        let clocks = round.clocks;
        let mode = rebalance_policy(state, service);
        if mode == Rebalance::Off || check_service_relocatable(state, service).is_err() {
            return Finding::Settled;
        }
        let too_early = clocks.monotonic.saturating_sub(self.arrived_at) < rate_limit(mode).settled;
        if too_early || self.relocations_left(round, mode) == 0 || !is_stable(state, service) {
            return Finding::Later;
        }
        for replica in relocation_candidates(state, service.id) {
            if let Some(target) = round.cache.rebalance_target(replica, mode, clocks.now)
                && admits(service.id, target.node)
                && let Some(home) = replica.node
                && !round.cache.required_replicas(state, home).contains(&replica.id)
            {
                return Finding::Relocate { replica, target };
            }
        }
        Finding::Settled
    }
}

/// Returns the labels of a node that accepts replicas.
fn schedulable_labels(object: Option<&Object>) -> Option<&BTreeMap<String, String>> {
    match object {
        Some(Object::Node(node)) if node.is_schedulable() => Some(&node.labels),
        _ => None,
    }
}

/// Whether a change of the cluster record affects where replicas should run.
fn has_new_rules(before: Option<&Object>, after: Option<&Object>) -> bool {
    match (before, after) {
        (Some(Object::Cluster(before)), Some(Object::Cluster(after))) => {
            before.config.placement != after.config.placement
                || before.config.rebalance != after.config.rebalance
                || before.config.consolidation.enabled != after.config.consolidation.enabled
        }
        (Some(Object::Cluster(_)), _) | (_, Some(Object::Cluster(_))) => true,
        _ => false,
    }
}

/// Whether a recent move has yet to free its node. One that is stuck holds up no other for longer than [`RATE_WINDOW`].
fn is_load_changing(state: &State, now: Timestamp) -> bool {
    let leaving = state
        .replicas_in_transition()
        .filter(|replica| replica.holds_resources());
    leaving
        .filter_map(Replica::relocation)
        .any(|relocation| now.since(relocation.since) < RATE_WINDOW)
}

/// The serving replicas of one service on one node.
#[derive(Default)]
struct NodeShare<'a> {
    serving: usize,
    /// The movable one with the highest slot, which is the most dispensable.
    candidate: Option<&'a Replica>,
}

/// Returns one movable replica per node, starting with the nodes that have the most.
fn relocation_candidates(state: &State, service: ServiceId) -> Vec<&Replica> {
    let mut shares: BTreeMap<NodeId, NodeShare<'_>> = BTreeMap::new();
    for replica in state.replicas_of(service).filter(|replica| replica.is_endpoint()) {
        let Some(node) = replica.node else { continue };
        let share = shares.entry(node).or_default();
        share.serving += 1;
        if share.candidate.is_none_or(|known| known.slot < replica.slot) && check_relocatable(state, replica).is_ok() {
            share.candidate = Some(replica);
        }
    }
    let mut shares: Vec<NodeShare<'_>> = shares.into_values().collect();
    shares.sort_by_key(|share| Reverse(share.serving));
    let candidates = shares.into_iter().filter_map(|share| share.candidate);
    candidates.take(NODES_PER_SERVICE).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use gantry_model::spec::ServiceSpec;
    use gantry_state::Transaction;
    use serde_json::{Value, json};

    fn put(object: Object) -> Op {
        Op::Put(Box::new(object))
    }

    fn node(id: u64) -> Op {
        let value = json!({
            "id": NodeId(id), "name": format!("n{id}"), "address": "192.0.2.1:7420", "subnet": format!("10.128.{id}.0/24"),
            "status": "ready", "status_since": 1, "joined_at": 1,
            "facts": { "os": "linux", "arch": "amd64", "kernel": "", "version": "", "cpu": 4000, "memory": 1 << 30 },
        });
        put(Object::Node(serde_json::from_value(value).expect("a node")))
    }

    /// A service with two serving replicas on node 1.
    fn unbalanced_service(id: u64, placement: Value) -> Vec<Op> {
        let spec = json!({
            "mode": { "replicated": { "replicas": 2 } }, "template": { "containers": [{ "name": "main", "spec": { "image": "app:1" } }] }, "placement": placement,
        });
        let revision =
            json!({ "service": ServiceId(id), "number": 1, "spec": spec, "created_at": 1, "cause": "apply" });
        let service = json!({
            "id": ServiceId(id), "namespace": "shop", "name": format!("s{id}"), "spec": spec, "revision": 1, "created_at": 1,
            "updated_at": 1,
        });
        let mut ops = vec![
            put(Object::Revision(serde_json::from_value(revision).expect("a revision"))),
            put(Object::Service(serde_json::from_value(service).expect("a service"))),
        ];
        ops.extend([1, 2].map(|slot| {
            let replica = json!({
                "id": gantry_model::ReplicaId(id * 10 + slot), "service": ServiceId(id), "namespace": "shop",
                "service_name": format!("s{id}"), "slot": { "index": slot }, "revision": 1, "node": NodeId(1),
                "address": format!("10.128.1.{}", id * 2 + slot), "created_at": 1,
                "observed": { "phase": "running", "sequence": 1, "ready": true, "at": 1 },
            });
            put(Object::Replica(serde_json::from_value(replica).expect("a replica")))
        }));
        ops
    }

    struct Fixture {
        state: State,
        cache: SchedulerCache,
        rebalancer: Rebalancer,
    }

    impl Fixture {
        fn new(services: u64, placement: &Value) -> Self {
            let mut state = State::default();
            let mut ops = vec![node(1)];
            ops.extend((1..=services).flat_map(|id| unbalanced_service(id, placement.clone())));
            state.apply(1, 1, &Transaction::new(Timestamp(1), ops));
            Self {
                cache: SchedulerCache::from_state(&state),
                rebalancer: Rebalancer::begin(&state),
                state,
            }
        }

        fn write(&mut self, second: u64, ops: Vec<Op>) {
            let at = Timestamp(second * 1000);
            let (_, changes) = self
                .state
                .apply(self.state.revision() + 1, 1, &Transaction::new(at, ops));
            for change in &changes {
                self.cache.apply(change);
                self.rebalancer.on_change(change);
            }
        }

        /// Runs the rebalancer every second in `from..to` and returns the number of moves started.
        fn run(&mut self, from: u64, to: u64) -> usize {
            let mut moves = 0;
            for second in from..to {
                let clocks = Clocks {
                    now: Timestamp(second * 1000),
                    monotonic: DurationMs::secs(second),
                };
                if !self.rebalancer.is_due(clocks.monotonic) {
                    continue;
                }
                let checks = TargetChecks {
                    admits: &|_, _| true,
                    has_memory: &|_, _| true,
                };
                let decided = self.rebalancer.decide(&self.state, &mut self.cache, clocks, checks);
                moves += decided.len();
                let ops = decided.into_iter().flat_map(|(_, ops)| ops).collect();
                self.write(second, ops);
            }
            moves
        }
    }

    #[test]
    fn replicas_move_to_a_new_stable_node() {
        let mut fixture = Fixture::new(1, &json!({ "rebalance": "aggressive" }));
        assert_eq!(fixture.run(100, 120), 0, "there is only one node");
        assert!(
            !fixture.rebalancer.is_due(DurationMs::secs(200)),
            "no service is left to check"
        );
        fixture.write(200, vec![node(2)]);
        assert_eq!(fixture.run(200, 204), 0, "the node may still be flapping");
        assert_eq!(fixture.run(204, 260), 1, "one replica of the service at a time");
        let moving = fixture
            .state
            .replicas()
            .find(|replica| replica.relocation_reason().is_some())
            .expect("a relocation is requested");
        assert_eq!(moving.relocation_reason(), Some("n2 runs 0 of its replicas, n1 2"));
        let event = fixture.state.events().next_back().expect("an event");
        assert_eq!(
            (event.object.to_string().as_str(), event.kind.to_string().as_str()),
            ("replica shop/s1.2", "relocated")
        );
    }

    #[test]
    fn rate_limit_survives_failover() {
        let mut fixture = Fixture::new(9, &json!({ "rebalance": "conservative" }));
        fixture.write(100, vec![node(2)]);
        assert_eq!(fixture.run(100, 159), 0, "the node must be present for a minute");
        assert_eq!(fixture.run(159, 200), 6);
        // The next leader has a different arrival time for the node, but sees the moves already started.
        fixture.rebalancer = Rebalancer::begin(&fixture.state);
        fixture.rebalancer.needs_rescan = false;
        fixture.rebalancer.unchecked = fixture.state.services().map(|service| service.id).collect();
        assert_eq!(fixture.run(201, 219), 0);
        assert_eq!(fixture.run(219, 240), 3);
    }

    /// Changes the spec of the first service in place.
    fn edit(fixture: &mut Fixture, second: u64, edit: impl FnOnce(&mut ServiceSpec)) {
        let mut service = fixture.state.service(ServiceId(1)).expect("the service").clone();
        edit(std::sync::Arc::make_mut(&mut service.spec));
        fixture.write(second, vec![Op::put(service)]);
    }

    #[test]
    fn service_is_checked_when_it_enables_rebalancing() {
        let mut fixture = Fixture::new(1, &json!({ "rebalance": "off" }));
        fixture.write(100, vec![node(2)]);
        assert_eq!(fixture.run(100, 200), 0);
        edit(&mut fixture, 200, |spec| {
            spec.placement.rebalance = Some(Rebalance::Aggressive)
        });
        assert_eq!(fixture.run(200, 220), 1);
    }

    #[test]
    fn a_replica_stays_with_the_volume_of_its_sidecar() {
        let mut fixture = Fixture::new(1, &json!({ "rebalance": "aggressive" }));
        let mount =
            json!({ "target": "/data", "read_only": false, "type": "volume", "name": "data", "no_copy": false });
        let sidecar = json!({ "name": "sync", "sidecar": true, "spec": { "image": "app:1", "mounts": [mount] } });
        edit(&mut fixture, 50, |spec| {
            spec.template
                .init_containers
                .push(serde_json::from_value(sidecar).expect("a sidecar"))
        });
        fixture.write(100, vec![node(2)]);
        assert_eq!(fixture.run(100, 300), 0);
    }

    #[test]
    fn a_replica_stays_with_a_volume_that_only_its_own_revision_mounts() {
        let mut fixture = Fixture::new(1, &json!({ "rebalance": "aggressive" }));
        let mount =
            json!({ "target": "/data", "read_only": false, "type": "volume", "name": "data", "no_copy": false });
        let mut revision = fixture
            .state
            .revision_of(ServiceId(1), 1)
            .expect("the revision")
            .clone();
        let spec = std::sync::Arc::make_mut(&mut revision.spec);
        spec.template.containers[0]
            .spec
            .mounts
            .push(serde_json::from_value(mount).expect("a mount"));
        fixture.write(100, vec![put(Object::Revision(revision)), node(2)]);
        assert_eq!(fixture.run(100, 300), 0);
    }

    #[test]
    fn disabled_or_exclusive_services_do_not_move() {
        for placement in [json!({ "rebalance": "off" }), json!({})] {
            let mut fixture = Fixture::new(1, &placement);
            fixture.write(100, vec![node(2)]);
            assert_eq!(fixture.run(100, 300), 0, "rebalancing is disabled: {placement}");
        }
        let mut fixture = Fixture::new(1, &json!({ "rebalance": "aggressive" }));
        let mut service = fixture.state.service(ServiceId(1)).expect("the service").clone();
        let mut spec = (*service.spec).clone();
        spec.stateful = Some(gantry_model::spec::Stateful {
            start: gantry_model::spec::StartOrder::Parallel,
            exclusive: true,
        });
        service.spec = std::sync::Arc::new(spec);
        fixture.write(100, vec![put(Object::from(service)), node(2)]);
        assert_eq!(fixture.run(100, 300), 0, "its replicas must not overlap");
    }
}
