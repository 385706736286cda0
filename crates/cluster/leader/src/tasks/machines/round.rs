//! The writes and calls that the scaler asks for, and the replies that it remembers.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::object::Machine;
use gantry_model::{DurationMs, Name, NodeId, ServiceId};
use gantry_state::{Key, State, Transaction};

/// The most calls in progress, apart from lists.
const CALLS_MAX: usize = 16;

/// A request to a provider or an agent.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Call {
    /// Lists the machines of a pool.
    List(Name),
    /// Creates a machine, with the token that the round has issued for it.
    Create(NodeId),
    /// Deletes a machine.
    Delete(NodeId),
    /// Asks an agent whether it has volumes, standalone containers or tagged images that the state does not show.
    Inspect(NodeId),
}

/// The result of a [`Call`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// It has succeeded, with the names of a list. An inspection succeeds if it finds nothing.
    Done(Vec<String>),
    /// Why it has not.
    Failed(String),
}

/// What the scaler has decided.
#[derive(Debug, Default)]
pub struct Round {
    /// The writes.
    pub transaction: Transaction,
    /// The agents whose identities the same transaction must revoke, and whose nodes it must remove.
    pub retired: Vec<NodeId>,
    /// What to start once the transaction is committed.
    pub calls: Vec<Call>,
    /// The explanations.
    pub report: Report,
}

/// Why the pools do what they do.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Report {
    /// Why a pool cannot grow. It may quote the provider.
    pub pools: BTreeMap<Name, String>,
    /// What a machine waits for, or why it stays.
    pub machines: BTreeMap<NodeId, String>,
    /// What the pools do for the pending replicas of a service. Its namespace's users may read this.
    pub services: BTreeMap<ServiceId, BTreeSet<String>>,
}

impl Report {
    /// Adds a reason why a pool cannot grow. It may have several at once.
    pub(super) fn add_obstacle(&mut self, pool: &Name, reason: &str) {
        let reasons = self.pools.entry(pool.clone()).or_default();
        if !reasons.is_empty() {
            reasons.push_str("; also, ");
        }
        reasons.push_str(reason);
    }
}

/// A reply, and how recent it is.
#[derive(Debug)]
pub(super) struct Answer {
    pub(super) reply: Reply,
    /// The state revision before the call started.
    pub(super) revision: u64,
    /// The monotonic time of the reply.
    pub(super) at: DurationMs,
}

/// What one leader has observed. Losing it only causes delays.
#[derive(Debug, Default)]
pub(super) struct Observations {
    /// The calls in progress, each with the state revision before it started.
    pub(super) running: BTreeMap<Call, u64>,
    /// The last list of each pool, and the other replies that no write reflects yet.
    pub(super) answers: BTreeMap<Call, Answer>,
    /// The monotonic time since which a machine is empty.
    pub(super) idle_since: BTreeMap<NodeId, DurationMs>,
    /// Why an empty machine stays, with the monotonic time of the next check.
    pub(super) obstacles: BTreeMap<NodeId, (DurationMs, String)>,
}

impl Observations {
    /// Adds a call to the round, unless it is in progress or exceeds a limit. Returns whether it has.
    ///
    /// Inspections take turns, so a round drains or removes at most one node. Two could each rely on the other's copy of an image.
    pub(super) fn request(&self, round: &mut Round, call: Call) -> bool {
        let mut others = self.running.keys().chain(&round.calls);
        let is_allowed = match &call {
            Call::List(_) => others.all(|other| *other != call),
            Call::Inspect(_) => others.all(|other| !matches!(other, Call::Inspect(_))),
            Call::Create(_) | Call::Delete(_) => others.count() < CALLS_MAX && !self.running.contains_key(&call),
        };
        round.calls.extend(is_allowed.then_some(call));
        is_allowed
    }
}

/// The machines of a pool according to its provider's last list, which has succeeded.
#[derive(Debug)]
pub(super) struct Listing {
    pub(super) ids: BTreeSet<NodeId>,
    /// The state revision before the list started.
    pub(super) revision: u64,
}

impl Listing {
    /// Returns whether the list has started after the last change of the machine.
    pub(super) fn is_newer_than(&self, state: &State, machine: &Machine) -> bool {
        self.revision >= state.modified(&Key::Machine(machine.id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_obstacle_of_a_pool_does_not_hide_another() {
        let pool: Name = "lab".parse().expect("a name");
        let mut report = Report::default();
        report.add_obstacle(&pool, "a machine has failed");
        report.add_obstacle(&pool, "machines are lost");
        assert_eq!(report.pools[&pool], "a machine has failed; also, machines are lost");
    }
}
