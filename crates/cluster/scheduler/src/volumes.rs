//! Placement of replicas that use node-local volumes.
//!
//! **Invariant:** the replicas of one batch that share a volume get the same node. If it is exclusive, only one is placed.
//! Out of scope: where volumes are stored and which services share them (`reconcile`).

use std::collections::BTreeMap;

use gantry_model::NodeId;

use crate::SchedulerCache;
use crate::request::Request;

/// The nodes that a batch has chosen so far, by [key](crate::VolumeDemand::keys).
#[derive(Debug, Default)]
pub(crate) struct VolumeBindings(BTreeMap<String, NodeId>);

impl VolumeBindings {
    /// Records the node of a request.
    pub(crate) fn insert(&mut self, request: &Request, node: NodeId) {
        self.0
            .extend(request.volumes.keys.iter().map(|key| (key.clone(), node)));
    }

    /// Returns the request, restricted by the earlier placements of the batch.
    pub(crate) fn narrow(&self, request: &Request, cache: &SchedulerCache) -> Request {
        let mut request = request.clone();
        let demand = &mut request.volumes;
        if demand.exclusive_keys.iter().any(|key| self.0.contains_key(key)) {
            demand.nodes = Some(Vec::new());
        }
        if matches!(demand.nodes.as_deref(), Some([] | [_])) {
            return request;
        }
        if let Some(node) = demand.keys.iter().find_map(|key| self.0.get(key)) {
            demand.nodes = Some(vec![*node]);
        } else if request.volumes_on.is_empty() && demand.reserved != request.spec.reserved() {
            let (cpu, memory) = demand.reserved;
            let nodes = cache.nodes.iter().map(|(_, used)| used);
            let fitting = nodes.filter(|used| cpu <= used.cpu_free() && memory <= used.memory_free());
            request.volumes_on = fitting.map(|used| used.id).collect();
        }
        request
    }
}
