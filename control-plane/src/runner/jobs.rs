//! The work that a task starts in one step and concludes in a later one, such as a pull or an ACME order.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::FutureExt;
use gantry_rpc::task;
use tokio_util::sync::CancellationToken;

use super::panics::survive;
use super::task::Activation;

/// How long a job that has panicked still counts as running. Its task would otherwise start it again at once.
const PANIC_DELAY: Duration = Duration::from_secs(5);

/// A job that has ended.
pub struct Finished<K, T> {
    /// What the task has started it with.
    pub key: K,
    /// Its result; `None` if it has panicked.
    pub output: Option<T>,
}

/// The jobs of a task. The end of each wakes the task, the panic of one leaves the others running, and dropping them cancels all.
pub struct Jobs<K, T = ()> {
    finished: Arc<Mutex<Vec<Finished<K, T>>>>,
    count: usize,
    dropped: CancellationToken,
}

impl<K, T> Default for Jobs<K, T> {
    fn default() -> Self {
        Self {
            finished: Arc::default(),
            count: 0,
            dropped: CancellationToken::new(),
        }
    }
}

impl<K: Send + 'static, T: Send + 'static> Jobs<K, T> {
    /// Starts a job.
    pub fn spawn(&mut self, activation: &Activation, key: K, work: impl Future<Output = T> + Send + 'static) {
        let Activation { context, inbox, .. } = activation.clone();
        let finished = self.finished.clone();
        let work = work.boxed();
        self.count += 1;
        task::spawn(self.dropped.clone().run_until_cancelled_owned(async move {
            let output = survive(&context, inbox.name, work).await;
            if output.is_none() {
                tokio::time::sleep(PANIC_DELAY).await;
            }
            let job = Finished { key, output };
            finished.lock().unwrap_or_else(PoisonError::into_inner).push(job);
            inbox.woken.notify_one();
        }));
    }

    /// Returns the jobs that have ended since the last call.
    pub fn take_finished(&mut self) -> Vec<Finished<K, T>> {
        let finished = std::mem::take(&mut *self.finished.lock().unwrap_or_else(PoisonError::into_inner));
        self.count -= finished.len();
        finished
    }

    /// Returns the number of jobs that [`Self::take_finished`] has yet to return.
    pub const fn count(&self) -> usize {
        self.count
    }
}

impl<K, T> Drop for Jobs<K, T> {
    fn drop(&mut self) {
        self.dropped.cancel();
    }
}
