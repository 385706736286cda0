//! Backups of real file systems, checked with restic and against a real S3 server. Each test mounts its own file
//! systems in a private mount namespace, which needs root.

#![expect(clippy::unwrap_used, reason = "a failure in test support fails the test")]

mod consistency;
mod faults;
mod fidelity;
mod maintenance;
mod s3;
mod support;
