//! Stores the node of a session: a known node in its own write, a new one in a batch.

use std::net::IpAddr;
use std::sync::Arc;

use gantry_leader::admission::Decision;
use gantry_leader::{NodeInfo, register_all};
use gantry_model::ApiError;
use gantry_rpc::task;
use tokio::sync::oneshot::error::TryRecvError;

use super::origin;
use crate::context::Context;
use crate::context::term::{RegistrationBatcher, TermHandle, Turn};

/// A stored node.
pub(super) struct Registered {
    /// The revision from which the state has it.
    pub revision: u64,
    /// The turn that the registration was given.
    pub turn: Turn,
}

/// Registers the node as ready. The write keeps the turn even if the caller is cancelled, so that it cannot follow a newer one.
pub(super) async fn register(
    context: &Context,
    term: &Arc<TermHandle>,
    turn: Turn,
    declared: &NodeInfo,
    source: IpAddr,
) -> Result<Registered, ApiError> {
    let node_info = origin::verify(context, declared, source).await?;
    flush_earlier_run(context, term, &turn, &node_info).await?;
    let context = context.in_term(term.term);
    let term = term.clone();
    let storing = task::spawn(async move {
        let revision = store(&context, &term, &node_info).await?;
        Ok(Registered { revision, turn })
    });
    let crashed = |_| Err(ApiError::internal("session", "failed to register the node").hint("see the server log"));
    storing.await.unwrap_or_else(crashed)
}

/// Waits for the queued reports of the agent's previous run. After the registration of the next, they would supersede that one's.
async fn flush_earlier_run(
    context: &Context,
    term: &TermHandle,
    turn: &Turn,
    node_info: &NodeInfo,
) -> Result<(), ApiError> {
    let is_same_run = (context.raft.shared_state().node(node_info.id))
        .is_some_and(|known| known.facts.agent_run == node_info.facts.agent_run);
    if is_same_run {
        return Ok(());
    }
    let flushed = term.ended.run_until_cancelled(term.reports.flush(turn)).await;
    flushed.ok_or_else(|| ApiError::unavailable("session", "this server is no longer the leader"))
}

/// Stores the node, and returns the revision of the write.
async fn store(context: &Context, term: &TermHandle, node_info: &NodeInfo) -> Result<u64, ApiError> {
    let state = context.raft.shared_state();
    let now = context.env.now();
    if state.node(node_info.id).is_none() {
        return register_new(context, &term.registrations, node_info).await;
    }
    // After a failover all nodes register unchanged. Like a renewal, that needs only the leader's lease and no round trip.
    let is_leader = context.raft.leadership().borrow().is_leader;
    if is_leader && gantry_leader::register(&state, now, node_info).is_ok_and(|write| write.ops.is_empty()) {
        return Ok(state.revision());
    }
    drop(state);
    let registered = context.commit(|state| {
        let transaction = gantry_leader::register(state, now, node_info)?;
        Ok(Decision::from(transaction))
    });
    Ok(registered.await?.revision)
}

/// Registers a new node and returns the revision of the write.
///
/// # Errors
/// Fails if the node is not allowed to join or the write fails.
async fn register_new(context: &Context, batcher: &RegistrationBatcher, node_info: &NodeInfo) -> Result<u64, ApiError> {
    let mut receiver = batcher.enqueue(node_info);
    loop {
        let write_lock = batcher.write_lock.lock().await;
        match receiver.try_recv() {
            Ok(stored) => return stored,
            Err(TryRecvError::Empty) => commit_batch(context, batcher).await,
            // The task that took this registration was cancelled.
            Err(TryRecvError::Closed) => receiver = batcher.enqueue(node_info),
        }
        drop(write_lock);
    }
}

async fn commit_batch(context: &Context, batcher: &RegistrationBatcher) {
    let batch = batcher.take_batch();
    let node_infos: Vec<NodeInfo> = batch
        .iter()
        .map(|registration| registration.node_info.clone())
        .collect();
    let mut results = Vec::new();
    let now = context.env.now();
    let committed = context.commit(|state| {
        let (transaction, each) = register_all(state, now, &node_infos);
        results = each;
        Ok(Decision::from(transaction))
    });
    let revision = committed.await.map(|committed| committed.revision);
    let results = results.into_iter().map(Some).chain(std::iter::repeat(None));
    for (registration, result) in batch.into_iter().zip(results) {
        let rejection = result.and_then(Result::err);
        let stored = rejection.map_or_else(|| revision.clone(), Err);
        // An agent that has disconnected retries.
        let _ = registration.stored.send(stored);
    }
}
