//! Tries out moves on the cache, with the ordinary filters, and takes them back.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use gantry_model::explain::Filter;
use gantry_model::object::LABEL_MACHINE_POOL;
use gantry_model::{NodeId, ReplicaId, Timestamp};

use super::residents::{Resident, Residents};
use crate::NodeIx;
use crate::allocation::Allocation;
use crate::cache::SchedulerCache;
use crate::context::score::{Candidate, affinity_part, is_avoided};
use crate::filter::FilterFailure;
use crate::node_usage::Occupancy;
use crate::relocatable::NotRelocatable;
use crate::request::Request;

/// Measured usage may fill this share of a target, which is below the level at which a node is relieved.
const USAGE_PERCENT_MAX: u64 = 75;

/// Targets tried for one replica. Only a maximum skew, for which the predecessor still counts, rejects one at that point.
const TARGETS_MAX: usize = 4;

/// The work of reading one replica or of preparing one request. The unit is the scoring of one node.
const WORK_PER_REPLICA: usize = 16;

/// Millicores and bytes.
pub(super) type Amounts = [u64; 2];

/// One move of a plan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedRelocation {
    /// The request for the successor, which has the ID, service and slot of the replica that moves.
    pub request: Request,
    /// The node that it leaves.
    pub from: NodeId,
    /// The node of its successor.
    pub to: NodeId,
    /// Whether the plan brings that node into use, in place of others.
    pub opens_target: bool,
}

impl SchedulerCache {
    /// Changes the cache as if the move had ended, for previews and benchmarks. The replica keeps its ID. Returns false, and changes
    /// nothing, if the scheduler would not place the successor on the target.
    pub fn assume_relocation(&mut self, planned: &PlannedRelocation, now: Timestamp) -> bool {
        let Some(before) = self.allocations.get(planned.request.replica) else {
            return false;
        };
        let request = Request {
            prepared_on: Some(planned.to),
            ..planned.request.clone()
        };
        let decision = self.place(&[request], now).pop();
        let is_on_target =
            decision.is_some_and(|decision| decision.result.is_ok_and(|binding| binding.node == planned.to));
        if !is_on_target {
            self.hold(planned.request.replica, before);
        }
        is_on_target
    }
}

/// What a move is tried for, which decides its possible targets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Any node. As in placement, running a replica outweighs the preferences of others.
    Room,
    /// A node in use that suits the replica's preferences and spread as well as its own, so that rebalancing does not undo the move.
    /// A replica of a pool's machine may also go to an empty node outside the pools, which runs anyway.
    Consolidation,
    /// Any node in use.
    Failure,
}

/// A resident with its allocation at the start of the trial.
pub(super) struct Occupant {
    pub(super) resident: Resident,
    pub(super) held: Allocation,
    /// What it is expected to need beyond its reservation.
    excess: Amounts,
}

impl Occupant {
    fn new(resident: Resident, held: Allocation) -> Self {
        let reservation = &held.reservation;
        let estimate = reservation.expected();
        let expected = [u64::from(estimate.cpu_millis), u64::from(estimate.memory_mib) << 20];
        let [cpu, memory] = match reservation.measured {
            Some(_) => expected.map(|used| used * 100 / USAGE_PERCENT_MAX),
            None if reservation.is_packable() => [0, 0],
            None => expected,
        };
        let excess = [
            cpu.saturating_sub(reservation.cpu.0),
            memory.saturating_sub(reservation.memory.0),
        ];
        Self { resident, held, excess }
    }

    pub(super) fn reserved(&self) -> Amounts {
        [self.held.reservation.cpu.0, self.held.reservation.memory.0]
    }

    /// Returns the larger of its reservation and its expected usage.
    pub(super) fn demand(&self) -> Amounts {
        add(self.reserved(), self.excess)
    }
}

/// The replicas that a node had at the start of the trial, and those that were moved to it.
struct Listing {
    occupants: Vec<Rc<Occupant>>,
    accepts_relocations: bool,
}

/// A change to the cache that can be taken back.
struct Step {
    replica: ReplicaId,
    before: Allocation,
    /// The node whose listing has gained the replica.
    target: Option<NodeIx>,
}

/// Tentative changes to a cache. Its user ends with `revert(0)`.
pub(super) struct Trial<'a> {
    pub(super) cache: &'a mut SchedulerCache,
    pub(super) now: Timestamp,
    /// The work done so far, in scored nodes.
    pub(super) work: usize,
    /// An empty node that counts as in use, because it is to replace others.
    pub(super) replacement: Option<NodeIx>,
    source: &'a mut dyn Residents,
    listings: BTreeMap<NodeIx, Listing>,
    steps: Vec<Step>,
}

impl<'a> Trial<'a> {
    pub(super) fn new(cache: &'a mut SchedulerCache, source: &'a mut dyn Residents, now: Timestamp) -> Self {
        Self {
            cache,
            now,
            work: 0,
            replacement: None,
            source,
            listings: BTreeMap::new(),
            steps: Vec::new(),
        }
    }

    /// Returns the point to which [`Self::revert`] can return.
    pub(super) fn checkpoint(&self) -> usize {
        self.steps.len()
    }

    pub(super) fn revert(&mut self, checkpoint: usize) {
        for step in self.steps.split_off(checkpoint).into_iter().rev() {
            self.cache.hold(step.replica, step.before);
            if let Some(target) = step.target {
                self.listing(target).occupants.pop();
            }
        }
    }

    pub(super) fn id_of(&self, node: NodeIx) -> NodeId {
        NodeId(self.cache.nodes.hot()[node as usize].id)
    }

    /// Whether the node runs more than global replicas.
    pub(super) fn is_in_use(&self, node: NodeIx) -> bool {
        self.cache.nodes.hot()[node as usize].occupancy != Occupancy::Empty
    }

    /// Whether the node's machine is deleted once it is empty, which saves more than emptying another.
    pub(super) fn is_in_pool(&self, node: NodeIx) -> bool {
        let record = self.cache.nodes.get(node).and_then(|used| used.node.as_ref());
        record.is_some_and(|node| node.labels.contains_key(LABEL_MACHINE_POOL))
    }

    /// Returns the replicas of a node from which none has moved, without the global ones.
    pub(super) fn occupants(&mut self, node: NodeIx) -> Vec<Rc<Occupant>> {
        let all = self.listing(node).occupants.iter();
        all.filter(|occupant| !occupant.held.reservation.is_global)
            .cloned()
            .collect()
    }

    fn listing(&mut self, node: NodeIx) -> &mut Listing {
        if !self.listings.contains_key(&node) {
            let listing = self.read_listing(node);
            self.listings.insert(node, listing);
        }
        self.listings.get_mut(&node).expect("the node was just listed")
    }

    fn read_listing(&mut self, node: NodeIx) -> Listing {
        let id = self.id_of(node);
        let residents = self.source.on(self.cache, id);
        let mut required = BTreeSet::new();
        for request in residents.iter().filter_map(|resident| resident.successor.as_ref()) {
            self.charge(request);
            let services = self.cache.exempt_services(request);
            required.extend(services.into_iter().filter(|service| *service != request.service));
        }
        let mut occupants = Vec::new();
        for mut resident in residents {
            // A preview may have assumed that it has moved.
            let Some(held) = self
                .cache
                .allocations
                .get(resident.replica)
                .filter(|held| held.holds && held.node == node)
            else {
                continue;
            };
            if required.contains(&held.service) {
                resident.obstacle.get_or_insert(NotRelocatable::Required);
            }
            occupants.push(Rc::new(Occupant::new(resident, held)));
        }
        Listing {
            occupants,
            accepts_relocations: self.source.accepts_relocations(id, self.now),
        }
    }

    /// Counts the work of evaluating a request's rules. Each label selector may be matched against all services.
    fn charge(&mut self, request: &Request) {
        let placement = &request.spec.placement;
        let selectors = placement.label_affinity.len() + placement.label_spread.len();
        let terms = selectors + placement.service_affinity.len();
        self.work += WORK_PER_REPLICA + selectors * self.cache.service_info.len() + terms * self.cache.nodes.len();
    }

    /// Frees the resources of a replica, as if it had exited.
    pub(super) fn release(&mut self, replica: ReplicaId) {
        if let Some(before) = self.cache.allocations.get(replica) {
            self.cache.hold(
                replica,
                Allocation {
                    holds: false,
                    ..before.clone()
                },
            );
            self.steps.push(Step {
                replica,
                before,
                target: None,
            });
        }
    }

    /// Moves a replica to the best of the nodes that `is_allowed` accepts.
    pub(super) fn try_relocation(
        &mut self,
        occupant: &Rc<Occupant>,
        purpose: Purpose,
        is_allowed: impl Fn(NodeIx) -> bool,
    ) -> Option<PlannedRelocation> {
        let request = occupant.resident.successor.as_ref()?;
        let before = self.cache.allocations.get(request.replica)?;
        let mut attempts = 0;
        for target in self.targets(request, &before, purpose) {
            if !is_allowed(target) || !self.has_room(target, occupant, purpose) {
                continue;
            }
            let planned = PlannedRelocation {
                request: request.clone(),
                from: self.id_of(occupant.held.node),
                to: self.id_of(target),
                opens_target: self.replacement == Some(target),
            };
            self.work += self.cache.nodes.len();
            if self.cache.assume_relocation(&planned, self.now) {
                self.listing(target).occupants.push(Rc::clone(occupant));
                self.steps.push(Step {
                    replica: request.replica,
                    before,
                    target: Some(target),
                });
                return Some(planned);
            }
            attempts += 1;
            if attempts == TARGETS_MAX {
                break;
            }
        }
        None
    }

    /// Returns the nodes on which the replica's reservation fits, best first.
    fn targets(&mut self, request: &Request, held: &Allocation, purpose: Purpose) -> Vec<NodeIx> {
        self.charge(request);
        self.work += self.cache.nodes.len() + self.cache.label_anti_affine.len();
        // The replica must not count against its own node when the spread is compared.
        self.cache.mark_terminating(request.replica);
        let ctx = self.cache.prepare(request, self.now);
        self.cache.hold(request.replica, held.clone());
        let groups = self.cache.groups(&ctx);
        let preference = |candidate: &Candidate| {
            (
                affinity_part(candidate.tier),
                groups.levels_of(candidate.leaf),
                candidate.key.level,
            )
        };
        let frees_machine = purpose == Purpose::Consolidation && self.is_in_pool(held.node);
        let mut candidates = self.cache.candidates(&ctx);
        candidates.retain(|candidate| {
            let node = candidate.key.node;
            node != held.node
                && !is_avoided(candidate.tier)
                && !candidate.key.shortage.is_measured()
                && (purpose == Purpose::Room
                    || self.is_in_use(node)
                    || self.replacement == Some(node)
                    || (frees_machine && !self.is_in_pool(node)))
        });
        if purpose == Purpose::Consolidation
            && let Some(home) = self.cache.candidate_at(&ctx, held.node)
        {
            let (affinity, domains, level) = preference(&home);
            candidates.retain(|candidate| {
                let there = preference(candidate);
                there.0 <= affinity && there.1 <= domains && there.2 <= level
            });
        }
        candidates.sort_by_cached_key(|candidate| {
            (
                preference(candidate),
                self.leftover(candidate.key.node, held),
                candidate.key,
            )
        });
        candidates.into_iter().map(|candidate| candidate.key.node).collect()
    }

    /// Scores what a node would have left, for a best fit. Nodes with devices rank last and equal, so that their ordinary score decides.
    fn leftover(&self, node: NodeIx, held: &Allocation) -> u64 {
        if self
            .cache
            .nodes
            .get(node)
            .is_some_and(|used| !used.devices.pools.is_empty())
        {
            return u64::MAX;
        }
        let hot = &self.cache.nodes.hot()[node as usize];
        let cpu = hot.cpu_free.saturating_sub(held.reservation.cpu.0) as f64 * hot.cpu_scale;
        let memory = hot.memory_free.saturating_sub(held.reservation.memory.0) as f64 * hot.memory_scale;
        // Positive floats sort like their bits.
        (cpu * cpu + memory * memory).to_bits()
    }

    /// Whether the node has room for the replica's demand beside that of its own replicas.
    fn has_room(&mut self, node: NodeIx, occupant: &Occupant, purpose: Purpose) -> bool {
        let hot = self.cache.nodes.hot()[node as usize];
        if !self.source.has_memory(occupant.held.service, NodeId(hot.id)) {
            return false;
        }
        let listing = self.listing(node);
        let [cpu, memory] = listing
            .occupants
            .iter()
            .map(|other| other.excess)
            .fold(occupant.demand(), add);
        // A busy CPU is no reason to leave a replica pending.
        listing.accepts_relocations && memory <= hot.memory_free && (cpu <= hot.cpu_free || purpose == Purpose::Room)
    }
}

/// Whether the failure can end when other replicas leave the node.
pub(super) fn is_shortage(failure: &FilterFailure) -> bool {
    matches!(
        failure.filter(),
        Filter::Cpu | Filter::Memory | Filter::GenericResource | Filter::HostPort
    )
}

/// Returns the larger of the two shares that `part` is of `whole`, in millionths.
pub(super) fn dominant_share(part: Amounts, whole: Amounts) -> u64 {
    let [cpu, memory] = [0, 1].map(|resource| part[resource] as f64 / whole[resource].max(1) as f64);
    (cpu.max(memory) * 1e6) as u64
}

const fn add(first: Amounts, second: Amounts) -> Amounts {
    [first[0].saturating_add(second[0]), first[1].saturating_add(second[1])]
}
