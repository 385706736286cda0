//! The filters of a rule, parsed and compiled once: redirects, rewrites, header changes and the choice of requests to mirror.

use std::borrow::Cow;

use gantry_model::spec::{
    Expression, IngressRule, Meter, PathPattern, PathRewrite, RegexError, RegexScope, Scheme, WeightedBackend,
    WorkError, compile_regex,
};
use gantry_model::url_path::{self, PathError};
use hyper::header::{HeaderName, HeaderValue};
use hyper::http::uri::Authority;

use crate::backends::{Backend, Order, Setting};
use crate::edits::{HeaderEdits, HeaderError};
use crate::headers::Outgoing;
use crate::snapshot::IngressSnapshot;
use crate::target::TargetError;

/// What the filters of a rule need besides its spec.
#[derive(Default)]
pub(crate) struct Filters {
    pub(crate) request_headers: HeaderEdits,
    pub(crate) response_headers: HeaderEdits,
    pub(crate) hsts: Option<HeaderValue>,
    pub(crate) mirrors: Vec<Mirror>,
    pub(crate) fallback: Option<Backend>,
    /// One for each error page.
    pub(crate) page_backends: Vec<Option<Backend>>,
    rewrite: Option<Rewrite>,
    redirect_path: Option<Rewrite>,
    url_patterns: Vec<Expression>,
    /// One for each conditional rewrite.
    pub(crate) rewrite_patterns: Vec<Expression>,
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

/// Why the filters of a rule cannot be compiled.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FilterError {
    #[error("invalid path '{0}'")]
    Path(String),
    #[error("invalid host '{0}'")]
    Host(String),
    #[error("invalid value of the header Strict-Transport-Security")]
    Hsts,
    #[error(transparent)]
    Header(#[from] HeaderError),
    #[error(transparent)]
    Regex(#[from] RegexError),
}

struct Rewrite {
    spec: PathRewrite,
    regex: Option<Expression>,
}

/// A path and a query.
pub(crate) type PathAndQuery<'a> = (Cow<'a, str>, Option<&'a str>);

impl Rewrite {
    fn new(spec: &PathRewrite, previous: Option<&Filters>) -> Result<Self, FilterError> {
        let (PathRewrite::Full(text) | PathRewrite::Prefix(text) | PathRewrite::Regex { replacement: text, .. }) = spec;
        // It becomes a part of the request line.
        if !text.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(FilterError::Path(text.clone()));
        }
        let regex = match spec {
            PathRewrite::Regex { pattern, .. } => Some(expression(pattern, previous)?),
            PathRewrite::Full(_) | PathRewrite::Prefix(_) => None,
        };
        Ok(Self {
            spec: spec.clone(),
            regex,
        })
    }

    fn apply<'a>(
        rewrite: Option<&'a Self>,
        matched: &PathPattern,
        request: &Outgoing<'a>,
        meter: &impl Meter,
    ) -> Result<PathAndQuery<'a>, WorkError> {
        let Some(Self { spec, regex }) = rewrite else {
            return Ok((Cow::Borrowed(request.path), request.query));
        };
        let path = spec.apply(regex.as_ref(), matched, request.path, meter)?;
        Ok(match (path, request.query) {
            (path, Some(query)) if path.contains('?') => (Cow::Owned(format!("{path}&{query}")), None),
            unchanged => unchanged,
        })
    }
}

impl Filters {
    /// Compiles the filters of the rule at `index`. They share the expressions that `previous` has too.
    pub(crate) fn new(
        rule: &IngressRule,
        setting: &Setting,
        index: usize,
        snapshot: &IngressSnapshot,
        previous: Option<&Self>,
    ) -> Result<Self, FilterError> {
        let spec = &*rule.filters;
        if let Some(host) = &spec.rewrite_host {
            Authority::try_from(host.as_str()).map_err(|_| FilterError::Host(host.clone()))?;
        }
        let mut mirrors = Vec::new();
        for mirror in &spec.mirrors {
            mirrors.push(Mirror {
                backend: Backend::new(&mirror.backend, setting, index, snapshot)?,
                numerator: mirror.numerator.into(),
                order: Order::new(mirror.denominator.into()),
            });
        }
        let hsts = spec
            .hsts
            .as_ref()
            .map(|value| HeaderValue::from_bytes(value.as_bytes()))
            .transpose();
        let backend = |spec: &WeightedBackend| Backend::new(spec, setting, index, snapshot);
        let page_backends = spec
            .error_pages
            .iter()
            .map(|page| page.backend.as_ref().map(backend).transpose());
        let redirect_path = spec.redirect.as_ref().and_then(|redirect| redirect.path.as_ref());
        let redirects = spec.url_redirects.iter();
        let url_patterns = redirects.map(|redirect| expression(&redirect.pattern, previous));
        let rewrite_patterns = spec
            .rewrites
            .iter()
            .map(|rewrite| expression(&rewrite.pattern, previous));
        let rewrite = |spec: &PathRewrite| Rewrite::new(spec, previous);
        Ok(Self {
            request_headers: HeaderEdits::new(&spec.request_headers)?,
            response_headers: HeaderEdits::new(&spec.response_headers)?,
            hsts: hsts.map_err(|_| FilterError::Hsts)?,
            mirrors,
            fallback: spec.fallback.as_ref().map(backend).transpose()?,
            page_backends: page_backends.collect::<Result<_, _>>()?,
            rewrite: spec.rewrite_path.as_ref().map(rewrite).transpose()?,
            redirect_path: redirect_path.map(rewrite).transpose()?,
            rewrite_patterns: rewrite_patterns.collect::<Result<_, _>>()?,
            url_patterns: url_patterns.collect::<Result<_, _>>()?,
        })
    }

    /// Iterates over the regular expressions.
    pub(crate) fn expressions(&self) -> impl Iterator<Item = &Expression> {
        let rewrites = self.rewrite.iter().chain(&self.redirect_path);
        rewrites
            .flat_map(|rewrite| &rewrite.regex)
            .chain(&self.url_patterns)
            .chain(&self.rewrite_patterns)
    }

    /// Returns the path and query for the backend. Fails if a rewrite has formed a `..` segment, as that of `/files(.*)` to
    /// `/public/$1` would for `/files../secret`.
    pub(crate) fn rewrite<'a>(
        &'a self,
        rule: &IngressRule,
        request: &Outgoing<'a>,
        meter: &impl Meter,
    ) -> Result<PathAndQuery<'a>, TargetError> {
        let (path, query) = Rewrite::apply(self.rewrite.as_ref(), &rule.path, request, meter)?;
        if self.rewrite.is_some() && path.split('?').next().is_some_and(url_path::has_parent_segment) {
            return Err(PathError::Ambiguous.into());
        }
        Ok((path, query))
    }

    /// Returns `earlier` with the change of `X-Forwarded-Prefix` for a path, if the rule has one.
    pub(crate) fn with_prefix(
        &self,
        rule: &IngressRule,
        path: &str,
        earlier: &HeaderEdits,
        meter: &impl Meter,
    ) -> Result<Option<HeaderEdits>, WorkError> {
        let rewrite = self.rewrite.as_ref().filter(|_| rule.filters.forwards_prefix);
        let Some(regex) = rewrite.and_then(|rewrite| rewrite.regex.as_ref()) else {
            return Ok(None);
        };
        let prefix = regex.group(path, 1, meter)?.filter(|prefix| !prefix.is_empty());
        let value = prefix.and_then(|prefix| HeaderValue::from_bytes(prefix).ok());
        let name = HeaderName::from_static("x-forwarded-prefix");
        let mut edits = earlier.clone();
        edits.append.extend(value.map(|value| (name.clone(), value)));
        edits.remove.push(name);
        Ok(Some(edits))
    }

    /// Returns the status and location, if the request for `host` is redirected. `port` returns that of the listener, if it is known.
    pub(crate) fn redirect(
        &self,
        rule: &IngressRule,
        request: &Outgoing<'_>,
        host: &str,
        port: impl FnOnce() -> Option<u16>,
        meter: &impl Meter,
    ) -> Result<Option<(u16, String)>, WorkError> {
        let scheme = if request.client_info.is_https {
            Scheme::Https
        } else {
            Scheme::Http
        };
        for (redirect, regex) in rule.filters.url_redirects.iter().zip(&self.url_patterns) {
            let authority = String::from_utf8_lossy(request.original_host());
            let url = format!("{scheme}://{authority}{}", request.target().concat());
            if let Some(location) = redirect.apply(regex, &url, meter)? {
                return Ok(Some((redirect.status, location)));
            }
        }
        let Some(redirect) = &rule.filters.redirect else {
            return Ok(None);
        };
        let origin = redirect.origin(scheme, host, port().unwrap_or(scheme.default_port()));
        let location = match Rewrite::apply(self.redirect_path.as_ref(), &rule.path, request, meter)? {
            (path, Some(query)) => format!("{origin}{path}?{query}"),
            (path, None) => format!("{origin}{path}"),
        };
        Ok(Some((redirect.status, location)))
    }
}

/// Compiles an expression unless `previous` has it, so that a rule on many listeners has only one copy.
fn expression(text: &str, previous: Option<&Filters>) -> Result<Expression, RegexError> {
    let mut known = previous.into_iter().flat_map(Filters::expressions);
    match known.find(|known| known.text() == text) {
        Some(known) => Ok(known.clone()),
        None => compile_regex(text, RegexScope::Anywhere),
    }
}
