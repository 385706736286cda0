//! Sends appends over streams that stay open for a few seconds. In a call of its own, each append and each heartbeat would cost
//! both servers its headers, its routing and its tasks.
//!
//! **Invariant:** a stream carries one append at a time, and is used again only after a reply. A failure or a timeout drops it, so a late
//! reply is never taken for that of another append.
//! **Invariant:** a stream is opened only after a reply has offered it, because 0.1.0 has no such method.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use gantry_model::{DurationMs, ServerId};
use gantry_proto::internal::raft_client::RaftClient;
use gantry_proto::internal::{AppendReply, AppendRequest};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

/// How long the leader uses a stream. Appends then move to the connection that has replaced a retired one.
pub const STREAM_USE_MAX: DurationMs = DurationMs::secs(10);

/// The right to send appends to one server over a stream, which the first of them opens.
pub struct Lane {
    /// The server's address when it made the offer.
    address: String,
    /// On the monotonic clock.
    expires_at: DurationMs,
    stream: Option<Stream>,
}

struct Stream {
    requests: mpsc::Sender<AppendRequest>,
    replies: Streaming<AppendReply>,
}

impl Lane {
    /// Accepts the offer of the server at `address`. `now` is on the monotonic clock.
    pub fn new(address: String, now: DurationMs) -> Self {
        Self {
            address,
            expires_at: now + STREAM_USE_MAX,
            stream: None,
        }
    }

    /// Sends an append and waits for its reply. `client` is called only to open the stream.
    ///
    /// # Errors
    /// Returns the status that has ended the stream.
    pub async fn append(
        &mut self,
        request: AppendRequest,
        client: impl FnOnce() -> RaftClient<Channel>,
    ) -> Result<AppendReply, Status> {
        let stream = match &mut self.stream {
            Some(stream) => {
                // If the stream has ended, its replies have the reason.
                let _ = stream.requests.try_send(request);
                stream
            }
            None => self.stream.insert(Stream::open(client(), request).await?),
        };
        let reply = stream.replies.message().await?;
        reply.ok_or_else(|| Status::unavailable("the server has ended the stream of appends"))
    }
}

impl Stream {
    async fn open(mut client: RaftClient<Channel>, first: AppendRequest) -> Result<Self, Status> {
        let (requests, queued) = mpsc::channel(1);
        requests.try_send(first).expect("a new channel has room");
        let replies = client.stream_appends(ReceiverStream::new(queued)).await?.into_inner();
        Ok(Self { requests, replies })
    }
}

/// The lanes that carry no append now. A server has several, because heartbeats do not wait for entries.
#[derive(Default)]
pub struct IdleLanes(Mutex<BTreeMap<ServerId, Vec<Lane>>>);

impl IdleLanes {
    /// Takes a lane to the server at its current address. `now` is on the monotonic clock.
    pub fn take(&self, server: ServerId, address: &str, now: DurationMs) -> Option<Lane> {
        let mut idle = self.lock();
        let lanes = idle.get_mut(&server)?;
        lanes.retain(|lane| lane.address == address && now < lane.expires_at);
        lanes.pop()
    }

    /// Returns a lane whose append has been answered.
    pub fn put(&self, server: ServerId, lane: Lane) {
        self.lock().entry(server).or_default().push(lane);
    }

    /// Drops the lanes to a server that has failed, since it may come back with another release.
    pub fn clear(&self, server: ServerId) {
        self.lock().remove(&server);
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<ServerId, Vec<Lane>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVER: ServerId = ServerId(2);
    const ADDRESS: &str = "10.0.0.2:7600";

    fn one_lane() -> IdleLanes {
        let lanes = IdleLanes::default();
        lanes.put(SERVER, Lane::new(ADDRESS.to_string(), DurationMs::ZERO));
        lanes
    }

    #[test]
    fn a_lane_carries_one_append_at_a_time_to_the_server_that_has_offered_it() {
        let lanes = one_lane();
        assert!(lanes.take(ServerId(3), ADDRESS, DurationMs::ZERO).is_none());
        assert!(lanes.take(SERVER, ADDRESS, DurationMs::ZERO).is_some());
        assert!(lanes.take(SERVER, ADDRESS, DurationMs::ZERO).is_none());
    }

    #[test]
    fn a_lane_ends_with_its_time_a_change_of_address_or_a_failure() {
        assert!(one_lane().take(SERVER, ADDRESS, STREAM_USE_MAX).is_none());
        assert!(one_lane().take(SERVER, "10.0.0.9:7600", DurationMs::ZERO).is_none());
        let lanes = one_lane();
        lanes.clear(SERVER);
        assert!(lanes.take(SERVER, ADDRESS, DurationMs::ZERO).is_none());
    }
}
