//! Conversions for `volume_copy.proto`, `volume_move.proto` and `volume_policy.proto`.

use gantry_model::object::BackupObstacle;
use gantry_model::spec::{BackupPolicy, Retention, StandbyPolicy, VolumePolicy};
use gantry_model::volume_copy::{CopyKind, Lineage, VolumeCopy};
use gantry_model::volume_move::{
    CopyState, MoveAssignment, MovePhase, MoveReport, Origin, ReplacedCopy, Transfer, VolumeMove,
};

use crate::{api, internal};

message! { Lineage => api::Lineage { uid, generation, step, ancestors, recovery as recovery_ms } }

enumeration! { CopyKind => api::CopyKind { Current, Deleted, Old, Standby } }

message! { VolumeCopy => api::VolumeCopy { volume, kind, lineage, at as at_ms, user } }

message! { ReplacedCopy => api::ReplacedCopy { volume, lineage } }

message! { Transfer => api::Transfer { id, source, target, names, prefixes, origin, adopted } }

enumeration! { Origin => api::MoveOrigin { Source, Standby, Backup, Adopted } }

enumeration! { MovePhase => api::MovePhase {
    Copying, Stopping, Finalizing, Activating, Retiring, Done, Aborted, Recovering, Standby,
} }

message! { VolumeMove => api::VolumeMove {
    transfer, keys, namespace, phase, started_at as started_at_ms, phase_since as phase_since_ms, is_drain,
    rate_limit as rate_limit_bytes, size as size_bytes, failure, interval as interval_ms, is_forced,
    taken_at as taken_at_ms, replaced,
} }

enumeration! { CopyState => api::CopyState { Idle, Offered, Sealed, Copying, Synced, Staged, Activating, Activated } }

message! { MoveReport => api::MoveReport {
    transfer, state, total as total_bytes, copied as copied_bytes, error, taken_at as taken_at_ms, is_original_lost,
} }

message! { MoveAssignment => internal::MoveAssignment {
    transfer, phase, rate_limit as rate_limit_bytes, interval as interval_ms, images, replaced,
} }

message! { VolumePolicy => api::VolumePolicy { volume, size as size_bytes, backup, standby } }

message! { BackupPolicy => api::BackupPolicy { to, secret, schedule, keep, before, after } }

enumeration! { BackupObstacle => api::BackupObstacle { NewVolume, MissingRepository, OtherRepository } }

message! { Retention => api::Retention { last, hourly, daily, weekly, monthly, yearly } }

message! { StandbyPolicy => api::StandbyPolicy { every as every_ms, promote_max_age as promote_max_age_ms } }

impl std::fmt::Debug for internal::RepositoryCredentials {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("RepositoryCredentials").finish_non_exhaustive()
    }
}
