//! Keeps the objects of CSI sidecars in step with the nodes and their attachments. A failover waits for this, so it has a pass of its own.

use gantry_kube_objects::{KubeKind, ResourceType};
use gantry_model::csi::CsiPhase;
use gantry_model::resource::Kind;
use gantry_state::{Change, Key, State};

use super::batch::Batch;
use super::changes;
use super::controller::{Definition, Reconciler};
use crate::storage::csi::{attachments, nodes};
use crate::storage::resize;
use crate::verbs;

/// The controller of CSINodes, VolumeAttachments, attachments and expanded claims. A pass visits every attachment and every node with a driver.
pub const CSI_OBJECTS: Definition = Definition::new::<CsiObjects>("csi-objects", |change| {
    matches!(change.key, Key::CsiAttachment(_) | Key::Node(_)) || changes::is_of_kind(&change.key, Kind::Generic)
})
.written_by("attachdetach-controller");

#[derive(Default)]
struct CsiObjects;

impl Reconciler for CsiObjects {
    fn list(&mut self, _state: &State) -> Vec<Key> {
        vec![Key::Cluster]
    }

    fn affected(&mut self, state: &State, _changes: &[Change]) -> Vec<Key> {
        self.list(state)
    }

    fn sync(&self, batch: &mut Batch<'_>, _key: &Key) {
        sync_all(batch);
    }
}

fn sync_all(batch: &mut Batch<'_>) {
    let state = batch.state;
    let requested = || state.csi_attachments().filter(|attachment| !attachment.skips_attach);
    let detaching = Vec::from_iter(requested().filter(|attachment| attachment.phase == CsiPhase::Detaching));
    for name in nodes::names(state) {
        batch.add(|write| nodes::sync(write, &name, &detaching));
    }
    for attachment in requested() {
        batch.add(|write| attachments::sync(write, attachment));
    }
    for attachment in state
        .csi_attachments()
        .filter(|attachment| attachment.expand_to.is_some())
    {
        let mut event = None;
        let is_recorded = batch.add(|write| {
            event = resize::record_result(write, &attachment.volume)?;
            Ok(())
        });
        // A namespace that has no room for the event must not hold up the result.
        if let Some(event) = event.filter(|_| is_recorded) {
            let events = ResourceType::named(KubeKind::Event);
            batch.add(|write| verbs::put(write, events, "", None, &event).map(drop));
        }
    }
}
