//! What the leader does without a request, besides reconciling services. Each module decides the next step from the state.
//!
//! A task that changes a service or a resource does so through `admission`, like a user.

pub mod addresses;
pub(crate) mod autoscale;
pub mod certificate;
pub mod garbage;
pub mod ingress_drains;
pub mod machines;
pub mod pulls;
pub(crate) mod rebalance;
pub(crate) mod resize;
pub(crate) mod sleep;
pub(crate) mod trials;
pub(crate) mod tunnel_keys;
pub(crate) mod usage;
