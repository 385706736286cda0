//! Node scoring.

use gantry_model::explain::Filter;
use gantry_model::object::{ClusterConfig, ClusterRecord, ImageRecord, RootCertificate};
use gantry_model::phase::Phase;
use gantry_model::spec::{Affinity, Mode, Preference, ServiceAffinity, ServiceAffinityRule, ServiceSpec, Strategy};
use gantry_model::{ByteSize, MilliCpu, NodeId, Timestamp};
use gantry_scheduler::{FAILURE_WINDOW, FAILURES_MAX, Request};
use gantry_state::Object;

use crate::support::{
    NOW, build_cache, cache_for, cache_of, chosen, labelled, name, node, replica, request, revision, spec,
};

fn several(count: u64, service: u64, spec: &ServiceSpec) -> Vec<Request> {
    (0..count)
        .map(|index| request(service * 100 + index, service, spec))
        .collect()
}

fn count(nodes: &[u64], node: u64) -> usize {
    nodes.iter().filter(|placed| **placed == node).count()
}

fn reserving(milli: u64, mib: u64) -> ServiceSpec {
    let mut spec = spec();
    spec.template.containers[0].resources.cpu_reservation = MilliCpu(milli);
    spec.template.containers[0].resources.memory_reservation = ByteSize::mib(mib);
    spec
}

#[test]
fn replicas_spread_across_nodes() {
    for spec in [spec(), reserving(100, 64)] {
        let mut cache = cache_of(vec![node(1), node(2), node(3)]);
        let nodes = chosen(&cache.place(&several(6, 5, &spec), NOW));
        assert_eq!([1, 2, 3].map(|node| count(&nodes, node)), [2, 2, 2], "{nodes:?}");
    }
}

#[test]
fn reservations_are_packed_to_leave_capacity_for_large_replicas() {
    let mut cache = cache_of(vec![node(1), node(2), node(3)]);
    let small: Vec<Request> = (1..=6)
        .map(|service| request(service, service, &reserving(500, 512)))
        .collect();
    let nodes = chosen(&cache.place(&small, NOW));
    assert_eq!(nodes, [1; 6], "one replica each of six services fills one node first");
    let large = chosen(&cache.place(&several(2, 9, &reserving(4000, 4096)), NOW));
    assert_eq!(large, [2, 3]);
}

#[test]
fn unreserved_services_prefer_fewest_replicas() {
    let mut cache = cache_of(vec![node(1), node(2), node(3)]);
    let requests: Vec<Request> = (1..=6).map(|service| request(service, service, &spec())).collect();
    let nodes = chosen(&cache.place(&requests, NOW));
    assert_eq!([1, 2, 3].map(|node| count(&nodes, node)), [2, 2, 2], "{nodes:?}");
}

#[test]
fn packing_balances_cpu_and_memory() {
    let mut cache = cache_of(vec![node(1), node(2)]);
    let mut heavy = [
        request(1, 1, &reserving(3000, 256)),
        request(2, 2, &reserving(256, 3000)),
    ];
    heavy[0].node = Some(NodeId(1));
    heavy[1].node = Some(NodeId(2));
    cache.place(&heavy, NOW);
    assert_eq!(chosen(&cache.place(&[request(3, 3, &reserving(100, 1000))], NOW)), [1]);
    assert_eq!(chosen(&cache.place(&[request(4, 4, &reserving(1000, 50))], NOW)), [2]);
}

#[test]
fn spreads_over_domains_before_nodes() {
    let mut spec = spec();
    let spread = |key: &str| Preference::Spread(key.parse().expect("a valid attribute"));
    spec.placement.preferences = vec![spread("node.labels.zone")];
    let nodes = vec![
        labelled(1, "zone", "a"),
        labelled(2, "zone", "a"),
        labelled(3, "zone", "a"),
        labelled(4, "zone", "b"),
        node(5),
    ];
    let chosen = chosen(&cache_of(nodes).place(&several(9, 1, &spec), NOW));
    assert_eq!([1, 2, 3].map(|node| count(&chosen, node)), [1, 1, 1], "{chosen:?}");
    assert_eq!(
        [4, 5].map(|node| count(&chosen, node)),
        [3, 3],
        "nodes without the label form their own domain: {chosen:?}"
    );
}

#[test]
fn second_preference_spreads_within_first() {
    let mut spec = spec();
    let spread = |key: &str| Preference::Spread(key.parse().expect("a valid attribute"));
    spec.placement.preferences = vec![spread("node.labels.zone"), spread("node.labels.rack")];
    let at = |number, zone: &str, rack: &str| {
        let mut node = labelled(number, "zone", zone);
        node.labels.insert("rack".to_string(), rack.to_string());
        node
    };
    let nodes = vec![at(1, "a", "1"), at(2, "a", "1"), at(3, "a", "2"), at(4, "b", "1")];
    let chosen = chosen(&cache_of(nodes).place(&several(8, 1, &spec), NOW));
    assert_eq!(
        [1, 2, 3, 4].map(|node| count(&chosen, node)),
        [1, 1, 2, 4],
        "{chosen:?}"
    );
}

#[test]
fn node_with_repeated_failures_ranks_last() {
    let failures = |count: u32, at: Timestamp| {
        let mut objects = vec![Object::from(node(1)), Object::from(node(2)), revision(9, 1, &spec())];
        for id in 0..u64::from(count) {
            let mut failed = replica(id + 1, 9, &node(1), Phase::Failed);
            failed.observed.at = at;
            objects.push(Object::Replica(failed));
        }
        chosen(&build_cache(objects).place(&several(1, 9, &spec()), NOW))
    };
    assert_eq!(failures(FAILURES_MAX - 1, NOW), [1]);
    assert_eq!(failures(FAILURES_MAX, NOW), [2]);
    let long_ago = Timestamp(NOW.0 - FAILURE_WINDOW.0 - 1);
    assert_eq!(failures(FAILURES_MAX, long_ago), [1]);
}

#[test]
fn node_that_rejected_the_slot_is_last_resort() {
    let mut again = request(1, 9, &spec());
    again.avoid = vec![NodeId(1)];
    assert_eq!(
        chosen(&cache_of(vec![node(1), node(2)]).place(std::slice::from_ref(&again), NOW)),
        [2]
    );
    assert_eq!(chosen(&cache_of(vec![node(1)]).place(&[again], NOW)), [1]);
}

#[test]
fn new_revision_is_spread_independently() {
    let mut objects = vec![revision(9, 1, &spec())];
    for number in 1..=3 {
        objects.push(Object::from(node(number)));
        objects.push(Object::Replica(replica(number, 9, &node(number), Phase::Running)));
    }
    let mut requests = several(3, 9, &spec());
    requests.iter_mut().for_each(|request| request.revision = 2);
    let mut nodes = chosen(&build_cache(objects).place(&requests, NOW));
    nodes.sort_unstable();
    assert_eq!(nodes, [1, 2, 3], "old replicas are about to be replaced");
}

#[test]
fn affinity_weights_are_summed() {
    let mut wants = reserving(100, 64);
    for (text, weight) in [
        ("node.labels.disk==ssd", 50),
        ("node.labels.zone==a", -80),
        ("node.hostname==n3", 20),
    ] {
        let constraint = text.parse().expect("a valid constraint");
        wants.placement.affinities.push(Affinity { constraint, weight });
    }
    let mut avoided = labelled(1, "disk", "ssd");
    avoided.labels.insert("zone".to_string(), "a".to_string());
    let mut cache = cache_of(vec![avoided, node(2), node(3), labelled(4, "disk", "ssd")]);
    let one_by_one: Vec<u64> = (1..=4)
        .map(|id| {
            let mut replica_request = request(id, 9, &wants);
            replica_request.avoid = Vec::new();
            let chosen = chosen(&cache.place(&[replica_request], NOW))[0];
            // Fill the chosen node.
            let mut rest = request(100 + id, 50, &reserving(3900, 64));
            rest.node = Some(NodeId(chosen));
            cache.place(&[rest], NOW);
            chosen
        })
        .collect();
    assert_eq!(one_by_one, [4, 3, 2, 1]);
}

#[test]
fn max_skew_holds_even_if_replicas_stay_pending() {
    let mut wants = reserving(2000, 64);
    wants.placement.preferences = vec![Preference::Even {
        by: "node.labels.zone".parse().expect("a valid attribute"),
        max_skew: 1,
    }];
    // Zone b fits one replica, zone a six.
    let mut small = labelled(4, "zone", "b");
    small.facts.cpu = MilliCpu(2500);
    let nodes = vec![
        labelled(1, "zone", "a"),
        labelled(2, "zone", "a"),
        labelled(3, "zone", "a"),
        small,
    ];
    let decisions = cache_of(nodes).place(&several(5, 1, &wants), NOW);
    let chosen = chosen(&decisions);
    assert_eq!([count(&chosen, 4), count(&chosen, 0)], [1, 2], "{chosen:?}");
    let why = decisions
        .iter()
        .find_map(|decision| decision.result.as_ref().err())
        .expect("two are left");
    let expected = "would exceed the maximum skew of 1 across node.labels.zone";
    assert!(
        why.rejections
            .iter()
            .any(|rejection| rejection.filter == Filter::Spread && rejection.reason == expected),
        "{why:?}"
    );
}

#[test]
fn spread_strategy_picks_least_allocated_node() {
    let mut wants = reserving(500, 256);
    wants.placement.strategy = Some(Strategy::Spread);
    let requests: Vec<Request> = (1..=6).map(|service| request(service, service, &wants)).collect();
    let nodes = chosen(&cache_of(vec![node(1), node(2), node(3)]).place(&requests, NOW));
    assert_eq!([1, 2, 3].map(|node| count(&nodes, node)), [2, 2, 2], "{nodes:?}");
}

#[test]
fn packed_service_has_at_most_a_tenth_per_node() {
    let mut wants = reserving(100, 64);
    wants.mode = Mode::Replicated { replicas: 20 };
    let nodes: Vec<_> = (1..=15).map(node).collect();
    let chosen = chosen(&cache_of(nodes).place(&several(20, 1, &wants), NOW));
    let most = (1..=15).map(|node| count(&chosen, node)).max();
    assert_eq!(most, Some(2), "{chosen:?}");
}

#[test]
fn batch_packs_complementary_shapes_together() {
    let large = |id: u64, milli, mib| request(id, id, &reserving(milli, mib));
    let mut requests: Vec<Request> = (1..=4).map(|id| large(id, 3000, 1024)).collect();
    requests.extend((5..=8).map(|id| large(id, 1000, 3072)));
    let nodes = chosen(&cache_of((1..=8).map(node).collect()).place(&requests, NOW));
    let mut used = nodes.clone();
    used.sort_unstable();
    used.dedup();
    assert_eq!(used.len(), 4, "one of each per node: {nodes:?}");
}

#[test]
fn image_locality_breaks_ties() {
    let digest = format!("sha256:{}", "1".repeat(64));
    for mut spec in [spec(), reserving(100, 64)] {
        spec.template.containers[0].spec.image_digest = Some(digest.clone());
        let image = ImageRecord {
            digest: digest.clone(),
            nodes: [NodeId(2)].into(),
            config_digest: digest.clone(),
            size: ByteSize(1),
            platform: "linux/amd64".to_string(),
            created_at: None,
            pinned_on: Default::default(),
            removing_since: None,
            manifest: Default::default(),
            verification: None,
        };
        let objects = [1, 2, 3].map(|number| Object::from(node(number)));
        let mut cache = build_cache(objects.into_iter().chain([Object::from(image)]).collect());
        assert_eq!(chosen(&cache.place(&several(1, 5, &spec), NOW)), [2]);
    }
}

#[test]
fn cluster_strategy_is_the_default() {
    let cluster = ClusterRecord {
        name: "test".to_string(),
        created_at: NOW,
        keys: Default::default(),
        root: RootCertificate {
            certificate_pem: String::new(),
            key_pem: String::new(),
        },
        config: ClusterConfig {
            placement: Strategy::Spread,
            ..ClusterConfig::default()
        },
        subnets_allocated: 0,
        last_backup_at: None,
        recovery: None,
        tunnels: Default::default(),
    };
    for (own, expected) in [(None, [1, 2]), (Some(Strategy::Binpack), [1, 1])] {
        let mut spec = reserving(500, 512);
        spec.placement.strategy = own;
        let mut cache = build_cache(vec![Object::from(cluster.clone()), node(1).into(), node(2).into()]);
        let requests = [1, 2].map(|service| request(service, service, &spec));
        assert_eq!(chosen(&cache.place(&requests, NOW)), expected, "{own:?}");
    }
}

#[test]
fn service_affinity_weight_attracts_or_repels() {
    let db = Request {
        service_name: name("db"),
        node: Some(NodeId(2)),
        ..request(1, 1, &reserving(100, 64))
    };
    // Each weight opposes the strategy's own choice.
    for (strategy, weight, expected) in [(Strategy::Spread, 50, [1, 2]), (Strategy::Binpack, -50, [2, 1])] {
        let found = [None, Some(weight)].map(|weight| {
            let mut web = reserving(100, 64);
            web.placement.strategy = Some(strategy);
            let preference = |weight| ServiceAffinity {
                service: name("db"),
                within: None,
                rule: ServiceAffinityRule::Weight(weight),
            };
            web.placement.service_affinity.extend(weight.map(preference));
            let requests = [db.clone(), request(2, 2, &web)];
            let mut cache = cache_for(&[node(1), node(2)], &requests);
            cache.place(&requests[..1], NOW);
            chosen(&cache.place(&requests[1..], NOW))[0]
        });
        assert_eq!(found, expected, "{weight}");
    }
}

#[test]
fn prefer_no_schedule_node_is_used_when_others_are_full() {
    let mut cache = cache_of(vec![
        labelled(1, "gantry.taint.dedicated", "gpu:prefer_no_schedule"),
        node(2),
    ]);
    let nodes = chosen(&cache.place(&several(3, 5, &reserving(2000, 64)), NOW));
    assert_eq!(nodes, [2, 2, 1]);
}
