//! Finds the nodes that have stopped answering, so that the load balancer avoids them before their leases expire.
//!
//! A node is *suspect* if this one has sent its replicas new TCP connections, and none has answered. It is *silent* if its kernel then
//! answers no echo request for half a second either. Neither needs its agent, which may be restarting, or a leader.
//!
//! **Invariant:** while connections are answered, or there are none, no packet is sent.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use gantry_env::{Env, System};
use gantry_model::DurationMs;
use gantry_model::net::Ipv4Net;
use gantry_netplan::Plan;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::connection_counters::{ConnectionCounters, ConnectionCounts, CountsByReplica};
use crate::ping;

/// The pause between two readings of the counters while the node has clients. Two of them and the echo requests take less than a second.
const BUSY_INTERVAL: Duration = Duration::from_millis(200);
/// The same while it has had no new connection for some seconds.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// After this time a silent node gets connections again, in case it only drops echo requests. A lost one has no endpoints by then.
const SILENCE_MAX: DurationMs = DurationMs::secs(30);

/// What is known of the other nodes.
struct Monitor {
    counters: ConnectionCounters,
    /// The previous reading.
    counts: ConnectionCounts,
    /// The silent nodes, each with the monotonic time at which it is tried again.
    silent: BTreeMap<Ipv4Net, DurationMs>,
}

/// Keeps the subnets of the silent nodes up to date, until the sender of the plans is dropped.
pub(crate) async fn monitor(
    mut plans: watch::Receiver<Option<Arc<Plan>>>,
    counters: ConnectionCounters,
    silent: watch::Sender<BTreeSet<Ipv4Net>>,
) {
    let mut monitor = Monitor {
        counters,
        counts: ConnectionCounts::default(),
        silent: BTreeMap::new(),
    };
    loop {
        let is_needed = |plan: &Arc<Plan>| !monitor.silent.is_empty() || plan.has_remote_choice();
        let needed = plans.wait_for(|plan| plan.as_ref().is_some_and(is_needed));
        let Some(plan) = needed.await.ok().and_then(|plan| plan.clone()) else {
            return;
        };
        if let Err(error) = monitor.check(&plan).await {
            tracing::debug!(%error, "failed to check whether other nodes answer");
        }
        let subnets: BTreeSet<Ipv4Net> = monitor.silent.keys().copied().collect();
        if *silent.borrow() != subnets {
            tracing::info!(?subnets, "the nodes that do not answer have changed");
            silent.send_replace(subnets);
        }
        let is_idle = monitor.counts.opened.is_empty() && monitor.silent.is_empty();
        sleep(if is_idle { IDLE_INTERVAL } else { BUSY_INTERVAL }).await;
    }
}

impl Monitor {
    async fn check(&mut self, plan: &Plan) -> io::Result<()> {
        let now = System.monotonic();
        self.silent.retain(|_, until| now < *until);
        let before = std::mem::replace(&mut self.counts, self.counters.read().await?);
        let mut suspects = peers_with_more(plan, &before.opened, &self.counts.opened);
        suspects = &suspects - &answering(plan, &before, &self.counts);
        suspects.extend(self.silent.keys());
        let mut silent = ping::silent(plan.gateway.address, suspects).await?;
        if !silent.is_empty() {
            silent = &silent - &answering(plan, &self.counts, &self.counters.read().await?);
        }
        self.silent.retain(|subnet, _| silent.contains(subnet));
        for subnet in silent {
            self.silent.entry(subnet).or_insert(now + SILENCE_MAX);
        }
        Ok(())
    }
}

/// Returns the nodes whose replicas have accepted or refused a connection between two readings.
fn answering(plan: &Plan, before: &ConnectionCounts, after: &ConnectionCounts) -> BTreeSet<Ipv4Net> {
    &peers_with_more(plan, &before.accepted, &after.accepted) | &peers_with_more(plan, &before.reset, &after.reset)
}

/// Returns the nodes of the replicas with further packets. A count that has fallen has started again.
fn peers_with_more(plan: &Plan, before: &CountsByReplica, after: &CountsByReplica) -> BTreeSet<Ipv4Net> {
    let has_more = |address: &&Ipv4Addr| before.get(*address) != after.get(*address);
    let addresses = after.keys().filter(has_more);
    addresses.filter_map(|address| plan.peer_of(*address)).collect()
}
