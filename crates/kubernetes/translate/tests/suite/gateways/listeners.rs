//! Gateways and ListenerSets.

use gantry_kube_objects::Json;

use super::{
    HTTP, add_authority, add_certificate, become_tenant, conditions, edge, native_route, set_gateway, set_listeners,
    start, status, verdict,
};
use crate::cluster::Cluster;

const HEALTHY: &str = "Accepted, Programmed, ResolvedRefs";
const TLS: &str = "tls: {certificateRefs: [{name: cert}]}";
const WITH_SETS: &str = "allowedListeners: {namespaces: {from: All}}";

fn listener(cluster: &Cluster, object: &str, index: usize) -> String {
    conditions(&status(cluster, object)["listeners"][index])
}

fn served(cluster: &Cluster) -> Vec<String> {
    Vec::from_iter(edge(cluster).listeners.into_iter().map(|listener| listener.name))
}

fn addresses(cluster: &Cluster) -> Vec<String> {
    let status = status(cluster, "Gateway/edge");
    Vec::from_iter(
        status
            .items("addresses")
            .iter()
            .map(|address| address.text("value").to_string()),
    )
}

#[test]
fn a_gateway_is_accepted_if_any_listener_is_usable() {
    let unknown = "{name: odd, port: 99, protocol: example.com/odd}";
    let mut cluster = start(&format!("{HTTP}, {unknown}"));
    let gateway = status(&cluster, "Gateway/edge");
    assert_eq!(
        conditions(&gateway),
        "Accepted=True/ListenersNotValid, Programmed, ResolvedRefs"
    );
    assert_eq!(listener(&cluster, "Gateway/edge", 0), HEALTHY);
    assert!(listener(&cluster, "Gateway/edge", 1).starts_with("Accepted=False/UnsupportedProtocol"));
    let kinds = [0, 1].map(|index| gateway["listeners"][index].items("supportedKinds").len());
    assert_eq!(kinds, [2, 0]);

    let virtual_ip = addresses(&cluster).pop();
    for (fields, expected) in [
        (format!("listeners: [{unknown}]"), "ListenersNotValid"),
        (
            format!("listeners: [{HTTP}], infrastructure: {{parametersRef: {{kind: Odd, name: a}}}}"),
            "InvalidParameters",
        ),
        (
            format!("listeners: [{HTTP}], addresses: [{{type: Hostname, value: a.test}}]"),
            "UnsupportedAddress",
        ),
    ] {
        set_gateway(&mut cluster, &fields);
        let found = conditions(&status(&cluster, "Gateway/edge"));
        assert!(
            found.starts_with(&format!("Accepted=False/{expected}, Programmed=False/Invalid")),
            "{found}"
        );
        assert_eq!(
            (served(&cluster).len(), addresses(&cluster).pop()),
            (0, virtual_ip.clone())
        );
    }
}

#[test]
fn conflicting_listeners_of_one_object_all_lose() {
    let cluster = start(&format!(
        "{HTTP}, {{name: https, port: 80, protocol: HTTPS, {TLS}}}, {{name: udp, port: 80, protocol: UDP}},
         {{name: a, port: 443, protocol: HTTPS, hostname: a.test, {TLS}}},
         {{name: same, port: 443, protocol: TLS, hostname: a.test, tls: {{mode: Passthrough}}}},
         {{name: b, port: 443, protocol: HTTPS, hostname: b.test, {TLS}}},
         {{name: c, port: 443, protocol: TLS, hostname: c.test, tls: {{mode: Passthrough}}}}"
    ));
    assert_eq!(served(&cluster), ["udp", "b", "c"]);
    for (index, reason) in [(0, "Protocol"), (1, "Protocol"), (3, "Hostname"), (4, "Hostname")] {
        let found = listener(&cluster, "Gateway/edge", index);
        assert!(found.ends_with(&format!("Conflicted=True/{reason}Conflict")), "{found}");
    }
}

#[test]
fn a_listener_without_a_usable_certificate_keeps_its_host() {
    let mut cluster =
        start("{name: a, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: cert, namespace: team}]}}");
    let expect = |cluster: &Cluster, reason: &str| {
        let expected = format!("Accepted, Programmed=False/Invalid, ResolvedRefs=False/{reason}");
        assert_eq!(listener(cluster, "Gateway/edge", 0), expected);
        assert_eq!(edge(cluster).listeners[0].certificates, []);
    };
    expect(&cluster, "RefNotPermitted");
    let grant = "{from: [{group: gateway.networking.k8s.io, kind: Gateway, namespace: default}], to: [{group: '', kind: Secret}]}";
    cluster.set_spec("ReferenceGrant/team/a", grant);
    expect(&cluster, "InvalidCertificateRef");
    cluster.apply("Secret/team/cert", "stringData: {tls.crt: a, tls.key: b}");
    expect(&cluster, "InvalidCertificateRef");
    add_certificate(&mut cluster, "Secret/team/cert");
    assert_eq!(listener(&cluster, "Gateway/edge", 0), HEALTHY);
    let secret = edge(&cluster).listeners[0].certificates[0].secret.clone();
    assert_eq!(secret.namespace.map(|name| name.to_string()).as_deref(), Some("team"));
    cluster.delete_custom("ReferenceGrant/team/a");
    expect(&cluster, "RefNotPermitted");

    set_gateway(&mut cluster, "listeners: [{name: a, port: 443, protocol: HTTPS}]");
    expect(&cluster, "InvalidCertificateRef");
}

#[test]
fn a_listener_accepts_no_client_while_their_ca_is_missing() {
    let mut cluster = start(HTTP);
    set_gateway(
        &mut cluster,
        &format!(
            "listeners: [{{name: a, port: 443, protocol: HTTPS, {TLS}}}, {{name: b, port: 8443, protocol: HTTPS, {TLS}}}],
             tls: {{frontend: {{default: {{validation: {{caCertificateRefs: [{{kind: ConfigMap, name: ca}}]}}}},
                                perPort: [{{port: 8443, tls: {{}}}}]}}}}"
        ),
    );
    assert_eq!(
        listener(&cluster, "Gateway/edge", 0),
        "Accepted=False/NoValidCACertificate, Programmed=False/NoValidCACertificate, ResolvedRefs=False/InvalidCACertificateRef"
    );
    let certificates = |cluster: &Cluster| [0, 1].map(|index| edge(cluster).listeners[index].certificates.len());
    assert_eq!(certificates(&cluster), [0, 1]);
    add_authority(&mut cluster, "ConfigMap/ca");
    assert_eq!(certificates(&cluster), [1, 1]);
    let validation = edge(&cluster)
        .listeners
        .remove(0)
        .client_validation
        .expect("clients are verified");
    assert!(gantry_pki::Validity::from_pem(&validation.ca).is_ok() && !validation.ca.contains("KEY"));
    assert_eq!(edge(&cluster).listeners[1].client_validation, None);
}

#[test]
fn a_gateway_with_an_unusable_address_stays_where_it_is() {
    let mut cluster = start(HTTP);
    let before = addresses(&cluster);
    assert_eq!((before.len(), before[0].as_str()), (2, "192.0.2.1"));
    let request = |cluster: &mut Cluster, address: &str| {
        let listeners = format!("listeners: [{HTTP}, {{name: new, port: 81, protocol: HTTP}}]");
        set_gateway(cluster, &format!("{listeners}, addresses: [{{value: {address}}}]"));
        conditions(&status(cluster, "Gateway/edge"))
    };
    let refused = request(&mut cluster, "203.0.113.1");
    assert_eq!(refused, "Accepted, Programmed=False/AddressNotUsable, ResolvedRefs");
    assert_eq!((addresses(&cluster), served(&cluster).len()), (before, 1));

    let taken = cluster.get("Service/web").text("spec.clusterIP").to_string();
    assert_eq!(request(&mut cluster, &taken), refused);
    cluster.delete("Service/web");
    assert_eq!(conditions(&status(&cluster, "Gateway/edge")), HEALTHY);
    assert_eq!(addresses(&cluster), [taken]);
}

#[test]
fn only_an_administrator_opens_a_low_port_on_the_nodes() {
    let mut cluster = start(HTTP);
    let admin = cluster.principal.clone();
    become_tenant(&mut cluster);
    set_gateway(
        &mut cluster,
        &format!("listeners: [{HTTP}, {{name: high, port: 8080, protocol: HTTP}}]"),
    );
    assert!(edge(&cluster).allows_node_ports);
    let ssh = "{name: ssh, port: 22, protocol: TCP}";
    set_gateway(&mut cluster, &format!("listeners: [{HTTP}, {ssh}]"));
    assert!(edge(&cluster).allows_node_ports && served(&cluster) == ["http"]);
    set_gateway(&mut cluster, &format!("listeners: [{ssh}]"));
    assert!(!edge(&cluster).allows_node_ports && served(&cluster) == ["ssh"]);
    cluster.principal = admin;
    set_gateway(&mut cluster, &format!("listeners: [{ssh}], {WITH_SETS}"));
    assert!(
        !edge(&cluster).allows_node_ports,
        "the administrator has not added the port"
    );
    set_gateway(&mut cluster, "listeners: [{name: api, port: 7420, protocol: TCP}]");
    assert!(!edge(&cluster).allows_node_ports, "it is the servers' port");

    set_gateway(&mut cluster, &format!("listeners: [{HTTP}], {WITH_SETS}"));
    become_tenant(&mut cluster);
    let listeners =
        format!("{{name: ssh, port: 22, protocol: TCP}}, {{name: https, port: 443, protocol: HTTPS, {TLS}}}");
    set_listeners(&mut cluster, "a", &listeners);
    assert!(listener(&cluster, "ListenerSet/a", 0).starts_with("Accepted=False/PortUnavailable"));
    assert_eq!(served(&cluster), ["http", "default/a/https"]);
    assert!(edge(&cluster).allows_node_ports);
}

#[test]
fn nothing_in_the_body_of_a_gateway_is_an_approval() {
    let mut cluster = start(HTTP);
    become_tenant(&mut cluster);
    set_gateway(&mut cluster, "listeners: [{name: smtp, port: 25, protocol: TCP}]");
    // The removed port loses its approval.
    set_gateway(&mut cluster, &format!("listeners: [{HTTP}]"));
    assert!(!edge(&cluster).allows_node_ports);
    cluster.set_custom("Gateway/edge", "settings", "[80/tcp]");
    cluster.set_custom("Gateway/edge", "status", "{settings: [80/tcp]}");
    assert_eq!(cluster.get_custom("Gateway/edge").strings("settings"), ["80/tcp"]);
    assert!(!edge(&cluster).allows_node_ports);
}

#[test]
fn listener_sets_attach_where_they_are_allowed_and_the_older_one_keeps_a_host() {
    let mut cluster = start(HTTP);
    let shop = "{name: shop, port: 80, protocol: HTTP, hostname: shop.test}";
    set_listeners(&mut cluster, "team/older", shop);
    cluster.set_spec("HTTPRoute/team/a", "{parentRefs: [{kind: ListenerSet, name: older}]}");
    let refused = "Accepted=False/NotAllowed, Programmed=False/NotAllowed";
    assert_eq!(conditions(&status(&cluster, "ListenerSet/team/older")), refused);
    assert!(verdict(&cluster, "HTTPRoute/team/a").starts_with("Accepted=False/NoMatchingParent"));

    cluster.skip(1);
    set_listeners(
        &mut cluster,
        "newer",
        &format!("{shop}, {{name: tcp, port: 80, protocol: TCP}}"),
    );
    set_gateway(&mut cluster, &format!("listeners: [{HTTP}], {WITH_SETS}"));
    assert_eq!(served(&cluster), ["http", "team/older/shop/shop.test"]);
    assert_eq!(status(&cluster, "Gateway/edge")["attachedListenerSets"], 1);
    assert_eq!(
        status(&cluster, "ListenerSet/team/older")["listeners"][0]["attachedRoutes"],
        1
    );
    let route = native_route(&cluster, "team", "httproute_a").expect("it is attached");
    assert_eq!(
        route.attachments[0].to_string(),
        "default/edge:team/older/shop/shop.test"
    );
    assert_eq!(
        conditions(&status(&cluster, "ListenerSet/newer")),
        "Accepted=False/ListenersNotValid, Programmed=False/ListenersNotValid"
    );

    cluster.delete_custom("ListenerSet/team/older");
    assert_eq!(served(&cluster), ["http", "default/newer/shop/shop.test"]);
    assert_eq!(native_route(&cluster, "team", "httproute_a"), None);
}

#[test]
fn a_listener_orders_its_certificate_only_by_dns() {
    let https = |options: &str| {
        let tls = format!("tls: {{options: {{gantry.io/acme: ops@shop.test, {options}}}}}");
        format!("{{name: https, port: 443, protocol: HTTPS, hostname: a.shop.test, {tls}}}")
    };
    let by_dns = https("gantry.io/acme-dns: provider");
    let mut cluster = start(&by_dns);
    let [certificate] = edge(&cluster).listeners[0]
        .certificates
        .clone()
        .try_into()
        .expect("it has one");
    assert_eq!(certificate.secret.source.as_str(), "tls-a.shop.test");
    assert_eq!(
        listener(&cluster, "Gateway/edge", 0),
        "Accepted, Programmed=False/Pending, ResolvedRefs"
    );
    add_certificate(&mut cluster, "Secret/tls-a.shop.test");
    assert_eq!(listener(&cluster, "Gateway/edge", 0), HEALTHY);

    set_gateway(
        &mut cluster,
        &format!("{WITH_SETS}, listeners: [{HTTP}, {}]", https("")),
    );
    assert!(listener(&cluster, "Gateway/edge", 1).ends_with("ResolvedRefs=False/InvalidCertificateRef"));
    set_gateway(&mut cluster, &format!("{WITH_SETS}, listeners: [{HTTP}]"));
    set_listeners(&mut cluster, "more", &by_dns);
    assert!(listener(&cluster, "ListenerSet/more", 0).ends_with("ResolvedRefs=False/InvalidCertificateRef"));
}
