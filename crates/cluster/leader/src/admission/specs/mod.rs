//! Decides what is stored when the spec of one service is written, and whether that starts a rollout. `services` is the entry point.

pub(super) mod diff;
pub(crate) mod followed;
pub(crate) mod images;
pub(crate) mod services;
pub(crate) mod update_cause;
pub(super) mod validate;
pub(super) mod workload;
