//! Keeps replaced ingress processes up to date, because their requests may still need a replica.
//!
//! For example, a request waits for a sleeping service when an upgrade replaces the process. The agent first links `ingress.sock` to
//! `ingress.old0`. Through that link it sees the waiting request, and later sends the endpoint of the woken replica.
//!
//! **Invariant:** a process that has missed an update gets no delta until it has the whole configuration again.
//! **Invariant:** a process keeps its link until it has finished or is stopped, also while no agent runs. Only a new build or configuration
//! of the agent adds a process, and all share one memory limit.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use gantry_daemon::{Launcher, ProcessError};
use gantry_model::ServiceId;
use gantry_model::demand::Flow;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::wire::Request;

/// The delay before the demand of a process that has not responded is taken again.
const DEMAND_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Timeout of the calls other than updates, which a hung process must not delay for long.
const CALL_TIMEOUT: Duration = Duration::from_millis(500);

/// The processes that have served a control socket before the current one.
#[derive(Debug)]
pub(super) struct Predecessors {
    current: Launcher,
    links: Vec<Arc<Link>>,
}

/// A hard link to the control socket of one process.
#[derive(Debug)]
struct Link {
    launcher: Launcher,
    has_missed_update: AtomicBool,
    /// Whether its last report of demand was lost. The process requests each wake-up only once.
    has_lost_demand: AtomicBool,
}

impl Predecessors {
    /// Finds the links next to the control socket.
    pub(super) fn of(current: Launcher) -> io::Result<Self> {
        let prefix = current.socket.with_extension("old");
        let mut links = Vec::new();
        for entry in prefix.parent().ok_or(ErrorKind::InvalidInput)?.read_dir()? {
            let socket = entry?.path();
            if socket.as_os_str().as_bytes().starts_with(prefix.as_os_str().as_bytes()) {
                links.push(Arc::new(Link {
                    launcher: Launcher {
                        socket,
                        ..current.clone()
                    },
                    has_missed_update: AtomicBool::new(false),
                    has_lost_demand: AtomicBool::new(false),
                }));
            }
        }
        Ok(Self { current, links })
    }

    /// Like [`Self::of`], but first links the process that is about to be replaced.
    pub(super) fn with_current(current: Launcher) -> io::Result<Self> {
        if current.socket.metadata().is_ok_and(|file| file.nlink() == 1) {
            let mut paths = (0..=u16::MAX).map(|index| current.socket.with_extension(format!("old{index}")));
            let unused = paths.find(|path| !path.exists()).ok_or(ErrorKind::AlreadyExists)?;
            std::fs::hard_link(&current.socket, unused)?;
        }
        Self::of(current)
    }

    /// Sends a [`Request::Change`] or [`Request::Exclude`] to each process that has all earlier ones.
    pub(super) async fn apply(&self, change: &Request) {
        for link in self.linked() {
            if !link.has_missed_update.load(Relaxed) {
                update(&link, change).await;
            }
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.linked().is_empty()
    }

    pub(super) fn needs_resync(&self) -> bool {
        self.linked().iter().any(|link| link.has_missed_update.load(Relaxed))
    }

    /// Sends a full update to each process that has missed one, unless it still hangs.
    pub(super) async fn resync(&self, full: &Request) {
        for link in self.linked() {
            if link.has_missed_update.load(Relaxed)
                && timeout(CALL_TIMEOUT, link.launcher.call::<()>(Request::Flush))
                    .await
                    .is_ok()
            {
                update(&link, full).await;
            }
        }
    }

    /// Adds the flows of each process since the previous call.
    pub(super) async fn add_demand(&self, flows: &mut BTreeMap<ServiceId, Flow>) {
        for link in self.linked() {
            let call = link.launcher.call::<BTreeMap<ServiceId, Flow>>(Request::TakeDemand);
            let (taken, is_lost) = match timeout(CALL_TIMEOUT, call).await {
                Ok(Ok(taken)) => (taken, false),
                Ok(Err(error)) => (BTreeMap::new(), is_transient(&error)),
                Err(_) => (BTreeMap::new(), true),
            };
            link.has_lost_demand.store(is_lost, Relaxed);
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
            stop(&link.launcher).await;
        }
    }

    /// Returns the links in use. After a failed start, one may still lead to the current process, and is left out.
    fn linked(&self) -> Vec<Arc<Link>> {
        let is_replaced =
            |link: &&Arc<Link>| inode(&link.launcher).is_some_and(|own| Some(own) != inode(&self.current));
        self.links.iter().filter(is_replaced).cloned().collect()
    }
}

fn inode(launcher: &Launcher) -> Option<u64> {
    launcher.socket.metadata().ok().map(|file| file.ino())
}

/// Returns whether a later call may succeed: the process has neither finished nor rejected this one.
fn is_transient(error: &ProcessError) -> bool {
    matches!(error, ProcessError::Unreachable { source, .. }
        if !matches!(source.kind(), ErrorKind::ConnectionRefused | ErrorKind::NotFound))
}

/// Sends a change, and removes a process that has finished or can apply no more.
async fn update(link: &Link, change: &Request) {
    let result = link.launcher.call::<Vec<String>>(change).await;
    link.has_missed_update.store(result.is_err(), Relaxed);
    let Err(error) = result else { return };
    if is_transient(&error) {
        tracing::info!(%error, "a previous ingress process has missed an update; retrying");
    } else {
        tracing::info!(%error, "a previous ingress process is no longer updated");
        stop(&link.launcher).await;
    }
}

/// Polls until a request may need a wake-up. Returns `false` if the process has finished.
async fn needs_wake_up(link: Arc<Link>) -> bool {
    while !link.has_lost_demand.load(Relaxed) {
        match link.launcher.call::<bool>(Request::WaitForDemand).await {
            Ok(true) => return true,
            Ok(false) => {}
            Err(error) if is_transient(&error) => break,
            Err(_) => return false,
        }
    }
    tokio::time::sleep(DEMAND_RETRY_DELAY).await;
    true
}

/// Reports to a process that its updates end, and removes its link. Either may be gone already.
async fn stop(link: &Launcher) {
    let _ = timeout(CALL_TIMEOUT, link.call::<()>(Request::Shutdown)).await;
    let _ = std::fs::remove_file(&link.socket);
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use tempfile::TempDir;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::UnixListener;

    use super::*;
    use crate::snapshot::SnapshotDelta;

    const APPLIED: &str = r#"{"Ok": []}"#;
    /// Ends a test whose expected call does not come.
    const TEST_TIMEOUT: Duration = Duration::from_secs(30);

    /// Replaces a process. Returns its control socket, and all predecessors.
    fn replace(dir: &TempDir) -> (UnixListener, Predecessors) {
        let socket = dir.path().join("ingress.sock");
        let listener = UnixListener::bind(&socket).expect("the path is unused");
        let launcher = Launcher {
            name: "ingress",
            arguments: &[],
            socket: socket.clone(),
        };
        // The first start fails.
        Predecessors::with_current(launcher.clone()).expect("the directory is writable");
        let predecessors = Predecessors::with_current(launcher).expect("the directory is writable");
        std::fs::remove_file(socket).expect("it was bound");
        (listener, predecessors)
    }

    /// Responds to the next call, and returns it.
    async fn respond(process: &UnixListener, response: &str) -> Value {
        let accepted = timeout(TEST_TIMEOUT, process.accept()).await.expect("a call");
        let (mut stream, _) = accepted.expect("a connection");
        let mut request = Vec::new();
        stream.read_to_end(&mut request).await.expect("a request");
        stream.write_all(response.as_bytes()).await.expect("the caller waits");
        serde_json::from_slice::<Value>(&request).expect("JSON")["Call"].clone()
    }

    #[tokio::test]
    async fn every_replaced_process_is_updated_until_it_has_finished() {
        let dir = TempDir::new().unwrap();
        let mut calls = JoinSet::new();
        for _ in 0..12 {
            let (process, _) = replace(&dir);
            calls.spawn(async move { respond(&process, APPLIED).await });
        }
        let (finished, predecessors) = replace(&dir);
        drop(finished);
        predecessors.apply(&Request::Change(Box::default())).await;
        while let Some(call) = calls.join_next().await {
            assert!(call.unwrap()["Change"].is_object());
        }
        assert_eq!(dir.path().read_dir().unwrap().count(), 12);
    }

    #[tokio::test]
    async fn a_process_that_has_missed_an_update_gets_the_whole_configuration() {
        let dir = TempDir::new().unwrap();
        let (process, predecessors) = replace(&dir);
        let delta = Request::Change(Box::default());
        tokio::join!(predecessors.apply(&delta), respond(&process, ""));
        predecessors.apply(&delta).await;
        assert!(predecessors.needs_resync());

        let full = Request::Change(Box::new(SnapshotDelta {
            is_full: true,
            ..SnapshotDelta::default()
        }));
        let recovered = async {
            assert_eq!(respond(&process, r#"{"Ok": null}"#).await, json!("Flush"));
            assert_eq!(respond(&process, APPLIED).await["Change"]["is_full"], json!(true));
        };
        tokio::join!(predecessors.resync(&full), recovered);
        assert!(!predecessors.needs_resync());
    }

    #[tokio::test]
    async fn demand_is_taken_again_after_a_lost_report() {
        let dir = TempDir::new().unwrap();
        let (process, predecessors) = replace(&dir);
        predecessors.add_demand(&mut BTreeMap::new()).await;
        // A poll can now cause no wake-up.
        drop(process);
        assert!(timeout(TEST_TIMEOUT, predecessors.wait_for_demand()).await.is_ok());
    }
}
