//! Affinity and anti-affinity to replicas by their current labels.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::resource::{LABEL_NAMESPACE_NAME, LabelSelector};
use gantry_model::spec::{ConstraintKey, LabelAffinity, ServiceAffinityRule, ServiceSpec};
use gantry_model::{Name, ReplicaId, ServiceId};

use crate::NodeIx;
use crate::allocation::Count;
use crate::cache::SchedulerCache;

/// The number of selected replicas, by service and node. No entry is 0.
pub(crate) type Selected = BTreeMap<(ServiceId, NodeIx), u32>;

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
    spec.placement
        .label_affinity
        .iter()
        .any(|rule| selects(&rule.selector, spec))
}

/// Whether a selector matches the labels of a spec's template.
pub(crate) fn selects(selector: &str, spec: &ServiceSpec) -> bool {
    LabelSelector::parse(selector).is_ok_and(|selector| selector.matches(&spec.template.labels))
}

/// Parses a selector. An invalid one selects nothing.
pub(crate) fn parse_selector(text: &str) -> LabelSelector {
    LabelSelector::parse(text).unwrap_or(LabelSelector::NOTHING)
}

fn namespace_selector(rule: &LabelAffinity) -> LabelSelector {
    rule.namespace_selector
        .as_deref()
        .map_or(LabelSelector::NOTHING, parse_selector)
}

impl SchedulerCache {
    /// Evaluates the rules of a spec, and the anti-affinity of other services to its labels.
    pub(crate) fn label_terms(&self, service: ServiceId, namespace: &Name, spec: &ServiceSpec) -> Vec<LabelTerm> {
        let applies_to_spec =
            |rule: &LabelAffinity, from: &Name| self.reaches(rule, from, namespace) && selects(&rule.selector, spec);
        let mut terms = Vec::new();
        for rule in &spec.placement.label_affinity {
            let selected = self.selected_by(namespace, rule);
            let is_first =
                rule.rule == ServiceAffinityRule::Affinity && selected.is_empty() && applies_to_spec(rule, namespace);
            if !is_first {
                terms.push(LabelTerm {
                    rule: rule.rule,
                    name: format!("labels '{}'", rule.selector),
                    within: rule.within.clone(),
                    nodes: selected.into_keys().map(|(_, node)| node).collect(),
                });
            }
        }
        if self.label_anti_affine.is_empty() {
            return terms;
        }
        let range = (namespace.clone(), ServiceId(0))..=(namespace.clone(), ServiceId(u64::MAX));
        let local = self.label_anti_affine.range(range).map(|(_, other)| other);
        let others: BTreeSet<&ServiceId> = local.chain(&self.anti_affine_across_namespaces).collect();
        for other in others.into_iter().filter(|other| **other != service) {
            let (Some(known), Some(used)) = (self.service_info.get(other), self.services.get(other)) else {
                continue;
            };
            let rules = known.spec.placement.label_affinity.iter();
            let rules = rules.filter(|rule| rule.rule == ServiceAffinityRule::AntiAffinity);
            for rule in rules.filter(|rule| applies_to_spec(rule, &known.namespace)) {
                let here = used.counts.iter().filter(|(_, count)| count.counts_for(rule.rule));
                // The reader of the explanation may have no access to the other namespace.
                let name = match known.namespace == *namespace {
                    true => known.name.to_string(),
                    false => "a service of another namespace".to_string(),
                };
                terms.push(LabelTerm {
                    rule: rule.rule,
                    name,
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
        let selected = required.flat_map(|rule| self.selected_by(namespace, rule).into_keys());
        selected.map(|(service, _)| service).collect()
    }

    /// Whether a rule of a service in the namespace `from` applies to the replicas in `to`.
    fn reaches(&self, rule: &LabelAffinity, from: &Name, to: &Name) -> bool {
        if rule.is_local() {
            return from == to;
        }
        rule.namespaces.contains(to) || self.selects_namespace(&namespace_selector(rule), to)
    }

    fn selects_namespace(&self, selector: &LabelSelector, to: &Name) -> bool {
        let label = |key: &str| match key {
            LABEL_NAMESPACE_NAME => Some(to.as_str()),
            _ => self.namespace_labels.get(to.as_str())?.get(key).map(String::as_str),
        };
        selector.matches_with(label)
    }

    fn selected_by(&self, namespace: &Name, rule: &LabelAffinity) -> Selected {
        let selector = parse_selector(&rule.selector);
        if rule.is_local() {
            return self.selected(namespace, &selector, rule.rule);
        }
        let all: BTreeSet<&Name> = self.service_info.values().map(|known| &known.namespace).collect();
        let namespaces = namespace_selector(rule);
        let reached = all
            .into_iter()
            .filter(|other| rule.namespaces.contains(other) || self.selects_namespace(&namespaces, other));
        reached
            .flat_map(|other| self.selected(other, &selector, rule.rule))
            .collect()
    }

    /// Counts the replicas of a namespace that match a selector, and that this kind of rule sees.
    pub(crate) fn selected(&self, namespace: &Name, selector: &LabelSelector, rule: ServiceAffinityRule) -> Selected {
        let mut selected = Selected::new();
        for service in self.services_in(namespace) {
            let counts = self.services.get(&service).into_iter().flat_map(|used| &used.counts);
            for ((node, revision), count) in counts {
                let spec = self.spec_of(service, *revision);
                if spec.is_some_and(|spec| selector.matches(&spec.template.labels)) {
                    *selected.entry((service, *node)).or_default() += count.seen_by(rule);
                }
            }
            // So far, each replica counts by the labels of its template.
            let relabeled = self
                .own_labels
                .range((service, ReplicaId(0))..=(service, ReplicaId(u64::MAX)));
            for ((_, replica), labels) in relabeled {
                let Some(held) = self.allocations.get(*replica) else {
                    continue;
                };
                let Some(spec) = self.spec_of(service, held.revision) else {
                    continue;
                };
                let own = Count {
                    holding: held.holds.into(),
                    wanted: (held.holds && held.wanted).into(),
                };
                let count = selected.entry((service, held.node)).or_default();
                if selector.matches_with(|key| labels.get(&spec.template.labels, key)) {
                    *count += own.seen_by(rule);
                }
                if selector.matches(&spec.template.labels) {
                    *count = count.saturating_sub(own.seen_by(rule));
                }
            }
        }
        selected.retain(|_, count| *count > 0);
        selected
    }
}
