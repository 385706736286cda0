//! End-to-end tests from manifest text to application, in one binary.

mod acme;
mod auxiliary;
mod cases;
mod common;
mod compatibility;
mod confidential;
mod differential;
mod discovery;
mod errors;
mod files;
mod ingress;
mod jobs;
mod joins;
mod keys;
mod limits;
mod networks;
mod never_panics;
mod project;
mod schema;
mod syntax;
mod volume_policies;
mod workloads;
