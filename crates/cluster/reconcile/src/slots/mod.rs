//! Decides for one slot whether its replica may stay, and when a successor starts and the replica stops.
//!
//! `placement_status` classifies the replicas, and `slot` acts on that with the help of the other modules. `drain` and `reap` finish
//! with the replicas that have left their slots.

pub(crate) mod addresses;
pub(crate) mod backoff;
pub(crate) mod clients;
pub(crate) mod closed_node;
pub(crate) mod drain;
pub(crate) mod eviction;
pub(crate) mod fence;
pub(crate) mod members;
pub(crate) mod overlap;
pub(crate) mod placement_status;
pub(crate) mod preparation;
pub(crate) mod preparation_status;
pub(crate) mod progress;
pub(crate) mod reap;
pub(crate) mod relocate;
pub(crate) mod slot;
pub(crate) mod stage;
pub(crate) mod stateful;
pub(crate) mod turns;
