//! Conversions for `volume_move.proto`.

use gantry_model::volume_move::{CopyState, MoveAssignment, MovePhase, MoveReport, Transfer, VolumeMove};

use crate::{api, internal};

message! { Transfer => api::Transfer { id, source, target, names, prefixes } }

enumeration! { MovePhase => api::MovePhase {
    Copying, Stopping, Finalizing, Activating, Retiring, Done, Aborted, Recovering,
} }

message! { VolumeMove => api::VolumeMove {
    transfer, keys, namespace, phase, started_at as started_at_ms, phase_since as phase_since_ms, is_drain,
    rate_limit as rate_limit_bytes, size as size_bytes, failure,
} }

enumeration! { CopyState => api::CopyState { Idle, Offered, Sealed, Copying, Synced, Staged, Activating, Activated } }

message! { MoveReport => api::MoveReport { transfer, state, total as total_bytes, copied as copied_bytes, error } }

message! { MoveAssignment => internal::MoveAssignment { transfer, phase, rate_limit as rate_limit_bytes } }
