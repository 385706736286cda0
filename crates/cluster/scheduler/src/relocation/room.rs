//! Finds the fewest moves after which a pending replica fits.
//!
//! Two nodes each run a replica that reserves 40 % of their memory, and one of 70 % is pending. It fits after one move.
//! The search is a branch and bound over the replicas of one node at a time. Its first descent is the greedy solution, so a
//! search that reaches its limits still has a good one.
//!
//! **Invariant:** no replica moves for one of lower priority.
//! Out of scope: chains, in which a successor needs room in turn, and moves that only satisfy an affinity.

use std::cmp::Reverse;
use std::rc::Rc;

use gantry_model::{NodeId, ServiceId, Timestamp};

use super::residents::Residents;
use super::trial::{Amounts, Occupant, PlannedRelocation, Purpose, Trial, dominant_share, is_shortage};
use crate::NodeIx;
use crate::cache::SchedulerCache;
use crate::context::SchedulingContext;
use crate::node_usage::NodeUsage;
use crate::relocatable::NotRelocatable;
use crate::request::Request;
use crate::reservation::Reservation;

/// The most moves for one pending replica.
pub const ROOM_RELOCATIONS_MAX: usize = 16;

/// Moves tried on one node. That covers all subsets of eight replicas.
const ATTEMPTS_PER_NODE: usize = 256;

/// The work of one search, in scored nodes. It allows the longest plan among 5,000 nodes.
const WORK_MAX: usize = 250_000;

/// The moves after which a pending replica fits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RoomPlan {
    /// The node on which it then fits.
    pub node: NodeId,
    /// The moves off that node. There are none if it fits already, or once terminating replicas have exited.
    pub moves: Vec<PlannedRelocation>,
}

/// Why no moves make room. The later variants came closer. No message names another replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum NoRoom {
    /// No node rejects the replica only because of what others reserve.
    #[error("no node would take it even if other replicas left")]
    NoNode,
    /// Room for one member would not let its gang start.
    #[error("no replicas are moved for a gang")]
    Gang,
    /// The replicas that may move do not free enough.
    #[error("a replica that would have to move {0}")]
    NotRelocatable(NotRelocatable),
    /// Their successors do not fit.
    #[error("the replicas that would have to move fit on no other node, or are more than {ROOM_RELOCATIONS_MAX}")]
    NoTarget,
    /// The search has ended early.
    #[error("the search has reached its work limit")]
    WorkLimit,
}

impl SchedulerCache {
    /// Plans the fewest moves after which the request fits. It may be that of a hypothetical replica. To plan for several,
    /// [assume](Self::assume_relocation) the moves and place the request before the next one.
    ///
    /// # Errors
    /// Returns why no moves were found.
    pub fn plan_room(
        &mut self,
        request: &Request,
        residents: &mut dyn Residents,
        now: Timestamp,
    ) -> Result<RoomPlan, NoRoom> {
        if request.spec.placement.gang.is_some() {
            return Err(NoRoom::Gang);
        }
        let ctx = self.prepare(request, now);
        let nodes = self.nodes_by_shortfall(&ctx);
        let mut search = Search {
            exempt: self.exempt_services(request),
            trial: Trial::new(self, residents, now),
            ctx,
            moves: Vec::new(),
            best: None,
            attempts: 0,
        };
        let mut closest = NoRoom::NoNode;
        for node in nodes {
            if search.moves_max() == 0 || search.trial.work >= WORK_MAX {
                return search.best.ok_or(NoRoom::WorkLimit);
            }
            match search.movers(node) {
                Ok(movers) => {
                    closest = NoRoom::NoTarget;
                    search.attempts = 0;
                    search.descend(node, &movers);
                }
                Err(reason) => closest = closest.max(reason),
            }
            search.trial.revert(0);
        }
        search.best.ok_or(closest)
    }

    /// Returns the nodes that lack at most capacity, starting with those that lack the least once terminating replicas have exited.
    fn nodes_by_shortfall(&mut self, ctx: &SchedulingContext<'_>) -> Vec<NodeIx> {
        let skewed = self.skewed_nodes(ctx);
        let mut nodes = Vec::new();
        for (node, used) in self.nodes.iter() {
            let failure = ctx.filter(node, used);
            let is_elsewhere = ctx.request.node.is_some_and(|id| id != used.id);
            let is_too_small =
                ctx.reservation.cpu > used.cpu_allocatable || ctx.reservation.memory > used.memory_allocatable;
            if is_elsewhere || is_too_small || skewed.contains(&node) || !failure.as_ref().is_none_or(is_shortage) {
                continue;
            }
            let [cpu, memory] = shortfall(used, &ctx.reservation);
            let lasting = [
                cpu.saturating_sub(used.terminating.cpu.0),
                memory.saturating_sub(used.terminating.memory.0),
            ];
            let share = dominant_share(lasting, [ctx.reservation.cpu.0, ctx.reservation.memory.0]);
            let devices_free = self.nodes.hot()[node as usize].devices_free;
            nodes.push((
                (
                    failure.is_some(),
                    share,
                    used.terminating.replicas == 0,
                    Reverse(devices_free),
                    used.id,
                ),
                node,
            ));
        }
        nodes.sort_unstable();
        nodes.into_iter().map(|(_, node)| node).collect()
    }
}

struct Search<'a> {
    trial: Trial<'a>,
    ctx: SchedulingContext<'a>,
    /// The request's own service, and those that it must be near.
    exempt: Vec<ServiceId>,
    /// The moves of the current branch.
    moves: Vec<PlannedRelocation>,
    best: Option<RoomPlan>,
    /// Moves tried on the current node.
    attempts: usize,
}

impl Search<'_> {
    /// Returns the most moves that a better plan can have.
    fn moves_max(&self) -> usize {
        self.best
            .as_ref()
            .map_or(ROOM_RELOCATIONS_MAX, |best| best.moves.len().saturating_sub(1))
    }

    fn fits(&self, node: NodeIx) -> bool {
        self.trial
            .cache
            .nodes
            .get(node)
            .is_some_and(|used| self.ctx.filter(node, used).is_none())
    }

    fn shortfall(&self, node: NodeIx) -> Amounts {
        self.trial
            .cache
            .nodes
            .get(node)
            .map_or([0, 0], |used| shortfall(used, &self.ctx.reservation))
    }

    /// Releases the node's terminating replicas, and returns those whose move would help, the most helpful first.
    fn movers(&mut self, node: NodeIx) -> Result<Vec<Rc<Occupant>>, NoRoom> {
        let mut occupants = self.trial.occupants(node);
        for terminating in occupants.iter().filter(|occupant| !occupant.held.wanted) {
            self.trial.release(terminating.resident.replica);
        }
        let lacking = self.shortfall(node);
        let needed = &self.ctx.reservation;
        occupants.retain(|occupant| occupant.held.wanted && benefit(occupant, needed, lacking) > 0);
        occupants.retain(|occupant| !self.exempt.contains(&occupant.held.service));
        occupants.sort_by_cached_key(|occupant| {
            (
                Reverse(benefit(occupant, needed, lacking)),
                occupant.reserved(),
                occupant.resident.replica,
            )
        });
        let first_obstacle = occupants.iter().find_map(|occupant| obstacle(occupant, needed));
        let (movers, staying): (Vec<_>, Vec<_>) = occupants
            .into_iter()
            .partition(|occupant| obstacle(occupant, needed).is_none());
        let checkpoint = self.trial.checkpoint();
        let result = if self.fits_without(node, &movers) {
            Ok(movers)
        } else {
            let cause = first_obstacle.filter(|_| self.fits_without(node, &staying));
            Err(cause.map_or(NoRoom::NoNode, NoRoom::NotRelocatable))
        };
        self.trial.revert(checkpoint);
        result
    }

    /// Releases these replicas too, and returns whether the request then fits.
    fn fits_without(&mut self, node: NodeIx, occupants: &[Rc<Occupant>]) -> bool {
        for occupant in occupants {
            self.trial.release(occupant.resident.replica);
        }
        self.fits(node)
    }

    /// Extends the current branch with subsets of `movers`, and records each plan that is shorter than the best one.
    fn descend(&mut self, node: NodeIx, movers: &[Rc<Occupant>]) {
        if self.fits(node) {
            self.best = Some(RoomPlan {
                node: self.trial.id_of(node),
                moves: self.moves.clone(),
            });
            return;
        }
        for (index, mover) in movers.iter().enumerate() {
            let moves_left = self.moves_max().saturating_sub(self.moves.len());
            let is_exhausted = self.attempts >= ATTEMPTS_PER_NODE || self.trial.work >= WORK_MAX;
            if is_exhausted || moves_left == 0 || !may_cover(&movers[index..], moves_left, self.shortfall(node)) {
                return;
            }
            self.attempts += 1;
            let checkpoint = self.trial.checkpoint();
            if let Some(planned) = self.trial.try_relocation(mover, Purpose::Room, |_| true) {
                self.moves.push(planned);
                self.descend(node, &movers[index + 1..]);
                self.moves.pop();
                self.trial.revert(checkpoint);
            }
        }
    }
}

fn shortfall(used: &NodeUsage, needed: &Reservation) -> Amounts {
    [
        needed.cpu.0.saturating_sub(used.cpu_free().0),
        needed.memory.0.saturating_sub(used.memory_free().0),
    ]
}

/// Returns why the replica may not move for this reservation.
fn obstacle(occupant: &Occupant, needed: &Reservation) -> Option<NotRelocatable> {
    let outranks = occupant.held.reservation.priority > needed.priority;
    occupant
        .resident
        .obstacle
        .or(outranks.then_some(NotRelocatable::HigherPriority))
}

/// Scores how much of the shortfall a move would cover, in thousandths for each resource. Devices and ports count as one resource.
fn benefit(occupant: &Occupant, needed: &Reservation, lacking: Amounts) -> u64 {
    let pairs = occupant.reserved().into_iter().zip(lacking);
    let covered: u64 = pairs
        .map(|(freed, lacking)| freed.min(lacking).saturating_mul(1000).div_ceil(lacking.max(1)))
        .sum();
    covered + 1000 * u64::from(needed.has_extended_resources() && occupant.held.reservation.has_extended_resources())
}

/// Whether the `count` largest of the replicas would cover the shortfall, for each resource by itself.
fn may_cover(movers: &[Rc<Occupant>], count: usize, lacking: Amounts) -> bool {
    lacking.into_iter().enumerate().all(|(resource, lacking)| {
        let mut amounts: Vec<u64> = movers.iter().map(|mover| mover.reserved()[resource]).collect();
        amounts.sort_unstable();
        amounts.into_iter().rev().take(count).fold(0, u64::saturating_add) >= lacking
    })
}
