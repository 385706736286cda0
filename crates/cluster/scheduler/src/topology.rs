//! Groups nodes into nested topology domains by attribute value: zones, racks within zones, and so on.
//!
//! Domains are densely numbered; 0 is the whole cluster. Nodes without the attribute form a separate domain.

use std::borrow::Cow;
use std::collections::BTreeMap;

use gantry_model::spec::ConstraintKey;

use crate::NodeIx;
use crate::matching::attribute;
use crate::nodes::Nodes;

/// Maximum number of cached topologies. Each takes a few bytes per node.
const TOPOLOGIES_MAX: usize = 256;

/// The index of a domain within one topology.
pub(crate) type DomainIx = u32;

/// The domain that contains all nodes.
pub(crate) const ROOT: DomainIx = 0;

/// Cached topologies, by topology keys.
#[derive(Debug, Clone, Default)]
pub(crate) struct Topologies {
    by_keys: BTreeMap<Vec<ConstraintKey>, Topology>,
}

impl Topologies {
    /// Returns the cached topology for these keys without updating it.
    pub(crate) fn cached(&self, keys: &[ConstraintKey]) -> Option<&Topology> {
        self.by_keys.get(keys)
    }

    /// Returns the up-to-date topology for these keys.
    pub(crate) fn of(&mut self, keys: &[ConstraintKey], nodes: &Nodes) -> &Topology {
        if self.by_keys.len() >= TOPOLOGIES_MAX && !self.by_keys.contains_key(keys) {
            self.by_keys.clear();
        }
        let topology = self
            .by_keys
            .entry(keys.to_vec())
            .or_insert_with(|| Topology::new(keys.to_vec()));
        topology.catch_up(nodes);
        topology
    }
}

/// The domain tree for a list of topology keys.
#[derive(Debug, Clone)]
pub(crate) struct Topology {
    keys: Vec<ConstraintKey>,
    domains: Vec<Domain>,
    by_value: BTreeMap<(DomainIx, Option<String>), DomainIx>,
    /// The leaf domain of each node.
    leaf_of: Vec<DomainIx>,
    seen: Option<u64>,
}

/// A topology domain.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Domain {
    pub(crate) parent: DomainIx,
    /// 0 is the whole cluster.
    pub(crate) depth: usize,
}

impl Topology {
    fn new(keys: Vec<ConstraintKey>) -> Self {
        Self {
            keys,
            domains: vec![Domain { parent: ROOT, depth: 0 }],
            by_value: BTreeMap::new(),
            leaf_of: Vec::new(),
            seen: None,
        }
    }

    fn catch_up(&mut self, nodes: &Nodes) {
        match self.seen.and_then(|seen| nodes.changed_since(seen)) {
            Some(changed) => {
                for &node in changed {
                    self.update_node(node, nodes);
                }
            }
            None => {
                *self = Self::new(std::mem::take(&mut self.keys));
                for (node, _) in nodes.iter() {
                    self.update_node(node, nodes);
                }
            }
        }
        self.seen = Some(nodes.log_end());
    }

    fn update_node(&mut self, node: NodeIx, nodes: &Nodes) {
        let record = nodes.get(node).and_then(|used| used.node.as_ref());
        let mut domain = ROOT;
        for depth in 0..self.keys.len() {
            let value = record.and_then(|record| attribute(record, &self.keys[depth]));
            domain = self.child(domain, value.map(Cow::into_owned));
        }
        if self.leaf_of.len() <= node as usize {
            self.leaf_of.resize(nodes.len().max(node as usize + 1), ROOT);
        }
        self.leaf_of[node as usize] = domain;
    }

    fn child(&mut self, parent: DomainIx, value: Option<String>) -> DomainIx {
        let next = DomainIx::try_from(self.domains.len()).expect("the domain count fits in u32");
        let depth = self.domains[parent as usize].depth + 1;
        let domain = *self.by_value.entry((parent, value)).or_insert(next);
        if domain == next {
            self.domains.push(Domain { parent, depth });
        }
        domain
    }

    /// Returns the number of domains.
    pub(crate) fn len(&self) -> usize {
        self.domains.len()
    }

    /// Returns the number of topology keys.
    pub(crate) fn levels(&self) -> usize {
        self.keys.len()
    }

    /// Returns a domain by index.
    pub(crate) fn domain(&self, domain: DomainIx) -> Domain {
        self.domains[domain as usize]
    }

    /// Returns a node's leaf domain.
    pub(crate) fn leaf(&self, node: NodeIx) -> DomainIx {
        self.leaf_of.get(node as usize).copied().unwrap_or(ROOT)
    }

    /// Returns the top-level domain of nodes that lack the attribute, if there is one.
    pub(crate) fn without_value(&self) -> Option<DomainIx> {
        self.by_value.get(&(ROOT, None)).copied()
    }

    /// Iterates over a domain and its ancestors, innermost first, excluding the root.
    pub(crate) fn chain(&self, domain: DomainIx) -> impl Iterator<Item = DomainIx> {
        std::iter::successors(Some(domain), |domain| Some(self.domains[*domain as usize].parent))
            .take_while(|domain| *domain != ROOT)
    }
}
