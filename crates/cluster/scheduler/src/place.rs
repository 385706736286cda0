//! Schedules a batch of requests.

use std::net::Ipv4Addr;
use std::sync::Arc;

use gantry_model::explain::{Explanation, Filter, NodeRejection};
use gantry_model::id_map::IdMap;
use gantry_model::object::Slot;
use gantry_model::spec::{DeviceGrant, Strategy, VolumeRule};
use gantry_model::{NodeId, ReplicaId, Timestamp, plural};
use gantry_state::{Op, State};

use crate::affinity_term::TermKind;
use crate::allocation::Allocation;
use crate::context::score::Candidate;
use crate::context::{SchedulingContext, Shortlist, SpareNodes};
use crate::nodes::Capacity;
use crate::packing::{Backlog, Demand};
use crate::queue::{Queue, SpreadDomains, best_of};
use crate::request::Request;
use crate::reservation::{Reservation, is_global};
use crate::volumes::VolumeBindings;
use crate::{NodeIx, SchedulerCache};

/// A successful placement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Binding {
    /// The node.
    pub node: NodeId,
    /// The replica's address on the node.
    pub address: Ipv4Addr,
    /// The replica's devices on the node.
    pub devices: Vec<DeviceGrant>,
    /// Why the node was chosen.
    pub why: PlacementReason,
}

/// Why a node was chosen. [`PlacementReason::explain`] formats it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct PlacementReason {
    /// Number of feasible nodes.
    pub fitting: u32,
    /// Replicas of the service that were on the node.
    pub others: u32,
    /// The deciding rule.
    pub rule: ScoringRule,
    /// Another node on which the replica's volume data remains.
    pub data_on: Option<NodeId>,
}

/// The rule by which a node was chosen among equals.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ScoringRule {
    /// The replica's target node.
    OnePerNode,
    /// The node that a client has bound the replica to.
    Bound,
    /// The best-packed node.
    BestPacked,
    /// The best-packed node, in a cluster with devices that must not be stranded.
    BestPackedWithDevices,
    /// The least allocated node.
    Emptiest,
    /// The node with the lowest estimated load for its size; used when nothing is reserved.
    LeastLoaded,
}

impl PlacementReason {
    /// Returns a human-readable explanation.
    #[must_use]
    pub fn explain(self) -> Explanation {
        let Self {
            fitting,
            others,
            rule,
            data_on,
        } = self;
        let rule = match rule {
            ScoringRule::OnePerNode => {
                return Explanation {
                    summary: "placed here: one replica on every eligible node".to_string(),
                    ..Explanation::default()
                };
            }
            ScoringRule::Bound => {
                return Explanation {
                    summary: "placed here: another scheduler has bound it to this node".to_string(),
                    ..Explanation::default()
                };
            }
            ScoringRule::BestPacked => "the best packed",
            ScoringRule::BestPackedWithDevices => "the best packed, preferring to keep free devices usable",
            ScoringRule::Emptiest => "the least allocated",
            ScoringRule::LeastLoaded => "the least loaded for its size",
        };
        let mut summary = format!(
            "placed here: {}, {} of the service already here; chose {rule}",
            plural(fitting, "feasible node"),
            plural(others, "replica")
        );
        // The string is retained for the replica's lifetime.
        summary.shrink_to_fit();
        Explanation {
            summary,
            rejections: data_on.map(volume_data_note).into_iter().collect(),
            ..Explanation::default()
        }
    }
}

fn volume_data_note(node: NodeId) -> NodeRejection {
    NodeRejection {
        filter: Filter::VolumeData,
        reason:
            "the latest volume data remains there; here the replica started with an earlier replica's data, or none"
                .to_string(),
        nodes: vec![node],
        count: 1,
    }
}

/// The outcome of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Decision {
    /// The replica.
    pub replica: ReplicaId,
    /// The placement, or why the replica is unschedulable.
    pub result: Result<Binding, Explanation>,
}

/// A cache of formatted explanations.
#[derive(Debug, Default)]
pub struct ExplanationCache(IdMap<PlacementReason, Arc<Explanation>>);

impl Decision {
    /// Returns the operation that records the decision, or `None` if `state` already reflects it.
    #[must_use]
    pub fn op(&self, state: &State) -> Option<Op> {
        self.op_cached(state, &mut ExplanationCache::default())
    }

    /// Like `op`, but shares explanations between the decisions of a batch.
    pub fn op_cached(&self, state: &State, reasons: &mut ExplanationCache) -> Option<Op> {
        match &self.result {
            Ok(placed) => Some(Op::Assign {
                replica: self.replica,
                node: placed.node,
                address: placed.address,
                devices: placed.devices.clone(),
                explanation: Some(
                    reasons
                        .0
                        .entry(placed.why)
                        .or_insert_with(|| Arc::new(placed.why.explain()))
                        .clone(),
                ),
            }),
            Err(explanation) => {
                let known = state
                    .replica(self.replica)
                    .and_then(|replica| replica.explanation.as_deref());
                (known != Some(explanation)).then(|| Op::Explain {
                    replica: self.replica,
                    explanation: Some(Arc::new(explanation.clone())),
                })
            }
        }
    }
}

/// How the best node is found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Search {
    /// With a priority queue.
    Queue,
    /// By scanning all nodes for each replica.
    Scan,
}

impl SchedulerCache {
    /// Releases the reservations that [`SchedulerCache::place`] made for uncommitted decisions.
    pub fn undo(&mut self, decisions: &[Decision]) {
        for decision in decisions.iter().filter(|decision| decision.result.is_ok()) {
            self.remove_replica(decision.replica);
        }
    }

    /// Assumes a decision before it is committed. Applying the committed change later is idempotent.
    pub(crate) fn reserve(&mut self, request: &Request, placed: &Binding, reservation: &Arc<Reservation>) {
        let held = Allocation {
            node: self.nodes.ensure(placed.node),
            service: request.service,
            revision: request.revision,
            address: Some(placed.address),
            reservation: reservation.clone().with_granted(&placed.devices),
            holds: true,
            wanted: true,
            failed_at: None,
        };
        self.hold(request.replica, held);
    }

    /// Schedules the requests and reserves their resources, so that later decisions see earlier ones. Decisions are
    /// returned in request order but do not depend on it: requests are processed by priority, then size, namespace,
    /// service and slot.
    pub fn place(&mut self, requests: &[Request], now: Timestamp) -> Vec<Decision> {
        self.place_with_backlog(requests, Backlog::default(), now)
    }

    /// Like `place`, but leaves capacity for the differently shaped replicas in `backlog`.
    pub fn place_with_backlog(&mut self, requests: &[Request], backlog: Backlog, now: Timestamp) -> Vec<Decision> {
        self.place_by(requests, backlog, now, Search::Queue)
    }

    /// The reference implementation of [`SchedulerCache::place_with_backlog`], which scans all nodes for each replica.
    pub fn place_by_scan(&mut self, requests: &[Request], backlog: Backlog, now: Timestamp) -> Vec<Decision> {
        self.place_by(requests, backlog, now, Search::Scan)
    }

    fn place_by(&mut self, requests: &[Request], backlog: Backlog, now: Timestamp, search: Search) -> Vec<Decision> {
        let mut order: Vec<&Request> = requests.iter().collect();
        // Most batches are already sorted, which makes this linear.
        order.sort_by_cached_key(|request| sort_key(request));
        let mut decided = IdMap::with_capacity_and_hasher(requests.len(), Default::default());
        let demand = Demand::of(self.nodes.capacity(), total_requested(&order), backlog);
        let mut rest = order.as_slice();
        let mut refused = None;
        let mut bindings = VolumeBindings::default();
        while let Some(first) = rest.first() {
            let like = rest.iter().take_while(|other| same_group(first, other)).count();
            let (group, later) = rest.split_at(like);
            let batch = BatchContext { now, demand };
            if first.volumes.is_independent() {
                refused = self.place_group(group, batch, search, refused, &mut decided);
            } else {
                self.place_group(&[&bindings.narrow(first, self)], batch, search, None, &mut decided);
                if let Some(Ok(placed)) = decided.get_mut(&first.replica) {
                    bindings.insert(first, placed.node);
                    placed.why.data_on = placed.why.data_on.filter(|node| first.volumes_on.contains(node));
                }
                refused = None;
            }
            rest = later;
        }
        let decision = |request: &Request| {
            let result = decided.remove(&request.replica)?;
            Some(Decision {
                replica: request.replica,
                result,
            })
        };
        requests.iter().filter_map(decision).collect()
    }

    /// Places a group and returns why its last replicas were unschedulable. `before` is that result for the previous
    /// group.
    fn place_group<'a>(
        &mut self,
        group: &[&'a Request],
        batch: BatchContext,
        search: Search,
        before: Option<UnschedulableGroup<'a>>,
        decided: &mut Outcomes,
    ) -> Option<UnschedulableGroup<'a>> {
        let first = group.first().copied()?;
        let mut ctx = self.prepare(first, batch.now);
        if let Some(node) = first.node.or_else(|| self.home_under_pressure(first)) {
            let result = self.place_fixed(node, &ctx);
            self.record(first, &ctx, result, decided);
            return None;
        }
        ctx.demand = batch.demand;
        ctx.fresh = self.fresh_for(&ctx, group.len());
        let Shortlist {
            best,
            mut fitting,
            mut is_complete,
        } = self.shortlist(&ctx, group.len(), SpareNodes::Counted);
        let groups = self.groups(&ctx);
        // With measured usage, a placement can move its node to another tier.
        let may_mix_tiers = groups.is_strict() && !self.measured.is_empty();
        if search == Search::Scan || may_mix_tiers || must_scan(&ctx, &best, &groups) {
            for request in group {
                self.scan_and_place(request, batch, &ctx, decided);
            }
            return None;
        }
        let mut queue = Queue::new(best, groups);
        for (index, request) in group.iter().enumerate() {
            if !is_complete && !queue.peek().is_some_and(|(_, key)| key.beats_spare(&self.nodes)) {
                let all = self.shortlist(&ctx, group.len() - index, SpareNodes::Ranked);
                queue = Queue::new(all.best, SpreadDomains::none());
                is_complete = true;
            }
            let Some((leaf, key)) = queue.peek() else {
                // Explaining runs every filter on every node, and a full cluster rejects many services in a row.
                let known = before.filter(|(other, _)| index == 0 && ctx.has_same_filters(other));
                let why = known.map_or_else(|| self.explain_unschedulable(&ctx), |(_, why)| why);
                for request in &group[index..] {
                    decided.insert(request.replica, Err(why.clone()));
                }
                return Some((ctx, why));
            };
            let result = self.bind(request, key.node, &ctx, fitting);
            let placed = result.is_ok();
            self.record(request, &ctx, result, decided);
            if placed {
                ctx.add_replica(key.node);
            }
            let fits_again = placed && ctx.still_fits(key.node, &self.nodes);
            fitting -= u32::from(!fits_again);
            queue.settle(leaf, fits_again.then(|| ctx.key(key.node, &self.nodes)));
        }
        None
    }

    /// Places one replica by scanning all nodes.
    fn scan_and_place(
        &mut self,
        request: &Request,
        batch: BatchContext,
        group: &SchedulingContext<'_>,
        decided: &mut Outcomes,
    ) {
        let mut ctx = self.prepare(request, batch.now);
        ctx.demand = batch.demand;
        ctx.fresh = group.fresh.clone();
        ctx.devices = group.devices.clone();
        let candidates = self.candidates(&ctx);
        let groups = self.groups(&ctx);
        let fitting = u32::try_from(candidates.len()).unwrap_or(u32::MAX);
        let result = match best_of(&candidates, &groups) {
            Some(best) => self.bind(request, best.key.node, &ctx, fitting),
            None => Err(self.explain_unschedulable(&ctx)),
        };
        self.record(request, &ctx, result, decided);
    }

    /// The node of a pinned successor if it is under pressure: the search for candidates skips such nodes.
    fn home_under_pressure(&self, request: &Request) -> Option<NodeId> {
        let home = *request.volumes_on.first().filter(|_| request.volumes.is_successor)?;
        let node = self.nodes.by_id(home)?.node.as_ref()?;
        (node.blocking_condition().is_some() || request.volumes.is_resuming).then_some(home)
    }

    fn place_fixed(&self, node: NodeId, ctx: &SchedulingContext<'_>) -> Result<Binding, Explanation> {
        let number = self.nodes.number(node);
        let used = number.and_then(|number| Some((number, self.nodes.get(number)?)));
        match used.map(|(number, used)| (number, ctx.filter(number, used))) {
            Some((number, None)) => {
                let mut placed = self.bind(ctx.request, number, ctx, 1)?;
                if ctx.request.node.is_some() {
                    placed.why.rule = match ctx.request.slot {
                        Slot::Node(_) => ScoringRule::OnePerNode,
                        Slot::Index(_) => ScoringRule::Bound,
                    };
                }
                Ok(placed)
            }
            Some((_, Some(_))) | None => Err(self.explain_fixed(node, ctx)),
        }
    }

    /// Returns the topology domains to spread the service over, with their replica counts.
    pub(crate) fn groups(&mut self, ctx: &SchedulingContext<'_>) -> SpreadDomains {
        let placement = &ctx.request.spec.placement;
        if placement.preferences.is_empty() {
            return SpreadDomains::none();
        }
        let keys = ctx.spread_keys();
        let class = self.classes.of(ctx.class_key(), &self.nodes);
        let topology = self.topologies.of(&keys, &self.nodes);
        let counts = ctx.counts_in(topology);
        SpreadDomains::new(topology, counts, &placement.preferences, class.eligible())
    }

    /// Builds the placement on a feasible node.
    fn bind(
        &self,
        request: &Request,
        node: NodeIx,
        ctx: &SchedulingContext<'_>,
        fitting: u32,
    ) -> Result<Binding, Explanation> {
        let free = self.nodes.get(node).and_then(|used| {
            let subnet = used.node.as_ref()?.subnet;
            Some((used, used.addresses.find_free(subnet, request.replica)?))
        });
        match free {
            Some((used, address)) => Ok(Binding {
                node: used.id,
                address,
                devices: used.choose_devices(&ctx.reservation),
                why: PlacementReason {
                    fitting,
                    others: ctx.count(node).all,
                    rule: rule(ctx, self.nodes.capacity()),
                    data_on: None,
                },
            }),
            None => Err(Explanation {
                summary: "no free address on the node".to_string(),
                ..Explanation::default()
            }),
        }
    }

    fn record(
        &mut self,
        request: &Request,
        ctx: &SchedulingContext<'_>,
        result: Result<Binding, Explanation>,
        decided: &mut Outcomes,
    ) {
        let mut result = result;
        if let Ok(placed) = &mut result {
            self.reserve(request, placed, &ctx.reservation);
            let tracks_volumes = request.spec.placement.volumes != VolumeRule::Ignore;
            let is_away = tracks_volumes && !request.volumes_on.contains(&placed.node);
            placed.why.data_on = request.volumes_on.first().copied().filter(|_| is_away);
        }
        decided.insert(request.replica, result);
    }
}

/// Inputs shared by all groups of a batch.
#[derive(Debug, Clone, Copy)]
struct BatchContext {
    now: Timestamp,
    demand: Demand,
}

/// Sums the CPU and memory reservations of the requests that are not global.
fn total_requested(requests: &[&Request]) -> (u64, u64) {
    let packed = requests.iter().filter(|request| !is_global(&request.spec));
    packed.fold((0, 0), |(cpu, memory), request| {
        let reserved = request.spec.reserved();
        (cpu.saturating_add(reserved.0.0), memory.saturating_add(reserved.1.0))
    })
}

type UnschedulableGroup<'a> = (SchedulingContext<'a>, Explanation);

type Outcomes = IdMap<ReplicaId, Result<Binding, Explanation>>;

/// Whether a full scan is needed: the queue handles neither terms that each placement changes nor a maximum skew across tiers.
fn must_scan(ctx: &SchedulingContext<'_>, candidates: &[Candidate], groups: &SpreadDomains) -> bool {
    let about_itself = ctx
        .request
        .spec
        .placement
        .service_affinity
        .iter()
        .any(|rule| rule.service == ctx.request.service_name);
    let first = candidates.first().map(|candidate| candidate.tier);
    let mixed = || candidates.iter().any(|candidate| Some(candidate.tier) != first);
    let has_changing_terms = ctx.affinity_terms.iter().any(|term| term.kind != TermKind::Affinity);
    about_itself
        || has_changing_terms
        || crate::label_affinity::selects_itself(&ctx.request.spec)
        || (groups.is_strict() && mixed())
}

fn rule(ctx: &SchedulingContext<'_>, capacity: Capacity) -> ScoringRule {
    match (ctx.scale.weighted, ctx.scale.strategy) {
        (false, _) => ScoringRule::LeastLoaded,
        (true, Strategy::Binpack) if capacity.nodes_with_devices > 0 => ScoringRule::BestPackedWithDevices,
        (true, Strategy::Binpack) => ScoringRule::BestPacked,
        (true, Strategy::Spread) => ScoringRule::Emptiest,
    }
}

/// Highest priority first. Then those whose data is on one node, so that no other takes the room that a predecessor has just freed there.
/// Then largest, so that small replicas fill the gaps. Equal sizes are grouped by application, because a node receives all services on the
/// networks it joins.
fn sort_key(request: &Request) -> impl Ord + use<> {
    let (cpu, memory) = request.spec.reserved();
    let size = cpu.0.max(memory.0 >> 22);
    let is_pinned = request.volumes.nodes.as_ref().is_some_and(|nodes| nodes.len() == 1);
    (
        std::cmp::Reverse((request.spec.placement.priority, is_pinned, size)),
        request.namespace.clone(),
        request.service,
        request.revision,
        request.slot,
        request.replica,
    )
}

/// Whether two requests can be scheduled as one group.
fn same_group(first: &Request, two: &Request) -> bool {
    first.node.is_none()
        && two.node.is_none()
        && first.service == two.service
        && first.revision == two.revision
        && (Arc::ptr_eq(&first.spec, &two.spec) || first.spec == two.spec)
        && first.avoid == two.avoid
        && first.volumes_on == two.volumes_on
        && first.prepared_on == two.prepared_on
        && first.volumes == two.volumes
        && first.volumes.is_independent()
        || std::ptr::eq(first, two)
}
