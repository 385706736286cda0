//! The cluster API client. It selects a server automatically and decodes messages into model types.

mod access;
pub(crate) mod calls;
mod cluster;
mod events;
mod forward;
mod keys;
mod kubernetes;
mod login;
mod objects;
mod query;
mod servers;
mod volumes;
mod watch;

use std::time::Duration;

use gantry_env::{Env, System};
use gantry_model::object::Role;
use gantry_model::{ApiError, Cause, DurationMs, ErrorCode, Timestamp};
use gantry_pki::{AccessSecret, KeyRequest, Peer};
use gantry_proto::api::Empty;
use gantry_proto::api::cluster_client::ClusterClient;
use gantry_rpc::renewal::Authority;
use gantry_rpc::{Bearer, BearerChannel, Credentials, Idempotency, RetryPolicy, ServerPool, WithLimits, status};
use tonic::{Response, Status, Streaming};

use crate::context::session::Target;
use crate::context::{self, Config, Context};

pub use self::cluster::ProjectDirectory;
pub use self::events::EventWatch;
pub use self::kubernetes::{KubernetesRequest, KubernetesResponse};
pub use self::query::{Listed, Query};
pub use self::watch::{Update, Watch};
/// Maximum time that certificate renewal may delay [`Client::open`].
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum time that server discovery may delay [`Client::open`].
const SERVERS_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for diagnosing a broken stream.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(2);

/// How a watch reconnects. The timeout covers an election and the restart of a single server.
const RECONNECT: RetryPolicy = RetryPolicy {
    timeout: DurationMs::secs(60),
    on_retry: |_| {},
};

/// Delay after a watch breaks, in case its server accepts the next one and fails again.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);

/// The object of a [`stream_error`] for which the peer sent no error details.
const STREAM_PEER: &str = "server";

/// A cluster API client. Clones share its connections.
#[derive(Clone)]
pub struct Client {
    pool: ServerPool,
    bearer: Bearer,
    /// Whether roles limit what the credentials allow.
    is_user: bool,
}

impl Client {
    /// Creates a client with the bearer token of the environment, or else with the session or identity of the context. Renews that
    /// identity if it is past half its lifetime, refreshes a stale server list, and follows a CA rotation.
    ///
    /// # Errors
    /// Fails if there is no usable context.
    pub async fn open(config: impl Into<Config>) -> Result<Self, ApiError> {
        let config: &Config = &config.into();
        if let Some(secret) = context::access_token()? {
            return Self::with_token(config, &secret);
        }
        if Target::read(config).is_some() {
            return Self::with_session(config);
        }
        let (identity, servers) = Context::load(config)?;
        let is_user = identity.role == Role::User;
        let due = identity.peer().is_ok_and(|peer| is_renewal_due(&peer, System.now()));
        let credentials = Credentials::new(identity)?;
        let pool = ServerPool::new(servers, credentials.clone());
        if due {
            // The old certificate is still valid, so a failure is ignored and the next client retries.
            let _ = tokio::time::timeout(RENEWAL_TIMEOUT, renew(config, &credentials, &pool)).await;
        }
        let is_stale = Context::is_stale(config, System.now());
        let is_rotating = credentials.identity().roots().is_ok_and(|roots| roots.len() > 1);
        if is_stale || is_rotating {
            // A failure is ignored, because a rotation waits for this identity and names it.
            let dir = config.read_dir_path();
            let trust = keys::sync_context(&credentials, &dir, &pool);
            let servers = async { is_stale && refresh_servers(config, &pool).await.is_ok() };
            let refreshing = async { tokio::join!(trust, servers) };
            let _ = tokio::time::timeout(SERVERS_TIMEOUT, refreshing).await;
        }
        let bearer = Bearer::default();
        Ok(Self { pool, bearer, is_user })
    }

    /// Creates a client that authenticates with a bearer token.
    ///
    /// # Errors
    /// Fails if the CA certificate or the servers are unknown.
    pub fn with_token(config: &Config, secret: &AccessSecret) -> Result<Self, ApiError> {
        Ok(Self {
            bearer: Bearer::new(secret),
            ..Self::anonymous(config)?
        })
    }

    /// Creates a client without credentials.
    ///
    /// # Errors
    /// Fails if the CA certificate or the servers are unknown.
    pub fn anonymous(config: &Config) -> Result<Self, ApiError> {
        let roots = config.roots()?;
        Self::pinned(Context::servers(config)?, &roots)
    }

    /// Returns a client for a currently reachable server, for calls whose input cannot be resent.
    ///
    /// # Errors
    /// Fails if no server is reachable.
    pub async fn connect(&self) -> Result<ClusterClient<BearerChannel>, ApiError> {
        Ok(ClusterClient::new(self.channel().await?).with_limits())
    }

    /// Returns a channel to a currently reachable server.
    ///
    /// # Errors
    /// Fails if no server is reachable.
    pub async fn channel(&self) -> Result<BearerChannel, ApiError> {
        Ok(self.bearer.attach(self.pool.connect_any().await?))
    }
}

/// Returns whether the certificate is past half its lifetime but still valid for renewal.
fn is_renewal_due(peer: &Peer, now: Timestamp) -> bool {
    let half = Timestamp(peer.not_before.0 + peer.not_after.since(peer.not_before).0 / 2);
    now >= half && now < peer.not_after
}

/// Renews the user's certificate and updates the saved server addresses.
async fn renew(config: &Config, credentials: &Credentials, pool: &ServerPool) -> Result<(), ApiError> {
    let request = KeyRequest::generate()?;
    let reply = pool.renew(request.csr_der.clone()).await?;
    let identity = request.into_identity(&reply.certificate_pem, &reply.ca_pem)?;
    let context = Context {
        cluster: reply.cluster_name,
        servers: reply.servers,
    };
    context.save_in(&config.read_dir_path(), &identity)?;
    credentials.replace(identity)?;
    Ok(())
}

/// Refreshes the saved server list, because clients are not notified of membership changes.
async fn refresh_servers(config: &Config, pool: &ServerPool) -> Result<(), ApiError> {
    let status = |channel: tonic::transport::Channel| async move {
        ClusterClient::new(channel).with_limits().cluster_status(Empty {}).await
    };
    let reply = pool.call(Idempotency::Idempotent, status).await?;
    Context::from_status(&reply).update_servers(config);
    Ok(())
}

/// Returns whether an error concerns the server rather than the request.
fn is_transient(error: &ApiError) -> bool {
    matches!(error.code, ErrorCode::Unavailable | ErrorCode::Timeout) || status::is_overloaded(error)
}

/// Returns the next message of a watch, or `None` if it can be resumed on another connection.
async fn receive<T>(stream: &mut Streaming<T>) -> Result<Option<T>, ApiError> {
    match stream.message().await {
        Ok(message) => Ok(message),
        Err(status) if is_transient(&stream_error(&status)) => Ok(None),
        Err(status) => Err(stream_error(&status)),
    }
}

/// Returns the next message of a stream, or `None` at its end.
///
/// # Errors
/// Fails if the peer reports an error, or the connection breaks.
pub async fn next_message<T>(stream: &mut Streaming<T>) -> Result<Option<T>, ApiError> {
    stream.message().await.map_err(|status| stream_error(&status))
}

/// Returns the reply to a call that was sent to one peer.
///
/// # Errors
/// Fails if the peer reports an error, or the connection breaks.
pub fn reply_of<T>(response: Result<Response<T>, Status>) -> Result<T, ApiError> {
    response
        .map(Response::into_inner)
        .map_err(|status| stream_error(&status))
}

/// Converts the status of a broken or rejected stream into an error.
pub fn stream_error(status: &Status) -> ApiError {
    let error = status::to_error(status, STREAM_PEER);
    match error.code == ErrorCode::Unavailable && !status::is_from_peer(status) {
        true => error.caused_by(Cause::StreamBroken),
        false => error,
    }
}

/// Replaces a broken-stream error with the cluster's authorization error, if the cluster now rejects this identity.
/// Revocation closes connections without a status, so only a new request reveals the reason.
pub async fn diagnose(config: impl Into<Config>, error: ApiError) -> ApiError {
    if !error.is(&Cause::StreamBroken) {
        return error;
    }
    match tokio::time::timeout(DIAGNOSIS_TIMEOUT, probe(config.into())).await {
        Ok(Err(denied)) if denied.code == ErrorCode::Denied => denied,
        _ => error,
    }
}

/// Sends a request that needs no permission. Succeeds if there are no credentials to check.
async fn probe(config: Config) -> Result<(), ApiError> {
    let Ok(client) = Client::open(config).await else {
        return Ok(());
    };
    client.who_am_i().await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_is_renewed_in_the_second_half_of_its_lifetime() {
        let peer = Peer {
            role: Role::Admin,
            id: "0123456789abc".to_string(),
            not_before: Timestamp(1000),
            not_after: Timestamp(3000),
        };
        let due: Vec<bool> = [1000, 1999, 2000, 2999, 3000]
            .map(|now| is_renewal_due(&peer, Timestamp(now)))
            .to_vec();
        assert_eq!(due, [false, false, true, true, false]);
    }
}
