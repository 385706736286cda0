//! Evaluates the computed headers and the conditional rewrites of a rule for one request.
//!
//! **Invariant:** all texts are computed before the request is forwarded, so a response never lacks a header because of a limit.

use bytes::Bytes;
use gantry_model::spec::{ConditionalRewrite, DirectResponse, HeaderTarget, RequestVariables};
use gantry_model::url_path::{self, PathError};
use hyper::header::{CONTENT_TYPE, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::http::uri::PathAndQuery;
use hyper::{Method, Response, StatusCode, Uri, Version};

use crate::edits::{HeaderEdits, is_framing};
use crate::headers::Outgoing;
use crate::reply::text;
use crate::response_body::ServerBody;
use crate::rule::Rule;
use crate::target::{Rerouted, Target, TargetError};
use crate::work::Work;

/// How often a request may be rerouted, as in nginx.
const REROUTES_MAX: u8 = 10;
/// An estimate of the future that handles a rerouted request, and of each entry in its copy of the headers, which shares their bytes.
const REROUTE_BYTES: usize = 8 << 10;
const HEADER_ENTRY_BYTES: usize = 128;

/// What a rewrite does with a request.
pub(crate) enum Outcome {
    Forward(PathAndQuery),
    Reroute(PathAndQuery),
    Redirect(u16, String),
}

/// The results for one request.
#[derive(Default)]
pub(crate) struct Computed {
    /// They include the rule's constant changes.
    pub(crate) request_headers: HeaderEdits,
    pub(crate) authentication_headers: HeaderEdits,
    response_headers: HeaderEdits,
    success_headers: HeaderEdits,
    pub(crate) outcome: Option<Outcome>,
    /// The size of all texts, and of the body of a direct response.
    pub(crate) bytes: usize,
}

impl Computed {
    /// Returns `None` if the rule has nothing to compute.
    pub(crate) fn of(
        rule: &Rule,
        target: &Target<'_>,
        request: &Outgoing<'_>,
        work: &Work<'_>,
    ) -> Result<Option<Box<Self>>, TargetError> {
        let spec = &rule.spec.filters;
        let filters = rule.filters.as_ref();
        let Some(filters) = filters.filter(|_| spec.intercepts() || !spec.computed_headers.is_empty()) else {
            return Ok(None);
        };
        let meter = &work.meter(&rule.setting.source.namespace);
        let variables = RequestVariables {
            request: target,
            scheme: if request.client_info.is_https { "https" } else { "http" },
            authority: &authority(request, target.host),
            request_uri: &request_uri(request),
            request_id: request.id,
            client: Some(request.client_info.address),
        };
        let mut computed = Box::new(Self {
            request_headers: filters.request_headers.clone(),
            bytes: spec.respond.as_ref().map_or(0, |response| response.body.len()),
            ..Self::default()
        });
        for header in &spec.computed_headers {
            let value = variables.expand(&header.value, None, meter)?;
            computed.bytes += header.name.len() + value.len();
            let value = HeaderValue::try_from(value).map_err(|_| TargetError::Computed)?;
            let name = HeaderName::try_from(header.name.as_str()).ok();
            let name = name
                .filter(|name| !is_framing(name.as_str()))
                .ok_or(TargetError::Computed)?;
            let edits = computed.edits_mut(header.target);
            if !header.appends {
                edits.append.retain(|(earlier, _)| *earlier != name);
                edits.remove.push(name.clone());
            }
            if !value.is_empty() {
                edits.append.push((name, value));
            }
        }
        for (rewrite, regex) in spec.rewrites.iter().zip(&filters.rewrite_patterns) {
            if let Some(rewritten) = rewrite.apply(regex, &variables, meter)? {
                computed.bytes += rewritten.len();
                if rewrite.reroutes {
                    computed.bytes +=
                        REROUTE_BYTES + variables.request_uri.len() + HEADER_ENTRY_BYTES * target.parts.headers.len();
                }
                computed.outcome = Some(outcome(rewrite, rewritten)?);
                break;
            }
        }
        Ok(Some(computed))
    }

    fn edits_mut(&mut self, target: HeaderTarget) -> &mut HeaderEdits {
        match target {
            HeaderTarget::Request => &mut self.request_headers,
            HeaderTarget::Authentication => &mut self.authentication_headers,
            HeaderTarget::Response => &mut self.response_headers,
            HeaderTarget::Success => &mut self.success_headers,
        }
    }

    /// Changes the request for the backend.
    pub(crate) fn change_request<'a>(&'a self, request: &mut Outgoing<'a>) {
        request.edits[1] = &self.request_headers;
        if let Some(Outcome::Forward(target)) = &self.outcome {
            request.path = target.path();
            request.query = target.query();
        }
    }

    /// Changes the headers of the response.
    pub(crate) fn change_response(&self, response: &mut Response<ServerBody>) {
        self.response_headers.apply(response.headers_mut());
        if matches!(
            response.status().as_u16(),
            200 | 201 | 204 | 206 | 301..=304 | 307 | 308
        ) {
            self.success_headers.apply(response.headers_mut());
        }
    }
}

fn outcome(rewrite: &ConditionalRewrite, target: String) -> Result<Outcome, TargetError> {
    if let Some(status) = rewrite.status {
        return Ok(Outcome::Redirect(status, target));
    }
    if !target.starts_with('/') {
        return Err(PathError::Relative.into());
    }
    let target: PathAndQuery = target.parse().map_err(|_| TargetError::Computed)?;
    if url_path::has_parent_segment(target.path()) {
        return Err(PathError::Ambiguous.into());
    }
    Ok(if rewrite.reroutes {
        Outcome::Reroute(target)
    } else {
        Outcome::Forward(target)
    })
}

/// Returns the head of a request with another target, or `None` if it has been rerouted too often.
pub(crate) fn reroute(request: &Outgoing<'_>, target: &PathAndQuery) -> Option<Box<Parts>> {
    let earlier = request.parts.extensions.get::<Rerouted>();
    let count = earlier.map_or(1, |earlier| earlier.count + 1);
    let mut uri = request.parts.uri.clone().into_parts();
    uri.path_and_query = Some(target.clone());
    let mut parts = Box::new(request.parts.clone());
    parts.uri = Uri::from_parts(uri).ok()?;
    if let Some(id) = request.id {
        parts
            .headers
            .insert(crate::headers::REQUEST_ID, HeaderValue::try_from(id).ok()?);
    }
    parts.extensions.insert(Rerouted {
        count,
        original: request_uri(request),
    });
    (count <= REROUTES_MAX).then_some(parts)
}

/// Returns the path and query that the client has asked for, even if the request has been rerouted.
pub(crate) fn request_uri(request: &Outgoing<'_>) -> String {
    match request.parts.extensions.get::<Rerouted>() {
        Some(rerouted) => rerouted.original.clone(),
        None => request.target().concat(),
    }
}

/// Returns the host as it was matched, with the client's port. A service may not know that `A.example.com.` is the same host.
pub(crate) fn authority(request: &Outgoing<'_>, host: &str) -> String {
    let original = String::from_utf8_lossy(request.original_host());
    let host = match host.contains(':') {
        true => format!("[{host}]"),
        false => host.to_string(),
    };
    match original.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok()) {
        Some(port) => format!("{host}:{port}"),
        None => host,
    }
}

/// Builds a rule's direct response.
pub(crate) fn respond(spec: &DirectResponse, request: &Parts) -> Response<ServerBody> {
    let status = StatusCode::from_u16(spec.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    if spec.body.is_empty() || matches!(spec.status, 204 | 304) {
        let reason = status.canonical_reason().filter(|_| spec.status >= 400);
        return text(status, reason.unwrap_or_default());
    }
    // Hyper omits the body only with HTTP/1.
    let omits_body = request.method == Method::HEAD && request.version == Version::HTTP_2;
    let body = if omits_body { String::new() } else { spec.body.clone() };
    let mut response = Response::new(ServerBody::text(Bytes::from(body)));
    *response.status_mut() = status;
    if let Ok(value) = HeaderValue::from_bytes(spec.content_type.as_deref().unwrap_or("text/plain").as_bytes()) {
        response.headers_mut().insert(CONTENT_TYPE, value);
    }
    response
}
