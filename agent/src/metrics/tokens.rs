//! Authorizes the bearer tokens of scrapes. An agent knows no users, so it asks a server and remembers the answer.
//!
//! **Invariant:** an answer outlives [`FRESH`] only while no server responds, and never outlives its token.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use gantry_env::{Env, System};
use gantry_model::{DurationMs, Timestamp};
use gantry_proto::internal::session_client::SessionClient;
use gantry_proto::internal::{AuthorizeScrapeReply, AuthorizeScrapeRequest};
use gantry_rpc::task;
use gantry_rpc::{Idempotency, ServerPool};
use gantry_telemetry::{Refusal, Visibility};
use hyper::HeaderMap;
use hyper::header::AUTHORIZATION;
use sha2::{Digest, Sha256};
use tokio::sync::Semaphore;
use tonic::transport::Channel;

/// How long an answer is used without asking again, which is how late a revocation takes effect.
const FRESH: DurationMs = DurationMs::secs(60);

/// How long an answer is used while no server responds.
const STALE_MAX: DurationMs = DurationMs::secs(24 * 3600);

/// How long a scrape with a stale answer waits for a new one; well below Prometheus's default timeout of 10 s.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);

/// Concurrent requests to servers, for known and for unknown tokens each. Any client can cause the latter.
const REVIEWS_MAX: usize = 4;

/// Maximum number of remembered tokens. Others are reviewed on every scrape.
const TOKENS_MAX: usize = 1024;

/// A longer token is not sent to a server. That of a pod has about 1 KiB.
const TOKEN_BYTES_MAX: usize = 16 << 10;

/// The digest of a token, and the resources that it was reviewed for.
type Key = ([u8; 32], &'static [&'static str]);

/// The tokens that servers have accepted.
pub(super) struct TokenCache {
    servers: ServerPool,
    grants: Mutex<HashMap<Key, Grant>>,
    refreshes: Arc<Semaphore>,
    first_reviews: Arc<Semaphore>,
}

#[derive(Debug, Clone)]
struct Grant {
    visibility: Visibility,
    expires_at: Timestamp,
    /// On the monotonic clock.
    reviewed_at: DurationMs,
}

impl TokenCache {
    pub(super) fn new(servers: ServerPool) -> Self {
        Self {
            servers,
            grants: Mutex::default(),
            refreshes: Arc::new(Semaphore::new(REVIEWS_MAX)),
            first_reviews: Arc::new(Semaphore::new(REVIEWS_MAX)),
        }
    }

    /// Returns what the token of a request may read. It must allow getting one of the Kubernetes `resources` of this node or, without
    /// any, Gantry's metrics.
    pub(super) async fn authorize(
        self: &Arc<Self>,
        headers: &HeaderMap,
        resources: &'static [&'static str],
    ) -> Result<Visibility, Refusal> {
        let header = headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok());
        let secret = match header.and_then(|header| header.split_once(' ')) {
            Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") && token.len() <= TOKEN_BYTES_MAX => {
                token.trim().to_string()
            }
            _ => return Err(Refusal::unauthenticated()),
        };
        let key: Key = (Sha256::digest(&secret).into(), resources);
        let now = System.now();
        let monotonic = System.monotonic();
        let known = self.grants().get(&key).cloned();
        let Some(known) = known.filter(|grant| grant.is_within(STALE_MAX, now, monotonic)) else {
            return self.review(&self.first_reviews, key, secret).await;
        };
        if known.is_within(FRESH, now, monotonic) {
            return Ok(known.visibility);
        }
        match tokio::time::timeout(REFRESH_TIMEOUT, self.review(&self.refreshes, key, secret)).await {
            Ok(Err(Refusal::Unavailable(_))) | Err(_) => Ok(known.visibility),
            Ok(reviewed) => reviewed,
        }
    }

    /// Asks the servers in a task of its own, so that a denial is remembered even if the scrape has stopped waiting.
    async fn review(
        self: &Arc<Self>,
        permits: &Arc<Semaphore>,
        key: Key,
        token: String,
    ) -> Result<Visibility, Refusal> {
        let Ok(permit) = Arc::clone(permits).try_acquire_owned() else {
            return Err(unavailable("too many tokens are being verified"));
        };
        let cache = Arc::clone(self);
        let task = task::spawn(async move {
            let _permit = permit;
            let call = |channel: Channel| {
                let request = AuthorizeScrapeRequest {
                    token: token.clone(),
                    resources: key.1.iter().map(ToString::to_string).collect(),
                };
                async move { SessionClient::new(channel).authorize_scrape(request).await }
            };
            match cache.servers.call(Idempotency::Idempotent, call).await {
                Ok(reply) => cache.remember(key, reply),
                Err(error) => {
                    tracing::debug!(%error, "failed to verify the token of a scrape");
                    Err(unavailable("no server has verified the token"))
                }
            }
        });
        task.await.unwrap_or_else(|_| Err(unavailable("the agent is stopping")))
    }

    fn remember(&self, key: Key, reply: AuthorizeScrapeReply) -> Result<Visibility, Refusal> {
        let now = System.now();
        let monotonic = System.monotonic();
        let mut grants = self.grants();
        grants.remove(&key);
        let grant = Grant::of(reply, monotonic)?;
        grants.retain(|_, other| other.is_within(STALE_MAX, now, monotonic));
        if grants.len() < TOKENS_MAX {
            grants.insert(key, grant.clone());
        }
        Ok(grant.visibility)
    }

    fn grants(&self) -> MutexGuard<'_, HashMap<Key, Grant>> {
        self.grants.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Grant {
    fn of(reply: AuthorizeScrapeReply, reviewed_at: DurationMs) -> Result<Self, Refusal> {
        let visibility = if reply.cluster_wide {
            Visibility::Cluster
        } else if !reply.namespaces.is_empty() {
            Visibility::Namespaces(reply.namespaces.iter().filter_map(|name| name.parse().ok()).collect())
        } else if reply.denial.is_empty() {
            return Err(Refusal::unauthenticated());
        } else {
            return Err(Refusal::Forbidden(reply.denial));
        };
        Ok(Self {
            visibility,
            expires_at: Timestamp(reply.expires_at_ms),
            reviewed_at,
        })
    }

    fn is_within(&self, age_max: DurationMs, now: Timestamp, monotonic: DurationMs) -> bool {
        now < self.expires_at && monotonic < self.reviewed_at + age_max
    }
}

fn unavailable(reason: &str) -> Refusal {
    Refusal::Unavailable(format!("{reason}; try again later"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_reply_grants_nothing() {
        let refusal = Grant::of(AuthorizeScrapeReply::default(), DurationMs(0)).unwrap_err();
        assert_eq!(refusal, Refusal::unauthenticated());
    }

    #[test]
    fn grant_ends_with_its_age_limit_or_its_token() {
        let reply = AuthorizeScrapeReply {
            namespaces: vec!["shop".to_string()],
            expires_at_ms: 5_000,
            ..AuthorizeScrapeReply::default()
        };
        let grant = Grant::of(reply, DurationMs(100)).unwrap();
        assert!(grant.visibility.includes("shop") && !grant.visibility.includes("bank"));
        assert!(grant.is_within(FRESH, Timestamp(4_999), FRESH));
        assert!(!grant.is_within(FRESH, Timestamp(4_999), FRESH + DurationMs(100)));
        assert!(!grant.is_within(STALE_MAX, Timestamp(5_000), DurationMs(100)));
    }
}
