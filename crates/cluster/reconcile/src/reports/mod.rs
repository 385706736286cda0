//! Decides whether a service has converged or failed, and explains why. Nothing here changes a plan.
//!
//! `status` combines `tally`, `verdict`, `deadlines` and `degraded`. `convergence`, `explain` and `outage` describe the result to a user.

pub(crate) mod changes;
pub(crate) mod convergence;
pub(crate) mod deadlines;
pub(crate) mod degraded;
pub(crate) mod explain;
pub(crate) mod outage;
pub(crate) mod roles;
pub(crate) mod status;
pub(crate) mod tally;
pub(crate) mod verdict;
