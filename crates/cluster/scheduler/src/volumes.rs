//! Placement of replicas that use node-local or CSI volumes.
//!
//! **Invariant:** the replicas of one batch that share a volume get the same node. If it is exclusive, only one is placed.
//! Out of scope: where volumes are stored and which services share them (`reconcile`).

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::NodeId;

use crate::SchedulerCache;
use crate::request::{AttachLimit, Request, VolumeDemand};

/// What a batch has chosen so far.
#[derive(Debug, Default)]
pub(crate) struct VolumeBindings {
    /// The nodes, by [key](VolumeDemand::keys).
    nodes: BTreeMap<String, NodeId>,
    /// The CSI volumes that count against a limit, by node and driver.
    added: BTreeMap<(NodeId, String), BTreeSet<String>>,
}

impl VolumeBindings {
    /// Records the node of a request.
    pub(crate) fn insert(&mut self, request: &Request, node: NodeId) {
        self.nodes
            .extend(request.volumes.keys.iter().map(|key| (key.clone(), node)));
        let limits = request.volumes.csi.as_ref().and_then(|csi| csi.limits.get(&node));
        for limit in limits.into_iter().flatten() {
            let added = self.added.entry((node, limit.driver.clone())).or_default();
            added.extend(limit.added.iter().cloned());
        }
    }

    /// Returns the request, restricted by the earlier placements of the batch.
    pub(crate) fn narrow(&self, request: &Request, cache: &SchedulerCache) -> Request {
        let mut request = request.clone();
        let demand = &mut request.volumes;
        if demand.exclusive_keys.iter().any(|key| self.nodes.contains_key(key)) {
            demand.nodes = Some(Vec::new());
        }
        self.narrow_csi(demand, cache);
        if matches!(demand.nodes.as_deref(), Some([] | [_])) {
            return request;
        }
        if let Some(node) = demand.keys.iter().find_map(|key| self.nodes.get(key)) {
            demand.nodes = Some(vec![*node]);
        } else if request.volumes_on.is_empty() && demand.reserved != request.spec.reserved() {
            let (cpu, memory) = demand.reserved;
            let nodes = cache.nodes.iter().map(|(_, used)| used);
            let fitting = nodes.filter(|used| cpu <= used.cpu_free() && memory <= used.memory_free());
            request.volumes_on = fitting.map(|used| used.id).collect();
        }
        request
    }

    /// Excludes the nodes that the batch has filled, and all but the one to which it has given a shared volume.
    fn narrow_csi(&self, demand: &mut VolumeDemand, cache: &SchedulerCache) {
        let Some(csi) = &mut demand.csi else { return };
        let nodes = demand
            .nodes
            .get_or_insert_with(|| cache.nodes.iter().map(|(_, used)| used.id).collect());
        if let Some(real) = &csi.real_nodes {
            nodes.retain(|node| real.contains(node));
            let all = cache.nodes.iter().filter_map(|(_, used)| used.node.as_ref());
            let new = all.filter(|node| !real.contains(&node.id));
            let suitable = new.filter(|node| csi.affinities.iter().all(|sets| crate::satisfies_any(node, sets)));
            nodes.extend(suitable.map(|node| node.id));
        }
        for home in demand.keys.iter().filter_map(|key| self.nodes.get(key)) {
            nodes.retain(|node| node == home);
            csi.obstacles.insert("a volume is in use on another node".to_string());
        }
        for (node, limits) in &csi.limits {
            if let Some(limit) = limits.iter().find(|limit| self.exceeds(*node, limit)) {
                nodes.retain(|other| other != node);
                csi.obstacles.insert(limit.obstacle());
            }
        }
    }

    fn exceeds(&self, node: NodeId, limit: &AttachLimit) -> bool {
        let earlier = self.added.get(&(node, limit.driver.clone()));
        earlier.is_some_and(|earlier| earlier.union(&limit.added).count() > limit.free)
    }
}
