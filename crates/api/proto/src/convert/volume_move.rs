//! Conversions for `volume_move.proto` and `volume_policy.proto`.

use gantry_model::spec::{BackupPolicy, Retention, StandbyPolicy, VolumePolicy};
use gantry_model::volume_move::{CopyState, MoveAssignment, MovePhase, MoveReport, Origin, Transfer, VolumeMove};

use crate::{api, internal};

message! { Transfer => api::Transfer { id, source, target, names, prefixes, origin } }

enumeration! { Origin => api::MoveOrigin { Source, Standby, Backup } }

enumeration! { MovePhase => api::MovePhase {
    Copying, Stopping, Finalizing, Activating, Retiring, Done, Aborted, Recovering, Standby,
} }

message! { VolumeMove => api::VolumeMove {
    transfer, keys, namespace, phase, started_at as started_at_ms, phase_since as phase_since_ms, is_drain,
    rate_limit as rate_limit_bytes, size as size_bytes, failure, interval as interval_ms, is_forced,
    taken_at as taken_at_ms,
} }

enumeration! { CopyState => api::CopyState { Idle, Offered, Sealed, Copying, Synced, Staged, Activating, Activated } }

message! { MoveReport => api::MoveReport {
    transfer, state, total as total_bytes, copied as copied_bytes, error, taken_at as taken_at_ms, is_original_lost,
} }

message! { MoveAssignment => internal::MoveAssignment {
    transfer, phase, rate_limit as rate_limit_bytes, interval as interval_ms, images,
} }

message! { VolumePolicy => api::VolumePolicy { volume, size as size_bytes, backup, standby } }

message! { BackupPolicy => api::BackupPolicy { to, secret, schedule, keep, before, after } }

message! { Retention => api::Retention { last, hourly, daily, weekly, monthly, yearly } }

message! { StandbyPolicy => api::StandbyPolicy { every as every_ms, promote_max_age as promote_max_age_ms } }

impl std::fmt::Debug for internal::RepositoryCredentials {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("RepositoryCredentials").finish_non_exhaustive()
    }
}
