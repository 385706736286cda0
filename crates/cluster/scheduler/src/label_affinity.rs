//! Affinity and anti-affinity to replicas by their labels, within one namespace.

use gantry_model::resource::LabelSelector;
use gantry_model::spec::{ConstraintKey, LabelAffinity, ServiceAffinityRule, ServiceSpec};
use gantry_model::{Name, ServiceId};

use crate::NodeIx;
use crate::cache::SchedulerCache;

/// A rule with the nodes that run the replicas it is about.
pub(crate) struct LabelTerm {
    pub(crate) rule: ServiceAffinityRule,
    /// Display name of those replicas.
    pub(crate) name: String,
    pub(crate) within: Option<ConstraintKey>,
    pub(crate) nodes: Vec<NodeIx>,
}

/// Whether the placement of one replica changes the terms of the next.
pub(crate) fn selects_itself(spec: &ServiceSpec) -> bool {
    spec.placement.label_affinity.iter().any(|rule| selects(rule, spec))
}

fn selects(rule: &LabelAffinity, spec: &ServiceSpec) -> bool {
    LabelSelector::parse(&rule.selector).is_ok_and(|selector| selector.matches(&spec.template.labels))
}

impl SchedulerCache {
    /// Evaluates the rules of a spec, and the anti-affinity of other services to its labels.
    pub(crate) fn label_terms(&self, service: ServiceId, namespace: &Name, spec: &ServiceSpec) -> Vec<LabelTerm> {
        let mut terms = Vec::new();
        for rule in &spec.placement.label_affinity {
            let nodes: Vec<NodeIx> = self
                .selected(namespace, rule)
                .into_iter()
                .map(|(_, node)| node)
                .collect();
            let is_first = rule.rule == ServiceAffinityRule::Affinity && nodes.is_empty() && selects(rule, spec);
            if !is_first {
                terms.push(LabelTerm {
                    rule: rule.rule,
                    name: format!("labels '{}'", rule.selector),
                    within: rule.within.clone(),
                    nodes,
                });
            }
        }
        if self.label_anti_affine.is_empty() {
            return terms;
        }
        let range = (namespace.clone(), ServiceId(0))..=(namespace.clone(), ServiceId(u64::MAX));
        for (_, other) in self
            .label_anti_affine
            .range(range)
            .filter(|(_, other)| *other != service)
        {
            let (Some(known), Some(used)) = (self.service_info.get(other), self.services.get(other)) else {
                continue;
            };
            let rules = known.spec.placement.label_affinity.iter();
            for rule in rules.filter(|rule| rule.rule == ServiceAffinityRule::AntiAffinity && selects(rule, spec)) {
                let here = used.counts.iter().filter(|(_, count)| count.counts_for(rule.rule));
                terms.push(LabelTerm {
                    rule: rule.rule,
                    name: known.name.to_string(),
                    within: rule.within.clone(),
                    nodes: here.map(|((node, _), _)| *node).collect(),
                });
            }
        }
        terms
    }

    /// Returns the services with replicas that a spec has a required affinity to.
    pub(crate) fn required_by_label(&self, namespace: &Name, spec: &ServiceSpec) -> Vec<ServiceId> {
        let rules = spec.placement.label_affinity.iter();
        let required = rules.filter(|rule| rule.rule == ServiceAffinityRule::Affinity);
        let selected = required.flat_map(|rule| self.selected(namespace, rule));
        selected.map(|(service, _)| service).collect()
    }

    /// Returns the services and nodes of the replicas that a rule selects.
    fn selected(&self, namespace: &Name, rule: &LabelAffinity) -> Vec<(ServiceId, NodeIx)> {
        let Ok(selector) = LabelSelector::parse(&rule.selector) else {
            return Vec::new();
        };
        let mut selected = Vec::new();
        for service in self.services_in(namespace) {
            let counts = self.services.get(&service).into_iter().flat_map(|used| &used.counts);
            for ((node, revision), count) in counts {
                let spec = self.spec_of(service, *revision);
                if count.counts_for(rule.rule) && spec.is_some_and(|spec| selector.matches(&spec.template.labels)) {
                    selected.push((service, *node));
                }
            }
        }
        selected
    }
}
