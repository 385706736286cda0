//! The connection that an agent keeps for its next session.

use std::time::Duration;

use gantry_env::{Env, System};
use gantry_proto::internal::session_client::SessionClient;
use gantry_proto::internal::{PingRequest, Welcome};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use crate::{CONNECT_TIMEOUT, ServerPool};

/// Minimum age of a session before its standby connection is opened.
const DELAY_MIN: Duration = Duration::from_secs(1);

/// The standby connection is checked, and reopened if necessary, after one to two times this interval.
const CHECK_INTERVAL: Duration = Duration::from_secs(20);

/// Keeps a connection to another server until it is dropped: to the leader if the session is relayed, and otherwise to a follower.
#[derive(Debug)]
pub(super) struct Standby {
    connected: watch::Receiver<Option<String>>,
    _task: AbortOnDropHandle<()>,
}

impl Standby {
    pub(super) fn start(servers: &ServerPool, current: &str, welcome: &Welcome) -> Self {
        let candidates = match welcome.is_relayed {
            true => vec![welcome.leader.clone()],
            false => welcome.relays.clone(),
        };
        // After a failover, handshakes must not compete with the sessions that are still resuming.
        let spread = Duration::from_millis(welcome.spread_ms);
        let delay = DELAY_MIN + spread + System.jitter(spread + DELAY_MIN);
        let (sender, connected) = watch::channel(None);
        let servers = servers.clone();
        let current = current.to_string();
        let task = tokio::spawn(async move {
            tokio::time::sleep(delay).await;
            while !candidates.is_empty() {
                // Boxed, because a process may simulate thousands of agents.
                let found = Box::pin(first_responsive(&servers, &candidates)).await;
                if let Some(found) = &found {
                    servers.disconnect_except(&[current.as_str(), found.as_str()]);
                }
                sender.send_replace(found);
                tokio::time::sleep(CHECK_INTERVAL + System.jitter(CHECK_INTERVAL)).await;
            }
        });
        Self {
            connected,
            _task: AbortOnDropHandle::new(task),
        }
    }

    /// Returns the server that responded to the last check.
    pub(super) fn server(&self) -> Option<String> {
        self.connected.borrow().clone()
    }

    /// Completes once a server has responded.
    pub(super) async fn connected(&mut self) {
        let is_closed = self.connected.wait_for(Option::is_some).await.is_err();
        if is_closed {
            std::future::pending::<()>().await;
        }
    }
}

async fn first_responsive(servers: &ServerPool, candidates: &[String]) -> Option<String> {
    for address in candidates {
        let mut client = SessionClient::new(servers.channel(address));
        let response = tokio::time::timeout(CONNECT_TIMEOUT, client.ping(PingRequest {})).await;
        if matches!(response, Ok(Ok(_))) {
            return Some(address.clone());
        }
    }
    None
}
