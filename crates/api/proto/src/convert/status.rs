//! Conversions of the status of a service and of its image pulls.

use gantry_model::object::{
    ConditionKind, ConditionReason, PendingImage, PullStatus, ReplicaCounts, ServiceCondition, ServiceStatus,
};
use gantry_model::spec::{ImagePullSpec, PullOptions};

use crate::api;

message! { ServiceStatus => api::ServiceStatus {
    service, observed_generation, observed_revision, replicas, summary, conditions, monitor_until as monitor_until_ms,
} }

message! { ReplicaCounts => api::ReplicaCounts { desired, active, ready, updated, completed, failed } }

message! { ServiceCondition => api::ServiceCondition { kind, holds, reason, message, since as since_ms } }

enumeration! { ConditionKind => api::ConditionKind { Available, Converged, Failed, RolledBack } }

enumeration! { ConditionReason => api::ConditionReason {
    ReplicasReady, ReplicasPending, PullingImage, WaitingForDependency, RollingOut, Monitoring, AwaitingPromotion,
    Deleting, Quarantined, ImagePullFailed, DependencyFailed, RolloutPaused, JobFailed, ReplicaFailed, CrashLoop,
    ProgressDeadlineExceeded, UpdateFailed, RollbackRequested, Stopped,
} }

message! { ImagePullSpec => api::ImagePullSpec { images, secrets, pending } }

message! { PullOptions => api::PullOptions { policy, platform } }

message! { PullStatus => api::PullStatus { images, attempts, error, retry_at as retry_at_ms, failed } }

message! { PendingImage => api::PendingImage { image, refresh, digest } }
