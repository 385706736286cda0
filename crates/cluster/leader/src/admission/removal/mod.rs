//! Decides what is deleted with a service, a volume or a namespace, and what prevents that.

pub(crate) mod deletion;
pub mod leftovers;
pub mod volume_deletion;
