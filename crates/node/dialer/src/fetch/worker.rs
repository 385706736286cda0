//! The worker of one connection: speaks TLS and HTTP on a socket that it was given.

use std::io;
use std::os::fd::AsFd;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use gantry_worker::{Confine, frame};
use hyper::Request;
use hyper::body::{Body, Bytes, Frame, SizeHint};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::mpsc;
use tokio::task::{JoinError, JoinSet};
use tokio_rustls::TlsConnector;

use super::protocol::{
    self, ACCEPTED, CONNECTED, DATA, FAILED, LAST_DATA, NOT_TLS, RESPONSE, RESPONSE_WITHOUT_BODY, TLS, read, write,
};
use super::tls;
use crate::http::handshake_error;
use crate::{ConnectError, Stream, with_sources};

/// The name of the job.
pub const JOB: &str = "fetch";

/// The client closes an idle connection sooner, but only while its runtime runs, which that of a blocking caller does not between requests.
const REQUEST_WAIT_MAX: Duration = Duration::from_secs(15);

/// Runs the job in a worker process, whose standard output is the connection, until that is closed.
///
/// # Errors
/// Fails if the process cannot be confined, or the agent has exited.
pub fn run(confine: Confine) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let channel = gantry_worker::channel()?;
        channel.set_nonblocking(true)?;
        let channel = UnixStream::from_std(channel)?;
        let tcp = TcpStream::from_std(io::stdout().as_fd().try_clone_to_owned()?.into())?;
        // AWS-LC looks for devices when it is first used, and aborts if that fails in an unexpected way.
        let random = rustls::crypto::aws_lc_rs::default_provider().secure_random;
        random.fill(&mut [0]).map_err(|_| io::Error::other("no randomness"))?;
        gantry_worker::enter(confine)?;
        serve(channel, tcp).await
    })
}

pub(super) async fn serve(mut channel: UnixStream, tcp: TcpStream) -> io::Result<()> {
    let stream = match read(&mut channel).await? {
        (TLS, settings) => handshake(tcp, &settings).await,
        _ => Ok(Stream::Plain(tcp)),
    };
    let served = match stream {
        Ok(stream) => serve_requests(&mut channel, stream).await,
        Err(ConnectError::PlainHttp) => return write(&mut channel, NOT_TLS, &[]).await,
        Err(error) => Err(io::Error::other(error.to_string())),
    };
    match served {
        Ok(()) => Ok(()),
        Err(error) => write(&mut channel, FAILED, error.to_string().as_bytes()).await,
    }
}

async fn handshake(tcp: TcpStream, settings: &[u8]) -> Result<Stream, ConnectError> {
    let (name, config) = tls::decode(settings).map_err(|error| ConnectError::Tls(error.to_string()))?;
    let connected = TlsConnector::from(config).connect(name, tcp).await;
    Ok(Stream::Tls(Box::new(connected.map_err(handshake_error)?)))
}

async fn serve_requests(channel: &mut UnixStream, stream: Stream) -> io::Result<()> {
    let (mut sender, connection) = http1::handshake::<_, Upload>(TokioIo::new(stream))
        .await
        .map_err(http_error)?;
    let mut driver = JoinSet::new();
    driver.spawn(connection);
    write(channel, CONNECTED, &[]).await?;
    loop {
        let (_, head) = tokio::select! {
            biased;
            ended = driver.join_next() => return Err(cause(ended, io::Error::other("the server closed the connection"))),
            () = tokio::time::sleep(REQUEST_WAIT_MAX) => return Ok(()),
            request = read(channel) => request?,
        };
        match serve_request(channel, &mut sender, &head).await {
            Ok(0) => {}
            // The rest of the body must not be taken for a request.
            Ok(_) => return Ok(()),
            Err(error) => return Err(cause(driver.try_join_next(), error)),
        }
    }
}

/// Prefers the error that has ended the connection, such as the TLS alert for a missing client certificate.
fn cause(ended: Option<Result<hyper::Result<()>, JoinError>>, otherwise: io::Error) -> io::Error {
    match ended {
        Some(Ok(Err(error))) => http_error(error),
        _ => otherwise,
    }
}

/// Returns how many bytes of the request's body were left unread when the response ended.
async fn serve_request(channel: &mut UnixStream, sender: &mut SendRequest<Upload>, head: &[u8]) -> io::Result<u64> {
    let request = protocol::decode_request(head)?;
    sender.ready().await.map_err(http_error)?;
    write(channel, ACCEPTED, &[]).await?;
    let mut remaining = *request.body();
    let (chunks, body) = Upload::new(remaining);
    let request = request.map(|_| body);
    let (mut reader, mut writer) = channel.split();
    tokio::select! {
        biased;
        Err(error) = receive_body(&mut reader, chunks, &mut remaining) => return Err(error),
        relayed = relay(sender, request, &mut writer) => relayed?,
    }
    Ok(remaining)
}

async fn receive_body(
    reader: &mut (impl AsyncRead + Unpin),
    chunks: mpsc::Sender<Bytes>,
    remaining: &mut u64,
) -> io::Result<()> {
    while *remaining > 0 {
        let (_, chunk) = read(reader).await?;
        *remaining = remaining.checked_sub(chunk.len() as u64).ok_or_else(frame::invalid)?;
        if chunks.send(chunk.into()).await.is_err() {
            break;
        }
    }
    Ok(())
}

/// Sends a request to the server, and its response to the client.
async fn relay(
    sender: &mut SendRequest<Upload>,
    request: Request<Upload>,
    writer: &mut (impl AsyncWrite + Unpin),
) -> io::Result<()> {
    let response = sender.send_request(request).await.map_err(http_error)?;
    let head = protocol::encode_response(&response);
    let mut body = response.into_body();
    if body.is_end_stream() {
        return write(writer, RESPONSE_WITHOUT_BODY, &head).await;
    }
    write(writer, RESPONSE, &head).await?;
    loop {
        let next = std::future::poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await;
        let Some(next) = next else {
            return write(writer, LAST_DATA, &[]).await;
        };
        // Trailers are ignored.
        let data = next.map_err(http_error)?.into_data().unwrap_or_default();
        // A client that knows the size stops reading here, and can still use the connection again.
        if body.is_end_stream() {
            return write(writer, LAST_DATA, &data).await;
        }
        if !data.is_empty() {
            write(writer, DATA, &data).await?;
        }
    }
}

fn http_error(error: hyper::Error) -> io::Error {
    io::Error::other(with_sources(&error))
}

/// The body of a request, as it arrives from the client.
pub(super) struct Upload {
    chunks: mpsc::Receiver<Bytes>,
    remaining: u64,
}

impl Upload {
    pub(super) fn new(remaining: u64) -> (mpsc::Sender<Bytes>, Self) {
        let (sender, chunks) = mpsc::channel(1);
        (sender, Self { chunks, remaining })
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let Some(chunk) = std::task::ready!(self.chunks.poll_recv(context)) else {
            return Poll::Ready(None);
        };
        self.remaining -= chunk.len() as u64;
        Poll::Ready(Some(Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.remaining == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.remaining)
    }
}
