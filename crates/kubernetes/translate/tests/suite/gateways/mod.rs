//! The controller of the Gateway API. The expectations follow its specification, version 1.6.

mod hosts;
mod lifecycle;
mod listeners;
mod routes;

use gantry_auth::{GROUP_AUTHENTICATED, Principal};
use gantry_kube_objects::Json;
use gantry_model::resource::{GatewaySpec, Kind, ResourceKey, RouteSpec, Spec};
use serde_json::{Value, json};

use crate::cluster::Cluster;

/// Attaches a route to the Gateway of [`start`].
const PARENT: &str = "parentRefs: [{name: edge}]";

/// A rule for the Service of [`start`].
const TO_WEB: &str = "backendRefs: [{name: web, port: 80}]";

const HTTP: &str = "{name: http, port: 80, protocol: HTTP}";

/// Starts a cluster with the Service `web`, the Secret `cert`, the namespace `team` and the Gateway `edge`.
fn start(listeners: &str) -> Cluster {
    let mut cluster = Cluster::with_gateway_api();
    cluster.apply("Namespace/team", "{}");
    cluster.apply("Service/web", "spec: {ports: [{name: http, port: 80}]}");
    add_certificate(&mut cluster, "Secret/cert");
    set_gateway(&mut cluster, &format!("listeners: [{listeners}]"));
    cluster
}

fn set_gateway(cluster: &mut Cluster, fields: &str) {
    cluster.set_spec("Gateway/edge", &format!("{{gatewayClassName: gantry, {fields}}}"));
}

/// Writes an HTTPRoute on `edge`.
fn set_rules(cluster: &mut Cluster, name: &str, rules: &str) {
    cluster.set_spec(&format!("HTTPRoute/{name}"), &format!("{{{PARENT}, rules: [{rules}]}}"));
}

fn become_tenant(cluster: &mut Cluster) {
    cluster.principal = Principal {
        name: "alice".to_string(),
        groups: vec![GROUP_AUTHENTICATED.to_string()],
    };
}

fn set_listeners(cluster: &mut Cluster, set: &str, listeners: &str) {
    let spec = format!("{{parentRef: {{name: edge, namespace: default}}, listeners: [{listeners}]}}");
    cluster.set_spec(&format!("ListenerSet/{set}"), &spec);
}

fn add_certificate(cluster: &mut Cluster, secret: &str) {
    let (certificate, key) = cluster.certificate();
    let patch = json!({"stringData": {"tls.crt": certificate, "tls.key": key}});
    cluster.apply(secret, &patch.to_string());
}

fn add_authority(cluster: &mut Cluster, config: &str) {
    let (certificate, key) = cluster.certificate();
    let patch = json!({"data": {"ca.crt": format!("{certificate}{key}")}});
    cluster.apply(config, &patch.to_string());
}

/// Lists the conditions of a status or an entry, such as `Accepted, ResolvedRefs=False/BackendNotFound`.
fn conditions(entry: &Value) -> String {
    let describe = |condition: &Value| match ["type", "status", "reason"].map(|field| condition.text(field)) {
        [kind, "True", reason] if kind == reason => kind.to_string(),
        [kind, status, reason] => format!("{kind}={status}/{reason}"),
    };
    Vec::from_iter(entry.items("conditions").iter().map(describe)).join(", ")
}

fn status(cluster: &Cluster, object: &str) -> Value {
    cluster.get_custom(object)["status"].take()
}

/// Returns the conditions of a route for its first parent.
fn verdict(cluster: &Cluster, route: &str) -> String {
    conditions(&status(cluster, route)["parents"][0])
}

fn native_route(cluster: &Cluster, namespace: &str, name: &str) -> Option<RouteSpec> {
    match &cluster
        .state()
        .resource(&ResourceKey::new(Kind::Route, namespace, name))?
        .spec
    {
        Spec::Route(route) => Some(RouteSpec::clone(route)),
        _ => None,
    }
}

#[track_caller]
fn http_route(cluster: &Cluster, name: &str) -> RouteSpec {
    native_route(cluster, "default", &format!("httproute_{name}")).expect("the route is derived")
}

fn native_gateway(cluster: &Cluster) -> Option<GatewaySpec> {
    match &cluster
        .state()
        .resource(&ResourceKey::new(Kind::Gateway, "default", "edge"))?
        .spec
    {
        Spec::Gateway(gateway) => Some(GatewaySpec::clone(gateway)),
        _ => None,
    }
}

#[track_caller]
fn edge(cluster: &Cluster) -> GatewaySpec {
    native_gateway(cluster).expect("the gateway is derived")
}
