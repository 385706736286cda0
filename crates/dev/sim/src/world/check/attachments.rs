//! At most one machine can write to the CSI volume, and it stays attached only where it is used.

use gantry_model::csi::CsiPhase;

use super::Checker;
use crate::world::node::Node;

impl Checker {
    /// Checks the mounts of all machines, also of those whose agents are down.
    pub(crate) fn check_csi_writers(&mut self, now: u64, nodes: &[Node]) {
        let writers = Vec::from_iter(nodes.iter().filter(|node| node.csi.can_write).map(|node| node.number));
        if writers.len() > 1 {
            let message = format!("the nodes {writers:?} can write to the CSI volume");
            self.violation(now, "csi-writers", message);
        }
    }

    pub(super) fn check_attachments(&mut self, now: u64) {
        if self.state.csi_attachments().count() > 1 {
            let message = "the CSI volume has several attachments".to_string();
            self.violation(now, "csi-attachments", message);
        }
    }

    /// Describes an attachment that is unfinished or has no user, or a disk or a mount without an attachment.
    pub(super) fn find_leftover_attachment(&self, nodes: &[Node]) -> Option<String> {
        for attachment in self.state.csi_attachments() {
            let mut replicas = self.state.replicas_on(attachment.node);
            let is_used = replicas.any(|replica| replica.is_active() && replica.csi_volumes().next().is_some());
            if !is_used || attachment.phase != CsiPhase::Attached {
                return Some(format!("an attachment is left over: {attachment:?}"));
            }
        }
        let mut holders = nodes.iter().filter(|node| node.csi.has_disk || node.csi.can_write);
        let holder = holders.find(|node| self.state.csi_attachments_on(node.id).next().is_none())?;
        Some(format!(
            "node {} has the CSI volume without an attachment",
            holder.number
        ))
    }
}
