//! Keeps the objects of CSI sidecars in step with the nodes and their attachments. A failover waits for this, so it has a pass of its own.

use gantry_auth::Principal;
use gantry_env::Env;
use gantry_kube_objects::{KubeKind, ResourceType};
use gantry_leader::tasks::garbage;
use gantry_model::csi::CsiPhase;
use gantry_state::{State, Transaction};
use serde_json::Value;

use super::Batch;
use crate::storage::csi::{attachments, nodes};
use crate::storage::resize;
use crate::{Write, verbs};

/// Returns the next changes of CSINodes, VolumeAttachments, attachments and expanded claims; without operations if there are none.
/// It visits every attachment and every node with a driver.
#[must_use]
pub fn sync_csi(state: &State, env: &dyn Env) -> Transaction {
    let principal = Principal::task("attachdetach-controller");
    let mut batch = Batch {
        write: Write::new(state, env, &principal, &[]),
        size: garbage::BatchSize::default(),
    };
    let requested = || state.csi_attachments().filter(|attachment| !attachment.skips_attach);
    let detaching = Vec::from_iter(requested().filter(|attachment| attachment.phase == CsiPhase::Detaching));
    for name in nodes::names(state) {
        batch.add(|write| nodes::sync(write, &name, &detaching).ok());
    }
    for attachment in requested() {
        batch.add(|write| attachments::sync(write, attachment).ok());
    }
    for attachment in state
        .csi_attachments()
        .filter(|attachment| attachment.expand_to.is_some())
    {
        let mut event = Value::Null;
        let is_recorded = batch.add(|write| {
            event = resize::record_result(write, &attachment.volume)?;
            Some(())
        });
        // A namespace that has no room for the event must not hold up the result.
        if is_recorded {
            let events = ResourceType::named(KubeKind::Event);
            batch.add(|write| verbs::put(write, events, "", None, &event).ok().map(drop));
        }
    }
    batch.write.finish().0
}
