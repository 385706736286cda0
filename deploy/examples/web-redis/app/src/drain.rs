//! Graceful shutdown without dropping requests.
//!
//! After SIGTERM the server keeps serving for a while, but sends `Connection: close` with every response. It then stops
//! accepting connections, lets the open ones finish, and finally closes those that are idle.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use tokio::sync::watch;

/// New connections are still accepted for this long after SIGTERM, while load balancers remove the endpoint.
pub const ACCEPT_FOR: Duration = Duration::from_secs(1);
/// After that, clients with keep-alive connections have this long to send another request and receive
/// `Connection: close`.
pub const LINGER_FOR: Duration = Duration::from_secs(4);
/// Requests still in flight then have this long to finish. The total stays below the usual grace period of 10 s.
pub const FINISH_FOR: Duration = Duration::from_secs(4);

/// The shutdown stage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// Not shutting down.
    Serving,
    /// Every response closes its connection.
    Draining,
    /// Idle connections are closed immediately.
    Closing,
}

/// The shutdown stage and the number of open connections.
#[derive(Clone)]
pub struct Drain {
    stage: watch::Sender<Stage>,
    open: Rc<Cell<usize>>,
    closed: watch::Sender<()>,
}

/// Counts a connection as open until dropped.
pub struct ConnectionGuard {
    drain: Drain,
}

impl Drain {
    pub fn new() -> Self {
        Self {
            stage: watch::Sender::new(Stage::Serving),
            open: Rc::default(),
            closed: watch::Sender::new(()),
        }
    }

    pub fn stage(&self) -> Stage {
        *self.stage.borrow()
    }

    pub fn enter(&self, stage: Stage) {
        self.stage.send_replace(stage);
    }

    /// Waits until idle connections are to be closed.
    pub async fn closing(&self) {
        let mut stage = self.stage.subscribe();
        // `self` owns the sender, so the wait ends only when the stage is reached.
        let _ = stage.wait_for(|stage| *stage == Stage::Closing).await;
    }

    /// Counts a connection.
    pub fn connected(&self) -> ConnectionGuard {
        self.open.set(self.open.get() + 1);
        ConnectionGuard { drain: self.clone() }
    }

    /// Waits until no connection is open.
    pub async fn all_closed(&self) {
        let mut closed = self.closed.subscribe();
        while self.open.get() > 0 && closed.changed().await.is_ok() {}
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.drain.open.set(self.drain.open.get() - 1);
        self.drain.closed.send_replace(());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "current_thread")]
    async fn all_closed_waits_for_the_last_connection() {
        let drain = Drain::new();
        drain.all_closed().await;
        let first = drain.connected();
        let second = drain.connected();
        let (waiting, ()) = tokio::join!(drain.all_closed(), async {
            drop(first);
            tokio::task::yield_now().await;
            assert_eq!(drain.open.get(), 1);
            drop(second);
        });
        let () = waiting;
        drain.enter(Stage::Closing);
        drain.closing().await;
    }
}
