//! Imports and exports of images, which a server proxies to a node's store.

use std::net::{IpAddr, SocketAddr};

use futures::stream::{self, StreamExt};
use gantry_leader::catalog::digest_of;
use gantry_leader::image_access::default_builder;
use gantry_model::object::{Node, NodeStatus};
use gantry_model::{ApiError, Digest, ImageReference};
use gantry_proto::api::import_image_start::Format;
use gantry_proto::api::{
    Chunk, ExportImageRequest, ImportImageChunk, ImportImageReply, SetTagsRequest, import_image_chunk,
};
use gantry_state::State;
use tonic::Streaming;

use super::exec::{agent_error, first_message, until_disconnected};
use super::tags;
use crate::agents::client::agent;
use crate::agents::node_images;
use crate::context::Context;
use crate::context::lookup;
use crate::context::watch_engine::ResponseStream;

/// Imports an image into a node's store. For a root filesystem import, also sets the cluster tag.
///
/// # Errors
/// Fails if no node is available or the node rejects the image.
pub async fn import_image(
    context: &Context,
    caller: Option<IpAddr>,
    actor: &str,
    mut input: Streaming<ImportImageChunk>,
) -> Result<ImportImageReply, ApiError> {
    let first = first_message(&mut input).await?;
    let Some(import_image_chunk::Chunk::Start(start)) = first.and_then(|message| message.chunk) else {
        return Err(ApiError::invalid("image", "the first message must be a start message"));
    };
    let state = context.raft.linearizable().await?;
    let node = select_storage_node(&state, &start.node, caller)?.clone();
    let mut client = agent(context, &node);
    // The node is not trusted for the names in an archive: the caller reads them and sets the tags.
    let sets_tag = start.format() != Format::Archive && !start.untagged;
    let named = start.reference.parse::<ImageReference>().map(|named| named.to_string());
    let first = stream::iter([ImportImageChunk {
        chunk: Some(import_image_chunk::Chunk::Start(start)),
    }]);
    let rest = until_disconnected(input);
    let reply = client
        .import_image(first.chain(rest))
        .await
        .map_err(|status| agent_error(&status))?;
    let mut reply = reply.into_inner();
    node_images::images(context, node.id, &reply.images).await?;
    let mut tags = node_images::names(&reply.images);
    tags.retain(|tag| sets_tag && named.as_ref().is_ok_and(|named| *named == tag.reference));
    let actor = format!("{actor} (import on node {})", node.name);
    let request = SetTagsRequest {
        tags,
        ..SetTagsRequest::default()
    };
    tags::set(context, &request, &actor).await?;
    reply.node = node.name;
    Ok(reply)
}

/// Selects the node that stores an image: the requested node, else the node on the caller's machine (where the user
/// expects the image), else the default builder. A node is trusted for what it stores, so its own reports must not get it selected.
pub fn select_storage_node<'a>(
    state: &'a State,
    requested: &str,
    caller: Option<IpAddr>,
) -> Result<&'a Node, ApiError> {
    if !requested.is_empty() {
        let node = lookup::node(state, requested)?;
        return match node.status {
            NodeStatus::Ready => Ok(node),
            NodeStatus::Down => Err(ApiError::unavailable(format!("node {}", node.name), "is down")),
        };
    }
    let is_local = |node: &&Node| {
        let address = node.address.parse::<SocketAddr>();
        node.status == NodeStatus::Ready && address.is_ok_and(|address| Some(address.ip().to_canonical()) == caller)
    };
    let local = state.nodes().find(is_local);
    local.or_else(|| default_builder(state)).ok_or_else(|| {
        ApiError::unavailable("image", "no ready node is available to store it")
            .hint("start an agent with `gantry agent --join`")
    })
}

/// Exports images as one archive from a node that has all of them.
///
/// # Errors
/// Fails if an image is not in the cluster, or no single node has all the images.
pub async fn export_image(
    context: &Context,
    mut request: ExportImageRequest,
) -> Result<ResponseStream<Chunk>, ApiError> {
    let state = context.raft.linearizable().await?;
    let mut holders: Vec<&Node> = state.nodes().filter(|node| node.status == NodeStatus::Ready).collect();
    for image in &mut request.images {
        let digest = digest_of(&state, image)?;
        holders.retain(|node| {
            state
                .image(&digest)
                .is_some_and(|record| record.nodes.contains(&node.id))
        });
        // A node that holds a copy may not know the tag, so add the digest.
        if let (Ok(name), Ok(digest)) = (image.parse::<ImageReference>(), digest.parse::<Digest>())
            && *image != digest.to_string()
        {
            *image = name.with_digest(digest).to_string();
        }
    }
    let node = most_trusted(holders).ok_or_else(|| {
        let object = format!("images {}", request.images.join(", "));
        ApiError::unavailable(object, "no ready node has all of them").hint("save them separately")
    })?;
    let response = agent(context, node)
        .export_image(request)
        .await
        .map_err(|status| agent_error(&status))?;
    Ok(Box::pin(response.into_inner()))
}

/// Selects the holder that exports. Any node can claim to hold an image, and the archive is not verified, so the order depends only on
/// what no node can change.
fn most_trusted(holders: Vec<&Node>) -> Option<&Node> {
    let rank = |node: &&Node| (!node.is_trusted_for_images(), node.joined_at, node.id);
    holders.into_iter().min_by_key(rank)
}

#[cfg(test)]
mod tests {
    use gantry_model::object::{Availability, LABEL_TRUSTED_FOR_IMAGES};
    use gantry_model::{NodeId, Timestamp};

    use super::*;

    #[test]
    fn a_labeled_holder_exports_and_otherwise_the_oldest() {
        let node = |id: u64, joined_at: u64| Node {
            id: NodeId(id),
            name: format!("n{id}"),
            address: String::new(),
            subnet: "10.128.0.0/24".parse().unwrap(),
            labels: Default::default(),
            availability: Availability::Active,
            status: NodeStatus::Ready,
            status_since: Timestamp(joined_at),
            facts: Default::default(),
            metadata: Default::default(),
            joined_at: Timestamp(joined_at),
            keeps_volumes: false,
            ingress_draining_since: None,
        };
        let mut nodes = [node(1, 20), node(2, 10), node(3, 30)];
        assert_eq!(most_trusted(nodes.iter().collect()).unwrap().id, NodeId(2));
        nodes[2]
            .labels
            .insert(LABEL_TRUSTED_FOR_IMAGES.to_string(), "true".to_string());
        assert_eq!(most_trusted(nodes.iter().collect()).unwrap().id, NodeId(3));
    }
}
