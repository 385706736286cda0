//! Asks the agent of an empty machine for the data that the state does not show.

use std::sync::Arc;
use std::time::Duration;

use gantry_leader::tasks::machines::Reply;
use gantry_model::object::{LocalImage, Node};
use gantry_model::volume_copy::CopyKind;
use gantry_model::{ApiError, plural};
use gantry_proto::Convert;
use gantry_proto::api::{Empty, ListContainersRequest};
use gantry_state::State;

use crate::agents::client::{call, engine};
use crate::agents::node_volumes;
use crate::context::Context;

/// Time after which a node counts as unreachable.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Succeeds only if the agent has answered that it has nothing.
pub(super) async fn inspect(context: Arc<Context>, node: Node) -> Reply {
    match find_data(&context, &node).await {
        Ok(None) => Reply::Done(Vec::new()),
        Ok(Some(data)) => Reply::Failed(format!("it has {data}")),
        Err(error) => Reply::Failed(format!("failed to check it for data: {}", error.reason)),
    }
}

async fn find_data(context: &Context, node: &Node) -> Result<Option<String>, ApiError> {
    let mut engine = engine(context, node);
    let request = ListContainersRequest {
        all: true,
        ..ListContainersRequest::default()
    };
    let containers = call(node, TIMEOUT, engine.list_containers(request)).await?.items;
    let standalone = containers
        .iter()
        .filter(|container| container.service.is_none())
        .count();
    if standalone > 0 {
        return Ok(Some(plural(standalone, "standalone container")));
    }
    // After the containers, because the removal of one may leave a volume.
    if let Some(volume) = node_volumes::list_with_deleted(context, node).await?.first() {
        return Ok(Some(format!(
            "the {} {:.255}",
            CopyKind::of(&volume.name),
            volume.name.escape_debug().to_string()
        )));
    }
    let images: Vec<LocalImage> = Convert::from_proto(call(node, TIMEOUT, engine.list_images(Empty {})).await?.items)?;
    let state = context.raft.shared_state();
    let reference = images.iter().find_map(|image| local_tag(&state, node, image));
    Ok(reference.map(|tag| format!("the last copy of the image {:.255}", tag.escape_debug().to_string())))
}

/// Returns a tag that only the node knows, of an image that only the node has, as after a `docker build` there.
fn local_tag<'a>(state: &State, node: &Node, image: &'a LocalImage) -> Option<&'a String> {
    let record = state.image(&image.digest);
    let is_elsewhere = record.is_some_and(|record| record.nodes.iter().any(|id| *id != node.id && state.is_ready(*id)));
    let mut references = image.references.iter();
    references.find(|reference| !is_elsewhere && !reference.contains('@') && state.tag(reference).is_none())
}
