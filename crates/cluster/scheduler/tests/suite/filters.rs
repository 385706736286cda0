//! Node filters and their explanations.

use gantry_model::object::{Availability, ImageRecord, Node, NodeCondition, NodeStatus};
use gantry_model::phase::Phase;
use gantry_model::spec::{ConstraintSet, GenericResource, ServiceSpec, Toleration, VolumeRule};
use gantry_model::{ByteSize, MilliCpu, NodeId, Remedy};
use gantry_scheduler::{CsiDemand, SchedulerCache};
use gantry_state::Object;

use crate::support::{NOW, build_cache, cache_of, chosen, host_port, labelled, node, replica, request, revision, spec};

/// Returns the filter and reason that rejected the only node.
fn rejection(mut cache: SchedulerCache, spec: &ServiceSpec) -> Option<(String, String)> {
    let decisions = cache.place(&[request(100, 9, spec)], NOW);
    let explanation = decisions[0].result.as_ref().err()?;
    let first = explanation.rejections.first().expect("a refused node has a reason");
    assert!(
        explanation.summary.starts_with("no suitable node: 1 node"),
        "{explanation}"
    );
    assert!(!explanation.hint.is_empty());
    Some((first.filter.to_string(), first.reason.clone()))
}

fn with_node(edit: impl FnOnce(&mut Node)) -> SchedulerCache {
    let mut node = node(1);
    edit(&mut node);
    cache_of(vec![node])
}

fn spec_with(edit: impl FnOnce(&mut ServiceSpec)) -> ServiceSpec {
    let mut spec = spec();
    edit(&mut spec);
    spec
}

fn constraint(text: &str) -> ServiceSpec {
    spec_with(|spec| {
        spec.placement
            .constraints
            .push(text.parse().expect("a valid constraint"))
    })
}

#[test]
fn each_filter_reports_its_reason() {
    let gpus = |value| {
        let kind = "gpu".to_string();
        GenericResource { kind, value }
    };
    let disk = |gib: u64| GenericResource {
        kind: "disk".to_string(),
        value: gib << 30,
    };
    let busy = |spec: &ServiceSpec| {
        let objects = vec![
            Object::from(node(1)),
            revision(9, 1, spec),
            Object::Replica(replica(1, 9, &node(1), Phase::Running)),
        ];
        build_cache(objects)
    };
    let port = spec_with(|spec| spec.ports.push(host_port(8080)));
    let one_each = spec_with(|spec| spec.placement.max_replicas_per_node = 1);
    let cases = [
        (
            with_node(|node| node.status = NodeStatus::Down),
            spec(),
            "ready",
            "is down",
        ),
        (
            with_node(|node| node.availability = Availability::Drain),
            spec(),
            "availability",
            "is drained",
        ),
        (
            with_node(|node| node.availability = Availability::Pause),
            spec(),
            "availability",
            "is cordoned",
        ),
        (
            with_node(|_| ()),
            constraint("node.hostname==other"),
            "constraint",
            "does not satisfy node.hostname==other",
        ),
        (
            with_node(|_| ()),
            spec_with(|spec| spec.template.containers[0].resources.cpu_reservation = MilliCpu(4500)),
            "cpu",
            "needs 4.5 cores, 4 free",
        ),
        (
            with_node(|_| ()),
            spec_with(|spec| spec.template.containers[0].resources.memory_reservation = ByteSize::mib(5120)),
            "memory",
            "needs 5 GiB, 4 GiB free",
        ),
        (
            with_node(|node| node.facts.generic = vec![gpus(1)]),
            spec_with(|spec| spec.template.containers[0].resources.generic_reservations = vec![gpus(2)]),
            "generic_resource",
            "needs 2 gpu, 1 free",
        ),
        (
            with_node(|node| node.facts.generic = vec![disk(5)]),
            spec_with(|spec| spec.template.containers[0].resources.generic_reservations = vec![disk(8)]),
            "generic_resource",
            "needs 8 GiB of disk, 5 GiB free",
        ),
        (
            with_node(|node| {
                node.facts.generic = vec![disk(5)];
                let labels = [("gantry.overcommit.disk", "2"), ("gantry.reserved.disk", "3g")];
                node.labels
                    .extend(labels.map(|(key, value)| (key.to_string(), value.to_string())));
            }),
            spec_with(|spec| spec.template.containers[0].resources.generic_reservations = vec![disk(8)]),
            "generic_resource",
            "needs 8 GiB of disk, 7 GiB free",
        ),
        (
            with_node(|node| node.facts.devices = Some(vec!["a.com/gpu=0".into(), "a.com/gpu=all".into()])),
            spec_with(|spec| {
                let kind = "a.com/gpu".into();
                spec.template.containers[0].resources.generic_reservations = vec![GenericResource { kind, value: 2 }];
            }),
            "generic_resource",
            "needs 2 a.com/gpu, 1 free",
        ),
        (
            with_node(|node| node.facts.devices = Some(vec!["a.com/gpu=0".into()])),
            spec_with(|spec| *spec.template.containers[0].spec.cdi_devices = vec!["a.com/gpu=1".into()]),
            "device",
            "has no device a.com/gpu=1",
        ),
        (busy(&port), port.clone(), "host_port", "port 8080/tcp is in use"),
        (
            busy(&one_each),
            one_each.clone(),
            "max_replicas_per_node",
            "has 1 replica of this service (1 allowed per node)",
        ),
        (
            with_node(|node| node.subnet = "10.0.0.0/31".parse().expect("a valid network")),
            spec(),
            "address",
            "has no free address (0 in use)",
        ),
    ];
    for (cache, spec, filter, reason) in cases {
        let expected = Some((filter.to_string(), reason.to_string()));
        assert_eq!(rejection(cache, &spec), expected);
    }
}

#[test]
fn constraints_match_every_attribute() {
    let machine = || {
        with_node(|node| {
            node.labels.insert("disk".to_string(), "SSD".to_string());
            node.facts.labels.insert("rack".to_string(), "r1".to_string());
            node.labels.insert("cores".to_string(), "16".to_string());
            node.facts.kernel = "6.1.0-32-amd64".to_string();
            node.facts.runs_server = true;
        })
    };
    let id = NodeId(1).to_string();
    for (text, holds) in [
        (format!("node.id=={id}"), true),
        ("node.hostname==N1".to_string(), true),
        ("node.hostname!=n1".to_string(), false),
        ("node.ip==192.0.2.0/24".to_string(), true),
        ("node.ip!=192.0.2.1".to_string(), false),
        ("node.role==manager".to_string(), true),
        ("node.role==worker".to_string(), false),
        ("node.platform.os==Linux".to_string(), true),
        ("node.platform.arch==arm64".to_string(), false),
        ("node.labels.disk==ssd".to_string(), true),
        ("node.labels.missing==x".to_string(), false),
        ("node.labels.missing!=x".to_string(), true),
        ("engine.labels.rack==r1".to_string(), true),
        ("node.labels.disk in (hdd, ssd)".to_string(), true),
        ("node.labels.disk not in (hdd, ssd)".to_string(), false),
        ("node.ip in (10.0.0.0/8, 192.0.2.0/24)".to_string(), true),
        ("node.labels.disk exists".to_string(), true),
        ("node.labels.missing exists".to_string(), false),
        ("node.labels.missing missing".to_string(), true),
        ("node.labels.cores >= 16".to_string(), true),
        ("node.labels.cores > 16".to_string(), false),
        ("node.labels.cores < 100".to_string(), true),
        ("node.labels.disk > 1".to_string(), false),
        ("node.kernel version >= 6.1".to_string(), true),
        ("node.kernel version < 6".to_string(), false),
    ] {
        assert_eq!(rejection(machine(), &constraint(&text)).is_none(), holds, "{text}");
    }
}

#[test]
fn known_image_platform_must_match() {
    let image = |platform: &str| {
        Object::from(ImageRecord {
            digest: "sha256:a".to_string(),
            config_digest: "sha256:b".to_string(),
            size: ByteSize(1),
            platform: platform.to_string(),
            created_at: None,
            nodes: std::collections::BTreeSet::new(),
            pinned_on: std::collections::BTreeSet::new(),
            removing_since: None,
            manifest: gantry_model::object::ManifestMetadata::default(),
            verification: None,
        })
    };
    let wants = spec_with(|spec| spec.template.containers[0].spec.image_digest = Some("sha256:a".to_string()));
    assert_eq!(
        rejection(build_cache(vec![Object::from(node(1)), image("linux/amd64")]), &wants),
        None
    );
    assert_eq!(
        rejection(cache_of(vec![node(1)]), &wants),
        None,
        "an unknown image may be for any platform"
    );
    let foreign = rejection(build_cache(vec![Object::from(node(1)), image("linux/arm64")]), &wants);
    let reason = "image is for linux/arm64, node is linux/amd64".to_string();
    assert_eq!(foreign, Some(("platform".to_string(), reason)));
}

#[test]
fn failures_are_aggregated_with_the_closest_node() {
    let mut small = node(1);
    small.facts.memory = ByteSize::mib(64);
    let mut medium = node(2);
    medium.facts.memory = ByteSize::mib(120);
    let mut drained = node(3);
    drained.availability = Availability::Drain;
    let wants = spec_with(|spec| spec.template.containers[0].resources.memory_reservation = ByteSize::mib(512));
    let decisions = cache_of(vec![small, medium, drained]).place(&[request(1, 9, &wants)], NOW);
    let why = decisions[0].result.as_ref().expect_err("nothing fits");
    let expected = "no suitable node: 2 nodes lack memory (closest: n2 lacks 392 MiB of 512 MiB), 1 node is drained";
    assert_eq!(why.summary, expected);
    assert_eq!(
        why.hint,
        "lower the reservation to at most 120 MiB, or add a larger node"
    );
    assert_eq!(why.rejections[0].nodes, [NodeId(1), NodeId(2)]);
}

#[test]
fn hint_suggests_activating_the_only_allowed_node() {
    let mut drained = node(3);
    drained.availability = Availability::Drain;
    let mut other = node(4);
    other.availability = Availability::Drain;
    let pinned = constraint("node.hostname==n3");
    let decisions = cache_of(vec![node(1), node(2), drained, other]).place(&[request(1, 9, &pinned)], NOW);
    let why = decisions[0].result.as_ref().expect_err("its node is drained");
    assert!(why.summary.ends_with("1 node is drained"), "{why}");
    assert_eq!(why.hint, "uncordon n3 with `gantry node uncordon n3`, or add a node");
    assert_eq!(why.remedies, [Remedy::ActivateNode("n3".to_string())]);
}

#[test]
fn empty_cluster_is_explained() {
    let decisions = SchedulerCache::default().place(&[request(1, 9, &spec())], NOW);
    let why = decisions[0].result.as_ref().expect_err("there is no node");
    assert!(why.summary.contains("has no nodes") && !why.hint.is_empty(), "{why}");
}

#[test]
fn global_replica_is_placed_only_on_its_node() {
    let mut cache = cache_of(vec![node(1), labelled(2, "a", "b")]);
    let mut fixed = request(1, 9, &spec());
    fixed.node = Some(NodeId(2));
    let mut lost = request(2, 9, &spec());
    lost.node = Some(NodeId(7));
    let decisions = cache.place(&[fixed, lost], NOW);
    assert_eq!(chosen(&decisions), [2, 0]);
    let why = decisions[1].result.as_ref().expect_err("its node is gone");
    assert!(why.summary.contains("is removed"), "{why}");
}

#[test]
fn ports_on_different_addresses_do_not_conflict() {
    let on = |address: Option<&str>| {
        spec_with(|spec| {
            let mut port = host_port(8080);
            port.host_ip = address.map(|text| text.parse().expect("a valid address"));
            spec.ports.push(port);
        })
    };
    for (first, second, fits) in [
        (Some("10.0.0.1"), Some("10.0.0.2"), true),
        (Some("10.0.0.1"), Some("10.0.0.1"), false),
        (Some("10.0.0.1"), None, false),
        (Some("0.0.0.0"), Some("10.0.0.2"), false),
    ] {
        let mut cache = cache_of(vec![node(1)]);
        let decisions = cache.place(&[request(1, 8, &on(first)), request(2, 9, &on(second))], NOW);
        assert_eq!(
            decisions.iter().all(|decision| decision.result.is_ok()),
            fits,
            "{first:?} {second:?}"
        );
    }
}

#[test]
fn untolerated_taints_reject_replicas() {
    let tainted = |value: &str| {
        let value = value.to_string();
        with_node(move |node| {
            node.labels.insert("gantry.taint.dedicated".to_string(), value);
        })
    };
    let tolerant = |toleration: Toleration| spec_with(|spec| spec.placement.tolerations.push(toleration));
    let dedicated = Toleration {
        key: Some("dedicated".to_string()),
        ..Toleration::default()
    };
    let refused = Some(("taint".to_string(), "has the taint dedicated=gpu".to_string()));
    assert_eq!(rejection(tainted("gpu:no_schedule"), &spec()), refused);
    assert_eq!(rejection(tainted("gpu:no_execute"), &spec()), refused);
    assert_eq!(rejection(tainted("gpu:prefer_no_schedule"), &spec()), None);
    assert_eq!(rejection(tainted("gpu:no_schedule"), &tolerant(dedicated)), None);
}

#[test]
fn system_reservations_and_overcommit_change_capacity() {
    let labelled = |key: &str, value: &str| {
        let key = key.to_string();
        let value = value.to_string();
        with_node(move |node| {
            node.labels.insert(key, value);
        })
    };
    let cores =
        |cores| spec_with(|spec| spec.template.containers[0].resources.cpu_reservation = MilliCpu::cores(cores));
    assert_eq!(rejection(labelled("gantry.overcommit.cpu", "1.5"), &cores(6)), None);
    let refused = |reason: &str| Some(("cpu".to_string(), reason.to_string()));
    assert_eq!(
        rejection(labelled("gantry.overcommit.cpu", "1.5"), &cores(7)),
        refused("needs 7 cores, 6 free")
    );
    assert_eq!(
        rejection(labelled("gantry.reserved.cpu", "0.5"), &cores(4)),
        refused("needs 4 cores, 3.5 free")
    );
}

#[test]
fn pinned_slot_stays_with_its_volumes() {
    let cache = spec_with(|spec| spec.placement.volumes = VolumeRule::Prefer);
    let mut again = request(1, 9, &cache);
    again.volumes_on = vec![NodeId(2)];
    let mut fleet = cache_of(vec![node(1), node(2)]);
    assert_eq!(chosen(&fleet.place(std::slice::from_ref(&again), NOW)), [2]);
    again.spec = std::sync::Arc::new(spec());
    assert_eq!(
        chosen(&cache_of(vec![node(1), node(2)]).place(std::slice::from_ref(&again), NOW)),
        [2]
    );
    let mut down = node(2);
    down.status = NodeStatus::Down;
    let away = cache_of(vec![node(1), down.clone()]).place(std::slice::from_ref(&again), NOW);
    assert_eq!(chosen(&away), [1], "preferred only");
    let placed = away[0].result.as_ref().expect("it is placed");
    let explained = placed.why.explain();
    assert_eq!(
        explained.rejections[0].nodes,
        [NodeId(2)],
        "the explanation names the node with the data: {explained}"
    );
    again.volumes.nodes = Some(vec![NodeId(2)]);
    let decisions = cache_of(vec![node(1), down]).place(&[again], NOW);
    let why = decisions[0]
        .result
        .as_ref()
        .expect_err("the node with its volumes is down");
    assert!(why.summary.contains("which is down: pinned by"), "{why}");
}

#[test]
fn a_pinned_replica_gets_the_room_on_its_node_before_a_larger_one() {
    let mut larger = spec();
    larger.template.containers[0].resources.cpu_reservation = MilliCpu::cores(4);
    let mut smaller = spec();
    smaller.template.containers[0].resources.cpu_reservation = MilliCpu::cores(1);
    let mut pinned = request(2, 2, &smaller);
    pinned.volumes.nodes = Some(vec![NodeId(1)]);
    let decisions = cache_of(vec![node(1)]).place(&[request(1, 1, &larger), pinned], NOW);
    assert!(decisions[0].result.is_err() && decisions[1].result.is_ok());
}

#[test]
fn the_hint_for_a_pinned_replica_leads_to_the_fault_of_its_node() {
    let conditions = [
        NodeCondition::NetworkUnavailable,
        NodeCondition::DiskUnwritable("read-only".into()),
    ];
    for condition in conditions {
        let mut cache = with_node(|node| node.facts.conditions = [condition.clone()].into());
        let mut pinned = request(1, 1, &spec());
        pinned.volumes.nodes = Some(vec![NodeId(1)]);
        let decisions = cache.place(&[pinned], NOW);
        let why = decisions[0].result.as_ref().expect_err("its node takes no replicas");
        assert!(why.hint.starts_with("run `gantry explain "), "{why}");
        assert!(matches!(why.remedies[..], [Remedy::ExplainNode(_)]), "{why:?}");
    }
}

#[test]
fn an_unavailable_network_rejects_replicas() {
    let cache = with_node(|node| node.facts.conditions = [NodeCondition::NetworkUnavailable].into());
    let reason = "has no working network for replicas".to_string();
    assert_eq!(
        rejection(cache, &spec()),
        Some(("network_unavailable".to_string(), reason))
    );
}

#[test]
fn disk_pressure_rejects_replicas() {
    let cache = with_node(|node| node.facts.conditions = [NodeCondition::DiskPressure].into());
    let expected = ("disk_pressure".to_string(), "has disk pressure".to_string());
    assert_eq!(rejection(cache, &spec()), Some(expected));
}

#[test]
fn a_hypothetical_node_takes_a_csi_volume_only_in_its_zone() {
    for (zone, fits) in [("a", true), ("b", false)] {
        let mut cache = cache_of(vec![labelled(1, "zone", "a"), labelled(2, "zone", zone)]);
        let constraints = vec!["node.labels.zone==a".parse().unwrap()];
        let mut pending = request(100, 9, &spec());
        pending.volumes.nodes = Some(Vec::new());
        pending.volumes.csi = Some(Box::new(CsiDemand {
            affinities: vec![vec![ConstraintSet { constraints }]],
            real_nodes: Some([node(1).id].into()),
            ..CsiDemand::default()
        }));
        assert_eq!(cache.place(&[pending], NOW)[0].result.is_ok(), fits, "{zone}");
    }
}
