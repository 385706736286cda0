//! Batches ReadIndex requests, so that concurrent readers share one quorum round.
//!
//! **Invariant:** a waiter gets the result of a round that started after its request.

use std::sync::{Mutex, PoisonError};

use tokio::sync::oneshot;

/// The waiters for the next round, and whether a round is in progress.
#[derive(Debug)]
pub struct ReadIndexBatcher<T> {
    inner: Mutex<Waiting<T>>,
}

#[derive(Debug)]
struct Waiting<T> {
    next: Vec<oneshot::Sender<T>>,
    running: bool,
}

impl<T> Default for ReadIndexBatcher<T> {
    fn default() -> Self {
        Self {
            inner: Mutex::new(Waiting {
                next: Vec::new(),
                running: false,
            }),
        }
    }
}

impl<T: Clone> ReadIndexBatcher<T> {
    /// Joins the next round. Returns a receiver for its result. Call [`Self::should_run`] before waiting for it.
    pub fn join(&self) -> oneshot::Receiver<T> {
        let (sender, receiver) = oneshot::channel();
        let mut inner = self.inner.lock().unwrap_or_else(PoisonError::into_inner);
        inner.next.push(sender);
        receiver
    }

    /// Returns whether the caller must start running rounds, because there are waiters and no other caller does.
    pub fn should_run(&self) -> bool {
        let mut inner = self.inner.lock().unwrap_or_else(PoisonError::into_inner);
        !inner.next.is_empty() && !std::mem::replace(&mut inner.running, true)
    }

    /// Runs rounds until there are no more waiters.
    pub async fn run<F: Future<Output = T>>(&self, round: impl Fn() -> F) {
        while let Some(waiting) = self.take() {
            let result = round().await;
            for waiter in waiting {
                // A dropped receiver means that the waiter gave up.
                let _ = waiter.send(result.clone());
            }
        }
    }

    fn take(&self) -> Option<Vec<oneshot::Sender<T>>> {
        let mut inner = self.inner.lock().unwrap_or_else(PoisonError::into_inner);
        if inner.next.is_empty() {
            inner.running = false;
            return None;
        }
        Some(std::mem::take(&mut inner.next))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU32, Ordering};

    #[tokio::test]
    async fn requests_during_a_round_share_the_next_round() {
        let batcher = ReadIndexBatcher::default();
        let count = AtomicU32::new(0);
        let first = batcher.join();
        assert!(batcher.should_run());
        let late = Mutex::new(Vec::new());
        let round = || async {
            let number = count.fetch_add(1, Ordering::Relaxed) + 1;
            if number == 1 {
                let first = batcher.join();
                let another = batcher.join();
                assert!(!batcher.should_run(), "a round is in progress");
                late.lock().expect("no reader panics").extend([first, another]);
            }
            number
        };
        batcher.run(round).await;
        assert_eq!(first.await, Ok(1));
        let late = std::mem::take(&mut *late.lock().expect("no reader panics"));
        for waiter in late {
            assert_eq!(waiter.await, Ok(2));
        }
        assert_eq!(count.load(Ordering::Relaxed), 2);
        assert!(!batcher.should_run(), "no caller waits");
        let _next = batcher.join();
        assert!(batcher.should_run(), "the next caller must run rounds again");
    }
}
