//! Runs the node's part in the elections for floating addresses, and reports those that it holds.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use gantry_model::NodeId;

use crate::node::context::Shared;

/// Never returns.
pub(crate) async fn announce(shared: Arc<Shared>, node: NodeId) {
    let report = |held: Vec<Ipv4Addr>| {
        shared.dynamic_info.send_if_modified(|dynamic_info| {
            let is_changed = dynamic_info.floating_addresses != held;
            if is_changed {
                tracing::info!(?held, "the floating addresses of this node have changed");
                dynamic_info.floating_addresses = held;
            }
            is_changed
        });
    };
    if let Some(announcer) = shared.drivers.network.floating_announcer() {
        announcer
            .run(node, || shared.has_session.load(Ordering::Relaxed), report)
            .await;
    }
    std::future::pending::<()>().await;
}
