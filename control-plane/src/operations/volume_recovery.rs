//! Lists the deleted and replaced volumes of all nodes, and recovers one.

use std::cmp::Reverse;

use futures::StreamExt;
use gantry_model::ApiError;
use gantry_model::container::Volume;
use gantry_model::object::{Node, NodeStatus};
use gantry_model::volume_copy::CopyKind;
use gantry_proto::api::{Empty, RecoverableVolume, RecoverableVolumes, UndeleteVolumeRequest};

use super::csi_volumes;
use crate::agents::node_volumes::{self, CONCURRENT_NODES_MAX};
use crate::context::Context;
use crate::context::lookup;

/// Serves `Cluster.ListRecoverableVolumes`.
pub async fn list(context: &Context) -> Result<RecoverableVolumes, ApiError> {
    let (all, missing_nodes) = inventory(context).await?;
    let describe = |copy: &Volume| {
        // A standby copy has no expiry.
        let (volume, expiry) = copy.original().zip(copy.expiry())?;
        let obstacle = copy.check_undelete(&all).err();
        let (obstacle, hint) = obstacle
            .map(|error| (error.reason.clone(), error.hint.clone()))
            .unwrap_or_default();
        Some(RecoverableVolume {
            volume: volume.to_string(),
            copy: copy.name.clone(),
            node: copy.node.clone(),
            is_deleted: CopyKind::of(&copy.name) == CopyKind::Deleted,
            expires_at_ms: expiry.millis(),
            obstacle,
            hint,
        })
    };
    let mut volumes: Vec<RecoverableVolume> = all.iter().filter_map(describe).collect();
    volumes.extend(csi_volumes::recoverable(&context.raft.state()));
    volumes.sort_by_key(|row| (row.volume.clone(), Reverse(row.expires_at_ms)));
    Ok(RecoverableVolumes { volumes, missing_nodes })
}

/// Serves `Cluster.UndeleteVolume`.
pub async fn undelete(context: &Context, request: UndeleteVolumeRequest) -> Result<Empty, ApiError> {
    if request.node.is_empty() {
        return csi_volumes::undelete(context, &request.copy).await;
    }
    let node = {
        let state = context.raft.linearizable().await?;
        lookup::node(&state, &request.node)?.clone()
    };
    let (all, _) = inventory(context).await?;
    let copy = all
        .iter()
        .find(|copy| copy.name == request.copy && copy.node == node.name);
    let missing = || {
        let reason = format!("has expired, or node {} does not respond", node.name);
        ApiError::not_found(format!("copy {}", request.copy), reason)
            .hint("`gantry volume ls --deleted` lists the copies that can be recovered")
    };
    copy.ok_or_else(missing)?.check_undelete(&all)?;
    node_volumes::undelete(context, &node, request.copy).await?;
    Ok(Empty {})
}

/// Returns the volumes and copies of the nodes that respond, and the names of the other nodes.
async fn inventory(context: &Context) -> Result<(Vec<Volume>, Vec<String>), ApiError> {
    let nodes: Vec<Node> = context.raft.linearizable().await?.nodes().cloned().collect();
    let replies = futures::stream::iter(nodes).map(|node| async move {
        let listed = match node.status {
            NodeStatus::Ready => node_volumes::list_with_deleted(context, &node).await.ok(),
            NodeStatus::Down => None,
        };
        (node.name.clone(), listed)
    });
    let replies: Vec<(String, Option<Vec<Volume>>)> = replies.buffered(CONCURRENT_NODES_MAX).collect().await;
    let mut all = Vec::new();
    let mut missing = Vec::new();
    for (node, listed) in replies {
        match listed {
            Some(volumes) => all.extend(volumes),
            None => missing.push(node),
        }
    }
    Ok((all, missing))
}
