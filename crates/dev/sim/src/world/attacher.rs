//! The controller of the simulated CSI driver, which attaches a disk to any number of nodes.

use gantry_model::Timestamp;
use gantry_model::csi::{CsiAttachment, CsiPhase};
use gantry_state::{Key, Op, State, Transaction};

use crate::script::csi_setup;
use crate::world::World;

/// Returns an attachment that waits for a call to the driver.
pub(super) fn waiting_attachment(state: &State) -> Option<&CsiAttachment> {
    let mut attachments = state.csi_attachments();
    attachments.find(|attachment| matches!(attachment.phase, CsiPhase::Attaching | CsiPhase::Detaching))
}

impl World {
    /// Makes the call for a waiting attachment, and returns the write of its result. The call has its effect even if the write is lost.
    pub(super) fn call_driver(&mut self, view: &State, now: Timestamp) -> Transaction {
        let Some(attachment) = waiting_attachment(view) else {
            return Transaction::default();
        };
        let is_attach = attachment.phase == CsiPhase::Attaching;
        let fences = csi_setup(self.script.seed).detach_fences;
        if let Some(node) = self.nodes.iter_mut().find(|node| node.id == attachment.node) {
            node.csi.has_disk = is_attach;
            node.csi.can_write &= is_attach || !fences;
        }
        let key = Key::CsiAttachment(attachment.key());
        let op = match is_attach {
            true => Op::put(CsiAttachment {
                phase: CsiPhase::Attached,
                since: now,
                ..attachment.clone()
            }),
            false => Op::Delete(key.clone()),
        };
        Transaction::new(now, vec![op]).requiring(gantry_leader::admission::unchanged(view, key))
    }
}
