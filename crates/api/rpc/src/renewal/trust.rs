//! A member's part in a CA rotation: it stores the trusted roots, renews, and reports its issuer. See `docs/design/keys.md`.

use std::path::Path;
use std::time::Duration;

use gantry_env::{Backoff, Env};
use gantry_model::ApiError;
use gantry_pki::KeyRequest;
use gantry_proto::api::enrollment_client::EnrollmentClient;
use gantry_proto::api::keys_client::KeysClient;
use gantry_proto::api::{EnrollReply, RenewRequest, SyncTrustReply, SyncTrustRequest};

use super::{accept, activate};
use crate::{Credentials, Idempotency, ServerPool, WithLimits};

const RETRY_DELAY_MIN: Duration = Duration::from_millis(500);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(15);

/// One round renews and the next reports it. A third covers a step that the rotation takes in between.
const ROUNDS_MAX: usize = 3;

/// The cluster CA as a member reaches it: through a server, or in its own process.
#[tonic::async_trait]
pub trait Authority: Sync {
    /// Signs a certificate request of this member.
    async fn renew(&self, csr_der: Vec<u8>) -> Result<EnrollReply, ApiError>;

    /// Reports the issuer of this member's stored certificate, and returns what the member must trust.
    async fn sync(&self, issuer: String) -> Result<SyncTrustReply, ApiError>;
}

#[tonic::async_trait]
impl Authority for ServerPool {
    async fn renew(&self, csr_der: Vec<u8>) -> Result<EnrollReply, ApiError> {
        let request = RenewRequest {
            csr_der: csr_der.into(),
        };
        let renewing = self.call(Idempotency::Idempotent, |channel| {
            let request = request.clone();
            async move { EnrollmentClient::new(channel).with_limits().renew(request).await }
        });
        renewing.await
    }

    async fn sync(&self, issuer: String) -> Result<SyncTrustReply, ApiError> {
        let syncing = self.call(Idempotency::Idempotent, |channel| {
            let request = SyncTrustRequest { issuer: issuer.clone() };
            async move { KeysClient::new(channel).sync_trust(request).await }
        });
        syncing.await
    }
}

/// Runs [`sync_trust`] after each step of a CA rotation that is announced to this process. Never returns.
pub async fn follow_ca(credentials: &Credentials, dir: &Path, authority: &dyn Authority, env: &dyn Env) {
    let mut announced = credentials.revocations().ca_generation();
    announced.mark_changed();
    while announced.changed().await.is_ok() {
        let was_rotated = *announced.borrow_and_update() > 0;
        let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        while was_rotated && let Err(error) = sync_trust(credentials, dir, authority).await {
            tracing::warn!(%error, "failed to follow the CA rotation; retrying");
            tokio::time::sleep(backoff.next_delay(env)).await;
        }
    }
}

/// Stores the cluster's roots, and a certificate of the root that signs for this role. The issuer is reported only once it is stored.
///
/// # Errors
/// Fails if the cluster is unreachable or the identity cannot be saved. The active identity stays usable.
pub async fn sync_trust(credentials: &Credentials, dir: &Path, authority: &dyn Authority) -> Result<(), ApiError> {
    let _updating = credentials.lock().await;
    for _ in 0..ROUNDS_MAX {
        let identity = credentials.identity();
        let issuer = identity.issuer()?.to_string();
        let trust = authority.sync(issuer.clone()).await?;
        if trust.signer == issuer {
            let changed = identity.with_roots(&trust.ca_pem)?;
            if changed.roots()? != identity.roots()? {
                activate(credentials, dir, changed).await?;
            }
            return Ok(());
        }
        let request = KeyRequest::generate()?;
        let reply = authority.renew(request.csr_der.clone()).await?;
        accept(credentials, dir, request, reply).await?;
    }
    Err(ApiError::conflict("cluster CA", "changed during every renewal").hint("try again"))
}
