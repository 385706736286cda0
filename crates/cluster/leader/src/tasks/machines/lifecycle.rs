//! The next step of each machine.
//!
//! ```text
//! creating → joining → running ⇄ draining → deleting ⇄ deleted
//!     └─────────┴──── does not join ───────────┘
//! ```
//!
//! A machine is lost if an operator removes its node, or a recovery forgets whether it has joined.
//!
//! **Invariant:** a machine becomes `deleting` in the transaction that revokes its identity and its tokens, so it cannot get data later.
//! **Invariant:** the provider deletes only a machine that is `deleting`, and that it has listed since.

use std::collections::BTreeSet;

use gantry_model::event::EventKind;
use gantry_model::object::{Availability, LABEL_MACHINE_POOL, Machine, MachinePhase, Node, NodeStatus, TokenRecord};
use gantry_model::{CLOCK_TOLERANCE, DurationMs, NodeId, plural};
use gantry_state::{Key, NewEvent, Object, Op, State};

use super::obstacles;
use super::pool::Pool;
use super::round::{Call, Listing, Observations, Reply, Round};
use crate::Clocks;
use crate::writes::{record_once, unchanged};

/// How often the provider is asked to create one machine.
const ATTEMPTS_MAX: usize = 3;
/// The pause after a failed attempt to create a machine.
const RETRY_DELAY: DurationMs = DurationMs::secs(5);
/// How long a deleted machine is remembered. A creation that has timed out may still complete within that time.
const RETENTION: DurationMs = DurationMs::secs(24 * 3600);

/// Generates a single-use agent token with this lifetime for a machine. The caller keeps the secret for [`Call::Create`].
pub type IssueToken<'a> = dyn FnMut(NodeId, DurationMs) -> TokenRecord + 'a;

/// The inputs and the output of one round for the machines of one pool.
pub(super) struct Lifecycle<'a> {
    pub(super) state: &'a State,
    pub(super) clocks: Clocks,
    pub(super) servers: &'a [String],
    pub(super) pool: &'a Pool,
    /// `None` while the provider's list fails.
    pub(super) listing: Option<&'a Listing>,
    /// The nodes that pending replicas wait for.
    pub(super) needed: &'a BTreeSet<NodeId>,
    pub(super) observations: &'a mut Observations,
    pub(super) round: &'a mut Round,
}

/// Whether an empty machine may be deleted.
enum Verdict {
    Clear,
    /// A reply is outstanding.
    Undecided,
    Stays(String),
}

impl Lifecycle<'_> {
    /// Takes the machine's next step. Returns what it waits for or why it stays, if it takes none.
    pub(super) fn advance(&mut self, machine: &Machine, issue: &mut IssueToken<'_>) -> Option<String> {
        use MachinePhase::{Creating, Deleted, Deleting, Draining, Joining, Lost, Running};
        let state = self.state;
        match (machine.phase, state.node(machine.id)) {
            (Creating | Joining | Deleting | Deleted | Lost, Some(node)) => self.enter_service(machine, node),
            (Creating, None) => return self.create(machine, issue),
            (Joining, None) => return self.await_node(machine),
            (Running, Some(node)) => return self.watch(machine, node),
            (Draining, Some(node)) => return self.finish_drain(machine, node),
            (Running | Draining, None) => self.lose(machine.clone(), "its node was removed"),
            (Deleting, None) => return self.delete(machine),
            (Deleted, None) => self.expire(machine),
            (Lost, None) => return self.forget_if_gone(machine),
        }
        None
    }

    /// Records the listed machines with names of this pool that the state lacks, as it does after a restore.
    pub(super) fn adopt_unknown_machines(&mut self) {
        let state = self.state;
        let listed = self.listing.into_iter().flat_map(|listing| &listing.ids);
        let mut unknown = listed.filter(|id| state.machine(**id).is_none());
        let known = self
            .pool
            .machines(state)
            .filter(|machine| machine.phase == MachinePhase::Lost);
        // One beyond the maximum is enough to stop the growth of the pool.
        let room = (self.pool.max as usize + 1).saturating_sub(known.count());
        for id in unknown.by_ref().take(room) {
            let machine = new_machine(state, self.pool, *id, self.clocks);
            if state.node(*id).is_none_or(|node| node.name == machine.name) {
                self.lose(machine, "the cluster has no record of it");
            }
        }
        let omitted = unknown.count();
        if omitted > 0 {
            let message = format!(
                "the provider has {} than are shown; let the lost ones join again or delete them, to see the others",
                plural(omitted, "more lost machine")
            );
            self.round.report.add_obstacle(&self.pool.name, &message);
        }
    }

    fn store(&mut self, machine: Machine) {
        let transaction = &mut self.round.transaction;
        transaction
            .require
            .push(unchanged(self.state, Key::Machine(machine.id)));
        transaction.require.push(unchanged(self.state, Key::Node(machine.id)));
        transaction.ops.push(Op::put(machine));
    }

    fn enter(&mut self, mut machine: Machine, phase: MachinePhase) {
        self.observations.idle_since.remove(&machine.id);
        if !phase.is_on_its_way() {
            let tokens = machine.tokens.drain(..).map(|id| Op::Delete(Key::Token(id)));
            self.round.transaction.ops.extend(tokens);
        }
        machine.phase = phase;
        machine.since = self.clocks.now;
        machine.retry_at = None;
        self.store(machine);
    }

    fn record(&mut self, kind: EventKind, machine: &Machine, text: &str) {
        let event = NewEvent::new(self.pool.reference(), kind, format!("machine {} {text}", machine.name));
        self.round.transaction.ops.extend(record_once(self.state, event));
    }

    fn reply(&self, call: &Call) -> Option<Reply> {
        self.observations.answers.get(call).map(|answer| answer.reply.clone())
    }

    fn age(&self, machine: &Machine) -> DurationMs {
        self.clocks.now.since(machine.since)
    }

    /// A time that is further ahead than any delay was written by a wrong clock.
    fn is_due(&self, machine: &Machine) -> bool {
        let left = machine
            .retry_at
            .map_or(DurationMs::ZERO, |at| at.since(self.clocks.now));
        left == DurationMs::ZERO || left > self.pool.provider_timeout + CLOCK_TOLERANCE
    }

    fn retry_after(&mut self, mut machine: Machine, delay: DurationMs) {
        machine.retry_at = Some(self.clocks.now.after(delay));
        self.store(machine);
    }

    /// Returns whether the provider has the machine, according to a list that is newer than its record.
    fn is_listed(&self, machine: &Machine) -> Option<bool> {
        let listing = self
            .listing
            .filter(|listing| listing.is_newer_than(self.state, machine))?;
        Some(listing.ids.contains(&machine.id))
    }

    fn is_list_empty(&self) -> bool {
        self.listing.is_none_or(|listing| listing.ids.is_empty())
    }

    /// An empty list may be a fault of the provider, so the machine then counts for a while longer.
    fn is_gone(&self, machine: &Machine) -> bool {
        self.is_listed(machine) == Some(false) && (!self.is_list_empty() || self.age(machine) >= self.pool.join_timeout)
    }

    fn create(&mut self, machine: &Machine, issue: &mut IssueToken<'_>) -> Option<String> {
        let call = Call::Create(machine.id);
        let mut next = machine.clone();
        match self.reply(&call) {
            Some(Reply::Done(_)) => {
                next.failure = None;
                self.enter(next, MachinePhase::Joining);
            }
            Some(Reply::Failed(error)) => {
                self.record(EventKind::Warning, machine, &format!("was not created: {error}"));
                next.failure = Some(error);
                self.retry_after(next, RETRY_DELAY);
            }
            None if !self.is_due(machine) || self.observations.running.contains_key(&call) => {}
            None if machine.tokens.len() >= ATTEMPTS_MAX => {
                let error = machine.failure.as_deref().unwrap_or("the leader changed each time");
                self.give_up(machine, &format!("was not created in {ATTEMPTS_MAX} attempts: {error}"));
            }
            None => {
                if self.observations.request(self.round, call) {
                    // The earlier tokens stay valid, because the machine may have booted with one of them.
                    let token = issue(machine.id, self.pool.provider_timeout + self.pool.join_timeout);
                    next.tokens.push(token.id);
                    self.round.transaction.ops.push(Op::put(Object::Token(token)));
                    // A new leader waits for this attempt too.
                    self.retry_after(next, self.pool.provider_timeout);
                }
            }
        }
        machine.failure.clone()
    }

    fn await_node(&mut self, machine: &Machine) -> Option<String> {
        let timeout = self.pool.join_timeout;
        if self.age(machine) < timeout {
            return Some(format!("it is deleted unless it joins within {timeout}"));
        }
        self.give_up(machine, &format!("has not joined within {timeout}"));
        None
    }

    fn give_up(&mut self, machine: &Machine, failure: &str) {
        self.record(EventKind::Warning, machine, &format!("{failure}; deleting it"));
        let mut next = machine.clone();
        next.failure = Some(failure.to_string());
        self.retire(next);
    }

    fn retire(&mut self, machine: Machine) {
        self.round.retired.push(machine.id);
        self.enter(machine, MachinePhase::Deleting);
    }

    fn enter_service(&mut self, machine: &Machine, node: &Node) {
        // After a restore, it may have joined before it had a record.
        if !node.labels.contains_key(LABEL_MACHINE_POOL) {
            let mut labeled = node.clone();
            labeled.labels.extend(machine.template.labels.clone());
            self.round.transaction.ops.push(Op::put(labeled));
        }
        let mut next = machine.clone();
        next.failure = None;
        self.enter(next, MachinePhase::Running);
    }

    /// Starts the drain of a machine that has been empty for long enough.
    fn watch(&mut self, machine: &Machine, node: &Node) -> Option<String> {
        if self.record_written_path(machine) {
            return None;
        }
        if let Some(reason) = self.usage(node).or_else(|| self.hold(node)) {
            self.observations.idle_since.remove(&node.id);
            if node.status == NodeStatus::Down {
                self.remove_if_vanished(machine, node);
            }
            return Some(reason.to_string());
        }
        let idle = self.pool.idle;
        let since = *self
            .observations
            .idle_since
            .entry(node.id)
            .or_insert(self.clocks.monotonic);
        let is_serving = |other: &&Machine| other.phase == MachinePhase::Running && self.state.is_ready(other.id);
        if self.pool.machines(self.state).filter(is_serving).count() <= self.pool.min as usize {
            return Some("the pool is at its minimum".to_string());
        }
        if self.clocks.monotonic.saturating_sub(since) < idle {
            return Some(format!("it has been empty for less than {idle}"));
        }
        match self.check(machine, node) {
            Verdict::Clear => {
                self.record(
                    EventKind::Drain,
                    machine,
                    &format!("has been empty for {idle}; draining it"),
                );
                self.set_availability(node, Availability::Drain);
                self.enter(machine.clone(), MachinePhase::Draining);
                None
            }
            Verdict::Undecided => Some("checking it for data".to_string()),
            Verdict::Stays(reason) => Some(reason),
        }
    }

    fn record_written_path(&mut self, machine: &Machine) -> bool {
        if machine.written_path.is_some() {
            return false;
        }
        let Some(path) = obstacles::written_path(self.state, machine.id) else {
            return false;
        };
        let mut next = machine.clone();
        next.written_path = Some(path);
        self.store(next);
        true
    }

    fn usage(&self, node: &Node) -> Option<&'static str> {
        if node.status == NodeStatus::Down {
            Some(
                "its node is down, so it cannot be checked for data; if it will not return, remove it with `gantry node rm`",
            )
        } else if obstacles::is_empty(self.state, node.id) {
            None
        } else {
            Some("it runs replicas")
        }
    }

    fn hold(&self, node: &Node) -> Option<&'static str> {
        if node.availability == Availability::Active {
            self.needed.contains(&node.id).then_some("replicas are pending")
        } else {
            Some("an operator has cordoned or drained its node")
        }
    }

    /// Has the node of a machine that no longer exists removed, like one that is deleted through the Kubernetes API.
    fn remove_if_vanished(&mut self, machine: &Machine, node: &Node) {
        let has_vanished = self.is_listed(machine) == Some(false)
            && !self.is_list_empty()
            && self.clocks.now.since(node.status_since) >= self.pool.idle;
        if has_vanished
            && node.metadata.deleted_at.is_none()
            && obstacles::find(self.state, self.servers, machine, node).is_none()
        {
            let mut deleted = node.clone();
            deleted.set_availability(Availability::Drain);
            deleted.metadata.deleted_at = Some(self.clocks.now);
            self.round
                .transaction
                .require
                .push(unchanged(self.state, Key::Node(node.id)));
            self.round.transaction.ops.push(Op::put(deleted));
            self.record(
                EventKind::Warning,
                machine,
                "is down and no longer listed; removing its node",
            );
        }
    }

    fn set_availability(&mut self, node: &Node, availability: Availability) {
        let mut node = node.clone();
        node.set_availability(availability);
        // A volume that appears meanwhile keeps the machine, instead of being moved.
        node.keeps_volumes = availability == Availability::Drain;
        self.round.transaction.ops.push(Op::put(node));
    }

    /// Checks for everything that keeps an empty machine, and last by asking its agent.
    fn check(&mut self, machine: &Machine, node: &Node) -> Verdict {
        if let Some((_, reason)) = self.observations.obstacles.get(&node.id) {
            return Verdict::Stays(reason.clone());
        }
        match self.is_listed(machine) {
            None if self.listing.is_none() => return Verdict::Stays("the provider's list fails".to_string()),
            None => return Verdict::Undecided,
            Some(false) => return Verdict::Stays("the provider does not list it".to_string()),
            Some(true) => {}
        }
        let call = Call::Inspect(node.id);
        if self.observations.running.contains_key(&call) {
            return Verdict::Undecided;
        }
        let is_spare = || machine.phase == MachinePhase::Running && obstacles::is_spare(self.state, self.clocks.now);
        let known = obstacles::find(self.state, self.servers, machine, node);
        let known = known.or_else(|| is_spare().then(|| "the headroom for node failures needs it".to_string()));
        match (known, self.reply(&call)) {
            (Some(reason), _) | (None, Some(Reply::Failed(reason))) => {
                let until = self.clocks.monotonic + self.pool.poll_interval();
                self.observations.obstacles.insert(node.id, (until, reason.clone()));
                Verdict::Stays(reason)
            }
            (None, Some(Reply::Done(_))) => Verdict::Clear,
            (None, None) => {
                self.observations.request(self.round, call);
                Verdict::Undecided
            }
        }
    }

    /// Removes the node once it is drained and has been checked again, or returns it to service.
    fn finish_drain(&mut self, machine: &Machine, node: &Node) -> Option<String> {
        if node.availability != Availability::Drain {
            self.enter(machine.clone(), MachinePhase::Running);
            return None;
        }
        if self.record_written_path(machine) {
            return None;
        }
        let is_drained = node.facts.floating_addresses.is_empty()
            && self.state.csi_attachments_on(node.id).next().is_none()
            && !self.state.replicas_on(node.id).any(|replica| replica.holds_resources());
        let verdict = match self.usage(node) {
            Some(reason) => Verdict::Stays(reason.to_string()),
            None if is_drained => self.check(machine, node),
            None if self.age(machine) < self.pool.join_timeout => Verdict::Undecided,
            None => Verdict::Stays("its drain has not finished".to_string()),
        };
        match verdict {
            Verdict::Clear => self.retire(machine.clone()),
            Verdict::Undecided => return Some("waiting for the drain, and checking it for data".to_string()),
            Verdict::Stays(reason) => {
                self.record(EventKind::Active, machine, &format!("stays: {reason}"));
                self.set_availability(node, Availability::Active);
                self.enter(machine.clone(), MachinePhase::Running);
            }
        }
        None
    }

    fn delete(&mut self, machine: &Machine) -> Option<String> {
        let call = Call::Delete(machine.id);
        match self.reply(&call) {
            Some(Reply::Done(_)) => {
                self.record(EventKind::Removed, machine, "was deleted");
                self.enter(machine.clone(), MachinePhase::Deleted);
            }
            Some(Reply::Failed(error)) => {
                self.record(EventKind::Warning, machine, &format!("was not deleted: {error}"));
                self.retry_after(machine.clone(), self.pool.poll_interval());
            }
            None if self.observations.running.contains_key(&call) => {}
            None if self.is_gone(machine) => self.enter(machine.clone(), MachinePhase::Deleted),
            None if !self.is_due(machine) => {
                return Some("the provider has failed to delete it; see `gantry events`".to_string());
            }
            None if self.is_listed(machine) == Some(true) => {
                self.observations.request(self.round, call);
            }
            None => return Some("waiting for the provider to list it".to_string()),
        }
        machine.failure.as_ref().map(|failure| format!("it {failure}"))
    }

    fn expire(&mut self, machine: &Machine) {
        let age = self.age(machine);
        match self.is_listed(machine) {
            // A provider may list a machine while it shuts down.
            Some(true) if age >= self.pool.poll_interval() => self.enter(machine.clone(), MachinePhase::Deleting),
            Some(false) if age >= RETENTION => self.forget(machine),
            Some(_) | None => {}
        }
    }

    fn lose(&mut self, mut machine: Machine, cause: &str) {
        self.record(
            EventKind::Warning,
            &machine,
            &format!("is kept, because it may have data: {cause}"),
        );
        machine.failure = Some(cause.to_string());
        self.enter(machine, MachinePhase::Lost);
    }

    fn forget_if_gone(&mut self, machine: &Machine) -> Option<String> {
        if self.is_gone(machine) {
            self.forget(machine);
        }
        let cause = machine.failure.as_deref()?;
        let remedy = match self.state.is_revoked(&machine.id.to_string()) {
            true => "delete it at the provider",
            false => "let it join again, or delete it at the provider",
        };
        Some(format!("{cause}, and it may have data; {remedy}"))
    }

    fn forget(&mut self, machine: &Machine) {
        let key = Key::Machine(machine.id);
        self.round.transaction.require.push(unchanged(self.state, key.clone()));
        self.round.transaction.ops.push(Op::Delete(key));
    }
}

/// Returns the record of a machine that the provider is yet to be asked for.
pub(super) fn new_machine(state: &State, pool: &Pool, id: NodeId, clocks: Clocks) -> Machine {
    Machine {
        id,
        name: pool.machine_name(state, id),
        pool: pool.name.clone(),
        template: pool.template.clone(),
        phase: MachinePhase::Creating,
        since: clocks.now,
        tokens: Vec::new(),
        retry_at: None,
        failure: None,
        written_path: None,
    }
}
