//! Conversions for `service.proto`.

use gantry_model::{explain, object, phase};

use super::{Convert, DecodeError};
use crate::api;

message! { object::Service => api::Service {
    id, namespace, name, spec, revision, networks, ports, rollout, deleting, owner, job, certificates, pull, quarantine,
    created_at as created_at_ms, updated_at as updated_at_ms, metadata as generation, suspension,
} }

enumeration! { object::Suspension => api::Suspension { Stopped, Starting } }

message! { object::ServiceNetwork => api::ServiceNetwork { vip, vip_ipv6, names, internal, ipv6, attachable, policy } }

message! { object::Rollout => api::Rollout {
    from, to, kind, state, started_at as started_at_ms, ended_at as ended_at_ms, batch_done_at as batch_done_at_ms,
    failed, acknowledged_failures, resumed_at as resumed_at_ms, stage, stage_reached_at as stage_reached_at_ms,
    first_batch_verified, message, paused_by_user, blocked, retained,
} }

message! { object::JobStatus => api::JobStatus {
    revision, started_at as started_at_ms, ended, last_due as last_due_ms, last_success as last_success_ms,
} }

message! { object::CertificateStatus => api::CertificateStatus {
    challenges, failures, reason, retry_at as retry_at_ms,
} }

enumeration! { object::RolloutKind => api::RolloutKind { Update, Rollback } }

enumeration! { object::RolloutState => api::RolloutState { Running, Paused, Completed, Superseded } }

message! { object::AcknowledgedFailure => api::AcknowledgedFailure { replica, until as until_ms } }

message! { explain::Explanation => api::Explanation { summary, hint, rejections } except { reason: None } }

message! { object::Exposure => api::Exposure { revision, ports, ingress } }

message! { object::JobOutcome => api::JobOutcome { at as at_ms, failure } }

message! { explain::NodeRejection => api::NodeRejection { filter, reason, nodes, count } }

impl Convert<String> for explain::Filter {
    fn to_proto(&self) -> String {
        self.to_string()
    }

    fn from_proto(name: String) -> Result<Self, DecodeError> {
        Ok(name.as_str().into())
    }
}

message! { object::RevisionRecord => api::RevisionRecord { service, number, spec, created_at as created_at_ms, cause } }

message! { object::Replica => api::Replica {
    id, service, namespace, service_name, slot, revision, node, address, desired, desired_reason, held, is_watched,
    observed, explanation, created_at as created_at_ms, assigned_at as assigned_at_ms,
    desired_since as desired_since_ms, extra,
} }

message! { object::ReplicaExtra => api::ReplicaExtra { relocation, metadata } }
message! { object::ReplicaMetadata => api::ReplicaMetadata { labels, conditions } except {
    annotations: Default::default(), owners: Vec::new(), finalizers: Vec::new(), origin: None, document: Default::default(), version: 0,
} }
message! { object::MapDiff => api::MapDiff { set, removed } }
message! { object::ReplicaCondition => api::ReplicaCondition { kind, status, reason, message, since as since_ms } }

oneof! { object::Slot => api::Slot, kind: api::slot::Kind { Index(index), Node(node) } }

enumeration! { phase::Desired => api::Desired { Run, Drain, Stop, Remove } default Run }

message! { phase::Observed => api::Observed {
    phase, sequence, ready, message, pid, started_at as started_at_ms, ready_since as ready_since_ms, restarts,
    last_exit, health, containers, at as at_ms, reason,
} }

message! { object::Relocation => api::Relocation { since as since_ms, reason, cancelled } }

enumeration! { object::StopCause => api::StopCause {
    ScaledIn, NodeExcluded, Preempted, Replaced, Relocated, ServiceDeleted, Other, VolumeMoved, NodeDown,
} }

enumeration! { phase::Phase => api::Phase {
    Pending, Assigned, Preparing, Starting, Running, Completed, Stopped, Failed, Rejected, Lost,
} default Pending }

message! { phase::Exit => api::Exit { code, oom_killed, at as at_ms } }

enumeration! { phase::Health => api::Health { None, Starting, Healthy, Unhealthy } default None }

message! { phase::ObservedContainer => api::ObservedContainer {
    name, state, ready, restarts, started_at as started_at_ms, last_exit, health, message, reason,
} }

enumeration! { phase::StateReason => api::StateReason { ConfigError, CreateError, CheckFailing, Stopping, LeaseLost } }

enumeration! { phase::RunState => api::RunState { Waiting, Running, Terminated } default Waiting }

impl Convert<Option<api::StopReason>> for object::StopReason {
    fn to_proto(&self) -> Option<api::StopReason> {
        self.cause().map(|cause| api::StopReason {
            cause: cause.to_proto(),
            message: self.to_string(),
        })
    }

    fn from_proto(reason: Option<api::StopReason>) -> Result<Self, DecodeError> {
        let Some(api::StopReason { cause, message }) = reason else {
            return Ok(Self::default());
        };
        Ok(Self::new(super::field("cause", cause)?, message))
    }
}
