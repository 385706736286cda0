//! Keeps a DNS process running with the latest zone. The process outlives the agent, like replicas and the ingress.
//!
//! A node has one for the cluster network, and one for the bridge network if its containers need a forwarder.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use gantry_daemon::{Handle, Launcher};
use gantry_datapath::{DnsConfig, ZoneUpdate};
use gantry_env::{Backoff, Env, System};
use gantry_ingress::with_source;
use gantry_model::{ApiError, DurationMs};
use gantry_netplan::Zone;
use gantry_rpc::task;
use tokio::sync::{Mutex, Notify};
use tokio_util::sync::CancellationToken;

use crate::host::blocking;
use crate::host::confinement::ProcessGroup;
use crate::host::faults::{self, Attempts};

/// The DNS port (RFC 1035, 4.2).
pub(crate) const DNS_PORT: u16 = 53;

#[cfg(not(test))]
const ARGUMENTS: &[&str] = &["network", "dns-daemon"];
#[cfg(test)]
const ARGUMENTS: &[&str] = &["--quiet", "--exact", "tests::real::dns_daemon", "--ignored"];

/// Delays before restarting a process that has exited. The first is far below the time after which clients retry (2.5 s in musl).
const RESTART_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(5));
/// The delay starts over if the previous restart is older than this.
const RESTART_BACKOFF_RESET: DurationMs = DurationMs::secs(10);
/// Interval at which the process is checked. Without that, a hang would be noticed only at the next change of the zone.
const LIVENESS_INTERVAL: Duration = Duration::from_secs(5);

fn launcher(socket: PathBuf) -> Launcher {
    Launcher {
        name: "DNS",
        arguments: ARGUMENTS,
        socket,
    }
}

/// Ends the process with this control socket, if any, by removing the socket. Returns once it has exited.
pub(crate) async fn stop(socket: PathBuf) {
    let launcher = launcher(socket);
    if let Some(process) = Handle::<DnsConfig>::find(&launcher).await
        && std::fs::remove_file(&launcher.socket).is_ok()
    {
        process.exited().await;
    }
}

/// Manages one DNS process.
pub(crate) struct DnsProcess {
    launcher: Launcher,
    namespaces: PathBuf,
    cgroup_parent: String,
    state: Mutex<State>,
    /// Notified when `state` has another process.
    replaced: Notify,
}

#[derive(Default)]
struct State {
    process: Option<Arc<Handle<DnsConfig>>>,
    /// The gateway address and the zone that a new process gets.
    desired: Option<(Ipv4Addr, Zone)>,
    /// The zone of the process, or `None` if a previous agent has set it.
    applied: Option<Zone>,
}

impl DnsProcess {
    /// Creates the manager of the process with the control socket `socket`, whose clients have their network namespaces in
    /// `namespaces`. Until `shutdown`, the process is restarted whenever it exits or hangs.
    pub(crate) fn new(
        socket: PathBuf,
        namespaces: PathBuf,
        cgroup_parent: String,
        shutdown: CancellationToken,
    ) -> Arc<Self> {
        let manager = Arc::new(Self {
            launcher: launcher(socket),
            namespaces,
            cgroup_parent,
            state: Mutex::default(),
            replaced: Notify::new(),
        });
        task::spawn(shutdown.run_until_cancelled_owned(Arc::clone(&manager).supervise()));
        manager
    }

    /// Returns whether an agent has started the process since the node booted.
    pub(crate) fn was_started(&self) -> bool {
        self.launcher.socket.exists()
    }

    /// Returns once `zone` is served on `gateway`, which must be an address of the node. Replaces a process of another build.
    pub(crate) async fn serve(&self, gateway: Ipv4Addr, zone: &Zone) -> Result<(), ApiError> {
        let mut state = self.state.lock().await;
        state.desired = Some((gateway, zone.clone()));
        self.reconcile(&mut state).await
    }

    /// Like [`serve`](Self::serve) for a saved zone. A process that the previous agent has left is at least as up to date, and
    /// keeps its zone.
    pub(crate) async fn resume(&self, gateway: Ipv4Addr, zone: &Zone) -> Result<(), ApiError> {
        let mut state = self.state.lock().await;
        state.desired = Some((gateway, zone.clone()));
        self.adopt(&mut state).await;
        if state.process.is_some() && state.applied.is_none() {
            return Ok(());
        }
        self.reconcile(&mut state).await
    }

    /// Forgets a process that has exited, and looks for one that a previous agent has started.
    async fn adopt(&self, state: &mut State) {
        if state.process.as_ref().is_none_or(|process| process.has_exited()) {
            state.process = Handle::find(&self.launcher).await.map(Arc::new);
            state.applied = None;
            if let Some(process) = &state.process {
                self.replaced.notify_one();
                // The previous agent may have exited before it did this.
                self.limit(process).await;
            }
        }
    }

    /// Sets the memory and the CPU of a process. It serves even if that fails.
    async fn limit(&self, process: &Handle<DnsConfig>) {
        if let Some(pid) = process.pid() {
            let parent = self.cgroup_parent.clone();
            let limited = blocking(move || ProcessGroup::DNS.add(pid, &parent)).await;
            faults::record("set the limits of the DNS server", &limited);
        }
    }

    async fn reconcile(&self, state: &mut State) -> Result<(), ApiError> {
        let Some((gateway, zone)) = state.desired.clone() else {
            return Ok(());
        };
        let config = DnsConfig {
            listen: SocketAddr::from((gateway, DNS_PORT)),
            namespaces: self.namespaces.clone(),
        };
        self.adopt(state).await;
        let before = state.applied.take();
        let is_updated = match &state.process {
            Some(process) if process.is_current(&config) => update(process, before.as_ref(), &zone).await,
            Some(_) | None => false,
        };
        if !is_updated {
            let started = Handle::start(&self.launcher, config, Zone::default().delta_to(&zone)).await;
            let started = started.map_err(|error| ApiError::unavailable("node network", with_source(&error)))?;
            self.limit(&started).await;
            state.process = Some(Arc::new(started));
            self.replaced.notify_one();
        }
        state.applied = Some(zone);
        Ok(())
    }

    async fn supervise(self: Arc<Self>) {
        let mut backoff = RESTART_BACKOFF;
        let mut restarted_at = DurationMs(0);
        loop {
            let process = self.state.lock().await.process.clone();
            let Some(process) = process else {
                self.replaced.notified().await;
                continue;
            };
            tokio::select! {
                () = self.replaced.notified() => continue,
                () = process.exited() => {}
                () = tokio::time::sleep(LIVENESS_INTERVAL) => {
                    match process.is_responsive().await {
                        true => faults::clear(&self.restart_action()),
                        false => self.recover().await,
                    }
                    continue;
                }
            }
            if System.monotonic() > restarted_at + RESTART_BACKOFF_RESET {
                backoff.reset();
            }
            self.restart(&mut backoff).await;
            restarted_at = System.monotonic();
        }
    }

    /// Sends the whole zone again, which replaces a process that still does not respond.
    async fn recover(&self) {
        let mut state = self.state.lock().await;
        state.applied = None;
        faults::record(&self.restart_action(), &self.reconcile(&mut state).await);
    }

    fn restart_action(&self) -> String {
        format!("restart the DNS process of {}", self.launcher.socket.display())
    }

    /// Returns once a process runs. A process that has exited after a handover already has a successor.
    async fn restart(&self, backoff: &mut Backoff) {
        let attempts = Attempts::new(self.restart_action());
        loop {
            let delay = backoff.next_delay(&System);
            tokio::time::sleep(delay).await;
            let mut state = self.state.lock().await;
            if state.process.as_ref().is_some_and(|process| !process.has_exited()) {
                return;
            }
            match self.reconcile(&mut state).await {
                Ok(()) => return tracing::warn!("the DNS process had exited and was restarted"),
                Err(error) => attempts.failed(&error),
            }
        }
    }
}

/// Updates a process from the zone `before`, which is `None` if unknown. Returns whether the process now serves `zone`.
async fn update(process: &Handle<DnsConfig>, before: Option<&Zone>, zone: &Zone) -> bool {
    let request = match before.map(|before| before.delta_to(zone)) {
        Some(delta) if delta.is_empty() => return true,
        Some(delta) => ZoneUpdate::Change(delta),
        None => ZoneUpdate::Replace(Zone::default().delta_to(zone)),
    };
    let result = process.call::<()>(request).await;
    if let Err(error) = &result {
        tracing::warn!(
            error = with_source(error),
            "failed to update the DNS process; replacing it"
        );
    }
    result.is_ok()
}
