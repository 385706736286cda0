//! The plain HTTP paths of an agent. See `docs/reference/operations/health.md`.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use axum::Router;
use gantry_rpc::limiter::Accounts;

use crate::node::context::Shared;

/// Lets the listener's limits grow with the cluster, all of whose nodes may fetch an image at once.
pub(crate) struct Peers(pub(crate) Arc<Shared>);

impl Accounts for Peers {
    fn nodes(&self) -> usize {
        self.0.cluster_view.load().peers.len()
    }
}

/// Returns the route table. Callers need no certificate to reach it.
pub(crate) fn paths(shared: &Arc<Shared>) -> Router {
    let probed = Arc::clone(shared);
    gantry_rpc::http::probes("session", move || std::future::ready(ready(&probed)))
}

/// Why `/readyz` fails.
#[derive(Debug, thiserror::Error)]
enum NotReady {
    #[error("the machine is shutting down")]
    ShuttingDown,
    #[error("no session with a leader")]
    NoSession,
}

/// An agent is ready while it receives assignments. Its replicas run either way.
fn ready(shared: &Shared) -> Result<(), NotReady> {
    if shared.node_shutdown.has_begun() {
        return Err(NotReady::ShuttingDown);
    }
    match shared.has_session.load(Ordering::Relaxed) {
        true => Ok(()),
        false => Err(NotReady::NoSession),
    }
}
