//! Compose projects and commands on real clusters.

mod examples;
mod features;
mod names;
mod swarm;
