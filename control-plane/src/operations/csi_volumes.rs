//! Deletes and recovers CSI volumes. `gantry_kube_translate::csi_volumes` decides each write.

use gantry_kube_translate::Write;
use gantry_kube_translate::csi_volumes::{self, Claim, Removal, trash};
use gantry_leader::admission::Decision;
use gantry_leader::admission::volume_deletion::Selection;
use gantry_model::{ApiError, Name};
use gantry_proto::api::{DeleteCsiVolumeRequest, DeletedVolume, Empty, RecoverableVolume, VolumeDisposition};
use gantry_state::State;

use crate::context::Context;
use crate::context::current_call::Call;

/// Serves `Cluster.DeleteCsiVolume`.
pub async fn delete(context: &Context, request: DeleteCsiVolumeRequest) -> Result<Empty, ApiError> {
    let removal = if request.now {
        Removal::Final
    } else {
        Removal::Recoverable
    };
    commit(context, |write| csi_volumes::delete(write, &request.name, removal)).await
}

/// Recovers a volume from the trash.
pub async fn undelete(context: &Context, copy: &str) -> Result<Empty, ApiError> {
    commit(context, |write| trash::undelete(write, copy)).await
}

async fn commit(
    context: &Context,
    step: impl Fn(&mut Write<'_>) -> Result<(), ApiError> + Send + Sync,
) -> Result<Empty, ApiError> {
    let call = Call::required()?;
    let decide = |state: &State| -> Result<Decision, ApiError> {
        let mut write = Write::new(state, context.env.as_ref(), &call.principal, &[]);
        step(&mut write)?;
        Ok(Decision::from(write.finish().0))
    };
    context.commit(decide).await?;
    Ok(Empty {})
}

/// Returns the volumes in the trash.
pub fn recoverable(state: &State) -> Vec<RecoverableVolume> {
    let describe = |entry: trash::Entry| {
        let obstacle = entry
            .obstacle(state)
            .map(|error| (error.reason.clone(), error.hint.clone()));
        let (obstacle, hint) = obstacle.unwrap_or_default();
        RecoverableVolume {
            copy: entry.copy(),
            node: String::new(),
            is_deleted: true,
            expires_at_ms: entry.expiry().millis(),
            obstacle,
            hint,
            volume: entry.volume,
        }
    };
    trash::entries(state).into_iter().map(describe).collect()
}

/// Adds the deletion of the namespace's selected claims to a decision that deletes their services. `write` must be empty.
pub fn delete_selected(
    mut write: Write<'_>,
    namespace: &Name,
    selection: &Selection,
    decision: &mut Decision,
) -> Result<Vec<DeletedVolume>, ApiError> {
    let state = write.state().clone();
    let mut claims = Claim::list(&state, |other| other == namespace.as_str());
    claims.retain(|claim| selection.matches(&state, &claim.volume));
    if claims.is_empty() {
        return Ok(Vec::new());
    }
    let added = write.add(decision.transaction.clone());
    added.map_err(|status| ApiError::conflict(format!("namespace {namespace}"), status.to_string()))?;
    let mut volumes = Vec::new();
    for claim in claims {
        let disposition = if selection.is_used_by_others(&state, &claim.volume) {
            VolumeDisposition::Kept
        } else {
            csi_volumes::delete(&mut write, &claim.volume, Removal::Recoverable)?;
            VolumeDisposition::Removed
        };
        // A client that purges a volume without data would hit its predecessor in the trash.
        if state.csi_volume(&claim.volume).is_some() {
            volumes.push(DeletedVolume {
                name: claim.volume,
                disposition: disposition.into(),
                ..DeletedVolume::default()
            });
        }
    }
    decision.transaction = write.finish().0;
    Ok(volumes)
}
