//! Protects the nodes' HTTP ingress ports from being published by services.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::spec::{PortMode, PortSpec, Protocol};
use gantry_model::{ApiError, Cause, ErrorCode, ServiceId};
use gantry_state::{Claimant, State};

/// Checks that requests can reach the ingress. A service that publishes an ingress port receives all of its traffic,
/// including requests meant for other services' rules. Existing conflicts are tolerated.
///
/// # Errors
/// Fails if storing the `decided` services would create such a conflict.
pub(super) fn check_ingress<'a>(
    state: &'a State,
    decided: impl IntoIterator<Item = Claimant<'a>>,
) -> Result<(), ApiError> {
    let decided: BTreeMap<ServiceId, Claimant<'_>> =
        decided.into_iter().map(|claimant| (claimant.id, claimant)).collect();
    if decided
        .values()
        .all(|claimant| published_ports(*claimant).next().is_none() && !has_rules(*claimant))
    {
        return Ok(());
    }
    let ports: BTreeSet<u16> = state.nodes().flat_map(|node| &node.facts.ingress).copied().collect();
    if !decided.values().any(|claimant| may_conflict(*claimant, &ports)) {
        return Ok(());
    }
    // Only a claimant that publishes an ingress port conflicts with all rules.
    let mut others: Vec<Claimant<'_>> = Vec::new();
    if decided
        .values()
        .any(|claimant| !taken_ports(*claimant, &ports).is_empty())
    {
        others.extend(state.claimants_with_routes());
    }
    for port in &ports {
        others.extend(state.publishers(Protocol::Tcp, *port).map(|(publisher, _)| publisher));
    }
    let others = others
        .into_iter()
        .filter(|claimant| !decided.contains_key(&claimant.id));
    let relevant: Vec<Claimant<'_>> = decided
        .values()
        .copied()
        .chain(others)
        .filter(|claimant| may_conflict(*claimant, &ports))
        .collect();
    let all_routed: Vec<Claimant<'_>> = relevant
        .iter()
        .copied()
        .filter(|claimant| has_rules(*claimant))
        .collect();
    let newly_routed: Vec<Claimant<'_>> = all_routed
        .iter()
        .copied()
        .filter(|claimant| !state.claimant(claimant.id).is_some_and(has_rules))
        .collect();
    for publisher in &relevant {
        let now = taken_ports(*publisher, &ports);
        let before = state.claimant(publisher.id).map(|stored| taken_ports(stored, &ports));
        let Some(first) = now.first() else { continue };
        let new = now.difference(&before.unwrap_or_default()).next().copied();
        if let Some(port) = new
            && let Some(routed) = all_routed.iter().find(|claimant| claimant.id != publisher.id)
        {
            let owner = routed.object();
            let reason = format!("port {port}/tcp is the ingress port that serves the rules of {owner}");
            return Err(ApiError::about(ErrorCode::Conflict, publisher.reference(), reason)
                .caused_by(Cause::Taken)
                .hint("give it an ingress rule as well (x-gantry.ingress), or publish another port"));
        }
        if let Some(routed) = newly_routed.iter().find(|claimant| claimant.id != publisher.id) {
            let owner = publisher.object();
            let reason = format!("its ingress rules would receive no requests: {owner} publishes port {first}");
            return Err(ApiError::conflict(routed.object(), reason)
                .hint("have that service publish another port, or give it an ingress rule instead"));
        }
    }
    Ok(())
}

/// Whether a claimant can be part of a conflict: it has ingress rules, or publishes one of the ingress `ports`.
fn may_conflict(claimant: Claimant<'_>, ports: &BTreeSet<u16>) -> bool {
    !claimant.is_deleting() && (has_rules(claimant) || !taken_ports(claimant, ports).is_empty())
}

/// Returns those of the ingress's `ports` whose traffic the claimant would receive.
fn taken_ports(claimant: Claimant<'_>, ports: &BTreeSet<u16>) -> BTreeSet<u16> {
    let open = published_ports(claimant).filter(|port| takes_ingress_traffic(port));
    open.filter_map(|port| port.published)
        .filter(|port| ports.contains(port))
        .collect()
}

/// Whether the port is published for TCP on every node. One that is bound to loopback takes no ingress traffic.
fn takes_ingress_traffic(port: &PortSpec) -> bool {
    let is_local = port.host_ip.is_some_and(|address| address.is_loopback());
    port.mode == PortMode::Ingress && port.protocol == Protocol::Tcp && !is_local
}

/// Iterates over the ports that it takes on the nodes. A gateway shares those of the ingress.
fn published_ports(claimant: Claimant<'_>) -> impl Iterator<Item = &PortSpec> {
    let frontend = claimant.frontend().filter(|frontend| !frontend.is_gateway).into_iter();
    frontend.flat_map(|frontend| {
        frontend
            .published
            .iter()
            .filter(move |port| !frontend.is_floating(port))
    })
}

fn has_rules(claimant: Claimant<'_>) -> bool {
    claimant.default_rules().next().is_some()
}
