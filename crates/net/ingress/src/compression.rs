//! Decides whether a response is compressed, and changes its head to match.
//!
//! **Invariant:** compression never fails a request. Without memory for an encoder, the response is sent as it is.

use std::cell::RefCell;
use std::collections::BTreeMap;

use gantry_model::Name;
use gantry_model::spec::{Compression, ContentEncoding};
use hyper::body::Body as _;
use hyper::header::{
    ACCEPT_ENCODING, ACCEPT_RANGES, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, ETAG, HeaderName,
    HeaderValue, IF_NONE_MATCH, VARY,
};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, Response, StatusCode, Version};

use crate::backends::Setting;
use crate::compressed_body::{CompressedBody, TURN_BYTES, Turns};
use crate::delivery::Delivery;
use crate::encoder::{Encoder, SpareContext};
use crate::headers;
use crate::response_body::ServerBody;

/// The headers that describe the exact bytes of a body.
const EXACT_BODY_HEADERS: [&str; 5] = [
    "content-encoding",
    "content-digest",
    "repr-digest",
    "digest",
    "content-md5",
];
/// The output that can wait for a client: hyper's queue, and that of one more turn.
const OUTPUT_BYTES_MAX: u64 = 2 * TURN_BYTES as u64;
/// A body up to this size does not wait for a turn, of which it would use only a sixteenth.
const SMALL_BODY_BYTES: u64 = TURN_BYTES as u64 / 16;

/// What the compressed responses of one worker share.
#[derive(Default)]
pub(crate) struct Compressor {
    spare: SpareContext,
    turns: RefCell<BTreeMap<Name, Turns>>,
}

impl Compressor {
    /// Compresses a response of a rule with this `owner`, if its shares of the memory allow it.
    pub(crate) async fn compress(
        &self,
        response: &mut Response<ServerBody>,
        encoding: ContentEncoding,
        owner: &Setting,
        delivery: &Delivery,
    ) {
        let length = response.body().size_hint().exact();
        let turns = self.turns_of(&owner.source.namespace);
        // Most responses end within their first turn, and so never hold an encoder while they wait.
        if length.is_none_or(|length| length > SMALL_BODY_BYTES) && turns.wait().await.is_err() {
            return;
        }
        let slot = &delivery.client().slot;
        let encoder_bytes = Encoder::memory_bytes(encoding);
        let output_bytes = length.unwrap_or(u64::MAX).min(OUTPUT_BYTES_MAX);
        if slot.usage(&owner.account).may_compress(encoder_bytes + output_bytes)
            && delivery.grow(output_bytes)
            && let Ok(memory) = slot.reserve(&owner.account, encoder_bytes)
            && let Ok(encoder) = Encoder::new(encoding, length, &self.spare)
        {
            response
                .body_mut()
                .compress(|source| CompressedBody::new(source, encoder, memory, turns));
            let head = response.headers_mut();
            head.insert(CONTENT_ENCODING, HeaderValue::from_static(encoding.as_str()));
            head.remove(CONTENT_LENGTH);
            head.remove(ACCEPT_RANGES);
            weaken_etag(head);
        } else {
            tracing::debug!(namespace = %owner.source.namespace, "no memory to compress a response");
        }
    }

    /// Forgets the namespaces without a compressed response.
    pub(crate) fn sweep(&self) {
        self.turns.borrow_mut().retain(|_, turns| turns.is_in_use());
    }

    fn turns_of(&self, namespace: &Name) -> Turns {
        self.turns.borrow_mut().entry(namespace.clone()).or_default().clone()
    }
}

/// Returns the encoding for a response, if any. Adds `Vary` if another request could get the same resource compressed.
pub(crate) fn negotiate(
    settings: &Compression,
    request: &Parts,
    response: &mut Response<ServerBody>,
) -> Option<ContentEncoding> {
    let status = response.status();
    if status == StatusCode::NOT_MODIFIED {
        // A cache copies these headers to the response that it has stored, which may be compressed.
        add_vary(response.headers_mut());
        let validator = request.headers.get(IF_NONE_MATCH)?;
        if validator.as_bytes().starts_with(b"W/") {
            weaken_etag(response.headers_mut());
        }
        return None;
    }
    if status.is_informational() || !is_compressible(settings, response.headers()) {
        return None;
    }
    add_vary(response.headers_mut());
    let length = response.body().size_hint().exact();
    let is_exempt = response.body().is_end_stream()
        || length.is_some_and(|length| length < settings.size_min.0)
        || status == StatusCode::PARTIAL_CONTENT
        || request.method == Method::HEAD
        // It has no chunks, so the body could only be ended by closing the connection.
        || request.version == Version::HTTP_10
        || has_token(&request.headers, CACHE_CONTROL, "no-transform");
    if is_exempt {
        return None;
    }
    let lines = request.headers.get_all(ACCEPT_ENCODING).iter();
    let lines: Vec<&str> = lines.map(|line| line.to_str().unwrap_or_default()).collect();
    settings.negotiate((!lines.is_empty()).then(|| lines.join(",")).as_deref())
}

/// Returns whether both the rule and the backend allow a response with this head to be compressed.
fn is_compressible(settings: &Compression, head: &HeaderMap) -> bool {
    let content_type = head.get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
    settings.covers(content_type.unwrap_or_default())
        && !EXACT_BODY_HEADERS.iter().any(|name| head.contains_key(*name))
        && !has_token(head, CACHE_CONTROL, "no-transform")
}

fn add_vary(head: &mut HeaderMap) {
    if !has_token(head, VARY, "accept-encoding") && !has_token(head, VARY, "*") {
        head.append(VARY, HeaderValue::from_static("Accept-Encoding"));
    }
}

/// Marks the entity tag as weak. The backend still recognizes it in `If-None-Match`, but it cannot be used to resume a download.
fn weaken_etag(head: &mut HeaderMap) {
    if let Some(tag) = head.get_mut(ETAG)
        && tag.as_bytes().starts_with(b"\"")
        && let Ok(weak) = HeaderValue::from_bytes(&[b"W/".as_slice(), tag.as_bytes()].concat())
    {
        *tag = weak;
    }
}

fn has_token(head: &HeaderMap, name: HeaderName, expected: &str) -> bool {
    let mut tokens = head.get_all(name).iter().flat_map(headers::tokens);
    tokens.any(|token| token.eq_ignore_ascii_case(expected))
}
