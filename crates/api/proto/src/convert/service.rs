//! Conversions for `service.proto`.

use gantry_model::{explain, member, object, phase};

use super::{Convert, DecodeError, long_name};
use crate::api;

message! { object::Service => api::Service {
    id, namespace, name, spec, revision, networks, ports, rollout, deleting, owner, job, certificates, pull, quarantine,
    created_at as created_at_ms, updated_at as updated_at_ms, metadata as generation, suspension,
} }

enumeration! { object::Suspension => api::Suspension { Stopped, Starting, Idle, Asleep } }

message! { object::ServiceNetwork => api::ServiceNetwork }

message! { object::Rollout => api::Rollout }

message! { gantry_model::trial::Trial => api::Trial }

enumeration! { gantry_model::trial::TrialVerdict => api::TrialVerdict { Passed, NotJudged, Failed, Overridden } }

message! { object::JobStatus => api::JobStatus }

message! { object::CertificateStatus => api::CertificateStatus }

message! { gantry_model::resource::DnsRecord => api::DnsRecord { secret => long_name, name, value } }

enumeration! { object::RolloutKind => api::RolloutKind { Update, Rollback } }

enumeration! { object::RolloutState => api::RolloutState { Running, Paused, Completed, Superseded } }

message! { object::AcknowledgedFailure => api::AcknowledgedFailure }

message! { explain::Explanation => api::Explanation }

oneof! { explain::WaitReason => api::WaitReason, kind: api::wait_reason::Kind {
    Unschedulable,
    Pinned { node, data } in api::wait_reason::Pinned,
    Service(service),
    Image(image),
    Claim,
    Volume,
    Gated,
    Scheduler,
} }

enumeration! { explain::Blocker => api::Blocker { Pending, Promotion, Failed } }

message! { object::Exposure => api::Exposure }

message! { object::JobOutcome => api::JobOutcome }

enumeration! { object::JobEndReason => api::JobEndReason {
    Completions, SuccessRule, Deadline, BackoffLimit, FailureRule, FailedSlots, FailedSlotsMax,
} default Completions }

message! { explain::NodeRejection => api::NodeRejection }

impl Convert<String> for explain::Filter {
    fn to_proto(&self) -> String {
        self.to_string()
    }

    fn from_proto(name: String) -> Result<Self, DecodeError> {
        Ok(name.as_str().into())
    }
}

message! { object::RevisionRecord => api::RevisionRecord }

message! { object::Replica => api::Replica }

message! { object::ReplicaExtra => api::ReplicaExtra }
message! { gantry_model::stable_address::StableAddress => api::StableAddress }
message! { member::MemberTasks => api::MemberTasks }
message! { member::Handover => api::Handover }
message! { member::LostMember => api::LostMember }
message! { member::MemberStatus => api::MemberStatus }
message! { member::HandoverStatus => api::HandoverStatus }
enumeration! { member::MemberRole => api::ReplicationRole { Primary, Standby } }
enumeration! { member::HandoverStep => api::HandoverStep { Waiting, Switching, Done } }
message! { object::Preparation => api::Preparation }
message! { object::ReplicaMetadata => api::ReplicaMetadata { labels, conditions, changes } except {
    annotations: Default::default(), owners: Vec::new(), finalizers: Vec::new(), stop_timeout: None,
    removed_gates: Vec::new(), origin: None, document: Default::default(), version: 0,
} }
message! { object::TemplateChanges => api::TemplateChanges { granted, images, pulled } except {
    ephemeral_containers: Vec::new(), ephemeral_volumes: Vec::new(), deadline: None, placement: None, node: None,
    requested: Vec::new(), lacks_room: false, resized_at: None, source: Default::default(),
} }
message! { object::ChangedImage => api::ChangedImage { container, image, digest } except { pull: Default::default() } }
message! { object::PulledImage => api::PulledImage }
message! { gantry_model::spec::Resize => api::Resize }
message! { object::MapDiff => api::MapDiff }
message! { object::ReplicaCondition => api::ReplicaCondition }

oneof! { object::Slot => api::Slot, kind: api::slot::Kind { Index(index), Node(node) } }

enumeration! { phase::Desired => api::Desired { Run, Drain, Stop, Remove } default Run }

message! { phase::Observed => api::Observed }

message! { object::Relocation => api::Relocation }

message! { object::RelocationRequest => api::RelocationRequest }

enumeration! { object::RelocationCause => api::RelocationCause { Balance, Eviction, Relief, Room, Consolidation } }

enumeration! { object::StopCause => api::StopCause {
    ScaledIn, NodeExcluded, Preempted, Replaced, Relocated, ServiceDeleted, Other, VolumeMoved, NodeDown,
    Deleted, Evicted, Tainted, JobEnded, Asleep,
} }

enumeration! { phase::Phase => api::Phase {
    Pending, Assigned, Preparing, Starting, Running, Completed, Stopped, Failed, Rejected, Lost,
} default Pending }

message! { phase::Exit => api::Exit }

enumeration! { phase::OomCause => api::OomCause { ContainerLimit, SharedLimit, Node } }

enumeration! { phase::Health => api::Health { None, Starting, Healthy, Unhealthy } default None }

message! { phase::ObservedContainer => api::ObservedContainer }

enumeration! { phase::StateReason => api::StateReason {
    ConfigError, MountError, CreateError, CheckFailing, GateClosed, Stopping, LeaseLost, DeadlineExceeded, NotListening, WrongPort,
    Paused, Crashed, NodeShutdown, FetchingImage,
} }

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
