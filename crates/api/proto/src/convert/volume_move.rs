//! Conversions for `volume_copy.proto`, `volume_move.proto` and `volume_policy.proto`.

use gantry_model::object::BackupObstacle;
use gantry_model::spec::{BackupPolicy, Retention, StandbyPolicy, VolumePolicy};
use gantry_model::volume_copy::{CopyKind, Lineage, VolumeCopy};
use gantry_model::volume_move::{
    AdoptedCopy, CloneSource, CopyState, MoveAssignment, MovePhase, MoveReport, Origin, ReplacedCopy, Transfer,
    VolumeMove,
};

use crate::{api, internal};

message! { Lineage => api::Lineage }

enumeration! { CopyKind => api::CopyKind { Current, Deleted, Old, Standby } }

message! { VolumeCopy => api::VolumeCopy }

message! { ReplacedCopy => api::ReplacedCopy }

message! { AdoptedCopy => api::AdoptedCopy }

message! { CloneSource => api::CloneSource }

message! { Transfer => api::Transfer }

enumeration! { Origin => api::MoveOrigin { Source, Standby, Backup, Adopted } }

enumeration! { MovePhase => api::MovePhase {
    Copying, Stopping, Finalizing, Activating, Retiring, Done, Aborted, Recovering, Standby,
} }

message! { VolumeMove => api::VolumeMove }

enumeration! { CopyState => api::CopyState { Idle, Offered, Sealed, Copying, Synced, Staged, Activating, Activated } }

message! { MoveReport => api::MoveReport }

message! { MoveAssignment => internal::MoveAssignment }

message! { VolumePolicy => api::VolumePolicy }

message! { BackupPolicy => api::BackupPolicy }

enumeration! { BackupObstacle => api::BackupObstacle { NewVolume, MissingRepository, OtherRepository } }

message! { Retention => api::Retention }

message! { StandbyPolicy => api::StandbyPolicy }

impl std::fmt::Debug for internal::RepositoryCredentials {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("RepositoryCredentials").finish_non_exhaustive()
    }
}
