//! Reads the networks of the cluster, and removes the unused ones.

use std::collections::BTreeMap;

use gantry_client::{Client, Engine};
use gantry_model::net::Ipv4Net;
use gantry_model::resource::{Kind, Resource, Spec};
use gantry_model::{ApiError, ErrorCode, Timestamp};
use gantry_proto::api::{Empty, EngineNetwork, NetworkRequest, engine_network};
use serde::Serialize;
use serde_json::{Value, json};

use crate::args::Global;
use crate::output::{InspectedObject, age};

/// A network as it is shown.
#[derive(Debug, Serialize)]
pub struct Network {
    pub name: String,
    /// `None` for a network that only services declare.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user_defined: Option<UserDefined>,
    /// Whether only the agent on this machine has it, because a Docker client has created it there.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_local: bool,
    pub attachable: bool,
    pub internal: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subnet: Option<Ipv4Net>,
    pub ipv6: bool,
    pub services: Vec<String>,
    pub containers: Vec<String>,
}

#[derive(Debug, Serialize)]
pub struct UserDefined {
    pub created_at: Timestamp,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
}

impl Network {
    fn of(Resource { metadata, spec }: Resource) -> Option<Self> {
        let Spec::Network(network) = spec else { return None };
        let status = network.status?;
        Some(Self {
            name: metadata.name.to_string(),
            user_defined: status.user_defined.then_some(UserDefined {
                created_at: metadata.created_at,
                labels: metadata.labels,
            }),
            is_local: false,
            attachable: status.attachable,
            internal: network.internal,
            subnet: network.subnet,
            ipv6: status.ipv6,
            services: status.services,
            containers: status.containers,
        })
    }

    fn of_engine(network: EngineNetwork) -> Self {
        Self {
            name: network.name,
            user_defined: Some(UserDefined {
                created_at: Timestamp(network.created_at_ms),
                labels: network.labels,
            }),
            is_local: true,
            attachable: true,
            internal: network.internal,
            subnet: network.static_subnets.first().and_then(|subnet| subnet.parse().ok()),
            ipv6: false,
            services: Vec::new(),
            containers: network
                .endpoints
                .into_iter()
                .map(|endpoint| endpoint.container_name)
                .collect(),
        }
    }

    /// Returns the local networks of the agent on this machine; none if the user cannot reach one.
    pub async fn local() -> Vec<Self> {
        let Some(engine) = Engine::local().await else {
            return Vec::new();
        };
        let networks = engine
            .list_networks(Empty {})
            .await
            .unwrap_or_default()
            .items
            .into_iter();
        networks
            .filter(|network| network.kind() == engine_network::Kind::Local)
            .map(Self::of_engine)
            .collect()
    }

    /// Returns all networks of the cluster.
    pub async fn all(client: &Client) -> Result<Vec<Self>, ApiError> {
        let resources = client.list_resources(Kind::Network, "").await?;
        Ok(resources.into_iter().filter_map(Self::of).collect())
    }

    /// Returns the network with this name.
    pub async fn named(client: &Client, name: &str) -> Result<Self, ApiError> {
        let found = client.get_resource(Kind::Network, "", name).await?;
        found.and_then(|(resource, _)| Self::of(resource)).ok_or_else(|| {
            let error = ApiError::not_found(format!("network {name}"), "not found");
            error.hint("run `gantry network ls` to list networks")
        })
    }
}

/// Removes a network of the cluster, or else a local one.
pub async fn remove(client: &Client, name: &str) -> Result<(), ApiError> {
    let Err(error) = client.delete_resource(Kind::Network, "", name).await else {
        return Ok(());
    };
    let is_local =
        error.code == ErrorCode::NotFound && Network::local().await.iter().any(|network| network.name == name);
    match Engine::local().await.filter(|_| is_local) {
        Some(engine) => engine
            .remove_network(NetworkRequest {
                network: name.to_string(),
            })
            .await
            .map(drop),
        None => Err(error),
    }
}

/// Removes unused user-defined networks and returns their names.
pub async fn remove_unused(global: &Global) -> Result<Vec<String>, ApiError> {
    let client = Client::open(global).await?;
    let mut removed = Vec::new();
    for network in Network::all(&client).await? {
        // Removal fails if a container has joined the network in the meantime.
        if is_unused(&network) && client.delete_resource(Kind::Network, "", &network.name).await.is_ok() {
            removed.push(network.name);
        }
    }
    Ok(removed)
}

/// Returns whether the network is user-defined and has no services or containers.
pub fn is_unused(network: &Network) -> bool {
    network.user_defined.is_some() && network.services.is_empty() && network.containers.is_empty()
}

/// Returns a network with Docker's field names, for both `ls` and `inspect`.
pub fn docker(network: &Network) -> Value {
    let containers = network.containers.iter().map(|name| {
        let plain = name.rsplit('/').next().unwrap_or(name);
        (name.clone(), json!({ "Name": plain }))
    });
    let subnets: Vec<Value> = network
        .subnet
        .iter()
        .map(|subnet| json!({ "Subnet": subnet }))
        .collect();
    json!({
        "Created": network.user_defined.as_ref().map(|created| age::precise(created.created_at)),
        "Labels": network.user_defined.as_ref().map(|created| &created.labels),
        "Containers": containers.collect::<serde_json::Map<_, _>>(),
        "Services": network.services,
        "Id": network.name,
        "ID": network.name,
        "Name": network.name,
        "Driver": if network.is_local { "bridge" } else { "overlay" },
        "Scope": if network.is_local { "local" } else { "swarm" },
        "Attachable": network.attachable,
        "Internal": network.internal,
        "EnableIPv6": network.ipv6,
        "IPv6": network.ipv6,
        "IPAM": { "Driver": "default", "Options": null, "Config": subnets },
    })
}

/// Returns the details of a cluster network, or else of a local one.
pub async fn fetch_details(global: &Global, name: &str) -> Result<Vec<InspectedObject>, ApiError> {
    let client = Client::open(global).await?;
    let network = match Network::named(&client, name).await {
        Ok(network) => network,
        Err(error) => Network::local()
            .await
            .into_iter()
            .find(|network| network.name == name)
            .ok_or(error)?,
    };
    Ok(vec![InspectedObject {
        name: name.to_string(),
        docker: docker(&network),
        json: json!(network),
    }])
}
