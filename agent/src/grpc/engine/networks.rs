//! RPC handlers to list, create and remove the networks that this node's standalone containers can join.

use std::sync::atomic::Ordering;
use std::time::Duration;

use gantry_model::container::{BRIDGE, NetworkMembership, NetworkMode, RunSpec, network_id};
use gantry_model::{ApiError, ErrorCode};
use gantry_proto::Convert;
use gantry_proto::api::engine_network::Kind;
use gantry_proto::api::{Empty, EngineNetwork, ListNetworksReply, NetworkEndpoint};
use gantry_proto::internal::session_client::SessionClient;
use gantry_rpc::{Idempotency, WithLimits};
use serde_json::Value;

use super::super::NodeService;
use crate::engine::local_networks::{PREDEFINED, select};
use crate::node::report::LocalNetwork;

/// After this time, a list has no cluster networks: standalone containers must not depend on the servers.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the predefined and the local networks, without their addresses and members.
fn of_node(service: &NodeService) -> Vec<EngineNetwork> {
    let predefined = PREDEFINED.map(|name| EngineNetwork {
        name: name.to_string(),
        kind: Kind::Predefined.into(),
        ..EngineNetwork::default()
    });
    let dynamic_info = service.shared.dynamic_info.borrow();
    let local = dynamic_info.local_networks.iter().map(|(name, network)| EngineNetwork {
        name: name.clone(),
        kind: Kind::Local.into(),
        internal: network.internal,
        labels: network.labels.clone(),
        created_at_ms: network.created_at.0,
        static_subnets: network.static_subnets.iter().map(ToString::to_string).collect(),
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
    networks.extend(cluster);
    networks
}

/// Finds a network by name, ID or ID prefix. The name or ID of a network of the node needs no server.
async fn find(service: &NodeService, text: &str) -> Result<EngineNetwork, ApiError> {
    let is_exact = |network: &EngineNetwork| network.name == text || network_id(&network.name) == text;
    if let Some(network) = of_node(service).into_iter().find(is_exact) {
        return Ok(network);
    }
    let networks = all(service).await;
    let names: Vec<&str> = networks.iter().map(|network| network.name.as_str()).collect();
    let name = select(text, &names)?;
    let found = networks
        .iter()
        .find(|network| Some(network.name.as_str()) == name)
        .cloned();
    found.ok_or_else(|| ApiError::not_found(format!("network {text}"), "not found"))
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
                known.static_address = known.static_address.or(joined.static_address);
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
        Kind::Predefined if network.name == BRIDGE => Some(context.bridge.ready(context.cluster_pools()).await?.subnet),
        Kind::Predefined | Kind::Unspecified => None,
        Kind::Local | Kind::Cluster => service.shared.cluster_view.load().node.as_ref().map(|node| node.subnet),
    };
    if let Some((subnet, gateway)) = subnet.and_then(|subnet| Some((subnet, subnet.address(1)?))) {
        network.subnet = subnet.to_string();
        network.gateway = gateway.to_string();
    }
    for record in service.engine.records() {
        let address = record.on_networks().find(|(name, _)| *name == network.name);
        let has_mode = subnet.is_none() && record.lifecycle.has_process() && record.spec.network.name() == network.name;
        if address.is_some() || has_mode {
            network.endpoints.push(NetworkEndpoint {
                container_id: record.id.to_string(),
                container_name: record.name.clone(),
                address: address.map(|(_, address)| address.to_string()).unwrap_or_default(),
            });
        }
    }
    Ok(network)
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
    let subnets = request.static_subnets.iter().map(|subnet| {
        let invalid = |_| {
            ApiError::invalid(
                object.as_str(),
                format!("invalid subnet '{subnet}': expected a CIDR such as 172.28.0.0/24"),
            )
        };
        subnet.parse::<gantry_model::net::Ipv4Net>().map_err(invalid)
    });
    let network = LocalNetwork {
        created_at: service.shared.clock.now(),
        internal: request.internal,
        labels: request.labels,
        static_subnets: subnets.collect::<Result<_, _>>()?,
        docker: Value::from_proto(request.docker)?,
    };
    service.engine.context().create_network(&name, network).await?;
    inspect(service, &name).await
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
