//! Caches the results of static filters, which depend only on node records.
//!
//! Services with the same constraints, tolerations, node affinities, devices, required version and platform share an
//! equivalence class. A class re-evaluates only the records that changed since its last use.

use gantry_model::ServiceId;
use gantry_model::id_map::IdMap;
use gantry_model::object::Node;
use gantry_model::resource::Isolation;
use gantry_model::spec::{Placement, ServiceSpec, TaintEffect, WEIGHT_MAX};
use std::collections::HashMap;

use crate::NodeIx;
use crate::constraint::{missing_device, static_failure, untolerated};
use crate::matching::holds;
use crate::nodes::Nodes;
use crate::tenant::Tenant;

/// Maximum number of cached classes. A class for 10,000 nodes takes 1 to 21 KB.
const CLASSES_MAX: usize = 4096;

/// All classes in use.
#[derive(Debug, Clone, Default)]
pub(crate) struct Classes {
    classes: Vec<Class>,
    by_content: HashMap<String, usize>,
    by_service: IdMap<(ServiceId, u32), usize>,
}

/// What decides the class of a request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClassKey<'a> {
    /// The service, and the number of its revision.
    pub(crate) revision: (ServiceId, u32),
    pub(crate) spec: &'a ServiceSpec,
    pub(crate) platform: Option<&'a str>,
    pub(crate) tenant: Tenant<'a>,
}

/// Eligibility and affinity of each node for one equivalence class.
#[derive(Debug, Clone)]
pub(crate) struct Class {
    placement: Placement,
    devices: Vec<String>,
    platform: Option<String>,
    namespace: Option<String>,
    isolation: Option<Isolation>,
    /// Bitset of eligible nodes.
    eligible: Vec<u64>,
    /// Affinity score per node; empty if all scores are zero.
    affinity_scores: Vec<i32>,
    /// Position in the node change log up to which the class is current.
    seen: Option<u64>,
}

impl Classes {
    pub(crate) fn remove_service(&mut self, service: ServiceId, revision: u32) {
        self.by_service.remove(&(service, revision));
    }

    /// Returns the up-to-date class of a service revision.
    pub(crate) fn of(&mut self, key: ClassKey<'_>, nodes: &Nodes) -> &Class {
        let known = self.by_service.get(&key.revision).copied();
        let same = known.filter(|index| self.classes[*index].is_for(key));
        let index = match same {
            Some(index) => index,
            None => {
                let index = self.find(key);
                self.by_service.insert(key.revision, index);
                index
            }
        };
        let class = &mut self.classes[index];
        class.catch_up(nodes);
        class
    }

    fn find(&mut self, key: ClassKey<'_>) -> usize {
        let ClassKey {
            spec, platform, tenant, ..
        } = key;
        if self.classes.len() >= CLASSES_MAX {
            *self = Self::default();
        }
        let placement = &spec.placement;
        let devices = spec.named_devices().map(str::to_string).collect();
        let content = format!(
            "{:?} {:?} {:?} {:?} {} {devices:?} {platform:?} {tenant:?}",
            placement.constraints,
            placement.alternatives,
            placement.tolerations,
            placement.affinities,
            placement.ignores_cordon
        );
        if let Some(index) = self.by_content.get(&content) {
            return *index;
        }
        self.classes.push(Class {
            placement: Placement {
                constraints: placement.constraints.clone(),
                alternatives: placement.alternatives.clone(),
                tolerations: placement.tolerations.clone(),
                affinities: placement.affinities.clone(),
                ignores_cordon: placement.ignores_cordon,
                ..Placement::default()
            },
            devices,
            platform: platform.map(str::to_string),
            namespace: tenant.namespace.map(str::to_string),
            isolation: tenant.isolation.cloned(),
            eligible: Vec::new(),
            affinity_scores: Vec::new(),
            seen: None,
        });
        let index = self.classes.len() - 1;
        self.by_content.insert(content, index);
        index
    }
}

impl Class {
    fn is_for(&self, key: ClassKey<'_>) -> bool {
        let ClassKey {
            spec, platform, tenant, ..
        } = key;
        let placement = &spec.placement;
        self.placement.constraints == placement.constraints
            && self.placement.alternatives == placement.alternatives
            && self.placement.tolerations == placement.tolerations
            && self.placement.affinities == placement.affinities
            && self.placement.ignores_cordon == placement.ignores_cordon
            && self.devices.iter().map(String::as_str).eq(spec.named_devices())
            && self.platform.as_deref() == platform
            && self.tenant() == tenant
    }

    fn tenant(&self) -> Tenant<'_> {
        Tenant {
            namespace: self.namespace.as_deref(),
            isolation: self.isolation.as_ref(),
        }
    }

    fn catch_up(&mut self, nodes: &Nodes) {
        match self.seen.and_then(|seen| nodes.changed_since(seen)) {
            Some(changed) => {
                for &node in changed {
                    self.evaluate(node, nodes);
                }
            }
            None => {
                self.eligible.clear();
                self.affinity_scores.clear();
                for (node, _) in nodes.iter() {
                    self.evaluate(node, nodes);
                }
            }
        }
        self.seen = Some(nodes.log_end());
    }

    fn evaluate(&mut self, node: NodeIx, nodes: &Nodes) {
        let record = nodes.get(node).and_then(|used| used.node.as_ref());
        let eligible = record.is_some_and(|record| self.admits(record));
        let word = node as usize / 64;
        let bit = 1 << (node % 64);
        if self.eligible.len() <= word {
            self.eligible.resize(nodes.len() / 64 + 1, 0);
        }
        if eligible {
            self.eligible[word] |= bit;
        } else {
            self.eligible[word] &= !bit;
        }
        let preference_score = record
            .filter(|_| eligible)
            .map_or(0, |record| affinity_score(record, &self.placement));
        if preference_score != 0 && self.affinity_scores.len() <= node as usize {
            self.affinity_scores.resize(nodes.len().max(node as usize + 1), 0);
        }
        if let Some(slot) = self.affinity_scores.get_mut(node as usize) {
            *slot = preference_score;
        }
    }

    fn admits(&self, record: &Node) -> bool {
        let platform = self.platform.as_deref();
        record.is_schedulable_for(&self.placement)
            && self.tenant().may_use(record)
            && static_failure(record, &self.placement, platform, TaintEffect::NoSchedule).is_none()
            && missing_device(record, self.devices.iter().map(String::as_str)).is_none()
    }

    /// Whether the node is eligible.
    pub(crate) fn is_eligible(&self, node: NodeIx) -> bool {
        let word = self.eligible.get(node as usize / 64);
        word.is_some_and(|word| word & (1 << (node % 64)) != 0)
    }

    /// Iterates over the eligible nodes in index order.
    pub(crate) fn eligible(&self) -> impl Iterator<Item = NodeIx> {
        self.eligible_among(|_| u64::MAX)
    }

    /// Whether any node has an affinity score.
    pub(crate) fn has_affinity_scores(&self) -> bool {
        !self.affinity_scores.is_empty()
    }

    /// Counts the nodes that [`Class::eligible_among`] would yield.
    pub(crate) fn count_among(&self, among: impl Fn(usize) -> u64) -> u32 {
        let words = self.eligible.iter().enumerate();
        words.map(|(index, word)| (word & among(index)).count_ones()).sum()
    }

    /// Like [`Class::eligible`], restricted by the mask that `among` returns for each 64-node word.
    pub(crate) fn eligible_among(&self, among: impl Fn(usize) -> u64) -> impl Iterator<Item = NodeIx> {
        let words = (0u32..).zip(&self.eligible);
        words.flat_map(move |(index, word)| {
            let mut rest = *word & among(index as usize);
            std::iter::from_fn(move || {
                let bit = rest.trailing_zeros();
                (rest != 0).then(|| {
                    rest &= rest - 1;
                    index * 64 + bit
                })
            })
        })
    }

    /// Returns the node's affinity score.
    pub(crate) fn affinity_score(&self, node: NodeIx) -> i32 {
        self.affinity_scores.get(node as usize).copied().unwrap_or(0)
    }
}

/// Sums the weights of the matching node affinities, minus the maximum weight for each untolerated `PreferNoSchedule`
/// taint.
pub(crate) fn affinity_score(node: &Node, placement: &Placement) -> i32 {
    let held = placement
        .affinities
        .iter()
        .filter(|affinity| holds(&affinity.constraint, node));
    let weights: i32 = held.map(|affinity| affinity.weight).sum();
    let soft = untolerated(node, &placement.tolerations).filter(|taint| taint.effect == TaintEffect::PreferNoSchedule);
    let soft = i32::try_from(soft.count()).unwrap_or(i32::MAX / WEIGHT_MAX);
    weights.saturating_sub(soft.saturating_mul(WEIGHT_MAX))
}
