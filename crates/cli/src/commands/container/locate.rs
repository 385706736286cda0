//! Resolves a container argument, which names a standalone container or a replica.

use gantry_client::{Client, Engine};
use gantry_model::{ApiError, ErrorCode};

use crate::args::Global;
use crate::commands::names;

/// Returns the engine that runs a container, and the container's name on that engine. Tries the named node, then
/// the local agent, then the node of a matching replica.
///
/// # Errors
/// See [`Engine::open`]. Also fails if the name matches several replicas. A missing container is reported later
/// by the engine.
pub async fn locate(global: &Global, node: Option<&str>, container: &str) -> Result<(Engine, String), ApiError> {
    if node.is_none() {
        if let Some(engine) = Engine::for_standalone(global, None, container).await? {
            return Ok((engine, container.to_string()));
        }
        if let Some((node, replica)) = find_replica(global, container).await? {
            return Ok((Engine::open(global, Some(&node)).await?, replica));
        }
    }
    Ok((Engine::open(global, node).await?, container.to_string()))
}

/// Returns the node and id of the replica that a name refers to.
///
/// # Errors
/// Fails only if the name is ambiguous, because standalone containers must not depend on the servers.
async fn find_replica(global: &Global, name: &str) -> Result<Option<(String, String)>, ApiError> {
    let Ok(client) = Client::open(global).await else {
        return Ok(None);
    };
    let replica = match names::replica(global, &client, name).await {
        Ok(replica) => replica,
        Err(ambiguous) if ambiguous.code == ErrorCode::Invalid => return Err(ambiguous),
        Err(_) => return Ok(None),
    };
    let mut nodes = client.node_names().await.unwrap_or_default();
    let node = replica.node.and_then(|node| nodes.remove(&node));
    Ok(node.map(|node| (node, replica.id.to_string())))
}
