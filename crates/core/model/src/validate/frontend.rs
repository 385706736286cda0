//! Rules for frontends.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use super::field::Field;
use super::object::check_labels;
use super::service::{attachment, port};
use crate::DurationMs;
use crate::limits::{ITEMS_MAX, PORTS_PER_SERVICE_MAX, RULES_MAX};
use crate::net::METADATA_ADDRESSES;
use crate::resource::{FrontendSpec, TrafficPolicy};
use crate::spec::{EndpointMode, HostPattern, PORT_AUTO_MAX, PORT_AUTO_MIN, PortMapping, PortMode};

/// Maximum timeout of session affinity, as in Kubernetes.
const AFFINITY_TIMEOUT_MAX: DurationMs = DurationMs::secs(86_400);

pub(super) fn check_frontend(at: Field<'_>, spec: &FrontendSpec) {
    if spec.selector.is_empty() && !spec.is_on_pod_network() {
        at.key("selector")
            .reject_with("must not be empty", "select one service with gantry.service=NAME");
    }
    check_labels(at.key("selector"), &spec.selector);
    check_endpoints(at.key("endpoints"), spec);
    check_traffic(at.key("traffic"), &spec.traffic, spec.ports.len());
    if spec.endpoint_mode == EndpointMode::None {
        at.key("endpoint_mode").reject("must be vip or dnsrr");
    }
    if spec.networks.is_empty() {
        at.key("networks")
            .reject_with("must not be empty", "name a network of the selected services");
    }
    if let Some(name) = &spec.external_name
        && !(matches!(name.parse::<HostPattern>(), Ok(HostPattern::Exact(_))) && spec.is_on_pod_network())
    {
        at.key("external_name")
            .reject("must be a DNS name, and requires the pod network");
    }
    let mut networks = BTreeSet::new();
    at.key("networks").list(&spec.networks, RULES_MAX, |at, network| {
        at.key("name").identifier(&network.name);
        attachment(at, &network.attachment());
        if !networks.insert(network.name.clone()) {
            at.reject(format_args!("duplicate network '{}'", network.name));
        }
    });
    let mut ports = BTreeSet::new();
    at.key("ports").list(&spec.ports, PORTS_PER_SERVICE_MAX, |at, mapping| {
        at.key("port").port(mapping.port);
        at.key("target").port(mapping.target);
        if let Some(name) = &mapping.target_name {
            at.key("target_name").identifier(name);
        }
        if !ports.insert((mapping.protocol, mapping.port)) {
            at.reject(format_args!("duplicate port {}/{}", mapping.port, mapping.protocol));
        }
    });
    at.key("published")
        .list(&spec.published, PORTS_PER_SERVICE_MAX, |at, published| {
            port(at, published);
            if published.mode == PortMode::Host {
                let hint = "publish it in the service, since it affects placement";
                at.key("mode")
                    .reject_with("a frontend cannot have a host-mode port", hint);
            }
            let is_mapped =
                |mapping: &PortMapping| mapping.name == published.name && mapping.protocol == published.protocol;
            if !spec.endpoints.is_empty() && !spec.ports.iter().any(is_mapped) {
                at.key("name")
                    .reject("must be that of a port of the frontend, because it has endpoints");
            }
        });
}

fn check_traffic(at: Field<'_>, traffic: &TrafficPolicy, ports: usize) {
    at.key("affinity_timeout")
        .within(traffic.affinity_timeout, DurationMs::secs(1)..=AFFINITY_TIMEOUT_MAX);
    let automatic = PORT_AUTO_MIN..=PORT_AUTO_MAX;
    if traffic.health_check_port.is_some_and(|port| !automatic.contains(&port)) {
        at.key("health_check_port")
            .reject(format_args!("must be from {PORT_AUTO_MIN} to {PORT_AUTO_MAX}"));
    }
    let addresses = Vec::from_iter(traffic.external_addresses.iter().copied());
    // Each address has every port.
    let addresses_max = RULES_MAX.min(PORTS_PER_SERVICE_MAX / ports.max(1));
    at.key("external_addresses")
        .list(&addresses, addresses_max, |at, address| check_routable(at, *address));
    at.key("allowed_clients")
        .count(traffic.allowed_clients.len(), RULES_MAX);
    if traffic.requested_floating_address.is_some() && !traffic.wants_floating_address {
        at.key("requested_floating_address")
            .reject("requires wants_floating_address");
    }
    if traffic.wants_floating_address && ports == 0 {
        at.key("wants_floating_address")
            .reject("requires a frontend with ports");
    }
}

/// Rejects an address with a special meaning in a node's own network namespace, where the rules for it apply.
fn check_routable(at: Field<'_>, address: Ipv4Addr) {
    let is_local = address.is_loopback() || address.is_link_local() || address.octets()[0] == 0;
    if is_local || address.is_multicast() || address.is_broadcast() || METADATA_ADDRESSES.contains(&address.into()) {
        at.reject(format_args!(
            "{address} is a loopback, link-local, multicast or metadata address"
        ));
    }
}

fn check_endpoints(at: Field<'_>, spec: &FrontendSpec) {
    if !spec.endpoints.is_empty() && (!spec.is_on_pod_network() || spec.networks.len() > 1) {
        at.reject("requires a frontend that is only on the pod network");
    }
    let mut addresses = BTreeSet::new();
    at.list(&spec.endpoints, ITEMS_MAX, |at, endpoint| {
        let address = endpoint.address;
        check_routable(at.key("address"), address);
        if !addresses.insert(address) {
            at.reject(format_args!("duplicate address {address}"));
        }
        let ports: Vec<u16> = endpoint.ports.values().copied().collect();
        at.key("ports")
            .list(&ports, PORTS_PER_SERVICE_MAX, |at, number| at.port(*number));
        if let Some(hostname) = &endpoint.hostname {
            at.key("hostname").identifier(hostname);
        }
    });
}
