//! Decides the commands that act on running services and replicas without a manifest, such as scale, restart, pause and resize.

pub(super) mod consolidation;
pub(super) mod cron;
pub mod in_place;
pub(super) mod operate;
pub(super) mod rollout;
pub mod suspend;
