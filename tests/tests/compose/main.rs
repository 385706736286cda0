//! Compose projects and commands on real clusters.

mod features;
mod names;
mod swarm;
