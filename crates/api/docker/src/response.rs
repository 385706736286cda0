//! Responses with JSON and with streams. The head of a stream is sent at once, and its source is polled only while the client reads.

use std::io;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{FutureExt, Stream, StreamExt, TryStreamExt, future, stream};
use hyper::StatusCode;
use hyper::header::CONTENT_TYPE;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use crate::error::Result;

const JSON: &str = "application/json";

/// Returns a 200 with a JSON body.
pub(crate) fn json(body: &impl Serialize) -> Response {
    ([(CONTENT_TYPE, JSON)], line(body)).into_response()
}

/// Returns a 201 with a JSON body.
pub(crate) fn created(body: &impl Serialize) -> Response {
    (StatusCode::CREATED, json(body)).into_response()
}

/// Returns a response without a body.
pub(crate) fn empty(status: StatusCode) -> Response {
    status.into_response()
}

/// Returns a 200 with a stream of bytes. An error aborts the connection, so that the client does not take the body for complete.
pub(crate) fn stream(
    content_type: &'static str,
    chunks: impl Stream<Item = Result<Bytes>> + Send + 'static,
) -> Response {
    let chunks = chunks.map_err(|error| io::Error::other(error.message)).boxed();
    ([(CONTENT_TYPE, content_type)], Body::from_stream(chunks)).into_response()
}

/// Returns a 200 with a line of JSON for each message. An error becomes the last line, in the form of Docker's progress messages.
pub(crate) fn json_lines(messages: impl Stream<Item = Result<Value>> + Send + 'static) -> Response {
    let lines = stream::unfold(Some(messages.boxed()), |messages| async move {
        let mut messages = messages?;
        let (message, rest) = match messages.next().await? {
            Ok(message) => (message, Some(messages)),
            Err(error) => (
                json!({"errorDetail": {"message": error.message}, "error": error.message}),
                None,
            ),
        };
        Some((Ok(line(&message)), rest))
    });
    self::stream(JSON, lines)
}

/// Returns the stream of what `producer` sends, followed by its error. Dropping the stream cancels the producer.
pub(crate) fn produce<T, F>(producer: impl FnOnce(Sender<T>) -> F) -> BoxStream<'static, Result<T>>
where
    T: Send + 'static,
    F: Future<Output = Result<()>> + Send + 'static,
{
    let (sender, mut receiver) = mpsc::channel(1);
    let producing = producer(Sender(sender.clone())).boxed();
    let running = async move {
        if let Err(error) = producing.await {
            drop(sender.send(Err(error)).await);
        }
    };
    let running = running.into_stream().filter_map(|()| future::ready(None));
    stream::select(stream::poll_fn(move |context| receiver.poll_recv(context)), running).boxed()
}

/// The sending end of [`produce`].
#[derive(Clone)]
pub(crate) struct Sender<T>(mpsc::Sender<Result<T>>);

impl<T> Sender<T> {
    /// Waits until the client has read the previous item.
    pub(crate) async fn send(&self, item: T) {
        // Without a receiver, the producer has been cancelled.
        drop(self.0.send(Ok(item)).await);
    }
}

/// Returns JSON followed by a newline.
pub(crate) fn line(message: &impl Serialize) -> Bytes {
    let mut bytes = serde_json::to_vec(message).expect("the API's types have only strings as keys");
    bytes.push(b'\n');
    bytes.into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Error;

    #[tokio::test]
    async fn the_error_of_a_producer_follows_its_messages() {
        let messages = produce(|sender| async move {
            sender.send(json!(1)).await;
            sender.send(json!(2)).await;
            Err(Error::invalid("no"))
        });
        let body = axum::body::to_bytes(json_lines(messages).into_body(), usize::MAX).await;
        assert_eq!(
            body.unwrap(),
            "1\n2\n{\"errorDetail\":{\"message\":\"no\"},\"error\":\"no\"}\n"
        );
    }
}
