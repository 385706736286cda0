//! Outgoing connections: one lazy channel per member, which reconnects after a failure.
//!
//! A connection to an agent that cannot be made directly goes through a [reverse tunnel](crate::reverse_tunnel).

use std::collections::HashMap;
use std::io;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::FutureExt;
use gantry_model::object::Role;
use gantry_model::{ApiError, NodeId, ServerId};
use gantry_pki::{Peer, SERVER_NAME, member_name};
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use rustls::{CertificateError, ClientConfig};
use tokio::io::AsyncBufReadExt;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;
use tonic::transport::{Channel, Endpoint};

use crate::ledger::lock;
use crate::limits::{
    CONNECT_TIMEOUT, CONNECTION_WINDOW_BYTES, KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT, LOG_WINDOW_BYTES,
    RELAY_CONNECTION_WINDOW_BYTES, RELAY_STREAM_WINDOW_BYTES, STREAM_WINDOW_BYTES, STREAMS_MAX,
    USER_STREAM_WINDOW_BYTES,
};
use crate::liveness::MonitoredStream;
use crate::reverse_tunnel::{DIRECT_HEAD_START, Fallback, ReverseTunnel, TunnelOpener};
use crate::{ConnectFailure, Credentials, CredentialsError, Revocations, tls};

/// Maximum number of cached channels, far above any cluster's size. Beyond it, all are dropped and recreated on demand.
const CACHED_MAX: usize = 8192;

/// The peer that a connection must reach, as asserted by its certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Remote {
    /// Any server of the cluster.
    AnyServer,
    /// A specific server.
    Server(ServerId),
    /// The agent of a specific node.
    Agent(NodeId),
}

impl Remote {
    /// Returns the name that the peer's certificate must have.
    #[must_use]
    pub fn certificate_name(&self) -> String {
        match self {
            Self::AnyServer => SERVER_NAME.to_string(),
            Self::Server(id) => member_name(Role::Server, &id.to_string()),
            Self::Agent(id) => member_name(Role::Agent, &id.to_string()),
        }
    }

    /// For messages: `server 10.0.0.1:7600`.
    #[must_use]
    pub fn object(&self, address: &str) -> String {
        match self {
            Self::AnyServer | Self::Server(_) => format!("server {address}"),
            Self::Agent(_) => format!("agent {address}"),
        }
    }
}

/// Returns the TLS configuration for a new connection.
type ConfigSource = Arc<dyn Fn() -> Arc<ClientConfig> + Send + Sync>;

/// Channels to members, shared by the whole process. Creating a channel requires a tokio runtime.
#[derive(Clone)]
pub struct Channels {
    config: ConfigSource,
    revocations: Revocations,
    cached: Arc<Mutex<HashMap<(String, Remote), Channel>>>,
    spare: Arc<SpareConnections>,
    fallback: Option<Arc<Fallback>>,
}

impl Channels {
    /// Creates a cache whose channels present the current credentials on each connection.
    #[must_use]
    pub fn new(credentials: Credentials) -> Self {
        Self {
            revocations: credentials.revocations().clone(),
            config: Arc::new(move || credentials.client_config()),
            cached: Arc::default(),
            spare: Arc::default(),
            fallback: None,
        }
    }

    /// Creates a cache whose channels present no certificate, and accept the members of the CAs with the given digests.
    ///
    /// # Errors
    /// Fails if TLS cannot be configured.
    pub fn anonymous(ca_digests: &[gantry_pki::CaDigest]) -> Result<Self, CredentialsError> {
        let config = Arc::new(tls::pinned_config(ca_digests).map_err(|error| CredentialsError::Ca(error.to_string()))?);
        Ok(Self {
            config: Arc::new(move || config.clone()),
            revocations: Revocations::default(),
            cached: Arc::default(),
            spare: Arc::default(),
            fallback: None,
        })
    }

    /// Returns an empty cache whose channels accept the same members, but present no certificate.
    pub(crate) fn without_certificate(&self) -> Self {
        let config = self.config.clone();
        Self {
            config: Arc::new(move || Arc::new(tls::without_certificate(&config()))),
            revocations: self.revocations.clone(),
            cached: Arc::default(),
            spare: Arc::default(),
            fallback: None,
        }
    }

    /// Makes the channels to agents use a reverse tunnel if a direct connection fails.
    #[must_use]
    pub fn with_tunnels(self, opener: impl TunnelOpener) -> Self {
        Self {
            fallback: Some(Arc::new(Fallback::new(Box::new(opener)))),
            ..self
        }
    }

    /// Returns the channel to a member at `host:port`. It connects on first use and reconnects after each failure.
    #[must_use]
    pub fn channel(&self, address: &str, remote: Remote) -> Channel {
        let mut cached = self.cached.lock().unwrap_or_else(PoisonError::into_inner);
        if cached.len() >= CACHED_MAX {
            cached.clear();
        }
        cached
            .entry((address.to_string(), remote))
            .or_insert_with(|| {
                let mut target = self.target(address, remote);
                target.spare = (remote == Remote::AnyServer).then(|| self.spare.clone());
                target.channel(endpoint())
            })
            .clone()
    }

    /// Returns whether there is an open, unused connection to a server.
    pub(crate) fn has_spare(&self, address: &str) -> bool {
        let Some(stream) = self.spare.take(address) else {
            return false;
        };
        self.spare.insert(address, stream);
        true
    }

    /// Keeps an unused connection to a server, which its channel takes when it next connects.
    pub(crate) async fn keep_spare(&self, address: &str) -> Result<(), ConnectFailure> {
        if !self.has_spare(address) {
            let target = self.target(address, Remote::AnyServer);
            let stream = target.connect_directly(&AtomicBool::new(false)).await?;
            self.spare.insert(address, Box::new(stream));
        }
        Ok(())
    }

    /// Closes the unused connections to all other servers.
    pub(crate) fn retain_spare(&self, kept: &[String]) {
        lock(&self.spare.0).retain(|address, _| kept.contains(address));
    }

    /// Returns a channel with a connection of its own, which closes when the channel is dropped.
    #[must_use]
    pub fn uncached(&self, address: &str, remote: Remote) -> Channel {
        self.target(address, remote).channel(endpoint())
    }

    /// Like [`Channels::uncached`], but never through a reverse tunnel, for a call to an agent that cannot have a session.
    #[must_use]
    pub fn direct_channel(&self, address: &str, remote: Remote) -> Channel {
        let mut target = self.target(address, remote);
        target.fallback = None;
        target.channel(endpoint())
    }

    /// Like [`Channels::uncached`], for streams that are passed on to a user, who may stop reading them.
    #[must_use]
    pub fn user_channel(&self, address: &str, remote: Remote) -> Channel {
        self.with_windows(address, remote, USER_STREAM_WINDOW_BYTES, 4)
    }

    /// Like [`Channels::user_channel`], for many logs. Some may be left unread while the others are read.
    #[must_use]
    pub fn log_channel(&self, address: &str, remote: Remote) -> Channel {
        self.with_windows(address, remote, LOG_WINDOW_BYTES, STREAMS_MAX)
    }

    /// Returns a channel whose connection has room for the windows of this many streams.
    fn with_windows(&self, address: &str, remote: Remote, window_bytes: u32, streams: u32) -> Channel {
        let endpoint = endpoint()
            .initial_stream_window_size(window_bytes)
            .initial_connection_window_size(streams * window_bytes);
        self.target(address, remote).channel(endpoint)
    }

    /// Like [`Channels::uncached`], but accepts a revoked server, in order to report the revocation to it. Its replies must not be trusted.
    #[must_use]
    pub fn to_revoked(&self, address: &str, server: ServerId) -> Channel {
        let mut target = self.target(address, Remote::Server(server));
        target.revocations = Revocations::default();
        target.channel(endpoint())
    }

    /// Returns a new channel for relayed agent sessions. It has its own connection, which the peer serves like that of an agent, so
    /// that Raft never queues behind it.
    #[must_use]
    pub fn relay_channel(&self, address: &str, remote: Remote) -> Channel {
        let endpoint = endpoint()
            .initial_stream_window_size(RELAY_STREAM_WINDOW_BYTES)
            .initial_connection_window_size(RELAY_CONNECTION_WINDOW_BYTES);
        self.target(address, remote).offering(tls::ALPN_AGENT).channel(endpoint)
    }

    /// Returns a new channel to a server for one reverse tunnel.
    pub(crate) fn tunnel_channel(&self, address: &str) -> Channel {
        let target = self.target(address, Remote::AnyServer);
        target.offering(tls::ALPN_TUNNEL).channel(endpoint())
    }

    fn target(&self, address: &str, remote: Remote) -> Target {
        Target {
            address: address.to_string(),
            remote,
            config: self.config.clone(),
            revocations: self.revocations.clone(),
            fallback: self.fallback.clone(),
            spare: None,
        }
    }

    /// Returns the revocation list of this process.
    #[must_use]
    pub fn revocations(&self) -> &Revocations {
        &self.revocations
    }

    /// Drops the channels to an address that is no longer used.
    pub fn forget(&self, address: &str) {
        let mut cached = self.cached.lock().unwrap_or_else(PoisonError::into_inner);
        cached.retain(|(known, _), _| known != address);
    }

    /// Connects once and disconnects, to check whether the member is reachable directly.
    ///
    /// # Errors
    /// Returns the connection failure.
    pub async fn probe(&self, address: &str, remote: Remote) -> Result<(), ConnectFailure> {
        let target = self.target(address, remote);
        target.connect_directly(&AtomicBool::new(false)).await.map(drop)
    }
}

/// Returns a channel without a client certificate, to a server whose CA is pinned.
pub(crate) fn pinned(address: &str, ca_digest: gantry_pki::CaDigest) -> Result<Channel, rustls::Error> {
    let config = Arc::new(tls::pinned_config(&[ca_digest])?);
    let target = Target {
        address: address.to_string(),
        remote: Remote::AnyServer,
        config: Arc::new(move || config.clone()),
        revocations: Revocations::default(),
        fallback: None,
        spare: None,
    };
    Ok(target.channel(endpoint()))
}

fn endpoint() -> Endpoint {
    // The connector holds the real target; this URI only becomes the `:authority` of requests.
    Endpoint::from_static("http://gantry")
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
}

type Transport = Either<MonitoredStream, ReverseTunnel>;

/// Connections on which nothing has been sent since the TLS handshake, by the address of their server.
#[derive(Default)]
struct SpareConnections(Mutex<HashMap<String, Box<TlsStream<Transport>>>>);

impl SpareConnections {
    fn insert(&self, address: &str, stream: Box<TlsStream<Transport>>) {
        lock(&self.0).insert(address.to_string(), stream);
    }

    /// Takes the connection to a server if it is still open.
    fn take(&self, address: &str) -> Option<Box<TlsStream<Transport>>> {
        let mut stream = lock(&self.0).remove(address)?;
        let received = stream.fill_buf().now_or_never();
        let is_open = received.is_none_or(|received| received.is_ok_and(|bytes| !bytes.is_empty()));
        is_open.then_some(stream)
    }
}

/// Where and how a channel connects.
struct Target {
    address: String,
    remote: Remote,
    config: ConfigSource,
    revocations: Revocations,
    fallback: Option<Arc<Fallback>>,
    spare: Option<Arc<SpareConnections>>,
}

impl Target {
    /// Replaces the protocol by which the server recognizes the kind of connection.
    fn offering(self, protocol: &'static [u8]) -> Self {
        let base = self.config.clone();
        let config = move || {
            let mut config = ClientConfig::clone(&base());
            config
                .alpn_protocols
                .retain(|offered| offered.as_slice() != tls::ALPN_AGENT);
            config.alpn_protocols.push(protocol.to_vec());
            Arc::new(config)
        };
        Self {
            config: Arc::new(config),
            ..self
        }
    }

    fn channel(self, endpoint: Endpoint) -> Channel {
        let target = Arc::new(self);
        let connector = tower::service_fn(move |_: tonic::transport::Uri| {
            let target = target.clone();
            async move { target.connect().await.map(TokioIo::new) }
        });
        endpoint.connect_with_connector_lazy(connector)
    }

    async fn connect(&self) -> Result<TlsStream<Transport>, ConnectFailure> {
        if let Some(stream) = self.spare.as_ref().and_then(|spare| spare.take(&self.address)) {
            return Ok(*stream);
        }
        match (self.remote, &self.fallback) {
            (Remote::Agent(node), Some(fallback)) => Box::pin(self.connect_either_way(node, fallback)).await,
            (Remote::Agent(_), None) | (Remote::AnyServer | Remote::Server(_), _) => {
                self.connect_directly(&AtomicBool::new(false)).await
            }
        }
    }

    /// Starts with the way that has worked recently. A direct connection also fails if another machine has the node's private address.
    async fn connect_either_way(
        &self,
        node: NodeId,
        fallback: &Fallback,
    ) -> Result<TlsStream<Transport>, ConnectFailure> {
        let is_accepted = AtomicBool::new(false);
        let mut direct = pin!(self.connect_directly(&is_accepted));
        let mut tunneled = pin!(self.connect_through_tunnel(node, fallback));
        let both_failed = |direct: ConnectFailure, tunnel: ApiError| ConnectFailure::NoTunnel {
            direct: Box::new(direct),
            reason: tunnel.reason,
        };
        if fallback.is_preferred(node) {
            let reason = match tunneled.await {
                Ok(stream) => return Ok(stream),
                Err(reason) => reason,
            };
            fallback.forget(node);
            return direct.await.map_err(|failure| both_failed(failure, reason));
        }
        let delayed = async {
            tokio::time::sleep(DIRECT_HEAD_START).await;
            // A slow handshake is no sign of NAT.
            if is_accepted.load(Ordering::Relaxed) {
                std::future::pending::<()>().await;
            }
            tunneled.as_mut().await
        };
        let first = tokio::select! {
            biased;
            result = &mut direct => Either::Left(result),
            result = delayed => Either::Right(result),
        };
        let stream = match first {
            Either::Left(Ok(stream)) => return Ok(stream),
            Either::Left(Err(failure)) => tunneled.await.map_err(|reason| both_failed(failure, reason))?,
            Either::Right(Ok(stream)) => stream,
            Either::Right(Err(reason)) => return direct.await.map_err(|failure| both_failed(failure, reason)),
        };
        tracing::debug!(%node, address = self.address, "the agent is reachable only through a reverse tunnel");
        fallback.prefer(node);
        Ok(stream)
    }

    /// Sets `is_accepted` once TCP has connected.
    async fn connect_directly(&self, is_accepted: &AtomicBool) -> Result<TlsStream<Transport>, ConnectFailure> {
        let network = |source| ConnectFailure::Network {
            address: self.address.clone(),
            source,
        };
        let connected = within(
            CONNECT_TIMEOUT,
            &self.address,
            TcpStream::connect(self.address.as_str()),
        )
        .await?;
        let stream = connected.map_err(network)?;
        is_accepted.store(true, Ordering::Relaxed);
        stream.set_nodelay(true).map_err(network)?;
        let stream = MonitoredStream::new(stream).map_err(network)?;
        self.handshake(Either::Left(stream)).await
    }

    async fn connect_through_tunnel(
        &self,
        node: NodeId,
        fallback: &Fallback,
    ) -> Result<TlsStream<Transport>, ApiError> {
        let tunnel = fallback.opener.open(node).await?;
        let secured = self.handshake(Either::Right(tunnel)).await;
        secured.map_err(|failure| failure.to_error(""))
    }

    async fn handshake(&self, transport: Transport) -> Result<TlsStream<Transport>, ConnectFailure> {
        let tls = |source| ConnectFailure::Tls {
            address: self.address.clone(),
            expected: self.remote.certificate_name(),
            source,
        };
        let name =
            ServerName::try_from(self.remote.certificate_name()).map_err(|error| tls(io::Error::other(error)))?;
        let handshake = TlsConnector::from((self.config)()).connect(name, transport);
        let stream = within(CONNECT_TIMEOUT, &self.address, handshake).await?.map_err(tls)?;
        let certificate = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
        let peer = certificate.and_then(|certificate| Peer::from_der(certificate).ok());
        if peer.is_some_and(|peer| self.revocations.contains(&peer.id)) {
            return Err(tls(io::Error::other(rustls::Error::from(CertificateError::Revoked))));
        }
        Ok(stream)
    }
}

async fn within<F: Future>(limit: Duration, address: &str, future: F) -> Result<F::Output, ConnectFailure> {
    tokio::time::timeout(limit, future)
        .await
        .map_err(|_| ConnectFailure::Timeout {
            address: address.to_string(),
        })
}
