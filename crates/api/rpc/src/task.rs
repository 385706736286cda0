//! Spawns Tokio tasks through trait objects.
//!
//! Tokio compiles about a hundred functions for each type of future or closure that it spawns, which was a quarter of the code of the
//! agent and of the control plane. Here it does so once for each type of result, at the cost of one allocation per task.

use std::pin::Pin;

use tokio::task::{AbortHandle, JoinHandle, JoinSet};

type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Like [`tokio::spawn`].
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(Box::pin(future) as BoxFuture<T>)
}

/// Like [`tokio::task::spawn_blocking`].
pub fn spawn_blocking<T: Send + 'static>(operation: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    tokio::task::spawn_blocking(Box::new(operation) as Box<dyn FnOnce() -> T + Send>)
}

/// Adds [`spawn`] to a [`JoinSet`].
pub trait JoinSetExt<T> {
    /// Like [`JoinSet::spawn`].
    fn spawn_boxed(&mut self, future: impl Future<Output = T> + Send + 'static) -> AbortHandle;
}

impl<T: Send + 'static> JoinSetExt<T> for JoinSet<T> {
    fn spawn_boxed(&mut self, future: impl Future<Output = T> + Send + 'static) -> AbortHandle {
        self.spawn(Box::pin(future) as BoxFuture<T>)
    }
}
