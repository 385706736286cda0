//! Spread among the replicas that have certain labels, with the rules of Kubernetes' `PodTopologySpread` plugin.

use gantry_model::object::Node;
use gantry_model::spec::{LabelSpread, Placement, ServiceAffinityRule, TaintEffect};

use crate::affinity_term::{AffinityTerm, TermKind};
use crate::cache::SchedulerCache;
use crate::constraint::{broken_constraint, untolerated};
use crate::label_affinity::{parse_selector, selects};
use crate::matching::attribute;
use crate::request::Request;
use crate::tenant::Tenant;

/// What each replica counts for that a domain has more than another, if the spread is only preferred. Affinities range up to 100.
const PREFERENCE: ServiceAffinityRule = ServiceAffinityRule::Weight(-50);

impl SchedulerCache {
    /// Evaluates a spread rule of a request. A node that its tenant may not use is in no domain, which would stay empty and block the others.
    pub(crate) fn spread_term(&mut self, request: &Request, tenant: Tenant<'_>, spread: &LabelSpread) -> AffinityTerm {
        let selected = self.selected(&request.namespace, &parse_selector(&spread.selector), PREFERENCE);
        let mut by_node = vec![0; self.nodes.len()];
        for ((_, node), count) in &selected {
            by_node[*node as usize] += count;
        }
        let topology = self.topologies.of(std::slice::from_ref(&spread.by), &self.nodes);
        let mut by_domain: Vec<Option<u32>> = vec![None; topology.len()];
        let placement = &request.spec.placement;
        for (number, used) in self.nodes.iter() {
            if used
                .node
                .as_ref()
                .is_some_and(|node| tenant.may_use(node) && is_counted(node, placement, spread))
            {
                *by_domain[topology.leaf(number) as usize].get_or_insert(0) += by_node[number as usize];
            }
        }
        let counts = || by_domain.iter().flatten().copied();
        let has_enough_domains = counts().count() >= spread.min_domains as usize;
        let fewest = counts().min().filter(|_| has_enough_domains).unwrap_or(0);
        let most = counts().max().unwrap_or(0);
        let added = u32::from(selects(&spread.selector, &request.spec));
        let excess = |count: Option<u32>| match (count, spread.max_skew) {
            (Some(count), Some(max_skew)) => (count + added - fewest).saturating_sub(max_skew),
            (None, Some(_)) => u32::MAX,
            (count, None) => count.unwrap_or(most + 1) - fewest,
        };
        let nodes = (0..).take(self.nodes.len());
        AffinityTerm {
            kind: TermKind::Spread {
                services: selected.into_keys().map(|(service, _)| service).collect(),
            },
            rule: spread
                .max_skew
                .map_or(PREFERENCE, |_| ServiceAffinityRule::AntiAffinity),
            name: format!("labels '{}' across {}", spread.selector, spread.by),
            near: nodes
                .map(|node| excess(by_domain[topology.leaf(node) as usize]))
                .collect(),
        }
    }
}

/// Whether a node and its replicas belong to a domain.
fn is_counted(node: &Node, placement: &Placement, spread: &LabelSpread) -> bool {
    let is_tolerated = || {
        let mut taints = untolerated(node, &placement.tolerations);
        node.is_schedulable_for(placement) && taints.all(|taint| taint.effect == TaintEffect::PreferNoSchedule)
    };
    attribute(node, &spread.by).is_some()
        && (spread.ignores_constraints || broken_constraint(node, placement).is_none())
        && (spread.ignores_taints || is_tolerated())
}
