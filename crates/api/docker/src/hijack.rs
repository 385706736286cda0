//! Takes a connection over from HTTP, for attach, exec and BuildKit.
//!
//! A client that sends `Upgrade` gets a 101. Any other gets a 200 without a length, and may also write to the connection.

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::{BufMut, Bytes, BytesMut};
use futures::future::{self, BoxFuture};
use futures::{FutureExt, SinkExt, StreamExt, TryStreamExt};
use gantry_rpc::task;
use hyper::header::{CONNECTION, CONTENT_TYPE, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, UPGRADE};
use hyper::upgrade::OnUpgrade;
use hyper::{StatusCode, Version};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::{self, Message};
use tokio_util::io::{CopyToBytes, ReaderStream, SinkWriter, StreamReader};

use crate::error::Result;
use crate::request::Request;

/// The content type of a terminal's output.
pub(crate) const RAW_STREAM: &str = "application/vnd.docker.raw-stream";

/// The content type of output that consists of [frames](frame).
pub(crate) const MULTIPLEXED_STREAM: &str = "application/vnd.docker.multiplexed-stream";

/// What a session may write ahead of a client that has not upgraded its connection.
const PIPE_BYTES: usize = 64 << 10;

/// A stream of bytes in both directions.
pub(crate) trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// A hijacked connection. A client ends its input by closing only that direction, and still reads. Writes must be flushed.
pub(crate) type Connection = Box<dyn Duplex>;

/// What uses a hijacked connection.
pub(crate) type Session = Box<dyn FnOnce(Connection) -> BoxFuture<'static, ()> + Send>;

/// The extension of a request whose listener can give up the connection. It sends the head of the response, and then runs the session.
#[derive(Clone)]
pub(crate) struct Takeover(pub(crate) mpsc::Sender<(String, Session)>);

/// Responds, and runs `session` on the connection. What remains of the request's body is discarded, and is no input.
pub(crate) async fn hijack<F>(
    mut request: Request,
    content_type: &'static str,
    session: impl FnOnce(Connection) -> F + Send + 'static,
) -> Result<Response>
where
    F: Future<Output = ()> + Send + 'static,
{
    request.bytes().await?;
    let session: Session = Box::new(move |connection| session(connection).boxed());
    let protocol = request.header(UPGRADE.as_str()).map(str::to_string);
    let accept = request
        .header(SEC_WEBSOCKET_KEY.as_str())
        .map(|key| derive_accept_key(key.as_bytes()));
    if let Some(Takeover(listener)) = request.head.extensions.remove::<Takeover>() {
        drop(
            listener
                .send((head(protocol.as_deref(), content_type, accept), session))
                .await,
        );
        return std::future::pending().await;
    }
    if let (Some(protocol), Some(upgrade)) = (protocol, request.head.extensions.remove::<OnUpgrade>()) {
        task::spawn(async move {
            if let Ok(upgraded) = upgrade.await {
                session(Box::new(TokioIo::new(upgraded))).await;
            }
        });
        let headers = [
            (CONTENT_TYPE, content_type),
            (CONNECTION, "Upgrade"),
            (UPGRADE, protocol.as_str()),
        ];
        let accept = accept.map(|key| [(SEC_WEBSOCKET_ACCEPT, key)]);
        return Ok((StatusCode::SWITCHING_PROTOCOLS, accept, headers).into_response());
    }
    // hyper gives up only a connection that is upgraded, so this session has no input.
    let (mut output, connection) = tokio::io::duplex(PIPE_BYTES);
    drop(output.shutdown().await);
    task::spawn(session(Box::new(connection)));
    let mut response = (
        [(CONTENT_TYPE, RAW_STREAM)],
        Body::from_stream(ReaderStream::new(output)),
    )
        .into_response();
    // This version has no chunked encoding.
    *response.version_mut() = Version::HTTP_10;
    Ok(response)
}

fn head(protocol: Option<&str>, content_type: &str, accept: Option<String>) -> String {
    let accept = accept
        .map(|key| format!("Sec-WebSocket-Accept: {key}\r\n"))
        .unwrap_or_default();
    match protocol {
        Some(protocol) => format!(
            "HTTP/1.1 101 UPGRADED\r\nContent-Type: {content_type}\r\nConnection: Upgrade\r\nUpgrade: {protocol}\r\n{accept}\r\n"
        ),
        None => format!("HTTP/1.1 200 OK\r\nContent-Type: {RAW_STREAM}\r\n\r\n"),
    }
}

/// Returns a connection whose bytes are the messages of a WebSocket. An empty write is a ping.
pub(crate) fn over_websocket(socket: WebSocketStream<Connection>) -> Connection {
    let (sink, messages) = socket.split();
    let messages = messages.try_filter(|message| future::ready(message.is_binary() || message.is_text()));
    let reader = StreamReader::new(messages.map_ok(Message::into_data).map_err(std::io::Error::other));
    let sink = sink.with(|data: Bytes| {
        let message = if data.is_empty() {
            Message::Ping(data)
        } else {
            Message::Binary(data)
        };
        future::ok::<Message, tungstenite::Error>(message)
    });
    let writer = SinkWriter::new(CopyToBytes::new(sink.sink_map_err(std::io::Error::other)));
    Box::new(tokio::io::join(reader, writer))
}

/// The source of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Output {
    Stdout = 1,
    Stderr = 2,
    /// An error of the daemon, with which the client fails.
    Error = 3,
}

/// Returns a frame of a multiplexed stream.
pub(crate) fn frame(output: Output, data: &[u8]) -> Bytes {
    let mut frame = BytesMut::with_capacity(8 + data.len());
    frame.put_slice(&[output as u8, 0, 0, 0]);
    frame.put_u32(u32::try_from(data.len()).expect("a gRPC message is smaller than 4 GiB"));
    frame.put_slice(data);
    frame.freeze()
}
