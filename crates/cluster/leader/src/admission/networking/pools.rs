//! Adds address pools to a running cluster, and removes unused ones.
//!
//! Repeating a change has no effect, so a client may retry it after a failover.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use gantry_model::net::Ipv4Net;
use gantry_model::object::ClusterConfig;
use gantry_model::pools::check_unreserved;
use gantry_model::{ApiError, ErrorCode};
use gantry_state::Claim;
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
    /// Addresses for the floating pool.
    pub add_floating: BTreeSet<Ipv4Addr>,
    /// Addresses of the floating pool.
    pub remove_floating: BTreeSet<Ipv4Addr>,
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
        self.apply_floating(config, state, servers)?;
        if config.replica_pools.is_empty() || config.service_pools.is_empty() {
            let reason = "the last replica pool or service pool cannot be removed";
            return Err(ApiError::conflict("cluster settings", reason)
                .hint("add another with --add-replica-pool or --add-service-pool"));
        }
        Ok(())
    }

    fn apply_floating(&self, config: &mut ClusterConfig, state: &State, servers: &[Ipv4Addr]) -> Result<(), ApiError> {
        for address in &self.remove_floating {
            if config.floating_pool.remove(address)
                && let Some(owner) = state.claimants_of_vip((*address).into()).next()
            {
                let reason = format!("is in use by {}", owner.object());
                return Err(ApiError::conflict(format!("floating address {address}"), reason)
                    .hint("delete that first, or have it request another address"));
            }
        }
        if self.add_floating.is_subset(&config.floating_pool) {
            return Ok(());
        }
        let taken: Vec<_> = in_use(config, state, servers)
            .chain(external_addresses(state))
            .collect();
        for address in &self.add_floating {
            if !config.floating_pool.contains(address) {
                check_floating(state, &taken, *address)?;
            }
        }
        config.floating_pool.extend(&self.add_floating);
        Ok(())
    }
}

fn check_floating(state: &State, taken: &[(Ipv4Net, String)], address: Ipv4Addr) -> Result<(), ApiError> {
    let refusal = |code, reason: String| {
        Err(ApiError::new(code, format!("floating address {address}"), reason)
            .hint("choose addresses of the nodes' network that no machine has and no DHCP server assigns"))
    };
    if let Err(reason) = check_unreserved(Ipv4Net::new(address, 32)) {
        return refusal(ErrorCode::Invalid, reason.to_string());
    }
    if let Some((other, owner)) = taken.iter().find(|(other, _)| other.contains(address)) {
        return refusal(ErrorCode::Conflict, format!("overlaps {other} ({owner})"));
    }
    let networks = state.routed_networks().filter(|network| network.contains(address));
    match networks.max_by_key(|network| network.prefix()) {
        Some(network) if address == network.base() || network.address(network.size() - 1) == Some(address) => refusal(
            ErrorCode::Invalid,
            format!("is the network or broadcast address of {network}"),
        ),
        None if state.nodes().next().is_some() => {
            refusal(ErrorCode::Invalid, "is not in a network of any node".to_string())
        }
        Some(_) | None => Ok(()),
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
    check_unreserved(pool)
        .map_err(|reason| error(ErrorCode::Invalid, pool, reason.to_string()).hint("choose a private range"))?;
    let floating = config.floating_pool.iter();
    let floating = floating.map(|address| (Ipv4Net::new(*address, 32), "a floating address".to_string()));
    let routed = state.nodes().flat_map(|node| {
        let routes = node.facts.routed_networks.iter();
        routes.map(move |route| (*route, format!("a route of node {}", node.name)))
    });
    let mut taken = in_use(config, state, servers).chain(routed).chain(floating);
    match taken.find(|(other, _)| other.overlaps(pool)) {
        Some((other, owner)) => Err(error(ErrorCode::Conflict, pool, format!("overlaps {other} ({owner})"))
            .hint("choose a range that no machine or network uses")),
        None => Ok(()),
    }
}

/// Returns the cluster's pools and the addresses of its members, networks and frontends, each with its owner.
fn in_use<'a>(
    config: &'a ClusterConfig,
    state: &'a State,
    servers: &'a [Ipv4Addr],
) -> impl Iterator<Item = (Ipv4Net, String)> + 'a {
    let pools = config.pools().map(|(other, kind)| (other, format!("a {kind}")));
    let servers = servers
        .iter()
        .map(|address| (Ipv4Net::new(*address, 32), "a server".to_string()));
    pools
        .chain(servers)
        .chain(subnets_and_nodes(state))
        .chain(virtual_ips(state))
}

/// Returns the external addresses of frontends, each with its owner.
fn external_addresses(state: &State) -> impl Iterator<Item = (Ipv4Net, String)> + '_ {
    state.all_claimants().flat_map(|claimant| {
        let frontend = claimant.frontend().into_iter();
        let addresses = frontend.flat_map(|frontend| &frontend.traffic.external_addresses);
        addresses.map(move |address| (Ipv4Net::new(*address, 32), claimant.object()))
    })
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
        Claim::of(claimant).filter_map(move |claim| match claim {
            Claim::Address(std::net::IpAddr::V4(address)) => {
                let is_floating = claimant.frontend().and_then(|frontend| frontend.floating_address) == Some(address);
                (!is_floating).then(|| (Ipv4Net::new(address, 32), claimant.object()))
            }
            Claim::Address(_) | Claim::Port(..) | Claim::Route(..) | Claim::Name(..) => None,
        })
    })
}
