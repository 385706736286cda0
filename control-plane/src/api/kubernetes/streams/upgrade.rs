//! Upgrades a request to a WebSocket (RFC 6455) or to SPDY/3.1, and moves the bytes of the connection.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::extract::Request as HttpRequest;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::{SinkExt, StreamExt, future};
use gantry_kube_objects::Status;
use gantry_rpc::limiter::Reservation;
use gantry_rpc::task;
use hyper::header::{CONNECTION, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, UPGRADE};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper::{HeaderMap, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::io::AsyncWriteExt;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};
use tokio_util::io::{InspectReader, ReaderStream};
use tokio_util::sync::CancellationToken;

use super::QUEUE_MAX;
use super::channels::{CHUNK_BYTES, Connection};
use super::protocol::{Encoding, Protocol, Protocols};
use crate::api::kubernetes::response::retryable;
use crate::context::current_call::Call;

/// Upgraded connections of one server. Each holds two file descriptors, and the listener no longer counts it.
const SESSIONS_MAX: usize = 1024;

/// Maximum size of a WebSocket message. kubectl sends 32 KiB; libraries send what their caller writes at once.
const MESSAGE_BYTES_MAX: usize = 4 << 20;

/// What a WebSocket queues for its client: more than any output of an agent, which has at most 256 KiB.
const WRITE_BUFFER_BYTES_MAX: usize = 512 << 10;

/// How long an idle WebSocket waits before a heartbeat. kubectl gives up after 61 s without one, and its own pings are not read
/// while a container does not read its input.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(15);

/// How long one direction may continue after the other has ended. Closing a socket with unread data discards what it has not sent.
const LINGER: Duration = Duration::from_secs(5);

/// The name of WebSocket in the header `Upgrade`.
pub const WEBSOCKET: &str = "websocket";
const SPDY: &str = "SPDY/3.1";
const SPDY_PROTOCOL: &str = "x-stream-protocol-version";

/// Limits the upgraded connections.
pub struct Sessions(Arc<Semaphore>);

/// A request that can be upgraded.
pub struct Upgrade {
    pub protocol: Protocol,
    is_websocket: bool,
    response: Response,
    upgraded: OnUpgrade,
    permit: OwnedSemaphorePermit,
}

impl Default for Sessions {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(SESSIONS_MAX)))
    }
}

impl Sessions {
    /// Selects the first of the client's protocols that is supported.
    pub fn negotiate(&self, mut http: HttpRequest, protocols: &Protocols) -> Result<Upgrade, Status> {
        let required = || Status::bad_request("Upgrade request required");
        let upgraded = http.extensions_mut().remove::<OnUpgrade>().ok_or_else(required)?;
        let headers = http.headers();
        let is_websocket = asks_for(headers, WEBSOCKET);
        let (protocol, response) = match headers.get(SEC_WEBSOCKET_KEY) {
            Some(key) if is_websocket => {
                let protocol = select(headers, SEC_WEBSOCKET_PROTOCOL.as_str(), protocols.websocket)?;
                let accept = [(SEC_WEBSOCKET_ACCEPT, derive_accept_key(key.as_bytes()))];
                let chosen = (!protocol.name.is_empty()).then_some([(SEC_WEBSOCKET_PROTOCOL, protocol.name)]);
                (protocol, (accept, chosen, [(UPGRADE, WEBSOCKET)]).into_response())
            }
            _ if !is_websocket && asks_for(headers, SPDY) => {
                let protocol = select(headers, SPDY_PROTOCOL, protocols.spdy)?;
                (
                    protocol,
                    [("upgrade", SPDY), (SPDY_PROTOCOL, protocol.name)].into_response(),
                )
            }
            _ => return Err(required()),
        };
        Ok(Upgrade {
            protocol,
            is_websocket,
            response,
            upgraded,
            permit: self.admit()?,
        })
    }

    /// Counts an upgraded connection until the permit is dropped.
    pub fn admit(&self) -> Result<OwnedSemaphorePermit, Status> {
        self.0.clone().try_acquire_owned().map_err(|_| {
            let message =
                format!("this server already has {SESSIONS_MAX} sessions of exec, attach, port-forward and proxies");
            retryable(Status::new(429, "TooManyRequests", message))
        })
    }
}

/// Returns whether a request asks for an upgrade to this protocol.
pub fn asks_for(headers: &HeaderMap, name: &str) -> bool {
    listed(headers, UPGRADE.as_str()).any(|protocol| protocol.eq_ignore_ascii_case(name))
}

/// Iterates over the comma-separated values of a header.
pub fn listed<'a>(headers: &'a HeaderMap, name: &'a str) -> impl Iterator<Item = &'a str> {
    let values = headers.get_all(name).into_iter();
    values
        .flat_map(|value| value.to_str().unwrap_or_default().split(','))
        .map(str::trim)
}

fn select(headers: &HeaderMap, name: &str, supported: &[Protocol]) -> Result<Protocol, Status> {
    let implied = (!headers.contains_key(name)).then_some("");
    let mut offers = listed(headers, name).chain(implied);
    let found = offers.find_map(|offered| supported.iter().find(|own| own.name == offered));
    found.copied().ok_or_else(|| {
        let names = supported.iter().map(|own| own.name);
        let names: Vec<&str> = names.filter(|own| !own.is_empty()).collect();
        Status::bad_request(format!("the header {name} must offer {}", names.join(" or ")))
    })
}

impl Upgrade {
    /// Returns the response, and runs `session` once the client has received it.
    pub fn start<F>(self, session: impl FnOnce(Connection) -> F + Send + 'static) -> Response
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let Self {
            protocol,
            is_websocket,
            response,
            upgraded,
            permit,
        } = self;
        let memory = Call::current_share().empty_reservation();
        task::spawn(async move {
            let Ok(socket) = upgraded.await else { return };
            let (received, incoming) = mpsc::channel(1);
            let (outgoing, to_send) = mpsc::channel(QUEUE_MAX);
            let mut running = task::spawn(session(Connection::new(protocol.framing, incoming, outgoing)));
            match is_websocket {
                true => transfer_messages(TokioIo::new(socket), protocol.encoding, memory, received, to_send).await,
                false => transfer_bytes(TokioIo::new(socket), received, to_send).await,
            }
            // The session may still be delivering the last input.
            let _ = tokio::time::timeout(LINGER, &mut running).await;
            running.abort();
            drop(permit);
        });
        (StatusCode::SWITCHING_PROTOCOLS, [(CONNECTION, "Upgrade")], response).into_response()
    }
}

/// `memory` grows to the largest message so far, because the read buffer does. The session ends if that does not fit.
async fn transfer_messages(
    socket: TokioIo<Upgraded>,
    encoding: Encoding,
    mut memory: Reservation,
    received: mpsc::Sender<Bytes>,
    mut to_send: mpsc::Receiver<Bytes>,
) {
    let config = WebSocketConfig::default()
        .read_buffer_size(CHUNK_BYTES)
        // Replies to pings accumulate there while the client does not read.
        .max_write_buffer_size(WRITE_BUFFER_BYTES_MAX)
        .max_message_size(Some(MESSAGE_BYTES_MAX))
        .max_frame_size(Some(MESSAGE_BYTES_MAX));
    let message_bytes = &AtomicUsize::new(0);
    let exhausted = CancellationToken::new();
    let socket = InspectReader::new(socket, |data: &[u8]| {
        let bytes = message_bytes.fetch_add(data.len(), Ordering::Relaxed) + data.len();
        if memory.grow_to(2 * bytes).is_err() {
            exhausted.cancel();
        }
    });
    let socket = WebSocketStream::from_raw_socket(socket, Role::Server, Some(config)).await;
    let (mut sink, mut stream) = socket.split();
    let reading = async move {
        while let Some(Ok(message)) = stream.next().await {
            if message.is_binary() || message.is_text() {
                message_bytes.store(0, Ordering::Relaxed);
                let Some(bytes) = encoding.decode(message.into_data()) else {
                    return;
                };
                // What arrives after the session has ended is discarded.
                drop(received.send(bytes).await);
            }
        }
    };
    let writing = async move {
        loop {
            let message = match tokio::time::timeout(HEARTBEAT_INTERVAL, to_send.recv()).await {
                Ok(Some(bytes)) => encoding.encode(bytes),
                Ok(None) => return sink.send(Message::Close(Some(normal_closure()))).await,
                Err(_) => Message::Pong(Bytes::new()),
            };
            sink.send(message).await?;
        }
    };
    exhausted.run_until_cancelled(run_both(reading, writing)).await;
}

fn normal_closure() -> CloseFrame {
    CloseFrame {
        code: 1000.into(),
        reason: "".into(),
    }
}

async fn transfer_bytes(socket: TokioIo<Upgraded>, received: mpsc::Sender<Bytes>, mut to_send: mpsc::Receiver<Bytes>) {
    let (reader, mut writer) = tokio::io::split(socket);
    let reading = async move {
        let mut stream = ReaderStream::with_capacity(reader, CHUNK_BYTES);
        while let Some(Ok(bytes)) = stream.next().await {
            drop(received.send(bytes).await);
        }
    };
    let writing = async move {
        while let Some(bytes) = to_send.recv().await {
            writer.write_all(&bytes).await?;
            writer.flush().await?;
        }
        writer.shutdown().await?;
        io::Result::Ok(())
    };
    run_both(reading, writing).await;
}

/// Runs both directions until one ends, and then the other for at most [`LINGER`].
async fn run_both(reading: impl Future, writing: impl Future) {
    let reading = std::pin::pin!(async { drop(reading.await) });
    let writing = std::pin::pin!(async { drop(writing.await) });
    let ((), other) = future::select(reading, writing).await.factor_first();
    let _ = tokio::time::timeout(LINGER, other).await;
}
