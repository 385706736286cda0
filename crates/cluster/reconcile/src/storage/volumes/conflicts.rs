//! Rejects a service that could never run with its node-local data, or with the services that share it.
//!
//! # Example
//!
//! `db` and `backup` mount `shop_data`, which is on node alpha. [`check_volumes`] rejects `db` if it gets:
//!
//! - a constraint that excludes alpha, or a second volume that is on another node;
//! - two replicas and a fixed host port, since both must run on alpha;
//! - anti-affinity to `backup`;
//! - a blue-green rollout, which would run two writers on the volume.
//!
//! Only the first conflict is reported. While `db` is scaled to zero, none of these applies.

use std::collections::BTreeSet;

use gantry_model::limits::VOLUME_GROUP_MAX;
use gantry_model::object::{Node, Service, Slot};
use gantry_model::spec::{LocalKind, Mode, PortSpec, ServiceAffinityRule, ServiceSpec};
use gantry_model::{ApiError, Cause, ErrorCode};
use gantry_scheduler::meets_constraints;
use gantry_state::{State, VolumeClaim};

use super::{Group, Member, OPT_OUT, describe, has_modified_files, replicas, shared_volume};
use crate::storage::copies;

/// Checks that a service can run with its node-local data and with the services of `state` that share it.
///
/// # Errors
/// [`ErrorCode::Conflict`] if placement rules or the rollout strategy contradict the volumes.
pub fn check_volumes(state: &State, service: &Service) -> Result<(), ApiError> {
    let spec = &*service.spec;
    if spec.is_blue_green() && !spec.placement.attached_volumes.is_empty() {
        let reason = "a blue-green rollout would run two replicas on the same CSI volume";
        return Err(ApiError::about(ErrorCode::Conflict, service.reference(), reason).hint("use a rolling update"));
    }
    if !(spec.has_local_data() || has_modified_files(state, service) || spec.joined_services().next().is_some()) {
        return Ok(());
    }
    let group = Group::of(state, service, spec);
    if group.members.len() > VOLUME_GROUP_MAX {
        let reason = format!("shares node-local volumes with too many services: the limit is {VOLUME_GROUP_MAX}");
        return Err(ApiError::about(ErrorCode::Invalid, service.reference(), reason)
            .caused_by(Cause::SharedVolume)
            .hint("use separate volumes, or set x-gantry.placement.volumes to ignore"));
    }
    let conflict = if is_scaled_to_zero(spec) {
        // Without replicas, it still pins the other services.
        fencing_conflict(&group)
    } else {
        check_volume_records(state, service)?;
        blue_green_conflict(state, service)
            .or_else(|| replica_conflict(state, service))
            .or_else(|| anti_affinity_conflict(&group))
            .or_else(|| fencing_conflict(&group))
            .or_else(|| location_conflict(&group))
            .or_else(|| constraint_conflict(&group))
    };
    let Some(conflict) = conflict else {
        return Ok(());
    };
    let mut error = ApiError::about(ErrorCode::Conflict, service.reference(), conflict.reason).hint(conflict.hint);
    error.details.cause = conflict.cause;
    Err(error)
}

/// Whether the service has no replicas until it is scaled out manually, which is checked for conflicts.
fn is_scaled_to_zero(spec: &ServiceSpec) -> bool {
    replicas(spec) == 0 && spec.autoscale.is_none()
}

/// Iterates over the members that have replicas.
fn running<'a>(members: &[Member<'a>]) -> impl Iterator<Item = Member<'a>> {
    members.iter().copied().filter(|member| !is_scaled_to_zero(member.spec))
}

/// Checks the size of the records that locate a service's data: each slot has its own copy of the names while it is placed.
///
/// # Errors
/// [`ErrorCode::Invalid`] if the names of the volumes and host paths, times the highest replica count, exceed 32 MiB.
fn check_volume_records(state: &State, service: &Service) -> Result<(), ApiError> {
    /// Allows the largest service (100,000 replicas) five volumes with names of 63 bytes.
    const BYTES_MAX: u64 = 32 << 20;
    let spec = &*service.spec;
    if !spec.has_local_data() {
        return Ok(());
    }
    let count = match (&spec.autoscale, spec.mode) {
        (Some(scale), _) => scale.max,
        (None, Mode::ReplicatedJob { completions, .. }) => completions,
        (None, Mode::Replicated { .. } | Mode::Global | Mode::GlobalJob) => replicas(spec),
    };
    let claims = Group::of(state, service, spec).claims(Slot::Index(1));
    let bytes: u64 = claims.iter().map(|claim| claim.key.len() as u64).sum();
    if bytes * u64::from(count) <= BYTES_MAX {
        return Ok(());
    }
    let reason =
        format!("{count} replicas with {bytes} bytes of volume names and host paths each exceed the limit of 32 MiB");
    Err(ApiError::about(ErrorCode::Invalid, service.reference(), reason)
        .hint("use fewer replicas or fewer writable mounts"))
}

/// Why a service is rejected.
struct Conflict {
    reason: String,
    hint: String,
    /// Set if the hint names a setting.
    cause: Option<Cause>,
}

fn blue_green_conflict(state: &State, service: &Service) -> Option<Conflict> {
    let spec = &*service.spec;
    let has_private_data = spec.has_private_data() || has_modified_files(state, service);
    (has_private_data && spec.is_blue_green()).then(|| Conflict {
        reason: "a blue-green rollout would run two replicas on the same writable volume".to_string(),
        hint: format!("use a rolling update; if the data is a cache, {OPT_OUT}"),
        cause: Some(Cause::LocalData),
    })
}

/// Replicas that share a volume, but cannot share a node.
fn replica_conflict(state: &State, service: &Service) -> Option<Conflict> {
    let spec = &*service.spec;
    let count = spec.autoscale.as_ref().map_or(replicas(spec), |scale| scale.max);
    if count <= 1 {
        return None;
    }
    let volume = shared_volume(state, service, spec)?;
    // A limit of 0 is none.
    let limit = spec.placement.max_replicas_per_node;
    let obstacle = if (1..count).contains(&limit) {
        format!("max_replicas_per_node is {limit}")
    } else {
        let port = spec.ports.iter().find_map(PortSpec::fixed_host_port)?;
        format!("each publishes host port {port}")
    };
    let hint = "give each replica its own volume with 'x-gantry: {per_slot: true}' on the volume, or use a network file system";
    Some(Conflict {
        reason: format!(
            "its {count} replicas share the node-local volume {volume} and must run on one node, but {obstacle}"
        ),
        hint: hint.to_string(),
        cause: Some(Cause::SharedVolume),
    })
}

/// Replicas that must share a node, and have a rule against that.
fn anti_affinity_conflict(group: &Group<'_>) -> Option<Conflict> {
    for Member { service, spec } in running(&group.members) {
        for rule in &spec.placement.service_affinity {
            if rule.rule != ServiceAffinityRule::AntiAffinity {
                continue;
            }
            let must_share_node = if rule.service == service.name {
                replicas(spec) > 1 && shared_volume(group.state, service, spec).is_some()
            } else {
                running(&group.members)
                    .any(|other| other.service.namespace == service.namespace && other.service.name == rule.service)
            };
            if must_share_node {
                return Some(Conflict {
                    reason: format!(
                        "{} has anti-affinity to {}, but they share a node-local volume",
                        service.name, rule.service
                    ),
                    hint: "remove the rule, or use a network file system".to_string(),
                    cause: None,
                });
            }
        }
    }
    None
}

/// An exclusive service that is pinned only by another one. Its agent would stop it in a partition, although no successor can start.
fn fencing_conflict(group: &Group<'_>) -> Option<Conflict> {
    let leased = running(&group.members).find(|member| member.spec.is_leased() && !member.spec.is_pinned())?;
    let pinned = group.members.iter().find(|member| member.spec.is_pinned())?;
    // Any other member is not at fault, and must remain editable.
    let own = group.own().service.id;
    if own != leased.service.id && own != pinned.service.id {
        return None;
    }
    Some(Conflict {
        reason: format!(
            "{} is exclusive and may move, but shares a node-local volume with {}, which is pinned: \
             it would stop in a network partition without a successor",
            leased.service.object(),
            pinned.service.object()
        ),
        hint: "set x-gantry.placement.volumes to stay for both services, or to prefer for both".to_string(),
        cause: Some(Cause::LocalData),
    })
}

/// Existing data that is on different nodes, or on a node that the constraints exclude.
fn location_conflict(group: &Group<'_>) -> Option<Conflict> {
    let Member { service, spec } = group.own();
    let filled = group.state.replicas_of(service.id).map(|replica| replica.slot);
    let mut slots: BTreeSet<Slot> = filled.chain([spec.first_slot()]).collect();
    // The slots that a scale-in removes do not matter.
    slots.retain(|slot| {
        spec.position_of(*slot)
            .is_some_and(|position| position < replicas(spec))
    });
    slots
        .into_iter()
        .find_map(|slot| location_conflict_of_slot(group, slot))
}

/// Data that pins a slot, with its node.
struct Pin<'a> {
    claim: &'a VolumeClaim,
    node: &'a Node,
}

impl Pin<'_> {
    fn describe(&self) -> String {
        format!("{} on node {}", describe([self.claim]), self.node.name)
    }
}

fn location_conflict_of_slot(group: &Group<'_>, slot: Slot) -> Option<Conflict> {
    let state = group.state;
    let claims = group.claims(slot);
    let mut pins = claims
        .iter()
        .filter(|claim| claim.pinned && !awaits_record(state, claim))
        .filter_map(|claim| {
            let node = state.node(group.locate(claim)?)?;
            Some(Pin { claim, node })
        });
    let first = pins.next()?;
    let elsewhere = pins.find(|other| other.node.id != first.node.id);
    let reason = match &elsewhere {
        Some(other) => format!(
            "is pinned to two nodes, by {} and by {}",
            first.describe(),
            other.describe()
        ),
        None => {
            let exclusion = meets_constraints(first.node, group.own().spec, group.tenant()).err()?;
            format!("is pinned by {}, which {exclusion}", first.describe())
        }
    };
    let movable = [first]
        .into_iter()
        .chain(elsewhere)
        .find(|pin| pin.claim.kind == LocalKind::Named);
    Some(Conflict {
        reason,
        hint: location_hint(state, movable.map(|pin| pin.claim)),
        cause: Some(Cause::LocalData),
    })
}

/// Whether the volume is from a lost history. It gets its record, and can be moved, only once a replica waits for it, so its service
/// must be accepted.
fn awaits_record(state: &State, claim: &VolumeClaim) -> bool {
    state.volume(&claim.key).is_none() && copies::unverified(state).any(|located| located.name == claim.name)
}

fn location_hint(state: &State, movable: Option<&VolumeClaim>) -> String {
    let without_data = format!("to start on another node without the data, {OPT_OUT}");
    let Some(named) = movable else {
        return without_data;
    };
    // Only a volume that a replica has been placed on can move.
    let first = match state.volume(&named.key) {
        Some(_) => "first",
        None => "first start a service with that volume on its node, and then",
    };
    format!(
        "to take the data along, {first} run `gantry volume move {} NODE`; {without_data}",
        named.name
    )
}

/// Services that share a volume and have no node in common.
fn constraint_conflict(group: &Group<'_>) -> Option<Conflict> {
    if group.is_single() {
        return None;
    }
    let Member { service, spec } = group.own();
    let own_nodes: Vec<&Node> = group
        .state
        .nodes()
        .filter(|node| suits_all(group, node, &[spec]))
        .collect();
    if own_nodes.is_empty() {
        return None;
    }
    // The service is at fault only if it excludes nodes that would otherwise do, for all others or for one of them. Rejecting it for a
    // conflict among the others would keep an operator from correcting the services one at a time.
    let others: Vec<&ServiceSpec> = group.specs().skip(1).collect();
    let is_at_fault = excludes_nodes_of(group, &own_nodes, &others)
        || others
            .iter()
            .any(|other| excludes_nodes_of(group, &own_nodes, &[*other]));
    if !is_at_fault {
        return None;
    }
    let members = group.members.iter().skip(1).map(|member| member.service);
    let names: Vec<String> = members
        .chain(group.global.iter().copied())
        .map(Service::object)
        .collect();
    let volumes: BTreeSet<String> = spec.local_volumes(&service.namespace).collect();
    let shared = match volumes.is_empty() {
        true => "volumes or namespaces".to_string(),
        false => format!("the node-local volume {}", Vec::from_iter(volumes).join(", ")),
    };
    let hint = "change the constraints or node labels so that one node suits all, or use a network file system";
    Some(Conflict {
        reason: format!(
            "shares {shared} with {}, but no node satisfies the constraints of all of them",
            names.join(", ")
        ),
        hint: hint.to_string(),
        cause: None,
    })
}

/// Whether some node suits all of `others`, but none of `own_nodes` does.
fn excludes_nodes_of(group: &Group<'_>, own_nodes: &[&Node], others: &[&ServiceSpec]) -> bool {
    group.state.nodes().any(|node| suits_all(group, node, others))
        && !own_nodes.iter().any(|node| suits_all(group, node, others))
}

fn suits_all(group: &Group<'_>, node: &Node, specs: &[&ServiceSpec]) -> bool {
    specs
        .iter()
        .all(|spec| meets_constraints(node, spec, group.tenant()).is_ok())
}
