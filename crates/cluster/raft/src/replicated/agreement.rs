//! This server's part in proving that the servers agree: its checksum, and the check of the leader's log against its own.

use std::io;
use std::time::Duration;

use gantry_model::ServerId;
use tokio::task::spawn_blocking;

use crate::checksum::Checksum;
use crate::replicated::Inner;
use crate::types::{LogId, Vote};
use crate::wire::{AppendRequest, SnapshotHeader};
use crate::{HandleError, Replicated};

/// Evidence that this server's state is not that of the majority.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Divergence {
    /// The states differ after the entry with this index, and perhaps earlier.
    pub index: u64,
    /// A server of the majority.
    pub peer: ServerId,
}

impl Replicated {
    /// Returns the checksum of the state after the entry `index`. Returns `None` if this server does not apply the entry within
    /// `timeout`, or no longer knows the changes since. It then knows them for any later index.
    ///
    /// # Errors
    /// Fails if an object cannot be encoded.
    pub async fn checksum_at(&self, index: u64, timeout: Duration) -> io::Result<Option<Checksum>> {
        if !self.inner.wait_applied(index, timeout).await {
            return Ok(None);
        }
        let feed = self.inner.feed.clone();
        let checksum = spawn_blocking(move || feed.checksums.at(index)).await??;
        Ok(Some(checksum).filter(|checksum| checksum.index == index))
    }

    /// Accepts the leader's finding that a majority, which includes `peer`, has another checksum than `own`. It has no effect unless
    /// that is the last checksum of this server, which may have been rebuilt in the meantime.
    pub async fn report_minority(&self, own: Checksum, peer: ServerId) {
        let feed = self.inner.feed.clone();
        if spawn_blocking(move || feed.checksums.last()).await.ok().flatten() == Some(own) {
            self.inner
                .divergence
                .send_replace(Some(Divergence { index: own.index, peer }));
        }
    }

    /// Completes when this server is known to differ from the majority. It accepts no entries from then on.
    pub async fn diverged(&self) -> Divergence {
        let mut receiver = self.inner.divergence.subscribe();
        let found = receiver.wait_for(Option::is_some).await.ok().and_then(|found| *found);
        found.expect("this handle keeps the sender")
    }
}

impl Inner {
    /// Refuses an append that contradicts an entry that this server has applied, or that is from a second leader of its term. Raft rules
    /// out both, unless a server has voted after it lost data without a trace. Openraft would replace the entry but keep its effect on
    /// the state, and would ignore the second leader for good.
    pub fn check_history(&self, request: &AppendRequest) -> Result<(), HandleError> {
        let (applied, vote) = self.metrics(|metrics| (metrics.last_applied, metrics.vote));
        let own = vote.leader_id;
        let leader = request.vote.leader_id;
        let index = match applied {
            // A deposed leader may have entries that were never committed.
            Some(_) if leader.term < own.term => None,
            Some(applied) if vote.committed && leader.term == own.term && leader != own => Some(applied.index),
            Some(applied) => self.contradicted_index(request, applied),
            None => None,
        };
        self.refuse_if_diverged(index, request.vote)
    }

    /// Like [`Self::check_history`], for a snapshot that ends in a later term but at an index that this server has applied.
    pub fn check_snapshot(&self, header: &SnapshotHeader) -> Result<(), HandleError> {
        let (applied, term) = self.metrics(|metrics| (metrics.last_applied, metrics.current_term));
        let both = header
            .meta
            .last_log_id
            .zip(applied)
            .filter(|_| header.vote.leader_id.term >= term);
        let contradiction = both.filter(|(theirs, own)| theirs > own && theirs.index <= own.index);
        self.refuse_if_diverged(contradiction.map(|(theirs, _)| theirs.index), header.vote)
    }

    /// Records the index, if any, at which a leader contradicts this server. Fails once one has.
    fn refuse_if_diverged(&self, index: Option<u64>, leader: Vote) -> Result<(), HandleError> {
        if let Some(index) = index {
            let peer = ServerId(leader.leader_id.voted_for);
            self.divergence.send_replace(Some(Divergence { index, peer }));
        }
        match *self.divergence.borrow() {
            Some(divergence) => Err(HandleError::Diverged(divergence.index)),
            None => Ok(()),
        }
    }

    /// Compares the last applied entry that the request names. By Raft's log matching property, it stands for all earlier ones.
    fn contradicted_index(&self, request: &AppendRequest, applied: LogId) -> Option<u64> {
        let entries = request.entries.iter().map(|entry| entry.log_id);
        let named = request.prev_log_id.into_iter().chain(entries);
        let theirs = named.take_while(|id| id.index <= applied.index).last()?;
        let own = if theirs.index == applied.index {
            applied
        } else {
            // Raft reports an unreadable entry when it needs it.
            self.database.upgrade()?.tables.id_at(theirs.index).ok()??
        };
        (own != theirs).then_some(theirs.index)
    }
}
