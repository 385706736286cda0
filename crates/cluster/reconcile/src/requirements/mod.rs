//! Derives what a service requires from its stored spec: its slots, revisions, rollout strategy, disruption budget and dependencies.
//!
//! These are queries of the stored state, which the policies and the reports share. They add nothing to a plan.

pub(crate) mod blocker;
pub(crate) mod budget;
pub(crate) mod by_slot;
pub(crate) mod depends;
pub(crate) mod desired;
pub(crate) mod exclusive;
pub(crate) mod gang_slots;
pub(crate) mod global;
pub(crate) mod initializer;
pub(crate) mod job_results;
pub(crate) mod predecessor;
pub(crate) mod retry;
pub(crate) mod revisions;
pub(crate) mod strategy;
pub(crate) mod undone;
pub(crate) mod unhealthy;
