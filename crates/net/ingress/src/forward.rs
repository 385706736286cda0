//! Forwards a request to a replica, and retries on another replica if that cannot duplicate its effect.
//!
//! | failure | retried |
//! |---|---|
//! | the connection could not be established | always: nothing was sent. For a service that can sleep, until the queue's timeout |
//! | a keep-alive connection was closed before the request was written | always, without counting as an attempt |
//! | the connection broke before a response | only safe or idempotent requests without a body (RFC 9110, 9.2.2) |
//! | the response has a status that the rule lists | likewise |
//! | the response timed out | never: the request may be in progress |

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Poll;
use std::time::Duration;

use gantry_model::spec::{BackendTransport, INGRESS_RETRIES, INGRESS_TIMEOUT, IngressRule, UpstreamProtocol};
use gantry_model::{DurationMs, ReplicaId, StaticDefault as _};
use hyper::body::Body as _;
use hyper::header::{CONTENT_LENGTH, HeaderValue, RETRY_AFTER};
use hyper::{Request, Response, StatusCode, Uri, Version};
use tokio::io::AsyncReadExt as _;
use tokio::time::Sleep;

use crate::backends::Backend;
use crate::delivery::Delivery;
use crate::evidence::Ending;
use crate::headers::{self, Outgoing};
use crate::http1::{Connection, ExchangeError, Timeouts};
use crate::intake::Intake;
use crate::leasing::{LeaseError, LeaseRequest, Ticket};
use crate::limits::Limits;
use crate::probe::asleep_response;
use crate::reply::text;
use crate::request_body::{BodyError, BodyProgress, ClientBody};
use crate::response_body::{ReplicaBody, ServerBody};
use crate::transport::Reader;
use crate::upstream::{ConnectError, Lease, Upstream, micros};
use crate::with_source;
use crate::worker::Worker;

/// The gRPC statuses that OpenTelemetry's semantic conventions count as errors of a server: unknown, deadline exceeded, unimplemented,
/// internal, unavailable and data loss.
const GRPC_SERVER_ERRORS: [&str; 6] = ["2", "4", "12", "13", "14", "15"];

/// The reason why there is no response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ForwardError {
    #[error(transparent)]
    Lease(#[from] LeaseError),
    #[error("no replica is reachable")]
    Unreachable,
    #[error("the TLS handshake with the replica failed")]
    Tls,
    #[error("the external name has an address that a cluster admin must allow: gantry cluster update --allow-address")]
    Forbidden,
    #[error("the replica closed the connection before responding")]
    Broken,
    #[error("timed out waiting for the replica's response")]
    TimedOut,
    #[error(transparent)]
    Body(BodyError),
}

impl ForwardError {
    /// Returns the response for the client.
    pub(crate) fn response(&self) -> Response<ServerBody> {
        let status = match self {
            Self::Lease(LeaseError::Asleep) => return asleep_response(),
            Self::Lease(LeaseError::NoBackend) => StatusCode::INTERNAL_SERVER_ERROR,
            Self::Lease(LeaseError::NoReplica | LeaseError::NoPort | LeaseError::Outdated | LeaseError::Shed(_)) => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            Self::Unreachable | Self::Tls | Self::Forbidden | Self::Broken => StatusCode::BAD_GATEWAY,
            Self::TimedOut | Self::Lease(LeaseError::TimedOut) => StatusCode::GATEWAY_TIMEOUT,
            Self::Body(BodyError::NoRoom | BodyError::Draining) => StatusCode::SERVICE_UNAVAILABLE,
            Self::Body(BodyError::Unreadable) => StatusCode::INTERNAL_SERVER_ERROR,
            Self::Body(BodyError::TooLarge) => StatusCode::PAYLOAD_TOO_LARGE,
            Self::Body(BodyError::TimedOut) => StatusCode::REQUEST_TIMEOUT,
            Self::Body(BodyError::Aborted) | Self::Lease(LeaseError::Abandoned) => StatusCode::BAD_REQUEST,
        };
        let mut response = text(status, &self.to_string());
        if matches!(
            self,
            Self::Lease(LeaseError::NoReplica | LeaseError::Shed(_))
                | Self::Body(BodyError::NoRoom | BodyError::Draining)
        ) {
            let headers = response.headers_mut();
            headers.insert(RETRY_AFTER, HeaderValue::from_static("1"));
        }
        response
    }
}

/// A response whose head has arrived.
pub(crate) struct Forwarded {
    pub(crate) response: Response<ReplicaBody>,
    pub(crate) lease: Lease,
    /// When the response must be complete.
    pub(crate) deadline: Option<Pin<Box<Sleep>>>,
}

impl Forwarded {
    pub(crate) fn into_response(self) -> Response<ServerBody> {
        let mut response = self.response.map(|body| ServerBody::from_replica(body, self.lease));
        response.body_mut().set_deadline(self.deadline);
        response
    }
}

/// The retries and timeouts of a request.
#[derive(Clone, Copy)]
pub(crate) struct Policy<'a> {
    transport: &'a BackendTransport,
    retries: u32,
    /// From the end of the request to the start of the response.
    response_timeout: Duration,
    /// For one attempt with its whole response.
    attempt_timeout: Option<Duration>,
    /// When the whole response must be complete.
    deadline_us: Option<u64>,
}

impl<'a> Policy<'a> {
    pub(crate) fn of(rule: &'a IngressRule, started_us: u64) -> Self {
        let enabled =
            |timeout: Option<DurationMs>| timeout.map(DurationMs::to_std).filter(|timeout| !timeout.is_zero());
        Self {
            transport: &rule.transport,
            retries: rule.retries,
            response_timeout: enabled(Some(rule.timeout)).unwrap_or(Duration::MAX),
            attempt_timeout: enabled(rule.backend_timeout),
            deadline_us: enabled(rule.request_timeout).map(|timeout| started_us.saturating_add(micros(timeout))),
        }
    }

    /// Returns whether another attempt may follow the current one.
    fn has_retries(&self, history: &History, now_us: u64) -> bool {
        let elapsed_us = now_us.saturating_sub(history.first_attempt_us);
        let timeout = self.transport.retry_timeout;
        history.tried.len() < self.retries as usize
            && timeout.is_none_or(|timeout| elapsed_us < micros(timeout.to_std()))
    }

    fn retries_after(&self, status: StatusCode) -> bool {
        self.transport.retry_statuses.contains(&status.as_u16())
    }

    /// Returns the time for an attempt that starts now.
    fn time_left(&self, now_us: u64) -> Option<Duration> {
        let left = |deadline_us: u64| Duration::from_micros(deadline_us.saturating_sub(now_us));
        self.deadline_us.map(left).into_iter().chain(self.attempt_timeout).min()
    }
}

/// Where and how to send a request.
pub(crate) struct Forwarding<'a> {
    pub(crate) backend: &'a Backend,
    pub(crate) request: &'a Outgoing<'a>,
    /// The client's request, which may be another.
    pub(crate) delivery: &'a Rc<Delivery>,
    /// Whether the ingress may answer it itself, if it is a health check of a service that is asleep.
    pub(crate) may_be_probe: bool,
    pub(crate) policy: Policy<'a>,
    pub(crate) sticky: Option<ReplicaId>,
    /// Selects the replica if the cookie does not.
    pub(crate) hash: Option<u64>,
    /// Returns whether the request still belongs to the rule with this backend.
    pub(crate) is_current: &'a dyn Fn() -> bool,
}

/// What the attempts of a request leave behind. It outlasts a change of the rule.
#[derive(Default)]
pub(crate) struct History {
    /// The replicas that have failed.
    pub(crate) tried: Vec<ReplicaId>,
    /// The replica of the latest attempt, and the number of that attempt.
    pub(crate) latest: Option<(ReplicaId, usize)>,
    ticket: Ticket,
    first_attempt_us: u64,
}

/// The reason why an attempt failed.
pub(crate) enum AttemptError {
    /// Nothing was written: the replica is unreachable. The error is for the last attempt.
    Unreachable(ForwardError),
    /// Nothing was written: the connection was closed or the upstream was removed.
    Stale,
    /// The request may have been partly or fully written.
    Lost,
    Failed(ForwardError),
}

/// Sends a request of the ingress itself, which has no body, for a client's `delivery`. `timeout` covers the whole response.
pub(crate) async fn subrequest(
    worker: &Worker,
    backend: &Backend,
    request: &Outgoing<'_>,
    delivery: &Rc<Delivery>,
    timeout: Duration,
) -> Result<Response<ServerBody>, ForwardError> {
    let policy = Policy {
        transport: BackendTransport::static_default(),
        retries: INGRESS_RETRIES,
        response_timeout: timeout,
        attempt_timeout: Some(timeout),
        deadline_us: None,
    };
    let forwarding = Forwarding {
        backend,
        request,
        delivery,
        may_be_probe: false,
        policy,
        sticky: None,
        hash: None,
        is_current: &|| true,
    };
    let forwarded = forward(worker, &forwarding, &mut ClientBody::Empty, &mut History::default()).await?;
    Ok(forwarded.into_response())
}

/// Sends a request to a replica of a backend. After [`LeaseError::Outdated`], the body is unread and the request may be sent elsewhere.
pub(crate) async fn forward(
    worker: &Worker,
    forwarding: &Forwarding<'_>,
    body: &mut ClientBody,
    history: &mut History,
) -> Result<Forwarded, ForwardError> {
    let policy = &forwarding.policy;
    let is_retryable = matches!(body, ClientBody::Empty) && forwarding.request.parts.method.is_idempotent();
    loop {
        let lease = lease(worker, forwarding, body, history).await?;
        let now_us = (worker.clock)();
        let time_left = policy.time_left(now_us);
        if time_left == Some(Duration::ZERO) {
            return Err(ForwardError::TimedOut);
        }
        if history.tried.is_empty() {
            history.first_attempt_us = now_us;
        }
        history.latest = Some((lease.replica(), history.tried.len() + 1));
        let upstream = Rc::clone(lease.upstream());
        // With a cookie, a client could choose the revision that its failures count against.
        let is_drawn = history.tried.is_empty() && forwarding.sticky != Some(upstream.replica());
        let observer = history.ticket.observer.take().filter(|_| is_drawn);
        let mut observation = observer.map(|observer| observer.start(upstream.replica(), now_us));
        let pending = PendingResponse {
            forwarding,
            lease: Some(lease),
            connection: Cell::new(None),
        };
        let attempt = Attempt {
            upstream: &upstream,
            request: forwarding.request,
            limits: &worker.common.limits,
            transport: policy.transport,
            timeout: policy.response_timeout,
            is_retryable: is_retryable && policy.has_retries(history, now_us),
            now_us,
            sent_on: history.ticket.is_limited().then_some(&pending.connection),
        };
        let mut deadline = time_left.map(|left| Box::pin(tokio::time::sleep(left)));
        let result = until(&mut deadline, pin!(attempt.send(body))).await;
        // This comes before the end of the lease, which passes the replica on to a waiting request.
        record_health(worker, &upstream, &result);
        let now_us = (worker.clock)();
        if let Some(observation) = &mut observation {
            observation.end(ending_of(&result, forwarding.request.parts.uri.path()), now_us);
        }
        let lease = pending.into_lease().responded(now_us, policy.transport.idle_timeout);
        let has_retries = policy.has_retries(history, now_us);
        match result {
            Ok(response) if !has_retries || !is_retryable || !policy.retries_after(response.status()) => {
                return Ok(Forwarded {
                    response,
                    lease,
                    deadline,
                });
            }
            Err(AttemptError::Stale) => {}
            Err(AttemptError::Failed(error)) => return Err(error),
            Err(AttemptError::Unreachable(ForwardError::Unreachable))
                if history.ticket.pause_after_refusal(has_retries) =>
            {
                history.tried.clear();
            }
            Err(AttemptError::Unreachable(error)) if !has_retries => return Err(error),
            Err(AttemptError::Lost) if !has_retries || !is_retryable => return Err(ForwardError::Broken),
            Ok(_) | Err(AttemptError::Unreachable(_) | AttemptError::Lost) => {
                forwarding.backend.stats.retries.fetch_add(1, Relaxed);
                history.tried.push(upstream.replica());
            }
        }
    }
}

/// Waits for a replica. If the client leaves meanwhile, its connection ends without a response.
async fn lease(
    worker: &Worker,
    forwarding: &Forwarding<'_>,
    body: &ClientBody,
    history: &mut History,
) -> Result<Lease, LeaseError> {
    let client = forwarding.delivery.client();
    let request = LeaseRequest {
        worker,
        backend: forwarding.backend,
        sticky: forwarding.sticky,
        hash: forwarding.hash,
        tried: &history.tried,
        head: forwarding.may_be_probe.then_some(forwarding.request.parts),
        reservation: forwarding.delivery.reservation(),
        body_bytes: Intake::window(Some(body.size_hint().lower())),
        // Hyper notices the end of an HTTP/2 stream, but not that of an HTTP/1 connection with unread input.
        socket: (!client.is_http2.get()).then_some(&*client.slot.close_state),
        deadline_us: forwarding.policy.deadline_us,
        is_current: forwarding.is_current,
    };
    let leased = request.lease(&mut history.ticket).await;
    if matches!(leased, Err(LeaseError::Abandoned)) {
        client.slot.disconnect();
        return std::future::pending().await;
    }
    leased
}

/// Notes the result of an attempt for the choice of later replicas.
fn record_health(worker: &Worker, upstream: &Upstream, result: &Result<Response<ReplicaBody>, AttemptError>) {
    let cooldown_end_us = || (worker.clock)().saturating_add(micros(worker.common.limits.failure_cooldown));
    match result {
        Ok(response) if !is_failure(response) => upstream.load.succeed(),
        Ok(_) | Err(AttemptError::Lost) => upstream.load.fail_until(cooldown_end_us()),
        Err(AttemptError::Unreachable(_)) => upstream.cool_down_until(cooldown_end_us()),
        Err(AttemptError::Stale | AttemptError::Failed(_)) => {}
    }
}

/// Returns whether a replica has refused or failed the work. A gRPC call that fails at once has its status in the head.
fn is_failure(response: &Response<ReplicaBody>) -> bool {
    let has_grpc_error = || {
        response
            .headers()
            .get("grpc-status")
            .is_some_and(|status| status != "0")
    };
    response.status().is_server_error()
        || response.status() == StatusCode::TOO_MANY_REQUESTS
        || (matches!(response.body(), ReplicaBody::Http2(_)) && has_grpc_error())
}

/// Returns how an attempt counts in a trial. A response that blames the client is a success.
fn ending_of<'a>(result: &Result<Response<ReplicaBody>, AttemptError>, path: &'a str) -> Ending<'a> {
    let is_server_error = |response: &Response<ReplicaBody>| {
        let grpc_status = response.headers().get("grpc-status");
        response.status().is_server_error()
            || grpc_status.is_some_and(|status| GRPC_SERVER_ERRORS.iter().any(|error| status == error))
    };
    match result {
        Ok(response) if !is_server_error(response) => Ending::Success,
        Err(AttemptError::Unreachable(_)) => Ending::Refusal(path),
        Ok(_) | Err(AttemptError::Lost | AttemptError::Failed(ForwardError::TimedOut)) => Ending::Failure(path),
        Err(AttemptError::Stale | AttemptError::Failed(_)) => Ending::Unrelated,
    }
}

/// The lease of a request that waits for its response.
///
/// If the client leaves, the replica gets an EOF, but most servers finish the work regardless. A limit would then no longer bound their
/// backlog. The lease therefore lasts until the replica responds or closes the connection, and at most for the rule's timeout.
struct PendingResponse<'a> {
    forwarding: &'a Forwarding<'a>,
    lease: Option<Lease>,
    /// Set once a request that counts against a limit is being sent over HTTP/1.
    connection: Cell<Option<Reader>>,
}

impl PendingResponse<'_> {
    fn into_lease(mut self) -> Lease {
        self.lease.take().expect("the lease is taken only once")
    }
}

impl Drop for PendingResponse<'_> {
    fn drop(&mut self) {
        let (Some(mut lease), Some(mut connection)) = (self.lease.take(), self.connection.take()) else {
            return;
        };
        let timeout = match self.forwarding.policy.response_timeout {
            Duration::MAX => INGRESS_TIMEOUT.to_std(),
            timeout => timeout,
        };
        // It stays in the budgets too, which bound the number of these tasks.
        let delivery = Rc::clone(self.forwarding.delivery);
        tokio::task::spawn_local(async move {
            if matches!(
                tokio::time::timeout(timeout, connection.read(&mut [0])).await,
                Ok(Ok(1..))
            ) {
                lease.complete();
            }
            drop(delivery);
        });
    }
}

/// Waits for an attempt, at most until a deadline.
async fn until<T>(
    deadline: &mut Option<Pin<Box<Sleep>>>,
    mut attempt: Pin<&mut impl Future<Output = Result<T, AttemptError>>>,
) -> Result<T, AttemptError> {
    let poll = |context: &mut std::task::Context<'_>| match (attempt.as_mut().poll(context), deadline.as_mut()) {
        (Poll::Pending, Some(deadline)) => {
            let expired = deadline.as_mut().poll(context);
            expired.map(|()| Err(AttemptError::Failed(ForwardError::TimedOut)))
        }
        (polled, _) => polled,
    };
    poll_fn(poll).await
}

/// One attempt to send a request to a replica. The body is consumed only once something is written.
///
/// Rarely awaited futures are boxed, so that they do not enlarge the future of every request.
pub(crate) struct Attempt<'a> {
    pub(crate) upstream: &'a Upstream,
    pub(crate) request: &'a Outgoing<'a>,
    pub(crate) limits: &'a Limits,
    pub(crate) transport: &'a BackendTransport,
    /// From the end of the request to the start of the response.
    pub(crate) timeout: Duration,
    pub(crate) is_retryable: bool,
    pub(crate) now_us: u64,
    /// Receives the HTTP/1 connection before the request is written to it.
    pub(crate) sent_on: Option<&'a Cell<Option<Reader>>>,
}

impl Attempt<'_> {
    pub(crate) async fn send(&self, body: &mut ClientBody) -> Result<Response<ReplicaBody>, AttemptError> {
        match self.upstream.protocol {
            UpstreamProtocol::Http => self.send_http1(body).await,
            UpstreamProtocol::H2c => Box::pin(self.send_http2(body)).await,
        }
    }

    async fn send_http1(&self, body: &mut ClientBody) -> Result<Response<ReplicaBody>, AttemptError> {
        let connection = match self.take_keep_alive() {
            Some(connection) => connection,
            None => {
                let connected = Box::pin(self.upstream.connect(self.connect_timeout())).await;
                connected.map_err(|error| self.unreachable(&error))?
            }
        };
        if self.upstream.is_retired() {
            return Err(AttemptError::Stale);
        }
        if let Some(sent_on) = self.sent_on {
            sent_on.set(Some(connection.reader()));
        }
        let stall = self.transport.send_timeout.map(DurationMs::to_std);
        let timeouts = Timeouts {
            response: self.timeout,
            stall: stall.unwrap_or(self.timeout.max(self.limits.body_timeout)),
            is_last: self.transport.idle_timeout == Some(DurationMs::ZERO),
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

    fn connect_timeout(&self) -> Duration {
        let own = self.transport.connect_timeout;
        own.map_or(self.limits.connect_timeout, DurationMs::to_std)
    }

    /// Takes a keep-alive connection. Non-retryable requests avoid connections that the server has just closed or may
    /// be closing.
    fn take_keep_alive(&self) -> Option<Connection> {
        let idle = |age_max| std::iter::from_fn(move || self.upstream.take_idle(self.now_us, age_max));
        let own = self.transport.idle_timeout;
        let timeout = own.map_or(self.limits.idle_timeout, DurationMs::to_std);
        if timeout.is_zero() {
            None
        } else if self.is_retryable {
            idle(timeout).find(Connection::is_reusable)
        } else {
            idle(timeout.min(self.limits.non_retryable_idle_max)).find(Connection::is_usable)
        }
    }

    async fn send_http2(&self, body: &mut ClientBody) -> Result<Response<ReplicaBody>, AttemptError> {
        let connected = self.upstream.connect_shared(self.connect_timeout()).await;
        let mut sender = connected.map_err(|error| self.unreachable(&error))?;
        if sender.ready().await.is_err() || self.upstream.is_retired() {
            return Err(AttemptError::Stale);
        }
        let progress = body.progress();
        let pending = sender.try_send_request(http2_request(
            self.request,
            self.upstream.scheme(),
            std::mem::take(body),
        ));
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
        let mut pending = pin!(pending);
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
        let address = self.upstream.address.address;
        tracing::debug!(error = with_source(error), %replica, %address, "failed to connect to replica");
        if matches!(error, ConnectError::Forbidden(_)) {
            return AttemptError::Failed(ForwardError::Forbidden);
        }
        let is_tls = matches!(error, ConnectError::Tls(_));
        AttemptError::Unreachable(if is_tls {
            ForwardError::Tls
        } else {
            ForwardError::Unreachable
        })
    }
}

/// Builds an HTTP/2 request, which carries the host in `:authority` (RFC 9113, 8.3.1).
fn http2_request(outgoing: &Outgoing<'_>, scheme: &str, body: ClientBody) -> Request<ClientBody> {
    let mut headers = outgoing.headers();
    if outgoing.implies_body() && matches!(body, ClientBody::Empty) {
        headers.insert(CONTENT_LENGTH, HeaderValue::from_static("0"));
    }
    let uri = Uri::builder().scheme(scheme).authority(outgoing.host());
    let uri = uri.path_and_query(outgoing.target().concat()).build();
    let mut request = Request::new(body);
    *request.method_mut() = outgoing.parts.method.clone();
    *request.uri_mut() = uri.unwrap_or_else(|_| outgoing.parts.uri.clone());
    *request.version_mut() = Version::HTTP_2;
    *request.headers_mut() = headers;
    request
}
