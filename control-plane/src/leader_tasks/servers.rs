//! Notifies the open sessions when the servers change. Otherwise an agent could not fail over to a server that joined after its session
//! was opened.

use std::sync::Arc;
use std::time::Duration;

use crate::context::Context;
use crate::leader_state::TermHandle;
use crate::watch_engine::until_newer;

/// Delay between a log entry and the next check of the membership.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Keeps [`TermHandle::servers`] up to date until the term ends.
pub async fn publish_servers(context: Arc<Context>, term: Arc<TermHandle>) {
    loop {
        let revision = context.raft.shared_state().revision();
        let servers = context.raft.members().servers;
        let addresses: Vec<String> = servers.into_iter().map(|server| server.address).collect();
        let has_changed = *term.servers.borrow() != addresses;
        if has_changed {
            term.servers.send_replace(addresses);
        }
        until_newer(&context, revision).await;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
