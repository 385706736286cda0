//! Requests to an issuer, bounded in time and size. Redirects are not followed.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use gantry_dialer::{Connector, Dialer, HttpClient, ServerVerifier, with_sources};
use http_body_util::{BodyExt, Full, Limited};
use hyper::header::{ACCEPT, AUTHORIZATION, HeaderValue, USER_AGENT};
use hyper::{Request, Response};
use rustls::ClientConfig;
use serde::de::DeserializeOwned;
use serde_json::Value;
use url::Url;

use crate::context::issuers::OidcError;

/// Timeout of a whole request.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum size of a response: room for a hundred keys with their certificates.
const RESPONSE_BYTES_MAX: usize = 256 << 10;

/// Maximum length of an outside text in an error.
const EXCERPT_CHARS_MAX: usize = 200;

/// A pool of connections to one issuer.
pub type Connections = HttpClient<Full<Bytes>>;

/// Returns a client that trusts these CAs, or else the machine's. It reaches any address, as the admin who names an issuer can.
pub fn connections(ca_pem: &str) -> Result<Connections, OidcError> {
    let verifier = match ca_pem {
        "" => ServerVerifier::system(),
        pem => ServerVerifier::of_bundle(pem.as_bytes()).ok_or(OidcError::InvalidCa)?,
    };
    let tls = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .expect("the default provider supports the default versions")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    let connector = Connector {
        dialer: Dialer::unrestricted(),
        tls: Arc::new(tls),
        timeout: TIMEOUT,
    };
    Ok(connector.into_client())
}

/// Reads a JSON document.
pub async fn get<T: DeserializeOwned>(client: &Connections, url: &Url, bearer: Option<&str>) -> Result<T, OidcError> {
    let mut request = Request::get(url.as_str()).header(ACCEPT, "application/json");
    if let Some(token) = bearer {
        request = request.header(AUTHORIZATION, format!("Bearer {token}"));
    }
    let request = request
        .body(Vec::new())
        .map_err(|error| failed(url.as_str(), with_sources(&error)))?;
    let response = send(client, request).await?;
    serde_json::from_slice(response.body()).map_err(|error| OidcError::InvalidResponse {
        url: url.to_string(),
        reason: excerpt(&error.to_string()),
    })
}

/// Sends a request, and returns the response if it is a success.
pub async fn send(client: &Connections, mut request: Request<Vec<u8>>) -> Result<Response<Vec<u8>>, OidcError> {
    let url = request.uri().to_string();
    request
        .headers_mut()
        .insert(USER_AGENT, HeaderValue::from_static("gantry"));
    let response = tokio::time::timeout(TIMEOUT, exchange(client, request, &url)).await;
    let response = response.map_err(|_| failed(&url, "timed out".to_string()))??;
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    let body: Value = serde_json::from_slice(response.body()).unwrap_or_default();
    Err(match body["error"].as_str().filter(|_| status.is_client_error()) {
        Some(code) => refused(code, body["error_description"].as_str().unwrap_or_default()),
        None => OidcError::Status { url, status },
    })
}

async fn exchange(client: &Connections, request: Request<Vec<u8>>, url: &str) -> Result<Response<Vec<u8>>, OidcError> {
    let response = client.request(request.map(|body| Full::new(Bytes::from(body)))).await;
    let (parts, body) = response
        .map_err(|error| failed(url, with_sources(&error)))?
        .into_parts();
    let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
    let body = body.map_err(|error| failed(url, error.to_string()))?;
    Ok(Response::from_parts(parts, body.to_bytes().to_vec()))
}

fn failed(url: &str, reason: String) -> OidcError {
    OidcError::Request {
        url: url.to_string(),
        reason,
    }
}

/// Returns the error for an error response of RFC 6749.
pub fn refused(code: &str, description: &str) -> OidcError {
    OidcError::Refused {
        code: excerpt(code),
        description: excerpt(description),
    }
}

/// Shortens a text that an issuer or a caller has chosen.
pub fn excerpt(text: &str) -> String {
    text.chars().take(EXCERPT_CHARS_MAX).collect()
}
