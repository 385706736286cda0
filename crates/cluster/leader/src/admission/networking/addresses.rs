//! The addresses of gateways, and the frontends and gateways that wait for a floating address or for ports of the nodes.
//!
//! **Invariant:** a gateway keeps its virtual IP, its target ports and the ports that it has on the nodes, whatever is written later.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

use gantry_model::cluster_network::POD_NETWORK;
use gantry_model::event::EventKind;
use gantry_model::resource::{FrontendNetwork, FrontendSpec, GatewaySpec, TrafficPolicy};
use gantry_model::spec::{PortMapping, PortSpec, Protocol};
use gantry_model::{ApiError, pools};
use gantry_reconcile::claims::{AddressAllocator, floating_address};
use gantry_state::{Claimant, NewEvent, Op, Source, State};

/// The ports on which ingress nodes listen for gateways. They are above Linux's ephemeral ports and the automatic published ones.
pub(crate) const TARGET_PORTS: RangeInclusive<u16> = 61_000..=u16::MAX;

/// Returns the frontend of a gateway, with everything that is allocated to it.
///
/// # Errors
/// Fails if a requested address cannot be used, or if no virtual IP or target port is free.
pub(crate) fn gateway_frontend(
    state: &State,
    gateway: Claimant<'_>,
    spec: &GatewaySpec,
) -> Result<FrontendSpec, ApiError> {
    let [vip, floating] = requested_addresses(state, gateway, spec)?;
    let traffic = TrafficPolicy {
        // One that requests only a virtual IP is internal.
        wants_floating_address: floating.is_some() || vip.is_none(),
        requested_floating_address: floating,
        ..TrafficPolicy::default()
    };
    let has_floating_address = match floating_address(state, gateway, &traffic) {
        Ok(address) => address.is_some(),
        Err(error) if floating.is_some() => return Err(error),
        Err(_) => false,
    };
    let mut frontend = FrontendSpec {
        networks: vec![FrontendNetwork {
            name: POD_NETWORK.to_string(),
            aliases: Vec::new(),
            address: vip,
        }],
        traffic: traffic.into(),
        ports: mappings(state, gateway, spec)?,
        ..FrontendSpec::default()
    };
    // Clients may still use the nodes' addresses after the cluster has got a floating pool.
    let is_on_nodes = state
        .frontend(gateway.id)
        .is_some_and(|stored| !stored.requested.is_empty());
    if spec.allows_node_ports && (is_on_nodes || !has_floating_address) {
        let (free, refusal) = node_ports(state, gateway, &frontend.ports);
        if is_on_nodes || refusal.is_none() {
            frontend.published = free;
        }
    }
    frontend.status = AddressAllocator::of(state).frontend(gateway, &frontend)?;
    Ok(frontend)
}

/// Returns the requested virtual IP and floating address.
fn requested_addresses(
    state: &State,
    gateway: Claimant<'_>,
    spec: &GatewaySpec,
) -> Result<[Option<Ipv4Addr>; 2], ApiError> {
    let service_pools = state.cluster().map_or(&[][..], |cluster| &cluster.config.service_pools);
    let is_virtual = |address: &Ipv4Addr| pools::containing(service_pools, *address).is_some();
    let (vips, floating): (Vec<Ipv4Addr>, Vec<Ipv4Addr>) = spec.addresses.iter().copied().partition(is_virtual);
    if vips.len() > 1 || floating.len() > 1 {
        let reason = "requests more than one virtual IP or more than one floating address";
        return Err(ApiError::invalid(gateway.object(), reason).hint(format!(
            "request at most one address of the service pool {}, and one of the floating pool",
            pools::list(service_pools)
        )));
    }
    Ok([vips.first().copied(), floating.first().copied()])
}

/// Maps each port of the listeners to its target port.
fn mappings(state: &State, gateway: Claimant<'_>, spec: &GatewaySpec) -> Result<Vec<PortMapping>, ApiError> {
    let stored = state
        .frontend(gateway.id)
        .into_iter()
        .flat_map(|stored| stored.vip_ports);
    let kept: BTreeMap<(Protocol, u16), u16> = stored
        .map(|mapping| ((mapping.protocol, mapping.port), mapping.target))
        .collect();
    let listeners = spec.listeners.iter();
    let ports: BTreeSet<(Protocol, u16)> = listeners
        .map(|listener| (listener.protocol.transport(), listener.port))
        .collect();
    // From an offset, so that concurrent writes rarely collide, and a node with outdated rules rarely reaches another gateway.
    let start = TARGET_PORTS.start() + (gateway.id.0 % TARGET_PORTS.len() as u64) as u16;
    let mut candidates = (start..=*TARGET_PORTS.end()).chain(*TARGET_PORTS.start()..start);
    let mapping = |(protocol, port): &(Protocol, u16)| {
        let is_free = |target: &u16| {
            !ports.contains(&(*protocol, *target))
                && state.publishers(*protocol, *target).next().is_none()
                && state
                    .port_reserved_for(gateway.namespace.as_str(), *protocol, *target)
                    .is_none()
        };
        let target = kept
            .get(&(*protocol, *port))
            .copied()
            .or_else(|| candidates.find(is_free));
        let exhausted = || {
            let reason = format!(
                "the gateways of the cluster have {} ports, which is the limit",
                TARGET_PORTS.len()
            );
            ApiError::exhausted(gateway.object(), reason)
                .hint("let listeners share ports by host name, or delete gateways")
        };
        Ok(PortMapping {
            name: None,
            protocol: *protocol,
            port: *port,
            target: target.ok_or_else(exhausted)?,
            target_name: None,
        })
    };
    ports.iter().map(mapping).collect()
}

/// Returns the ports that the gateway can publish on the nodes, and why it cannot publish the first of the others.
fn node_ports(state: &State, gateway: Claimant<'_>, mappings: &[PortMapping]) -> (Vec<PortSpec>, Option<ApiError>) {
    let mut allocator = AddressAllocator::of(state);
    let mut free = Vec::new();
    let mut refusal = None;
    for mapping in mappings {
        match allocator.ports(
            &gateway.object(),
            gateway.id,
            gateway.namespace,
            &[mapping.published(mapping.port)],
        ) {
            Ok(ports) => free.extend(ports),
            Err(error) => refusal = refusal.or(Some(error)),
        }
    }
    (free, refusal)
}

/// Returns why an admitted frontend or gateway lacks the floating address or the ports of the nodes that it asks for.
#[must_use]
pub fn pending_reason(state: &State, claimant: Claimant<'_>) -> Option<String> {
    let frontend = claimant.frontend()?;
    if let Err(error) = floating_address(state, claimant, frontend.traffic) {
        return Some(format!(
            "waits for a floating address: {}; {}",
            error.reason, error.hint
        ));
    }
    let wants_node_ports = matches!(claimant.source, Source::Gateway(spec) if spec.allows_node_ports)
        && frontend.floating_address.is_none()
        && frontend.requested.len() < frontend.vip_ports.len();
    let (_, refusal) = wants_node_ports.then(|| node_ports(state, claimant, frontend.vip_ports))?;
    Some(format!(
        "waits for its ports on the nodes: {}; for an address of its own outside the cluster, run `gantry cluster update \
         --add-floating-pool RANGE`",
        refusal?.reason
    ))
}

/// Returns the operation that records why a written frontend or gateway waits, unless it already did for that reason.
pub(crate) fn warning(state: &State, written: Claimant<'_>) -> Option<Op> {
    let reason = pending_reason(state, written)?;
    let known = state
        .claimant(written.id)
        .and_then(|stored| pending_reason(state, stored));
    (known.as_ref() != Some(&reason))
        .then(|| Op::Record(NewEvent::new(written.reference(), EventKind::Warning, reason)))
}
