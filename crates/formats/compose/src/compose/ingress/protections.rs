//! The keys of an ingress rule that restrict clients: address lists, rate limits and authentication.
//!
//! **Invariant:** a key that is present either protects the rule or is an error, even if its value is empty.

use gantry_model::net::Cidr;
use gantry_model::spec::{BackendRef, BackendTls, BasicAuth, ForwardAuth, Protections, RateLimit, WeightedBackend};
use gantry_model::{DurationMs, Name};

use super::super::scalar::{boolean, count, duration, non_empty_text, parsed, text, texts, to_name};
use super::super::{Context, keys};
use super::{is_mapping, one_or_many, secret_ref};
use crate::yaml::cursor::Cursor;

/// Reads the protections of a rule.
pub(super) fn read(rule: &Cursor<'_>, service_name: &Name, context: &Context<'_>) -> Protections {
    for entry in rule.entries() {
        let is_empty = entry.is_null() || (entry.is_list() && entry.items().is_empty());
        if is_empty && matches!(entry.key(), "allow" | "rate_limit" | "basic_auth" | "forward_auth") {
            let hint = "give it a value, or remove it to admit all clients";
            entry.error_key(format!("'{}' is empty", entry.key()), Some(hint.to_string()));
        }
    }
    Protections {
        deny: rule.read_or_default("deny", networks),
        allow: rule.read_or_default("allow", networks),
        rate_limits: rule.read_or_default("rate_limit", |at| {
            one_or_many(at).iter().filter_map(rate_limit).collect()
        }),
        rate_limit_status: None,
        basic: rule.read("basic_auth", |at| basic_auth(at, service_name, context)),
        forward: rule.read("forward_auth", |at| forward_auth(at, context)),
    }
}

fn networks(at: &Cursor<'_>) -> Vec<Cidr> {
    at.items_or_one().iter().filter_map(parsed).collect()
}

fn rate_limit(at: &Cursor<'_>) -> Option<RateLimit> {
    if !is_mapping(at, keys::INGRESS_RATE_LIMIT) {
        return None;
    }
    let requests = count(&at.require("requests")?)?;
    Some(RateLimit {
        requests,
        period: at.read("period", duration).unwrap_or(DurationMs::secs(1)),
        burst: at.read("burst", count).unwrap_or(requests),
        exempt: at.read_or_default("exempt", networks),
    })
}

fn basic_auth(at: &Cursor<'_>, service_name: &Name, context: &Context<'_>) -> Option<BasicAuth> {
    if !is_mapping(at, keys::INGRESS_BASIC_AUTH) {
        return None;
    }
    Some(BasicAuth {
        secret: Some(secret_ref(&at.require("secret")?, context)?),
        users: Vec::new(),
        realm: at.read("realm", text).unwrap_or_else(|| service_name.to_string()),
        user_header: at.read("user_header", non_empty_text),
        strips_authorization: at.read("strip", boolean).unwrap_or_default(),
    })
}

fn forward_auth(at: &Cursor<'_>, context: &Context<'_>) -> Option<ForwardAuth> {
    if !is_mapping(at, keys::INGRESS_FORWARD_AUTH) {
        return None;
    }
    let url = non_empty_text(&at.require("url")?)?;
    let sign_in = at.read("sign_in", non_empty_text);
    Some(ForwardAuth {
        backend: service_of_url(&url, context),
        url,
        method: None,
        // Authelia redirects to its portal itself, and oauth2-proxy answers 401.
        relays_denial: sign_in.is_none(),
        sign_in,
        request_headers: at.read("request_headers", texts).unwrap_or_default(),
        response_headers: at.read("response_headers", texts).unwrap_or_default(),
    })
}

/// Returns the backend for a URL whose host is a service of the project, such as `http://auth:4180/verify`.
pub(super) fn service_of_url(url: &str, context: &Context<'_>) -> Option<WeightedBackend> {
    let (scheme, rest) = url.split_once("://")?;
    let is_https = scheme == "https";
    let authority = rest.split(['/', '?']).next()?;
    let (host, port) = match authority.split_once(':') {
        Some((host, port)) => (host, port.parse().ok()?),
        None => (authority, if is_https { 443 } else { 80 }),
    };
    let service = to_name(host).ok().filter(|name| context.service_names.contains(name))?;
    let tls = BackendTls {
        server_name: Some(host.to_string()),
        ..BackendTls::default()
    };
    Some(WeightedBackend {
        tls: is_https.then(|| Box::new(tls)),
        ..BackendRef::named(service, port).into()
    })
}
