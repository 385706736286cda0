//! What the earlier replicas of a slot imply for its next one: where its data is, which nodes it avoids, and whether it may preempt.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::object::{Replica, Slot, StopCause};
use gantry_model::phase::Phase;
use gantry_model::spec::Mode;
use gantry_model::{NodeId, ReplicaId};

use super::PlanBuilder;
use crate::plan::HISTORY_PER_SLOT;
use crate::requirements::by_slot::ReplicasBySlot;

impl<'a> PlanBuilder<'a> {
    /// Whether the replica uses node-local storage.
    pub(super) fn has_data(&self, replica: &Replica) -> bool {
        let spec = self.effective_spec(replica);
        spec.has_local_data() || spec.has_writable_copies()
    }

    /// Returns the slot's latest replica that used its named volumes, which locates the data. If none is known to have
    /// started, falls back to one that may have. Replicas on removed nodes are ignored.
    pub(super) fn last_user(&self, slot: Slot) -> Option<&'a Replica> {
        let replicas = self.slot(slot);
        self.latest_with_data(replicas, |replica| replica.observed.started_at.is_some())
            .or_else(|| self.latest_with_data(replicas, |replica| !replica.observed.phase.is_terminal()))
    }

    /// Returns the latest of a slot's `replicas` that is `selected`, uses node-local storage, and whose node still exists.
    fn latest_with_data(&self, replicas: &[&'a Replica], selected: fn(&Replica) -> bool) -> Option<&'a Replica> {
        let mut newest_first = replicas.iter().rev().copied();
        newest_first.find(|replica| selected(replica) && self.has_node(replica) && self.has_data(replica))
    }

    /// Whether the replica is assigned to a node that has not been removed.
    fn has_node(&self, replica: &Replica) -> bool {
        replica.node.is_some_and(|node| self.view.state.node(node).is_some())
    }

    /// Whether it is the last user of its slot's volumes. It is kept, so that `gantry volume prune` regards them as in use.
    pub(crate) fn locates_data(&self, replica: &Replica) -> bool {
        // A replica that was assigned but has not reported yet may already have used the data.
        let observed = &replica.observed;
        let may_have = replica.node.is_some() && observed.started_at.is_none() && !observed.phase.is_terminal();
        // A global job runs once per node, so its slot is not filled again.
        self.service.spec.mode != Mode::GlobalJob
            && self.has_data(replica)
            && (may_have || self.last_user(replica.slot).is_some_and(|user| user.id == replica.id))
    }

    /// Whether the slot's previous replica was preempted, in which case this one waits instead of preempting.
    pub(super) fn was_preempted(&self, replica: &Replica) -> bool {
        let others = self.slot(replica.slot).iter().rev();
        let mut before = others.filter(|other| other.id != replica.id);
        before
            .next()
            .is_some_and(|previous| previous.desired_reason.is(StopCause::Preempted))
    }

    /// Returns the nodes that rejected the slot's earlier replicas of this revision, and the node it is relocating
    /// from. After many rejections, also includes the nodes that rejected other slots, because the slot's own history
    /// is truncated.
    pub(super) fn avoided_nodes(&self, slot: Slot, revision: u32) -> Vec<NodeId> {
        let replicas = self.slot(slot);
        let by_slot = replicas
            .iter()
            .filter(|replica| is_rejected(replica) && replica.revision == revision);
        let by_slot: BTreeSet<NodeId> = by_slot.filter_map(|replica| replica.node).collect();
        let by_service = self
            .rejected
            .get(&revision)
            .filter(|_| by_slot.len() >= HISTORY_PER_SLOT);
        let by_service = by_service.into_iter().flatten().map(|(node, _)| *node);
        let left = replicas
            .iter()
            .filter(|replica| is_relocating(replica))
            .filter_map(|replica| replica.node);
        let nodes: BTreeSet<NodeId> = left.chain(by_service).chain(by_slot).collect();
        nodes.into_iter().collect()
    }

    /// Returns each node's latest rejected replica of the current revision. These records identify the nodes that
    /// cannot run it.
    pub(crate) fn latest_rejected(&self) -> BTreeSet<ReplicaId> {
        let rejected = self.rejected.get(&self.service.revision);
        rejected.into_iter().flatten().map(|(_, replica)| *replica).collect()
    }
}

/// Whether the replica is active and has to leave its node.
fn is_relocating(replica: &Replica) -> bool {
    replica.is_active() && replica.relocation_reason().is_some()
}

fn is_rejected(replica: &Replica) -> bool {
    replica.observed.phase == Phase::Rejected
}

/// Returns, by revision, the nodes that rejected replicas, each with its latest rejected replica.
pub(super) fn rejected(by_slot: &ReplicasBySlot<'_>) -> BTreeMap<u32, BTreeMap<NodeId, ReplicaId>> {
    let mut all: Vec<&&Replica> = by_slot.all().iter().filter(|replica| is_rejected(replica)).collect();
    all.sort_by_key(|replica| (replica.created_at, replica.id));
    let mut rejected: BTreeMap<u32, BTreeMap<NodeId, ReplicaId>> = BTreeMap::new();
    for replica in all {
        if let Some(node) = replica.node {
            rejected.entry(replica.revision).or_default().insert(node, replica.id);
        }
    }
    rejected
}
