//! Scheduler tests on real cluster states.

mod cache;
mod devices;
mod filters;
mod nodes_needed;
mod packing;
mod pods;
mod preemption;
mod properties;
mod rebalance;
mod relocation;
mod scores;
mod support;
mod tenants;
mod usage;
mod what_if;
