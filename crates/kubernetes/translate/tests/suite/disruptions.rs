//! Drains, preemption, evictions and the displayed status agree on how many replicas may stop.
//!
//! Each seed yields one cluster, which is built again for each way to stop replicas. No container exits, so no successor starts, and
//! each way ends where the budget is used up.

use std::collections::BTreeSet;

use gantry_kube_translate::workloads::pods::name_of;
use gantry_model::object::Replica;
use gantry_model::phase::ObservedContainer;
use gantry_model::spec::{Amount, Mode, Replication, StartOrder, Stateful};
use gantry_model::{MilliCpu, ReplicaId};
use gantry_state::{Object, Op, Transaction};

use crate::cluster::Cluster;

const BUDGET: &str = "PodDisruptionBudget/db";

/// The CPU of a node, and the reservation of a replica, in thousandths.
const NODE_CPU: usize = 4000;
const REPLICA_CPU: usize = 500;

/// `PROPTEST_CASES` raises the number of seeds.
const SEEDS_DEFAULT: u64 = 24;

#[derive(Debug, Clone, Copy)]
enum Budget {
    /// The `max_unavailable` of one Compose service.
    Own(Amount),
    /// The limit of a PodDisruptionBudget over two StatefulSets.
    Shared(&'static str),
}

const BUDGETS: [Budget; 8] = [
    Budget::Own(Amount::Count(1)),
    Budget::Own(Amount::Count(2)),
    Budget::Own(Amount::Percent(60)),
    Budget::Shared("minAvailable: 2"),
    Budget::Shared("minAvailable: 40%"),
    Budget::Shared("maxUnavailable: 1"),
    Budget::Shared("maxUnavailable: 3"),
    Budget::Shared("maxUnavailable: 40%"),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Condition {
    Serving,
    Unready,
    /// A user has stopped the slot.
    Stopped,
    /// It serves, but a label exempts it from a shared budget.
    Exempt,
}

/// A budget, and the condition of each replica under it.
#[derive(Debug)]
struct Scenario {
    budget: Budget,
    replicas: Vec<Condition>,
}

impl Scenario {
    fn of(seed: u64) -> Self {
        let budget = BUDGETS[(seed % 8) as usize];
        // Fibonacci hashing spreads consecutive seeds over all bits.
        let mut bits = (seed + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        let count = 3 + bits % 4;
        let mut replicas = Vec::new();
        for _ in 0..count {
            bits >>= 3;
            replicas.push(match (bits % 8, budget) {
                (0, _) => Condition::Unready,
                (1, _) | (2, Budget::Own(_)) => Condition::Stopped,
                (2, Budget::Shared(_)) => Condition::Exempt,
                _ => Condition::Serving,
            });
        }
        Self { budget, replicas }
    }

    /// Starts all replicas on `n1`. Returns the cluster, and the replicas that serve under the budget.
    fn build(&self) -> (Cluster, BTreeSet<ReplicaId>) {
        let mut cluster = Cluster::with_nodes(2);
        cluster.apply("Node/n2", "spec: {unschedulable: true}");
        let count = self.replicas.len() as u32;
        match self.budget {
            Budget::Own(amount) => start_service(&mut cluster, count, amount),
            Budget::Shared(limit) => start_stateful_sets(&mut cluster, count, limit),
        }
        let replicas: Vec<Replica> = cluster.state().replicas().cloned().collect();
        assert_eq!(replicas.len(), self.replicas.len(), "{self:?}");
        let mut serving = BTreeSet::new();
        for (replica, condition) in replicas.iter().zip(&self.replicas) {
            let pod = name_of(cluster.state(), replica);
            match condition {
                Condition::Serving => drop(serving.insert(replica.id)),
                Condition::Unready => cluster.set_ready(&pod, false),
                Condition::Stopped => stop_slot(&mut cluster, replica),
                Condition::Exempt => cluster.apply(&format!("Pod/{pod}"), "metadata: {labels: {exempt: 'true'}}"),
            }
        }
        cluster.delay_stops(true);
        (cluster, serving)
    }

    /// Returns how many serving replicas may stop, by the documented rule or by the displayed status.
    fn allowed(&self, cluster: &Cluster, serving: usize) -> usize {
        match self.budget {
            Budget::Own(amount) => {
                let unavailable = self.replicas.len() - serving;
                (amount.of(self.replicas.len() as u32) as usize).saturating_sub(unavailable)
            }
            Budget::Shared(_) => {
                let status = cluster.get(BUDGET)["status"].take();
                assert_eq!(status["currentHealthy"], serving, "{self:?}");
                status["disruptionsAllowed"].as_u64().expect("a number") as usize
            }
        }
    }
}

fn start_service(cluster: &mut Cluster, replicas: u32, max_unavailable: Amount) {
    let applied = cluster.apply_edited_natively("db", |spec| {
        spec.mode = Mode::Replicated { replicas };
        spec.template.first_mut().resources.cpu_reservation = MilliCpu(REPLICA_CPU as u64);
        spec.placement.max_unavailable = Some(max_unavailable);
        spec.stateful = Some(Stateful {
            start: StartOrder::Parallel,
            exclusive: true,
        });
    });
    applied.expect("the service is valid");
}

fn start_stateful_sets(cluster: &mut Cluster, replicas: u32, limit: &str) {
    let pod = format!("{{containers: [{{name: main, resources: {{requests: {{cpu: {REPLICA_CPU}m}}}}}}]}}");
    for (name, count) in [("a", 2), ("b", replicas - 2)] {
        let spec = format!("spec: {{replicas: {count}, podManagementPolicy: Parallel, template: {{spec: {pod}}}}}");
        cluster.apply(&format!("StatefulSet/{name}"), &spec);
    }
    let selector = "{matchLabels: null, matchExpressions: [{key: exempt, operator: DoesNotExist}]}";
    cluster.apply(BUDGET, &format!("spec: {{selector: {selector}, {limit}}}"));
}

fn stop_slot(cluster: &mut Cluster, replica: &Replica) {
    let mut service = cluster.state().service(replica.service).expect("it exists").clone();
    service.metadata.stopped_slots.insert(replica.slot);
    cluster.store([Object::from(service)]);
    cluster.wait(1);
}

fn count_stopped(cluster: &Cluster, replicas: &BTreeSet<ReplicaId>) -> usize {
    let running = cluster.state().replicas().filter(|replica| replica.is_active());
    replicas.len() - running.filter(|replica| replicas.contains(&replica.id)).count()
}

fn stopped_by_evictions(scenario: &Scenario) -> usize {
    let (mut cluster, serving) = scenario.build();
    for id in &serving {
        let pod = name_of(cluster.state(), cluster.state().replica(*id).expect("it serves"));
        assert!(matches!(cluster.evict(&pod), Ok(()) | Err(429)), "{scenario:?}");
    }
    count_stopped(&cluster, &serving)
}

fn stopped_by_drain(scenario: &Scenario) -> usize {
    let (mut cluster, serving) = scenario.build();
    cluster.apply("Node/n2", "spec: {unschedulable: false}");
    cluster.drain("n1");
    cluster.wait(2);
    count_stopped(&cluster, &serving)
}

/// Submits ever smaller pods of a high priority, from one that needs all serving replicas to stop, until one preempts.
fn stopped_by_preemption(cluster: &mut Cluster, serving: &BTreeSet<ReplicaId>) -> usize {
    cluster.apply("PriorityClass/high", "value: 10");
    for spared in 0..serving.len() {
        let cpu = NODE_CPU - spared * REPLICA_CPU;
        let pod = format!("Pod/urgent-{spared}");
        let containers = format!("[{{name: main, resources: {{requests: {{cpu: {cpu}m}}}}}}]");
        let spec = format!("{{priorityClassName: high, containers: {containers}}}");
        cluster.apply(
            &pod,
            &format!("{{metadata: {{labels: {{exempt: 'true'}}}}, spec: {spec}}}"),
        );
        if count_stopped(cluster, serving) > 0 {
            break;
        }
        cluster.delete(&pod);
    }
    count_stopped(cluster, serving)
}

#[test]
fn drains_preemption_evictions_and_the_status_agree() {
    let configured = std::env::var("PROPTEST_CASES").ok().and_then(|text| text.parse().ok());
    let mut outcomes = BTreeSet::new();
    for seed in 0..configured.unwrap_or(SEEDS_DEFAULT) {
        let scenario = Scenario::of(seed);
        let (mut cluster, serving) = scenario.build();
        let allowed = scenario.allowed(&cluster, serving.len());
        let stopped = [
            ("drain", stopped_by_drain(&scenario)),
            ("preemption", stopped_by_preemption(&mut cluster, &serving)),
            ("evictions", stopped_by_evictions(&scenario)),
        ];
        assert!(
            stopped.iter().all(|(_, count)| *count == allowed),
            "seed {seed}: {allowed} allowed, but {stopped:?} in {scenario:?}"
        );
        outcomes.insert(allowed);
    }
    assert!(outcomes.len() > 2, "the seeds allow only {outcomes:?}");
}

#[test]
fn the_eviction_of_a_member_obeys_its_budget_and_waits_for_its_handover() {
    for (budget, expected) in [(0, Err(429)), (1, Ok(()))] {
        let mut cluster = Cluster::with_nodes(2);
        let applied = cluster.apply_edited_natively("db", |spec| {
            spec.mode = Mode::Replicated { replicas: 2 };
            spec.placement.max_unavailable = Some(Amount::Count(budget));
            spec.stateful = Some(Stateful {
                start: StartOrder::Parallel,
                exclusive: false,
            });
            spec.template.replication = Some(Box::new(Replication {
                can_stop: vec!["check".to_string()],
                ..Replication::default()
            }));
        });
        applied.expect("the service is valid");
        let mut member = cluster.state().replicas().next().expect("it has replicas").clone();
        *member.observed.containers = vec![ObservedContainer {
            member: Some(Box::default()),
            ..ObservedContainer::waiting(member.service_name.clone())
        }];
        member.observed.sequence += 1;
        let report = Op::Observe {
            replica: member.id,
            observed: member.observed.clone(),
        };
        cluster.submit(&Transaction::new(member.created_at, vec![report]));
        let pod = name_of(cluster.state(), &member);
        assert_eq!(cluster.evict(&pod), expected);
        let after = cluster.state().replica(member.id).expect("it exists");
        assert!(after.is_active());
        assert_eq!(after.handover().is_some(), expected.is_ok());
    }
}
