//! The queue between the task of a gRPC stream and its response.
//!
//! **Invariant:** a message counts against the caller's share until the response takes it, from where the limiter counts it.

use std::pin::Pin;

use futures::{Stream, StreamExt};
use gantry_rpc::limiter::{Reservation, Share};
use gantry_rpc::status::from_error;
use gantry_rpc::task;
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::context::current_call::Call;

/// Messages take about this multiple of their encoded size.
const DECODED_FACTOR: usize = 3;

/// The sending side.
pub struct Outbox<T> {
    sender: mpsc::Sender<Result<(T, Reservation), Status>>,
    share: Share,
}

impl<T: Message + 'static> Outbox<T> {
    /// Runs the task of the current call's stream until it ends or the client disconnects. Its error follows the queued messages.
    pub fn spawn<F>(capacity: usize, produce: impl FnOnce(Self) -> F) -> ResponseStream<T>
    where
        F: Future<Output = Result<(), Status>> + Send + 'static,
    {
        let (sender, receiver) = mpsc::channel::<Result<(T, Reservation), Status>>(capacity);
        let producing = produce(Self {
            sender: sender.clone(),
            share: Call::current_share(),
        });
        task::spawn(async move {
            let ended = tokio::select! {
                () = sender.closed() => return,
                ended = producing => ended,
            };
            if let Err(status) = ended {
                // The client may have disconnected.
                let _ = sender.send(Err(status)).await;
            }
        });
        Box::pin(ReceiverStream::new(receiver).map(|queued| queued.map(|(message, _)| message)))
    }

    /// Counts messages of this encoded size that the task holds.
    pub fn reserve(&self, encoded_bytes: usize) -> Result<Reservation, Status> {
        let reserved = self.share.reserve(DECODED_FACTOR * encoded_bytes);
        reserved.map_err(|error| from_error(&error))
    }

    /// Queues a message.
    pub async fn send(&self, message: T) -> Result<(), Status> {
        let reservation = self.reserve(message.encoded_len())?;
        let sent = self.sender.send(Ok((message, reservation))).await;
        sent.map_err(|_| Status::cancelled("the client has disconnected"))
    }
}

/// A tonic response stream.
pub type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;
