//! Follows the pages in `docs/reference/operations/`. Tests that are ignored as `long` run in `tests/run long`.

mod machine;

// Installation and upgrades.
mod install;
mod installer;
mod listeners;
mod upgrade;

// Backup and recovery.
mod backup;
mod repair;

// Keys.
mod keys;

// Monitoring.
mod logs;
mod monitoring;
mod network_probes;
mod notifications;
mod status;

// Node pressure, the idle test and the soak test.
mod idle;
mod pressure;
mod relief;
mod soak;
