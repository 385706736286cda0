//! Applies the protections of a rule to a request.
//!
//! **Invariant:** only a status of 2xx from the authentication service admits a request. Every failure denies it.
//! **Invariant:** a client can forge neither the headers that describe its request to that service, nor those that the service sets.

use std::error::Error as _;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes};
use gantry_dialer::ConnectError;
use gantry_model::spec::{ForwardAuth, HostPattern, Protections, WorkError};
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::body::Body;
use hyper::header::{
    AUTHORIZATION, CONTENT_LENGTH, HeaderName, HeaderValue, LOCATION, RETRY_AFTER, SET_COOKIE, WWW_AUTHENTICATE,
};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Request, Response, StatusCode};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::backends::Backend;
use crate::computed::{Computed, authority, request_uri};
use crate::delivery::Delivery;
use crate::edits::{HeaderEdits, is_hop_by_hop};
use crate::forward::{ForwardError, subrequest};
use crate::headers::{Outgoing, REQUEST_ID};
use crate::leasing::LeaseError;
use crate::protection::{self, BasicError};
use crate::reply::text;
use crate::response_body::ServerBody;
use crate::rule::{Authentication, Rule};
use crate::scope::Scope;
use crate::target::Target;
use crate::work::Work;
use crate::worker::Worker;

/// Timeout for the whole response of an authentication service, as in Traefik.
const SERVICE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of that response, which may be a sign-in page.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// Maximum length of a URL or header after its variables are replaced: that of a request head.
const EXPANDED_BYTES_MAX: usize = 64 << 10;
/// What is encoded in the value of a query parameter.
pub(crate) const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// The headers that describe a request to the service: those of Traefik, then those of ingress-nginx. A service that understands both
/// must not find a client's value in either.
const DESCRIPTION: [(&str, &str); 11] = [
    ("x-forwarded-for", "$remote_addr"),
    ("x-forwarded-host", "$http_host"),
    ("x-forwarded-method", "$request_method"),
    ("x-forwarded-proto", "$scheme"),
    ("x-forwarded-uri", "$request_uri"),
    ("x-auth-request-redirect", "$request_uri"),
    ("x-original-method", "$request_method"),
    ("x-original-uri", "$request_uri"),
    ("x-original-url", "$scheme://$http_host$request_uri"),
    ("x-real-ip", "$remote_addr"),
    ("x-scheme", "$scheme"),
];

/// The reason why the service has not decided.
#[derive(Debug, thiserror::Error)]
enum ServiceError {
    #[error("its URL or method is invalid")]
    Invalid,
    #[error("no other route of the namespace serves the path of its URL without authentication or a rewrite")]
    Unrouted,
    #[error(transparent)]
    Forward(#[from] ForwardError),
    #[error("a cluster admin must allow its address: gantry cluster update --allow-address")]
    Refused,
    #[error("it is unreachable, or its certificate is not trusted")]
    Unreachable,
    #[error("it has not responded in time")]
    TimedOut,
    #[error("its response is incomplete or larger than 1 MiB")]
    Body,
    #[error("it has responded with {0}")]
    Status(StatusCode),
    #[error(transparent)]
    Work(#[from] WorkError),
    #[error("a URL for it is longer than {EXPANDED_BYTES_MAX} bytes: shorten that of the request")]
    TooLong,
    #[error("this site or client has too many open requests to wait for it")]
    NoRoom,
}

/// What authentication adds to a request and its response.
#[derive(Default)]
pub(crate) struct Admission {
    pub(crate) edits: HeaderEdits,
    pub(crate) cookies: Vec<HeaderValue>,
}

impl Admission {
    /// Admits a request without authentication. It loses the headers from which a backend would take a verified identity.
    pub(crate) fn anonymous(protections: &Protections) -> Self {
        let of_basic = protections.basic.iter().flat_map(|basic| &basic.user_header);
        let of_service = protections.forward.iter().flat_map(|forward| &forward.response_headers);
        let names = of_basic.chain(of_service).flat_map(|name| name.parse::<HeaderName>());
        let mut admission = Self::default();
        admission.edits.remove.extend(names.chain([AUTHORIZATION]));
        admission
    }
}

/// A request and its rule.
pub(crate) struct Guard<'a> {
    pub(crate) worker: &'a Worker,
    pub(crate) scope: &'a Scope,
    pub(crate) rule: &'a Rule,
    pub(crate) work: &'a Work<'a>,
    pub(crate) delivery: &'a Rc<Delivery>,
    /// The host in lower case, without a port.
    pub(crate) host: &'a str,
    /// The request before any rewrite.
    pub(crate) request: &'a Outgoing<'a>,
    pub(crate) computed: Option<&'a Computed>,
}

impl Guard<'_> {
    /// Returns the response for a client that the address lists or the rate limits reject. `earlier` has already counted the request.
    pub(crate) fn screen(&self, earlier: Option<&Rule>, now_us: u64) -> Option<Response<ServerBody>> {
        let protections = &self.rule.spec.protections;
        let client = self.request.client_info.address;
        if !protection::admits(protections, client) {
            return Some(text(
                StatusCode::FORBIDDEN,
                &format!("the address {client} is not allowed"),
            ));
        }
        if earlier.is_some_and(|earlier| earlier.spec.protections.rate_limits == protections.rate_limits) {
            return None;
        }
        let state = &self.worker.common.protection;
        let counted = state.count(&self.rule.setting.source, &protections.rate_limits, client, now_us);
        let seconds = counted.err()?.as_nanos().div_ceil(1_000_000_000);
        let status = protections
            .rate_limit_status
            .and_then(|status| StatusCode::from_u16(status).ok());
        let mut response = text(
            status.unwrap_or(StatusCode::TOO_MANY_REQUESTS),
            "the rate limit is exceeded",
        );
        let seconds = u64::try_from(seconds).unwrap_or(u64::MAX);
        response.headers_mut().insert(RETRY_AFTER, seconds.into());
        Some(response)
    }

    /// Authenticates the request, or returns the response that denies it.
    #[expect(
        clippy::result_large_err,
        reason = "the error is the response, which the caller returns as it is"
    )]
    pub(crate) async fn authenticate(
        &self,
        authentication: &Authentication,
    ) -> Result<Admission, Response<ServerBody>> {
        let mut admission = Admission::default();
        if let Some(basic) = &authentication.basic {
            let common = &self.worker.common;
            let verifier = common.protection.verifier(&*common.env);
            let client = self.request.client_info.address;
            let namespace = &self.rule.setting.source.namespace;
            let headers = &self.request.parts.headers;
            admission.edits = match basic.check(verifier, namespace, headers, client).await {
                Ok(edits) => edits,
                Err(BasicError::Unauthorized) => {
                    let mut response = text(StatusCode::UNAUTHORIZED, "a valid user name and password are required");
                    response.headers_mut().insert(WWW_AUTHENTICATE, basic.challenge.clone());
                    return Err(response);
                }
                Err(BasicError::Overloaded) => {
                    return Err(text(
                        StatusCode::SERVICE_UNAVAILABLE,
                        "too many passwords are being verified",
                    ));
                }
            };
        }
        let Some(spec) = &self.rule.spec.protections.forward else {
            return Ok(admission);
        };
        let answer = match self.ask(spec, authentication.service.as_ref()).await {
            Ok(answer) if answer.status().is_success() => answer,
            Ok(answer) => return Err(self.denial(spec, answer).unwrap_or_else(|error| failure(&error))),
            Err(error) => return Err(failure(&error)),
        };
        let edits = &mut admission.edits;
        for name in spec.response_headers.iter().flat_map(|name| name.parse::<HeaderName>()) {
            edits.append.retain(|(earlier, _)| *earlier != name);
            let values = answer.headers().get_all(&name).iter();
            edits.append.extend(values.map(|value| (name.clone(), value.clone())));
            edits.remove.push(name);
        }
        admission.cookies = answer.headers().get_all(SET_COOKIE).iter().cloned().collect();
        Ok(admission)
    }

    /// Sends the head of the request to the service.
    async fn ask(&self, spec: &ForwardAuth, service: Option<&Backend>) -> Result<Response<Bytes>, ServiceError> {
        let builder = Request::builder().method(spec.method.as_deref().unwrap_or("GET"));
        let built = builder.uri(self.expand(&spec.url)?).body(());
        let (parts, ()) = built.map_err(|_| ServiceError::Invalid)?.into_parts();
        let headers = self.headers(spec)?;
        let routed = match service {
            Some(_) => None,
            None => self.service_rule(spec, &parts)?,
        };
        let Some(service) = service.or_else(|| routed.as_ref().map(|rule| rule.backends.next())) else {
            let asking = tokio::time::timeout(SERVICE_TIMEOUT, self.ask_external(parts, headers));
            return asking.await.unwrap_or(Err(ServiceError::TimedOut));
        };
        // The ingress would generate these for the service's URL.
        let generated = [
            "forwarded",
            "x-forwarded-for",
            "x-forwarded-host",
            "x-forwarded-port",
            "x-forwarded-proto",
            "x-real-ip",
        ];
        let edits = HeaderEdits {
            remove: generated.map(HeaderName::from_static).into(),
            append: headers,
        };
        let mut request = Outgoing::new(&parts, self.request.origin, self.request.client_info);
        request.edits[0] = &edits;
        buffered(
            self.delivery,
            subrequest(self.worker, service, &request, self.delivery, SERVICE_TIMEOUT).await?,
        )
        .await
    }

    /// Returns the rule for a URL that the ingress itself serves, or `None` for an external one.
    ///
    /// Only the rule's namespace counts, because another could claim the host of an external service. A rule for many hosts or for all
    /// paths of the request's host probably leads to an application, whose 200 would admit every client.
    fn service_rule(&self, spec: &ForwardAuth, parts: &Parts) -> Result<Option<Arc<Rule>>, ServiceError> {
        let host = parts.uri.host().ok_or(ServiceError::Invalid)?.to_ascii_lowercase();
        let authority = spec.url.split(['/', '?']).nth(2).unwrap_or_default();
        let is_variable = authority.trim_end_matches("$request_uri").contains('$');
        let target = Target {
            parts,
            host: &host,
            path: parts.uri.path(),
        };
        let table = self.worker.routing.table();
        let found = table.find(self.scope, &target, self.work)?.filter(|rule| {
            let is_specific = match is_variable && host == self.host {
                true => rule.matches(&Target { path: "/", ..target }, self.work) == Ok(false),
                false => matches!(rule.spec.host, HostPattern::Exact(_)),
            };
            is_specific && rule.setting.source.namespace == self.rule.setting.source.namespace
        });
        let is_usable = |rule: &Rule| {
            rule.refusal.is_none()
                && !rule.spec.filters.intercepts()
                && rule.authentication.is_none()
                && rule.spec.filters.rewrite_path.is_none()
        };
        match found {
            Some(rule) if is_usable(rule) => Ok(Some(Arc::clone(rule))),
            // A client must not choose the server that admits it.
            _ if is_variable => Err(ServiceError::Unrouted),
            _ => Ok(None),
        }
    }

    async fn ask_external(
        &self,
        mut parts: Parts,
        headers: Vec<(HeaderName, HeaderValue)>,
    ) -> Result<Response<Bytes>, ServiceError> {
        let policy = self.worker.routing.table().snapshot().address_policy.clone();
        let client = self.worker.external.get(policy.as_ref());
        let client = client.map_err(|_| ServiceError::Unreachable)?;
        parts.headers = HeaderMap::from_iter(headers);
        let uri = parts.uri.clone();
        match client.request(Request::from_parts(parts, Empty::new())).await {
            Ok(response) => buffered(self.delivery, response).await,
            Err(error) => {
                let cause = gantry_dialer::with_sources(&error);
                tracing::debug!(cause, host = uri.host(), "failed to reach the authentication service");
                Err(
                    match error.source().and_then(|source| source.downcast_ref::<ConnectError>()) {
                        Some(ConnectError::Refused(_)) => ServiceError::Refused,
                        _ => ServiceError::Unreachable,
                    },
                )
            }
        }
    }

    /// Returns the headers for the service: those of the client that it may see, and the description of the request.
    fn headers(&self, spec: &ForwardAuth) -> Result<Vec<(HeaderName, HeaderValue)>, ServiceError> {
        let is_passed = |name: &str| {
            let is_reserved = crate::headers::is_reserved(name) || matches!(name, "te" | "trailer");
            let mut wanted = spec.request_headers.iter();
            !is_reserved && (spec.request_headers.is_empty() || wanted.any(|wanted| wanted.eq_ignore_ascii_case(name)))
        };
        let all = self.request.headers();
        let passed = all
            .iter()
            .filter(|(name, _)| is_passed(name.as_str()) || (self.request.id.is_some() && name.as_str() == REQUEST_ID));
        let mut headers: Vec<_> = passed.map(|(name, value)| (name.clone(), value.clone())).collect();
        for (name, template) in DESCRIPTION {
            // A service that redirects by itself needs the whole URL, and oauth2-proxy would prefer this path.
            if name != "x-auth-request-redirect" || !spec.relays_denial {
                let value = HeaderValue::from_bytes(self.expand(template)?.as_bytes()).ok();
                headers.extend(value.map(|value| (HeaderName::from_static(name), value)));
            }
        }
        if let Some(edits) = self.computed.map(|computed| &computed.authentication_headers) {
            headers.retain(|(name, _)| !edits.removes(name.as_str()));
            headers.extend(edits.append.iter().cloned());
        }
        Ok(headers)
    }

    /// Returns the response for a request that the service has not admitted.
    fn denial(&self, spec: &ForwardAuth, answer: Response<Bytes>) -> Result<Response<ServerBody>, ServiceError> {
        let (head, body) = answer.into_parts();
        let sign_in = spec
            .sign_in
            .as_ref()
            .filter(|_| head.status == StatusCode::UNAUTHORIZED);
        let is_relayed = sign_in.is_none() && spec.relays_denial && !head.status.is_informational();
        let mut response = match sign_in {
            Some(url) => {
                let location =
                    HeaderValue::from_bytes(self.expand(url)?.as_bytes()).map_err(|_| ServiceError::Invalid)?;
                let mut response = text(StatusCode::FOUND, "");
                response.headers_mut().insert(LOCATION, location);
                response
            }
            None if is_relayed => {
                let mut response = Response::new(ServerBody::text(body));
                *response.status_mut() = head.status;
                response
            }
            None if matches!(head.status.as_u16(), 401 | 403) => {
                text(head.status, "the authentication service has denied the request")
            }
            None => return Err(ServiceError::Status(head.status)),
        };
        for (name, value) in &head.headers {
            let is_end_to_end = name != CONTENT_LENGTH && !is_hop_by_hop(name.as_str());
            if name == SET_COOKIE || name == WWW_AUTHENTICATE || (is_relayed && is_end_to_end) {
                response.headers_mut().append(name, value.clone());
            }
        }
        Ok(response)
    }

    /// Replaces the variables in one pass, so that a `$` in the request stays as it is.
    fn expand(&self, template: &str) -> Result<String, ServiceError> {
        let request = self.request;
        let mut pieces = template.split('$');
        let mut expanded = pieces.next().unwrap_or_default().to_string();
        for piece in pieces {
            let end = piece.find(|next: char| !next.is_ascii_lowercase() && next != '_');
            let (name, rest) = piece.split_at(end.unwrap_or(piece.len()));
            expanded += &match name {
                "scheme" => if request.client_info.is_https { "https" } else { "http" }.to_string(),
                "host" => self.host.to_string(),
                "http_host" => authority(request, self.host),
                "request_uri" => request_uri(request),
                "escaped_request_uri" => utf8_percent_encode(&request_uri(request), ESCAPED).to_string(),
                "request_method" => request.parts.method.to_string(),
                "remote_addr" => request.client_info.address.to_string(),
                _ => format!("${name}"),
            };
            expanded += rest;
            if expanded.len() > EXPANDED_BYTES_MAX {
                return Err(ServiceError::TooLong);
            }
        }
        reserve(self.delivery, expanded.len())?;
        Ok(expanded)
    }
}

/// Reads a whole response, so that its connection can be reused.
async fn buffered<B>(delivery: &Delivery, response: Response<B>) -> Result<Response<Bytes>, ServiceError>
where
    B: Body<Error: Into<Box<dyn std::error::Error + Send + Sync>>>,
{
    let (head, body) = response.into_parts();
    let mut body = std::pin::pin!(Limited::new(body, RESPONSE_BYTES_MAX));
    let mut collected: Vec<u8> = Vec::new();
    while let Some(frame) = body.frame().await {
        if let Ok(data) = frame.map_err(|_| ServiceError::Body)?.into_data() {
            reserve(delivery, data.remaining())?;
            collected.put(data);
        }
    }
    Ok(Response::from_parts(head, Bytes::from(collected)))
}

fn reserve(delivery: &Delivery, bytes: usize) -> Result<(), ServiceError> {
    delivery.grow(bytes as u64).then_some(()).ok_or(ServiceError::NoRoom)
}

fn failure(error: &ServiceError) -> Response<ServerBody> {
    if let ServiceError::Forward(shed @ ForwardError::Lease(LeaseError::Shed(_))) = error {
        return shed.response();
    }
    let message = format!("the authentication service has failed: {error}");
    text(StatusCode::INTERNAL_SERVER_ERROR, &message)
}
