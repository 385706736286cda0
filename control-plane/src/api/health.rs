//! The plain HTTP paths of a server. See `docs/reference/operations/health.md`.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;

use crate::context::Context;

/// How long `/readyz` waits for a quorum.
const READY_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the route table. It is outside the access layer.
pub fn paths(context: &Arc<Context>) -> Router {
    let probed = context.clone();
    gantry_rpc::http::probes("raft", move || ready(probed.clone()))
}

/// Why `/readyz` fails.
#[derive(Debug, thiserror::Error)]
enum NotReady {
    #[error("no quorum")]
    NoQuorum,
    #[error("lagging behind the leader")]
    Lagging,
}

/// A server is ready if it can serve a linearizable read.
async fn ready(context: Arc<Context>) -> Result<(), NotReady> {
    let health = context.raft.health(READY_TIMEOUT).await;
    if !health.has_quorum() {
        return Err(NotReady::NoQuorum);
    }
    if health.lag > 0 {
        return Err(NotReady::Lagging);
    }
    Ok(())
}
