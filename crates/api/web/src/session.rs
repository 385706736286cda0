//! A browser's session: a secret that is split between a cookie and a key.
//!
//! Browsers send a cookie to every port of its host, and a node's ports belong to workloads. So the cookie holds the secret
//! encrypted with a one-time pad, the key, which the page stores for its own origin and sends in a header.
//!
//! **Invariant:** neither part reveals anything about the secret, and a server stores neither.

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use gantry_env::{Env, System};
use hyper::HeaderMap;
use hyper::header::{AUTHORIZATION, COOKIE, HOST, HeaderName, ORIGIN, SEC_WEBSOCKET_PROTOCOL};
use hyper::http::request::Parts;

const KEY_HEADER: &str = "x-gantry-session";

/// A page cannot set the headers of a WebSocket, so it offers the key as a subprotocol.
const KEY_PROTOCOL_PREFIX: &str = "gantry.session.";

/// Longest accepted secret. A session's token has under 300 bytes, and browsers drop cookies over 4 KiB.
const SECRET_BYTES_MAX: usize = 512;

/// The cookie of one gateway.
pub(crate) struct Cookie {
    name: String,
}

impl Cookie {
    pub(crate) const fn named(name: String) -> Self {
        Self { name }
    }

    /// Returns the `Set-Cookie` header and the key of a new session.
    pub(crate) fn seal(&self, secret: &str) -> (String, String) {
        let mut key = vec![0; secret.len()];
        System.fill_random(&mut key);
        let value = BASE64.encode(xor(secret.as_bytes(), &key));
        (self.header(&value), BASE64.encode(key))
    }

    /// Returns the `Set-Cookie` header that ends a session.
    pub(crate) fn removal(&self) -> String {
        format!("{}; Max-Age=0", self.header(""))
    }

    /// Returns the secret of a request that has both parts. The caller must check its origin.
    pub(crate) fn open(&self, headers: &HeaderMap) -> Option<String> {
        let mut cookies = listed(headers, COOKIE, ';').filter_map(|pair| pair.split_once('='));
        let (_, value) = cookies.find(|(name, _)| *name == self.name)?;
        let key = headers.get(KEY_HEADER).and_then(|key| key.to_str().ok());
        let key = key.or_else(|| protocols(headers).find_map(|protocol| protocol.strip_prefix(KEY_PROTOCOL_PREFIX)))?;
        let value = BASE64.decode(value).ok()?;
        let key = BASE64.decode(key).ok()?;
        let secret = String::from_utf8(xor(&value, &key)).ok()?;
        (value.len() == key.len() && is_well_formed(&secret)).then_some(secret)
    }

    fn header(&self, value: &str) -> String {
        let secure = if self.name.starts_with("__Host-") {
            "; Secure"
        } else {
            ""
        };
        format!("{}={value}; Path=/; HttpOnly; SameSite=Strict{secure}", self.name)
    }
}

fn xor(text: &[u8], key: &[u8]) -> Vec<u8> {
    text.iter().zip(key).map(|(text, key)| text ^ key).collect()
}

fn is_well_formed(secret: &str) -> bool {
    (1..=SECRET_BYTES_MAX).contains(&secret.len()) && secret.bytes().all(|byte| byte.is_ascii_graphic())
}

/// Returns the secret in the `Authorization` header, which a browser never adds by itself.
pub(crate) fn bearer(headers: &HeaderMap) -> Option<String> {
    let (scheme, secret) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    let secret = secret.trim();
    (scheme.eq_ignore_ascii_case("bearer") && is_well_formed(secret)).then(|| secret.to_string())
}

/// Returns whether a page of the gateway's own origin sent the request.
///
/// `Sec-Fetch-Site` decides, because it is also correct behind a reverse proxy. Some browsers omit it for WebSockets.
pub(crate) fn is_same_origin(request: &Parts) -> bool {
    let header = |name: &str| request.headers.get(name).and_then(|value| value.to_str().ok());
    if let Some(site) = header("sec-fetch-site") {
        return site == "same-origin";
    }
    let own = request.uri.authority().map(|authority| authority.as_str());
    let own = own.or_else(|| header(HOST.as_str()));
    let origin = header(ORIGIN.as_str()).and_then(|origin| origin.split_once("://"));
    origin
        .zip(own)
        .is_some_and(|((_, origin), own)| origin.eq_ignore_ascii_case(own))
}

/// Iterates over the subprotocols that a WebSocket offers.
pub(crate) fn protocols(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    listed(headers, SEC_WEBSOCKET_PROTOCOL, ',')
}

/// Other programs on the host may set cookies that are not ASCII, so each entry is decoded separately.
fn listed(headers: &HeaderMap, name: HeaderName, separator: char) -> impl Iterator<Item = &str> {
    let values = headers.get_all(name).into_iter();
    values
        .flat_map(move |value| value.as_bytes().split(move |byte| char::from(*byte) == separator))
        .filter_map(|entry| std::str::from_utf8(entry).ok())
        .map(str::trim)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(headers: &[(&str, &str)]) -> Parts {
        let mut builder = hyper::Request::post("/");
        for (name, value) in headers {
            builder = builder.header(*name, value.as_bytes());
        }
        builder.body(()).unwrap().into_parts().0
    }

    #[test]
    fn only_the_cookie_with_its_own_key_yields_the_secret() {
        const SECRET: &str = "a-secret-that-is-too-long-for-chance";
        let cookie = Cookie::named("session".to_string());
        let (header, key) = cookie.seal(SECRET);
        let sent = format!("other=é; {}", header.split(';').next().unwrap());
        let open = |name: &str, value: &str| cookie.open(&request(&[("cookie", &sent), (name, value)]).headers);
        assert_eq!(open(KEY_HEADER, &key).as_deref(), Some(SECRET));
        let offered = format!("gantry.v1, {KEY_PROTOCOL_PREFIX}{key}");
        assert_eq!(open("sec-websocket-protocol", &offered).as_deref(), Some(SECRET));
        assert_eq!(open("accept", "*/*"), None);
        assert_eq!(open(KEY_HEADER, &key[..8]), None);
        assert_ne!(open(KEY_HEADER, &cookie.seal(SECRET).1).as_deref(), Some(SECRET));
    }

    #[test]
    fn another_port_of_the_same_host_is_another_origin() {
        for (header, expected) in [
            (("origin", "https://a:7600"), true),
            (("origin", "https://a:8443"), false),
            (("origin", "https://a:7600.example"), false),
            (("origin", "null"), false),
            (("sec-fetch-site", "same-origin"), true),
            (("sec-fetch-site", "same-site"), false),
            (("accept", "*/*"), false),
        ] {
            let sent = request(&[("host", "a:7600"), header]);
            assert_eq!(is_same_origin(&sent), expected, "{header:?}");
        }
    }
}
