//! Admission of stored frontends, routes and gateways, with the allocators that services use.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use gantry_model::resource::{FrontendSpec, Kind, Resource, ResourceKey, Spec};
use gantry_model::spec::{EndpointMode, IngressRule, Protocol};
use gantry_model::system_ports::{self, SERVER_USE};
use gantry_model::version::ClusterVersion;
use gantry_model::{ApiError, Name, ReplicaId, pools};
use gantry_reconcile::claims::{AddressAllocator, RouteAllocator, check_conflicts};
use gantry_state::{Claim, Claimant, Source, State};

use super::addresses;

/// Sets the status of a frontend, route or gateway that has its uid. Other kinds are returned unchanged.
pub(crate) fn allocate(state: &State, mut resource: Resource) -> Result<Resource, ApiError> {
    let Some(requested) = Claimant::of_resource(&resource) else {
        return Ok(resource);
    };
    let mut spec = resource.spec.clone();
    if let Spec::Frontend(frontend) = &mut spec {
        check_addresses(state, requested, frontend)?;
        bind_endpoints(state, requested, frontend)?;
        frontend.status = AddressAllocator::of(state).frontend(requested, frontend)?;
    } else if let Spec::Route(route) = &mut spec {
        RouteAllocator::of(state).claim_route(requested)?;
        let stored = state.claimant(requested.id);
        // A rule that the frontend no longer matches must not block changes of the metadata.
        if !resource.is_derived() && !stored.is_some_and(|stored| stored.rules().eq(requested.rules())) {
            check_ports(state, requested)?;
        }
        route.certificates = stored.and_then(Claimant::certificates).cloned().unwrap_or_default();
    } else if let Spec::Gateway(gateway) = &mut spec {
        gateway.status.frontend = addresses::gateway_frontend(state, requested, gateway)?;
        let stored = state.claimant(requested.id).and_then(Claimant::certificates);
        gateway.certificates = stored.cloned().unwrap_or_default();
    }
    // The status in the request does not count as a change.
    if let Some(stored) = state.resource(&resource.key()) {
        resource.metadata.generation = stored.metadata.generation + u64::from(stored.spec != spec);
    }
    resource.spec = spec;
    check_conflicts(state, Claimant::of_resource(&resource))?;
    Ok(resource)
}

/// Checks that the requested virtual IPs are in the service pool, the only addresses that have port mappings, and that the external
/// addresses are in no pool.
fn check_addresses(state: &State, frontend: Claimant<'_>, spec: &FrontendSpec) -> Result<(), ApiError> {
    let Some(config) = state.cluster().map(|cluster| &cluster.config) else {
        return Ok(());
    };
    if spec.traffic.resolves_to_ipv6 && config.version < ClusterVersion::TRIALS {
        let reason = format!("IPv6 addresses require cluster version {}", ClusterVersion::TRIALS);
        return Err(ApiError::invalid(frontend.object(), reason).hint("finish the upgrade of the cluster"));
    }
    let service_pools = &config.service_pools;
    let all_pools = [config.replica_pools.as_slice(), service_pools.as_slice()].concat();
    for address in &spec.traffic.external_addresses {
        if let Some(pool) = pools::containing(&all_pools, *address) {
            let reason = format!("external address {address} is in the cluster's pool {pool}");
            return Err(ApiError::invalid(frontend.object(), reason).hint("name an address that is routed to a node"));
        }
        if config.floating_pool.contains(address) {
            let reason = format!("external address {address} is in the floating pool");
            return Err(ApiError::invalid(frontend.object(), reason).hint("request it as the floating address"));
        }
    }
    let mut requested = spec.networks.iter().filter_map(|attachment| attachment.address);
    match requested.find(|address| pools::containing(service_pools, *address).is_none()) {
        Some(address) => {
            let reason = format!(
                "address {address} is not in the service pool {}",
                pools::list(service_pools)
            );
            Err(ApiError::invalid(frontend.object(), reason))
        }
        None => Ok(()),
    }
}

/// Records which replica has each listed address. An address that was listed before stays with its replica unless one of the namespace
/// has it now, so a later write, even by an admin, does not hand it to another namespace's.
fn bind_endpoints(state: &State, frontend: Claimant<'_>, spec: &mut FrontendSpec) -> Result<(), ApiError> {
    let listed = state.frontend(frontend.id).into_iter().flat_map(|stored| stored.listed);
    let stored: BTreeMap<Ipv4Addr, Option<ReplicaId>> =
        listed.map(|endpoint| (endpoint.address, endpoint.replica)).collect();
    // A translated connection is not translated again, but a name can resolve to a virtual IP.
    let is_translated = spec.endpoint_mode == EndpointMode::Vip || !spec.published.is_empty();
    for endpoint in &mut spec.endpoints {
        let address = endpoint.address;
        let earlier = stored.get(&address).copied();
        if is_translated && earlier.is_none() && state.claimants_of_vip(address.into()).next().is_some() {
            let reason = format!("endpoint {address} is a virtual IP");
            return Err(ApiError::invalid(frontend.object(), reason).hint("list the addresses behind it"));
        }
        let node = state.nodes().find(|node| node.subnet.contains(address));
        let bound = node.map(|node| {
            let mut replicas = state.replicas_on(node.id);
            let holder = replicas.find(|replica| replica.address == Some(address) && replica.holds_resources());
            match (holder, earlier.flatten()) {
                (Some(holder), _) if holder.namespace == *frontend.namespace => holder.id,
                (_, Some(earlier)) => earlier,
                (holder, None) => holder.map_or(ReplicaId(0), |holder| holder.id),
            }
        });
        // After the removal of its node, the address must not count as one outside the cluster: the next node may get the subnet.
        endpoint.replica = bound.or(earlier.flatten());
    }
    Ok(())
}

/// Checks that the frontends that exist have the ports that the route names.
fn check_ports(state: &State, route: Claimant<'_>) -> Result<(), ApiError> {
    let has_udp = |rule: &IngressRule| rule.is_stream && !route.attachments().is_empty();
    for (rule, target) in route
        .rules()
        .flat_map(|rule| rule.backend_refs().map(move |target| (rule, target)))
    {
        // The ports of another namespace are not revealed.
        let (None, Some(name)) = (&target.namespace, &target.frontend) else {
            continue;
        };
        let frontend = state.frontend_named(route.namespace, name);
        let mappings = frontend.map_or(&[][..], |frontend| frontend.vip_ports);
        let port = target.port;
        let mut usable = mappings
            .iter()
            .filter(|mapping| mapping.protocol == Protocol::Tcp || has_udp(rule));
        if !mappings.is_empty() && !usable.any(|mapping| mapping.port == port) {
            let protocol = if has_udp(rule) { "" } else { "TCP " };
            let reason = format!("frontend {}/{name} has no {protocol}port {port}", route.namespace);
            return Err(
                ApiError::invalid(route.object(), reason).hint("name a port of the frontend, not its target port")
            );
        }
    }
    Ok(())
}

/// Fails if a resource is derived from an object of the Gateway API. Its references are checked only there.
pub(crate) fn reject_derived(resource: &Resource) -> Result<(), ApiError> {
    if !resource.is_derived() {
        return Ok(());
    }
    let error = ApiError::conflict(resource.key().to_string(), "is owned by an object of the Gateway API");
    Err(error.hint("change or delete that object with kubectl"))
}

/// Fails if `key` names the frontend or route of a service.
pub(crate) fn reject_owned(state: &State, key: &ResourceKey) -> Result<(), ApiError> {
    let (Kind::Frontend | Kind::Route, Ok(namespace), Ok(name)) =
        (key.kind, Name::new(&key.namespace), Name::new(&key.name))
    else {
        return Ok(());
    };
    match state.claimants(&Claim::Name(key.kind, namespace, name))[..] {
        [owner] if matches!(owner.source, Source::Service(_)) => {
            let reason = format!("is owned by {}", owner.object());
            Err(ApiError::conflict(key.to_string(), reason).hint("change the service's manifest and apply it"))
        }
        _ => Ok(()),
    }
}

/// Checks that an admitted frontend newly publishes none of the servers' ports, which are not in the state.
///
/// # Errors
/// Fails if it does.
pub fn check_server_ports(state: &State, resource: &Resource, server_ports: &[u16]) -> Result<(), ApiError> {
    let Some(frontend) = Claimant::of_resource(resource).and_then(Claimant::frontend) else {
        return Ok(());
    };
    let stored = state
        .frontend(frontend.id)
        .map_or(&[][..], |existing| existing.published);
    for port in frontend.published.iter().filter(|port| !stored.contains(port)) {
        if let Some(number) = port.published.filter(|number| server_ports.contains(number)) {
            let reason = system_ports::reason(number, port.protocol, SERVER_USE);
            let error = ApiError::invalid(resource.key().to_string(), reason);
            return Err(error.hint("publish another port"));
        }
    }
    Ok(())
}
