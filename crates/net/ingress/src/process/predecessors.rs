//! Keeps replaced ingress processes up to date, because their requests may still need a replica.
//!
//! For example, a request waits for a sleeping service when an upgrade replaces the process. The agent first links `ingress.sock` to
//! `ingress.old0`. Through that link it sees the waiting request, and later sends the endpoint of the woken replica.
//!
//! **Invariant:** a process that has failed an update gets no further one. The links are the only state, so they outlast the agent.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use gantry_daemon::Launcher;
use gantry_model::ServiceId;
use gantry_model::demand::Flow;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::wire::Request;

/// Maximum number of replaced processes that are updated. Each has a copy of the routing table.
const PREDECESSORS_MAX: usize = 4;

/// Timeout of the calls other than updates, which a hung process must not delay for long.
const CALL_TIMEOUT: Duration = Duration::from_millis(500);

/// The processes that have served a control socket before the current one.
#[derive(Debug)]
pub(super) struct Predecessors {
    current: Launcher,
    links: Vec<Launcher>,
}

impl Predecessors {
    pub(super) fn of(current: Launcher) -> Self {
        let link = |index: usize| Launcher {
            socket: current.socket.with_extension(format!("old{index}")),
            ..current.clone()
        };
        let links = (0..PREDECESSORS_MAX).map(link).collect();
        Self { current, links }
    }

    /// Adds the process that is about to be replaced. If no link is free, the oldest process is stopped.
    pub(super) async fn add_current(&self) {
        let current = inode(&self.current);
        if current.is_none() || self.links.iter().any(|link| inode(link) == current) {
            return;
        }
        let created_at = |link: &&Launcher| link.socket.metadata().ok().map(|file| file.mtime());
        let Some(link) = self.links.iter().min_by_key(created_at) else {
            return;
        };
        stop(link).await;
        if let Err(error) = std::fs::hard_link(&self.current.socket, &link.socket) {
            tracing::warn!(%error, "failed to keep the control socket of the previous ingress process");
        }
    }

    /// Sends a [`Request::Change`] to each process, and removes those that have finished or fail.
    pub(super) async fn apply(&self, change: &Request) {
        for link in self.linked() {
            if let Err(error) = link.call::<Vec<String>>(change).await {
                tracing::info!(%error, "a previous ingress process is no longer updated");
                stop(&link).await;
            }
        }
    }

    /// Adds the flows of each process since the previous call.
    pub(super) async fn add_demand(&self, flows: &mut BTreeMap<ServiceId, Flow>) {
        for link in self.linked() {
            let call = link.call::<BTreeMap<ServiceId, Flow>>(Request::TakeDemand);
            let Ok(Ok(taken)) = timeout(CALL_TIMEOUT, call).await else {
                continue;
            };
            for (frontend, mut flow) in taken {
                let total = flows.entry(frontend).or_default();
                flow.active = flow.active.saturating_add(total.active);
                flow.waiting = flow.waiting.saturating_add(total.waiting);
                total.extend(&flow);
            }
        }
    }

    /// Completes once a request in any process has begun to wait for a wake-up. It is cancel-safe.
    pub(super) async fn wait_for_demand(&self) {
        let mut polls = JoinSet::new();
        for link in self.linked() {
            polls.spawn(needs_wake_up(link));
        }
        while let Some(result) = polls.join_next().await {
            if matches!(result, Ok(true)) {
                return;
            }
        }
        std::future::pending::<()>().await;
    }

    pub(super) async fn stop_all(&self) {
        for link in self.linked() {
            stop(&link).await;
        }
    }

    /// Returns the links in use. After a failed start, one may still lead to the current process, and is left out.
    fn linked(&self) -> Vec<Launcher> {
        let is_replaced = |link: &&Launcher| inode(link).is_some_and(|own| Some(own) != inode(&self.current));
        self.links.iter().filter(is_replaced).cloned().collect()
    }
}

fn inode(launcher: &Launcher) -> Option<u64> {
    launcher.socket.metadata().ok().map(|file| file.ino())
}

/// Polls until a request needs a wake-up. Returns `false` if the process has finished.
async fn needs_wake_up(link: Launcher) -> bool {
    while let Ok(is_needed) = link.call::<bool>(Request::WaitForDemand).await {
        if is_needed {
            return true;
        }
    }
    false
}

/// Reports to a process that its updates end, and removes its link. Either may be gone already.
async fn stop(link: &Launcher) {
    let _ = timeout(CALL_TIMEOUT, link.call::<()>(Request::Shutdown)).await;
    let _ = std::fs::remove_file(&link.socket);
}
