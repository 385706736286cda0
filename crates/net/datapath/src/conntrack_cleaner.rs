//! Deletes unreplied conntrack entries that point to a removed endpoint, so that the client's retransmitted SYN is
//! balanced to a live one.
//!
//! This must be fast: a client retransmits after one second (RFC 6298, 2.1), which may have almost elapsed when the
//! endpoint is removed.
//!
//! **Invariant:** the conntrack table is scanned once for all endpoints that are removed at about the same time.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::task::JoinSet;

use crate::NetworkError;
use crate::conntrack::{self, RemovedEndpoints};
use crate::netfilter::Netfilter;

/// How long to wait for a reply before deleting an entry. A live endpoint usually replies sooner; if it is farther
/// away, its client loses a second until it retransmits. A stopping replica keeps serving for longer than this after
/// all nodes have removed it from their rules, so such retransmissions still succeed.
const REPLY_GRACE: Duration = Duration::from_millis(50);

/// The cleaner's pending work.
#[derive(Default)]
struct Queue {
    removed: Vec<Arc<RemovedEndpoints>>,
    /// Whether a task is processing the queue.
    is_running: bool,
}

/// Deletes unreplied TCP conntrack entries in the background.
#[derive(Default)]
pub(crate) struct ConntrackCleaner {
    queue: Arc<Mutex<Queue>>,
    /// At most one task, aborted on drop.
    task: Mutex<JoinSet<()>>,
}

impl ConntrackCleaner {
    /// Schedules the deletion of entries that the removed endpoints do not reply to shortly.
    pub(crate) fn schedule(&self, netfilter: &Arc<Netfilter>, removed: Arc<RemovedEndpoints>) {
        let mut queue = lock(&self.queue);
        queue.removed.push(removed);
        if !std::mem::replace(&mut queue.is_running, true) {
            let mut task = lock(&self.task);
            while task.try_join_next().is_some() {}
            task.spawn(run(Arc::clone(&self.queue), Arc::clone(netfilter)));
        }
    }
}

async fn run(queue: Arc<Mutex<Queue>>, netfilter: Arc<Netfilter>) {
    loop {
        let due = {
            let mut queue = lock(&queue);
            queue.is_running = !queue.removed.is_empty();
            std::mem::take(&mut queue.removed)
        };
        if due.is_empty() {
            return;
        }
        if let Err(error) = clean(due, &netfilter).await {
            tracing::warn!(%error, "failed to delete stale conntrack entries");
        }
    }
}

async fn clean(due: Vec<Arc<RemovedEndpoints>>, netfilter: &Arc<Netfilter>) -> Result<(), NetworkError> {
    let removed = move |address| due.iter().any(|removed| removed.contains(address));
    let unreplied = conntrack::list_unreplied(netfilter, removed).await?;
    tokio::time::sleep(REPLY_GRACE).await;
    conntrack::delete_unreplied(netfilter, unreplied).await
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
