//! The hostnames of a Gateway that admits several namespaces.

use gantry_kube_translate::gateway::unattached_routes;
use gantry_model::resource::{Isolation, Kind, NamespaceSpec, ResourceKey, Spec};

use super::{
    add_certificate, become_tenant, conditions, edge, native_route, set_gateway, set_listeners, start, status, verdict,
};
use crate::cluster::Cluster;

const ALL: &str = "protocol: HTTP, allowedRoutes: {namespaces: {from: All}}";
const SERVED: &str = "Accepted, ResolvedRefs";
const CONFLICT: &str = "Accepted=False/HostnameConflict, ResolvedRefs";
const NOT_ALLOWED: &str = "Accepted=False/HostnameNotAllowed, ResolvedRefs";

/// Starts a cluster with the namespaces `team` and `shop`, and the listener `http` with these further fields.
fn shared(fields: &str) -> Cluster {
    let mut cluster = start(&format!("{{name: http, port: 80, {fields}{ALL}}}"));
    cluster.apply("Namespace/shop", "{}");
    cluster
}

/// Writes the route `NAMESPACE/NAME`, and returns its conditions.
fn attach(cluster: &mut Cluster, route: &str, hostnames: &str) -> String {
    let object = format!("HTTPRoute/{route}");
    let spec = format!("{{parentRefs: [{{name: edge, namespace: default}}], hostnames: [{hostnames}]}}");
    cluster.set_spec(&object, &spec);
    verdict(cluster, &object)
}

fn assign(cluster: &mut Cluster, entries: &str) {
    let annotations = format!("{{gantry.io/hosts: '{entries}'}}");
    cluster.set_custom("Gateway/edge", "metadata.annotations", &annotations);
}

/// Like [`shared`], with HTTPS for `*.example.com`, TLS on a port that the default listeners lack, and ListenerSets.
fn public() -> Cluster {
    let mut cluster = shared("");
    set_public(&mut cluster);
    cluster
}

fn set_public(cluster: &mut Cluster) {
    let fields = "allowedListeners: {namespaces: {from: All}}, listeners: [
        {name: http, port: 80, protocol: HTTP, allowedRoutes: {namespaces: {from: All}}},
        {name: https, port: 443, protocol: HTTPS, hostname: '*.example.com', tls: {certificateRefs: [{name: cert}]},
         allowedRoutes: {namespaces: {from: All}}},
        {name: tls, port: 8443, protocol: TLS, tls: {mode: Passthrough}, allowedRoutes: {namespaces: {from: All}}}]";
    set_gateway(cluster, &fields.replace('\n', ""));
}

/// Writes the ListenerSet `NAMESPACE/NAME`, and returns whether its listener gets the hostname.
fn listen(cluster: &mut Cluster, set: &str, hostname: &str) -> bool {
    set_listeners(
        cluster,
        set,
        &format!("{{name: a, port: 80, protocol: HTTP, hostname: {hostname}}}"),
    );
    let found = conditions(&status(cluster, &format!("ListenerSet/{set}"))["listeners"][0]);
    !found.ends_with("Conflicted=True/HostnameConflict")
}

/// Writes the Ingress `NAMESPACE/NAME`, and returns whether it gets the host.
fn ingress(cluster: &mut Cluster, name: &str, host: &str) -> bool {
    let paths = "[{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]";
    let patch = format!("spec: {{rules: [{{host: {host}, http: {{paths: {paths}}}}}]}}");
    let refusal = cluster.try_apply(&format!("Ingress/{name}"), &patch).err();
    if let Some(refusal) = &refusal {
        assert!(refusal.message.contains("of another namespace"), "{refusal:?}");
    }
    refusal.is_none()
}

#[test]
fn a_hostname_stays_with_its_namespace_whatever_the_age_of_the_routes() {
    let mut cluster = shared("");
    assert_eq!(attach(&mut cluster, "team/old", "team.test"), SERVED);
    cluster.skip(1);
    assert_eq!(attach(&mut cluster, "shop/a", "a.shop.test, '*.b.shop.test'"), SERVED);
    for hostnames in ["a.shop.test", "'*.shop.test'", "x.b.shop.test"] {
        assert_eq!(attach(&mut cluster, "team/new", hostnames), CONFLICT, "{hostnames}");
        assert_eq!(native_route(&cluster, "team", "httproute_new"), None);
    }
    let partial = format!("{SERVED}, Conflicted=True/HostnameConflict");
    assert_eq!(attach(&mut cluster, "team/old", "team.test, a.shop.test"), partial);
    let rules = |cluster: &Cluster| native_route(cluster, "team", "httproute_old").map(|route| route.rules.len());
    assert_eq!(rules(&cluster), Some(1));
    let reported = unattached_routes(cluster.state());
    let names = Vec::from_iter(reported.iter().map(|route| route.object.as_str()));
    assert_eq!(names, ["HTTPRoute team/new", "HTTPRoute team/old"]);
    assert!(reported[1].reason.contains("another namespace serves a.shop.test"));

    let revision = cluster.state().revision();
    cluster.restart_gateway_controller();
    assert_eq!(cluster.state().revision(), revision);
    set_gateway(
        &mut cluster,
        &format!("listeners: [{{name: renamed, port: 80, {ALL}}}]"),
    );
    assert_eq!(verdict(&cluster, "HTTPRoute/shop/a"), SERVED);
    assert_eq!(
        attach(&mut cluster, "shop/b", "a.shop.test"),
        format!("{SERVED}, gantry.io/Overridden=True/OlderRoute")
    );

    cluster.delete_custom("HTTPRoute/shop/a");
    assert_eq!(rules(&cluster), Some(1));
    cluster.delete_custom("HTTPRoute/shop/b");
    assert_eq!(rules(&cluster), Some(2));
    assert_eq!(unattached_routes(cluster.state()), []);
}

#[test]
fn the_gateway_shares_and_withdraws_hostnames() {
    let mut cluster = shared("");
    assert_eq!(attach(&mut cluster, "team/a", "shop.test"), SERVED);
    assert_eq!(attach(&mut cluster, "shop/a", "shop.test"), CONFLICT);
    for (entries, expected) in [
        ("shop.test=shop,team", [true, true]),
        ("shop.test=shop", [true, false]),
        ("*=* shop.test=team", [false, true]),
        ("*.test=*", [true, true]),
    ] {
        assign(&mut cluster, entries);
        let served = ["shop", "team"].map(|namespace| native_route(&cluster, namespace, "httproute_a").is_some());
        assert_eq!(served, expected, "{entries}");
    }
    assign(&mut cluster, "a.bank.test=bank");
    assert_eq!(attach(&mut cluster, "team/a", "'*.bank.test'"), NOT_ALLOWED);
}

#[test]
fn only_an_admin_routes_all_hosts_or_those_of_machines() {
    let mut cluster = shared("");
    let node = cluster.state().nodes().next().expect("one node").name.to_string();
    assert_eq!(attach(&mut cluster, "shop/fallback", ""), SERVED);
    assert_eq!(attach(&mut cluster, "shop/local", "app.localhost"), SERVED);
    become_tenant(&mut cluster);
    for hostnames in ["", "localhost", "'*.localhost'", "10.0.0.1", node.as_str()] {
        assert_eq!(attach(&mut cluster, "team/a", hostnames), NOT_ALLOWED, "{hostnames}");
    }
    assert_eq!(attach(&mut cluster, "team/a", "team.test"), SERVED);
    assert_eq!(attach(&mut cluster, "shop/local", "app.localhost, shop.test"), SERVED);
    assert_eq!(attach(&mut cluster, "default/own", "localhost"), SERVED);
}

#[test]
fn a_route_without_hostnames_has_that_of_its_listener() {
    let mut cluster = shared("hostname: shop.test, ");
    become_tenant(&mut cluster);
    assert_eq!(attach(&mut cluster, "shop/a", ""), SERVED);
    for hostnames in ["", "shop.test", "'*.test'"] {
        assert_eq!(attach(&mut cluster, "team/a", hostnames), CONFLICT, "{hostnames}");
    }
}

#[test]
fn neither_a_listener_set_nor_a_route_takes_the_host_of_another_kind() {
    let mut cluster = shared("");
    let gateway =
        format!("listeners: [{{name: http, port: 80, {ALL}}}], allowedListeners: {{namespaces: {{from: All}}}}");
    set_gateway(&mut cluster, &gateway);
    assert_eq!(attach(&mut cluster, "shop/a", "shop.test"), SERVED);
    let listener = |host: &str| format!("{{name: a, port: 80, protocol: HTTP, hostname: {host}}}");
    set_listeners(&mut cluster, "team/a", &listener("shop.test"));
    let refused = conditions(&status(&cluster, "ListenerSet/team/a")["listeners"][0]);
    assert!(refused.ends_with("Conflicted=True/HostnameConflict"), "{refused}");
    set_listeners(&mut cluster, "team/a", &listener("team.test"));
    assert_eq!(attach(&mut cluster, "shop/b", "team.test"), CONFLICT);
}

#[test]
fn an_ingress_keeps_its_host_from_routes_and_listeners_on_every_port() {
    let mut cluster = public();
    assert!(ingress(&mut cluster, "shop/site", "site.shop.test"));
    for hostname in ["site.shop.test", "'*.shop.test'"] {
        assert_eq!(attach(&mut cluster, "team/a", hostname), CONFLICT, "{hostname}");
        let spec =
            format!("{{parentRefs: [{{name: edge, namespace: default}}], hostnames: [{hostname}], rules: [{{}}]}}");
        cluster.set_spec("TLSRoute/team/a", &spec);
        let refused = verdict(&cluster, "TLSRoute/team/a");
        assert!(refused.starts_with("Accepted=False/HostnameConflict"), "{refused}");
        assert!(!listen(&mut cluster, "team/a", hostname), "{hostname}");
    }
    assert_eq!(attach(&mut cluster, "shop/a", "site.shop.test"), SERVED);
    assert!(listen(&mut cluster, "shop/a", "site.shop.test"));
    let revision = cluster.state().revision();
    cluster.restart_gateway_controller();
    assert_eq!(cluster.state().revision(), revision);

    cluster.delete_custom("HTTPRoute/shop/a");
    cluster.delete_custom("ListenerSet/shop/a");
    assert_eq!(verdict(&cluster, "HTTPRoute/team/a"), CONFLICT);
    cluster.delete("Ingress/shop/site");
    assert_eq!(verdict(&cluster, "HTTPRoute/team/a"), SERVED);
}

#[test]
fn a_listener_set_that_precedes_its_gateway_takes_no_host_of_an_ingress() {
    let mut cluster = public();
    cluster.delete_custom("Gateway/edge");
    assert!(ingress(&mut cluster, "shop/site", "site.test"));
    set_listeners(
        &mut cluster,
        "team/a",
        "{name: a, port: 80, protocol: HTTP, hostname: site.test}",
    );
    set_public(&mut cluster);
    assert_eq!(edge(&cluster).listeners.len(), 3);
}

#[test]
fn an_ingress_of_an_admin_takes_a_host_out_of_a_wildcard() {
    let mut cluster = public();
    assert_eq!(attach(&mut cluster, "team/a", "'*.test'"), SERVED);
    assert_eq!(attach(&mut cluster, "shop/a", "site.test"), CONFLICT);
    assert!(ingress(&mut cluster, "shop/site", "site.test"));
    assert_eq!(verdict(&cluster, "HTTPRoute/shop/a"), SERVED);
    assert_eq!(attach(&mut cluster, "team/b", "site.test"), CONFLICT);
    assert_eq!(verdict(&cluster, "HTTPRoute/team/a"), SERVED);
}

#[test]
fn only_the_namespace_that_has_a_host_on_the_gateway_adds_an_ingress_for_it() {
    let mut cluster = public();
    assign(&mut cluster, "reserved.test=shop");
    assert_eq!(
        attach(&mut cluster, "shop/a", "shop.example.com, '*.shop.test'"),
        SERVED
    );
    become_tenant(&mut cluster);
    assert!(listen(&mut cluster, "shop/a", "set.test"));
    for host in ["shop.example.com", "a.shop.test", "set.test", "reserved.test"] {
        assert!(!ingress(&mut cluster, "team/site", host), "{host}");
        assert!(ingress(&mut cluster, "shop/site", host), "{host}");
    }

    // The Ingress would get the certificate of a listener that has not admitted the namespace.
    assert!(!ingress(&mut cluster, "team/site", "team.example.com"));
    let spec = "{parentRefs: [{name: edge, namespace: default, sectionName: http}], hostnames: [team.example.com]}";
    cluster.set_spec("HTTPRoute/team/a", spec);
    assert!(!ingress(&mut cluster, "team/site", "team.example.com"));
    assert_eq!(attach(&mut cluster, "team/a", "team.example.com"), SERVED);
    assert!(ingress(&mut cluster, "team/site", "team.example.com"));
}

#[test]
fn a_route_has_no_host_through_a_refused_listener() {
    let mut cluster = public();
    set_listeners(
        &mut cluster,
        "team/a",
        "{name: a, port: 443, protocol: HTTP, hostname: team.test}",
    );
    cluster.set_spec(
        "HTTPRoute/team/a",
        "{parentRefs: [{kind: ListenerSet, name: a}], hostnames: ['*.test']}",
    );
    assert_eq!(attach(&mut cluster, "shop/a", "shop.test"), SERVED);
}

#[test]
fn a_listener_set_has_the_certificate_of_its_own_namespace() {
    let mut cluster = public();
    add_certificate(&mut cluster, "Secret/team/cert");
    let listener = "{name: a, port: 443, protocol: HTTPS, hostname: team.test, tls: {certificateRefs: [{name: cert}]}}";
    set_listeners(&mut cluster, "team/a", listener);
    let gateway = edge(&cluster);
    let namespace = gateway.listeners[3].certificates[0].secret.namespace.as_ref();
    assert_eq!(namespace.map(ToString::to_string).as_deref(), Some("team"));
}

/// Isolates the namespace `team`, and gives it these hosts.
fn isolate(cluster: &mut Cluster, hosts: &[&str]) {
    isolate_with_ports(cluster, hosts, &[]);
}

fn isolate_with_ports(cluster: &mut Cluster, hosts: &[&str], ports: &[&str]) {
    let key = ResourceKey::new(Kind::Namespace, "", "team");
    let mut namespace = cluster.state().resource(&key).expect("the namespace is stored").clone();
    let isolation = Isolation {
        hosts: hosts.iter().map(|host| host.parse().expect("a host")).collect(),
        ports: ports.iter().map(|port| port.parse().expect("a port")).collect(),
        ..Isolation::default()
    };
    namespace.spec = Spec::Namespace(NamespaceSpec {
        isolation: Some(isolation),
        ..NamespaceSpec::default()
    });
    cluster.store([gantry_state::Object::Resource(namespace.into())]);
    cluster.wait(1);
}

#[test]
fn an_isolated_namespace_attaches_only_the_hosts_and_ports_that_it_was_given() {
    let mut cluster = public();
    isolate(&mut cluster, &["team.test"]);
    assert_eq!(attach(&mut cluster, "team/own", "team.test"), SERVED);
    for hostnames in ["", "other.test"] {
        assert!(attach(&mut cluster, "team/other", hostnames).starts_with("Accepted=False"));
    }
    isolate(&mut cluster, &["team.test", "other.test", "set.test"]);
    assert_eq!(verdict(&cluster, "HTTPRoute/team/other"), SERVED);
    for (listener, verdict) in [
        ("port: 80, hostname: set.test", "Accepted,"),
        ("port: 80, hostname: free.test", "Accepted=False/HostnameNotAllowed"),
        ("port: 8080, hostname: set.test", "Accepted=False/PortUnavailable"),
    ] {
        set_listeners(
            &mut cluster,
            "team/a",
            &format!("{{name: a, protocol: HTTP, {listener}}}"),
        );
        let found = conditions(&status(&cluster, "ListenerSet/team/a")["listeners"][0]);
        assert!(found.starts_with(verdict), "{listener}: {found}");
    }
}

#[test]
fn a_host_of_an_isolated_namespace_is_reserved_for_it() {
    let mut cluster = public();
    become_tenant(&mut cluster);
    assert_eq!(attach(&mut cluster, "shop/kept", "old.team.test"), SERVED);
    isolate(&mut cluster, &["*.team.test", "team.other.test"]);
    cluster.restart_gateway_controller();
    assert_eq!(verdict(&cluster, "HTTPRoute/shop/kept"), SERVED);
    for hostnames in ["'*.other.test'", "new.team.test"] {
        assert_eq!(attach(&mut cluster, "shop/a", hostnames), NOT_ALLOWED, "{hostnames}");
    }
    set_listeners(
        &mut cluster,
        "shop/a",
        "{name: a, port: 80, protocol: HTTP, hostname: set.team.test}",
    );
    let found = conditions(&status(&cluster, "ListenerSet/shop/a")["listeners"][0]);
    assert!(found.contains("HostnameNotAllowed"), "{found}");
    assert_eq!(attach(&mut cluster, "team/own", "team.other.test"), SERVED);

    isolate(&mut cluster, &["team.other.test"]);
    assert_eq!(verdict(&cluster, "HTTPRoute/shop/a"), SERVED);
}

#[test]
fn a_port_of_an_isolated_namespace_is_reserved_for_it() {
    let mut cluster = public();
    become_tenant(&mut cluster);
    let is_accepted = |cluster: &Cluster, set: &str| {
        conditions(&status(cluster, &format!("ListenerSet/{set}"))["listeners"][0]).starts_with("Accepted,")
    };
    set_listeners(&mut cluster, "shop/kept", "{name: a, port: 9000, protocol: TCP}");
    isolate_with_ports(&mut cluster, &[], &["9000-9002"]);
    set_listeners(&mut cluster, "shop/late", "{name: a, port: 9001, protocol: TCP}");
    set_listeners(&mut cluster, "team/own", "{name: a, port: 9002, protocol: TCP}");
    let accepted = ["shop/kept", "shop/late", "team/own"].map(|set| is_accepted(&cluster, set));
    assert_eq!(accepted, [true, false, true]);
    isolate_with_ports(&mut cluster, &[], &["9002-9003"]);
    assert!(is_accepted(&cluster, "shop/late"));

    set_gateway(&mut cluster, "listeners: [{name: own, port: 9003, protocol: TCP}]");
    assert!(!edge(&cluster).allows_node_ports);
}

#[test]
fn widening_a_listener_grants_a_route_no_further_host() {
    for hostnames in ["a.other.test, team.other.test", "'*.other.test'"] {
        let mut cluster = public();
        become_tenant(&mut cluster);
        isolate(&mut cluster, &["team.other.test"]);
        set_listeners(
            &mut cluster,
            "shop/a",
            "{name: a, port: 8080, protocol: HTTP, hostname: a.other.test}",
        );
        let spec = format!("{{parentRefs: [{{kind: ListenerSet, name: a}}], hostnames: [{hostnames}]}}");
        cluster.set_spec("HTTPRoute/shop/a", &spec);
        assert_eq!(verdict(&cluster, "HTTPRoute/shop/a"), SERVED, "{hostnames}");

        set_listeners(&mut cluster, "shop/a", "{name: a, port: 8080, protocol: HTTP}");
        let rules = native_route(&cluster, "shop", "httproute_a").unwrap_or_default().rules;
        let is_taken = rules.iter().any(|rule| rule.host.matches("team.other.test"));
        assert!(!is_taken, "{hostnames}: {rules:?}");
    }
}

#[test]
fn a_route_on_a_refused_listener_keeps_no_host_that_another_namespace_gets() {
    let mut cluster = public();
    become_tenant(&mut cluster);
    // The Gateway uses this port for TLS.
    set_listeners(&mut cluster, "shop/a", "{name: a, port: 8443, protocol: HTTP}");
    let spec = "{parentRefs: [{kind: ListenerSet, name: a}], hostnames: [a.other.test]}";
    cluster.set_spec("HTTPRoute/shop/a", spec);
    assert_eq!(attach(&mut cluster, "team/a", "a.other.test"), SERVED);

    set_listeners(&mut cluster, "shop/a", "{name: a, port: 8080, protocol: HTTP}");
    assert_eq!(verdict(&cluster, "HTTPRoute/shop/a"), CONFLICT);
    assert_eq!(native_route(&cluster, "shop", "httproute_a"), None);
}

#[test]
fn a_listener_cannot_take_the_native_name_of_another() {
    let mut cluster = public();
    set_listeners(
        &mut cluster,
        "shop/a",
        "{name: a/a.other.test, port: 8080, protocol: HTTP}",
    );
    let found = conditions(&status(&cluster, "ListenerSet/shop/a")["listeners"][0]);
    assert!(found.starts_with("Accepted=False/UnsupportedValue"), "{found}");
}

#[test]
fn an_editor_gets_a_wildcard_only_if_the_gateway_assigns_it() {
    let mut cluster = public();
    assign(&mut cluster, "*.team.test=team");
    become_tenant(&mut cluster);
    for (hostname, is_allowed) in [("'*.unused.test'", false), ("'*.team.test'", true)] {
        let expected = if is_allowed { SERVED } else { NOT_ALLOWED };
        assert_eq!(attach(&mut cluster, "team/a", hostname), expected);
        let listener = format!("{{name: a, port: 80, protocol: HTTP, hostname: {hostname}}}");
        set_listeners(&mut cluster, "team/a", &listener);
        let found = conditions(&status(&cluster, "ListenerSet/team/a")["listeners"][0]);
        assert_eq!(found.contains("HostnameNotAllowed"), !is_allowed, "{found}");
    }

    set_listeners(&mut cluster, "team/b", "{name: a, port: 8080, protocol: HTTP}");
    let spec = "{parentRefs: [{kind: ListenerSet, name: b}], hostnames: ['*.unused.test']}";
    cluster.set_spec("HTTPRoute/team/b", spec);
    assert_eq!(verdict(&cluster, "HTTPRoute/team/b"), NOT_ALLOWED);
}

#[test]
fn the_routes_of_a_gateway_are_checked_again_when_its_listener_is_widened() {
    for wider in ["hostname: '*.test', ", ""] {
        let mut cluster = shared("hostname: '*.shop.test', ");
        assert!(ingress(&mut cluster, "team/site", "team.test"));
        assert_eq!(attach(&mut cluster, "shop/wide", "'*.test'"), SERVED);
        assert_eq!(attach(&mut cluster, "shop/exact", "a.shop.test"), SERVED);

        set_gateway(
            &mut cluster,
            &format!("listeners: [{{name: http, port: 80, {wider}{ALL}}}]"),
        );
        assert_eq!(verdict(&cluster, "HTTPRoute/shop/wide"), CONFLICT, "{wider}");
        assert_eq!(native_route(&cluster, "shop", "httproute_wide"), None);
        let kept = native_route(&cluster, "shop", "httproute_exact").unwrap();
        assert_eq!(kept.attachments[0].listener, edge(&cluster).listeners[0].name);
    }
}

#[test]
fn a_preview_attaches_only_its_own_hosts() {
    let mut cluster = public();
    crate::previews::add_preview(&mut cluster);
    for (hostname, is_allowed) in [("pr-1.example.com", true), ("pr-2.example.com", false)] {
        assert_eq!(
            attach(&mut cluster, "pr-1/a", hostname) == SERVED,
            is_allowed,
            "{hostname}"
        );
        let listener = format!("{{name: a, port: 80, protocol: HTTP, hostname: {hostname}}}");
        set_listeners(&mut cluster, "pr-1/a", &listener);
        let found = conditions(&status(&cluster, "ListenerSet/pr-1/a")["listeners"][0]);
        assert_eq!(found.contains("HostnameNotAllowed"), !is_allowed, "{found}");
    }
}
