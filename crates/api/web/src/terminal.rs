//! Carries `Cluster.Exec` over a WebSocket (RFC 6455), because gRPC-Web cannot stream requests.
//!
//! Each binary message is one protobuf message. The server's last message is the status, as text.

use std::convert::Infallible;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::channel::mpsc;
use futures::stream::SplitSink;
use futures::{SinkExt, Stream, StreamExt};
use gantry_model::{ApiError, ErrorCode};
use gantry_rpc::status::from_error;
use hyper::StatusCode;
use hyper::header::{CONNECTION, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, UPGRADE};
use hyper::http::request::Parts;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use tokio::time::timeout;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};
use tonic::Status;

use crate::frames::{Messages, framed};
use crate::refusal::status_json;
use crate::session;

const PROTOCOL: &str = "gantry.v1";

/// Open WebSockets of one gateway, and of one user on it.
const TERMINALS_MAX: usize = 1024;
const TERMINALS_PER_USER_MAX: usize = 64;

/// Largest message from a browser. The console sends at most 64 KiB of input in one. With the buffers below, a terminal stays within the
/// 512 KiB that the limiter counts for it.
const MESSAGE_BYTES_MAX: usize = 80 << 10;

/// Room for a message of output, of which agents send at most 32 KiB, and for the replies to pings while the client does not read.
const WRITE_BUFFER_BYTES_MAX: usize = 128 << 10;

const READ_BUFFER_BYTES: usize = 8 << 10;

/// Browsers answer pings by themselves. Common reverse proxies close a connection after 60 s without traffic.
const PING_INTERVAL: Duration = Duration::from_secs(15);

/// A browser that sends nothing, or reads nothing, for this long is gone.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// Time for the first message, as in the limiter. The call is authorized only with that message, so pings do not extend it.
const START_TIMEOUT: Duration = gantry_rpc::CALL_TIMEOUT;

/// How long a browser may take to confirm the close. Closing a socket with unread data discards what it has not sent.
const LINGER: Duration = Duration::from_secs(5);

type Socket = WebSocketStream<TokioIo<Upgraded>>;
type Received = Result<Message, tokio_tungstenite::tungstenite::Error>;

/// The users of the open WebSockets.
#[derive(Default)]
pub(crate) struct Terminals(Mutex<Vec<Weak<str>>>);

/// An accepted handshake.
pub(crate) struct Upgrade {
    accept_key: String,
    upgraded: OnUpgrade,
    /// Counts in [`Terminals`] until it is dropped.
    slot: Arc<str>,
}

impl Terminals {
    /// Checks the handshake and the limits.
    pub(crate) fn accept(&self, head: &mut Parts, user: &str) -> Result<Upgrade, Status> {
        let is_offered = session::protocols(&head.headers).any(|protocol| protocol == PROTOCOL);
        let key = head.headers.get(SEC_WEBSOCKET_KEY).filter(|_| is_offered);
        let Some((key, upgraded)) = key.zip(head.extensions.remove::<OnUpgrade>()) else {
            return Err(invalid(&format!(
                "expected a WebSocket with the subprotocol {PROTOCOL}"
            )));
        };
        Ok(Upgrade {
            accept_key: derive_accept_key(key.as_bytes()),
            upgraded,
            slot: self.reserve(user)?,
        })
    }

    fn reserve(&self, user: &str) -> Result<Arc<str>, Status> {
        let mut open = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        open.retain(|slot| slot.strong_count() > 0);
        let own = open.iter().filter_map(Weak::upgrade).filter(|name| &**name == user);
        if own.count() >= TERMINALS_PER_USER_MAX || open.len() >= TERMINALS_MAX {
            let reason = format!("the limits are {TERMINALS_PER_USER_MAX} per user and {TERMINALS_MAX} per server");
            let error = ApiError::exhausted("terminals", reason);
            return Err(from_error(&error.hint("close a terminal")));
        }
        let slot = Arc::<str>::from(user);
        open.push(Arc::downgrade(&slot));
        Ok(slot)
    }
}

impl Upgrade {
    /// Returns the response to the handshake, and then connects the WebSocket to the call that `call` makes with a request body.
    pub(crate) fn start<F>(self, call: impl FnOnce(Body) -> F + Send + 'static) -> Response
    where
        F: Future<Output = Response> + Send + 'static,
    {
        let upgraded = self.upgraded;
        let slot = self.slot;
        tokio::spawn(async move {
            let Ok(connection) = upgraded.await else { return };
            let (inputs, received) = mpsc::channel::<Bytes>(0);
            let response = call(Body::from_stream(received.map(Ok::<_, Infallible>)));
            run(connection, inputs, response).await;
            drop(slot);
        });
        let headers = [
            (CONNECTION, "Upgrade"),
            (UPGRADE, "websocket"),
            (SEC_WEBSOCKET_PROTOCOL, PROTOCOL),
            (SEC_WEBSOCKET_ACCEPT, self.accept_key.as_str()),
        ];
        (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
    }
}

/// Forwards both directions until one ends, which cancels the call.
async fn run(connection: Upgraded, inputs: mpsc::Sender<Bytes>, response: impl Future<Output = Response>) {
    let config = WebSocketConfig::default()
        .read_buffer_size(READ_BUFFER_BYTES)
        .write_buffer_size(0)
        .max_write_buffer_size(WRITE_BUFFER_BYTES_MAX)
        .max_message_size(Some(MESSAGE_BYTES_MAX))
        .max_frame_size(Some(MESSAGE_BYTES_MAX));
    let socket: Socket = WebSocketStream::from_raw_socket(TokioIo::new(connection), Role::Server, Some(config)).await;
    let (mut sink, mut stream) = socket.split();
    let status = tokio::select! {
        status = forward_input(&mut stream, inputs) => status,
        status = forward_output(&mut sink, response) => status,
    };
    let closing = async {
        let normal = CloseFrame {
            code: 1000.into(),
            reason: "".into(),
        };
        // Both fail if the browser has closed first.
        let _ = sink.send(Message::text(status_json(&status))).await;
        let _ = sink.send(Message::Close(Some(normal))).await;
        while let Some(Ok(_)) = stream.next().await {}
    };
    let _ = timeout(LINGER, closing).await;
}

async fn forward_input(stream: &mut (impl Stream<Item = Received> + Unpin), mut inputs: mpsc::Sender<Bytes>) -> Status {
    let mut received = timeout(START_TIMEOUT, receive(stream)).await.unwrap_or_else(|_| {
        let reason = format!("its first message did not arrive within {} s", START_TIMEOUT.as_secs());
        Err(from_error(&ApiError::new(ErrorCode::Timeout, "WebSocket", reason)))
    });
    loop {
        let message = match received {
            Ok(message) => framed(&message),
            Err(status) => return status,
        };
        // If the call has ended, its output has the reason.
        let _ = inputs.send(message).await;
        received = receive(stream).await;
    }
}

/// Returns the next binary message.
async fn receive(stream: &mut (impl Stream<Item = Received> + Unpin)) -> Result<Bytes, Status> {
    loop {
        match timeout(SILENCE_MAX, stream.next()).await {
            Ok(Some(Ok(Message::Binary(message)))) => return Ok(message),
            Ok(Some(Ok(Message::Ping(_) | Message::Pong(_) | Message::Frame(_)))) => {}
            Ok(Some(Ok(Message::Text(_)))) => return Err(invalid("expected a binary message")),
            Ok(Some(Err(error))) => return Err(invalid(&error.to_string())),
            Ok(Some(Ok(Message::Close(_))) | None) | Err(_) => return Err(disconnected()),
        }
    }
}

async fn forward_output(sink: &mut SplitSink<Socket, Message>, response: impl Future<Output = Response>) -> Status {
    let mut outputs = Messages::of(response.await);
    let mut pings = tokio::time::interval(PING_INTERVAL);
    pings.reset();
    loop {
        let message = tokio::select! {
            _ = pings.tick() => Message::Ping(Bytes::new()),
            output = outputs.receive() => match output {
                Ok(output) => Message::Binary(output),
                Err(status) => return status,
            },
        };
        if !matches!(timeout(SILENCE_MAX, sink.send(message)).await, Ok(Ok(()))) {
            return disconnected();
        }
    }
}

fn invalid(reason: &str) -> Status {
    from_error(&ApiError::invalid("WebSocket", reason))
}

fn disconnected() -> Status {
    Status::cancelled("the browser has disconnected or does not respond")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pings_keep_a_terminal_open_only_after_its_first_message() {
        let outcome = async |first: Message| {
            let pings = futures::stream::repeat(()).then(|()| async {
                tokio::time::sleep(PING_INTERVAL).await;
                Message::Ping(Bytes::new())
            });
            let mut stream = futures::stream::iter([first]).chain(pings).map(Ok).boxed();
            let (inputs, _received) = mpsc::channel(1);
            let ended = timeout(Duration::from_secs(3600), forward_input(&mut stream, inputs)).await;
            ended.ok().map(|status| status.code())
        };
        assert_eq!(outcome(Message::Binary(Bytes::new())).await, None);
        let expected = Some(tonic::Code::DeadlineExceeded);
        assert_eq!(outcome(Message::Ping(Bytes::new())).await, expected);
    }

    #[test]
    fn a_user_at_the_limit_blocks_no_other_user() {
        let terminals = Terminals::default();
        let reserve = |_| terminals.reserve("alice").unwrap();
        let mut open: Vec<_> = (0..TERMINALS_PER_USER_MAX).map(reserve).collect();
        assert!(terminals.reserve("alice").is_err());
        assert!(terminals.reserve("bob").is_ok());
        open.pop();
        assert!(terminals.reserve("alice").is_ok());
    }
}
