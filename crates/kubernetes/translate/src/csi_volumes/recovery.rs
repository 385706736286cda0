//! Cancels the deletions of CSI volumes that were pending in a restored state. The lost history may have rescued those volumes.

use gantry_auth::Principal;
use gantry_env::Env;
use gantry_kube_objects::{Json, KubeKind, ResourceType};
use gantry_model::ObjectRef;
use gantry_model::event::EventKind;
use gantry_state::{NewEvent, Op, State};
use serde_json::Value;

use crate::storage::stateful_sets::CLAIM_CREATOR;
use crate::storage::trash::{POLICY, VOLUME};
use crate::{Write, document};

/// Returns the operations that retain such volumes. They belong in the first transaction of a restore, before a provisioner can connect.
#[must_use]
pub fn retain_released(state: &State, env: &dyn Env) -> Vec<Op> {
    let principal = Principal::task(CLAIM_CREATOR);
    let mut ops = Vec::new();
    let volumes = document::read_all(state, VOLUME, None).into_iter();
    for mut volume in volumes.filter(|volume| awaits_deletion(state, volume)) {
        volume.set(POLICY, "Retain");
        let name = volume.text("metadata.name");
        let mut write = Write::new(state, env, &principal, &[]);
        let message = match document::put(&mut write, ResourceType::named(VOLUME), &volume) {
            Ok(()) => format!(
                "cancelled the pending deletion of PersistentVolume {name}; `kubectl edit pv` sets its policy to Delete again"
            ),
            Err(status) => format!(
                "failed to cancel the pending deletion of PersistentVolume {name}: {}",
                status.message
            ),
        };
        ops.extend(write.finish().0.ops);
        ops.push(Op::Record(NewEvent::new(
            ObjectRef::cluster(),
            EventKind::Warning,
            message,
        )));
    }
    ops
}

/// The phase does not show this while the volume is still attached.
fn awaits_deletion(state: &State, volume: &Value) -> bool {
    let reference = volume.at("spec.claimRef");
    if !volume.has("spec.csi") || volume.text(POLICY) != "Delete" || reference.text("uid").is_empty() {
        return false;
    }
    let kind = KubeKind::PersistentVolumeClaim;
    let claim = document::read(state, kind, reference.text("namespace"), reference.text("name"));
    claim.is_none_or(|claim| claim.text("metadata.uid") != reference.text("uid"))
}
