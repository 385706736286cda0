//! Stored Ingresses whose class is given to the built-in ingress.

use gantry_auth::{GROUP_AUTHENTICATED, Principal};
use gantry_model::resource::{Kind, ResourceKey, Spec};
use gantry_model::spec::IngressRule;
use serde_json::{Value, json};

use crate::cluster::{Cluster, assert_refused};

const EXTERNAL_AUTH: &str = "metadata: {annotations: {nginx.ingress.kubernetes.io/auth-url: 'http://192.0.2.1/'}}";

fn ingress(hosts: &[&str], path: &str) -> String {
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let paths = json!([{"path": path, "pathType": "ImplementationSpecific", "backend": backend}]);
    let rules: Vec<Value> = hosts
        .iter()
        .map(|host| json!({"host": host, "http": {"paths": paths}}))
        .collect();
    json!({"spec": {"ingressClassName": "later", "rules": rules}}).to_string()
}

fn apply_as_editor(cluster: &mut Cluster, yaml: &str) {
    let editor = Principal {
        name: "alice".to_string(),
        groups: vec![GROUP_AUTHENTICATED.to_string()],
    };
    let admin = std::mem::replace(&mut cluster.principal, editor);
    cluster.apply("Ingress/web", yaml);
    cluster.principal = admin;
}

fn create_class(cluster: &mut Cluster) {
    cluster.apply("IngressClass/later", "spec: {controller: gantry.io/ingress}");
}

/// Returns the host of each rule, and what it does.
fn served(cluster: &Cluster) -> Vec<String> {
    let describe = |rule: &IngressRule| match (&rule.protections.forward, &rule.filters.fixed_response) {
        (Some(_), _) => format!("{} authenticates", rule.host),
        (None, Some(_)) => format!("{} fails", rule.host),
        (None, None) => format!("{} forwards", rule.host),
    };
    let stored = cluster
        .state()
        .resource(&ResourceKey::new(Kind::Route, "default", "web"));
    match stored.map(|stored| &stored.spec) {
        Some(Spec::Route(route)) => route.rules.iter().map(describe).collect(),
        _ => Vec::new(),
    }
}

#[test]
fn an_editors_ingress_gets_no_reserved_host_through_an_administrators_writes() {
    for (hosts, expected) in [
        (&["shop.test"][..], "shop.test forwards"),
        (&["shop.test", "*.bank.test"][..], "shop.test fails"),
    ] {
        let mut cluster = Cluster::new();
        apply_as_editor(&mut cluster, &ingress(hosts, "/"));
        cluster.apply("Ingress/web", "metadata: {labels: {before: a}}");
        create_class(&mut cluster);
        assert_eq!(served(&cluster), [expected]);
        cluster.apply("Service/web", "spec: {ports: [{port: 80}]}");
        cluster.apply("Ingress/web", "metadata: {annotations: {after: a}}");
        assert_eq!(served(&cluster), [expected]);
    }
}

#[test]
fn only_an_administrators_external_authentication_is_adopted() {
    for (is_by_editor, expected) in [(false, "shop.test authenticates"), (true, "shop.test fails")] {
        let mut cluster = Cluster::new();
        cluster.apply("Ingress/web", &ingress(&["shop.test"], "/"));
        if is_by_editor {
            apply_as_editor(&mut cluster, EXTERNAL_AUTH);
        } else {
            cluster.apply("Ingress/web", EXTERNAL_AUTH);
        }
        create_class(&mut cluster);
        assert_eq!(served(&cluster), [expected]);
    }
}

#[test]
fn an_invalid_path_closes_its_host_and_does_not_block_the_class() {
    let mut cluster = Cluster::new();
    apply_as_editor(&mut cluster, &ingress(&["shop.test"], "/a("));
    create_class(&mut cluster);
    cluster.assert_warned("Ingress default/web: is not served as written");
    assert_eq!(served(&cluster), ["shop.test fails"]);
}

#[test]
fn an_editors_ingress_inherits_no_reserved_alias() {
    let alias = |host: &str| {
        json!({"metadata": {"annotations": {"nginx.ingress.kubernetes.io/server-alias": host}}}).to_string()
    };
    let mut cluster = Cluster::new();
    create_class(&mut cluster);
    apply_as_editor(&mut cluster, &ingress(&["shop.test"], "/login"));
    cluster.apply("Ingress/offers", &ingress(&["shop.test"], "/offers"));
    cluster.apply("Ingress/offers", &alias("free.test"));
    assert_eq!(served(&cluster), ["shop.test forwards", "free.test forwards"]);
    assert_refused(
        cluster.try_apply("Ingress/offers", &alias("*.bank.test")),
        403,
        "reserved host",
    );
    cluster.apply("Ingress/web", &ingress(&["shop.test", "*.bank.test"], "/login"));
    cluster.apply("Ingress/offers", &alias("*.bank.test"));
}
