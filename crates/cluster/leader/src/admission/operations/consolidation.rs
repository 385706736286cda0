//! What the start of a one-time consolidation changes besides the cluster record.

use gantry_model::object::ClusterRecord;
use gantry_state::{Op, State};

/// Returns the operations that end the backoffs of all cancelled moves, if `written` starts a one-time consolidation. The operator
/// who asks for it may have removed the cause. A move that fails again during the run gets a new backoff, so the run ends.
#[must_use]
pub fn end_relocation_backoffs(state: &State, written: &ClusterRecord) -> Vec<Op> {
    let was_running = state
        .cluster()
        .is_some_and(|stored| stored.config.consolidation.active_run().is_some());
    if was_running || written.config.consolidation.active_run().is_none() {
        return Vec::new();
    }
    state
        .replicas_in_transition()
        .filter(|replica| {
            replica
                .extra
                .relocation
                .as_ref()
                .is_some_and(|relocation| relocation.cancelled)
        })
        .map(|replica| Op::ClearRelocation { replica: replica.id })
        .collect()
}
