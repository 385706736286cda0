//! Reconciles the volumes with the copies that nodes report after a recovery, and makes a chosen copy the volume.
//!
//! [`report`] marks the copies that a lost history may have changed, and [`copies::verdict`] compares them. This module acts on the
//! verdict, one transaction at a time. An *adoption* is a move whose target already has the data.
//!
//! **Invariant:** a node's report changes a binding only if it is the node's first since a recovery, and its lineage proves the copy newest.
//!
//! # Example
//!
//! The recovered state binds `shop_data` to node alpha, and a node reports an unverified copy of it.
//!
//! | The copies show | [`reconcile`] |
//! |---|---|
//! | Alpha's copy is the newest | stores its lineage in the record, and removes the marks |
//! | Beta's copy is the newest | starts its adoption. That binds the record to beta, after which the first row applies |
//! | Both have writes that the other lacks | records one warning. Replicas wait for `gantry volume adopt` |
//!
//! Once no volume needs such a step and the users of the adopted ones have stopped, the recovery is marked as reconciled, and pinned
//! replicas are placed again. A disputed volume does not delay that.

mod report;

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::event::EventKind;
use gantry_model::limits::{MESSAGE_BYTES_MAX, truncate};
use gantry_model::object::{Node, VolumeRecord};
use gantry_model::spec::{LocalKind, VolumeRule};
use gantry_model::volume_copy::CopyKind;
use gantry_model::volume_move::{AdoptedCopy, MovePhase, Origin, VolumeMove};
use gantry_model::{DurationMs, MoveId, NodeId, ObjectRef, Timestamp};
use gantry_reconcile::copies::{self, Located, Verdict};
use gantry_reconcile::volume_moves::MoveGroup;
use gantry_scheduler::{Tenant, meets_constraints};
use gantry_state::{Key, NewEvent, Object, Op, State, Transaction};

use super::{reclaim_policy, writes};
use crate::record_once;
use crate::volumes::deletion;
use crate::writes::unchanged;
pub(crate) use report::{compare_report, stop_users};

/// Delay before an automatic adoption is repeated.
const RETRY_DELAY: DurationMs = DurationMs::secs(30);

/// Returns the next step that reconciles the volumes after a recovery. Each kind of step is taken only when none of the earlier kinds
/// is due.
pub(super) fn reconcile(
    state: &State,
    now: Timestamp,
    fresh_id: &mut dyn FnMut(NodeId) -> MoveId,
) -> Option<Transaction> {
    let was_recovered = state.recovery().is_some();
    if !was_recovered {
        return None;
    }
    create_awaited_record(state, now)
        .or_else(|| reclaim_policy::retain_unknown(state, now))
        .or_else(|| resolve_any(state, now, fresh_id))
        .or_else(|| finish(state, now))
        .or_else(|| retire_superseded(state, now, fresh_id))
}

/// Stores a record that a pending replica lacks. Only a stored, pinned record can be settled, adopted or disputed.
fn create_awaited_record(state: &State, now: Timestamp) -> Option<Transaction> {
    let has_unverified = copies::unverified(state).next().is_some();
    let pending = state
        .services()
        .filter(|service| has_unverified && service.spec.is_pinned())
        .flat_map(|service| state.replicas_of(service.id))
        .filter(|replica| replica.node.is_none() && replica.is_active());
    pending
        .flat_map(|replica| copies::records_of(state, replica))
        .find_map(|record| create_record(state, now, record))
}

/// Stores the record of a volume that is newer than the recovered state, or that a pinned service has begun to use.
fn create_record(state: &State, now: Timestamp, mut record: VolumeRecord) -> Option<Transaction> {
    let stored = state.volume(&record.key);
    if stored.is_some_and(|stored| stored.pinned) {
        return None;
    }
    // The candidates for the record's node, the most recently used first.
    let mut candidates = copies::of(state, &record);
    match copies::verdict(state, &record) {
        Verdict::Unchanged => return None,
        Verdict::Newest(winners) if winners.is_empty() => {
            candidates.retain(|located| located.copy.kind == CopyKind::Current);
        }
        Verdict::Newest(winners) => candidates = winners,
        // Any node will do: no replica starts there until the dispute ends.
        Verdict::Disputed(_) => {}
    }
    if stored.is_none() {
        record.node = candidates.first()?.node.id;
    }
    let precondition = unchanged(state, Key::Volume(record.key.clone()));
    Some(Transaction::new(now, vec![Op::put(Object::Volume(Box::new(record)))]).requiring(precondition))
}

fn resolve_any(state: &State, now: Timestamp, fresh_id: &mut dyn FnMut(NodeId) -> MoveId) -> Option<Transaction> {
    state
        .volumes("")
        .find_map(|record| resolve(state, now, record, fresh_id))
}

/// Acts on the verdict about a record's copies, unless a move has yet to decide where the volume is.
fn resolve(
    state: &State,
    now: Timestamp,
    record: &VolumeRecord,
    fresh_id: &mut dyn FnMut(NodeId) -> MoveId,
) -> Option<Transaction> {
    match copies::verdict(state, record) {
        Verdict::Unchanged => None,
        Verdict::Newest(_) | Verdict::Disputed(_) if is_moving(state, record) => None,
        Verdict::Newest(winners) if winners.iter().all(|winner| winner.is_bound(record)) => {
            Some(keep_bound_copies(state, now, record, &winners))
        }
        Verdict::Newest(winners) => adopt_winners(state, now, record, &winners, fresh_id),
        Verdict::Disputed(_) => warn_of_dispute(state, now, record),
    }
}

fn is_moving(state: &State, record: &VolumeRecord) -> bool {
    state.move_of(&record.key).is_some_and(|last| !last.phase.has_outcome())
}

/// Settles a record that already refers to the newest copies. There are no `winners` if nothing of the volume needs to be kept.
fn keep_bound_copies(state: &State, now: Timestamp, record: &VolumeRecord, winners: &[Located<'_>]) -> Transaction {
    let mut verified = record.clone();
    for winner in winners {
        verified
            .lineages
            .insert(winner.name.to_string(), winner.copy.lineage.clone());
    }
    if !winners.is_empty() {
        verified.lost = None;
    }
    settle(state, now, verified)
}

/// Starts the automatic adoption of the newest copies, unless one has just failed or their node cannot take them now.
fn adopt_winners(
    state: &State,
    now: Timestamp,
    record: &VolumeRecord,
    winners: &[Located<'_>],
    fresh_id: &mut dyn FnMut(NodeId) -> MoveId,
) -> Option<Transaction> {
    let target = winners.first()?.node;
    if has_adoption_just_failed(state, now, record) || check_target(state, record, target).is_err() {
        return None;
    }
    let mut adoption = new_adoption(state, now, fresh_id(record.node), record, winners);
    // The lost history has already stopped or given up the replicas on the former node.
    adoption.is_forced = true;
    // Only an operator gives up the writes of a copy that the winner does not include.
    adoption.replaced.clear();
    Some(writes::create(state, adoption))
}

fn has_adoption_just_failed(state: &State, now: Timestamp, record: &VolumeRecord) -> bool {
    state.move_of(&record.key).is_some_and(|last| {
        last.transfer.origin == Origin::Adopted
            && last.phase == MovePhase::Aborted
            && now.since(last.phase_since) < RETRY_DELAY
    })
}

/// Records why a volume is disputed, unless that event exists.
fn warn_of_dispute(state: &State, now: Timestamp, record: &VolumeRecord) -> Option<Transaction> {
    // The list of copies has sizes and times, so each change of those would be a new event.
    let (reason, _copies) = copies::dispute_and_copies(state, record)?;
    let message = format!(
        "no replica starts on it, because {reason}: `{}` lists the copies",
        copies::list_command(record)
    );
    let event = record_once(state, warning(record, &message))?;
    Some(Transaction::new(now, vec![event]))
}

/// Stores a record whose data is no longer in doubt, and marks all its copies as verified.
pub(crate) fn settle(state: &State, now: Timestamp, mut record: VolumeRecord) -> Transaction {
    let mut nodes: BTreeMap<NodeId, Node> = BTreeMap::new();
    for located in copies::of(state, &record) {
        if located.is_unverified() {
            let node = nodes.entry(located.node.id).or_insert_with(|| located.node.clone());
            node.facts.unverified_copies.remove(located.name);
        }
    }
    record.is_missing = false;
    let changed_nodes = nodes.into_values().map(Object::from);
    let mut transaction = Transaction::new(now, Vec::new());
    for object in changed_nodes.chain([Object::Volume(Box::new(record))]) {
        // Otherwise this would overwrite a report that has arrived meanwhile.
        transaction.require.push(unchanged(state, object.key()));
        transaction.ops.push(Op::put(object));
    }
    transaction
}

/// Creates a warning about a volume.
pub(crate) fn warning(record: &VolumeRecord, message: &str) -> NewEvent {
    let object = ObjectRef::volume(&record.user.namespace, record.key.trim_end_matches('.'));
    NewEvent::new(object, EventKind::Warning, truncate(message, MESSAGE_BYTES_MAX))
}

/// Returns whether the node is up, and has reported its copies since the last recovery.
fn has_current_report(state: &State, node: &Node) -> bool {
    state.is_ready(node.id) && !node.facts.is_outdated
}

/// Why a node cannot adopt a copy now.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TargetError {
    #[error("node {node} is down")]
    Down { node: String },
    #[error("node {node} has the volume of an earlier claim under this name")]
    NameTaken { node: String },
    #[error("node {node} is retiring its copy from the last move")]
    Retiring { node: String },
}

/// Checks that a node can make one of its copies the volume now.
pub(crate) fn check_target(state: &State, record: &VolumeRecord, node: &Node) -> Result<(), TargetError> {
    if !has_current_report(state, node) {
        return Err(TargetError::Down {
            node: node.name.clone(),
        });
    }
    if record.kind == LocalKind::Named && has_released_namesake(state, record, node.id) {
        return Err(TargetError::NameTaken {
            node: node.name.clone(),
        });
    }
    if is_retiring(state, record, node.id) {
        return Err(TargetError::Retiring {
            node: node.name.clone(),
        });
    }
    Ok(())
}

/// Returns whether the volume of a deleted Kubernetes claim has the record's name on the node. An adoption would replace it.
fn has_released_namesake(state: &State, record: &VolumeRecord, node: NodeId) -> bool {
    state
        .volumes(&record.name)
        .filter(|other| other.key != record.key && other.name_on_node() == record.name)
        .any(|other| other.is_released() && other.node == node && other.lost.is_none())
}

/// Returns whether the node has yet to retire the volume as the source of a move. It would retire the adopted copy instead.
fn is_retiring(state: &State, record: &VolumeRecord, node: NodeId) -> bool {
    state.volume_moves().any(|volume_move| {
        volume_move.phase == MovePhase::Retiring
            && volume_move.transfer.source == node
            && volume_move.keys.contains(&record.key)
    })
}

/// Explains that the constraints of a service that mounts the record's volumes exclude the node. `None` if the node can run them all.
pub(crate) fn exclusion(state: &State, record: &VolumeRecord, node: &Node) -> Option<String> {
    let mut services = deletion::users(state, &record.name);
    if record.kind == LocalKind::Anonymous {
        services.extend(state.service_named(&record.user.namespace, &record.user.name));
    }
    for service in services {
        // A global service, or one that ignores volumes, does not follow the data.
        let follows_data = service.spec.mode.slots().is_some() && service.spec.placement.volumes != VolumeRule::Ignore;
        if follows_data
            && let Err(reason) = meets_constraints(node, &service.spec, Tenant::of(state, &service.namespace))
        {
            return Some(format!(
                "node {} cannot run {}: it {reason}",
                node.name,
                service.object()
            ));
        }
    }
    None
}

/// Starts to move adopted volumes off a node that cannot run their users. It prefers their former node, which has the users' other data.
pub(super) fn leave_excluded_node(
    state: &State,
    now: Timestamp,
    adoption: &VolumeMove,
    fresh_id: &mut dyn FnMut(NodeId) -> MoveId,
) -> Option<Transaction> {
    let transfer = &adoption.transfer;
    if transfer.origin != Origin::Adopted || !matches!(adoption.phase, MovePhase::Retiring | MovePhase::Done) {
        return None;
    }
    let record = state.volume(adoption.keys.first()?)?;
    let node = state.node(record.node)?;
    let must_leave = state.is_ready(node.id) && exclusion(state, record, node).is_some();
    if !must_leave {
        return None;
    }
    let group = MoveGroup::of(state, record).ok()?;
    let is_latest_move = state
        .move_of(&record.key)
        .is_some_and(|latest| latest.id() == adoption.id());
    // The former node is no target until it has retired its copy. That is worth waiting for only while it is up.
    let awaits_former_node = adoption.phase == MovePhase::Retiring && state.is_ready(transfer.source);
    if !is_latest_move || awaits_former_node || group.current_move(state).is_some() {
        return None;
    }
    let target = match state.node(transfer.source) {
        Some(former) if group.check_target(state, former).is_ok() => former.id,
        Some(_) | None => group.choose_target(state).ok()?,
    };
    let started = writes::new_move(state, now, fresh_id(node.id), (record, group), target);
    Some(writes::create(state, started))
}

/// Returns a move that makes `chosen`, which are on one node, the record's volumes.
pub(crate) fn new_adoption(
    state: &State,
    now: Timestamp,
    id: MoveId,
    record: &VolumeRecord,
    chosen: &[Located<'_>],
) -> VolumeMove {
    let target = chosen.first().map_or(record.node, |located| located.node.id);
    let mut adoption = writes::new_move(state, now, id, (record, MoveGroup::alone(record)), target);
    adoption.transfer.origin = Origin::Adopted;
    for located in chosen {
        let copy = AdoptedCopy::new(located.name, &located.copy.lineage);
        adoption.transfer.adopted.insert(located.volume_in(record), copy);
    }
    // The adopted copy supersedes these, which allows their removal later. An unrelated volume of the same name on another node is
    // therefore not among them, unless it was a candidate.
    for located in copies::of(state, record) {
        let was_candidate = located.is_unverified();
        let is_current_on_target = located.node.id == target && located.copy.kind == CopyKind::Current;
        if was_candidate || is_current_on_target || is_related(&located, record, chosen) {
            adoption.replaced.push(located.replaced_in(record));
        }
    }
    adoption
}

/// Returns whether a copy descends from the same volume as one of the record's copies or one of `chosen`.
fn is_related(located: &Located<'_>, record: &VolumeRecord, chosen: &[Located<'_>]) -> bool {
    let uid = located.copy.lineage.uid;
    record.lineages.values().any(|bound| bound.uid == uid) || chosen.iter().any(|other| other.copy.lineage.uid == uid)
}

/// Records that replicas may continue on the bound copies, once those of the adopted volumes have stopped.
fn finish(state: &State, now: Timestamp) -> Option<Transaction> {
    if state.recovery()?.is_reconciled || state.volume_moves().any(|record| delays_reconciliation(state, record)) {
        return None;
    }
    let mut cluster = state.cluster()?.clone();
    cluster.recovery.as_mut()?.is_reconciled = true;
    let mut ops = Vec::new();
    // A node that was off during a failover restarts its former replica, which the recovered state still knows.
    for node in state.nodes().filter(|node| !node.facts.is_outdated) {
        for replica in state.replicas_on(node.id) {
            if replica.is_active() && report::is_disputed(state, replica) {
                ops.push(report::stop(replica));
            }
        }
    }
    ops.push(Op::put(cluster));
    Some(Transaction::new(now, ops).requiring(unchanged(state, Key::Cluster)))
}

/// Returns whether a move is about to find its outcome, or is an adoption whose users have yet to stop.
fn delays_reconciliation(state: &State, record: &VolumeMove) -> bool {
    match record.phase {
        // A node that is down or failing must not delay the replicas of all other volumes.
        MovePhase::Recovering => {
            can_proceed(state, record.transfer.source, record) && can_proceed(state, record.transfer.target, record)
        }
        MovePhase::Copying | MovePhase::Stopping => record.transfer.origin == Origin::Adopted,
        MovePhase::Finalizing
        | MovePhase::Activating
        | MovePhase::Retiring
        | MovePhase::Done
        | MovePhase::Aborted
        | MovePhase::Standby => false,
    }
}

/// Returns whether a node of a move is up, and reports no error for it.
fn can_proceed(state: &State, node: NodeId, record: &VolumeMove) -> bool {
    state.is_ready(node)
        && state
            .move_report(node, record.id())
            .is_none_or(|report| report.error.is_none())
}

/// Has a node retire a volume that the bound copy on another node supersedes.
fn retire_superseded(state: &State, now: Timestamp, fresh_id: &mut dyn FnMut(NodeId) -> MoveId) -> Option<Transaction> {
    for node in state.nodes().filter(|node| has_current_report(state, node)) {
        for stale in Located::on(node).filter(|located| located.copy.kind == CopyKind::Current) {
            if let Some(record) = state.record_of(stale.name)
                && is_superseded_elsewhere(state, record, &stale)
                && !takes_part_in_move(state, record, node.id)
                && matches!(copies::verdict(state, record), Verdict::Unchanged)
            {
                let retirement = new_retirement(state, now, fresh_id(node.id), record, &stale);
                return Some(writes::create(state, retirement));
            }
        }
    }
    None
}

/// Returns whether the record is bound to another node, which is up and reports a successor of `stale`.
fn is_superseded_elsewhere(state: &State, record: &VolumeRecord, stale: &Located<'_>) -> bool {
    if record.node == stale.node.id {
        return false;
    }
    state
        .node(record.node)
        .filter(|home| has_current_report(state, home))
        .and_then(|home| home.facts.copies.get(stale.name))
        .is_some_and(|bound| bound.lineage.supersedes(&stale.copy.lineage))
}

fn takes_part_in_move(state: &State, record: &VolumeRecord, node: NodeId) -> bool {
    state.volume_moves().any(|volume_move| {
        volume_move.phase.is_running()
            && volume_move.keys.contains(&record.key)
            && volume_move.transfer.role_of(node).is_some()
    })
}

/// Returns an adoption that begins in its last phase, in which the node of `stale` renames it to an old copy. No binding changes.
fn new_retirement(state: &State, now: Timestamp, id: MoveId, record: &VolumeRecord, stale: &Located<'_>) -> VolumeMove {
    let mut retirement = new_adoption(state, now, id, record, &[]);
    retirement.transfer.source = stale.node.id;
    retirement.transfer.names = BTreeSet::from([stale.name.to_string()]);
    retirement.transfer.prefixes.clear();
    retirement.replaced.clear();
    retirement.phase = MovePhase::Retiring;
    retirement
}
