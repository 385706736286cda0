//! `x-gantry: {ingress: […]}` of a service: the rules that route external HTTP requests to it.

pub(super) mod acme;
pub(super) mod traefik;

use gantry_model::Name;
use gantry_model::spec::{
    HostPattern, INGRESS_RETRIES, INGRESS_RETRIES_MAX, INGRESS_TIMEOUT, IngressRedirect, IngressRule, IngressTls,
    PathPattern, SecretRef, ServiceSpec, UpstreamProtocol,
};
use gantry_model::validate::IngressRoutes;

use super::scalar::{boolean, integer, name, parsed, scalar};
use super::{Context, data, keys};
use crate::yaml::cursor::Cursor;

const PROTOCOLS: &[(&str, UpstreamProtocol)] = &[
    ("http", UpstreamProtocol::Http),
    ("h2c", UpstreamProtocol::H2c),
    ("grpc", UpstreamProtocol::H2c),
];

/// Sets a service's rules from `x-gantry`, or from its Traefik labels if it has none there and has opted in.
pub(crate) fn extend(service: &Cursor<'_>, service_name: &Name, spec: &mut ServiceSpec, context: &Context<'_>) {
    let rules = service.read("x-gantry", |extension| {
        extension.read("ingress", |at| Some(rules(at, service_name, spec, context)))
    });
    let reads_labels = traefik::opt_in(service).unwrap_or(context.traefik_labels);
    match rules {
        Some(rules) => spec.ingress = rules,
        None if reads_labels => spec.ingress = traefik::rules(service, service_name, spec),
        None => {}
    }
    let job = spec.mode.is_job() && !spec.ingress.is_empty();
    if job {
        service.error_with("a job cannot have ingress rules", "remove them");
    }
}

fn rules(at: &Cursor<'_>, service_name: &Name, spec: &ServiceSpec, context: &Context<'_>) -> Vec<IngressRule> {
    let mut rules: Vec<IngressRule> = Vec::new();
    let mut routes = IngressRoutes::default();
    let single = at.is_map().then(|| vec![*at]);
    for item in single.unwrap_or_else(|| at.items()) {
        let Some(rule) = rule(&item, service_name, spec, context) else {
            continue;
        };
        match routes.add(&rule) {
            Ok(()) => rules.push(rule),
            Err(violations) => item.error(violations.to_string()),
        }
    }
    rules
}

fn rule(at: &Cursor<'_>, service_name: &Name, spec: &ServiceSpec, context: &Context<'_>) -> Option<IngressRule> {
    if !at.check_keys(keys::INGRESS) {
        at.error_type("a mapping");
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
    let redirect = match at.get("redirect") {
        Some(redirect) => Some(redirect_of(&redirect)?),
        None => None,
    };
    let given = at.get("port").map(|port| integer(&port, 1, i64::from(u16::MAX)));
    let port = match given {
        Some(port) => Some(u16::try_from(port?).ok()?),
        None if matches!(redirect, Some(IngressRedirect::To(_))) => None,
        None => Some(only_port(at, spec)?),
    };
    let mut rule = IngressRule::new(host, path, port);
    rule.redirect = redirect;
    rule.protocol = at
        .read("protocol", |at| super::scalar::choice(at, PROTOCOLS))
        .unwrap_or_default();
    rule.tls = at.read("tls", |at| tls(at, &rule.host, context));
    rule.sticky = at.read("sticky", |at| sticky(at, service_name));
    rule.timeout = at.read("timeout", parsed).unwrap_or(INGRESS_TIMEOUT);
    let retries = at.read("retries", |at| integer(at, 0, i64::from(INGRESS_RETRIES_MAX)));
    rule.retries = retries
        .and_then(|retries| u32::try_from(retries).ok())
        .unwrap_or(INGRESS_RETRIES);
    rule.body_max = at.read("body_max", parsed);
    if rule.redirect == Some(IngressRedirect::Https) && rule.tls.is_none() {
        at.warn_with(
            "this rule redirects to HTTPS but has no certificate",
            "add `tls: {secret: NAME}`",
        );
    }
    Some(rule)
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

/// Reads `https`, or an origin such as `https://www.example.com`.
fn redirect_of(at: &Cursor<'_>) -> Option<IngressRedirect> {
    let text = scalar(at)?.text.trim();
    if text == "https" {
        return Some(IngressRedirect::Https);
    }
    let origin = text.strip_suffix('/').unwrap_or(text);
    let host = origin
        .strip_prefix("https://")
        .or_else(|| origin.strip_prefix("http://"));
    let is_host = host.is_some_and(|host| {
        let (name, port) = host.split_once(':').unwrap_or((host, "80"));
        name.parse::<HostPattern>()
            .is_ok_and(|name| matches!(name, HostPattern::Exact(_)))
            && port.parse::<u16>().is_ok()
    });
    if !is_host {
        at.error_with(
            format!("invalid redirect target '{text}'"),
            "use https, or an origin such as https://www.example.com",
        );
        return None;
    }
    Some(IngressRedirect::To(origin.to_string()))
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
    Some(SecretRef { source, id: None })
}

/// Reads `true`, or a mapping with the cookie name.
fn sticky(at: &Cursor<'_>, service_name: &Name) -> Option<String> {
    if at.is_map() {
        at.check_keys(keys::INGRESS_STICKY);
        return at.read("cookie", cookie).or_else(|| Some(default_cookie(service_name)));
    }
    boolean(at)?.then(|| default_cookie(service_name))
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
