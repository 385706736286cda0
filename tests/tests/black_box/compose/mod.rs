//! Compose projects and commands on real clusters.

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
mod swarm;
