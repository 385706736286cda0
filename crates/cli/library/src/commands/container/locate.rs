//! Resolves a container argument, which names a standalone container or a replica.

use gantry_auth::{resource, verb};
use gantry_client::{Client, Engine};
use gantry_model::{ApiError, ErrorCode};

use crate::args::Global;
use crate::workflows::names;

/// Returns the engine that runs a container, and the container's name on that engine. Tries the named node, then
/// the local agent, then the node of a matching replica.
///
/// # Errors
/// See [`Engine::open`]. Also fails if the name matches several replicas. A missing container is reported later
/// by the engine.
pub async fn locate(global: &Global, node: Option<&str>, container: &str) -> Result<(Engine, String), ApiError> {
    if node.is_none() {
        // Standalone containers are in no namespace.
        if global.namespace.is_none()
            && let Some(engine) = Engine::for_standalone(global, None, container).await?
        {
            return Ok((engine, container.to_string()));
        }
        if let Some(found) = find_replica(global, container).await? {
            return Ok(found);
        }
    }
    Ok((Engine::open(global, node).await?, container.to_string()))
}

/// Returns the engine and the name of the replica that a name refers to.
///
/// # Errors
/// Fails only if the name is ambiguous or can only be a replica, because standalone containers must not depend on the servers.
async fn find_replica(global: &Global, name: &str) -> Result<Option<(Engine, String)>, ApiError> {
    let client = match Client::open(global).await {
        Ok(client) => client,
        Err(error) if global.namespace.is_some() => return Err(error),
        Err(_) => return Ok(None),
    };
    let replica = match names::replica(global, &client, name).await {
        Ok(replica) => replica,
        Err(ambiguous) if ambiguous.code == ErrorCode::Invalid => return Err(ambiguous),
        // The local agent would match a replica of any namespace.
        Err(missing) if missing.code == ErrorCode::NotFound => {
            let (namespace, replica, container) = names::container(global, &client, name).await?;
            if !container.is_empty() {
                let replica = names::replica(global, &client, &format!("{namespace}/{replica}")).await?;
                let (engine, qualified) = Engine::of_replica(&client, &replica).await?;
                return Ok(Some((engine, format!("{qualified}/{container}"))));
            }
            return if namespace.is_empty() { Ok(None) } else { Err(missing) };
        }
        Err(error) if global.namespace.is_some() => return Err(error),
        Err(_) => return Ok(None),
    };
    let (engine, qualified) = Engine::of_replica(&client, &replica).await?;
    // Only some calls accept the qualified name.
    let has_node_access = client.is_allowed(verb::CREATE, resource::NODES_PROXY).await?;
    let name = if has_node_access {
        replica.id.to_string()
    } else {
        qualified
    };
    Ok(Some((engine, name)))
}
