//! Retains the volumes of Kubernetes claims after a recovery, which may have lost a change of their reclaim policy.
//!
//! **Invariant:** the policy `Delete` applies to a volume from before a recovery only once a user has set it again. The lost history may have
//! retained any volume, or bound it to another claim, and the recovered cluster deletes claims by itself: with their pods, Jobs and namespaces.

use gantry_model::claim_volumes::claim_of;
use gantry_model::event::EventKind;
use gantry_model::object::VolumeRecord;
use gantry_model::volume_copy::CopyKind;
use gantry_model::{ObjectRef, Timestamp, plural};
use gantry_reconcile::copies;
use gantry_state::{Key, NewEvent, Object, Op, State, Transaction};

use crate::writes::unchanged;

const REMEDY: &str = "`kubectl edit pv` sets Delete again";

/// Returns the operations that retain the bound volumes of a restored state.
pub(super) fn retain_all(state: &State) -> Vec<Op> {
    let mut ops: Vec<Op> = state.volumes("").filter_map(retain).collect();
    if !ops.is_empty() {
        let volumes = plural(ops.len(), "PersistentVolume");
        let message = format!(
            "set the reclaim policy of {volumes} to Retain, because the recovery may have lost such a change; {REMEDY}"
        );
        ops.push(Op::Record(NewEvent::new(
            ObjectRef::cluster(),
            EventKind::Warning,
            message,
        )));
    }
    ops
}

/// Returns the next step that retains a volume which got the name of a claim in the lost history.
pub(super) fn retain_unknown(state: &State, now: Timestamp) -> Option<Transaction> {
    let mut current = copies::unverified(state).filter(|located| located.copy.kind == CopyKind::Current);
    current.find_map(|located| {
        let record = state.volume(located.name)?;
        let put = retain(record)?;
        let object = ObjectRef::volume(&record.user.namespace, &record.key);
        let message = format!("has the reclaim policy Retain, because the recovery has lost its policy; {REMEDY}");
        let ops = vec![put, Op::Record(NewEvent::new(object, EventKind::Warning, message))];
        Some(Transaction::new(now, ops).requiring(unchanged(state, Key::Volume(record.key.clone()))))
    })
}

/// Returns the write that retains a volume, if the policy of a claim still applies to it.
fn retain(record: &VolumeRecord) -> Option<Op> {
    let is_bound = claim_of(&record.name).is_some() && !record.is_released() && record.deleted_at.is_none();
    (is_bound && !record.is_policy_lost).then(|| {
        Op::put(Object::Volume(Box::new(VolumeRecord {
            is_policy_lost: true,
            ..record.clone()
        })))
    })
}
