//! A machine with its agent's journal, its mount and its connection to the disk.

use std::collections::BTreeSet;

use gantry_leader::NodeInfo;
use gantry_model::csi::{CsiAttachment, CsiFailure, CsiNodeDriver, CsiPhase, CsiReport, CsiVolumeReport};
use gantry_model::object::NodeFacts;
use gantry_model::{ByteSize, DurationMs, MilliCpu, NodeId, Uid};

use super::csi_project::{DRIVER, volume_id};

/// What a machine can do.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Power {
    #[default]
    On,
    /// It reaches the storage, but no server.
    CutOff,
    /// The same, and its agent does nothing.
    Hung,
    Off,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Machine {
    pub(crate) power: Power,
    pub(crate) lease_deadline: DurationMs,
    /// Whether the storage has attached the disk.
    pub(crate) has_disk: bool,
    /// Whether it has a mount through which writes reach the disk.
    pub(crate) can_write: bool,
    /// Whether `NodeUnstageVolume` does not return.
    pub(crate) is_unstage_stuck: bool,
    /// The attachment for which the volume may be staged. It survives a power cut.
    pub(crate) journal: Option<Uid>,
    /// The attachment in the last assignment that it has received.
    pub(crate) assigned: Option<CsiAttachment>,
    has_stage_failed: bool,
}

impl Machine {
    /// Stages the volume if the assignment allows that.
    pub(crate) fn stage(&mut self) {
        let Some(attachment) = self
            .assigned
            .as_ref()
            .filter(|attachment| attachment.phase == CsiPhase::Attached)
        else {
            // A failed stage is undone, but a running container keeps its mount.
            if !self.can_write {
                self.unstage();
            }
            return;
        };
        self.journal = Some(attachment.uid);
        self.can_write |= self.has_disk || attachment.skips_attach;
        self.has_stage_failed = !self.can_write;
    }

    pub(crate) fn unstage(&mut self) {
        if !self.is_unstage_stuck {
            self.journal = None;
            self.can_write = false;
            self.has_stage_failed = false;
        }
    }

    /// Returns what the agent of the node with this name reports about its driver and the volume.
    pub(crate) fn report(&self, name: &str) -> CsiReport {
        let driver = CsiNodeDriver {
            node_id: name.to_string(),
            ..CsiNodeDriver::default()
        };
        let volume = self.journal.map(|_| CsiVolumeReport {
            id: volume_id(),
            expanded_to: None,
            failure: self.has_stage_failed.then(|| CsiFailure {
                call: "NodeStageVolume".to_string(),
                message: "no such device".to_string(),
            }),
        });
        let released = self
            .assigned
            .iter()
            .filter(|attachment| attachment.phase == CsiPhase::Releasing && self.journal.is_none());
        CsiReport {
            drivers: [(DRIVER.to_string(), driver)].into(),
            volumes: Vec::from_iter(volume),
            released: BTreeSet::from_iter(released.map(|attachment| attachment.uid)),
            ..CsiReport::default()
        }
    }

    /// Returns what its agent reports.
    pub(crate) fn info(&self, id: NodeId) -> NodeInfo {
        let name = format!("n{}", { id.0 });
        let facts = NodeFacts {
            os: "linux".to_string(),
            arch: "amd64".to_string(),
            cpu: MilliCpu::cores(2),
            memory: ByteSize::mib(8192),
            fences: true,
            csi: self.report(&name).into(),
            ..NodeFacts::default()
        };
        NodeInfo {
            id,
            address: format!("{name}:7601"),
            name,
            facts,
        }
    }
}
