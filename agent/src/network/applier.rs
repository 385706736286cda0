//! The single task that applies the node's network configuration. Sets that arrive while it is busy are coalesced.
//!
//! **Invariant:** a set is acknowledged only after its network configuration is in effect, and the connections that the node
//! had sent to the endpoints that it removes have arrived.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::stream::FuturesOrdered;
use futures::{FutureExt, StreamExt};
use gantry_datapath::Drift;
use gantry_env::{Backoff, System};
use gantry_model::net::Ipv4Net;
use gantry_model::{DurationMs, Timestamp};
use gantry_netplan::{NodeNetwork, Plan};
use tokio::sync::watch;

use crate::host::faults;
use crate::limits::{
    DATAPATH_CHECK_INTERVAL, DATAPATH_REPAIR_PAUSE, DATAPATH_RETRY, HOST_PORTS_POLL_INTERVAL, INGRESS_RESTART,
    INGRESS_RESUME_DELAY, INGRESS_STABLE_PERIOD, REKEY_CHECK,
};
use crate::network::health_checks::HealthChecks;
use crate::network::host_ports::HostPorts;
use crate::node::context::Shared;
use crate::node::demand::Occasion;

/// The latest desired network.
#[derive(Debug, Clone, Default)]
pub(crate) struct DesiredNetwork {
    /// The assignment set it was derived from.
    pub(crate) set: SetNumber,
    /// The network, or `None` until the node has its assignment.
    pub(crate) network: Option<Arc<NodeNetwork>>,
}

/// Identifies an assignment set within a session.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct SetNumber {
    /// The agent's session number, starting at 1.
    pub(crate) epoch: u64,
    /// The number within the session.
    pub(crate) number: u64,
}

/// Applies the desired network to the kernel and the ingress.
pub(crate) struct Datapath {
    shared: Arc<Shared>,
    desired: watch::Receiver<DesiredNetwork>,
    applied: watch::Sender<SetNumber>,
    /// The applied sets that wait for connections in flight.
    settling: FuturesOrdered<BoxFuture<'static, SetNumber>>,
    /// The last network and its plan.
    planned: Option<(Arc<NodeNetwork>, Arc<Plan>)>,
    retry_at: Option<Timestamp>,
    retry: Backoff,
    check_all_at: Timestamp,
    rekey_check: Backoff,
    /// The ingress does not use a saved set before this time.
    resume_at: Timestamp,
    ingress_restart: Backoff,
    /// Delays the retries of an update that an ingress process has missed.
    ingress_retry: Backoff,
    ingress_exited_at: Timestamp,
    /// Drift is not handled before this time.
    repair_after: Timestamp,
    host_ports: HostPorts,
    check_host_at: Timestamp,
    health_checks: HealthChecks,
    /// The subnets of the nodes that do not answer.
    silent_peers: BTreeSet<Ipv4Net>,
}

enum Wake {
    Work(Work),
    Settled(SetNumber),
    SilentPeers(BTreeSet<Ipv4Net>),
    CheckHost,
    IngressExited,
    Closed,
}

/// The kind of update to apply to the kernel state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Work {
    /// Apply the difference from the last plan.
    Change,
    /// Repair what may have been changed externally.
    Repair(Drift),
}

impl Datapath {
    pub(crate) fn new(
        shared: Arc<Shared>,
        desired: watch::Receiver<DesiredNetwork>,
        applied: watch::Sender<SetNumber>,
    ) -> Self {
        let now = shared.clock.now();
        Self {
            shared,
            desired,
            applied,
            settling: FuturesOrdered::new(),
            planned: None,
            retry_at: None,
            retry: DATAPATH_RETRY,
            check_all_at: now.after(DATAPATH_CHECK_INTERVAL),
            rekey_check: REKEY_CHECK,
            resume_at: now.after(INGRESS_RESUME_DELAY),
            ingress_restart: INGRESS_RESTART,
            ingress_retry: INGRESS_RESTART,
            ingress_exited_at: now,
            repair_after: now,
            host_ports: HostPorts::default(),
            check_host_at: now.after(HOST_PORTS_POLL_INTERVAL),
            health_checks: HealthChecks::default(),
            silent_peers: BTreeSet::new(),
        }
    }

    /// Replaces the default observer of the host's ports, which knows only the default control ports.
    pub(crate) fn with_host_ports(self, host_ports: HostPorts) -> Self {
        Self { host_ports, ..self }
    }

    /// Runs until the sender of desired networks is dropped.
    pub(crate) async fn run(mut self) {
        self.desired.mark_changed();
        loop {
            match self.select().await {
                Wake::Work(work) => self.apply(work).await,
                Wake::Settled(set) => {
                    self.applied.send_replace(set);
                }
                Wake::SilentPeers(subnets) => {
                    self.silent_peers = subnets;
                    self.apply(Work::Change).await;
                }
                Wake::CheckHost => self.check_host().await,
                Wake::IngressExited => self.schedule_ingress_restart(),
                Wake::Closed => return,
            }
        }
    }

    async fn select(&mut self) -> Wake {
        let retry_at = self.retry_at;
        let clock = &self.shared.clock;
        let network = &self.shared.drivers.network;
        let drifted = async {
            clock.sleep_until(Some(self.repair_after)).await;
            network.wait_for_drift().await
        };
        if let Some(set) = self.settling.next().now_or_never().flatten() {
            return Wake::Settled(set);
        }
        tokio::select! {
            Some(set) = self.settling.next() => Wake::Settled(set),
            changed = self.desired.changed() => match changed {
                Ok(()) => Wake::Work(Work::Change),
                Err(_) => Wake::Closed,
            },
            () = clock.sleep_until(retry_at), if retry_at.is_some() => Wake::Work(Work::Change),
            () = clock.sleep_until(Some(self.check_all_at)) => Wake::Work(Work::Repair(Drift::ALL)),
            () = clock.sleep_until(Some(self.check_host_at)) => Wake::CheckHost,
            // A failing update causes events itself, which must not shorten its backoff.
            drift = drifted, if self.retry.failures() == 0 => Wake::Work(Work::Repair(drift)),
            subnets = network.wait_for_silent_peers(&self.silent_peers) => Wake::SilentPeers(subnets),
            () = self.shared.ingress.wait_for_exit() => Wake::IngressExited,
        }
    }

    fn schedule_ingress_restart(&mut self) {
        let now = self.shared.clock.now();
        if now.since(self.ingress_exited_at) > INGRESS_STABLE_PERIOD {
            self.ingress_restart.reset();
        }
        self.ingress_exited_at = now;
        self.retry_at = Some(next_attempt(&mut self.ingress_restart, now));
    }

    async fn check_host(&mut self) {
        self.check_host_at = self.shared.clock.now().after(HOST_PORTS_POLL_INTERVAL);
        let network = self.desired.borrow().network.clone();
        if let Some(network) = network
            && self.host_ports.check(&self.shared, &network).await
        {
            self.apply(Work::Change).await;
        }
    }

    async fn apply(&mut self, work: Work) {
        let mut desired = self.desired.borrow_and_update().clone();
        if let Some(network) = &mut desired.network {
            *network = self.host_ports.complete(&self.shared, network).await;
            if network.silent_peers != self.silent_peers {
                Arc::make_mut(network).silent_peers.clone_from(&self.silent_peers);
            }
        }
        let plan = desired.network.as_ref().map(|network| self.plan(network));
        let network = &self.shared.drivers.network;
        // A set saved by the previous agent may be about a second older than the kernel state. The first set of a
        // session supersedes it.
        let is_saved_set = desired.set.number == 0;
        let drift = match work {
            // The failed update may have been a repair.
            Work::Change | Work::Repair(_) if self.retry.failures() > 0 => Drift::ALL,
            Work::Change => Drift::default(),
            Work::Repair(drift) => drift,
        };
        let done = match plan {
            None => Ok(()),
            Some(plan) if is_saved_set => network.resume(plan, drift).await,
            Some(plan) if drift == Drift::default() => network.apply(plan).await,
            Some(plan) => network.repair(plan, drift).await,
        };
        if let Some(network) = &desired.network {
            self.health_checks.update(network, done.is_ok());
        }
        let now = self.shared.clock.now();
        faults::record("apply the node network", &done);
        match done {
            Ok(()) => {
                self.retry_at = None;
                self.retry.reset();
                self.publish_tunnels();
                self.update_ingress(is_saved_set, now).await;
                self.shared.trials.follow(&self.shared.cluster_view.load().services);
                // The leader stops a sleeping service's replicas after the acknowledgement, unless it has a report of their clients.
                if self.shared.demand.follow(&self.shared.cluster_view.load().services) {
                    self.shared.report_demand(Occasion::Sleep).await;
                }
                let set = desired.set;
                let settled = self.shared.drivers.network.settled();
                self.settling.push_back(settled.map(move |()| set).boxed());
            }
            Err(_) => self.retry_at = Some(next_attempt(&mut self.retry, now)),
        }
        if drift != Drift::default() {
            self.repair_after = now.after(DATAPATH_REPAIR_PAUSE);
        }
        self.schedule_full_check(drift, now);
    }

    /// Schedules the next check of the whole datapath, after an update that has checked `drift`.
    fn schedule_full_check(&mut self, drift: Drift, now: Timestamp) {
        if drift == Drift::ALL {
            self.check_all_at = now.after(DATAPATH_CHECK_INTERVAL);
        }
        if !self.is_rekeying() {
            self.rekey_check.reset();
        } else if drift == Drift::ALL || self.rekey_check.failures() == 0 {
            self.check_all_at = self.check_all_at.min(next_attempt(&mut self.rekey_check, now));
        }
    }

    /// Returns whether the spare tunnel has a new key to which some nodes have not responded yet.
    fn is_rekeying(&self) -> bool {
        let tunnels = self.shared.drivers.network.tunnels();
        self.planned.as_ref().is_some_and(|(_, plan)| {
            let has_keys = tunnels.keys != [None; 2] && !plan.keys.is_empty();
            has_keys && plan.key_epoch.is_settled && tunnels.rotated_in != Some(plan.key_epoch.number)
        })
    }

    /// Plans a network, incrementally from the previous plan if they differ little.
    fn plan(&mut self, network: &Arc<NodeNetwork>) -> Arc<Plan> {
        let plan = Arc::new(match &self.planned {
            Some((before, plan)) => network.plan_after(before, plan),
            None => network.plan(),
        });
        self.planned = Some((Arc::clone(network), Arc::clone(&plan)));
        plan
    }

    /// Publishes this node's current tunnel keys, which other nodes need.
    fn publish_tunnels(&self) {
        let tunnels = self.shared.drivers.network.tunnels();
        self.shared.dynamic_info.send_if_modified(|dynamic_info| {
            let changed = dynamic_info.tunnels != tunnels;
            dynamic_info.tunnels = tunnels;
            changed
        });
    }

    /// Updates the ingress from the core's current set, which is the desired one or newer.
    async fn update_ingress(&mut self, is_saved_set: bool, now: Timestamp) {
        let cluster_view = self.shared.cluster_view.load_full();
        if is_saved_set && self.shared.ingress.is_up_to_date(&cluster_view).await {
            return;
        }
        if is_saved_set && now < self.resume_at {
            if self.shared.ingress.has_rules(&cluster_view) {
                self.retry_at = Some(self.resume_at);
            }
            return;
        }
        let host_ports = &self.host_ports;
        let address_policy = || host_ports.address_policy(&cluster_view);
        let denied_ports = host_ports.denied_to_ingress();
        let ingress = &self.shared.ingress;
        if ingress.apply(&cluster_view, denied_ports, address_policy).await {
            self.ingress_retry.reset();
        } else {
            self.retry_at = Some(next_attempt(&mut self.ingress_retry, self.shared.clock.now()));
        }
    }
}

fn next_attempt(backoff: &mut Backoff, now: Timestamp) -> Timestamp {
    now.after(DurationMs(backoff.next_delay(&System).as_millis() as u64))
}
