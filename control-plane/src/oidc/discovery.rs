//! Fetches and caches the configuration and keys of issuers.
//!
//! **Invariant:** whatever tokens arrive, a server fetches from an issuer at most once per [`FETCH_INTERVAL`].

use std::sync::Arc;

use gantry_model::DurationMs;
use gantry_model::sign_in::Issuer;
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{AlgorithmFamily, DecodingKey};
use serde_json::Value;
use url::{Host, Url};

use super::http;
use crate::context::Context;
use crate::context::issuers::{Discovery, Metadata, OidcError};

/// The least time between two fetches. A token with a new key waits for at most this long.
const FETCH_INTERVAL: DurationMs = DurationMs::secs(1);

/// How long keys are used without a fetch, and therefore how long a withdrawn key is still accepted.
const FRESH_FOR: DurationMs = DurationMs::secs(300);

/// How long keys are used while their issuer is unreachable.
const USABLE_FOR: DurationMs = DurationMs::secs(3600);

/// A token without a `kid` is tried with every key.
const KEYS_MAX: usize = 32;

/// Fetches and checks the configuration and keys of an issuer, without the cache.
pub async fn discover(context: &Context, issuer: &Issuer) -> Result<Arc<Discovery>, OidcError> {
    let fetched_at = context.env.monotonic();
    let location = format!("{}/.well-known/openid-configuration", issuer.url.trim_end_matches('/'));
    let location = Url::parse(&location)
        .ok()
        .filter(|url| url.scheme() == "https" || is_local(url));
    let location = location.ok_or_else(|| OidcError::InvalidUrl(http::excerpt(&issuer.url)))?;
    let client = http::connections(&issuer.ca_pem)?;
    let metadata: Metadata = http::get(&client, &location, None).await?;
    if metadata.issuer != issuer.url {
        return Err(OidcError::OtherIssuer(http::excerpt(&metadata.issuer)));
    }
    check_endpoints(&metadata, &location)?;
    let keys = signing_keys(&http::get::<Value>(&client, &metadata.jwks_uri, None).await?);
    if keys.is_empty() {
        return Err(OidcError::NoKeys);
    }
    Ok(Arc::new(Discovery {
        metadata,
        keys,
        client,
        fetched_at,
    }))
}

/// Returns what the cache has, if it needs no fetch.
pub fn fresh(context: &Context, issuer: &Issuer) -> Option<Arc<Discovery>> {
    younger_than(context, issuer, FRESH_FOR)
}

/// Returns what the cache has, after a fetch if that is due.
pub async fn current(context: &Context, issuer: &Issuer) -> Result<Arc<Discovery>, OidcError> {
    if let Some(discovery) = fresh(context, issuer) {
        return Ok(discovery);
    }
    let fresh_since = context.env.monotonic().saturating_sub(FRESH_FOR);
    match younger_than(context, issuer, USABLE_FOR) {
        Some(usable) if context.issuers.of(issuer).is_failing(context.env.monotonic()) => Ok(usable),
        Some(usable) => Ok(fetched_after(context, issuer, fresh_since).await.unwrap_or(usable)),
        None => fetched_after(context, issuer, fresh_since).await,
    }
}

/// Returns the result of a fetch that has started after this monotonic time. Concurrent callers share one.
pub async fn fetched_after(context: &Context, issuer: &Issuer, after: DurationMs) -> Result<Arc<Discovery>, OidcError> {
    let called_at = context.env.monotonic();
    let cached = context.issuers.of(issuer);
    let mut next_at = cached.next_fetch_at.lock().await;
    if let Some(discovery) = cached.discovery.load_full()
        && discovery.fetched_at > after
    {
        return Ok(discovery);
    }
    if let Some((failed_at, error)) = cached.failure.load_full().as_deref()
        && *failed_at > called_at
    {
        return Err(error.clone());
    }
    tokio::time::sleep(next_at.saturating_sub(context.env.monotonic()).to_std()).await;
    // Before the fetch, which a caller can cancel.
    *next_at = context.env.monotonic() + FETCH_INTERVAL;
    let result = Box::pin(discover(context, issuer)).await;
    match &result {
        Ok(discovery) => {
            cached.discovery.store(Some(discovery.clone()));
            cached.failure.store(None);
        }
        Err(error) => {
            tracing::warn!(issuer = issuer.url, %error, "failed to fetch the keys of an issuer");
            let failure = (context.env.monotonic(), error.clone());
            cached.failure.store(Some(Arc::new(failure)));
        }
    }
    result
}

fn younger_than(context: &Context, issuer: &Issuer, age: DurationMs) -> Option<Arc<Discovery>> {
    let discovery = context.issuers.of(issuer).discovery.load_full()?;
    (context.env.monotonic() < discovery.fetched_at + age).then_some(discovery)
}

/// Requires HTTPS. Only an issuer on this machine may direct the server to plain HTTP there.
fn check_endpoints(metadata: &Metadata, location: &Url) -> Result<(), OidcError> {
    let optional = [
        &metadata.authorization_endpoint,
        &metadata.token_endpoint,
        &metadata.userinfo_endpoint,
        &metadata.device_authorization_endpoint,
    ];
    for url in optional.into_iter().flatten().chain([&metadata.jwks_uri]) {
        let is_protected = url.scheme() == "https" || (is_local(url) && is_local(location));
        if !is_protected {
            return Err(OidcError::InvalidUrl(http::excerpt(url.as_str())));
        }
    }
    Ok(())
}

/// Returns whether a URL is plain HTTP to this machine.
fn is_local(url: &Url) -> bool {
    let is_loopback = url.host().is_some_and(|host| match host {
        Host::Domain(name) => name == "localhost",
        Host::Ipv4(address) => address.is_loopback(),
        Host::Ipv6(address) => address.is_loopback(),
    });
    url.scheme() == "http" && is_loopback
}

/// Returns the public signing keys of a key set. RFC 7517, section 5, asks to ignore those of unknown types.
fn signing_keys(set: &Value) -> Vec<(Option<String>, DecodingKey)> {
    let listed = set["keys"].as_array().into_iter().flatten();
    listed
        .filter(|key| key["use"].is_null() || key["use"] == "sig")
        .filter_map(|key| serde_json::from_value::<Jwk>(key.clone()).ok())
        .filter_map(|key| Some((key.common.key_id.clone(), DecodingKey::from_jwk(&key).ok()?)))
        .filter(|(_, key)| key.family() != AlgorithmFamily::Hmac)
        .take(KEYS_MAX)
        .collect()
}
