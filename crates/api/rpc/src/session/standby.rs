//! The connection that an agent keeps for its next session.
//!
//! It is authenticated, but starts HTTP/2 only when it is used. Until then it costs its server neither buffers nor pings. The kernel
//! detects a dead server, and the leader reports one that hangs.

use std::time::Duration;

use gantry_env::{Backoff, Env, System};
use gantry_proto::internal::Welcome;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use crate::{ServerPool, task};

/// Minimum age of a session before its standby connection is opened.
const DELAY_MIN: Duration = Duration::from_secs(1);

/// The standby connection is reopened if necessary, or moved to an earlier candidate, after one to two times this interval.
const CHECK_INTERVAL: Duration = Duration::from_secs(20);

/// The delays while no candidate responds.
const RETRY: Backoff = Backoff::new(Duration::from_secs(2), CHECK_INTERVAL.saturating_mul(2));

/// Keeps a connection to another server until it is dropped: to the leader if the session is relayed, and otherwise to a follower.
#[derive(Debug)]
pub(super) struct Standby {
    /// The servers to try, in order.
    candidates: watch::Sender<Vec<String>>,
    connected: watch::Receiver<Option<String>>,
    _task: AbortOnDropHandle<()>,
}

impl Standby {
    pub(super) fn start(servers: &ServerPool, current: &str, welcome: &Welcome) -> Self {
        let (candidates, latest) = watch::channel(match welcome.is_relayed {
            true => vec![welcome.leader.clone()],
            false => welcome.relays.clone(),
        });
        // After a failover, the handshakes of all agents must not arrive at once.
        let mut delay = DELAY_MIN + System.jitter(Duration::from_millis(welcome.spread_ms).max(DELAY_MIN));
        let (sender, connected) = watch::channel(None);
        let servers = servers.clone();
        let current = current.to_string();
        let task = task::spawn(async move {
            let mut retry = RETRY;
            loop {
                tokio::time::sleep(delay).await;
                let candidates = latest.borrow().clone();
                // Boxed, because a process may simulate thousands of agents.
                let found = Box::pin(first_responsive(&servers, &candidates)).await;
                if found.is_some() {
                    servers.disconnect_except(&current);
                    retry.reset();
                    delay = CHECK_INTERVAL + System.jitter(CHECK_INTERVAL);
                } else {
                    delay = retry.next_delay(&System);
                }
                sender.send_replace(found);
            }
        });
        Self {
            candidates,
            connected,
            _task: AbortOnDropHandle::new(task),
        }
    }

    /// Replaces the candidates, from the next check on.
    pub(super) fn set_candidates(&self, candidates: Vec<String>) {
        self.candidates.send_replace(candidates);
    }

    /// Returns the server that was connected at the last check.
    pub(super) fn server(&self) -> Option<String> {
        self.connected.borrow().clone()
    }

    /// Completes once a server is connected.
    pub(super) fn connected(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut connected = self.connected.clone();
        async move {
            let is_closed = connected.wait_for(Option::is_some).await.is_err();
            if is_closed {
                std::future::pending::<()>().await;
            }
        }
    }
}

async fn first_responsive(servers: &ServerPool, candidates: &[String]) -> Option<String> {
    for address in candidates {
        if servers.channels().keep_standby(address).await.is_ok() {
            return Some(address.clone());
        }
    }
    None
}
