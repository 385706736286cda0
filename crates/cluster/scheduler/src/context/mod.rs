//! State precomputed once for a group of identical requests.
//!
//! Only node allocations and the service's own replica counts change while a group is placed.

pub(crate) mod score;

use std::sync::Arc;

use gantry_model::spec::{ConstraintKey, Mode, ServiceAffinityRule};
use gantry_model::{ServiceId, Timestamp};

use crate::affinity_term::{AffinityTerm, TermKind};
use crate::context::score::{Candidate, FAILURE_WINDOW, FAILURES_MAX, ScoringParams};
use crate::counts::{Counts, NodeCount};
use crate::fragmentation::DeviceScorer;
use crate::nodes::IdleNode;
use crate::packing::{Backlog, Demand};
use crate::request::Request;
use crate::reservation::Reservation;
use crate::tenant::Tenant;
use crate::topology::{ROOT, Topology};
use crate::vacancy::Vacancy;
use crate::{NodeIx, SchedulerCache};

/// The inputs for scheduling one group of requests.
#[derive(Debug)]
pub(crate) struct SchedulingContext<'a> {
    pub(crate) request: &'a Request,
    pub(crate) reservation: Arc<Reservation>,
    pub(crate) platform: Option<String>,
    /// That of the request's namespace.
    pub(crate) isolation: Option<Arc<gantry_model::resource::Isolation>>,
    /// Whether any node is reserved for the request's namespace.
    has_reserved_nodes: bool,
    pub(crate) scale: ScoringParams,
    /// Nodes where the service keeps failing, in order.
    pub(crate) failing: Vec<NodeIx>,
    pub(crate) avoid: Vec<NodeIx>,
    /// The nodes that are preferred for the slot's volumes or prepared images, sorted.
    pub(crate) volumes_on: Vec<NodeIx>,
    /// The only nodes that its volumes allow, sorted.
    pub(crate) volumes_allow: Option<Vec<NodeIx>>,
    pub(crate) affinity_terms: Vec<AffinityTerm>,
    /// No volumes, service affinity or avoided nodes apply, so only node affinity can separate tiers.
    pub(crate) is_plain: bool,
    pub(crate) demand: Demand,
    pub(crate) devices: DeviceScorer,
    pub(crate) fresh: FreshNodes,
    vacancy: Vacancy,
    /// Whether each node has the image, by node index.
    image_on: Arc<[bool]>,
    counts: Counts,
}

/// Number of extra idle nodes to search for one that suits the demand better, or already has the image.
const IDLE_LOOKAHEAD: usize = 32;

/// The order in which idle nodes are brought into use. The lists are sorted.
#[derive(Debug, Clone, Default)]
pub(crate) struct FreshNodes {
    /// Nodes that the batch requires.
    pub(crate) needed: Vec<NodeIx>,
    /// Nodes that may be used early, to avoid stranding resources on others.
    pub(crate) ahead: Vec<NodeIx>,
    /// Nodes that are used last, because no other idle node fits one of the largest replicas.
    pub(crate) kept: Vec<NodeIx>,
}

/// How to treat idle nodes that are not needed. A filling cluster has thousands, and usually none is chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SpareNodes {
    Ranked,
    /// Only count them, if the score depends only on packing. Valid only before the group's first replica is placed.
    Counted,
}

/// The candidate nodes for a group.
pub(crate) struct Shortlist {
    pub(crate) best: Vec<Candidate>,
    /// Number of feasible nodes.
    pub(crate) fitting: u32,
    /// If false, the list is valid only while its best node [beats spare nodes](crate::context::score::NodeKey::beats_spare).
    pub(crate) is_complete: bool,
}

impl SchedulingContext<'_> {
    /// Returns what decides the results of the static filters.
    pub(crate) fn class_key(&self) -> crate::classes::ClassKey<'_> {
        crate::classes::ClassKey {
            revision: (self.request.service, self.request.revision),
            spec: &self.request.spec,
            platform: self.platform.as_deref(),
            tenant: self.tenant(),
        }
    }

    /// Returns the request's tenant. It has a name only if a node is reserved for it, so that other namespaces share their classes.
    pub(crate) fn tenant(&self) -> Tenant<'_> {
        Tenant {
            namespace: self.has_reserved_nodes.then_some(self.request.namespace.as_str()),
            isolation: self.isolation.as_deref(),
        }
    }

    /// Returns the node attributes that the service is spread over.
    pub(crate) fn spread_keys(&self) -> Vec<ConstraintKey> {
        let preferences = self.request.spec.placement.preferences.iter();
        preferences.map(|preference| preference.key().clone()).collect()
    }

    pub(crate) fn count(&self, node: NodeIx) -> NodeCount {
        self.counts.of(node)
    }

    pub(crate) fn has_image(&self, node: NodeIx) -> bool {
        self.image_on.get(node as usize) == Some(&true)
    }

    /// Counts one more replica of the service on the node.
    pub(crate) fn add_replica(&mut self, node: NodeIx) {
        let count = self.counts.edit(node);
        count.same += 1;
        count.all += 1;
        count.holding += 1;
    }

    /// Counts one replica of the service fewer on the node.
    pub(crate) fn remove_replica(&mut self, node: NodeIx) {
        let count = self.counts.edit(node);
        count.same = count.same.saturating_sub(1);
        count.all = count.all.saturating_sub(1);
        count.holding = count.holding.saturating_sub(1);
    }

    /// Returns replica counts per topology domain: this revision in the upper 32 bits, all revisions in the lower.
    pub(crate) fn counts_in(&self, topology: &Topology) -> Vec<u64> {
        let mut counts = vec![0; topology.len()];
        for (node, count) in self.counts.iter().filter(|(_, count)| count.all > 0) {
            for domain in topology.chain(topology.leaf(node)) {
                counts[domain as usize] += u64::from(count.same) << 32 | u64::from(count.all);
            }
        }
        counts
    }
}

impl SchedulerCache {
    /// Builds the scheduling context for a request.
    pub(crate) fn prepare<'a>(&mut self, request: &'a Request, now: Timestamp) -> SchedulingContext<'a> {
        let spec = &request.spec;
        let reservation = self.reservation_of(request.service, spec);
        let digest = spec.template.first().spec.image_digest.as_ref();
        let mut image = digest.and_then(|digest| self.images.get_mut(digest));
        let replicas = match spec.mode {
            Mode::Replicated { replicas } => replicas,
            Mode::ReplicatedJob { completions, .. } => completions,
            Mode::Global | Mode::GlobalJob => 1,
        };
        let numbers = |ids: &[gantry_model::NodeId]| -> Vec<NodeIx> {
            let mut numbers: Vec<NodeIx> = ids.iter().filter_map(|id| self.nodes.number(*id)).collect();
            numbers.sort_unstable();
            numbers
        };
        let since = Timestamp(now.0.saturating_sub(FAILURE_WINDOW.0));
        let used = self.services.get(&request.service);
        let image_on = image
            .as_mut()
            .map(|image| image.holders(&self.nodes))
            .unwrap_or_default();
        let mut ctx = SchedulingContext {
            request,
            isolation: self.isolated.get(request.namespace.as_str()).cloned(),
            has_reserved_nodes: self.nodes.is_any_reserved_for(request.namespace.as_str()),
            platform: image.map(|image| image.platform.clone()),
            scale: ScoringParams::new(spec.placement.strategy.unwrap_or(self.strategy), replicas, &reservation),
            devices: self.device_demand.scorer_for(&reservation),
            reservation: Arc::new(reservation),
            failing: used.map_or_else(Vec::new, |used| used.failing(since, FAILURES_MAX)),
            avoid: numbers(&request.avoid),
            volumes_on: match request.volumes_on.is_empty() {
                true => numbers(request.prepared_on.as_slice()),
                false => numbers(&request.volumes_on),
            },
            volumes_allow: request.volumes.nodes.as_deref().map(numbers),
            affinity_terms: Vec::new(),
            is_plain: true,
            demand: Demand::of(self.nodes.capacity(), (0, 0), Backlog::default()),
            fresh: FreshNodes::default(),
            vacancy: self.vacancy.clone(),
            image_on,
            counts: self.counts_of(request),
        };
        ctx.affinity_terms = self.affinity_terms(request);
        ctx.affinity_terms.extend(self.nomination_term(&ctx.reservation));
        ctx.affinity_terms
            .extend(self.held_nodes_term(request, &ctx.reservation));
        // These come last, because preemption can satisfy them if no other term fails.
        for spread in &spec.placement.label_spread {
            let term = self.spread_term(request, ctx.tenant(), spread);
            ctx.affinity_terms.push(term);
        }
        ctx.is_plain = ctx.failing.is_empty()
            && ctx.avoid.is_empty()
            && ctx.volumes_on.is_empty()
            && ctx.volumes_allow.is_none()
            && ctx.affinity_terms.is_empty();
        ctx
    }

    /// Selects the idle nodes that a group of `replicas` may bring into use.
    pub(crate) fn fresh_for(&mut self, ctx: &SchedulingContext<'_>, replicas: usize) -> FreshNodes {
        if !ctx.scale.packs() {
            return FreshNodes::default();
        }
        let mut fresh = FreshNodes {
            kept: self.kept_for_largest(),
            ..FreshNodes::default()
        };
        let shortfall = ctx.demand.shortfall(self.nodes.capacity());
        let openings =
            usize::try_from(ctx.demand.ahead_until.saturating_sub(self.nodes.in_use())).unwrap_or(usize::MAX);
        if shortfall == (0, 0) && openings == 0 {
            return fresh;
        }
        let class = self.classes.of(ctx.class_key(), &self.nodes);
        // The shortfall is one of CPU and memory, so it is no reason to open a node whose devices are in demand.
        let eligible = || {
            let idle = self.nodes.idle();
            idle.take_while(|idle| idle.devices_free == 0 || !ctx.devices.has_demand())
                .filter(|idle| class.is_eligible(idle.node) && !fresh.kept.contains(&idle.node))
        };
        let considered = self.nodes.count_to_cover(eligible(), shortfall) + replicas.min(openings);
        let mut idle: Vec<IdleNode> = eligible().take(considered + IDLE_LOOKAHEAD).collect();
        idle.sort_by_key(|idle| {
            let economy = ctx.demand.economy(&self.nodes.hot()[idle.node as usize]);
            (idle.devices_free, idle.occupancy, economy, !ctx.has_image(idle.node))
        });
        let needed = self.nodes.count_to_cover(idle.iter().copied(), shortfall);
        let ahead = replicas.min(openings.saturating_sub(needed));
        let mut idle = idle.into_iter().map(|idle| idle.node);
        fresh.needed.extend(idle.by_ref().take(needed));
        fresh.ahead.extend(idle.take(ahead));
        fresh.needed.sort_unstable();
        fresh.ahead.sort_unstable();
        fresh
    }

    /// Returns the idle nodes that are the last to fit one of the largest replicas, whose successors and siblings will need them.
    pub(crate) fn kept_for_largest(&self) -> Vec<NodeIx> {
        let mut kept = Vec::new();
        for size in self.replica_sizes.largest() {
            let idle = self.nodes.idle().map(|idle| idle.node);
            let mut fitting = idle.filter(|node| self.nodes.hot()[*node as usize].fits(size));
            kept.extend(fitting.next().filter(|_| fitting.next().is_none()));
        }
        kept.sort_unstable();
        kept
    }

    fn counts_of(&self, request: &Request) -> Counts {
        let mut counts = Counts::default();
        let used = self.services.get(&request.service);
        for ((node, revision), count) in used.iter().flat_map(|used| &used.counts) {
            let at = counts.edit(*node);
            at.holding += count.holding;
            at.all += count.wanted;
            if *revision == request.revision {
                at.same += count.wanted;
            }
        }
        counts
    }

    /// Evaluates the service's affinity rules and other services' anti-affinity to it.
    fn affinity_terms(&mut self, request: &Request) -> Vec<AffinityTerm> {
        let mut views = Vec::new();
        for affinity in &request.spec.placement.service_affinity {
            let other = self.service_named(&request.namespace, &affinity.service);
            views.push(AffinityTerm {
                kind: TermKind::Affinity,
                rule: affinity.rule,
                name: display_name(affinity.service.as_str(), affinity.within.as_ref()),
                near: self.near(other, affinity.rule, affinity.within.as_ref()),
            });
        }
        let anti_affine = self.anti_affine_services(&request.namespace, &request.service_name);
        for (other, name, within) in anti_affine.into_iter().filter(|(other, ..)| *other != request.service) {
            views.push(AffinityTerm {
                kind: TermKind::Affinity,
                rule: ServiceAffinityRule::AntiAffinity,
                name: display_name(&name, within.as_ref()),
                near: self.near(Some(other), ServiceAffinityRule::AntiAffinity, within.as_ref()),
            });
        }
        for term in self.label_terms(request.service, &request.namespace, &request.spec) {
            views.push(AffinityTerm {
                kind: TermKind::Affinity,
                rule: term.rule,
                name: display_name(&term.name, term.within.as_ref()),
                near: self.domains_of(term.nodes, term.within.as_ref()),
            });
        }
        views
    }

    /// Returns, for each node, 1 if its topology domain has a replica of the service.
    fn near(
        &mut self,
        service: Option<ServiceId>,
        rule: ServiceAffinityRule,
        within: Option<&ConstraintKey>,
    ) -> Vec<u32> {
        let counts = service.and_then(|service| self.services.get(&service));
        let counts = counts.into_iter().flat_map(|used| &used.counts);
        let here = counts.filter(|(_, count)| count.counts_for(rule));
        let here = here.map(|((node, _), _)| *node).collect();
        self.domains_of(here, within)
    }

    /// Returns, for each node, 1 if its topology domain has one of the nodes `here`.
    fn domains_of(&mut self, here: Vec<NodeIx>, within: Option<&ConstraintKey>) -> Vec<u32> {
        let mut near = vec![0; self.nodes.len()];
        let Some(key) = within else {
            for node in here {
                near[node as usize] = 1;
            }
            return near;
        };
        let topology = self.topologies.of(std::slice::from_ref(key), &self.nodes);
        let mut domains = vec![false; topology.len()];
        for node in here {
            domains[topology.leaf(node) as usize] = true;
        }
        // Nodes without the attribute belong to no domain.
        domains[ROOT as usize] = false;
        if let Some(unlabeled) = topology.without_value() {
            domains[unlabeled as usize] = false;
        }
        for (node, near) in (0..).zip(near.iter_mut()) {
            *near = domains[topology.leaf(node) as usize].into();
        }
        near
    }

    /// Scores a node that already runs a replica, ignoring free capacity. Returns `None` if the node is ineligible.
    pub(crate) fn candidate_at(&mut self, ctx: &SchedulingContext<'_>, node: NodeIx) -> Option<Candidate> {
        let keys = ctx.spread_keys();
        let class = self.classes.of(ctx.class_key(), &self.nodes);
        let score = class.is_eligible(node).then(|| class.affinity_score(node))?;
        let leaf = if keys.is_empty() {
            ROOT
        } else {
            self.topologies.of(&keys, &self.nodes).leaf(node)
        };
        Some(Candidate::new(ctx.tier(node, score), leaf, ctx.key(node, &self.nodes)))
    }

    /// Returns all feasible nodes with their scores.
    pub(crate) fn candidates(&mut self, ctx: &SchedulingContext<'_>) -> Vec<Candidate> {
        let mut candidates = Vec::new();
        self.each_candidate(ctx, SpareNodes::Ranked, |candidate| candidates.push(candidate));
        candidates
    }

    /// Returns the candidates for `replicas` replicas and the number of feasible nodes. Without topology spread, the
    /// best `replicas` nodes suffice: a node's score changes only when it receives a replica.
    pub(crate) fn shortlist(&mut self, ctx: &SchedulingContext<'_>, replicas: usize, spare: SpareNodes) -> Shortlist {
        let is_spread = !ctx.request.spec.placement.preferences.is_empty();
        let rank = |candidate: &Candidate| (candidate.tier, candidate.key);
        let mut best = Vec::new();
        let mut fitting = 0;
        let mut cutoff = None;
        let unranked = self.each_candidate(ctx, spare, |candidate| {
            fitting += 1;
            if cutoff.is_some_and(|cutoff| rank(&candidate) > cutoff) {
                return;
            }
            best.push(candidate);
            if !is_spread && best.len() > 2 * replicas {
                cutoff = Some(rank(best.select_nth_unstable_by_key(replicas, rank).1));
                best.truncate(replicas);
            }
        });
        Shortlist {
            best,
            fitting: fitting + unranked,
            is_complete: unranked == 0,
        }
    }

    /// Visits each scored candidate. Returns the number of feasible nodes that were counted but not scored.
    fn each_candidate(
        &mut self,
        ctx: &SchedulingContext<'_>,
        spare: SpareNodes,
        mut found: impl FnMut(Candidate),
    ) -> u32 {
        let keys = ctx.spread_keys();
        let class = self.classes.of(ctx.class_key(), &self.nodes);
        let topology = (!keys.is_empty()).then(|| self.topologies.of(&keys, &self.nodes));
        self.nodes
            .set_request_size((ctx.reservation.cpu, ctx.reservation.memory));
        let nodes = &self.nodes;
        // For most requests the bitset of nodes that fit is the whole filter.
        let is_filtered_by_size = ctx.is_plain
            && !ctx.reservation.has_extended_resources()
            && ctx.request.spec.placement.max_replicas_per_node == 0;
        let is_packing_only = ctx.scale.packs() && ctx.is_plain && keys.is_empty() && !class.has_affinity_scores();
        let skips_spare = spare == SpareNodes::Counted && is_packing_only && !ctx.reservation.has_extended_resources();
        let skipped = |word| if skips_spare { !nodes.in_use_mask(word) } else { 0 };
        let mut last_spare = None;
        let mut rank = |node: NodeIx| {
            found(Candidate::new(
                ctx.tier(node, class.affinity_score(node)),
                topology.map_or(ROOT, |topology| topology.leaf(node)),
                ctx.key_in_scan(node, nodes, &mut last_spare),
            ));
        };
        let fits = |node: &NodeIx| ctx.still_fits(*node, nodes) && ctx.passes_affinity(*node);
        class
            .eligible_among(|word| nodes.fits_mask(word) & !skipped(word))
            .filter(|node| is_filtered_by_size || fits(node))
            .for_each(&mut rank);
        if !skips_spare {
            return 0;
        }
        let mut unranked = class.count_among(|word| nodes.fits_mask(word) & skipped(word));
        for node in ctx.fresh.needed.iter().chain(&ctx.fresh.ahead).copied().filter(fits) {
            unranked -= 1;
            rank(node);
        }
        unranked
    }
}

fn display_name(service: &str, within: Option<&ConstraintKey>) -> String {
    match within {
        Some(key) => format!("{service} within {key}"),
        None => service.to_string(),
    }
}
