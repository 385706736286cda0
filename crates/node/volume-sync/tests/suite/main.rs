//! Transfers between real file systems. Each test mounts its own in a private mount namespace, which needs root.

#![expect(clippy::unwrap_used, reason = "a failure in test support fails the test")]

mod changes;
mod faults;
mod fidelity;
mod hostile;
mod support;
