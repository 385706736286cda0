//! Reports the locations of images to nodes, and issues the grants with which they fetch them from each other.
//!
//! A grant names one node and some digests. The holder of the content has any server check it, so it needs no key.
//!
//! **Invariant:** a node gets a grant only for an image that it may fetch (`image_access`), or that a server has it store.

use std::time::Duration;

use gantry_leader::image_access;
use gantry_model::object::Node;
use gantry_model::{ApiError, Digest, DurationMs, ImageReference, Name, NodeId, Timestamp};
use gantry_proto::internal::{AuthorizeFetchReply, AuthorizeFetchRequest, LocateImageReply, LocateImageRequest};
use gantry_state::State;
use serde::{Deserialize, Serialize};

use super::contents::{holders, is_known, rendezvous_order};
use super::nodes::{holder, ready};
use super::{auth, resolve_cluster_reference};
use crate::context::Context;

/// Lifetime of a grant: twice the time that replication allows for the transfer of an image.
const GRANT_TTL: DurationMs = DurationMs::secs(3600);

/// Time to wait for the latest state before a negative answer. It is well below the 3 s for which agents wait.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// The receivers that are sent to a node: its predecessor in the chain, and one more in case that fails.
const RECEIVERS_MAX: usize = 2;

#[derive(Debug, Serialize, Deserialize)]
struct Grant {
    node: NodeId,
    digests: Vec<Digest>,
    expires_at: Timestamp,
}

/// Allows a node to fetch these blobs and manifests, and the blobs of the manifests.
///
/// # Errors
/// Fails while the cluster is being initialized.
pub(super) fn issue(context: &Context, node: NodeId, digests: Vec<Digest>) -> Result<String, ApiError> {
    let grant = Grant {
        node,
        digests,
        expires_at: context.env.now().after(GRANT_TTL),
    };
    auth::sign(context, &grant)
}

/// Returns what a grant covers, which is nothing if it is invalid, has expired or belongs to another node.
pub(crate) fn authorize_fetch(context: &Context, request: &AuthorizeFetchRequest) -> AuthorizeFetchReply {
    let grant = auth::verify::<Grant>(&context.raft.state(), &request.grant);
    let grant = grant.filter(|grant| grant.node.to_string() == request.node && context.env.now() < grant.expires_at);
    let digests = grant.into_iter().flat_map(|grant| grant.digests);
    AuthorizeFetchReply {
        digests: digests.map(|digest| digest.to_string()).collect(),
    }
}

/// Serves `Session.LocateImage`.
///
/// # Errors
/// Fails while the cluster is being initialized.
pub(crate) async fn locate_image(
    context: &Context,
    node: NodeId,
    request: &LocateImageRequest,
) -> Result<LocateImageReply, ApiError> {
    let reply = locate_in(context, &context.raft.state(), node, request)?;
    // The answer for a digest does not become outdated, but a tag may just have been moved.
    let is_final = request.reference.is_empty() && (request.digest.is_empty() || !reply.grant.is_empty());
    if is_final {
        return Ok(reply);
    }
    let state = context.latest_known(CATCH_UP_TIMEOUT).await;
    locate_in(context, &state, node, request)
}

fn locate_in(
    context: &Context,
    state: &State,
    node: NodeId,
    request: &LocateImageRequest,
) -> Result<LocateImageReply, ApiError> {
    let cluster_name = resolve_cluster_reference(context, &request.reference);
    let mut reply = LocateImageReply {
        is_cluster_registry: cluster_name.is_some(),
        ..LocateImageReply::default()
    };
    let is_by_digest = !request.digest.is_empty();
    let found = match is_by_digest {
        true => Some(request.digest.clone()),
        false => resolve(
            state,
            cluster_name.as_ref().unwrap_or(&request.reference),
            &request.namespace,
        ),
    };
    // Do not offer images that are being removed.
    let found = found.filter(|digest| is_known(state, digest));
    let Some(digest) = found.and_then(|digest| digest.parse::<Digest>().ok()) else {
        return Ok(reply);
    };
    let nodes = holders(state, digest);
    if image_access::may_fetch(state, node, &digest.to_string()) {
        reply.grant = issue(context, node, vec![digest])?;
    } else if !is_by_digest && nodes.iter().all(|holder| holder.id != node) {
        return Ok(reply);
    }
    // Each requesting node gets a different order, to spread the load across holders.
    let others = rendezvous_order(nodes.into_iter().filter(|holder| holder.id != node), &node.to_string());
    let earlier = match request.receiving.parse() {
        Ok(blob) => context.receivers.join(blob, node, context.env.monotonic()),
        Err(_) => Vec::new(),
    };
    let receivers = earlier.into_iter().flat_map(|id| ready(state, id)).collect();
    let zone = state.node(node).and_then(Node::zone);
    reply.holders = best_first(receivers, others, zone).into_iter().map(holder).collect();
    reply.digest = digest.to_string();
    Ok(reply)
}

/// Orders the sources for a node in `zone`. Its own zone comes first, so that one copy enters it. Then the latest receivers come before
/// the holders, whose links are busy with the heads of the chains.
fn best_first<'a>(mut receivers: Vec<&'a Node>, mut holders: Vec<&'a Node>, zone: Option<&String>) -> Vec<&'a Node> {
    receivers.sort_by_key(|node| node.zone() != zone);
    receivers.truncate(RECEIVERS_MAX);
    holders.retain(|holder| receivers.iter().all(|receiver| receiver.id != holder.id));
    let mut sources = [receivers, holders].concat();
    sources.sort_by_key(|node| node.zone() != zone);
    sources
}

/// Resolves a reference, within what `namespace` may use unless that is empty.
fn resolve(state: &State, reference: &str, namespace: &str) -> Option<String> {
    let reference: ImageReference = reference.parse().ok()?;
    if !namespace.is_empty() {
        return image_access::resolve(state, &Name::new(namespace).ok()?, &reference);
    }
    match reference.digest() {
        Some(digest) => Some(digest.to_string()),
        None => state.tag(&reference.to_string()).map(|tag| tag.digest.clone()),
    }
}

#[cfg(test)]
mod tests {
    use gantry_model::object::NodeFacts;

    use super::*;

    fn node(id: u64, zone: &str) -> Node {
        let node = serde_json::json!({
            "id": NodeId(id), "name": format!("n{id}"), "address": "192.0.2.1:7601", "subnet": "10.128.0.0/24",
            "labels": {"zone": zone}, "status": "ready", "status_since": 1, "joined_at": 1, "facts": NodeFacts::default(),
        });
        serde_json::from_value(node).expect("a valid node")
    }

    #[test]
    fn sources_in_the_own_zone_come_first_and_receivers_precede_holders() {
        let receivers = [node(1, "a"), node(2, "a"), node(3, "b")];
        let holders = [node(4, "a"), node(5, "b"), node(1, "a")];
        for (zone, expected) in [("a", [1, 2, 4, 5]), ("b", [3, 5, 1, 4]), ("c", [1, 2, 4, 5])] {
            let zone = zone.to_string();
            let sources = best_first(receivers.iter().collect(), holders.iter().collect(), Some(&zone));
            let ids: Vec<NodeId> = sources.iter().map(|source| source.id).collect();
            assert_eq!(ids, expected.map(NodeId), "zone {zone}");
        }
    }
}
