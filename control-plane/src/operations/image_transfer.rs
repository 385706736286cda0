//! Imports and exports of images, which a server proxies to a node's store.

use std::net::{IpAddr, SocketAddr};

use futures::stream::{self, StreamExt};
use gantry_auth::{Authorizer, Scope, resource, verb};
use gantry_leader::catalog::digest_of;
use gantry_leader::image_nodes::{ImageWork, owner_of, storage_nodes};
use gantry_model::object::{Node, NodeStatus};
use gantry_model::resource::NAMESPACE_IMAGE_PREFIX;
use gantry_model::{ApiError, Digest, ImageReference, Name};
use gantry_proto::api::import_image_start::Format;
use gantry_proto::api::{
    Chunk, ExportImageRequest, ImportImageChunk, ImportImageReply, SetTagsRequest, import_image_chunk,
};
use gantry_scheduler::Tenant;
use gantry_state::State;
use tonic::Streaming;

use super::exec::{agent_error, first_message, until_disconnected};
use super::tags;
use crate::agents::client::agent;
use crate::agents::node_images;
use crate::context::Context;
use crate::context::current_call::Call;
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
    let Some(import_image_chunk::Chunk::Start(mut start)) = first.and_then(|message| message.chunk) else {
        return Err(ApiError::invalid("image", "the first message must be a start message"));
    };
    let state = context.raft.linearizable().await?;
    let call = Call::required()?;
    let named = start.reference.parse::<ImageReference>().map(|named| named.to_string());
    let owner = owner_of_import(&state, &call, named.as_deref().ok())?;
    let work = ImageWork {
        tenant: Tenant::of_owner(&state, owner.as_ref()),
        has_host_access: call.has_host_access,
    };
    let node = select_storage_node(&state, work, &start.node, caller)?.clone();
    let mut client = agent(context, &node);
    // The node is not trusted for the names in an archive: the caller reads them and sets the tags.
    let sets_tag = start.format() != Format::Archive && !start.untagged;
    if !sets_tag {
        // The node charges its work to the namespace in this name. An agent of 0.1.0 would refuse a field of its own.
        start.reference = owner.map_or_else(String::new, |owner| format!("{NAMESPACE_IMAGE_PREFIX}{owner}/import"));
    }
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

/// Returns the namespace that an import is for: the one in the image's name, if the caller may add images there. Otherwise it is one of
/// the caller's own, unless the caller may add shared images.
fn owner_of_import(state: &State, call: &Call, reference: Option<&str>) -> Result<Option<Name>, ApiError> {
    let may_import = |scope: Scope| call.may(state, verb::CREATE, resource::IMAGES, scope);
    let named = reference.and_then(owner_of);
    let named = named.filter(|namespace| may_import(Scope::of(namespace.as_str())));
    if named.is_some() || may_import(Scope::Cluster) {
        return Ok(named);
    }
    let mut own = Authorizer::new(state.rbac()).namespaces(&call.principal).into_iter();
    let first = own.find(|namespace| may_import(Scope::of(namespace.as_str())));
    let denied = || {
        ApiError::denied(
            format!("user {}", call.principal.name),
            "may add images to no namespace",
        )
    };
    first.cloned().map(Some).ok_or_else(denied)
}

/// Selects the node that builds or stores an image: the requested node, else the node on the caller's machine (where the user
/// expects the image), else the default builder. A node is trusted for what it stores, so its own reports must not get it selected.
pub fn select_storage_node<'a>(
    state: &'a State,
    work: ImageWork<'_>,
    requested: &str,
    caller: Option<IpAddr>,
) -> Result<&'a Node, ApiError> {
    if !requested.is_empty() {
        let node = ready_node(state, requested)?;
        work.check_named(state, node)?;
        return Ok(node);
    }
    let is_local = |node: &&Node| {
        let address = node.address.parse::<SocketAddr>();
        address.is_ok_and(|address| Some(address.ip().to_canonical()) == caller)
    };
    match storage_nodes(state, work.tenant).find(is_local) {
        Some(local) if work.check_named(state, local).is_ok() => Ok(local),
        Some(_) | None => work.default_node(state),
    }
}

/// Looks up a node that a user has named.
///
/// # Errors
/// Fails if it is unknown or down.
pub fn ready_node<'a>(state: &'a State, requested: &str) -> Result<&'a Node, ApiError> {
    let node = lookup::node(state, requested)?;
    match node.status {
        NodeStatus::Ready => Ok(node),
        NodeStatus::Down => Err(ApiError::unavailable(format!("node {}", node.name), "is down")),
    }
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
