//! Lists, renames and removes the volumes of a node through its agent.

use std::time::Duration;

use gantry_model::container::Volume;
use gantry_model::object::Node;
use gantry_model::{ApiError, ErrorCode};
use gantry_proto::Convert;
use gantry_proto::api::engine_client::EngineClient;
use gantry_proto::api::{ListVolumesRequest, RemoveVolumeRequest};
use gantry_proto::internal::RenameVolumeRequest;
use gantry_proto::internal::node_agent_client::NodeAgentClient;
use gantry_rpc::status::to_error;
use gantry_rpc::{Remote, WithLimits};
use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::context::Context;

/// Maximum number of nodes that are called at once.
pub const CONCURRENT_NODES_MAX: usize = 64;

/// Time after which a node counts as unreachable.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// Time for deleting the files of one volume. A removal that takes longer is repeated.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the volumes of a node.
pub async fn list(context: &Context, node: &Node) -> Result<Vec<Volume>, ApiError> {
    let mut engine = engine(context, node);
    let reply = call(node, LIST_TIMEOUT, engine.list_volumes(ListVolumesRequest::default())).await?;
    Ok(Convert::from_proto(reply.items)?)
}

/// Deletes a volume if it exists. It remains recoverable. The agent refuses one that is mounted.
pub async fn delete(context: &Context, node: &Node, name: String) -> Result<(), ApiError> {
    remove(
        context,
        node,
        RemoveVolumeRequest {
            name,
            force: true,
            now: false,
        },
    )
    .await
}

/// Removes the data of an old or a standby copy if it exists.
pub async fn purge(context: &Context, node: &Node, name: String) -> Result<(), ApiError> {
    remove(
        context,
        node,
        RemoveVolumeRequest {
            name,
            force: true,
            now: true,
        },
    )
    .await
}

/// Renames a volume if it exists. The agent refuses one that is mounted, and a name that is taken.
pub async fn rename(context: &Context, node: &Node, request: RenameVolumeRequest) -> Result<(), ApiError> {
    let mut agent = NodeAgentClient::new(context.channels.channel(&node.address, Remote::Agent(node.id))).with_limits();
    call(node, REMOVE_TIMEOUT, agent.rename_volume(request)).await.map(drop)
}

async fn remove(context: &Context, node: &Node, request: RemoveVolumeRequest) -> Result<(), ApiError> {
    let mut engine = engine(context, node);
    call(node, REMOVE_TIMEOUT, engine.remove_volume(request))
        .await
        .map(drop)
}

fn engine(context: &Context, node: &Node) -> EngineClient<Channel> {
    EngineClient::new(context.channels.channel(&node.address, Remote::Agent(node.id))).with_limits()
}

/// Waits for the reply of an agent.
pub async fn call<T>(
    node: &Node,
    timeout: Duration,
    reply: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, ApiError> {
    let object = format!("node {}", node.name);
    match tokio::time::timeout(timeout, reply).await {
        Ok(reply) => reply
            .map(Response::into_inner)
            .map_err(|status| to_error(&status, &object)),
        Err(_) => Err(ApiError::new(ErrorCode::Timeout, object, "did not respond")),
    }
}
