//! Decides how many replicas a service should have, from usage, schedules and arriving load, and when it may sleep.
//!
//! The leader stores the count; the policies that add or remove the replicas are in `workloads`.

pub(crate) mod autoscale;
pub(crate) mod demand_scaler;
pub(crate) mod load_series;
pub(crate) mod scaling_behavior;
pub(crate) mod sleep;
pub(crate) mod waking;
