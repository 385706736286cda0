//! A rule, compiled once and shared by all workers.
//!
//! **Invariant:** a rule that cannot be compiled keeps its requests and refuses them. They never reach a less specific rule.

use std::error::Error;
use std::sync::{Arc, OnceLock};

use gantry_model::object::DataRecord;
use gantry_model::spec::{
    HttpRequest, IngressRule, Matcher, Precedence, Protections, RegexError, SecretRef, WorkError,
};
use hyper::StatusCode;

use crate::backend_tls::BackendTlsError;
use crate::backends::{Backend, Backends, Setting};
use crate::budget::{Account, Charge};
use crate::certificates::secret;
use crate::edits::HeaderError;
use crate::filters::{FilterError, Filters};
use crate::protection::{Basic, BasicSettingsError};
use crate::snapshot::IngressSnapshot;
use crate::work::Work;

/// The memory of parsed users for each byte of a file with the shortest lines.
const USER_BYTES_FACTOR: u64 = 6;

/// Why a rule is not served.
#[derive(Debug, thiserror::Error)]
enum RuleError {
    #[error(transparent)]
    Matcher(#[from] RegexError),
    #[error(transparent)]
    Backend(#[from] HeaderError),
    #[error(transparent)]
    Filter(#[from] FilterError),
    #[error(transparent)]
    Basic(#[from] BasicSettingsError),
    #[error("authentication service {0}: does not exist")]
    MissingAuthenticationService(String),
    #[error("authentication service {0}: {1}")]
    AuthenticationServiceTls(String, Box<BackendTlsError>),
    #[error(
        "its namespace has used up its share of this node's memory for regular expressions and secrets; use prefixes, exact values \
         or smaller secrets, delete unused rules of any namespace, or give the node more memory"
    )]
    NoRoom,
}

/// A compiled rule.
pub(crate) struct Rule {
    pub(crate) spec: IngressRule,
    pub(crate) setting: Arc<Setting>,
    pub(crate) precedence: Precedence,
    /// If set, every request is answered with this status, and every connection is closed.
    pub(crate) refusal: Option<StatusCode>,
    /// Whether the node had no room for its regular expressions or secrets.
    pub(crate) lacks_room: bool,
    /// See [`parsed_secret_bytes`].
    pub(crate) secret_bytes: u64,
    /// The most that it adds to the heads of a request and its response, in bytes.
    pub(crate) header_bytes: u64,
    /// Why the rule could not be compiled.
    error: Option<Box<RuleError>>,
    pub(crate) backends: Backends,
    /// `None` if the rule has no filters.
    pub(crate) filters: Option<Box<Filters>>,
    /// `None` if the rule has no authentication, or refuses all requests.
    pub(crate) authentication: Option<Box<Authentication>>,
    /// `None` if it is invalid.
    matcher: Option<Matcher>,
    /// What the node had of each secret.
    secrets: Vec<Option<Arc<DataRecord>>>,
    /// Set once only requests keep the rule in memory.
    charge: OnceLock<Charge>,
}

impl Rule {
    /// Compiles the rule at `index`. `previous` has the same match, and is returned if nothing has changed.
    pub(crate) fn compile(
        spec: &IngressRule,
        setting: &Arc<Setting>,
        index: usize,
        snapshot: &IngressSnapshot,
        previous: Option<&Arc<Self>>,
    ) -> Arc<Self> {
        let named = spec.secrets().chain(&setting.client_certificate);
        let secrets: Vec<_> = named.map(|name| secret(snapshot, name).ok().cloned()).collect();
        let is_current = |rule: &&Arc<Self>| {
            !rule.lacks_room
                && (rule.precedence.index, &rule.spec, &rule.setting, &rule.secrets) == (index, spec, setting, &secrets)
        };
        if let Some(current) = previous.filter(is_current) {
            return Arc::clone(current);
        }
        let mut error = None;
        let matcher = previous.and_then(|previous| previous.matcher.clone());
        let matcher = matcher.map_or_else(|| spec.matcher(), Ok);
        let matcher = keep_error(matcher, &mut error);
        let backends = spec.backends.iter();
        let backends = backends.map(|backend| Backend::new(backend, setting, index, snapshot));
        let backends = keep_error(backends.collect::<Result<Vec<_>, _>>(), &mut error).unwrap_or_default();
        let known = previous.and_then(|previous| previous.filters.as_deref());
        let filters = (!spec.filters.is_default()).then(|| Filters::new(spec, setting, index, snapshot, known));
        let mut filters = filters.and_then(|filters| keep_error(filters, &mut error));
        let authentication = Authentication::new(&spec.protections, setting, index, snapshot);
        let authentication = keep_error(authentication, &mut error).flatten();
        let fixed = spec.filters.fixed_response.as_ref().map(|fixed| fixed.status);
        let refusal = fixed.or(error.is_some().then_some(500));
        let header_bytes = header_bytes(spec, filters.as_ref(), &backends);
        let backends = Backends::new(backends, &setting.source, previous.map(|previous| &previous.backends));
        if let Some(fallback) = filters.as_mut().and_then(|filters| filters.fallback.as_mut()) {
            // Only the counters of the rule's backends are reported.
            fallback.stats = Arc::clone(&backends.first().stats);
        }
        Arc::new(Self {
            spec: spec.clone(),
            setting: Arc::clone(setting),
            precedence: spec.precedence(setting.source.clone(), index),
            refusal: refusal.map(|status| StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)),
            lacks_room: false,
            secret_bytes: parsed_secret_bytes(spec, snapshot),
            header_bytes,
            error,
            backends,
            filters: filters.map(Box::new),
            authentication,
            matcher,
            secrets,
            charge: OnceLock::new(),
        })
    }

    /// Returns the rule at `index` without its regular expressions, for which the node has no room.
    pub(crate) fn without_room(spec: &IngressRule, setting: &Arc<Setting>, index: usize) -> Arc<Self> {
        Arc::new(Self {
            spec: spec.clone(),
            setting: Arc::clone(setting),
            precedence: spec.precedence(setting.source.clone(), index),
            refusal: Some(StatusCode::SERVICE_UNAVAILABLE),
            lacks_room: true,
            secret_bytes: 0,
            header_bytes: 0,
            error: Some(Box::new(RuleError::NoRoom)),
            backends: Backends::new(Vec::new(), &setting.source, None),
            filters: None,
            authentication: None,
            matcher: None,
            secrets: Vec::new(),
            charge: OnceLock::new(),
        })
    }

    /// Returns the memory of its regular expressions.
    pub(crate) fn expression_bytes(&self) -> u64 {
        let matched = self.matcher.iter().flat_map(Matcher::expressions);
        let replaced = self.filters.iter().flat_map(|filters| filters.expressions());
        matched.chain(replaced).map(|expression| expression.size().0).sum()
    }

    /// Counts a rule that has left the table among the open requests of the `node` and of its namespace, until the last one drops it.
    pub(crate) fn retire(&self, node: &Account) {
        let spec_bytes = serde_json::to_vec(&self.spec).map_or(0, |json| json.len());
        let values = self.secrets.iter().flatten().flat_map(|secret| secret.data.values());
        let secret_bytes: usize = values.map(|value| value.0.len()).sum();
        // Both are there as they were written, and compiled.
        let bytes = self.expression_bytes() + 2 * (spec_bytes + secret_bytes) as u64;
        self.charge
            .get_or_init(|| Charge::new([node.clone(), self.setting.account.clone()], bytes));
    }

    /// Iterates over the reasons why the rule or one of its backends is not served.
    pub(crate) fn errors(&self) -> impl Iterator<Item = &dyn Error> {
        let mirrors = self.filters.iter().flat_map(|filters| &filters.mirrors);
        let backends = self.backends.all().iter().chain(mirrors.map(|mirror| &mirror.backend));
        let of_backends = backends.filter_map(|backend| backend.error.as_deref());
        let own = self.error.iter().map(|error| error as &dyn Error);
        own.chain(of_backends.map(|error| error as &dyn Error))
    }

    /// Returns whether a request for one of the rule's hosts matches.
    pub(crate) fn matches(&self, request: &impl HttpRequest, work: &Work<'_>) -> Result<bool, WorkError> {
        match &self.matcher {
            Some(matcher) => work.meter(&self.setting.source.namespace).matches(matcher, request),
            None => Ok(true),
        }
    }

    /// Returns whether every client that `other` admits is also admitted by this rule.
    pub(crate) fn admits_clients_of(&self, other: &Self) -> bool {
        let protections = &self.spec.protections;
        let is_same =
            (&self.setting.source.namespace, protections) == (&other.setting.source.namespace, &other.spec.protections);
        self.refusal.is_none() && !self.spec.filters.intercepts() && (protections.is_default() || is_same)
    }
}

/// The compiled authentication of a rule.
pub(crate) struct Authentication {
    pub(crate) basic: Option<Basic>,
    /// The service of forward authentication, if it is a frontend.
    pub(crate) service: Option<Backend>,
}

impl Authentication {
    /// Returns `None` if the rule needs none, and fails if it cannot be enforced.
    fn new(
        spec: &Protections,
        setting: &Setting,
        index: usize,
        snapshot: &IngressSnapshot,
    ) -> Result<Option<Box<Self>>, RuleError> {
        if spec.basic.is_none() && spec.forward.is_none() {
            return Ok(None);
        }
        let basic = spec
            .basic
            .as_ref()
            .map(|basic| Basic::new(basic, snapshot))
            .transpose()?;
        let service = spec.forward.as_ref().and_then(|forward| forward.backend.as_ref());
        let service = service
            .map(|service| Backend::new(service, setting, index, snapshot))
            .transpose()?;
        match service {
            Some(service) if service.destination.is_none() => Err(match service.error {
                Some(cause) => RuleError::AuthenticationServiceTls(service.name, cause),
                None => RuleError::MissingAuthenticationService(service.name),
            }),
            service => Ok(Some(Box::new(Self { basic, service }))),
        }
    }
}

/// Iterates over the secrets of which a rule parses a copy of its own: all but its certificate, which comes first and is shared.
pub(crate) fn parsed_secrets(spec: &IngressRule) -> impl Iterator<Item = &SecretRef> {
    spec.secrets()
        .skip(spec.tls.as_ref().map_or(0, |tls| tls.secrets().count()))
}

/// Estimates the memory of those copies. Thousands of rules can name one large secret.
pub(crate) fn parsed_secret_bytes(spec: &IngressRule, snapshot: &IngressSnapshot) -> u64 {
    let users = spec.protections.basic.as_ref().and_then(|basic| basic.secret.as_ref());
    let mut total = 0;
    for reference in parsed_secrets(spec) {
        let Ok(record) = secret(snapshot, reference) else {
            continue;
        };
        let bytes: usize = record.data.iter().map(|(key, value)| key.len() + value.0.len()).sum();
        let factor = if Some(reference) == users { USER_BYTES_FACTOR } else { 1 };
        total += factor * bytes as u64;
    }
    total
}

fn header_bytes(spec: &IngressRule, filters: Option<&Filters>, backends: &[Backend]) -> u64 {
    let own = filters.map_or(0, |filters| {
        filters.request_headers.bytes() + filters.response_headers.bytes()
    });
    let of_backends = backends
        .iter()
        .chain(filters.and_then(|filters| filters.fallback.as_ref()))
        .map(|backend| backend.request_headers.bytes() + backend.response_headers.bytes());
    let cors = spec.filters.cors.iter();
    let lists = cors.flat_map(|cors| [&cors.methods, &cors.headers, &cors.exposed_headers]);
    let of_cors: usize = lists.flatten().map(String::len).sum();
    (own + of_backends.max().unwrap_or(0) + of_cors) as u64
}

fn keep_error<T>(result: Result<T, impl Into<RuleError>>, error: &mut Option<Box<RuleError>>) -> Option<T> {
    result.map_err(|cause| *error = Some(Box::new(cause.into()))).ok()
}
