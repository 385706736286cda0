//! Kubernetes' rules, which every committed plan must keep in addition to those in `invariants`.
//!
//! | Object | Invariant |
//! |---|---|
//! | StatefulSet, Job, Pod | A pod is placed only when no other with its ordinal, index or name may be running |
//! | Ordered StatefulSet | An ordinal is first created when all lower ones are ready, and scaled in when all higher ones have exited |
//! | Job | Its outcome is final, no completed index runs again, and no new pod exceeds `parallelism` |
//! | Pod | Only a drain or a rejection by its node gives it a second replica |
//! | Deployment with `Recreate` | No pod is created while one of another template is ready |
//! | DaemonSet | A pod is placed only on the node of its slot |
//! | ResourceQuota | No new slot exceeds it |
//!
//! The settings are read from the objects, so that a mistake of the translator is noticed too. Unlike in the simulator, no write is
//! concurrent with a plan, so the checks allow for no race.

use std::collections::BTreeSet;

use gantry_model::ServiceId;
use gantry_model::object::{Replica, Slot, StopCause};
use gantry_model::phase::{Desired, Phase};
use gantry_sim::kubernetes::{PODS_MAX, Workload, api};
use gantry_state::State;
use serde_json::Value;

use super::World;

/// The effect of one plan on one workload.
struct Step<'a> {
    world: &'a World,
    before: &'a State,
    workload: Workload,
    /// The `spec` of the workload's object.
    spec: &'a Value,
}

/// Checks the plan of a service that has turned `before` into the current state.
pub fn check(world: &World, before: &State, id: ServiceId) {
    let (Some(old), Some(new)) = (before.service(id), world.state.service(id)) else {
        return;
    };
    let workload = Workload::of(&old.spec).expect("every service belongs to a workload");
    let object = api::get(before, &workload.object()).unwrap_or_default();
    let step = Step {
        world,
        before,
        workload,
        spec: &object["spec"],
    };
    if let Some(outcome) = &old.job.ended {
        let reason = new.job.ended.as_ref().map(|outcome| outcome.reason);
        assert_eq!(reason, Some(outcome.reason), "the outcome of a Job has changed");
    }
    for pod in world.state.replicas_of(id) {
        let earlier = before.replica(pod.id);
        if earlier.is_none() {
            step.require(old.job.ended.is_none(), pod, "was created after its Job ended");
            step.check_creation(pod);
        }
        if pod.node.is_some() && earlier.is_none_or(|earlier| earlier.node.is_none()) {
            step.check_placement(pod);
        }
        if earlier.is_some_and(Replica::is_active) && pod.desired_reason.is(StopCause::ScaledIn) {
            step.check_scale_in(pod);
        }
    }
}

impl Step<'_> {
    fn check_creation(&self, pod: &Replica) {
        if api::get(self.before, "ResourceQuota/pods").is_some() {
            let allowed = PODS_MAX.max(occupied_slots(self.before));
            self.require(occupied_slots(&self.world.state) <= allowed, pod, "exceeds the quota");
        }
        match self.workload {
            Workload::StatefulSet => self.check_ordinal(pod),
            Workload::Job => self.check_job_pod(pod),
            Workload::Pod => self.check_submitted_pod(pod),
            Workload::Deployment => self.check_recreate(pod),
            Workload::DaemonSet => {}
        }
    }

    fn check_ordinal(&self, pod: &Replica) {
        let Slot::Index(number) = pod.slot else { return };
        if !self.is_ordered() || self.predecessors(pod).next().is_some() {
            return;
        }
        for lower in 1..number {
            let mut others = self.before.replicas_of(pod.service);
            let is_ready = others.any(|other| other.slot == Slot::Index(lower) && other.is_ready());
            self.require(is_ready, pod, "was created before a lower ordinal was ready");
        }
    }

    fn check_job_pod(&self, pod: &Replica) {
        let has_completed = self
            .predecessors(pod)
            .any(|other| other.observed.phase == Phase::Completed);
        self.require(!has_completed, pod, "repeats a completed index");
        // With a failure policy, a pod counts until it has exited.
        let awaits_exit = self.spec["podFailurePolicy"].is_object();
        let pods = self.world.state.replicas_of(pod.service);
        let counted = pods.filter(|other| other.is_active() || (awaits_exit && self.is_terminating(other)));
        let is_allowed = Some(counted.count() as u64) <= self.spec["parallelism"].as_u64();
        self.require(is_allowed, pod, "exceeds the parallelism");
    }

    fn check_submitted_pod(&self, pod: &Replica) {
        if let Some(last) = self.predecessors(pod).max_by_key(|other| other.created_at) {
            let may_move = last.observed.phase == Phase::Rejected || last.desired_reason.is(StopCause::Evicted);
            self.require(may_move, pod, "replaces a submitted pod");
        }
    }

    fn check_recreate(&self, pod: &Replica) {
        if self.spec["strategy"]["type"] == "Recreate" {
            let mut others = self.world.state.replicas_of(pod.service);
            let overlaps =
                others.any(|other| other.revision != pod.revision && other.is_ready() && self.is_reachable(other));
            self.require(!overlaps, pod, "was created beside a pod of another template");
        }
    }

    fn check_placement(&self, pod: &Replica) {
        match self.workload {
            Workload::StatefulSet | Workload::Job | Workload::Pod => {
                let overlaps = self.predecessors(pod).any(|other| self.may_run(other));
                self.require(!overlaps, pod, "may run twice");
            }
            Workload::DaemonSet => self.require(pod.node.map(Slot::Node) == Some(pod.slot), pod, "is on another node"),
            Workload::Deployment => {}
        }
    }

    fn check_scale_in(&self, pod: &Replica) {
        let mut higher = self
            .before
            .replicas_of(pod.service)
            .filter(|other| other.slot > pod.slot);
        let is_early = self.is_ordered() && higher.any(|other| other.is_active() || self.is_terminating(other));
        self.require(!is_early, pod, "was scaled in before a higher ordinal");
    }

    /// Iterates over the other replicas that the pod's slot had before the plan.
    fn predecessors(&self, pod: &Replica) -> impl Iterator<Item = &Replica> {
        let all = self.before.replicas_of(pod.service);
        all.filter(move |other| other.slot == pod.slot && other.id != pod.id)
    }

    fn is_ordered(&self) -> bool {
        self.spec["podManagementPolicy"] == "OrderedReady"
    }

    fn is_reachable(&self, pod: &Replica) -> bool {
        pod.node.is_some_and(|node| self.before.is_ready(node))
    }

    fn is_terminating(&self, pod: &Replica) -> bool {
        pod.desired > Desired::Run && pod.holds_resources() && self.is_reachable(pod)
    }

    /// Removing a node asserts that it is powered off.
    fn may_run(&self, pod: &Replica) -> bool {
        self.world.may_run(pod) && pod.node.is_some_and(|node| self.before.node(node).is_some())
    }

    fn require(&self, holds: bool, pod: &Replica, violation: &str) {
        assert!(
            holds,
            "{} ({}) {violation}: {:#?}",
            pod.object(),
            pod.id,
            self.world.describe()
        );
    }
}

/// The successor of a pod that has to move may exceed a quota, so slots are counted instead of pods.
fn occupied_slots(state: &State) -> usize {
    let active = state.replicas().filter(|replica| replica.is_active());
    BTreeSet::from_iter(active.map(|replica| (replica.service, replica.slot))).len()
}
