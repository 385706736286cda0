//! The traffic policy of a Service: session affinity, local endpoints, external IPs and the clients of its load balancer.

use std::net::{IpAddr, Ipv4Addr};

use gantry_kube_objects::{FieldError, Json, parse_cidr};
use gantry_model::DurationMs;
use gantry_model::net::Ipv4Net;
use gantry_model::resource::TrafficPolicy;
use serde_json::Value;

use super::number;

/// The annotation that preceded `spec.loadBalancerSourceRanges`.
const ANNOTATION_SOURCE_RANGES: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";
/// The label that leaves a Service to another proxy than kube-proxy.
const LABEL_PROXY_NAME: &str = "service.kubernetes.io/service-proxy-name";
/// The label of the endpoints of a headless Service. kube-proxy also skips a Service that has it.
pub(super) const LABEL_HEADLESS: &str = "service.kubernetes.io/headless";

/// Returns the policy of a defaulted Service.
pub(super) fn policy(service: &Value) -> Result<TrafficPolicy, FieldError> {
    let spec = &service["spec"];
    if spec["type"] == "ExternalName" || spec["clusterIP"] == "None" {
        return Ok(TrafficPolicy::default());
    }
    let labels = service.at("metadata.labels");
    let timeout_s = spec.at("sessionAffinityConfig.clientIP.timeoutSeconds").as_u64();
    let mut policy = TrafficPolicy {
        affinity_timeout: timeout_s.map(DurationMs::secs),
        is_internal_local: spec["internalTrafficPolicy"] == "Local",
        is_external_local: spec["externalTrafficPolicy"] == "Local",
        health_check_port: number(&spec["healthCheckNodePort"]),
        has_other_proxy: labels.get(LABEL_PROXY_NAME).or(labels.get(LABEL_HEADLESS)).is_some(),
        ..TrafficPolicy::default()
    };
    for (index, address) in spec.items("externalIPs").iter().enumerate() {
        let reason = "must be an IPv4 address: over IPv6, a Service answers only at the addresses of the nodes";
        let parsed = address.text("").parse::<Ipv4Addr>();
        let parsed = parsed.map_err(|_| FieldError::invalid(format!("spec.externalIPs[{index}]"), address, reason))?;
        policy.external_addresses.insert(parsed);
    }
    if let Some(clients) = allowed_clients(service)? {
        let ports = spec.items("ports").iter();
        policy.restricted_ports = ports.filter_map(|port| number(&port["port"])).collect();
        policy.allowed_clients = clients;
    }
    Ok(policy)
}

/// Returns the IPv4 clients of a load balancer; `None` if it accepts all.
fn allowed_clients(service: &Value) -> Result<Option<Vec<Ipv4Net>>, FieldError> {
    let annotation = &service.at("metadata.annotations")[ANNOTATION_SOURCE_RANGES];
    let (path, ranges) = match service.strings("spec.loadBalancerSourceRanges").join(",") {
        ranges if ranges.is_empty() => (
            format!("metadata.annotations[{ANNOTATION_SOURCE_RANGES}]"),
            annotation.text("").to_string(),
        ),
        ranges => ("spec.loadBalancerSourceRanges".to_string(), ranges),
    };
    if ranges.trim().is_empty() {
        return Ok(None);
    }
    if service.text("spec.type") != "LoadBalancer" {
        let reason = "may only be used when `type` is 'LoadBalancer'";
        return Err(FieldError::forbidden(path, reason));
    }
    let mut clients = Vec::new();
    for range in ranges.split(',').map(str::trim) {
        match parse_cidr(range) {
            Some((IpAddr::V4(_), 0)) => return Ok(None),
            Some((IpAddr::V4(address), prefix)) => clients.push(Ipv4Net::new(address, prefix)),
            Some((IpAddr::V6(_), _)) => {}
            None => {
                let reason = "must be a valid CIDR value, such as 192.0.2.0/24";
                return Err(FieldError::invalid(path, &Value::from(range), reason));
            }
        }
    }
    Ok(Some(clients))
}
