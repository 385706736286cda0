//! Compose projects and commands on real clusters.
