//! The choice of devices: fractions, names, overcommitment, and changes of the node.

use std::collections::BTreeMap;

use gantry_model::object::{Node, Replica};
use gantry_model::phase::Phase;
use gantry_model::spec::{GPU_KIND, GenericResource, Mode, ServiceSpec};
use gantry_model::{NodeId, ReplicaId};
use gantry_scheduler::{Request, Resident, SchedulerCache};
use gantry_state::{Key, Object, Op, State};
use proptest::prelude::*;

use crate::support::{NOW, name, node, put, replica, request, revision, service, spec, write};

/// A cluster that commits its decisions. Each replica has its own service, and they are numbered from 1.
#[derive(Default)]
struct Cluster {
    state: State,
    cache: SchedulerCache,
    replicas: u64,
}

impl Cluster {
    fn new(node: Node) -> Self {
        let mut cluster = Self::default();
        cluster.set_node(node);
        cluster
    }

    fn set_node(&mut self, node: Node) {
        self.commit(vec![put(Object::from(node))]);
    }

    fn commit(&mut self, ops: Vec<Op>) {
        for change in write(&mut self.state, ops) {
            self.cache.apply(&change);
        }
        assert!(
            self.cache == SchedulerCache::from_state(&self.state),
            "a new leader would differ"
        );
    }

    fn create(&mut self, spec: &ServiceSpec) -> Request {
        self.replicas += 1;
        let id = self.replicas;
        let pending = Replica {
            node: None,
            address: None,
            ..replica(id, id, &node(1), Phase::Pending)
        };
        let objects = [
            service(id, &format!("s{id}"), spec),
            revision(id, 1, spec),
            Object::Replica(pending),
        ];
        self.commit(objects.into_iter().map(put).collect());
        request(id, id, spec)
    }

    /// Returns the stored devices of a new replica, or why it waits, without their kind.
    fn deploy(&mut self, spec: &ServiceSpec) -> String {
        let request = self.create(spec);
        let decision = self.cache.place(&[request], NOW).remove(0);
        self.commit(Vec::from_iter(decision.op(&self.state)));
        let stored = self.state.replica(decision.replica).expect("it was created");
        let text: String = match decision.result {
            Ok(_) => stored.extra.devices.iter().map(|grant| grant.name.as_str()).collect(),
            Err(why) => why.rejections[0].reason.replace(GPU_KIND, "gpu"),
        };
        text.replace(GPU_KIND, "")
    }
}

/// Returns node 1 with GPUs that have these serial numbers, in the order of their indexes.
fn with_gpus(serials: &[&str]) -> Node {
    let mut node = node(1);
    let mut names = vec![format!("{GPU_KIND}=all")];
    for (index, serial) in serials.iter().enumerate() {
        let by_index = format!("{GPU_KIND}={index}");
        let by_serial = format!("{GPU_KIND}={serial}");
        names.extend([by_index.clone(), by_serial.clone()]);
        node.facts.device_aliases.insert(by_index, by_serial);
    }
    node.facts.devices = Some(names);
    node
}

fn gpus(value: u64) -> Vec<GenericResource> {
    let kind = GPU_KIND.to_string();
    vec![GenericResource { kind, value }]
}

fn declaring(mut node: Node, count: u64) -> Node {
    node.facts.generic = gpus(count);
    node
}

fn reserving(permille: u16) -> ServiceSpec {
    let mut spec = spec();
    let resources = &mut spec.template.containers[0].resources;
    resources.generic_reservations = gpus(permille.div_ceil(1000).into());
    resources.device_permille = (permille < 1000).then_some(permille);
    spec
}

fn naming(mut spec: ServiceSpec, id: &str) -> ServiceSpec {
    *spec.template.containers[0].spec.cdi_devices = vec![format!("{GPU_KIND}={id}")];
    spec
}

#[test]
fn the_remainders_of_two_devices_do_not_add_up() {
    for (node, [first, second]) in [
        (with_gpus(&["a", "b"]), ["=a", "=b"]),
        (declaring(node(1), 2), ["#0", "#1"]),
    ] {
        let mut cluster = Cluster::new(node);
        assert_eq!(cluster.deploy(&reserving(400)), first);
        assert_eq!(cluster.deploy(&reserving(700)), second);
        assert_eq!(cluster.deploy(&reserving(800)), "needs 0.8 gpu, 0.6 free on one device");
        assert_eq!(cluster.deploy(&reserving(1000)), "needs 1 gpu, 0 free");
        assert_eq!(cluster.deploy(&reserving(300)), second);
    }
}

#[test]
fn named_devices_are_shared_with_each_other_but_not_with_reservations() {
    let mut cluster = Cluster::new(with_gpus(&["a", "b"]));
    assert_eq!(cluster.deploy(&naming(reserving(500), "0")), "=b=a");
    assert_eq!(cluster.deploy(&naming(spec(), "a")), "=a");
    assert_eq!(cluster.deploy(&naming(spec(), "1")), "needs 1 gpu=1, 0 free");
    let mut all = naming(spec(), "all");
    assert_eq!(cluster.deploy(&all), "needs 1 gpu=all, 0 free");

    let mut shared = Cluster::new(with_gpus(&["a", "b"]));
    assert_eq!([shared.deploy(&all), shared.deploy(&all)], ["=all", "=all"]);
    assert_eq!(shared.deploy(&reserving(1000)), "needs 1 gpu, 0 free");

    all.mode = Mode::Global;
    assert_eq!(cluster.deploy(&all), "");
    assert_eq!(cluster.deploy(&reserving(500)), "=b");
}

#[test]
fn only_overcommitment_shares_whole_devices_and_never_within_a_replica() {
    let mut node = declaring(with_gpus(&["a", "b"]), 8);
    assert_eq!(node.allocatable_generic(GPU_KIND), 2);
    node.labels
        .insert(format!("gantry.overcommit.{GPU_KIND}"), "2".to_string());
    let mut cluster = Cluster::new(node);
    assert_eq!(cluster.deploy(&reserving(3000)), "needs 3 gpu, 2 free");
    assert_eq!(cluster.deploy(&reserving(1000)), "=a");
    assert_eq!(cluster.deploy(&reserving(1000)), "=b");
    assert_eq!(cluster.deploy(&naming(spec(), "all")), "=all");
    assert_eq!(cluster.deploy(&reserving(1000)), "needs 1 gpu, 0 free");
}

#[test]
fn a_device_stays_taken_when_another_vanishes_and_it_is_renumbered() {
    let mut cluster = Cluster::new(with_gpus(&["a", "b", "c"]));
    assert_eq!(cluster.deploy(&reserving(1000)), "=a");
    assert_eq!(cluster.deploy(&naming(spec(), "1")), "=b");
    cluster.set_node(with_gpus(&["b", "c"]));
    assert_eq!(cluster.deploy(&reserving(1000)), "=c");
}

#[test]
fn preemption_frees_one_device() {
    let mut cluster = Cluster::new(with_gpus(&["a", "b"]));
    for (permille, device) in [(600, "=a"), (600, "=b"), (400, "=a"), (400, "=b")] {
        assert_eq!(cluster.deploy(&reserving(permille)), device);
    }
    let mut urgent = reserving(1000);
    urgent.placement.priority = 10;
    let mut request = cluster.create(&urgent);
    request.may_preempt = true;
    let preemption = cluster
        .cache
        .preempt(&cluster.state, &mut Default::default(), &request, NOW)
        .expect("it preempts");
    assert_eq!(preemption.victims, [ReplicaId(1), ReplicaId(3)]);
}

#[test]
fn a_fraction_moves_to_free_a_whole_device_only_if_one_device_has_room_for_it() {
    for (permille, expected) in [(300, Some(vec![NodeId(2)])), (400, None)] {
        let mut cluster = Cluster::new(declaring(node(2), 2));
        cluster.deploy(&reserving(700));
        cluster.deploy(&reserving(700));
        cluster.set_node(with_gpus(&["a"]));
        let mover = cluster.create(&reserving(permille));
        let bound = Request {
            node: Some(NodeId(1)),
            ..mover.clone()
        };
        let decision = cluster.cache.place(&[bound], NOW).remove(0);
        cluster.commit(Vec::from_iter(decision.op(&cluster.state)));
        let whole = cluster.create(&reserving(1000));
        let mut residents =
            |node: NodeId| Vec::from_iter((node == NodeId(1)).then(|| Resident::relocatable(mover.clone())));
        let plan = cluster.cache.plan_room(&whole, &mut residents, NOW).ok();
        let targets: Option<Vec<NodeId>> = plan.map(|plan| plan.moves.iter().map(|planned| planned.to).collect());
        assert_eq!(targets, expected);
        assert!(cluster.cache == SchedulerCache::from_state(&cluster.state));
    }
}

#[test]
fn a_small_fraction_leaves_the_remainder_that_the_usual_replica_needs() {
    let mut cluster = Cluster::new(declaring(node(1), 3));
    for _ in 0..5 {
        cluster.deploy(&reserving(500));
    }
    cluster.set_node(declaring(node(2), 2));
    cluster.deploy(&reserving(700));
    cluster.deploy(&reserving(200));
    let last = cluster.state.replica(ReplicaId(7)).expect("it was created");
    assert_eq!(last.node, Some(NodeId(2)));
}

#[test]
fn containers_that_run_together_get_different_devices() {
    let mut spec = reserving(1000);
    for (title, sidecar) in [("first", false), ("sidecar", true), ("second", false)] {
        let mut container = spec.template.containers[0].clone();
        container.name = name(title);
        container.sidecar = sidecar;
        spec.template.init_containers.push(container);
    }
    let mut cluster = Cluster::new(with_gpus(&["a", "b", "c"]));
    assert_eq!(cluster.deploy(&spec), "=a=b");
    let granted = &cluster
        .state
        .replica(ReplicaId(1))
        .expect("it was created")
        .extra
        .devices;
    let containers = spec.template.init_containers.iter().chain(&spec.template.containers);
    for (container, serial) in containers.zip(["a", "a", "b", "b"]) {
        assert_eq!(
            spec.template.devices_of(container, granted),
            [format!("{GPU_KIND}={serial}")]
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn a_replica_is_placed_exactly_if_it_fits_and_no_device_is_exceeded(
        steps in prop::collection::vec((prop_oneof![1..1000_u16, Just(1000_u16), Just(2000_u16)], 1..20_u64), 1..20),
    ) {
        let mut cluster = Cluster::new(with_gpus(&["a", "b", "c"]));
        for (permille, leaving) in steps {
            let each = u64::from(permille.min(1000));
            let count = usize::from(permille.div_ceil(1000));
            let full = used(&cluster.state).into_values().filter(|used| used + each > 1000).count();
            let granted = cluster.deploy(&reserving(permille)).matches('=').count();
            let expected = if full + count <= 3 { count } else { 0 };
            prop_assert_eq!(granted, expected);
            prop_assert!(used(&cluster.state).into_values().all(|used| used <= 1000));
            cluster.commit(vec![Op::Delete(Key::Replica(ReplicaId(leaving)))]);
        }
    }
}

fn used(state: &State) -> BTreeMap<String, u64> {
    let mut used = BTreeMap::new();
    for grant in state.replicas().flat_map(|replica| &replica.extra.devices) {
        *used.entry(grant.name.clone()).or_default() += grant.permille;
    }
    used
}
