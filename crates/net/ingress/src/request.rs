//! Handles one request: routing, forwarding and logging.

use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use gantry_model::spec::{IngressRedirect, IngressRule, UpstreamProtocol};
use hyper::body::{Body as _, Incoming};
use hyper::header::{ALLOW, CONNECTION, CONTENT_TYPE, HeaderValue, LOCATION, RETRY_AFTER, SET_COOKIE, UPGRADE};
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode, Version};

use crate::access_record::{AccessRecord, RequestTrace};
use crate::client::{Client, InFlight};
use crate::forward::{ForwardError, Forwarded, RequestContext, forward};
use crate::grpc;
use crate::headers::{self, ClientInfo, Outgoing};
use crate::request_body::{BodyError, BodyLimits, ClientBody};
use crate::response_body::{ReplicaBody, ServerBody};
use crate::routing::Routing;
use crate::stats::RouteStats;
use crate::target::{self, TargetError};
use crate::upgrade;
use crate::worker::Worker;

/// Handles a request. Always produces a response.
pub(crate) async fn handle(
    worker: &Worker,
    client: &Rc<Client>,
    request: &mut Parts,
    body: Incoming,
) -> Response<ServerBody> {
    let in_flight = InFlight::new(client);
    let routing = Rc::clone(&worker.routing.borrow());
    let mut trace = RequestTrace {
        started_us: (worker.clock)(),
        ..RequestTrace::default()
    };
    let routed = route(worker, client, (request, body), &routing, &mut trace).await;
    let mut response = routed.unwrap_or_else(|error| bad_request(request, error));
    response.body_mut().hold(in_flight);
    trace.first_byte_us = (worker.clock)();
    let status = response.status().as_u16();
    match trace.stats {
        Some(stats) => stats.record_response(status, trace.first_byte_us.saturating_sub(trace.started_us)),
        None => drop(worker.common.unrouted.fetch_add(1, Relaxed)),
    }
    if worker.common.log.is_some() {
        let record = AccessRecord::new(&worker.common, client, request, &trace, status);
        response.body_mut().record(Box::new(record));
    }
    response
}

async fn route<'a>(
    worker: &Worker,
    client: &Rc<Client>,
    (request, body): (&mut Parts, Incoming),
    routing: &'a Routing,
    trace: &mut RequestTrace<'a>,
) -> Result<Response<ServerBody>, TargetError> {
    headers::normalize(&mut request.headers);
    let upgrade_request = UpgradeRequest::of(request);
    let host = target::host(request.version, &request.uri, &request.headers)?;
    let path = target::path(request.uri.path())?;
    if let Some(handle) = routing.challenge(&host, &path) {
        return Ok(Response::new(ServerBody::text(Bytes::from(handle.to_string()))));
    }
    let Some(matched) = routing.find(&host, &path) else {
        return Ok(text(StatusCode::NOT_FOUND, "no route matches this host and path"));
    };
    trace.service = &matched.route.service;
    trace.stats = Some(matched.stats.as_ref());
    let rule = &matched.route.rule;
    let client_info = headers::client_info(&request.headers, &client.origin, &worker.common.trusted);
    if let Some(own) = local_response(worker, client, request, rule, (&host, client_info)) {
        return Ok(own);
    }
    let body_max = rule.body_max.map_or(u64::MAX, |most| most.0);
    if body.size_hint().lower() > body_max {
        return Ok(error_response(&ForwardError::Body(BodyError::TooLarge)));
    }
    let limits = BodyLimits {
        bytes_max: body_max,
        idle_timeout: worker.common.limits.body_timeout,
        is_grpc: rule.protocol == UpstreamProtocol::H2c && grpc::is_call(request),
    };
    let body = ClientBody::new(body, limits, client);
    let progress = body.progress();
    let sticky = rule.sticky.as_deref();
    let context = RequestContext {
        host: &host,
        path: &path,
        sticky: sticky.and_then(|name| headers::cookie(&request.headers, name)?.parse().ok()),
        matched,
        started_us: trace.started_us,
    };
    let outgoing = Outgoing {
        parts: request,
        origin: &client.origin,
        client_info,
        upgrade: upgrade_request.as_ref().map(|upgrade_request| &upgrade_request.to),
    };
    let mut response = match forward(worker, &context, &outgoing, body).await {
        Ok(handle) => {
            trace.replica = Some(handle.lease.replica());
            trace.attempts = handle.attempts;
            finish(client, client_info, handle, &context, upgrade_request)
        }
        Err(error) => {
            matched.stats.unserved.fetch_add(1, Relaxed);
            tracing::debug!(%error, host = context.host, path = context.path, "failed to proxy request");
            error_response(&error)
        }
    };
    if let Some(progress) = progress {
        response.body_mut().report_to(progress);
    }
    Ok(response)
}

/// Returns a response that is generated without contacting a replica, if one applies.
fn local_response(
    worker: &Worker,
    client: &Client,
    request: &Parts,
    rule: &IngressRule,
    (host, client_info): (&str, ClientInfo),
) -> Option<Response<ServerBody>> {
    if client.origin.is_https {
        // The connection was opened for another host. The client must open one with the right certificate.
        let own = worker.common.certificates.0.load().pattern(host);
        if own != client.certificate {
            return Some(text(
                StatusCode::MISDIRECTED_REQUEST,
                "this host uses a different certificate",
            ));
        }
    }
    let origin = match &rule.redirect {
        Some(IngressRedirect::Https) if !client_info.is_https => Some(match worker.common.https_port {
            // The HTTPS port of a trusted upstream proxy is unknown.
            Some(port) if !client.origin.is_trusted => format!("https://{host}:{port}"),
            Some(_) | None => format!("https://{host}"),
        }),
        Some(IngressRedirect::To(origin)) => Some(origin.clone()),
        Some(IngressRedirect::Https) | None => None,
    };
    if let Some(origin) = origin {
        let path = request.uri.path_and_query().map_or("/", |path| path.as_str());
        let location = HeaderValue::from_str(&format!("{origin}{path}"));
        let mut response = text(StatusCode::PERMANENT_REDIRECT, "");
        response.headers_mut().insert(LOCATION, location.ok()?);
        return Some(response);
    }
    if request.method == Method::CONNECT {
        let mut response = text(StatusCode::METHOD_NOT_ALLOWED, "CONNECT is not supported");
        response.headers_mut().insert(
            ALLOW,
            HeaderValue::from_static("GET, HEAD, POST, PUT, DELETE, PATCH, OPTIONS"),
        );
        return Some(response);
    }
    None
}

/// A protocol upgrade request.
struct UpgradeRequest {
    to: HeaderValue,
    client: hyper::upgrade::OnUpgrade,
}

impl UpgradeRequest {
    fn of(request: &mut Parts) -> Option<Self> {
        if request.version != Version::HTTP_11 {
            return None;
        }
        let client = request.extensions.remove()?;
        let to = headers::upgrade(&request.headers)?;
        // An h2c upgrade would allow smuggling requests past the rules.
        if to.as_bytes().to_ascii_lowercase().starts_with(b"h2c") {
            return None;
        }
        Some(Self { to, client })
    }

    /// Connects the client to a replica that has switched protocols.
    fn join(self, client: &Rc<Client>, handle: Forwarded, stats: &RouteStats) -> Option<Response<ServerBody>> {
        let (mut head, ReplicaBody::Http1(reply)) = handle.response.into_parts() else {
            return None;
        };
        upgrade::join(Rc::clone(client), self.client, reply.into_stream()?, handle.lease);
        stats.upgrades.fetch_add(1, Relaxed);
        head.headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
        head.headers.entry(UPGRADE).or_insert(self.to);
        Some(Response::from_parts(head, ServerBody::text(Bytes::new())))
    }
}

/// Builds the response for the client.
fn finish(
    client: &Rc<Client>,
    client_info: ClientInfo,
    handle: Forwarded,
    context: &RequestContext<'_>,
    upgrade_request: Option<UpgradeRequest>,
) -> Response<ServerBody> {
    let rule = &context.matched.route.rule;
    let replica = handle.lease.replica();
    let mut response = if handle.response.status() == StatusCode::SWITCHING_PROTOCOLS {
        let joined =
            upgrade_request.and_then(|upgrade_request| upgrade_request.join(client, handle, context.matched.stats));
        // The client did not request an upgrade.
        joined.unwrap_or_else(|| error_response(&ForwardError::Broken))
    } else {
        handle.response.map(|body| ServerBody::from_replica(body, handle.lease))
    };
    *response.version_mut() = Version::HTTP_11;
    if let Some(name) = rule.sticky.as_deref().filter(|_| context.sticky != Some(replica)) {
        let path = rule.path.to_string();
        let secure = if client_info.is_https { "; Secure" } else { "" };
        let cookie = format!(
            "{name}={replica}; Path={}; HttpOnly; SameSite=Lax{secure}",
            path.trim_start_matches('=')
        );
        if let Ok(value) = HeaderValue::from_str(&cookie) {
            response.headers_mut().append(SET_COOKIE, value);
        }
    }
    response
}

fn bad_request(request: &Parts, error: TargetError) -> Response<ServerBody> {
    let mut response = text(StatusCode::BAD_REQUEST, &error.to_string());
    // The rest of the connection cannot be trusted either.
    if request.version != Version::HTTP_2 {
        response
            .headers_mut()
            .insert(CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

fn error_response(error: &ForwardError) -> Response<ServerBody> {
    let status = match error {
        ForwardError::NoReplica | ForwardError::NoPort => StatusCode::SERVICE_UNAVAILABLE,
        ForwardError::Unreachable | ForwardError::Forbidden | ForwardError::Broken => StatusCode::BAD_GATEWAY,
        ForwardError::TimedOut => StatusCode::GATEWAY_TIMEOUT,
        ForwardError::Body(BodyError::TooLarge) => StatusCode::PAYLOAD_TOO_LARGE,
        ForwardError::Body(BodyError::TimedOut) => StatusCode::REQUEST_TIMEOUT,
        ForwardError::Body(BodyError::Aborted) => StatusCode::BAD_REQUEST,
    };
    let mut response = text(status, &error.to_string());
    if matches!(error, ForwardError::NoReplica) {
        response
            .headers_mut()
            .insert(RETRY_AFTER, HeaderValue::from_static("1"));
    }
    response
}

fn text(status: StatusCode, message: &str) -> Response<ServerBody> {
    let line = if message.is_empty() {
        String::new()
    } else {
        format!("{message}\n")
    };
    let mut response = Response::new(ServerBody::text(Bytes::from(line)));
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    response
}
