//! Finds the moves that lower the [cost](crate::cost) of the nodes in use. A node that runs only global replicas counts as empty.
//!
//! Nodes are examined from the most expensive for their size, then the smallest and least used, those of machine pools first. The replicas
//! of each go to the other nodes in use by best fit decreasing, all of them or none. If that empties no node, the plan looks for an empty
//! node that can [replace](super::replace) some.
//!
//! **Invariant:** consolidation terminates: a plan leaves fewer nodes in use, or as many at a lower cost, or fewer in machine pools.
//! **Invariant:** a plan moves a replica at most once. If its target is emptied too, it goes directly to the final node.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use gantry_model::object::{Node, Replica};
use gantry_model::phase::Desired;
use gantry_model::{NodeId, ReplicaId, Timestamp};
use gantry_state::State;

use super::residents::{Residents, StoredResidents};
use super::trial::{Amounts, Occupant, PlannedRelocation, Purpose, Trial, dominant_share, is_shortage};
use crate::NodeIx;
use crate::cache::SchedulerCache;
use crate::relocatable::NotRelocatable;

/// The default of [`ConsolidationOptions::work_max`]. It covers about 500 nodes with 20 replicas each.
const WORK_MAX: usize = 10_000_000;

/// This, divided by the number of nodes in use, is the number of failures simulated. Up to 32 nodes, each node fails once.
const FAILURE_SAMPLES: usize = 1024;

/// The inputs of a consolidation plan.
#[derive(Debug, Clone)]
pub struct ConsolidationOptions {
    /// The number of node failures for which the nodes that stay in use keep room.
    pub headroom: u32,
    /// No further node is examined after this much work, in scored nodes.
    pub work_max: usize,
    /// The nodes that an earlier, incomplete plan has examined. They are left out.
    pub examined: BTreeSet<NodeId>,
}

impl ConsolidationOptions {
    /// Returns the options of a plan for the whole cluster.
    #[must_use]
    pub const fn new(headroom: u32) -> Self {
        Self {
            headroom,
            work_max: WORK_MAX,
            examined: BTreeSet::new(),
        }
    }
}

/// What consolidation would do. Nodes that are empty already do not appear.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ConsolidationPlan {
    /// The moves, node by node.
    pub moves: Vec<PlannedRelocation>,
    /// The nodes that they empty, in that order.
    pub emptied: Vec<NodeId>,
    /// The nodes that stay in use.
    pub staying: BTreeMap<NodeId, StayReason>,
}

/// Why a node stays in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StayReason {
    /// It is down, paused, draining or under pressure.
    Unavailable,
    /// This replica may not move.
    NotRelocatable(ReplicaId, NotRelocatable),
    /// This replica fits on no other node in use.
    NoTarget(ReplicaId),
    /// This replica fits only where its spread or its preferences would suffer.
    Spread(ReplicaId),
    /// Its own replicas could leave, but not together with those that the plan moves to it.
    Target,
    /// The other nodes would lack the headroom.
    Headroom,
    /// The plan has reached its work limit before this node.
    NotExamined,
}

impl StayReason {
    /// Formats the reason. It may name a replica of any namespace.
    #[must_use]
    pub fn describe(self, state: &State) -> String {
        let (replica, text) = match self {
            Self::Unavailable => return "it is down, paused, draining or under pressure".to_string(),
            Self::Target => return "it takes the replicas of nodes that are emptied".to_string(),
            Self::Headroom => return "the other nodes would lack the headroom for node failures".to_string(),
            Self::NotExamined => return "not examined: the plan has reached its work limit".to_string(),
            Self::NotRelocatable(replica, _)
                if state
                    .replica(replica)
                    .is_some_and(|stored| stored.desired > Desired::Run) =>
            {
                (replica, "is still stopping".to_string())
            }
            Self::NotRelocatable(replica, reason) => (replica, reason.to_string()),
            Self::NoTarget(replica) => (replica, "fits on no other node in use".to_string()),
            Self::Spread(replica) => (
                replica,
                "stays for the spread or the preferences of its service".to_string(),
            ),
        };
        let name = state
            .replica(replica)
            .map_or_else(|| format!("replica {replica}"), Replica::object);
        format!("{name} {text}")
    }
}

/// Plans the consolidation of a stored cluster. It is linear in the cluster's size, plus the bounded search.
#[must_use]
pub fn preview_consolidation(state: &State, headroom: u32, now: Timestamp) -> ConsolidationPlan {
    let options = ConsolidationOptions::new(headroom);
    let mut residents = StoredResidents::new(state).without_backoffs();
    SchedulerCache::from_state(state).plan_consolidation(&options, &mut residents, now)
}

impl SchedulerCache {
    /// Plans the moves that empty as many nodes as constraints, spreading and headroom allow.
    #[must_use]
    pub fn plan_consolidation(
        &mut self,
        options: &ConsolidationOptions,
        residents: &mut dyn Residents,
        now: Timestamp,
    ) -> ConsolidationPlan {
        let mut trial = Trial::new(self, residents, now);
        let mut plan = ConsolidationPlan::default();
        let mut moves = BTreeMap::new();
        let mut left = trial.nodes_in_use();
        left.retain(|node| !options.examined.contains(&trial.id_of(*node)));
        while trial.work < options.work_max
            && let Some(node) = left.iter().copied().min_by_key(|node| trial.order_of_emptying(*node))
        {
            trial.work += left.len();
            left.retain(|other| *other != node);
            let checkpoint = trial.checkpoint();
            match trial.evacuate(node, options.headroom as usize) {
                Ok(found) => {
                    for planned in &found {
                        // A target that was empty is in use from now on.
                        let is_examined =
                            plan.staying.contains_key(&planned.to) || options.examined.contains(&planned.to);
                        let target = trial.cache.nodes.number(planned.to);
                        let new = target.filter(|target| !is_examined && !left.contains(target));
                        left.extend(new);
                    }
                    moves.extend(found.into_iter().map(|planned| (planned.request.replica, planned)));
                    plan.emptied.push(trial.id_of(node));
                }
                Err(reason) => {
                    trial.revert(checkpoint);
                    plan.staying.insert(trial.id_of(node), reason);
                }
            }
        }
        if plan.emptied.is_empty() && left.is_empty() {
            for planned in trial.replace_nodes(options, &mut plan) {
                moves.insert(planned.request.replica, planned);
            }
        }
        plan.staying.extend(
            left.into_iter()
                .map(|node| (trial.id_of(node), StayReason::NotExamined)),
        );
        trial.revert(0);
        plan.moves = moves.into_values().collect();
        plan.moves
            .sort_by_cached_key(|planned| plan.emptied.iter().position(|node| *node == planned.from));
        plan
    }

    /// Returns for how many node failures, up to `limit`, the nodes in use have room. At the work limit, it is a lower bound.
    pub(crate) fn tolerated_failures(&mut self, limit: usize, residents: &mut dyn Residents, now: Timestamp) -> usize {
        let mut trial = Trial::new(self, residents, now);
        let mut failures = 0;
        while failures < limit && trial.work < WORK_MAX && trial.has_headroom(failures + 1) {
            failures += 1;
        }
        failures
    }

    /// Whether a move of an earlier consolidation plan is still possible, and no replica has come to keep its node in use.
    #[must_use]
    pub fn confirm_consolidation(
        &mut self,
        planned: &PlannedRelocation,
        residents: &mut dyn Residents,
        now: Timestamp,
    ) -> bool {
        let (Some(from), Some(to)) = (self.nodes.number(planned.from), self.nodes.number(planned.to)) else {
            return false;
        };
        let mut trial = Trial::new(self, residents, now);
        trial.replacement = planned.opens_target.then_some(to);
        let occupants = trial.occupants(from);
        // The plan's own moves make services unstable.
        let may_empty = trial.is_available(from)
            && occupants
                .iter()
                .all(|occupant| matches!(occupant.resident.obstacle, None | Some(NotRelocatable::Unstable)));
        let mover = occupants
            .iter()
            .find(|occupant| occupant.resident.replica == planned.request.replica);
        let mover = mover.filter(|mover| may_empty && mover.resident.obstacle.is_none());
        let confirmed = mover.and_then(|mover| trial.try_relocation(mover, Purpose::Consolidation, |node| node == to));
        trial.revert(0);
        confirmed.is_some()
    }
}

impl Trial<'_> {
    pub(super) fn nodes_in_use(&self) -> Vec<NodeIx> {
        let recorded = self.cache.nodes.iter().filter(|(_, used)| used.node.is_some());
        recorded
            .map(|(node, _)| node)
            .filter(|node| self.is_in_use(*node))
            .collect()
    }

    pub(super) fn is_available(&self, node: NodeIx) -> bool {
        self.cache
            .nodes
            .get(node)
            .and_then(|used| used.node.as_ref())
            .is_some_and(Node::is_schedulable)
    }

    fn size(&self, node: NodeIx) -> Amounts {
        let hot = &self.cache.nodes.hot()[node as usize];
        [
            hot.cpu_allocated.saturating_add(hot.cpu_free),
            hot.memory_allocated.saturating_add(hot.memory_free),
        ]
    }

    /// Returns a key by which the node that is most worth emptying is the lowest.
    pub(super) fn order_of_emptying(&self, node: NodeIx) -> impl Ord + use<> {
        let price = self.cache.nodes.hot()[node as usize].price;
        (!self.is_in_pool(node), Reverse(price), self.weight(node))
    }

    /// Orders nodes by their approximate size, and then by their use. Keeping the large nodes empties the most.
    fn weight(&self, node: NodeIx) -> (Option<u32>, u64, u32, u64) {
        let hot = &self.cache.nodes.hot()[node as usize];
        let [cpu, memory] = self.size(node);
        let share = dominant_share([hot.cpu_allocated, hot.memory_allocated], [cpu, memory]);
        (
            (u128::from(cpu) * u128::from(memory)).checked_ilog2(),
            share,
            hot.replicas,
            hot.id,
        )
    }

    /// Returns the node's replicas, the hardest to place first.
    fn largest_first(&mut self, node: NodeIx) -> Vec<Rc<Occupant>> {
        let size = self.size(node);
        let mut occupants = self.occupants(node);
        occupants.sort_by_cached_key(|occupant| {
            let is_special = occupant.held.reservation.has_extended_resources();
            (
                Reverse((is_special, dominant_share(occupant.demand(), size))),
                occupant.resident.replica,
            )
        });
        occupants
    }

    /// Moves all replicas off the node. After an error, the caller reverts those that have moved.
    pub(super) fn evacuate(&mut self, node: NodeIx, headroom: usize) -> Result<Vec<PlannedRelocation>, StayReason> {
        if !self.is_available(node) {
            return Err(StayReason::Unavailable);
        }
        let mut occupants = self.largest_first(node);
        let obstacles = occupants
            .iter()
            .filter_map(|occupant| Some((occupant.resident.obstacle?, occupant.resident.replica)));
        if let Some((reason, replica)) = obstacles.min() {
            return Err(StayReason::NotRelocatable(replica, reason));
        }
        let checkpoint = self.checkpoint();
        let moves = match self.relocate_all(&occupants) {
            Ok(moves) => moves,
            Err(occupant) if occupant.held.node == node => return Err(self.stay_reason(&occupant)),
            Err(_) => {
                // Only the plan has put that replica here, so naming it would mislead.
                self.revert(checkpoint);
                occupants.retain(|occupant| occupant.held.node == node);
                let staying = self.relocate_all(&occupants).err();
                return Err(staying.map_or(StayReason::Target, |occupant| self.stay_reason(&occupant)));
            }
        };
        if headroom > 0 && !self.has_headroom(headroom) {
            return Err(StayReason::Headroom);
        }
        Ok(moves)
    }

    /// Moves the replicas in turn, or returns the first that has no target.
    fn relocate_all(&mut self, occupants: &[Rc<Occupant>]) -> Result<Vec<PlannedRelocation>, Rc<Occupant>> {
        let mut moves = Vec::new();
        for occupant in occupants {
            let planned = self.try_relocation(occupant, Purpose::Consolidation, |_| true);
            moves.push(planned.ok_or_else(|| Rc::clone(occupant))?);
        }
        Ok(moves)
    }

    /// Returns why a replica has no target. The caller reverts the move that this may try.
    fn stay_reason(&mut self, occupant: &Rc<Occupant>) -> StayReason {
        match self.try_relocation(occupant, Purpose::Failure, |_| true) {
            Some(_) => StayReason::Spread(occupant.resident.replica),
            None => StayReason::NoTarget(occupant.resident.replica),
        }
    }

    /// Whether the nodes in use can take the replicas of `failures` of them. The largest and fullest nodes are tried first.
    pub(super) fn has_headroom(&mut self, failures: usize) -> bool {
        let mut nodes = self.nodes_in_use();
        nodes.retain(|node| self.is_available(*node));
        nodes.sort_by_cached_key(|node| Reverse(self.weight(*node)));
        nodes.len() > failures
            && nodes
                .windows(failures)
                .take(FAILURE_SAMPLES.div_ceil(nodes.len()))
                .all(|failed| self.survives(failed))
    }

    fn survives(&mut self, failed: &[NodeIx]) -> bool {
        let checkpoint = self.checkpoint();
        let lost: Vec<Rc<Occupant>> = failed.iter().flat_map(|node| self.largest_first(*node)).collect();
        for occupant in &lost {
            self.release(occupant.resident.replica);
        }
        let survives = lost.iter().filter(|occupant| is_rescheduled(occupant)).all(|occupant| {
            self.try_relocation(occupant, Purpose::Failure, |node| !failed.contains(&node))
                .is_some()
                || !self.lacks_only_capacity(occupant, failed)
        });
        self.revert(checkpoint);
        survives
    }

    /// Whether free capacity on another node would let the replica run. No headroom helps one that its constraints tie to a failed node.
    fn lacks_only_capacity(&mut self, occupant: &Occupant, failed: &[NodeIx]) -> bool {
        let Some(request) = &occupant.resident.successor else {
            return false;
        };
        let ctx = self.cache.prepare(request, self.now);
        let mut others = self.cache.nodes.iter().filter(|(node, _)| !failed.contains(node));
        others.any(|(node, used)| ctx.filter(node, used).as_ref().is_none_or(is_shortage))
    }
}

/// Whether the replica gets a successor on another node when its own fails.
fn is_rescheduled(occupant: &Occupant) -> bool {
    let resident = &occupant.resident;
    occupant.held.wanted
        && resident.obstacle != Some(NotRelocatable::BarePod)
        && resident
            .successor
            .as_ref()
            .is_some_and(|request| !request.spec.is_pinned())
}
