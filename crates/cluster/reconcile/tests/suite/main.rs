//! Reconciler tests on real states: one binary, one module per concern, and a shared in-memory cluster.

mod autoscale;
mod budgets;
mod changed_replicas;
mod conditions;
mod cron;
mod data;
mod demand;
mod depends;
mod devices;
mod drains;
mod global;
mod job_ends;
mod jobs;
mod modified_files;
mod properties;
mod reaping;
mod relocations;
mod rollouts;
mod scale_in;
mod simulation;
mod stages;
mod stateful;
mod status;
mod suspend;
mod watchers;
mod world;
