//! Catches the panics of tasks and of their jobs, and records them.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use futures::FutureExt;
use futures::future::BoxFuture;
use gantry_model::panic::{Panic, contain};
use gantry_rpc::task;
use tokio::task::JoinHandle;

use crate::context::Context;

/// Runs work that must complete even if the term ends. A panic is reported as one of the task `name`.
pub fn spawn_detached(
    context: &Arc<Context>,
    name: &'static str,
    work: impl Future<Output = ()> + Send + 'static,
) -> JoinHandle<()> {
    let context = context.clone();
    task::spawn(async move {
        survive(&context, name, work.boxed()).await;
    })
}

/// Like [`survive`], for a task as a whole. Tests inject their panics here.
pub(super) async fn survive_task(context: &Context, name: &'static str, work: BoxFuture<'_, ()>) -> Option<()> {
    #[cfg(test)]
    let work = context.task_statuses.with_injected_panic(name, work).boxed();
    survive(context, name, work).await
}

/// Returns the result of `work`, or `None` after it has panicked.
pub(super) async fn survive<T>(context: &Context, name: &'static str, mut work: BoxFuture<'_, T>) -> Option<T> {
    let contained = poll_fn(|waker| match contain(|| work.poll_unpin(waker)) {
        Ok(poll) => poll.map(Ok),
        Err(panic) => Poll::Ready(Err(panic)),
    });
    contained.await.inspect_err(|panic| report(context, name, panic)).ok()
}

pub(super) fn report(context: &Context, name: &'static str, panic: &Panic) {
    tracing::error!(task = name, error = %panic, "a task of the leader has panicked; restarting it");
    context.task_statuses.record_panic(name, context.env.monotonic());
}
