//! The checks of Services, endpoints, Ingresses and NetworkPolicies that involve several fields.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::field::Field;
use crate::Json;
use crate::defaults::is_external;
use crate::json::is_empty;
use crate::kind::KubeKind;
use crate::syntax::parse_cidr;

/// Checks a whole object.
pub(super) fn check_kind(kind: KubeKind, field: &Field<'_>) {
    match kind {
        KubeKind::Service => {
            let spec = field.get("spec");
            addresses(&spec);
            // kube-apiserver allocates the addresses before it validates the rest.
            if spec
                .items("clusterIPs")
                .iter()
                .all(|address| address == "None" || address.text("").parse::<IpAddr>().is_ok())
            {
                ports(&spec);
                external_access(&spec);
            }
        }
        KubeKind::Endpoints => field.each("subsets").for_each(|subset| {
            if !subset.has("addresses") && !subset.has("notReadyAddresses") {
                subset.required("must specify `addresses` or `notReadyAddresses`");
            }
            port_names(&subset);
        }),
        KubeKind::EndpointSlice if field.text("addressType").starts_with("IPv") => {
            let addresses = field.each("endpoints").flat_map(|endpoint| endpoint.each("addresses"));
            addresses.for_each(|address| address.check("routable"));
        }
        KubeKind::Ingress => ingress(field),
        KubeKind::IngressClass => {
            let scope = field.text("spec.parameters.scope");
            let namespace = field.get("spec.parameters.namespace");
            namespace.required_if(
                scope == "Namespace" && namespace.is_null(),
                "when the scope is Namespace",
            );
            namespace.forbidden_if(scope == "Cluster", "must not be set when the scope is Cluster");
        }
        KubeKind::NetworkPolicy => {
            let types = field.get("spec.policyTypes");
            types.invalid_if(types.items("").len() > 2, "must not have more than two items");
        }
        _ => {}
    }
}

/// Checks the part of an object that a section is about.
pub(super) fn check(name: &str, field: &Field<'_>) {
    match name {
        "IngressPath" if field.has("pathType") => ingress_path(field),
        "Backend" => backend(field),
        "Peer" => peer(field),
        "PolicyPort" if field.has("endPort") => {
            let is_range = field
                .integer("port")
                .is_some_and(|first| Some(first) <= field.integer("endPort"));
            field
                .get("endPort")
                .invalid_if(!is_range, "needs a numeric port that is not greater");
        }
        _ => {}
    }
}

fn port_names(parent: &Field<'_>) {
    for port in parent.each("ports") {
        port.get("name")
            .required_if(parent.items("ports").len() > 1, "when there are several ports");
    }
}

fn ports(spec: &Field<'_>) {
    spec.get("ports")
        .required_if(spec["clusterIP"] != "None" && spec["type"] != "ExternalName", "");
    port_names(spec);
    let mut ports = BTreeSet::new();
    let mut node_ports = BTreeSet::new();
    for port in spec.each("ports") {
        let protocol = port.value.text("protocol");
        let node_port = port.get("nodePort");
        if !ports.insert((protocol, port.integer("port"))) {
            port.duplicate();
            // Both would be allocated the same node port.
            if spec.old.is_none() && node_port.is_null() && spec["type"] == "NodePort" {
                node_port.duplicate();
            }
        }
        if node_port
            .as_i64()
            .is_some_and(|number| !node_ports.insert((protocol, number)))
        {
            node_port.duplicate();
        }
        node_port.forbidden_if(
            spec["type"] == "ClusterIP",
            "may not be used when `type` is 'ClusterIP'",
        );
    }
}

fn addresses(spec: &Field<'_>) {
    if spec["type"] == "ExternalName" {
        for field in ["clusterIPs", "ipFamilies", "ipFamilyPolicy"] {
            spec.get(field)
                .forbidden_if(true, "may not be set for ExternalName services");
        }
        let name = spec.get("externalName");
        return match name.text("").strip_suffix('.').unwrap_or(name.text("")) {
            "" => name.required(""),
            text => name.check_text("subdomain", text),
        };
    }
    if let Some(first) = spec.each("clusterIPs").next() {
        spec.get("clusterIPs")
            .invalid_if(spec["clusterIP"] != *first, "the first element must match clusterIP");
        first.invalid_if(
            *first == "None" && spec["type"] != "ClusterIP",
            "may be None only for the type ClusterIP",
        );
        first.invalid_if(
            first.is_changed() && first.old.is_some_and(|old| !old.is_null()),
            "may not change once set",
        );
    }
    spec.each("clusterIPs")
        .filter(|address| **address != "None")
        .for_each(|address| address.check("ip"));
}

fn external_access(spec: &Field<'_>) {
    let is_balancer = spec["type"] == "LoadBalancer";
    let detail = "may only be used when `type` is 'LoadBalancer'";
    // The capital letter is in the path that Kubernetes reports.
    let ranges = spec
        .get("loadBalancerSourceRanges")
        .reported_at(&spec.get("LoadBalancerSourceRanges"));
    ranges.forbidden_if(!is_balancer, detail);
    ranges
        .each("")
        .for_each(|range| range.check_text("cidr", range.text("").trim()));
    spec.get("allocateLoadBalancerNodePorts")
        .forbidden_if(!is_balancer, detail);
    let class = spec.get("loadBalancerClass");
    class.forbidden_if(!is_balancer, detail);
    if is_balancer && spec.old.is_some_and(|old| old["type"] == "LoadBalancer") {
        class.immutable();
    }
    let policy = spec.get("externalTrafficPolicy");
    let health_check = spec.get("healthCheckNodePort");
    policy.invalid_if(
        !policy.is_null() && !is_external(spec),
        "may only be set for externally-accessible services",
    );
    let is_unused = !health_check.is_null() && (!is_balancer || *policy != "Local");
    health_check.invalid_if(
        is_unused,
        "needs the type LoadBalancer and the externalTrafficPolicy Local",
    );
    let allocated = spec.old.and_then(|old| old["healthCheckNodePort"].as_i64());
    let is_changed = allocated.is_some_and(|port| health_check.as_i64().is_some_and(|new| new != port));
    health_check.forbidden_if(is_changed && !is_unused, "field is immutable");
}

fn ingress(ingress: &Field<'_>) {
    let spec = ingress.get("spec");
    let key = "kubernetes.io/ingress.class";
    let class = ingress
        .get("metadata.annotations")
        .key(key)
        .reported_at(&ingress.get("annotations").get(key));
    let differs = !class.is_null() && spec.has("ingressClassName") && spec["ingressClassName"] != *class;
    class.invalid_if(
        differs && ingress.old.is_none(),
        "must match ingressClassName if both are set",
    );
    spec.invalid_if(
        !spec.has("rules") && !spec.has("defaultBackend"),
        "either `defaultBackend` or `rules` must be specified",
    );
    for host in spec.each("rules").map(|rule| rule.get("host")) {
        host.invalid_if(
            host.text("").parse::<IpAddr>().is_ok(),
            "must be a DNS name, not an IP address",
        );
    }
}

fn ingress_path(rule: &Field<'_>) {
    super::section("Backend", &rule.get("backend"));
    let path = rule.get("path");
    let text = path.text("");
    let is_literal = matches!(rule.text("pathType"), "Exact" | "Prefix");
    if is_literal || !text.is_empty() {
        path.check("absolute");
    }
    let has_dots = text.split('/').any(|part| matches!(part, "." | ".."));
    let is_ambiguous = has_dots || ["//", "%2f", "%2F"].iter().any(|part| text.contains(part));
    path.invalid_if(
        is_literal && is_ambiguous,
        "must not contain '//', '%2F', or the segments '.' and '..'",
    );
}

fn backend(backend: &Field<'_>) {
    backend.invalid_if(
        backend.has("service") == backend.has("resource"),
        "must specify either service or resource",
    );
    match (backend.has("service.port.name"), backend.has("service.port.number")) {
        (true, true) => backend.invalid("cannot set both port name and port number"),
        (false, false) if backend.has("service") => backend.required("port name or number is required"),
        _ => {}
    }
}

fn peer(peer: &Field<'_>) {
    if is_empty(peer) {
        peer.required("must specify a peer");
    }
    let has_selector = peer.has("podSelector") || peer.has("namespaceSelector");
    peer.forbidden_if(
        has_selector && peer.has("ipBlock"),
        "may not specify both ipBlock and another peer",
    );
    let Some((network, length)) = parse_cidr(peer.text("ipBlock.cidr")) else {
        return;
    };
    let prefix = |address: IpAddr| match address {
        IpAddr::V4(address) => (4, u128::from(address.to_bits()) >> (32 - length.min(32))),
        IpAddr::V6(address) => (6, address.to_bits().checked_shr(u32::from(128 - length)).unwrap_or(0)),
    };
    for except in peer.each("ipBlock.except") {
        let is_inside =
            parse_cidr(except.text("")).is_some_and(|inner| inner.1 > length && prefix(inner.0) == prefix(network));
        except.invalid_if(!is_inside, "must be a strict subset of `cidr`");
    }
}
