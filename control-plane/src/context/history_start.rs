//! Keeps a namespace from reading the logs and the usage of a deleted one with the same name.
//!
//! # Example
//!
//! An admin deletes the namespace `shop` on Monday, and creates it again for ann on Tuesday. The nodes still have Monday's logs. The
//! oldest object in `shop` is from Tuesday, so ann reads nothing earlier. A caller who may read all namespaces needs no such proof, and so
//! still finds the logs of a project after `compose down`.

use gantry_auth::Scope;
use gantry_auth::verb::GET;
use gantry_model::{DurationMs, Name, Timestamp};
use gantry_state::State;

use super::current_call::Call;

/// Returns the time from which the current call may read `resource` in a namespace. `slack` is the resolution of that history, which may
/// begin that much before the namespace unless a predecessor is known.
pub fn history_start(state: &State, namespace: &str, resource: &str, slack: DurationMs, now: Timestamp) -> Timestamp {
    let Ok(name) = Name::new(namespace) else {
        return Timestamp::ZERO;
    };
    let removed_at = state.namespace_removed_at(namespace).unwrap_or_default();
    if Call::current().is_some_and(|call| call.may(state, GET, resource, Scope::Cluster)) {
        return removed_at;
    }
    let exists_since = state.namespace_exists_since(&name).unwrap_or(now);
    removed_at.max(Timestamp(exists_since.0.saturating_sub(slack.0)))
}
