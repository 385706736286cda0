//! The task of a volume, which makes its calls one at a time.
//!
//! **Invariant:** secrets and tokens are fetched for one call, and are neither kept nor logged.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use gantry_model::ByteSize;
use gantry_model::csi::{CsiSecretRef, CsiVolumeId};
use gantry_proto::csi::{CapacityRange, ExpandRequest, PathRequest, PublishRequest, StageRequest};
use gantry_proto::internal::session_client::SessionClient;
use gantry_proto::internal::{CsiCredentials, GetCsiCredentialsRequest};
use gantry_rpc::{Idempotency, ServerPool, WithLimits};
use tonic::Status;
use tonic::transport::Channel;

use crate::csi::journal::Record;
use crate::csi::paths;
use crate::csi::plugin::{CALL_TIMEOUT, Capability, Plugin, describe, request, within};
use crate::csi::state::{Call, Next};
use crate::csi::volume::{Step, StepError};
use crate::host::{blocking, faults};
use crate::kubelet_dirs::create_dir;
use crate::node::context::Shared;

/// How long one server may take for the credentials, before the next is asked.
const SERVER_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs until the volume is neither requested nor mounted.
pub(super) async fn run(shared: Arc<Shared>, servers: ServerPool, id: CsiVolumeId) {
    let mut changes = shared.csi.state.subscribe();
    let mut task = VolumeTask {
        shared,
        servers,
        saved: None,
    };
    loop {
        match task.advance(&id) {
            Next::Call(call) => task.execute(&call).await,
            Next::Wait(until) => tokio::select! {
                _ = changes.changed() => {}
                () = task.shared.clock.sleep_until(until) => {}
            },
            Next::Exit => return,
        }
    }
}

struct VolumeTask {
    shared: Arc<Shared>,
    servers: ServerPool,
    /// What this task has last written to the journal.
    saved: Option<Record>,
}

impl VolumeTask {
    fn advance(&self, id: &CsiVolumeId) -> Next {
        let mut next = Next::Exit;
        self.shared.csi.state.send_if_modified(|state| {
            let (chosen, is_changed) = state.advance(id, self.shared.clock.now());
            next = chosen;
            is_changed
        });
        next
    }

    async fn execute(&mut self, call: &Call) {
        let id = &call.record.id;
        let outcome = self
            .record_and_call(call)
            .await
            .map_err(|status| StepError(describe(&status)));
        if let Err(error) = &outcome {
            tracing::warn!(volume = %id, call = call.step.method(), %error, "CSI call failed");
        }
        // An inline volume has no attachment to show the failure, and its replica has ended.
        if call.publication.is_inline && (outcome.is_ok() || matches!(call.step, Step::Unpublish(_))) {
            faults::record(&format!("unpublish the inline CSI volume {id}"), &outcome);
        }
        let mut record = call.record.clone();
        let mut warning = None;
        self.shared.csi.update(id, |volume| {
            volume.finish(outcome, self.shared.clock.now());
            record.clone_from(&volume.record);
            warning = volume.republish_warning(&call.step);
        });
        if let Some((replica, message)) = warning {
            self.shared.outbox.warn(replica, message);
        }
        if record.mounted.len() > call.record.mounted.len() {
            // Wakes the replicas whose preparation is blocked.
            self.shared.pod_data.send_modify(|_| {});
        }
        if let Err(status) = self.save(&record).await {
            tracing::warn!(volume = %id, error = status.message(), "the next agent will repeat a CSI call");
        }
    }

    async fn record_and_call(&mut self, call: &Call) -> Result<(), Status> {
        // A volume is also released while the disk is full.
        if matches!(call.step, Step::Stage | Step::Publish(_)) {
            self.save(&call.record).await?;
        }
        within(CALL_TIMEOUT, self.dispatch(call)).await
    }

    async fn save(&mut self, record: &Record) -> Result<(), Status> {
        if self.saved.as_ref() != Some(record) {
            self.saved = None;
            let dir = self.shared.csi.state.borrow().journal_dir.clone();
            let record = record.clone();
            let saved = blocking(move || record.save(&dir).map(|()| record)).await;
            self.saved = Some(saved.map_err(|error| Status::failed_precondition(error.to_string()))?);
        }
        Ok(())
    }

    async fn dispatch(&self, call: &Call) -> Result<(), Status> {
        match (&call.step, &call.record.staging) {
            (Step::Stage | Step::Unstage, None) => Ok(()),
            (Step::Stage, Some(staging)) => self.stage(call, staging).await,
            (Step::Publish(target), _) => self.publish(call, target).await,
            (Step::Expand(target, size), _) => self.expand(call, target, *size).await,
            (Step::Unpublish(path), _) | (Step::Unstage, Some(path)) => self.undo(call, path).await,
        }
    }

    async fn stage(&self, call: &Call, staging: &Path) -> Result<(), Status> {
        let plugin = call.plugin()?;
        let volume = &call.publication.volume;
        let credentials = self.credentials(call, volume.stage_secret.as_ref()).await?;
        create(staging).await?;
        let message = StageRequest {
            volume_id: volume.id.handle.clone(),
            publish_context: call.publish_context(),
            staging_target_path: call.staging_path(),
            volume_capability: Some(plugin.volume_capability(volume, call.publication.fs_group)),
            secrets: credentials.secrets,
            volume_context: volume.attributes.clone(),
        };
        plugin.client().await?.node_stage_volume(request(message)).await?;
        Ok(())
    }

    async fn publish(&self, call: &Call, target: &Path) -> Result<(), Status> {
        let plugin = call.plugin()?;
        let publication = call.publication.clone();
        let volume = &call.publication.volume;
        let credentials = self.credentials(call, volume.publish_secret.as_ref()).await?;
        create(target.parent().unwrap_or(target)).await?;
        let message = PublishRequest {
            volume_id: volume.id.handle.clone(),
            publish_context: call.publish_context(),
            staging_target_path: call.staging_path(),
            target_path: target.display().to_string(),
            volume_capability: Some(plugin.volume_capability(volume, publication.fs_group)),
            readonly: publication.is_read_only,
            secrets: credentials.secrets,
            volume_context: publication.context(&call.settings, credentials.tokens),
        };
        plugin.client().await?.node_publish_volume(request(message)).await?;
        if blocking(move || publication.is_mounted()).await {
            return Ok(());
        }
        Err(Status::failed_precondition(format!(
            "the call succeeded, but nothing is mounted at {}: check that the driver's pod has mountPropagation Bidirectional",
            target.display()
        )))
    }

    async fn expand(&self, call: &Call, target: &Path, size: ByteSize) -> Result<(), Status> {
        let plugin = call.plugin()?;
        if !plugin.has(Capability::Expand) {
            return Ok(());
        }
        let volume = &call.publication.volume;
        let credentials = self.credentials(call, volume.expand_secret.as_ref()).await?;
        let message = ExpandRequest {
            volume_id: volume.id.handle.clone(),
            volume_path: target.display().to_string(),
            capacity_range: Some(CapacityRange {
                required_bytes: i64::try_from(size.0).unwrap_or(i64::MAX),
            }),
            staging_target_path: call.staging_path(),
            volume_capability: Some(plugin.volume_capability(volume, None)),
            secrets: credentials.secrets,
        };
        plugin.client().await?.node_expand_volume(request(message)).await?;
        Ok(())
    }

    /// Unpublishes or unstages. A driver need not know a volume whose first call has failed, so the mount decides then.
    async fn undo(&self, call: &Call, path: &Path) -> Result<(), Status> {
        let mut client = call.plugin()?.client().await?;
        let message = request(PathRequest {
            volume_id: call.record.id.handle.clone(),
            path: path.display().to_string(),
        });
        let response = match call.step == Step::Unstage {
            true => client.node_unstage_volume(message).await,
            false => client.node_unpublish_volume(message).await,
        };
        let point = path.to_path_buf();
        if let Some(status) = response.err().filter(|status| status.code() != tonic::Code::NotFound) {
            if call.step == Step::Unstage {
                blocking(move || paths::drop_copied_mounts(&point)).await;
            }
            return Err(status);
        }
        let root = self.shared.kubelet_dirs.root();
        let removed = blocking(move || paths::remove(&root, &point)).await;
        removed.map_err(|_| Status::failed_precondition(format!("the driver has left {} mounted", path.display())))
    }

    async fn credentials(&self, call: &Call, secret: Option<&CsiSecretRef>) -> Result<CsiCredentials, Status> {
        let needs_tokens = matches!(call.step, Step::Publish(_)) && !call.settings.token_requests.is_empty();
        if secret.is_none() && !needs_tokens {
            return Ok(CsiCredentials::default());
        }
        let message = GetCsiCredentialsRequest {
            method: call.step.method().to_string(),
            volume: call.publication.volume.name.clone(),
            replica_id: call.publication.replica.map(|id| id.to_string()).unwrap_or_default(),
            is_inline: call.publication.is_inline,
        };
        let fetch = |channel: Channel| {
            let message = message.clone();
            async move {
                let mut client = SessionClient::new(channel).with_limits();
                let response = tokio::time::timeout(SERVER_TIMEOUT, client.get_csi_credentials(message)).await;
                response.unwrap_or_else(|_| Err(Status::unavailable("no response in time")))
            }
        };
        let fetched = self.servers.call(Idempotency::Idempotent, fetch).await;
        fetched.map_err(|error| Status::failed_precondition(format!("failed to get its credentials: {error}")))
    }
}

impl Call {
    fn plugin(&self) -> Result<&Plugin, Status> {
        let missing = || Status::unavailable("the driver is not registered: check that its pod runs on this node");
        self.plugin.as_ref().ok_or_else(missing)
    }

    fn publish_context(&self) -> std::collections::BTreeMap<String, String> {
        self.attachment
            .as_ref()
            .map(|attachment| attachment.publish_context.clone())
            .unwrap_or_default()
    }

    fn staging_path(&self) -> String {
        self.record
            .staging
            .as_ref()
            .map(|path| path.display().to_string())
            .unwrap_or_default()
    }
}

/// Creates a directory. One that exists is not examined, because it may be a mount that hangs or has lost its device.
async fn create(dir: &Path) -> Result<(), Status> {
    let path = dir.to_path_buf();
    let created = blocking(move || match std::fs::create_dir(&path) {
        Err(error) if error.kind() != std::io::ErrorKind::AlreadyExists => create_dir(&path),
        Ok(()) | Err(_) => Ok(()),
    });
    created
        .await
        .map_err(|error| Status::failed_precondition(format!("failed to create {}: {error}", dir.display())))
}
