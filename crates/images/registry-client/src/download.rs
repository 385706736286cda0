//! GET requests for any URL, with the connections, proxies and TLS configuration of registry requests.
//!
//! **Invariant:** credentials in a URL are sent only to that URL's origin.

use std::io;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use gantry_dialer::{ConnectError, Connector, Dialer, with_sources};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::header::{ACCEPT, AUTHORIZATION, USER_AGENT};
use hyper::{Method, Request, Response};
use percent_encoding::percent_decode_str;
use url::{Position, Url};

use crate::endpoint::TlsPolicy;
use crate::limits::{REDIRECTS_MAX, STALL_TIMEOUT};
use crate::options::Options;
use crate::payload::Payload;
use crate::tls;
use crate::transport::{HttpClient, redirect_target};

/// An HTTP client that trusts only the system's CAs and sends no stored credentials.
#[derive(Debug)]
pub struct Downloader {
    client: HttpClient,
    dialer: Dialer,
    user_agent: String,
}

impl Downloader {
    /// Creates a client. The dialer opens every connection, including those for redirects.
    ///
    /// # Errors
    /// Fails if TLS cannot be configured.
    pub fn new(dialer: Dialer) -> io::Result<Self> {
        let options = Options {
            certs_dirs: Vec::new(),
            ..Options::default()
        };
        let config = tls::client_config("", TlsPolicy::Verified, &options);
        let connector = Connector {
            tls: Arc::new(config.map_err(|cause| io::Error::other(cause.to_string()))?),
            dialer: dialer.clone(),
            timeout: STALL_TIMEOUT,
        };
        Ok(Self {
            client: connector.into_client(),
            dialer,
            user_agent: options.user_agent,
        })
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
    ) -> io::Result<Response<Incoming>> {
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
    pub async fn next_chunk(response: &mut Response<Incoming>) -> io::Result<Option<Bytes>> {
        loop {
            let frame = tokio::time::timeout(STALL_TIMEOUT, response.body_mut().frame()).await;
            let frame = frame.map_err(|_| io::Error::other("timed out reading the response"))?;
            let Some(frame) = frame else { return Ok(None) };
            // Non-data frames are trailers, which are ignored.
            if let Ok(data) = frame.map_err(io::Error::other)?.into_data() {
                return Ok(Some(data));
            }
        }
    }

    async fn send(
        &self,
        url: &Url,
        headers: &[(&str, &str)],
        authorization: Option<&str>,
    ) -> io::Result<Response<Incoming>> {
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
        let mut request = request
            .body(Payload::EMPTY.open(Arc::default()))
            .map_err(io::Error::other)?;
        self.dialer.proxies().authorize(&mut request);
        let response = tokio::time::timeout(STALL_TIMEOUT, self.client.request(request)).await;
        let response = response.map_err(|_| io::Error::other("request timed out"))?;
        response.map_err(|error| match ConnectError::of(&error) {
            Some(ConnectError::Refused(refusal)) => {
                io::Error::new(io::ErrorKind::PermissionDenied, refusal.to_string())
            }
            Some(connect) => io::Error::other(connect.to_string()),
            None => io::Error::other(with_sources(&error)),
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
