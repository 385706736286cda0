//! An operator's choice among the copies of a volume. This module checks the choice and starts the move that carries it out.
//!
//! **Invariant:** no choice removes data. The copies that it replaces become old copies.
//!
//! # Example
//!
//! `shop_data` is bound to node alpha. Beta has a diverged copy under the same name, and the old copy `moved.ID.shop_data`.
//!
//! | `gantry volume adopt` with | Result |
//! |---|---|
//! | `--node beta` | beta's current copy becomes the volume |
//! | `--copy ID` | the old copy does |
//! | `--node beta`, while alpha is down and its replica has no lease | refused without `--force`: the replica may still be writing |
//! | `--empty` | refused while any node has a current copy |
//!
//! A request that matches copies on both nodes is refused, and so is one while the volume is moving or the cluster is paused.

use gantry_model::object::{Node, VolumeRecord};
use gantry_model::volume_copy::{CopyKind, RetiredName};
use gantry_model::volume_move::VolumeMove;
use gantry_model::{ApiError, MoveId, NodeId, Timestamp};
use gantry_reconcile::copies::{self, Located};
use gantry_reconcile::volume_moves::{MoveGroup, describe, unfenced_user};
use gantry_state::{Key, Object, Op, State, Transaction};

use crate::admission::{Decision, unchanged};
use crate::volume_moves::{copy_adoption, writes};

/// A request to make a copy the volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdoptRequest {
    /// The key of the volume's record.
    pub key: String,
    /// The node that has the copy; any if absent.
    pub node: Option<NodeId>,
    /// The name of the copy, or the id in that name; a current copy if absent.
    pub copy: Option<String>,
    /// Asserts that the volume's unreachable node is off.
    pub is_forced: bool,
}

impl AdoptRequest {
    fn selects(&self, candidate: &Located<'_>) -> bool {
        if self.node.is_some_and(|node| node != candidate.node.id) {
            return false;
        }
        let retired = RetiredName::parse(candidate.name);
        match &self.copy {
            None => retired.is_none(),
            Some(copy) => copy == candidate.name || retired.is_some_and(|name| name.id.to_string() == *copy),
        }
    }
}

/// Starts an adoption with this id. The copies that it replaces become old copies.
///
/// # Errors
/// Fails if the request does not select one copy of each volume on one node, that node is down, the volume is moving or deleted, a
/// user may still be running, or the users could run neither there nor after a move.
pub fn adopt(state: &State, now: Timestamp, id: MoveId, request: &AdoptRequest) -> Result<Decision, ApiError> {
    let record = find_local(state, &request.key)?;
    let mut chosen = copies::of(state, record);
    chosen.retain(|candidate| request.selects(candidate));
    if request.copy.is_none() {
        if chosen.is_empty() {
            return Err(refused(
                record,
                "that node has no volume of this name; select another kind of copy with --copy",
            ));
        }
        // Beside the record's own volumes, those of an earlier service are chosen only by their names.
        if chosen.iter().any(|candidate| record.covers(candidate.name)) {
            chosen.retain(|candidate| is_own_or_unverified(record, candidate));
        }
    }
    let started = new_adoption(state, now, id, record, &chosen)?;
    start(state, record, started, request.is_forced)
}

/// Returns whether a current copy has the name of one of the record's volumes, or may have replaced one in a lost history.
fn is_own_or_unverified(record: &VolumeRecord, candidate: &Located<'_>) -> bool {
    record.covers(candidate.name) || candidate.is_unverified()
}

/// Starts to adopt the latest standby copy that no policy maintains, with the other volumes of the same replicas. `None` if there is none.
pub(crate) fn promote_unowned(
    state: &State,
    now: Timestamp,
    id: MoveId,
    record: &VolumeRecord,
    is_forced: bool,
) -> Option<Result<Decision, ApiError>> {
    let latest = copies::of(state, record)
        .into_iter()
        .find(|candidate| candidate.copy.kind == CopyKind::Standby && !candidate.is_in_move(state))?;
    let promotion = new_promotion(state, now, id, record, &latest);
    Some(promotion.and_then(|promotion| start(state, record, promotion, is_forced)))
}

/// Returns one adoption of `standby`, and of the copies of the group's other volumes that were taken with it. Promoting only some of a
/// replica's volumes would leave them inconsistent, and on different nodes.
fn new_promotion(
    state: &State,
    now: Timestamp,
    id: MoveId,
    record: &VolumeRecord,
    standby: &Located<'_>,
) -> Result<VolumeMove, ApiError> {
    let chosen = taken_with(state, record, standby)?;
    let mut promotion = new_adoption(state, now, id, record, &chosen)?;
    let group = MoveGroup::to_replace(state, record).map_err(|error| refused(record, &error.to_string()))?;
    for key in group.keys.iter().filter(|key| **key != record.key) {
        let other = find_volume(state, key)?;
        let chosen = taken_with(state, other, standby)?;
        let part = new_adoption(state, now, id, other, &chosen)?;
        promotion.keys.extend(part.keys);
        promotion.replaced.extend(part.replaced);
        promotion.transfer.names.extend(part.transfer.names);
        promotion.transfer.prefixes.extend(part.transfer.prefixes);
        promotion.transfer.adopted.extend(part.transfer.adopted);
    }
    Ok(promotion)
}

/// Returns the copies of the record that the same move has left on the same node as `standby`. Fails if a node that is up has a
/// current copy with all writes of `standby`, since a promotion could then only lose data.
fn taken_with<'a>(
    state: &'a State,
    record: &VolumeRecord,
    standby: &Located<'_>,
) -> Result<Vec<Located<'a>>, ApiError> {
    let mut candidates = copies::of(state, record);
    for candidate in &candidates {
        let is_available = candidate.copy.kind == CopyKind::Current && state.is_ready(candidate.node.id);
        if is_available && standby.is_covered_by(&candidate.copy.lineage) {
            return Err(refused(record, &format!("{candidate} is newer than the standby copy")));
        }
    }
    candidates.retain(|candidate| candidate.node.id == standby.node.id && left_by(candidate) == left_by(standby));
    Ok(candidates)
}

/// Returns the move that has left a retired copy; `None` for a current one.
fn left_by(located: &Located<'_>) -> Option<MoveId> {
    RetiredName::parse(located.name).map(|name| name.id)
}

/// Checks that `chosen` can become the record's volumes now, and returns the move that does that.
fn new_adoption(
    state: &State,
    now: Timestamp,
    id: MoveId,
    record: &VolumeRecord,
    chosen: &[Located<'_>],
) -> Result<VolumeMove, ApiError> {
    check_idle(state, record)?;
    let Some(first) = chosen.first() else {
        return Err(refused(record, "it has no such copy"));
    };
    if chosen.iter().any(|candidate| candidate.is_in_move(state)) {
        return Err(refused(record, "that standby copy is in use").hint("run `gantry volume promote`"));
    }
    copy_adoption::check_target(state, record, first.node).map_err(|error| refused(record, &error.to_string()))?;
    check_constraints(state, record, first.node)?;
    let mut started = copy_adoption::new_adoption(state, now, id, record, chosen);
    // The transfer holds one copy for each volume, so a second copy of a volume has overwritten the first.
    let is_one_per_volume = started.transfer.adopted.len() == chosen.len();
    let is_on_one_node = chosen.iter().all(|candidate| candidate.node.id == first.node.id);
    if !is_one_per_volume || !is_on_one_node {
        return Err(refused(
            record,
            &format!("several copies match: {}", copies::list(chosen)),
        ));
    }
    // The event of the adoption states the age of the oldest data.
    started.taken_at = chosen
        .iter()
        .filter(|candidate| candidate.copy.kind != CopyKind::Current)
        .map(Located::used_at)
        .min();
    Ok(started)
}

/// Checks that the users can run on the node, or that the controller can move the volumes to one on which they can.
fn check_constraints(state: &State, record: &VolumeRecord, node: &Node) -> Result<(), ApiError> {
    let Some(reason) = copy_adoption::exclusion(state, record, node) else {
        return Ok(());
    };
    if record.pinned && can_move_to_suitable_node(state, record) {
        return Ok(());
    }
    Err(excluded(
        record,
        &format!("{reason}, and the copy cannot move to a node that can"),
    ))
}

fn can_move_to_suitable_node(state: &State, record: &VolumeRecord) -> bool {
    let Ok(group) = MoveGroup::to_replace(state, record) else {
        return false;
    };
    state.nodes().any(|node| {
        node.is_schedulable()
            && group.check_eligible(state, node).is_ok()
            && copy_adoption::exclusion(state, record, node).is_none()
    })
}

/// Explains that a started adoption is followed by a move, if it is.
#[must_use]
pub fn following_move(state: &State, adoption: &VolumeMove) -> Option<String> {
    let record = state.volume(adoption.keys.first()?)?;
    let reason = copy_adoption::exclusion(state, record, state.node(adoption.transfer.target)?)?;
    Some(format!(
        "{reason}; the volume then moves to a node that can, and the replicas start there (see `gantry events`)"
    ))
}

fn excluded(record: &VolumeRecord, reason: &str) -> ApiError {
    ApiError::conflict(record.describe(), reason)
        .hint("change the service's constraints or the node's labels so that it can, and repeat the command")
}

fn start(state: &State, record: &VolumeRecord, mut started: VolumeMove, is_forced: bool) -> Result<Decision, ApiError> {
    started.is_forced = is_forced;
    check_fenced(state, record, &started)?;
    Ok(Decision::from(writes::create(state, started)))
}

/// Ends a dispute without a copy, so that the next replica creates the volume. The known copies are kept.
///
/// # Errors
/// Fails if the volume is not disputed, is moving, or exists on a node.
pub fn start_empty(state: &State, now: Timestamp, key: &str) -> Result<Decision, ApiError> {
    let record = find_local(state, key)?;
    check_idle(state, record)?;
    // The next replica would be placed on such a copy, and so would not start empty.
    let mut current = copies::of(state, record);
    current.retain(|candidate| candidate.copy.kind == CopyKind::Current && is_own_or_unverified(record, candidate));
    if !current.is_empty() {
        return Err(refused(
            record,
            &format!(
                "to start empty, first delete {} with `gantry volume rm`",
                copies::list(&current)
            ),
        ));
    }
    if copies::dispute(state, record).is_none() {
        return Err(refused(record, "no replica waits for a choice"));
    }
    let mut emptied = record.clone();
    emptied.lost = Some("an operator has chosen to continue without it".to_string());
    emptied.lineages.clear();
    emptied.fault = None;
    let mut transaction = copy_adoption::settle(state, now, emptied);
    if record.fault.is_some() {
        // Only a new placement binds the record to the new volume.
        let stops = copy_adoption::stop_users(state, record, "its volume was given up");
        transaction.ops.extend(stops);
    }
    let event = copy_adoption::warning(record, "continues empty, as an operator has chosen");
    transaction.ops.push(Op::Record(event));
    Ok(Decision::from(transaction))
}

/// Finds a volume whose data is a directory of a node.
///
/// # Errors
/// Fails if it has no record, or is a CSI volume.
pub fn find_local<'a>(state: &'a State, key: &str) -> Result<&'a VolumeRecord, ApiError> {
    let record = find_volume(state, key)?;
    if record.csi.is_some() {
        let hint = "use `gantry volume restore`; for the files that a restore has replaced, `gantry volume ls --deleted` lists \
                    the copy, and `gantry volume inspect COPY --node NODE` shows its directory";
        return Err(refused(record, "a CSI driver has its data, so no copy can be adopted").hint(hint));
    }
    Ok(record)
}

/// Binds one of the [`gantry_reconcile::unconfirmed_volumes`] to a node, so that its replicas start there.
///
/// # Errors
/// Fails if the node does not report the volume, or cannot run its users.
pub fn confirm(state: &State, now: Timestamp, record: &VolumeRecord, node: &Node) -> Result<Decision, ApiError> {
    if !node.facts.volumes.contains_key(&record.name) {
        return Err(refused(
            record,
            &format!("node {} has no volume of this name", node.name),
        ));
    }
    if let Some(reason) = copy_adoption::exclusion(state, record, node) {
        return Err(excluded(record, &reason));
    }
    let confirmed = VolumeRecord {
        node: node.id,
        ..record.clone()
    };
    let transaction = Transaction::new(now, vec![Op::put(Object::Volume(Box::new(confirmed)))])
        .requiring(unchanged(state, Key::Volume(record.key.clone())))
        .requiring(unchanged(state, Key::Node(node.id)));
    Ok(Decision::from(transaction))
}

/// Checks that nothing else is about to change which copy the record refers to.
fn check_idle(state: &State, record: &VolumeRecord) -> Result<(), ApiError> {
    if record.deleted_at.is_some() {
        return Err(refused(record, "it is being deleted"));
    }
    if record.renamed_from.is_some() && record.lost.is_none() {
        return Err(refused(record, "it is being renamed"));
    }
    if state.recovery_hold().is_some() {
        return Err(refused(record, "the cluster is paused").hint("see `gantry cluster status`"));
    }
    if let Some(current) = state.move_of(&record.key)
        && !current.phase.has_outcome()
    {
        let reason = format!("it is part of the {}", describe(state, current));
        return Err(refused(record, &reason));
    }
    Ok(())
}

fn refused(record: &VolumeRecord, reason: &str) -> ApiError {
    ApiError::conflict(record.describe(), reason).hint(format!("`{}` lists the copies", copies::list_command(record)))
}

/// Checks that no user can keep writing on the source of a move after its volumes are replaced, unless an operator has asserted that.
pub(crate) fn check_fenced(state: &State, volume: &VolumeRecord, record: &VolumeMove) -> Result<(), ApiError> {
    let source = record.transfer.source;
    if !record.is_forced
        && let Some(replica) = unfenced_user(state, source, &record.keys)
        && let Some(node) = state.node(source)
    {
        let reason = format!(
            "{} may still be running on node {}, which is unreachable",
            replica.object(),
            node.name
        );
        let error = ApiError::conflict(volume.describe(), reason);
        return Err(error.hint("make sure that the machine is off, and add --force"));
    }
    Ok(())
}

pub(crate) fn find_volume<'a>(state: &'a State, key: &str) -> Result<&'a VolumeRecord, ApiError> {
    state
        .volume(key)
        .ok_or_else(|| ApiError::not_found(format!("volume {key}"), "not found"))
}
