//! Decides where a replica's data is, and so on which nodes the replica can run. These are queries of the stored state.
//!
//! `copies` and `usable_copies` decide which copies of a volume count, `volumes`, `joins` and `csi_placement` derive the constraints, and
//! `move_group` finds which volumes can only move together.

pub mod copies;
pub(crate) mod csi_placement;
pub(crate) mod drained_volumes;
pub(crate) mod first_consumers;
pub(crate) mod host_paths;
pub(crate) mod joins;
pub(crate) mod move_error;
pub(crate) mod move_group;
pub(crate) mod pod_claims;
pub(crate) mod released_volumes;
pub(crate) mod unprotected;
pub mod usable_copies;
pub(crate) mod volumes;
pub(crate) mod writable_layers;
