//! Nodes that joined after the recovered state. They are refused until they present a new token, and may hold the newest data.
//!
//! The state knows of them only through the events of their refusal.

use std::collections::BTreeSet;
use std::net::IpAddr;

use gantry_leader::admission::Decision;
use gantry_leader::record_once;
use gantry_model::object::Role;
use gantry_model::{ApiError, NodeId};
use gantry_rpc::status::lost_identity;
use gantry_state::{NewEvent, State, Transaction};

use crate::context::Context;

/// The kind of the event of a refusal.
const EVENT_REFUSED: &str = "unknown_node";

/// Records that a node was refused, unless a recent event reports that.
pub(crate) async fn report(context: &Context, id: &str, source: IpAddr) {
    let decide = |state: &State| -> Result<Decision, ApiError> {
        let event = record_once(state, refusal(id, source));
        Ok(Decision {
            transaction: Transaction::new(context.env.now(), event.into_iter().collect()),
            changes: Vec::new(),
        })
    };
    if let Err(error) = context.commit(decide).await {
        tracing::warn!(%error, "failed to record that a node was refused");
    }
}

pub(super) fn refusal(id: &str, source: IpAddr) -> NewEvent {
    let error = lost_identity(Role::Agent, id);
    let message = format!("refused at {source}, because it {}; {}", error.reason, error.hint);
    NewEvent::new(format!("node {id}"), EVENT_REFUSED, message)
}

/// Returns the nodes that were refused, and have neither registered nor been revoked since.
pub(super) fn find(state: &State) -> BTreeSet<NodeId> {
    let refusals = state.events().filter(|event| event.kind == EVENT_REFUSED);
    refusals
        .filter_map(|event| event.object.strip_prefix("node ")?.parse::<NodeId>().ok())
        .filter(|node| state.node(*node).is_none() && !state.is_revoked(&node.to_string()))
        .collect()
}
