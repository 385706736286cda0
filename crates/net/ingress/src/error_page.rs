//! Replaces an error with a page of the site.
//!
//! **Invariant:** a page is never replaced again. If it is unavailable, the client gets the built-in page with the original status.
//! **Invariant:** the request for a page has no body and a safe method, so it cannot repeat the effect of the client's request.

use std::rc::Rc;
use std::time::Duration;

use gantry_model::spec::ErrorPage;
use gantry_model::url_path;
use hyper::header::{ACCEPT, ALLOW, CONNECTION, HeaderName, HeaderValue, RETRY_AFTER, SET_COOKIE, WWW_AUTHENTICATE};
use hyper::{Method, Response, StatusCode};
use percent_encoding::utf8_percent_encode;

use crate::backends::Backend;
use crate::computed::Computed;
use crate::delivery::Delivery;
use crate::edits::HeaderEdits;
use crate::forward::{ForwardError, subrequest};
use crate::guard::{Admission, ESCAPED};
use crate::headers::Outgoing;
use crate::reply::{self, Cause};
use crate::response_body::ServerBody;
use crate::rule::Rule;
use crate::worker::Worker;
use crate::{conventions, grpc};

/// Timeout for the whole response with a page, as for that of an authentication service.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The client's headers that concern the resource that it has requested. They could turn the page into a 304 or a fragment.
const RESOURCE_HEADERS: [&str; 8] = [
    "content-encoding",
    "content-type",
    "if-match",
    "if-modified-since",
    "if-none-match",
    "if-range",
    "if-unmodified-since",
    "range",
];

/// The reason why the client gets the built-in page instead.
#[derive(Debug, thiserror::Error)]
enum PageError {
    #[error(transparent)]
    Forward(#[from] ForwardError),
    #[error("its service has responded with {0}")]
    Status(StatusCode),
    #[error("this site or client has too many open requests")]
    NoRoom,
    #[error("the request's URL would put a '..' segment into its path")]
    ParentSegment,
}

/// A request whose rule has error pages.
pub(crate) struct PageRequest<'a> {
    pub(crate) worker: &'a Worker,
    pub(crate) rule: &'a Rule,
    pub(crate) computed: Option<&'a Computed>,
    pub(crate) delivery: &'a Rc<Delivery>,
    /// The request before any rewrite.
    pub(crate) request: &'a Outgoing<'a>,
}

impl PageRequest<'_> {
    /// Returns the page for a response, or that response if the rule has none for its status.
    pub(crate) async fn replace(self, response: Response<ServerBody>) -> Response<ServerBody> {
        let Some((page, backend)) = self.page_for(&response) else {
            return response;
        };
        let (mut original, body) = response.into_parts();
        // This ends the lease, for which the request for the page might wait.
        drop(body);
        let mut cause = original.extensions.remove::<Cause>().unwrap_or_else(|| Cause {
            reason: format!("an error page has replaced the response {}", original.status),
            ..Cause::default()
        });
        let is_maintenance = cause.is_maintenance;
        let mut response = match self.load(page, backend, original.status, cause.clone()).await {
            Ok(response) => response,
            Err(error) => {
                cause.reason = format!("{}; failed to get the error page: {error}", cause.reason);
                reply::built_in(original.status, cause)
            }
        };
        if is_maintenance {
            *response.status_mut() = original.status;
        }
        // The client needs these to act on the status.
        for name in [ALLOW, CONNECTION, RETRY_AFTER, SET_COOKIE, WWW_AUTHENTICATE] {
            if original.headers.contains_key(&name) {
                response.headers_mut().remove(&name);
            }
            for value in original.headers.get_all(&name) {
                response.headers_mut().append(&name, value.clone());
            }
        }
        response
    }

    fn page_for(&self, response: &Response<ServerBody>) -> Option<(&ErrorPage, Option<&Backend>)> {
        let cause = response.extensions().get::<Cause>();
        if cause.is_some_and(|cause| cause.has_custom_page) || grpc::is_call(self.request.parts) {
            return None;
        }
        let backends = self.rule.filters.as_ref()?.page_backends.iter().map(Option::as_ref);
        let mut pages = self.rule.spec.filters.error_pages.iter().zip(backends);
        pages.find(|(page, _)| page.statuses.contains(&response.status().as_u16()))
    }

    async fn load(
        &self,
        page: &ErrorPage,
        backend: Option<&Backend>,
        original: StatusCode,
        mut cause: Cause,
    ) -> Result<Response<ServerBody>, PageError> {
        let status = page.status.and_then(|status| StatusCode::from_u16(status).ok());
        let status = status.unwrap_or(original);
        if let Some(html) = &page.html {
            self.reserve(html.len())?;
            return Ok(reply::custom(status, cause, html));
        }
        let Some(backend) = backend else {
            return Ok(reply::built_in(status, cause));
        };
        let target = self.request.target().concat();
        let template = page.path.as_ref().map(|template| {
            template
                .replace("{status}", status.as_str())
                .replace("{originalStatus}", original.as_str())
        });
        let path = template
            .map(|template| self.insert_url(&template, &target))
            .transpose()?;
        let mut response = self
            .fetch(backend, path.as_deref(), &self.edits(original, &target))
            .await?;
        if !page.relays_status {
            *response.status_mut() = status;
        }
        cause.has_custom_page = true;
        response.extensions_mut().insert(cause);
        Ok(response)
    }

    /// Replaces `{url}`. The client may be unauthenticated, and must not lead the request out of the directory of the pages.
    fn insert_url(&self, template: &str, target: &str) -> Result<String, PageError> {
        let url = utf8_percent_encode(target, ESCAPED).to_string();
        self.reserve(template.matches("{url}").count() * url.len())?;
        let expanded = template.replace("{url}", &url);
        if expanded.split('?').next().is_some_and(url_path::has_parent_segment) {
            return Err(PageError::ParentSegment);
        }
        Ok(expanded)
    }

    async fn fetch(
        &self,
        backend: &Backend,
        path: Option<&str>,
        edits: &HeaderEdits,
    ) -> Result<Response<ServerBody>, PageError> {
        let header_bytes = edits.bytes() + backend.request_headers.bytes() + backend.response_headers.bytes();
        // They are copied for the replica.
        self.reserve(2 * (path.map_or(0, str::len) + header_bytes))?;
        let mut parts = self.request.parts.clone();
        if parts.method != Method::HEAD {
            parts.method = Method::GET;
        }
        let request = Outgoing {
            parts: &parts,
            upgrade: None,
            path: path.unwrap_or("/"),
            query: self.request.query.filter(|_| path.is_none()),
            edits: [edits, HeaderEdits::none(), &backend.request_headers],
            ..*self.request
        };
        let mut response = subrequest(self.worker, backend, &request, self.delivery, TIMEOUT).await?;
        if matches!(response.status().as_u16(), 100..=199 | 204 | 304) {
            return Err(PageError::Status(response.status()));
        }
        *response.version_mut() = hyper::Version::HTTP_11;
        if self.request.conventions.hides_server_headers {
            conventions::hide_server_headers(response.headers_mut());
        }
        backend.response_headers.apply(response.headers_mut());
        Ok(response)
    }

    /// Describes the error as ingress-nginx does. The client may be unauthenticated, so the headers that name a user are removed.
    fn edits(&self, status: StatusCode, target: &str) -> HeaderEdits {
        let mut edits = Admission::anonymous(&self.rule.spec.protections).edits;
        edits.remove.extend(RESOURCE_HEADERS.map(HeaderName::from_static));
        // A client must not supply the headers that the rule removes or sets either.
        if let Some(computed) = self.computed {
            edits.remove.extend_from_slice(&computed.request_headers.remove);
        } else if let Some(filters) = &self.rule.filters {
            edits.remove.extend_from_slice(&filters.request_headers.remove);
        }
        for (name, value) in [
            ("x-code", Some(HeaderValue::from(status.as_u16()))),
            ("x-format", self.request.parts.headers.get(ACCEPT).cloned()),
            ("x-original-uri", HeaderValue::from_bytes(target.as_ref()).ok()),
        ] {
            let name = HeaderName::from_static(name);
            edits.remove.push(name.clone());
            edits.append.extend(value.map(|value| (name, value)));
        }
        edits
    }

    fn reserve(&self, bytes: usize) -> Result<(), PageError> {
        self.delivery.grow(bytes as u64).then_some(()).ok_or(PageError::NoRoom)
    }
}
