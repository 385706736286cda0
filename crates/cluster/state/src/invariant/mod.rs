//! Invariants that must hold after every transaction, checked in debug builds, in tests and in the simulator.
//!
//! There is one invariant per file. [`State::violations_of`] checks a transaction's changes, [`State::violations`] the
//! whole state, [`State::node_violations`] one node, and [`State::claim_violations`] one claimant.

mod address;
mod capacity;
mod claim;
mod placement;
mod port;
mod rank;
mod revision;

use std::fmt;

use gantry_model::NodeId;
use gantry_model::object::Replica;

use crate::{Change, Claimant, Object, State};

/// An invariant violation, which indicates a bug in Gantry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// Describes the object and the violation.
    pub message: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.message)
    }
}

/// Collects violations.
#[derive(Default)]
pub(crate) struct Findings(Vec<Violation>);

impl Findings {
    pub(crate) fn add(&mut self, message: String) {
        self.0.push(Violation { message });
    }

    pub(crate) fn require(&mut self, holds: bool, replica: &Replica, what: &str) {
        if !holds {
            self.add(format!("{} ({}): {what}", replica.object(), replica.id));
        }
    }
}

impl State {
    /// Returns the invariants that `changes` violate. The cost depends on the changes, not on the size of the state.
    #[must_use]
    pub fn violations_of(&self, changes: &[Change]) -> Vec<Violation> {
        let mut findings = Findings::default();
        for change in changes {
            if let (Some(before), Some(after)) = (&change.before, &change.after)
                && let (Object::Replica(before), Object::Replica(after)) = (before.as_ref(), after.as_ref())
            {
                rank::check(before, after, &mut findings);
                placement::check(before, after, &mut findings);
            }
        }
        findings.0
    }

    /// Returns the violations in the whole state; for tests and for a state that was just loaded.
    #[must_use]
    pub fn violations(&self) -> Vec<Violation> {
        let mut findings = Findings::default();
        address::check(self, &mut findings);
        revision::check(self, &mut findings);
        findings.0
    }

    /// Returns the claims that conflict with another claimant's. Admitted objects have none; states built by
    /// tests may.
    #[must_use]
    pub fn claim_violations<'a>(&self, claimant: impl Into<Claimant<'a>>) -> Vec<Violation> {
        let mut findings = Findings::default();
        claim::check(self, claimant.into(), &mut findings);
        findings.0
    }

    /// Returns the node's over-allocations of CPU, memory, generic resources and host ports.
    ///
    /// The leader's placements cause none. States built by tests may have some, as may a machine that rejoined with
    /// less capacity.
    #[must_use]
    pub fn node_violations(&self, node: NodeId) -> Vec<Violation> {
        let mut findings = Findings::default();
        capacity::check(self, node, &mut findings);
        port::check(self, node, &mut findings);
        findings.0
    }
}
