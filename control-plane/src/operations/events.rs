//! `Cluster.ListEvents` and `Cluster.WatchEvents`.
//!
//! **Invariant:** every server assigns the same sequence numbers, so a client can continue on any of them.

use std::sync::Arc;
use std::time::Duration;

use gantry_auth::{Scope, resource, verb};
use gantry_model::ObjectRef;
use gantry_model::event::Event;
use gantry_proto::Convert;
use gantry_proto::api::{self, EventBatch, EventsRequest};
use gantry_state::State;
use prost::Message;

use crate::context::Context;
use crate::context::current_call::Call;
use crate::context::watch_engine::{Follower, Outbox, ResponseStream, ticks};

/// A batch ends once it has this size, so that it fits into the 4 MiB that gRPC clients accept by default.
const BATCH_BYTES: usize = 2 << 20;

/// How often a watch confirms that its server is not cut off from the majority.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Returns the first selected events.
pub fn list(state: &State, request: &EventsRequest) -> EventBatch {
    first_batch(state, request, reads_all_namespaces(state))
}

/// Returns whether the caller may also read the events of a deleted namespace whose name is in use again.
fn reads_all_namespaces(state: &State) -> bool {
    Call::current().is_some_and(|call| call.may(state, verb::LIST, resource::EVENTS, Scope::Cluster))
}

fn first_batch(state: &State, request: &EventsRequest, reads_all: bool) -> EventBatch {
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
        if is_within(&event.object, &request.namespace)
            && (reads_all || !state.predates_namespace(&event.object.namespace, event.at))
        {
            let message: api::Event = event.to_proto();
            bytes += message.encoded_len();
            batch.events.push(message);
        }
    }
    batch
}

/// Starts a watch. It ends when the server can no longer follow the cluster.
pub fn watch(context: &Arc<Context>, mut request: EventsRequest) -> ResponseStream<EventBatch> {
    let reads_all = reads_all_namespaces(&context.raft.state());
    let mut follower = Follower::new(context, &[]).with_every_revision();
    Outbox::<EventBatch>::spawn(1, |batches| async move {
        let mut heartbeats = ticks(QUORUM_CHECK_INTERVAL);
        loop {
            let batch = first_batch(&follower.state().await, &request, reads_all);
            request.after_sequence = batch.last_sequence;
            if batch.has_more {
                follower.continue_later().await;
            }
            if !batch.events.is_empty() {
                batches.send(batch).await?;
            }
            follower.next(&mut heartbeats).await?;
        }
    })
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
