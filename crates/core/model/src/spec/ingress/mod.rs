//! Ingress rules: which external requests and connections are routed where, and what happens to them on the way.
//!
//! `x-gantry`, Ingresses and the Gateway API all translate to [`IngressRule`]. See `docs/design/ingress.md`.

mod affinity;
mod backend;
mod challenge;
mod compression;
mod computed;
mod conventions;
mod expression;
mod filter;
mod matcher;
mod page;
mod pattern;
mod protection;
mod tls;
mod transport;
mod work;

use std::cmp::Reverse;
use std::fmt;

use serde::{Deserialize, Serialize};

pub use affinity::{CookieAttributes, HashSource, SameSite, StickyCookie};
pub use backend::{
    BACKEND_WEIGHT_MAX, BackendRef, BackendTls, BackendTrust, HeaderChanges, Mirror, ResolvedBackend, SubjectAltName,
    UpstreamProtocol, WeightedBackend,
};
pub use challenge::challenge_token;
pub use compression::{Compression, ContentEncoding, UnknownEncoding};
pub use computed::{
    ComputedHeader, ConditionalRewrite, DirectResponse, HeaderTarget, RequestVariables, is_variable, split_template,
};
pub use conventions::ProxyConventions;
pub use expression::{Expression, RegexError, RegexScope, compile_regex};
pub use filter::{Cors, Filters, FixedResponse, PathRewrite, REDIRECT_STATUSES, Redirect, Scheme, UrlRedirect};
pub use matcher::{Conditions, HttpRequest, Matcher, Mismatch, PlainRequest, Precedence, RuleSource, ValueMatch};
pub use page::{ErrorPage, Maintenance, PAGE_BYTES_MAX};
pub use pattern::{HOST_LENGTH_MAX, HostPattern, PathPattern, PatternError};
pub use protection::{BasicAuth, ForwardAuth, Protections, RateLimit};
pub use tls::{ACME_DIRECTORY, Acme, AcmeDns, IngressTls, SecretRef};
pub use transport::{BACKEND_IDLE_TIMEOUT_MAX, BODY_BUFFER_MEMORY, BackendTransport};
pub use work::{Meter, REQUEST_STEPS_MAX, StepBudget, WorkError};

use crate::{BoxedOrDefault, ByteSize, DurationMs, Name};

/// Default timeout for the start of a response, as nginx's `proxy_read_timeout`.
pub const INGRESS_TIMEOUT: DurationMs = DurationMs::secs(60);
/// Default number of retries against another replica.
pub const INGRESS_RETRIES: u32 = 2;
/// Maximum number of retries that a rule may set.
pub const INGRESS_RETRIES_MAX: u32 = 10;

/// A rule that routes matching requests, or connections, to backends.
///
/// A request passes these steps, each of which may answer it: the fixed response, the redirect to HTTPS, the address lists, the rate
/// limits, a CORS preflight, [`Maintenance`], authentication, the other redirects, the body limit, rewrites and header changes, mirrors, a backend.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IngressRule {
    /// The hosts to match.
    pub host: HostPattern,
    /// The paths to match.
    pub path: PathPattern,
    /// What else a request must have.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub conditions: BoxedOrDefault<Conditions>,
    /// Whether it routes the connections of TLS, TCP or UDP listeners instead of requests. It then has only a host, which is matched
    /// against the TLS server name, address lists and backends. On the default listeners, it passes TLS through.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_stream: bool,
    /// The backends. If none has a weight, a request is answered with 500 and a connection is closed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub backends: Vec<WeightedBackend>,
    /// Which clients are admitted.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub protections: BoxedOrDefault<Protections>,
    /// How requests and responses are changed.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub filters: BoxedOrDefault<Filters>,
    /// How requests and responses are spelled.
    #[serde(default, skip_serializing_if = "crate::boxed_or_default::is_default")]
    pub conventions: ProxyConventions,
    /// If set, the rule is also served by the default HTTPS listener, with this certificate. A gateway's listeners have their own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<IngressTls>,
    /// The cookie that keeps a client on one replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sticky: Option<StickyCookie>,
    /// Requests that agree in these parts go to the same replica, through any node. A sticky cookie comes first, and a request that has
    /// none of the parts is balanced as usual.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hash_by: Vec<HashSource>,
    /// If set, a request body is received completely before a replica is chosen. At most this much stays in memory, and a larger body
    /// goes to disk. gRPC calls and upgrades are never buffered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub body_buffer: Option<ByteSize>,
    /// The settings for the connections to the backends.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub transport: BoxedOrDefault<BackendTransport>,
    /// Timeout for the start of a response; zero for none.
    #[serde(default = "timeout_default")]
    pub timeout: DurationMs,
    /// Timeout for a request with its whole response, including retries.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_timeout: Option<DurationMs>,
    /// Timeout for one request to a backend with its whole response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backend_timeout: Option<DurationMs>,
    /// Number of retries for requests that are safe to retry.
    #[serde(default = "retries_default")]
    pub retries: u32,
    /// Maximum request body size; unlimited when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub body_max: Option<ByteSize>,
}

const fn timeout_default() -> DurationMs {
    INGRESS_TIMEOUT
}

const fn retries_default() -> u32 {
    INGRESS_RETRIES
}

impl IngressRule {
    /// Returns a rule with the defaults. With a `port`, its backend is that port of the service that has the rule; otherwise it has none.
    #[must_use]
    pub fn new(host: HostPattern, path: PathPattern, port: Option<u16>) -> Self {
        Self {
            host,
            path,
            conditions: BoxedOrDefault::default(),
            is_stream: false,
            backends: port.map_or_else(Vec::new, |port| vec![BackendRef::own(port).into()]),
            protections: BoxedOrDefault::default(),
            filters: BoxedOrDefault::default(),
            conventions: ProxyConventions::default(),
            tls: None,
            sticky: None,
            hash_by: Vec::new(),
            body_buffer: None,
            transport: BoxedOrDefault::default(),
            timeout: INGRESS_TIMEOUT,
            request_timeout: None,
            backend_timeout: None,
            retries: INGRESS_RETRIES,
            body_max: None,
        }
    }

    /// Returns a rule with the defaults and one backend.
    #[must_use]
    pub fn to(host: HostPattern, path: PathPattern, backend: BackendRef) -> Self {
        Self {
            backends: vec![backend.into()],
            ..Self::new(host, path, None)
        }
    }

    /// Compiles the match.
    ///
    /// # Errors
    /// Fails if a regular expression is invalid or too large, which validation excludes.
    pub fn matcher(&self) -> Result<Matcher, RegexError> {
        Matcher::new(&self.host, &self.path, &self.conditions)
    }

    /// Lists the regular expressions that every ingress node compiles for the rule.
    #[must_use]
    pub fn expressions(&self) -> Vec<(&str, RegexScope)> {
        let mut expressions = Vec::new();
        if let PathPattern::Regex(text, scope) = &self.path {
            expressions.push((text.as_str(), *scope));
        }
        for condition in self.conditions.headers.iter().chain(&self.conditions.query) {
            if condition.is_regex {
                expressions.push((condition.value.as_str(), RegexScope::Whole));
            }
        }
        let redirected = self.filters.redirect.iter().flat_map(|redirect| &redirect.path);
        for rewrite in self.filters.rewrite_path.iter().chain(redirected) {
            if let PathRewrite::Regex { pattern, .. } = rewrite {
                expressions.push((pattern.as_str(), RegexScope::Anywhere));
            }
        }
        for rewrite in &self.filters.rewrites {
            expressions.push((rewrite.pattern.as_str(), RegexScope::Anywhere));
        }
        for redirect in &self.filters.url_redirects {
            expressions.push((redirect.pattern.as_str(), RegexScope::Anywhere));
        }
        expressions
    }

    /// Returns the precedence of the rule at `index` in a service or route.
    #[must_use]
    pub fn precedence(&self, source: RuleSource, index: usize) -> Precedence {
        Precedence {
            host: Reverse(self.host.specificity()),
            priority: Reverse(self.conditions.priority),
            path: Reverse(if self.conditions.priority == 0 {
                self.path.specificity()
            } else {
                0
            }),
            method: Reverse(self.conditions.method.is_some()),
            headers: Reverse(self.conditions.headers.len()),
            query: Reverse(self.conditions.query.len()),
            source,
            index,
        }
    }

    /// Returns whether both rules are written for the same requests or connections, so that only one of them can get any.
    #[must_use]
    pub fn has_same_match(&self, other: &Self) -> bool {
        (&self.host, &self.path, &self.conditions, self.is_stream)
            == (&other.host, &other.path, &other.conditions, other.is_stream)
    }

    /// Describes the valid settings that are probably a mistake, each with a remedy.
    #[must_use]
    pub fn warnings(&self) -> Vec<(String, &'static str)> {
        let mut warnings = Vec::new();
        if let PathPattern::Prefix(path) | PathPattern::Exact(path) = &self.path
            && path.contains('*')
        {
            warnings.push((
                format!("'*' in the path {path} is no wildcard, and matches only itself"),
                "a prefix such as /api matches all paths below it",
            ));
        }
        let is_everyone = |origin: &String| origin == "*" || origin.ends_with("://*");
        let cors = self.filters.cors.as_ref();
        if cors.is_some_and(|cors| cors.allows_credentials && cors.origins.iter().any(is_everyone)) {
            warnings.push((
                "CORS allows credentials for all origins, so any site can read responses as a logged-in visitor"
                    .to_string(),
                "list the origins, or disallow credentials",
            ));
        }
        warnings
    }

    /// Returns whether its author has asked for TLS. Other rules may get the default certificate too, but cause no redirect.
    #[must_use]
    pub fn asks_for_certificate(&self) -> bool {
        self.filters.wants_default_certificate || self.tls.as_ref().is_some_and(|tls| !tls.is_cluster_default())
    }

    /// Returns the backend that is the service with this rule. A rule has at most one.
    #[must_use]
    pub fn own_backend(&self) -> Option<&WeightedBackend> {
        self.backends.iter().find(|backend| backend.own_port().is_some())
    }

    /// Like [`Self::own_backend`], for changing it.
    pub fn own_backend_mut(&mut self) -> Option<&mut WeightedBackend> {
        self.backends.iter_mut().find(|backend| backend.own_port().is_some())
    }

    /// Returns the container port of [`Self::own_backend`].
    #[must_use]
    pub fn own_port(&self) -> Option<u16> {
        self.backends.iter().find_map(WeightedBackend::own_port)
    }

    /// Describes in one line what the rule does with a request, such as `web:80`. `owner` is the name of its service or route.
    #[must_use]
    pub fn action(&self, owner: &Name) -> String {
        let describe = |backend: &WeightedBackend| match self.backends.len() {
            1 => backend.describe(owner),
            _ => format!("{} (weight {})", backend.describe(owner), backend.weight),
        };
        let mut parts: Vec<String> = match (&self.filters.fixed_response, &self.filters.redirect) {
            (Some(response), _) => return format!("status {}", response.status),
            (None, _) if self.filters.respond.is_some() || (self.backends.is_empty() && self.filters.intercepts()) => {
                let response = self
                    .filters
                    .respond
                    .as_ref()
                    .filter(|_| self.filters.rewrites.is_empty());
                return response.map_or_else(
                    || "rewrite".to_string(),
                    |response| format!("status {}", response.status),
                );
            }
            (None, Some(redirect)) => vec![match (redirect.scheme, &redirect.host) {
                (Some(scheme), Some(host)) => format!("redirect to {}", redirect.origin(scheme, host, 0)),
                (None, Some(host)) => format!("redirect to {host}"),
                (Some(scheme), None) => format!("redirect to {scheme}"),
                (None, None) => "redirect".to_string(),
            }],
            (None, None) => self.backends.iter().map(describe).collect(),
        };
        if parts.is_empty() {
            let redirects = !self.filters.url_redirects.is_empty() || self.filters.requires_https;
            return if redirects { "redirect" } else { "no backend" }.to_string();
        }
        parts.extend(self.filters.requires_https.then(|| "HTTPS only".to_string()));
        parts.join(", ")
    }

    /// Iterates over the references of the backends, the filters and the authentication service.
    pub fn backend_refs(&self) -> impl Iterator<Item = &BackendRef> {
        let of_filters = self.filters.backends();
        let backends = self.backends.iter().chain(of_filters);
        let authentication = self.protections.forward.iter().flat_map(|forward| &forward.backend);
        backends.chain(authentication).flat_map(|backend| &backend.target)
    }

    /// Like [`Self::backend_refs`], for resolving them.
    pub fn backend_refs_mut(&mut self) -> impl Iterator<Item = &mut BackendRef> {
        let filters = self.filters.as_set_mut().into_iter();
        let of_filters = filters.flat_map(Filters::backends_mut);
        let forward = self.protections.as_set_mut().and_then(|set| set.forward.as_mut());
        let authentication = forward.and_then(|forward| forward.backend.as_mut());
        let backends = self.backends.iter_mut().chain(of_filters).chain(authentication);
        backends.filter_map(|backend| backend.target.as_mut())
    }

    /// Iterates over the secrets that the ingress needs for the rule: certificates, keys and passwords.
    pub fn secrets(&self) -> impl Iterator<Item = &SecretRef> {
        let of_filters = self.filters.backends();
        let authentication = self.protections.forward.iter().flat_map(|forward| &forward.backend);
        let backends = self.backends.iter().chain(of_filters).chain(authentication);
        let of_backends = backends.flat_map(|backend| &backend.tls).flat_map(|tls| tls.secrets());
        let passwords = self.protections.basic.iter().flat_map(|basic| &basic.secret);
        let certificate = self.tls.iter().flat_map(IngressTls::secrets);
        certificate.chain(passwords).chain(of_backends)
    }

    /// Like [`Self::secrets`], for resolving their ids.
    pub fn secrets_mut(&mut self) -> impl Iterator<Item = &mut SecretRef> {
        let filters = self.filters.as_set_mut().into_iter();
        let of_filters = filters.flat_map(Filters::backends_mut);
        let (basic, forward) = match self.protections.as_set_mut() {
            Some(set) => (set.basic.as_mut(), set.forward.as_mut()),
            None => (None, None),
        };
        let authentication = forward.and_then(|forward| forward.backend.as_mut());
        let backends = self.backends.iter_mut().chain(of_filters).chain(authentication);
        let of_backends = backends.filter_map(|backend| backend.tls.as_deref_mut());
        let certificate = self.tls.iter_mut().flat_map(IngressTls::secrets_mut);
        certificate
            .chain(basic.and_then(|basic| basic.secret.as_mut()))
            .chain(of_backends.flat_map(BackendTls::secrets_mut))
    }
}

/// Shows what the rule matches, such as `shop.example.com/api [POST, header x-beta=1]`.
impl fmt::Display for IngressRule {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_stream {
            return write!(formatter, "{} [stream]", self.host);
        }
        write!(formatter, "{}{}", self.host, self.path)?;
        if !self.conditions.is_default() {
            write!(formatter, " [{}]", *self.conditions)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reference_is_listed_and_a_rule_round_trips() {
        let name = |text: &str| Name::new(text).expect("valid name");
        let backend = |text: &str| WeightedBackend {
            tls: Some(Box::new(BackendTls {
                trust: BackendTrust::Secret(SecretRef::new(name(text))),
                ..BackendTls::default()
            })),
            ..BackendRef::named(name(text), 80).into()
        };
        let mut rule = IngressRule::new(HostPattern::Any, PathPattern::all(), None);
        rule.backends.push(backend("web"));
        rule.filters.mirrors.push(Mirror::all(backend("shadow")));
        rule.protections.forward = Some(ForwardAuth {
            backend: Some(backend("auth")),
            ..ForwardAuth::default()
        });
        rule.protections.basic = Some(BasicAuth {
            secret: Some(SecretRef::new(name("users"))),
            ..BasicAuth::default()
        });
        rule.tls = Some(IngressTls::from_secret(SecretRef::new(name("certificate"))));
        rule.backends.push(BackendRef::own(8080).into());
        assert_eq!(rule.action(&name("own")), "web:80 (weight 1), own:8080 (weight 1)");
        rule.backends.pop();
        assert_eq!((rule.backend_refs().count(), rule.backend_refs_mut().count()), (3, 3));
        assert_eq!((rule.secrets().count(), rule.secrets_mut().count()), (5, 5));
        let text = serde_json::to_string(&rule).expect("rule serializes");
        assert_eq!(serde_json::from_str::<IngressRule>(&text).ok(), Some(rule), "{text}");
    }
}
