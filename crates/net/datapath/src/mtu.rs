//! Detects MTU black holes on the paths to other nodes, by sending probes of several sizes along the path that replica
//! traffic takes. `gantry_netplan::MtuSearch` chooses the sizes and computes the result.
//!
//! A discovered limit is set on the routes to that node, and the kernel notifies senders of larger packets. Links keep
//! their MTU, so other nodes are unaffected and probes can detect when the path MTU has grown.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use gantry_netplan::{MtuSearch, TunnelEnd};
use tokio::sync::watch;

use crate::ping;
use crate::reachability::ProbeTargets;
use crate::routes::PathMtus;
use crate::watch::LinkNotifier;

/// Minimum interval between probing all paths.
const INTERVAL_MIN: Duration = Duration::from_secs(5);
/// Interval per node in a large cluster, which keeps probe traffic at about 20 kB per second.
const INTERVAL_PER_NODE: Duration = Duration::from_millis(100);
/// Number of nodes probed at once. Their replies must fit into the socket buffer.
const NODES_MAX: usize = 16;
/// Enough rounds for any search. A path that is too lossy to converge is retried in the next interval.
const ROUNDS_MAX: usize = 20;

/// Probes until the target channel is closed, and notifies when the limits change.
pub(crate) async fn search(
    mut targets: watch::Receiver<ProbeTargets>,
    known: Arc<ArcSwapOption<PathMtus>>,
    notifier: LinkNotifier,
) {
    loop {
        let ProbeTargets { gateway, link_mtus, .. } = targets.borrow_and_update().clone();
        let Some(own) = gateway.filter(|_| !link_mtus.is_empty()) else {
            if targets.changed().await.is_err() {
                return;
            }
            continue;
        };
        let before = known.load_full().unwrap_or_default();
        let mut limits = PathMtus::new();
        for chunk in link_mtus.chunks(NODES_MAX) {
            limits.extend(measure(own, chunk, &before).await);
        }
        if limits != *before {
            log_changes(&link_mtus, &before, &limits);
            known.store(Some(Arc::new(limits)));
            notifier.notify();
        }
        tokio::time::sleep(INTERVAL_MIN.max(INTERVAL_PER_NODE * link_mtus.len() as u32)).await;
    }
}

async fn measure(own: Ipv4Addr, upper_bounds: &[(TunnelEnd, u32)], before: &PathMtus) -> PathMtus {
    let begin =
        |(end, upper_bound): &(TunnelEnd, u32)| (*end, MtuSearch::new(*upper_bound, before.get(&end.subnet).copied()));
    let mut searches: Vec<(TunnelEnd, MtuSearch)> = upper_bounds.iter().map(begin).collect();
    for _ in 0..ROUNDS_MAX {
        let sizes = searches
            .iter()
            .map(|(end, search)| (end.gateway, search.sizes()))
            .collect();
        // A failed probe counts as no reply.
        let largest = ping::largest_sizes(own, &sizes).await.unwrap_or_default();
        for (end, search) in &mut searches {
            search.record_round(largest.get(&end.gateway).copied());
        }
        if searches.iter().all(|(_, search)| search.is_settled()) {
            break;
        }
    }
    searches
        .iter()
        .filter_map(|(end, search)| Some((end.subnet, search.limit()?)))
        .collect()
}

fn log_changes(upper_bounds: &[(TunnelEnd, u32)], before: &PathMtus, after: &PathMtus) {
    for (TunnelEnd { subnet, node, .. }, expected) in upper_bounds {
        match after.get(subnet) {
            same if same == before.get(subnet) => {}
            Some(mtu) => {
                tracing::warn!(%node, mtu, expected, "path to node drops large packets; lowering the route MTU")
            }
            None => tracing::info!(%node, "path to node accepts large packets again"),
        }
    }
}
