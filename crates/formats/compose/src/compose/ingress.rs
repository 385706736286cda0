//! `x-gantry: {ingress: […]}` of a service: the rules that route external HTTP requests to it.

pub(super) mod acme;
mod backends;
mod balancing;
mod compression;
mod computed;
mod filters;
mod pages;
mod protections;
pub(super) mod traefik;

use gantry_model::Name;
use gantry_model::spec::{
    Conditions, HostPattern, INGRESS_RETRIES, INGRESS_RETRIES_MAX, INGRESS_TIMEOUT, IngressRule, IngressTls,
    PathPattern, SecretRef, ServiceSpec, StickyCookie, ValueMatch,
};
use gantry_model::validate::{IngressRoutes, Segment, Violation};

use super::scalar::{boolean, count, duration, integer, name, non_empty_text, parsed, scalar};
use super::{Context, data, keys};
use crate::yaml::cursor::Cursor;
use crate::yaml::support::Key;
use crate::yaml::tree::Value;

/// The fields of a rule whose keys have other names.
const RENAMED: &[(&str, &str)] = &[
    ("basic", "basic_auth"),
    ("forward", "forward_auth"),
    ("mirrors", "mirror"),
    ("rate_limits", "rate_limit"),
    ("rewrite_host", "rewrite"),
    ("rewrite_path", "rewrite"),
    ("url_redirects", "redirect"),
];

/// Sets a service's rules from `x-gantry`.
pub(crate) fn extend(service: &Cursor<'_>, service_name: &Name, spec: &mut ServiceSpec, context: &Context<'_>) {
    let rules = service.read("x-gantry", |extension| {
        extension.read("ingress", |at| Some(rules(at, service_name, spec, context)))
    });
    spec.ingress = rules.unwrap_or_default();
    let job = spec.mode.is_job() && !spec.ingress.is_empty();
    if job {
        service.error_with("a job cannot have ingress rules", "remove them");
    }
}

fn rules(at: &Cursor<'_>, service_name: &Name, spec: &ServiceSpec, context: &Context<'_>) -> Vec<IngressRule> {
    let mut rules: Vec<IngressRule> = Vec::new();
    let mut routes = IngressRoutes::default();
    for item in one_or_many(at) {
        let Some(rule) = rule(&item, service_name, spec, context) else {
            continue;
        };
        match routes.add(&rule) {
            Ok(()) => rules.push(rule),
            Err(violations) => {
                for violation in violations.all() {
                    report(&item, &violation.path.0, violation);
                }
            }
        }
    }
    rules
}

/// Reports a violation at the deepest key that the fields of `path` lead to. Fields without a key, such as `filters`, are skipped.
fn report(at: &Cursor<'_>, path: &[Segment], violation: &Violation) {
    let [first, rest @ ..] = path else {
        return match violation.hint {
            Some(hint) => at.error_with(violation.reason.as_str(), hint),
            None => at.error(violation.reason.as_str()),
        };
    };
    let child = match first {
        Segment::Key(field) => {
            let renamed = RENAMED.iter().find(|(name, _)| *name == field.as_str());
            at.get(renamed.map_or(field.as_str(), |(_, key)| *key))
        }
        Segment::Index(_) => None,
    };
    match child {
        Some(child) => report(&child, rest, violation),
        None if matches!(first, Segment::Key(field) if matches!(field.as_str(), "conditions" | "filters" | "protections")) =>
        {
            report(at, rest, violation);
        }
        None => report(at, &[], violation),
    }
}

/// Returns the items of a list, or any other value as the only item.
fn one_or_many<'a>(at: &'a Cursor<'a>) -> Vec<Cursor<'a>> {
    if at.is_list() { at.items() } else { vec![*at] }
}

/// Checks the keys of a mapping. Reports any other kind of node.
fn is_mapping(at: &Cursor<'_>, table: &[Key]) -> bool {
    if !at.is_map() {
        at.error_type("a mapping");
        return false;
    }
    at.check_keys(table)
}

fn port_number(at: &Cursor<'_>) -> Option<u16> {
    u16::try_from(integer(at, 1, i64::from(u16::MAX))?).ok()
}

fn rule(at: &Cursor<'_>, service_name: &Name, spec: &ServiceSpec, context: &Context<'_>) -> Option<IngressRule> {
    if !is_mapping(at, keys::INGRESS) {
        return None;
    }
    let Some(host) = at.get("host") else {
        at.error_with(
            "'host' is missing",
            "add `host: shop.example.com`, or `host: \"*\"` for all hosts",
        );
        return None;
    };
    let host: HostPattern = parsed(&host)?;
    let path = at.get("path").map_or(Some(PathPattern::all()), |path| parsed(&path))?;
    let mut rule = IngressRule::new(host, path, None);
    rule.conditions = conditions(at).into();
    rule.protections = protections::read(at, service_name, context).into();
    rule.filters = filters::read(at).into();
    computed::extend(at, &mut rule);
    backends::extend(at, (service_name, spec), &mut rule, context)?;
    rule.conventions.keeps_raw_path = at.read("raw_path", boolean).unwrap_or_default();
    rule.conventions.sets_request_id = at.read("request_id", boolean).unwrap_or_default();
    pages::extend(at, &mut rule, context);
    rule.is_stream = at.read("passthrough", boolean).unwrap_or_default();
    if at.get("tls").is_some_and(|at| names_default_certificate(&at)) {
        rule.filters.wants_default_certificate = true;
    } else {
        rule.tls = at.read("tls", |at| tls(at, &rule.host, context));
    }
    rule.sticky = at.read("sticky", |at| sticky(at, service_name));
    balancing::extend(at, &mut rule);
    rule.request_timeout = at.read("request_timeout", duration);
    rule.backend_timeout = at.read("backend_timeout", duration);
    rule.timeout = at.read("timeout", parsed).unwrap_or(INGRESS_TIMEOUT);
    let retries = at.read("retries", |at| integer(at, 0, i64::from(INGRESS_RETRIES_MAX)));
    rule.retries = retries
        .and_then(|retries| u32::try_from(retries).ok())
        .unwrap_or(INGRESS_RETRIES);
    rule.body_max = at.read("body_max", parsed);
    if rule.filters.requires_https && !rule.asks_for_certificate() {
        at.warn_with(
            "this rule redirects to HTTPS but has no certificate",
            "add `tls: {secret: NAME}` or `tls: default`",
        );
    }
    for (warning, remedy) in rule.warnings() {
        at.warn_with(warning, remedy);
    }
    Some(rule)
}

fn conditions(at: &Cursor<'_>) -> Conditions {
    let mut headers = at.read_or_default("headers", value_matches);
    for header in &mut headers {
        header.name.make_ascii_lowercase();
    }
    Conditions {
        method: at.read("method", non_empty_text).map(|name| name.to_ascii_uppercase()),
        headers,
        query: at.read_or_default("query", value_matches),
        skips_rerouted: at.read("skip_rerouted", boolean).unwrap_or_default(),
        priority: at.read("priority", count).unwrap_or_default(),
    }
}

/// Reads names with values. A value is a regular expression after `~`, and literal after `=` or without either.
fn value_matches(at: &Cursor<'_>) -> Vec<ValueMatch> {
    let convert = |(name, text): (String, String)| ValueMatch {
        name,
        is_regex: text.starts_with('~'),
        value: text.strip_prefix(['~', '=']).unwrap_or(&text).to_string(),
    };
    filters::named_values(at).into_iter().map(convert).collect()
}

/// Returns the service's port if it has exactly one.
pub(crate) fn only_port(at: &Cursor<'_>, spec: &ServiceSpec) -> Option<u16> {
    let exposed = spec
        .expose
        .iter()
        .filter_map(|text| text.split('/').next()?.parse::<u16>().ok());
    let mut ports: Vec<u16> = spec.ports.iter().map(|port| port.target).chain(exposed).collect();
    ports.sort_unstable();
    ports.dedup();
    if let [port] = ports[..] {
        return Some(port);
    }
    let known = if ports.is_empty() { "none" } else { "several" };
    at.error_with(
        format!("'port' is missing, and the service exposes {known}"),
        "specify the port that the program listens on inside the container",
    );
    None
}

fn names_default_certificate(at: &Cursor<'_>) -> bool {
    matches!(&at.node.value, Value::Scalar(scalar) if scalar.text.trim() == "default")
}

fn tls(at: &Cursor<'_>, host: &HostPattern, context: &Context<'_>) -> Option<IngressTls> {
    const HINT: &str = "use `tls: {secret: NAME}` with a secret that contains a PEM certificate and key, or `tls: {acme: EMAIL}` to \
     obtain a certificate automatically";
    if !at.check_keys(keys::INGRESS_TLS) {
        at.error_with(format!("expected a mapping, found {}", at.node.kind()), HINT);
        return None;
    }
    if let Some(given) = at.get("acme") {
        if let Some(other) = at.get("secret").or_else(|| at.get("key")) {
            other.error_with("'acme' cannot be combined with 'secret' or 'key'", "remove one of them");
            return None;
        }
        return acme::tls(&given, host, context);
    }
    let Some(secret) = at.get("secret") else {
        at.error_with("'secret' is missing", HINT);
        return None;
    };
    let secret = secret_ref(&secret, context)?;
    let key = match at.get("key") {
        Some(key) => Some(secret_ref(&key, context)?),
        None => None,
    };
    Some(IngressTls {
        secret,
        key,
        acme: None,
    })
}

fn secret_ref(at: &Cursor<'_>, context: &Context<'_>) -> Option<SecretRef> {
    let source = name(at)?;
    let is_known = context.secrets.contains(&source);
    if !Context::check_declared(at, "secret", &source, is_known, context.secrets.iter()) {
        return None;
    }
    context.used.borrow_mut().insert((data::Kind::Secret, source.clone()));
    Some(SecretRef::new(source))
}

/// Reads `true`, or a mapping with the cookie's settings.
fn sticky(at: &Cursor<'_>, service_name: &Name) -> Option<StickyCookie> {
    if !at.is_map() {
        return boolean(at)?.then(|| StickyCookie::named(default_cookie(service_name)));
    }
    at.check_keys(keys::INGRESS_STICKY);
    Some(StickyCookie {
        name: at
            .read("cookie", cookie)
            .unwrap_or_else(|| default_cookie(service_name)),
        path: at.read("path", non_empty_text),
        max_age: at.read("max_age", duration),
        attributes: balancing::cookie_attributes(at).into(),
    })
}

/// Returns the default cookie name of a service.
pub(crate) fn default_cookie(service_name: &Name) -> String {
    format!("gantry-{service_name}")
}

/// Reads a cookie name, which must be a token (RFC 6265, 4.1.1).
pub(crate) fn cookie(at: &Cursor<'_>) -> Option<String> {
    let text = scalar(at)?.text.trim();
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if text.is_empty() || text.len() > 64 || !text.bytes().all(allowed) {
        at.error(format!(
            "invalid cookie name '{text}': expected up to 64 characters from a-z, A-Z, 0-9, '-', '_' and '.'"
        ));
        return None;
    }
    Some(text.to_string())
}
