//! Finds the volumes and the copies that need an operator, for `gantry doctor`. Nothing here changes the state.
//!
//! # Example
//!
//! A record has at most one finding, the first of these that applies. For `shop_data`, which is bound to node alpha:
//!
//! 1. Alpha's data disk is not mounted: a *fault*, which blocks replicas.
//! 2. After a recovery, alpha and beta have diverged copies: a *dispute*, which blocks replicas.
//! 3. Alpha was removed, and a service still mounts the volume: it is *lost*, and the next replica starts empty.
//! 4. Alpha is down, and beta has a standby copy that has not been promoted: a *last copy*.
//! 5. Beta has another volume of that name: a *duplicate*, which no replica uses.
//!
//! It has none while it is moving, since a move passes through such states.

use std::collections::BTreeSet;

use gantry_model::object::{Node, Replica, VolumeFault, VolumeRecord};
use gantry_model::spec::LocalKind;
use gantry_model::volume_copy::CopyKind;
use gantry_model::{Hint, NodeId, Remedy, hint};
use gantry_reconcile::copies::{self, Located};
use gantry_reconcile::usable_copies::{MissingWrites, Original, SpareCopy};
use gantry_state::State;

use super::{Successors, is_replaced_in_csi_volume};
use crate::refused_nodes;

/// A volume or a copy that needs an operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// Such as `volume shop/shop_data`.
    pub object: String,
    /// What is wrong.
    pub reason: String,
    /// What to do. Its commands remove no data from a disk.
    pub remedy: Hint,
    /// Whether replicas wait because of it.
    pub is_blocking: bool,
}

/// Returns the disputed, missing, outdated, lost, unreachable, separated, duplicate and unowned volumes, and the refused nodes that may have others.
#[must_use]
pub fn findings(state: &State) -> Vec<Finding> {
    let successors = Successors::new(state);
    let mut findings = Vec::new();
    for record in state.volumes("") {
        findings.extend(check_record(state, &successors, record));
    }
    for node in state.nodes() {
        findings.extend(check_unrecorded(state, node));
    }
    for replica in state.replicas() {
        if replica.node.is_none() && replica.is_active() {
            findings.extend(check_together(state, replica));
        }
    }
    findings.extend(check_unowned(state, &successors));
    findings.extend(refused_nodes::find_if_recovered(state).into_iter().map(refused_node));
    findings
}

fn check_record(state: &State, successors: &Successors<'_>, record: &VolumeRecord) -> Option<Finding> {
    if is_moving(state, record) {
        return None;
    }
    if let Some(fault) = copies::explain_fault(state, record) {
        return Some(Finding {
            object: object_of(record),
            reason: format!("no replica starts on it: {}", fault.summary),
            remedy: fault.to_hint(),
            is_blocking: true,
        });
    }
    // A host path has no copies, and no service relies on a cache or a deleted volume.
    if record.kind == LocalKind::Bind || !record.pinned || record.deleted_at.is_some() {
        return None;
    }
    if let Some(reason) = copies::dispute(state, record) {
        return Some(Finding {
            object: object_of(record),
            reason: format!("no replica starts on it: {reason}"),
            remedy: choose_copy(record),
            is_blocking: true,
        });
    }
    if let Some(reason) = &record.lost
        && state.has_users(record)
    {
        return Some(Finding {
            object: object_of(record),
            reason: format!("is lost, so its next replica starts on an empty volume: {reason}"),
            remedy: choose_copy(record),
            is_blocking: false,
        });
    }
    check_last_standby(state, record)
        .or_else(|| check_duplicates(state, successors, record))
        .or_else(|| check_last_old_copy(state, record))
}

/// Reports a volume whose node is down, and of which only an older copy is left.
fn check_last_old_copy(state: &State, record: &VolumeRecord) -> Option<Finding> {
    if Original::of(state, record) != Original::Unreachable {
        return None;
    }
    let spares = SpareCopy::of(state, record);
    let spare = spares.iter().find(|spare| spare.node.id != record.node)?;
    Some(Finding {
        object: object_of(record),
        reason: format!(
            "its node {} is down; it has no standby copy, but an older copy on node {}",
            state.node_name(record.node),
            spare.node.name
        ),
        remedy: choose_copy(record),
        is_blocking: false,
    })
}

/// Reports a volume whose node is down and whose standby copy is not being promoted, with what a promotion would lose.
fn check_last_standby(state: &State, record: &VolumeRecord) -> Option<Finding> {
    if Original::of(state, record) != Original::Unreachable {
        return None;
    }
    let spares = SpareCopy::of(state, record);
    let spare = spares.iter().find(|spare| spare.kind == CopyKind::Standby)?;
    let source = state.node_name(record.node);
    let mut reason = format!(
        "its node {source} is down; it has a standby copy on node {}",
        spare.node.name
    );
    let standby = state.standby_of(&record.key);
    let is_automatic = state
        .standby_policy(record)
        .is_some_and(|policy| policy.promote_max_age.is_some());
    // With another policy, the failure is only that the source does not respond.
    if is_automatic && let Some(failure) = standby.and_then(|standby| standby.failure.as_ref()) {
        reason = format!("{reason}: {failure}");
    }
    let loss = match standby.and_then(|standby| MissingWrites::of(state, standby)) {
        Some(MissingWrites::None) => "which has every write",
        Some(MissingWrites::AfterBoot) => "which has every write unless that node has booted since its shutdown",
        Some(MissingWrites::UntilFailure(_) | MissingWrites::UntilPlannedStop(_)) | None => {
            "and loses any later writes"
        }
    };
    let promote = Remedy::PromoteVolume {
        volume: copies::argument(record),
        force: true,
    };
    Some(Finding {
        object: object_of(record),
        reason,
        remedy: hint!(
            "start node {source} again; if it is off for good, {} continues from the copy, {loss}",
            promote
        ),
        is_blocking: false,
    })
}

/// Returns whether a move has no outcome yet, or its source is about to retire its copy. A source that is down may never do that.
fn is_moving(state: &State, record: &VolumeRecord) -> bool {
    state.move_of(&record.key).is_some_and(|current| {
        !current.phase.has_outcome() || (current.phase.is_running() && state.is_ready(current.transfer.source))
    })
}

fn object_of(record: &VolumeRecord) -> String {
    format!("volume {}/{}", record.user.namespace, record.key.trim_end_matches('.'))
}

fn choose_copy(record: &VolumeRecord) -> Hint {
    let list = copies::list_command(record);
    hint!("start any node that is missing; `{list}` lists its copies, and how to choose one")
}

/// Reports the volumes that have the record's name on other nodes.
fn check_duplicates(state: &State, successors: &Successors<'_>, record: &VolumeRecord) -> Option<Finding> {
    // `copies::of` reads the copies of every node, so the index first rules out most records.
    let namesakes = successors.by_name.get(record.key.as_str())?;
    if !namesakes.iter().any(|located| is_duplicate(state, located, record)) {
        return None;
    }
    let mut duplicates = copies::of(state, record);
    duplicates.retain(|located| is_duplicate(state, located, record));
    let first = duplicates.first()?;
    // Adopting the bound copy would restart its users, and leave an unrelated duplicate.
    let remedy = format!(
        "if the duplicate has the data to keep, `{list} --node {node}` switches to it; \
         otherwise `gantry volume rm {name} --node {node}` deletes it. The other data remains for 24 hours",
        list = copies::list_command(record),
        name = first.name,
        node = first.node.name
    );
    Some(Finding {
        object: object_of(record),
        reason: format!("has a duplicate that no service uses: {}", copies::list(&duplicates)),
        remedy: remedy.into(),
        is_blocking: false,
    })
}

fn is_duplicate(state: &State, located: &Located<'_>, record: &VolumeRecord) -> bool {
    located.copy.kind == CopyKind::Current && !located.is_bound(record) && !awaits_retirement(state, located, record)
}

/// Returns whether the volume has left this copy behind on a node that is down, and that could not retire the copy yet.
fn awaits_retirement(state: &State, located: &Located<'_>, record: &VolumeRecord) -> bool {
    let current = record.lineages.get(located.name);
    !state.is_ready(located.node.id) && current.is_some_and(|current| current.includes(&located.copy.lineage))
}

/// Returns the volumes that a node misses and that no record reports, such as those of standalone containers.
fn check_unrecorded(state: &State, node: &Node) -> Vec<Finding> {
    let mut findings = Vec::new();
    for name in &node.facts.missing_volumes {
        if state.records_on(node.id, name).any(|record| record.fault.is_some()) {
            continue;
        }
        findings.push(Finding {
            object: format!("volume {name}"),
            reason: format!(
                "no container starts on it: {}",
                VolumeFault::Missing.describe(&node.name)
            ),
            remedy: format!(
                "mount the disk that has it; if the data is gone, run `gantry volume rm {name} --node {}`",
                node.name
            )
            .into(),
            is_blocking: false,
        });
    }
    findings
}

/// Volumes are adopted one at a time, which may leave those of a replica on different nodes.
fn check_together(state: &State, replica: &Replica) -> Option<Finding> {
    let claims = state.claims_of(replica);
    let records: Vec<&VolumeRecord> = claims
        .iter()
        .filter(|claim| claim.pinned)
        .filter_map(|claim| state.volume(&claim.key))
        .filter(|record| record.lost.is_none())
        .collect();
    let named = records.iter().find(|record| record.kind == LocalKind::Named)?;
    let other = records.iter().find(|record| record.node != named.node)?;
    let here = &state.node(named.node)?.name;
    let there = &state.node(other.node)?.name;
    let volume = format!("{}/{}", replica.namespace, named.name);
    Some(Finding {
        object: format!("volume {volume}"),
        reason: format!(
            "is on node {here}, but {} also needs {} on node {there}",
            replica.object(),
            other.kind.describe(&other.name)
        ),
        remedy: format!("run `gantry volume move {volume} {there}`").into(),
        is_blocking: true,
    })
}

/// Reports the copies that nothing uses and nothing will remove.
fn check_unowned<'a>(state: &'a State, successors: &Successors<'a>) -> Vec<Finding> {
    // The finding of the dispute covers these.
    let disputed: BTreeSet<(NodeId, &str)> = state
        .volumes("")
        .filter(|record| copies::dispute(state, record).is_some())
        .flat_map(|record| copies::of(state, record))
        .map(|located| (located.node.id, located.name))
        .collect();
    let mut findings = Vec::new();
    for located in state.nodes().flat_map(Located::on) {
        if !is_unowned(state, successors, located) || disputed.contains(&(located.node.id, located.name)) {
            continue;
        }
        findings.push(Finding {
            object: format!("node {}", located.node.name),
            reason: format!("{located} belongs to no service, and no other copy has its data"),
            remedy: format!(
                "if its service is missing, apply its manifest; it is kept until you remove it, and `gantry volume inspect {} --node {}` shows its directory",
                located.name, located.node.name
            ).into(),
            is_blocking: false,
        });
    }
    findings
}

fn is_unowned<'a>(state: &State, successors: &Successors<'a>, located: Located<'a>) -> bool {
    match located.copy.kind {
        CopyKind::Deleted => false,
        // A service has used it in a lost history. Any other volume without a record may be a standalone container's.
        CopyKind::Current => located.is_unverified() && !located.copy.user.is_empty() && !has_owner(state, &located),
        CopyKind::Old | CopyKind::Standby => {
            !located.is_in_move(state)
                && !is_replaced_in_csi_volume(state, &located)
                && successors.of(located).next().is_none()
        }
    }
}

fn has_owner(state: &State, located: &Located<'_>) -> bool {
    state.record_of(located.name).is_some() || state.volumes(located.name).any(|record| located.is_owned_by(record))
}

fn refused_node(id: NodeId) -> Finding {
    Finding {
        object: format!("node {id}"),
        reason: "joined after the state that the cluster was recovered from, and may have newer replicas and volumes"
            .to_string(),
        remedy: hint!(
            "restart its agent with a token from `gantry cluster token create agent`; {} has its address",
            Remedy::Events
        ),
        is_blocking: false,
    }
}
