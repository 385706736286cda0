//! Lists and inspects the volumes of nodes, and follows their removal.

use std::time::Duration;

use futures::StreamExt;
use gantry_client::{Client, Engine};
use gantry_model::container::Volume;
use gantry_model::object::{Node, NodeStatus};
use gantry_model::resource::{Kind, Resource, Spec};
use gantry_model::volume_copy::CopyKind;
use gantry_model::{ApiError, ByteSize, DurationMs, ErrorCode};
use gantry_proto::api::{
    DeleteCsiVolumeRequest, DeletedVolume, ListVolumesRequest, RemoveVolumeRequest, VolumeDisposition, VolumeRequest,
};
use gantry_proto::{Convert, parse_id};
use serde_json::{Value, json};

use super::access::{all_nodes, readable_namespaces, warn_of_missing_node};
use super::csi_volumes;
use crate::args::Global;
use crate::failure::Outcome;
use crate::output::{self, InspectedObject, age};

/// What a command prints after it has deleted volumes.
pub const RECOVERY_NOTE: &str =
    "`gantry volume undelete NAME` recovers a deleted volume for 24 hours, unless its disk is nearly full";

/// Interval between checks whether a deleted volume has been removed.
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns a volume with Docker's field names, for both `ls` and `inspect`.
pub fn docker(volume: &Volume) -> Value {
    let labels = volume.labels.iter().map(|(name, value)| format!("{name}={value}"));
    json!({
        "Name": volume.name,
        "Driver": "local",
        "Scope": "local",
        "Mountpoint": volume.path,
        "CreatedAt": age::precise(volume.created_at),
        "Labels": labels.collect::<Vec<_>>().join(","),
        "Options": volume.device,
        "Links": volume.users.len(),
        "Size": volume.size.map_or_else(|| "N/A".to_string(), |size| size.to_string()),
    })
}

/// Returns the details of a volume on the named node, or else on each node that has one of this name.
pub async fn fetch_details(global: &Global, node: Option<&str>, name: &str) -> Result<Vec<InspectedObject>, ApiError> {
    if node.is_none() {
        if let Some(found) = csi_volumes::inspect(global, name).await {
            return Ok(vec![found]);
        }
        if let Some((client, nodes)) = all_nodes(global).await {
            return details_on_all(&Engine::relayed(&client).await?, &nodes, name).await;
        }
    }
    match details_on(&Engine::open(global, node).await?, name).await {
        Err(denied) if denied.code == ErrorCode::Denied && node.is_none() => {
            summarize(global, name).await?.ok_or(denied)
        }
        found => Ok(vec![found?]),
    }
}

async fn details_on_all(any: &Engine, nodes: &[Node], name: &str) -> Result<Vec<InspectedObject>, ApiError> {
    let calls = nodes.iter().map(async |node| details_on(&any.on(node.id), name).await);
    let replies = futures::stream::iter(calls).buffered(CONCURRENT_NODES_MAX);
    let mut found = Vec::new();
    for (node, reply) in nodes.iter().zip(replies.collect::<Vec<_>>().await) {
        match reply {
            Ok(details) => found.push(details),
            Err(error) if error.code == ErrorCode::NotFound => {}
            Err(error) => warn_of_missing_node(&node.name, &error.reason),
        }
    }
    let missing = || {
        ApiError::not_found(format!("volume {name}"), "not found on any node")
            .hint("run `gantry volume ls` to list volumes")
    };
    Some(found).filter(|found| !found.is_empty()).ok_or_else(missing)
}

/// Returns what the cluster shows of a volume to a caller without access to its node.
async fn summarize(global: &Global, name: &str) -> Result<Option<Vec<InspectedObject>>, ApiError> {
    let client = Client::open(global).await?;
    let mut found = Vec::new();
    for namespace in readable_namespaces(global, &client, Kind::Volume.plural()).await? {
        for summary in client.volume_summaries(&namespace).await? {
            if summary
                .volume
                .as_ref()
                .is_some_and(|volume| volume.name_on_node == name)
            {
                let status = summary.status.unwrap_or_default();
                found.push(InspectedObject {
                    json: json!({
                        "name": name, "node": summary.node, "size": summary.size_bytes.map(ByteSize),
                        "size_limit": summary.size_limit_bytes.map(ByteSize), "status": status.label, "reason": status.reason,
                    }),
                    docker: json!({"Name": name, "Driver": "local", "Scope": "local"}),
                    name: name.to_string(),
                });
            }
        }
    }
    Ok(Some(found).filter(|found| !found.is_empty()))
}

async fn details_on(engine: &Engine, name: &str) -> Result<InspectedObject, ApiError> {
    let request = VolumeRequest { name: name.to_string() };
    let reply = engine.inspect_volume(request).await?;
    let found = Volume::from_proto(reply)?;
    let mut docker = docker(&found);
    docker["Labels"] = json!(found.labels);
    Ok(InspectedObject {
        json: json!(found),
        name: found.name,
        docker,
    })
}

/// Waits until the reachable nodes have removed the volumes that `delete --volumes` selected, and reports on each volume.
pub async fn follow_removal(client: &Client, volumes: &[DeletedVolume], timeout: DurationMs) -> Outcome {
    for volume in volumes {
        if volume.node_id.is_empty() {
            csi_volumes::follow_removal(client, volume, timeout).await?;
            continue;
        }
        let name = &volume.name;
        let node = &volume.node;
        match volume.disposition() {
            VolumeDisposition::Kept => output::note(&format!(
                "volume {name} on node {node} was kept: another service or a container uses it"
            )),
            VolumeDisposition::Deferred => output::note(&format!(
                "node {node} is down; volume {name} is removed when it returns"
            )),
            VolumeDisposition::Removed | VolumeDisposition::Unspecified => {
                let removed = tokio::time::timeout(timeout.to_std(), until_removed(client, volume)).await;
                removed.map_err(|_| {
                    let reason = format!("still exists on node {node} after {timeout}");
                    let error = ApiError::new(ErrorCode::Timeout, format!("volume {name}"), reason);
                    error.hint("the cluster keeps trying to remove it; see the server log")
                })??;
                output::emit(&format!("- volume {name} on node {node}\n"))?;
            }
        }
    }
    Ok(())
}

/// A volume is listed in the namespace that used it last, which need not be the one that deletes it.
async fn until_removed(client: &Client, volume: &DeletedVolume) -> Result<(), ApiError> {
    let is_pending = |Resource { metadata, spec }: &Resource| {
        let Spec::Volume(listed) = spec else { return false };
        metadata.deleted_at.is_some()
            && listed.name_on_node == volume.name
            && listed.status.node.to_string() == volume.node_id
    };
    while client.list_resources(Kind::Volume, "").await?.iter().any(is_pending) {
        tokio::time::sleep(REMOVAL_POLL_INTERVAL).await;
    }
    Ok(())
}

/// Names the unused volumes that a prune has kept.
pub fn note_unverified(volumes: &[String]) {
    for kept in volumes {
        output::note(&format!(
            "kept {kept}: it has changed since the backup that the cluster was restored from; see `gantry doctor`"
        ));
    }
}

/// Maximum number of nodes that are called at once.
const CONCURRENT_NODES_MAX: usize = 32;

/// Time after which a node counts as unreachable, unless it has to scan its files.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the volumes of one node.
pub async fn fetch(engine: &Engine, request: &ListVolumesRequest) -> Result<Vec<Volume>, ApiError> {
    let reply = engine.list_volumes(request.clone()).await?;
    Ok(Convert::from_proto(reply.items)?)
}

/// Returns the volumes of the nodes that respond, and prints a note for each of the others.
pub async fn fetch_all(client: &Client, request: &ListVolumesRequest) -> Result<Vec<Volume>, ApiError> {
    let nodes = client.nodes().await?;
    let any = Engine::relayed(client).await?;
    let timeout = if request.sizes { Duration::MAX } else { NODE_TIMEOUT };
    let ask = async |node: &Node| {
        let unavailable = |reason: &str| ApiError::unavailable(format!("node {}", node.name), reason);
        if node.status != NodeStatus::Ready {
            return Err(unavailable("is down"));
        }
        let reply = tokio::time::timeout(timeout, fetch(&any.on(node.id), request)).await;
        reply.unwrap_or_else(|_| Err(unavailable("did not respond")))
    };
    let replies = futures::stream::iter(nodes.iter().map(ask)).buffered(CONCURRENT_NODES_MAX);
    let mut volumes = Vec::new();
    for reply in replies.collect::<Vec<_>>().await {
        match reply {
            Ok(listed) => volumes.extend(listed),
            Err(error) if matches!(error.code, ErrorCode::Invalid | ErrorCode::Denied) => return Err(error),
            Err(error) => output::note(&format!("the list may be incomplete: {error}")),
        }
    }
    Ok(volumes)
}

/// Returns the volumes of the nodes that respond, without old copies.
pub async fn list_current(client: &Client) -> Result<Vec<Volume>, ApiError> {
    let mut volumes = fetch_all(client, &ListVolumesRequest::default()).await?;
    volumes.retain(|volume| CopyKind::of(&volume.name) == CopyKind::Current);
    Ok(volumes)
}

/// Removes for good what `delete --volumes` or `down -v` has just deleted.
pub async fn purge(client: &Client, volumes: &[DeletedVolume]) -> Outcome {
    let request = ListVolumesRequest {
        deleted: true,
        ..ListVolumesRequest::default()
    };
    for volume in volumes {
        if volume.disposition() == VolumeDisposition::Deferred {
            output::note(&format!(
                "node {} keeps volume {} for 24 hours after it returns",
                volume.node, volume.name
            ));
        }
        if volume.disposition() != VolumeDisposition::Removed {
            continue;
        }
        if volume.node_id.is_empty() {
            let request = DeleteCsiVolumeRequest {
                name: volume.name.clone(),
                now: true,
            };
            client.cluster().delete_csi_volume(&request).await?;
            continue;
        }
        let engine = Engine::relayed(client).await?.on(parse_id("node id", &volume.node_id)?);
        let copies = fetch(&engine, &request).await?.into_iter();
        let is_own = |copy: &Volume| {
            CopyKind::of(&copy.name) == CopyKind::Deleted && copy.original() == Some(volume.name.as_str())
        };
        if let Some(Volume { name, .. }) = copies.filter(is_own).max_by_key(Volume::expiry) {
            let request = RemoveVolumeRequest {
                name,
                force: true,
                now: true,
            };
            engine.remove_volume(request).await?;
        }
    }
    Ok(())
}

/// The digits of a snapshot ID that restic shows.
const SHORT_ID_DIGITS: usize = 8;

/// Abbreviates a snapshot ID as restic does.
pub fn short_id(id: &str) -> &str {
    id.get(..SHORT_ID_DIGITS).unwrap_or(id)
}
