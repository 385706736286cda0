//! A server's part in key rotation: it unlocks its data directory, and makes its files follow the cluster record.
//! See `docs/design/keys.md`.
//!
//! **Invariant:** only [`LocalKeys::follow`] rotates the data key of a running server, so rotations never overlap.

mod identity;
mod unlock;

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use gantry_model::ApiError;
use gantry_model::object::{ClusterRecord, KeyPolicy};
use gantry_proto::api::ServerKeys;
use gantry_rpc::{Credentials, task};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub use self::identity::{export_identity, load_identity, save_identity, unusable_identity};
use self::unlock::open_unattended;
pub use self::unlock::{open, unlock};
use crate::context::Context;
use crate::membership::config::ServerConfig;
use crate::membership::init::identity_dir;

/// Minimum interval between two reads of the cluster record, so that a busy log does not wake the reader for every entry.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Delay after a failed rotation, which usually means a full disk.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// The keys of this server.
pub struct LocalKeys {
    context: Arc<Context>,
    credentials: Credentials,
    data_dir: PathBuf,
    unlock_key_file: Option<PathBuf>,
    /// Why the last rotation failed; empty if it did not.
    failure: Mutex<String>,
}

impl LocalKeys {
    /// Takes over the storage of `credentials`, so that renewed identities are encrypted too.
    pub fn new(context: Arc<Context>, credentials: Credentials, config: &ServerConfig) -> Arc<Self> {
        let keys = context.raft.keys().clone();
        let data_dir = config.data_dir.clone();
        credentials.set_writer(move |identity| save_identity(&keys, &data_dir, identity));
        Arc::new(Self {
            context,
            credentials,
            data_dir: config.data_dir.clone(),
            unlock_key_file: config.unlock_key_file.clone(),
            failure: Mutex::default(),
        })
    }

    /// Rotates the data key and announces the steps of a CA rotation, until `stop` is cancelled.
    pub async fn follow(self: Arc<Self>, stop: CancellationToken) {
        let (sender, policies) = watch::channel(None);
        tokio::select! {
            () = self.watch_cluster(sender) => {}
            () = self.rotate_on_change(policies) => {}
            () = stop.cancelled() => {}
        }
    }

    /// Describes the keys. The address is left to the caller.
    pub fn describe(&self) -> ServerKeys {
        let keys = self.context.raft.keys();
        // Read before `is_rotating`, so that a new generation is never reported as complete too early.
        let generation = keys.policy().map(|policy| policy.generation);
        let roots = self.credentials.identity().roots().unwrap_or_default();
        ServerKeys {
            id: self.context.server.to_string(),
            generation,
            rotating: keys.is_rotating(),
            failure: self.failure().clone(),
            waits_for_unlock: self.waits_for_unlock(),
            roots: roots.iter().map(ToString::to_string).collect(),
            ..ServerKeys::default()
        }
    }

    /// Returns whether this server would wait for the unlock key after a restart.
    pub fn waits_for_unlock(&self) -> bool {
        open_unattended(&self.data_dir, self.unlock_key_file.as_deref()).is_err()
    }

    async fn watch_cluster(&self, policies: watch::Sender<Option<KeyPolicy>>) {
        let mut revision = self.context.raft.revision();
        loop {
            self.publish(&policies);
            tokio::time::sleep(CHECK_INTERVAL).await;
            if revision.changed().await.is_err() {
                return;
            }
        }
    }

    fn publish(&self, policies: &watch::Sender<Option<KeyPolicy>>) {
        let state = self.context.raft.shared_state();
        let generation = state.cluster().map_or(0, |cluster| cluster.keys.ca_generation);
        self.credentials.revocations().announce_ca(generation);
        let policy = state.cluster().map(ClusterRecord::key_policy);
        policies.send_if_modified(|known| std::mem::replace(known, policy.clone()) != policy);
    }

    async fn rotate_on_change(&self, mut policies: watch::Receiver<Option<KeyPolicy>>) {
        loop {
            let policy = policies.borrow_and_update().clone();
            if let Err(error) = self.rotate(policy).await {
                tracing::warn!(%error, retry_s = RETRY_DELAY.as_secs(), "failed to rotate the data key");
                *self.failure() = error.to_string();
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
            self.failure().clear();
            if policies.changed().await.is_err() {
                return;
            }
        }
    }

    /// Starts a rotation if the policy requires one, and finishes any that was started, even before a restart.
    async fn rotate(&self, policy: Option<KeyPolicy>) -> Result<(), ApiError> {
        let raft = &self.context.raft;
        let failed = |error: std::io::Error| {
            let object = format!("data directory {}", self.data_dir.display());
            ApiError::internal(object, format!("failed to encrypt: {error}"))
                .hint("check the free space, which must hold a copy of the log and the snapshot")
        };
        if let Some(policy) = policy {
            let keys = raft.keys().clone();
            let rotated = task::spawn_blocking(move || keys.rotate(&policy)).await;
            rotated.map_err(|error| failed(error.into()))??;
        }
        if !raft.keys().is_rotating() {
            return Ok(());
        }
        gantry_rpc::renewal::save_again(&self.credentials, &identity_dir(&self.data_dir)).await?;
        raft.reencrypt().await.map_err(failed)?;
        let keys = raft.keys().clone();
        let finished = task::spawn_blocking(move || keys.finish_rotation()).await;
        finished.map_err(|error| failed(error.into()))??;
        let has_unlock_key = raft.keys().has_unlock_key();
        tracing::info!(has_unlock_key, "encrypted the data directory with a new key");
        Ok(())
    }

    fn failure(&self) -> MutexGuard<'_, String> {
        self.failure.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
