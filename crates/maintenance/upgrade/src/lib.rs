//! Replaces the binary of a running server or agent, with or without a service manager. See `docs/reference/operations/upgrade.md`.
//!
//! ```text
//!   old daemon ── exec ──► guard (old binary) ── exec ──► new daemon, or the old one again
//!                            └─ child: new daemon, on trial
//! ```
//!
//! **Invariant:** the process ID never changes, so a service manager sees no restart.
//! **Invariant:** the installed file is replaced only after the new binary has been ready. A crash or a reboot before that is a rollback.
//! **Invariant:** a rollback runs only code of the old binary.
//! **Invariant:** a daemon on trial reads its durable files before it changes any, and exits if it cannot (see `is_on_trial`).
//! **Invariant:** a received binary never runs unless a key in a file of this machine has signed it, as a release that is not older.
//! **Invariant:** a daemon without root cannot write the installed file. The installer does, and repeats that check with its own copy.
//!
//! Out of scope: authorization, and the order of the members.

mod binary;
#[cfg(target_os = "linux")]
mod guard;
#[cfg(target_os = "linux")]
mod installer;
#[cfg(target_os = "linux")]
mod installer_client;
mod signature;
#[cfg(target_os = "linux")]
mod upgrader;

pub use binary::{RUNNING_BINARY, architecture, digest};
#[cfg(target_os = "linux")]
pub use guard::{Description, reap_inherited_children, run_step};
#[cfg(target_os = "linux")]
pub use installer::run_installer;
pub use signature::{InvalidKey, RELEASE_KEYS_FILE, ReleaseKeys};
#[cfg(target_os = "linux")]
pub use upgrader::{
    RemoteUpgrade, Staged, Upgrader, first_message, is_on_trial, report_trial_error, restart_if_upgrading,
};
