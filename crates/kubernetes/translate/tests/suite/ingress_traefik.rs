//! The class, the annotations and the resources of Traefik.

use gantry_auth::{GROUP_AUTHENTICATED, Principal};
use gantry_kube_objects::Status;
use gantry_model::DurationMs;
use gantry_model::resource::{Kind, ResourceKey, Spec};
use gantry_model::spec::{BackendTrust, IngressRule, PathPattern, RegexScope, SameSite};
use serde_json::{Map, Value, json};

use crate::cluster::{Cluster, assert_refused};

const GUARD: (&str, &str) = ("middlewares", "default-guard@kubernetescrd");
const ALLOW_LIST: &str = "ipAllowList: {sourceRange: [10.0.0.0/8, 192.0.2.1]}";

fn metadata(section: &str, annotations: &[(&str, &str)]) -> Value {
    let qualified = |(key, value): &(&str, &str)| {
        (
            format!("traefik.ingress.kubernetes.io/{section}.{key}"),
            Value::from(*value),
        )
    };
    json!({"annotations": annotations.iter().map(qualified).collect::<Map<String, Value>>()})
}

/// Applies an Ingress without a class for a prefix of `shop.test`.
fn try_apply(cluster: &mut Cluster, name: &str, path: &str, annotations: &[(&str, &str)]) -> Result<(), Status> {
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let paths = json!([{"path": path, "pathType": "Prefix", "backend": backend}]);
    let ingress = json!({
        "metadata": metadata("router", annotations),
        "spec": {"rules": [{"host": "shop.test", "http": {"paths": paths}}]},
    });
    cluster.try_apply(&format!("Ingress/{name}"), &ingress.to_string())
}

#[track_caller]
fn with(annotations: &[(&str, &str)]) -> Cluster {
    let mut cluster = Cluster::with_traefik_resources();
    assert_eq!(try_apply(&mut cluster, "web", "/api", annotations), Ok(()));
    cluster
}

fn rule(cluster: &Cluster) -> Option<IngressRule> {
    match &cluster
        .state()
        .resource(&ResourceKey::new(Kind::Route, "default", "web"))?
        .spec
    {
        Spec::Route(route) => route.rules.first().cloned(),
        _ => None,
    }
}

fn failure(cluster: &Cluster) -> Option<String> {
    let response = rule(cluster).expect("a route").filters.fixed_response.clone();
    response.map(|response| response.reason)
}

#[test]
fn the_class_is_served_like_traefik_until_another_controller_has_it() {
    let mut cluster = with(&[]);
    cluster.apply(
        "Ingress/web",
        "spec: {ingressClassName: traefik, tls: [{secretName: shop}]}",
    );
    let served = rule(&cluster).unwrap();
    assert_eq!(served.path, PathPattern::Regex("/api".to_string(), RegexScope::Start));
    assert!(served.tls.is_some() && !served.filters.requires_https && !served.filters.prefers_https);
    cluster.apply(
        "IngressClass/traefik",
        "spec: {controller: traefik.io/ingress-controller}",
    );
    assert_eq!(rule(&cluster), None);
}

#[test]
fn private_entry_points_foreign_middlewares_and_unknown_annotations_are_refused() {
    let mut cluster = Cluster::new();
    for (name, value, reason) in [
        ("entrypoints", "internal", "public ports"),
        ("entryPoints", "web, internal", "public ports"),
        ("middlewares", "team-guard@kubernetescrd", "copy it there"),
        ("middlewares", "default-guard@file", "copy it there"),
        ("tls.options", "default-mutual@kubernetescrd", "does not support"),
        ("tls.certresolver", "acme", "gantry.io/acme"),
        ("middleware", "misspelled", "does not support"),
    ] {
        assert_refused(try_apply(&mut cluster, "web", "/", &[(name, value)]), 422, reason);
    }
}

#[test]
fn a_router_with_tls_is_never_served_in_plain_text() {
    for (name, value, is_tls_only) in [
        ("entrypoints", "websecure", true),
        ("tls", "true", true),
        ("entrypoints", "web,websecure", false),
    ] {
        let filters = rule(&with(&[(name, value)])).unwrap().filters;
        assert_eq!(
            [filters.requires_https, filters.wants_default_certificate],
            [is_tls_only; 2],
            "{value}"
        );
    }
}

#[test]
fn a_route_follows_its_middlewares_and_fails_without_one() {
    let mut cluster = with(&[GUARD]);
    cluster.assert_warned("requests fail with 500");
    cluster.set_spec("Middleware/guard", "chain: {middlewares: [{name: lan}]}");
    assert!(failure(&cluster).unwrap().contains("default-lan@kubernetescrd"));
    cluster.set_spec("Middleware/lan", ALLOW_LIST);
    assert_eq!(failure(&cluster), None);
    assert_eq!(rule(&cluster).unwrap().protections.allow.len(), 2);
    for (spec, reason) in [
        ("headers: {sslRedirect: always}", "sslredirect=always"),
        ("plugin: {x: {}}", "no equivalent of plugin"),
        ("plugin: {x: {}}", "\"lan\" is invalid"),
        ("plugin: {bouncer: {enabled: true}}", "no equivalent of plugin"),
        ("ipAllowList: {sourceRange: [], rejectStatusCode: 404}", "is missing"),
        ("chain: {middlewares: [{name: lan}]}", "shorten its chains"),
        (
            "chain: {middlewares: [{name: a, namespace: team}]}",
            "namespace must be",
        ),
        (
            "errors: {status: ['404'], service: {name: a, namespace: team, port: 80}}",
            "namespace must be",
        ),
    ] {
        assert_refused(cluster.try_set_custom("Middleware/lan", "spec", spec), 422, reason);
    }
    cluster.delete_custom("Middleware/lan");
    assert!(failure(&cluster).is_some());
    cluster.set_spec("Middleware/guard", "redirectScheme: {scheme: https, permanent: true}");
    assert_eq!(rule(&cluster).unwrap().filters.https_status_for("GET"), 301);
    assert_eq!(failure(&cluster), None);
    cluster.delete("CustomResourceDefinition/middlewares.traefik.io");
    assert!(failure(&cluster).is_some());
}

#[test]
fn an_ingress_that_only_redirects_does_not_take_the_requests_of_its_https_counterpart() {
    let mut cluster = with(&[GUARD, ("entrypoints", "web")]);
    cluster.set_spec("Middleware/guard", "redirectScheme: {scheme: https}");
    assert_eq!(rule(&cluster), None);
    assert_refused(
        cluster.try_set_custom("Middleware/guard", "spec", "digestAuth: {secret: users}"),
        422,
        "no equivalent",
    );
    cluster.set_spec("Middleware/guard", ALLOW_LIST);
    assert_eq!(rule(&cluster).unwrap().protections.allow.len(), 2);
}

#[test]
fn a_router_with_tls_and_no_certificate_gets_a_warning() {
    with(&[("tls", "true")]).assert_warned("shop.test is served only over HTTPS");
}

#[test]
fn an_editor_cannot_prepare_a_middleware_for_an_administrators_ingress() {
    let mut cluster = Cluster::with_traefik_resources();
    cluster.set_spec("Middleware/sso", "forwardAuth: {address: 'https://sso.test/'}");
    cluster.principal = Principal {
        name: "alice".to_string(),
        groups: vec![GROUP_AUTHENTICATED.to_string()],
    };
    for (spec, reason) in [
        ("forwardAuth: {address: 'http://192.0.2.1/'}", "only an administrator"),
        ("forwardauth.ADDRESS: 'http://db.team.svc/'", "only an administrator"),
        ("basicAuth: {secret: users}", "cannot get"),
    ] {
        assert_refused(cluster.try_set_custom("Middleware/sso", "spec", spec), 403, reason);
    }
    cluster.set_spec(
        "Middleware/sso",
        "forwardAuth: {address: 'https://sso.test/', authResponseHeaders: [X-User]}",
    );
    cluster.set_spec("Middleware/sso", "forwardAuth: {address: 'http://login:9091/'}");
}

#[test]
fn a_service_sets_the_cookie_the_scheme_and_the_transport() {
    let mut cluster = with(&[]);
    let annotations = [
        ("sticky.cookie.sameSite", "strict"),
        ("serversscheme", "https"),
        ("serverstransport", "default-own@kubernetescrd"),
    ];
    let service = json!({"metadata": metadata("service", &annotations), "spec": {"ports": [{"port": 80}]}});
    cluster.apply("Service/web", &service.to_string());
    assert!(failure(&cluster).unwrap().contains("ServersTransport"));
    cluster.set_spec(
        "ServersTransport/own",
        "{serverName: web.test, forwardingTimeouts: {dialTimeout: 3s}}",
    );
    let served = rule(&cluster).unwrap();
    assert_eq!(served.backends[0].tls.as_ref().unwrap().trust, BackendTrust::System);
    assert_eq!(served.transport.connect_timeout, Some(DurationMs::secs(3)));
    assert_eq!(served.sticky.unwrap().attributes.same_site, SameSite::Strict);
    let unknown = json!({"metadata": metadata("service", &[GUARD])});
    assert_refused(
        cluster.try_apply("Service/web", &unknown.to_string()),
        422,
        "of Service web",
    );
}

#[test]
fn a_priority_that_would_expose_a_protected_path_is_refused() {
    let mut cluster = with(&[GUARD, ("Priority", "100")]);
    cluster.set_spec("Middleware/guard", ALLOW_LIST);
    assert_refused(
        try_apply(&mut cluster, "open", "/api/open", &[]),
        422,
        "Traefik prefers Ingress web",
    );
    assert_eq!(
        try_apply(&mut cluster, "open", "/api/open", &[("priority", "200")]),
        Ok(())
    );
}

#[test]
fn a_resource_without_effect_gets_a_warning() {
    let mut cluster = Cluster::with_traefik_resources();
    cluster.set_spec("IngressRoute/web", "entryPoints: [web]");
    cluster.assert_warned("this IngressRoute has no effect");
    cluster.set_spec("Middleware/digest", "digestAuth: {secret: users}");
    cluster.assert_warned("no equivalent of digestauth");
}

#[test]
fn an_annotation_of_nginx_does_not_hide_the_middlewares_of_a_service() {
    let mut cluster = with(&[]);
    cluster.apply(
        "Ingress/web",
        "metadata: {annotations: {nginx.ingress.kubernetes.io/proxy-body-size: 8m}}",
    );
    let service = json!({"metadata": metadata("service", &[GUARD]), "spec": {"ports": [{"port": 80}]}});
    assert_refused(
        cluster.try_apply("Service/web", &service.to_string()),
        422,
        "of Service web",
    );
}

#[test]
fn a_solver_gets_no_error_pages_which_would_end_its_exemption() {
    let mut cluster = with(&[GUARD]);
    cluster.set_spec(
        "Middleware/guard",
        "errors: {status: ['404'], service: {name: pages, port: 80}}",
    );
    assert_eq!(rule(&cluster).unwrap().filters.error_pages.len(), 1);
    assert_eq!(
        try_apply(&mut cluster, "web", "/.well-known/acme-challenge/abc", &[GUARD]),
        Ok(())
    );
    assert!(rule(&cluster).unwrap().filters.error_pages.is_empty());
}
