//! Routes and BackendTLSPolicies.

use gantry_kube_objects::Json;
use gantry_model::DurationMs;
use gantry_model::spec::{IngressRule, PathRewrite, UpstreamProtocol};

use super::{
    HTTP, PARENT, TO_WEB, add_authority, conditions, http_route, native_route, set_rules, start, status, verdict,
};
use crate::cluster::Cluster;

const HEALTHY: &str = "Accepted, ResolvedRefs";

fn matches(rules: &[IngressRule]) -> Vec<String> {
    rules.iter().map(IngressRule::to_string).collect()
}

/// Lists the backends of the first rule of the route `a`, such as `web:80*1`.
fn backends(cluster: &Cluster) -> String {
    let rule = http_route(cluster, "a").rules.remove(0);
    let described = rule.backends.iter().map(|backend| match &backend.target {
        Some(target) => format!("{target}*{}", backend.weight),
        None => format!("invalid*{}", backend.weight),
    });
    Vec::from_iter(described).join(" ")
}

#[test]
fn a_route_attaches_to_the_listeners_that_match_its_reference_kind_and_hosts() {
    let mut cluster = start(
        "{name: wide, port: 80, protocol: HTTP, hostname: '*.example.com'},
         {name: one, port: 81, protocol: HTTP, hostname: a.example.com},
         {name: tcp, port: 82, protocol: TCP}",
    );
    for (reference, hosts, expected) in [
        ("", "", "one wide"),
        ("", "a.b.example.com", "wide"),
        ("", "'*.com'", "one wide"),
        ("", "'*.b.example.com', 192.0.2.1", "wide"),
        (", port: 81", "", "one"),
        (", sectionName: wide", "a.example.com", "wide"),
        ("", "example.com", "NoMatchingListenerHostname"),
        (", sectionName: tcp", "", "NotAllowedByListeners"),
        (", sectionName: wide, port: 81", "", "NoMatchingParent"),
    ] {
        let spec = format!("{{parentRefs: [{{name: edge{reference}}}], hostnames: [{hosts}]}}");
        cluster.set_spec("HTTPRoute/a", &spec);
        let attachments = native_route(&cluster, "default", "httproute_a")
            .unwrap_or_default()
            .attachments;
        let gateway = status(&cluster, "Gateway/edge");
        let counts = gateway.items("listeners").iter();
        let count: i64 = counts.filter_map(|listener| listener.integer("attachedRoutes")).sum();
        assert_eq!(usize::try_from(count), Ok(attachments.len()), "{spec}");
        if attachments.is_empty() {
            let expected = format!("Accepted=False/{expected}, ResolvedRefs");
            assert_eq!(verdict(&cluster, "HTTPRoute/a"), expected, "{spec}");
        } else {
            let names = Vec::from_iter(attachments.into_iter().map(|attachment| attachment.listener));
            assert_eq!(names.join(" "), expected, "{spec}");
        }
    }
}

#[test]
fn a_route_follows_the_labels_of_its_namespace() {
    let selector = "{namespaces: {from: Selector, selector: {matchLabels: {public: 'yes'}}}}";
    let mut cluster = start(&format!(
        "{{name: http, port: 80, protocol: HTTP, allowedRoutes: {selector}}}"
    ));
    cluster.set_spec("HTTPRoute/team/a", "{parentRefs: [{name: edge, namespace: default}]}");
    for (label, is_attached) in [("no", false), ("yes", true), ("no", false)] {
        cluster.apply(
            "Namespace/team",
            &format!("metadata: {{labels: {{public: '{label}'}}}}"),
        );
        assert_eq!(native_route(&cluster, "team", "httproute_a").is_some(), is_attached);
        assert_eq!(verdict(&cluster, "HTTPRoute/team/a") == HEALTHY, is_attached);
    }
}

#[test]
fn an_invalid_backend_keeps_its_share() {
    let mut cluster = start(HTTP);
    for (reference, reason) in [
        ("name: missing, port: 80", "BackendNotFound"),
        ("name: web, port: 81", "BackendNotFound"),
        ("name: web, port: 80, group: example.com", "InvalidKind"),
        ("name: api, port: 80, namespace: team", "RefNotPermitted"),
    ] {
        let rule = format!("{{backendRefs: [{{name: web, port: 80}}, {{{reference}, weight: 3}}]}}");
        set_rules(&mut cluster, "a", &rule);
        assert_eq!(
            verdict(&cluster, "HTTPRoute/a"),
            format!("Accepted, ResolvedRefs=False/{reason}")
        );
        assert_eq!(backends(&cluster), "web:80*1 invalid*3");
    }
    cluster.apply(
        "Service/team/api",
        "spec: {ports: [{port: 80, appProtocol: kubernetes.io/h2c}]}",
    );
    for (kind, name, expected) in [
        ("GRPCRoute", "api", "invalid*3"),
        ("HTTPRoute", "api", "team/api:80*3"),
        ("HTTPRoute", "other", "invalid*3"),
        ("HTTPRoute", "api", "team/api:80*3"),
    ] {
        let from = format!("{{group: gateway.networking.k8s.io, kind: {kind}, namespace: default}}");
        let grant = format!("{{from: [{from}], to: [{{group: '', kind: Service, name: {name}}}]}}");
        cluster.set_spec("ReferenceGrant/team/a", &grant);
        assert_eq!(backends(&cluster), format!("web:80*1 {expected}"));
    }
    assert_eq!(
        http_route(&cluster, "a").rules[0].backends[1].protocol,
        UpstreamProtocol::H2c
    );
    cluster.delete("Service/web");
    assert_eq!(backends(&cluster), "invalid*1 team/api:80*3");
}

#[test]
fn each_host_and_match_becomes_a_rule() {
    let mut cluster = start(HTTP);
    let rules = "[{matches: []}, {matches: [
        {path: {type: Exact, value: /a}, method: POST},
        {path: {value: /b/}, headers: [{name: X-Beta, value: '1'}, {name: x-beta, value: '2'}]},
        {path: {type: RegularExpression, value: '/c.*'}, queryParams: [{name: Q, value: a}]}]}]";
    cluster.set_spec(
        "HTTPRoute/a",
        &format!("{{{PARENT}, hostnames: ['*.a.test'], rules: {rules}}}"),
    );
    assert_eq!(
        matches(&http_route(&cluster, "a").rules),
        [
            "**.a.test/",
            "**.a.test=/a [POST]",
            "**.a.test/b [header x-beta=1]",
            "**.a.test=~/c.* [query Q=a]"
        ]
    );

    let methods = "{method: {service: a.B, method: C}}, {method: {service: a.B}}, {method: {method: C}}, {}";
    cluster.set_spec(
        "GRPCRoute/a",
        &format!("{{{PARENT}, rules: [{{matches: [{methods}], {TO_WEB}}}]}}"),
    );
    let rules = native_route(&cluster, "default", "grpcroute_a")
        .expect("it is attached")
        .rules;
    assert_eq!(matches(&rules), ["*=/a.B/C", "*/a.B", "*=~/[^/]+/(?:C)", "*/"]);
    assert_eq!(rules[0].backends[0].protocol, UpstreamProtocol::H2c);
}

#[test]
fn filters_and_timeouts_are_translated() {
    let mut cluster = start(HTTP);
    let rules = "{timeouts: {request: 1s500ms, backendRequest: 0s}, retry: {attempts: 3}, filters: [
        {type: RequestHeaderModifier, requestHeaderModifier: {set: [{name: Host, value: b.test}, {name: A, value: b}]}},
        {type: URLRewrite, urlRewrite: {path: {type: ReplacePrefixMatch, replacePrefixMatch: /new}}},
        {type: RequestMirror, requestMirror: {backendRef: {name: web, port: 80}, percent: 20}},
        {type: RequestMirror, requestMirror: {backendRef: {name: missing, port: 80}}},
        {type: CORS, cors: {allowOrigins: ['https://*.a.test']}}]},
        {filters: [{type: RequestRedirect, requestRedirect: {scheme: https}}]}";
    set_rules(&mut cluster, "a", rules);
    let rules = http_route(&cluster, "a").rules;
    let timeouts = (rules[0].timeout, rules[0].request_timeout, rules[0].backend_timeout);
    assert_eq!(timeouts, (DurationMs::ZERO, Some(DurationMs(1500)), None));
    let filters = &rules[0].filters;
    assert_eq!(filters.rewrite_host.as_deref(), Some("b.test"));
    assert_eq!(filters.rewrite_path, Some(PathRewrite::Prefix("/new".to_string())));
    assert_eq!(filters.request_headers.set, [("A".to_string(), "b".to_string())]);
    let shares = Vec::from_iter(
        filters
            .mirrors
            .iter()
            .map(|mirror| (mirror.numerator, mirror.denominator)),
    );
    assert_eq!(shares, [(20, 100)]);
    assert_eq!(
        filters.cors.as_ref().and_then(|cors| cors.max_age),
        Some(DurationMs::secs(5))
    );
    assert_eq!(
        rules[1].filters.redirect.as_ref().map(|redirect| redirect.status),
        Some(302)
    );
    let accepted = status(&cluster, "HTTPRoute/a")["parents"][0]["conditions"][0].take();
    assert_eq!(accepted["message"], "these fields have no effect: spec.rules[0].retry");
}

#[test]
fn a_rule_that_cannot_be_carried_out_answers_500_and_the_others_are_served() {
    let mut cluster = start(HTTP);
    let admin = |filter: &str| format!("{{matches: [{{path: {{value: /admin}}}}], filters: [{filter}], {TO_WEB}}}");
    for filter in [
        "{type: ExtensionRef, extensionRef: {group: example.com, kind: Login, name: a}}",
        "{type: ExternalAuth}",
        "{type: RequestHeaderModifier, requestHeaderModifier: {remove: [Content-Length]}}",
    ] {
        set_rules(&mut cluster, "a", &format!("{}, {{{TO_WEB}}}", admin(filter)));
        let rules = http_route(&cluster, "a").rules;
        let statuses = rules
            .iter()
            .map(|rule| Some(rule.filters.fixed_response.as_ref()?.status));
        assert_eq!(Vec::from_iter(statuses), [Some(500), None], "{filter}");
        assert_eq!(matches(&rules), ["*/admin", "*/"]);
        assert!(verdict(&cluster, "HTTPRoute/a").ends_with("PartiallyInvalid=True/UnsupportedValue"));
    }
    set_rules(&mut cluster, "a", &admin("{type: ExternalAuth}"));
    assert_eq!(
        verdict(&cluster, "HTTPRoute/a"),
        "Accepted=False/UnsupportedValue, ResolvedRefs"
    );
    assert_eq!(matches(&http_route(&cluster, "a").rules), ["*/admin"]);
    assert_eq!(status(&cluster, "Gateway/edge")["listeners"][0]["attachedRoutes"], 0);

    set_rules(
        &mut cluster,
        "a",
        "{matches: [{path: {type: RegularExpression, value: '(?!a)'}}, {}]}",
    );
    assert_eq!(matches(&http_route(&cluster, "a").rules), ["*/"]);
    let partial = status(&cluster, "HTTPRoute/a")["parents"][0]["conditions"][2].take();
    assert!(
        partial
            .text("message")
            .starts_with("Dropped Rule: spec.rules[0].matches[0]: "),
        "{partial}"
    );
}

#[test]
fn the_newer_of_two_equal_routes_reports_the_older() {
    let mut cluster = start("{name: tcp, port: 9000, protocol: TCP}");
    for name in ["older", "newer"] {
        cluster.set_spec(
            &format!("TCPRoute/{name}"),
            &format!("{{{PARENT}, rules: [{{{TO_WEB}}}]}}"),
        );
        cluster.skip(1);
    }
    assert!(native_route(&cluster, "default", "tcproute_older").is_some_and(|route| route.rules[0].is_stream));
    assert_eq!(verdict(&cluster, "TCPRoute/older"), HEALTHY);
    assert_eq!(
        verdict(&cluster, "TCPRoute/newer"),
        format!("{HEALTHY}, gantry.io/Overridden=True/OlderRoute")
    );
    assert_eq!(status(&cluster, "Gateway/edge")["listeners"][0]["attachedRoutes"], 2);
    cluster.delete_custom("TCPRoute/older");
    assert_eq!(verdict(&cluster, "TCPRoute/newer"), HEALTHY);
}

#[test]
fn a_backend_with_a_policy_never_gets_plain_text() {
    let mut cluster = start(HTTP);
    let add_policy = |cluster: &mut Cluster, name: &str, section: &str| {
        let validation = format!("{{hostname: {name}.test, caCertificateRefs: [{{kind: ConfigMap, name: ca}}]}}");
        let spec = format!("{{targetRefs: [{{kind: Service, name: web{section}}}], validation: {validation}}}");
        cluster.set_spec(&format!("BackendTLSPolicy/{name}"), &spec);
        cluster.skip(1);
    };
    let policy = |cluster: &Cluster, name: &str| {
        conditions(&status(cluster, &format!("BackendTLSPolicy/{name}"))["ancestors"][0])
    };
    let server_name = |cluster: &Cluster| http_route(cluster, "a").rules[0].backends[0].tls.clone()?.server_name;
    add_policy(&mut cluster, "whole", "");
    set_rules(&mut cluster, "a", &format!("{{{TO_WEB}}}"));
    assert_eq!(backends(&cluster), "invalid*1");
    let invalid = "Accepted=False/NoValidCACertificate, ResolvedRefs=False/InvalidCACertificateRef";
    assert_eq!(policy(&cluster, "whole"), invalid);

    add_authority(&mut cluster, "ConfigMap/ca");
    add_policy(&mut cluster, "again", "");
    assert_eq!(server_name(&cluster).as_deref(), Some("whole.test"));
    assert_eq!(policy(&cluster, "again"), "Accepted=False/Conflicted, ResolvedRefs");
    add_policy(&mut cluster, "port", ", sectionName: http");
    add_policy(&mut cluster, "typo", ", sectionName: htp");
    assert_eq!(server_name(&cluster).as_deref(), Some("port.test"));
    assert_eq!(["whole", "port"].map(|name| policy(&cluster, name)), [HEALTHY; 2]);
    assert_eq!(policy(&cluster, "typo"), "Accepted=False/TargetNotFound, ResolvedRefs");

    cluster.delete_custom("BackendTLSPolicy/whole");
    assert_eq!(policy(&cluster, "again"), HEALTHY);
    cluster.delete_custom("HTTPRoute/a");
    assert_eq!(policy(&cluster, "again"), "");
}

#[test]
fn the_expressions_of_routes_count_against_the_limit_of_their_namespace() {
    const LARGE: &str = "type: RegularExpression, value: '/[a-z]{800}'";
    let entry = format!("{{headers: [{{name: a, {LARGE}}}, {{name: b, {LARGE}}}]}}");
    let rule = format!("{{matches: [{}], {TO_WEB}}}", [entry.as_str(); 64].join(", "));
    // They take more than half of the limit.
    let rules = format!("{rule}, {rule}");
    let mut cluster = start(HTTP);
    set_rules(&mut cluster, "a", &rules);
    assert_eq!(verdict(&cluster, "HTTPRoute/a"), HEALTHY);
    for kind in ["HTTPRoute", "GRPCRoute"] {
        let route = format!("{kind}/b");
        cluster.set_spec(&route, &format!("{{{PARENT}, rules: [{rules}]}}"));
        let accepted = status(&cluster, &route)["parents"][0]["conditions"][0].take();
        assert_eq!(accepted["status"], "False", "{accepted}");
        assert!(accepted.text("message").contains("may compile to 64 MiB"), "{accepted}");
        assert!(native_route(&cluster, "default", &format!("{}_b", kind.to_lowercase())).is_none());
    }
}
