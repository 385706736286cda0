//! One copy of a workload.

use std::borrow::Cow;
use std::net::Ipv4Addr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Preparation, Relocation, ReplicaMetadata, RevisionRecord, StopReason};
use crate::boxed_or_default::static_default;
use crate::explain::Explanation;
use crate::member::{Handover, HandoverStatus, HandoverStep, MemberRole, MemberTasks};
use crate::phase::{Desired, Observed, Phase};
use crate::slot::Slot;
use crate::spec::{DeviceGrant, ServiceSpec, SubmittedVolume};
use crate::stable_address::StableAddress;
use crate::{
    BoxedOrDefault, MaybeTime, Name, NodeId, ObjectKind, ObjectRef, ReplicaId, ReplicaRef, ServiceId, Timestamp,
};

/// A replica: placed once, on one node, never moved.
///
/// **Invariant:** `node`, `address` and the template never change once `node` is set, apart from
/// [images](crate::spec::Behavior::updates_images_in_place) and [its own changes](super::TemplateChanges).
/// `service`, `slot` and `revision` change only when a workload releases or adopts the replica, and `slot` also when a scale-in keeps it in place of another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Replica {
    /// Replica id.
    pub id: ReplicaId,
    /// The owning service.
    pub service: ServiceId,
    /// Namespace of the service.
    pub namespace: Name,
    /// Name of the service.
    pub service_name: Name,
    /// The replica's slot.
    pub slot: Slot,
    /// The service revision that the replica runs.
    pub revision: u32,
    /// The replica's node, once placed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeId>,
    /// The replica's address in its node's subnet, once placed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<Ipv4Addr>,
    /// Desired state.
    #[serde(default)]
    pub desired: Desired,
    /// Why the leader wants it stopped or removed, such as `scaled in` or `node alpha drained`.
    #[serde(default, skip_serializing_if = "StopReason::is_empty")]
    pub desired_reason: StopReason,
    /// Whether traffic is withheld until the rollout switches over.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub held: bool,
    /// Whether clients of the Kubernetes API or of a Docker socket watched its endpoint when it was stopped. They may be proxies that still send it requests.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_watched: bool,
    /// The state that the agent last reported.
    #[serde(default)]
    pub observed: Observed,
    /// Why the replica is pending, or why it was placed on its node. Replicas with the same explanation share it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub explanation: Option<Arc<Explanation>>,
    /// Creation time.
    pub created_at: Timestamp,
    /// Placement time.
    #[serde(default, skip_serializing_if = "MaybeTime::is_none")]
    pub assigned_at: MaybeTime,
    /// When `desired` was last raised.
    #[serde(default, skip_serializing_if = "MaybeTime::is_none")]
    pub desired_since: MaybeTime,
    /// The fields that most replicas leave at their defaults.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub extra: BoxedOrDefault<ReplicaExtra>,
}

// With the `Arc` reference counts, a replica fills a 192-byte allocation; the next size class is 224.
const _: () = assert!(size_of::<Replica>() <= 176);

/// The fields of a replica that share one pointer, because few replicas have them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ReplicaExtra {
    /// Set once it has been asked to move to another node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub relocation: Option<Box<Relocation>>,
    /// What clients have written.
    pub metadata: ReplicaMetadata,
    /// What its claims were bound to when it was placed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub submitted_volumes: Vec<SubmittedVolume>,
    /// The devices that it was granted when it was placed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<DeviceGrant>,
    /// Whether it runs the init containers that [run once](crate::spec::Container::runs_once) for its service.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_initializer: bool,
    /// The earlier replicas of its slot whose writable layers it takes over, newest first. All but the last never started, and may or
    /// may not have taken them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub predecessors: Vec<ReplicaId>,
    /// Set while a node prepares or keeps images for the slot.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub preparation: Option<Box<Preparation>>,
    /// The addresses that its interface has in place of its routed address. Since cluster version 16.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub stable_addresses: Vec<StableAddress>,
    /// Set while the leader asks something of a [member](crate::member). Since cluster version 16.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub member_tasks: Option<Box<MemberTasks>>,
}

static_default!(ReplicaExtra);

impl Replica {
    /// `web.3`, or `web.NODEID` in a global service.
    #[must_use]
    pub fn name(&self) -> String {
        format!("{}.{}", self.service_name, self.slot)
    }

    /// Returns the spec that it runs, given that of its revision: with its own sizes, images, deadline and placement. Only a replica that
    /// has such changes gets a copy.
    ///
    /// Ephemeral containers are left out, because they must not affect its placement, readiness or outcome. Decisions about access
    /// need the [extended](super::TemplateChanges::extended) spec, which has them.
    #[must_use]
    pub fn effective_spec<'a>(&self, of_revision: &'a ServiceSpec) -> Cow<'a, ServiceSpec> {
        self.metadata().changes.effective(of_revision)
    }

    /// Like [`Self::effective_spec`], for a client that has listed the revisions; `None` if its own is not among them.
    #[must_use]
    pub fn effective_spec_in<'a>(&self, revisions: &'a [RevisionRecord]) -> Option<Cow<'a, ServiceSpec>> {
        let own = revisions
            .iter()
            .find(|record| record.service == self.service && record.number == self.revision)?;
        Some(self.effective_spec(&own.spec))
    }

    /// Returns how long its stop signal waits for requests, given the template of its revision.
    #[must_use]
    pub fn drain_timeout(&self, template: &crate::spec::ReplicaTemplate) -> crate::DurationMs {
        if self.is_watched {
            template.watched_drain_timeout()
        } else {
            template.drain_timeout()
        }
    }

    /// The object part of a message: `replica shop/web.3`.
    #[must_use]
    pub fn object(&self) -> String {
        format!("replica {}/{}", self.namespace, self.name())
    }

    /// Returns a reference to the replica.
    #[must_use]
    pub fn reference(&self) -> ObjectRef {
        ObjectRef {
            replica: Some(ReplicaRef {
                slot: self.slot,
                id: self.id,
            }),
            ..ObjectRef::namespaced(ObjectKind::Replica, &self.namespace, &self.service_name)
        }
    }

    /// Returns its own metadata.
    #[must_use]
    pub fn metadata(&self) -> &ReplicaMetadata {
        &self.extra.metadata
    }

    /// Iterates over the CSI volumes that its claims were bound to when it was placed.
    pub fn csi_volumes(&self) -> impl Iterator<Item = &crate::csi::CsiVolume> {
        let submitted = self.extra.submitted_volumes.iter();
        submitted.filter_map(|volume| volume.csi.as_deref())
    }

    /// Returns what a node prepares for its slot.
    #[must_use]
    pub fn preparation(&self) -> Option<&Preparation> {
        self.extra.preparation.as_deref()
    }

    /// Returns whether its agent reports it as a [member](crate::member) of a replicated database.
    #[must_use]
    pub fn is_member(&self) -> bool {
        self.observed.member().is_some()
    }

    /// Returns the role that the replica claims while it runs. The claim is void if its node is down.
    #[must_use]
    pub fn claimed_role(&self) -> Option<MemberRole> {
        let is_running = self.is_active() && self.observed.pid.is_some();
        self.observed.member().filter(|_| is_running)?.role
    }

    /// Returns the leader's request to prepare for a stop.
    #[must_use]
    pub fn handover(&self) -> Option<Handover> {
        self.extra.member_tasks.as_ref()?.handover
    }

    /// Returns the agent's report about the current request.
    #[must_use]
    pub fn handover_status(&self) -> Option<&HandoverStatus> {
        let request = self.handover()?;
        let status = self.observed.member()?.handover.as_ref()?;
        (status.requested_at == request.requested_at).then_some(status)
    }

    /// Returns whether the current request has reached this step.
    #[must_use]
    pub fn is_at_handover_step(&self, step: HandoverStep) -> bool {
        self.handover_status().is_some_and(|status| status.step == step)
    }

    /// Returns whether its labels differ from those of its template.
    #[must_use]
    pub fn is_relabeled(&self) -> bool {
        !self.metadata().labels.is_empty()
    }

    /// Returns `desired`, lowered to [`Desired::Stop`] while finalizers keep the replica from being removed.
    #[must_use]
    pub fn allowed(&self, desired: Desired) -> Desired {
        match self.metadata().finalizers.is_empty() {
            true => desired,
            false => desired.min(Desired::Stop),
        }
    }

    /// Returns whether the replica has been stopped, and its record stays only for its finalizers.
    #[must_use]
    pub fn awaits_finalizers(&self) -> bool {
        !self.metadata().finalizers.is_empty() && self.desired >= Desired::Stop && self.observed.phase.is_terminal()
    }

    /// Returns whether the replica is or was stopped for a reason that has nothing to do with its workload: by the cluster, or by its node.
    #[must_use]
    pub fn is_disrupted(&self) -> bool {
        match self.observed.phase {
            Phase::Lost => true,
            Phase::Completed | Phase::Failed | Phase::Rejected => false,
            Phase::Stopped if self.desired == Desired::Run => true,
            Phase::Pending | Phase::Assigned | Phase::Preparing | Phase::Starting | Phase::Running | Phase::Stopped => {
                self.desired_reason.is_disruption()
            }
        }
    }

    /// Returns whether its node has stopped the replica by itself, as under pressure or without a lease.
    #[must_use]
    pub fn is_stopped_by_node(&self) -> bool {
        self.desired == Desired::Run && self.observed.phase == Phase::Stopped
    }

    /// Returns whether the replica is desired to run and has not terminated.
    #[must_use]
    pub fn is_active(&self) -> bool {
        self.desired == Desired::Run && !self.observed.phase.is_terminal()
    }

    /// Returns whether another scheduler has yet to bind the replica, and no gate holds it back. `spec` is that of its revision.
    #[must_use]
    pub fn awaits_scheduler(&self, spec: &ServiceSpec) -> bool {
        let metadata = self.metadata();
        let mut gates = spec.placement.scheduling_gates.iter();
        !spec.placement.scheduler.is_empty()
            && self.is_active()
            && self.node.or(metadata.changes.node).is_none()
            && gates.all(|gate| metadata.removed_gates.contains(gate))
    }

    /// Returns the replica's relocation, unless that was cancelled.
    #[must_use]
    pub fn relocation(&self) -> Option<&Relocation> {
        self.extra
            .relocation
            .as_deref()
            .filter(|relocation| !relocation.cancelled)
    }

    /// Returns the reason for the replica's relocation, unless that was cancelled.
    #[must_use]
    pub fn relocation_reason(&self) -> Option<&str> {
        Some(&self.relocation()?.request.reason)
    }

    /// Returns whether the replica may receive traffic: it is ready and not held.
    #[must_use]
    pub fn is_endpoint(&self) -> bool {
        !self.held && self.is_ready()
    }

    /// Returns whether the replica is desired to run, running and ready. See [`Self::is_endpoint`] for whether it
    /// receives traffic.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.desired == Desired::Run && self.observed.ready && self.observed.phase == Phase::Running
    }

    /// Returns whether the replica holds resources on its node: it is placed and not known to have terminated.
    #[must_use]
    pub fn holds_resources(&self) -> bool {
        self.node.is_some() && !self.observed.phase.is_terminal()
    }
}
