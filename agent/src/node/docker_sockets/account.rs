//! Calls the servers as the service account of a replica's Docker socket.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::response::Response;
use futures::FutureExt;
use futures::future::BoxFuture;
use gantry_env::{Env, System};
use gantry_model::{ApiError, DurationMs, ReplicaId};
use gantry_proto::internal::IssuePodTokenRequest;
use gantry_proto::internal::session_client::SessionClient;
use gantry_rpc::status::{from_error, to_error};
use gantry_rpc::{Idempotency, REQUEST_BYTES_MAX, ServerPool, WithLimits};
use hyper::header::{AUTHORIZATION, HeaderValue};
use hyper::http::request::Parts;
use tonic::codegen::Service;
use tonic::transport::Channel;
use tonic::{Code, Status};

/// How long one server may take to begin a response that another could give. A proxy must learn of a drain within 15 s.
const SERVER_TIMEOUT: Duration = Duration::from_secs(3);

/// The calls that read the cluster's state, which any server can repeat.
const READS: [&str; 3] = [
    "/gantry.api.v1.Cluster/WatchWorkloads",
    "/gantry.api.v1.Resources/Get",
    "/gantry.api.v1.Resources/List",
];

/// The credential and the connections of one replica.
pub(super) struct Account {
    replica: ReplicaId,
    /// With the agent's certificate, which only obtains the token. The calls then count against the share of their namespace.
    as_agent: ServerPool,
    reads: ServerPool,
    /// Logs that no client reads must not stall the connection of the events.
    others: ServerPool,
    token: ArcSwapOption<Token>,
}

struct Token {
    header: HeaderValue,
    /// On the monotonic clock.
    renew_at: DurationMs,
}

impl Account {
    pub(super) fn new(replica: ReplicaId, servers: &ServerPool) -> Arc<Self> {
        Arc::new(Self {
            replica,
            as_agent: servers.clone(),
            reads: servers.without_certificate(),
            others: servers.without_certificate(),
            token: ArcSwapOption::empty(),
        })
    }

    /// Makes a gRPC call. A failure becomes a response with a status.
    pub(super) fn call(self: &Arc<Self>, request: Request) -> BoxFuture<'static, Response> {
        let account = Arc::clone(self);
        let calling = async move { account.forward(request).await };
        calling
            .map(|result| result.unwrap_or_else(|error| from_error(&error).into_http()))
            .boxed()
    }

    async fn forward(&self, request: Request) -> Result<Response, ApiError> {
        let (head, body) = request.into_parts();
        let is_read = READS.contains(&head.uri.path());
        let servers = if is_read { &self.reads } else { &self.others };
        let addresses = self.as_agent.addresses();
        if servers.addresses() != addresses {
            servers.set_addresses(addresses.to_vec());
        }
        if !is_read {
            let token = self.token().await?;
            let response = self.send(servers.connect_any().await?, head, body, &token).await;
            return response.map_err(|status| to_error(&status, "server"));
        }
        let message = to_bytes(body, REQUEST_BYTES_MAX).await;
        let message = message.map_err(|error| ApiError::internal("request", error.to_string()))?;
        let token = self.token().await?;
        let read = |channel: Channel| {
            let sending = self.send(channel, head.clone(), Body::from(message.clone()), &token);
            in_time(sending.map(|response| response.map(tonic::Response::new)))
        };
        servers.call(Idempotency::Idempotent, read).await
    }

    /// Returns the response, unless its head has an error.
    async fn send(&self, mut channel: Channel, mut head: Parts, body: Body, token: &Token) -> Result<Response, Status> {
        head.headers.insert(AUTHORIZATION, token.header.clone());
        let failed = |error: tonic::transport::Error| Status::from_error(Box::new(error));
        std::future::poll_fn(|context| channel.poll_ready(context))
            .await
            .map_err(failed)?;
        let request = Request::from_parts(head, tonic::body::Body::new(body));
        let response = channel.call(request).await.map_err(failed)?;
        match Status::from_header_map(response.headers()).filter(|status| status.code() != Code::Ok) {
            // The rotation of the CA ends a token early. Clients repeat a request that has failed.
            Some(status) if status.code() == Code::Unauthenticated => {
                self.token.store(None);
                Err(status)
            }
            Some(status) => Err(status),
            None => Ok(response.map(Body::new)),
        }
    }

    async fn token(&self) -> Result<Arc<Token>, ApiError> {
        let now = System.monotonic();
        if let Some(token) = self.token.load_full().filter(|token| now < token.renew_at) {
            return Ok(token);
        }
        let issue = |channel: Channel| {
            let request = IssuePodTokenRequest {
                replica_id: self.replica.to_string(),
                projection: None,
                docker_socket: true,
            };
            in_time(async move { SessionClient::new(channel).with_limits().issue_pod_token(request).await })
        };
        let reply = self.as_agent.call(Idempotency::Idempotent, issue).await?;
        let header = HeaderValue::try_from(format!("Bearer {}", reply.token));
        let mut header = header.map_err(|_| ApiError::internal("token", "is not printable"))?;
        header.set_sensitive(true);
        let renew_at = now.saturating_add(DurationMs(reply.renew_after_ms));
        let token = Arc::new(Token { header, renew_at });
        self.token.store(Some(Arc::clone(&token)));
        Ok(token)
    }
}

async fn in_time<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let response = tokio::time::timeout(SERVER_TIMEOUT, call).await;
    response.unwrap_or_else(|_| Err(Status::unavailable("no response in time")))
}
