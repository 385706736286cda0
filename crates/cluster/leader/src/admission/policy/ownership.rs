//! Decides which namespace a cluster-wide volume name or network name belongs to.

use gantry_model::Name;
use gantry_model::object::{Node, Service, VolumeRecord};
use gantry_model::resource::Kind;
use gantry_model::spec::{Delivery, MountKind, ServiceSpec, VOLUME_SLOT};
use gantry_reconcile::live_specs;
use gantry_state::{Claimant, State};

use crate::admission::leftovers;

/// Returns a volume's name on the node; `None` for an anonymous volume.
pub(super) fn volume_name(namespace: &Name, key: Option<&Name>, node_name: Option<&str>) -> Option<String> {
    let default = || key.map(|key| format!("{namespace}_{key}"));
    node_name.map(str::to_string).or_else(default)
}

/// Returns the names on the node of all volumes that a service mounts or seeds.
pub(super) fn volumes(namespace: &Name, spec: &ServiceSpec) -> Vec<String> {
    let mounts = spec.containers().flat_map(|container| &container.mounts);
    let names = mounts.filter_map(|mount| match &mount.kind {
        MountKind::Volume { name, node_name, .. } => volume_name(namespace, name.as_ref(), node_name.as_deref()),
        MountKind::Bind { .. } | MountKind::Tmpfs { .. } => None,
    });
    let shipped = spec.containers().flat_map(|container| container.project_mounts.iter());
    let seeded = shipped.filter_map(|mount| match &mount.delivery {
        Delivery::Seed { volume, .. } => volume_name(namespace, Some(volume), None),
        Delivery::Copy { .. } | Delivery::Bind { .. } => None,
    });
    names.chain(seeded).collect()
}

/// Returns whether two volume names can be equal once their templates are expanded.
fn may_be_same_volume(left: &str, right: &str) -> bool {
    let covers = |template: &str, name: &str| {
        template
            .split_once("{{")
            .is_some_and(|(stem, _)| name.starts_with(stem))
    };
    // A slot has no `_`, so `shop_{{.Task.Slot}}` does not claim the volumes of `shop_eu`.
    let separators = |name: &str| (!name.replace(VOLUME_SLOT, "0").contains("{{")).then(|| name.matches('_').count());
    let is_distinct = || {
        separators(left)
            .zip(separators(right))
            .is_some_and(|(first, other)| first != other)
    };
    left == right || ((covers(left, right) || covers(right, left)) && !is_distinct())
}

pub(super) fn owns_volume(state: &State, namespace: &Name, volume: &str) -> bool {
    // A template before a `_` could expand to the name of another namespace, including one that does not exist yet.
    let has_templated_owner = volume.split_once("{{").is_some_and(|(_, rest)| rest.contains('_'));
    !has_templated_owner && owns(state, namespace, volume, |other| uses_volume(state, other, volume))
}

/// Returns a volume that `service` is the first in its namespace to mount, and a namespace with a shorter name that already uses it as
/// its own: `shop` can mount `shop_eu_data` until `shop_eu` exists. An external volume is shared on purpose.
pub(super) fn occupied_volume(state: &State, service: &Service) -> Option<(String, Name)> {
    let namespace = &service.namespace;
    let prefix = format!("{namespace}_");
    prefixes(namespace.as_str()).find_map(|other| {
        let volume = volumes(namespace, &service.spec).into_iter().find(|volume| {
            volume.starts_with(&prefix)
                && !service.spec.external_volumes.contains(volume)
                && uses_volume(state, &other, volume)
                && !uses_volume(state, namespace, volume)
        })?;
        Some((volume, other))
    })
}

/// Returns whether a volume, or one that its template stands for, has other users and none in the namespace: an operator has created it,
/// or a standalone container, another namespace or a deleted one of this name was the last to use it. Those that mount the
/// namespace's volume as external do not count.
pub(super) fn is_foreign_volume(state: &State, namespace: &Name, volume: &str) -> bool {
    if state.volume_users(volume).any(|user| user.namespace == *namespace) {
        return false;
    }
    let is_own = |node: &Node, name: &str| {
        let has_name = |record: &&VolumeRecord| record.name == name || record.name_on_node() == name;
        let records: Vec<&VolumeRecord> = state.volumes(name).filter(has_name).collect();
        if records.is_empty() {
            // A recovery may have lost the record.
            let user = node.facts.copies.get(name).and_then(|copy| copy.user.split_once('/'));
            return user.is_some_and(|(owner, _)| owner == namespace.as_str());
        }
        records.iter().any(|record| leftovers::is_owned_by(record, namespace))
    };
    let stem = volume.split_once("{{").map_or(volume, |(stem, _)| stem);
    let has_foreign_data = |node: &Node| {
        let following = node.facts.volumes.range(stem.to_string()..).map(|(name, _)| name);
        let mut candidates = following.take_while(|name| name.starts_with(stem));
        candidates.any(|name| may_be_same_volume(volume, name) && !is_own(node, name))
    };
    let is_recorded = state
        .volume(volume)
        .is_some_and(|record| leftovers::is_owned_by(record, namespace));
    let is_rival = |user: &Service| !is_recorded || !user.spec.external_volumes.iter().any(|name| name == volume);
    state.volume_users(volume).any(is_rival) || state.nodes().any(has_foreign_data)
}

fn uses_volume(state: &State, namespace: &Name, volume: &str) -> bool {
    let specs = state
        .services_in(namespace)
        .flat_map(|service| live_specs(state, service));
    let mut mounted = specs.flat_map(|spec| volumes(namespace, spec));
    // The data outlives its service.
    let mut stored = state.volumes(volume.split_once("{{").map_or(volume, |(stem, _)| stem));
    mounted.any(|name| may_be_same_volume(&name, volume))
        || stored.any(|record| record.user.namespace == *namespace && may_be_same_volume(&record.name, volume))
}

pub(super) fn owns_network(state: &State, namespace: &Name, network: &str) -> bool {
    state.network(network).is_none() && owns(state, namespace, network, |other| uses_network(state, other, network))
}

/// Like [`occupied_volume`], for networks. A user-defined network is shared on purpose.
pub(super) fn occupied_network(state: &State, service: &Service) -> Option<(String, Name)> {
    let namespace = &service.namespace;
    prefixes(namespace.as_str()).find_map(|other| {
        let prefix = format!("{namespace}_");
        let attachments = service.spec.networks.iter();
        let mut names = attachments.map(|(key, attachment)| attachment.name_in(namespace, key));
        let network = names.find(|network| {
            network.starts_with(&prefix)
                && state.network(network).is_none()
                && uses_network(state, &other, network)
                && !uses_network(state, namespace, network)
        })?;
        Some((network, other))
    })
}

fn uses_network(state: &State, namespace: &Name, network: &str) -> bool {
    let stored = state.stored_claimants(Kind::Frontend, namespace).into_iter();
    let mut frontends = stored.filter_map(Claimant::frontend);
    state
        .network_users(network)
        .any(|service| service.namespace == *namespace)
        || frontends.any(|frontend| frontend.networks.contains_key(network))
}

/// Returns whether `name` is `NAMESPACE_KEY` for this namespace only. Since namespaces and keys may contain `_`, every `_` ends the
/// name of a possible owner: a longer one wins if it exists, and a shorter one if it uses the name.
fn owns(state: &State, namespace: &Name, name: &str, is_used_by: impl Fn(&Name) -> bool) -> bool {
    let mut is_candidate = false;
    for other in prefixes(name) {
        if other == *namespace {
            is_candidate = true;
        } else if is_used_by(&other) || (is_candidate && exists(state, &other)) {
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

fn exists(state: &State, namespace: &Name) -> bool {
    state.namespace(namespace).is_some() || state.services_in(namespace).next().is_some()
}
