//! Decides which versions of configs, secrets and whole projects are stored, and which services follow a new one.

pub(crate) mod data;
pub mod releases;
pub(super) mod reload;
