//! The receiving side of the transport.

use std::io::Write;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::{Stream, StreamExt};
use gantry_model::ServerId;
use openraft::raft::AppendError;

use crate::replicated::Inner;
use crate::replicated::leader::LeaderRequest;
use crate::replicated::read::ReadIndex;
use crate::snapshot::{Snapshot, SnapshotFile};
use crate::wire::{AppendResponse, Attempt, Request, Response, SnapshotHeader, Vote};
use crate::{HandleError, Replicated};

impl Replicated {
    /// Handles a request that another server sent to the server `to` with [`crate::Transport::call`].
    ///
    /// # Errors
    /// Fails if the request was not processed; see [`HandleError`].
    pub async fn handle(&self, to: ServerId, request: Request) -> Result<Response, HandleError> {
        let inner = &self.inner;
        let raft = &self.inner.raft;
        inner.check_recipient(to)?;
        if let Request::Vote(request) | Request::PreVote(request) = &request
            && let Some(refusal) = inner.withhold_vote(request).await?
        {
            return Ok(Response::Vote(refusal));
        }
        Ok(match request {
            Request::Append(request) => {
                inner.check_history(&request)?;
                inner.appends_received.fetch_add(1, Ordering::Relaxed);
                Response::Append(match raft.append_entries(request).await.map_err(stopped)? {
                    Ok(_) => AppendResponse::Success,
                    Err(AppendError::Conflict { .. }) => AppendResponse::Conflict,
                    Err(AppendError::HigherVote(vote)) => AppendResponse::HigherVote(vote),
                })
            }
            Request::Vote(request) => Response::Vote(raft.vote(request).await.map_err(stopped)?),
            Request::PreVote(request) => Response::Vote(raft.pre_vote(request).await.map_err(stopped)?),
            Request::TransferLeader(request) => {
                Response::TransferLeader(raft.handle_transfer_leader(request).await.map_err(stopped)?)
            }
            Request::Propose(forwarded) => {
                Response::Propose(inner.handle_forwarded(forwarded.request, forwarded.timeout_ms).await)
            }
            Request::ReadIndex(forwarded) => {
                Response::ReadIndex(inner.handle_forwarded(ReadIndex {}, forwarded.timeout_ms).await)
            }
            Request::ChangeMembers(forwarded) => {
                Response::ChangeMembers(inner.handle_forwarded(forwarded.request, forwarded.timeout_ms).await)
            }
        })
    }

    /// Receives a snapshot that another server sent with [`crate::Transport::send_snapshot`], and returns this server's vote. A
    /// stream that ends early is discarded.
    ///
    /// # Errors
    /// Fails if the snapshot was not installed; see [`HandleError`].
    pub async fn handle_snapshot<S>(&self, to: ServerId, header: SnapshotHeader, chunks: S) -> Result<Vote, HandleError>
    where
        S: Stream<Item = Vec<u8>> + Send + Unpin,
    {
        self.inner.check_recipient(to)?;
        self.inner.check_snapshot(&header)?;
        let received = self.inner.receive(&header, chunks).await?;
        let snapshot = Snapshot {
            meta: header.meta,
            snapshot: received,
        };
        let installed = self.inner.raft.install_full_snapshot(header.vote, snapshot).await;
        Ok(installed.map_err(stopped)?.vote)
    }
}

impl Inner {
    /// A server that took over another's address must not respond in its place.
    fn check_recipient(&self, to: ServerId) -> Result<(), HandleError> {
        if let Some(reason) = self.stopped() {
            return Err(HandleError::Stopped(reason));
        }
        if to == self.options.id {
            return Ok(());
        }
        Err(HandleError::OtherServer {
            this: self.options.id,
            expected: to,
        })
    }

    /// Attempts a forwarded request on this server only. A request is never forwarded twice, so it cannot loop.
    async fn handle_forwarded<R: LeaderRequest>(
        &self,
        request: R,
        timeout_ms: u64,
    ) -> Attempt<R::Response, R::Failure> {
        let attempt = request.attempt(self, Duration::from_millis(timeout_ms)).await;
        self.awaited_index.send_replace(self.feed.shared_state().revision());
        attempt
    }

    /// Stores the chunks in a temporary file that is deleted unless it is installed.
    async fn receive<S>(&self, header: &SnapshotHeader, mut chunks: S) -> Result<SnapshotFile, HandleError>
    where
        S: Stream<Item = Vec<u8>> + Send + Unpin,
    {
        let failed = |error: std::io::Error| HandleError::Snapshot(error.to_string());
        let snapshot = self.snapshots.temporary().map_err(failed)?;
        let mut writer = snapshot.writer();
        let mut received = 0;
        while let Some(chunk) = chunks.next().await {
            received += chunk.len() as u64;
            writer = tokio::task::spawn_blocking(move || writer.write_all(&chunk).map(|()| writer))
                .await
                .map_err(|error| failed(error.into()))?
                .map_err(failed)?;
        }
        if received != header.bytes {
            let message = format!("received {received} of {} bytes", header.bytes);
            return Err(HandleError::Snapshot(message));
        }
        let checked = snapshot.clone();
        tokio::task::spawn_blocking(move || {
            writer.finish()?;
            checked.check()
        })
        .await
        .map_err(|error| failed(error.into()))?
        .map_err(failed)?;
        Ok(snapshot)
    }
}

fn stopped<E: std::fmt::Display>(error: E) -> HandleError {
    HandleError::Stopped(error.to_string())
}
