//! Finds the routes of this machine that overlap an address pool, for `gantry doctor`.

use std::path::Path;

use gantry_datapath::LocalNetwork;
use gantry_model::net::Ipv4Net;
use gantry_proto::api::PoolOverlap;

use crate::node::cluster_view::ClusterView;
use crate::node::context::Shared;

/// Maximum number of overlaps in a report.
const OVERLAPS_MAX: usize = 64;

/// Returns the overlaps with the cluster's pools, and with that of the standalone containers, whose network has `local_run_dir`.
pub(super) fn find(shared: &Shared, local_run_dir: &Path) -> Vec<PoolOverlap> {
    let view = shared.cluster_view.load_full();
    let routes = shared.dynamic_info.borrow().routed_networks.clone();
    let standalone = LocalNetwork::chosen_pool(local_run_dir);
    let mut pools = view.node.as_ref().map(|node| node.pools()).unwrap_or_default();
    pools.extend(standalone);
    let pairs = pools
        .iter()
        .flat_map(|pool| routes.iter().map(move |route| (*pool, *route)));
    // The pool of standalone containers is itself one of the routes.
    let overlapping =
        pairs.filter(|(pool, route)| pool.overlaps(*route) && !(route == pool && standalone == Some(*pool)));
    let describe = |(pool, route): (Ipv4Net, Ipv4Net)| PoolOverlap {
        route: route.to_string(),
        pool: pool.to_string(),
        is_standalone: standalone == Some(pool),
        allocated: allocated(&view, pool, route).unwrap_or_default(),
    };
    overlapping.take(OVERLAPS_MAX).map(describe).collect()
}

/// Describes a subnet or a virtual IP that is in both the pool and the route's destination.
fn allocated(view: &ClusterView, pool: Ipv4Net, route: Ipv4Net) -> Option<String> {
    let is_in_both = |network: Ipv4Net| network.overlaps(pool) && network.overlaps(route);
    let own = view.node.iter().map(|node| (node.subnet, &node.name));
    let mut subnets = own.chain(view.peers.values().map(|peer| (peer.subnet, &peer.name)));
    if let Some((subnet, node)) = subnets.find(|(subnet, _)| is_in_both(*subnet)) {
        return Some(format!("the subnet {subnet} of node {node}"));
    }
    view.services.values().find_map(|service| {
        let mut vips = service.networks.values().filter_map(|network| network.vip);
        let vip = vips.find(|vip| is_in_both(Ipv4Net::new(*vip, 32)))?;
        Some(format!(
            "the virtual IP {vip} of {}/{}",
            service.namespace, service.name
        ))
    })
}
