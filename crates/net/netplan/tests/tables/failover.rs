//! Roles, lost replicas and silent nodes: their names, their rules, and the connections that they reset.

use std::net::SocketAddr;

use gantry_model::DurationMs;
use gantry_model::assignment::{LostReplica, ReplicaHost, RoleRoutes};
use gantry_model::stable_address::StableReplica;
use gantry_netplan::{LOSS_GRACE, Plan, ResetAction, ResetFilter, ResetSchedule, mapped_ipv6};

use super::*;

const VIP: Ipv4Addr = Ipv4Addr::new(10, 192, 0, 7);
const NODE_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
const PUBLISHED: u16 = 5432;
const START: DurationMs = DurationMs(1000);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Member {
    Primary,
    Standby,
    Unready,
    Stopping,
    Lost,
    Replaced,
    Ended,
}

use Member::{Ended, Lost, Primary, Replaced, Standby, Stopping, Unready};

fn routed(slot: u8) -> Ipv4Addr {
    endpoint(REMOTE, slot).address
}

fn slot_address(slot: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 192, 9, slot)
}

/// Returns a stateful service with roles, whose members are in the slots from 2 on.
fn db(members: &[Member]) -> FrontendAssignment {
    let mut db = service(7, "shop", "db", &["back"]);
    db.ports = vec![port(PUBLISHED, PortMode::Ingress)];
    db.endpoints.clear();
    let mut roles = RoleRoutes::default();
    for (slot, member) in (2..).zip(members).filter(|(_, member)| **member != Ended) {
        let endpoint = endpoint(REMOTE, slot);
        let host = ReplicaHost {
            replica: endpoint.replica,
            address: endpoint.address,
            slot: endpoint.slot,
            hostname: Some(format!("pg{slot}")),
        };
        db.members.entry("back".to_string()).or_default().push(host.address);
        db.stable_replicas.push(StableReplica {
            address: host.address,
            slot_address: Some(slot_address(slot)),
            is_held: false,
        });
        roles.standbys.extend((*member == Standby).then_some(host.replica));
        db.endpoints.extend((*member == Primary).then_some(endpoint));
        let is_replaced = *member == Replaced;
        match member {
            Primary | Standby | Unready => db.hosts.push(host),
            Lost | Replaced => db.lost.push(LostReplica { host, is_replaced }),
            Stopping | Ended => {}
        }
    }
    db.roles = Some(Box::new(roles));
    db
}

fn without_roles(members: &[Member]) -> FrontendAssignment {
    FrontendAssignment {
        roles: None,
        ..db(members)
    }
}

fn seen(service: FrontendAssignment) -> (NodeNetwork, Ipv4Addr) {
    let mut network = network();
    network.add_service(service);
    with_client(network, "shop", &["back"])
}

fn plan(service: FrontendAssignment) -> Plan {
    seen(service).0.plan()
}

fn targets(plan: &Plan, key: Key) -> Vec<Ipv4Addr> {
    let entry = plan.ruleset.lb_table.get(key);
    entry.map(|entry| entry.targets.clone()).unwrap_or_default()
}

/// Returns what happens to the connections to a slot through the virtual IP, the published port, the slot's address, and directly.
fn actions(filter: &ResetFilter, plan: &Plan, slot: u8) -> [Option<ResetAction>; 4] {
    [VIP, NODE_ADDRESS, slot_address(slot), routed(slot)].map(|destination| {
        let action = filter.action(plan, SocketAddr::from((destination, PUBLISHED)), routed(slot).into());
        let ipv6 = SocketAddr::from((mapped_ipv6(destination), PUBLISHED));
        assert_eq!(filter.action(plan, ipv6, mapped_ipv6(routed(slot)).into()), action);
        action
    })
}

#[test]
fn names_follow_the_roles() {
    let (network, client) = seen(db(&[Primary, Standby, Standby, Unready, Lost]));
    let zone = network.plan().zone;
    let slots = |slots: &[u8]| Some(slots.iter().copied().map(slot_address).collect::<Vec<_>>());
    assert_eq!(zone.lookup(client, "db"), Some(vec![VIP]));
    for name in [
        "standby.db",
        "standby.db.shop",
        "standby.db.back",
        "Standby.DB.shop.back.",
    ] {
        assert_eq!(zone.lookup(client, name), slots(&[3, 4]), "{name}");
    }
    assert_eq!(zone.lookup(client, "tasks.db"), slots(&[2, 3, 4]));
    for slot in 2..=6 {
        for name in [format!("db.{slot}"), format!("shop-db-{slot}"), format!("pg{slot}")] {
            assert_eq!(zone.lookup(client, &name), slots(&[slot]), "{name}");
        }
    }
    for (name, expected) in [("_80._tcp.db", &[2][..]), ("_80._tcp.standby.db", &[3, 4])] {
        let found = zone.srv_targets(client, name).expect("the name exists");
        assert_eq!(
            Some(found.iter().map(|target| target.address).collect()),
            slots(expected)
        );
    }
    assert_eq!(plan(db(&[Primary])).zone.lookup(client, "standby.db"), slots(&[]));
    assert_eq!(plan(without_roles(&[Primary])).zone.lookup(client, "standby.db"), None);
}

#[test]
fn the_name_of_a_single_member_leads_to_it_only_as_the_primary() {
    let mut single = db(&[Unready]);
    single.only_slot_address = Some(slot_address(2));
    let (network, client) = seen(single);
    let plan = network.plan();
    assert_eq!(plan.zone.lookup(client, "db"), Some(vec![VIP]));
    assert!(targets(&plan, Key::Address(VIP)).is_empty());
}

#[test]
fn a_failover_holds_connections_and_changes_only_elements() {
    let states = [
        [Primary, Standby],
        [Unready, Standby],
        [Lost, Standby],
        [Lost, Primary],
        [Standby, Primary],
    ];
    for (from, to) in states.iter().flat_map(|from| states.map(|to| (*from, to))) {
        let before = seen(db(&from)).0;
        let after = seen(db(&to)).0;
        let plan = after.plan_after(&before, &before.plan());
        assert_eq!(plan, after.plan(), "{from:?} to {to:?}");
        let text = render_commands(&diff(&before.plan(), &plan).commands, "t");
        let is_expected = |line: &str| line.contains(" element ") || line.contains(" ports_1");
        assert!(text.lines().all(is_expected), "{text}");
        let rules = render_nft(&plan, "t");
        for element in ["10.192.0.7 : goto hold_vip", "tcp . 5432 : goto hold_port"] {
            assert_eq!(rules.contains(element), !to.contains(&Primary), "{to:?}");
        }
        assert!(plan.demand.counted_replicas().is_empty());
        for (slot, member) in (2..).zip(to) {
            let expected = Vec::from_iter((member != Lost).then(|| routed(slot)));
            assert_eq!(targets(&plan, Key::Address(slot_address(slot))), expected);
        }
    }
}

#[test]
fn a_new_primary_resets_only_what_was_meant_for_the_primary() {
    let mut schedule = ResetSchedule::default();
    let _ = schedule.follow(&plan(db(&[Primary, Standby])), START);
    assert!(schedule.follow(&plan(db(&[Primary, Unready])), START).is_empty());
    assert!(schedule.follow(&plan(db(&[Unready, Standby])), START).is_empty());
    for former in [Standby, Stopping, Lost] {
        let after = plan(db(&[former, Primary]));
        // A restarted agent has no history.
        let filter = std::mem::take(&mut schedule).follow(&after, START);
        let reset = Some(ResetAction::Reset);
        assert_eq!(actions(&filter, &after, 2), [reset, reset, None, None]);
        assert_eq!(actions(&filter, &after, 3), [None; 4]);
    }
}

#[test]
fn a_lost_replica_keeps_its_connections_until_it_is_replaced_or_has_ended() {
    for (next, expected) in [
        (Lost, None),
        (Replaced, Some(ResetAction::Reset)),
        (Ended, Some(ResetAction::Reset)),
        (Primary, Some(ResetAction::Verify)),
    ] {
        let mut schedule = ResetSchedule::default();
        assert!(
            schedule
                .follow(&plan(without_roles(&[Lost, Primary])), START)
                .is_empty()
        );
        let after = plan(without_roles(&[next, Primary]));
        let filter = schedule.follow(&after, START);
        assert_eq!(actions(&filter, &after, 2), [expected; 4], "{next:?}");
        assert_eq!(actions(&filter, &after, 3), [None; 4]);
        assert!(schedule.follow(&after, START).is_empty(), "it happens once");
    }
}

#[test]
fn the_connections_to_a_primary_that_returns_are_verified() {
    let mut schedule = ResetSchedule::default();
    let serving = plan(db(&[Primary, Standby]));
    let _ = schedule.follow(&serving, START);
    for _ in 0..2 {
        assert!(schedule.follow(&plan(db(&[Unready, Standby])), START).is_empty());
    }
    let filter = schedule.follow(&serving, START);
    assert_eq!(actions(&filter, &serving, 2), [Some(ResetAction::Verify); 4]);
    assert!(schedule.follow(&serving, START).is_empty(), "it happens once");
}

#[test]
fn a_drain_resets_nothing() {
    let mut schedule = ResetSchedule::default();
    for member in [Primary, Stopping, Ended] {
        assert!(
            schedule
                .follow(&plan(without_roles(&[member, Primary])), START)
                .is_empty()
        );
        assert_eq!(schedule.next_deadline(), None);
    }
}

#[test]
fn without_a_successor_only_a_silent_replica_is_given_up() {
    for (service, wait) in [
        (without_roles(&[Lost]), LOSS_GRACE),
        (db(&[Lost, Standby]), LOSS_GRACE),
        (db(&[Lost, Primary]), DurationMs::ZERO),
    ] {
        let plan = plan(service);
        let mut schedule = ResetSchedule::default();
        let _ = schedule.follow(&plan, START);
        let due = START + wait;
        assert!(schedule.give_up(due - DurationMs(1), |_| true).is_empty());
        assert_eq!(schedule.overdue(due), [routed(2)]);
        assert!(schedule.give_up(due, |_| false).is_empty());
        let _ = schedule.follow(&plan, due);
        assert_eq!(schedule.next_deadline(), Some(due + LOSS_GRACE));
        let filter = schedule.give_up(due + LOSS_GRACE, |_| true);
        assert_eq!(actions(&filter, &plan, 2), [Some(ResetAction::Reset); 4]);
        assert_eq!(schedule.next_deadline(), None);
    }
}

#[test]
fn a_silent_node_gets_only_the_connections_that_no_other_can_take() {
    let mut web = service(8, "shop", "web", &["back"]);
    web.ports = vec![port(8080, PortMode::Ingress)];
    web.endpoints = vec![endpoint(LOCAL, 20), endpoint(REMOTE, 21)];
    let (mut before, _) = seen(db(&[Primary]));
    assert!(!before.plan().has_remote_choice());
    before.add_service(web);
    assert!(before.plan().has_remote_choice());
    let mut after = before.clone();
    after.silent_peers.insert("10.128.2.0/24".parse().expect("a network"));
    let plan = after.plan_after(&before, &before.plan());
    for key in [
        Key::Address(Ipv4Addr::new(10, 192, 0, 8)),
        Key::Port(Protocol::Tcp, 8080),
    ] {
        assert_eq!(targets(&plan, key), [endpoint(LOCAL, 20).address]);
    }
    assert_eq!(targets(&plan, Key::Address(VIP)), [routed(2)]);
    assert_eq!(plan.zone, before.plan().zone);
}
