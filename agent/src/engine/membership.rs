//! Standalone containers on cluster networks. The node allocates their addresses from its own subnet and reports them
//! to the leader. The leader announces the containers to all nodes on the network and sends the network to this node.
//!
//! A local network (`local_networks`) skips the leader.
//!
//! **Invariant:** a container joins a cluster network only if a service on it marks it `attachable`, or it is a user-defined
//! network.
//! **Invariant:** its address is outside the range that the scheduler assigns to replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::PathBuf;

use gantry_datapath::StaticAddress;
use gantry_model::assignment::NodeAssignment;
use gantry_model::container::{AttachedContainer, NetworkMembership};
use gantry_model::net::Ipv4Net;
use gantry_model::{ApiError, Name, ReplicaId};
use gantry_netplan::dns_servers;

use super::context::EngineContext;
use super::record::Record;
use crate::limits::{NETWORK_ACK_POLL_INTERVAL, NETWORK_ACK_TIMEOUT};
use crate::node::report::{AddressPool, LocalNetwork, NodeDynamicInfo};

/// A container's attachment to cluster networks.
pub(super) struct Membership {
    /// Path of its network namespace.
    pub(super) namespace: PathBuf,
    /// Its address, which is the same on all cluster networks.
    pub(super) address: Ipv4Addr,
    /// The gateway address.
    pub(super) gateway: Ipv4Addr,
}

/// Connects a container to networks, reusing its existing namespace if it has one. On failure, partial state remains
/// until [`leave`] removes it.
pub(super) async fn join(
    context: &EngineContext,
    record: &Record,
    networks: &[&NetworkMembership],
    namespace: Option<PathBuf>,
) -> Result<Membership, ApiError> {
    let first = networks.first().map_or("", |joined| joined.network.as_str());
    let node = context.shared.cluster_view.load().node.clone();
    let node = node.ok_or_else(|| leader_unreachable(first))?;
    let address = allocate_address(context, record, networks, &node)?;
    for joined in networks {
        if key_of(context, &joined.network) != joined.network {
            continue;
        }
        wait_for_network(context, &joined.network).await?;
        check_attachable(context, &joined.network)?;
        wait_for_static_address(context, joined).await?;
    }
    let driver = &context.shared.drivers.network;
    if let Some(namespace) = namespace {
        driver.share(record.id, namespace).await?;
    }
    let namespace = driver.attach(record.id, address).await?;
    for joined in networks {
        driver
            .wait_for_membership(address, &key_of(context, &joined.network), true)
            .await?;
    }
    Ok(Membership {
        namespace,
        address,
        gateway: gateway_of(&node),
    })
}

/// Returns the name of a network in the data path.
fn key_of(context: &EngineContext, network: &str) -> String {
    match context
        .shared
        .dynamic_info
        .borrow()
        .local_networks
        .contains_key(network)
    {
        true => LocalNetwork::key(network),
        false => network.to_string(),
    }
}

/// Returns the pools of a local network that overlap nothing else. The leader checks a static address on a cluster network.
fn usable_pools(context: &EngineContext, joined: &NetworkMembership) -> Result<Vec<AddressPool>, ApiError> {
    check_pinned(&context.shared.dynamic_info.borrow(), joined)?;
    let pools_of =
        |dynamic_info: &NodeDynamicInfo| Some(dynamic_info.local_networks.get(&joined.network)?.pools.clone());
    let Some(mut pools) = pools_of(&context.shared.dynamic_info.borrow()) else {
        return Ok(Vec::new());
    };
    // The node translates an address to one target, so the cluster's static addresses are reserved.
    let view = context.shared.cluster_view.load();
    for pool in &mut pools {
        let services = view.services.values().flat_map(|service| service.networks.values());
        let containers = view.peers.values().flat_map(|peer| &peer.attached);
        let taken = services.filter_map(|network| network.vip);
        let taken = taken.chain(containers.filter_map(|container| container.static_address));
        let subnet = pool.subnet;
        pool.excluded.extend(taken.filter(|address| subnet.contains(*address)));
    }
    if let Some(address) = joined.static_address {
        if let Some(reason) = context.overlap(Ipv4Net::new(address, 32)) {
            return Err(address_refused(joined, address, &reason).hint("create the network again with another subnet"));
        }
        if let Some(reason) = refusal(&pools, address) {
            return Err(address_refused(joined, address, &reason));
        }
    }
    pools.retain(|pool| context.overlap(pool.subnet).is_none());
    Ok(pools)
}

/// Returns why no container may have this address, if that is so.
fn refusal(pools: &[AddressPool], address: Ipv4Addr) -> Option<String> {
    let subnets: Vec<String> = pools.iter().map(|pool| pool.subnet.to_string()).collect();
    Some(match pools.iter().find(|pool| pool.subnet.contains(address)) {
        None if pools.is_empty() => "the network was created without a subnet".to_string(),
        None => format!("it is not in {}", subnets.join(" or ")),
        Some(pool) if pool.allows(address) => return None,
        Some(pool) if address == pool.gateway => format!("it is the gateway of {}", pool.subnet),
        Some(pool) if pool.excluded.contains(&address) => {
            "it is an auxiliary address, or a static address in the cluster".to_string()
        }
        Some(pool) => format!("it is the first or the last address of {}", pool.subnet),
    })
}

/// Returns the static addresses of a container by network.
pub(super) fn static_addresses(context: &EngineContext, id: ReplicaId) -> BTreeMap<String, StaticAddress> {
    let dynamic_info = context.shared.dynamic_info.borrow();
    let mut addresses = BTreeMap::new();
    for ((_, network), attached) in dynamic_info.attached.iter().filter(|((other, _), _)| *other == id) {
        if let Some(address) = attached.static_address {
            let pool = dynamic_info
                .local_networks
                .get(network)
                .and_then(|local| local.pool_of(address));
            let subnet = pool.map(|pool| (pool.subnet, pool.gateway));
            addresses.insert(network.clone(), StaticAddress { address, subnet });
        }
    }
    addresses
}

/// Returns the node's gateway address on cluster networks.
pub(super) fn gateway(context: &EngineContext) -> Option<Ipv4Addr> {
    context.shared.cluster_view.load().node.as_ref().map(gateway_of)
}

fn gateway_of(node: &NodeAssignment) -> Ipv4Addr {
    node.subnet.address(1).unwrap_or_else(|| node.subnet.base())
}

/// Returns whether the container is on a cluster network.
pub(super) fn is_member(context: &EngineContext, id: ReplicaId) -> bool {
    context.shared.dynamic_info.borrow().is_attached(id)
}

/// Disconnects a container from all cluster networks and deletes its namespace. Succeeds if it is on none.
pub(super) async fn leave(context: &EngineContext, record: &Record) -> Result<(), ApiError> {
    context.shared.drivers.network.detach(record.id).await?;
    remove_attachments(context, |id, _| id == record.id);
    Ok(())
}

/// Disconnects a running container from one network, and returns whether that was its last one.
pub(super) async fn leave_network(context: &EngineContext, record: &Record, network: &str) -> Result<bool, ApiError> {
    let key = key_of(context, network);
    remove_attachments(context, |id, name| id == record.id && name == network);
    if is_member(context, record.id) {
        if let Some(address) = record.addresses.cluster {
            context
                .shared
                .drivers
                .network
                .wait_for_membership(address, &key, false)
                .await?;
        }
        return Ok(false);
    }
    context.shared.drivers.network.leave(record.id).await?;
    Ok(true)
}

fn remove_attachments(context: &EngineContext, should_remove: impl Fn(ReplicaId, &str) -> bool) {
    context.shared.dynamic_info.send_if_modified(|dynamic_info| {
        let before = dynamic_info.attached.len();
        dynamic_info
            .attached
            .retain(|(id, network), _| !should_remove(*id, network));
        let remaining = &dynamic_info.attached;
        let is_attached = |id: &ReplicaId| remaining.keys().any(|(other, _)| other == id);
        dynamic_info.attached_dns.retain(|id, _| is_attached(id));
        dynamic_info.attached_links.retain(|id, _| is_attached(id));
        dynamic_info.attached.len() < before
    });
}

/// Updates the container's name on its networks after a rename.
pub(super) fn renamed(context: &EngineContext, record: &Record) {
    context.shared.dynamic_info.send_if_modified(|dynamic_info| {
        let mut changed = false;
        for attached in dynamic_info.attached_mut(record.id) {
            attached.name = name_of(record);
            changed = true;
        }
        changed
    });
}

/// Registers an existing attachment of a container adopted from the previous agent.
pub(super) fn adopt(context: &EngineContext, record: &Record, joined: &NetworkMembership, address: Ipv4Addr) {
    let member = attached(
        record,
        joined,
        address,
        record.addresses.static_addresses.get(&joined.network).copied(),
    );
    let dynamic_info = &context.shared.dynamic_info;
    dynamic_info.send_modify(|dynamic_info| add_attachment(dynamic_info, record, joined, member));
}

fn add_attachment(
    dynamic_info: &mut NodeDynamicInfo,
    record: &Record,
    joined: &NetworkMembership,
    member: AttachedContainer,
) {
    let key = (record.id, joined.network.clone());
    dynamic_info.attached.insert(key, member);
    for link in record.spec.links.iter().chain(&joined.links) {
        if let (Ok(alias), Ok(name)) = (Name::long(&link.alias), Name::long(&link.container)) {
            dynamic_info
                .attached_links
                .entry(record.id)
                .or_default()
                .insert(alias, name);
        }
    }
    let servers = dns_servers(&record.spec.container);
    if !servers.is_empty() {
        dynamic_info.attached_dns.insert(record.id, servers);
    }
}

fn attached(
    record: &Record,
    joined: &NetworkMembership,
    address: Ipv4Addr,
    static_address: Option<Ipv4Addr>,
) -> AttachedContainer {
    // The ID is the default hostname, which programs advertise to their peers.
    let id = Name::from(record.id);
    // Docker's clients also rely on the short ID, and on a hostname that they have chosen.
    let docker_names = record
        .spec
        .docker_config
        .iter()
        .flat_map(|_| [record.id.to_short_hex(), record.spec.hostname(record.id)]);
    let docker_names: BTreeSet<Name> = docker_names.filter_map(|name| name.parse().ok()).collect();
    AttachedContainer {
        name: name_of(record),
        aliases: joined.aliases.iter().cloned().chain([id]).chain(docker_names).collect(),
        network: joined.network.clone(),
        address,
        static_address,
    }
}

/// Returns the container's DNS name, falling back to the ID if the name is too long.
fn name_of(record: &Record) -> Name {
    record.name.parse().unwrap_or_else(|_| record.id.into())
}

/// Returns the container's existing address or allocates a free one, and reports it to the leader immediately.
fn allocate_address(
    context: &EngineContext,
    record: &Record,
    networks: &[&NetworkMembership],
    node: &NodeAssignment,
) -> Result<Ipv4Addr, ApiError> {
    let object = || {
        let names: Vec<&str> = networks.iter().map(|joined| joined.network.as_str()).collect();
        format!("network {}", names.join(", "))
    };
    let pool = node.subnet.standalone_range().ok_or_else(|| {
        let reason = format!(
            "node subnet {} has no address range for standalone containers",
            node.subnet
        );
        ApiError::exhausted(object(), reason).hint("run it on the default network, or as a service with `gantry apply`")
    })?;
    let static_pools = networks.iter().map(|joined| usable_pools(context, joined));
    let static_pools: Vec<Vec<AddressPool>> = static_pools.collect::<Result<_, _>>()?;
    let allocate = |dynamic_info: &mut NodeDynamicInfo| -> Result<Ipv4Addr, ApiError> {
        let own = dynamic_info.attached_mut(record.id).next().map(|own| own.address);
        let is_free = |address: &Ipv4Addr| dynamic_info.attached.values().all(|other| other.address != *address);
        // The last address is the broadcast address.
        let mut addresses = (0..pool.size() - 1).filter_map(|index| pool.address(index));
        let address = own.or_else(|| addresses.find(is_free)).ok_or_else(|| {
            let reason = format!("the standalone container address pool {pool} is exhausted");
            ApiError::exhausted(object(), reason).hint(
                "stop unused containers, or give the node a larger subnet with `gantry agent --max-replicas 3800`",
            )
        })?;
        let mut members = Vec::new();
        for (joined, pools) in networks.iter().zip(&static_pools) {
            check_pinned(dynamic_info, joined)?;
            let static_address = choose_static_address(dynamic_info, record.id, joined, pools)?;
            members.push((*joined, attached(record, joined, address, static_address)));
        }
        for (joined, member) in members {
            add_attachment(dynamic_info, record, joined, member);
        }
        Ok(address)
    };
    let mut outcome = Ok(Ipv4Addr::UNSPECIFIED);
    context.shared.dynamic_info.send_if_modified(|dynamic_info| {
        outcome = allocate(dynamic_info);
        outcome.is_ok()
    });
    outcome
}

/// Fails if a container's local network has been removed, whichever network has its name now.
fn check_pinned(dynamic_info: &NodeDynamicInfo, joined: &NetworkMembership) -> Result<(), ApiError> {
    let local = dynamic_info.local_networks.get(&joined.network);
    if !joined.is_local || local.is_some_and(|local| joined.local_id.as_ref().is_none_or(|id| *id == local.id)) {
        return Ok(());
    }
    let error = ApiError::not_found(format!("network {}", joined.network), "not found: it has been removed");
    Err(error.hint("connect the container to a network again, or recreate the container"))
}

/// Returns the address that a container has requested, or else the first free one of `pools`, if there are any.
fn choose_static_address(
    dynamic_info: &NodeDynamicInfo,
    id: ReplicaId,
    joined: &NetworkMembership,
    pools: &[AddressPool],
) -> Result<Option<Ipv4Addr>, ApiError> {
    // The leader grants a static address to the node, and does not distinguish its containers.
    let others = dynamic_info.attached.iter().filter(|((other, _), _)| *other != id);
    let taken: BTreeMap<Ipv4Addr, &Name> = others
        .filter_map(|(_, other)| Some((other.static_address?, &other.name)))
        .collect();
    if let Some(address) = joined.static_address {
        return match taken.get(&address) {
            Some(name) => Err(address_refused(
                joined,
                address,
                &format!("already used by container {name}"),
            )),
            None => Ok(Some(address)),
        };
    }
    let free = pools
        .iter()
        .flat_map(AddressPool::assignable)
        .find(|address| !taken.contains_key(address));
    if free.is_none() && !pools.is_empty() {
        let error = ApiError::exhausted(format!("network {}", joined.network), "has no free address");
        return Err(error.hint("stop one of its containers, or create it with a larger --subnet or --ip-range"));
    }
    Ok(free)
}

/// Waits for the leader to acknowledge the network, after which this node knows all services on it.
async fn wait_for_network(context: &EngineContext, network: &str) -> Result<(), ApiError> {
    let known = async {
        let is_known = || {
            let cluster_view = context.shared.cluster_view.load();
            let node = cluster_view.node.as_ref();
            node.is_some_and(|node| node.attached.contains(network))
        };
        while !is_known() {
            tokio::time::sleep(NETWORK_ACK_POLL_INTERVAL.to_std()).await;
        }
    };
    let known = tokio::time::timeout(NETWORK_ACK_TIMEOUT.to_std(), known).await;
    known.map_err(|_| leader_unreachable(network))
}

/// Waits for the leader to grant the container's static address, if it has one.
async fn wait_for_static_address(context: &EngineContext, joined: &NetworkMembership) -> Result<(), ApiError> {
    let Some(address) = joined.static_address else {
        return Ok(());
    };
    let decision = || {
        let cluster_view = context.shared.cluster_view.load();
        let node = cluster_view.node.as_ref()?;
        let refusal = node.refused_addresses.get(&address);
        let refusal = refusal.map(|reason| Err(address_refused(joined, address, reason)));
        refusal.or_else(|| node.static_addresses.contains(&address).then_some(Ok(())))
    };
    let decided = async {
        loop {
            if let Some(decision) = decision() {
                return decision;
            }
            tokio::time::sleep(NETWORK_ACK_POLL_INTERVAL.to_std()).await;
        }
    };
    let decided = tokio::time::timeout(NETWORK_ACK_TIMEOUT.to_std(), decided).await;
    decided.unwrap_or_else(|_| {
        let reason = format!("no server has granted address {address}");
        Err(ApiError::unavailable(format!("network {}", joined.network), reason)
            .hint("check that the node can reach the servers, and try again"))
    })
}

fn address_refused(joined: &NetworkMembership, address: Ipv4Addr, reason: &str) -> ApiError {
    let reason = format!("cannot use address {address}: {reason}");
    ApiError::conflict(format!("network {}", joined.network), reason)
        .hint("choose a free address in the subnet of a network that was created with --subnet")
}

fn leader_unreachable(network: &str) -> ApiError {
    let reason = "cannot look up the network: no server is reachable";
    ApiError::unavailable(format!("network {network}"), reason)
        .hint("try again, or use the default network, `host`, `none` or `container:NAME`")
}

fn check_attachable(context: &EngineContext, network: &str) -> Result<(), ApiError> {
    let cluster_view = context.shared.cluster_view.load();
    let user_defined = cluster_view.node.iter().flat_map(|node| &node.user_defined);
    if user_defined
        .into_iter()
        .any(|user_defined| user_defined.as_str() == network)
    {
        return Ok(());
    }
    let mut attachments = cluster_view
        .services
        .values()
        .filter_map(|service| service.networks.get(network))
        .peekable();
    let object = format!("network {network}");
    if attachments.peek().is_none() {
        // The leader does not send the services of a network that is not attachable.
        let reason = "not found, or not attachable";
        return Err(ApiError::not_found(object, reason).hint(
            "see `gantry network ls`; set `attachable: true` in the network's manifest, or run `gantry network create`",
        ));
    }
    if attachments.any(|attachment| attachment.attachable) {
        return Ok(());
    }
    let reason = "is not attachable by standalone containers";
    Err(ApiError::conflict(object, reason).hint("set `attachable: true` for the network in its manifest and apply it"))
}
