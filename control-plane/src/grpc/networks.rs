//! Lists networks, and manages user-defined networks for standalone containers.

use std::collections::BTreeMap;

use gantry_model::object::{Network, UserDefinedNetwork};
use gantry_model::{ApiError, ErrorCode, Name};
use gantry_proto::api::CreateNetworkRequest;
use gantry_state::State;

use super::settings;
use crate::context::Context;

/// Names that have a special meaning in `--network`.
const RESERVED: [&str; 5] = ["bridge", "container", "default", "host", "none"];

/// Returns the named network, or all networks sorted by name if `name` is empty.
///
/// # Errors
/// Fails if the named network does not exist.
pub fn find(state: &State, name: &str) -> Result<Vec<Network>, ApiError> {
    let mut networks = all(state);
    if name.is_empty() {
        return Ok(networks.into_values().collect());
    }
    let found = networks.remove(name).ok_or_else(|| {
        let problem = ApiError::new(ErrorCode::NotFound, format!("network {name}"), "not found");
        problem.hint("run `gantry network ls` to list networks")
    })?;
    Ok(vec![found])
}

fn all(state: &State) -> BTreeMap<String, Network> {
    let mut networks: BTreeMap<String, Network> = BTreeMap::new();
    fn network_entry<'a>(networks: &'a mut BTreeMap<String, Network>, name: &str) -> &'a mut Network {
        let named = || Network {
            name: name.to_string(),
            ..Network::default()
        };
        networks.entry(name.to_string()).or_insert_with(named)
    }
    for (name, user_defined) in state.cluster().into_iter().flat_map(|cluster| &cluster.networks) {
        let network = network_entry(&mut networks, name);
        network.internal = user_defined.internal;
        network.user_defined = Some(user_defined.clone());
        network.attachable = true;
    }
    for service in state.services() {
        for (name, attached) in &service.networks {
            let network = network_entry(&mut networks, name);
            network.attachable |= attached.attachable;
            network.internal |= attached.internal;
            network.ipv6 |= attached.ipv6;
            network.services.push(format!("{}/{}", service.namespace, service.name));
        }
    }
    for node in state.nodes() {
        for attached in &node.facts.attached {
            let network = network_entry(&mut networks, &attached.network);
            network.containers.push(format!("{}/{}", node.name, attached.name));
        }
    }
    networks
}

/// Creates a user-defined network.
///
/// # Errors
/// Fails if the name is invalid or taken, or the write fails.
pub async fn create(context: &Context, request: &CreateNetworkRequest) -> Result<Network, ApiError> {
    let object = format!("network {}", request.name);
    if let Err(error) = request.name.parse::<Name>() {
        return Err(ApiError::new(ErrorCode::Invalid, object, error.to_string()));
    }
    if RESERVED.contains(&request.name.as_str()) {
        let problem = ApiError::new(ErrorCode::Invalid, object, "is a reserved name for --network");
        return Err(problem.hint("choose another name"));
    }
    let user_defined = UserDefinedNetwork {
        created_at: context.env.now(),
        labels: request.labels.clone().into_iter().collect(),
        internal: request.internal,
    };
    settings::change(context, |cluster, state| {
        if all(state).contains_key(&request.name) {
            return Err(ApiError::new(ErrorCode::Conflict, &object, "already exists"));
        }
        cluster.networks.insert(request.name.clone(), user_defined.clone());
        Ok(())
    })
    .await?;
    Ok(Network {
        name: request.name.clone(),
        internal: user_defined.internal,
        user_defined: Some(user_defined),
        attachable: true,
        ..Network::default()
    })
}

/// Deletes a user-defined network.
///
/// # Errors
/// Fails if the network does not exist or is in use, or the write fails.
pub async fn remove(context: &Context, name: &str) -> Result<(), ApiError> {
    settings::change(context, |cluster, state| {
        let object = format!("network {name}");
        let network = find(state, name)?.remove(0);
        if network.user_defined.is_none() {
            let reason = format!("is managed by its services: {}", network.services.join(", "));
            return Err(
                ApiError::new(ErrorCode::Conflict, object, reason).hint("delete the services to remove the network")
            );
        }
        let users: Vec<String> = network.services.into_iter().chain(network.containers).collect();
        if !users.is_empty() {
            let reason = format!("is in use by {}", users.join(", "));
            return Err(ApiError::new(ErrorCode::Conflict, object, reason).hint("remove them first"));
        }
        cluster.networks.remove(name);
        Ok(())
    })
    .await
    .map(drop)
}
