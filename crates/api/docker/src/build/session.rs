//! BuildKit's sessions: connections on which the client serves gRPC, so that a build can request files, secrets and credentials.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::task::{Context, Poll};
use std::time::Duration;

use bollard_buildkit_proto::moby::buildkit::secrets::v1::{GetSecretRequest, GetSecretResponse};
use bollard_buildkit_proto::moby::filesync::v1::{CredentialsRequest, CredentialsResponse};
use bollard_buildkit_proto::moby::sshforward::v1::CheckAgentRequest;
use futures::future::{BoxFuture, FutureExt, TryFutureExt};
use futures::stream::{self, BoxStream, StreamExt};
use gantry_model::ApiError;
use gantry_model::build::RegistryAuth;
use hyper::body::Incoming;
use hyper::client::conn::http2::{self, SendRequest};
use hyper::header::{HeaderName, HeaderValue};
use hyper::http::uri::{PathAndQuery, Uri};
use hyper::{HeaderMap, Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use prost::Message;
use tokio::sync::watch;
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status, Streaming};
use tonic_prost::ProstCodec;

use crate::hijack::Connection;

/// How long a build waits for its session, which the client opens at the same time.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// The open sessions by caller and ID, so that a build cannot use the session of another caller.
static SESSIONS: LazyLock<watch::Sender<BTreeMap<(String, String), Session>>> = LazyLock::new(watch::Sender::default);

/// Withdraws a session when its connection closes or is dropped.
struct Offer((String, String));

impl Drop for Offer {
    fn drop(&mut self) {
        SESSIONS.send_modify(|sessions| drop(sessions.remove(&self.0)));
    }
}

/// Offers a connection to the builds of a caller until it closes. `key` is the caller and the session's ID.
///
/// A connection with the key of an open session is closed, because it would receive the output of that session's builds.
pub async fn offer(key: (String, String), connection: Connection) {
    let Ok((session, closed)) = handshake(connection).await else {
        return;
    };
    let is_new = SESSIONS
        .send_if_modified(|sessions| !sessions.contains_key(&key) && sessions.insert(key.clone(), session).is_none());
    if is_new {
        let _offer = Offer(key);
        closed.await;
    }
}

/// Returns a session, and the future that drives its connection. A build that uses the session reports its failure.
fn handshake(connection: Connection) -> BoxFuture<'static, hyper::Result<(Session, BoxFuture<'static, ()>)>> {
    let connecting = http2::handshake::<_, _, Body>(TokioExecutor::new(), TokioIo::new(connection));
    connecting
        .map_ok(|(sender, driver)| (Session(sender), driver.map(drop).boxed()))
        .boxed()
}

/// Waits for a session of the caller.
pub async fn find(caller: &str, id: &str) -> Result<Session, ApiError> {
    let key = (caller.to_string(), id.to_string());
    let mut changes = SESSIONS.subscribe();
    let opening = async {
        loop {
            let session = changes.borrow_and_update().get(&key).cloned();
            if session.is_some() || changes.changed().await.is_err() {
                return session;
            }
        }
    };
    let session = tokio::time::timeout(CONNECT_TIMEOUT, opening).await.ok().flatten();
    session.ok_or_else(|| {
        ApiError::unavailable("build session", "the client did not open it")
            .hint("all connections of a build must reach the same server")
    })
}

/// Makes gRPC calls to a client.
#[derive(Debug, Clone)]
pub struct Session(SendRequest<Body>);

impl tower::Service<Request<Body>> for Session {
    type Response = Response<Incoming>;
    type Error = hyper::Error;
    type Future = BoxFuture<'static, hyper::Result<Response<Incoming>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<hyper::Result<()>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        Box::pin(self.0.send_request(request))
    }
}

/// BuildKit's `CheckPolicyResponse`.
#[derive(Message)]
struct PolicyReply {
    /// An encoded decision. The one that allows has no fields.
    #[prost(bytes = "vec", optional, tag = "1")]
    decision: Option<Vec<u8>>,
}

/// Converts the failure of a call to the client.
pub fn client_error(status: Status) -> ApiError {
    ApiError::unavailable("build client", status.message())
}

impl Session {
    /// Starts a call. Clients send their response headers only with their first message.
    pub async fn open<I, O>(
        &self,
        path: &'static str,
        metadata: Vec<(&'static str, Vec<String>)>,
        messages: BoxStream<'static, I>,
    ) -> Result<Streaming<O>, Status>
    where
        I: Message + 'static,
        O: Message + Default + 'static,
    {
        let mut request = tonic::Request::new(messages);
        let headers = encode(metadata).ok_or_else(|| Status::invalid_argument("too many patterns"))?;
        *request.metadata_mut() = MetadataMap::from_headers(headers);
        let mut client = tonic::client::Grpc::with_origin(self.clone(), Uri::from_static("http://session"));
        let path = PathAndQuery::from_static(path);
        // Boxing avoids a failure to infer that the future is `Send`.
        let call: BoxFuture<'_, _> = Box::pin(client.streaming(request, path, ProstCodec::<I, O>::default()));
        Ok(call.await?.into_inner())
    }

    /// Makes a unary call. Returns `None` if the client has no such service or item.
    async fn unary<I, O>(&self, path: &'static str, request: I) -> Result<Option<O>, Status>
    where
        I: Message + 'static,
        O: Message + Default + 'static,
    {
        let reply = match self.open(path, Vec::new(), stream::iter([request]).boxed()).await {
            Ok(mut replies) => replies.message().await,
            Err(status) => Err(status),
        };
        match reply {
            Err(status) if matches!(status.code(), Code::NotFound | Code::Unimplemented) => Ok(None),
            reply => reply,
        }
    }

    pub async fn secret(&self, id: &str) -> Result<Option<Vec<u8>>, ApiError> {
        let request = GetSecretRequest {
            id: id.to_string(),
            ..GetSecretRequest::default()
        };
        let reply = self.unary("/moby.buildkit.secrets.v1.Secrets/GetSecret", request).await;
        let reply: Option<GetSecretResponse> = reply.map_err(client_error)?;
        Ok(reply.map(|reply| reply.data))
    }

    pub async fn has_ssh_agent(&self, id: &str) -> bool {
        let request = CheckAgentRequest { id: id.to_string() };
        let reply = self.unary("/moby.sshforward.v1.SSH/CheckAgent", request).await;
        matches!(reply, Ok(Some(())))
    }

    /// Returns whether the client's verifier has a policy. Buildx offers one for every context that is not a directory, but only
    /// without a policy does it allow a request that names no source.
    pub async fn has_policy(&self) -> bool {
        let path = "/moby.buildkit.v1.sourcepolicy.policysession.PolicyVerifier/CheckPolicy";
        let reply = self.unary(path, ()).await;
        !matches!(reply, Ok(Some(PolicyReply { decision: Some(decision) })) if decision.is_empty())
    }

    pub async fn credentials(&self, registry: &str) -> Result<Option<RegistryAuth>, ApiError> {
        let host = match registry {
            "docker.io" => "registry-1.docker.io",
            host => host,
        };
        let request = CredentialsRequest { host: host.to_string() };
        let reply = self.unary("/moby.filesync.v1.Auth/Credentials", request).await;
        let reply: Option<CredentialsResponse> = reply.map_err(client_error)?;
        let CredentialsResponse { username, secret } = reply.unwrap_or_default();
        Ok(match (username.is_empty(), secret.is_empty()) {
            (_, true) => None,
            (true, false) => Some(RegistryAuth::Identity(secret)),
            (false, false) => Some(RegistryAuth::Basic {
                user: username,
                password: secret,
            }),
        })
    }
}

/// Converts lists of values to headers. BuildKit marks a list that is percent-encoded with a second header.
fn encode(metadata: Vec<(&'static str, Vec<String>)>) -> Option<HeaderMap> {
    let mut headers = HeaderMap::new();
    for (key, mut values) in metadata {
        if !values.concat().bytes().all(|byte| byte.is_ascii_graphic()) {
            for value in &mut values {
                *value = utf8_percent_encode(value, NON_ALPHANUMERIC).to_string();
            }
            let marker = HeaderName::try_from(format!("{key}-encoded")).ok()?;
            headers.insert(marker, HeaderValue::from_static("1"));
        }
        for value in values {
            headers
                .try_append(key, HeaderValue::from_bytes(value.as_bytes()).ok()?)
                .ok()?;
        }
    }
    Some(headers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_session_belongs_to_its_first_connection_and_ends_with_it() {
        let key = || ("alice".to_string(), "1".to_string());
        let (_first, connection) = tokio::io::duplex(4096);
        let offered = tokio::spawn(offer(key(), Box::new(connection)));
        find("alice", "1").await.unwrap();
        assert!(find("bob", "1").now_or_never().is_none());
        let (_second, connection) = tokio::io::duplex(4096);
        offer(key(), Box::new(connection)).await;
        assert!(SESSIONS.borrow().contains_key(&key()));
        offered.abort();
        offered.await.unwrap_err();
        assert!(!SESSIONS.borrow().contains_key(&key()));
    }
}
