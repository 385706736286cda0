//! Replicas are where they may be and where their data is, as entries come to lie in the log.

use gantry_model::NodeId;
use gantry_model::object::Replica;
use gantry_model::spec::{ServiceSpec, VolumeRule};

use super::{Checker, RACE_ENTRIES};
use crate::specs;

/// A node's label may be changed while a placement is under way that was decided on before.
const RACE_MS: u64 = 5_000;

impl Checker {
    /// No node over its allocatable, no port taken twice, constraints kept.
    pub(super) fn check_placement(&mut self, now: u64, replica: &Replica, node: NodeId) {
        let mut found: Vec<String> = self.state.crowding(node).iter().map(ToString::to_string).collect();
        let changed = self.nodes_changed.get(&node).copied().unwrap_or(0);
        let spec = self
            .state
            .revision_of(replica.service, replica.revision)
            .map(|one| one.spec.clone());
        if let Some(home) = spec.as_ref().and_then(|spec| self.misses_data(replica, spec, node)) {
            found.push(format!(
                "{} goes to {node}, and its data is on {home}",
                replica.object()
            ));
        }
        if let (Some(record), Some(spec)) = (self.state.node(node), spec)
            && now > changed + RACE_MS
            && let Err(reason) = gantry_scheduler::eligible(record, &spec, None)
        {
            found.push(format!(
                "{} is placed on {}, which {reason}",
                replica.object(),
                record.name
            ));
        }
        if let Some(message) = found.into_iter().next() {
            self.violation(now, "placement", message);
        }
    }

    /// What stays where it may not, although the cluster has settled.
    pub(super) fn misplaced(&self) -> Option<String> {
        self.state.replicas().filter(|one| one.is_active()).find_map(|replica| {
            let node = self.state.node(replica.node?)?;
            let record = self.state.revision_of(replica.service, replica.revision)?;
            let reason = gantry_scheduler::eligible(node, &record.spec, None).err()?;
            Some(format!("{} stays on {}, which {reason}", replica.object(), node.name))
        })
    }

    pub(super) fn data_used(&mut self, index: usize, replica: &Replica) {
        let spec = self.state.revision_of(replica.service, replica.revision);
        let (Some(node), Some(record)) = (replica.node, spec) else {
            return;
        };
        let place = (replica.service, replica.slot);
        let made_by = self.made_by.get(&replica.id).copied();
        let latest = self.data.get(&place).map(|(_, _, latest)| *latest);
        if specs::has_data(&record.spec) && latest.is_none_or(|latest| latest <= made_by) {
            self.data.insert(place, (node, index, made_by));
        }
    }

    /// Whether the replica is kept from its data, which is on a node that belongs to the cluster.
    fn misses_data(&self, replica: &Replica, spec: &ServiceSpec, node: NodeId) -> Option<NodeId> {
        let stays = specs::has_data(spec) && spec.placement.volumes == VolumeRule::Stay;
        let (home, since, _) = self.data.get(&(replica.service, replica.slot)).filter(|_| stays)?;
        let is_known = self.state.node(*home).is_some() && since + RACE_ENTRIES < self.entries.len();
        (is_known && *home != node).then_some(*home)
    }
}
