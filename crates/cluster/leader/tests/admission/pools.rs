//! Address pools: virtual IPs avoid the networks that nodes route, and pools are added and removed.

use std::net::Ipv4Addr;

use gantry_leader::admission::pools::PoolChanges;
use gantry_model::net::Ipv4Net;
use gantry_model::object::{NodeFacts, Slot};
use gantry_model::spec::{Mode, NetworkAttachment, ServiceSpec, StartOrder, Stateful};
use gantry_model::stable_address::SlotAddress;
use gantry_model::{ApiError, ErrorCode, Timestamp};
use gantry_state::{Object, Op, Transaction};

use super::{Cluster, admission, application, name, spec};

const SERVER: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 7);

fn networks(text: &str) -> Vec<Ipv4Net> {
    text.split_whitespace()
        .map(|net| net.parse().expect("a network"))
        .collect()
}

fn with_routes(routes: &str) -> Cluster {
    let mut cluster = Cluster::new();
    cluster.add_node(NodeFacts {
        routed_networks: networks(routes),
        ..NodeFacts::default()
    });
    cluster
}

fn change(cluster: &mut Cluster, [replicas, services, removed]: [&str; 3]) -> Result<(), ApiError> {
    let changes = PoolChanges {
        add_replica_pools: networks(replicas),
        add_service_pools: networks(services),
        remove_pools: networks(removed),
        ..PoolChanges::default()
    };
    let mut record = cluster.state.cluster().expect("it is initialised").clone();
    changes.apply(&mut record.config, &cluster.state, &[SERVER])?;
    cluster.commit(&Transaction::new(Timestamp(1), vec![Op::put(Object::from(record))]));
    Ok(())
}

/// Creates a service and returns its virtual IP.
fn create(cluster: &mut Cluster, service: &str, address: Option<Ipv4Addr>) -> Result<Ipv4Addr, ApiError> {
    let attachment = NetworkAttachment {
        network: "shop_back".to_string(),
        ipv4_address: address,
        ..NetworkAttachment::default()
    };
    let attached = ServiceSpec {
        networks: [(name("back"), attachment)].into(),
        ..spec()
    };
    let decision = admission::apply(
        &cluster.state,
        &cluster.env,
        &application(&[(service, attached)]),
        false,
    )?;
    cluster.commit(&decision.transaction);
    Ok(cluster.service(service).networks["shop_back"]
        .vip
        .expect("a virtual IP"))
}

#[test]
fn virtual_ips_are_at_the_start_of_the_pool_and_outside_routed_networks() {
    for (routes, expected) in [
        ("", "10.96.0.0/16"),
        ("10.96.0.0/17 10.96.128.0/18", "10.96.192.0/18"),
        ("10.96.0.0/13", "10.104.0.0/13"),
        ("10.0.0.0/8", "10.96.0.0/16"),
    ] {
        let mut cluster = with_routes(routes);
        for index in 0..20 {
            let vip = create(&mut cluster, &format!("s{index}"), None).expect("an address is free");
            assert!(networks(expected)[0].contains(vip), "{vip} with the routes {routes}");
        }
    }
}

#[test]
fn a_requested_virtual_ip_cannot_be_in_a_routed_network() {
    let mut cluster = with_routes("10.100.0.0/24");
    let refused = create(&mut cluster, "web", Some([10, 100, 0, 5].into())).expect_err("it is routed");
    assert!(refused.reason.contains("a node routes it"), "{refused}");
    create(&mut cluster, "web", Some([10, 100, 1, 5].into())).expect("it is not routed");
}

#[test]
fn an_added_pool_ends_the_exhaustion() {
    let mut cluster = with_routes("");
    change(&mut cluster, ["", "172.20.0.0/30", "10.96.0.0/12"]).expect("the pool is unused");
    for service in ["a", "b", "c"] {
        create(&mut cluster, service, None).expect("an address is free");
    }
    let refused = create(&mut cluster, "d", None).expect_err("the pool holds three");
    assert_eq!(refused.code, ErrorCode::Exhausted);
    assert!(refused.hint.contains("--add-service-pool"), "{refused}");
    for _ in 0..2 {
        change(&mut cluster, ["", "172.21.0.0/24", ""]).expect("the range is free, and a retry has no effect");
    }
    let vip = create(&mut cluster, "d", None).expect("the new pool has room");
    assert_eq!(vip.octets()[..3], [172, 21, 0]);
}

#[test]
fn a_pool_is_added_only_if_free_and_removed_only_if_unused() {
    let mut cluster = with_routes("172.20.5.0/24");
    let last = change(&mut cluster, ["", "", "10.96.0.0/12"]).expect_err("it is the only service pool");
    assert!(last.reason.contains("the last"), "{last}");
    create(&mut cluster, "web", None).expect("an address is free");
    for (changes, reason) in [
        (["172.20.0.0/16", "", ""], "a route of node alpha"),
        (["", "10.128.0.0/16", ""], "a replica pool"),
        (["172.21.0.0/16", "172.21.0.0/16", ""], "a replica pool"),
        (["192.0.2.0/24", "", ""], "node alpha"),
        (["198.51.100.0/24", "", ""], "a server"),
        (["127.0.0.0/16", "", ""], "loopback"),
        (["172.21.0.0/25", "", ""], "too small"),
        (["172.21.0.0/16", "", "10.128.0.0/10"], "node alpha has 10.128.1.0/24"),
        (["", "172.21.0.0/16", "10.96.0.0/12"], "service shop/web has"),
        (["", "", "10.96.0.0/16"], "not a pool"),
    ] {
        let refused = change(&mut cluster, changes).expect_err(reason);
        assert!(refused.reason.contains(reason), "{changes:?}: {refused}");
    }
    change(&mut cluster, ["172.21.0.0/16", "172.22.0.0/16", ""]).expect("the ranges are free");
    change(&mut cluster, ["", "", "172.21.0.0/16 172.22.0.0/16"]).expect("the pools are unused");
}

fn stateful(replicas: u32) -> ServiceSpec {
    ServiceSpec {
        mode: Mode::Replicated { replicas },
        stateful: Some(Stateful {
            start: StartOrder::Ordered,
            exclusive: false,
        }),
        networks: [(name("back"), NetworkAttachment::default())].into(),
        ..spec()
    }
}

#[test]
fn the_addresses_of_slots_count_towards_the_share_of_a_namespace() {
    let mut cluster = with_routes("");
    change(&mut cluster, ["", "172.20.0.0/27", "10.96.0.0/12"]).expect("the pool is unused");
    let admit = |replicas| {
        let application = application(&[("db", stateful(replicas))]);
        let mut decision = admission::apply(&cluster.state, &cluster.env, &application, false)?;
        admission::policy::check_write(&cluster.state, &mut decision.transaction, false)
    };
    admit(7).expect("a virtual IP and seven slots are a quarter of the pool");
    let refused = admit(8).expect_err("it exceeds the share");
    assert!(refused.reason.contains("8 of the virtual IPs"), "{refused}");
}

#[test]
fn a_static_address_cannot_be_that_of_a_slot_even_in_its_own_service() {
    let mut cluster = with_routes("");
    create(&mut cluster, "db", None).expect("an address is free");
    let address = Ipv4Addr::new(10, 96, 200, 200);
    let mut db = cluster.service("db").clone();
    let slot = Slot::Index(1);
    db.metadata.slot_addresses = vec![SlotAddress { slot, address }];
    cluster.commit(&Transaction::new(Timestamp(1), vec![Op::put(db)]));
    for service in ["db", "web"] {
        let refused = create(&mut cluster, service, Some(address)).expect_err("the slot has it");
        assert!(refused.reason.contains("already used by slot 1"), "{refused}");
    }
}
