//! The keys of an ingress rule that decide how a request reaches a replica: affinity, buffering and connections.

use gantry_model::ByteSize;
use gantry_model::spec::{BODY_BUFFER_MEMORY, BackendTransport, CookieAttributes, HashSource, IngressRule, SameSite};

use super::super::keys;
use super::super::scalar::{boolean, choice, duration, integer, non_empty_text, parsed, scalar};
use super::{is_mapping, one_or_many};
use crate::yaml::cursor::Cursor;

const SAME_SITE: &[(&str, SameSite)] = &[
    ("lax", SameSite::Lax),
    ("strict", SameSite::Strict),
    ("none", SameSite::None),
    ("omit", SameSite::Omitted),
];

pub(super) fn extend(at: &Cursor<'_>, rule: &mut IngressRule) {
    rule.hash_by = at.read_or_default("hash_by", |at| one_or_many(at).iter().filter_map(hash_source).collect());
    rule.body_buffer = at.read("body_buffer", body_buffer);
    rule.transport = at.read("transport", transport).unwrap_or_default().into();
}

/// Reads the attributes from the mapping `sticky`.
pub(super) fn cookie_attributes(at: &Cursor<'_>) -> CookieAttributes {
    let attributes = CookieAttributes {
        domain: at.read("domain", non_empty_text),
        same_site: at.read("same_site", |at| choice(at, SAME_SITE)).unwrap_or_default(),
        is_secure: at.read("secure", boolean),
        allows_scripts: at.read("http_only", boolean) == Some(false),
        is_partitioned: at.read("partitioned", boolean).unwrap_or_default(),
    };
    if attributes.is_secure == Some(false) && (attributes.same_site == SameSite::None || attributes.is_partitioned) {
        at.warn_with(
            "browsers reject a cookie for other sites unless it is secure",
            "remove `secure: false`",
        );
    }
    attributes
}

fn hash_source(at: &Cursor<'_>) -> Option<HashSource> {
    let text = scalar(at)?.text.trim();
    match (text, text.split_once(':')) {
        ("client", _) => Some(HashSource::Client),
        ("host", _) => Some(HashSource::Host),
        ("path", _) => Some(HashSource::Path),
        ("query", _) => Some(HashSource::QueryString),
        (_, Some(("header", name))) => Some(HashSource::Header(name.to_ascii_lowercase())),
        (_, Some(("cookie", name))) => Some(HashSource::Cookie(name.to_string())),
        (_, Some(("query", name))) => Some(HashSource::Query(name.to_string())),
        _ => {
            let help = "use header:NAME, cookie:NAME, query:NAME, client, host, path or query";
            at.error_with(format!("cannot hash by '{text}'"), help);
            None
        }
    }
}

/// Reads a boolean, or how much stays in memory.
fn body_buffer(at: &Cursor<'_>) -> Option<ByteSize> {
    if scalar(at)?.text.starts_with(|first: char| first.is_ascii_digit()) {
        return parsed(at);
    }
    boolean(at)?.then_some(BODY_BUFFER_MEMORY)
}

fn transport(at: &Cursor<'_>) -> Option<BackendTransport> {
    is_mapping(at, keys::INGRESS_TRANSPORT).then(|| BackendTransport {
        connect_timeout: at.read("connect_timeout", duration),
        send_timeout: at.read("send_timeout", duration),
        idle_timeout: at.read("idle_timeout", duration),
        retry_statuses: at.read_list("retry_statuses", |at| u16::try_from(integer(at, 400, 599)?).ok()),
        retry_timeout: at.read("retry_timeout", duration),
    })
}
