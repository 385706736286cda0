//! Carries out a rule's [conventions](gantry_model::spec::ProxyConventions): raw paths, request IDs and hidden response headers.
//!
//! With rules for `/` and `/admin`, `/img/https://a.test/%7Eb` is forwarded as it is: it belongs to `/` whether or not a server merges
//! its slashes or decodes it. `/%61dmin` belongs to `/admin` only for a server that decodes it, so the replica gets `/admin`.
//!
//! **Invariant:** a raw path decides nothing. It is forwarded only if every reading of it selects the rule that has admitted the request.

use std::sync::Arc;

use gantry_env::Env;
use gantry_model::url_path;
use hyper::HeaderMap;
use hyper::header::HeaderValue;

use crate::headers::REQUEST_ID;
use crate::rule::Rule;
use crate::scope::Scope;
use crate::target::Target;
use crate::work::Work;
use crate::worker::Worker;

/// Maximum length of a client's request ID, as in Heroku's router. It bounds what a client adds to the logs.
const REQUEST_ID_BYTES_MAX: usize = 200;

/// The response headers that name a backend's software, or are instructions for its proxy.
const SERVER_HEADERS: [&str; 6] = [
    "server",
    "x-accel-buffering",
    "x-accel-charset",
    "x-accel-expires",
    "x-accel-limit-rate",
    "x-accel-redirect",
];

/// Returns the client's spelling of the path, if it differs from the normalized path and `rule` may forward it.
pub(crate) fn raw_path<'a>(worker: &Worker, scope: &Scope, rule: &Arc<Rule>, target: &Target<'a>) -> Option<&'a str> {
    // An authentication service has rules of its own, and has judged only the normalized path.
    if !rule.spec.conventions.keeps_raw_path || rule.spec.protections.forward.is_some() {
        return None;
    }
    let raw = target.parts.uri.path();
    if raw == target.path {
        return None;
    }
    let table = worker.routing.table();
    let work = Work::new(&worker.shares);
    for path in &url_path::raw_readings(raw)? {
        let reading = Target {
            parts: target.parts,
            host: target.host,
            path,
        };
        if !matches!(table.find(scope, &reading, &work), Ok(Some(found)) if Arc::ptr_eq(found, rule)) {
            return None;
        }
    }
    Some(raw)
}

/// Returns the client's request ID if it is short, visible ASCII. Otherwise returns 32 random hexadecimal digits, as nginx does.
pub(crate) fn request_id(headers: &HeaderMap, env: &dyn Env) -> Box<str> {
    match headers.get(REQUEST_ID).map(HeaderValue::to_str) {
        Some(Ok(id)) if is_valid_request_id(id) => id.into(),
        Some(_) | None => format!("{:016x}{:016x}", env.random_u64(), env.random_u64()).into(),
    }
}

fn is_valid_request_id(id: &str) -> bool {
    (1..=REQUEST_ID_BYTES_MAX).contains(&id.len()) && id.bytes().all(|byte| byte.is_ascii_graphic())
}

/// Removes the headers of a backend's response that are not meant for the client.
pub(crate) fn hide_server_headers(headers: &mut HeaderMap) {
    for name in SERVER_HEADERS {
        headers.remove(name);
    }
}
