//! Which replicas may move, and the plans that make room or empty nodes.

use gantry_model::claim_volumes::ephemeral_volume;
use gantry_model::object::{ImageRecord, UsageEstimate};
use gantry_model::phase::Phase;
use gantry_model::spec::{Mode, Semantics, ServiceSpec};
use gantry_model::{ByteSize, MilliCpu, NodeId, ReplicaId, ServiceId};
use gantry_scheduler::{
    ConsolidationOptions, NoRoom, NotRelocatable, RoomPlan, SchedulerCache, StayReason, StoredResidents,
    check_relocatable, preview_consolidation,
};
use gantry_state::{Object, Op, State};
use proptest::collection::vec;
use proptest::prelude::*;
use serde_json::json;

use crate::support::{NOW, node, put, replica, request, revision, service, spec, write};

fn sized(mib: u64) -> ServiceSpec {
    let mut spec = spec();
    spec.template.containers[0].resources.memory_reservation = ByteSize::mib(mib);
    spec
}

/// Adds a service with a serving replica on each of the nodes. The first replica has the service's number.
fn deploy(state: &mut State, id: u64, spec: &ServiceSpec, nodes: &[u64]) {
    let mut objects = vec![service(id, &format!("s{id}"), spec), revision(id, 1, spec)];
    for (offset, number) in (0..).zip(nodes) {
        let mut running = replica(id + 100 * offset, id, &node(*number), Phase::Running);
        running.observed.ready = true;
        objects.push(Object::Replica(running));
    }
    write(state, objects.into_iter().map(put).collect());
}

/// Returns nodes of 4096 MiB with replicas of these sizes in MiB, each of its own service. Both are numbered from 1.
fn cluster(nodes: &[&[u64]]) -> State {
    let mut state = State::default();
    write(&mut state, gantry_sim::initial_objects(NOW));
    let mut id = 0;
    for (number, sizes) in (1..).zip(nodes) {
        write(&mut state, vec![put(Object::from(node(number)))]);
        for mib in *sizes {
            id += 1;
            deploy(&mut state, id, &sized(*mib), &[number]);
        }
    }
    state
}

fn room(state: &State, spec: &ServiceSpec) -> Result<RoomPlan, NoRoom> {
    let mut cache = SchedulerCache::from_state(state);
    let plan = cache.plan_room(&request(99, 99, spec), &mut StoredResidents::new(state), NOW);
    assert_eq!(cache, SchedulerCache::from_state(state));
    plan
}

#[test]
fn replicas_that_would_lose_something_stay() {
    let mut job = spec();
    job.mode = Mode::ReplicatedJob {
        completions: 1,
        parallelism: 1,
    };
    let mut stateful = spec();
    stateful.behavior.unique_slots = true;
    let mut scratch = spec();
    scratch
        .template
        .volumes
        .push(serde_json::from_value(json!({ "name": "tmp" })).expect("a volume"));
    let mut safe = scratch.clone();
    safe.placement.safe_to_move = true;
    let mut host_network = spec();
    host_network.host_network = true;
    let mut host_port = spec();
    let port = json!({ "target": 80, "published": 80, "protocol": "tcp", "mode": "host" });
    host_port.ports.push(serde_json::from_value(port).expect("a port"));
    for (spec, expected) in [
        (host_network, Some(NotRelocatable::NodeAddress)),
        (host_port, Some(NotRelocatable::NodeAddress)),
        (spec(), None),
        (job, Some(NotRelocatable::Job)),
        (stateful, Some(NotRelocatable::Stateful)),
        (scratch, Some(NotRelocatable::SharedVolume)),
        (safe, None),
    ] {
        let mut state = cluster(&[&[]]);
        deploy(&mut state, 1, &spec, &[1]);
        let mut running = state.replica(ReplicaId(1)).expect("it runs").clone();
        assert_eq!(check_relocatable(&state, &running).err(), expected);
        running
            .extra
            .metadata
            .annotations
            .set
            .insert("karpenter.sh/do-not-disrupt".to_string(), "true".to_string());
        assert_eq!(
            check_relocatable(&state, &running),
            Err(expected.unwrap_or(NotRelocatable::Disabled))
        );
    }
}

#[test]
fn pods_with_volumes_that_are_deleted_with_them_stay() {
    let digest = format!("sha256:{}", "a".repeat(64));
    let image = json!({ "digest": digest, "config_digest": "", "size": 1, "platform": "linux/amd64" });
    let mut image: Box<ImageRecord> = serde_json::from_value(image).expect("an image");
    image.manifest.media_type = "application/vnd.oci.image.manifest.v1+json".to_string();
    image.manifest.volumes.push("/data".to_string());
    let mut state = cluster(&[&[]]);
    write(&mut state, vec![Op::AddImageLocation { image, node: NodeId(1) }]);
    let mut plain = spec();
    plain.behavior.semantics = Semantics::Kubernetes;
    let mut database = plain.clone();
    database.template.containers[0].spec.image_digest = Some(digest);
    let mut ephemeral = plain.clone();
    let volume = ephemeral_volume("shop", "data");
    let mount = json!({ "target": "/data", "read_only": false, "type": "volume", "name": "data", "node_name": volume });
    ephemeral.template.containers[0]
        .spec
        .mounts
        .push(serde_json::from_value(mount).expect("a mount"));
    let stays = Err(NotRelocatable::SharedVolume);
    for (id, spec, expected) in [(1, plain, Ok(())), (2, database, stays), (3, ephemeral, stays)] {
        deploy(&mut state, id, &spec, &[1]);
        assert_eq!(
            check_relocatable(&state, state.replica(ReplicaId(id)).expect("it runs")),
            expected,
            "service {id}"
        );
    }
}

#[test]
fn room_is_made_with_the_fewest_moves() {
    // The first node lacks less, but would need three moves.
    let state = cluster(&[&[200; 8], &[900, 1000]]);
    let plan = room(&state, &sized(3000)).expect("a plan");
    assert_eq!((plan.node, plan.moves.len()), (NodeId(2), 1));
    assert_eq!(plan.moves[0].request.replica, ReplicaId(9), "the smaller one suffices");
}

#[test]
fn nothing_moves_to_a_node_that_reports_too_little_memory() {
    let state = cluster(&[&[1600], &[1600]]);
    let has_memory = |_: ServiceId, node: NodeId| node == NodeId(1);
    let mut residents = StoredResidents::new(&state).with_memory_check(&has_memory);
    let plan = SchedulerCache::from_state(&state).plan_room(&request(99, 99, &sized(2900)), &mut residents, NOW);
    assert_eq!(plan.expect("a plan").moves[0].to, NodeId(1));
}

#[test]
fn a_lack_of_room_has_a_reason() {
    let state = cluster(&[&[2500], &[2500]]);
    assert_eq!(room(&state, &sized(5000)), Err(NoRoom::NoNode));
    assert_eq!(room(&state, &sized(3000)), Err(NoRoom::NoTarget));
    let mut low = sized(3000);
    low.placement.priority = -1;
    assert_eq!(
        room(&state, &low),
        Err(NoRoom::NotRelocatable(NotRelocatable::HigherPriority))
    );
}

#[test]
fn consolidation_keeps_headroom() {
    let state = cluster(&[&[1000], &[1000], &[1000], &[1000]]);
    for (headroom, staying) in [(0, 1), (1, 2), (2, 3), (u32::MAX, 4)] {
        assert_eq!(preview_consolidation(&state, headroom, NOW).staying.len(), staying);
    }
    let fuller = cluster(&[&[2000], &[2000], &[2000]]);
    assert_eq!(
        preview_consolidation(&fuller, 1, NOW).staying[&NodeId(1)],
        StayReason::Headroom
    );
}

#[test]
fn consolidation_keeps_a_service_spread() {
    let mut state = cluster(&[&[], &[]]);
    let mut pair = sized(100);
    pair.mode = Mode::Replicated { replicas: 2 };
    deploy(&mut state, 1, &pair, &[1, 2]);
    let plan = preview_consolidation(&state, 0, NOW);
    assert_eq!(plan.moves, []);
    assert_eq!(plan.staying[&NodeId(1)], StayReason::Spread(ReplicaId(1)));
}

#[test]
fn the_reason_for_a_node_names_only_a_replica_that_runs_there() {
    // The larger replica goes to node 2, and is then the first to find no other node.
    let state = cluster(&[&[1000], &[600, 600]]);
    let plan = preview_consolidation(&state, 0, NOW);
    assert_eq!(plan.emptied, [NodeId(1)]);
    assert_eq!(plan.staying[&NodeId(2)], StayReason::NoTarget(ReplicaId(2)));
}

#[test]
fn consolidation_keeps_the_large_node() {
    let mut state = cluster(&[&[100], &[3000], &[3000]]);
    let mut large = node(1);
    large.facts.memory = ByteSize::mib(16_384);
    write(&mut state, vec![put(Object::from(large))]);
    assert_eq!(preview_consolidation(&state, 0, NOW).emptied, [NodeId(2), NodeId(3)]);
}

#[test]
fn consolidation_replaces_nodes_by_an_empty_one_that_costs_no_more() {
    for (cost, sizes, expected) in [
        ("20", [3000, 3000], vec![NodeId(1), NodeId(2)]),
        ("21", [3000, 3000], vec![]),
        ("4", [3000, 0], vec![NodeId(1)]),
        ("9", [3000, 0], vec![]),
    ] {
        let second = Vec::from_iter((sizes[1] > 0).then_some(sizes[1]));
        let mut state = cluster(&[&sizes[..1], &second, &[]]);
        for (number, cost) in [(1, "10"), (2, "10"), (3, cost)] {
            let mut labeled = node(number);
            labeled.labels.insert("gantry.cost".to_string(), cost.to_string());
            labeled.facts.memory = ByteSize::mib(if number == 3 { 8192 } else { 4096 });
            write(&mut state, vec![put(Object::from(labeled))]);
        }
        let plan = preview_consolidation(&state, 0, NOW);
        assert_eq!(plan.emptied, expected, "at a cost of {cost}");
        let mut cache = SchedulerCache::from_state(&state);
        for planned in &plan.moves {
            assert_eq!(planned.to, NodeId(3));
            assert!(cache.confirm_consolidation(planned, &mut StoredResidents::new(&state), NOW));
        }
    }
}

#[test]
fn consolidation_counts_measured_usage() {
    let mut state = cluster(&[&[0], &[0]]);
    assert_eq!(preview_consolidation(&state, 0, NOW).moves.len(), 1);
    let estimates = [1, 2].map(|id| {
        put(Object::UsageEstimate(UsageEstimate {
            service: ServiceId(id),
            cpu: MilliCpu(1800),
            memory: ByteSize::mib(100),
        }))
    });
    write(&mut state, estimates.into());
    assert_eq!(preview_consolidation(&state, 0, NOW).moves, []);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn room_between_two_nodes_is_optimal(sizes in vec(vec(300..1000_u64, 1..5), 2), needed in 2000..4000_u64) {
        let free: Vec<u64> = sizes.iter().map(|sizes| 4096 - sizes.iter().sum::<u64>()).collect();
        let mut counts = Vec::new();
        for (from, sizes) in sizes.iter().enumerate() {
            for subset in 0..(1_u32 << sizes.len()) {
                let moved: u64 = sizes.iter().enumerate().map(|(bit, size)| u64::from((subset >> bit) & 1) * size).sum();
                if moved <= free[1 - from] && needed <= free[from] + moved {
                    counts.push(subset.count_ones() as usize);
                }
            }
        }
        let plan = room(&cluster(&[&sizes[0], &sizes[1]]), &sized(needed));
        prop_assert_eq!(plan.ok().map(|plan| plan.moves.len()), counts.into_iter().min());
    }

    #[test]
    fn consolidation_moves_fit_in_reverse_order_and_empty_their_nodes(sizes in vec(vec(100..1300_u64, 0..4), 2..8), headroom in 0..2_u32) {
        let state = cluster(&Vec::from_iter(sizes.iter().map(Vec::as_slice)));
        let mut cache = SchedulerCache::from_state(&state);
        let plan = cache.plan_consolidation(&ConsolidationOptions::new(headroom), &mut StoredResidents::new(&state), NOW);
        prop_assert_eq!(&cache, &SchedulerCache::from_state(&state));
        for planned in plan.moves.iter().rev() {
            prop_assert!(plan.emptied.contains(&planned.from) && plan.staying.contains_key(&planned.to));
            prop_assert!(cache.assume_relocation(planned, NOW));
        }
        for (node, reason) in &plan.staying {
            if let StayReason::NoTarget(replica) | StayReason::Spread(replica) | StayReason::NotRelocatable(replica, _) = reason {
                prop_assert_eq!(state.replica(*replica).and_then(|replica| replica.node), Some(*node));
            }
        }
        for node in plan.emptied {
            prop_assert_eq!(cache.free_on(node).map(|free| free.1), Some(ByteSize::mib(4096)));
        }
    }
}
