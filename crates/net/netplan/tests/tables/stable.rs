//! The rules and names of replicas that have stable addresses.

use gantry_model::assignment::ReplicaHost;
use gantry_model::stable_address::StableReplica;

use super::*;

const ROUTED: Ipv4Addr = Ipv4Addr::new(10, 128, 2, 3);
const SLOT_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 192, 9, 9);

/// Returns a service on two networks whose replica in slot 3 runs on the other node.
fn single(slot_address: Option<Ipv4Addr>) -> FrontendAssignment {
    let mut db = service(7, "shop", "db", &["back", "front"]);
    db.endpoints = vec![endpoint(REMOTE, 3)];
    db.members = ["back", "front"].map(|name| (name.to_string(), vec![ROUTED])).into();
    db.stable_replicas = vec![StableReplica {
        address: ROUTED,
        slot_address,
        is_held: false,
    }];
    db.only_slot_address = slot_address;
    db
}

fn seen_from(service: FrontendAssignment, networks: &[&str]) -> (NodeNetwork, Ipv4Addr) {
    let mut network = network();
    network.add_service(service);
    with_client(network, "shop", networks)
}

fn targets(service: FrontendAssignment, address: Ipv4Addr) -> Option<Vec<Ipv4Addr>> {
    let plan = seen_from(service, &["back"]).0.plan();
    Some(plan.ruleset.lb_table.get(Key::Address(address))?.targets.clone())
}

#[test]
fn names_source_and_reverse_lookup_agree_on_each_network() {
    for (slot_address, on, expected) in [
        (None, "back", Ipv4Addr::new(10, 192, 0, 7)),
        (None, "front", Ipv4Addr::new(10, 192, 1, 7)),
        (Some(SLOT_ADDRESS), "front", SLOT_ADDRESS),
    ] {
        let (network, client) = seen_from(single(slot_address), &[on]);
        let zone = network.plan().zone;
        for name in [
            "db",
            &format!("db.{on}"),
            "db.3",
            "shop-db-3",
            "tasks.db",
            &ReplicaId(3).to_string(),
        ] {
            assert_eq!(zone.lookup(client, name), Some(vec![expected]), "{name} on {on}");
        }
        let name = zone.reverse_lookup(client, expected).expect("a name");
        assert_eq!(zone.lookup(client, &name), Some(vec![expected]), "{name}");
        let element = format!("add element ip t source_{on} {{ {ROUTED} : {expected} }}");
        assert!(rules_of(&network, "t").contains(&element), "{element}");
    }
}

#[test]
fn a_stable_address_prefers_a_ready_replica_and_skips_a_stopping_one() {
    let successor = Ipv4Addr::new(10, 128, 2, 4);
    for slot_address in [None, Some(SLOT_ADDRESS)] {
        let address = slot_address.unwrap_or(Ipv4Addr::new(10, 192, 0, 7));
        let mut db = single(slot_address);
        db.members.values_mut().for_each(|members| members.push(successor));
        db.stable_replicas.push(StableReplica {
            address: successor,
            slot_address,
            is_held: false,
        });
        db.hosts.push(ReplicaHost {
            replica: ReplicaId(4),
            address: successor,
            slot: Slot::Index(3),
            hostname: None,
        });
        assert_eq!(targets(db.clone(), address), Some(vec![ROUTED]));
        db.endpoints.clear();
        assert_eq!(targets(db.clone(), address), Some(vec![successor]));
        db.stable_replicas[1].is_held = true;
        assert_eq!(targets(db.clone(), address), None);
        db.stable_replicas[1].is_held = false;
        db.hosts.clear();
        assert_eq!(targets(db, address), None);
    }
}

#[test]
fn replicas_that_share_an_address_see_each_others_routed_ones() {
    let mut db = single(None);
    let local = endpoint(LOCAL, 4).address;
    db.stable_replicas.push(StableReplica {
        address: local,
        ..db.stable_replicas[0]
    });
    let rules = rules_of(&seen_from(db, &["back"]).0, "t");
    assert!(rules.contains(&format!("add element ip t twins {{ {ROUTED} . {local} }}")));
}

#[test]
fn the_udp_flows_of_an_ended_replica_are_deleted() {
    let mut db = single(None);
    db.endpoints.clear();
    let stopping = seen_from(db.clone(), &["back"]).0.plan();
    db.stable_replicas.clear();
    let ended = seen_from(db, &["back"]).0.plan();
    assert_eq!(diff(&stopping, &ended).endpoints_removed, [ROUTED].into());
}

#[test]
fn compatibility_names_need_their_alias() {
    let mut db = single(None);
    let (network, client) = seen_from(db.clone(), &["back"]);
    assert_eq!(network.plan().zone.lookup(client, "shop_db_3"), None);
    for network in db.networks.values_mut() {
        network.names.push("shop_db_1".to_string());
    }
    let zone = seen_from(db, &["back"]).0.plan().zone;
    assert_eq!(zone.lookup(client, "shop_db_3"), zone.lookup(client, "db.3"));
    assert_eq!(zone.lookup(client, "shop_db_2"), None);
}
