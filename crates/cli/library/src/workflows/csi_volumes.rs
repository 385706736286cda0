//! Inspects and deletes the volumes of CSI drivers, which the servers know instead of a node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use gantry_client::{Client, KubernetesRequest};
use gantry_model::claim_volumes::{claim_of, volume_of};
use gantry_model::volume_copy::RetiredName;
use gantry_model::{ApiError, ByteSize, DurationMs, ErrorCode, Timestamp};
use gantry_proto::api::{
    DeleteCsiVolumeRequest, DeletedVolume, Empty, RecoverableVolume, VolumeDisposition, VolumeSummary,
};
use serde_json::json;

use crate::args::Global;
use crate::failure::Outcome;
use crate::output::{self, InspectedObject};

/// Interval between checks whether a deleted claim is gone.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Connects to the cluster, if there is one and the name can be that of a CSI volume.
async fn connect(global: &Global, name: &str) -> Option<Client> {
    claim_of(name).filter(|_| RetiredName::parse(name).is_none())?;
    Client::open(global).await.ok()
}

async fn summary(client: &Client, name: &str) -> Result<Option<VolumeSummary>, ApiError> {
    let (namespace, _) = claim_of(name).unwrap_or_default();
    let mut summaries = client.volume_summaries(namespace).await?.into_iter();
    Ok(summaries.find(|summary| summary.storage_class.is_some() && summary.name == name))
}

/// Returns the names of a namespace's CSI volumes.
pub async fn names(client: &Client, namespace: &str) -> Result<Vec<String>, ApiError> {
    let mut summaries = client.volume_summaries(namespace).await?;
    summaries.retain(|summary| summary.storage_class.is_some());
    Ok(summaries.into_iter().map(|summary| summary.name).collect())
}

/// Returns when the claims of the CSI volumes were created, by volume name. It omits those that the caller cannot list.
pub async fn creation_times(client: &Client, summaries: &[VolumeSummary]) -> BTreeMap<String, Timestamp> {
    let namespaces: BTreeSet<&str> = summaries
        .iter()
        .filter(|summary| summary.storage_class.is_some())
        .map(|summary| summary.namespace.as_str())
        .collect();
    let mut times = BTreeMap::new();
    for namespace in namespaces {
        let path = format!("/api/v1/namespaces/{namespace}/persistentvolumeclaims");
        let Ok(response) = client.kubernetes(KubernetesRequest::Get(&path)).await else {
            continue;
        };
        let claims = response.body["items"].as_array().into_iter().flatten();
        times.extend(claims.filter_map(|claim| {
            let metadata = &claim["metadata"];
            let time: jiff::Timestamp = metadata["creationTimestamp"].as_str()?.parse().ok()?;
            let volume = volume_of(namespace, metadata["name"].as_str()?);
            Some((volume, Timestamp(time.as_millisecond().unsigned_abs())))
        }));
    }
    times
}

/// Returns the details of a CSI volume; `None` if the cluster shows none of this name.
pub async fn inspect(global: &Global, name: &str) -> Option<InspectedObject> {
    let found = summary(&connect(global, name).await?, name).await.ok()??;
    let status = found.status.unwrap_or_default();
    Some(InspectedObject {
        json: json!({
            "name": name, "node": found.node, "class": found.storage_class, "size_limit": found.size_limit_bytes.map(ByteSize),
            "status": status.label, "reason": status.reason,
        }),
        docker: json!({"Name": name, "Driver": found.storage_class, "Scope": "global"}),
        name: found.name,
    })
}

/// Deletes a CSI volume. Returns whether there was one of this name.
pub async fn delete(global: &Global, request: DeleteCsiVolumeRequest) -> Result<bool, ApiError> {
    let Some(client) = connect(global, &request.name).await else {
        return Ok(false);
    };
    match client.cluster().delete_csi_volume(&request).await {
        Ok(_) => Ok(true),
        Err(error) if error.code == ErrorCode::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// Returns the CSI volumes in the trash, the latest of each name first.
pub async fn deleted(client: &Client) -> Result<Vec<RecoverableVolume>, ApiError> {
    let mut volumes = client.cluster().list_recoverable_volumes(&Empty {}).await?.volumes;
    volumes.retain(|volume| volume.node.is_empty());
    Ok(volumes)
}

/// Waits until the claim of a volume that `delete --volumes` has selected is gone, and reports on it.
pub async fn follow_removal(client: &Client, volume: &DeletedVolume, timeout: DurationMs) -> Outcome {
    let name = &volume.name;
    if volume.disposition() == VolumeDisposition::Kept {
        output::note(&format!("volume {name} was kept: another service uses it"));
        return Ok(());
    }
    let removed = tokio::time::timeout(timeout.to_std(), until_removed(client, name)).await;
    removed.map_err(|_| {
        let error = ApiError::new(
            ErrorCode::Timeout,
            format!("volume {name}"),
            format!("still exists after {timeout}"),
        );
        error.hint("its claim remains until its replicas have exited and its finalizers are removed")
    })??;
    Ok(output::emit(&format!("- volume {name}\n"))?)
}

async fn until_removed(client: &Client, name: &str) -> Result<(), ApiError> {
    loop {
        let status = summary(client, name).await?.and_then(|found| found.status);
        if status.is_none_or(|status| status.label != "deleting") {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
