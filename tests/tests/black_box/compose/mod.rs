//! Compose projects and commands on real clusters.

mod addresses;
mod commands;
mod config;
mod consequences;
mod examples;
mod features;
mod names;
mod releases;
mod run;
mod sequences;
mod socket;
mod store;
mod swarm;
