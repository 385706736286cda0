//! GET requests for any URL, with the connections, proxies and TLS configuration of registry requests.
//!
//! **Invariant:** credentials in a URL are sent only to that URL's origin.

use std::io;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use gantry_dialer::{ConnectError, Dialer, FetchBody, FetchError, Fetcher, TlsSettings};
use hyper::header::{ACCEPT, AUTHORIZATION, USER_AGENT};
use hyper::{Method, Request, Response};
use percent_encoding::percent_decode_str;
use url::{Position, Url};

use crate::limits::{REDIRECTS_MAX, STALL_TIMEOUT};
use crate::options::Options;
use crate::payload::Payload;
use crate::transport::redirect_target;

/// An HTTP client that trusts only the system's CAs and sends no stored credentials.
#[derive(Debug)]
pub struct Downloader {
    client: Fetcher,
    user_agent: String,
}

impl Downloader {
    /// Creates a client. The dialer opens every connection, including those for redirects.
    #[must_use]
    pub fn new(dialer: Dialer) -> Self {
        Self {
            client: Fetcher::new(dialer, TlsSettings::default(), STALL_TIMEOUT),
            user_agent: Options::default().user_agent,
        }
    }

    /// Sends a request and follows redirects, unless `is_cancelled`. Returns the last response, whatever its status.
    ///
    /// # Errors
    /// Fails if a URL is invalid, or a request fails or times out. The kind is `PermissionDenied` if the dialer refuses an address.
    pub async fn get(
        &self,
        url: &str,
        headers: &[(&str, &str)],
        is_cancelled: impl Fn() -> bool,
    ) -> io::Result<Response<FetchBody>> {
        let mut url = Url::parse(url).map_err(io::Error::other)?;
        let mut authorization = None;
        for _ in 0..=REDIRECTS_MAX {
            if is_cancelled() {
                return Err(io::ErrorKind::Interrupted.into());
            }
            authorization = take_credentials(&mut url).or(authorization);
            let response = self.send(&url, headers, authorization.as_deref()).await?;
            let Some(target) = redirect_target(&Method::GET, &response) else {
                return Ok(response);
            };
            let next = url.join(target).map_err(io::Error::other)?;
            if next.origin() != url.origin() {
                authorization = None;
            }
            url = next;
        }
        Err(io::Error::other("too many redirects"))
    }

    /// Returns the next chunk of a response's body, or `None` at its end.
    ///
    /// # Errors
    /// Fails if the connection is lost or stalls.
    pub async fn next_chunk(response: &mut Response<FetchBody>) -> io::Result<Option<Bytes>> {
        let chunk = tokio::time::timeout(STALL_TIMEOUT, response.body_mut().chunk()).await;
        chunk.map_err(|_| io::Error::other("timed out reading the response"))?
    }

    async fn send(
        &self,
        url: &Url,
        headers: &[(&str, &str)],
        authorization: Option<&str>,
    ) -> io::Result<Response<FetchBody>> {
        if !matches!(url.scheme(), "http" | "https") {
            return Err(io::Error::other(format!("unsupported URL scheme {}", url.scheme())));
        }
        let mut request = Request::get(&url[..Position::AfterQuery])
            .header(USER_AGENT, self.user_agent.as_str())
            .header(ACCEPT, "*/*");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        if let Some(authorization) = authorization {
            request = request.header(AUTHORIZATION, authorization);
        }
        let request = request
            .body(Payload::EMPTY.open(Arc::default()))
            .map_err(io::Error::other)?;
        let response = tokio::time::timeout(STALL_TIMEOUT, self.client.send(request)).await;
        let response = response.map_err(|_| io::Error::other("request timed out"))?;
        response.map_err(|error| match error {
            FetchError::Connect(ConnectError::Refused(refusal)) => {
                io::Error::new(io::ErrorKind::PermissionDenied, refusal.to_string())
            }
            other => io::Error::other(other.to_string()),
        })
    }
}

/// Removes the user name and password from a URL, and returns them as the value of an `Authorization` header.
fn take_credentials(url: &mut Url) -> Option<String> {
    if url.username().is_empty() && url.password().is_none() {
        return None;
    }
    let encoded = format!("{}:{}", url.username(), url.password().unwrap_or_default());
    url.set_password(None).ok()?;
    url.set_username("").ok()?;
    let decoded: Vec<u8> = percent_decode_str(&encoded).collect();
    Some(format!("Basic {}", STANDARD.encode(decoded)))
}
