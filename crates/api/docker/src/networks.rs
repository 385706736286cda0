//! Networks. Those that a client creates are local to the node, and only those can be removed.

use std::collections::BTreeMap;

use axum::response::Response;
use gantry_model::container::{BRIDGE, network_id};
use gantry_model::{ReplicaId, Timestamp};
use gantry_proto::Convert;
use gantry_proto::api::engine_network::Kind;
use gantry_proto::api::{
    ConnectNetworkRequest, ContainerRequest, DisconnectNetworkRequest, Empty, EngineNetwork, NetworkEndpoint,
    NetworkPool, NetworkRequest, PruneNetworksRequest,
};
use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::backend::Scope;
use crate::endpoint::{Endpoint, endpoints};
use crate::error::{Error, Result};
use crate::request::Request;
use crate::{containers, response, scoped, time};

pub(crate) const ENDPOINTS: &[Endpoint] = endpoints! {
    Both "GET /networks" => list,
    Both "GET /networks/{id}" => inspect,
    Node "POST /networks/create" => create,
    Node "DELETE /networks/{id}" => remove,
    Node "POST /networks/{id}/connect" => connect,
    Node "POST /networks/{id}/disconnect" => disconnect,
    Node "POST /networks/prune" => prune,
};

/// The driver options that restrict traffic, each with the values that restrict nothing. Ignoring another value would expose containers.
const RESTRICTIONS: [(&str, &[&str]); 3] = [
    ("com.docker.network.bridge.enable_icc", &["true", "1"]),
    ("com.docker.network.bridge.enable_ip_masquerade", &["true", "1"]),
    ("com.docker.network.bridge.host_binding_ipv4", &["0.0.0.0"]),
];

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct CreateBody {
    name: String,
    driver: String,
    scope: String,
    internal: bool,
    attachable: bool,
    ingress: bool,
    config_only: bool,
    config_from: BTreeMap<String, String>,
    #[serde(rename = "EnableIPv4")]
    enable_ipv4: Option<bool>,
    #[serde(rename = "EnableIPv6")]
    enable_ipv6: bool,
    #[serde(rename = "IPAM")]
    ipam: Ipam,
    options: BTreeMap<String, String>,
    labels: BTreeMap<String, String>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Ipam {
    driver: String,
    options: Option<BTreeMap<String, String>>,
    config: Vec<Pool>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Pool {
    subnet: String,
    #[serde(rename = "IPRange", skip_serializing_if = "String::is_empty")]
    ip_range: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    gateway: String,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    auxiliary_addresses: BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct MemberBody {
    container: String,
    endpoint_config: Map<String, Value>,
}

/// Returns the networks of the node, or those that the replicas of the namespace are on.
async fn all(request: &Request) -> Result<Vec<EngineNetwork>> {
    if request.backend.scope == Scope::Node {
        return Ok(request.engine().list_networks(Empty {}).await?.into_inner().items);
    }
    let mut networks: BTreeMap<String, EngineNetwork> = BTreeMap::new();
    for container in scoped::containers(&request.backend).await? {
        for joined in container.spec.network.memberships() {
            let network = networks.entry(joined.network.clone()).or_insert_with(|| EngineNetwork {
                name: joined.network.clone(),
                id: joined.network_id(),
                kind: Kind::Cluster.into(),
                ..EngineNetwork::default()
            });
            let endpoint = container.addresses.get(&joined.network).map(|address| NetworkEndpoint {
                container_id: container.id.to_string(),
                container_name: container.name.clone(),
                address: address.to_string(),
                prefix_length: 32,
                ..NetworkEndpoint::default()
            });
            network.endpoints.extend(endpoint);
        }
    }
    Ok(networks.into_values().collect())
}

fn not_found(name: &str) -> Error {
    Error::new(StatusCode::NOT_FOUND, format!("network {name} not found"))
}

/// Finds the network of the request's path by name, ID or ID prefix.
async fn find(request: &Request) -> Result<EngineNetwork> {
    let name = &request.name;
    if request.backend.scope == Scope::Node {
        let network = name.clone();
        return match request
            .engine()
            .inspect_network(NetworkRequest { network })
            .await
            .map_err(Error::from)
        {
            Err(error) if error.status == StatusCode::NOT_FOUND => Err(not_found(name)),
            found => Ok(found?.into_inner()),
        };
    }
    let networks = all(request).await?;
    let by_id = || networks.iter().find(|network| network.id.starts_with(name));
    let found = networks.iter().find(|network| network.name == *name).or_else(by_id);
    found.cloned().ok_or_else(|| not_found(name))
}

fn driver(network: &EngineNetwork) -> &'static str {
    match network.kind() {
        Kind::Cluster => "overlay",
        _ => crate::render::driver(&network.name),
    }
}

fn scope(network: &EngineNetwork) -> &'static str {
    if network.kind() == Kind::Cluster {
        "swarm"
    } else {
        "local"
    }
}

/// Returns a network as in a list, which has no containers.
fn render(network: &EngineNetwork) -> Result<Value> {
    let requested = Value::from_proto(network.docker.clone())?;
    let mut ipam = json!({"Driver": "default", "Options": requested["IPAM"]["Options"], "Config": null});
    if requested["IPAM"]["Config"][0].is_object() {
        ipam["Config"] = requested["IPAM"]["Config"].clone();
    } else if !network.static_subnets.is_empty() {
        ipam["Config"] = network
            .static_subnets
            .iter()
            .map(|subnet| json!({"Subnet": subnet}))
            .collect();
    } else if !network.subnet.is_empty() {
        ipam["Config"] = json!([{"Subnet": network.subnet, "Gateway": network.gateway}]);
    }
    Ok(json!({
        "Name": network.name,
        "Id": network.id,
        "Created": time::rfc3339(Timestamp(network.created_at_ms)),
        "Scope": scope(network),
        "Driver": driver(network),
        "EnableIPv4": true,
        "EnableIPv6": false,
        "IPAM": ipam,
        "Internal": network.internal,
        "Attachable": requested["Attachable"].as_bool().unwrap_or(network.kind() == Kind::Cluster),
        "Ingress": false,
        "ConfigFrom": {"Network": ""},
        "ConfigOnly": false,
        "Containers": {},
        "Options": requested["Options"].as_object().cloned().unwrap_or_default(),
        "Labels": network.labels,
    }))
}

fn is_dangling(network: &EngineNetwork) -> bool {
    network.kind() == Kind::Local && network.endpoints.is_empty()
}

async fn list(request: Request) -> Result<Response> {
    let filters = request
        .query
        .filters(&["dangling", "driver", "id", "label", "name", "scope", "type"])?;
    let dangling = filters.flag("dangling")?;
    if let Some(kind) = filters
        .get("type")
        .iter()
        .find(|kind| !["builtin", "custom"].contains(&kind.as_str()))
    {
        return Err(Error::invalid(format!("invalid filter 'type={kind}'")));
    }
    let has_id = filters.patterns("id")?;
    let has_name = filters.patterns("name")?;
    let mut networks = all(&request).await?;
    networks.retain(|network| {
        dangling.is_none_or(|dangling| dangling == is_dangling(network))
            && filters.allows("driver", |wanted| wanted == driver(network))
            && filters.allows("scope", |wanted| wanted == scope(network))
            && filters.allows("type", |kind| {
                (kind == "builtin") == (network.kind() == Kind::Predefined)
            })
            && has_id(&network.id)
            && has_name(&network.name)
            && filters.allows_labels(&network.labels)
    });
    Ok(response::json(
        &networks.iter().map(render).collect::<Result<Vec<_>>>()?,
    ))
}

async fn inspect(request: Request) -> Result<Response> {
    let network = find(&request).await?;
    if request
        .query
        .get("scope")
        .is_some_and(|wanted| wanted != scope(&network))
    {
        return Err(not_found(&request.name));
    }
    let mut members = Map::new();
    for endpoint in &network.endpoints {
        let id = ReplicaId::from_proto(endpoint.container_id.clone())?.to_hex();
        let address = Some(&endpoint.address).filter(|address| !address.is_empty());
        let member = json!({
            "Name": endpoint.container_name,
            "EndpointID": network_id(&format!("{}/{}", network.name, endpoint.container_id)),
            "MacAddress": endpoint.mac_address,
            "IPv4Address": address.map(|address| format!("{address}/{}", endpoint.prefix_length)).unwrap_or_default(),
            "IPv6Address": "",
        });
        members.insert(id, member);
    }
    let mut rendered = render(&network)?;
    rendered["Containers"] = members.into();
    Ok(response::json(&rendered))
}

impl CreateBody {
    /// Rejects what a local network cannot be, and returns warnings for the settings that have no effect.
    fn check(&self) -> Result<Vec<String>> {
        let refuse = |reason: &str| Err(Error::invalid(format!("network {}: {reason}", self.name)));
        if self.driver == "overlay" || self.ingress || !["", "local"].contains(&self.scope.as_str()) {
            return refuse(
                "only networks of this node can be created here; for one that spans nodes, run `gantry network create`",
            );
        }
        for (driver, known) in [(&self.driver, BRIDGE), (&self.ipam.driver, "default")] {
            if !["", "default", known].contains(&driver.as_str()) {
                return Err(Error::new(
                    StatusCode::NOT_FOUND,
                    format!("plugin \"{driver}\" not found: use the driver '{known}'"),
                ));
            }
        }
        if self.enable_ipv4 == Some(false) {
            return refuse("every network has IPv4 addresses; omit --ipv4=false");
        }
        if self.config_only || self.config_from.values().any(|network| !network.is_empty()) {
            return refuse("networks cannot share a configuration; repeat the settings");
        }
        let mut warnings = Vec::new();
        for (option, value) in &self.options {
            match RESTRICTIONS.iter().find(|(name, _)| name == option) {
                Some((_, open)) if open.contains(&value.as_str()) => {}
                Some(_) => {
                    return refuse(&format!(
                        "{option}={value} is not supported; use --internal, or publish ports on one address"
                    ));
                }
                None => warnings.push(format!("the option {option} is ignored")),
            }
        }
        if self.enable_ipv6 || self.ipam.config.iter().any(|pool| pool.subnet.contains(':')) {
            warnings.push("containers get no IPv6 address".to_string());
        }
        Ok(warnings)
    }
}

async fn create(mut request: Request) -> Result<Response> {
    let mut body: CreateBody = request.json().await?;
    body.ipam.config.retain(|pool| !pool.subnet.is_empty());
    let warnings = body.check()?;
    let pools = body.ipam.config.iter().filter(|pool| !pool.subnet.contains(':'));
    let pools = pools.map(|pool| NetworkPool {
        subnet: pool.subnet.clone(),
        range: pool.ip_range.clone(),
        gateway: pool.gateway.clone(),
        excluded: pool.auxiliary_addresses.values().cloned().collect(),
    });
    let network = EngineNetwork {
        name: body.name.clone(),
        internal: body.internal,
        pools: pools.collect(),
        docker: json!({"IPAM": body.ipam, "Options": body.options, "Attachable": body.attachable}).to_proto(),
        labels: body.labels,
        ..EngineNetwork::default()
    };
    let name = body.name;
    match request.engine().create_network(network).await.map_err(Error::from) {
        Ok(reply) => Ok(response::created(
            &json!({"Id": reply.into_inner().id, "Warning": warnings.join("; ")}),
        )),
        Err(error) if error.status == StatusCode::CONFLICT => Err(Error::new(
            error.status,
            format!("network with name {name} already exists"),
        )),
        Err(error) => Err(error),
    }
}

/// Docker responds with 403 where Gantry reports a conflict.
fn forbidden(error: impl Into<Error>) -> Error {
    let error: Error = error.into();
    match error.status {
        StatusCode::CONFLICT => Error::new(StatusCode::FORBIDDEN, error.message),
        _ => error,
    }
}

async fn remove(request: Request) -> Result<Response> {
    let network = request.name.clone();
    match request
        .engine()
        .remove_network(NetworkRequest { network })
        .await
        .map_err(forbidden)
    {
        Ok(_) => Ok(response::empty(StatusCode::NO_CONTENT)),
        Err(error) if error.status == StatusCode::NOT_FOUND => Err(not_found(&request.name)),
        Err(error) => Err(error),
    }
}

/// Returns the body of a request to connect or disconnect a container that exists.
async fn member(request: &mut Request) -> Result<MemberBody> {
    let body: MemberBody = request.json().await?;
    let container = body.container.clone();
    let found = request.engine().inspect_container(ContainerRequest { container }).await;
    found.map_err(Error::or_no_such("container", &body.container))?;
    Ok(body)
}

async fn connect(mut request: Request) -> Result<Response> {
    let body = member(&mut request).await?;
    let network = find(&request).await?;
    if driver(&network) == "host" || driver(&network) == "null" {
        let message = format!(
            "a container can get the network {} only when it is created",
            network.name
        );
        return Err(Error::invalid(message));
    }
    let connection = ConnectNetworkRequest {
        container: body.container,
        membership: containers::connection(network.name, body.endpoint_config)?.to_proto(),
    };
    request.engine().connect_network(connection).await.map_err(forbidden)?;
    Ok(response::empty(StatusCode::OK))
}

async fn disconnect(mut request: Request) -> Result<Response> {
    let container = member(&mut request).await?.container;
    let found = find(&request).await;
    let disconnection = DisconnectNetworkRequest {
        container,
        // A stopped container may be on a network that has been removed.
        network: found.as_ref().map_or(&request.name, |network| &network.name).clone(),
        // In Docker, this is for the leftovers of a removed container, which a node never has.
        force: false,
    };
    if let Err(status) = request.engine().disconnect_network(disconnection).await {
        found?;
        let statuses = &[StatusCode::NOT_FOUND, StatusCode::BAD_REQUEST];
        return Err(Error::internal_instead_of(statuses)(status));
    }
    Ok(response::empty(StatusCode::OK))
}

async fn prune(request: Request) -> Result<Response> {
    let filters = request.query.filters(&["label", "label!", "until"])?.pairs();
    let reply = request
        .engine()
        .prune_networks(PruneNetworksRequest { filters })
        .await?;
    let deleted = Some(reply.into_inner().removed).filter(|names| !names.is_empty());
    Ok(response::json(&json!({ "NetworksDeleted": deleted })))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::FakeApi;

    fn api() -> FakeApi {
        FakeApi::default().on("CreateNetwork", |network: EngineNetwork| Ok(vec![network]))
    }

    #[tokio::test]
    async fn a_restriction_is_never_ignored() {
        for (option, value, status) in [
            ("enable_icc", false, 400),
            ("enable_icc", true, 201),
            ("name", true, 201),
        ] {
            let body = format!(r#"{{"Name":"a","Options":{{"com.docker.network.bridge.{option}":"{value}"}}}}"#);
            let (found, reply) = api().send("POST /networks/create", &body).await;
            assert_eq!(found, status, "{reply}");
            assert_eq!(
                reply["Warning"].as_str().is_some_and(|warning| !warning.is_empty()),
                option == "name"
            );
        }
    }
}
