//! Placement constraints from CSI volumes: drivers, attach limits, and the other users of a single-node volume.
//!
//! **Invariant:** no decision here keeps a volume from having two writers; its attachment does. A placed replica waits for that.
//!
//! # Example
//!
//! `db` and `dump` share a single-node volume on alpha. A new replica of `db` must run on alpha while `dump` stays there. When alpha is
//! drained, both stop. The first successor may go to any node with the driver, and the second follows it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use gantry_model::NodeId;
use gantry_model::csi::{CsiPhase, CsiVolume};
use gantry_model::object::{Availability, Node, Replica};
use gantry_model::spec::{MountKind, ServiceSpec};
use gantry_scheduler::{AttachLimit, CsiDemand, Tenant, VolumeDemand, satisfies_any};
use gantry_state::State;

/// Adds what a replica's CSI volumes require to the demand of its other data.
pub(crate) fn restrict(state: &State, spec: &ServiceSpec, replica: &Replica, demand: &mut VolumeDemand) {
    let mut handles: BTreeMap<&str, BTreeSet<String>> =
        inline_drivers(spec).map(|driver| (driver, BTreeSet::new())).collect();
    let mut csi = CsiDemand {
        rejects_new_nodes: demand.nodes.is_some(),
        ..CsiDemand::default()
    };
    let has_group = !demand.keys.is_empty();
    for name in spec.replica_volumes(replica.id, replica.slot) {
        let Some(claim) = state.static_claim(&name) else {
            csi.rejects_new_nodes = true;
            continue;
        };
        csi.affinities.push(claim.nodes.clone());
        let Some(volume) = claim.csi.as_deref() else {
            // A volume that is yet to be provisioned will count against the limit too.
            if let Some(driver) = claim
                .provisioner
                .as_deref()
                .filter(|driver| state.is_csi_driver(driver))
            {
                handles.entry(driver).or_default().insert(name);
            }
            continue;
        };
        handles
            .entry(&volume.id.driver)
            .or_default()
            .insert(volume.id.handle.clone());
        if state.nodes().any(|node| !satisfies_any(node, &claim.nodes)) {
            csi.obstacles
                .insert(format!("the node affinity of volume {} does not match", volume.name));
        }
        if !volume.is_multi_node {
            demand.keys.push(volume.id.to_string());
        }
        if let Some(home) = node_of_other_users(state, volume, replica) {
            retain(state, demand, |node| node.id == home.id);
            csi.rejects_new_nodes = true;
            csi.obstacles.insert(in_use(volume, home));
        }
    }
    if handles.is_empty() {
        return;
    }
    for (driver, own) in &handles {
        csi.rejects_new_nodes |= !state.is_csi_driver(driver);
        let present = volumes_by_node(state, driver);
        retain(state, demand, |node| {
            admit(node, (*driver, own), present.get(&node.id), &mut csi)
        });
    }
    if !has_group {
        demand.reserved = spec.reserved();
    }
    demand.csi = Some(Box::new(csi));
}

pub(crate) fn inline_drivers(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    let shared = spec.template.volumes.iter();
    shared.filter_map(|volume| Some(volume.csi.as_ref()?.driver.as_str()))
}

/// Narrows the acceptable nodes. They stay unrestricted if all are accepted.
fn retain(state: &State, demand: &mut VolumeDemand, mut accepts: impl FnMut(&Node) -> bool) {
    if let Some(nodes) = &mut demand.nodes {
        nodes.retain(|id| state.node(*id).is_some_and(&mut accepts));
        return;
    }
    let accepted: Vec<NodeId> = state.nodes().filter(|node| accepts(node)).map(|node| node.id).collect();
    demand.nodes = (accepted.len() < state.nodes().count()).then_some(accepted);
}

/// Returns whether a node has the driver, and room for its `own` volumes beside the `present` ones. Notes the obstacle or the limit.
fn admit(
    node: &Node,
    (driver, own): (&str, &BTreeSet<String>),
    present: Option<&BTreeSet<&str>>,
    csi: &mut CsiDemand,
) -> bool {
    let Some(registered) = node.facts.csi.drivers.get(driver) else {
        csi.obstacles.insert(format!("driver {driver} is not registered"));
        return false;
    };
    let Some(volumes_max) = registered.volumes_max else {
        return true;
    };
    let mut added = own.clone();
    added.retain(|handle| present.is_none_or(|present| !present.contains(handle.as_str())));
    let limit = AttachLimit {
        driver: driver.to_string(),
        free: (volumes_max as usize).saturating_sub(present.map_or(0, BTreeSet::len)),
        added,
    };
    if limit.added.len() > limit.free {
        csi.obstacles.insert(limit.obstacle());
        return false;
    }
    csi.limits.entry(node.id).or_default().push(limit);
    true
}

/// Returns the handles of a driver's volumes that each node has, or will get for its replicas.
fn volumes_by_node<'a>(state: &'a State, driver: &str) -> BTreeMap<NodeId, BTreeSet<&'a str>> {
    let used: BTreeSet<_> = state.used_csi_volumes().collect();
    let of_users = used
        .into_iter()
        .flat_map(|id| state.csi_users(id).filter_map(move |user| Some((user.node?, id))));
    let attached = state
        .csi_attachments()
        .map(|attachment| (attachment.node, &attachment.volume.id));
    let mut by_node: BTreeMap<NodeId, BTreeSet<&str>> = BTreeMap::new();
    for (node, id) in of_users.chain(attached).filter(|(_, id)| id.driver == driver) {
        by_node.entry(node).or_default().insert(&id.handle);
    }
    by_node
}

/// Returns the node on which replicas of other slots keep using a single-node volume. That with the attachment comes first.
fn node_of_other_users<'a>(state: &'a State, volume: &CsiVolume, replica: &Replica) -> Option<&'a Node> {
    if volume.is_multi_node {
        return None;
    }
    state
        .csi_users(&volume.id)
        .filter(|user| user.is_active() && (user.service, user.slot) != (replica.service, replica.slot))
        .filter_map(|user| state.node(user.node?))
        .filter(|node| state.is_ready(node.id) && node.availability != Availability::Drain && !node.is_shutting_down())
        .max_by_key(|node| state.csi_attachment(&volume.id, node.id).is_some())
}

fn in_use(volume: &CsiVolume, node: &Node) -> String {
    format!("volume {} is in use on node {}", volume.name, node.name)
}

/// Returns a node that still has a single-node volume of the replica, where it starts without a detach.
pub(crate) fn preferred_node(state: &State, spec: &ServiceSpec, replica: &Replica) -> Option<NodeId> {
    spec.claimed_volumes(replica.slot)
        .filter_map(|claim| state.csi_volume(&claim))
        .filter(|volume| !volume.is_multi_node)
        .flat_map(|volume| state.csi_attachments_of(&volume.id))
        .find(|attachment| attachment.phase <= CsiPhase::Attached)
        .map(|attachment| attachment.node)
}

/// Returns why a placed replica would never get a volume: its other users stay on another node, as after a cancelled drain.
pub(crate) fn held_elsewhere(state: &State, replica: &Replica) -> Option<String> {
    replica.csi_volumes().find_map(|volume| {
        if replica.slot.index().is_none() || state.csi_attachment(&volume.id, replica.node?).is_some() {
            return None;
        }
        let home = node_of_other_users(state, volume, replica)?;
        state.csi_attachment(&volume.id, home.id).map(|_| in_use(volume, home))
    })
}

/// Whether a global service must stay on a drained node, because it may be a driver that has yet to unmount a volume there.
/// One that has CSI volumes itself leaves first.
pub(crate) fn may_serve_volumes(state: &State, spec: &ServiceSpec, node: &Node) -> bool {
    // A driver is not registered while it restarts.
    let is_unused = node.facts.csi.drivers.is_empty() && state.csi_attachments_on(node.id).next().is_none();
    if is_unused || uses_driver(state, spec) {
        return false;
    }
    let running = state.replicas_on(node.id).filter(|replica| replica.holds_resources());
    let mut specs = running.filter_map(|replica| state.effective_spec(replica));
    state
        .csi_attachments_on(node.id)
        .any(|attachment| attachment.phase <= CsiPhase::Releasing)
        || specs.any(|other| inline_drivers(&other).next().is_some())
}

/// Like [`may_serve_volumes`], for a node that has a `NoExecute` taint or excludes the service's namespace. That still evicts the
/// services without access to the mounts.
pub(crate) fn outlasts_eviction(state: &State, spec: &ServiceSpec, tenant: Tenant<'_>, node: &Node) -> bool {
    if (node.metadata.tainted_at.is_empty() && tenant.may_use(node)) || spec.mode.is_job() {
        return false;
    }
    let mut mounts = spec.containers().flat_map(|container| &container.mounts);
    let kubelet = Path::new("/var/lib/kubelet");
    let has_access = mounts
        .any(|mount| matches!(&mount.kind, MountKind::Bind { source, .. } if Path::new(source).starts_with(kubelet)));
    has_access && may_serve_volumes(state, spec, node)
}

fn uses_driver(state: &State, spec: &ServiceSpec) -> bool {
    inline_drivers(spec).next().is_some()
        || spec.has_ephemeral_volumes()
        || spec
            .claimed_volumes(spec.first_slot())
            .any(|claim| state.csi_volume(&claim).is_some())
}
