//! Describes what a rule does with a request, in the order of [`IngressRule`].
//!
//! Values of headers and passwords are not shown. Out of scope: what depends on the client, such as its address and credentials.

use std::fmt::{self, Display};
use std::net::IpAddr;

use gantry_leader::dispatch::{EndpointStatus, PortFault, maintenance_of};
use gantry_model::net::Cidr;
use gantry_model::plural;
use gantry_model::spec::{
    ConditionalRewrite, HeaderChanges, HeaderTarget, HostPattern, HttpRequest, IngressRule, PathRewrite, PlainRequest,
    Protocol, REQUEST_STEPS_MAX, RegexScope, RequestVariables, Scheme, StepBudget, UpstreamProtocol, WeightedBackend,
    WorkError, compile_regex,
};
use gantry_proto::api::SummaryCondition::{Degraded, Failed, Healthy};
use gantry_state::{Claimant, State};

use super::status::Status;

/// A request or connection, and where it is sent.
pub struct Visit {
    pub request: PlainRequest,
    /// The host of the URL, if that is an address.
    pub address: Option<IpAddr>,
    /// `None` for a connection without HTTP.
    pub scheme: Option<Scheme>,
    pub transport: Protocol,
    pub port: u16,
}

impl Visit {
    fn authority(&self) -> String {
        let host = match self.request.host.as_str() {
            address if address.contains(':') => format!("[{address}]"),
            name => name.to_string(),
        };
        match self.scheme {
            Some(scheme) if scheme.default_port() == self.port => host,
            Some(_) | None => format!("{host}:{}", self.port),
        }
    }

    /// Appends the query to a path, which may have one already.
    fn with_query(&self, path: &str) -> String {
        match (self.request.query.as_str(), path.contains('?')) {
            ("", _) => path.to_string(),
            (query, true) => format!("{path}&{query}"),
            (query, false) => format!("{path}?{query}"),
        }
    }

    fn url(&self, scheme: Scheme) -> String {
        format!("{scheme}://{}{}", self.authority(), self.with_query(&self.request.path))
    }
}

impl Display for Visit {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.scheme {
            Some(scheme) => write!(formatter, "{} {}", self.request.method, self.url(scheme)),
            None => write!(formatter, "{}://{}", self.transport, self.authority()),
        }
    }
}

/// Follows a request through its rule.
pub struct Handling<'a> {
    state: &'a State,
    owner: Claimant<'a>,
    rule: &'a IngressRule,
    visit: &'a Visit,
    budget: StepBudget,
    pub steps: Vec<String>,
}

impl<'a> Handling<'a> {
    pub const fn new(state: &'a State, owner: Claimant<'a>, rule: &'a IngressRule, visit: &'a Visit) -> Self {
        Self {
            state,
            owner,
            rule,
            visit,
            budget: StepBudget::new(REQUEST_STEPS_MAX),
            steps: Vec::new(),
        }
    }

    /// Adds the steps up to the one that answers the request, and returns the outcome.
    pub fn follow(&mut self) -> Status<'static> {
        let filters = &self.rule.filters;
        let request = &self.visit.request;
        if let Some(reason) = EndpointStatus::refusal(self.state, self.owner, self.rule) {
            let status = filters.fixed_response.as_ref().map_or(500, |response| response.status);
            return Status::new(Failed, "refused", format!("status {status}: {reason}"));
        }
        let is_challenge = self.owner.attachments().is_empty() && self.rule.solves_challenge(request);
        let requires_https = filters.requires_https || (filters.prefers_https && !self.tls_rules().is_empty());
        if is_challenge {
            self.steps
                .push("exempts the ACME challenge from the redirect to HTTPS and from authentication".to_string());
        } else if requires_https && self.visit.scheme == Some(Scheme::Http) {
            let target = self.visit.with_query(&request.path);
            return redirected(
                filters.https_status_for(&request.method),
                &format!("https://{}{target}", request.host),
            );
        }
        self.admit();
        if denies_all(self.rule) {
            return Status::new(Healthy, "denied", "status 403 for every client");
        }
        if let Some(cors) = &filters.cors {
            let credentials = if cors.allows_credentials {
                ", with credentials"
            } else {
                ""
            };
            self.steps.push(format!(
                "allows the origins {}{credentials} (CORS)",
                list(&cors.origins)
            ));
            let has = |name| request.header(name).is_some();
            if request.method == "OPTIONS" && has("origin") && has("access-control-request-method") {
                return Status::new(Healthy, "answered", "the ingress answers the preflight request");
            }
        }
        if let Some(status) = self.maintenance() {
            return status;
        }
        if !is_challenge {
            self.authenticate();
        }
        self.serve()
            .unwrap_or_else(|error| Status::new(Failed, "rejected", format!("status 400: {error}")))
    }

    /// Redirects or forwards a request that the protections have admitted.
    fn serve(&mut self) -> Result<Status<'static>, WorkError> {
        self.describe_computed_headers();
        let rewritten = self.conditional_rewrite()?;
        match (&rewritten, &self.rule.filters.respond) {
            (
                Some((
                    ConditionalRewrite {
                        status: Some(status), ..
                    },
                    location,
                )),
                _,
            ) => return Ok(redirected(*status, location)),
            (Some((rewrite, target)), _) if rewrite.reroutes => {
                return Ok(Status::new(
                    Healthy,
                    "rerouted",
                    format!("is matched again as {target}"),
                ));
            }
            (None, Some(response)) => {
                let is_open = self.rule.protections.allow.is_empty() && self.rule.protections.deny.is_empty();
                let reason = match is_open {
                    true => format!("status {}", response.status),
                    false => format!("status 403, or {} for an admitted client", response.status),
                };
                return Ok(Status::new(Healthy, "answered", reason));
            }
            (Some(_), _) | (None, None) => {}
        }
        if let Some((status, location)) = self.redirect()? {
            let status = self.rule.filters.status_for(&self.visit.request.method, status);
            return Ok(redirected(status, &location));
        }
        self.change(rewritten.map(|(_, target)| target))?;
        let status = self.forward();
        self.replace_errors();
        Ok(status)
    }

    /// Returns the outcome if the site is in maintenance.
    fn maintenance(&self) -> Option<Status<'static>> {
        let namespace = self.owner.namespace;
        let site = maintenance_of(self.state, namespace, &self.visit.request.host)?;
        if self.rule.is_stream || self.rule.solves_challenge(&self.visit.request) {
            return None;
        }
        let remedy = format!("gantry ingress maintenance off -n {namespace} '{}'", site.host);
        Some(Status::new(
            Degraded,
            "in maintenance",
            format!("{}; end it with `{remedy}`", site.action()),
        ))
    }

    fn replace_errors(&mut self) {
        let filters = &self.rule.filters;
        if let Some(fallback) = &filters.fallback {
            self.steps.push(format!(
                "forwards to {} while a backend has no replica",
                self.describe(fallback)
            ));
        }
        for page in &filters.error_pages {
            let source = match (&page.backend, &page.html) {
                (Some(backend), _) => format!("a page from {}", self.describe(backend)),
                (None, Some(_)) => "a stored page".to_string(),
                (None, None) => "the built-in page".to_string(),
            };
            self.steps
                .push(format!("shows {source} for status {}", status_ranges(&page.statuses)));
        }
    }

    /// Returns the most specific rules of the namespace that ask for a certificate for the host.
    fn tls_rules(&self) -> Vec<&'a IngressRule> {
        let mut found = Vec::new();
        for host in HostPattern::all_matching(&self.visit.request.host) {
            if !found.is_empty() || host == HostPattern::Any || !self.owner.attachments().is_empty() {
                break;
            }
            let owners = self.state.claimants_of_host(&host);
            for owner in owners.filter(|owner| owner.namespace == self.owner.namespace) {
                found.extend(
                    owner
                        .default_rules()
                        .filter(|rule| rule.host == host && rule.asks_for_certificate()),
                );
            }
        }
        found
    }

    fn describe_computed_headers(&mut self) {
        for header in &self.rule.filters.computed_headers {
            let message = match header.target {
                HeaderTarget::Request => "the request",
                HeaderTarget::Authentication => "the request for authentication",
                HeaderTarget::Response => "the response",
                HeaderTarget::Success => "a successful response",
            };
            let verb = if header.value.is_empty() { "removes" } else { "sets" };
            self.steps
                .push(format!("{verb} the header {} of {message}", header.name));
        }
    }

    /// Returns the first conditional rewrite that matches, and its result.
    fn conditional_rewrite(&self) -> Result<Option<(ConditionalRewrite, String)>, WorkError> {
        let variables = RequestVariables {
            request: &self.visit.request,
            scheme: &self.visit.scheme.unwrap_or(Scheme::Http).to_string(),
            authority: &self.visit.authority(),
            request_uri: &self.visit.with_query(&self.visit.request.path),
            request_id: None,
            client: None,
        };
        for rewrite in &self.owner.public_rule(self.rule).filters.rewrites {
            if let Ok(regex) = compile_regex(&rewrite.pattern, RegexScope::Anywhere)
                && let Some(target) = rewrite.apply(&regex, &variables, &self.budget)?
            {
                return Ok(Some((rewrite.clone(), target)));
            }
        }
        Ok(None)
    }

    fn admit(&mut self) {
        let protections = &self.rule.protections;
        if !protections.deny.is_empty() {
            self.steps
                .push(format!("rejects clients in {}", list(&protections.deny)));
        }
        if !protections.allow.is_empty() {
            self.steps
                .push(format!("admits only clients in {}", list(&protections.allow)));
        }
        self.steps.extend(protections.rate_limits.iter().map(|limit| {
            format!(
                "limits each client to {} per {} on each node, with bursts of {}",
                plural(limit.requests, "request"),
                limit.period,
                limit.burst
            )
        }));
    }

    fn authenticate(&mut self) {
        let protections = &self.rule.protections;
        if let Some(basic) = &protections.basic {
            let source = basic
                .secret
                .as_ref()
                .map(|secret| format!(" from secret {}", secret.source));
            self.steps
                .push(format!("requires a user and password{}", source.unwrap_or_default()));
        }
        if let Some(forward) = &self.owner.public_rule(self.rule).protections.forward {
            let backend = forward
                .backend
                .as_ref()
                .map(|backend| format!(" at {}", self.describe(backend)));
            self.steps.push(format!(
                "requires the approval of {}{}",
                forward.url,
                backend.unwrap_or_default()
            ));
        }
    }

    /// Returns the status and the location if the request is redirected.
    fn redirect(&self) -> Result<Option<(u16, String)>, WorkError> {
        let rule = self.owner.public_rule(self.rule);
        let filters = &rule.filters;
        let Some(scheme) = self.visit.scheme else {
            return Ok(None);
        };
        let url = self.visit.url(scheme);
        for redirect in &filters.url_redirects {
            if let Ok(regex) = redirect.regex()
                && let Some(location) = redirect.apply(&regex, &url, &self.budget)?
            {
                return Ok(Some((redirect.status, location)));
            }
        }
        let Some(redirect) = &filters.redirect else {
            return Ok(None);
        };
        let origin = redirect.origin(scheme, &self.visit.request.host, self.visit.port);
        let target = self.rewritten(redirect.path.as_ref())?;
        Ok(Some((redirect.status, origin + &target)))
    }

    /// Returns the path and query after a rewrite.
    fn rewritten(&self, rewrite: Option<&PathRewrite>) -> Result<String, WorkError> {
        let path = self.visit.request.path.as_str();
        let regex = rewrite.and_then(|rewrite| rewrite.regex().ok()?);
        let rewritten = rewrite.map(|rewrite| rewrite.apply(regex.as_ref(), &self.rule.path, path, &self.budget));
        Ok(self.visit.with_query(rewritten.transpose()?.as_deref().unwrap_or(path)))
    }

    /// `target` is the result of a conditional rewrite.
    fn change(&mut self, target: Option<String>) -> Result<(), WorkError> {
        let rule = self.rule;
        let filters = &rule.filters;
        self.steps
            .extend(rule.body_max.map(|most| format!("limits the body to {most}")));
        let host = filters.rewrite_host.as_ref();
        self.steps
            .extend(host.map(|host| format!("rewrites the host to {host}")));
        if let Some(target) = target {
            self.steps.push(format!("rewrites the path to {target}"));
        } else if let Some(rewrite) = &self.owner.public_rule(rule).filters.rewrite_path {
            self.steps
                .push(format!("rewrites the path to {}", self.rewritten(Some(rewrite))?));
        }
        if rule.conventions.keeps_raw_path && rule.protections.forward.is_none() && filters.rewrite_path.is_none() {
            self.steps
                .push("keeps the spelling of the path, unless it is ambiguous".to_string());
        }
        if rule.conventions.has_strict_header_names {
            self.steps
                .push("drops request headers with '_' or '.' in their names".to_string());
        }
        if rule.conventions.sets_request_id {
            self.steps
                .push("adds X-Request-ID, unless the client has sent one".to_string());
        }
        if filters.forwards_prefix {
            self.steps
                .push("passes a stripped prefix on as X-Forwarded-Prefix".to_string());
        }
        self.steps.extend(header_changes("request", &filters.request_headers));
        for mirror in &filters.mirrors {
            let share = percent(mirror.numerator.into(), mirror.denominator.into());
            self.steps.push(format!(
                "copies {share} of the requests to {}",
                self.describe(&mirror.backend)
            ));
        }
        let cookie = rule.sticky.as_ref().map(|cookie| &cookie.name);
        self.steps
            .extend(cookie.map(|name| format!("keeps a client on one replica with the cookie {name}")));
        self.steps.extend(balancing(rule));
        Ok(())
    }

    fn forward(&mut self) -> Status<'static> {
        let rule = self.rule;
        let backends: Vec<&WeightedBackend> = rule.backends.iter().filter(|backend| backend.weight > 0).collect();
        let total: u64 = backends.iter().map(|backend| u64::from(backend.weight)).sum();
        let mut failures = Vec::new();
        let mut doubts = Vec::new();
        for backend in &backends {
            let share = percent(backend.weight.into(), total);
            self.steps
                .push(format!("forwards {share} to {}", self.describe(backend)));
            self.steps.extend(header_changes("request", &backend.request_headers));
            self.steps.extend(header_changes("response", &backend.response_headers));
            let status = EndpointStatus::of_backend(self.state, self.owner, rule, backend);
            let is_empty = status.ready == 0 && !status.is_external && !status.is_asleep;
            let unready = || format!("{} has no ready replica", backend.describe(self.owner.name));
            let failure = status.problem.or_else(|| is_empty.then(unready));
            let name = backend.describe(self.owner.name);
            match (
                failure,
                PortFault::of(self.state, self.owner, backend, self.visit.transport),
            ) {
                (Some(reason), _) => failures.push(reason),
                (None, Some(PortFault::Closed(reason))) => failures.push(format!("status 502 from {name}: {reason}")),
                (None, Some(PortFault::Doubtful(reason))) => doubts.push(format!("{name} may answer 502: {reason}")),
                (None, None) => {}
            }
        }
        self.steps
            .extend(header_changes("response", &rule.filters.response_headers));
        let has_hsts = rule.filters.hsts.is_some() || self.tls_rules().iter().any(|other| other.filters.hsts.is_some());
        if has_hsts && self.visit.scheme == Some(Scheme::Https) {
            self.steps
                .push("sets the response header Strict-Transport-Security".to_string());
        }
        if let Some(compression) = &rule.filters.compression {
            self.steps.push(format!(
                "compresses responses of {} or more ({})",
                compression.size_min,
                list(&compression.encodings)
            ));
        }
        let start = Some(rule.timeout).filter(|timeout| !rule.is_stream && timeout.0 > 0);
        let timeouts = [
            (rule.transport.connect_timeout, "a connection to a replica"),
            (rule.transport.send_timeout, "a replica to read more of the body"),
            (start, "the start of a response"),
            (rule.backend_timeout, "each response of a backend"),
            (rule.request_timeout, "the whole response"),
        ];
        for (timeout, awaited) in timeouts {
            self.steps
                .extend(timeout.map(|timeout| format!("waits at most {timeout} for {awaited}")));
        }
        match failures.len() {
            _ if backends.is_empty() => Status::new(Failed, "broken", "the rule has no backend"),
            0 if !doubts.is_empty() => Status::new(Degraded, "check the port", list(&doubts)),
            0 => Status::new(Healthy, "forwarded", format!("to {}", rule.action(self.owner.name))),
            _ if self.falls_back(&backends, failures.len()) => {
                let reason = format!("the fallback answers, because {}", list(&failures));
                Status::new(Degraded, "fallback", reason)
            }
            failed if failed < backends.len() => Status::new(Degraded, "partly failing", list(&failures)),
            _ => Status::new(Failed, "failing", list(&failures)),
        }
    }

    /// Returns whether the rule's fallback takes the requests of all `failed` backends. It replaces only those without a replica.
    fn falls_back(&self, backends: &[&WeightedBackend], failed: usize) -> bool {
        let can_serve = |backend: &WeightedBackend| {
            let status = EndpointStatus::of_backend(self.state, self.owner, self.rule, backend);
            status.ready > 0 || status.is_external || status.is_asleep
        };
        self.rule.filters.fallback.as_ref().is_some_and(can_serve)
            && backends.iter().filter(|backend| !can_serve(backend)).count() == failed
    }

    fn describe(&self, backend: &WeightedBackend) -> String {
        let status = EndpointStatus::of_backend(self.state, self.owner, self.rule, backend);
        let readiness = match status.problem {
            Some(reason) => reason,
            None if status.is_external => "outside the cluster".to_string(),
            None if status.is_asleep => "asleep until this request".to_string(),
            None => plural(status.ready, "ready replica"),
        };
        let protocol = match (backend.protocol, backend.tls.is_some()) {
            (UpstreamProtocol::Http, false) => "",
            (UpstreamProtocol::Http, true) => " over TLS",
            (UpstreamProtocol::H2c, false) => " over HTTP/2",
            (UpstreamProtocol::H2c, true) => " over HTTP/2 and TLS",
        };
        format!("{}{protocol} ({readiness})", backend.describe(self.owner.name))
    }
}

fn denies_all(rule: &IngressRule) -> bool {
    let mut families = ["0.0.0.0/0", "::/0"].into_iter().flat_map(str::parse::<Cidr>);
    families.all(|family| rule.protections.deny.iter().any(|denied| denied.covers(&family)))
}

fn redirected(status: u16, location: &str) -> Status<'static> {
    Status::new(Healthy, "redirected", format!("status {status} to {location}"))
}

/// Describes the settings that decide when and how a replica gets a request.
fn balancing(rule: &IngressRule) -> Vec<String> {
    let mut steps = Vec::new();
    if rule.body_buffer.is_some() {
        steps.push("receives the whole body before it chooses a replica".to_string());
    }
    if !rule.hash_by.is_empty() {
        let sources: Vec<String> = rule.hash_by.iter().map(ToString::to_string).collect();
        steps.push(format!(
            "chooses the replica by a hash of the {}",
            sources.join(" and ")
        ));
    }
    steps.extend(rule.transport.idle_timeout.map(|timeout| match timeout.0 {
        0 => "opens a new connection for each request".to_string(),
        _ => format!("keeps an idle connection for {timeout}"),
    }));
    for status in &rule.transport.retry_statuses {
        steps.push(format!(
            "retries an idempotent request without a body after status {status}"
        ));
    }
    steps
}

fn header_changes(message: &str, changes: &HeaderChanges) -> Vec<String> {
    let removed = changes.remove.iter().map(|name| ("removes", name));
    let set = changes.set.iter().map(|(name, _)| ("sets", name));
    let added = changes.add.iter().map(|(name, _)| ("adds", name));
    let all = removed.chain(set).chain(added);
    all.map(|(verb, name)| format!("{verb} the {message} header {name}"))
        .collect()
}

/// Lists statuses like `404, 500-599`.
fn status_ranges(statuses: &[u16]) -> String {
    let ranges = statuses
        .chunk_by(|first, next| first + 1 == *next)
        .map(|range| match range {
            [first, .., last] => format!("{first}-{last}"),
            single => list(single),
        });
    list(&Vec::from_iter(ranges))
}

fn percent(part: u64, total: u64) -> String {
    match part * 1000 / total.max(1) {
        permille if permille % 10 == 0 => format!("{} %", permille / 10),
        permille => format!("{}.{} %", permille / 10, permille % 10),
    }
}

fn list(items: &[impl Display]) -> String {
    items.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
