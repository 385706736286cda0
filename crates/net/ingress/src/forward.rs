//! Forwards a request to a replica, and retries on another replica if that cannot duplicate its effect.
//!
//! | failure | retried |
//! |---|---|
//! | the connection could not be established | always: nothing was sent |
//! | a keep-alive connection was closed before the request was written | always, without counting as an attempt |
//! | the connection broke before a response | only safe or idempotent requests without a body (RFC 9110, 9.2.2) |
//! | the response timed out | never: the request may be in progress |

use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use gantry_model::ReplicaId;
use gantry_model::spec::UpstreamProtocol;
use hyper::header::{CONTENT_LENGTH, HeaderValue};
use hyper::{Request, Response, Uri, Version};

use crate::headers::{self, Outgoing};
use crate::http1::{Connection, ExchangeError, Timeouts};
use crate::limits::Limits;
use crate::request_body::{BodyError, BodyProgress, ClientBody};
use crate::response_body::ReplicaBody;
use crate::routing::{BackendHint, MatchedRoute};
use crate::upstream::{ConnectError, Lease, Upstream, micros};
use crate::with_source;
use crate::worker::Worker;

/// The reason why there is no response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ForwardError {
    #[error("no replica is ready")]
    NoReplica,
    #[error("the frontend does not have the port of this route")]
    NoPort,
    #[error("no replica is reachable")]
    Unreachable,
    #[error("the external name has an address that a cluster admin must allow: gantry cluster update --allow-address")]
    Forbidden,
    #[error("the replica closed the connection before responding")]
    Broken,
    #[error("timed out waiting for the replica's response")]
    TimedOut,
    #[error(transparent)]
    Body(BodyError),
}

/// A response whose head has arrived.
pub(crate) struct Forwarded {
    pub(crate) response: Response<ReplicaBody>,
    pub(crate) lease: Lease,
    pub(crate) attempts: u32,
}

/// The routing state of a request.
pub(crate) struct RequestContext<'a> {
    pub(crate) host: &'a str,
    /// The path that is matched against rules.
    pub(crate) path: &'a str,
    pub(crate) sticky: Option<ReplicaId>,
    /// The route that the request initially matched.
    pub(crate) matched: MatchedRoute<'a>,
    pub(crate) started_us: u64,
}

/// The reason why an attempt failed.
enum AttemptError {
    /// Nothing was written: the replica is unreachable.
    Unreachable,
    /// Nothing was written: the connection was closed or the upstream was removed.
    Stale,
    /// The request may have been partly or fully written.
    Lost,
    Failed(ForwardError),
}

/// Sends a request to a replica of its current route.
pub(crate) async fn forward(
    worker: &Worker,
    context: &RequestContext<'_>,
    request: &Outgoing<'_>,
    mut body: ClientBody,
) -> Result<Forwarded, ForwardError> {
    let limits = &worker.common.limits;
    let is_retryable = matches!(body, ClientBody::Empty) && request.parts.method.is_idempotent();
    let mut matched = context.matched;
    let mut now_us = context.started_us;
    let mut tried = Vec::new();
    let mut attempts = 1;
    let mut routing;
    loop {
        let hint = BackendHint {
            sticky: context.sticky,
            tried: &tried,
            now_us,
        };
        // If all replicas have been tried, one of them may have recovered.
        let any_replica = || matched.balancer.pick(BackendHint { tried: &[], ..hint });
        let upstream = matched.balancer.pick(hint).or_else(any_replica);
        let Some(upstream) = upstream else {
            return Err(match matched.route.rule.port {
                Some(_) => ForwardError::NoReplica,
                None => ForwardError::NoPort,
            });
        };
        let lease = Lease::new(Rc::clone(&upstream), Rc::clone(&worker.clock), limits.idle_per_replica);
        let attempt = Attempt {
            upstream: &upstream,
            request,
            limits,
            timeout: matched.route.rule.timeout.to_std(),
            is_retryable,
            now_us,
        };
        let result = match upstream.protocol {
            UpstreamProtocol::Http => attempt.send_http1(&mut body).await,
            UpstreamProtocol::H2c => Box::pin(attempt.send_http2(&mut body)).await,
        };
        let failure = match result {
            Ok(response) => {
                return Ok(Forwarded {
                    response,
                    lease,
                    attempts,
                });
            }
            Err(failure) => failure,
        };
        now_us = (worker.clock)();
        if matches!(failure, AttemptError::Unreachable) {
            upstream.cool_down_until(now_us.saturating_add(micros(limits.failure_cooldown)));
        }
        let is_last = attempts > matched.route.rule.retries;
        match failure {
            AttemptError::Stale => {}
            AttemptError::Failed(error) => return Err(error),
            AttemptError::Unreachable if is_last => return Err(ForwardError::Unreachable),
            AttemptError::Lost if is_last || !is_retryable => return Err(ForwardError::Broken),
            AttemptError::Unreachable | AttemptError::Lost => {
                matched.stats.retries.fetch_add(1, Relaxed);
                tried.push(upstream.replica());
                attempts += 1;
            }
        }
        routing = Rc::clone(&worker.routing.borrow());
        matched = routing
            .find(context.host, context.path)
            .ok_or(ForwardError::NoReplica)?;
    }
}

/// One attempt to send a request to a replica. The body is consumed only once something is written.
///
/// Rarely awaited futures are boxed, so that they do not enlarge the future of every request.
struct Attempt<'a> {
    upstream: &'a Upstream,
    request: &'a Outgoing<'a>,
    limits: &'a Limits,
    timeout: Duration,
    is_retryable: bool,
    now_us: u64,
}

impl Attempt<'_> {
    async fn send_http1(&self, body: &mut ClientBody) -> Result<Response<ReplicaBody>, AttemptError> {
        let connection = match self.take_keep_alive() {
            Some(connection) => connection,
            None => {
                let connected = Box::pin(self.upstream.connect(self.limits.connect_timeout)).await;
                connected.map_err(|error| self.unreachable(&error))?
            }
        };
        if self.upstream.is_retired() {
            return Err(AttemptError::Stale);
        }
        let timeouts = Timeouts {
            response: self.timeout,
            stall: self.timeout.max(self.limits.body_timeout),
        };
        match connection.send(self.request, std::mem::take(body), timeouts).await {
            Ok(response) => Ok(response.map(ReplicaBody::Http1)),
            Err(ExchangeError::TimedOut) => Err(AttemptError::Failed(ForwardError::TimedOut)),
            Err(ExchangeError::Body(body_error)) => Err(AttemptError::Failed(ForwardError::Body(body_error))),
            Err(error @ (ExchangeError::Broken(_) | ExchangeError::Closed | ExchangeError::Malformed(_))) => {
                tracing::debug!(error = with_source(&error), replica = %self.upstream.replica(), "upstream request failed");
                Err(AttemptError::Lost)
            }
        }
    }

    /// Takes a keep-alive connection. Non-retryable requests avoid connections that the server has just closed or may
    /// be closing.
    fn take_keep_alive(&self) -> Option<Connection> {
        let idle = |age_max| std::iter::from_fn(move || self.upstream.take_idle(self.now_us, age_max));
        if self.is_retryable {
            idle(self.limits.idle_timeout).find(Connection::is_reusable)
        } else {
            idle(self.limits.non_retryable_idle_max).find(Connection::is_usable)
        }
    }

    async fn send_http2(&self, body: &mut ClientBody) -> Result<Response<ReplicaBody>, AttemptError> {
        let connected = self.upstream.connect_shared(self.limits.connect_timeout).await;
        let mut sender = connected.map_err(|error| self.unreachable(&error))?;
        if sender.ready().await.is_err() || self.upstream.is_retired() {
            return Err(AttemptError::Stale);
        }
        let progress = body.progress();
        let pending = sender.try_send_request(http2_request(self.request, std::mem::take(body)));
        let mut error = match self.await_response(pending, progress.as_deref()).await? {
            Ok(mut response) => {
                headers::strip(response.headers_mut());
                return Ok(response.map(ReplicaBody::Http2));
            }
            Err(error) => error,
        };
        if let Some(body_error) = progress.and_then(|progress| progress.error.get()) {
            return Err(AttemptError::Failed(ForwardError::Body(body_error)));
        }
        *body = error.take_message().ok_or(AttemptError::Lost)?.into_body();
        Err(AttemptError::Stale)
    }

    /// Waits for the response. The timeout starts once the request is fully sent; until then the body's idle timeout
    /// applies.
    async fn await_response<T>(
        &self,
        pending: impl Future<Output = T>,
        progress: Option<&BodyProgress>,
    ) -> Result<T, AttemptError> {
        let mut pending = std::pin::pin!(pending);
        loop {
            let was_sent = progress.is_none_or(|progress| progress.ended.get());
            match tokio::time::timeout(self.timeout, pending.as_mut()).await {
                Ok(result) => return Ok(result),
                Err(_) if was_sent => return Err(AttemptError::Failed(ForwardError::TimedOut)),
                Err(_) => {}
            }
        }
    }

    fn unreachable(&self, error: &ConnectError) -> AttemptError {
        let replica = self.upstream.replica();
        let address = self.upstream.backend.address;
        tracing::debug!(%error, %replica, %address, "failed to connect to replica");
        if matches!(error, ConnectError::Forbidden(_)) {
            return AttemptError::Failed(ForwardError::Forbidden);
        }
        AttemptError::Unreachable
    }
}

/// Builds an HTTP/2 request, which carries the host in `:authority` (RFC 9113, 8.3.1).
fn http2_request(outgoing: &Outgoing<'_>, body: ClientBody) -> Request<ClientBody> {
    let mut headers = outgoing.headers();
    if outgoing.implies_body() && matches!(body, ClientBody::Empty) {
        headers.insert(CONTENT_LENGTH, HeaderValue::from_static("0"));
    }
    let uri = Uri::builder().scheme("http").authority(outgoing.host());
    let uri = uri.path_and_query(outgoing.target().concat()).build();
    let mut request = Request::new(body);
    *request.method_mut() = outgoing.parts.method.clone();
    *request.uri_mut() = uri.unwrap_or_else(|_| outgoing.parts.uri.clone());
    *request.version_mut() = Version::HTTP_2;
    *request.headers_mut() = headers;
    request
}
