//! The production leader with the modelled machines. In a round each gets a turn, of which any part may be delayed.

use std::collections::{BTreeMap, BTreeSet};

use gantry_env::{Env, FreshIds, Seeded};
use gantry_leader::volumes::deletion::{self, Step};
use gantry_leader::volumes::retention;
use gantry_leader::{Clocks, Controller, NodeInfo, Report, VolatileState};
use gantry_model::object::{NodeCondition, NodeFacts};
use gantry_model::phase::{Desired, Observed, Phase};
use gantry_model::volume_move::{MoveAction, Transfer};
use gantry_model::{DurationMs, MoveId, NodeId, ServiceId, Timestamp};
use gantry_state::{Op, Outcome, State, Transaction};

use super::machine::{Assignments, DiskSnapshot, Machine, Session};
use super::oracle::{Oracle, Waiver};
use super::script::{Layout, NODES, Standby};
use crate::models::disk::{Contents, Directories, Directory, Halt};
use crate::models::volume_agent::Surroundings;
use crate::rng::Rng;
use crate::{InjectedBug, Violation};

pub(super) const START: Timestamp = Timestamp(1_795_446_030_000);
pub(super) const LEASE: DurationMs = DurationMs::secs(10);

/// The cluster is at rest after this many rounds without a change, which together outlast a lease and the leader's scans.
const IDLE_ROUNDS: u64 = 3;
const IDLE_ROUND_TIME: DurationMs = DurationMs::secs(6);

/// Maximum number of rounds until the cluster is at rest. A drain may repeat a failing move for ever.
const SETTLE_ROUNDS_MAX: u64 = 60;

/// A cluster, its operator and the checks.
pub(super) struct World {
    pub(super) state: State,
    pub(super) machines: Vec<Machine>,
    pub(super) env: Seeded,
    pub(super) rng: Rng,
    pub(super) layout: Layout,
    /// The policy in the operator's manifest.
    pub(super) standby: Standby,
    /// The backups of the cluster, each with the writes that were given up at its time.
    pub(super) backups: Vec<(State, Contents)>,
    pub(super) snapshots: Vec<Directory>,
    /// The last snapshot of a disk, with the index of its machine.
    pub(super) disk_snapshot: Option<(usize, DiskSnapshot)>,
    pub(super) oracle: Oracle,
    /// The adoptions that the operator has requested.
    pub(super) chosen: BTreeSet<MoveId>,
    /// The deleted services, and what becomes of the writes of their last replicas.
    pub(super) deleted: BTreeMap<ServiceId, Waiver>,
    /// Whether copies may have diverged or gone, so that a recovery may need an operator.
    pub(super) may_dispute: bool,
    /// Whether a disk has ever returned to a snapshot.
    pub(super) has_rolled_back: bool,
    pub(super) violation: Option<Violation>,
    pub(super) bug: Option<InjectedBug>,
    pub(super) is_verbose: bool,
    /// Whether anything has changed in this round.
    pub(super) is_active: bool,
    /// Whether parts of this round are delayed.
    is_delaying: bool,
    controller: Controller,
    term: u64,
    elected_at: Timestamp,
    pub(super) proposal: Option<Transaction>,
}

impl World {
    pub(super) fn new(layout: Layout, bug: Option<InjectedBug>, is_verbose: bool) -> Self {
        let mut world = Self {
            state: State::default(),
            machines: (0..NODES).map(|node| Machine::new(NodeId(node as u64 + 1))).collect(),
            env: Seeded::new(1, START),
            rng: Rng::new(0),
            layout,
            standby: Standby::Off,
            backups: Vec::new(),
            snapshots: Vec::new(),
            disk_snapshot: None,
            oracle: Oracle::default(),
            chosen: BTreeSet::new(),
            deleted: BTreeMap::new(),
            may_dispute: false,
            has_rolled_back: false,
            violation: None,
            bug,
            is_verbose,
            is_active: false,
            is_delaying: false,
            controller: Controller::begin(1, State::default()),
            term: 1,
            elected_at: START,
            proposal: None,
        };
        world.write(super::project::initial_objects(START));
        for node in 0..NODES - 1 {
            world.machines[node].switch_on();
            world.connect(node);
        }
        world
    }

    /// Returns the index of a node's machine.
    pub(super) fn index(node: NodeId) -> usize {
        usize::try_from(node.0 - 1).unwrap_or_default()
    }

    pub(super) fn log(&self, line: impl FnOnce() -> String) {
        if self.is_verbose {
            println!("{:>7} {}", self.env.now().since(START).0 / 1000, line());
        }
    }

    pub(super) fn commit(&mut self, transaction: &Transaction) -> Outcome {
        let last_event = self.state.events().next_back().map(|event| event.sequence);
        let (outcome, changes) = self.state.apply(self.state.revision() + 1, self.term, transaction);
        self.controller.changed(self.state.clone(), &changes);
        self.is_active = true;
        if self.is_verbose {
            self.log_changes(&changes, last_event);
        }
        outcome
    }

    pub(super) fn write(&mut self, ops: Vec<Op>) {
        if !ops.is_empty() {
            self.commit(&Transaction::new(self.env.now(), ops));
        }
    }

    /// Starts a new term, which ends all sessions.
    pub(super) fn elect(&mut self) {
        self.proposal = None;
        self.term += 1;
        self.elected_at = self.env.now();
        self.controller = Controller::begin(self.term, self.state.clone());
        for machine in &mut self.machines {
            machine.session = None;
        }
    }

    /// Runs rounds in which messages are delayed and clients write.
    pub(super) fn run_with_delays(&mut self, rounds: u64) {
        self.is_delaying = true;
        (0..rounds).for_each(|_| self.round(DurationMs::secs(1)));
        self.is_delaying = false;
    }

    /// Runs rounds until nothing changes. Returns whether that has happened.
    pub(super) fn settle(&mut self) -> bool {
        let mut idle = 0;
        for _ in 0..SETTLE_ROUNDS_MAX {
            self.round(if idle == 0 {
                DurationMs::secs(1)
            } else {
                IDLE_ROUND_TIME
            });
            idle = if self.is_active { 0 } else { idle + 1 };
            if idle == IDLE_ROUNDS {
                self.check_restarted();
                return true;
            }
        }
        false
    }

    pub(super) fn round(&mut self, time: DurationMs) {
        self.is_active = false;
        if self.violation.is_some() {
            return;
        }
        self.env.advance(time);
        for node in 0..NODES {
            self.run_node(node);
        }
        for _ in 0..4 {
            if self.is_on_time() && !self.lead() {
                break;
            }
        }
        self.remove_deleted_volumes();
        if self.is_on_time() {
            self.purge_copies();
        }
    }

    fn is_on_time(&mut self) -> bool {
        !(self.is_delaying && self.rng.one_in(4))
    }

    pub(super) fn run_node(&mut self, node: usize) {
        let is_held = self.state.recovery_hold().is_some();
        if !is_held && self.is_on_time() {
            self.connect(node);
        }
        self.renew_lease(node);
        self.receive(node);
        if self.is_on_time() {
            self.is_active |= self.machines[node].run_containers(&self.env);
        }
        if !is_held {
            self.check_starts(node);
        }
        if self.is_delaying && self.rng.one_in(3) {
            self.write_data(node);
        }
        self.act(node);
        if self.is_on_time() {
            self.machines[node].maintain_inventory(&self.env);
            self.check_effects(node);
        }
        self.report_facts(node);
        if self.is_on_time() {
            self.report_replicas(node);
        }
    }

    pub(super) fn facts(&self, node: usize) -> Option<NodeFacts> {
        let machine = &self.machines[node];
        let mut facts = machine.agent.as_ref()?.facts();
        facts.instance = machine.boot.to_string();
        (facts.conditions).extend(machine.has_disk_pressure.then_some(NodeCondition::DiskPressure));
        if self.bug == Some(InjectedBug::NoLineage) {
            facts.copies.clear();
        }
        Some(facts)
    }

    /// Opens a session, unless the node has one.
    pub(super) fn connect(&mut self, node: usize) {
        if self.machines[node].session.is_some() && self.state.is_ready(self.machines[node].id) {
            return;
        }
        let Some(facts) = self.facts(node) else { return };
        self.log(|| format!("n{node} connects"));
        self.register(node, facts.clone());
        self.machines[node].session = Some(Session {
            facts,
            ..Session::default()
        });
        self.renew_lease(node);
    }

    pub(super) fn register(&mut self, node: usize, facts: NodeFacts) {
        let info = NodeInfo {
            id: self.machines[node].id,
            name: format!("n{node}"),
            address: format!("192.0.2.{}:7601", node + 1),
            facts,
        };
        match gantry_leader::register(&self.state, self.env.now(), &info) {
            Ok(transaction) => self.write(transaction.ops),
            Err(error) => self.violate("registration", error.to_string()),
        }
    }

    fn renew_lease(&mut self, node: usize) {
        let machine = &mut self.machines[node];
        let now = self.env.now();
        if machine.session.is_some() {
            machine.renewed_at = now;
        } else if now.since(machine.renewed_at) >= LEASE {
            let leased = machine.containers.values_mut().filter(|container| container.is_leased);
            leased.for_each(super::machine::Container::stop);
            if now.since(self.elected_at) >= LEASE && self.proposal.is_none() {
                self.controller.mark_node_down(machine.id);
            }
        }
    }

    fn receive(&mut self, node: usize) {
        let is_on_time = self.is_on_time();
        let machine = &mut self.machines[node];
        let Some(session) = &mut machine.session else { return };
        if (is_on_time && !self.is_delaying || session.inbox.is_none()) && session.revision != self.state.revision() {
            session.inbox = Some(Assignments::of(&self.state, machine.id));
            session.revision = self.state.revision();
        }
        if let Some(assignments) = session.inbox.take_if(|_| is_on_time) {
            machine.receive(assignments);
        }
    }

    pub(super) fn report_facts(&mut self, node: usize) {
        let is_on_time = self.is_on_time();
        let facts = self.facts(node);
        let (Some(session), Some(facts)) = (&mut self.machines[node].session, facts) else {
            return;
        };
        if (session.outbox.is_none() || !self.is_delaying) && session.facts != facts {
            session.outbox = Some(facts.clone());
            session.facts = facts;
        }
        if let Some(facts) = session.outbox.take_if(|_| is_on_time) {
            self.register(node, facts);
        }
    }

    fn report_replicas(&mut self, node: usize) {
        let machine = &self.machines[node];
        let containers = machine.containers.iter().filter(|_| machine.session.is_some());
        let reports = containers.filter_map(|(id, container)| {
            let report = match (container.desired, container.phase) {
                (Desired::Remove, Phase::Stopped) => Report::Removed,
                (_, phase) if phase <= self.state.replica(*id)?.observed.phase => return None,
                (_, phase) => Report::Observed(Box::new(Observed {
                    phase,
                    sequence: 1,
                    ready: phase == Phase::Running,
                    started_at: container.started_at.map(Into::into).unwrap_or_default(),
                    ..Observed::default()
                })),
            };
            gantry_leader::report(&self.state, machine.id, *id, report)
        });
        self.write(reports.collect());
    }

    fn act(&mut self, node: usize) {
        let machine = &mut self.machines[node];
        let actions = machine.agent.as_mut().map(|agent| agent.actions(machine.id));
        for (transfer, action) in actions.unwrap_or_default() {
            if !self.is_on_time() {
                continue;
            }
            if action == MoveAction::Replicate {
                self.raise_checkpoints(node, &transfer);
            }
            let served = self.served(&transfer, action);
            let machine = &mut self.machines[node];
            if (self.bug, action) == (Some(InjectedBug::DiscardStandby), MoveAction::Discard) {
                machine.disk.discard(&transfer);
            }
            let around = Surroundings {
                mounted: machine.mounted(),
                disk: &mut machine.disk,
                env: &self.env,
                served,
            };
            let Some(agent) = &mut machine.agent else { return };
            let outcome = match action != MoveAction::Replicate && std::mem::take(&mut machine.fails_next_action) {
                true => Err(Halt::Failed("injected".to_string())),
                false => agent.perform(&transfer, action, around),
            };
            match &outcome {
                Ok(()) | Err(Halt::Waiting) => {}
                Err(Halt::Failed(reason)) => agent.fail(&transfer, action, reason.clone()),
                Err(Halt::Crashed) => {
                    machine.stop_agent();
                    machine.switch_on();
                }
            }
            if !matches!(outcome, Err(Halt::Waiting)) {
                self.log(|| format!("n{node} {action:?} of {}: {outcome:?}", transfer.id));
            }
            self.check_effects(node);
            if matches!(outcome, Err(Halt::Crashed)) {
                self.is_active = true;
                return;
            }
        }
    }

    /// Has the source of a standby copy freeze its volumes, if it serves them.
    pub(super) fn raise_checkpoints(&mut self, target: usize, transfer: &Transfer) {
        if self.served(transfer, MoveAction::Replicate).is_some() {
            let complete = self.machines[target].disk.complete_copies(transfer);
            let source = &mut self.machines[Self::index(transfer.source)];
            source.disk.freeze_for_standby(transfer, &complete);
        }
    }

    /// Returns the volumes that the source of a transfer serves for an action.
    pub(super) fn served(&self, transfer: &Transfer, action: MoveAction) -> Option<Directories> {
        let source = &self.machines[Self::index(transfer.source)];
        let is_served = source.agent.as_ref()?.serves(transfer.id, action);
        is_served.then(|| source.disk.volumes_of(transfer))
    }

    /// Commits the controller's proposal, or has it make one. Returns whether there was any.
    fn lead(&mut self) -> bool {
        let now = self.env.now();
        let monotonic = DurationMs(now.0);
        if let Some(proposal) = self.proposal.take() {
            let outcome = self.commit(&proposal);
            self.controller.proposed(Ok(outcome), monotonic);
            return true;
        }
        let renewed_at = |node| self.machines[Self::index(node)].renewed_at.max(self.elected_at);
        let volatile = VolatileState {
            applied: &|_| u64::MAX,
            lease_deadline: &|node| DurationMs(renewed_at(node).after(LEASE).0),
        };
        self.controller.acknowledged();
        let mut ids = |service| self.env.replica_id().with_service_bits(service);
        self.proposal = self.controller.propose(Clocks { now, monotonic }, volatile, &mut ids);
        let violations = self
            .proposal
            .as_ref()
            .map(|previous| self.controller.invariant_violations(previous));
        if let Some(violation) = violations.unwrap_or_default().first() {
            self.violate("decision", format!("{violation:?}"));
        }
        self.is_active |= self.proposal.is_some();
        self.proposal.is_some()
    }

    /// Carries out the pending deletions, as the control plane does.
    pub(super) fn remove_deleted_volumes(&mut self) {
        for record in self.state.deleted_volumes().cloned().collect::<Vec<_>>() {
            let node = Self::index(record.node);
            let now = self.env.now();
            let transaction = match deletion::next_step(&self.state, &record) {
                Step::Cancel => deletion::cancel(&self.state, now, &record),
                Step::Finish => deletion::finish(&self.state, now, &record),
                Step::Remove if self.machines[node].agent.is_some() && self.is_on_time() => {
                    let names = self.machines[node].disk.copies.keys();
                    let names: Vec<String> = names.filter(|name| record.covers(name)).cloned().collect();
                    if !names.iter().all(|name| self.delete(node, name).is_some()) {
                        continue;
                    }
                    deletion::finish(&self.state, now, &record)
                }
                Step::Remove | Step::Wait => continue,
            };
            self.commit(&transaction);
        }
    }

    /// Has a node delete a volume. Returns the name of the deleted copy, unless the node refuses.
    pub(super) fn delete(&mut self, node: usize, volume: &str) -> Option<String> {
        let copy = self.machines[node].delete(volume, &self.env)?;
        self.log(|| format!("n{node} deletes {volume}"));
        if self.bug == Some(InjectedBug::NoRetention) {
            self.machines[node].disk.purge(&copy);
        }
        Some(copy)
    }

    fn purge_copies(&mut self) {
        // Each removal is decided on the stored state, which shows the earlier ones only after the next report.
        for copy in retention::expendable(&self.state, self.env.now()) {
            let node = Self::index(copy.node);
            if self.machines[Self::index(copy.successor)].agent.is_some() && self.machines[node].may_change(&copy.name)
            {
                self.machines[node].disk.purge(&copy.name);
                self.check_effects(node);
            }
        }
    }
}
