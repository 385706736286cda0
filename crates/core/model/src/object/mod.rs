//! Stored objects: one type per table of the replicated state.

mod cluster;
mod condition;
mod data;
mod default_certificate;
mod follow;
mod identity;
mod image;
mod ingress_nodes;
mod keys;
mod machine;
mod meta;
mod node;
mod preparation;
mod provider_id;
mod pull;
mod recovery;
mod registry;
mod release;
mod relocation;
mod replica;
mod replica_metadata;
mod replica_status;
mod rollout;
mod service;
mod service_addresses;
mod signature;
mod status;
mod stop_reason;
mod template_changes;
mod token;
mod usage_estimate;
mod views;
mod volume;

pub use crate::resource::map_diff::{MapDiff, SingleReplica};
pub use crate::resource::{CertificateStatus, ServiceNetwork};
pub use crate::slot::Slot;
pub use cluster::{
    ClusterConfig, ClusterRecord, ELECTION_TIMEOUT_MAX, ELECTION_TIMEOUT_MIN, TimingError, TunnelRotation,
};
pub use condition::{NODE_CONDITIONS_MAX, NodeCondition, NodeFault, PortConflict};
pub use data::DataRecord;
pub use default_certificate::DefaultCertificate;
pub use identity::{IdentityRecord, Revocation, RevocationList};
pub use image::{BlobRef, ImageRecord, LocalImage, ManifestKind, ManifestMetadata, TagRecord};
pub use ingress_nodes::{INGRESS_DRAIN_PERIOD, IngressNodes, IngressRole};
pub use keys::{CaRotation, ClusterKeys, KeyPolicy, RootCertificate, UnlockKey};
pub use machine::{LABEL_MACHINE_POOL, Machine, MachinePhase, MachineTemplate};
pub use node::{
    Availability, LABEL_CAPACITY, LABEL_COST, LABEL_INGRESS, LABEL_OVERCOMMIT, LABEL_RESERVED, LABEL_RESERVED_FOR,
    LABEL_TAINT, LABEL_TRUSTED_FOR_IMAGES, LABEL_ZONE, Node, NodeFacts, NodeLabelError, NodeStatus, check_label,
    reserved_for,
};
pub use preparation::{ImageRequest, PREPARED_IMAGES_MAX, Preparation, PreparationState, PreparedImage};
pub use provider_id::{InvalidProviderId, check_provider_id};
pub use pull::{PendingImage, PullStatus};
pub use recovery::{Recovery, RecoveryHold};
pub use registry::{RegistryAction, RegistryToken, RepositoryManifest, RepositoryPattern, UploadedBlob};
pub use release::{LeftVolumes, RELEASES_KEPT, Release};
pub use relocation::{Consolidation, ConsolidationRun, Relocation, RelocationCause, RelocationRequest};
pub use replica::{Replica, ReplicaExtra};
pub use replica_metadata::{ReplicaCondition, ReplicaMetadata};
pub use replica_status::ReplicaStatus;
pub use rollout::{AcknowledgedFailure, Exposure, Rollout, RolloutKind, RolloutState};
pub use service::{
    ANNOTATION_SCALED, ANNOTATION_UNDONE, HISTORY_REVISIONS, JobEndReason, JobOutcome, JobStatus, RevisionRecord,
    Service, Suspension,
};
pub use signature::{BaseEvidence, ImageEvidence, SignatureRule, Verification, canonical_repository};
pub use status::{ConditionKind, ConditionReason, ReplicaCounts, ServiceCondition, ServiceStatus};
pub use stop_reason::{StopCause, StopReason};
pub use template_changes::{ChangedImage, EphemeralContainer, PulledImage, TemplateChanges};
pub use token::{Role, TokenRecord};
pub use usage_estimate::UsageEstimate;
pub use volume::{BackupObstacle, BackupSeries, BackupStatus, VolumeFault, VolumeRecord};
