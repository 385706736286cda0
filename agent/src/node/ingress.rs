//! Keeps the node's HTTP ingress in sync with the assignment set. The ingress is a separate process that, like
//! replicas, outlives the agent.
//!
//! **Invariant:** the datapath acknowledges a set only after the ingress has applied it, so a stopping replica receives
//! no further requests from this node.
//! **Invariant:** certificate and address errors are reported and logged, but never delay an acknowledgement.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;

use gantry_daemon::ProcessError;
use gantry_dialer::AddressPolicy;
use gantry_ingress::process::Handle;
use gantry_ingress::{Report, SnapshotDelta, TakenRequests, with_source};
use gantry_model::ServiceId;
use gantry_model::demand::Flow;
use gantry_model::trial::Evidence;
use tokio::sync::{Mutex, watch};

use crate::config::AgentConfig;
use crate::host::confinement::{ProcessGroup, memory_limit};
use crate::host::{blocking, faults};
use crate::node::cluster_view::ClusterView;
use crate::node::ingress_content::{IngressContent, IngressSelection};

/// The delay before a process that has failed a poll for demand is polled again.
const DEMAND_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Manages the node's ingress process.
#[derive(Default)]
pub struct NodeIngress {
    spec: Option<ProcessSpec>,
    selection: std::sync::Mutex<IngressSelection>,
    state: Mutex<State>,
    /// Follows the process of `state`, which is locked for as long as an update takes.
    source: watch::Sender<Option<Arc<DemandSource>>>,
}

/// A process whose demand is measured.
struct DemandSource {
    process: Arc<Handle>,
    /// Whether this agent has not taken its demand yet.
    is_new: AtomicBool,
}

/// How to reach and launch the ingress process.
struct ProcessSpec {
    socket: PathBuf,
    config: gantry_ingress::Config,
    cgroup_parent: String,
}

/// What the ingress needs to know of the node.
#[derive(PartialEq)]
struct NodeSettings {
    host_ports: BTreeSet<u16>,
    address_policy: Option<AddressPolicy>,
    gateway_address: Option<IpAddr>,
}

#[derive(Default)]
struct State {
    process: Option<Arc<Handle>>,
    /// The last applied configuration, or `None` if unknown.
    applied: Option<(IngressContent, NodeSettings)>,
    /// The backends last sent to a process that drains because the node is excluded.
    draining: Option<IngressContent>,
    /// Current errors of the ingress.
    problems: Vec<String>,
}

impl NodeIngress {
    /// Creates the manager from the agent configuration. Without listen addresses the ingress is disabled.
    #[must_use]
    pub fn new(config: &AgentConfig) -> Self {
        let is_enabled = config.ingress.http.is_some() || config.ingress.https.is_some();
        Self {
            spec: is_enabled.then(|| ProcessSpec::of(config)),
            selection: std::sync::Mutex::default(),
            state: Mutex::default(),
            source: watch::Sender::new(None),
        }
    }

    /// Returns whether the ingress is enabled and has any rules to serve.
    #[must_use]
    pub fn has_rules(&self, cluster_view: &ClusterView) -> bool {
        self.spec.is_some() && !self.select(cluster_view).content().is_empty()
    }

    /// Returns those of [`Self::addresses`] on which the ingress has something to serve.
    #[must_use]
    pub fn wanted_addresses(&self, cluster_view: &ClusterView) -> [Option<SocketAddr>; 2] {
        let selection = self.select(cluster_view);
        let [http, https] = self.addresses();
        let [has_rules, has_tls] = selection.has_default_rules();
        [(http, has_rules), (https, has_tls)]
            .map(|(address, is_used)| address.filter(|address| is_used || selection.has_gateway_on(address.port())))
    }

    fn select(&self, cluster_view: &ClusterView) -> MutexGuard<'_, IngressSelection> {
        let mut selection = self.selection.lock().unwrap_or_else(PoisonError::into_inner);
        selection.update(cluster_view);
        selection
    }

    /// Returns whether the previous agent has left a process that needs no update from its saved set, which may be older. A process
    /// that was excluded never listens again, so it must be replaced if the set includes the node.
    pub async fn is_up_to_date(&self, saved: &ClusterView) -> bool {
        let Some(process) = self.running_process().await else {
            return false;
        };
        saved.is_excluded_from_ingress() || !matches!(process.is_excluded().await, Ok(true))
    }

    async fn running_process(&self) -> Option<Arc<Handle>> {
        let spec = self.spec.as_ref()?;
        let mut state = self.state.lock().await;
        state.adopt(spec).await;
        self.follow(&state);
        state.process.clone()
    }

    /// Returns the configured HTTP and HTTPS addresses.
    #[must_use]
    pub fn addresses(&self) -> [Option<SocketAddr>; 2] {
        let config = self.spec.as_ref().map(|spec| &spec.config);
        config.map_or([None; 2], |config| [config.http, config.https])
    }

    /// Returns the addresses that the ingress process listens on, or `None` if the process does not respond.
    pub async fn listening(&self) -> Option<Vec<SocketAddr>> {
        let Some(process) = self.running_process().await else {
            return Some(Vec::new());
        };
        let report = process.report().await.ok()?;
        let addresses = [report.http, report.https].into_iter().flatten();
        Some(addresses.filter_map(|address| address.parse().ok()).collect())
    }

    /// Applies the set's ingress rules, without binding `host_ports`. `address_policy` is called if a rule leads out of the cluster.
    /// Returns whether every process has the rules; otherwise the caller must retry.
    pub async fn apply(
        &self,
        cluster_view: &ClusterView,
        host_ports: &BTreeSet<u16>,
        address_policy: impl FnOnce() -> Option<AddressPolicy>,
    ) -> bool {
        let Some(spec) = &self.spec else { return true };
        let (content, has_external_hosts) = {
            let selection = self.select(cluster_view);
            (selection.content().clone(), selection.has_external_hosts())
        };
        let bridge = cluster_view.node.as_ref().and_then(|node| node.subnet.address(1));
        let settings = NodeSettings {
            host_ports: host_ports.clone(),
            address_policy: has_external_hosts.then(address_policy).flatten(),
            gateway_address: bridge.map(IpAddr::V4),
        };
        let mut state = self.state.lock().await;
        state.adopt(spec).await;
        let updated = match state.process.clone() {
            Some(process) if cluster_view.is_excluded_from_ingress() => {
                state.drain(&process, IngressContent::backends_of(cluster_view)).await
            }
            Some(_) | None => state.reconcile(spec, content, settings).await,
        };
        self.follow(&state);
        let updated = updated.map_err(|error| with_source(&error));
        faults::record("update the ingress routing table", &updated);
        if let Err(message) = updated {
            state.problems = vec![message];
            return false;
        }
        state.resync().await
    }

    /// Waits until the process exits. Never resolves if there is no process.
    pub async fn wait_for_exit(&self) {
        let Some(process) = self.state.lock().await.process.clone() else {
            return std::future::pending().await;
        };
        process.exited().await;
        let mut state = self.state.lock().await;
        state.clear_if_exited();
        self.follow(&state);
    }

    /// Returns the flows since the previous call, of the frontends that have a demand policy and are not idle; `None` if the process
    /// does not respond.
    pub async fn take_demand(&self) -> Option<BTreeMap<ServiceId, Flow>> {
        let Some(source) = self.source.borrow().clone() else {
            return Some(BTreeMap::new());
        };
        let is_first = source.is_new.swap(false, Relaxed);
        let mut flows = match source.process.take_demand().await {
            Ok(flows) => flows,
            Err(error) => {
                tracing::debug!(
                    error = with_source(&error),
                    "failed to measure the demand in the ingress"
                );
                return None;
            }
        };
        if is_first {
            // The requests since the previous agent stopped would appear as one surge. One of them shows that the service is in use.
            for flow in flows.values_mut() {
                flow.arrived = 1;
                flow.completed = 0;
                flow.busy_ms = 0;
            }
        }
        Some(flows)
    }

    /// Returns the evidence of trials since the previous call. There is none if the process does not respond.
    pub async fn take_evidence(&self) -> BTreeMap<ServiceId, Vec<Evidence>> {
        let Some(source) = self.source.borrow().clone() else {
            return BTreeMap::new();
        };
        source.process.take_evidence().await.unwrap_or_else(|error| {
            tracing::debug!(error = with_source(&error), "failed to read the evidence of trials");
            BTreeMap::new()
        })
    }

    /// Completes once a request has begun to wait for a wake-up since the last call of [`Self::take_demand`]. It also completes for a
    /// process that is new to this agent, whose waiting requests the previous agent may not have reported. It is cancel-safe.
    pub async fn wait_for_demand(&self) {
        let mut sources = self.source.subscribe();
        loop {
            let source = sources.borrow_and_update().clone();
            tokio::select! {
                () = wake_up_requested(source) => return,
                _ = sources.changed() => {}
            }
        }
    }

    fn follow(&self, state: &State) {
        let followed = self.source.borrow().as_ref().map(|source| Arc::as_ptr(&source.process));
        if followed != state.process.as_ref().map(Arc::as_ptr) {
            let is_new = AtomicBool::new(true);
            let source = state.process.clone().map(|process| DemandSource { process, is_new });
            self.source.send_replace(source.map(Arc::new));
        }
    }

    /// Returns the ingress's statistics since it started.
    pub async fn report(&self, node: &str) -> Report {
        let (process, mut problems) = {
            let state = self.state.lock().await;
            (state.process.clone(), state.problems.clone())
        };
        let report = match &process {
            Some(process) => process.report().await,
            None => Ok(Report::default()),
        };
        let mut report = report.unwrap_or_else(|error| {
            problems.push(with_source(&error));
            Report::default()
        });
        report.node = node.to_string();
        report.problems = problems;
        report
    }

    /// Returns the requests since the previous call, or `None` if the process does not respond.
    pub async fn take_requests(&self) -> Option<TakenRequests> {
        let process = self.state.lock().await.process.clone();
        match process {
            Some(process) => process.take_requests().await.ok(),
            None => Some(TakenRequests::new()),
        }
    }
}

async fn wake_up_requested(source: Option<Arc<DemandSource>>) {
    let Some(source) = source else {
        return std::future::pending().await;
    };
    while !source.is_new.load(Relaxed) && source.process.wait_for_demand().await.is_err() {
        tokio::time::sleep(DEMAND_RETRY_DELAY).await;
    }
}

impl ProcessSpec {
    fn of(config: &AgentConfig) -> Self {
        Self {
            socket: config.ingress_socket(),
            config: gantry_ingress::Config {
                limits: config.ingress.limits.for_memory(memory_limit().0),
                spool_dir: Some(config.data_dir.clone()),
                ..config.ingress.clone()
            },
            cgroup_parent: config.cgroup_parent.clone(),
        }
    }

    /// Sets the memory and the CPU of a process. It serves even if that fails.
    async fn limit(&self, process: &Handle) {
        if let Some(pid) = process.pid() {
            let parent = self.cgroup_parent.clone();
            let limited = blocking(move || ProcessGroup::INGRESS.add(pid, &parent)).await;
            faults::record("set the limits of the ingress", &limited);
        }
    }
}

impl NodeSettings {
    fn add_to(&self, delta: SnapshotDelta) -> SnapshotDelta {
        SnapshotDelta {
            host_ports: self.host_ports.clone(),
            address_policy: self.address_policy.clone(),
            gateway_address: self.gateway_address,
            ..delta
        }
    }
}

impl State {
    fn clear_if_exited(&mut self) {
        if self.process.as_ref().is_some_and(|process| process.has_exited()) {
            if self.draining.is_none() {
                tracing::warn!("ingress process exited");
            }
            *self = Self::default();
        }
    }

    /// Adopts a process started by a previous agent.
    async fn adopt(&mut self, spec: &ProcessSpec) {
        self.clear_if_exited();
        if self.process.is_none()
            && let Some(process) = Handle::find(&spec.socket).await
        {
            // That agent may have been killed before it did this.
            spec.limit(&process).await;
            // The responses since the previous agent stopped would appear as one burst.
            drop(process.take_requests().await);
            self.process = Some(Arc::new(process));
        }
    }

    /// Updates the replaced processes that have missed an update. Returns whether none is left.
    async fn resync(&self) -> bool {
        let Some(process) = self.process.as_ref().filter(|process| process.needs_resync()) else {
            return true;
        };
        match (&self.applied, &self.draining) {
            (Some((content, settings)), _) => process.resync(settings.add_to(content.delta_from(None))).await,
            (None, Some(backends)) => process.resync_excluded(backends.delta_from(None)).await,
            (None, None) => return true,
        }
        !process.needs_resync()
    }

    /// Lets the processes of an excluded node finish their requests, which may wait for the endpoints in `backends`.
    async fn drain(&mut self, process: &Handle, backends: IngressContent) -> Result<(), ProcessError> {
        if self.draining.as_ref().is_some_and(|sent| sent.is_same_as(&backends)) {
            return Ok(());
        }
        self.applied = None;
        self.problems.clear();
        let delta = backends.delta_from(self.draining.take().as_ref());
        process.exclude(delta).await?;
        self.draining = Some(backends);
        Ok(())
    }

    async fn reconcile(
        &mut self,
        spec: &ProcessSpec,
        content: IngressContent,
        settings: NodeSettings,
    ) -> Result<(), ProcessError> {
        self.draining = None;
        let process = match &self.process {
            None if content.is_empty() => return Ok(()),
            Some(process) if content.is_empty() => {
                process.shutdown().await?;
                *self = Self::default();
                return Ok(());
            }
            Some(process)
                if process.is_current(&spec.config) && (self.applied.is_some() || !process.is_excluded().await?) =>
            {
                Arc::clone(process)
            }
            Some(_) | None => {
                let started = Arc::new(Handle::start(&spec.socket, spec.config.clone()).await?);
                spec.limit(&started).await;
                self.process = Some(Arc::clone(&started));
                self.applied = None;
                started
            }
        };
        // Reapply after errors, so that every set retries addresses that could not be bound.
        if let Some((applied, applied_settings)) = &self.applied
            && applied.is_same_as(&content)
            && *applied_settings == settings
            && self.problems.is_empty()
        {
            return Ok(());
        }
        let delta = settings.add_to(content.delta_from(self.applied.take().map(|(applied, _)| applied).as_ref()));
        let problems = process.apply(delta).await?;
        let known: BTreeSet<String> = std::mem::replace(&mut self.problems, problems).into_iter().collect();
        for warning in self.problems.iter().filter(|warning| !known.contains(*warning)) {
            tracing::warn!(warning, "ingress configuration was only partially applied");
        }
        self.applied = Some((content, settings));
        Ok(())
    }
}
