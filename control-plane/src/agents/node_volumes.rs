//! Lists, renames and removes the volumes of a node through its agent.

use std::time::Duration;

use gantry_model::ApiError;
use gantry_model::container::Volume;
use gantry_model::object::{Node, VolumeRecord};
use gantry_proto::Convert;
use gantry_proto::api::{ListVolumesRequest, RemoveVolumeRequest, VolumeRequest};
use gantry_proto::internal::RenameVolumeRequest;

use crate::agents::client::{agent, call, engine};
use crate::context::Context;

/// Maximum number of nodes that are called at once.
pub const CONCURRENT_NODES_MAX: usize = 64;

/// Time after which a node counts as unreachable.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// Time for deleting the files of one volume. A removal that takes longer is repeated.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the volumes of a node.
pub async fn list(context: &Context, node: &Node) -> Result<Vec<Volume>, ApiError> {
    fetch(context, node, ListVolumesRequest::default()).await
}

/// Like [`list`], and includes the deleted volumes.
pub async fn list_with_deleted(context: &Context, node: &Node) -> Result<Vec<Volume>, ApiError> {
    let request = ListVolumesRequest {
        deleted: true,
        ..ListVolumesRequest::default()
    };
    fetch(context, node, request).await
}

async fn fetch(context: &Context, node: &Node, request: ListVolumesRequest) -> Result<Vec<Volume>, ApiError> {
    let mut engine = engine(context, node);
    let reply = call(node, LIST_TIMEOUT, engine.list_volumes(request)).await?;
    Ok(Convert::from_proto(reply.items)?)
}

/// Makes the copy with this name a volume again.
pub async fn undelete(context: &Context, node: &Node, name: String) -> Result<(), ApiError> {
    let mut engine = engine(context, node);
    call(node, REMOVE_TIMEOUT, engine.undelete_volume(VolumeRequest { name })).await?;
    Ok(())
}

/// Renames a volume if it exists. The agent refuses one that is mounted, and a name that is taken.
pub async fn rename(context: &Context, node: &Node, request: RenameVolumeRequest) -> Result<(), ApiError> {
    let mut agent = agent(context, node);
    call(node, REMOVE_TIMEOUT, agent.rename_volume(request)).await.map(drop)
}

/// Removes a volume or a copy if it exists. With `now` its data is gone; otherwise it remains recoverable. The agent refuses one that is
/// mounted.
pub async fn remove(context: &Context, node: &Node, name: String, now: bool) -> Result<(), ApiError> {
    let mut engine = engine(context, node);
    let request = RemoveVolumeRequest { name, force: true, now };
    call(node, REMOVE_TIMEOUT, engine.remove_volume(request)).await?;
    Ok(())
}

/// Has a node give up the record's volumes that it misses, so that they can be created again. Does nothing if it misses none.
pub async fn give_up_missing(context: &Context, node: &Node, record: &VolumeRecord) -> Result<(), ApiError> {
    for name in node.facts.missing_volumes.iter().filter(|name| record.covers(name)) {
        remove(context, node, name.clone(), false).await?;
    }
    Ok(())
}
