//! Finds services that exchange data through a host path but may run on different nodes.
//!
//! These are the cases in which a [`PathGroup`] does not keep them together.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use gantry_model::object::Service;
use gantry_model::resource::LabelSelector;
use gantry_model::spec::{ConstraintKey, LocalKind, Mode, MountKind, ServiceAffinityRule, VolumeRule};
use gantry_model::{Cause, Name, NodeId, ServiceId, Warning};
use gantry_scheduler::{Tenant, meets_constraints};
use gantry_state::State;

use crate::storage::volumes::path_group::{PathGroup, would_spread};

/// The remedy that both warnings of this module recommend.
const OPT_OUT: (Cause, &str) = (
    Cause::LocalData,
    "if the path is the same on all nodes, set x-gantry.placement.volumes to ignore",
);

/// A bind mount of a service.
struct HostPath<'a> {
    service: &'a Service,
    path: &'a Path,
    writes: bool,
    /// Up to two of the nodes that satisfy the service's constraints.
    nodes: Vec<NodeId>,
    /// Identifies the services with which it is kept on one node, if there are any.
    group: Option<ServiceId>,
}

impl HostPath<'_> {
    /// Whether one of the two may write data that the other does not see.
    fn may_diverge_from(&self, other: &Self) -> bool {
        self.service.id != other.service.id
            && (self.writes || other.writes)
            && (self.group.is_none() || self.group != other.group)
            && self
                .nodes
                .iter()
                .any(|node| other.nodes.iter().any(|theirs| theirs != node))
            && !follows(self.service, other.service)
            && !follows(other.service, self.service)
    }
}

/// Whether a required affinity keeps a service on the nodes of another in its namespace.
fn follows(service: &Service, other: &Service) -> bool {
    let placement = &service.spec.placement;
    let by_name = placement
        .service_affinity
        .iter()
        .any(|affinity| requires_node(affinity.rule, affinity.within.as_ref()) && affinity.service == other.name);
    by_name
        || placement.label_affinity.iter().any(|affinity| {
            requires_node(affinity.rule, affinity.within.as_ref())
                && affinity.is_local()
                && LabelSelector::parse(&affinity.selector)
                    .is_ok_and(|selector| selector.selects(&other.name, &other.spec.template.labels))
        })
}

/// Whether an affinity rule requires the same node, as opposed to another one or only the same topology domain.
fn requires_node(rule: ServiceAffinityRule, within: Option<&ConstraintKey>) -> bool {
    rule == ServiceAffinityRule::Affinity && within.is_none()
}

/// Returns a warning for each service of the namespace that mounts a host path of another service, or a path below it, if one of
/// them writes to it and they may run on different nodes. Global services and those with `volumes: ignore` are exempt.
///
/// Where the services are kept together, one with several replicas gets a warning that these are not spread.
#[must_use]
pub fn host_path_warnings(state: &State, namespace: &Name) -> BTreeMap<Name, Warning> {
    let mut warnings = BTreeMap::new();
    let mut mounts: Vec<HostPath<'_>> = Vec::new();
    for (service, group) in with_groups(state, namespace) {
        let id = group.as_ref().map(|group| group.id);
        mounts.extend(host_paths(state, service, id));
        if let Some(group) = group.filter(|_| would_spread(state, service)) {
            let reason = format!("all replicas run on one node because of {}", group.description);
            let remedy = Some(OPT_OUT);
            warnings.insert(service.name.clone(), Warning { reason, remedy });
        }
    }
    let mut users: BTreeMap<&Path, Vec<&HostPath<'_>>> = BTreeMap::new();
    for mount in &mounts {
        users.entry(mount.path).or_default().push(mount);
    }
    for mount in &mounts {
        // A mount of the root directory exposes the node, not the data of a service.
        let enclosing = mount.path.ancestors().filter(|path| path.parent().is_some());
        let mut others = enclosing.filter_map(|path| users.get(path)).flatten();
        if let Some(other) = others.find(|other| mount.may_diverge_from(other)) {
            let reason = format!(
                "shares host path {} with {}, but they may run on different nodes; use a named volume or constrain both to \
                 one node",
                mount.path.display(),
                other.service.name
            );
            let remedy = Some(OPT_OUT);
            warnings
                .entry(mount.service.name.clone())
                .or_insert(Warning { reason, remedy });
        }
    }
    warnings
}

/// A [`PathGroup`] whose members stay on one node.
#[derive(Clone)]
struct Together {
    id: ServiceId,
    description: String,
}

/// Returns the services of the namespace, each with the group that it stays with. A group is evaluated once for all members.
fn with_groups<'a>(state: &'a State, namespace: &'a Name) -> Vec<(&'a Service, Option<Together>)> {
    let mut known: BTreeMap<ServiceId, Option<Together>> = BTreeMap::new();
    let mut services = Vec::new();
    for service in state.services_in(namespace).filter(|service| !is_exempt(service)) {
        if !known.contains_key(&service.id)
            && service.spec.data_paths().next().is_some()
            && let Some(group) = PathGroup::of(state, service, &service.spec)
        {
            let together = group.is_together().then(|| Together {
                id: service.id,
                description: group.describe(),
            });
            known.extend(group.services().map(|id| (id, together.clone())));
        }
        services.push((service, known.get(&service.id).cloned().flatten()));
    }
    services
}

fn is_exempt(service: &Service) -> bool {
    let spec = &*service.spec;
    let is_global = matches!(spec.mode, Mode::Global | Mode::GlobalJob);
    // A cron job represents its runs.
    let is_run = service.owner.is_some() || spec.is_one_off();
    service.deleting || is_run || is_global || spec.placement.volumes == VolumeRule::Ignore
}

fn host_paths<'a>(state: &State, service: &'a Service, group: Option<ServiceId>) -> Vec<HostPath<'a>> {
    let spec = &*service.spec;
    let data = spec.local_data(&service.namespace);
    let written: BTreeSet<String> = data
        .filter_map(|(kind, path)| (kind == LocalKind::Bind).then_some(path))
        .collect();
    let tenant = Tenant::of(state, &service.namespace);
    let allowed = state
        .nodes()
        .filter(|node| meets_constraints(node, spec, tenant).is_ok());
    let nodes: Vec<NodeId> = allowed.map(|node| node.id).take(2).collect();
    let mut paths = Vec::new();
    for mount in spec.containers().flat_map(|container| &container.mounts) {
        if let MountKind::Bind { source, .. } = &mount.kind
            && !mount.is_docker_socket()
        {
            paths.push(HostPath {
                service,
                path: Path::new(source),
                writes: written.contains(source),
                nodes: nodes.clone(),
                group,
            });
        }
    }
    paths
}
