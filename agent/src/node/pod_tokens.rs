//! Requests and renews the service account tokens of the pods on this node.
//!
//! **Invariant:** a token is kept until its successor has arrived, and is never written to a disk. A restarted agent requests new ones,
//! while the pods' volumes keep the old ones.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use gantry_model::assignment::ReplicaAssignment;
use gantry_model::spec::TokenProjection;
use gantry_model::{ApiError, Bytes64, DurationMs, ErrorCode, ReplicaId, Timestamp};
use gantry_proto::Convert;
use gantry_proto::internal::session_client::SessionClient;
use gantry_proto::internal::{IssuePodTokenReply, IssuePodTokenRequest};
use gantry_rpc::{Idempotency, ServerPool, WithLimits};
use tokio::sync::watch;
use tonic::Status;
use tonic::transport::Channel;

use crate::host::clock::Clock;
use crate::node::cluster_view::ClusterView;
use crate::node::outbox::StatusOutbox;

/// How long one server may take. The start of a pod waits for it, so one that hangs is soon passed over.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// How long the start of a container waits for the first tokens before its status reports their absence.
const FIRST_REQUEST_WAIT: Duration = Duration::from_secs(10);

/// The delay after a failed request, which doubles up to the maximum.
const RETRY_DELAY_MIN: DurationMs = DurationMs(500);
const RETRY_DELAY_MAX: DurationMs = DurationMs::secs(10);

/// The tokens of one pod.
pub(crate) type Tokens = BTreeMap<TokenProjection, Token>;

/// The tokens of all pods. The default has no servers to request any from.
#[derive(Default)]
pub struct PodTokens {
    servers: Option<ServerPool>,
    by_pod: watch::Sender<BTreeMap<ReplicaId, Arc<Tokens>>>,
}

/// A token and the schedule of its renewal.
#[derive(Clone)]
pub(crate) struct Token {
    /// The latest token, or why there has been none.
    pub(crate) content: Result<Bytes64, TokenError>,
    renew_at: Timestamp,
    /// The delay after the last request if that has to be repeated, or else zero.
    retry_delay: DurationMs,
    /// The pod's CA certificates at the last request. A rotation of the CA ends the tokens that the old root has signed.
    ca_certificate: String,
}

/// A failed request for a token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("failed to get a service account token: {}: {}", .0.object, .0.reason)]
pub(crate) struct TokenError(ApiError);

impl PodTokens {
    /// Creates an empty set.
    pub(crate) fn new(servers: ServerPool) -> Self {
        Self {
            servers: Some(servers),
            ..Self::default()
        }
    }

    /// Returns the tokens of a pod.
    pub(crate) fn of(&self, pod: ReplicaId) -> Arc<Tokens> {
        self.by_pod.borrow().get(&pod).cloned().unwrap_or_default()
    }

    /// Waits until the tokens of a pod have been requested once, but at most for [`FIRST_REQUEST_WAIT`].
    pub(crate) async fn wait_for_first(&self, pod: ReplicaId) {
        let mut changes = self.by_pod.subscribe();
        let requested = async { changes.wait_for(|by_pod| by_pod.contains_key(&pod)).await.is_ok() };
        let _ = tokio::time::timeout(FIRST_REQUEST_WAIT, requested).await;
    }

    /// Requests the tokens of a pod that are missing or due. Returns when the next one is due; `None` if the pod has no tokens.
    pub(crate) async fn renew(
        &self,
        item: &ReplicaAssignment,
        view: &ArcSwap<ClusterView>,
        clock: &Clock,
        outbox: &StatusOutbox,
    ) -> Option<Timestamp> {
        let assigned = view.load().pod(item.id).cloned();
        let assigned = assigned.or_else(|| item.pod.clone()).unwrap_or_default();
        let mut tokens = Tokens::clone(&self.of(item.id));
        let mut is_changed = false;
        for projection in item.spec.template.tokens() {
            let previous = tokens.get(projection);
            if previous.is_some_and(|token| !token.is_due(clock.now(), &assigned.ca_certificate)) {
                continue;
            }
            let reply = self.request(item.id, projection).await;
            // The status of a container explains why it has no token, and an outage of the servers is no news.
            if let Err(error) = &reply
                && error.code == ErrorCode::NotFound
                && previous.is_some_and(|token| token.retry_delay == DurationMs::ZERO)
            {
                outbox.warn(item.id, TokenError(error.clone()).to_string());
            }
            let token = Token::after(previous, reply, clock.now(), &assigned.ca_certificate);
            tokens.insert(projection.clone(), token);
            is_changed = true;
        }
        let renew_at = tokens.values().map(|token| token.renew_at).min();
        if is_changed {
            self.by_pod
                .send_modify(|by_pod| drop(by_pod.insert(item.id, Arc::new(tokens))));
        }
        renew_at
    }

    /// Forgets the tokens of a pod that has ended.
    pub(crate) fn forget(&self, pod: ReplicaId) {
        self.by_pod.send_if_modified(|by_pod| by_pod.remove(&pod).is_some());
    }

    async fn request(&self, pod: ReplicaId, projection: &TokenProjection) -> Result<IssuePodTokenReply, ApiError> {
        let no_servers = || ApiError::unavailable("cluster", "no server address is known");
        let servers = self.servers.as_ref().ok_or_else(no_servers)?;
        let call = |channel: Channel| {
            let request = IssuePodTokenRequest {
                replica_id: pod.to_string(),
                projection: projection.to_proto(),
                docker_socket: false,
            };
            async move {
                let mut client = SessionClient::new(channel).with_limits();
                let response = tokio::time::timeout(REQUEST_TIMEOUT, client.issue_pod_token(request)).await;
                response.unwrap_or_else(|_| Err(Status::unavailable("no response in time")))
            }
        };
        servers.call(Idempotency::Idempotent, call).await
    }
}

impl Token {
    /// Returns the successor of `previous` after a request.
    fn after(
        previous: Option<&Self>,
        reply: Result<IssuePodTokenReply, ApiError>,
        now: Timestamp,
        ca_certificate: &str,
    ) -> Self {
        let last_delay = previous.map_or(DurationMs::ZERO, |token| token.retry_delay);
        let retry_delay = last_delay.doubled(1).clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        // A server that lags behind a rotation has signed with the old root.
        let current = reply
            .as_ref()
            .ok()
            .filter(|reply| reply.ca_certificate == ca_certificate);
        let renew_after = current.map(|reply| DurationMs(reply.renew_after_ms));
        let content = match (reply, previous.map(|token| &token.content)) {
            (Ok(reply), _) => Ok(Bytes64(reply.token.into_bytes())),
            (Err(_), Some(Ok(kept))) => Ok(kept.clone()),
            (Err(error), Some(Err(_)) | None) => Err(TokenError(error)),
        };
        Self {
            content,
            renew_at: now.after(renew_after.unwrap_or(retry_delay)),
            retry_delay: renew_after.map_or(retry_delay, |_| DurationMs::ZERO),
            ca_certificate: ca_certificate.to_string(),
        }
    }

    fn is_due(&self, now: Timestamp, ca_certificate: &str) -> bool {
        now >= self.renew_at || self.ca_certificate != ca_certificate
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn issued(token: &str, ca_certificate: &str) -> IssuePodTokenReply {
        IssuePodTokenReply {
            token: token.to_string(),
            renew_after_ms: 60_000,
            ca_certificate: ca_certificate.to_string(),
        }
    }

    #[test]
    fn a_token_is_kept_through_an_outage_and_replaced_after_a_rotation() {
        let outage = || Err(ApiError::unavailable("server", "is unreachable"));
        let missing = Token::after(None, outage(), Timestamp(0), "old");
        assert!(
            missing
                .content
                .as_ref()
                .unwrap_err()
                .to_string()
                .contains("is unreachable")
        );

        let mut token = Token::after(Some(&missing), Ok(issued("first", "old")), Timestamp(0), "old");
        assert!(!token.is_due(Timestamp(59_999), "old") && token.is_due(Timestamp(60_000), "old"));
        assert!(token.is_due(Timestamp(0), "new"));
        for delay_ms in [500, 1000, 2000, 4000, 8000, 10_000, 10_000] {
            token = Token::after(Some(&token), outage(), Timestamp(0), "old");
            assert_eq!(token.content, Ok(Bytes64(b"first".to_vec())));
            assert_eq!(token.renew_at, Timestamp(delay_ms));
        }

        let stale = Token::after(None, Ok(issued("second", "old")), Timestamp(0), "new");
        assert_eq!(stale.renew_at, Timestamp(500));
    }
}
