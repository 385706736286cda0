//! Authorization headers: Basic credentials, and bearer tokens from a registry's token service, cached until they
//! expire.
//!
//! **Invariant:** a cached token is used only with the credentials that it was issued for.
//!
//! **Invariant:** credentials are sent to a token service only over TLS, unless the registry itself is allowed to be
//! insecure.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use gantry_model::build::RegistryAuth;
use gantry_model::{Digest, DurationMs};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use hyper::{Method, Request, StatusCode};
use serde::Deserialize;
use url::Url;
use url::form_urlencoded;

use crate::challenge::Challenge;
use crate::endpoint::{TlsPolicy, tls_policy_for};
use crate::error::Cause;
use crate::limits::{RESPONSE_BYTES_MAX, TOKEN_BYTES_MAX, TOKEN_LIFETIME_DEFAULT, TOKEN_MARGIN, TOKENS_MAX};
use crate::payload::Payload;
use crate::transport::{Call, Transport, host_of, lock, redacted_url, sanitize};
use crate::verify::digest_of;

const CLIENT_ID: &str = "gantry";

/// The access that a token is requested for.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Scope(Vec<String>);

impl Scope {
    /// The scope for registry-wide requests.
    pub(crate) const NONE: Self = Self(Vec::new());

    pub(crate) fn pull(repository: &str) -> Self {
        Self::new(repository, "pull")
    }

    pub(crate) fn push(repository: &str) -> Self {
        Self::new(repository, "pull,push")
    }

    /// Adds pull access to another repository.
    pub(crate) fn and_pull(mut self, repository: &str) -> Self {
        self.0.push(format!("repository:{repository}:pull"));
        self
    }

    fn new(repository: &str, actions: &str) -> Self {
        if repository.is_empty() {
            return Self::NONE;
        }
        Self(vec![format!("repository:{repository}:{actions}")])
    }

    /// Merges these scopes with those requested by the registry.
    fn with(&self, requested: Option<&str>) -> Vec<String> {
        let mut scopes = self.0.clone();
        for scope in requested.into_iter().flat_map(|requested| requested.split(' ')) {
            if !scope.is_empty() && !scopes.iter().any(|ours| ours == scope) {
                scopes.push(scope.to_string());
            }
        }
        scopes
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct TokenKey {
    /// Otherwise a registry could replace the tokens of another by naming its realm.
    registry: String,
    realm: String,
    service: String,
    scope: Scope,
    /// A hash of the credentials, so that they are not stored here.
    caller: Digest,
}

#[derive(Clone)]
struct Token {
    header: HeaderValue,
    /// On the monotonic clock.
    expires_at: DurationMs,
}

/// A token service's response. Either field may hold the token.
#[derive(Deserialize)]
struct TokenResponse {
    #[serde(default)]
    token: Option<String>,
    #[serde(default)]
    access_token: Option<String>,
    #[serde(default)]
    expires_in: Option<u64>,
}

/// Caches the challenges of endpoints and the tokens issued.
#[derive(Default)]
pub(crate) struct Auth {
    challenges: Mutex<HashMap<String, Challenge>>,
    tokens: Mutex<HashMap<TokenKey, Token>>,
}

impl Auth {
    /// Returns the header for a call, if the endpoint's challenge is already known.
    pub(crate) async fn preemptive_header(
        &self,
        transport: &Transport,
        call: &Call<'_>,
    ) -> Result<Option<HeaderValue>, Cause> {
        if let Some(RegistryAuth::Bearer(token)) = call.keychain.get(&call.endpoint.name) {
            return bearer(token).map(Some);
        }
        let known = lock(&self.challenges).get(&call.endpoint.name).cloned();
        match known {
            None => Ok(None),
            Some(Challenge::Basic) => basic(call.keychain.get(&call.endpoint.name)),
            Some(Challenge::Bearer { realm, service, .. }) => {
                let key = token_key(call, &realm, &service);
                if let Some(header) = self.cached_token(transport, &key) {
                    return Ok(Some(header));
                }
                self.fetch(transport, call, key, None).await.map(Some)
            }
        }
    }

    /// Returns the header that answers a challenge.
    pub(crate) async fn answer_challenge(
        &self,
        transport: &Transport,
        call: &Call<'_>,
        challenge: Challenge,
    ) -> Result<Option<HeaderValue>, Cause> {
        self.cache_challenge(&call.endpoint.name, challenge.clone());
        if let Some(RegistryAuth::Bearer(token)) = call.keychain.get(&call.endpoint.name) {
            return bearer(token).map(Some);
        }
        match challenge {
            Challenge::Basic => basic(call.keychain.get(&call.endpoint.name)),
            Challenge::Bearer {
                realm,
                service,
                scope,
                error,
            } => {
                tracing::debug!(asked = %call.target, error = error.unwrap_or_default(), "requesting a registry token");
                let key = token_key(call, &realm, &service);
                self.fetch(transport, call, key, scope.as_deref()).await.map(Some)
            }
        }
    }

    fn cache_challenge(&self, registry: &str, challenge: Challenge) {
        let mut challenges = lock(&self.challenges);
        if challenges.len() >= TOKENS_MAX {
            challenges.clear();
        }
        challenges.insert(registry.to_string(), challenge);
    }

    fn cached_token(&self, transport: &Transport, key: &TokenKey) -> Option<HeaderValue> {
        let token = lock(&self.tokens).get(key)?.clone();
        (transport.env.monotonic() < token.expires_at).then_some(token.header)
    }

    async fn fetch(
        &self,
        transport: &Transport,
        call: &Call<'_>,
        key: TokenKey,
        requested: Option<&str>,
    ) -> Result<HeaderValue, Cause> {
        let scopes = key.scope.with(requested);
        let credential = call.keychain.get(&call.endpoint.name);
        let realm = token_service(transport, call, &key.realm)?;
        let token_response = request_token(transport, call, &realm, &key.service, &scopes, credential).await?;
        let token = token_response
            .token
            .or(token_response.access_token)
            .filter(|token| !token.is_empty());
        let token = token.ok_or_else(|| Cause::malformed(format!("{} returned no token", redacted_url(&realm))))?;
        let header = bearer(&token)?;
        let lifetime = token_response
            .expires_in
            .map_or(TOKEN_LIFETIME_DEFAULT.as_secs(), |lifetime| lifetime.min(86_400));
        let lifetime = lifetime.saturating_sub(TOKEN_MARGIN.as_secs()).max(1);
        let now = transport.env.monotonic();
        let mut tokens = lock(&self.tokens);
        tokens.retain(|_, token| now < token.expires_at);
        if tokens.len() < TOKENS_MAX {
            let expires_at = now + DurationMs(lifetime * 1000);
            tokens.insert(
                key,
                Token {
                    header: header.clone(),
                    expires_at,
                },
            );
        }
        Ok(header)
    }
}

fn token_key(call: &Call<'_>, realm: &str, service: &str) -> TokenKey {
    let caller = match call.keychain.get(&call.endpoint.name) {
        None => String::new(),
        Some(RegistryAuth::Basic { user, password }) => format!("basic {user}:{password}"),
        Some(RegistryAuth::Identity(token)) => format!("identity {token}"),
        Some(RegistryAuth::Bearer(token)) => format!("bearer {token}"),
    };
    TokenKey {
        registry: call.endpoint.name.clone(),
        realm: realm.to_string(),
        service: service.to_string(),
        scope: call.scope.clone(),
        caller: digest_of(caller.as_bytes()),
    }
}

/// Parses the URL of the token service, and checks that it is as secure as the registry.
fn token_service(transport: &Transport, call: &Call<'_>, realm: &str) -> Result<Url, Cause> {
    let url =
        Url::parse(realm).map_err(|error| Cause::malformed(format!("invalid realm '{}': {error}", sanitize(realm))))?;
    let may_be_plain = call.endpoint.tls_policy != TlsPolicy::Verified
        || tls_policy_for(&host_of(&url), &transport.options) == TlsPolicy::Plain;
    match url.scheme() {
        "https" => Ok(url),
        "http" if may_be_plain => Ok(url),
        _ => Err(Cause::UnsafeRedirect { to: redacted_url(&url) }),
    }
}

async fn request_token(
    transport: &Transport,
    call: &Call<'_>,
    realm: &Url,
    service: &str,
    scopes: &[String],
    credential: Option<&RegistryAuth>,
) -> Result<TokenResponse, Cause> {
    let (payload, request) = match credential {
        Some(RegistryAuth::Identity(token)) => post_request(realm, service, scopes, token),
        Some(RegistryAuth::Basic { .. } | RegistryAuth::Bearer(_)) | None => {
            get_request(realm, service, scopes, credential)?
        }
    };
    let request = request
        .body(payload.open(Arc::default()))
        .map_err(|error| Cause::malformed(format!("invalid realm: {error}")))?;
    let client = transport.client(realm, call.endpoint)?;
    let stall = transport.options.timing.stall;
    let response = transport
        .exchange(&client, request, stall, &Arc::default(), realm)
        .await?;
    let status = response.status();
    if status.is_success() {
        return transport.json(response).await;
    }
    let bytes = transport.read(response, RESPONSE_BYTES_MAX).await.unwrap_or_default();
    let body = sanitize(&String::from_utf8_lossy(&bytes));
    let message = format!("token service {}: {body}", redacted_url(realm));
    Err(match status {
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN | StatusCode::BAD_REQUEST => Cause::Denied {
            status,
            message,
            logged_in: credential.is_some(),
        },
        StatusCode::TOO_MANY_REQUESTS => Cause::RateLimited {
            status,
            message,
            wait_seconds: None,
        },
        _ => Cause::Status { status, message },
    })
}

/// Docker's "Token Authentication": user name and password are sent with Basic authentication.
fn get_request(
    realm: &Url,
    service: &str,
    scopes: &[String],
    credential: Option<&RegistryAuth>,
) -> Result<(Payload, hyper::http::request::Builder), Cause> {
    let mut url = realm.clone();
    {
        let mut query = url.query_pairs_mut();
        if !service.is_empty() {
            query.append_pair("service", service);
        }
        for scope in scopes {
            query.append_pair("scope", scope);
        }
        if let Some(RegistryAuth::Basic { user, .. }) = credential {
            query.append_pair("account", user);
        }
        query.append_pair("client_id", CLIENT_ID);
    }
    let mut request = Request::builder().method(Method::GET).uri(url.as_str());
    if let Some(header) = basic(credential)? {
        request = request.header(AUTHORIZATION, header);
    }
    Ok((Payload::EMPTY, request))
}

/// Docker's "OAuth2 Token Authentication": an identity token is a refresh token.
fn post_request(
    realm: &Url,
    service: &str,
    scopes: &[String],
    identity: &str,
) -> (Payload, hyper::http::request::Builder) {
    let form = form_urlencoded::Serializer::new(String::new())
        .append_pair("grant_type", "refresh_token")
        .append_pair("service", service)
        .append_pair("scope", &scopes.join(" "))
        .append_pair("client_id", CLIENT_ID)
        .append_pair("refresh_token", identity)
        .finish();
    let request = Request::builder()
        .method(Method::POST)
        .uri(realm.as_str())
        .header(CONTENT_TYPE, "application/x-www-form-urlencoded");
    (Payload::Bytes(form.into()), request)
}

fn basic(credential: Option<&RegistryAuth>) -> Result<Option<HeaderValue>, Cause> {
    match credential {
        Some(RegistryAuth::Basic { user, password }) => {
            sensitive(&format!("Basic {}", STANDARD.encode(format!("{user}:{password}")))).map(Some)
        }
        Some(RegistryAuth::Identity(_) | RegistryAuth::Bearer(_)) | None => Ok(None),
    }
}

fn bearer(token: &str) -> Result<HeaderValue, Cause> {
    if token.len() > TOKEN_BYTES_MAX {
        return Err(Cause::malformed(format!("token has more than {TOKEN_BYTES_MAX} bytes")));
    }
    sensitive(&format!("Bearer {token}"))
}

fn sensitive(text: &str) -> Result<HeaderValue, Cause> {
    let mut value = HeaderValue::from_str(text).map_err(|_| Cause::malformed("token contains control characters"))?;
    value.set_sensitive(true);
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scopes_merge_without_duplicates() {
        let scope = Scope::push("a/b").and_pull("c");
        assert_eq!(
            scope.with(Some("repository:c:pull repository:d:pull")),
            ["repository:a/b:pull,push", "repository:c:pull", "repository:d:pull"]
        );
        assert_eq!(Scope::pull(""), Scope::NONE);
        assert_eq!(Scope::NONE.with(None), Vec::<String>::new());
    }

    #[test]
    fn tokens_and_cached_challenges_are_bounded() {
        assert!(bearer(&"a".repeat(TOKEN_BYTES_MAX + 1)).is_err());
        let auth = Auth::default();
        for number in 0..=TOKENS_MAX {
            auth.cache_challenge(&number.to_string(), Challenge::Basic);
        }
        assert!(lock(&auth.challenges).len() <= TOKENS_MAX);
    }
}
