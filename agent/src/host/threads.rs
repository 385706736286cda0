//! Runs blocking operations outside the event loop.

use std::any::Any;
use std::io;
use std::sync::LazyLock;

use gantry_model::Name;
use gantry_rpc::keyed_limiter::{KeyedLimiter, KeyedPermit};
use tokio::sync::oneshot;

/// Threads of the blocking pool that one namespace may occupy with one kind of work.
const THREADS_PER_NAMESPACE_MAX: usize = 4;
/// Those for its starts. There are more, because most of them only find that a volume needs no work.
const START_THREADS_PER_NAMESPACE_MAX: usize = 32;

/// Runs an operation on the blocking thread pool.
pub(crate) async fn blocking<T: Send + 'static>(operation: impl FnOnce() -> T + Send + 'static) -> T {
    // The operations have a hundred types of result, and Tokio would compile its task for each of them.
    let result = run_blocking(Box::new(|| Box::new(operation()))).await;
    *result.downcast().expect("the operation returns this type")
}

/// Like [`blocking`], for work whose cost the users of a namespace control. The turn lasts until the operation ends, because cancelling
/// the caller does not stop it.
pub(crate) async fn blocking_in_turn<T: Send + 'static>(
    kind: &str,
    namespace: &str,
    operation: impl FnOnce() -> T + Send + 'static,
) -> T {
    static LIMITER: LazyLock<KeyedLimiter> = LazyLock::new(|| KeyedLimiter::per_key(THREADS_PER_NAMESPACE_MAX));
    let key = format!("{kind}/{namespace}");
    blocking_with(LIMITER.acquire(&key).await, operation).await
}

/// Like [`blocking_in_turn`], for a step of a start that populates a volume or changes its group. Without a namespace, it
/// takes no turn.
pub(crate) async fn blocking_in_start_turn<T: Send + 'static>(
    namespace: Option<Name>,
    operation: impl FnOnce() -> T + Send + 'static,
) -> T {
    static LIMITER: LazyLock<KeyedLimiter> = LazyLock::new(|| KeyedLimiter::per_key(START_THREADS_PER_NAMESPACE_MAX));
    match namespace {
        Some(namespace) => blocking_with(LIMITER.acquire(namespace.as_str()).await, operation).await,
        None => blocking(operation).await,
    }
}

async fn blocking_with<T: Send + 'static>(turn: KeyedPermit, operation: impl FnOnce() -> T + Send + 'static) -> T {
    blocking(move || {
        let _turn = turn;
        operation()
    })
    .await
}

async fn run_blocking(operation: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send>) -> Box<dyn Any + Send> {
    match tokio::task::spawn_blocking(operation).await {
        Ok(value) => value,
        Err(error) => match error.try_into_panic() {
            Ok(panic) => std::panic::resume_unwind(panic),
            // A blocking task is only cancelled during runtime shutdown, when the result is no longer needed.
            Err(_) => std::future::pending().await,
        },
    }
}

/// Runs a long operation outside the blocking pool, which is bounded and which saves, signals and kills depend on.
pub(crate) async fn on_own_thread<T: Send + 'static>(
    name: &str,
    operation: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let (sender, result) = oneshot::channel();
    std::thread::Builder::new().name(name.to_string()).spawn(move || {
        // The caller may have been cancelled.
        let _ = sender.send(operation());
    })?;
    result.await.map_err(|_| io::Error::other("the thread panicked"))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn waiting_for_a_command_leaves_the_blocking_pool_free() {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.max_blocking_threads(1).build().expect("a runtime");
        let (sender, receiver) = std::sync::mpsc::channel();
        let command = on_own_thread("exec", move || receiver.recv_timeout(Duration::from_secs(10)));
        let kill = blocking(move || sender.send(9));
        let (status, sent) = runtime.block_on(futures::future::join(command, kill));
        assert_eq!(sent, Ok(()));
        assert_eq!(status.expect("the thread starts"), Ok(9));
    }

    #[tokio::test]
    async fn a_cancelled_operation_keeps_its_turn() {
        let mut releases = Vec::new();
        for _ in 0..=THREADS_PER_NAMESPACE_MAX {
            let (release, released) = std::sync::mpsc::channel::<()>();
            let call = blocking_in_turn("test", "shop", move || released.recv());
            assert!(futures::FutureExt::now_or_never(call).is_none());
            releases.push(release);
        }
        // An operation that got no turn was dropped with its receiver.
        releases.retain(|release| release.send(()).is_ok());
        assert_eq!(releases.len(), THREADS_PER_NAMESPACE_MAX);
    }

    #[tokio::test]
    async fn stalled_starts_take_only_the_threads_of_their_namespace() {
        let mut releases = Vec::new();
        for _ in 0..=START_THREADS_PER_NAMESPACE_MAX {
            let (release, released) = std::sync::mpsc::channel::<()>();
            let call = blocking_in_start_turn(Name::new("stalled").ok(), move || released.recv());
            assert!(futures::FutureExt::now_or_never(call).is_none());
            releases.push(release);
        }
        assert!(blocking_in_start_turn(Name::new("other").ok(), || true).await);
        releases.retain(|release| release.send(()).is_ok());
        assert_eq!(releases.len(), START_THREADS_PER_NAMESPACE_MAX);
    }
}
