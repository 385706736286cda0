//! Rules for how an ingress rule chooses a replica and connects to it.

use super::{COOKIE_BYTES_MAX, ENTRIES_MAX, host, positive, token, url_part};
use crate::DurationMs;
use crate::spec::{BACKEND_IDLE_TIMEOUT_MAX, BackendTransport, HashSource, IngressRule, StickyCookie};
use crate::validate::field::Field;

/// Maximum number of hashed parts. Each may cost a pass over the head of every request.
const HASH_SOURCES_MAX: usize = 8;

pub(super) fn check(at: Field<'_>, rule: &IngressRule) {
    if let Some(cookie) = &rule.sticky {
        sticky(at.key("sticky"), cookie);
    }
    at.key("hash_by").list(&rule.hash_by, HASH_SOURCES_MAX, hash_source);
    at.key("body_buffer").size(rule.body_buffer);
    transport(at.key("transport"), &rule.transport);
}

fn sticky(at: Field<'_>, cookie: &StickyCookie) {
    token(at.key("name"), &cookie.name);
    at.key("name").length(cookie.name.len(), COOKIE_BYTES_MAX);
    if let Some(path) = &cookie.path {
        at.key("path").absolute_path(path);
        url_part(at.key("path"), path);
        if path.contains(';') {
            at.key("path").reject("must not contain ';'");
        }
    }
    at.key("max_age").duration(cookie.max_age);
    if let Some(domain) = &cookie.attributes.domain {
        // Browsers ignore a leading dot (RFC 6265, 5.2.3).
        host(
            at.key("attributes").key("domain"),
            domain.strip_prefix('.').unwrap_or(domain),
        );
    }
}

fn hash_source(at: Field<'_>, source: &HashSource) {
    match source {
        HashSource::Header(name) | HashSource::Cookie(name) | HashSource::Query(name) => token(at, name),
        HashSource::Client | HashSource::Host | HashSource::Path | HashSource::QueryString => {}
    }
}

fn transport(at: Field<'_>, transport: &BackendTransport) {
    positive(at.key("connect_timeout"), transport.connect_timeout);
    positive(at.key("send_timeout"), transport.send_timeout);
    positive(at.key("retry_timeout"), transport.retry_timeout);
    at.key("idle_timeout")
        .at_most::<DurationMs>(transport.idle_timeout, BACKEND_IDLE_TIMEOUT_MAX);
    at.key("retry_statuses")
        .list(&transport.retry_statuses, ENTRIES_MAX, |at, status| {
            at.within::<u16>(*status, 400..=599);
        });
}
