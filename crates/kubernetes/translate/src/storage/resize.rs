//! The nodes' half of an expansion, which begins when the driver's resizer has grown the volume and marked its claim.
//!
//! **Invariant:** such a claim shows its new capacity only after a node has expanded the volume.

use gantry_kube_objects::json::format_time;
use gantry_kube_objects::quantity::Quantity;
use gantry_kube_objects::{Json, ResourceType, Status};
use gantry_model::ByteSize;
use gantry_model::claim_volumes::claim_of;
use gantry_model::csi::{CsiPhase, CsiVolume, CsiVolumeReport};
use gantry_state::State;
use serde_json::{Value, json};

use super::{CLAIM, pending, set_settings, static_of};
use crate::input::amount;
use crate::{Write, document};

const PROGRESS: &str = "status.allocatedResourceStatuses";
const CONDITIONS: &str = "status.conditions";

/// The types of the conditions of a claim that a node has to expand, and has failed to.
const PENDING: &str = "FileSystemResizePending";
const FAILED: &str = "NodeResizeError";

/// Records in a bound claim the size that nodes have to expand its volume to, if any.
pub(crate) fn request(state: &State, claim: &mut Value, volume: &Value) {
    let is_pending = awaits_node(claim) || condition(claim, PENDING).is_some();
    let size = amount("storage", volume.at("spec.capacity.storage")).filter(|_| is_pending);
    set_target(state, claim, size.map(ByteSize));
}

/// Writes the nodes' results to the claim of a volume that is being expanded. Returns the event for a changed claim.
pub(crate) fn record_result(write: &mut Write<'_>, volume: &CsiVolume) -> Result<Option<Value>, Status> {
    let Some(Reported { claim, event }) = apply_reports(write, volume) else {
        return Ok(None);
    };
    document::put(write, ResourceType::named(CLAIM), &claim)?;
    Ok(Some(event))
}

/// A claim with the results of the nodes, and the event about them.
struct Reported {
    claim: Value,
    event: Value,
}

/// Returns `None` if the nodes have reported nothing new.
fn apply_reports(write: &Write<'_>, volume: &CsiVolume) -> Option<Reported> {
    let state = write.state().clone();
    state.csi_volume(&volume.claim).filter(|bound| bound.id == volume.id)?;
    let size = state.static_claim(&volume.claim)?.expand_to?;
    let (namespace, name) = claim_of(&volume.claim)?;
    let mut claim = document::read(&state, CLAIM, namespace, &name)?;
    let reports = reports(&state, volume);
    let event = if !reports.is_empty() && reports.iter().all(|report| report.expanded_to >= Some(size)) {
        complete(&state, &mut claim, size);
        let message = format!("MountVolume.NodeExpandVolume succeeded for volume {:?}", volume.name);
        pending::claim_event(write, &claim, "kubelet", "FileSystemResizeSuccessful", &message)
    } else {
        let mut failures = reports.iter().filter_map(|report| report.failure.as_ref());
        let failure = failures.find(|failure| failure.call == "NodeExpandVolume")?;
        let message = format!("driver {}: {}: {}", volume.id.driver, failure.call, failure.message);
        if condition(&claim, FAILED).is_some_and(|known| known.text("message") == message) {
            return None;
        }
        let now = format_time(write.env.now().0);
        let mut conditions = conditions_without(&claim, &[FAILED]);
        conditions.push(json!({"type": FAILED, "status": "True", "lastTransitionTime": now, "message": message}));
        claim.set(CONDITIONS, conditions);
        let mut event = pending::claim_event(write, &claim, "kubelet", "FileSystemResizeFailed", &message);
        event.set("type", "Warning");
        event
    };
    Some(Reported { claim, event })
}

/// Returns the reports of the ready nodes that may use a volume and have staged it.
fn reports<'a>(state: &'a State, volume: &CsiVolume) -> Vec<&'a CsiVolumeReport> {
    state
        .csi_attachments_of(&volume.id)
        .filter(|attachment| attachment.phase == CsiPhase::Attached && state.is_ready(attachment.node))
        .filter_map(|attachment| state.node(attachment.node)?.facts.csi.volume(&volume.id))
        .collect()
}

fn complete(state: &State, claim: &mut Value, size: ByteSize) {
    claim.set("status.capacity.storage", Quantity::from_bytes(size.0).to_string());
    // The resizer may have begun a further expansion.
    if awaits_node(claim) {
        claim.remove_at(PROGRESS);
    }
    let conditions = conditions_without(claim, &[PENDING, FAILED, "Resizing", "ControllerResizeError"]);
    claim.set_or_omit(CONDITIONS, conditions);
    set_target(state, claim, None);
}

fn set_target(state: &State, claim: &mut Value, size: Option<ByteSize>) {
    if let Some(mut settings) = static_of(claim).filter(|known| known.csi.is_some() && known.expand_to != size) {
        settings.expand_to = size;
        set_settings(state, claim, Some(settings));
    }
}

fn awaits_node(claim: &Value) -> bool {
    claim.at(PROGRESS)["storage"] == "NodeResizePending"
}

fn condition<'a>(claim: &'a Value, kind: &str) -> Option<&'a Value> {
    claim
        .items(CONDITIONS)
        .iter()
        .find(|condition| condition.text("type") == kind)
}

fn conditions_without(claim: &Value, kinds: &[&str]) -> Vec<Value> {
    let mut conditions = claim.items(CONDITIONS).to_vec();
    conditions.retain(|condition| !kinds.contains(&condition.text("type")));
    conditions
}
