//! Detects a stuck drain: a replica's successor has failed permanently or missed the progress deadline.

use gantry_model::object::Replica;
use gantry_model::phase::{Desired, Phase};
use gantry_model::{DurationMs, NodeId, Timestamp};
use gantry_state::State;

use crate::names::{display_name, not_serving_reason, replica_object};
use crate::slots::preparation_status;
use crate::slots::turns::preceding_eviction;

/// Returns why a replica cannot leave the drained node, if any is stuck. The drain itself continues.
#[must_use]
pub fn drain_failure(state: &State, node: NodeId, now: Timestamp) -> Option<String> {
    let mut waiting = state.replicas_on(node).filter(|replica| replica.is_active());
    waiting.find_map(|old| {
        if let Some(why) = preparation_status::failure(state, &[old]) {
            return Some(format!("{} cannot leave: {why}", replica_object(state, old)));
        }
        let (next, subject) = match successor(state, old) {
            Some(next) => (next, "its successor".to_string()),
            None => {
                let next = successor(state, preceding_eviction(state, old)?)?;
                (next, format!("it waits for {}, which", display_name(state, next)))
            }
        };
        let deadline = state.service(old.service)?.spec.update.progress_deadline();
        let is_late = deadline > DurationMs::ZERO && now >= next.created_at.after(deadline);
        let what = match next.observed.phase {
            _ if next.desired > Desired::Run || next.is_ready() => return None,
            Phase::Failed | Phase::Completed => "has exited and is not restarted".to_string(),
            _ if is_late => format!("is not ready after the progress deadline of {deadline}"),
            _ => return None,
        };
        let why = not_serving_reason(next).map_or_else(String::new, |why| format!(": {why}"));
        Some(format!(
            "{} cannot leave: {subject} {what}{why}",
            replica_object(state, old)
        ))
    })
}

fn successor<'a>(state: &'a State, old: &Replica) -> Option<&'a Replica> {
    state
        .replicas_of(old.service)
        .filter(|replica| replica.slot == old.slot && replica.created_at > old.created_at)
        .max_by_key(|replica| replica.created_at)
}
