//! Deletes unreplied conntrack entries that point to a removed endpoint, so that the client's retransmitted SYN is
//! balanced to a live one.
//!
//! This must be fast: a client retransmits after one second (RFC 6298, 2.1), which may have almost elapsed when the
//! endpoint is removed.
//!
//! **Invariant:** the conntrack table is scanned once for all endpoints that are removed at about the same time.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::NetworkError;
use crate::conntrack::{self, RemovedEndpoints};
use crate::netfilter::Netfilter;

/// How long to wait for a reply before deleting an entry. A live endpoint usually replies sooner; if it is farther
/// away, its client loses a second until it retransmits. A stopping replica keeps serving for longer than this after
/// all nodes have removed it from their rules, so such retransmissions still succeed.
const REPLY_GRACE: Duration = Duration::from_millis(50);

/// The longest wait for the cleaner, which needs longer for a large table. By then, a packet in flight has arrived.
const SETTLE_TIMEOUT: Duration = Duration::from_millis(100);

/// The cleaner's pending work.
#[derive(Default)]
struct Queue {
    removed: Vec<Arc<RemovedEndpoints>>,
    /// Whether a task is processing the queue.
    is_running: bool,
    /// The number of removals so far.
    scheduled: u64,
}

/// Deletes unreplied TCP conntrack entries in the background.
#[derive(Default)]
pub(crate) struct ConntrackCleaner {
    queue: Arc<Mutex<Queue>>,
    /// The number of removals whose connections have all been answered or deleted.
    settled: watch::Sender<u64>,
    /// At most one task, aborted on drop.
    task: Mutex<JoinSet<()>>,
}

impl ConntrackCleaner {
    /// Schedules the deletion of entries that the removed endpoints do not reply to shortly.
    pub(crate) fn schedule(&self, netfilter: &Arc<Netfilter>, removed: Arc<RemovedEndpoints>) {
        let mut queue = lock(&self.queue);
        queue.removed.push(removed);
        queue.scheduled += 1;
        if !std::mem::replace(&mut queue.is_running, true) {
            let mut task = lock(&self.task);
            while task.try_join_next().is_some() {}
            task.spawn(run(
                Arc::clone(&self.queue),
                Arc::clone(netfilter),
                self.settled.clone(),
            ));
        }
    }

    /// Waits until the endpoints that were removed before this call have no unanswered connection, but at most for [`SETTLE_TIMEOUT`].
    pub(crate) fn settled(&self) -> impl Future<Output = ()> + Send + use<> {
        let scheduled = lock(&self.queue).scheduled;
        let mut settled = self.settled.subscribe();
        async move {
            let caught_up = async { settled.wait_for(|count| *count >= scheduled).await.is_ok() };
            let _ = tokio::time::timeout(SETTLE_TIMEOUT, caught_up).await;
        }
    }
}

async fn run(queue: Arc<Mutex<Queue>>, netfilter: Arc<Netfilter>, settled: watch::Sender<u64>) {
    loop {
        let (due, scheduled) = {
            let mut queue = lock(&queue);
            queue.is_running = !queue.removed.is_empty();
            (std::mem::take(&mut queue.removed), queue.scheduled)
        };
        if due.is_empty() {
            return;
        }
        let settle = || {
            settled.send_replace(scheduled);
        };
        if let Err(error) = clean(due, &netfilter, settle).await {
            tracing::warn!(%error, "failed to delete stale conntrack entries");
            tokio::time::sleep(SETTLE_TIMEOUT).await;
        }
        settle();
    }
}

/// Calls `settle` early if all connections have been answered. The pause remains, so that further removals share the next scan.
async fn clean(
    due: Vec<Arc<RemovedEndpoints>>,
    netfilter: &Arc<Netfilter>,
    settle: impl Fn(),
) -> Result<(), NetworkError> {
    let removed = move |address| due.iter().any(|removed| removed.contains(address));
    let unreplied = conntrack::list_unreplied(netfilter, removed).await?;
    if unreplied.is_empty() {
        settle();
    }
    tokio::time::sleep(REPLY_GRACE).await;
    conntrack::delete_unreplied(netfilter, unreplied).await
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
