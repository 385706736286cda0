//! Adds address pools to a running cluster, and removes unused ones.
//!
//! Repeating a change has no effect, so a client may retry it after a failover.

use std::net::Ipv4Addr;

use gantry_model::net::Ipv4Net;
use gantry_model::object::ClusterConfig;
use gantry_model::pools::check_unreserved;
use gantry_model::{ApiError, ErrorCode};
use gantry_state::State;

use super::networks::subnets_and_nodes;

/// The longest prefix of a service pool, which leaves it three virtual IPs.
const SERVICE_PREFIX_MAX: u8 = 30;

/// The pools that a request adds and removes.
#[derive(Debug, Clone, Default)]
pub struct PoolChanges {
    /// Pools for the subnets of nodes.
    pub add_replica_pools: Vec<Ipv4Net>,
    /// Pools for virtual IPs.
    pub add_service_pools: Vec<Ipv4Net>,
    /// Pools of either kind.
    pub remove_pools: Vec<Ipv4Net>,
}

impl PoolChanges {
    /// Applies the changes to the settings of a cluster whose servers have the addresses `servers`.
    ///
    /// # Errors
    /// Fails if a new pool is too small or overlaps addresses in use, or if a removed one is in use or the last of its kind.
    pub fn apply(&self, config: &mut ClusterConfig, state: &State, servers: &[Ipv4Addr]) -> Result<(), ApiError> {
        for pool in &self.remove_pools {
            remove(config, state, *pool)?;
        }
        for pool in &self.add_replica_pools {
            if !config.replica_pools.contains(pool) {
                check_size(*pool, config.node_prefix)?;
                check_free(config, state, servers, *pool)?;
                config.replica_pools.push(*pool);
            }
        }
        for pool in &self.add_service_pools {
            if !config.service_pools.contains(pool) {
                check_size(*pool, SERVICE_PREFIX_MAX)?;
                check_free(config, state, servers, *pool)?;
                config.service_pools.push(*pool);
            }
        }
        if config.replica_pools.is_empty() || config.service_pools.is_empty() {
            let reason = "the last replica pool or service pool cannot be removed";
            return Err(ApiError::conflict("cluster settings", reason)
                .hint("add another with --add-replica-pool or --add-service-pool"));
        }
        Ok(())
    }
}

fn error(code: ErrorCode, pool: Ipv4Net, reason: String) -> ApiError {
    ApiError::new(code, format!("pool {pool}"), reason)
}

fn check_size(pool: Ipv4Net, prefix_max: u8) -> Result<(), ApiError> {
    if pool.prefix() <= prefix_max {
        return Ok(());
    }
    Err(error(ErrorCode::Invalid, pool, "is too small".to_string()).hint(format!("use at least a /{prefix_max}")))
}

fn check_free(config: &ClusterConfig, state: &State, servers: &[Ipv4Addr], pool: Ipv4Net) -> Result<(), ApiError> {
    check_unreserved(pool).map_err(|reason| error(ErrorCode::Invalid, pool, reason).hint("choose a private range"))?;
    let pools = config.pools().map(|(other, kind)| (other, format!("a {kind}")));
    let servers = servers
        .iter()
        .map(|address| (Ipv4Net::new(*address, 32), "a server".to_string()));
    let routed = state.nodes().flat_map(|node| {
        let routes = node.facts.routed_networks.iter();
        routes.map(move |route| (*route, format!("a route of node {}", node.name)))
    });
    let mut taken = pools
        .chain(servers)
        .chain(subnets_and_nodes(state))
        .chain(routed)
        .chain(virtual_ips(state));
    match taken.find(|(other, _)| other.overlaps(pool)) {
        Some((other, owner)) => Err(error(ErrorCode::Conflict, pool, format!("overlaps {other} ({owner})"))
            .hint("choose a range that no machine or network uses")),
        None => Ok(()),
    }
}

fn remove(config: &mut ClusterConfig, state: &State, pool: Ipv4Net) -> Result<(), ApiError> {
    let Some((stored, _)) = config.pools().find(|(stored, _)| stored.overlaps(pool)) else {
        return Ok(());
    };
    if stored != pool {
        let reason = "is not a pool of the cluster".to_string();
        return Err(error(ErrorCode::NotFound, pool, reason).hint(format!("name the whole pool, {stored}")));
    }
    let subnets = state.nodes().map(|node| (node.subnet, format!("node {}", node.name)));
    if let Some((used, owner)) = subnets.chain(virtual_ips(state)).find(|(used, _)| used.overlaps(pool)) {
        return Err(
            error(ErrorCode::Conflict, pool, format!("is in use: {owner} has {used}"))
                .hint("remove the nodes and services that have addresses in the pool first"),
        );
    }
    config.replica_pools.retain(|other| *other != pool);
    config.service_pools.retain(|other| *other != pool);
    Ok(())
}

/// Returns the virtual IPs, each with its owner.
fn virtual_ips(state: &State) -> impl Iterator<Item = (Ipv4Net, String)> + '_ {
    state.all_claimants().flat_map(|claimant| {
        let networks = claimant
            .frontend()
            .into_iter()
            .flat_map(|frontend| frontend.networks.values());
        networks.filter_map(move |network| Some((Ipv4Net::new(network.vip?, 32), claimant.object())))
    })
}
