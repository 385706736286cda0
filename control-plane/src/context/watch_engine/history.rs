//! Past states. Every server has the same history, so any of them can continue a list or a watch.

use gantry_raft::{ResourceHistory, Topic};
use gantry_state::{Change, State};
use tokio::runtime::{Handle, RuntimeFlavor};

use crate::context::Context;

/// Number of objects that an async worker processes without yielding. Rendering a pod takes about 30 µs.
const INLINE_MAX: usize = 64;

/// Returns `state` with the objects of the topics as they were at `revision`, and the changes that lead from there to `state`. Returns
/// `None` if the history no longer reaches that revision.
pub fn rewind(
    history: &ResourceHistory,
    topics: &[Topic],
    mut state: State,
    revision: u64,
) -> Option<(State, Vec<Change>)> {
    let (mut changes, _) = history.after(topics, revision, usize::MAX)?;
    changes.truncate(changes.partition_point(|change| change.revision <= state.revision()));
    offload(changes.len(), || state.rewind(&changes, revision));
    Some((state, changes))
}

/// Returns the newest revision for the bookmark of a watch at `revision`: that of the state, if the topics have not changed since.
pub fn unchanged_until(context: &Context, topics: &[Topic], revision: u64) -> u64 {
    // The history is written just before the state is published.
    let published = *context.raft.revision().borrow();
    match context.raft.resource_history().after(topics, revision, 1) {
        Some((changes, reached)) if changes.is_empty() => revision.max(reached.min(published)),
        Some(_) | None => revision,
    }
}

/// Runs work on `count` objects. If they are many, another thread takes over the async worker.
pub fn offload<T>(count: usize, work: impl FnOnce() -> T) -> T {
    if count <= INLINE_MAX || Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
        return work();
    }
    tokio::task::block_in_place(work)
}
