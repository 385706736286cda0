//! Nodes that are reserved for namespaces.

use gantry_model::NodeId;
use gantry_model::object::{LABEL_RESERVED_FOR, Node};
use gantry_model::spec::{ServiceSpec, Toleration};
use gantry_scheduler::{Request, SchedulerCache, Tenant, may_stay};
use gantry_state::{Object, State};

use crate::support::{NOW, cache_of, chosen, labelled, name, node, put, request, spec, write};

fn reserved(number: u64, namespace: &str) -> Node {
    labelled(number, &format!("{LABEL_RESERVED_FOR}{namespace}"), "true")
}

fn tolerating_everything() -> ServiceSpec {
    let mut spec = spec();
    spec.placement.tolerations.push(Toleration::default());
    spec.placement.ignores_cordon = true;
    spec
}

fn request_of(namespace: &str, id: u64) -> Request {
    Request {
        namespace: name(namespace),
        ..request(id, id, &tolerating_everything())
    }
}

#[test]
fn equal_specs_get_a_reserved_node_only_in_its_namespace() {
    let requests = [request_of("shop", 1), request_of("bank", 2), request_of("ban", 3)];
    let decisions = cache_of(vec![reserved(1, "bank")]).place(&requests, NOW);
    assert_eq!(chosen(&decisions), [0, 1, 0]);
    let why = decisions[0].result.as_ref().expect_err("no node is left");
    assert!(why.summary.contains("reserved for other namespaces"), "{why}");
    assert!(why.hint.contains("gantry node update n1 --reserve-add"), "{why}");
}

#[test]
fn a_replica_that_is_bound_to_a_reserved_node_stays_pending() {
    let bound = Request {
        node: Some(NodeId(1)),
        ..request_of("shop", 1)
    };
    let decisions = cache_of(vec![reserved(1, "bank"), node(2)]).place(&[bound], NOW);
    assert_eq!(chosen(&decisions), [0]);
}

#[test]
fn the_cache_follows_a_reservation_from_one_namespace_to_another() {
    let mut state = State::default();
    let mut cache = SchedulerCache::from_state(&state);
    for (record, expected) in [
        (reserved(1, "bank"), [0, 1]),
        (reserved(1, "shop"), [1, 0]),
        (node(1), [1, 1]),
    ] {
        for change in write(&mut state, vec![put(Object::from(record))]) {
            cache.apply(&change);
        }
        let decisions = cache.place(&[request_of("shop", 1), request_of("bank", 2)], NOW);
        assert_eq!(chosen(&decisions), expected);
        cache.undo(&decisions);
    }
}

#[test]
fn a_reservation_also_evicts_what_keeps_its_node_when_labels_change() {
    let mut spec = tolerating_everything();
    spec.behavior.constraints_only_at_placement = true;
    let state = State::default();
    let record = reserved(1, "bank");
    assert!(may_stay(&record, &spec, Tenant::of(&state, &name("shop"))).is_err());
    assert!(may_stay(&record, &spec, Tenant::of(&state, &name("bank"))).is_ok());
}
