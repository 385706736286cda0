//! Runs blocking operations outside the event loop.

use std::any::Any;
use std::io;

use tokio::sync::oneshot;

/// Runs an operation on the blocking thread pool.
pub(crate) async fn blocking<T: Send + 'static>(operation: impl FnOnce() -> T + Send + 'static) -> T {
    // The operations have a hundred types of result, and Tokio would compile its task for each of them.
    let result = run_blocking(Box::new(|| Box::new(operation()))).await;
    *result.downcast().expect("the operation returns this type")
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
}
