//! Cluster tags, which determine the image that a reference such as `web:v1` resolves to in the next `apply`.
//!
//! **Invariant:** a tag changes only in a call from an authenticated user (`SetTags`, an import, a removal, a registry
//! push or delete) or in a pull that an apply requested, and every change records an event. Agent calls and reports never change a tag.

use std::collections::BTreeMap;
use std::time::Duration;

use gantry_auth::{Scope, resource, verb};
use gantry_leader::admission::Decision;
use gantry_leader::catalog::{point_tag, set_removal_mark};
use gantry_leader::image_access;
use gantry_leader::image_nodes::default_builder;
use gantry_model::limits::{IDENTIFIER_BYTES_MAX, truncate};
use gantry_model::object::{Node, NodeStatus};
use gantry_model::resource::image_namespace;
use gantry_model::{ApiError, Digest, ImageReference, Name};
use gantry_proto::api::{Empty, NamedImage, SetTagsRequest};
use gantry_scheduler::Tenant;
use gantry_state::{State, Transaction};

use super::exec::agent_error;
use crate::agents::client::engine;
use crate::agents::image_resolver;
use crate::context::Context;
use crate::context::current_call::Call;
use crate::registry::resolve_cluster_reference;

/// How long a node may take to list its images.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);

/// Number of tags under `gantry.local/NAMESPACE/` beyond which only a caller with cluster-wide `update images` can add one.
const NAMESPACE_TAGS_MAX: usize = 10_000;

/// Atomically points the requested references at images in the cluster. `actor` names the caller in events.
///
/// # Errors
/// Fails if a reference is malformed, no node holds an image, the caller may not choose a tag's image, or the write fails.
pub(crate) async fn set(context: &Context, request: &SetTagsRequest, actor: &str) -> Result<(), ApiError> {
    check_access(context, request).await?;
    confirm(context, request).await?;
    let committed = context.commit(|state| {
        let mut transaction = Transaction::new(context.env.now(), Vec::new());
        for NamedImage { reference, digest } in &request.tags {
            let object = object(reference);
            let cluster_name = resolve_cluster_reference(context, reference);
            let reference = normalize(cluster_name.as_ref().unwrap_or(reference))?;
            // A node that has pulled an index from the cluster reports only the image of its platform.
            let is_unchanged = cluster_name.is_some() && is_in_tagged_index(state, &reference, digest);
            if is_unchanged || (request.only_new && state.tag(&reference).is_some()) {
                continue;
            }
            if state.image(digest).is_none() {
                let reason = format!("no node has reported {}", truncate(digest, IDENTIFIER_BYTES_MAX));
                return Err(ApiError::not_found(object, reason)
                    .hint("check that the node is connected to this cluster, and its events for a quarantined image"));
            }
            set_removal_mark(state, digest, None, &mut transaction);
            point_tag(state, &reference, digest, actor, &mut transaction);
        }
        Ok(Decision::from(transaction))
    });
    committed.await.map(drop)
}

fn object(reference: &str) -> String {
    format!("image {}", truncate(reference, IDENTIFIER_BYTES_MAX))
}

fn normalize(reference: &str) -> Result<String, ApiError> {
    match reference.parse::<ImageReference>() {
        Ok(parsed) => Ok(parsed.to_string()),
        Err(error) => Err(ApiError::invalid(object(reference), error.to_string())),
    }
}

/// Keeps the node that a server has selected for a pull from deciding what a tag means.
async fn confirm(context: &Context, request: &SetTagsRequest) -> Result<(), ApiError> {
    let Some(pulled) = &request.pulled else { return Ok(()) };
    for tag in &request.tags {
        let is_confirmed = {
            let state = context.raft.state();
            let name = resolve_cluster_reference(context, &tag.reference);
            let reference = normalize(name.as_ref().unwrap_or(&tag.reference))?;
            default_builder(&state, Tenant::SHARED).is_some_and(Node::is_trusted_for_images)
                || state.tag(&reference).is_some_and(|stored| stored.digest == tag.digest)
                || is_in_tagged_index(&state, &reference, &tag.digest)
        };
        if !is_confirmed {
            image_resolver::confirm(context, pulled, tag).await?;
        }
    }
    Ok(())
}

fn is_in_tagged_index(state: &State, reference: &str, digest: &str) -> bool {
    let index = state.tag(reference).and_then(|tag| state.image(&tag.digest));
    let digest = digest.parse::<Digest>().ok();
    index
        .zip(digest)
        .is_some_and(|(index, digest)| index.manifest.manifests.contains(&digest))
}

/// Checks the tags of a caller without cluster-wide `update images`. A tag makes an image available to its namespace, so the image must
/// be available already, or have that name on a node, which only a build of the namespace or an administrator can cause.
async fn check_access(context: &Context, request: &SetTagsRequest) -> Result<(), ApiError> {
    if request.tags.is_empty() {
        return Ok(());
    }
    let state = context.raft.linearizable().await?;
    if Call::current().is_some_and(|call| call.may(&state, verb::UPDATE, resource::IMAGES, Scope::Cluster)) {
        return Ok(());
    }
    check_capacity(&state, &request.tags)?;
    for tag in &request.tags {
        let reference = normalize(&tag.reference)?;
        let namespace = image_namespace(&reference).and_then(|namespace| Name::new(namespace).ok());
        if !namespace.is_some_and(|namespace| image_access::is_available(&state, &namespace, &tag.digest)) {
            require_node_name(context, &state, &reference, &tag.digest).await?;
        }
    }
    Ok(())
}

fn check_capacity(state: &State, tags: &[NamedImage]) -> Result<(), ApiError> {
    let mut added: BTreeMap<String, usize> = BTreeMap::new();
    for tag in tags {
        let reference = normalize(&tag.reference)?;
        if let Some(namespace) = image_namespace(&reference).filter(|_| state.tag(&reference).is_none()) {
            *added.entry(namespace.to_string()).or_default() += 1;
        }
    }
    for (namespace, count) in added {
        let stored = state
            .tags()
            .filter(|tag| image_namespace(&tag.reference) == Some(namespace.as_str()));
        if stored.count() + count > NAMESPACE_TAGS_MAX {
            let reason = format!("would have more than {NAMESPACE_TAGS_MAX} image tags");
            return Err(ApiError::exhausted(format!("namespace {namespace}"), reason)
                .hint("reuse a tag, or remove unused ones with `gantry image rm`"));
        }
    }
    Ok(())
}

async fn require_node_name(context: &Context, state: &State, reference: &str, digest: &str) -> Result<(), ApiError> {
    let mut failure = None;
    let holders = state.image(digest).map(|image| image.nodes.clone()).unwrap_or_default();
    for id in holders {
        let Some(node) = state.node(id).filter(|node| node.status == NodeStatus::Ready) else {
            continue;
        };
        match has_name(context, node, reference, digest).await {
            Ok(true) => return Ok(()),
            Ok(false) => {}
            Err(error) => failure = Some(error),
        }
    }
    Err(failure.unwrap_or_else(|| {
        let reason = format!(
            "{} was not built under this name, and is not shared with the namespace",
            truncate(digest, IDENTIFIER_BYTES_MAX)
        );
        ApiError::denied(object(reference), reason).hint("ask an administrator to tag the image")
    }))
}

async fn has_name(context: &Context, node: &Node, reference: &str, digest: &str) -> Result<bool, ApiError> {
    let mut client = engine(context, node);
    let Ok(reply) = tokio::time::timeout(LIST_TIMEOUT, client.list_images(Empty {})).await else {
        return Err(ApiError::unavailable(
            format!("node {}", node.name),
            "timed out listing its images",
        ));
    };
    let images = reply.map_err(|status| agent_error(&status))?.into_inner().items;
    Ok(images
        .iter()
        .any(|image| image.digest == digest && image.references.iter().any(|name| name == reference)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tags_of_a_namespace_are_limited() {
        let tag = |index: usize| NamedImage {
            reference: format!("gantry.local/team/web:{index}"),
            digest: String::new(),
        };
        let tags: Vec<NamedImage> = (0..=NAMESPACE_TAGS_MAX).map(tag).collect();
        assert!(check_capacity(&State::default(), &tags[1..]).is_ok());
        assert!(check_capacity(&State::default(), &tags).is_err());
    }
}
