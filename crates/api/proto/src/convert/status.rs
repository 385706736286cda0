//! Conversions of the status of a service and of its image pulls.

use gantry_model::object::{
    ConditionKind, ConditionReason, PendingImage, PullStatus, ReplicaCounts, ServiceCondition, ServiceStatus,
};
use gantry_model::spec::{FollowSpec, ImagePullSpec, PullOptions};

use crate::api;

message! { ServiceStatus => api::ServiceStatus }

message! { ReplicaCounts => api::ReplicaCounts }

message! { ServiceCondition => api::ServiceCondition }

enumeration! { ConditionKind => api::ConditionKind { Available, Converged, Failed, RolledBack, CreationRefused, Degraded } }

enumeration! { ConditionReason => api::ConditionReason {
    ReplicasReady, ReplicasPending, PullingImage, WaitingForDependency, RollingOut, Monitoring, AwaitingPromotion,
    Deleting, Quarantined, ImagePullFailed, DependencyFailed, RolloutPaused, JobFailed, ReplicaFailed, CrashLoop,
    ProgressDeadlineExceeded, UpdateFailed, RollbackRequested, Stopped, PortUnpublished, PortPartlyPublished,
    NotListening, AwaitingPort, WrongPort, OutOfMemory, ContainerFailed, Asleep,
} }

message! { ImagePullSpec => api::ImagePullSpec }

message! { FollowSpec => api::FollowSpec }

message! { PullOptions => api::PullOptions }

message! { PullStatus => api::PullStatus }

message! { PendingImage => api::PendingImage }
