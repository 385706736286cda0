//! The last actions of a worker: releasing a replica that has ended, and removing it from the node.

use std::sync::Arc;

use gantry_lifecycle::Event;
use gantry_model::assignment::ReplicaAssignment;
use gantry_model::phase::Desired;
use gantry_model::{ApiError, ReplicaId};

use super::Worker;
use crate::container::process;
use crate::drivers::{Sandbox, keep_layers};
use crate::host::{blocking, faults};
use crate::node::context::Shared;
use crate::replica::{pod_files, traffic};

impl Worker {
    pub(super) fn release(&mut self) {
        self.tasks.abort_all();
        self.launches.clear();
        let shared = Arc::clone(&self.shared);
        let item = self.record.item.clone();
        // One that has exited by itself may be started again. An eviction has to free the disk.
        let keeps_layers =
            self.record.machine.desired() < Desired::Stop || item.pod.as_ref().is_some_and(|pod| pod.keeps_layers);
        self.wait_for(async move {
            if keeps_layers {
                keep_layers(shared.drivers.runtime.as_ref(), &item).await;
            }
            if let Err(error) = process::with_retries(|| release(&shared, &item)).await {
                tracing::warn!(%error, replica = %item.id, "failed to release replica");
            }
            Some(Event::Released)
        });
    }

    pub(super) fn remove(&mut self) {
        self.tasks.abort_all();
        let shared = Arc::clone(&self.shared);
        let item = self.record.item.clone();
        self.wait_for(async move {
            let removed = remove(&shared, &item).await;
            // The leader ignores the status of a replica that has ended.
            faults::record(&format!("remove replica {}", item.id), &removed);
            Some(match removed {
                Ok(()) => Event::Removed,
                Err(error) => Event::RemoveFailed {
                    reason: error.to_string(),
                },
            })
        });
    }

    pub(super) fn forget(&mut self) {
        let shared = Arc::clone(&self.shared);
        let id = self.id();
        let unassigned = self.unassigned;
        let is_pod = self.record.item.spec.template.identity.naming.is_some();
        let pod = shared.kubelet_dirs.pod_dir(&self.record.item);
        self.wait_for(async move {
            let removed = shared.on_disk(move |disk| {
                disk.remove_replica(id)?;
                pod.map_or(Ok(()), |pod| pod.collect())
            });
            if let Err(error) = removed.await {
                tracing::warn!(%error, replica = %id, "failed to remove replica directory");
            }
            shared.outbox.removed(id, is_pod);
            if unassigned {
                shared.outbox.retain_removed(|other| other != id);
            }
            None
        });
    }
}

fn container_ids(item: &ReplicaAssignment) -> Vec<ReplicaId> {
    item.spec.template.container_ids(item.id).collect()
}

async fn release(shared: &Shared, item: &ReplicaAssignment) -> Result<(), ApiError> {
    // Files that cannot be deleted must not keep the other containers or the address.
    let mut released = Ok(());
    for id in container_ids(item) {
        released = released.and(shared.drivers.runtime.release(id).await);
    }
    if Sandbox::of(item.id, &item.spec.behavior).is_some() {
        released = released.and(shared.drivers.runtime.release_sandbox(item.id).await);
    }
    released = released.and(pod_files::release(shared, item).await);
    shared.pod_tokens.forget(item.id);
    if let Err(error) = shared.docker_sockets.close(item) {
        tracing::warn!(%error, replica = %item.id, "failed to remove the Docker socket");
    }
    if !item.spec.template.volumes.is_empty() {
        shared.drivers.volumes.release_shared(item.id).await;
    }
    traffic::linger(shared, item.id).await;
    released.and(shared.drivers.network.detach(item.id).await)
}

/// Retains the logs and removes anonymous volumes. The directory of the first container holds the record, so it remains.
async fn remove(shared: &Arc<Shared>, item: &ReplicaAssignment) -> Result<(), ApiError> {
    release(shared, item).await?;
    let logs = shared.disk.retained_logs();
    let removed = item.clone();
    let now = shared.clock.wall();
    blocking(move || logs.retain(&removed, now)).await;
    for id in container_ids(item).into_iter().rev() {
        if item.spec.has_recoverable_job_volumes() {
            shared.drivers.volumes.delete_anonymous(id).await?;
        }
        shared.drivers.volumes.remove(id).await?;
        shared.drivers.runtime.forget_layer(id).await;
        if id != item.id {
            shared.on_disk(move |disk| disk.remove_replica(id)).await?;
        }
    }
    Ok(())
}
