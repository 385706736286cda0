//! The annotations that decide how a request reaches a pod: affinity, buffering, connections and retries.

use gantry_kube_objects::FieldError;
use gantry_model::DurationMs;
use gantry_model::spec::{
    BODY_BUFFER_MEMORY, BackendTransport, CookieAttributes, HashSource, INGRESS_RETRIES_MAX, IngressRule, SameSite,
    StickyCookie,
};

use super::super::annotations::{Annotations, ValueError, canonical};
use super::{seconds, size};

/// The options of affinity that the ingress has in only one form: each with that value, and with what happens instead of another.
const FIXED_OPTIONS: [(&str, &str, &str); 4] = [
    ("affinity-mode", "persistent", "a session stays on its pod"),
    ("affinity-canary-behavior", "sticky", "a session stays on its pod"),
    (
        "session-cookie-change-on-failure",
        "true",
        "a session stays on the pod that has taken it over",
    ),
    (
        "session-cookie-conditional-samesite-none",
        "false",
        "all browsers get the same cookie",
    ),
];

pub(super) fn extend(
    annotations: &mut Annotations<'_>,
    rule: &mut IngressRule,
    buffers_by_default: bool,
) -> Result<(), FieldError> {
    rule.sticky = sticky(annotations)?;
    rule.hash_by = annotations.read("upstream-hash-by", hash_sources)?.unwrap_or_default();
    // The ingress always speaks HTTP/1.1. What a server can need of 1.0 is a body without chunks, and no keep-alive.
    let is_http_1_0 = choice(annotations, "proxy-http-version", &[("1.0", true), ("1.1", false)])? == Some(true);
    // A request for an upgrade has that header whatever the annotation is.
    let connection = [("close", true), ("keep-alive", false), ("upgrade", false)];
    let closes = choice(annotations, "connection-proxy-header", &connection)?.unwrap_or(is_http_1_0);
    let memory = annotations.read("client-body-buffer-size", size)?;
    let buffers = annotations
        .flag("proxy-request-buffering")?
        .unwrap_or(buffers_by_default || memory.is_some());
    rule.body_buffer = (buffers || is_http_1_0).then_some(memory.unwrap_or(BODY_BUFFER_MEMORY));
    let transport = BackendTransport {
        connect_timeout: timeout(annotations, "proxy-connect-timeout")?,
        send_timeout: timeout(annotations, "proxy-send-timeout")?,
        idle_timeout: closes.then_some(DurationMs::ZERO),
        retry_statuses: Vec::new(),
        retry_timeout: timeout(annotations, "proxy-next-upstream-timeout")?,
    };
    rule.transport = transport.into();
    retries(annotations, rule)
}

/// Reads seconds, of which zero stands for the default.
fn timeout(annotations: &mut Annotations<'_>, name: &str) -> Result<Option<DurationMs>, FieldError> {
    Ok(seconds(annotations, name)?.filter(|timeout| *timeout != DurationMs::ZERO))
}

/// Reads one of several words, in any case.
fn choice<T: Copy>(
    annotations: &mut Annotations<'_>,
    name: &str,
    words: &[(&str, T)],
) -> Result<Option<T>, FieldError> {
    let Some(text) = annotations.text(name) else {
        return Ok(None);
    };
    if let Some((_, value)) = words.iter().find(|(word, _)| word.eq_ignore_ascii_case(text)) {
        return Ok(Some(*value));
    }
    let known: Vec<&str> = words.iter().map(|(word, _)| *word).collect();
    Err(annotations.invalid(name, format!("must be {}", known.join(" or "))))
}

fn retries(annotations: &mut Annotations<'_>, rule: &mut IngressRule) -> Result<(), FieldError> {
    const NAME: &str = "proxy-next-upstream";
    if let Some(tries) = annotations.number::<u32>("proxy-next-upstream-tries")? {
        // Zero stands for no limit.
        rule.retries = tries.wrapping_sub(1).min(INGRESS_RETRIES_MAX);
    }
    for word in annotations.text(NAME).unwrap_or_default().split_whitespace() {
        let status = word.strip_prefix("http_").and_then(|code| code.parse::<u16>().ok());
        match (word, status) {
            (_, Some(status @ 400..=599)) => rule.transport.retry_statuses.push(status),
            ("error" | "timeout" | "invalid_header", _) => {}
            ("off", _) => rule.retries = 0,
            ("non_idempotent", _) => annotations.warn(NAME, "non_idempotent has no effect: no request may run twice"),
            _ => return Err(annotations.invalid(NAME, "must be off, or a list such as: error timeout http_503")),
        }
    }
    Ok(())
}

fn sticky(annotations: &mut Annotations<'_>) -> Result<Option<StickyCookie>, FieldError> {
    if choice(annotations, "affinity", &[("cookie", ())])?.is_none() {
        return Ok(None);
    }
    for (name, fixed, behavior) in FIXED_OPTIONS {
        if annotations
            .text(name)
            .is_some_and(|text| !text.eq_ignore_ascii_case(fixed))
        {
            annotations.warn(name, &format!("has no effect: {behavior}"));
        }
    }
    let same_site = [
        ("None", SameSite::None),
        ("Lax", SameSite::Lax),
        ("Strict", SameSite::Strict),
    ];
    let attributes = CookieAttributes {
        domain: annotations.text("session-cookie-domain").map(str::to_string),
        same_site: choice(annotations, "session-cookie-samesite", &same_site)?.unwrap_or(SameSite::Omitted),
        // A cookie that is set over HTTPS is secure in any case.
        is_secure: annotations
            .flag("session-cookie-secure")?
            .filter(|is_secure| *is_secure),
        ..CookieAttributes::default()
    };
    let expires = seconds(annotations, "session-cookie-expires")?;
    Ok(Some(StickyCookie {
        name: annotations
            .text("session-cookie-name")
            .unwrap_or("INGRESSCOOKIE")
            .to_string(),
        path: annotations.text("session-cookie-path").map(str::to_string),
        max_age: seconds(annotations, "session-cookie-max-age")?.or(expires),
        attributes: attributes.into(),
    }))
}

/// Returns the parts of a request that the variables of a key stand for. The text between them is the same for all requests.
fn hash_sources(key: &str) -> Result<Vec<HashSource>, ValueError> {
    let mut sources = Vec::new();
    for piece in key.split('$').skip(1) {
        let is_end = |next: char| !next.is_ascii_alphanumeric() && next != '_';
        let variable = canonical(piece.trim_start_matches('{').split(is_end).next().unwrap_or_default());
        match (variable, variable.split_once('_')) {
            ("remote_addr" | "binary_remote_addr", _) => sources.push(HashSource::Client),
            ("host" | "http_host", _) => sources.push(HashSource::Host),
            ("uri" | "document_uri", _) => sources.push(HashSource::Path),
            ("args" | "query_string", _) => sources.push(HashSource::QueryString),
            ("request_uri", _) => sources.extend([HashSource::Path, HashSource::QueryString]),
            (_, Some(("http", name))) => sources.push(HashSource::Header(name.to_ascii_lowercase().replace('_', "-"))),
            (_, Some(("cookie", name))) => sources.push(HashSource::Cookie(name.to_string())),
            (_, Some(("arg", name))) => sources.push(HashSource::Query(name.to_string())),
            _ => return Err(ValueError::UnsupportedVariable(variable.to_string())),
        }
    }
    if sources.is_empty() {
        return Err(ValueError::ConstantKey);
    }
    Ok(sources)
}
