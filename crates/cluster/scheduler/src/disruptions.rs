//! Answers whether a replica may stop now, for rollouts, drains, volume moves, preemption, gangs and evictions alike.
//!
//! A *voluntary* stop takes a slot out of service although the cluster could wait, and only [`Disruptions::request_stop`] and
//! [`PodBudget::evict`] grant one. A *forced* stop ([`Stop::forced`]) was requested by a user, cannot be avoided, or costs no slot. No
//! budget refuses it, but later requests see its effect.
//!
//! # Example
//!
//! `db.1`, `db.2` and `db.3` serve, with `max_unavailable: 1`. The node of `db.1` is drained, and a pending replica outranks `db.2`.
//!
//! 1. The controller begins a pass with a new [`Disruptions`].
//! 2. The plan of `db` requests the stop of `db.1`. The budget is counted, 3 slots serve and 2 must, so the stop is granted.
//! 3. Preemption requests the stop of `db.2`. The same count now has one slot that is lost, so the stop is refused.
//!
//! **Invariant:** a budget is counted at most once per view, and only if a decision depends on it.
//! Out of scope: which replicas should stop (`reconcile`, `preempt`), and draining them first.

mod count;
mod pod_budget;
mod turns;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use gantry_model::object::{Replica, Service, StopReason};
use gantry_model::phase::{Desired, Phase};
use gantry_model::spec::SharedBudget;
use gantry_model::{Name, ReplicaId, ServiceId};
use gantry_state::{Op, State};

pub use self::count::{BudgetStatus, is_available, serves};
use self::count::{OwnCount, Purpose, ReplicaKey, SharedCount};
pub use self::pod_budget::{PodBudget, PodRefusal};
pub use self::turns::TurnRefusal;

/// Why a replica would be taken out of service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Disruption {
    /// It is outdated. Only the service's own budget applies, without the slots that an update leaves alone.
    Update {
        /// No successor can start beside it. A budget of zero would then block the update forever, so it allows one slot.
        stops_first: bool,
    },
    /// It must leave its node, or its volumes are moved or restored. The shared budgets apply, or else the service's own.
    Eviction,
}

/// The decision to stop a replica.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct Stop {
    replica: ReplicaId,
}

impl Stop {
    /// Decides a stop without asking a budget.
    pub const fn forced(replica: ReplicaId) -> Self {
        Self { replica }
    }

    /// Returns the replica.
    #[must_use]
    pub const fn replica(&self) -> ReplicaId {
        self.replica
    }

    /// Returns the operation that carries it out. A replica that may have traffic needs [`Desired::Drain`].
    #[must_use]
    pub fn into_op(self, desired: Desired, reason: impl Into<StopReason>) -> Op {
        Op::SetDesiredState {
            replica: self.replica,
            desired,
            reason: reason.into(),
        }
    }
}

/// The budget that forbids a stop. Its text follows the name of the replica or service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BudgetRefusal {
    /// The name of a shared budget; `None` for the service's own.
    pub name: Option<String>,
    /// Its counts.
    pub status: BudgetStatus,
}

impl fmt::Display for BudgetRefusal {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.name {
            Some(name) => write!(formatter, "its disruption budget {name} {}", self.status),
            None => write!(formatter, "its disruption budget {}", self.status),
        }
    }
}

/// Why a voluntary stop has to wait. Its text follows the name of the replica or service.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StopRefusal {
    /// A budget is exhausted.
    #[error("{0}")]
    Budget(BudgetRefusal),
    /// The members of a service take turns.
    #[error("{0}")]
    Turn(TurnRefusal),
}

/// The disruption budgets of one state, and the stops that have been decided since. Pass that same state to every method.
#[derive(Debug, Clone, Default)]
pub struct Disruptions {
    own: BTreeMap<(ServiceId, Purpose), OwnCount>,
    /// By namespace.
    shared: BTreeMap<Name, Vec<SharedCount>>,
    /// The replicas that stop, of the services that have a budget.
    stopped: BTreeSet<ReplicaKey>,
    /// Whether every stop is granted.
    is_unlimited: bool,
}

/// Whether any budget limits the disruptions of the service, or its members take turns. A job has no budget of its own.
#[must_use]
pub fn has_budget(service: &Service) -> bool {
    let placement = &service.spec.placement;
    service.spec.takes_turns()
        || !placement.shared_budgets.is_empty()
        || (placement.max_unavailable.is_some() && !service.spec.mode.is_job())
}

/// Whether the stop of a replica can be refused. A member stays one while an update removes its commands.
fn is_limited(service: &Service, replica: &Replica) -> bool {
    has_budget(service) || replica.is_member()
}

impl Disruptions {
    /// Returns a view that grants every stop. It only serves to find out what a budget prevents, so its stops must not be written.
    pub(crate) fn unlimited() -> Self {
        Self {
            is_unlimited: true,
            ..Self::default()
        }
    }

    /// Grants a voluntary stop, and charges it to the replica's budgets.
    ///
    /// # Errors
    /// Returns the first budget that forbids it.
    pub fn request_stop(
        &mut self,
        state: &State,
        replica: &Replica,
        disruption: Disruption,
    ) -> Result<Stop, StopRefusal> {
        self.check(state, replica, disruption)?;
        self.note_stopped(state, replica);
        Ok(Stop { replica: replica.id })
    }

    /// Checks whether [`Self::request_stop`] would succeed.
    ///
    /// # Errors
    /// Returns the first budget that forbids the stop.
    pub fn check(&mut self, state: &State, replica: &Replica, disruption: Disruption) -> Result<(), StopRefusal> {
        let Some(service) = state
            .service(replica.service)
            .filter(|service| is_limited(service, replica))
        else {
            return Ok(());
        };
        if self.is_unlimited || self.stopped.contains(&ReplicaKey::of(replica)) {
            return Ok(());
        }
        self.check_budgets(state, service, replica, disruption)
            .map_err(StopRefusal::Budget)?;
        self.check_turn(state, service, replica).map_err(StopRefusal::Turn)
    }

    /// Checks only whether it is a replica's turn to stop. That also holds for a scale-in, which no budget limits.
    ///
    /// # Errors
    /// Returns what the replica waits for.
    pub fn check_turn(&self, state: &State, service: &Service, replica: &Replica) -> Result<(), TurnRefusal> {
        if !service.spec.takes_turns() && !replica.is_member() {
            return Ok(());
        }
        turns::check(state, service, replica, &self.stopped)
    }

    fn check_budgets(
        &mut self,
        state: &State,
        service: &Service,
        replica: &Replica,
        disruption: Disruption,
    ) -> Result<(), BudgetRefusal> {
        let shared_budgets = &service.spec.placement.shared_budgets;
        if disruption != Disruption::Eviction || shared_budgets.is_empty() {
            return self.check_own(state, service, replica, disruption);
        }
        for budget in shared_budgets {
            self.check_shared(state, service, replica, budget)?;
        }
        Ok(())
    }

    /// Returns the status of the service's own budget, if it has one.
    pub fn own_status(&mut self, state: &State, service: &Service, disruption: Disruption) -> Option<BudgetStatus> {
        let mut status = self.own_count(state, service, purpose_of(disruption))?.status();
        if disruption == (Disruption::Update { stops_first: true }) {
            status.required = status.required.min(status.wanted.saturating_sub(1));
        }
        Some(status)
    }

    /// Returns the status of a budget that the service shares.
    pub fn shared_status(&mut self, state: &State, service: &Service, budget: &SharedBudget) -> BudgetStatus {
        self.shared_count(state, service, budget).status()
    }

    /// Counts a stop that was decided elsewhere: a forced one, or one that a copy of this view has granted.
    pub fn note_stopped(&mut self, state: &State, replica: &Replica) {
        let service = state.service(replica.service);
        if service.is_some_and(|service| is_limited(service, replica)) && self.stopped.insert(ReplicaKey::of(replica)) {
            self.recount_slot(replica);
        }
    }

    /// Takes back the stop of a replica, if there is one, because it will not be written.
    pub fn withdraw(&mut self, replica: &Replica) {
        if self.stopped.remove(&ReplicaKey::of(replica)) {
            self.recount_slot(replica);
        }
    }

    /// Takes back the stops of these replicas.
    pub fn withdraw_all(&mut self, state: &State, replicas: &[ReplicaId]) {
        for replica in replicas.iter().filter_map(|id| state.replica(*id)) {
            self.withdraw(replica);
        }
    }

    fn check_own(
        &mut self,
        state: &State,
        service: &Service,
        replica: &Replica,
        disruption: Disruption,
    ) -> Result<(), BudgetRefusal> {
        let purpose = purpose_of(disruption);
        if !purpose.counts(state, replica) {
            return Ok(());
        }
        let Some(status) = self.own_status(state, service, disruption) else {
            return Ok(());
        };
        let slots = &self.own[&(service.id, purpose)].slots;
        if status.remaining() > 0 || slots.has_substitute(replica, &self.stopped) {
            return Ok(());
        }
        Err(BudgetRefusal { name: None, status })
    }

    fn check_shared(
        &mut self,
        state: &State,
        service: &Service,
        replica: &Replica,
        budget: &SharedBudget,
    ) -> Result<(), BudgetRefusal> {
        let is_available = is_available(state, replica);
        if !is_available && !may_keep_unready(service, replica, budget) {
            return Ok(());
        }
        let index = self.shared_index(state, service, budget);
        let count = &self.shared[&service.namespace][index];
        let status = count.status();
        let may_stop = if is_available {
            status.remaining() > 0 || count.slots.has_substitute(replica, &self.stopped)
        } else {
            status.is_met()
        };
        if may_stop || !count.selects(state, replica) {
            return Ok(());
        }
        let name = Some(budget.name.clone());
        Err(BudgetRefusal { name, status })
    }

    fn own_count(&mut self, state: &State, service: &Service, purpose: Purpose) -> Option<&OwnCount> {
        let max_unavailable = service.spec.placement.max_unavailable?;
        if service.spec.mode.is_job() {
            return None;
        }
        let count = self.own.entry((service.id, purpose)).or_insert_with(|| {
            let mut count = OwnCount::new(state, service, max_unavailable, purpose);
            count.slots.recount_all(&self.stopped);
            count
        });
        Some(count)
    }

    fn shared_count(&mut self, state: &State, service: &Service, budget: &SharedBudget) -> &SharedCount {
        let index = self.shared_index(state, service, budget);
        &self.shared[&service.namespace][index]
    }

    /// Returns the position of a budget's count among those of its namespace, after counting it if necessary.
    fn shared_index(&mut self, state: &State, service: &Service, budget: &SharedBudget) -> usize {
        let counts = self.shared.entry(service.namespace.clone()).or_default();
        if let Some(index) = counts.iter().position(|count| count.applies_to(service, budget)) {
            return index;
        }
        let mut count = SharedCount::new(state, service, budget);
        count.slots.recount_all(&self.stopped);
        counts.push(count);
        counts.len() - 1
    }

    /// Updates the counts that may include the replica's slot.
    fn recount_slot(&mut self, replica: &Replica) {
        let key = ReplicaKey::of(replica);
        for purpose in [Purpose::Update, Purpose::Eviction] {
            if let Some(count) = self.own.get_mut(&(replica.service, purpose)) {
                count.slots.recount(key, &self.stopped);
            }
        }
        for count in self.shared.get_mut(&replica.namespace).into_iter().flatten() {
            count.slots.recount(key, &self.stopped);
        }
    }
}

const fn purpose_of(disruption: Disruption) -> Purpose {
    match disruption {
        Disruption::Update { .. } => Purpose::Update,
        Disruption::Eviction => Purpose::Eviction,
    }
}

/// Whether a budget that is not met keeps this replica although it is not ready, as `IfHealthyBudget` does in Kubernetes. That applies
/// to jobs: a replica is not ready from the exit of its first container until it has completed, and an eviction in that time would
/// count as a failure. Any other unready replica is replaced, so that one that keeps crashing blocks no drain.
fn may_keep_unready(service: &Service, replica: &Replica, budget: &SharedBudget) -> bool {
    service.spec.mode.is_job()
        && !budget.always_evicts_unready
        && replica.is_active()
        && replica.observed.phase == Phase::Running
        && !replica.is_ready()
}
