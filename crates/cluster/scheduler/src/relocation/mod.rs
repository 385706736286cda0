//! Plans moves of running replicas: to [make room](room) for a pending one, or to [empty nodes](consolidate).
//!
//! **Invariant:** planning leaves the cache as it was, and its work is bounded.
//! **Invariant:** no move of a plan needs capacity that another one frees, so each successor fits while all predecessors run.
//! Out of scope: starting the moves, at their [pace] (`leader`).

mod consolidate;
pub mod pace;
mod replace;
mod residents;
mod room;
mod trial;

pub use consolidate::{ConsolidationOptions, ConsolidationPlan, StayReason, preview_consolidation};
pub use residents::{Resident, Residents, StoredResidents};
pub use room::{NoRoom, ROOM_RELOCATIONS_MAX, RoomPlan};
pub use trial::PlannedRelocation;
