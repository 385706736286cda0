//! What is behind a frontend: replicas or listed addresses, each with its ports and hostname.
//!
//! The nodes, the Kubernetes API and the status of a frontend all read this, whatever the backend is.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};

use gantry_model::assignment::{Endpoint, TargetOverride};
use gantry_model::cluster_network::POD_NETWORK;
use gantry_model::member::HandoverStep;
use gantry_model::object::Replica;
use gantry_model::resource::{LabelSelector, ListedEndpoint};
use gantry_model::spec::{PortMapping, ServiceSpec};
use gantry_reconcile::must_listen;
use gantry_state::{Backend, Frontend, State};

/// An address behind a frontend, ready or not.
#[derive(Debug, Clone, Copy)]
pub struct Target<'a> {
    /// Where it accepts connections: at its node's address for a replica on the host network.
    pub address: Ipv4Addr,
    /// The replica; `None` outside the cluster.
    pub replica: Option<&'a Replica>,
    /// Whether it receives traffic. Nothing on a node without a lease does.
    pub is_served: bool,
    origin: Origin<'a>,
}

/// What determines the ports and the hostname of a target.
#[derive(Debug, Clone, Copy)]
enum Origin<'a> {
    Owner,
    Selected(&'a ServiceSpec),
    Listed(&'a ListedEndpoint),
}

/// Returns the targets of a frontend in order of id. Replicas count from their placement until they terminate.
#[must_use]
pub fn targets<'a>(state: &'a State, frontend: Frontend<'a>) -> Vec<Target<'a>> {
    let target = |replica: &'a Replica, origin: Origin<'a>| {
        let node = replica.node.filter(|_| !replica.observed.phase.is_terminal())?;
        let address = match origin {
            Origin::Selected(spec) if is_host_pod(spec) => {
                *state.node(node)?.address.parse::<SocketAddrV4>().ok()?.ip()
            }
            Origin::Owner | Origin::Selected(_) | Origin::Listed(_) => replica.address?,
        };
        let is_wanted = match origin {
            // The client that lists a replica decides whether it is ready.
            Origin::Listed(_) => replica.is_active(),
            Origin::Owner | Origin::Selected(_) => frontend.includes_unready || replica.is_endpoint(),
        };
        Some(Target {
            address,
            replica: Some(replica),
            is_served: is_wanted && state.is_ready(node),
            origin,
        })
    };
    let mut targets: Vec<Target<'a>> = match frontend.backend {
        Backend::Service(service) => {
            let replicas = state.replicas_of(service.id);
            let mut targets: Vec<Target<'a>> = replicas.filter_map(|replica| target(replica, Origin::Owner)).collect();
            if let Some(primary) = state.primary(service) {
                serve_primary(state, primary.member(), &mut targets);
            } else {
                skip_closed_ports(&service.spec, &mut targets);
                fall_back_to_unhealthy(state, &mut targets);
            }
            targets
        }
        Backend::Selector(labels) => {
            let mut specs = BTreeMap::new();
            let selected = state.replicas_matching(frontend.namespace, &LabelSelector::from_map(labels));
            let attached = selected.into_iter().filter_map(|replica| {
                let spec = specs.entry((replica.service, replica.revision)).or_insert_with(|| {
                    let revision = state.revision_without_changes(replica)?;
                    Some(&*revision.spec).filter(|spec| is_attached(spec, frontend))
                });
                target(replica, Origin::Selected((*spec)?))
            });
            attached.collect()
        }
        Backend::Listed => Vec::new(),
    };
    if !frontend.listed.is_empty() {
        let selected: BTreeSet<Ipv4Addr> = targets.iter().map(|target| target.address).collect();
        let listed = frontend.listed.iter();
        let further = listed.filter(|endpoint| !selected.contains(&endpoint.address));
        targets.extend(further.filter_map(|endpoint| match endpoint.replica {
            Some(id) => target(state.replica(id)?, Origin::Listed(endpoint)),
            None => Some(Target {
                address: endpoint.address,
                replica: None,
                is_served: true,
                origin: Origin::Listed(endpoint),
            }),
        }));
    }
    targets.sort_unstable_by_key(|target| target.endpoint().replica);
    targets
}

/// Serves only the primary, unless it is about to hand its role over. Nothing could stand in for one that is unhealthy.
fn serve_primary(state: &State, primary: Option<&Replica>, targets: &mut [Target<'_>]) {
    let served = primary
        .filter(|replica| replica.is_endpoint() || gantry_reconcile::is_kept_unhealthy(state, replica))
        .filter(|replica| !replica.is_at_handover_step(HandoverStep::Switching));
    for target in targets {
        target.is_served = served.is_some_and(|served| target.replica.is_some_and(|replica| replica.id == served.id));
    }
}

/// Sends no traffic to replicas that are known not to listen, as long as another one does.
fn skip_closed_ports(spec: &ServiceSpec, targets: &mut [Target<'_>]) {
    if targets.iter().any(Target::has_closed_ports)
        && must_listen(spec)
        && targets
            .iter()
            .any(|target| target.is_served && !target.has_closed_ports())
    {
        for target in targets.iter_mut().filter(|target| target.has_closed_ports()) {
            target.is_served = false;
        }
    }
}

/// Serves the unhealthy replicas that keep running if none is ready. They may still answer, and refusing would drop every request.
fn fall_back_to_unhealthy(state: &State, targets: &mut [Target<'_>]) {
    if targets.iter().any(|target| target.is_served) {
        return;
    }
    for target in targets {
        target.is_served = target.replica.is_some_and(|replica| {
            let is_reachable = !replica.held && replica.node.is_some_and(|node| state.is_ready(node));
            is_reachable && gantry_reconcile::is_kept_unhealthy(state, replica)
        });
    }
}

/// Returns whether the replicas of a spec are on one of the frontend's networks.
pub(super) fn is_attached(spec: &ServiceSpec, frontend: Frontend<'_>) -> bool {
    let attachments = spec.networks.iter();
    let mut names = attachments.map(|(key, attachment)| attachment.name_in(frontend.namespace, key));
    names.any(|name| frontend.networks.contains_key(&name))
        || (is_host_pod(spec) && frontend.networks.contains_key(POD_NETWORK))
}

/// Returns whether replicas on the host network count as being on the pod network.
pub(super) fn is_host_pod(spec: &ServiceSpec) -> bool {
    spec.host_network && spec.behavior.pod_network_member()
}

impl Target<'_> {
    /// Returns whether a client has listed it.
    #[must_use]
    pub const fn is_listed(&self) -> bool {
        matches!(self.origin, Origin::Listed(_))
    }

    fn has_closed_ports(&self) -> bool {
        self.replica.is_some_and(|replica| replica.observed.has_closed_ports())
    }

    /// Returns its port for a port of the frontend, if it has one.
    #[must_use]
    pub fn port(&self, mapping: &PortMapping) -> Option<u16> {
        match (self.origin, &mapping.target_name) {
            (Origin::Listed(endpoint), _) => endpoint.port(mapping),
            (Origin::Selected(spec), Some(name)) => spec.template.port_named(name, mapping.protocol),
            (Origin::Owner, _) | (Origin::Selected(_), None) => Some(mapping.target),
        }
    }

    /// Returns its DNS label below the name of a stored frontend. A selected replica has one if that name is its subdomain.
    #[must_use]
    pub fn hostname(&self, frontend: Frontend<'_>) -> Option<String> {
        match self.origin {
            Origin::Listed(endpoint) => endpoint.hostname.clone(),
            Origin::Selected(spec) if spec.template.identity.subdomain.as_deref() == Some(frontend.name.as_str()) => {
                let replica = self.replica?;
                spec.template.identity.host_name(replica.id, replica.slot)
            }
            Origin::Owner | Origin::Selected(_) => None,
        }
    }

    pub(super) fn endpoint(&self) -> Endpoint {
        let mut endpoint = Endpoint::external(self.address);
        if let Some(replica) = self.replica {
            endpoint.replica = replica.id;
            endpoint.node = replica.node.unwrap_or(endpoint.node);
            endpoint.slot = replica.slot;
        }
        endpoint
    }
}

/// Returns the frontend's ports, and the endpoints that deviate from them. The target of a named port is that of the first endpoint
/// that has it, so there are deviations only while endpoints disagree.
pub(super) fn mappings(
    state: &State,
    frontend: Frontend<'_>,
    served: &[Target<'_>],
) -> (Vec<PortMapping>, Vec<TargetOverride>) {
    let mut mappings = frontend.vip_ports.to_vec();
    let mut overrides = Vec::new();
    // The ports of a gateway have no names to distinguish them, and the same targets on every node.
    if frontend.is_gateway {
        return (mappings, overrides);
    }
    let mut seen = BTreeSet::new();
    for (mapping, declared) in mappings.iter_mut().zip(frontend.vip_ports) {
        // Each listed endpoint has a port of its own for each mapping.
        if matches!(frontend.backend, Backend::Listed) || !frontend.listed.is_empty() {
            mapping.target_name = Some(mapping.name.clone().unwrap_or_default());
        }
        let Some(name) = mapping.target_name.clone() else {
            continue;
        };
        let protocol = mapping.protocol;
        // Without endpoints, the port that they will have keeps the first one from being more than a change of the replicas.
        let expected = || {
            let name = declared.target_name.as_ref()?;
            let mut services = state.services_behind(frontend).into_iter().rev();
            services.find_map(|service| service.spec.template.port_named(name, protocol))
        };
        let first = served.iter().find_map(|target| target.port(declared));
        mapping.target = first.or_else(expected).unwrap_or(mapping.target);
        if seen.insert((protocol, name.clone())) {
            let differing = served
                .iter()
                .filter(|target| target.port(declared) != Some(mapping.target));
            overrides.extend(differing.map(|target| TargetOverride {
                replica: target.endpoint().replica,
                protocol,
                name: name.clone(),
                port: target.port(declared),
            }));
        }
    }
    (mappings, overrides)
}
