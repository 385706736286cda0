//! Fast failover. A leader whose connections close has usually died, so an election starts as soon as its lease
//! expires.
//!
//! Otherwise servers wait for their election timeout on top of the lease, since a silent leader may only be slow.
//!
//! **Invariant:** no leader is elected before the old leader's lease expires. This server waits that long after the
//! leader's last message, and the others withhold their votes during their own lease periods.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::recovery::Stage;
use crate::{Replicated, clock};

/// Delay between two candidates, so that the first usually wins; an election takes a few milliseconds.
const STAGGER: Duration = Duration::from_millis(100);

/// Allows for other servers having received the leader's last message slightly later.
const MARGIN: Duration = Duration::from_millis(20);

impl Replicated {
    /// Handles the closing of the leader's connection to this server. Starts an election unless a leader makes contact
    /// again.
    pub async fn on_leader_disconnect(&self) {
        let inner = &self.inner;
        let appends = inner.appends_received.load(Ordering::Relaxed);
        let lease = clock::real(Duration::from_millis(inner.options.election_max_ms));
        tokio::time::sleep(lease + MARGIN + STAGGER * self.servers_before()).await;
        if inner.appends_received.load(Ordering::Relaxed) != appends || inner.recovery.stage() != Stage::Complete {
            return;
        }
        tracing::info!("the leader disconnected and has not returned; starting an election");
        // Fails only if Raft has stopped, in which case no election is needed.
        let _ = inner.raft.trigger().elect(true).await;
    }

    /// Returns the number of servers that may start an election before this one.
    fn servers_before(&self) -> u32 {
        let members = self.members();
        let others = members.voters().filter(|voter| Some(voter.id) != members.leader);
        let before = others.filter(|voter| voter.id < self.inner.options.id);
        u32::try_from(before.count()).unwrap_or(u32::MAX)
    }
}
