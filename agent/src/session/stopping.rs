//! What is left of a session while the agent stops: its heartbeats.
//!
//! Open calls, starts of containers and saves can delay the agent's exit by more than a lease. The next agent continues that lease, so
//! it is renewed until then.
//!
//! **Invariant:** nothing else is sent or applied. A task that is being cancelled reports no failure, and no assignment is acknowledged.

use gantry_model::DurationMs;
use gantry_proto::internal::{Heartbeat, server_message};
use gantry_rpc::session::{SessionLink, SessionLoss};
use gantry_runtime::since_boot_ms;

use crate::node::context::Shared;

/// Renews the lease until the session is lost.
pub(super) async fn keep_lease(shared: &Shared, link: &mut SessionLink) -> SessionLoss {
    let lease = DurationMs(link.welcome().lease_ms);
    let renew = shared.cluster_view.load().is_leased();
    let mut heartbeats = tokio::time::interval(link.heartbeat_interval().to_std());
    loop {
        tokio::select! {
            _ = heartbeats.tick() => {
                if let Err(loss) = link.heartbeat(Heartbeat { sent_ms: since_boot_ms(), renew }) {
                    return loss;
                }
            }
            message = link.receive() => match message {
                // The supervisor no longer fences replicas, so an expired lease must stay so for the shims and the next agent.
                Ok(server_message::Message::Renewed(renewed)) if shared.lease.is_held() => {
                    shared.lease.renew(renewed.acked_ms, lease);
                }
                Ok(_) => {}
                Err(loss) => return loss,
            },
        }
    }
}
