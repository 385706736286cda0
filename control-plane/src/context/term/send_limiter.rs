//! Limits how many sessions compute and send assignment updates at once. Without the limit, a fan-out to thousands of
//! nodes saturates the runtime for seconds, and agent handshakes and probes time out.
//!
//! **Invariant:** each of the two priorities has an independent FIFO queue.

use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use gantry_rpc::task;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Number of permits per priority.
const PERMITS: usize = 2;

/// The priority of an update.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Priority {
    /// Changes on other nodes, which affect many sessions.
    Low,
    /// Changes to the node's own replicas.
    High,
}

/// A semaphore for each priority.
#[derive(Debug)]
pub struct SendLimiter([Arc<Semaphore>; 2]);

impl Default for SendLimiter {
    fn default() -> Self {
        Self(std::array::from_fn(|_| Arc::new(Semaphore::new(PERMITS))))
    }
}

/// A session's position in a queue, if any. The position is kept while the session handles agent messages.
#[derive(Default)]
pub struct Waiter(Option<(Priority, BoxFuture<'static, Permit>)>);

impl Waiter {
    /// Joins the queue for a priority, unless already queued at the same or a higher priority.
    pub fn enqueue(&mut self, limiter: &SendLimiter, priority: Priority) {
        if self.0.as_ref().is_none_or(|(current, _)| *current < priority) {
            let acquiring = limiter.0[priority as usize].clone().acquire_owned();
            self.0 = Some((
                priority,
                acquiring
                    .map(|permit| Permit(permit.expect("the semaphore is never closed")))
                    .boxed(),
            ));
        }
    }

    /// Runs `work`. A permit granted before `work` completes is released, so that a node that does not read cannot
    /// block others.
    pub async fn run_without_permit<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        tokio::select! {
            biased;
            done = &mut work => return done,
            permit = self.acquire() => drop(permit),
        }
        work.await
    }

    /// Waits for the permit. Never completes if the session is not queued. Cancel-safe.
    pub async fn acquire(&mut self) -> Permit {
        let Some((_, acquiring)) = &mut self.0 else {
            return std::future::pending().await;
        };
        let permit = acquiring.await;
        self.0 = None;
        permit
    }
}

/// A permit to compute an assignment update.
pub struct Permit(OwnedSemaphorePermit);

impl Permit {
    /// Releases the permit after yielding to other runnable tasks.
    pub fn release(self) {
        task::spawn(async move {
            tokio::task::yield_now().await;
            drop(self.0);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queues_are_fifo_and_priorities_are_independent() {
        let limiter = SendLimiter::default();
        let mut waiters: Vec<Waiter> = (0..PERMITS + 2).map(|_| Waiter::default()).collect();
        let try_acquire = |waiter: &mut Waiter, priority| {
            waiter.enqueue(&limiter, priority);
            waiter.acquire().now_or_never()
        };
        let mut granted: Vec<Permit> = waiters
            .iter_mut()
            .filter_map(|waiter| try_acquire(waiter, Priority::Low))
            .collect();
        assert_eq!(granted.len(), PERMITS);
        let [.., first, second] = &mut waiters[..] else {
            panic!("expected two waiters")
        };
        assert!(try_acquire(first, Priority::Low).is_none());
        granted.pop();
        assert!(
            try_acquire(second, Priority::Low).is_none(),
            "the first waiter gets the permit"
        );
        assert!(try_acquire(second, Priority::High).is_some());
        assert!(
            first
                .run_without_permit(std::future::pending::<()>())
                .now_or_never()
                .is_none()
        );
        assert!(
            try_acquire(second, Priority::Low).is_some(),
            "a blocked waiter releases its permit"
        );
    }
}
