//! The replicas behind a frontend with a selector: their addresses, named ports and hostnames.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddrV4};

use gantry_model::assignment::{Endpoint, ReplicaHost, TargetOverride};
use gantry_model::cluster_network::POD_NETWORK;
use gantry_model::object::{Replica, RevisionRecord};
use gantry_model::spec::{PortMapping, Protocol, ServiceSpec};
use gantry_state::{Backend, Frontend, State};

/// Returns the replicas behind a frontend that pass `filter`, in order of id. With a selector, those have its labels and are on one
/// of its networks; a pod on the host network counts as being on the pod network.
pub fn selected_replicas<'a>(
    state: &'a State,
    frontend: Frontend<'_>,
    filter: impl Fn(&Replica) -> bool,
) -> Vec<&'a Replica> {
    let mut replicas: Vec<&Replica> = Vec::new();
    for same_service in revisions(state, frontend).chunk_by(|first, other| first.service == other.service) {
        let passing = state
            .replicas_of(same_service[0].service)
            .filter(|replica| filter(replica));
        replicas
            .extend(passing.filter(|replica| same_service.iter().any(|revision| revision.number == replica.revision)));
    }
    replicas.sort_unstable_by_key(|replica| replica.id);
    replicas
}

fn revisions<'a>(state: &'a State, frontend: Frontend<'_>) -> Vec<&'a RevisionRecord> {
    let mut revisions = match frontend.backend {
        Backend::Service(service) => return state.revisions_of(service.id).collect(),
        Backend::Selector(selector) => state.selected_revisions(frontend.namespace, selector),
    };
    revisions.retain(|revision| {
        let mut attachments = revision.spec.networks.iter();
        attachments.any(|(key, attachment)| {
            frontend
                .networks
                .contains_key(&attachment.name_in(frontend.namespace, key))
        }) || (is_host_pod(&revision.spec) && frontend.networks.contains_key(POD_NETWORK))
    });
    revisions
}

pub(super) fn is_host_pod(spec: &ServiceSpec) -> bool {
    spec.host_network && spec.behavior.pod_network_member
}

fn spec_of<'a>(state: &'a State, replica: &Replica) -> Option<&'a ServiceSpec> {
    Some(&state.revision_of(replica.service, replica.revision)?.spec)
}

/// Returns the address at which a placed replica accepts connections: that of its node for a pod on the host network.
#[must_use]
pub fn endpoint_address(state: &State, replica: &Replica) -> Option<Ipv4Addr> {
    if !is_host_pod(spec_of(state, replica)?) {
        return replica.address;
    }
    let address: SocketAddrV4 = state.node(replica.node?)?.address.parse().ok()?;
    Some(*address.ip())
}

/// Returns the number of the container port with this name.
#[must_use]
pub fn named_port(spec: &ServiceSpec, name: &str, protocol: Protocol) -> Option<u16> {
    spec.template.port_named(name, protocol)
}

/// Returns the frontend's ports, and the endpoints that deviate from them. The target of a named port is that of the first endpoint
/// that has it, so there are deviations only while replicas disagree.
pub(super) fn mappings(
    state: &State,
    frontend: Frontend<'_>,
    endpoints: &[Endpoint],
) -> (Vec<PortMapping>, Vec<TargetOverride>) {
    let mut mappings = frontend.vip_ports.to_vec();
    let mut overrides = Vec::new();
    let mut seen = BTreeSet::new();
    for mapping in &mut mappings {
        let Some(name) = mapping.target_name.clone() else {
            continue;
        };
        let protocol = mapping.protocol;
        let port_of =
            |endpoint: &Endpoint| named_port(spec_of(state, state.replica(endpoint.replica)?)?, &name, protocol);
        // Without endpoints, the port that they will have keeps the first one from being more than a change of the replicas.
        let expected = || {
            revisions(state, frontend)
                .iter()
                .rev()
                .find_map(|revision| named_port(&revision.spec, &name, protocol))
        };
        mapping.target = endpoints
            .iter()
            .find_map(port_of)
            .or_else(expected)
            .unwrap_or(mapping.target);
        if seen.insert((protocol, name.clone())) {
            let ports = endpoints.iter().map(|endpoint| (endpoint.replica, port_of(endpoint)));
            let differing = ports.filter(|(_, port)| *port != Some(mapping.target));
            overrides.extend(differing.map(|(replica, port)| TargetOverride {
                replica,
                protocol,
                name: name.clone(),
                port,
            }));
        }
    }
    (mappings, overrides)
}

/// Returns the hostnames of the endpoints whose subdomain is the frontend's name.
pub(super) fn pod_hosts(state: &State, frontend: Frontend<'_>, endpoints: &[Endpoint]) -> Vec<ReplicaHost> {
    if !frontend.networks.contains_key(POD_NETWORK) {
        return Vec::new();
    }
    let host = |endpoint: &Endpoint| {
        let identity = &spec_of(state, state.replica(endpoint.replica)?)?.template.identity;
        (identity.subdomain.as_deref() == Some(frontend.name.as_str())).then(|| ReplicaHost {
            replica: endpoint.replica,
            address: endpoint.address,
            slot: endpoint.slot,
            hostname: identity.host_name(endpoint.replica, endpoint.slot),
        })
    };
    endpoints.iter().filter_map(host).collect()
}
