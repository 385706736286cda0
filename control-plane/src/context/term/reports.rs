//! Keeps the reports of each node in order, across its sessions.
//!
//! Suppose that session A has queued "replica 7 is ready, sequence 57" when its node reboots. Session B registers the agent's new run,
//! which makes replica 7 unready and lets its sequence start again. If A's report were written after that, replica 7 would get traffic,
//! and B's reports up to 57 would be ignored. So B first supersedes A, and then waits until what A has queued is written.
//!
//! **Invariant:** a session stores or queues a report only with its node's [`Turn`], which it no longer gets once it is superseded.
//! Out of scope: the sessions of earlier terms, which cannot commit (`Context::in_term`).

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use gantry_leader::Clocks;
use gantry_model::id_map::IdMap;
use gantry_model::{ApiError, DurationMs, NodeId, Timestamp};
use gantry_state::Op;
use tokio::sync::{OwnedMutexGuard, mpsc, watch};

/// How much the transit times of two hellos may differ if neither was held up. An agent waits longer before it gives up a request, so two
/// hellos that a stalled server releases together differ by more.
const TRANSIT_JITTER_MAX: DurationMs = DurationMs(250);

/// The reports on their way to the controller. A position in it counts the operations since the start of the term.
#[derive(Debug)]
pub struct ReportQueue {
    sender: mpsc::Sender<Vec<Op>>,
    /// The position of the end of the queue.
    end: AtomicU64,
    /// The position up to which the controller has written.
    written: watch::Sender<u64>,
    nodes: Mutex<IdMap<NodeId, Arc<tokio::sync::Mutex<Newest>>>>,
}

/// What a node has last reported in this term.
#[derive(Debug, Default)]
struct Newest {
    /// The number of its session.
    session: u64,
    /// When it sent its hello, by its own clock.
    hello_at: Timestamp,
    /// The last hello that was refused as older: when it was sent, and when it arrived.
    refused: Option<Clocks>,
    /// The position after its last queued operation.
    queued_until: u64,
}

/// The exclusive right to store the reports of one node.
#[derive(Debug)]
pub struct Turn(OwnedMutexGuard<Newest>);

/// A session's source of turns.
#[derive(Debug)]
pub struct Reporter {
    newest: Arc<tokio::sync::Mutex<Newest>>,
    session: u64,
}

impl ReportQueue {
    pub(super) fn new(sender: mpsc::Sender<Vec<Op>>) -> Self {
        Self {
            sender,
            end: AtomicU64::new(0),
            written: watch::Sender::new(0),
            nodes: Mutex::default(),
        }
    }

    /// Waits for the turn of a node that opens a session.
    pub async fn first_turn(&self, node: NodeId) -> Turn {
        let newest = {
            let mut nodes = self.nodes.lock().unwrap_or_else(PoisonError::into_inner);
            nodes.entry(node).or_default().clone()
        };
        Turn(newest.lock_owned().await)
    }

    /// Queues the operations of a report, and waits while the queue is full.
    ///
    /// # Errors
    /// Fails if the controller has stopped.
    pub async fn push(&self, turn: &mut Turn, ops: Vec<Op>) -> Result<(), ApiError> {
        let reserved = self.sender.reserve().await;
        let permit = reserved.map_err(|_| ApiError::unavailable("session", "this server is no longer the leader"))?;
        self.send(permit, ops);
        // Read after the send, because other nodes may have got in ahead.
        turn.0.queued_until = self.end.load(Ordering::SeqCst);
        Ok(())
    }

    /// Queues events, whose order does not matter. They are dropped if the queue is full.
    pub fn try_push_events(&self, events: Vec<Op>) {
        debug_assert!(events.iter().all(|op| matches!(op, Op::Record(_))));
        if let Ok(permit) = self.sender.try_reserve() {
            self.send(permit, events);
        }
    }

    fn send(&self, permit: mpsc::Permit<'_, Vec<Op>>, ops: Vec<Op>) {
        self.end.fetch_add(ops.len() as u64, Ordering::SeqCst);
        permit.send(ops);
    }

    /// Records that the controller has written the operations up to `position`.
    pub fn mark_written(&self, position: u64) {
        self.written.send_if_modified(|written| {
            let has_advanced = position > *written;
            *written = position.max(*written);
            has_advanced
        });
    }

    /// Waits until all that a node has queued is written. That may never happen once the term has ended.
    pub async fn flush(&self, turn: &Turn) {
        let mut written = self.written.subscribe();
        // It cannot fail, because the sender is a field of this queue.
        drop(written.wait_for(|written| *written >= turn.0.queued_until).await);
    }
}

impl Turn {
    /// Makes the caller's session the only one of its node that gets further turns.
    pub fn supersede(&mut self) -> Reporter {
        self.0.session += 1;
        Reporter {
            newest: OwnedMutexGuard::mutex(&self.0).clone(),
            session: self.0.session,
        }
    }

    /// Returns whether the first hello of a session may replace what the node has reported. `hello` has the node's time in it, and the
    /// monotonic time of its arrival.
    ///
    /// One that is older than the last accepted hello was either held up, for example by a stalled follower, or the node's clock was set
    /// back. It is refused. Only in the second case does the agent retry, with a clock that has advanced by as much as this server's.
    pub fn admit_hello(&mut self, hello: Clocks) -> bool {
        if hello.now >= self.0.hello_at {
            return true;
        }
        let refused = self.0.refused.replace(hello);
        refused.is_some_and(|refused| is_retry_of(refused, hello))
    }

    /// Records the time of an accepted hello.
    pub fn record_hello(&mut self, sent_at: Timestamp) {
        self.0.hello_at = sent_at;
        self.0.refused = None;
    }
}

impl Reporter {
    /// Waits for the node's turn.
    ///
    /// # Errors
    /// Fails if the node has opened a newer session.
    pub async fn turn(&self) -> Result<Turn, ApiError> {
        let newest = self.newest.clone().lock_owned().await;
        if newest.session != self.session {
            return Err(ApiError::conflict("session", "superseded by a newer session"));
        }
        Ok(Turn(newest))
    }
}

/// Returns whether `second` was sent after `first`, and took as long to arrive.
fn is_retry_of(first: Clocks, second: Clocks) -> bool {
    let between_sends = second.now.since(first.now);
    let between_arrivals = second.monotonic - first.monotonic;
    second.now > first.now && between_sends.0.abs_diff(between_arrivals.0) <= TRANSIT_JITTER_MAX.0
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_new_session_waits_for_a_write_of_the_old_one_which_then_reports_nothing() {
        let queue = ReportQueue::new(mpsc::channel(1).0);
        let old = queue.first_turn(NodeId(1)).await.supersede();
        let writing = old.turn().await.expect("it is the only session");
        assert!(queue.first_turn(NodeId(1)).now_or_never().is_none());
        assert!(queue.first_turn(NodeId(2)).now_or_never().is_some());
        drop(writing);
        let new = queue.first_turn(NodeId(1)).await.supersede();
        assert!(old.turn().await.is_err());
        assert!(new.turn().await.is_ok());
    }

    #[tokio::test]
    async fn a_flush_waits_only_for_the_reports_of_its_node() {
        let (sender, _receiver) = mpsc::channel(4);
        let queue = ReportQueue::new(sender);
        let mut turn = queue.first_turn(NodeId(1)).await;
        let ops = vec![Op::ResetFutureTimes; 2];
        queue.push(&mut turn, ops).await.expect("the queue is open");
        let other = queue.first_turn(NodeId(2)).await;
        assert!(queue.flush(&other).now_or_never().is_some());
        queue.mark_written(1);
        assert!(queue.flush(&turn).now_or_never().is_none());
        queue.mark_written(2);
        queue.mark_written(0);
        assert!(queue.flush(&turn).now_or_never().is_some());
    }
}
