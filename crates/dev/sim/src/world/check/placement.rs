//! Placements are valid at the time they are committed.

use gantry_model::NodeId;
use gantry_model::object::{LABEL_RESERVED_FOR, Node, Replica};
use gantry_scheduler::Tenant;

use super::{Checker, RACE_MS};
use crate::kubernetes::Workload;

impl Checker {
    /// Checks that the node is not overcommitted, no port is allocated twice, and the constraints and reservations hold.
    pub(super) fn check_placement(&mut self, now: u64, replica: &Replica, node: NodeId) {
        let mut found: Vec<String> = self
            .state
            .node_violations(node)
            .iter()
            .map(ToString::to_string)
            .collect();
        // A node's labels may change while an earlier placement decision is in flight.
        let changed = self.nodes_changed.get(&node).copied().unwrap_or(0);
        let spec = self.state.effective_spec(replica);
        if let (Some(record), Some(spec)) = (self.state.node(node), spec)
            && now > changed + RACE_MS
            && let Err(reason) =
                gantry_scheduler::eligible(record, &spec, Tenant::of(&self.state, &replica.namespace), None)
        {
            found.push(format!(
                "{} was placed on ineligible node {}: {reason}",
                replica.object(),
                record.name
            ));
        }
        if let Some(record) = self.state.node(node)
            && now > changed + RACE_MS
            && is_reserved_for_others(record, replica)
        {
            found.push(format!(
                "{} was placed on reserved node {}",
                replica.object(),
                record.name
            ));
        }
        if let Some(message) = found.into_iter().next() {
            self.violation(now, "placement", message);
        }
    }

    /// Describes a replica that is still on an ineligible node after the cluster has converged, if any.
    pub(super) fn misplaced(&self) -> Option<String> {
        self.state
            .replicas()
            .filter(|replica| replica.is_active())
            .find_map(|replica| {
                let node = self.state.node(replica.node?)?;
                let spec = self.state.effective_spec(replica)?;
                // Of all pods, only those of a DaemonSet leave a node that no longer matches.
                if Workload::of(&spec).is_some_and(|workload| workload != Workload::DaemonSet) {
                    return None;
                }
                let reason =
                    gantry_scheduler::eligible(node, &spec, Tenant::of(&self.state, &replica.namespace), None).err()?;
                Some(format!(
                    "{} remains on ineligible node {}: {reason}",
                    replica.object(),
                    node.name
                ))
            })
    }
}

/// Reads the labels itself, so that a fault in the scheduler's rule does not hide from the check.
fn is_reserved_for_others(node: &Node, replica: &Replica) -> bool {
    let own = format!("{LABEL_RESERVED_FOR}{}", replica.namespace);
    node.labels.keys().any(|key| key.starts_with(LABEL_RESERVED_FOR)) && !node.labels.contains_key(&own)
}
