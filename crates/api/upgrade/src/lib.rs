//! Replaces the binary of a running server or agent, with or without a service manager. See `docs/operations/upgrade.md`.
//!
//! ```text
//!   old daemon ── exec ──► guard (old binary) ── exec ──► new daemon, or the old one again
//!                            └─ child: new daemon, on trial
//! ```
//!
//! **Invariant:** the process ID never changes, so a service manager sees no restart.
//! **Invariant:** the installed file is replaced only after the new binary has been ready. A crash or a reboot before that is a rollback.
//! **Invariant:** a rollback runs only code of the old binary.
//!
//! Out of scope: authorization, and the order of the members.

mod binary;
mod guard;
mod upgrader;

pub use binary::{RUNNING_BINARY, architecture, digest};
pub use guard::{Description, reap_inherited_children, run_step};
pub use upgrader::{Staged, Upgrader, first_message, restart_if_upgrading};
