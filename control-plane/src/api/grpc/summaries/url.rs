//! Explains which rule handles a request for a URL, and why the others do not, with the matcher that defines the ingress.
//!
//! **Invariant:** the result is computed from all rules, but names and counts only those that the caller may read. Other rules and gateways
//! affect it only where they take a request from one of those.

use std::borrow::Cow;
use std::cell::Cell;
use std::net::IpAddr;

use gantry_kube_translate::gateway::{listener_failure, unattached_routes};
use gantry_leader::dispatch::{Overlaps, default_tls, is_ingress_unserved, listeners, secret_version, service_rules};
use gantry_model::resource::{Attachment, Kind, Listener, ListenerProtocol};
use gantry_model::spec::{
    HostPattern, IngressRule, Meter, Mismatch, PlainRequest, Precedence, Protocol, REQUEST_STEPS_MAX, Scheme,
    StepBudget, WorkError,
};
use gantry_model::{ApiError, ErrorCode, Name, url_path};
use gantry_proto::api::SummaryCondition::{Failed, Inactive};
use gantry_proto::api::{RuleVerdict, UrlExplanation, UrlRequest};
use gantry_state::{Claimant, Source, State};
use hyper::{Method, Uri};

use super::reader::{Namespaces, Reader};
use super::routes::{INVALID, NO_DEFAULT_CERTIFICATE, certificate};
use super::status::Status;
use super::url_steps::{Handling, Visit};
use super::window::count;

const URL_BYTES_MAX: usize = 8 << 10;
const HEADERS_MAX: usize = 100;
/// The number of other rules that are listed.
const OTHERS_MAX: usize = 20;
/// Maximum steps of a search. It passes over the rules several times, and without the index of the ingress.
const STEPS_MAX: u64 = 4 * REQUEST_STEPS_MAX;
/// Compiling an expression counts as one step for this many of its bytes, which allows two passes over a namespace's 64 MiB.
const COMPILED_BYTES_PER_STEP: u64 = 4;

/// A rule for the host of the request.
struct Candidate<'a> {
    owner: Claimant<'a>,
    rule: Cow<'a, IngressRule>,
    precedence: Precedence,
}

/// The listeners at which the request arrives.
struct Entrance<'a> {
    /// Whether a default listener has the port. Its rules come first.
    is_default: bool,
    /// A gateway and its most specific listener for the host.
    listener: Option<(Claimant<'a>, &'a Listener)>,
}

pub fn explain(reader: &Reader<'_>, request: &UrlRequest) -> Result<UrlExplanation, ApiError> {
    let state = reader.state;
    let readable = reader.namespaces(&[Kind::Route.plural()], "");
    let mut visit = parse(request)?;
    let entrance = Entrance::of(reader, &readable, &visit, &request.gateway)?;
    let normalized = url_path::normalize(&visit.request.path).map(Cow::into_owned);
    if let Ok(path) = &normalized {
        visit.request.path.clone_from(path);
    }
    let mut explanation = UrlExplanation {
        request: visit.to_string(),
        is_partial: readable.is_partial(),
        ..UrlExplanation::default()
    };
    if let Err(error) = normalized {
        explanation.status = Some(Status::new(Failed, "rejected", format!("status 400: the {error}")).message());
        return Ok(explanation);
    }
    let candidates = candidates(state, &visit.request.host);
    let search = Search::new(&entrance, &visit, &candidates);
    let is_readable = |candidate: &&Candidate<'_>| readable.contains(candidate.owner.namespace.as_str());
    let mut own = candidates.iter().filter(is_readable);
    let has_own_match = own.any(|candidate| search.rejection(candidate, &visit.request).is_none());
    let winner = has_own_match.then(|| search.winner(&visit.request)).flatten();
    let is_other = |other: &&Candidate<'_>| winner.is_none_or(|winner| winner.precedence != other.precedence);
    let others: Vec<&Candidate<'_>> = candidates.iter().filter(is_readable).filter(is_other).collect();
    explanation.others_total = count(others.len());
    for other in others.iter().take(OTHERS_MAX) {
        let reason = search
            .rejection(other, &visit.request)
            .unwrap_or_else(|| match winner.filter(is_readable) {
                Some(winner) => winner.advantage_over(other),
                None => "a rule that you may not read comes first".to_string(),
            });
        explanation.others.push(other.verdict(reason));
    }
    let refusal = add_unattached(&mut explanation, state, &readable, &visit.request.host);
    let mut status = match winner {
        None => {
            let attachment = others.iter().find_map(|other| other.owner.attachments().first());
            explanation.hint = hint(attachment.filter(|_| request.gateway.is_empty()));
            refusal.unwrap_or_else(|| search.without_rule(&readable))
        }
        Some(winner) if !is_readable(&winner) => {
            Status::new(Inactive, "not shown", "a rule that you may not read handles it")
        }
        Some(winner) => {
            explanation.matched = Some(winner.verdict(String::new()));
            let mut handling = Handling::new(state, winner.owner, &winner.rule, &visit);
            handling.steps.push(search.arrival(winner));
            let rejection = search.tls_failure(reader, &readable, winner).or_else(|| {
                let reading = search.protected_reading(winner)?;
                let reason =
                    format!("status 400: a replica may read the path as {reading}, which another rule protects");
                Some(Status::new(Failed, "rejected", reason))
            });
            let status = rejection.unwrap_or_else(|| handling.follow());
            explanation.steps = handling.steps;
            status
        }
    };
    if let Some(error) = search.failure.get() {
        explanation.matched = None;
        explanation.steps.clear();
        status = Status::new(Failed, "not explained", error.to_string());
    }
    if is_ingress_unserved(state) {
        status = Status::new(Failed, "unserved", "no ready node runs the ingress");
        explanation.hint = "run `gantry node update NODE --label-add gantry.ingress=true`".to_string();
    }
    explanation.status = Some(status.message());
    Ok(explanation)
}

/// Lists the routes of the Gateway API for a host that lack a native rule somewhere. Returns the outcome if no other rule matches.
fn add_unattached(
    explanation: &mut UrlExplanation,
    state: &State,
    readable: &Namespaces,
    host: &str,
) -> Option<Status<'static>> {
    let mut outcome = None;
    for route in unattached_routes(state) {
        let pattern = route.hosts.iter().find(|pattern| pattern.matches(host));
        let Some(pattern) = pattern.filter(|_| readable.contains(&route.namespace)) else {
            continue;
        };
        outcome
            .get_or_insert_with(|| Status::new(Failed, "not attached", format!("{}: {}", route.object, route.reason)));
        explanation.others_total += 1;
        if explanation.others.len() < OTHERS_MAX {
            explanation.others.push(RuleVerdict {
                object: route.object,
                position: 0,
                matches: pattern.to_string(),
                reason: route.reason,
            });
        }
    }
    outcome
}

fn hint(elsewhere: Option<&Attachment>) -> String {
    match elsewhere {
        Some(Attachment { namespace, gateway, .. }) => {
            format!("if the host resolves to a gateway, name that, as in `--gateway {namespace}/{gateway}`")
        }
        None => "run `gantry route ls` to see all rules".to_string(),
    }
}

fn parse(request: &UrlRequest) -> Result<Visit, ApiError> {
    let invalid = |reason: &str| ApiError::invalid("URL", reason).hint("write it like https://shop.example.com/api");
    let header_bytes: usize = request.headers.iter().map(String::len).sum();
    if request.url.len().max(header_bytes).max(request.method.len()) > URL_BYTES_MAX
        || request.headers.len() > HEADERS_MAX
    {
        let reason =
            format!("the URL and the headers must not exceed {URL_BYTES_MAX} bytes each, or {HEADERS_MAX} headers");
        return Err(ApiError::invalid("request", reason));
    }
    let uri: Uri = request.url.parse().map_err(|_| invalid("is malformed"))?;
    let (scheme, transport) = match uri.scheme_str() {
        Some("http") => (Some(Scheme::Http), Protocol::Tcp),
        Some("https") => (Some(Scheme::Https), Protocol::Tcp),
        Some("tcp") => (None, Protocol::Tcp),
        Some("udp") => (None, Protocol::Udp),
        _ => return Err(invalid("needs the scheme http, https, tcp or udp")),
    };
    let port = uri.port_u16().or(scheme.map(Scheme::default_port));
    let mut headers = Vec::new();
    for header in &request.headers {
        let malformed = || ApiError::invalid(format!("header '{header}'"), "expected NAME: VALUE");
        let (name, value) = header.split_once(':').ok_or_else(malformed)?;
        headers.push((name.trim().to_string(), value.trim().to_string()));
    }
    let address = host_of(&uri).ok_or_else(|| invalid("has no host"))?;
    let host = match headers.iter().find(|(name, _)| name.eq_ignore_ascii_case("host")) {
        Some((_, value)) => {
            let host = value.parse().ok().as_ref().and_then(host_of);
            host.ok_or_else(|| ApiError::invalid(format!("header 'Host: {value}'"), "expected a host"))?
        }
        None => address.clone(),
    };
    let method = match request.method.to_ascii_uppercase().as_str() {
        "" => Method::GET,
        name => name
            .parse()
            .map_err(|_| ApiError::invalid(format!("method '{name}'"), "expected a word such as POST"))?,
    };
    let path = Some(uri.path()).filter(|path| !path.is_empty());
    Ok(Visit {
        request: PlainRequest {
            host,
            path: path.unwrap_or("/").to_string(),
            method: method.to_string(),
            headers,
            query: uri.query().unwrap_or_default().to_string(),
        },
        address: address.parse().ok(),
        scheme,
        transport,
        port: port.ok_or_else(|| invalid("needs a port"))?,
    })
}

fn host_of(uri: &Uri) -> Option<String> {
    let host = uri.host()?.trim_matches(['[', ']']);
    Some(host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase())
}

/// Returns the rules for a host in order of precedence, those of the default listeners first.
fn candidates<'a>(state: &'a State, host: &str) -> Vec<Candidate<'a>> {
    let mut found = Vec::new();
    let mut overlaps = Overlaps::of(state);
    for owner in state.all_claimants() {
        let rules: Vec<Cow<'a, IngressRule>> = match owner.source {
            Source::Service(service) if service.deleting || !service.retained().is_empty() => {
                service_rules(state, service).0.into_iter().map(Cow::Owned).collect()
            }
            _ => owner.rules().map(Cow::Borrowed).collect(),
        };
        for (index, rule) in rules
            .into_iter()
            .enumerate()
            .filter(|(_, rule)| rule.host.matches(host))
        {
            if !matches!(rule, Cow::Borrowed(stored) if overlaps.yields(owner, stored)) {
                let precedence = rule.precedence(owner.rule_source(), index);
                found.push(Candidate {
                    owner,
                    rule,
                    precedence,
                });
            }
        }
    }
    found.sort_by(|first, other| {
        (first.is_attached(), &first.precedence).cmp(&(other.is_attached(), &other.precedence))
    });
    found
}

impl Candidate<'_> {
    fn is_attached(&self) -> bool {
        !self.owner.attachments().is_empty()
    }

    fn verdict(&self, reason: String) -> RuleVerdict {
        RuleVerdict {
            object: self.owner.object(),
            position: count(self.precedence.index),
            matches: self.owner.public_rule(&self.rule).to_string(),
            reason,
        }
    }

    /// Describes why the rule does not match, without a confidential value.
    fn describe(&self, mismatch: &Mismatch<'_>) -> String {
        let is_public = self.owner.public_rule(&self.rule).conditions == self.rule.conditions;
        match mismatch {
            Mismatch::Header(header) if !is_public => format!("the header {} does not match", header.name),
            Mismatch::Query(parameter) if !is_public => {
                format!("the query parameter {} does not match", parameter.name)
            }
            mismatch => mismatch.to_string(),
        }
    }

    /// Describes why another rule that matches comes later.
    fn advantage_over(&self, other: &Self) -> String {
        if self.is_attached() != other.is_attached() {
            return "it matches, but the rules of the default listeners come first".to_string();
        }
        format!(
            "it matches, but the chosen rule has {}",
            self.precedence.advantage_over(&other.precedence)
        )
    }
}

impl<'a> Entrance<'a> {
    /// Fails if `named` is not empty, and is no gateway that the caller may read or has a route on.
    fn of(reader: &Reader<'a>, readable: &Namespaces, visit: &Visit, named: &str) -> Result<Self, ApiError> {
        let state = reader.state;
        let has_address = |gateway: &Claimant<'_>| {
            gateway.frontend().is_some_and(|frontend| {
                let addresses = frontend.networks.values().filter_map(|network| network.vip);
                let mut addresses = addresses.chain(frontend.floating_address).map(IpAddr::V4);
                addresses.any(|address| Some(address) == visit.address)
            })
        };
        let has_node_port = |gateway: &Claimant<'_>| {
            let mut published = gateway.frontend().into_iter().flat_map(|frontend| frontend.published);
            published
                .any(|port| (port.published, port.protocol, port.host_ip) == (Some(visit.port), visit.transport, None))
        };
        let addressed = match named {
            "" => state
                .gateways()
                .find(has_address)
                .filter(|gateway| is_known(reader, readable, *gateway)),
            named => Some(named_gateway(reader, readable, named)?),
        };
        let is_default_port = visit.scheme.is_some_and(|scheme| {
            let mut configured = state.nodes().flat_map(|node| &node.facts.ingress);
            visit.port == scheme.default_port() || configured.any(|port| *port == visit.port)
        });
        let listener = addressed
            .or_else(|| state.gateways().find(has_node_port))
            .and_then(|gateway| {
                let all = listeners(gateway);
                let is_udp =
                    |listener: &&Listener| (listener.port, listener.protocol) == (visit.port, ListenerProtocol::Udp);
                let listener = match visit.transport {
                    Protocol::Udp => all.iter().find(is_udp),
                    Protocol::Tcp => Listener::select(all, visit.port, &visit.request.host),
                };
                Some((gateway, listener?))
            });
        Ok(Self {
            is_default: addressed.is_none() && is_default_port,
            listener,
        })
    }
}

fn named_gateway<'a>(reader: &Reader<'a>, readable: &Namespaces, text: &str) -> Result<Claimant<'a>, ApiError> {
    let object = format!("gateway {text}");
    let names = text.split_once('/');
    let Some((Ok(namespace), Ok(name))) = names.map(|(namespace, name)| (Name::new(namespace), Name::long(name)))
    else {
        return Err(ApiError::invalid(object, "expected NAMESPACE/NAME"));
    };
    let gateway = reader.state.stored_claimant(Kind::Gateway, &namespace, &name);
    gateway
        .filter(|gateway| is_known(reader, readable, *gateway))
        .ok_or_else(|| {
            ApiError::new(ErrorCode::NotFound, object, "not found").hint("run `gantry gateway ls` to see the gateways")
        })
}

/// Returns whether the caller may read a gateway, or a route that is attached to it.
fn is_known(reader: &Reader<'_>, readable: &Namespaces, gateway: Claimant<'_>) -> bool {
    let namespace = gateway.namespace.as_str();
    let mut attached = reader
        .state
        .routes_attached_to(gateway.namespace, gateway.name)
        .into_iter();
    reader
        .namespaces(&[Kind::Gateway.plural()], namespace)
        .contains(namespace)
        || attached.any(|route| readable.contains(route.namespace.as_str()))
}

/// The search for the rule of one request.
struct Search<'a> {
    entrance: &'a Entrance<'a>,
    visit: &'a Visit,
    candidates: &'a [Candidate<'a>],
    /// The namespaces of the default rules that name the host most specifically.
    owners: Vec<&'a Name>,
    /// Whether the default HTTPS listener passes the connection through.
    is_passed_through: bool,
    budget: StepBudget,
    /// Set once a rule could not be evaluated, which voids the result.
    failure: Cell<Option<WorkError>>,
}

impl<'a> Search<'a> {
    fn new(entrance: &'a Entrance<'a>, visit: &'a Visit, candidates: &'a [Candidate<'a>]) -> Self {
        let defaults = || {
            candidates
                .iter()
                .filter(|candidate| entrance.is_default && !candidate.is_attached())
        };
        let first = defaults().next().map(|candidate| &candidate.rule.host);
        let naming = defaults()
            .filter(|candidate| Some(&candidate.rule.host) == first && candidate.rule.host != HostPattern::Any);
        let responder = defaults().find(|candidate| candidate.rule.is_stream || candidate.rule.tls.is_some());
        Self {
            entrance,
            visit,
            candidates,
            budget: StepBudget::new(STEPS_MAX),
            failure: Cell::new(None),
            owners: naming.map(|candidate| candidate.owner.namespace).collect(),
            is_passed_through: visit.scheme == Some(Scheme::Https)
                && responder.is_some_and(|candidate| candidate.rule.is_stream),
        }
    }

    fn winner(&self, request: &PlainRequest) -> Option<&'a Candidate<'a>> {
        self.candidates
            .iter()
            .find(|candidate| self.rejection(candidate, request).is_none())
    }

    /// Returns another form of the path that a replica may read, if a rule with other protections gets that.
    fn protected_reading(&self, winner: &Candidate<'_>) -> Option<String> {
        url_path::readings(&self.visit.request.path).into_iter().find(|path| {
            let mut request = self.visit.request.clone();
            request.path.clone_from(path);
            self.winner(&request).is_some_and(|other| {
                let protections = &other.rule.protections;
                let is_same =
                    *protections == winner.rule.protections && other.owner.namespace == winner.owner.namespace;
                let admits = other.rule.filters.fixed_response.is_none() && (protections.is_default() || is_same);
                (!admits || other.rule.filters.intercepts()) && other.precedence != winner.precedence
            })
        })
    }

    /// Returns why a rule does not get the request, regardless of its precedence.
    fn rejection(&self, candidate: &Candidate<'_>, request: &PlainRequest) -> Option<String> {
        let attachments = candidate.owner.attachments();
        let is_stream = if let Some(first) = attachments.first() {
            let listener = self.entrance.listener.filter(|(gateway, listener)| {
                attachments.iter().any(|attachment| {
                    (&attachment.namespace, &attachment.gateway, &attachment.listener)
                        == (gateway.namespace, gateway.name, &listener.name)
                })
            });
            let Some((_, listener)) = listener else {
                return Some(format!("it is attached to another listener, {first}"));
            };
            if !self.owners.is_empty() && !self.owners.contains(&candidate.owner.namespace) {
                return Some("on the nodes' addresses, the host belongs to another namespace".to_string());
            }
            let expects_tls = self.visit.scheme.map(|scheme| scheme == Scheme::Https);
            if listener.protocol != ListenerProtocol::Tcp
                && expects_tls.is_some_and(|tls| tls != listener.protocol.is_tls())
            {
                return Some(format!("its listener has the protocol {}", listener.protocol));
            }
            listener.protocol.is_stream()
        } else if self.entrance.is_default {
            self.is_passed_through
        } else {
            return Some("it is served only on the HTTP and HTTPS ports of the nodes' addresses".to_string());
        };
        match (candidate.rule.is_stream, is_stream) {
            (true, true) => None,
            (true, false) => Some("it routes connections, not requests".to_string()),
            (false, true) => Some("the connection is forwarded without reading its requests".to_string()),
            (false, false) => self.mismatch(candidate, request).unwrap_or_else(|error| {
                self.failure.set(Some(error));
                Some(error.to_string())
            }),
        }
    }

    fn mismatch(&self, candidate: &Candidate<'_>, request: &PlainRequest) -> Result<Option<String>, WorkError> {
        if let Some(error) = self.failure.get() {
            return Err(error);
        }
        let matcher = match candidate.rule.matcher() {
            Ok(matcher) => matcher,
            Err(error) => return Ok(Some(error.to_string())),
        };
        let bytes: u64 = matcher.expressions().map(|expression| expression.size().0).sum();
        self.budget.run(bytes / COMPILED_BYTES_PER_STEP, || ())?;
        let mismatch = matcher.mismatch(request, &self.budget)?;
        Ok(mismatch.map(|mismatch| candidate.describe(&mismatch)))
    }

    fn without_rule(&self, readable: &Namespaces) -> Status<'static> {
        if readable.is_partial() {
            return Status::new(Failed, "not routed", "no rule that you may read matches");
        }
        if self.entrance.is_default || self.entrance.listener.is_some() {
            return Status::new(
                Failed,
                "not routed",
                "no rule matches, so the ingress responds with 404 or closes the connection",
            );
        }
        let reason = format!("no listener has port {} for this host", self.visit.port);
        Status::new(Failed, "no listener", reason)
    }

    /// Describes where the request for a rule arrives.
    fn arrival(&self, winner: &Candidate<'_>) -> String {
        match self.entrance.listener.filter(|_| winner.is_attached()) {
            Some((gateway, listener)) => format!("arrives at listener {} of {}", listener.name, gateway.object()),
            None => format!("arrives at port {} of an ingress node", self.visit.port),
        }
    }

    /// Returns why the TLS handshake fails.
    fn tls_failure(
        &self,
        reader: &Reader<'_>,
        readable: &Namespaces,
        winner: &Candidate<'_>,
    ) -> Option<Status<'static>> {
        let listener = self
            .entrance
            .listener
            .filter(|(_, listener)| listener.protocol.terminates_tls());
        let is_default = !winner.is_attached() && !winner.rule.is_stream && self.visit.scheme == Some(Scheme::Https);
        if !is_default && (listener.is_none() || !winner.is_attached()) {
            return None;
        }
        let defaults = self
            .candidates
            .iter()
            .filter(|candidate| self.entrance.is_default && !candidate.is_attached());
        let of_rules = defaults.filter_map(|candidate| Some((candidate.owner, candidate.rule.tls.as_ref()?)));
        let of_listener = listener
            .into_iter()
            .flat_map(|(gateway, listener)| listener.certificates.iter().map(move |tls| (gateway, tls)));
        let default = default_tls(reader.state, winner.owner);
        let mut reason = match winner.rule.filters.wants_default_certificate {
            true => NO_DEFAULT_CERTIFICATE.to_string(),
            false => "no certificate is configured for this host".to_string(),
        };
        let mut describe = |namespace: &str, cause: String| {
            if readable.contains(namespace) {
                reason = cause;
            } else if winner.is_attached() {
                reason = "the certificate of its listener is missing or unusable".to_string();
            }
        };
        // The controller of the Gateway API leaves such a certificate out.
        let failure = listener.and_then(|(gateway, listener)| listener_failure(reader.state, gateway, &listener.name));
        if let Some((namespace, cause)) = failure.filter(|_| winner.is_attached()) {
            describe(namespace, cause);
        }
        let mut served: Vec<_> = of_rules.chain(of_listener).collect();
        if served
            .iter()
            .all(|(owner, tls)| secret_version(reader.state, *owner, &tls.secret).is_none())
        {
            served.extend(default.as_ref().map(|tls| (winner.owner, tls)));
        }
        for (owner, tls) in served {
            let summary = certificate(reader.state, owner, tls, reader.env.now());
            if let Some(status) = summary.status.as_ref().filter(|status| status.label == INVALID)
                && readable.contains(owner.namespace.as_str())
            {
                return Some(Status::new(Failed, "invalid certificate", status.reason.clone()));
            }
            if summary.expires_at_ms.is_some_and(|at| at > reader.env.now().millis()) {
                return None;
            }
            if let Some(status) = summary.status {
                describe(owner.namespace.as_str(), status.reason);
            }
        }
        Some(Status::new(
            Failed,
            "no certificate",
            format!("the TLS handshake fails: {reason}"),
        ))
    }
}
