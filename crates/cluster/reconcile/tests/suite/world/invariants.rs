//! Invariants that must hold after every write.

use std::collections::BTreeMap;

use gantry_model::object::{Node, NodeStatus, Replica};
use gantry_model::phase::Desired;
use gantry_model::spec::PortMode;
use gantry_model::{ByteSize, MilliCpu};
use gantry_reconcile::{Acks, ServicePlan};
use gantry_scheduler::SchedulerCache;
use gantry_state::Op;

use super::World;

/// Checks the current state.
pub fn check(world: &World) {
    let violations = world.state.violations();
    assert!(violations.is_empty(), "{violations:?}\n{:#?}", world.describe());
    assert!(
        world.cache == SchedulerCache::from_state(&world.state),
        "the scheduler cache diverged from the state"
    );
    for node in world.state.nodes() {
        let holding: Vec<&Replica> = world
            .state
            .replicas_on(node.id)
            .filter(|replica| replica.holds_resources())
            .collect();
        check_capacity(world, node, &holding);
        check_ports(world, &holding);
        check_addresses(node, &holding);
    }
    check_slots(world);
}

fn check_capacity(world: &World, node: &Node, holding: &[&Replica]) {
    let spec = |replica: &Replica| {
        world
            .state
            .effective_spec(replica)
            .expect("its revision is retained")
            .into_owned()
    };
    let cpu: u64 = holding
        .iter()
        .map(|replica| spec(replica).template.containers[0].resources.cpu_reservation.0)
        .sum();
    let memory: u64 = holding
        .iter()
        .map(|replica| spec(replica).template.containers[0].resources.memory_reservation.0)
        .sum();
    assert!(
        MilliCpu(cpu) <= node.facts.cpu,
        "{} allocates {cpu} of {:?}",
        node.name,
        node.facts.cpu
    );
    assert!(
        ByteSize(memory) <= node.facts.memory,
        "{} allocates {memory}",
        node.name
    );
}

fn check_ports(world: &World, holding: &[&Replica]) {
    let mut taken = BTreeMap::new();
    for replica in holding {
        let spec = &world
            .state
            .revision_of(replica.service, replica.revision)
            .expect("its revision is retained")
            .spec;
        for port in spec.ports.iter().filter(|port| port.mode == PortMode::Host) {
            let other = taken.insert((port.protocol, port.published), replica.id);
            assert_eq!(other, None, "port {port} is allocated twice: {:#?}", world.describe());
        }
    }
}

fn check_addresses(node: &Node, holding: &[&Replica]) {
    for replica in holding {
        let address = replica.address.expect("a placed replica has an address");
        let edges = [
            node.subnet.address(0),
            node.subnet.address(1),
            node.subnet.address(node.subnet.size() - 1),
        ];
        assert!(
            node.subnet.contains(address) && !edges.contains(&Some(address)),
            "{address} in {}",
            node.subnet
        );
    }
}

/// A slot has two active replicas only during a replacement.
fn check_slots(world: &World) {
    let mut active = BTreeMap::new();
    for replica in world.state.replicas().filter(|replica| replica.is_active()) {
        *active.entry((replica.service, replica.slot)).or_insert(0) += 1;
    }
    let overfull: Vec<_> = active.into_iter().filter(|(_, count)| *count > 2).collect();
    assert!(overfull.is_empty(), "{overfull:?}: {:#?}", world.describe());
}

/// Checks a plan before it is committed: no serving replica is stopped before its drain is acknowledged.
pub fn check_plan(world: &World, plan: &ServicePlan) {
    for op in &plan.ops {
        let Op::SetDesiredState { replica, desired, .. } = op else {
            continue;
        };
        let replica = world.state.replica(*replica).expect("plans name replicas that exist");
        let service = world
            .state
            .service(replica.service)
            .expect("the planned service exists");
        let node = replica.node.and_then(|node| world.state.node(node));
        let live = node.is_some_and(|node| node.status == NodeStatus::Ready);
        let serves = replica.observed.ready && !replica.held && live && !service.deleting;
        let abrupt =
            *desired > Desired::Drain && replica.desired <= Desired::Drain && serves && !world.acks.drained(replica);
        assert!(
            !abrupt,
            "{} is stopped while it serves: {:#?}",
            replica.object(),
            world.describe()
        );
    }
    for request in &plan.place {
        let terminating = plan
            .ops
            .iter()
            .any(|op| matches!(op, Op::SetDesiredState { replica, .. } if *replica == request.replica));
        assert!(!terminating, "a replica is placed and stopped in one plan");
    }
}
