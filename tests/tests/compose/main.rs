//! Compose projects and commands on real clusters.

mod names;
