//! Completes the writes of Nodes through the Kubernetes API: a creation when its agent has joined, and a deletion when its drain has ended.

use std::sync::Arc;
use std::time::Duration;

use gantry_kube_translate::nodes::adopt_submitted;
use gantry_raft::Topic;
use gantry_state::{State, Table};

use crate::context::Context;
use crate::context::term::TermHandle;
use crate::context::watch_engine::Follower;
use crate::operations::nodes::complete_deletion;

/// Minimum time between two passes, each of which visits every node.
const PAUSE: Duration = Duration::from_millis(250);

/// Takes the next step whenever a node changes, and periodically while one is being deleted.
pub async fn complete_node_writes(context: Arc<Context>, term: Arc<TermHandle>) {
    let mut follower = Follower::new(&context, &[Topic::Table(Table::Node)]);
    let expired_for = |node| context.env.monotonic() - term.leases().granted_until(node);
    let step = |state: &State| {
        let adoption = adopt_submitted(state, context.env.now());
        match adoption.ops.is_empty() {
            true => complete_deletion(&context, state, expired_for),
            false => adoption,
        }
    };
    loop {
        let is_deleting = follower
            .state()
            .await
            .nodes()
            .any(|node| node.metadata.deleted_at.is_some());
        let result = context.commit_step(step).await;
        if let Err(error) = &result {
            tracing::warn!(%error, "failed to complete the creation or deletion of a node; retrying");
        }
        tokio::time::sleep(PAUSE).await;
        if !is_deleting && result.is_ok() && follower.changed().await.is_err() {
            return;
        }
    }
}
