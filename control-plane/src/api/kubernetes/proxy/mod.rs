//! The subresource `proxy` of pods, Services and nodes: an HTTP request that is passed on. See `docs/reference/kubernetes/kubectl.md`.
//!
//! **Invariant:** a backend never receives the caller's credential, and its pages run no script with the origin of the console.

mod backend;
mod links;

use std::io::Read;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request as HttpRequest;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use flate2::read::{MultiGzDecoder, ZlibDecoder};
use futures::future::Shared;
use futures::{FutureExt, StreamExt, future, stream};
use gantry_kube_objects::{KubeKind, Status};
use gantry_rpc::http::split_proxy_path;
use gantry_rpc::{Caller, task};
use hyper::header::{
    AUTHORIZATION, CONNECTION, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HOST,
    HeaderName, HeaderValue, LOCATION, SET_COOKIE, UPGRADE,
};
use hyper::upgrade::OnUpgrade;
use hyper::{HeaderMap, Method, StatusCode, Uri, Version};
use hyper_util::rt::TokioIo;

pub use self::backend::call_kubelet;
use self::backend::{Backend, Name, not_reached};
use self::links::Links;
use super::request::{Request, cost_of};
use super::response::{cluster_error, no_such_path};
use super::streams::{Denied, Sessions, listed};
use crate::access::BEARER_PROTOCOL;
use crate::agents::replica_connection::Connection;
use crate::api::console::COOKIE_NAME;
use crate::context::Cost;

/// How long connecting to a backend may take, as in kube-apiserver.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// The largest page whose links are rewritten. A larger one is passed on as it is.
const PAGE_BYTES_MAX: usize = 4 << 20;

/// The headers that concern only one connection (RFC 9110, section 7.6.1).
const HOP_BY_HOP: [&str; 8] = [
    "connection",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "transfer-encoding",
    "upgrade",
];

const FORWARDED_FOR: &str = "x-forwarded-for";

/// Passes a request on, and returns the response of the backend.
pub async fn serve(
    request: &Request,
    sessions: &Sessions,
    denied: Denied,
    mut http: HttpRequest,
) -> Result<Response, Status> {
    let uri = http.uri().clone();
    let (prefix, path) = split_proxy_path(uri.path()).ok_or_else(no_such_path)?;
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    let method = http.method().clone();
    if path.is_empty() && matches!(method, Method::GET | Method::HEAD) && !http.headers().contains_key(UPGRADE) {
        let location = [(LOCATION, format!("{prefix}/{query}"))];
        return Ok((StatusCode::MOVED_PERMANENTLY, location).into_response());
    }
    let backend = connect(request).await?;
    let path = format!("{}{query}", if path.is_empty() { "/" } else { path });
    let (connection, address) = match backend {
        Backend::Connected(connection, address) => (connection, address),
        Backend::Kubelet(node, address) => {
            let response = call_kubelet(&request.context, (node, &address), method.as_str(), &path).await?;
            return refuse_redirect(&response).map(|()| response);
        }
    };
    let authority = uri.authority().map(|authority| authority.as_str());
    let links = Links {
        prefix,
        host: authority.unwrap_or_else(|| request.header(HOST)),
        backend: address.to_string(),
    };
    prepare(&mut http, links.host, &path)?;
    let mut response = exchange(connection, http, sessions, denied.shared()).await?;
    if request.resource().built_in_kind() == KubeKind::Node {
        refuse_redirect(&response)?;
    }
    confine(&request.headers, response.headers_mut());
    if let Some(location) = response.headers_mut().get_mut(LOCATION) {
        let rewritten = location.to_str().ok().and_then(|url| links.rewrite(url));
        if let Some(rewritten) = rewritten.and_then(|url| HeaderValue::try_from(url).ok()) {
            *location = rewritten;
        }
        return Ok(response);
    }
    let content_type = text(response.headers(), CONTENT_TYPE).split(';').next();
    let is_page = content_type.is_some_and(|name| name.trim() == "text/html");
    if !is_page || method == Method::HEAD || response.status() == StatusCode::PARTIAL_CONTENT {
        return Ok(response);
    }
    rewrite_page(request, &links, response).await
}

/// Fails for a redirect, which a client would follow with its credential.
pub fn refuse_redirect(response: &Response) -> Result<(), Status> {
    if response.status().is_redirection() && response.headers().contains_key(LOCATION) {
        let message = "the server behind this path has responded with a redirect, which is not passed on";
        return Err(Status::new(502, "BadGateway", message.to_string()));
    }
    Ok(())
}

async fn connect(request: &Request) -> Result<Backend, Status> {
    let text = &request.target.name;
    let kind = &request.resource().kind;
    let invalid = || Status::bad_request(format!("invalid {} request {text:?}", kind.to_lowercase()));
    let name = Name::parse(text).ok_or_else(invalid)?;
    let state = request.linearizable().await?;
    let connecting = tokio::time::timeout(CONNECT_TIMEOUT, Backend::connect(request, &state, &name));
    connecting.await.map_err(not_reached)?
}

fn text(headers: &HeaderMap, name: HeaderName) -> &str {
    let value = headers.get(name).and_then(|value| value.to_str().ok());
    value.unwrap_or_default()
}

/// Removes the headers for one connection, but keeps an upgrade.
fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let upgrade = headers.get(UPGRADE).cloned();
    let named: Vec<String> = listed(headers, "connection").map(String::from).collect();
    for name in named.iter().map(String::as_str).chain(HOP_BY_HOP) {
        headers.remove(name);
    }
    if let Some(upgrade) = upgrade {
        headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(UPGRADE, upgrade);
    }
}

/// Turns the client's request into that for the backend.
pub fn prepare(http: &mut HttpRequest, host: &str, path: &str) -> Result<(), Status> {
    let forwarded_uri = http.uri().path().to_string();
    let caller = http.extensions().get::<Caller>();
    let source = caller.map(|caller| caller.remote.ip().to_canonical().to_string());
    *http.uri_mut() = path.parse::<Uri>().map_err(|_| no_such_path())?;
    *http.version_mut() = Version::HTTP_11;
    let headers = http.headers_mut();
    remove_hop_by_hop(headers);
    let offers = listed(headers, "sec-websocket-protocol");
    let offers: Vec<&str> = offers.filter(|offer| !offer.starts_with(BEARER_PROTOCOL)).collect();
    let sources: Vec<&str> = listed(headers, FORWARDED_FOR).chain(source.as_deref()).collect();
    // HTTP/2 may split this header (RFC 9113, section 8.2.3).
    let cookies = headers.get_all("cookie").into_iter();
    let cookies = cookies.flat_map(|list| list.to_str().unwrap_or_default().split(';').map(str::trim));
    let is_passed = |cookie: &&str| !cookie.is_empty() && !cookie.starts_with(COOKIE_NAME);
    let cookies: Vec<&str> = cookies.filter(is_passed).collect();
    let replaced = [
        ("host", host.to_string()),
        ("sec-websocket-protocol", offers.join(", ")),
        (FORWARDED_FOR, sources.join(", ")),
        ("x-forwarded-uri", forwarded_uri),
        ("cookie", cookies.join("; ")),
    ];
    let is_credential = |name: &&HeaderName| **name == AUTHORIZATION || name.as_str().starts_with("impersonate-");
    let credentials: Vec<HeaderName> = headers.keys().filter(is_credential).cloned().collect();
    for name in credentials {
        headers.remove(name);
    }
    for (name, value) in replaced {
        headers.remove(name);
        if let Some(value) = HeaderValue::from_bytes(value.as_bytes())
            .ok()
            .filter(|value| !value.is_empty())
        {
            headers.insert(name, value);
        }
    }
    Ok(())
}

/// Sends the request. The connection ends when the caller loses access, also after an upgrade.
pub async fn exchange(
    connection: Box<dyn Connection>,
    mut http: HttpRequest,
    sessions: &Sessions,
    denied: Shared<Denied>,
) -> Result<Response, Status> {
    let client = match http.extensions_mut().remove::<OnUpgrade>() {
        Some(client) if http.headers().contains_key(UPGRADE) => Some((client, sessions.admit()?)),
        _ => None,
    };
    let handshake = hyper::client::conn::http1::handshake::<_, Body>(TokioIo::new(connection));
    let (mut sender, driver) = handshake.await.map_err(not_reached)?;
    // An error of the connection reaches the response or its body.
    task::spawn(future::select(Box::pin(driver.with_upgrades()), denied.clone()).map(drop));
    let mut received = sender.send_request(http).await.map_err(not_reached)?;
    if received.status() == StatusCode::SWITCHING_PROTOCOLS {
        let (client, permit) = client.ok_or_else(|| not_reached("the backend has switched protocols unasked"))?;
        let backend = hyper::upgrade::on(&mut received);
        let copying = async move {
            let _permit = permit;
            let (client, backend) = future::try_join(client, backend).await.ok()?;
            let mut client = TokioIo::new(client);
            let mut backend = TokioIo::new(backend);
            tokio::io::copy_bidirectional(&mut client, &mut backend).await.ok()
        };
        task::spawn(future::select(Box::pin(copying), denied).map(drop));
    } else {
        received.headers_mut().remove(UPGRADE);
    }
    let (head, body) = received.into_parts();
    let mut response = (head.status, Body::new(body)).into_response();
    *response.headers_mut() = head.headers;
    remove_hop_by_hop(response.headers_mut());
    Ok(response)
}

/// A browser that has a client certificate would show a page with the origin of the console, so the page gets the listener's policy,
/// which allows nothing. Behind `kubectl proxy`, the origin is another one. No backend replaces the session of the console.
fn confine(request: &HeaderMap, response: &mut HeaderMap) {
    let is_session = |cookie: &HeaderValue| String::from_utf8_lossy(cookie.as_bytes()).contains(COOKIE_NAME);
    if response.get_all(SET_COOKIE).iter().any(is_session) {
        response.remove(SET_COOKIE);
    }
    if request.contains_key(FORWARDED_FOR) || request.contains_key(AUTHORIZATION) {
        let policy = HeaderValue::from_static("frame-ancestors 'self'");
        response.entry(CONTENT_SECURITY_POLICY).or_insert(policy);
    } else {
        response.remove(CONTENT_SECURITY_POLICY);
    }
}

async fn rewrite_page(request: &Request, links: &Links<'_>, response: Response) -> Result<Response, Status> {
    let (mut head, body) = response.into_parts();
    let mut chunks = body.into_data_stream();
    let mut memory = request.call.share.empty_reservation();
    let mut page = Vec::new();
    while let Some(chunk) = chunks.next().await {
        page.extend_from_slice(&chunk.map_err(not_reached)?);
        memory.grow_to(page.capacity()).map_err(cluster_error)?;
        if page.len() > PAGE_BYTES_MAX {
            let whole = stream::iter([Ok(Bytes::from(page))]).chain(chunks);
            return Ok(Response::from_parts(head, Body::from_stream(whole)));
        }
    }
    let encoding = text(&head.headers, CONTENT_ENCODING);
    let cost = match encoding {
        "" => cost_of(&page),
        _ => Cost::High,
    };
    let rewrite = || Ok(decode(encoding, &page).and_then(|plain| links.rewrite_page(&plain, 2 * PAGE_BYTES_MAX)));
    let Some(rewritten) = request.compute(cost, rewrite).await? else {
        return Ok(Response::from_parts(head, Body::from(page)));
    };
    head.headers.remove(CONTENT_ENCODING);
    head.headers.remove(CONTENT_LENGTH);
    Ok(Response::from_parts(head, Body::from(rewritten)))
}

/// Returns `None` if the encoding is unknown or the page is too large.
fn decode(encoding: &str, page: &[u8]) -> Option<Vec<u8>> {
    let reader: Box<dyn Read + '_> = match encoding {
        "" => Box::new(page),
        "gzip" => Box::new(MultiGzDecoder::new(page)),
        "deflate" => Box::new(ZlibDecoder::new(page)),
        _ => return None,
    };
    let mut plain = Vec::new();
    reader.take(PAGE_BYTES_MAX as u64 + 1).read_to_end(&mut plain).ok()?;
    (plain.len() <= PAGE_BYTES_MAX).then_some(plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backend_receives_no_credential() {
        let mut http = hyper::Request::get("https://api/proxy/a")
            .header("authorization", "Bearer secret")
            .header("impersonate-user", "secret")
            .header("sec-websocket-protocol", format!("{BEARER_PROTOCOL}secret, chat"))
            .header("connection", "upgrade, private")
            .header("private", "secret")
            .header("cookie", format!("a=1; {COOKIE_NAME}=secret"))
            .header("cookie", "b=2")
            .header("upgrade", "websocket")
            .body(Body::empty())
            .unwrap();
        prepare(&mut http, "api", "/a").unwrap();
        let headers = http.headers();
        assert!(!format!("{headers:?}").contains("secret"), "{headers:?}");
        assert_eq!(headers["sec-websocket-protocol"], "chat");
        assert_eq!(headers["upgrade"], "websocket");
        assert_eq!(headers["cookie"], "a=1; b=2");
        assert_eq!(http.uri(), "/a");
    }

    #[test]
    fn a_backend_sets_any_cookie_but_that_of_the_console() {
        for (name, is_kept) in [("own", true), (COOKIE_NAME, false)] {
            let cookie = HeaderValue::try_from(format!("{name}=1; Path=/; Secure")).unwrap();
            let mut response = HeaderMap::from_iter([(SET_COOKIE, cookie)]);
            confine(&HeaderMap::new(), &mut response);
            assert_eq!(response.contains_key(SET_COOKIE), is_kept, "{name}");
        }
    }
}
