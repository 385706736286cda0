//! What a server remembers of the issuers of ID tokens. `oidc` fills it.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use gantry_dialer::HttpClient;
use gantry_model::DurationMs;
use gantry_model::sign_in::Issuer;
use gantry_model::token_bucket::{Charge, TokenBucket};
use http_body_util::Full;
use hyper::StatusCode;
use jsonwebtoken::DecodingKey;
use serde::Deserialize;
use url::Url;

/// Only admins name issuers. This bounds what remains of those that they have removed.
const ISSUERS_MAX: usize = 256;

/// Source addresses share this many token buckets, which bounds both the memory and the total rate.
const BUCKETS: u64 = 64;

/// The time in which a bucket gains a token. Twenty users behind one address can then wait in the device flow.
const TOKEN_INTERVAL_MS: u64 = 250;

/// The size of a bucket.
const BURST: u64 = 100;

/// How long usable keys are not fetched after a failure, so that few requests wait for an issuer that hangs.
const RETRY_AFTER: DurationMs = DurationMs::secs(60);

/// The issuers that this server has contacted, and how often anonymous callers have made it do so.
#[derive(Default)]
pub struct Issuers {
    cached: Mutex<BTreeMap<Issuer, Arc<CachedIssuer>>>,
    /// By the hash of the source address; in milliseconds.
    buckets: Mutex<BTreeMap<u64, TokenBucket>>,
    hasher: RandomState,
}

/// The cache of one issuer.
#[derive(Default)]
pub struct CachedIssuer {
    /// The result of the last successful fetch.
    pub discovery: ArcSwapOption<Discovery>,
    /// The monotonic time at which the last fetch has failed, and why; `None` after a success.
    pub failure: ArcSwapOption<(DurationMs, OidcError)>,
    /// The monotonic time at which the next fetch may start. Locked during a fetch, so that only one runs.
    pub next_fetch_at: tokio::sync::Mutex<DurationMs>,
}

/// The configuration and keys of an issuer.
pub struct Discovery {
    pub metadata: Metadata,
    /// The public signing keys, each with its `kid`.
    pub keys: Vec<(Option<String>, DecodingKey)>,
    /// A client that trusts the issuer's CAs.
    pub client: HttpClient<Full<Bytes>>,
    /// The monotonic time at which the fetch started.
    pub fetched_at: DurationMs,
}

/// The document of OpenID Connect Discovery 1.0, section 3. The issuers of CI systems have no endpoint but that of their keys.
#[derive(Deserialize)]
pub struct Metadata {
    pub issuer: String,
    pub jwks_uri: Url,
    pub authorization_endpoint: Option<Url>,
    pub token_endpoint: Option<Url>,
    pub userinfo_endpoint: Option<Url>,
    pub device_authorization_endpoint: Option<Url>,
    pub scopes_supported: Option<Vec<String>>,
    pub claims_supported: Option<Vec<String>>,
    pub code_challenge_methods_supported: Option<Vec<String>>,
    pub token_endpoint_auth_methods_supported: Option<Vec<String>>,
}

/// Why an issuer has not vouched for a caller. No variant holds a token.
#[derive(Debug, Clone, thiserror::Error)]
pub enum OidcError {
    #[error("invalid URL {0:?}: expected https://HOST[/PATH], or http:// with a loopback address")]
    InvalidUrl(String),
    #[error("the CA file has no certificate in PEM form")]
    InvalidCa,
    #[error("failed to request {url}: {reason}")]
    Request { url: String, reason: String },
    #[error("{url} has responded with {status}")]
    Status { url: String, status: StatusCode },
    #[error("invalid response from {url}: {reason}")]
    InvalidResponse { url: String, reason: String },
    #[error("the issuer calls itself {0:?}, and the URL must be exactly that")]
    OtherIssuer(String),
    #[error("the issuer publishes no RSA, ECDSA or Ed25519 signing key")]
    NoKeys,
    #[error("the provider's discovery document has no {0}")]
    NoEndpoint(&'static str),
    #[error("the provider has refused the request with {code:?}: {description:?}")]
    Refused { code: String, description: String },
    #[error("the token is malformed, or its algorithm is not one of RSA, ECDSA and Ed25519")]
    Algorithm,
    #[error("the token's signature is by none of the issuer's current keys")]
    Signature,
    #[error("the token has expired")]
    Expired,
    #[error("the token is not valid yet; compare the clocks of the servers and the issuer")]
    NotYetValid,
    #[error("the token's issuer is {0}, which is not the configured one")]
    Issuer(String),
    #[error("the token's audience is {found}, not {expected:?}")]
    Audience { found: String, expected: String },
    #[error("the claim {0:?} is missing or invalid")]
    Claim(String),
    #[error("the provider has not verified the email address")]
    UnverifiedEmail,
    #[error("the {0} belongs to another sign-in")]
    Mismatch(&'static str),
}

impl OidcError {
    /// Returns whether the issuer has given no usable answer, so that the caller may not be at fault.
    pub const fn is_outage(&self) -> bool {
        matches!(
            self,
            Self::Request { .. } | Self::Status { .. } | Self::InvalidResponse { .. }
        )
    }

    /// Returns the error code of RFC 6749 with which the provider has answered.
    pub fn code(&self) -> Option<&str> {
        let Self::Refused { code, .. } = self else { return None };
        Some(code)
    }
}

impl CachedIssuer {
    /// Returns whether the last fetch has failed, and the next is running or not yet due. A running fetch alone is no outage, because
    /// the holder of a withdrawn key can start one.
    pub fn is_failing(&self, monotonic: DurationMs) -> bool {
        let failure = self.failure.load_full();
        failure.is_some_and(|failure| monotonic < failure.0 + RETRY_AFTER || self.next_fetch_at.try_lock().is_err())
    }
}

impl Issuers {
    /// Returns the cache of an issuer, which starts empty.
    pub fn of(&self, issuer: &Issuer) -> Arc<CachedIssuer> {
        let mut cached = self.cached.lock().unwrap_or_else(PoisonError::into_inner);
        if cached.len() > ISSUERS_MAX {
            cached.clear();
        }
        cached.entry(issuer.clone()).or_default().clone()
    }

    /// Takes a token from the bucket of an address, and returns whether there was one. An IPv6 host can use a whole /64.
    pub fn admit(&self, source: IpAddr, monotonic: DurationMs) -> bool {
        let network = match source.to_canonical() {
            IpAddr::V4(address) => u128::from(address.to_bits()),
            IpAddr::V6(address) => address.to_bits() >> 64,
        };
        let mut buckets = self.buckets.lock().unwrap_or_else(PoisonError::into_inner);
        let bucket = buckets.entry(self.hasher.hash_one(network) % BUCKETS).or_default();
        let token = Charge::one_token(TOKEN_INTERVAL_MS, BURST);
        bucket.take(token, monotonic.0).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_running_fetch_allows_stale_keys_only_after_a_failure() {
        let cached = CachedIssuer::default();
        let fetch = cached.next_fetch_at.try_lock().unwrap();
        assert!(!cached.is_failing(RETRY_AFTER));
        cached.failure.store(Some(Arc::new((DurationMs(0), OidcError::NoKeys))));
        assert!(cached.is_failing(RETRY_AFTER));
        drop(fetch);
        assert!(cached.is_failing(DurationMs(1)));
        assert!(!cached.is_failing(RETRY_AFTER));
    }

    #[test]
    fn the_addresses_of_one_ipv6_network_share_a_burst() {
        let issuers = Issuers::default();
        let admit = |host: u16, ms| issuers.admit(IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, host]), DurationMs(ms));
        assert_eq!((0..500).filter(|host| admit(*host, 0)).count(), 100);
        assert_eq!((0..500).filter(|host| admit(*host, 1000)).count(), 4);
    }
}
