//! A worker's part in a shutdown of the machine: its replica leaves the endpoints, finishes its requests, and stops.

use std::path::Path;
use std::sync::Arc;

use gantry_lifecycle::Event;
use gantry_model::assignment::ReplicaAssignment;
use gantry_model::phase::Desired;
use gantry_model::spec::MountKind;
use gantry_model::{DurationMs, Timestamp};

use super::Worker;
use crate::node::cluster_view::ClusterView;
use crate::node::shutdown::Step;
use crate::replica::drain::Drain;

/// The time that a CSI driver has to exit if a volume is not unstaged before the shutdown ends.
const DRIVER_EXIT_TIME: DurationMs = DurationMs(500);

impl Worker {
    pub(super) fn on_node_shutdown(&mut self, step: Step) {
        match step {
            Step::Withdraw if awaits_successor(&self.shared.cluster_view.load(), &self.record.item) => {}
            Step::Withdraw => self.step(Event::Withdraw),
            Step::Stop { exit_by } if self.shared.csi.has_volumes() && is_csi_driver(&self.record.item) => {
                self.stop_after_volumes(exit_by)
            }
            Step::Stop { exit_by } => self.stop_by(exit_by),
        }
    }

    /// Keeps a driver running until it has unstaged the volumes of the other replicas.
    fn stop_after_volumes(&mut self, exit_by: Timestamp) {
        self.step(Event::Withdraw);
        let shared = Arc::clone(&self.shared);
        let limit = exit_by.since(shared.clock.now().after(DRIVER_EXIT_TIME));
        self.spawn(async move {
            let _ = tokio::time::timeout(limit.to_std(), shared.csi.all_unstaged()).await;
            Some(Event::Shutdown)
        });
    }

    /// Drains the replica for as long as that leaves its containers their grace periods, and then stops it.
    fn stop_by(&mut self, exit_by: Timestamp) {
        self.step(Event::Withdraw);
        let machine = &self.record.machine;
        if !machine.containers().iter().any(|container| container.is_ready()) {
            return self.step(Event::Shutdown);
        }
        let shared = Arc::clone(&self.shared);
        let mut item = self.record.item.clone();
        let signal_by = Timestamp(exit_by.0.saturating_sub(item.spec.shutdown_time().0));
        if machine.desired() > Desired::Run {
            // The leader's drain is in progress, and usually ends earlier.
            self.spawn(async move {
                shared.clock.sleep_until(Some(signal_by)).await;
                Some(Event::Shutdown)
            });
            return;
        }
        let now = shared.clock.now();
        let until = signal_by.min(now.after(machine.policy().drain_timeout));
        item.is_watched = may_be_watched(&shared.cluster_view.load(), &item);
        let mut drain = Drain::new(&item, now, until);
        self.spawn(async move {
            while drain.wait(&shared).await.is_some() {}
            Some(Event::Shutdown)
        });
    }
}

/// Whether the replica mounts the directory in which drivers register.
fn is_csi_driver(item: &ReplicaAssignment) -> bool {
    let mut mounts = item.spec.containers().flat_map(|container| &container.mounts);
    mounts.any(|mount| matches!(&mount.kind, MountKind::Bind { source, .. } if Path::new(source).ends_with("plugins_registry")))
}

/// Whether the replica should serve for as long as it can: its service has no endpoint on another node, and its successor can start
/// beside it.
fn awaits_successor(view: &ClusterView, item: &ReplicaAssignment) -> bool {
    let spec = &item.spec;
    let is_exclusive = spec.is_exclusive() || spec.behavior.unique_slots;
    let can_overlap = item.slot.index().is_some() && !spec.mode.is_job() && !spec.is_pinned() && !is_exclusive;
    let (Some(node), Some(frontend)) = (&view.node, view.services.get(&item.service)) else {
        return false;
    };
    can_overlap && frontend.endpoints.iter().all(|endpoint| endpoint.node == node.id)
}

/// Whether a proxy may be watching the replica's endpoints. The leader reports that only for a replica that it stops itself.
fn may_be_watched(view: &ClusterView, item: &ReplicaAssignment) -> bool {
    let mut frontends = view.services.values();
    frontends.any(|frontend| frontend.has_selector && frontend.namespace == item.namespace)
}
