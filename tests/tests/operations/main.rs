//! Follows the pages in `docs/operations/`. Tests that are ignored as `long` run in `tests/run long`.

// Installation and upgrades.
mod install;

// Backup and recovery.
mod repair;

// Keys.

// Monitoring.
mod status;

// Node pressure, and the soak test.
mod pressure;
mod soak;
