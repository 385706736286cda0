//! Grants the sizes that replicas request, once their nodes have room.
//!
//! **Invariant:** a transaction with grants places no replica and has at most one grant for each node, so no node is overcommitted.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::object::{Replica, TemplateChanges};
use gantry_model::{ByteSize, MilliCpu, NodeId, ReplicaId, Timestamp};
use gantry_scheduler::SchedulerCache;
use gantry_state::{Change, Key, Object, Op, Precondition, State};

use crate::admission::replicas::replace_changes;

/// The replicas that wait for new sizes.
#[derive(Debug, Default)]
pub struct Resizer {
    pending: BTreeMap<ReplicaId, Growth>,
}

/// What a replica needs in addition to its reservation.
#[derive(Debug)]
struct Growth {
    /// `None` until it is placed, which the scheduler then does with the new size.
    node: Option<NodeId>,
    cpu: MilliCpu,
    memory: ByteSize,
}

impl Resizer {
    pub fn begin(state: &State) -> Self {
        let pending = state
            .replicas()
            .filter_map(|replica| Some((replica.id, Growth::of(state, replica)?)));
        Self {
            pending: pending.collect(),
        }
    }

    /// Follows a change that `state` includes.
    pub fn on_change(&mut self, state: &State, change: &Change) {
        let Key::Replica(id) = change.key else { return };
        let growth = match change.after.as_deref() {
            Some(Object::Replica(replica)) => Growth::of(state, replica),
            _ => None,
        };
        match growth {
            Some(growth) => self.pending.insert(id, growth),
            None => self.pending.remove(&id),
        };
    }

    /// Returns the writes that grant sizes or record that there is no room, each with its precondition.
    pub fn decide(&self, state: &State, cache: &SchedulerCache, now: Timestamp) -> Vec<(Precondition, Vec<Op>)> {
        let mut changed_nodes = BTreeSet::new();
        let mut writes = Vec::new();
        for (id, growth) in &self.pending {
            let Some(replica) = state.replica(*id) else { continue };
            let fits = growth.node.is_none_or(|node| {
                let free = cache.free_on(node);
                free.is_some_and(|(cpu, memory)| growth.cpu <= cpu && growth.memory <= memory)
            });
            let is_known = !fits && replica.metadata().changes.lacks_room;
            if is_known || growth.node.is_some_and(|node| !changed_nodes.insert(node)) {
                continue;
            }
            let mut changes = TemplateChanges::clone(&replica.metadata().changes);
            changes.lacks_room = !fits;
            if fits {
                changes.granted = std::mem::take(&mut changes.requested);
                changes.resized_at = Some(now);
            }
            let mut transaction = replace_changes(now, replica, changes);
            writes.extend(transaction.require.pop().map(|unchanged| (unchanged, transaction.ops)));
        }
        writes
    }
}

impl Growth {
    fn of(state: &State, replica: &Replica) -> Option<Self> {
        let changes = &replica.metadata().changes;
        if changes.requested.is_empty() || !replica.is_active() {
            return None;
        }
        let spec = &state.revision_without_changes(replica)?.spec;
        let (held_cpu, held_memory) = replica.effective_spec(spec).reserved();
        let (cpu, memory) = spec.changed(&changes.requested, []).reserved();
        Some(Self {
            node: replica.node,
            cpu: MilliCpu(cpu.0.saturating_sub(held_cpu.0)),
            memory: ByteSize(memory.0.saturating_sub(held_memory.0)),
        })
    }
}
