//! Classes, deletions, failovers, other controllers, and the cost of a change.

use gantry_kube_objects::Json;
use gantry_model::resource::Kind;

use super::{
    HTTP, PARENT, TO_WEB, conditions, edge, http_route, native_gateway, native_route, set_gateway, set_rules, start,
    status, verdict,
};
use crate::cluster::Cluster;

#[test]
fn the_built_in_class_returns_at_once_and_lists_its_features_in_order() {
    let mut cluster = start(HTTP);
    let before = edge(&cluster);
    cluster.delete_custom("GatewayClass/gantry");
    let class = status(&cluster, "GatewayClass/gantry");
    assert_eq!(conditions(&class), "Accepted");
    let features = Vec::from_iter(class.items("supportedFeatures").iter().map(|entry| entry.text("name")));
    assert!(features.is_sorted() && features.len() <= 64 && !features.contains(&""));
    assert_eq!(edge(&cluster), before);
}

#[test]
fn objects_of_other_controllers_are_left_alone() {
    let mut cluster = start(HTTP);
    cluster.set_spec("GatewayClass/other", "{controllerName: example.com/other}");
    cluster.set_spec(
        "Gateway/other",
        &format!("{{gatewayClassName: other, listeners: [{HTTP}]}}"),
    );
    cluster.set_spec("HTTPRoute/a", "{parentRefs: [{name: other}]}");
    for object in ["GatewayClass/other", "Gateway/other", "HTTPRoute/a"] {
        assert!(status(&cluster, object).is_null(), "{object}");
    }
    let foreign = "{parents: [{controllerName: example.com/other, parentRef: {name: other}, conditions: []}]}";
    cluster.set_custom("HTTPRoute/a", "status", foreign);
    let written = status(&cluster, "HTTPRoute/a");
    cluster.set_spec("HTTPRoute/a", "{parentRefs: [{name: other}, {name: edge}]}");
    let both = status(&cluster, "HTTPRoute/a");
    assert_eq!(both["parents"][0], written["parents"][0]);
    assert_eq!(conditions(&both["parents"][1]), "Accepted, ResolvedRefs");
    cluster.set_spec("HTTPRoute/a", "{parentRefs: [{name: other}]}");
    assert_eq!(status(&cluster, "HTTPRoute/a"), written);
    assert_eq!(native_route(&cluster, "default", "httproute_a"), None);
}

#[test]
fn a_condition_keeps_its_time_until_its_status_changes() {
    let mut cluster = start(HTTP);
    set_rules(&mut cluster, "a", &format!("{{{TO_WEB}}}"));
    let before = status(&cluster, "HTTPRoute/a")["parents"][0]["conditions"].take();
    cluster.skip(5);
    set_rules(&mut cluster, "a", "{backendRefs: [{name: missing, port: 80}]}");
    let after = status(&cluster, "HTTPRoute/a")["parents"][0]["conditions"].take();
    assert_eq!(
        [&before[0], &after[0]].map(|accepted| accepted.integer("observedGeneration")),
        [Some(1), Some(2)]
    );
    assert_eq!(after[0]["lastTransitionTime"], before[0]["lastTransitionTime"]);
    assert_ne!(after[1]["lastTransitionTime"], before[1]["lastTransitionTime"]);
}

#[test]
fn a_changed_route_costs_one_entry_and_no_other_route() {
    let mut cluster = start(HTTP);
    let rule = |index: usize| format!("{{matches: [{{path: {{value: /{index}}}}}], {TO_WEB}}}");
    for index in 0..20 {
        set_rules(&mut cluster, &format!("r{index}"), &rule(index));
    }
    let revision = cluster.state().revision();
    let evaluations = cluster.gateway_evaluations();
    set_rules(&mut cluster, "new", &rule(20));
    assert_eq!(
        cluster.state().revision() - revision,
        2,
        "the user's entry and the controller's"
    );
    assert_eq!(
        cluster.gateway_evaluations() - evaluations,
        3,
        "the route twice, and the Gateway's status"
    );
    assert_eq!(status(&cluster, "Gateway/edge")["listeners"][0]["attachedRoutes"], 21);

    // A new service may become the frontend that the routes name.
    cluster.apply("Deployment/web", "spec: {replicas: 1}");
    let evaluations = cluster.gateway_evaluations();
    cluster.apply("Deployment/web", "spec: {replicas: 3}");
    cluster.apply("ConfigMap/unrelated", "{}");
    assert_eq!(cluster.gateway_evaluations(), evaluations);
}

#[test]
fn a_new_leader_writes_nothing() {
    let mut cluster = start(HTTP);
    for name in ["b", "a"] {
        set_rules(&mut cluster, name, &format!("{{{TO_WEB}}}"));
        cluster.skip(1);
    }
    let revision = cluster.state().revision();
    cluster.restart_gateway_controller();
    assert_eq!(cluster.state().revision(), revision);
}

#[test]
fn a_rejected_step_is_repeated() {
    let mut cluster = start(HTTP);
    let spec = |host: &str| format!("{{{PARENT}, hostnames: [{host}]}}");
    cluster.race_gateway_controller("HTTPRoute/a", &spec("first.test"), &spec("second.test"));
    assert_eq!(http_route(&cluster, "a").rules[0].to_string(), "second.test/");
    assert_eq!(verdict(&cluster, "HTTPRoute/a"), "Accepted, ResolvedRefs");
    assert_eq!(status(&cluster, "Gateway/edge")["listeners"][0]["attachedRoutes"], 1);
}

#[test]
fn what_is_derived_goes_with_its_source_its_class_or_its_definition() {
    let mut cluster = start(HTTP);
    let long = "x".repeat(253);
    for name in ["a", "b", long.as_str()] {
        set_rules(&mut cluster, name, &format!("{{{TO_WEB}}}"));
    }
    let routes = |cluster: &Cluster| cluster.state().resources(Kind::Route).count();
    assert_eq!(routes(&cluster), 3);
    cluster.delete_custom("HTTPRoute/a");
    assert_eq!(routes(&cluster), 2);

    cluster.set_spec(
        "Gateway/edge",
        &format!("{{gatewayClassName: missing, listeners: [{HTTP}]}}"),
    );
    assert_eq!((native_gateway(&cluster), routes(&cluster)), (None, 0));
    let released = status(&cluster, "Gateway/edge");
    assert_eq!(
        conditions(&released),
        "Accepted=Unknown/Pending, Programmed=Unknown/Pending"
    );
    assert!(!released.has("addresses") && status(&cluster, "HTTPRoute/b").items("parents").is_empty());

    set_gateway(&mut cluster, &format!("listeners: [{HTTP}]"));
    assert_eq!(routes(&cluster), 2);
    cluster.delete("CustomResourceDefinition/gatewayclasses.gateway.networking.k8s.io");
    assert_eq!((native_gateway(&cluster), routes(&cluster)), (None, 0));
}
