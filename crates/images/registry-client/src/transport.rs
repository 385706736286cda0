//! The HTTP transport to registries: connections, authentication, redirects, timeouts and error classification.
//!
//! **Invariant:** `Authorization` is sent only to the endpoint's own scheme, host and port.

pub(crate) mod auth;

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use gantry_dialer::{ConnectError, Dialer, FetchBody, FetchError, Fetcher};
use gantry_env::Env;
use gantry_model::DurationMs;
use hyper::header::{AUTHORIZATION, HeaderValue, LOCATION, USER_AGENT, WWW_AUTHENTICATE};
use hyper::{HeaderMap, Method, Request, Response, StatusCode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::sync::Semaphore;
use url::Url;

use self::auth::{Auth, Scope};
use crate::backoff::Backoff;
use crate::challenge::Challenge;
use crate::endpoint::{Endpoint, TlsPolicy, tls_policy_for};
use crate::error::{Cause, RequestTarget, Result};
use crate::headers;
use crate::limits::{ERROR_BYTES_MAX, REDIRECTS_MAX, RESPONSE_BYTES_MAX};
use crate::options::{Keychain, Options};
use crate::payload::{Payload, RequestBody};
use crate::tls;

/// A failed mirror is skipped for this long.
const MIRROR_COOLDOWN: DurationMs = DurationMs(60_000);
/// Maximum number of hosts whose clients are kept. A registry can redirect to any number of hosts.
const CLIENTS_MAX: usize = 64;
/// Maximum characters of a registry's error message that are shown.
const MESSAGE_CHARS_MAX: usize = 300;

/// A request.
#[derive(Debug, Clone)]
pub(crate) struct Call<'a> {
    pub(crate) target: &'a RequestTarget,
    pub(crate) endpoint: &'a Endpoint,
    pub(crate) keychain: &'a Keychain,
    pub(crate) scope: Scope,
    pub(crate) method: Method,
    pub(crate) url: Url,
    pub(crate) headers: HeaderMap,
    pub(crate) payload: Payload,
    /// Timeout for the response, once the payload has been sent.
    pub(crate) timeout: Duration,
    /// Counts the payload bytes sent.
    pub(crate) bytes_sent: Arc<AtomicU64>,
}

impl Call<'_> {
    pub(crate) fn header(mut self, name: hyper::header::HeaderName, value: &str) -> Self {
        if let Ok(value) = HeaderValue::from_str(value) {
            self.headers.insert(name, value);
        }
        self
    }
}

/// A response, and whether it came from the endpoint itself rather than from a redirect target.
struct FinalResponse {
    response: Response<FetchBody>,
    from_endpoint: bool,
}

/// Connections, tokens and limits, shared by all operations of a client.
pub(crate) struct Transport {
    pub(crate) options: Options,
    pub(crate) env: Arc<dyn Env>,
    auth: Auth,
    dialer: Dialer,
    /// Mirrors that are being skipped, each with the monotonic time at which it is tried again.
    failed_mirrors: Mutex<HashMap<String, DurationMs>>,
    /// By host, TLS policy, and whether the host is the endpoint itself.
    clients: Mutex<HashMap<(String, TlsPolicy, bool), Fetcher>>,
    /// Whether a host with [`TlsPolicy::Insecure`] supports TLS.
    has_tls: Mutex<HashMap<String, bool>>,
    downloads: Mutex<HashMap<String, Arc<Semaphore>>>,
    uploads: Mutex<HashMap<String, Arc<Semaphore>>>,
}

impl std::fmt::Debug for Transport {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("Transport")
            .field("options", &self.options)
            .finish_non_exhaustive()
    }
}

impl Transport {
    pub(crate) fn new(options: Options, dialer: Dialer, env: Arc<dyn Env>) -> Self {
        Self {
            dialer,
            options,
            env,
            auth: Auth::default(),
            failed_mirrors: Mutex::default(),
            clients: Mutex::default(),
            has_tls: Mutex::default(),
            downloads: Mutex::default(),
            uploads: Mutex::default(),
        }
    }

    /// Returns the endpoints to pull from: the mirrors that have not failed recently, then the registry.
    pub(crate) fn sources(&self, registry: &str) -> Result<Vec<Endpoint>> {
        let mut endpoints = Endpoint::for_pull(registry, &self.options)?;
        let now = self.env.monotonic();
        let mut failed_mirrors = lock(&self.failed_mirrors);
        failed_mirrors.retain(|_, until| now < *until);
        endpoints.retain(|endpoint| !endpoint.is_mirror || !failed_mirrors.contains_key(&endpoint.name));
        Ok(endpoints)
    }

    /// Records a mirror's failure, so that an unavailable mirror is not retried for every layer.
    pub(crate) fn mark_mirror_failed(&self, mirror: &Endpoint, request_target: &RequestTarget, cause: &Cause) {
        tracing::warn!(%request_target, %cause, mirror = mirror.name, "skipping registry mirror");
        if cause.is_retryable() {
            let until = self.env.monotonic() + MIRROR_COOLDOWN;
            lock(&self.failed_mirrors).insert(mirror.name.clone(), until);
        }
    }

    /// Returns the semaphore that limits downloads from this endpoint.
    pub(crate) fn downloads(&self, endpoint: &Endpoint) -> Arc<Semaphore> {
        slots(&self.downloads, endpoint, self.options.downloads_max)
    }

    /// Returns the semaphore that limits uploads to this endpoint.
    pub(crate) fn uploads(&self, endpoint: &Endpoint) -> Arc<Semaphore> {
        slots(&self.uploads, endpoint, self.options.uploads_max)
    }

    /// Builds a GET request.
    pub(crate) fn get<'a>(
        &self,
        target: &'a RequestTarget,
        endpoint: &'a Endpoint,
        keychain: &'a Keychain,
        path: &str,
    ) -> Call<'a> {
        Call {
            target,
            endpoint,
            keychain,
            scope: Scope::pull(&target.repository),
            method: Method::GET,
            url: endpoint.url(path),
            headers: HeaderMap::new(),
            payload: Payload::EMPTY,
            timeout: self.options.timing.stall,
            bytes_sent: Arc::default(),
        }
    }

    /// Sends a request, retrying until it returns one of these statuses or fails permanently.
    pub(crate) async fn send(&self, call: &Call<'_>, expected: &[StatusCode]) -> Result<Response<FetchBody>> {
        let mut backoff = Backoff::new(self.timing_for(call.endpoint));
        loop {
            let cause = match self.attempt(call, expected).await {
                Ok(response) => return Ok(response),
                Err(cause) => cause,
            };
            self.wait_or_fail(&mut backoff, call.target, cause).await?;
        }
    }

    /// Sleeps until the next attempt, or fails if there should be none.
    pub(crate) async fn wait_or_fail(
        &self,
        backoff: &mut Backoff,
        request_target: &RequestTarget,
        cause: Cause,
    ) -> Result<()> {
        let Some(wait) = backoff.next_delay(&cause, self.env.as_ref()) else {
            return Err(cause.at(request_target));
        };
        tracing::info!(%request_target, %cause, wait_ms = u64::try_from(wait.as_millis()).unwrap_or(u64::MAX), "retrying registry request");
        tokio::time::sleep(wait).await;
        Ok(())
    }

    /// Makes one attempt, including authentication.
    pub(crate) async fn attempt(&self, call: &Call<'_>, expected: &[StatusCode]) -> Result<Response<FetchBody>, Cause> {
        let has_tls = self.has_tls(call.endpoint).await?;
        let sent = self.auth.preemptive_header(self, call).await?;
        let mut reply = self.send_with_redirects(call, has_tls, sent.as_ref()).await?;
        if reply.response.status() == StatusCode::UNAUTHORIZED && reply.from_endpoint {
            let values = reply.response.headers().get_all(WWW_AUTHENTICATE);
            let challenge = Challenge::best(values.iter().filter_map(|value| value.to_str().ok()));
            if let Some(challenge) = challenge {
                let fresh = self.auth.answer_challenge(self, call, challenge).await?;
                if fresh.is_some() && fresh != sent {
                    reply = self.send_with_redirects(call, has_tls, fresh.as_ref()).await?;
                }
            }
        }
        if expected.contains(&reply.response.status()) {
            return Ok(reply.response);
        }
        let logged_in = call.keychain.get(&call.endpoint.name).is_some();
        Err(self.error_from_response(reply.response, logged_in).await)
    }

    /// Returns whether to use TLS with the endpoint. If both schemes are allowed, tries TLS first, as Docker does.
    async fn has_tls(&self, endpoint: &Endpoint) -> Result<bool, Cause> {
        match endpoint.tls_policy {
            TlsPolicy::Verified => return Ok(true),
            TlsPolicy::Plain => return Ok(false),
            TlsPolicy::Insecure => {}
        }
        if let Some(known) = lock(&self.has_tls).get(&endpoint.name) {
            return Ok(*known);
        }
        let url = endpoint.url("");
        let with_tls = self.probe(&url, endpoint).await;
        let has_tls = match with_tls {
            Ok(()) => true,
            Err(tls_error @ (Cause::Tls { .. } | Cause::PlainHttp { .. } | Cause::Connect { .. })) => {
                self.probe(&with_scheme(&url, "http"), endpoint)
                    .await
                    .map_err(|_| tls_error)?;
                false
            }
            Err(other) => return Err(other),
        };
        lock(&self.has_tls).insert(endpoint.name.clone(), has_tls);
        Ok(has_tls)
    }

    async fn probe(&self, url: &Url, endpoint: &Endpoint) -> Result<(), Cause> {
        let request = Request::get(url.as_str()).body(Payload::EMPTY.open(Arc::default()));
        let request = request.map_err(|error| Cause::malformed(error.to_string()))?;
        let client = self.client(url, endpoint)?;
        self.exchange(&client, request, self.options.timing.stall, &Arc::default(), url)
            .await
            .map(drop)
    }

    /// Sends a request and follows redirects.
    async fn send_with_redirects(
        &self,
        call: &Call<'_>,
        has_tls: bool,
        authorization: Option<&HeaderValue>,
    ) -> Result<FinalResponse, Cause> {
        let mut url = if has_tls {
            call.url.clone()
        } else {
            with_scheme(&call.url, "http")
        };
        let base = if has_tls {
            call.endpoint.base.clone()
        } else {
            with_scheme(&call.endpoint.base, "http")
        };
        for _ in 0..=REDIRECTS_MAX {
            let from_endpoint = url.origin() == base.origin();
            let client = self.client(&url, call.endpoint)?;
            let request = self.request(call, &url, authorization.filter(|_| from_endpoint))?;
            let response = self
                .exchange(&client, request, call.timeout, &call.bytes_sent, &url)
                .await?;
            let Some(target) = redirect_target(&call.method, &response) else {
                return Ok(FinalResponse {
                    response,
                    from_endpoint,
                });
            };
            url = self.safe_join(&url, target, call.endpoint)?;
        }
        Err(Cause::RedirectLoop {
            count: REDIRECTS_MAX,
            to: redacted_url(&url),
        })
    }

    /// Resolves a URL from the registry relative to `from`, rejecting downgrades from TLS.
    pub(crate) fn safe_join(&self, from: &Url, target: &str, endpoint: &Endpoint) -> Result<Url, Cause> {
        let mut url = from
            .join(target)
            .map_err(|error| Cause::malformed(format!("invalid Location '{}': {error}", sanitize(target))))?;
        // A registry behind a TLS-terminating proxy often generates http URLs.
        if from.scheme() == "https" && url.scheme() == "http" && url.host() == from.host() {
            let is_same_port = url.port() == from.port() || url.port() == Some(80);
            if is_same_port {
                url = with_scheme(&url, "https");
            }
        }
        let leaves_tls = from.scheme() == "https" && url.scheme() != "https";
        if leaves_tls && endpoint.tls_policy == TlsPolicy::Verified || !matches!(url.scheme(), "http" | "https") {
            return Err(Cause::UnsafeRedirect { to: redacted_url(&url) });
        }
        Ok(url)
    }

    fn request(
        &self,
        call: &Call<'_>,
        url: &Url,
        authorization: Option<&HeaderValue>,
    ) -> Result<Request<RequestBody>, Cause> {
        call.bytes_sent.store(0, Ordering::Relaxed);
        let request = Request::builder().method(call.method.clone()).uri(url.as_str());
        let mut request = request
            .body(call.payload.open(call.bytes_sent.clone()))
            .map_err(|error| Cause::malformed(format!("invalid URL {}: {error}", redacted_url(url))))?;
        *request.headers_mut() = call.headers.clone();
        if let Ok(agent) = HeaderValue::from_str(&self.options.user_agent) {
            request.headers_mut().insert(USER_AGENT, agent);
        }
        if let Some(authorization) = authorization {
            request.headers_mut().insert(AUTHORIZATION, authorization.clone());
        }
        Ok(request)
    }

    /// Sends one request and waits for the response headers. Fails if no data is sent for the duration of `timeout`.
    pub(crate) async fn exchange(
        &self,
        client: &Fetcher,
        request: Request<RequestBody>,
        timeout: Duration,
        bytes_sent: &Arc<AtomicU64>,
        url: &Url,
    ) -> Result<Response<FetchBody>, Cause> {
        let reply = client.send(request);
        tokio::pin!(reply);
        let mut before = bytes_sent.load(Ordering::Relaxed);
        loop {
            match tokio::time::timeout(timeout, &mut reply).await {
                Ok(reply) => return reply.map_err(|error| request_error(error, url)),
                Err(_) => {
                    let now = bytes_sent.load(Ordering::Relaxed);
                    if now == before {
                        return Err(Cause::Stalled {
                            seconds: timeout.as_secs(),
                        });
                    }
                    before = now;
                }
            }
        }
    }

    /// Returns the HTTP client for requesting a URL on behalf of the endpoint. The exceptions for the endpoint do not extend to the
    /// hosts that it refers to.
    pub(crate) fn client(&self, url: &Url, endpoint: &Endpoint) -> Result<Fetcher, Cause> {
        let name = host_of(url);
        let is_endpoint = url.host() == endpoint.base.host() && url.port() == endpoint.base.port();
        let tls_policy = match is_endpoint {
            true => endpoint.tls_policy,
            false => tls_policy_for(&name, &self.options),
        };
        let key = (name, tls_policy, is_endpoint);
        if let Some(client) = lock(&self.clients).get(&key) {
            return Ok(client.clone());
        }
        let settings = tls::settings(&key.0, tls_policy, &self.options)?;
        let dialer = match is_endpoint {
            true => self
                .dialer
                .clone()
                .with_registries(self.options.configured.iter().cloned()),
            false => self.dialer.clone(),
        };
        let client = Fetcher::new(dialer, settings, self.options.timing.connect);
        let mut clients = lock(&self.clients);
        if clients.len() >= CLIENTS_MAX {
            // This costs only idle connections.
            clients.clear();
        }
        clients.insert(key, client.clone());
        Ok(client)
    }

    /// Reads a whole body, up to a size limit.
    pub(crate) async fn read(&self, response: Response<FetchBody>, limit: u64) -> Result<Bytes, Cause> {
        let content_length = headers::content_length(response.headers());
        if content_length.is_some_and(|content_length| content_length > limit) {
            return Err(Cause::TooLarge { limit });
        }
        let mut body = response.into_body();
        let mut bytes = BytesMut::new();
        while let Some(chunk) = self.next_chunk(&mut body).await? {
            if (bytes.len() + chunk.len()) as u64 > limit {
                return Err(Cause::TooLarge { limit });
            }
            bytes.extend_from_slice(&chunk);
        }
        Ok(bytes.freeze())
    }

    /// Returns the next chunk of a body, or `None` at its end.
    pub(crate) async fn next_chunk(&self, body: &mut FetchBody) -> Result<Option<Bytes>, Cause> {
        let stall = self.options.timing.stall;
        let chunk = tokio::time::timeout(stall, body.chunk()).await;
        let chunk = chunk.map_err(|_| Cause::Stalled {
            seconds: stall.as_secs(),
        })?;
        chunk.map_err(|error| Cause::ConnectionLost(error.to_string()))
    }

    /// Parses a JSON response. A non-JSON body means that the server is not a registry.
    pub(crate) async fn json<T: DeserializeOwned>(&self, response: Response<FetchBody>) -> Result<T, Cause> {
        let status = response.status();
        let media_type = headers::media_type(response.headers());
        let bytes = self.read(response, RESPONSE_BYTES_MAX).await?;
        serde_json::from_slice(&bytes).map_err(|error| match bytes.trim_ascii_start().first() {
            Some(b'{' | b'[') => Cause::malformed(format!("JSON: {error}")),
            _ => not_a_registry(status, media_type, &bytes),
        })
    }

    /// Converts a response with an unexpected status to an error.
    async fn error_from_response(&self, response: Response<FetchBody>, logged_in: bool) -> Cause {
        let status = response.status();
        let media_type = headers::media_type(response.headers());
        let wait_seconds = headers::retry_after(response.headers(), self.env.now());
        // The body is optional detail; the status is enough to classify the error.
        let bytes = self.read(response, ERROR_BYTES_MAX).await.unwrap_or_default();
        let message = message_of(&bytes);
        let is_html = media_type == "text/html" || bytes.trim_ascii_start().starts_with(b"<");
        match status {
            StatusCode::TOO_MANY_REQUESTS => Cause::RateLimited {
                status,
                message,
                wait_seconds,
            },
            StatusCode::SERVICE_UNAVAILABLE if wait_seconds.is_some() => Cause::RateLimited {
                status,
                message,
                wait_seconds,
            },
            _ if is_html => not_a_registry(status, media_type, &bytes),
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Cause::Denied {
                status,
                message,
                logged_in,
            },
            StatusCode::NOT_FOUND => Cause::NotFound { status, message },
            _ => Cause::Status { status, message },
        }
    }
}

pub(crate) fn not_a_registry(status: StatusCode, media_type: String, bytes: &[u8]) -> Cause {
    let start = sanitize(&String::from_utf8_lossy(&bytes[..bytes.len().min(120)]));
    let media_type = if media_type.is_empty() {
        "no content type".to_string()
    } else {
        media_type
    };
    Cause::NotARegistry {
        status,
        media_type,
        start,
    }
}

pub(crate) fn redirect_target<'a>(method: &Method, response: &'a Response<FetchBody>) -> Option<&'a str> {
    let follows = match response.status() {
        StatusCode::TEMPORARY_REDIRECT | StatusCode::PERMANENT_REDIRECT => true,
        StatusCode::MOVED_PERMANENTLY | StatusCode::FOUND | StatusCode::SEE_OTHER => {
            *method == Method::GET || *method == Method::HEAD
        }
        _ => false,
    };
    follows
        .then(|| response.headers().get(LOCATION)?.to_str().ok())
        .flatten()
}

fn request_error(error: FetchError, url: &Url) -> Cause {
    let host = host_of(url);
    match error {
        FetchError::Lost(error) => Cause::ConnectionLost(error.to_string()),
        FetchError::Connect(ConnectError::Refused(refusal)) => Cause::Refused(refusal),
        FetchError::Connect(ConnectError::PlainHttp) => Cause::PlainHttp { host },
        FetchError::Connect(ConnectError::Tls(reason)) => Cause::Tls { host, reason },
        FetchError::Connect(other) => Cause::Connect {
            host,
            reason: other.to_string(),
        },
    }
}

#[derive(Deserialize)]
struct ErrorBody {
    #[serde(default)]
    errors: Vec<ErrorItem>,
    #[serde(default)]
    details: String,
    #[serde(default)]
    message: String,
}

#[derive(Deserialize)]
struct ErrorItem {
    #[serde(default)]
    code: String,
    #[serde(default)]
    message: String,
}

/// Extracts the error message of a registry (OCI distribution specification, "Error Codes") or its token service.
fn message_of(bytes: &[u8]) -> String {
    let Ok(body) = serde_json::from_slice::<ErrorBody>(bytes) else {
        return sanitize(&String::from_utf8_lossy(bytes));
    };
    let items = body.errors.iter().map(|error| match error.message.is_empty() {
        true => error.code.clone(),
        false => format!("{} ({})", error.message, error.code),
    });
    let words: Vec<_> = items
        .chain([body.details.clone(), body.message.clone()])
        .filter(|word| !word.is_empty())
        .collect();
    sanitize(&words.join("; "))
}

/// Sanitizes untrusted text for a terminal: one line of bounded length, without control characters.
pub(crate) fn sanitize(text: &str) -> String {
    let words: String = text
        .chars()
        .map(|character| if character.is_control() { ' ' } else { character })
        .take(MESSAGE_CHARS_MAX)
        .collect();
    words.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Formats only the scheme and host, because the rest of a URL often contains a secret.
pub(crate) fn redacted_url(url: &Url) -> String {
    format!("{}://{}", url.scheme(), host_of(url))
}

/// Returns `host[:port]`, which is also the name of the host's certificate directory.
pub(crate) fn host_of(url: &Url) -> String {
    let host = url.host_str().unwrap_or_default();
    url.port()
        .map_or_else(|| host.to_string(), |port| format!("{host}:{port}"))
}

fn with_scheme(url: &Url, scheme: &str) -> Url {
    let mut url = url.clone();
    // Switching between http and https always succeeds. A non-default port is preserved.
    let _ = url.set_scheme(scheme);
    url
}

fn slots(all: &Mutex<HashMap<String, Arc<Semaphore>>>, endpoint: &Endpoint, max: usize) -> Arc<Semaphore> {
    let mut all = lock(all);
    let slots = all.entry(endpoint.name.clone());
    slots.or_insert_with(|| Arc::new(Semaphore::new(max.max(1)))).clone()
}

/// Ignores poisoning: every change to these maps is a single insertion, so they stay consistent.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
