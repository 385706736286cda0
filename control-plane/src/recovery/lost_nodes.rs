//! Nodes that joined after the recovered state. They are refused until they present a new token, and may hold the newest data.
//!
//! This module records their refusals, which `gantry_leader::refused_nodes` reads.

use std::net::IpAddr;

use gantry_leader::admission::Decision;
use gantry_leader::record_once;
use gantry_model::event::EventKind;
use gantry_model::object::Role;
use gantry_model::{ApiError, ObjectRef};
use gantry_rpc::status::lost_identity;
use gantry_state::{NewEvent, State, Transaction};

use crate::context::Context;

/// Records that a node was refused, unless a recent event reports that.
pub(crate) async fn report(context: &Context, id: &str, source: IpAddr) {
    let decide = |state: &State| -> Result<Decision, ApiError> {
        let event = record_once(state, refusal(id, source));
        Ok(Decision::from(Transaction::new(
            context.env.now(),
            event.into_iter().collect(),
        )))
    };
    if let Err(error) = context.commit(decide).await {
        tracing::warn!(%error, "failed to record that a node was refused");
    }
}

pub(super) fn refusal(id: &str, source: IpAddr) -> NewEvent {
    let error = lost_identity(Role::Agent, id);
    let message = format!("refused at {source}, because it {}; {}", error.reason, error.hint);
    NewEvent::new(ObjectRef::node(id), EventKind::UnknownNode, message)
}
