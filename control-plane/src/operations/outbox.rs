//! The queue between the task of a gRPC stream and its response.
//!
//! **Invariant:** a message counts against the caller's share until the response takes it, from where the limiter counts it.

use std::pin::Pin;

use futures::{Stream, StreamExt};
use gantry_model::ApiError;
use gantry_rpc::limiter::{Reservation, Share};
use gantry_rpc::status::from_error;
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::current_call::Call;

/// Messages take about this multiple of their encoded size.
const DECODED_FACTOR: usize = 3;

/// The sending side.
#[derive(Clone)]
pub struct Outbox<T> {
    sender: mpsc::Sender<Result<(T, Reservation), Status>>,
    share: Share,
}

impl<T: Message + 'static> Outbox<T> {
    /// Creates a queue of `capacity` messages for the current call.
    pub fn new(capacity: usize) -> (Self, ResponseStream<T>) {
        let (sender, receiver) = mpsc::channel::<Result<(T, Reservation), Status>>(capacity);
        let share = Call::current_share();
        let outbox = Self { sender, share };
        let messages = ReceiverStream::new(receiver).map(|queued| queued.map(|(message, _)| message));
        (outbox, Box::pin(messages))
    }

    /// Counts messages of this encoded size that the task holds.
    pub fn reserve(&self, encoded_bytes: usize) -> Result<Reservation, ApiError> {
        self.share.reserve(DECODED_FACTOR * encoded_bytes)
    }

    /// Queues a message, and returns whether the client is still connected.
    pub async fn send(&self, message: T) -> Result<bool, ApiError> {
        let reservation = self.reserve(message.encoded_len())?;
        Ok(self.sender.send(Ok((message, reservation))).await.is_ok())
    }

    /// Ends the stream with an error, unless the client has disconnected.
    pub async fn fail(&self, error: &ApiError) {
        self.fail_with(from_error(error)).await;
    }

    /// Like [`Self::fail`], with a status.
    pub async fn fail_with(&self, status: Status) {
        let _ = self.sender.send(Err(status)).await;
    }

    /// Completes when the client has disconnected.
    pub async fn closed(&self) {
        self.sender.closed().await;
    }
}

/// A tonic response stream.
pub type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;
