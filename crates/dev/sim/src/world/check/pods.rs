//! Kubernetes' rules for pods: stable names are unique, StatefulSets keep their order, and budgets and quotas hold.

use std::collections::{BTreeMap, BTreeSet};

use gantry_kube_objects::Json;
use gantry_model::assignment::ReplicaAssignment;
use gantry_model::object::{Replica, Slot, StopCause};
use gantry_model::phase::{Desired, Phase};
use gantry_model::{ReplicaId, ServiceId};
use gantry_state::State;

use super::{Checker, RACE_MS};
use crate::kubernetes::{AVAILABLE_MIN, PODS_MAX, Workload, api};
use crate::world::node::Node;

/// The state of these checks.
#[derive(Default)]
pub(super) struct Pods {
    /// What each started replica is the only one to be, such as `db/1`.
    identities: BTreeMap<ReplicaId, String>,
    /// The services of submitted pods that have had a replica.
    submitted: BTreeSet<ServiceId>,
    /// Those whose replica was stopped by a drain, or rejected before it started.
    moving: BTreeSet<ServiceId>,
    /// When a pod of the Deployment last stopped being ready without an eviction.
    disrupted_at: u64,
    /// When the quota and the budget were first seen.
    limited_since: BTreeMap<&'static str, u64>,
}

const QUOTA: &str = "ResourceQuota/pods";
const BUDGET: &str = "PodDisruptionBudget/web";

pub(super) fn workload_of(state: &State, replica: &Replica) -> Option<Workload> {
    Workload::of(&state.revision_without_changes(replica)?.spec)
}

/// A StatefulSet or Pod that is deleted and created again has another service but the same pod names. A new Job has new indexes.
fn identity(item: &ReplicaAssignment) -> Option<String> {
    match Workload::of(&item.spec)? {
        workload @ (Workload::StatefulSet | Workload::Pod) => Some(format!("{}/{}", workload.name(), item.slot)),
        Workload::Job => Some(format!("{}/{}", item.service, item.slot)),
        Workload::Deployment | Workload::DaemonSet => None,
    }
}

fn is_drained(replica: &Replica) -> bool {
    replica.desired_reason.to_string().ends_with("is drained")
}

fn has_lost_its_node(replica: &Replica) -> bool {
    replica
        .desired_reason
        .to_string()
        .ends_with("is reserved for other namespaces")
}

impl Checker {
    /// Checks that a container starts only while no other pod with its identity runs on any node of the cluster.
    pub(crate) fn check_identity(&mut self, now: u64, nodes: &[Node], node: usize, item: &ReplicaAssignment) {
        let Some(identity) = identity(item) else { return };
        self.pods.identities.insert(item.id, identity.clone());
        // Removing a node asserts that it is powered off.
        if self.state.node(nodes[node].id).is_none() {
            return;
        }
        for machine in nodes {
            if self.state.node(machine.id).is_none() {
                continue;
            }
            for other in machine.running() {
                let is_revived = self.revived.contains(&item.id) || self.revived.contains(&other);
                if other != item.id && !is_revived && self.pods.identities.get(&other) == Some(&identity) {
                    let there = machine.number;
                    let message = format!(
                        "{identity} started as {} on node {node} while {other} runs on node {there}",
                        item.id
                    );
                    self.violation(now, "pod-identity", message);
                }
            }
        }
    }

    /// Checks a replica that has just been created.
    pub(super) fn pod_created(&mut self, now: u64, replica: &Replica) {
        let Some(workload) = workload_of(&self.state, replica) else {
            return;
        };
        for object in [QUOTA, BUDGET] {
            if !self.pods.limited_since.contains_key(object) && api::get(&self.state, object).is_some() {
                self.pods.limited_since.insert(object, now);
            }
        }
        self.check_quota(now, replica);
        match workload {
            Workload::Pod => self.check_single_replica(now, replica),
            Workload::StatefulSet => self.check_start_of_ordinal(now, replica),
            Workload::Deployment => self.check_recreate(now, replica),
            Workload::Job => self.check_job_pod(now, replica),
            Workload::DaemonSet => {}
        }
    }

    /// Checks a change of a replica.
    pub(super) fn pod_changed(&mut self, now: u64, before: &Replica, after: &Replica) {
        let is_stopped = before.desired == Desired::Run && after.desired > Desired::Run;
        match workload_of(&self.state, after) {
            Some(Workload::Deployment) if before.is_ready() && !after.is_ready() => {
                match is_stopped && after.desired_reason.is(StopCause::Evicted) {
                    true => self.check_eviction(now, after),
                    false => self.pods.disrupted_at = now,
                }
            }
            Some(Workload::StatefulSet)
                if is_stopped && before.is_active() && after.desired_reason.is(StopCause::ScaledIn) =>
            {
                self.check_scale_in(now, after);
            }
            Some(Workload::Pod) if is_stopped && (is_drained(after) || has_lost_its_node(after)) => {
                self.pods.moving.insert(after.service);
            }
            Some(Workload::Pod)
                if before.observed.phase != Phase::Rejected && after.observed.phase == Phase::Rejected =>
            {
                self.pods.moving.insert(after.service);
            }
            Some(Workload::Job) => self.job_pod_changed(after),
            _ => {}
        }
    }

    /// Returns whether the object has existed for longer than a decision that did not see it can be in flight.
    fn is_in_force(&self, now: u64, object: &'static str) -> bool {
        let since = self.pods.limited_since.get(object);
        since.is_some_and(|since| now > since + RACE_MS) && api::get(&self.state, object).is_some()
    }

    /// The successor of a pod that has to move may exceed the quota, so slots are counted instead of pods.
    fn check_quota(&mut self, now: u64, created: &Replica) {
        if !self.is_in_force(now, QUOTA) {
            return;
        }
        let occupied = |state: &State| {
            let own = state
                .replicas()
                .filter(|replica| replica.namespace == created.namespace);
            let active = own.filter(|replica| replica.is_active());
            BTreeSet::from_iter(active.map(|replica| (replica.service, replica.slot))).len()
        };
        let slots = occupied(&self.state);
        if slots > PODS_MAX && slots > occupied(&self.before) {
            let message = format!("{} is one of {slots} pods, {PODS_MAX} allowed", created.object());
            self.violation(now, "quota", message);
        }
    }

    fn check_eviction(&mut self, now: u64, evicted: &Replica) {
        let has_raced = now <= self.pods.disrupted_at + RACE_MS;
        let is_successor = |other: &Replica| other.slot == evicted.slot && other.is_ready();
        let has_successor = self.state.replicas_of(evicted.service).any(is_successor);
        // A budget does not bind a rollout. If that replaces a pod on a drained node, the drain is given as the reason.
        let service = self.state.service(evicted.service);
        let is_updated = is_drained(evicted) && service.is_some_and(|service| service.revision != evicted.revision);
        if !self.is_in_force(now, BUDGET) || is_updated || has_raced || has_successor {
            return;
        }
        let is_member = |replica: &&Replica| workload_of(&self.state, replica) == Some(Workload::Deployment);
        let ready = self
            .state
            .replicas()
            .filter(is_member)
            .filter(|pod| pod.is_ready())
            .count();
        if ready < AVAILABLE_MIN {
            let message = format!(
                "evicting {} left {ready} ready pods, {AVAILABLE_MIN} required",
                evicted.object()
            );
            self.violation(now, "eviction", message);
        }
    }

    /// Nothing replaces a submitted Pod, whatever happens to it or its node. Only `gantry node drain` or a reservation moves it, or a node that
    /// cannot prepare it.
    fn check_single_replica(&mut self, now: u64, replica: &Replica) {
        let is_first = self.pods.submitted.insert(replica.service);
        if !is_first && !self.pods.moving.remove(&replica.service) {
            self.violation(
                now,
                "bare-pod",
                format!("{} replaces a submitted pod", replica.object()),
            );
        }
    }

    /// Returns whether a replica is still stopping, on a node that every decision in flight has seen as ready.
    pub(super) fn is_terminating(&self, now: u64, replica: &Replica) -> bool {
        let Some(node) = replica.node else { return false };
        let changed_at = self.nodes_changed.get(&node).copied().unwrap_or(0);
        let was_never_down = self.ready_since.get(&node) < self.placed_by.get(&replica.id);
        let responds = self.state.is_ready(node) && (was_never_down || now > changed_at + RACE_MS);
        replica.desired > Desired::Run && replica.holds_resources() && responds
    }

    fn is_ordered(&self) -> bool {
        let set = api::get(&self.state, &Workload::StatefulSet.object());
        set.is_some_and(|set| set.text("spec.podManagementPolicy") == "OrderedReady")
    }

    /// An ordinal is first created after the one below it has been ready.
    fn check_start_of_ordinal(&mut self, now: u64, replica: &Replica) {
        let Slot::Index(index @ 2..) = replica.slot else { return };
        if self.is_ordered() && !self.served.contains_key(&(replica.service, Slot::Index(index - 1))) {
            let message = format!("{} was created before the pod below it was ready", replica.object());
            self.violation(now, "ordinals", message);
        }
    }

    /// An ordinal is scaled in after those above it have exited.
    fn check_scale_in(&mut self, now: u64, replica: &Replica) {
        let is_higher =
            |other: &Replica| other.slot > replica.slot && (other.is_active() || self.is_terminating(now, other));
        if self.before.replicas_of(replica.service).any(is_higher) && self.is_ordered() {
            let message = format!("{} was scaled in before a pod above it", replica.object());
            self.violation(now, "ordinals", message);
        }
    }

    /// With the strategy `Recreate`, a pod of a new template is placed only when no pod of another runs on a node that responds.
    fn check_recreate(&mut self, now: u64, new: &Replica) {
        let deployment = api::get(&self.state, &Workload::Deployment.object());
        if deployment.is_none_or(|deployment| deployment.text("spec.strategy.type") != "Recreate") {
            return;
        }
        let is_old = |old: &&Replica| old.revision != new.revision && old.is_ready();
        let old = self.state.replicas_of(new.service).find(is_old).map(Replica::object);
        if let Some(old) = old {
            self.violation(now, "recreate", format!("{} was created beside {old}", new.object()));
        }
    }
}
