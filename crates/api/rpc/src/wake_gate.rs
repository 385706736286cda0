//! Skips the polls of a future that has not been woken.
//!
//! A task polls all its futures whichever of them has woken it. A connection waits for several events that hardly ever happen, such as
//! the shutdown. Polling them for each message would take locks that all connections share.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures::future::poll_fn;
use futures::task::AtomicWaker;

/// Guards the polls of one future or stream.
pub struct WakeGate(Arc<Signal>);

struct Signal {
    /// Whether the last poll returned `Pending`, and nothing has woken it since.
    is_waiting: AtomicBool,
    task: AtomicWaker,
}

impl Default for WakeGate {
    fn default() -> Self {
        Self(Arc::new(Signal {
            is_waiting: AtomicBool::new(false),
            task: AtomicWaker::new(),
        }))
    }
}

impl WakeGate {
    /// Calls `poll`, unless its last call returned `Pending` and has not been woken.
    pub fn poll<T>(&self, context: &Context<'_>, poll: impl FnOnce(&mut Context<'_>) -> Poll<T>) -> Poll<T> {
        // In this order, a concurrent wake-up either reaches the task or is seen here.
        self.0.task.register(context.waker());
        if self.0.is_waiting.swap(true, Ordering::AcqRel) {
            return Poll::Pending;
        }
        let polled = poll(&mut Context::from_waker(&Waker::from(self.0.clone())));
        if polled.is_ready() {
            self.0.is_waiting.store(false, Ordering::Release);
        }
        polled
    }
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.is_waiting.store(false, Ordering::Release);
        self.task.wake();
    }
}

/// Awaits a future, and polls it only when it has been woken.
pub async fn when_woken<F: Future>(future: F) -> F::Output {
    let mut future = pin!(future);
    let gate = WakeGate::default();
    poll_fn(|context| gate.poll(context, |context| future.as_mut().poll(context))).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_wake_up_or_a_result_permits_another_poll() {
        let gate = WakeGate::default();
        let context = Context::from_waker(Waker::noop());
        let mut wakers = Vec::new();
        for _ in 0..3 {
            let wait = |context: &mut Context<'_>| {
                wakers.push(context.waker().clone());
                Poll::<()>::Pending
            };
            assert!(gate.poll(&context, wait).is_pending());
        }
        assert_eq!(wakers.len(), 1);
        wakers[0].wake_by_ref();
        for item in 0..2 {
            assert_eq!(gate.poll(&context, |_| Poll::Ready(item)), Poll::Ready(item));
        }
    }

    #[tokio::test]
    async fn a_wake_up_during_the_poll_reaches_the_task() {
        let mut polls = 0;
        let waking = poll_fn(|context| {
            polls += 1;
            context.waker().wake_by_ref();
            if polls < 3 { Poll::Pending } else { Poll::Ready(polls) }
        });
        assert_eq!(when_woken(waking).await, 3);
    }
}
