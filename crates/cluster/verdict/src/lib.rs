//! Judges a new revision by how it serves its share of the traffic, compared with the old revision at the same time.
//!
//! The nodes draw the revision of each request and connection at random. If both are equally good, a failure therefore belongs to the new
//! revision with a probability of its share, whatever clients and dependencies do. Sequential tests of that may be checked after every
//! report (Lindon, Sanden and Shirikian, "Rapid Regression Detection in Software Deployments through Sequential Testing", KDD 2022).
//!
//! In a trial in place, nothing is drawn at random, and no old replica may be left. Only a large increase of failures condemns there.
//!
//! Reading order: `statistics` has the tests, `criteria` selects among them, `comparison` applies them to one attempt, and [`Judge`] runs
//! the attempts. `record` keeps the counts that outlast an attempt. The thresholds were chosen with `tests/bad_releases`, which also holds
//! them to their targets.
//!
//! **Invariant:** the memory of a judge is bounded, whatever nodes report.
//! Out of scope: which rollouts have a trial and what follows a verdict (`reconcile`), and whose reports count (`leader`).

mod comparison;
mod criteria;
mod judge;
mod record;
mod situation;
mod statistics;

pub use judge::Judge;
pub use situation::{Crashes, RecentTraffic, Situation};
