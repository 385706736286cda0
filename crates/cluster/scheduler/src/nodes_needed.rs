//! Counts the nodes that would stay in use after a consolidation.
//!
//! The state may be hypothetical, with larger reservations than its nodes can hold. Replicas then leave those nodes first, as in a rollout.

use std::collections::BTreeMap;

use gantry_model::{NodeId, Timestamp};
use gantry_state::State;

use crate::cache::SchedulerCache;
use crate::relocation::{ConsolidationOptions, ConsolidationPlan, Resident, Residents, StoredResidents};

/// The most replicas that are placed again. Each costs one scan of the nodes.
const PLACEMENTS_MAX: usize = 2000;

/// The result of [`nodes_needed`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodesNeeded {
    /// The consolidation.
    pub plan: ConsolidationPlan,
    /// The number of nodes whose replicas still reserve more than the node has.
    pub overcommitted: usize,
    /// One node for each failure of the headroom for which the staying nodes lack room. It must be as large as the node that fails.
    pub spare: usize,
}

impl NodesNeeded {
    /// Returns the number of staying and spare nodes. It may exceed the size of the cluster.
    #[must_use]
    pub fn total(&self) -> usize {
        self.plan.staying.len().saturating_add(self.spare)
    }
}

/// The stored residents, and those that have been placed on another node.
struct Rescheduled<'a> {
    stored: StoredResidents<'a>,
    arrivals: BTreeMap<NodeId, Vec<Resident>>,
}

impl Residents for Rescheduled<'_> {
    fn on(&mut self, cache: &SchedulerCache, node: NodeId) -> Vec<Resident> {
        let mut residents = self.stored.on(cache, node);
        residents.extend(self.arrivals.get(&node).into_iter().flatten().cloned());
        residents
    }

    fn accepts_relocations(&self, node: NodeId, now: Timestamp) -> bool {
        self.stored.accepts_relocations(node, now)
    }
}

/// Finds the nodes that the placed replicas need, with room for `headroom` node failures. It is linear in the cluster's size, plus
/// bounded searches.
#[must_use]
pub fn nodes_needed(state: &State, headroom: u32, now: Timestamp) -> NodesNeeded {
    let mut cache = SchedulerCache::from_state(state);
    let mut residents = Rescheduled {
        stored: StoredResidents::new(state),
        arrivals: BTreeMap::new(),
    };
    let mut placements = 0;
    let mut overcommitted = 0;
    for node in state.nodes().map(|node| node.id) {
        for resident in residents.stored.on(&cache, node) {
            if placements == PLACEMENTS_MAX || !is_overcommitted(&cache, node) {
                break;
            }
            placements += 1;
            if let Some(target) = place_again(&mut cache, &resident, now).filter(|target| *target != node) {
                residents.arrivals.entry(target).or_default().push(resident);
            }
        }
        overcommitted += usize::from(is_overcommitted(&cache, node));
    }
    let plan = cache.plan_consolidation(&ConsolidationOptions::new(headroom), &mut residents, now);
    // A plan empties a node only if the others keep the headroom.
    let spare = if plan.emptied.is_empty() && !plan.staying.is_empty() {
        headroom as usize - cache.tolerated_failures(headroom as usize, &mut residents, now)
    } else {
        0
    };
    NodesNeeded {
        plan,
        overcommitted,
        spare,
    }
}

fn is_overcommitted(cache: &SchedulerCache, node: NodeId) -> bool {
    cache.nodes.by_id(node).is_some_and(|used| {
        used.allocated.cpu > used.cpu_allocatable || used.allocated.memory > used.memory_allocatable
    })
}

/// Moves a replica to the node that the scheduler selects. Without one, it keeps its allocation.
fn place_again(cache: &mut SchedulerCache, resident: &Resident, now: Timestamp) -> Option<NodeId> {
    let request = resident.successor.as_ref().filter(|_| resident.obstacle.is_none())?;
    let decision = cache.place(std::slice::from_ref(request), now).pop()?;
    decision.result.ok().map(|binding| binding.node)
}
