//! The responses that the ingress generates itself.
//!
//! **Invariant:** a client learns only the status of an error, and whether a site is in maintenance. The reason goes to the logs.

use bytes::Bytes;
use hyper::header::{ACCEPT, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode, Version};

use crate::response_body::ServerBody;
use crate::{grpc, headers};

const HTML: &str = "text/html; charset=utf-8";

/// An extension of a response: why the ingress has generated or replaced it.
#[derive(Clone, Default)]
pub(crate) struct Cause {
    /// For the logs.
    pub(crate) reason: String,
    pub(crate) is_maintenance: bool,
    /// Whether the body is a page of the site, which no other replaces.
    pub(crate) has_custom_page: bool,
}

/// Returns an error whose body names only its status, or a response without a body if the reason is empty.
pub(crate) fn text(status: StatusCode, reason: &str) -> Response<ServerBody> {
    if reason.is_empty() {
        return empty(status);
    }
    let cause = Cause {
        reason: reason.to_string(),
        ..Cause::default()
    };
    built_in(status, cause)
}

/// Returns an error with one line of text, which [`present`] adapts to the client.
pub(crate) fn built_in(status: StatusCode, cause: Cause) -> Response<ServerBody> {
    let mut response = empty(status);
    set_body(&mut response, "text/plain", status_line(status) + "\n");
    response.extensions_mut().insert(cause);
    response
}

/// Returns an error with a page of the site.
pub(crate) fn custom(status: StatusCode, mut cause: Cause, html: &str) -> Response<ServerBody> {
    let mut response = empty(status);
    set_body(&mut response, HTML, html.to_string());
    cause.has_custom_page = true;
    response.extensions_mut().insert(cause);
    response
}

/// Turns an error of the ingress into a page for a browser, or into the status of a gRPC call, and returns its reason.
/// Other responses are unchanged.
pub(crate) fn present(request: &Parts, response: &mut Response<ServerBody>) -> Option<String> {
    let cause = response.extensions_mut().remove::<Cause>()?;
    let status = response.status();
    if let Some(code) = grpc::status_code(status).filter(|_| grpc::is_call(request)) {
        *response.status_mut() = StatusCode::OK;
        set_body(response, "application/grpc", String::new());
        response.headers_mut().insert("grpc-status", code.into());
        response
            .headers_mut()
            .insert("grpc-message", HeaderValue::from_static(phrase(status)));
    } else if request.method == Method::HEAD && request.version == Version::HTTP_2 {
        // Hyper omits the body only with HTTP/1.
        *response.body_mut() = ServerBody::text(Bytes::new());
    } else if !cause.has_custom_page && has_body(response) && accepts_html(request) {
        set_body(response, HTML, page(status, &cause));
    }
    // The response depends on the client, and must not outlast its cause in a cache.
    response
        .headers_mut()
        .insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    Some(cause.reason)
}

fn empty(status: StatusCode) -> Response<ServerBody> {
    let mut response = Response::new(ServerBody::text(Bytes::new()));
    *response.status_mut() = status;
    response
}

/// An error has none if the budget has no room for it.
fn has_body(response: &Response<ServerBody>) -> bool {
    !hyper::body::Body::is_end_stream(response.body())
}

fn set_body(response: &mut Response<ServerBody>, content_type: &'static str, body: String) {
    *response.body_mut() = ServerBody::text(Bytes::from(body));
    let headers = response.headers_mut();
    headers.remove(CONTENT_LENGTH);
    headers.remove(CONTENT_ENCODING);
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
}

/// Returns whether the client names HTML, as browsers do when they navigate. Other clients send `*/*`.
fn accepts_html(request: &Parts) -> bool {
    let mut ranges = request.headers.get_all(ACCEPT).iter().flat_map(headers::tokens);
    ranges.any(|range| {
        let (media_type, parameters) = range.split_once(';').unwrap_or((range, ""));
        let is_refused = parameters.trim().trim_end_matches(['0', '.']) == "q=";
        media_type.trim().eq_ignore_ascii_case("text/html") && !is_refused
    })
}

fn phrase(status: StatusCode) -> &'static str {
    status.canonical_reason().unwrap_or("Error")
}

fn status_line(status: StatusCode) -> String {
    format!("{} {}", status.as_str(), phrase(status))
}

/// Returns the built-in page. It contains nothing of the request, and loads nothing.
fn page(status: StatusCode, cause: &Cause) -> String {
    let (title, advice) = match status.as_u16() {
        _ if cause.is_maintenance => (
            "Down for maintenance",
            "This site will be back soon. Please try again later.",
        ),
        401 => ("Sign-in required", "Reload the page to sign in."),
        403 => ("Access denied", "You do not have permission to view this page."),
        404 => ("Page not found", "Check the address and try again."),
        413 => ("Upload too large", "Go back and try a smaller file."),
        429 => ("Too many requests", "Please wait a moment and try again."),
        500.. => (
            "Temporarily unavailable",
            "This page cannot be shown right now. Please try again in a moment.",
        ),
        _ => ("Request not accepted", "Go back and try again."),
    };
    format!(
        include_str!("page.html"),
        title = title,
        advice = advice,
        status = status_line(status)
    )
}
