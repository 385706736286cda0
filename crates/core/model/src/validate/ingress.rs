//! Rules for ingress rules, routes and gateways.
//!
//! **Invariant:** every text of a valid rule that reaches a request, a response or a URL is free of control characters, and no rule
//! changes the framing of a message.
//! **Invariant:** only a derived resource refers to another namespace, except for an authentication service, which is a reserved setting.

mod computed;
mod pages;

mod balancing;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::Violations;
use super::field::{Field, collect};
use crate::limits::{IDENTIFIER_BYTES_MAX, ITEMS_MAX, MESSAGE_BYTES_MAX, PATH_BYTES_MAX, RULES_MAX};
use crate::resource::{GatewaySpec, Listener, ListenerProtocol, Resource, RouteSpec};
use crate::spec::{
    BACKEND_WEIGHT_MAX, BackendTls, BackendTrust, BasicAuth, Compression, Conditions, Cors, Filters, ForwardAuth,
    HeaderChanges, HostPattern, INGRESS_RETRIES_MAX, IngressRule, IngressTls, PathPattern, PathRewrite, Protections,
    REDIRECT_STATUSES, RegexScope, SecretRef, SubjectAltName, ValueMatch, WeightedBackend, compile_regex,
};
use crate::{DurationMs, NAME_LENGTH_MAX, Name};

/// Maximum number of regular expressions in one service or route. It bounds the time for compiling them.
const EXPRESSIONS_MAX: usize = 1024;
/// Maximum number of backends, mirrors, conditions, headers or certificates in one list.
const ENTRIES_MAX: usize = 64;
/// Maximum number of networks in an address list, which is searched for each request.
const NETWORKS_MAX: usize = 1024;
/// Maximum length of a header's value, a URL or a regular expression, in bytes.
const VALUE_BYTES_MAX: usize = 4096;
/// Maximum length of a cookie's name, in bytes: room for the default, `gantry-SERVICE`.
const COOKIE_BYTES_MAX: usize = 128;
/// Maximum number of listeners of a gateway, and of attachments of a route.
const LISTENERS_MAX: usize = 4096;
/// Maximum length of a listener's name, in bytes. That of a listener set's listener consists of three Kubernetes names and a host.
const LISTENER_NAME_BYTES_MAX: usize = 1024;

/// The headers that delimit a message or apply to one connection (RFC 9110, 7.6.1). Changing one would allow request smuggling.
const FRAMING_HEADERS: [&str; 8] = [
    "connection",
    "content-length",
    "keep-alive",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// Checks the ingress rules of one service or route.
#[derive(Debug, Default)]
pub struct IngressRoutes {
    /// What the rules of a service match.
    matches: BTreeSet<String>,
    expressions: usize,
    /// Whether the rules are those of a stored route, not of a service.
    is_stored: bool,
    is_attached: bool,
    is_derived: bool,
}

impl IngressRoutes {
    /// Adds a rule of a service.
    ///
    /// # Errors
    /// Fails if the rule is invalid, or an earlier one has the same match.
    pub fn add(&mut self, rule: &IngressRule) -> Result<(), Violations> {
        collect(|root| self.rule(root, rule))
    }

    fn rule(&mut self, at: Field<'_>, rule: &IngressRule) {
        if !self.is_stored && !self.matches.insert(rule.to_string()) {
            at.reject(format_args!("duplicate ingress rule for {rule}"));
        }
        at.key("path").length(rule.path.to_string().len(), PATH_BYTES_MAX);
        if let PathPattern::Regex(text, scope) = &rule.path {
            self.regex(at.key("path"), text, *scope);
        }
        self.conditions(at.key("conditions"), &rule.conditions);
        self.backends(at.key("backends"), rule);
        self.protections(at.key("protections"), &rule.protections);
        pages::check_filters(at.key("filters"), &rule.filters);
        self.filters(at.key("filters"), &rule.filters, &rule.path);
        if self.is_attached && (rule.filters.wants_default_certificate || rule.filters.prefers_https) {
            at.key("filters").reject_with(
                "wants_default_certificate and prefers_https are not used by a gateway",
                "add a certificate to the listener, and set requires_https",
            );
        }
        if let Some(tls) = &rule.tls {
            if self.is_attached {
                at.key("tls")
                    .reject_with("is not used by a gateway", "add the certificate to the listener");
            }
            let is_exact = matches!(rule.host, HostPattern::Exact(_));
            certificate(at.key("tls"), tls, is_exact);
            if self.is_stored {
                single_secret(at.key("tls"), tls);
            }
        }
        for secret in rule.secrets() {
            secret_ref(at, secret, self.is_derived);
        }
        balancing::check(at, rule);
        at.key("timeout").duration(rule.timeout);
        positive(at.key("request_timeout"), rule.request_timeout);
        positive(at.key("backend_timeout"), rule.backend_timeout);
        at.key("retries").at_most(rule.retries, INGRESS_RETRIES_MAX);
        at.key("body_max").size(rule.body_max);
        if rule.is_stream {
            self.stream(at, rule);
        }
    }

    fn stream(&self, at: Field<'_>, rule: &IngressRule) {
        let mut plain = IngressRule::new(rule.host.clone(), PathPattern::all(), None);
        plain.is_stream = true;
        plain.backends.clone_from(&rule.backends);
        plain.protections.allow.clone_from(&rule.protections.allow);
        plain.protections.deny.clone_from(&rule.protections.deny);
        plain.filters.fixed_response.clone_from(&rule.filters.fixed_response);
        plain.timeout = rule.timeout;
        plain.retries = rule.retries;
        let changes_headers =
            |backend: &WeightedBackend| !backend.request_headers.is_default() || !backend.response_headers.is_default();
        if plain != *rule || rule.backends.iter().any(changes_headers) {
            at.reject_with(
                "a rule for connections can only have a host, address lists and backends",
                "the ingress does not see the requests; remove the other settings",
            );
        }
        if !self.is_attached && rule.host == HostPattern::Any {
            at.key("host").reject("is required to pass TLS through");
        }
    }

    fn regex(&mut self, at: Field<'_>, text: &str, scope: RegexScope) {
        self.expressions += 1;
        if self.expressions > EXPRESSIONS_MAX {
            at.reject(format_args!(
                "exceeds the limit of {EXPRESSIONS_MAX} regular expressions"
            ));
        } else if text.len() > VALUE_BYTES_MAX {
            at.length(text.len(), VALUE_BYTES_MAX);
        } else {
            at.valid(compile_regex(text, scope));
        }
    }

    fn conditions(&mut self, at: Field<'_>, conditions: &Conditions) {
        if let Some(name) = &conditions.method {
            method(at.key("method"), name);
        }
        at.key("headers").list(&conditions.headers, ENTRIES_MAX, |at, header| {
            token(at.key("name"), &header.name);
            if header.name.bytes().any(|byte| byte.is_ascii_uppercase()) {
                at.key("name").reject("must be in lower case");
            }
            self.value_match(at, header);
        });
        at.key("query").list(&conditions.query, ENTRIES_MAX, |at, parameter| {
            at.key("name").length(parameter.name.len(), VALUE_BYTES_MAX);
            self.value_match(at, parameter);
        });
    }

    fn value_match(&mut self, at: Field<'_>, condition: &ValueMatch) {
        header_value(at.key("value"), &condition.value);
        if condition.is_regex {
            self.regex(at.key("value"), &condition.value, RegexScope::Whole);
        }
    }

    fn backends(&self, at: Field<'_>, rule: &IngressRule) {
        let filters = &rule.filters;
        let is_answered = filters.intercepts()
            || filters.redirect.is_some()
            || filters.fixed_response.is_some()
            || !filters.url_redirects.is_empty();
        if !self.is_stored && rule.backends.is_empty() && !is_answered {
            at.reject("is required unless the rule redirects elsewhere");
        }
        let mut may_be_own = !self.is_stored;
        at.list(&rule.backends, ENTRIES_MAX, |at, entry| {
            if entry.own_port().is_none() || !std::mem::take(&mut may_be_own) {
                named(at, entry);
            }
            backend(at, entry, self.is_derived);
        });
    }

    fn protections(&self, at: Field<'_>, protections: &Protections) {
        at.key("deny").count(protections.deny.len(), NETWORKS_MAX);
        at.key("allow").count(protections.allow.len(), NETWORKS_MAX);
        at.key("rate_limits")
            .list(&protections.rate_limits, ENTRIES_MAX, |at, limit| {
                at.key("requests").within(limit.requests, 1..=u32::MAX);
                at.key("burst").within(limit.burst, 1..=u32::MAX);
                positive(at.key("period"), Some(limit.period));
                at.key("exempt").count(limit.exempt.len(), NETWORKS_MAX);
            });
        if let Some(status) = protections.rate_limit_status {
            at.key("rate_limit_status").within(status, 400_u16..=599);
        }
        if let Some(basic) = &protections.basic {
            basic_auth(at.key("basic"), basic);
        }
        if let Some(forward) = &protections.forward {
            forward_auth(at.key("forward"), forward);
        }
    }

    fn filters(&mut self, at: Field<'_>, filters: &Filters, matched: &PathPattern) {
        if let Some(response) = &filters.fixed_response {
            let at = at.key("fixed_response");
            at.key("status").within(response.status, 400_u16..=599);
            at.key("reason").length(response.reason.len(), MESSAGE_BYTES_MAX);
        }
        computed::check(self, at, filters);
        if let Some(status) = filters.https_status {
            redirect_status(at.key("https_status"), status);
        }
        if let Some(value) = &filters.hsts {
            header_value(at.key("hsts"), value);
        }
        at.key("url_redirects")
            .list(&filters.url_redirects, ENTRIES_MAX, |at, redirect| {
                self.regex(at.key("pattern"), &redirect.pattern, RegexScope::Anywhere);
                url_part(at.key("location"), &redirect.location);
                redirect_status(at.key("status"), redirect.status);
            });
        if let Some(redirect) = &filters.redirect {
            let at = at.key("redirect");
            if let Some(name) = &redirect.host {
                host(at.key("host"), name);
            }
            at.key("port").port(redirect.port);
            self.path_rewrite(at.key("path"), redirect.path.as_ref(), matched);
            redirect_status(at.key("status"), redirect.status);
        }
        if let Some(authority) = &filters.rewrite_host {
            let with_port = authority
                .split_once(':')
                .filter(|(_, port)| port.parse::<u16>().is_ok());
            host(
                at.key("rewrite_host"),
                with_port.map_or(authority.as_str(), |(name, _)| name),
            );
        }
        self.path_rewrite(at.key("rewrite_path"), filters.rewrite_path.as_ref(), matched);
        header_changes(at.key("request_headers"), &filters.request_headers);
        header_changes(at.key("response_headers"), &filters.response_headers);
        at.key("mirrors").list(&filters.mirrors, ENTRIES_MAX, |at, mirror| {
            named(at.key("backend"), &mirror.backend);
            backend(at.key("backend"), &mirror.backend, self.is_derived);
            at.key("denominator").within(mirror.denominator, 1..=u32::MAX);
            at.key("numerator").at_most(mirror.numerator, mirror.denominator);
        });
        if let Some(settings) = &filters.compression {
            compression(at.key("compression"), settings);
        }
        if let Some(settings) = &filters.cors {
            cors(at.key("cors"), settings);
        }
    }

    fn path_rewrite(&mut self, at: Field<'_>, rewrite: Option<&PathRewrite>, matched: &PathPattern) {
        match rewrite {
            Some(PathRewrite::Prefix(_)) if matches!(matched, PathPattern::Regex(..)) => {
                at.reject("cannot replace a prefix, because the rule's path is a regular expression");
            }
            Some(PathRewrite::Full(path) | PathRewrite::Prefix(path)) => {
                url_part(at, path);
                if path.contains(['?', '#']) {
                    at.reject("must not contain '?' or '#'");
                }
            }
            Some(PathRewrite::Regex { pattern, replacement }) => {
                self.regex(at.key("pattern"), pattern, RegexScope::Anywhere);
                url_part(at.key("replacement"), replacement);
            }
            None => {}
        }
    }
}

pub(super) fn check_service_rules(at: Field<'_>, rules: &[IngressRule]) {
    let mut routes = IngressRoutes::default();
    at.list(rules, ITEMS_MAX, |at, rule| routes.rule(at, rule));
}

pub(super) fn check_route(at: Field<'_>, resource: &Resource, spec: &RouteSpec) {
    let is_derived = resource.is_derived();
    at.key("attachments")
        .list(&spec.attachments, LISTENERS_MAX, |at, attachment| {
            let is_foreign = Some(&attachment.namespace) != resource.metadata.namespace.as_ref();
            other_namespace(at, is_foreign.then_some(&attachment.namespace), is_derived);
            listener_name(at.key("listener"), &attachment.listener);
        });
    if let Some(maintenance) = &spec.maintenance {
        pages::check_maintenance(at.key("maintenance"), resource, spec, maintenance);
    } else if spec.rules.is_empty() {
        at.key("rules").reject("must not be empty");
    }
    if is_derived && spec.attachments.is_empty() {
        at.key("attachments").reject("must not be empty for a derived route");
    }
    let mut routes = IngressRoutes {
        is_stored: true,
        is_attached: !spec.attachments.is_empty(),
        is_derived,
        ..IngressRoutes::default()
    };
    at.key("rules")
        .list(&spec.rules, ITEMS_MAX, |at, rule| routes.rule(at, rule));
}

pub(super) fn check_gateway(at: Field<'_>, resource: &Resource, spec: &GatewaySpec) {
    let mut names = BTreeSet::new();
    let mut hosts = BTreeSet::new();
    let mut ports = BTreeMap::new();
    at.key("listeners").list(&spec.listeners, LISTENERS_MAX, |at, entry| {
        listener(at, entry);
        if !names.insert(entry.name.clone()) {
            at.reject(format_args!("duplicate listener '{}'", entry.name));
        }
        let port = (entry.port, entry.protocol.transport());
        let first = *ports.entry(port).or_insert(entry.protocol);
        if first != entry.protocol && !(first.is_tls() && entry.protocol.is_tls()) {
            at.reject(format_args!("port {} already has the protocol {first}", entry.port));
        } else if !hosts.insert((port, entry.host.clone())) {
            at.reject(format_args!(
                "port {} already has a listener for {}",
                entry.port, entry.host
            ));
        }
    });
    if ports.len() > RULES_MAX {
        at.key("listeners")
            .reject(format_args!("{} ports exceed the limit of {RULES_MAX}", ports.len()));
    }
    at.key("addresses").count(spec.addresses.len(), ENTRIES_MAX);
    for secret in spec.secrets() {
        secret_ref(at, secret, resource.is_derived());
    }
}

fn listener(at: Field<'_>, listener: &Listener) {
    let protocol = listener.protocol;
    listener_name(at.key("name"), &listener.name);
    at.key("port").port(listener.port);
    if matches!(protocol, ListenerProtocol::Tcp | ListenerProtocol::Udp) && listener.host != HostPattern::Any {
        at.key("host").reject(format_args!("must be * for {protocol}"));
    }
    if !protocol.terminates_tls() && (!listener.certificates.is_empty() || listener.client_validation.is_some()) {
        at.reject(format_args!(
            "a listener for {protocol} cannot have or verify certificates"
        ));
    }
    // HTTP-01 would let a namespace prove that it controls a host of the default listeners.
    at.key("certificates")
        .list(&listener.certificates, ENTRIES_MAX, |at, tls| {
            certificate(at, tls, false);
            single_secret(at, tls);
        });
}

fn listener_name(at: Field<'_>, name: &str) {
    if name.is_empty() || name.contains(char::is_control) {
        at.reject("must be a name without control characters");
    }
    at.length(name.len(), LISTENER_NAME_BYTES_MAX);
}

fn certificate(at: Field<'_>, tls: &IngressTls, allows_http_challenge: bool) {
    let Some(acme) = &tls.acme else { return };
    let at = at.key("acme");
    match &acme.dns {
        Some(dns) if !matches!(dns.domain.parse(), Ok(HostPattern::Exact(_) | HostPattern::Wildcard(_))) => {
            at.key("dns").key("domain").reject(format_args!(
                "invalid domain '{}': expected a host, or *. and a domain",
                dns.domain
            ));
        }
        None if !allows_http_challenge => {
            at.key("dns")
                .reject("is required for a wildcard host and for a gateway");
        }
        Some(_) | None => {}
    }
    if tls.secrets().any(|secret| secret.namespace.is_some()) {
        at.reject("cannot store a certificate in another namespace");
    }
}

/// A route or gateway serves the newest version of each secret, so a chain and a key in two secrets would not match during a renewal.
/// A service may have two, because it changes both versions in one write.
fn single_secret(at: Field<'_>, tls: &IngressTls) {
    if tls.key.is_some() {
        at.key("key").reject_with(
            "cannot be set for a route or gateway, because two secrets cannot be renewed together",
            "put the chain and the key in one secret",
        );
    }
}

fn secret_ref(at: Field<'_>, secret: &SecretRef, is_derived: bool) {
    other_namespace(at, secret.namespace.as_ref(), is_derived);
}

fn other_namespace(at: Field<'_>, namespace: Option<&Name>, is_allowed: bool) {
    let Some(namespace) = namespace else { return };
    at.length(namespace.as_str().len(), NAME_LENGTH_MAX);
    if !is_allowed {
        at.reject_with(
            format_args!("cannot refer to namespace {namespace}"),
            "use the Gateway API, in which that namespace grants the reference",
        );
    }
}

/// Checks that a backend does not stand for the service that has the rule.
fn named(at: Field<'_>, backend: &WeightedBackend) {
    if backend.own_port().is_some() {
        at.key("target").key("frontend").reject("is required");
    }
}

fn backend(at: Field<'_>, backend: &WeightedBackend, allows_namespace: bool) {
    if let Some(target) = &backend.target {
        let at = at.key("target");
        let allows_namespace = allows_namespace && target.frontend.is_some();
        other_namespace(at, target.namespace.as_ref(), allows_namespace);
        let frontend = target.frontend.as_ref().map_or("", Name::as_str);
        at.key("frontend").length(frontend.len(), NAME_LENGTH_MAX);
        at.key("port").port(target.port);
        if target.resolved.is_some() {
            at.key("resolved").reject("is set by the server");
        }
    }
    at.key("weight").at_most(backend.weight, BACKEND_WEIGHT_MAX);
    if let Some(tls) = &backend.tls {
        backend_tls(at.key("tls"), tls);
    }
    header_changes(at.key("request_headers"), &backend.request_headers);
    header_changes(at.key("response_headers"), &backend.response_headers);
}

fn backend_tls(at: Field<'_>, tls: &BackendTls) {
    if let Some(name) = &tls.server_name {
        host(at.key("server_name"), name);
    }
    at.key("subject_alt_names")
        .list(&tls.subject_alt_names, ENTRIES_MAX, |at, name| {
            let (SubjectAltName::Dns(text) | SubjectAltName::Uri(text)) = name;
            at.identifier(text);
        });
    if tls.trust == BackendTrust::Unverified && !tls.subject_alt_names.is_empty() {
        at.key("subject_alt_names").reject("cannot be checked without a CA");
    }
}

fn basic_auth(at: Field<'_>, basic: &BasicAuth) {
    if basic.secret.is_none() && basic.users.is_empty() {
        at.reject("requires a secret or users");
    }
    at.key("users").list(&basic.users, NETWORKS_MAX, |at, line| {
        header_value(at, line);
        if !line.contains(':') {
            at.reject("must be NAME:HASH, as htpasswd prints it");
        }
    });
    header_value(at.key("realm"), &basic.realm);
    if let Some(name) = &basic.user_header {
        changed_header(at.key("user_header"), name);
    }
}

fn forward_auth(at: Field<'_>, forward: &ForwardAuth) {
    url_part(at.key("url"), &forward.url);
    let scheme_and_rest = forward.url.split_once("://");
    if !matches!(scheme_and_rest, Some(("http" | "https" | "$scheme", rest)) if !rest.is_empty()) {
        at.key("url").reject("must be an HTTP or HTTPS URL");
    }
    if let Some(service) = &forward.backend {
        named(at.key("backend"), service);
        backend(at.key("backend"), service, true);
    }
    if let Some(name) = &forward.method {
        method(at.key("method"), name);
    }
    if let Some(url) = &forward.sign_in {
        url_part(at.key("sign_in"), url);
    }
    at.key("request_headers")
        .list(&forward.request_headers, ENTRIES_MAX, |at, name| token(at, name));
    at.key("response_headers")
        .list(&forward.response_headers, ENTRIES_MAX, |at, name| {
            changed_header(at, name)
        });
}

fn compression(at: Field<'_>, settings: &Compression) {
    let encodings = &settings.encodings;
    if encodings.is_empty() || (1..encodings.len()).any(|index| encodings[..index].contains(&encodings[index])) {
        at.key("encodings")
            .reject("must list one or more of zstd, br and gzip, each once");
    }
    if settings
        .default_encoding
        .is_some_and(|default| !encodings.contains(&default))
    {
        at.key("default_encoding").reject("must be one of the encodings");
    }
    at.key("size_min").size(settings.size_min);
    for (key, types) in [("types", &settings.types), ("excluded_types", &settings.excluded_types)] {
        at.key(key).list(types, ENTRIES_MAX, |at, pattern| {
            url_part(at, pattern);
            let literal = pattern.strip_prefix('*').or_else(|| pattern.strip_suffix('*'));
            if !pattern.contains(['/', '*']) || literal.unwrap_or(pattern).contains(['*', ';', ',']) {
                at.reject(format_args!(
                    "invalid media type '{pattern}': expected a form such as text/html, text/*, *+json or *"
                ));
            }
        });
    }
}

fn cors(at: Field<'_>, cors: &Cors) {
    at.key("origins").list(&cors.origins, ENTRIES_MAX, |at, origin| {
        url_part(at, origin);
        let authority = origin.split_once("://").map(|(_, authority)| authority);
        if origin != "*" && authority.is_none_or(|authority| authority.is_empty() || authority.contains('/')) {
            at.reject(format_args!(
                "invalid origin '{origin}': expected * or SCHEME://HOST[:PORT]"
            ));
        }
    });
    for (key, names) in [
        ("methods", &cors.methods),
        ("headers", &cors.headers),
        ("exposed_headers", &cors.exposed_headers),
    ] {
        at.key(key).list(names, ENTRIES_MAX, |at, name| token(at, name));
    }
    at.key("max_age").duration(cors.max_age);
}

fn header_changes(at: Field<'_>, changes: &HeaderChanges) {
    at.key("remove")
        .list(&changes.remove, ENTRIES_MAX, |at, name| changed_header(at, name));
    for (key, headers) in [("set", &changes.set), ("add", &changes.add)] {
        at.key(key).list(headers, ENTRIES_MAX, |at, (name, value)| {
            changed_header(at, name);
            header_value(at, value);
        });
    }
}

fn changed_header(at: Field<'_>, name: &str) {
    token(at, name);
    if name.eq_ignore_ascii_case("host") {
        at.reject_with("header 'Host' cannot be changed here", "rewrite the host instead");
    } else if FRAMING_HEADERS.iter().any(|framing| name.eq_ignore_ascii_case(framing)) {
        at.reject(format_args!(
            "header '{name}' belongs to the connection and cannot be changed"
        ));
    }
}

/// Checks the name of a header, method or cookie (RFC 9110, 5.6.2).
fn token(at: Field<'_>, text: &str) {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
    if text.is_empty() || !text.bytes().all(is_allowed) {
        at.reject(format_args!(
            "invalid name {text:?}: expected letters, digits and characters such as '-' and '_'"
        ));
    }
    at.length(text.len(), IDENTIFIER_BYTES_MAX + 1);
}

fn method(at: Field<'_>, name: &str) {
    token(at, name);
    if name.bytes().any(|byte| byte.is_ascii_lowercase()) {
        at.reject("must be in upper case");
    }
}

fn header_value(at: Field<'_>, text: &str) {
    if text.bytes().any(|byte| byte.is_ascii_control() && byte != b'\t') {
        at.reject("must not contain line breaks or other control characters");
    }
    at.length(text.len(), VALUE_BYTES_MAX);
}

fn url_part(at: Field<'_>, text: &str) {
    if !text.bytes().all(|byte| byte.is_ascii_graphic()) {
        at.reject_with("must consist of visible ASCII characters", "percent-encode the others");
    }
    at.length(text.len(), VALUE_BYTES_MAX);
}

fn host(at: Field<'_>, text: &str) {
    if !matches!(text.parse(), Ok(HostPattern::Exact(_))) && text.parse::<IpAddr>().is_err() {
        at.reject(format_args!(
            "invalid host {text:?}: expected a name such as shop.example.com"
        ));
    }
}

fn redirect_status(at: Field<'_>, status: u16) {
    if !REDIRECT_STATUSES.contains(&status) {
        at.reject(format_args!(
            "invalid status {status}: expected 301, 302, 303, 307 or 308"
        ));
    }
}

fn positive(at: Field<'_>, duration: Option<DurationMs>) {
    at.duration(duration);
    if duration == Some(DurationMs(0)) {
        at.reject("must not be zero");
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;
    use crate::Uid;
    use crate::resource::{GATEWAY_API_GROUP, GenericType, OwnerKind, OwnerReference};

    fn resource(spec: Value) -> Resource {
        let name = Name::new("shop").unwrap();
        Resource::new(Some(name.clone()), name, from_value(spec).unwrap())
    }

    fn route(mut rule: Value) -> Resource {
        for (key, default) in [("host", "a.test"), ("path", "/")] {
            rule.as_object_mut().unwrap().entry(key).or_insert(json!(default));
        }
        resource(json!({ "route": { "rules": [rule] } }))
    }

    fn violation(resource: &Resource) -> Option<String> {
        resource.validate().err().map(|found| found.all()[0].path.to_string())
    }

    #[test]
    fn a_rule_cannot_inject_or_reframe() {
        let request_headers = |changes: Value| json!({ "filters": { "request_headers": changes } });
        for (rule, path) in [
            (
                request_headers(json!({ "set": [["a", "b\r\nc: d"]] })),
                ".filters.request_headers.set[0]",
            ),
            (
                request_headers(json!({ "add": [["a b", "c"]] })),
                ".filters.request_headers.add[0]",
            ),
            (
                request_headers(json!({ "remove": ["Content-Length"] })),
                ".filters.request_headers.remove[0]",
            ),
            (
                json!({ "filters": { "rewrite_path": { "full": "/a b" } } }),
                ".filters.rewrite_path",
            ),
            (json!({ "filters": { "rewrite_host": "a/b" } }), ".filters.rewrite_host"),
            (
                json!({ "filters": { "redirect": { "status": 200 } } }),
                ".filters.redirect.status",
            ),
            (
                json!({ "sticky": { "name": "a", "path": "/;Domain=b" } }),
                ".sticky.path",
            ),
            (
                json!({ "sticky": { "name": "a", "attributes": { "domain": "a; Secure" } } }),
                ".sticky.attributes.domain",
            ),
            (json!({ "hash_by": [{ "header": "a b" }] }), ".hash_by[0]"),
            (
                json!({ "transport": { "retry_statuses": [200] } }),
                ".transport.retry_statuses[0]",
            ),
            (json!({ "path": "~(a{999}){999}" }), ".path"),
            (json!({ "protections": { "basic": {} } }), ".protections.basic"),
            (
                json!({ "backends": [{ "target": { "port": 80 } }] }),
                ".backends[0].target.frontend",
            ),
            (
                json!({ "is_stream": true, "protections": { "basic": { "users": ["a:b"] } } }),
                "",
            ),
            (json!({ "is_stream": true, "host": "*" }), ".host"),
        ] {
            assert_eq!(violation(&route(rule)), Some(format!("route.rules[0]{path}")));
        }
        assert_eq!(violation(&route(json!({ "is_stream": true }))), None);
    }

    #[test]
    fn only_a_derived_resource_refers_to_another_namespace() {
        let attached = |namespace: &str, target: Value| {
            let attachment = json!({ "namespace": namespace, "gateway": "edge", "listener": "http" });
            let rule = json!({ "host": "*", "path": "/", "backends": [{ "target": target }] });
            resource(json!({ "route": { "attachments": [attachment], "rules": [rule] } }))
        };
        let local = json!({ "frontend": "web", "port": 80 });
        assert_eq!(violation(&attached("shop", local.clone())), None);
        let secret = json!({ "source": "key", "namespace": "bank" });
        for mut foreign in [
            attached("bank", local),
            attached("shop", json!({ "namespace": "bank", "frontend": "web", "port": 80 })),
            resource(json!({ "gateway": { "listeners": [], "backend_client_certificate": secret } })),
        ] {
            assert!(violation(&foreign).is_some());
            foreign.metadata.owners.push(OwnerReference {
                kind: OwnerKind::Generic(GenericType {
                    group: GATEWAY_API_GROUP.into(),
                    kind: "httproutes".into(),
                }),
                name: foreign.metadata.name.clone(),
                uid: Uid(1),
            });
            assert_eq!(violation(&foreign), None);
        }
    }

    #[test]
    fn only_a_service_has_its_key_in_a_second_secret() {
        let tls = json!({ "secret": { "source": "chain" }, "key": { "source": "key" } });
        let found = violation(&route(json!({ "tls": tls })));
        assert_eq!(found.as_deref(), Some("route.rules[0].tls.key"));

        let listener = json!({ "name": "a", "port": 443, "protocol": "https", "host": "*", "certificates": [tls] });
        let found = violation(&resource(json!({ "gateway": { "listeners": [listener] } })));
        assert_eq!(found.as_deref(), Some("gateway.listeners[0].certificates[0].key"));

        let rule = json!({ "host": "a.test", "path": "/", "tls": tls, "backends": [{ "target": { "port": 80 } }] });
        assert!(IngressRoutes::default().add(&from_value(rule).unwrap()).is_ok());
    }

    #[test]
    fn listeners_share_a_port_only_if_they_can_be_distinguished() {
        for (first, second, host, is_valid) in [
            ("http", "http", "a.test", true),
            ("http", "http", "*", false),
            ("https", "tls_passthrough", "a.test", true),
            ("http", "https", "a.test", false),
            ("tcp", "udp", "*", true),
        ] {
            let gateway = resource(json!({ "gateway": { "listeners": [
                { "name": "a", "port": 80, "protocol": first, "host": "*" },
                { "name": "b", "port": 80, "protocol": second, "host": host },
            ] } }));
            assert_eq!(violation(&gateway).is_none(), is_valid, "{first} {second} {host}");
        }
    }
}
