//! Decides whether a service can use its volumes, and whether a volume may be moved, restored or replaced by one of its copies.

pub mod empty_volumes;
pub(super) mod left_volumes;
pub mod volume_adoption;
pub mod volume_clones;
pub mod volume_moves;
pub(super) mod volume_policies;
pub(crate) mod volumes;
