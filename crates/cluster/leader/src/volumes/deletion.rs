//! Deletion of volumes. A deletion is a time on a [`VolumeRecord`], which remains until its node has removed the data.
//!
//! **Invariant:** data is removed only while no remaining service mounts it. A service that starts to mount it cancels the deletion,
//! unless it is the volume of a deleted Kubernetes claim, on which no replica starts.
//! Out of scope: calling the nodes (`control-plane`), and a recovery, which cancels all pending deletions (`volume_moves::recovery`).
//!
//! # Example
//!
//! A user deletes the service `db` with its volume `shop_data`, which is on node alpha. [`next_step`] then returns:
//!
//! | Situation | Step |
//! |---|---|
//! | The replica of `db` is still stopping, or alpha is down | `Wait` |
//! | It has stopped, and alpha is up | `Remove`; the caller asks alpha, and then calls [`finish`] |
//! | The user has applied `db` again in the meantime | `Cancel`: the data is kept, with a warning |
//! | Alpha was removed from the cluster | `Finish`: there is no node to ask |
//!
//! The volume of a deleted Kubernetes claim is *released*. A new claim of the same name does not cancel its deletion, but may have
//! another volume under that name, which must not be removed in its place.

use gantry_model::event::EventKind;
use gantry_model::object::{Node, NodeStatus, Service, VolumeRecord};
use gantry_model::spec::{JoinSource, LocalKind, VOLUME_SLOT, anonymous_service_prefix, is_anonymous_volume};
use gantry_model::{ByteSize, NodeId, ObjectRef, QualifiedName, ServiceId, Timestamp};
use gantry_reconcile::copies::Located;
use gantry_state::{Key, NewEvent, Object, Op, State, Transaction};

use crate::writes::unchanged;

/// The next step of a deletion.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// The node is down, replicas are still stopping, or the volume is being renamed. A released volume also waits while a pod mounts
    /// it, and for its node's first report since a recovery.
    Wait,
    /// The node must remove the data.
    Remove,
    /// The volume is in use again.
    Cancel,
    /// Nothing is left to remove.
    Finish,
}

/// Replaces the record of a deleted claim's volume by one under `key`, a [released key](gantry_model::claim_volumes::released_key).
/// `size` is what the claim had requested. With `is_deleted`, its data is then removed.
#[must_use]
pub fn release_claim_volume(
    state: &State,
    now: Timestamp,
    record: &VolumeRecord,
    key: String,
    size: ByteSize,
    is_deleted: bool,
) -> Transaction {
    let namespace = &record.user.namespace;
    let released = VolumeRecord {
        key,
        user: QualifiedName {
            namespace: namespace.clone(),
            name: namespace.clone(),
        },
        deleted_at: record.deleted_at.or(is_deleted.then_some(now)),
        requested_size: Some(size),
        // The PersistentVolume of a released volume has its own policy.
        is_policy_lost: false,
        // Only a recovery of the deleted volume puts it in force again.
        backup: record.backup.clone().filter(|_| is_deleted),
        ..record.clone()
    };
    let ops = vec![
        Op::Delete(Key::Volume(record.key.clone())),
        Op::put(Object::Volume(Box::new(released))),
    ];
    replace(state, now, record, ops)
}

/// Returns the next step for a record of [`State::deleted_volumes`].
#[must_use]
pub fn next_step(state: &State, record: &VolumeRecord) -> Step {
    if !record.is_released() && !users(state, name_or_prefix(record)).is_empty() {
        return Step::Cancel;
    }
    let Some(node) = state.node(record.node) else {
        return Step::Finish;
    };
    if record.lost.is_some() {
        return Step::Finish;
    }
    // The node removes a volume by its name, and the data may have either name now.
    if record.renamed_from.is_some() {
        return Step::Wait;
    }
    if record.is_released() {
        // Only a current report shows whose volume has the name.
        if node.facts.is_outdated {
            return Step::Wait;
        }
        if has_namesake(node, record) {
            return Step::Finish;
        }
        if is_name_mounted(state, record) {
            return Step::Wait;
        }
    }
    if node.status != NodeStatus::Ready || has_stopping_replica(state, record) {
        return Step::Wait;
    }
    Step::Remove
}

/// Returns whether a deleted service of the volume's namespace still has a replica on its node. That could create the volume again.
fn has_stopping_replica(state: &State, record: &VolumeRecord) -> bool {
    state
        .replicas_on(record.node)
        .filter(|replica| replica.namespace == record.user.namespace && replica.holds_resources())
        .filter_map(|replica| state.service(replica.service))
        .any(|service| is_leaving(state, service))
}

/// Returns whether another volume has the name of a released one. A later claim may have created it, in a history that a recovery has lost.
pub(super) fn has_namesake(node: &Node, record: &VolumeRecord) -> bool {
    Located::on(node).any(|located| located.is_bound(record) && !located.is_owned_by(record))
}

/// Returns whether a pod mounts a released volume. It outlives its claim if a user removes the claim's finalizer.
#[must_use]
pub fn is_name_mounted(state: &State, record: &VolumeRecord) -> bool {
    let mut running = state
        .replicas_on(record.node)
        .filter(|replica| replica.holds_resources());
    running.any(|replica| state.claims_of(replica).iter().any(|claim| claim.name == record.name))
}

/// Ends a deletion whose data is gone. Does nothing if the record has changed since.
#[must_use]
pub fn finish(state: &State, now: Timestamp, record: &VolumeRecord) -> Transaction {
    replace(state, now, record, vec![Op::Delete(Key::Volume(record.key.clone()))])
}

/// Ends a deletion and keeps the data. Does nothing if the record has changed since.
#[must_use]
pub fn cancel(state: &State, now: Timestamp, record: &VolumeRecord) -> Transaction {
    let object = ObjectRef::volume(&record.user.namespace, name_or_prefix(record));
    let warning = NewEvent::new(
        object,
        EventKind::Warning,
        "was not removed, because it is in use again",
    );
    replace(state, now, record, vec![keep(record), Op::Record(warning)])
}

/// Returns the write that ends a deletion without removing the data. A record that remained only for the deletion ends with it.
pub(crate) fn keep(record: &VolumeRecord) -> Op {
    let exists_only_for_deletion =
        record.kind == LocalKind::Anonymous || record.key == copy_key(&record.name, record.node);
    if exists_only_for_deletion {
        return Op::Delete(Key::Volume(record.key.clone()));
    }
    Op::put(Object::Volume(Box::new(VolumeRecord {
        deleted_at: None,
        ..record.clone()
    })))
}

/// Returns a transaction of `ops`, or of none if the record has changed since.
pub(super) fn replace(state: &State, now: Timestamp, record: &VolumeRecord, mut ops: Vec<Op>) -> Transaction {
    if state.volume(&record.key) != Some(record) {
        ops.clear();
    }
    Transaction::new(now, ops).requiring(unchanged(state, Key::Volume(record.key.clone())))
}

/// Returns the key of a record that only holds the deletion of a copy to which no placement is bound.
pub(crate) fn copy_key(name: &str, node: NodeId) -> String {
    format!("{name}@{node}")
}

/// Returns the name of the record's volume, or the prefix that the names of its anonymous volumes share.
pub(crate) fn name_or_prefix(record: &VolumeRecord) -> &str {
    if record.kind == LocalKind::Anonymous {
        &record.key
    } else {
        &record.name
    }
}

/// Returns whether the service that last used a named volume has been changed not to mount it, and nothing else mounts it.
#[must_use]
pub fn is_left_behind(state: &State, record: &VolumeRecord) -> bool {
    let last = state.service_named(&record.user.namespace, &record.user.name);
    record.kind.is_named()
        && !is_anonymous_volume(&record.name)
        && last.is_some_and(|service| !service.spec.behavior.claimed_volumes())
        && users(state, &record.name).is_empty()
        && !state.is_mounted(record)
}

/// Returns the remaining services of all namespaces that mount a volume: as itself, as the volume of one slot, or through a join.
#[must_use]
pub fn users<'a>(state: &'a State, volume: &str) -> Vec<&'a Service> {
    let mut users: Vec<&Service> = state.volume_users(volume).collect();
    if let Some(template) = slot_template(volume) {
        users.extend(state.volume_users(&template));
    }
    if let Some(owner) = anonymous_owner(state, volume) {
        let joiners = state.joiners_of(&owner.namespace, &owner.name);
        users.extend(joiners.filter(|joiner| inherits_volumes(joiner, owner)));
    }
    users.retain(|service| !is_leaving(state, service));
    users
}

/// Returns the template from which a volume such as `shop_data.2` gets its name, if its last component is a slot number.
fn slot_template(volume: &str) -> Option<String> {
    let (base, _slot) = volume.rsplit_once('.')?;
    let template = format!("{base}.{VOLUME_SLOT}");
    matches_pattern(volume, &template).then_some(template)
}

/// Returns whether `joiner` mounts the volumes of `owner`, as with `volumes_from`.
fn inherits_volumes(joiner: &Service, owner: &Service) -> bool {
    joiner.spec.external_joins().any(|join| {
        join.kind.is_volumes() && matches!(&join.source, JoinSource::Service { service, .. } if *service == owner.name)
    })
}

/// Returns the service that an anonymous volume, or a prefix of such volumes, belongs to.
pub(crate) fn anonymous_owner<'a>(state: &'a State, volume: &str) -> Option<&'a Service> {
    let id: ServiceId = volume.split('.').nth(1)?.parse().ok()?;
    state
        .service(id)
        .filter(|_| volume.starts_with(&anonymous_service_prefix(id)))
}

/// Returns whether a service is being deleted, or will be: the runs of a cron job are deleted some time after it.
fn is_leaving(state: &State, service: &Service) -> bool {
    service.deleting
        || service
            .owner
            .is_some_and(|id| state.service(id).is_none_or(|cron_job| cron_job.deleting))
}

/// Returns whether a volume name matches a pattern: a prefix followed by `*`, a per-slot template, or else the name itself.
pub(crate) fn matches_pattern(volume: &str, pattern: &str) -> bool {
    if let Some(prefix) = pattern.strip_suffix('*') {
        return volume.starts_with(prefix);
    }
    match pattern.split_once(VOLUME_SLOT) {
        Some((before, after)) => {
            let slot = volume.strip_prefix(before).and_then(|rest| rest.strip_suffix(after));
            slot.is_some_and(|slot| slot.parse::<u32>().is_ok())
        }
        None => volume == pattern,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_template_matches_the_volumes_of_slots() {
        assert!(matches_pattern("shop_data", "shop_data") && !matches_pattern("shop_data_2", "shop_data"));
        assert!(matches_pattern("shop_data.12", "shop_data.{{.Task.Slot}}"));
        for other in ["shop_data", "shop_data.", "shop_data.x", "shop_data.1.2"] {
            assert!(!matches_pattern(other, "shop_data.{{.Task.Slot}}"), "{other}");
        }
    }
}
