//! Group commit of proposals. A round of replication wakes about twenty threads on three servers, whatever it carries, so the
//! proposals that arrive during one round share the next.
//!
//! **Invariant:** proposals are appended in the order of their arrival, each as an entry of its own and at most once.
//! **Invariant:** a proposal waits for later ones only while several writers are active, and no longer than the last round took.

use std::convert::Infallible;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use gantry_env::{Env, System};
use gantry_state::Outcome;
use openraft::Raft;
use openraft::errors::ClientWriteError;
use openraft::raft::WriteOption;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use crate::machine::StateMachine;
use crate::types::{Proposal, TypeConfig};
use crate::wire::{Attempt, LeaderHint};

/// Length of the queue for the next round. Further writers wait for room.
pub const WRITES_MAX: usize = 1024;

/// With fewer writers, waiting for the others would cost more time than a round does.
const WRITERS_MIN: usize = 4;

/// Maximum wait for the writers of the last round.
pub const PAUSE_MAX: Duration = Duration::from_millis(10);

/// A round that takes longer, as on a slow disk or without a quorum, no longer holds up the next.
const ROUND_MAX: Duration = Duration::from_millis(100);

/// A proposal and the receiver of its result.
pub type Write = (Proposal, Responder);

type Responder = oneshot::Sender<Attempt<Outcome, Infallible>>;

/// Appends the proposals to this server's log until their sender is dropped.
pub async fn run(raft: Raft<TypeConfig, StateMachine>, mut writes: mpsc::Receiver<Write>) {
    let mut batch: Vec<Write> = Vec::new();
    while !batch.is_empty() || writes.recv_many(&mut batch, WRITES_MAX).await > 0 {
        batch.retain(|(_, responder)| !responder.is_closed());
        if batch.is_empty() {
            continue;
        }
        let answered = batch.len();
        let started_us = System.monotonic_us();
        let mut round = submit(&raft, std::mem::take(&mut batch)).await;
        if timeout(ROUND_MAX, &mut round).await.is_err() {
            tokio::spawn(round);
            continue;
        }
        // Most writers that have just been answered return with another proposal.
        let writers = (answered + writes.len()).min(WRITES_MAX);
        if writers >= WRITERS_MIN {
            let pause = Duration::from_micros(System.monotonic_us().saturating_sub(started_us));
            let collecting =
                async { while batch.len() < writers && writes.recv_many(&mut batch, writers).await > 0 {} };
            timeout(pause.min(PAUSE_MAX), collecting).await.unwrap_or_default();
        }
    }
}

/// Hands a batch to Raft, and returns the future that answers its writers.
async fn submit(raft: &Raft<TypeConfig, StateMachine>, batch: Vec<Write>) -> BoxFuture<'static, ()> {
    let (proposals, responders): (Vec<Proposal>, Vec<Responder>) = batch.into_iter().unzip();
    let submitted = raft.client_write_many(proposals, WriteOption::default()).await;
    let responding = async move {
        // Once Raft has stopped, the remaining responders are dropped.
        let Ok(mut results) = submitted else { return };
        for responder in responders {
            let Some(Ok(result)) = results.next().await else { return };
            let attempt = match result.map(|written| written.response.outcome) {
                Ok(Some(outcome)) => Attempt::Done(outcome),
                Ok(None) => Attempt::Unknown("its entry was applied without an outcome".to_string()),
                Err(ClientWriteError::ForwardToLeader(forward)) => Attempt::Redirect(LeaderHint::of(forward)),
                Err(error) => Attempt::Unknown(error.to_string()),
            };
            // The writer may have stopped waiting.
            drop(responder.send(attempt));
        }
    };
    responding.boxed()
}
