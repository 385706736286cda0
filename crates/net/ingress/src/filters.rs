//! The filters of a rule, parsed and compiled once: redirects, rewrites, header changes and the choice of requests to mirror.

use std::borrow::Cow;

use gantry_model::spec::{IngressRule, PathPattern, PathRewrite, RegexError, Scheme, UrlRedirect};
use gantry_model::url_path::{self, PathError};
use hyper::header::{HeaderName, HeaderValue};
use hyper::http::uri::Authority;
use regex::bytes::Regex;

use crate::backends::{Backend, Order, Setting};
use crate::edits::HeaderEdits;
use crate::headers::Outgoing;
use crate::snapshot::IngressSnapshot;

/// What the filters of a rule need besides its spec.
#[derive(Default)]
pub(crate) struct Filters {
    pub(crate) request_headers: HeaderEdits,
    pub(crate) response_headers: HeaderEdits,
    pub(crate) hsts: Option<HeaderValue>,
    pub(crate) mirrors: Vec<Mirror>,
    rewrite: Option<Rewrite>,
    redirect_path: Option<Rewrite>,
    url_patterns: Vec<Regex>,
}

/// A backend that gets copies of some requests.
pub(crate) struct Mirror {
    pub(crate) backend: Backend,
    numerator: u64,
    order: Order,
}

impl Mirror {
    /// Returns whether the next request is copied.
    pub(crate) fn takes_next(&self) -> bool {
        self.order.next() < self.numerator
    }
}

struct Rewrite {
    spec: PathRewrite,
    regex: Option<Regex>,
}

/// A path and a query.
pub(crate) type PathAndQuery<'a> = (Cow<'a, str>, Option<&'a str>);

impl Rewrite {
    fn new(spec: &PathRewrite) -> Result<Self, String> {
        let (PathRewrite::Full(text) | PathRewrite::Prefix(text) | PathRewrite::Regex { replacement: text, .. }) = spec;
        // It becomes a part of the request line.
        if !text.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(format!("invalid path '{text}'"));
        }
        Ok(Self {
            spec: spec.clone(),
            regex: spec.regex().map_err(|error| error.to_string())?,
        })
    }

    fn apply<'a>(rewrite: Option<&'a Self>, matched: &PathPattern, request: &Outgoing<'a>) -> PathAndQuery<'a> {
        let Some(Self { spec, regex }) = rewrite else {
            return (Cow::Borrowed(request.path), request.query);
        };
        match (spec.apply(regex.as_ref(), matched, request.path), request.query) {
            (path, Some(query)) if path.contains('?') => (Cow::Owned(format!("{path}&{query}")), None),
            unchanged => unchanged,
        }
    }
}

impl Filters {
    /// Compiles the filters of the rule at `index`.
    pub(crate) fn new(
        rule: &IngressRule,
        setting: &Setting,
        index: usize,
        snapshot: &IngressSnapshot,
    ) -> Result<Self, String> {
        let spec = &*rule.filters;
        if let Some(host) = &spec.rewrite_host {
            Authority::try_from(host.as_str()).map_err(|_| format!("invalid host '{host}'"))?;
        }
        let mut mirrors = Vec::new();
        for mirror in &spec.mirrors {
            mirrors.push(Mirror {
                backend: Backend::new(&mirror.backend, setting, index, snapshot)?,
                numerator: mirror.numerator.into(),
                order: Order::new(mirror.denominator.into()),
            });
        }
        let hsts = spec.hsts.as_deref().map(HeaderValue::try_from).transpose();
        let redirect_path = spec.redirect.as_ref().and_then(|redirect| redirect.path.as_ref());
        let url_patterns: Result<Vec<Regex>, RegexError> = spec.url_redirects.iter().map(UrlRedirect::regex).collect();
        Ok(Self {
            request_headers: HeaderEdits::new(&spec.request_headers)?,
            response_headers: HeaderEdits::new(&spec.response_headers)?,
            hsts: hsts.map_err(|_| "invalid value of the header Strict-Transport-Security")?,
            mirrors,
            rewrite: spec.rewrite_path.as_ref().map(Rewrite::new).transpose()?,
            redirect_path: redirect_path.map(Rewrite::new).transpose()?,
            url_patterns: url_patterns.map_err(|error| error.to_string())?,
        })
    }

    /// Returns the path and query for the backend. Fails if a rewrite has formed a `..` segment, as that of `/files(.*)` to
    /// `/public/$1` would for `/files../secret`.
    pub(crate) fn rewrite<'a>(
        &'a self,
        rule: &IngressRule,
        request: &Outgoing<'a>,
    ) -> Result<PathAndQuery<'a>, PathError> {
        let (path, query) = Rewrite::apply(self.rewrite.as_ref(), &rule.path, request);
        if self.rewrite.is_some() && path.split('?').next().is_some_and(url_path::has_parent_segment) {
            return Err(PathError::Ambiguous);
        }
        Ok((path, query))
    }

    /// Returns `earlier` with the change of `X-Forwarded-Prefix` for a path, if the rule has one.
    pub(crate) fn with_prefix(&self, rule: &IngressRule, path: &str, earlier: &HeaderEdits) -> Option<HeaderEdits> {
        let rewrite = self.rewrite.as_ref().filter(|_| rule.filters.forwards_prefix)?;
        let groups = rewrite.regex.as_ref()?.captures(path.as_bytes());
        let prefix = groups
            .and_then(|groups| groups.get(1))
            .filter(|prefix| !prefix.is_empty());
        let value = prefix.and_then(|prefix| HeaderValue::from_bytes(prefix.as_bytes()).ok());
        let name = HeaderName::from_static("x-forwarded-prefix");
        let mut edits = earlier.clone();
        edits.append.extend(value.map(|value| (name.clone(), value)));
        edits.remove.push(name);
        Some(edits)
    }

    /// Returns the status and location, if the request for `host` is redirected. `port` returns that of the listener, if it is known.
    pub(crate) fn redirect(
        &self,
        rule: &IngressRule,
        request: &Outgoing<'_>,
        host: &str,
        port: impl FnOnce() -> Option<u16>,
    ) -> Option<(u16, String)> {
        let scheme = if request.client_info.is_https {
            Scheme::Https
        } else {
            Scheme::Http
        };
        for (redirect, regex) in rule.filters.url_redirects.iter().zip(&self.url_patterns) {
            let authority = String::from_utf8_lossy(request.original_host());
            let url = format!("{scheme}://{authority}{}", request.target().concat());
            if let Some(location) = redirect.apply(regex, &url) {
                return Some((redirect.status, location));
            }
        }
        let redirect = rule.filters.redirect.as_ref()?;
        let origin = redirect.origin(scheme, host, port().unwrap_or(scheme.default_port()));
        let location = match Rewrite::apply(self.redirect_path.as_ref(), &rule.path, request) {
            (path, Some(query)) => format!("{origin}{path}?{query}"),
            (path, None) => format!("{origin}{path}"),
        };
        Some((redirect.status, location))
    }
}
