//! The production controller, with modelled agents and a modelled attacher.

use std::collections::BTreeMap;

use gantry_env::{Env, FreshIds, Seeded};
use gantry_leader::dispatch::csi_assignment;
use gantry_leader::{Clocks, Controller, NodeInfo, OutcomeUnknown, Report, VolatileState, admission};
use gantry_model::csi::{CsiAttachment, CsiFailure, CsiPhase, TAINT_OUT_OF_SERVICE};
use gantry_model::object::{Availability, ClusterConfig, LABEL_TAINT, Node, Recovery, Replica};
use gantry_model::phase::{Desired, Observed, Phase};
use gantry_model::{DurationMs, NodeId, Timestamp};
use gantry_reconcile::Target;
use gantry_state::{Key, Op, Outcome, State, Transaction};

use crate::Violation;
use crate::data::project::{IMAGE, initial_objects};
use crate::models::csi_machine::{Machine, Power};
use crate::models::csi_project::{Setup, claim};
use crate::rng::Rng;

pub(super) const NODES: u64 = 3;

const START: Timestamp = Timestamp(1_795_446_030_000);

/// In each round, every part takes one step.
const ROUNDS_PER_SECOND: u64 = 2;

/// A mistake of a modelled part, to show that the checks detect it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// A detach leaves a mount writable, although the driver is declared to fence.
    NoFencing,
    /// An agent drops its journal entry before the unstage has succeeded.
    EarlyRelease,
    /// A restore does not mark the nodes' reports as outdated.
    NoSuspension,
    /// An attachment is deleted although the detach has failed.
    ForgetDetach,
}

/// A cluster and its storage.
pub(super) struct World {
    pub(super) state: State,
    pub(super) rng: Rng,
    pub(super) machines: BTreeMap<NodeId, Machine>,
    /// Whether calls fail, messages are late, and the leader's writes are late or time out.
    pub(super) is_unreliable: bool,
    /// Whether every call to the driver's controller fails.
    pub(super) is_driver_down: bool,
    pub(super) violation: Option<Violation>,
    pub(super) bug: Option<Bug>,
    pub(super) is_verbose: bool,
    setup: Setup,
    env: Seeded,
    controller: Controller,
    /// A proposal that is committed in the next round, after the writes of the other parts.
    late_write: Option<Transaction>,
    term: u64,
}

impl World {
    /// Returns a cluster in which the service runs.
    pub(super) fn new(seed: u64, setup: Setup) -> Self {
        let mut world = Self {
            state: State::default(),
            rng: Rng::new(!seed),
            machines: (1..=NODES).map(|id| (NodeId(id), Machine::default())).collect(),
            is_unreliable: false,
            is_driver_down: false,
            violation: None,
            bug: None,
            is_verbose: false,
            setup,
            env: Seeded::new(seed, START),
            controller: Controller::begin(1, State::default()),
            late_write: None,
            term: 1,
        };
        world.write(initial_objects(START));
        world.write(vec![setup.driver(), claim(None)]);
        world.run(1);
        world.scale(1);
        world.run(10);
        world
    }

    pub(super) fn violate(&mut self, invariant: &'static str, message: String) {
        let at = self.env.monotonic().0;
        self.violation.get_or_insert(Violation { at, invariant, message });
    }

    pub(super) fn log(&self, line: &dyn std::fmt::Debug) {
        if self.is_verbose {
            println!("{:>7} {line:?}", self.env.monotonic().0);
        }
    }

    pub(super) fn writers(&self) -> Vec<NodeId> {
        let writing = self.machines.iter().filter(|(_, machine)| machine.can_write);
        writing.map(|(id, _)| *id).collect()
    }

    /// Whether nothing is attached or staged. A restore loses the disks that were attached but not staged.
    pub(super) fn is_clean(&self) -> bool {
        let is_restored = self.state.recovery().is_some();
        let mut machines = self.machines.values();
        self.state.csi_attachments().next().is_none()
            && machines.all(|machine| machine.journal.is_none() && (is_restored || !machine.has_disk))
    }

    /// Returns what `gantry explain` shows for the service.
    pub(super) fn explain(&self) -> String {
        let service = self.state.services().next().expect("the service exists");
        format!(
            "{:?}",
            gantry_reconcile::explain(&self.state, Target::Service(service.id))
        )
    }

    pub(super) fn machine(&mut self, id: NodeId) -> &mut Machine {
        self.machines.get_mut(&id).expect("the machine exists")
    }

    fn commit(&mut self, transaction: &Transaction) -> Outcome {
        let (outcome, changes) = self.state.apply(self.state.revision() + 1, self.term, transaction);
        self.controller.changed(self.state.clone(), &changes);
        for change in changes
            .iter()
            .filter(|change| matches!(change.key, Key::CsiAttachment(_)))
        {
            self.log(
                &change
                    .csi_attachments()
                    .map(|side| side.map(|attachment| (attachment.node, attachment.phase))),
            );
        }
        if self.state.recovery().is_none() && self.state.csi_attachments().count() > 1 {
            self.violate("attachments", "the volume has several attachments".to_string());
        }
        outcome
    }

    pub(super) fn write(&mut self, ops: Vec<Op>) {
        if !ops.is_empty() {
            self.commit(&Transaction::new(self.env.now(), ops));
        }
    }

    pub(super) fn scale(&mut self, replicas: u32) {
        let decision = admission::apply(&self.state, &self.env, &self.setup.manifest(IMAGE, replicas), false);
        self.commit(&decision.expect("the project is valid").transaction);
    }

    pub(super) fn edit_node(&mut self, id: NodeId, edit: impl FnOnce(&mut Node)) {
        let mut node = self.state.node(id).expect("the node has joined").clone();
        edit(&mut node);
        self.write(vec![Op::put(node)]);
    }

    pub(super) fn set_power(&mut self, id: NodeId, power: Power) {
        let machine = self.machine(id);
        machine.power = power;
        if power == Power::Off {
            machine.can_write = false;
            machine.assigned = None;
        }
    }

    /// Turns a machine off, and then asserts that.
    pub(super) fn take_out_of_service(&mut self, id: NodeId) {
        self.set_power(id, Power::Off);
        let key = format!("{LABEL_TAINT}{TAINT_OUT_OF_SERVICE}");
        self.edit_node(id, |node| {
            drop(node.labels.insert(key, "nodeshutdown:no_execute".to_string()))
        });
    }

    /// Ends a machine's fault, drain and taint.
    pub(super) fn repair(&mut self, id: NodeId) {
        self.edit_node(id, |node| {
            node.labels.clear();
            node.set_availability(Availability::Active);
        });
        self.set_power(id, Power::On);
    }

    /// Starts a new term.
    pub(super) fn elect(&mut self) {
        self.term += 1;
        self.controller = Controller::begin(self.term, self.state.clone());
        self.late_write = None;
    }

    pub(super) fn restore(&mut self, backup: &State) {
        let now = self.env.now();
        let mut cluster = backup.cluster().expect("the cluster is initialised").clone();
        cluster.recovery = Some(Recovery {
            at: now,
            former_servers: Vec::new(),
            hold: None,
            is_reconciled: false,
        });
        let mut ops = vec![Op::put(cluster)];
        if self.bug != Some(Bug::NoSuspension) {
            ops.extend(gantry_leader::suspend_volumes(backup, now));
        }
        let revision = self.state.revision() + 1;
        self.state = backup.clone();
        self.state.apply(revision, self.term, &Transaction::new(now, ops));
        self.elect();
        for machine in self.machines.values_mut() {
            machine.assigned = None;
        }
    }

    pub(super) fn run(&mut self, seconds: u64) {
        for _ in 0..seconds * ROUNDS_PER_SECOND {
            self.env.advance(DurationMs(1000 / ROUNDS_PER_SECOND));
            for id in (1..=NODES).map(NodeId) {
                self.run_machine(id);
                let writers = self.writers();
                if writers.len() > 1 {
                    self.violate("writers", format!("{writers:?} can write"));
                }
            }
            self.run_controller();
            for attachment in self.state.clone().csi_attachments() {
                self.run_attacher(attachment);
            }
        }
    }

    /// Runs for at most 20 minutes, until the goal is reached and nothing has been written for 20 s. Returns whether that has happened.
    pub(super) fn settle(&mut self, is_reached: impl Fn(&Self) -> bool) -> bool {
        for _ in 0..60 {
            let revision = self.state.revision();
            self.run(20);
            if self.state.revision() == revision && is_reached(self) {
                return true;
            }
        }
        false
    }

    fn has_fault(&mut self) -> bool {
        self.is_unreliable && self.rng.one_in(4)
    }

    fn run_machine(&mut self, id: NodeId) {
        let now = self.env.monotonic();
        let mut machine = self.machine(id).clone();
        if machine.lease_deadline <= now {
            machine.assigned = None;
            if machine.power != Power::On {
                self.controller.mark_node_down(id);
            }
            if self.setup.is_leased && matches!(machine.power, Power::On | Power::CutOff) {
                machine.unstage();
            }
        }
        if machine.power == Power::On {
            machine.lease_deadline = now + ClusterConfig::default().lease;
            self.register(&machine.info(id));
            self.run_agent(id, &mut machine);
        }
        self.machines.insert(id, machine);
    }

    pub(super) fn register(&mut self, info: &NodeInfo) {
        let transaction = gantry_leader::register(&self.state, self.env.now(), info).expect("the node is accepted");
        if !transaction.ops.is_empty() {
            self.commit(&transaction);
        }
    }

    /// Follows the assignment, which may be outdated. The exit of a replica is reported even if its volume is still staged.
    fn run_agent(&mut self, id: NodeId, machine: &mut Machine) {
        if !self.has_fault() {
            let assignment = self.state.node(id).and_then(|node| csi_assignment(&self.state, node));
            machine.assigned = assignment.unwrap_or_default().attachments.pop();
        }
        let is_needed = self
            .state
            .replicas_on(id)
            .any(|replica| replica.holds_resources() && replica.desired < Desired::Stop);
        if is_needed {
            machine.stage();
        } else if !self.has_fault() {
            machine.unstage();
        }
        if !is_needed && self.bug == Some(Bug::EarlyRelease) {
            machine.journal = None;
        }
        let reports = self.state.replicas_on(id).filter_map(|replica| {
            gantry_leader::report(
                &self.state,
                id,
                replica.id,
                next_report(replica, machine, self.env.now())?,
            )
        });
        let ops = reports.collect();
        self.write(ops);
    }

    fn run_controller(&mut self) {
        let clocks = Clocks {
            now: self.env.now(),
            monotonic: self.env.monotonic(),
        };
        if let Some(proposal) = self.late_write.take() {
            let outcome = self.commit(&proposal);
            let result = if self.has_fault() {
                Err(OutcomeUnknown)
            } else {
                Ok(outcome)
            };
            self.controller.proposed(result, clocks.monotonic);
        }
        for _ in 0..16 {
            let volatile = VolatileState {
                applied: &|_| u64::MAX,
                lease_deadline: &|id| self.machines[&id].lease_deadline,
            };
            self.controller.acknowledged();
            let mut ids = |service| self.env.replica_id().with_service_bits(service);
            match self.controller.propose(clocks, volatile, &mut ids) {
                Some(proposal) => self.submit(proposal),
                None if self.controller.has_more() => {}
                None => break,
            }
        }
    }

    fn submit(&mut self, proposal: Transaction) {
        if self.has_fault() {
            self.late_write = Some(proposal);
        } else {
            let outcome = self.commit(&proposal);
            self.controller.proposed(Ok(outcome), self.env.monotonic());
        }
    }

    /// Makes the controller's call for an attachment, and writes its result. A call that fails may have had its effect.
    fn run_attacher(&mut self, attachment: &CsiAttachment) {
        let (is_attach, call) = match attachment.phase {
            CsiPhase::Attaching => (true, "ControllerPublishVolume"),
            CsiPhase::Detaching => (false, "ControllerUnpublishVolume"),
            CsiPhase::Attached | CsiPhase::Releasing => return,
        };
        let has_effect = !self.is_driver_down && !self.has_fault();
        let has_succeeded = has_effect && !self.has_fault();
        if has_effect {
            let fences = self.setup.detach_fences && self.bug != Some(Bug::NoFencing);
            let machine = self.machine(attachment.node);
            machine.has_disk = is_attach;
            machine.can_write &= is_attach || !fences;
        }
        if !is_attach && (has_succeeded || self.bug == Some(Bug::ForgetDetach)) {
            return self.write(vec![Op::Delete(Key::CsiAttachment(attachment.key()))]);
        }
        let mut changed = attachment.clone();
        changed.failure = (!has_succeeded).then(|| CsiFailure {
            call: call.to_string(),
            message: "timed out".to_string(),
        });
        if has_succeeded {
            changed.phase = CsiPhase::Attached;
            changed.since = self.env.now();
        }
        if changed != *attachment {
            self.write(vec![Op::put(changed)]);
        }
    }
}

/// Returns what has changed about a replica, which is ready while its machine can write.
fn next_report(replica: &Replica, machine: &Machine, now: Timestamp) -> Option<Report> {
    let observed = &replica.observed;
    if observed.phase.is_terminal() {
        return (replica.desired == Desired::Remove).then_some(Report::Removed);
    }
    let (phase, ready) = match (replica.desired >= Desired::Stop, machine.can_write) {
        (true, _) => (Phase::Stopped, false),
        (false, true) => (Phase::Running, true),
        (false, false) => (observed.phase.max(Phase::Preparing), false),
    };
    let next = Observed {
        phase,
        ready,
        sequence: observed.sequence + 1,
        at: now,
        ..Observed::default()
    };
    ((phase, ready) != (observed.phase, observed.ready)).then(|| Report::Observed(Box::new(next)))
}
