//! Removal of images and tags from the cluster.
//!
//! 1. One transaction deletes the tags and marks the image for removal. From then on the image is not offered to nodes
//!    or replicated, and node reports cannot restore its tags.
//! 2. Ready nodes delete their copies. If one fails or is unreachable, a transaction restores the tags.
//! 3. Only a node's own inventory removes it as a location of the image, so an inventory that was in flight before the
//!    removal has no effect. The call returns once the inventories reflect the removal.
//!
//! The mark stays on the image record while any node has the image. The leader ([`crate::registry`]) finishes removals
//! on nodes that were down, or after the server that ran the removal crashed.

#[cfg(test)]
mod tests;

use std::time::Duration;

use futures::StreamExt;
use gantry_auth::{Scope, resource, verb};
use gantry_leader::admission::Decision;
use gantry_leader::catalog::{Removal, is_on_ready_node};
use gantry_model::object::Node;
use gantry_model::{ApiError, ErrorCode};
use gantry_proto::api::{RemoveImageReply, RemoveImageRequest};

use crate::agents::client::{self, agent};
use crate::context::Context;
use crate::context::current_call::Call;

/// Maximum number of concurrent requests to nodes.
const CONCURRENT_NODES_MAX: usize = 16;

/// Timeout after which a node counts as unreachable. Shorter than the delay after which the leader takes over a
/// removal.
const NODE_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a completed removal waits for the node inventories to reflect it.
const INVENTORY_TIMEOUT: Duration = Duration::from_secs(10);

/// Removes an image from the cluster. If the image has several tags, or the caller has the permission only in a namespace,
/// only the requested tag is removed.
///
/// # Errors
/// Fails if the image is in use or not in the cluster, or a ready node does not respond. The tags are then restored.
pub async fn remove_image(context: &Context, request: RemoveImageRequest) -> Result<RemoveImageReply, ApiError> {
    let call = Call::required()?;
    let mut decided = None;
    let committed = context.commit(|state| {
        let removal = match call.may(state, verb::DELETE, resource::IMAGES, Scope::Cluster) {
            true => Removal::decide(state, &request.image, request.force)?,
            false => Removal::of_private_tag(state, &request.image)?,
        };
        let transaction = removal.begin(state, context.env.now());
        decided = Some((removal.holders(state), removal));
        Ok(Decision::from(transaction))
    });
    let revision = committed.await?.revision;
    let (holders, removal) = decided.expect("a successful commit called decide");
    let deleted = match remove_from_nodes(context, &removal, holders).await {
        Ok(deleted) => deleted,
        Err(error) => return Err(roll_back(context, &removal, error).await),
    };
    if removal.removes_image {
        wait_for_inventories(context, &removal.digest, revision).await;
    }
    Ok(RemoveImageReply {
        untagged: removal.tags.into_iter().map(|tag| tag.reference).collect(),
        deleted,
    })
}

/// Returns the requests to send to each node.
fn requests(removal: &Removal) -> Vec<RemoveImageRequest> {
    let image = |image: &str, force| RemoveImageRequest {
        image: image.to_string(),
        force,
    };
    match removal.removes_image {
        true => vec![image(&removal.digest, true)],
        false => removal.tags.iter().map(|tag| image(&tag.reference, false)).collect(),
    }
}

async fn roll_back(context: &Context, removal: &Removal, api_error: ApiError) -> ApiError {
    let undone = context.commit(|state| Ok(Decision::from(removal.undo(state, context.env.now()))));
    if let Err(error) = undone.await {
        tracing::warn!(%error, image = removal.digest, "failed to restore tags after a failed image removal");
    }
    api_error
}

/// Removes the image from all holders. Returns everything that was deleted, or the first error.
async fn remove_from_nodes(context: &Context, removal: &Removal, holders: Vec<Node>) -> Result<Vec<String>, ApiError> {
    let requests = requests(removal);
    let requests = &requests;
    let requested = futures::stream::iter(holders)
        .map(|node| async move { remove_from_node(context, &node, requests).await })
        .buffer_unordered(CONCURRENT_NODES_MAX);
    let results: Vec<Result<Vec<String>, ApiError>> = requested.collect().await;
    let results: Result<Vec<_>, ApiError> = results.into_iter().collect();
    let mut deleted = results?.concat();
    deleted.sort();
    deleted.dedup();
    Ok(deleted)
}

async fn remove_from_node(
    context: &Context,
    node: &Node,
    requests: &[RemoveImageRequest],
) -> Result<Vec<String>, ApiError> {
    let mut deleted = Vec::new();
    for request in requests {
        let mut agent = agent(context, node);
        match client::call(node, NODE_TIMEOUT, agent.remove_image(request.clone())).await {
            Ok(reply) => deleted.extend(reply.deleted),
            // Already deleted, or the node never had this tag.
            Err(error) if error.code == ErrorCode::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(deleted)
}

/// Waits until no ready node's inventory lists the image, so that subsequent reads do not return it.
async fn wait_for_inventories(context: &Context, digest: &str, since: u64) {
    let mut revisions = context.raft.revision();
    let waiting = async {
        loop {
            revisions.mark_unchanged();
            let state = context.raft.state();
            let leaving = state.image(digest).filter(|image| image.removing_since.is_some());
            if state.revision() >= since && !leaving.is_some_and(|image| is_on_ready_node(&state, image)) {
                return;
            }
            if revisions.changed().await.is_err() {
                return;
            }
        }
    };
    if tokio::time::timeout(INVENTORY_TIMEOUT, waiting).await.is_err() {
        tracing::info!(
            image = digest,
            "timed out waiting for nodes to report the image removal"
        );
    }
}
