//! Filters forwarded headers and adds proxy headers.
//!
//! **Invariant:** hop-by-hop headers are never forwarded (RFC 9110, 7.6.1), and [reserved](is_reserved) headers are accepted only
//! from configured trusted proxies. Of those headers only `X-Forwarded-For`, `-Proto` and `-Host` are used, and the
//! proxies must set them. `Forwarded` and `X-Real-IP` are regenerated, because many proxies pass on what their own clients sent.

use std::net::{IpAddr, SocketAddr};

use gantry_model::net::Cidr;
use gantry_model::spec::ProxyConventions;
use hyper::header::{CONNECTION, CONTENT_LENGTH, COOKIE, HOST, HeaderName, HeaderValue, PROXY_AUTHENTICATE, UPGRADE};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method};

use crate::edits::{HeaderEdits, is_framing};

const FOR: &str = "x-forwarded-for";
const PROTO: &str = "x-forwarded-proto";
const FORWARDED_HOST: &str = "x-forwarded-host";
const PORT: &str = "x-forwarded-port";
const REAL_IP: &str = "x-real-ip";
const FORWARDED: &str = "forwarded";
const SCHEME: &str = "x-scheme";
const FORWARDED_SCHEME: &str = "x-forwarded-scheme";
pub(crate) const REQUEST_ID: &str = "x-request-id";

/// The families of headers in which proxies describe a request, its client or the client's certificate.
const RESERVED_PREFIXES: [&str; 6] = [
    "ssl-client-",
    "x-auth-request-",
    "x-forwarded-",
    "x-original-",
    "x-real-",
    "x-ssl-",
];
/// The other such headers, which common frameworks prefer to those that the ingress sets. CGI turns `Proxy` into the variable
/// `HTTP_PROXY` (CVE-2016-5385).
const RESERVED_NAMES: [&str; 14] = [
    "client-cert",
    "client-cert-chain",
    "client-ip",
    FORWARDED,
    "forwarded-for",
    "front-end-https",
    "proxy",
    "true-client-ip",
    "x-client-ip",
    "x-cluster-client-ip",
    "x-forwarded",
    "x-rewrite-url",
    SCHEME,
    "x-url-scheme",
];

/// The properties of a client connection.
#[derive(Debug, Clone)]
pub(crate) struct Origin {
    pub(crate) address: IpAddr,
    pub(crate) is_https: bool,
    /// Whether the peer is a trusted proxy.
    pub(crate) is_trusted: bool,
    address_text: String,
}

impl Origin {
    pub(crate) fn new(address: IpAddr, is_https: bool, trusted: &[Cidr]) -> Self {
        let address = address.to_canonical();
        Self {
            address,
            is_https,
            is_trusted: is_among(address, trusted),
            address_text: address.to_string(),
        }
    }

    pub(crate) const fn scheme(&self) -> &'static str {
        scheme(self.is_https)
    }
}

const fn scheme(is_https: bool) -> &'static str {
    if is_https { "https" } else { "http" }
}

/// The original client as reported by trusted proxies, or else the connection's peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ClientInfo {
    pub(crate) address: IpAddr,
    pub(crate) is_https: bool,
}

/// Determines the original client. Each proxy appends its peer, so the client is the last address that is not a trusted
/// proxy.
pub(crate) fn client_info(headers: &HeaderMap, origin: &Origin, trusted: &[Cidr]) -> ClientInfo {
    let mut client_info = ClientInfo {
        address: origin.address,
        is_https: origin.is_https,
    };
    if !origin.is_trusted {
        return client_info;
    }
    if let Some(scheme) = headers.get_all(PROTO).iter().flat_map(tokens).last() {
        client_info.is_https = scheme.eq_ignore_ascii_case("https");
    }
    let clients: Vec<&str> = headers.get_all(FOR).iter().flat_map(tokens).collect();
    for client in clients.into_iter().rev() {
        // Some proxies include the port.
        let address = client
            .parse()
            .or_else(|_| client.parse().map(|socket: SocketAddr| socket.ip()));
        let Ok(address) = address else { break };
        client_info.address = address.to_canonical();
        if !is_among(client_info.address, trusted) {
            break;
        }
    }
    client_info
}

fn is_among(address: IpAddr, nets: &[Cidr]) -> bool {
    nets.iter().any(|net| net.contains(address))
}

/// Returns the protocol of an upgrade request, such as `websocket`.
pub(crate) fn upgrade(headers: &HeaderMap) -> Option<HeaderValue> {
    headers.get(UPGRADE).filter(|_| has_option(headers, "upgrade")).cloned()
}

/// Returns whether an `Upgrade` header offers only WebSocket and the `named` protocols. No rule applies inside an upgraded connection,
/// so one for another version of HTTP would reach every path of the replica.
pub(crate) fn is_allowed_upgrade(value: &HeaderValue, named: &[String]) -> bool {
    let is_named = |protocol: &str| named.iter().any(|name| name.eq_ignore_ascii_case(protocol));
    tokens(value).all(|protocol| protocol.eq_ignore_ascii_case("websocket") || is_named(protocol))
}

/// Returns whether applications take a request header, named in lower case, for a statement of their proxy.
pub(crate) fn is_reserved(name: &str) -> bool {
    if has_hyphen_alias(name) {
        return is_reserved(&name.replace(|character: char| !character.is_ascii_alphanumeric(), "-"));
    }
    RESERVED_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) || RESERVED_NAMES.contains(&name)
}

/// Returns whether the name of a header has a character that CGI or PHP do not distinguish from a hyphen.
fn has_hyphen_alias(name: &str) -> bool {
    name.bytes().any(|byte| !byte.is_ascii_alphanumeric() && byte != b'-')
}

/// Returns whether a trusted proxy may have set a reserved header, rather than passed it on from its own client.
fn is_set_by_proxies(name: &str) -> bool {
    name != "proxy" && !has_hyphen_alias(name)
}

/// Returns whether the `Connection` header contains an option.
pub(crate) fn has_option(headers: &HeaderMap, option: &str) -> bool {
    let mut options = headers.get_all(CONNECTION).iter().flat_map(tokens);
    options.any(|token| token.eq_ignore_ascii_case(option))
}

/// Iterates over the items of a comma-separated header value.
pub(crate) fn tokens(value: &HeaderValue) -> impl Iterator<Item = &str> {
    value.to_str().unwrap_or_default().split(',').map(str::trim)
}

/// Returns whether a request header is consumed or regenerated by the ingress.
fn is_not_forwarded(name: &str) -> bool {
    is_framing(name)
        || matches!(
            name,
            "proxy-authorization" | FOR | PROTO | FORWARDED_HOST | REAL_IP | FORWARDED
        )
}

/// Returns whether a field is allowed in trailers (RFC 9110, 6.5.1).
pub(crate) fn is_allowed_in_trailers(name: &str) -> bool {
    !is_not_forwarded(name)
        && !is_reserved(name)
        && !matches!(
            name,
            "authorization" | "cache-control" | "max-forwards" | "set-cookie" | "trailer"
        )
        && !matches!(name, "content-encoding" | "content-range" | "content-type")
}

/// Removes from an HTTP/2 response the only hop-by-hop header that the protocol allows (RFC 9113, 8.2.2).
pub(crate) fn strip(headers: &mut HeaderMap) {
    headers.remove(PROXY_AUTHENTICATE);
}

/// Removes the request headers listed in `Connection`, and joins the cookie fields that HTTP/2 splits (RFC 9113,
/// 8.2.3).
pub(crate) fn normalize(headers: &mut HeaderMap) {
    if !headers.keys().any(|name| name == CONNECTION || name == COOKIE) {
        return;
    }
    let options = headers.get_all(CONNECTION).iter().flat_map(tokens);
    let named = options.filter(|option| headers.contains_key(*option));
    let named = named.filter_map(|option| option.parse::<HeaderName>().ok());
    // Keep headers that the ingress itself still reads. Listing `host` in `Connection` is an attack.
    let named: Vec<_> = named.filter(|name| !is_not_forwarded(name.as_str())).collect();
    for name in named {
        headers.remove(name);
    }
    join_cookies(headers);
}

/// A normalized request as it is sent to a replica, independent of protocol and attempt.
#[derive(Clone, Copy)]
pub(crate) struct Outgoing<'a> {
    pub(crate) parts: &'a Parts,
    pub(crate) origin: &'a Origin,
    pub(crate) client_info: ClientInfo,
    /// The requested upgrade protocol.
    pub(crate) upgrade: Option<&'a HeaderValue>,
    /// Replaces the host. The forwarding headers keep the original.
    pub(crate) host_override: Option<&'a str>,
    pub(crate) path: &'a str,
    pub(crate) query: Option<&'a str>,
    pub(crate) conventions: ProxyConventions,
    /// Replaces the client's `X-Request-ID`.
    pub(crate) id: Option<&'a str>,
    /// The changes of the protections, the rule and the backend, in this order.
    pub(crate) edits: [&'a HeaderEdits; 3],
}

impl<'a> Outgoing<'a> {
    /// Returns the request without changes.
    pub(crate) fn new(parts: &'a Parts, origin: &'a Origin, client_info: ClientInfo) -> Self {
        Self {
            parts,
            origin,
            client_info,
            upgrade: None,
            host_override: None,
            path: parts.uri.path(),
            query: parts.uri.query(),
            conventions: ProxyConventions::default(),
            id: None,
            edits: [HeaderEdits::none(); 3],
        }
    }

    /// Returns the path and query as slices.
    pub(crate) fn target(&self) -> [&str; 3] {
        self.query.map_or([self.path, "", ""], |query| [self.path, "?", query])
    }

    /// Returns the host and port for the replica.
    pub(crate) fn host(&self) -> &[u8] {
        self.host_override.map_or_else(|| self.original_host(), str::as_bytes)
    }

    /// Returns the host and port that the client has sent.
    pub(crate) fn original_host(&self) -> &[u8] {
        match self.parts.uri.authority() {
            Some(authority) => authority.as_str().as_bytes(),
            None => self.parts.headers.get(HOST).map_or(b"", HeaderValue::as_bytes),
        }
    }

    /// Returns whether a length is sent even if it is zero. Servers expect one with these methods, and a client may have signed its own.
    pub(crate) fn implies_body(&self) -> bool {
        matches!(self.parts.method, Method::POST | Method::PUT | Method::PATCH)
            || self.parts.headers.contains_key(CONTENT_LENGTH)
    }

    /// Calls `emit` with the name and value slices of each header, except host, framing and upgrade headers.
    pub(crate) fn fields(&self, mut emit: impl FnMut(&str, &[&[u8]])) {
        let is_removed = |edits: &[&HeaderEdits], name: &str| edits.iter().any(|edits| edits.removes(name));
        self.unedited_fields(|name, value| {
            if !is_removed(&self.edits, name) {
                emit(name, value);
            }
        });
        let mut remaining = self.edits.as_slice();
        while let Some((edits, later)) = remaining.split_first() {
            for (name, value) in &edits.append {
                if !is_framing(name.as_str()) && !is_removed(later, name.as_str()) {
                    emit(name.as_str(), &[value.as_bytes()]);
                }
            }
            remaining = later;
        }
    }

    fn unedited_fields(&self, mut emit: impl FnMut(&str, &[&[u8]])) {
        let mut takes_trailers = false;
        let mut proxies = String::new();
        let mut host = None;
        let mut port = None;
        for (name, value) in &self.parts.headers {
            match name.as_str() {
                // gRPC requires `te: trailers`, the only value that may be forwarded (RFC 9113, 8.2.2).
                "te" => takes_trailers |= tokens(value).any(|token| token == "trailers"),
                FOR if self.origin.is_trusted => proxies.extend(tokens(value).flat_map(|client| [client, ", "])),
                FORWARDED_HOST if self.origin.is_trusted => host = host.or(Some(value.as_bytes())),
                PORT if self.origin.is_trusted => port = port.or(Some(value.as_bytes())),
                SCHEME | FORWARDED_SCHEME if self.conventions.sets_scheme_headers => {}
                REQUEST_ID if self.id.is_some() => {}
                name if self.conventions.has_strict_header_names && has_hyphen_alias(name) => {}
                name if is_not_forwarded(name) => {}
                name if is_reserved(name) && !(self.origin.is_trusted && is_set_by_proxies(name)) => {}
                name => emit(name, &[value.as_bytes()]),
            }
        }
        if takes_trailers {
            emit("te", &[b"trailers"]);
        }
        let peer = &self.origin.address_text;
        let scheme = scheme(self.client_info.is_https).as_bytes();
        let other = (self.client_info.address != self.origin.address).then(|| self.client_info.address.to_string());
        let client = other.as_ref().unwrap_or(peer).as_bytes();
        let host = host.unwrap_or_else(|| self.original_host());
        let [before, after]: [&[u8]; 2] = match self.client_info.address {
            IpAddr::V4(_) => [b"for=", b";host=\""],
            IpAddr::V6(_) => [b"for=\"[", b"]\";host=\""],
        };
        emit(FOR, &[proxies.as_bytes(), peer.as_bytes()]);
        emit(REAL_IP, &[client]);
        emit(PROTO, &[scheme]);
        emit(FORWARDED_HOST, &[host]);
        emit(
            PORT,
            &[port.unwrap_or_else(|| port_of(host, self.client_info.is_https))],
        );
        if !self.conventions.omits_forwarded {
            emit(FORWARDED, &[before, client, after, host, b"\";proto=", scheme]);
        }
        if self.conventions.sets_scheme_headers {
            emit(FORWARDED_SCHEME, &[scheme]);
            emit(SCHEME, &[scheme]);
        }
        if let Some(id) = self.id {
            emit(REQUEST_ID, &[id.as_bytes()]);
        }
    }

    /// Returns the same headers as a map.
    pub(crate) fn headers(&self) -> HeaderMap {
        let mut headers = HeaderMap::with_capacity(self.parts.headers.len());
        self.fields(|name, value| {
            let value = HeaderValue::try_from(value.concat());
            if let (Ok(name), Ok(mut value)) = (HeaderName::try_from(name), value) {
                // Preserve the client's never-indexed flag (RFC 7541, 7.1.3).
                value.set_sensitive(self.parts.headers.get(&name).is_some_and(HeaderValue::is_sensitive));
                headers.append(name, value);
            }
        });
        headers
    }
}

/// Returns the port that the client has asked for, as Traefik does. That of the listener would be wrong behind a translation of ports.
fn port_of(host: &[u8], is_https: bool) -> &[u8] {
    let mut rest = host;
    while let [before @ .., b'0'..=b'9'] = rest {
        rest = before;
    }
    match rest {
        [.., b':'] if rest.len() < host.len() => &host[rest.len()..],
        _ if is_https => b"443",
        _ => b"80",
    }
}

fn join_cookies(headers: &mut HeaderMap) {
    let mut cookies = headers.get_all(COOKIE).iter();
    if cookies.next().is_none() || cookies.next().is_none() {
        return;
    }
    let all: Vec<&[u8]> = headers.get_all(COOKIE).iter().map(HeaderValue::as_bytes).collect();
    if let Ok(joined) = HeaderValue::from_bytes(&all.join(&b"; "[..])) {
        headers.insert(COOKIE, joined);
    }
}

/// Returns the value of a request cookie.
pub(crate) fn cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let cookies = headers.get_all(COOKIE).iter().filter_map(|value| value.to_str().ok());
    let mut pairs = cookies
        .flat_map(|text| text.split(';'))
        .filter_map(|pair| pair.trim().split_once('='));
    pairs.find(|(key, _)| *key == name).map(|(_, value)| value)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(lines: &[(&'static str, &str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in lines {
            headers.append(*name, value.parse().expect("a value"));
        }
        headers
    }

    fn origin(trusted: &[Cidr]) -> Origin {
        Origin::new([192, 0, 2, 7].into(), true, trusted)
    }

    fn pass(sent: &mut HeaderMap, trusted: &[Cidr], host: &'static str) {
        let origin = origin(trusted);
        let (mut parts, ()) = hyper::Request::new(()).into_parts();
        parts.headers = sent.clone();
        parts.headers.insert(HOST, HeaderValue::from_static(host));
        normalize(&mut parts.headers);
        let outgoing = Outgoing::new(&parts, &origin, client_info(&parts.headers, &origin, trusted));
        *sent = outgoing.headers();
    }

    fn sorted_lines(headers: &HeaderMap) -> Vec<String> {
        let mut lines: Vec<String> = headers
            .iter()
            .map(|(name, value)| format!("{name}: {}", value.to_str().expect("text")))
            .collect();
        lines.sort();
        lines
    }

    #[test]
    fn adds_forwarding_headers_and_strips_hop_by_hop() {
        let mut sent = headers(&[
            ("connection", "keep-alive, X-Private"),
            ("connection", "close"),
            ("x-private", "1"),
            ("keep-alive", "timeout=5"),
            ("proxy-connection", "x"),
            ("te", "gzip, trailers"),
            ("transfer-encoding", "chunked"),
            ("upgrade", "h2c"),
            ("expect", "100-continue"),
            ("x-forwarded-for", "10.0.0.1"),
            ("x-forwarded-proto", "ftp"),
            ("forwarded", "for=10.0.0.1"),
            ("cookie", "a=1"),
            ("cookie", "b=2"),
            ("accept", "*/*"),
        ]);
        pass(&mut sent, &[], "shop:8443");
        assert_eq!(
            sorted_lines(&sent),
            [
                "accept: */*",
                "cookie: a=1; b=2",
                "forwarded: for=192.0.2.7;host=\"shop:8443\";proto=https",
                "te: trailers",
                "x-forwarded-for: 192.0.2.7",
                "x-forwarded-host: shop:8443",
                "x-forwarded-port: 8443",
                "x-forwarded-proto: https",
                "x-real-ip: 192.0.2.7",
            ]
        );
        assert_eq!((cookie(&sent, "b"), cookie(&sent, "c")), (Some("2"), None));
    }

    #[test]
    fn forwarding_headers_are_accepted_only_from_trusted_proxies() {
        let trusted = ["192.0.2.0/24".parse().expect("a network")];
        let forged = [
            ("forwarded", "for=198.51.100.66"),
            ("x-real-ip", "198.51.100.66"),
            ("x-forwarded-for", "198.51.100.66"),
        ];
        let forwarded = [
            ("x-forwarded-for", "10.0.0.1, 192.0.2.9"),
            ("x-forwarded-proto", "http"),
        ];
        let mut sent = headers(&[&forged[..], &forwarded].concat());
        pass(&mut sent, &trusted, "a");
        assert_eq!(
            sorted_lines(&sent),
            [
                "forwarded: for=10.0.0.1;host=\"a\";proto=http",
                "x-forwarded-for: 198.51.100.66, 10.0.0.1, 192.0.2.9, 192.0.2.7",
                "x-forwarded-host: a",
                "x-forwarded-port: 80",
                "x-forwarded-proto: http",
                "x-real-ip: 10.0.0.1",
            ]
        );
        for (lines, address, is_https) in [
            (&[][..], "192.0.2.7", true),
            (&[("x-forwarded-for", "[2001:db8::1]:443")], "2001:db8::1", true),
            (&[("x-forwarded-for", "10.0.0.1, unknown")], "192.0.2.7", true),
            (&[("x-forwarded-proto", "https, http")], "192.0.2.7", false),
        ] {
            let expected = ClientInfo {
                address: address.parse().expect("an address"),
                is_https,
            };
            assert_eq!(
                client_info(&headers(lines), &origin(&trusted), &trusted),
                expected,
                "{lines:?}"
            );
        }
    }

    #[test]
    fn reserved_headers_are_removed_unless_a_trusted_proxy_has_set_them() {
        let of_proxies = [
            "true-client-ip",
            "ssl-client-verify",
            "x-forwarded-tls-client-cert",
            "x-original-url",
            "x-scheme",
        ];
        let of_clients = [
            "proxy",
            "x_forwarded_for",
            "x~forwarded~for",
            "x_real_ip",
            "x-forwarded_prefix",
            "x.real.ip",
        ];
        let proxies = ["192.0.2.0/24".parse().expect("a network")];
        for trusted in [&[][..], &proxies] {
            let claims = of_proxies.iter().chain(&of_clients).map(|name| (*name, "claim"));
            let mut sent = headers(&Vec::from_iter(claims.chain([("x_request_id", "1")])));
            pass(&mut sent, trusted, "a");
            assert!(
                of_proxies
                    .iter()
                    .all(|name| sent.contains_key(*name) != trusted.is_empty()),
                "{sent:?}"
            );
            assert!(!of_clients.iter().any(|name| sent.contains_key(*name)), "{sent:?}");
            assert!(sent.contains_key("x_request_id"));
            let mut sent = headers(&[(PORT, "666")]);
            pass(&mut sent, trusted, "[::1]");
            assert_eq!(sent[PORT], if trusted.is_empty() { "443" } else { "666" });
        }
    }

    #[test]
    fn an_upgrade_offers_only_named_protocols() {
        let named = ["spdy/3.1".to_string()];
        let is_allowed = |value| is_allowed_upgrade(&HeaderValue::from_static(value), &named);
        for value in ["websocket", "WebSocket", "SPDY/3.1", "websocket, SPDY/3.1"] {
            assert!(is_allowed(value), "{value}");
        }
        for value in ["", "h2c", "tcp", "SPDY/3", "websocket, other", "websocket other"] {
            assert!(!is_allowed(value), "{value}");
        }
    }

    #[test]
    fn an_upgrade_needs_both_headers() {
        assert!(upgrade(&headers(&[("upgrade", "websocket")])).is_none());
        assert!(upgrade(&headers(&[("connection", "x, Upgrade"), ("upgrade", "websocket")])).is_some());
    }

    #[test]
    fn connection_header_cannot_remove_host() {
        let mut sent = headers(&[
            ("connection", "host, content-length"),
            ("host", "a"),
            ("content-length", "3"),
        ]);
        normalize(&mut sent);
        sent.remove(CONNECTION);
        assert_eq!(sorted_lines(&sent), ["content-length: 3", "host: a"]);
    }
}
