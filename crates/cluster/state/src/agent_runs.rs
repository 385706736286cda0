//! What becomes of the reports about a node's replicas when another run of its agent registers.
//!
//! **Invariant:** after a reboot, no replica of the node is ready until the agent has reported it again.

use gantry_model::object::Node;
use gantry_model::{ReplicaId, Timestamp};

use crate::{Change, State};

impl State {
    /// Lets any report of a new run supersede the stored ones, because its sequence numbers may be lower: its records or its clock may have
    /// been rolled back. `node` has not been stored yet.
    pub(crate) fn expire_reports(&mut self, node: &Node, at: Timestamp, changes: &mut Vec<Change>) {
        let previous = self.node(node.id).map(|known| &known.facts);
        let Some(previous) = previous.filter(|previous| previous.agent_run != node.facts.agent_run) else {
            return;
        };
        let has_rebooted = previous.instance != node.facts.instance;
        let reported = self.replicas_on(node.id).filter(|replica| replica.holds_resources());
        let reported: Vec<ReplicaId> = reported.map(|replica| replica.id).collect();
        for id in reported {
            self.edit_replica(id, at, changes, |replica| {
                let observed = &mut replica.observed;
                let before = observed.clone();
                observed.sequence = 0;
                if has_rebooted && (observed.ready || observed.pid.is_some()) {
                    observed.pid = None;
                    observed.ready = false;
                    observed.message = "its node has rebooted, and has not reported it since".into();
                }
                *observed != before
            });
        }
    }
}
