//! Compose projects and commands on real clusters.

mod commands;
mod examples;
mod features;
mod names;
mod swarm;
