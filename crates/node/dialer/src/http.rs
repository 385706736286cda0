//! HTTP clients whose connections the dialer opens, with TLS for https URLs. They run in the caller's process, so an agent uses a
//! [`Fetcher`](crate::Fetcher) instead.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper::Uri;
use hyper::body::Body;
use hyper_util::client::legacy;
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tower::Service;

use crate::{ConnectError, Dialer, Scheme, Target};

/// Idle connections are kept for this long. Load balancers close theirs after 60 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(50);

/// An HTTP client for requests with bodies of type `B`. Dialers must not share one, because its idle connections are not checked again.
pub type HttpClient<B> = legacy::Client<Connector, B>;

/// Opens the connections of an [`HttpClient`].
#[derive(Debug, Clone)]
pub struct Connector {
    /// Opens the TCP connections.
    pub dialer: Dialer,
    /// Applies to https URLs.
    pub tls: Arc<ClientConfig>,
    /// Timeout for name resolution, TCP and TLS.
    pub timeout: Duration,
}

impl Connector {
    /// Returns a client with a pool of these connections.
    #[must_use]
    pub fn into_client<B>(self) -> HttpClient<B>
    where
        B: Body + Send,
        B::Data: Send,
    {
        legacy::Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .build(self)
    }

    async fn connect(self, uri: Uri) -> Result<TokioIo<Stream>, ConnectError> {
        let connected = tokio::time::timeout(self.timeout, self.open(&uri)).await;
        let connected = connected.unwrap_or(Err(ConnectError::Timeout(self.timeout.as_secs())));
        connected.map(TokioIo::new)
    }

    async fn open(&self, uri: &Uri) -> Result<Stream, ConnectError> {
        let target = Target::of(uri)?;
        let tcp = self.dialer.connect(&target).await?;
        if target.scheme == Scheme::Http {
            return Ok(match self.dialer.proxies().proxy_for_target(&target) {
                None => Stream::Plain(tcp),
                Some(_) => Stream::Proxied(tcp),
            });
        }
        let name = ServerName::try_from(target.host).map_err(|error| ConnectError::Tls(error.to_string()))?;
        let tls = TlsConnector::from(self.tls.clone()).connect(name, tcp).await;
        Ok(Stream::Tls(Box::new(tls.map_err(handshake_error)?)))
    }
}

pub(crate) fn handshake_error(error: io::Error) -> ConnectError {
    let tls = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    match tls {
        // A plain HTTP server's reply to a ClientHello is not a valid TLS record.
        Some(rustls::Error::InvalidMessage(_)) => ConnectError::PlainHttp,
        Some(tls) => ConnectError::Tls(tls.to_string()),
        None => ConnectError::Tls(format!("handshake interrupted: {error}")),
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Stream>;
    type Error = ConnectError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        Box::pin(self.clone().connect(uri))
    }
}

/// A connection to a server.
#[derive(Debug)]
pub enum Stream {
    /// A plain connection.
    Plain(TcpStream),
    /// A plain connection to a proxy, which expects absolute URLs.
    Proxied(TcpStream),
    /// A TLS connection, which may pass through a tunnel.
    Tls(Box<TlsStream<TcpStream>>),
}

impl Connection for Stream {
    fn connected(&self) -> Connected {
        Connected::new().proxy(matches!(self, Self::Proxied(_)))
    }
}

impl AsyncRead for Stream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) | Self::Proxied(stream) => Pin::new(stream).poll_read(context, buffer),
            Self::Tls(stream) => Pin::new(stream).poll_read(context, buffer),
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) | Self::Proxied(stream) => Pin::new(stream).poll_write(context, data),
            Self::Tls(stream) => Pin::new(stream).poll_write(context, data),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) | Self::Proxied(stream) => Pin::new(stream).poll_write_vectored(context, slices),
            Self::Tls(stream) => Pin::new(stream).poll_write_vectored(context, slices),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Self::Plain(stream) | Self::Proxied(stream) => stream.is_write_vectored(),
            Self::Tls(stream) => stream.is_write_vectored(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) | Self::Proxied(stream) => Pin::new(stream).poll_flush(context),
            Self::Tls(stream) => Pin::new(stream).poll_flush(context),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) | Self::Proxied(stream) => Pin::new(stream).poll_shutdown(context),
            Self::Tls(stream) => Pin::new(stream).poll_shutdown(context),
        }
    }
}
