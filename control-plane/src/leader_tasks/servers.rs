//! Notifies the open sessions when the servers change. Otherwise an agent could not fail over to a server that joined after its session
//! was opened.

use std::sync::Arc;
use std::time::Duration;

use crate::context::Context;
use crate::context::term::TermHandle;
use crate::context::watch_engine::until_newer;

/// Delay between a log entry and the next check of the membership.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Interval between checks for unreachable followers. A change costs a message to each node.
const REACHABILITY_INTERVAL: Duration = Duration::from_secs(10);

/// Keeps [`TermHandle::servers`] and [`TermHandle::unreachable`] up to date until the term ends.
pub async fn publish_servers(context: Arc<Context>, term: Arc<TermHandle>) {
    tokio::join!(publish_addresses(&context, &term), publish_unreachable(&context, &term));
}

/// Lets agents move their spare connections away from a follower that hangs, which they cannot detect themselves.
async fn publish_unreachable(context: &Context, term: &TermHandle) {
    loop {
        tokio::time::sleep(REACHABILITY_INTERVAL).await;
        let mut servers = context.raft.members().servers;
        servers.retain(|server| server.reachable == Some(false));
        let addresses: Arc<Vec<String>> = Arc::new(servers.into_iter().map(|server| server.address).collect());
        if term.unreachable.swap(addresses.clone()) != addresses {
            term.servers.send_modify(|_| {});
        }
    }
}

async fn publish_addresses(context: &Context, term: &TermHandle) {
    loop {
        let revision = context.raft.shared_state().revision();
        let servers = context.raft.members().servers;
        let addresses: Vec<String> = servers.into_iter().map(|server| server.address).collect();
        let has_changed = *term.servers.borrow() != addresses;
        if has_changed {
            term.servers.send_replace(addresses);
        }
        until_newer(context, revision).await;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
