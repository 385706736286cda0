//! The status of a service. Only `reconcile` computes it; clients display it and wait on it.
//!
//! It is stored apart from the service, so that writing it neither copies the spec nor fails the precondition of a
//! concurrent update.

use serde::{Deserialize, Serialize};

use super::Replica;
use crate::phase::ObservedContainer;
use crate::{ServiceId, Text, Timestamp};

/// How far a service has converged to its spec.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServiceStatus {
    /// The service.
    pub service: ServiceId,
    /// The generation of the service that this status describes. A status of an earlier generation does not reflect
    /// the latest write.
    pub observed_generation: u64,
    /// The service's revision at that generation.
    pub observed_revision: u32,
    /// Replica counts.
    pub replicas: ReplicaCounts,
    /// One line, such as `2/3 ready, 1 starting`.
    pub summary: Text,
    /// `Available` and `Converged`, followed by `Failed`, `RolledBack`, `CreationRefused` and `Degraded` while they hold.
    pub conditions: Vec<ServiceCondition>,
    /// The end of the monitor period, while the service is watched for failures.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub monitor_until: Option<Timestamp>,
}

/// The replicas of a service by state. Replicas on nodes that are down are not counted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplicaCounts {
    /// Desired replicas, or completions of a job.
    pub desired: u32,
    /// Replicas of any revision that should run and have not terminated.
    pub active: u32,
    /// Replicas of any revision that receive traffic.
    pub ready: u32,
    /// Active replicas of the current revision.
    pub updated: u32,
    /// Slots that have run the current revision to completion.
    pub completed: u32,
    /// Slots whose latest replica of the current revision failed or was rejected.
    pub failed: u32,
}

/// One aspect of a service's status, as in Kubernetes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServiceCondition {
    /// The aspect.
    pub kind: ConditionKind,
    /// Whether the condition is true.
    pub holds: bool,
    /// The cause, for programs.
    pub reason: ConditionReason,
    /// A description of the cause; may be empty.
    #[serde(default, skip_serializing_if = "str::is_empty")]
    pub message: Text,
    /// When `holds` last changed.
    pub since: Timestamp,
}

/// The aspects of a service's status.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ConditionKind {
    /// Every desired slot serves or has completed, with any revision.
    Available,
    /// Nothing is left to do without a user. Otherwise the reason and message say what the service waits for.
    Converged,
    /// The service is not expected to converge without a user.
    Failed,
    /// The latest rollout was a rollback, and has completed.
    RolledBack,
    /// A ResourceQuota or a LimitRange does not allow the next replica.
    CreationRefused,
    /// The current revision does not work as specified, even if its replicas are ready. Traffic and rollouts are not affected.
    Degraded,
}

/// The cause of a condition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ConditionReason {
    /// All desired replicas are ready or have completed.
    ReplicasReady,
    /// Replicas have yet to start, complete or stop.
    ReplicasPending,
    /// An image is being pulled.
    PullingImage,
    /// A condition of `depends_on` does not hold yet.
    WaitingForDependency,
    /// Replicas are being replaced.
    RollingOut,
    /// All replicas are ready and are watched for failures until [`ServiceStatus::monitor_until`].
    Monitoring,
    /// Its canary or blue-green rollout, or that of a dependency, waits to be promoted.
    AwaitingPromotion,
    /// The service is being deleted.
    Deleting,
    /// The controller cannot process the service.
    Quarantined,
    /// The registry refused an image, or stayed unreachable.
    ImagePullFailed,
    /// A dependency has failed.
    DependencyFailed,
    /// The rollout was paused by a failure or a user.
    RolloutPaused,
    /// The job has failed.
    JobFailed,
    /// A restart policy is exhausted, or nodes keep rejecting a replica.
    ReplicaFailed,
    /// A replica keeps exiting soon after it starts.
    CrashLoop,
    /// A replica did not become ready within the progress deadline.
    ProgressDeadlineExceeded,
    /// A failed update was rolled back automatically.
    UpdateFailed,
    /// A user requested the rollback.
    RollbackRequested,
    /// A user has stopped the service.
    Stopped,
    /// Host programs keep a published port on every node.
    PortUnpublished,
    /// Host programs keep a published port on some nodes or addresses.
    PortPartlyPublished,
    /// A ready replica listens on no port.
    NotListening,
    /// A ready replica listens only on other ports than its published ones, and may still be starting.
    AwaitingPort,
    /// Like `AwaitingPort`, for longer than a start takes.
    WrongPort,
    /// A container has just been killed for lack of memory.
    OutOfMemory,
    /// A ready replica serves without a container that has failed.
    ContainerFailed,
    /// The service has no replica until the next request or connection.
    Asleep,
}

impl ServiceCondition {
    /// Returns a label if this is a reason not to call the service healthy, although its replicas may be ready.
    #[must_use]
    pub const fn impairment(&self) -> Option<&'static str> {
        match self.reason {
            ConditionReason::PortUnpublished => Some("port not published"),
            ConditionReason::NotListening => Some("not listening"),
            ConditionReason::AwaitingPort | ConditionReason::WrongPort => Some("wrong port"),
            ConditionReason::OutOfMemory => Some("out of memory"),
            ConditionReason::ContainerFailed => Some("container failed"),
            _ => None,
        }
    }
}

impl ServiceStatus {
    /// Returns the condition of this kind, whether or not it holds.
    #[must_use]
    pub fn condition(&self, kind: ConditionKind) -> Option<&ServiceCondition> {
        self.conditions.iter().find(|condition| condition.kind == kind)
    }

    /// Returns whether nothing is left to do without a user.
    #[must_use]
    pub fn is_converged(&self) -> bool {
        self.condition(ConditionKind::Converged)
            .is_some_and(|condition| condition.holds)
    }

    /// Returns whether this replica has stopped because the service sleeps, and the service still does.
    #[must_use]
    pub fn is_asleep_with(&self, replica: &Replica) -> bool {
        self.is_asleep() && replica.desired_reason.is(super::StopCause::Asleep) && replica.observed.phase.is_terminal()
    }

    /// Returns whether the service sleeps.
    #[must_use]
    pub fn is_asleep(&self) -> bool {
        let converged = self.condition(ConditionKind::Converged);
        converged.is_some_and(|condition| condition.reason == ConditionReason::Asleep)
    }

    /// Returns the `Degraded` condition if it takes a user to resolve it.
    #[must_use]
    pub fn defect(&self) -> Option<&ServiceCondition> {
        self.condition(ConditionKind::Degraded).filter(|degraded| {
            matches!(
                degraded.reason,
                ConditionReason::PortUnpublished
                    | ConditionReason::WrongPort
                    | ConditionReason::OutOfMemory
                    | ConditionReason::ContainerFailed
            )
        })
    }

    /// Returns the [impairment](ServiceCondition::impairment) of the service, if it concerns this ready replica.
    #[must_use]
    pub fn impairment_of(&self, replica: &Replica) -> Option<&'static str> {
        let degraded = self.condition(ConditionKind::Degraded).filter(|_| replica.is_ready())?;
        let observed = &replica.observed;
        let is_affected = match degraded.reason {
            ConditionReason::OutOfMemory => observed.oom_killed_at().is_some(),
            ConditionReason::PortUnpublished => true,
            ConditionReason::ContainerFailed => observed.containers.iter().any(ObservedContainer::has_crashed),
            _ => observed.has_closed_ports(),
        };
        degraded.impairment().filter(|_| is_affected)
    }

    /// Returns what the service waits for, such as the progress of each node, if images are prepared for this replica's successor.
    #[must_use]
    pub fn preparation_of(&self, replica: &Replica) -> Option<&str> {
        let is_waiting = replica.is_ready() && replica.preparation().is_some() && replica.observed.message.is_empty();
        let converged = self.condition(ConditionKind::Converged).filter(|_| is_waiting)?;
        Some(converged.message.as_str())
    }

    /// Returns why `revision` will not be reached: the service has failed, or was rolled back to another revision.
    #[must_use]
    pub fn failure(&self, revision: u32) -> Option<&ServiceCondition> {
        let rolled_back = self.condition(ConditionKind::RolledBack);
        let rolled_back = rolled_back.filter(|_| self.observed_revision != revision);
        rolled_back.or_else(|| self.condition(ConditionKind::Failed))
    }
}
