//! `Cluster.ListEvents` and `Cluster.WatchEvents`.
//!
//! **Invariant:** every server assigns the same sequence numbers, so a client can continue on any of them.

use std::sync::Arc;
use std::time::Duration;

use gantry_model::event::Event;
use gantry_model::{ApiError, ErrorCode, ObjectRef};
use gantry_proto::Convert;
use gantry_proto::api::{self, EventBatch, EventsRequest};
use gantry_rpc::task;
use gantry_state::State;
use prost::Message;
use tokio::time::MissedTickBehavior;

use super::ResponseStream;
use super::outbox::Outbox;
use crate::context::Context;

/// A batch ends once it has this size, so that it fits into the 4 MiB that gRPC clients accept by default.
const BATCH_BYTES: usize = 2 << 20;

/// How often a watch confirms that its server is not cut off from the majority.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Returns the first selected events.
pub fn list(state: &State, request: &EventsRequest) -> EventBatch {
    let is_new = |event: &Event| event.sequence > request.after_sequence;
    let newest_first: Vec<Event> = state.events().rev().take_while(is_new).collect();
    let mut batch = EventBatch {
        last_sequence: request.after_sequence,
        ..EventBatch::default()
    };
    let mut bytes = 0;
    for event in newest_first.iter().rev() {
        if bytes >= BATCH_BYTES {
            batch.has_more = true;
            break;
        }
        batch.last_sequence = event.sequence;
        if is_within(&event.object, &request.namespace) {
            let message: api::Event = event.to_proto();
            bytes += message.encoded_len();
            batch.events.push(message);
        }
    }
    batch
}

/// Starts a watch.
pub fn watch(context: &Arc<Context>, request: EventsRequest) -> ResponseStream<EventBatch> {
    let (batches, response) = Outbox::<EventBatch>::new(1);
    let context = context.clone();
    task::spawn(async move {
        if let Err(error) = follow(&context, request, &batches).await {
            batches.fail(&error).await;
        }
    });
    response
}

/// Runs until the client disconnects or the server can no longer follow the cluster.
async fn follow(context: &Context, mut request: EventsRequest, batches: &Outbox<EventBatch>) -> Result<(), ApiError> {
    let mut applied = context.raft.revision();
    let mut running = context.raft.resource_history().subscribe(&[]);
    let mut checks = tokio::time::interval(QUORUM_CHECK_INTERVAL);
    checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    checks.reset();
    loop {
        let batch = list(&context.raft.state(), &request);
        let has_more = batch.has_more;
        request.after_sequence = batch.last_sequence;
        if !batch.events.is_empty() && !batches.send(batch).await? {
            return Ok(());
        }
        if has_more {
            continue;
        }
        let is_running = tokio::select! {
            () = batches.closed() => return Ok(()),
            changed = applied.changed() => changed.is_ok(),
            changed = running.changed() => changed.is_ok(),
            _ = checks.tick() => context.raft.linearizable().await.map(|_| true)?,
        };
        if !is_running {
            return Err(ApiError::new(
                ErrorCode::Unavailable,
                "watch",
                "server is shutting down",
            ));
        }
    }
}

/// Returns whether the object of an event is in the namespace. Empty means all namespaces.
fn is_within(object: &ObjectRef, namespace: &str) -> bool {
    namespace.is_empty() || object.namespace.as_str() == namespace
}

#[cfg(test)]
mod tests {
    use gantry_model::ObjectKind;

    use super::*;

    #[test]
    fn events_are_matched_by_the_namespace_of_their_object() {
        assert!(is_within(&ObjectRef::service("shop", "web"), "shop") && is_within(&ObjectRef::node("alpha"), ""));
        for object in [
            ObjectRef::service("shop2", "web"),
            ObjectRef::new(ObjectKind::Image, "shop/web"),
            ObjectRef::node("shop/1"),
            ObjectRef::cluster(),
        ] {
            assert!(!is_within(&object, "shop"), "{object}");
        }
    }
}
