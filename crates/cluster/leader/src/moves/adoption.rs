//! Reconciles the volumes with the copies that nodes report after a recovery, and makes a chosen copy the volume.
//!
//! **Invariant:** a node's report changes a binding only if it is the node's first since a recovery, and its lineage proves the copy newest.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::event::EventKind;
use gantry_model::limits::{MESSAGE_BYTES_MAX, truncate};
use gantry_model::object::{Node, Replica, VolumeRecord};
use gantry_model::phase::{Desired, Phase};
use gantry_model::spec::{LocalKind, VolumeRule};
use gantry_model::volume_copy::{CopyKind, VolumeCopy};
use gantry_model::volume_move::{AdoptedCopy, MovePhase, Origin, VolumeMove};
use gantry_model::{DurationMs, MoveId, NodeId, ObjectRef, Timestamp};
use gantry_reconcile::copies::{self, Located, Verdict};
use gantry_reconcile::moves::MoveGroup;
use gantry_scheduler::meets_constraints;
use gantry_state::{Key, NewEvent, Object, Op, State, Transaction};

use super::{reclaim_policy, writes};
use crate::record_once;
use crate::volumes::deletion;
use crate::writes::unchanged;

/// Delay before an automatic adoption is repeated.
const RETRY_DELAY: DurationMs = DurationMs::secs(30);

/// Sets the leader's fields in the facts that a node has just reported. Returns the operations that stop its replicas which would
/// otherwise start on data that has left the node.
pub(crate) fn compare_report(state: &State, node: &mut Node) -> Vec<Op> {
    let before = state.node(node.id).map(|known| &known.facts);
    let is_first = state.recovery().is_some() && before.is_none_or(|facts| facts.is_outdated);
    let facts = &node.facts;
    let has_changed = |name: &String, copy: &VolumeCopy| {
        let is_known = before.is_some_and(|before| {
            before.copies.get(name).map(|known| &known.lineage) == Some(&copy.lineage)
                && before.volumes.get(name) == facts.volumes.get(name)
        });
        let bound = state
            .record_of(&copy.volume)
            .and_then(|record| record.lineages.get(&copy.volume));
        !is_known && !bound.is_some_and(|bound| bound.includes(&copy.lineage))
    };
    // The mark follows a copy through a deletion and an adoption, but no report can pass it to another volume.
    let marked = state
        .node(node.id)
        .into_iter()
        .flat_map(Located::on)
        .filter(Located::is_unverified);
    let marked: BTreeSet<_> = marked
        .map(|located| (located.copy.volume.as_str(), located.copy.lineage.uid))
        .collect();
    let was_verified = |name: &String| {
        before.is_some_and(|before| before.copies.contains_key(name) && !before.unverified_copies.contains(name))
    };
    let is_unverified = |(name, copy): &(&String, &VolumeCopy)| {
        (marked.contains(&(copy.volume.as_str(), copy.lineage.uid)) && !was_verified(name))
            || (is_first && has_changed(name, copy))
    };
    let unverified = facts.copies.iter().filter(is_unverified);
    node.facts.unverified_copies = unverified.map(|(name, _)| name.clone()).collect();
    node.facts.is_outdated = false;
    let of_faults = stop_on_wrong_data(state, node);
    if !is_first {
        return of_faults;
    }
    let has_left = |record: &VolumeRecord| {
        let is_here =
            |volume: &String| node.facts.copies.contains_key(volume) || node.facts.volumes.contains_key(volume);
        !record.lineages.keys().all(is_here)
    };
    let active = state.replicas_on(node.id).filter(|replica| replica.is_active());
    let at_risk = active.filter(|replica| {
        let has_not_started = replica.observed.phase < Phase::Running;
        let mut records = copies::records_of(state, replica).into_iter();
        records.any(|record| record.kind != LocalKind::Bind && (has_not_started || has_left(&record)))
            || is_disputed(state, replica)
    });
    // If the node has removed such a replica in the lost history, it would start it again.
    let is_replaced = |replica: &&Replica| {
        let is_successor = |other: &Replica| other.slot == replica.slot && other.created_at > replica.created_at;
        replica.observed.phase.is_terminal()
            && replica.desired < Desired::Stop
            && state
                .service(replica.service)
                .is_some_and(|service| !service.spec.mode.is_job())
            && state.replicas_of(replica.service).any(is_successor)
    };
    let replaced = state.replicas_on(node.id).filter(is_replaced);
    at_risk.chain(replaced).map(stop).chain(of_faults).collect()
}

/// Stops the replicas whose data the node's report shows to be wrong. Those of a volume that the node itself misses wait there.
fn stop_on_wrong_data(state: &State, node: &Node) -> Vec<Op> {
    let mut ops = Vec::new();
    for record in state.changed_faults(node) {
        let is_noticed = node.facts.missing_volumes.iter().any(|name| record.covers(name));
        if let Some(fault) = record.fault.filter(|_| !is_noticed) {
            ops.extend(stop_users(state, &record, &format!("its volume is {}", fault.as_str())));
        }
    }
    ops
}

/// Returns the operations that stop the replicas which use the record's data.
pub(crate) fn stop_users(state: &State, record: &VolumeRecord, reason: &str) -> Vec<Op> {
    let is_user = |replica: &&Replica| {
        replica.is_active() && state.claims_of(replica).iter().any(|claim| claim.key == record.key)
    };
    let stop = |replica: &Replica| Op::SetDesiredState {
        replica: replica.id,
        desired: Desired::Stop,
        reason: reason.into(),
    };
    state.replicas_on(record.node).filter(is_user).map(stop).collect()
}

fn is_disputed(state: &State, replica: &Replica) -> bool {
    let records = copies::records_of(state, replica);
    records.iter().any(|record| copies::dispute(state, record).is_some())
}

fn stop(replica: &Replica) -> Op {
    Op::SetDesiredState {
        replica: replica.id,
        desired: Desired::Stop,
        reason: "its volumes may have left its node before the recovery".into(),
    }
}

/// Returns the next step that reconciles the volumes after a recovery.
pub(super) fn reconcile(
    state: &State,
    now: Timestamp,
    fresh_id: &mut dyn FnMut(NodeId) -> MoveId,
) -> Option<Transaction> {
    state.recovery()?;
    let has_unverified = copies::unverified(state).next().is_some();
    let services = state
        .services()
        .filter(|service| has_unverified && service.spec.is_pinned());
    let replicas = services.flat_map(|service| state.replicas_of(service.id));
    let mut pending = replicas.filter(|replica| replica.node.is_none() && replica.is_active());
    let recorded = pending.find_map(|replica| {
        let mut records = copies::records_of(state, replica).into_iter();
        records.find_map(|record| create_record(state, now, record))
    });
    recorded
        .or_else(|| reclaim_policy::retain_unknown(state, now))
        .or_else(|| {
            state
                .volumes("")
                .find_map(|record| resolve(state, now, record, fresh_id))
        })
        .or_else(|| finish(state, now))
        .or_else(|| retire_superseded(state, now, fresh_id))
}

/// Stores the record of a volume that is newer than the recovered state, or that a pinned service has begun to use.
fn create_record(state: &State, now: Timestamp, mut record: VolumeRecord) -> Option<Transaction> {
    let stored = state.volume(&record.key);
    if stored.is_some_and(|stored| stored.pinned) {
        return None;
    }
    let mut candidates = copies::of(state, &record);
    match copies::verdict(state, &record) {
        Verdict::Unchanged => return None,
        Verdict::Newest(winners) if winners.is_empty() => {
            candidates.retain(|located| located.copy.kind == CopyKind::Current)
        }
        Verdict::Newest(winners) => candidates = winners,
        Verdict::Disputed(_) => {}
    }
    if stored.is_none() {
        record.node = candidates.first()?.node.id;
    }
    let unchanged = unchanged(state, Key::Volume(record.key.clone()));
    Some(Transaction::new(now, vec![Op::put(Object::Volume(Box::new(record)))]).requiring(unchanged))
}

fn resolve(
    state: &State,
    now: Timestamp,
    record: &VolumeRecord,
    fresh_id: &mut dyn FnMut(NodeId) -> MoveId,
) -> Option<Transaction> {
    let verdict = copies::verdict(state, record);
    if matches!(verdict, Verdict::Unchanged) {
        return None;
    }
    let last = state.move_of(&record.key);
    if last.is_some_and(|volume_move| !volume_move.phase.has_outcome()) {
        return None;
    }
    match verdict {
        Verdict::Unchanged => None,
        Verdict::Newest(winners) if winners.iter().all(|located| located.is_bound(record)) => {
            let mut verified = record.clone();
            let lineages = winners
                .iter()
                .map(|located| (located.name.to_string(), located.copy.lineage.clone()));
            verified.lineages.extend(lineages);
            verified.lost.take_if(|_| !winners.is_empty());
            Some(settle(state, now, verified))
        }
        Verdict::Newest(winners) => {
            let has_failed = |volume_move: &VolumeMove| {
                (volume_move.transfer.origin, volume_move.phase) == (Origin::Adopted, MovePhase::Aborted)
                    && now.since(volume_move.phase_since) < RETRY_DELAY
            };
            if last.is_some_and(has_failed) || check_target(state, record, winners.first()?.node).is_err() {
                return None;
            }
            let mut adoption = new_adoption(state, now, fresh_id(record.node), record, &winners);
            // The lost history has already stopped or given up the replicas on the former node.
            adoption.is_forced = true;
            // Only an operator gives up the writes of a copy that the winner does not include.
            adoption.replaced.clear();
            Some(writes::create(state, adoption))
        }
        Verdict::Disputed(_) => {
            let (reason, _) = copies::dispute_and_copies(state, record)?;
            let message = format!(
                "no replica starts on it, because {reason}: `{}` lists the copies",
                copies::list_command(record)
            );
            let event = record_once(state, warning(record, &message))?;
            Some(Transaction::new(now, vec![event]))
        }
    }
}

/// Stores a record whose data is no longer in doubt, and marks all its copies as verified.
pub(crate) fn settle(state: &State, now: Timestamp, record: VolumeRecord) -> Transaction {
    let mut nodes: BTreeMap<NodeId, Node> = BTreeMap::new();
    for located in copies::of(state, &record)
        .iter()
        .filter(|located| located.is_unverified())
    {
        let node = nodes.entry(located.node.id).or_insert_with(|| located.node.clone());
        node.facts.unverified_copies.remove(located.name);
    }
    let record = VolumeRecord {
        is_missing: false,
        ..record
    };
    let objects = nodes.into_values().map(Object::from);
    let mut transaction = Transaction::new(now, Vec::new());
    for object in objects.chain([Object::Volume(Box::new(record))]) {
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

/// Checks that a node can make one of its copies the volume now.
pub(crate) fn check_target(state: &State, record: &VolumeRecord, node: &Node) -> Result<(), String> {
    if !state.is_ready(node.id) || node.facts.is_outdated {
        return Err(format!("node {} is down", node.name));
    }
    let is_released = |other: &VolumeRecord| other.is_released() && other.node == node.id && other.lost.is_none();
    let mut namesakes = state
        .volumes(&record.name)
        .filter(|other| other.key != record.key && other.name_on_node() == record.name);
    if record.kind == LocalKind::Named && namesakes.any(is_released) {
        return Err(format!(
            "node {} has the volume of an earlier claim under this name",
            node.name
        ));
    }
    let mut retiring = state
        .volume_moves()
        .filter(|volume_move| volume_move.phase == MovePhase::Retiring);
    match retiring.any(|volume_move| volume_move.transfer.source == node.id && volume_move.keys.contains(&record.key)) {
        true => Err(format!("node {} is retiring its copy from the last move", node.name)),
        false => Ok(()),
    }
}

/// Explains that the constraints of a service that mounts the record's volumes exclude the node.
pub(crate) fn exclusion(state: &State, record: &VolumeRecord, node: &Node) -> Option<String> {
    let mut services = deletion::users(state, &record.name);
    if record.kind == LocalKind::Anonymous {
        services.extend(state.service_named(&record.user.namespace, &record.user.name));
    }
    services
        .retain(|service| service.spec.mode.slots().is_some() && service.spec.placement.volumes != VolumeRule::Ignore);
    services.into_iter().find_map(|service| {
        let reason = meets_constraints(node, &service.spec, state.isolation(&service.namespace)).err()?;
        Some(format!(
            "node {} cannot run {}: it {reason}",
            node.name,
            service.object()
        ))
    })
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
    let node = state.node(record.node).filter(|node| state.is_ready(node.id))?;
    exclusion(state, record, node)?;
    let is_latest = state
        .move_of(&record.key)
        .is_some_and(|latest| latest.id() == adoption.id());
    let group = MoveGroup::of(state, record).ok()?;
    let is_retiring = adoption.phase == MovePhase::Retiring && state.is_ready(transfer.source);
    if !is_latest || is_retiring || group.current_move(state).is_some() {
        return None;
    }
    let former = state
        .node(transfer.source)
        .filter(|former| group.check_target(state, former).is_ok());
    let target = former
        .map(|former| former.id)
        .or_else(|| group.choose_target(state).ok())?;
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
    // An unrelated volume of the same name on another node is not replaced, unless it was a candidate.
    let is_replaced = |located: &Located<'_>| {
        let mut known = record
            .lineages
            .values()
            .chain(chosen.iter().map(|own| &own.copy.lineage));
        located.is_unverified()
            || (located.node.id == target && located.copy.kind == CopyKind::Current)
            || known.any(|lineage| lineage.uid == located.copy.lineage.uid)
    };
    let replaced = copies::of(state, record).into_iter().filter(is_replaced);
    adoption.replaced = replaced.map(|located| located.replaced_in(record)).collect();
    adoption
}

/// Records that replicas may continue on the bound copies, once those of the adopted volumes have stopped.
fn finish(state: &State, now: Timestamp) -> Option<Transaction> {
    let is_stopping = |volume_move: &VolumeMove| {
        volume_move.phase == MovePhase::Recovering && is_reported(state, volume_move)
            || (volume_move.transfer.origin == Origin::Adopted
                && matches!(volume_move.phase, MovePhase::Copying | MovePhase::Stopping))
    };
    if state.recovery()?.is_reconciled || state.volume_moves().any(is_stopping) {
        return None;
    }
    let mut cluster = state.cluster()?.clone();
    cluster.recovery.as_mut()?.is_reconciled = true;
    // A node that was off during a failover restarts its former replica, which the recovered state still knows.
    let heard = state.nodes().filter(|node| !node.facts.is_outdated);
    let running = heard.flat_map(|node| state.replicas_on(node.id));
    let held = running.filter(|replica| replica.is_active() && is_disputed(state, replica));
    let ops = held.map(stop).chain([Op::put(cluster)]).collect();
    Some(Transaction::new(now, ops).requiring(unchanged(state, Key::Cluster)))
}

fn is_reported(state: &State, record: &VolumeMove) -> bool {
    // A failing node must not delay the replicas of all other volumes.
    let has_failed = |node| {
        state
            .move_report(node, record.id())
            .is_some_and(|report| report.error.is_some())
    };
    let nodes = [record.transfer.source, record.transfer.target];
    nodes.into_iter().all(|node| state.is_ready(node) && !has_failed(node))
}

/// Has a node retire a volume that the bound copy on another node supersedes.
fn retire_superseded(state: &State, now: Timestamp, fresh_id: &mut dyn FnMut(NodeId) -> MoveId) -> Option<Transaction> {
    let is_heard = |node: &Node| state.is_ready(node.id) && !node.facts.is_outdated;
    let all = state.nodes().filter(|node| is_heard(node)).flat_map(Located::on);
    let mut current = all.filter(|located| located.copy.kind == CopyKind::Current);
    current.find_map(|stale| {
        let record = state
            .record_of(stale.name)
            .filter(|record| record.node != stale.node.id)?;
        let bound = state
            .node(record.node)
            .filter(|node| is_heard(node))?
            .facts
            .copies
            .get(stale.name)?;
        let is_busy = |volume_move: &VolumeMove| {
            volume_move.phase.is_running()
                && volume_move.keys.contains(&record.key)
                && volume_move.transfer.role_of(stale.node.id).is_some()
        };
        if !bound.lineage.supersedes(&stale.copy.lineage)
            || state.volume_moves().any(is_busy)
            || !matches!(copies::verdict(state, record), Verdict::Unchanged)
        {
            return None;
        }
        let mut retirement = new_adoption(state, now, fresh_id(stale.node.id), record, &[]);
        retirement.transfer.source = stale.node.id;
        retirement.transfer.names = BTreeSet::from([stale.name.to_string()]);
        retirement.transfer.prefixes.clear();
        retirement.replaced.clear();
        retirement.phase = MovePhase::Retiring;
        Some(writes::create(state, retirement))
    })
}
