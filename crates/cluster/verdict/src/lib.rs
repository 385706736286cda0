//! Judges a new revision by how it serves its share of the requests, compared with the old revision at the same time.
//!
//! The ingress draws the revision of each request at random. If both are equally good, a failure therefore belongs to the new revision
//! with a probability of its share, whatever clients and dependencies do. Sequential tests of that may be checked after every report
//! (Lindon, Sanden and Shirikian, "Rapid Regression Detection in Software Deployments through Sequential Testing", KDD 2022).
//!
//! Reading order: `statistics` has the tests, `comparison` applies them to one attempt, and [`Judge`] runs the attempts. `record` keeps
//! the counts that outlast an attempt. The thresholds were chosen with `tests/bad_releases`, which also holds them to their targets.
//!
//! **Invariant:** the memory of a judge is bounded, whatever nodes report.
//! Out of scope: which rollouts have a trial and what follows a verdict (`reconcile`), and whose reports count (`leader`).

mod comparison;
mod judge;
mod record;
mod statistics;

pub use judge::{Judge, Situation};
