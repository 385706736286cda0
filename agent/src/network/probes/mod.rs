//! Probes the node's data path: periodically for the condition `network_unavailable`, and on request for `gantry doctor`.
//!
//! A fault within the node is the node's own. If its replicas reach no other node, the fault could be anywhere, so the node asks other
//! agents. It takes the blame only if two of them reach a third node.
//!
//! **Invariant:** neither a fault between all nodes nor one on another node gives this node the condition.
//! **Invariant:** the node's facts change only when the condition starts or ends.

mod hysteresis;
mod report;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use futures::future::join_all;
use gantry_datapath::{Probe, ProbeOutcome, ProbePath, ProbeScope, Prober};
use gantry_model::NodeId;
use gantry_model::assignment::PeerAssignment;
use gantry_model::object::NodeCondition;
use gantry_proto::api::Empty;
use gantry_proto::internal::node_agent_client::NodeAgentClient;
use gantry_rpc::{Channels, Remote};
use tokio::time::{sleep, timeout};

use crate::node::context::Shared;
use hysteresis::{Hysteresis, Observation};

/// The pause between two checks. A check of a healthy node sends four packets.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How many other nodes are probed at once.
const PEERS_PROBED_MAX: usize = 4;
/// Checks that reach no other node before the node asks whether the fault is its own. They take longer than the fallback from direct
/// routing to VXLAN, and each tries other nodes.
const UNREACHED_CHECKS_MIN: usize = 3;
/// How many other agents must confirm that the fault is this node's.
const CONFIRMATIONS_MIN: usize = 2;
/// Timeout of the call to another agent, which connects back.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(10);
/// A file in the run directory that exists while the condition holds, so that it survives a restart of the agent.
const CONDITION_FILE: &str = "network-unavailable";

/// The probes of one node.
pub(crate) struct NetworkProbes {
    shared: Arc<Shared>,
    node: NodeId,
    /// The agent's advertised address.
    address: Option<SocketAddr>,
    channels: Channels,
    condition_file: PathBuf,
    /// The node that the last check reached, and that the next one probes.
    reached: ArcSwapOption<PeerAssignment>,
}

impl NetworkProbes {
    /// Creates the probes, and restores the condition of the previous agent.
    pub(crate) fn new(shared: Arc<Shared>, node: NodeId, address: &str, channels: Channels, run_dir: &Path) -> Self {
        let probes = Self {
            shared,
            node,
            address: address.parse().ok(),
            channels,
            condition_file: run_dir.join(CONDITION_FILE),
            reached: ArcSwapOption::empty(),
        };
        probes.publish(probes.condition_file.exists());
        probes
    }

    /// Keeps the condition up to date. Never returns.
    pub(crate) async fn monitor(&self) {
        let Some(prober) = self.shared.drivers.network.prober() else {
            return std::future::pending().await;
        };
        let mut hysteresis = Hysteresis::new(self.condition_file.exists());
        let mut unreached_checks = 0;
        loop {
            prober.wait_for_plan().await;
            let observation = self.check(&prober, &mut unreached_checks).await;
            if hysteresis.record(&observation) {
                self.change_condition(&observation);
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Returns whether the agent with the ID `caller`, whose replicas reach no other node, is at fault. A node that accepts no connections
    /// is behind NAT, where that is expected.
    pub(crate) async fn confirms_isolation_of(&self, caller: &str) -> bool {
        let view = self.shared.cluster_view.load_full();
        let Some(caller) = caller.parse::<NodeId>().ok().and_then(|id| view.peers.get(&id)) else {
            return false;
        };
        let reaches_third_node = self.reached.load_full().is_some_and(|reached| reached.id != caller.id);
        let address = SocketAddr::new(caller.address, caller.port).to_string();
        reaches_third_node && self.channels.probe(&address, Remote::Agent(caller.id)).await.is_ok()
    }

    async fn check(&self, prober: &Prober, unreached_checks: &mut usize) -> Observation {
        // The probes cannot show this, because their control goes to the same server.
        if let Some(error) = self.shared.drivers.network.dns_error() {
            return Observation::Broken(format!("its DNS server does not run: {}", error.reason));
        }
        let peers = self.peers_to_probe(*unreached_checks);
        let scope = ProbeScope {
            peers: peers.iter().map(|peer| peer.subnet).collect(),
            ..ProbeScope::default()
        };
        let probes = match prober.probe(&scope).await {
            Ok(probes) => probes,
            Err(error) => {
                tracing::debug!(
                    error = &error as &dyn std::error::Error,
                    "failed to probe the data path"
                );
                return Observation::Unknown;
            }
        };
        let has_passed = |path: ProbePath| {
            probes
                .iter()
                .any(|probe| probe.path == path && probe.outcome == ProbeOutcome::Passed)
        };
        let reached = peers
            .iter()
            .find(|peer| has_passed(ProbePath::RemoteReplica(peer.subnet)))
            .cloned();
        let is_connected = reached.is_some() || self.shared.cluster_view.load().peers.len() < CONFIRMATIONS_MIN;
        self.reached.store(reached);
        *unreached_checks = if is_connected { 0 } else { *unreached_checks + 1 };
        match observe_local(&probes) {
            Observation::Works if is_connected => Observation::Works,
            Observation::Works if *unreached_checks < UNREACHED_CHECKS_MIN => Observation::Unknown,
            Observation::Works => {
                let asked: Vec<_> = peers.iter().map(|peer| self.is_confirmed_by(peer)).collect();
                observe_isolation(
                    join_all(asked)
                        .await
                        .into_iter()
                        .filter(|is_confirmed| *is_confirmed)
                        .count(),
                )
            }
            observation @ (Observation::Broken(_) | Observation::Unknown) => observation,
        }
    }

    /// Returns the node that was last reached, or else the next few, so that all get their turn.
    fn peers_to_probe(&self, unreached_checks: usize) -> Vec<Arc<PeerAssignment>> {
        let view = self.shared.cluster_view.load_full();
        if let Some(reached) = self
            .reached
            .load_full()
            .and_then(|reached| view.peers.get(&reached.id).cloned())
        {
            return vec![reached];
        }
        let mut peers: Vec<&Arc<PeerAssignment>> = view.peers_after(self.node).collect();
        let start = (unreached_checks * PEERS_PROBED_MAX).checked_rem(peers.len());
        peers.rotate_left(start.unwrap_or_default());
        peers.into_iter().take(PEERS_PROBED_MAX).cloned().collect()
    }

    async fn is_confirmed_by(&self, peer: &PeerAssignment) -> bool {
        let address = SocketAddr::new(peer.address, peer.port).to_string();
        let mut client = NodeAgentClient::new(self.channels.direct_channel(&address, Remote::Agent(peer.id)));
        let reply = timeout(CONFIRMATION_TIMEOUT, client.check_isolation(Empty {})).await;
        matches!(reply, Ok(Ok(reply)) if reply.get_ref().is_confirmed)
    }

    fn change_condition(&self, observation: &Observation) {
        let stored = if let Observation::Broken(reason) = observation {
            tracing::warn!("replicas cannot use the cluster network, so the node gets no new ones: {reason}");
            std::fs::write(&self.condition_file, reason)
        } else {
            tracing::info!("the node's probes no longer show a fault of its network");
            std::fs::remove_file(&self.condition_file)
        };
        if let Err(error) = stored {
            tracing::warn!(%error, path = %self.condition_file.display(), "failed to store the state of the network");
        }
        self.publish(matches!(observation, Observation::Broken(_)));
    }

    fn publish(&self, is_unavailable: bool) {
        let current = is_unavailable.then_some(NodeCondition::NetworkUnavailable);
        self.shared.dynamic_info.send_if_modified(|dynamic_info| {
            dynamic_info.replace_conditions(|condition| *condition == NodeCondition::NetworkUnavailable, current)
        });
    }
}

/// Judges the paths within the node.
fn observe_local(probes: &[Probe]) -> Observation {
    let mut local = probes.iter().filter(|probe| probe.path.is_local());
    if let Some(failed) = local.clone().find(|probe| probe.outcome == ProbeOutcome::Failed) {
        let rule = failed.rule.as_ref().map(|rule| format!("; it is blocked by {rule}"));
        let rule = rule.unwrap_or_default();
        return Observation::Broken(format!(
            "the probe to {}/{} has failed{rule}",
            failed.destination, failed.protocol
        ));
    }
    match local.all(|probe| probe.outcome == ProbeOutcome::Passed) {
        true => Observation::Works,
        false => Observation::Unknown,
    }
}

/// Judges a node that reaches no other one. If no agent confirms a fault, the other nodes are no better off.
fn observe_isolation(confirmations: usize) -> Observation {
    match confirmations {
        0 => Observation::Works,
        1..CONFIRMATIONS_MIN => Observation::Unknown,
        _ => Observation::Broken("its probes reach no other node, while those nodes reach each other".to_string()),
    }
}
