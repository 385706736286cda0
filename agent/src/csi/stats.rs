//! The usage of volumes, as their drivers report it. Drivers are asked during a scrape, and when the node checks for full volumes.

use std::time::Duration;

use gantry_model::ReplicaId;
use gantry_model::claim_volumes::claim_of;
use gantry_proto::csi::{PathRequest, Usage};
use tonic::Status;

use super::plugin::{Capability, Plugin, within};
use super::{CsiVolumes, Publication};

/// A volume whose driver takes longer is left out. Prometheus allows a scrape 10 s by default.
const STATS_TIMEOUT: Duration = Duration::from_secs(3);

/// The numbers of the units in the specification.
const UNIT_BYTES: i32 = 1;
const UNIT_INODES: i32 = 2;

/// The usage of one volume.
#[derive(Debug)]
pub(crate) struct VolumeStats {
    /// The name of the PersistentVolume or the inline volume.
    pub(crate) name: String,
    /// The namespace and the name of its claim.
    pub(crate) claim: Option<(String, String)>,
    pub(crate) pod_uids: Vec<String>,
    /// One of the replicas that write to its file system.
    pub(crate) writer: Option<ReplicaId>,
    pub(crate) bytes: Usage,
    pub(crate) inodes: Usage,
}

impl CsiVolumes {
    /// Measures all published volumes concurrently.
    pub(crate) async fn stats(&self) -> Vec<VolumeStats> {
        let mut calls = Vec::new();
        for (plugin, publication, pod_uids) in self.measurable() {
            calls.push(within(STATS_TIMEOUT, measure(plugin, publication, pod_uids)));
        }
        futures::future::join_all(calls).await.into_iter().flatten().collect()
    }

    fn measurable(&self) -> Vec<(Plugin, Publication, Vec<String>)> {
        let state = self.state.borrow();
        let mut measurable = Vec::new();
        for (id, volume) in &state.volumes {
            if let Some(plugin) = state.plugin(&id.driver).filter(|plugin| plugin.has(Capability::Stats))
                && let Some(first) = volume.mounted().next()
            {
                let pod_uids = volume
                    .mounted()
                    .filter_map(|publication| publication.pod_info.get("pod.uid"));
                measurable.push((plugin.clone(), first.clone(), pod_uids.cloned().collect()));
            }
        }
        measurable
    }
}

async fn measure(plugin: Plugin, publication: Publication, pod_uids: Vec<String>) -> Result<VolumeStats, Status> {
    let volume = publication.volume;
    let is_written = !volume.is_block && !publication.is_read_only;
    let message = PathRequest {
        volume_id: volume.id.handle,
        path: publication.target.display().to_string(),
    };
    let reply = plugin
        .client()
        .await?
        .node_get_volume_stats(message)
        .await?
        .into_inner();
    let in_unit = |unit: i32| {
        reply
            .usage
            .iter()
            .find(|usage| usage.unit == unit)
            .copied()
            .unwrap_or_default()
    };
    Ok(VolumeStats {
        name: volume.name,
        claim: claim_of(&volume.claim).map(|(namespace, name)| (namespace.to_string(), name)),
        pod_uids,
        writer: publication.replica.filter(|_| is_written),
        bytes: in_unit(UNIT_BYTES),
        inodes: in_unit(UNIT_INODES),
    })
}
