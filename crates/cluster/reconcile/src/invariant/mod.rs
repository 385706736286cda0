//! Invariants of the cluster's own decisions. They are checked against the state that a decision was based on, so
//! concurrent changes by users and nodes cannot mask a violation.
//!
//! There is one invariant per file. The simulator, the property tests and debug builds of the server (used by the
//! black-box tests) all call [`check_invariants`]. Invariants of every write are in `gantry_state`; those that need to observe
//! the machines are in `gantry_sim`.

mod availability;
mod budget;
mod exclusive;
mod gang;
mod placement;
mod revision;
mod single_writer;
mod stable_address;
mod surge;

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::object::{Replica, Service, Slot};
use gantry_model::{ReplicaId, ServiceId, Timestamp};
use gantry_state::{Object, Op, State, Transaction};

/// An invariant violation, which indicates a bug in Gantry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvariantViolation {
    /// The invariant, named after its file.
    pub invariant: &'static str,
    /// A description that names the object.
    pub message: String,
}

type Check = fn(&Step<'_>) -> Option<String>;

const INVARIANTS: [(&str, Check); 9] = [
    ("revision", revision::check),
    ("placement", placement::check),
    ("surge", surge::check),
    ("exclusive", exclusive::check),
    ("single_writer", single_writer::check),
    ("stable_address", stable_address::check),
    ("gang", gang::check),
    ("budget", budget::check),
    ("availability", availability::check),
];

/// The effect of one decision on one service.
struct Step<'a> {
    before: &'a State,
    after: &'a State,
    /// The service after the decision.
    service: &'a Service,
    /// Its new and modified replicas after the decision.
    changed: Vec<&'a Replica>,
}

impl<'a> Step<'a> {
    /// Iterates over the replicas that the decision creates.
    fn created(&self) -> impl Iterator<Item = &'a Replica> {
        self.changed
            .iter()
            .copied()
            .filter(|replica| self.before.replica(replica.id).is_none())
    }

    /// Iterates over the replicas that the decision assigns to a node.
    fn placed(&self) -> impl Iterator<Item = &'a Replica> {
        self.changed
            .iter()
            .copied()
            .filter(move |replica| replica.node.is_some() && !self.had_node(replica))
    }

    /// Whether the replica was assigned to a node before the decision.
    fn had_node(&self, replica: &Replica) -> bool {
        self.before.replica(replica.id).is_some_and(|was| was.node.is_some())
    }

    /// Returns the service's serving slots in `state`.
    fn serving(&self, state: &State) -> BTreeSet<Slot> {
        let own = state.replicas_of(self.service.id);
        own.filter(|replica| crate::requirements::budget::serves(state, replica))
            .map(|replica| replica.slot)
            .collect()
    }
}

/// Returns the invariants that applying `decided` to `before` violates. `decided` must not include node reports.
///
/// The cost depends on the size of the affected services and nodes, not of the whole state.
#[must_use]
pub fn check_invariants(before: &State, decided: &[Op], at: Timestamp) -> Vec<InvariantViolation> {
    let mut after = before.clone();
    let (_, changes) = after.apply(before.revision() + 1, 0, &Transaction::new(at, decided.to_vec()));
    let mut touched: BTreeMap<ServiceId, BTreeSet<ReplicaId>> = BTreeMap::new();
    for change in &changes {
        if let Some(Object::Replica(replica)) = change.after.as_deref() {
            touched.entry(replica.service).or_default().insert(replica.id);
        }
    }
    let mut found = Vec::new();
    for (id, replicas) in touched {
        let Some(service) = after.service(id) else { continue };
        let changed = replicas.into_iter().filter_map(|id| after.replica(id)).collect();
        let step = Step {
            before,
            after: &after,
            service,
            changed,
        };
        for (invariant, check) in INVARIANTS {
            found.extend(check(&step).map(|message| InvariantViolation { invariant, message }));
        }
    }
    found
}
