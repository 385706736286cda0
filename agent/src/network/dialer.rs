//! The dialer for the addresses that users make an agent connect to.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use gantry_datapath::LocalNetwork;
use gantry_dialer::{AddressPolicy, Dialer};
use gantry_model::Name;
use gantry_model::resource::Isolation;
use gantry_rpc::ServerPool;

use crate::node::cluster_view::ClusterView;
use crate::node::context::Shared;

/// Returns a dialer that follows the node's assignments. `local_run_dir` is that of the network of standalone containers.
pub(crate) fn restricted(shared: Arc<Shared>, servers: ServerPool, local_run_dir: PathBuf) -> Dialer {
    Dialer::restricted(move || address_policy(&shared.cluster_view.load(), &servers, &local_run_dir))
}

/// Returns the stricter dialer for what an isolated namespace makes the agent fetch, or `None` if `namespace` is not isolated.
pub(crate) fn isolated(dialer: &Dialer, shared: &Shared, namespace: &str) -> Option<Dialer> {
    let (namespace, isolation) = isolation(shared, namespace)?;
    Some(dialer.isolated(&namespace, &isolation))
}

/// Returns the name and the settings of a namespace if it is isolated.
pub(crate) fn isolation(shared: &Shared, namespace: &str) -> Option<(Name, Isolation)> {
    let namespace = Name::new(namespace).ok()?;
    let isolation = Isolation::clone(shared.cluster_view.load().isolation(&namespace)?);
    Some((namespace, isolation))
}

/// Returns the addresses of the cluster and the exceptions; `None` until the node has its assignment.
pub(crate) fn address_policy(view: &ClusterView, servers: &ServerPool, local_run_dir: &Path) -> Option<AddressPolicy> {
    let node = view.node.as_ref()?;
    let mut virtual_ips = Vec::new();
    for service in view.services.values() {
        for (_, network) in service.networks.iter() {
            virtual_ips.extend(network.vip.map(IpAddr::V4));
            virtual_ips.extend(network.vip_ipv6.map(IpAddr::V6));
        }
        virtual_ips.extend(service.traffic.external_addresses.iter().copied().map(IpAddr::V4));
        virtual_ips.extend(service.floating.iter().map(|floating| IpAddr::V4(floating.address)));
    }
    let mut pools = node.pools();
    pools.extend(LocalNetwork::chosen_pool(local_run_dir));
    Some(AddressPolicy {
        pools,
        virtual_ips,
        nodes: view.peers.values().map(|peer| peer.address).collect(),
        servers: servers.addresses().to_vec(),
        allowed: node.allowed_addresses.clone(),
    })
}
