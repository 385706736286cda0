//! Briefly delays an `AppendEntries` that only advances the commit index, so that the next entry can carry the commit
//! index instead. One write usually triggers another (a service creates its replicas), which would otherwise queue
//! behind a round trip that no client is waiting for.
//!
//! **Invariant:** a request is dropped only in favour of one that starts at the same log position.

use std::pin::Pin;
use std::time::Duration;

use futures::stream::Peekable;
use futures::{Stream, StreamExt};
use openraft::raft::AppendEntriesRequest;
use tokio::sync::watch;

use crate::types::TypeConfig;
use crate::write_batcher::PAUSE_MAX;

/// About twice the time that a leader takes to follow one entry with the next.
pub const LINGER: Duration = Duration::from_millis(2);

/// An append with this many entries shows concurrent writers, whose next batch follows after a pause.
const BATCH_ENTRIES_MIN: usize = 3;

type Append = AppendEntriesRequest<TypeConfig>;

struct CommitCoalescer<S: Stream> {
    requests: Peekable<S>,
    awaited_index: watch::Receiver<u64>,
    linger: Duration,
    /// Whether the last request was a batch.
    is_batching: bool,
    /// The commit index last sent to the follower; `None` before the first request, which may be a heartbeat.
    sent_commit: Option<u64>,
}

/// Returns the requests to one follower without redundant commit-only appends. Nothing is delayed until the follower
/// has been sent the commit of `awaited_index`.
pub fn coalesce_commits(
    requests: impl Stream<Item = Append> + Unpin,
    awaited_index: watch::Receiver<u64>,
    linger: Duration,
) -> impl Stream<Item = Append> {
    let coalesce_commits = CommitCoalescer {
        requests: requests.peekable(),
        awaited_index,
        linger,
        is_batching: false,
        sent_commit: None,
    };
    futures::stream::unfold(coalesce_commits, |mut coalesce_commits| async {
        Some((coalesce_commits.next().await?, coalesce_commits))
    })
}

impl<S: Stream<Item = Append> + Unpin> CommitCoalescer<S> {
    async fn next(&mut self) -> Option<Append> {
        let mut request = self.requests.next().await?;
        if let Some(sent_commit) = self.sent_commit.filter(|_| request.entries.is_empty()) {
            let position = (request.vote, request.prev_log_id);
            let successor = Pin::new(&mut self.requests).next_if(|next| (next.vote, next.prev_log_id) == position);
            // The batch is applied before the pause begins.
            let pause = if self.is_batching {
                2 * PAUSE_MAX
            } else {
                Duration::ZERO
            };
            tokio::select! {
                biased;
                next = successor => request = next.unwrap_or(request),
                _ = self.awaited_index.wait_for(|awaited_index| *awaited_index > sent_commit) => {}
                () = tokio::time::sleep(self.linger + pause) => {}
            }
        }
        self.is_batching = request.entries.len() >= BATCH_ENTRIES_MIN;
        self.sent_commit = Some(request.leader_commit.map_or(0, |committed| committed.index));
        Some(request)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::{FutureExt, stream};
    use openraft::entry::RaftEntry as _;

    use super::*;
    use crate::types::{Entry, Vote};

    const FOREVER: Duration = Duration::from_secs(3600);

    /// Coalesces requests, each given as a commit index and the number of entries that follow it.
    fn sent(
        requests: Vec<(u64, u64)>,
        awaited_index: watch::Receiver<u64>,
        linger: Duration,
    ) -> impl Stream<Item = (u64, usize)> {
        let id = |index| openraft::testing::log_id::<TypeConfig>(1, 1, index);
        let requests = stream::iter(requests).map(move |(committed, count)| Append {
            vote: Vote::new_committed(1, 1),
            prev_log_id: Some(id(committed)),
            leader_commit: Some(id(committed)),
            entries: (1..=count)
                .map(|offset| Entry::new_blank(id(committed + offset)))
                .collect(),
        });
        let sent = coalesce_commits(requests.chain(stream::pending()), awaited_index, linger);
        sent.map(|request| {
            (
                request.leader_commit.expect("commit index is set").index,
                request.entries.len(),
            )
        })
    }

    #[tokio::test]
    async fn commit_only_append_is_replaced_only_by_its_successor() {
        let awaited_index = watch::Sender::new(0);
        let sent = sent(
            vec![(1, 0), (1, 1), (2, 0), (2, 1), (3, 0), (7, 1), (8, 0)],
            awaited_index.subscribe(),
            LINGER,
        );
        let sent: Vec<_> = sent.take(6).collect().await;
        assert_eq!(sent, [(1, 0), (1, 1), (2, 1), (3, 0), (7, 1), (8, 0)]);
    }

    #[tokio::test]
    async fn waiting_follower_is_notified_immediately() {
        let awaited_index = watch::Sender::new(1);
        let mut sent = pin!(sent(vec![(1, 1), (2, 0)], awaited_index.subscribe(), FOREVER));
        assert_eq!(sent.next().await, Some((1, 1)));
        assert_eq!(sent.next().now_or_never(), None);
        awaited_index.send_replace(2);
        assert_eq!(sent.next().now_or_never(), Some(Some((2, 0))));
    }
}
