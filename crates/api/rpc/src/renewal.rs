//! Online certificate renewal, well before expiry.

mod trust;

use std::path::Path;
use std::time::Duration;

use gantry_env::{Env, System};
use gantry_model::{ApiError, DurationMs, Timestamp};
use gantry_pki::{Identity, KeyRequest, renew_at};
use gantry_proto::api::EnrollReply;
use tokio_util::sync::CancellationToken;

pub use self::trust::{Authority, follow_ca, sync_trust};
use crate::Credentials;

/// Delay after a failed renewal. With half of the lifetime left at the first attempt, there is time for thousands of
/// retries.
pub const RETRY_DELAY: Duration = Duration::from_secs(60);

/// Maximum interval between clock checks. The clock may jump, and timers stop while a machine is suspended.
const CLOCK_CHECK_MAX: Duration = Duration::from_secs(5);

/// Renews the credentials repeatedly until shutdown. Each renewal generates a new key, saves it to `dir` and
/// activates it immediately.
///
/// `renew` gets the CSR (DER) signed: an agent calls a server, and a server uses its own CA.
pub async fn run<F, Fut>(credentials: Credentials, dir: &Path, renew: F, env: &dyn Env, shutdown: CancellationToken)
where
    F: Fn(Vec<u8>) -> Fut,
    Fut: Future<Output = Result<EnrollReply, ApiError>>,
{
    loop {
        let due = match due(&credentials, env) {
            Ok(due) => due,
            Err(error) => return tracing::error!(%error, "failed to schedule certificate renewal"),
        };
        if shutdown
            .run_until_cancelled(wait_until(due, &credentials, env))
            .await
            .is_none()
        {
            return;
        }
        let Some(outcome) = shutdown
            .run_until_cancelled(renew_once(&credentials, dir, &renew))
            .await
        else {
            return;
        };
        match outcome {
            Ok(()) => {
                tracing::info!(identity = ?credentials.identity(), "certificate renewed");
                // On a machine whose clock is ahead, a new certificate may be due at once.
                if self::due(&credentials, env).is_ok_and(|due| due > env.now()) {
                    continue;
                }
            }
            Err(error) => {
                tracing::warn!(%error, retry_s = RETRY_DELAY.as_secs(), "failed to renew the certificate")
            }
        }
        if shutdown
            .run_until_cancelled(tokio::time::sleep(RETRY_DELAY))
            .await
            .is_none()
        {
            return;
        }
    }
}

fn due(credentials: &Credentials, env: &dyn Env) -> Result<Timestamp, ApiError> {
    let peer = credentials.identity().peer()?;
    Ok(renew_at(peer.not_before, peer.not_after, env.random_u64()))
}

/// Also returns if the certificate is not valid yet, because it was issued while a clock was ahead.
async fn wait_until(due: Timestamp, credentials: &Credentials, env: &dyn Env) {
    let not_before = credentials
        .identity()
        .peer()
        .map_or(Timestamp(0), |peer| peer.not_before);
    loop {
        let left = due.since(env.now());
        if left == DurationMs::ZERO || env.now() < not_before {
            return;
        }
        tokio::time::sleep(left.to_std().min(CLOCK_CHECK_MAX)).await;
    }
}

/// Renews once: generates a key, obtains a certificate, saves both and activates them.
///
/// # Errors
/// Fails if the certificate is not issued, is unusable or cannot be saved. The old one then stays active.
pub async fn renew_once<F, Fut>(credentials: &Credentials, dir: &Path, renew: &F) -> Result<(), ApiError>
where
    F: Fn(Vec<u8>) -> Fut,
    Fut: Future<Output = Result<EnrollReply, ApiError>>,
{
    let _updating = credentials.lock().await;
    let request = KeyRequest::generate()?;
    let reply = renew(request.csr_der.clone()).await?;
    accept(credentials, dir, request, reply).await
}

async fn accept(
    credentials: &Credentials,
    dir: &Path,
    request: KeyRequest,
    reply: EnrollReply,
) -> Result<(), ApiError> {
    let identity = request.into_identity(&reply.certificate_pem, &reply.ca_pem)?;
    if !identity.peer()?.is_valid_at(System.now()) {
        let reason = "is not valid by this machine's clock, so the previous one stays in use";
        let error = ApiError::invalid("new certificate", reason);
        return Err(error.hint("correct the clock of this machine or of the servers; see `gantry doctor`"));
    }
    activate(credentials, dir, identity).await
}

/// Stores the active identity again, after the way in which it is stored has changed.
///
/// # Errors
/// Fails on an I/O error.
pub async fn save_again(credentials: &Credentials, dir: &Path) -> Result<(), ApiError> {
    let _updating = credentials.lock().await;
    save(credentials, dir, Identity::clone(&credentials.identity())).await
}

async fn save(credentials: &Credentials, dir: &Path, identity: Identity) -> Result<(), ApiError> {
    let credentials = credentials.clone();
    let dir = dir.to_path_buf();
    tokio::task::spawn_blocking(move || credentials.save(&identity, &dir))
        .await
        .map_err(|error| ApiError::internal("identity", error.to_string()))?
}

async fn activate(credentials: &Credentials, dir: &Path, identity: Identity) -> Result<(), ApiError> {
    // Save first, so that a crash in between leaves the new identity on disk instead of the old one.
    save(credentials, dir, identity.clone()).await?;
    credentials.replace(identity)?;
    Ok(())
}
