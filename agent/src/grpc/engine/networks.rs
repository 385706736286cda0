//! RPC handlers to list, create and remove the networks that this node's standalone containers can join.

use std::net::Ipv4Addr;
use std::sync::atomic::Ordering;
use std::time::Duration;

use gantry_docker::filter::{has_label, timestamp};
use gantry_model::container::{BRIDGE, NetworkMembership, NetworkMode, RunSpec, network_id};
use gantry_model::net::Ipv4Net;
use gantry_model::{ApiError, ErrorCode, ReplicaId, Subject};
use gantry_proto::Convert;
use gantry_proto::api::engine_network::Kind;
use gantry_proto::api::{Empty, EngineNetwork, ListNetworksReply, NetworkEndpoint, NetworkPool, PruneNetworksReply};
use gantry_proto::internal::session_client::SessionClient;
use gantry_rpc::{Idempotency, WithLimits};
use serde_json::{Value, json};

use super::super::NodeService;
use crate::engine::local_networks::PREDEFINED;
use crate::engine::networks::merge;
use crate::node::report::{AddressPool, LocalNetwork};

/// After this time, a list has no cluster networks: standalone containers must not depend on the servers.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the predefined and the local networks, without their addresses and members.
fn of_node(service: &NodeService) -> Vec<EngineNetwork> {
    let predefined = PREDEFINED.map(|name| EngineNetwork {
        name: name.to_string(),
        id: network_id(name),
        kind: Kind::Predefined.into(),
        ..EngineNetwork::default()
    });
    let dynamic_info = service.shared.dynamic_info.borrow();
    let local = dynamic_info.local_networks.iter().map(|(name, network)| EngineNetwork {
        name: name.clone(),
        id: network.id.clone(),
        kind: Kind::Local.into(),
        internal: network.internal,
        labels: network.labels.clone(),
        created_at_ms: network.created_at.0,
        static_subnets: network.pools.iter().map(|pool| pool.subnet.to_string()).collect(),
        docker: network.docker.to_proto(),
        ..EngineNetwork::default()
    });
    predefined.into_iter().chain(local).collect()
}

/// Like `of_node`, and adds the attachable cluster networks that have other names.
async fn all(service: &NodeService) -> Vec<EngineNetwork> {
    let mut cluster = Vec::new();
    if service.shared.has_session.load(Ordering::Relaxed) {
        let listed = service
            .diagnostics
            .servers
            .call(Idempotency::Idempotent, |channel| async move {
                SessionClient::new(channel)
                    .with_limits()
                    .list_attachable_networks(Empty {})
                    .await
            });
        match tokio::time::timeout(CLUSTER_TIMEOUT, listed).await {
            Ok(Ok(reply)) => cluster = reply.items,
            Ok(Err(_)) | Err(_) => tracing::warn!("no server has listed the cluster's networks"),
        }
    }
    let mut networks = of_node(service);
    cluster.retain(|network| networks.iter().all(|local| local.name != network.name));
    networks.extend(cluster.into_iter().map(|network| EngineNetwork {
        id: network_id(&network.name),
        ..network
    }));
    networks
}

/// Finds a network by name, ID or ID prefix. The name or ID of a network of the node needs no server.
async fn find(service: &NodeService, text: &str) -> Result<EngineNetwork, ApiError> {
    let is_exact = |network: &EngineNetwork| network.name == text || network.id == text;
    if let Some(network) = of_node(service).into_iter().find(is_exact) {
        return Ok(network);
    }
    select(text, all(service).await)
}

/// Selects the network that has the name `text`, or else the only one whose ID starts with it.
fn select(text: &str, mut networks: Vec<EngineNetwork>) -> Result<EngineNetwork, ApiError> {
    let is_name = networks.iter().any(|network| network.name == text);
    networks.retain(|network| match is_name {
        true => network.name == text,
        false => !text.is_empty() && network.id.starts_with(text),
    });
    let object = format!("network {text}");
    if networks.len() > 1 {
        return Err(ApiError::invalid(object, "the ID prefix matches multiple networks").hint("use a longer prefix"));
    }
    networks.pop().ok_or_else(|| ApiError::not_found(object, "not found"))
}

/// Replaces the network IDs in a spec with names. A network that is named twice keeps the settings of both.
pub(super) async fn resolve(service: &NodeService, spec: &mut RunSpec) {
    let NetworkMode::Own(requested) = &mut spec.network else {
        return;
    };
    let mut resolved: Vec<NetworkMembership> = Vec::new();
    for mut joined in std::mem::take(requested) {
        if joined.network.bytes().all(|byte| byte.is_ascii_hexdigit())
            && let Ok(network) = find(service, &joined.network).await
        {
            joined.network = network.name;
        }
        match resolved.iter_mut().find(|known| known.network == joined.network) {
            Some(known) => {
                known.aliases.append(&mut joined.aliases);
                *known = merge(joined, known.clone());
            }
            None => resolved.push(joined),
        }
    }
    spec.network = match resolved.as_slice() {
        [only] if only.network == "host" => NetworkMode::Host,
        [only] if only.network == "none" => NetworkMode::Own(Vec::new()),
        _ => NetworkMode::Own(resolved),
    };
}

/// Adds the subnet, the gateway and the running containers that a network has on this node.
async fn with_status(service: &NodeService, mut network: EngineNetwork) -> Result<EngineNetwork, ApiError> {
    let context = service.engine.context();
    let subnet = match network.kind() {
        Kind::Predefined if network.name == BRIDGE => Some(context.bridge.ready(context.taken_subnets()).await?.subnet),
        Kind::Predefined | Kind::Unspecified => None,
        Kind::Local | Kind::Cluster => service.shared.cluster_view.load().node.as_ref().map(|node| node.subnet),
    };
    if let Some((subnet, gateway)) = subnet.and_then(|subnet| Some((subnet, subnet.address(1)?))) {
        network.subnet = subnet.to_string();
        network.gateway = gateway.to_string();
    }
    if network.name == BRIDGE
        && let Some((link, mtu)) = context.bridge.link().await
    {
        network.docker = bridge_settings(&link, mtu).to_proto();
    }
    for record in service.engine.records() {
        let address = record.on_networks().find(|(name, _)| *name == network.name);
        let has_mode = subnet.is_none() && record.lifecycle.has_process() && record.spec.network.name() == network.name;
        if address.is_some() || has_mode {
            let interface = service.engine.interfaces(record.id).await.remove(&network.name);
            network.endpoints.push(NetworkEndpoint {
                prefix_length: interface.as_ref().map_or(0, |interface| interface.prefix_length.into()),
                mac_address: interface.map(|interface| interface.mac_address).unwrap_or_default(),
                container_id: record.id.to_string(),
                container_name: record.name.clone(),
                address: address.map(|(_, address)| address.to_string()).unwrap_or_default(),
            });
        }
    }
    Ok(network)
}

/// Describes the default network with the options of Docker's bridge driver.
fn bridge_settings(link: &str, mtu: u32) -> Value {
    json!({"Options": {
        "com.docker.network.bridge.default_bridge": "true",
        "com.docker.network.bridge.enable_icc": "true",
        "com.docker.network.bridge.enable_ip_masquerade": "true",
        "com.docker.network.bridge.host_binding_ipv4": "0.0.0.0",
        "com.docker.network.bridge.name": link,
        "com.docker.network.driver.mtu": mtu.to_string(),
    }})
}

pub(super) async fn list(service: &NodeService) -> Result<ListNetworksReply, ApiError> {
    let mut items = Vec::new();
    for network in all(service).await {
        items.push(with_status(service, network).await?);
    }
    Ok(ListNetworksReply { items })
}

pub(super) async fn inspect(service: &NodeService, network: &str) -> Result<EngineNetwork, ApiError> {
    with_status(service, find(service, network).await?).await
}

pub(super) async fn create(service: &NodeService, request: EngineNetwork) -> Result<EngineNetwork, ApiError> {
    let name = request.name;
    let object = format!("network {name}");
    let is_taken = |network: &EngineNetwork| network.name == name && network.kind() == Kind::Cluster;
    if all(service).await.iter().any(is_taken) {
        return Err(ApiError::new(
            ErrorCode::AlreadyExists,
            object,
            "already exists in the cluster",
        ));
    }
    let context = service.engine.context();
    let pools = request.pools.iter().map(parse_pool).collect::<Result<Vec<_>, _>>();
    let pools = pools.map_err(|error| ApiError::invalid(object, error.to_string()))?;
    let network = LocalNetwork {
        id: ReplicaId(context.env.random_u64()).to_hex(),
        created_at: service.shared.clock.now(),
        internal: request.internal,
        labels: request.labels,
        pools,
        docker: Value::from_proto(request.docker)?,
    };
    context.create_network(&name, network).await?;
    inspect(service, &name).await
}

/// The invalid part of an address pool.
#[derive(Debug, thiserror::Error)]
enum PoolError {
    #[error("invalid subnet '{text}': expected a CIDR such as 172.28.0.0/24")]
    Subnet { text: String },
    #[error("invalid IPv4 address '{text}'")]
    Address { text: String },
}

fn parse_pool(pool: &NetworkPool) -> Result<AddressPool, PoolError> {
    let network = |text: &str| {
        let invalid = |_| PoolError::Subnet { text: text.to_string() };
        text.parse::<Ipv4Net>().map_err(invalid)
    };
    let address = |text: &String| {
        text.parse::<Ipv4Addr>()
            .map_err(|_| PoolError::Address { text: text.clone() })
    };
    let subnet = network(&pool.subnet)?;
    Ok(AddressPool {
        subnet,
        range: if pool.range.is_empty() {
            subnet
        } else {
            network(&pool.range)?
        },
        gateway: match pool.gateway.is_empty() {
            true => subnet.address(1).unwrap_or(subnet.base()),
            false => address(&pool.gateway)?,
        },
        excluded: pool.excluded.iter().map(address).collect::<Result<_, _>>()?,
    })
}

pub(super) async fn prune(service: &NodeService, filters: &[String]) -> Result<PruneNetworksReply, ApiError> {
    let mut networks = of_node(service);
    for text in filters {
        let invalid = || {
            let error = ApiError::invalid(format!("filter '{text}'"), "invalid filter");
            error.hint("use label=KEY[=VALUE], label!=KEY[=VALUE] or until=TIME")
        };
        match text.split_once('=') {
            Some((key @ ("label" | "label!"), label)) => {
                networks.retain(|network| has_label(&network.labels, label) == (key == "label"));
            }
            Some(("until", time)) => {
                let until = timestamp(time, service.shared.clock.now()).ok_or_else(invalid)?;
                networks.retain(|network| network.created_at_ms < until.0);
            }
            _ => return Err(invalid()),
        }
    }
    let context = service.engine.context();
    let mut removed = Vec::new();
    for network in networks.into_iter().filter(|network| network.kind() == Kind::Local) {
        match context.remove_network(&network.name).await {
            Ok(()) => removed.push(network.name),
            // It is in use, or another client was faster.
            Err(error) if matches!(error.code, ErrorCode::Conflict | ErrorCode::NotFound) => {}
            Err(error) => return Err(error),
        }
    }
    context.journal.emit_prune(Subject::Network, 0);
    Ok(PruneNetworksReply { removed })
}

pub(super) async fn remove(service: &NodeService, network: &str) -> Result<Empty, ApiError> {
    let network = find(service, network).await?;
    let object = format!("network {}", network.name);
    match network.kind() {
        Kind::Local => service
            .engine
            .context()
            .remove_network(&network.name)
            .await
            .map(|()| Empty {}),
        Kind::Predefined | Kind::Unspecified => Err(ApiError::denied(object, "is predefined, and cannot be removed")),
        Kind::Cluster => {
            Err(ApiError::denied(object, "belongs to the cluster").hint("remove it with `gantry network rm`"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_takes_precedence_over_an_id_prefix() {
        let networks = [("web", "abc1"), ("db", "abd2"), ("abc", "ffff")].map(|(name, id)| EngineNetwork {
            name: name.to_string(),
            id: id.to_string(),
            ..EngineNetwork::default()
        });
        for (text, expected) in [
            ("abd", Ok("db")),
            ("abc", Ok("abc")),
            ("ab", Err(ErrorCode::Invalid)),
            ("", Err(ErrorCode::NotFound)),
        ] {
            let found = select(text, networks.to_vec()).map(|network| network.name);
            assert_eq!(found.map_err(|error| error.code), expected.map(String::from), "{text}");
        }
    }
}
