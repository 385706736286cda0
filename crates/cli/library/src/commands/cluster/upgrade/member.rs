//! Upgrades one server or agent, and waits for the outcome.

use std::time::Duration;

use gantry_client::{Client, stream_error};
use gantry_env::{Env, System};
use gantry_model::{ApiError, DurationMs, ErrorCode};
use gantry_proto::api::upgrade_client::UpgradeClient;
use gantry_proto::api::{StartUpgradeRequest, UpgradeOptions, UpgradeStatus, UpgradeStatusRequest};
use gantry_rpc::CALL_TIMEOUT;

use super::package::Binary;
use crate::output;

pub const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The time for a member to stop twice, besides its two starts.
const STOPS_MS: u64 = 60_000;
const PART_BYTES: usize = 256 << 10;

/// A server or an agent.
#[derive(Clone)]
pub struct Member {
    pub client: Client,
    /// `server/ID` or `node/NAME`.
    pub id: String,
    /// The member in messages.
    pub object: String,
    /// How long it may take to become ready.
    pub timeout: DurationMs,
}

/// Returns whether a member runs the binary, and would after a restart.
pub fn has_binary(status: &UpgradeStatus, binary: &Binary) -> bool {
    status.digest == binary.digest && status.installed
}

impl Member {
    /// Checks that the member accepts the key and the release of a binary.
    pub async fn check(&self, binary: &Binary) -> Result<(), ApiError> {
        self.status(Some(binary.signature.clone())).await.map(drop)
    }

    async fn status(&self, signature: Option<String>) -> Result<UpgradeStatus, ApiError> {
        let mut upgrade = UpgradeClient::new(self.client.channel().await?);
        let call = upgrade.get_upgrade_status(UpgradeStatusRequest {
            member: self.id.clone(),
            signature,
        });
        match tokio::time::timeout(CALL_TIMEOUT, call).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(stream_error(&status)),
            Err(_) => Err(ApiError::new(
                ErrorCode::Timeout,
                self.object.as_str(),
                "does not respond",
            )),
        }
    }

    /// Waits until the member is ready and no upgrade is in progress, which an interrupted command may have started.
    pub async fn settled(&self) -> Result<UpgradeStatus, ApiError> {
        let deadline = System.monotonic().0 + 2 * self.timeout.0 + STOPS_MS;
        loop {
            let reason = match self.status(None).await {
                Ok(status) if status.in_progress => "its upgrade is still in progress".to_string(),
                Ok(status) if status.ready || !status.refusal.is_empty() => return Ok(status),
                Ok(_) => "it has no connection to a leader".to_string(),
                Err(error) if is_transient(&error) => error.reason,
                Err(error) => return Err(error),
            };
            if System.monotonic().0 > deadline {
                let error = ApiError::new(
                    ErrorCode::Timeout,
                    self.object.as_str(),
                    format!("is not ready: {reason}"),
                );
                return Err(error.hint("read its log, repair or remove it, and run the command again to resume"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Upgrades the member, unless it has the binary and `force` is not set.
    pub async fn upgrade(self, binary: Binary, force: bool) -> Result<(), ApiError> {
        let before = self.settled().await?;
        if has_binary(&before, &binary) && !force {
            return Ok(());
        }
        output::note(&format!("{}: upgrading", self.object));
        self.start(&binary).await?;
        let after = self.settled().await?;
        if !after.failure.is_empty() || after.digest != binary.digest {
            let reason = match after.failure.as_str() {
                "" => format!("restarted with another binary, {}", after.digest),
                failure => format!("was rolled back: {failure}"),
            };
            return Err(ApiError::conflict(self.object, reason)
                .hint("its log has the output of the new binary; run the command again to resume"));
        }
        output::note(&format!(
            "{}: upgraded from {} to {}",
            self.object, before.release, after.release
        ));
        Ok(())
    }

    /// Starts the upgrade, and waits for an election, or a cluster that cannot spare the member yet.
    async fn start(&self, binary: &Binary) -> Result<(), ApiError> {
        let deadline = System.monotonic().0 + self.timeout.0;
        let mut from_server = true;
        loop {
            let may_pass = |error: &ApiError| error.code == ErrorCode::Conflict || is_transient(error);
            match self.send(binary, from_server).await {
                Err(error) if error.code == ErrorCode::NotFound && from_server => from_server = false,
                Err(error) if may_pass(&error) && System.monotonic().0 < deadline => {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                outcome => return outcome,
            }
        }
    }

    async fn send(&self, binary: &Binary, from_server: bool) -> Result<(), ApiError> {
        let options = UpgradeOptions {
            member: self.id.clone(),
            digest: binary.digest.clone(),
            timeout_ms: self.timeout.0,
            from_server,
            cluster_version: 0,
            signature: binary.signature.clone(),
        };
        let mut messages = vec![StartUpgradeRequest {
            options: Some(options),
            ..StartUpgradeRequest::default()
        }];
        if !from_server {
            messages.extend(binary.content.chunks(PART_BYTES).map(|part| StartUpgradeRequest {
                options: None,
                data: binary.content.slice_ref(part),
            }));
        }
        let mut upgrade = UpgradeClient::new(self.client.channel().await?);
        let response = upgrade.start_upgrade(tokio_stream::iter(messages)).await;
        response.map(drop).map_err(|status| stream_error(&status))
    }
}

/// Returns whether a restarting member or an election can cause the error.
pub fn is_transient(error: &ApiError) -> bool {
    matches!(error.code, ErrorCode::Unavailable | ErrorCode::Timeout)
}
