//! Object counters, maintained incrementally because cluster monitoring reads them constantly.

use gantry_model::limits::{CLUSTER_REPLICAS_MAX, REPLICAS_MAX};
use gantry_model::object::NodeStatus;
use gantry_model::spec::Mode;

use crate::Object;

/// Cluster-wide object counts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ClusterCounts {
    /// Nodes that are ready.
    pub nodes_ready: u64,
    /// Nodes whose lease has expired.
    pub nodes_down: u64,
    /// Services and jobs.
    pub services: u64,
    /// Replicas that may receive traffic.
    pub replicas_running: u64,
    /// Replicas that should run and have no node.
    pub replicas_pending: u64,
    /// Services with one replica per node.
    per_node: u64,
    /// Total desired replicas of all other services.
    slots: u64,
}

impl ClusterCounts {
    /// Returns the desired replicas of all services, whether or not they can be scheduled.
    #[must_use]
    pub const fn replicas_desired(&self) -> u64 {
        self.slots + self.per_node * self.nodes_ready
    }

    /// Returns how many more replicas the cluster's limit allows.
    #[must_use]
    pub const fn replicas_available(&self) -> u64 {
        CLUSTER_REPLICAS_MAX.saturating_sub(self.replicas_desired())
    }

    /// Returns how many replicas a service in this mode counts for.
    #[must_use]
    pub fn replicas_for(&self, mode: Mode) -> u64 {
        let slots = mode.slots().map(|slots| slots.min(REPLICAS_MAX));
        slots.map_or(self.nodes_ready, u64::from)
    }

    pub(crate) fn insert(&mut self, object: &Object) {
        self.count(object, |count, by| *count += by);
    }

    pub(crate) fn remove(&mut self, object: &Object) {
        self.count(object, |count, by| *count -= by);
    }

    fn count(&mut self, object: &Object, change: impl Fn(&mut u64, u64)) {
        match object {
            Object::Replica(replica) => {
                change(&mut self.replicas_running, replica.is_endpoint().into());
                change(
                    &mut self.replicas_pending,
                    (replica.node.is_none() && replica.is_active()).into(),
                );
            }
            Object::Node(node) => match node.status {
                NodeStatus::Ready => change(&mut self.nodes_ready, 1),
                NodeStatus::Down => change(&mut self.nodes_down, 1),
            },
            Object::Service(service) => {
                change(&mut self.services, 1);
                match service.spec.mode.slots() {
                    // A stored count above the limit must not use up the cluster's.
                    Some(slots) => change(&mut self.slots, slots.min(REPLICAS_MAX).into()),
                    None => change(&mut self.per_node, 1),
                }
            }
            Object::Cluster(_)
            | Object::Revision(_)
            | Object::Data(_)
            | Object::Volume(_)
            | Object::VolumeMove(_)
            | Object::BackupSeries(_)
            | Object::CsiAttachment(_)
            | Object::RecoverableVolume(_)
            | Object::Release(_)
            | Object::Image(_)
            | Object::Tag(_)
            | Object::Status(_)
            | Object::UsageEstimate(_)
            | Object::Machine(_)
            | Object::Identity(_)
            | Object::Channel(_)
            | Object::SignIn(_)
            | Object::Resource(_)
            | Object::Token(_)
            | Object::Registry(_) => {}
        }
    }
}
