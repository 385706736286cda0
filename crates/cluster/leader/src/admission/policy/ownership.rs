//! Decides which namespace a cluster-wide volume name or network name belongs to.
//!
//! Volumes and networks have one flat space of names, in which the key `data` of the namespace `shop` becomes `shop_data`. Both parts may
//! contain `_`, so a name can have several possible owners.
//!
//! # Example
//!
//! `shop_eu_data` is the key `eu_data` of `shop`, or the key `data` of `shop_eu`.
//!
//! - While no namespace `shop_eu` exists, `shop` [owns](owns_volume) the name and may mount the volume.
//! - Once `shop_eu` exists, the longer name wins, and `shop` no longer owns it.
//! - If `shop` already uses the volume by then, `shop_eu` does not own it either. For `shop_eu` it is [occupied](occupied_volume), so
//!   that a new namespace never gets the data of another by the choice of its name.
//!
//! A volume's name can be a template, such as `shop_data-{{.Task.Slot}}`. It then stands for every name that it could expand to.

use gantry_model::Name;
use gantry_model::claim_volumes::claim_key;
use gantry_model::object::{Node, Service, VolumeRecord};
use gantry_model::resource::Kind;
use gantry_model::spec::{Delivery, MountKind, ServiceSpec, VOLUME_SLOT};
use gantry_reconcile::live_specs;
use gantry_state::{Claimant, State};

use crate::admission::removal::leftovers;

/// Returns a volume's name on the node; `None` for an anonymous volume.
pub(super) fn volume_name(namespace: &Name, key: Option<&Name>, node_name: Option<&str>) -> Option<String> {
    match node_name {
        Some(explicit) => Some(explicit.to_string()),
        None => key.map(|key| format!("{namespace}_{key}")),
    }
}

/// Returns the names on the node of all volumes that a service mounts or seeds.
pub(super) fn volumes(namespace: &Name, spec: &ServiceSpec) -> Vec<String> {
    let mut names = Vec::new();
    for mount in spec.containers().flat_map(|container| &container.mounts) {
        match &mount.kind {
            MountKind::Volume { name, node_name, .. } => {
                names.extend(volume_name(namespace, name.as_ref(), node_name.as_deref()));
            }
            MountKind::Bind { .. } | MountKind::Tmpfs { .. } => {}
        }
    }
    for mount in spec.containers().flat_map(|container| container.project_mounts.iter()) {
        match &mount.delivery {
            Delivery::Seed { volume, .. } => names.extend(volume_name(namespace, Some(volume), None)),
            Delivery::Copy { .. } | Delivery::Bind { .. } => {}
        }
    }
    names
}

/// Returns whether two volume names can be equal once their templates are expanded. In doubt they can.
fn may_be_same_volume(left: &str, right: &str) -> bool {
    if left == right {
        return true;
    }
    if !may_expand_to(left, right) && !may_expand_to(right, left) {
        return false;
    }
    // A slot has no `_`, so `shop_{{.Task.Slot}}` does not claim the volumes of `shop_eu`.
    match (separator_count(left), separator_count(right)) {
        (Some(in_left), Some(in_right)) => in_left == in_right,
        (None, _) | (_, None) => true,
    }
}

/// Returns whether `template` has a placeholder, and `name` begins with the text before it.
fn may_expand_to(template: &str, name: &str) -> bool {
    template.contains("{{") && name.starts_with(fixed_prefix(template))
}

/// Returns the text before the first placeholder, or all of a name that has none.
fn fixed_prefix(volume: &str) -> &str {
    volume.split_once("{{").map_or(volume, |(prefix, _)| prefix)
}

/// Returns the number of `_` in the expanded name; `None` if a placeholder other than the slot could add some.
fn separator_count(volume: &str) -> Option<usize> {
    if volume.replace(VOLUME_SLOT, "0").contains("{{") {
        return None;
    }
    Some(volume.matches('_').count())
}

/// Returns whether the name of a volume is the namespace's alone, whatever it expands to.
pub(super) fn owns_volume(state: &State, namespace: &Name, volume: &str) -> bool {
    // A template before a `_` could expand to the name of another namespace, including one that does not exist yet.
    let has_templated_owner = volume.split_once("{{").is_some_and(|(_, rest)| rest.contains('_'));
    !has_templated_owner && owns(state, namespace, volume, |other| uses_volume(state, other, volume))
}

/// Returns a volume that `service` is the first in its namespace to mount, and a namespace with a shorter name that already uses it as
/// its own: `shop` can mount `shop_eu_data` until `shop_eu` exists. An external volume is shared on purpose.
pub(super) fn occupied_volume(state: &State, service: &Service) -> Option<(String, Name)> {
    let namespace = &service.namespace;
    let own_prefix = format!("{namespace}_");
    for shorter in prefixes(namespace.as_str()) {
        for volume in volumes(namespace, &service.spec) {
            if volume.starts_with(&own_prefix)
                && !service.spec.external_volumes.contains(&volume)
                && uses_volume(state, &shorter, &volume)
                && !uses_volume(state, namespace, &volume)
            {
                return Some((volume, shorter));
            }
        }
    }
    None
}

/// Returns whether a volume, or one that its template stands for, has other users and none in the namespace: an operator has created it,
/// or a standalone container, another namespace or a deleted one of this name was the last to use it. Those that mount the
/// namespace's volume as external do not count.
pub(super) fn is_foreign_volume(state: &State, namespace: &Name, volume: &str) -> bool {
    if state.volume_users(volume).any(|user| user.namespace == *namespace) {
        return false;
    }
    has_rival_service(state, namespace, volume)
        || state
            .nodes()
            .any(|node| has_foreign_data(state, node, namespace, volume))
}

/// Returns whether a service has a claim to a volume that no service of the namespace mounts. If the record shows that the volume is
/// the namespace's, a service that declares it external is only a guest.
fn has_rival_service(state: &State, namespace: &Name, volume: &str) -> bool {
    let is_recorded_as_own = state
        .volume(volume)
        .is_some_and(|record| leftovers::is_owned_by(record, namespace));
    for user in state.volume_users(volume) {
        let is_guest = is_recorded_as_own && user.spec.external_volumes.iter().any(|name| name == volume);
        if !is_guest {
            return true;
        }
    }
    false
}

/// Returns whether a node stores a volume that `volume` can stand for, and that is not known to be the namespace's.
fn has_foreign_data(state: &State, node: &Node, namespace: &Name, volume: &str) -> bool {
    let prefix = fixed_prefix(volume);
    // The names are sorted, so those with the prefix are adjacent.
    for (name, _) in node.facts.volumes.range(prefix.to_string()..) {
        if !name.starts_with(prefix) {
            break;
        }
        if may_be_same_volume(volume, name) && !is_own_data(state, node, namespace, name) {
            return true;
        }
    }
    false
}

/// Returns whether the volume that a node stores as `name` belongs to the namespace.
fn is_own_data(state: &State, node: &Node, namespace: &Name, name: &str) -> bool {
    let records: Vec<&VolumeRecord> = state
        .volumes(name)
        .filter(|record| record.name == name || record.name_on_node() == name)
        .collect();
    if records.is_empty() {
        // A recovery may have lost the record. The node still reports the last user, as `NAMESPACE/SERVICE`.
        let last_user = node.facts.copies.get(name).and_then(|copy| copy.user.split_once('/'));
        return last_user.is_some_and(|(owner, _)| owner == namespace.as_str());
    }
    records.iter().any(|record| leftovers::is_owned_by(record, namespace))
}

/// Returns whether the namespace mounts a volume that can be this one, also in an outgoing revision, or has left data in one.
fn uses_volume(state: &State, namespace: &Name, volume: &str) -> bool {
    let is_mounted = state
        .services_in(namespace)
        .flat_map(|service| live_specs(state, service))
        .flat_map(|spec| volumes(namespace, spec))
        .any(|mounted| may_be_same_volume(&mounted, volume));
    if is_mounted {
        return true;
    }
    // The data outlives its service.
    state
        .volumes(fixed_prefix(volume))
        .any(|record| record.user.namespace == *namespace && may_be_same_volume(&record.name, volume))
}

/// Returns whether the name of a network is the namespace's alone. One made with `gantry network create` belongs to no namespace.
pub(super) fn owns_network(state: &State, namespace: &Name, network: &str) -> bool {
    state.network(network).is_none() && owns(state, namespace, network, |other| uses_network(state, other, network))
}

/// Like [`occupied_volume`], for networks. A user-defined network is shared on purpose.
pub(super) fn occupied_network(state: &State, service: &Service) -> Option<(String, Name)> {
    let namespace = &service.namespace;
    for shorter in prefixes(namespace.as_str()) {
        let own_prefix = format!("{namespace}_");
        for (key, attachment) in service.spec.networks.iter() {
            let network = attachment.name_in(namespace, key);
            if network.starts_with(&own_prefix)
                && state.network(&network).is_none()
                && uses_network(state, &shorter, &network)
                && !uses_network(state, namespace, &network)
            {
                return Some((network, shorter));
            }
        }
    }
    None
}

/// Returns whether a service or a stored frontend of the namespace is attached to the network.
fn uses_network(state: &State, namespace: &Name, network: &str) -> bool {
    if state
        .network_users(network)
        .any(|service| service.namespace == *namespace)
    {
        return true;
    }
    state
        .stored_claimants(Kind::Frontend, namespace)
        .into_iter()
        .filter_map(Claimant::frontend)
        .any(|frontend| frontend.networks.contains_key(network))
}

/// Returns whether `name` is `NAMESPACE_KEY` for this namespace only. Since namespaces and keys may contain `_`, every `_` ends the
/// name of a possible owner: a longer one wins if it exists, and a shorter one if it uses the name.
fn owns(state: &State, namespace: &Name, name: &str, is_used_by: impl Fn(&Name) -> bool) -> bool {
    let mut is_candidate = false;
    for other in prefixes(name) {
        if other == *namespace {
            is_candidate = true;
            continue;
        }
        // The prefixes come shortest first, so those after the namespace's own are longer.
        let is_longer = is_candidate;
        if is_used_by(&other) || (is_longer && exists(state, &other)) {
            return false;
        }
    }
    is_candidate
}

/// Returns the namespaces of which `name` could be a `NAMESPACE_KEY`, shortest first.
fn prefixes(name: &str) -> impl Iterator<Item = Name> {
    name.match_indices('_')
        .filter_map(move |(end, _)| Name::new(&name[..end]).ok())
}

/// Returns whether a namespace has stored settings, or exists implicitly through a service or a claim.
fn exists(state: &State, namespace: &Name) -> bool {
    let next = state.resources_from(claim_key(namespace.as_str(), "")).next();
    let has_claim = next.is_some_and(|(key, _)| *key == claim_key(namespace.as_str(), &key.name));
    has_claim || state.namespace(namespace).is_some() || state.services_in(namespace).next().is_some()
}
