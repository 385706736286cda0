//! Tests of gangs with the real controller. Each node has room for one replica.

use std::sync::Arc;

use gantry_model::object::{Availability, Node, NodeStatus, Replica, RevisionRecord, Service};
use gantry_model::phase::{Desired, Observed, Phase};
use gantry_model::resource::{GenericObject, GenericType, Resource, Spec};
use gantry_model::spec::{Amount, Gang, Mode, ServiceSpec};
use gantry_model::{Bytes64, DurationMs, MilliCpu, NodeId, ReplicaId, ServiceId, Timestamp};
use gantry_reconcile::GANG_REPAIR_TIMEOUT;
use gantry_scheduler::SchedulerCache;
use gantry_state::{Key, Object, Op, Outcome, State, Transaction};

use crate::controller::tests::{NO_ACKS, clocks, state};
use crate::controller::{Controller, VolatileState};

struct Cluster {
    controller: Controller,
    now: u64,
    last_id: u64,
}

fn plain(replicas: u32) -> ServiceSpec {
    let mut spec = ServiceSpec::clone(&state().service(ServiceId(5)).unwrap().spec);
    spec.mode = Mode::Replicated { replicas };
    spec.template.containers[0].resources.cpu_reservation = MilliCpu(3000);
    spec
}

fn member(gang: &str, replicas: u32, min_replicas: Option<u32>) -> ServiceSpec {
    let mut spec = plain(replicas);
    spec.placement.gang = Some(Gang {
        name: gang.to_string(),
        min_replicas,
    });
    spec
}

fn urgent(mut spec: ServiceSpec) -> ServiceSpec {
    spec.placement.priority = 10;
    spec
}

fn observe(replica: &Replica, phase: Phase) -> Op {
    let observed = Observed {
        phase,
        ready: phase == Phase::Running,
        sequence: replica.observed.sequence + 1,
        ..replica.observed.clone()
    };
    Op::Observe {
        replica: replica.id,
        observed,
    }
}

/// Returns what the agent of a replica would report next.
fn report(state: &State, replica: &Replica) -> Option<Op> {
    if !replica.holds_resources() || !state.is_ready(replica.node?) {
        return None;
    }
    let phase = if replica.desired >= Desired::Stop {
        Phase::Stopped
    } else {
        Phase::Running
    };
    (phase != replica.observed.phase).then(|| observe(replica, phase))
}

impl Cluster {
    fn new(nodes: u64) -> Self {
        let mut cluster = Self {
            controller: Controller::begin(1, State::default()),
            now: 10,
            last_id: 0,
        };
        for number in 1..=nodes {
            cluster.join(number);
        }
        cluster
    }

    fn store(&mut self, transaction: &Transaction) -> Outcome {
        let mut state = self.controller.state().clone();
        let (outcome, changes) = state.apply(state.revision() + 1, 1, transaction);
        self.controller.changed(state, &changes);
        outcome
    }

    fn write(&mut self, op: Op) {
        self.store(&Transaction::new(Timestamp(self.now), vec![op]));
    }

    fn join(&mut self, number: u64) {
        self.write(Op::put(Node {
            id: NodeId(number),
            name: format!("n{number}"),
            subnet: format!("10.128.{number}.0/24").parse().unwrap(),
            status_since: Timestamp(self.now),
            ..state().node(NodeId(1)).unwrap().clone()
        }));
    }

    fn apply(&mut self, id: u64, spec: ServiceSpec) {
        self.apply_in("shop", id, spec);
    }

    fn apply_in(&mut self, namespace: &str, id: u64, spec: ServiceSpec) {
        let template = state();
        let spec = Arc::new(spec);
        self.write(Op::put(Object::Revision(RevisionRecord {
            service: ServiceId(id),
            spec: spec.clone(),
            ..template.revision_of(ServiceId(5), 1).unwrap().clone()
        })));
        self.write(Op::put(Service {
            id: ServiceId(id),
            namespace: namespace.parse().unwrap(),
            name: format!("s{id}").parse().unwrap(),
            spec,
            created_at: Timestamp(self.now),
            ..template.service(ServiceId(5)).unwrap().clone()
        }));
    }

    fn propose(&mut self) -> Option<Transaction> {
        self.now += 1;
        let volatile = VolatileState {
            applied: &|_| u64::MAX,
            ..NO_ACKS
        };
        self.controller.acknowledged();
        let transaction = self.controller.propose(clocks(self.now), volatile, &mut |_| {
            self.last_id += 1;
            ReplicaId(self.last_id)
        })?;
        assert_eq!(self.controller.invariant_violations(&transaction), []);
        Some(transaction)
    }

    fn commit(&mut self, transaction: &Transaction) {
        let outcome = self.store(transaction);
        self.controller.proposed(Ok(outcome), DurationMs(self.now));
    }

    /// Runs until nothing is written, and returns the number of running replicas of each service. Replicas exit one at a time.
    fn settle(&mut self) -> Vec<usize> {
        for _ in 0..500 {
            if let Some(transaction) = self.propose() {
                self.commit(&transaction);
            } else if !self.controller.has_more() {
                let state = self.controller.state().clone();
                let Some(op) = state.replicas().find_map(|replica| report(&state, replica)) else {
                    assert!(*self.controller.cache() == SchedulerCache::from_state(&state));
                    let services = state.services().count() as u64;
                    return (1..=services).map(|id| self.running(id).len()).collect();
                };
                self.write(op);
            }
        }
        panic!("the controller keeps writing");
    }

    fn settle_after_timeout(&mut self) -> Vec<usize> {
        self.now += GANG_REPAIR_TIMEOUT.0;
        self.settle()
    }

    fn running(&self, service: u64) -> Vec<Replica> {
        let state = self.controller.state();
        let active = state
            .replicas_of(ServiceId(service))
            .filter(|replica| replica.is_active());
        active
            .filter(|replica| replica.node.is_some_and(|node| state.is_ready(node)))
            .cloned()
            .collect()
    }

    fn pending(&self, service: u64) -> Replica {
        let mut replicas = self.controller.state().replicas_of(ServiceId(service));
        replicas.find(|replica| replica.node.is_none()).unwrap().clone()
    }

    fn assert_waits(&self, service: u64, expected: &str) {
        let why = self.pending(service).explanation.unwrap();
        assert!(why.summary.contains(expected), "{why}");
    }

    fn node_of(&self, service: u64) -> Node {
        let id = self.running(service)[0].node.unwrap();
        self.controller.state().node(id).unwrap().clone()
    }

    fn lose_node_of(&mut self, service: u64) {
        self.write(Op::put(Node {
            status: NodeStatus::Down,
            status_since: Timestamp(self.now),
            ..self.node_of(service)
        }));
    }
}

#[test]
fn capacity_that_arrives_gradually_goes_to_one_gang() {
    let mut cluster = Cluster::new(0);
    cluster.apply(1, member("a", 6, None));
    cluster.apply(2, member("b", 6, None));
    for number in 1..=8 {
        cluster.join(number);
        assert_eq!(cluster.settle(), [if number < 6 { 0 } else { 6 }, 0]);
    }
    cluster.assert_waits(2, "gang b: 2 of 6 replicas fit; the next of s2: ");
    cluster.apply(3, plain(2));
    assert_eq!(cluster.settle(), [6, 0, 2], "a waiting gang holds nothing");
    cluster.apply(1, member("a", 0, None));
    assert_eq!(cluster.settle(), [0, 6, 2]);
}

#[test]
fn a_minimum_waits_for_later_services_and_lets_the_rest_follow() {
    let mut cluster = Cluster::new(4);
    cluster.apply(1, member("a", 1, Some(3)));
    assert_eq!(cluster.settle(), [0]);
    cluster.assert_waits(1, "waiting for 2 more replicas of 3");
    cluster.apply(2, member("a", 5, None));
    assert_eq!(cluster.settle(), [1, 3]);
    cluster.join(5);
    assert_eq!(cluster.settle_after_timeout(), [1, 4]);
}

#[test]
fn a_gated_member_holds_back_the_others_until_it_leaves() {
    let mut cluster = Cluster::new(4);
    let mut gated = member("a", 1, None);
    gated.placement.scheduling_gates = vec!["queue".to_string()];
    cluster.apply(1, gated.clone());
    cluster.apply(2, member("a", 2, None));
    assert_eq!(cluster.settle(), [0, 0]);
    cluster.assert_waits(2, "s1.1: waiting for its scheduling gates");
    gated.placement.gang = None;
    cluster.apply(1, gated);
    assert_eq!(cluster.settle(), [0, 2]);
}

#[test]
fn a_concurrent_deletion_rejects_all_placements() {
    let mut cluster = Cluster::new(1);
    cluster.apply(1, member("a", 2, None));
    assert_eq!(cluster.settle(), [0]);
    cluster.join(2);
    let placement = cluster.propose().unwrap();
    cluster.write(Op::Delete(Key::Replica(cluster.pending(1).id)));
    cluster.commit(&placement);
    assert!(cluster.running(1).is_empty());
    assert_eq!(cluster.settle(), [2]);
}

#[test]
fn a_gang_preempts_only_if_all_of_it_then_fits() {
    let mut cluster = Cluster::new(3);
    cluster.apply(1, plain(3));
    assert_eq!(cluster.settle(), [3]);
    let before = cluster.running(1);
    cluster.apply(2, urgent(member("a", 4, None)));
    assert_eq!(cluster.settle(), [3, 0]);
    assert_eq!(cluster.running(1), before);
    cluster.join(4);
    assert_eq!(cluster.settle(), [0, 4]);
    assert_eq!(cluster.last_id, 10, "no successor of a victim took its place");
}

#[test]
fn no_gang_is_completed_and_preempted_in_one_transaction() {
    let mut cluster = Cluster::new(3);
    cluster.apply(1, member("a", 2, None));
    cluster.apply(2, urgent(member("a", 1, None)));
    assert_eq!(cluster.settle(), [2, 1]);
    cluster.lose_node_of(1);
    let mut between = member("b", 2, None);
    between.placement.priority = 5;
    cluster.apply(3, between);
    assert_eq!(cluster.settle(), [1, 1, 0]);
    cluster.join(4);
    assert_eq!(cluster.settle(), [0, 1, 2]);
}

#[test]
fn an_incomplete_gang_keeps_running_if_no_other_gains() {
    let mut cluster = Cluster::new(3);
    cluster.apply(1, member("a", 3, None));
    assert_eq!(cluster.settle(), [3]);
    cluster.apply(2, urgent(plain(1)));
    assert_eq!(cluster.settle(), [2, 1]);
    assert_eq!(cluster.settle_after_timeout(), [2, 1]);
    cluster.apply(3, member("b", 2, None));
    assert_eq!(cluster.settle(), [2, 1, 0]);
    assert_eq!(cluster.settle_after_timeout(), [2, 1, 0]);
}

/// Fills a cluster with gangs, each in its own namespace, and lets each lose `lost` nodes.
fn damaged(gangs: &[ServiceSpec], lost: usize) -> Cluster {
    let mut cluster = Cluster::new(gangs.iter().map(|spec| u64::from(spec.mode.slots().unwrap())).sum());
    for (id, spec) in (1..).zip(gangs) {
        cluster.apply_in(&format!("team{id}"), id, spec.clone());
    }
    cluster.settle();
    for id in 1..=gangs.len() as u64 {
        for _ in 0..lost {
            cluster.lose_node_of(id);
        }
    }
    cluster.settle();
    cluster
}

#[test]
fn one_of_two_incomplete_gangs_gets_the_room_even_after_a_failover() {
    let mut cluster = damaged(&vec![member("a", 3, None); 2], 1);
    cluster.apply(3, plain(2));
    assert_eq!(cluster.settle(), [2, 2, 0]);
    let survivor = cluster.running(1).remove(0);
    cluster.controller = Controller::begin(1, cluster.controller.state().clone());
    assert_eq!(cluster.settle_after_timeout(), [3, 0, 1]);
    assert!(cluster.running(1).contains(&survivor));
}

#[test]
fn only_the_gangs_stop_whose_room_completes_another() {
    for (size, lost, expected) in [
        (3, 1, [3, 3, 0]),
        (3, 2, [3, 0, 0]),
        (2, 1, [2, 1, 0]),
        (4, 3, [1, 1, 1]),
    ] {
        let mut cluster = damaged(&vec![member("a", size, None); 3], lost);
        assert_eq!(cluster.settle_after_timeout(), expected);
        assert_eq!(cluster.settle_after_timeout(), expected);
    }
}

#[test]
fn no_gang_stops_against_its_budget_or_for_a_lower_priority() {
    let mut protected = member("a", 3, None);
    protected.placement.max_unavailable = Some(Amount::Count(1));
    let mut cluster = damaged(&[member("a", 3, None), protected.clone()], 1);
    assert_eq!(cluster.settle_after_timeout(), [0, 3]);

    let mut higher = urgent(member("a", 3, None));
    higher.placement.never_preempts = true;
    let mut cluster = damaged(&[higher, protected], 1);
    assert_eq!(cluster.settle_after_timeout(), [2, 2]);
    cluster.assert_waits(1, "a disruption budget forbids");
}

/// Lets a service of `namespace` preempt one replica of a gang.
fn preempt_member(cluster: &mut Cluster, gang: u64, namespace: &str, id: u64) {
    let mut spec = urgent(plain(1));
    let constraint = format!("node.hostname == {}", cluster.node_of(gang).name);
    spec.placement.constraints.push(constraint.parse().unwrap());
    cluster.apply_in(namespace, id, spec);
    cluster.settle();
}

#[test]
fn preemption_leaves_no_deadlock_between_namespaces() {
    for (first, second, expected) in [
        ("other", "other", [3, 0, 1, 1]),
        ("team1", "team2", [3, 0, 1, 1]),
        ("team1", "other", [0, 3, 1, 1]),
    ] {
        let mut cluster = damaged(&vec![member("a", 3, None); 2], 0);
        preempt_member(&mut cluster, 1, first, 3);
        preempt_member(&mut cluster, 2, second, 4);
        assert_eq!(cluster.settle(), [2, 2, 1, 1]);
        assert_eq!(cluster.settle_after_timeout(), expected, "{first}, {second}");
        assert_eq!(cluster.settle_after_timeout(), expected, "{first}, {second}");
    }
}

#[test]
fn replicas_beyond_the_minimum_cause_no_deadlock_between_namespaces() {
    let mut cluster = damaged(&vec![member("a", 3, Some(3)); 2], 0);
    for id in [1, 2] {
        cluster.apply_in(&format!("team{id}"), id, member("a", 5, Some(3)));
        cluster.lose_node_of(id);
    }
    assert_eq!(cluster.settle(), [2, 2]);
    assert_eq!(cluster.settle_after_timeout(), [4, 0]);
}

#[test]
fn raising_a_minimum_stops_no_gang_of_another_namespace() {
    let mut cluster = damaged(&[member("a", 1, Some(1)), member("a", 3, None)], 0);
    cluster.lose_node_of(2);
    cluster.lose_node_of(2);
    cluster.apply_in("team1", 1, member("a", 2, Some(2)));
    assert_eq!(cluster.settle(), [1, 1]);
    assert_eq!(cluster.settle_after_timeout(), [1, 1]);
}

#[test]
fn interleaved_workloads_of_two_gangs_do_not_divide_a_quota() {
    let mut cluster = Cluster::new(6);
    let quota = Spec::Generic(GenericObject {
        generic_type: GenericType {
            group: "".into(),
            kind: "resourcequotas".into(),
        },
        body: Bytes64(br#"{"settings": {"hard": [["count", 3]], "scopes": []}}"#.to_vec()),
    });
    let shop: gantry_model::Name = "shop".parse().unwrap();
    cluster.write(Op::put(Resource::new(Some(shop.clone()), shop, quota)));
    for (id, gang, replicas) in [(1, "a", 1), (2, "b", 1), (3, "a", 2), (4, "b", 2)] {
        let mut spec = member(gang, replicas, Some(3));
        spec.behavior.semantics = gantry_model::spec::Semantics::Kubernetes;
        spec.behavior.limits_bind_replicas = true;
        cluster.apply(id, spec);
        cluster.settle();
    }
    assert_eq!(cluster.settle(), [1, 0, 2, 0]);
}

#[test]
fn the_first_node_after_a_power_cut_waits_for_the_others() {
    let mut cluster = Cluster::new(2);
    cluster.apply(1, member("a", 2, None));
    assert_eq!(cluster.settle(), [2]);
    cluster.lose_node_of(1);
    cluster.lose_node_of(1);
    assert_eq!(cluster.settle(), [0]);
    assert_eq!(cluster.settle_after_timeout(), [0]);
    cluster.join(1);
    assert_eq!(cluster.settle(), [1]);
}

#[test]
fn a_gang_keeps_its_size_until_all_added_replicas_fit() {
    let mut cluster = Cluster::new(3);
    cluster.apply(1, member("a", 2, None));
    assert_eq!(cluster.settle(), [2]);
    cluster.apply(1, member("a", 4, None));
    assert_eq!(cluster.settle(), [2]);
    assert_eq!(cluster.settle_after_timeout(), [2]);
    cluster.lose_node_of(1);
    assert_eq!(cluster.settle(), [2], "a lost replica is still replaced");
    cluster.join(4);
    cluster.join(5);
    assert_eq!(cluster.settle(), [4]);
}

#[test]
fn a_drain_waits_for_room_without_stopping_the_gang() {
    let mut cluster = Cluster::new(2);
    cluster.apply(1, member("a", 2, None));
    assert_eq!(cluster.settle(), [2]);
    cluster.write(Op::put(Node {
        availability: Availability::Drain,
        ..cluster.node_of(1)
    }));
    assert_eq!(cluster.settle(), [2]);
    assert_eq!(cluster.settle_after_timeout(), [2]);
    cluster.join(3);
    assert_eq!(cluster.settle(), [2]);
    assert_eq!(cluster.controller.state().replicas_on(NodeId(3)).count(), 1);
}

#[test]
fn completed_replicas_count_for_their_own_run_only() {
    let mut cluster = Cluster::new(3);
    let mut job = member("a", 0, Some(3));
    job.mode = Mode::ReplicatedJob {
        completions: 3,
        parallelism: 3,
    };
    cluster.apply(1, job.clone());
    assert_eq!(cluster.settle(), [3]);
    cluster.write(observe(&cluster.running(1)[0], Phase::Completed));
    cluster.lose_node_of(1);
    assert_eq!(cluster.settle(), [2]);
    for replica in cluster.running(1) {
        cluster.write(observe(&replica, Phase::Completed));
    }
    assert_eq!(cluster.settle(), [0]);
    cluster.apply(2, job);
    assert_eq!(cluster.settle(), [0, 0]);
}
