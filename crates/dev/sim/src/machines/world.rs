//! The production controller and scaler, with modelled agents and a modelled provider.

use std::collections::BTreeMap;

use gantry_env::{Env, FreshIds, Seeded};
use gantry_leader::tasks::machines::{self, Call, Inputs, Pool, Reply, Report, Scaler};
use gantry_leader::{Clocks, Controller, NodeInfo, VolatileState, admission};
use gantry_model::object::{IdentityRecord, NodeFacts, Role};
use gantry_model::phase::{Desired, Observed, Phase};
use gantry_model::spec::{Application, ServiceSpec};
use gantry_model::{ByteSize, DurationMs, MilliCpu, Name, NodeId, Timestamp, TokenId};
use gantry_state::{Key, Object, Op, Outcome, Precondition, State, Transaction};
use serde_json::json;

use crate::Violation;
use crate::data::project::{IMAGE, initial_objects};
use crate::models::cloud::{Cloud, FOREIGN, Instance, join_token};
use crate::rng::Rng;

const START: Timestamp = Timestamp(1_795_446_030_000);

/// It outlasts the latest effect of a provider, and the next list.
const QUIET: DurationMs = DurationMs::secs(180);
/// The time in which the longest backoff ends, and the machines join.
const SETTLE_MAX: DurationMs = DurationMs::secs(1500);

/// A mistake of the driver, to show that the checks detect it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// Agents are not asked for their data.
    NoInspection,
    /// A restore leaves the machines that were joining as they are.
    NoSuspension,
    /// The scaler forgets a write whose outcome is unknown.
    ForgetWrite,
}

/// A cluster and the account of its provider.
pub(super) struct World {
    pub(super) state: State,
    pub(super) env: Seeded,
    pub(super) rng: Rng,
    pub(super) cloud: Cloud,
    pub(super) pools: Vec<Pool>,
    pub(super) servers: Vec<String>,
    pub(super) report: Report,
    /// What new machines have, instead of what their pool describes.
    pub(super) actual_cpu: Option<MilliCpu>,
    /// Whether some writes of the scaler time out, and are committed just before its next one.
    pub(super) has_slow_writes: bool,
    /// The nodes that belong to no pool.
    pub(super) fixed: BTreeMap<NodeId, MilliCpu>,
    pub(super) violation: Option<Violation>,
    pub(super) bug: Option<Bug>,
    pub(super) is_verbose: bool,
    pub(super) slow_write: Option<Transaction>,
    inspections: Vec<NodeId>,
    controller: Controller,
    scaler: Scaler,
    term: u64,
}

impl World {
    pub(super) fn new(seed: u64, pools: &[&str]) -> Self {
        let common = "provider=/provider,memory=8g,idle=20s,join-timeout=40s,provider-timeout=10s";
        let pools = pools
            .iter()
            .map(|pool| format!("{pool},{common}").parse().expect("the pool is valid"));
        let mut world = Self {
            state: State::default(),
            env: Seeded::new(seed, START),
            rng: Rng::new(!seed),
            cloud: Cloud::default(),
            pools: pools.collect(),
            servers: Vec::new(),
            report: Report::default(),
            actual_cpu: None,
            has_slow_writes: false,
            // It keeps the image, and has no CPU to reserve.
            fixed: [(NodeId(1), MilliCpu::ZERO)].into(),
            violation: None,
            bug: None,
            is_verbose: false,
            slow_write: None,
            inspections: Vec::new(),
            controller: Controller::begin(1, State::default()),
            scaler: Scaler::default(),
            term: 1,
        };
        world.write(initial_objects(START));
        world.run(1);
        world
    }

    pub(super) fn violate(&mut self, invariant: &'static str, message: String) {
        let at = self.env.monotonic().0;
        self.violation.get_or_insert(Violation { at, invariant, message });
    }

    pub(super) fn log(&self, line: &dyn std::fmt::Debug) {
        if self.is_verbose {
            println!("{:>5} {line:?}", self.env.monotonic().0 / 1000);
        }
    }

    fn commit(&mut self, transaction: &Transaction) -> Outcome {
        let (outcome, changes) = self.state.apply(self.state.revision() + 1, self.term, transaction);
        self.controller.changed(self.state.clone(), &changes);
        for change in changes.iter().filter(|change| matches!(change.key, Key::Machine(_))) {
            self.log(&change.after);
        }
        outcome
    }

    pub(super) fn write(&mut self, ops: Vec<Op>) {
        if !ops.is_empty() {
            self.commit(&Transaction::new(self.env.now(), ops));
        }
    }

    /// Applies a project with one service of the same name.
    pub(super) fn apply(&mut self, name: &str, spec: ServiceSpec) {
        let name = Name::new(name).expect("the name is valid");
        let application = Application {
            namespace: name.clone(),
            services: [(name, spec)].into_iter().collect(),
            networks: Default::default(),
            volumes: Default::default(),
            configs: Default::default(),
            secrets: Default::default(),
            keep_replicas: Default::default(),
            unselected: Default::default(),
        };
        let decision = admission::apply(&self.state, &self.env, &application, false);
        self.commit(&decision.expect("the project is valid").transaction);
    }

    /// Starts a new term. The providers that are running continue, but their replies are lost.
    pub(super) fn elect(&mut self) {
        self.term += 1;
        self.controller = Controller::begin(self.term, self.state.clone());
        self.scaler = Scaler::default();
        self.cloud.replies.clear();
        self.inspections.clear();
        self.slow_write = None;
    }

    pub(super) fn restore(&mut self, backup: &State) {
        let now = self.env.now();
        let mut ops = Vec::from_iter(backup.tokens().map(|token| Op::Delete(Key::Token(token.id))));
        if self.bug != Some(Bug::NoSuspension) {
            ops.extend(machines::suspend(backup, now));
        }
        let revision = self.state.revision() + 1;
        self.state = backup.clone();
        self.state.apply(revision, self.term, &Transaction::new(now, ops));
        self.elect();
    }

    pub(super) fn run(&mut self, seconds: u64) {
        (0..seconds).for_each(|_| self.round(DurationMs::secs(1)));
    }

    /// Runs longer rounds until nothing is pending and nothing has been written for [`QUIET`]. Returns whether that has happened.
    pub(super) fn settle(&mut self) -> bool {
        let deadline = self.env.monotonic() + SETTLE_MAX;
        let mut changed_at = self.env.monotonic();
        while self.env.monotonic() < deadline && self.violation.is_none() {
            let revision = self.state.revision();
            self.round(DurationMs::secs(3));
            if self.state.revision() != revision || self.state.counts().replicas_pending > 0 {
                changed_at = self.env.monotonic();
            } else if self.env.monotonic() >= changed_at + QUIET {
                return true;
            }
        }
        false
    }

    fn round(&mut self, time: DurationMs) {
        self.env.advance(time);
        self.run_cloud();
        self.run_agents();
        self.run_controller();
        self.run_scaler();
    }

    fn run_cloud(&mut self) {
        for (name, instance) in self.cloud.advance(self.env.monotonic()) {
            if instance.has_data {
                self.violate("data", format!("{name} was deleted with its data"));
            }
        }
    }

    /// As in the control plane, a valid token yields one certificate, for the ID of its machine.
    fn enroll(&mut self, token: TokenId) -> Option<NodeId> {
        self.state
            .token(token)
            .filter(|record| self.env.now() < record.expires_at)?;
        let id = machines::machine_of_token(&self.state, token)?.id;
        if self.state.identity(&id.to_string()).is_some() {
            return None;
        }
        self.write(vec![Op::put(identity(id, None))]);
        Some(id)
    }

    fn run_agents(&mut self) {
        let now = self.env.monotonic();
        let mut agents = Vec::from_iter(self.fixed.iter().map(|(id, cpu)| (*id, format!("n{id}"), *cpu)));
        for (name, instance) in self.cloud.instances.clone() {
            if instance.is_cut_off || instance.is_rejected || instance.boots_at.is_none_or(|at| at > now) {
                continue;
            }
            match instance.identity {
                // A restored cluster refuses the identities that it has lost.
                Some(id) if self.state.identity(&id.to_string()).is_none() => {}
                Some(id) if self.state.is_revoked(&id.to_string()) => {
                    let rejected = Instance {
                        is_rejected: true,
                        ..instance
                    };
                    self.cloud.instances.insert(name, rejected);
                }
                Some(id) => agents.push((id, name, instance.cpu)),
                None => {
                    let identity = self.enroll(instance.token);
                    self.cloud.instances.insert(name, Instance { identity, ..instance });
                }
            }
        }
        for node in self.state.clone().nodes() {
            if agents.iter().all(|(id, ..)| *id != node.id) {
                self.controller.mark_node_down(node.id);
            }
        }
        for (id, name, cpu) in agents {
            self.run_agent(id, name, cpu);
        }
    }

    fn run_agent(&mut self, id: NodeId, name: String, cpu: MilliCpu) {
        if !self.state.is_ready(id) {
            let facts = NodeFacts {
                os: "linux".to_string(),
                arch: "amd64".to_string(),
                cpu,
                memory: ByteSize::mib(8192),
                ..NodeFacts::default()
            };
            let address = format!("{name}:7601");
            if let Ok(transaction) = gantry_leader::register(
                &self.state,
                self.env.now(),
                &NodeInfo {
                    id,
                    name,
                    address,
                    facts,
                },
            ) {
                self.commit(&transaction);
            }
        }
        let reports = self.state.replicas_on(id).filter_map(|replica| {
            let phase = if replica.desired >= Desired::Stop {
                Phase::Stopped
            } else {
                Phase::Running
            };
            let report = match replica.desired == Desired::Remove && replica.observed.phase.is_terminal() {
                true => gantry_leader::Report::Removed,
                false if phase <= replica.observed.phase => return None,
                false => gantry_leader::Report::Observed(Box::new(Observed {
                    phase,
                    sequence: replica.observed.sequence + 1,
                    ready: phase == Phase::Running,
                    at: self.env.now(),
                    ..Observed::default()
                })),
            };
            gantry_leader::report(&self.state, id, replica.id, report)
        });
        self.write(reports.collect());
    }

    fn run_controller(&mut self) {
        let clocks = Clocks {
            now: self.env.now(),
            monotonic: self.env.monotonic(),
        };
        for _ in 0..8 {
            let volatile = VolatileState {
                applied: &|_| u64::MAX,
                lease_deadline: &|_| DurationMs::ZERO,
            };
            self.controller.acknowledged();
            let mut ids = |service| self.env.replica_id().with_service_bits(service);
            let Some(proposal) = self.controller.propose(clocks, volatile, &mut ids) else {
                break;
            };
            let outcome = self.commit(&proposal);
            self.controller.proposed(Ok(outcome), clocks.monotonic);
        }
        // The collector of the control plane.
        let deleted = self.state.nodes().find(|node| node.metadata.deleted_at.is_some());
        if let Some(id) = deleted.map(|node| node.id) {
            self.write(self.removal(id));
        }
    }

    pub(super) fn removal(&self, id: NodeId) -> Vec<Op> {
        let mut ops = gantry_reconcile::remove_node(&self.state, id);
        ops.push(Op::put(identity(id, Some(self.env.now()))));
        ops
    }

    fn deliver_replies(&mut self) {
        let now = self.env.monotonic();
        for (_, call, reply) in self.cloud.replies.extract_if(.., |(at, ..)| *at <= now) {
            self.scaler.finish(call, reply, now);
        }
        for id in std::mem::take(&mut self.inspections) {
            let instance = self
                .cloud
                .instances
                .values()
                .find(|instance| instance.identity == Some(id));
            let is_clear = instance.is_some_and(|instance| !instance.is_cut_off && !instance.has_data);
            let reply = match is_clear || self.bug == Some(Bug::NoInspection) {
                true => Reply::Done(Vec::new()),
                false => Reply::Failed("it has data, or does not respond".to_string()),
            };
            self.scaler.finish(Call::Inspect(id), reply, now);
        }
    }

    fn run_scaler(&mut self) {
        self.deliver_replies();
        let state = self.state.clone();
        let inputs = Inputs {
            state: &state,
            pools: &self.pools,
            servers: &self.servers,
            env: &self.env,
        };
        let mut round = self.scaler.decide(inputs, &mut |_, ttl| join_token(inputs.env, ttl));
        let mut transaction = round.transaction.clone().requiring(Precondition::Term(self.term));
        transaction
            .ops
            .extend(round.retired.iter().flat_map(|id| self.removal(*id)));
        if let Some(earlier) = self.slow_write.take() {
            self.commit(&earlier);
        }
        if !transaction.ops.is_empty() {
            if self.has_slow_writes && self.rng.one_in(3) {
                self.delay(transaction);
                return;
            }
            if !matches!(self.commit(&transaction), Outcome::Committed { .. }) {
                return;
            }
            self.check_additions(&state, &transaction);
        }
        self.scaler.committed(&round, self.state.revision());
        self.report = std::mem::take(&mut round.report);
        round.calls.into_iter().for_each(|call| self.call(call));
    }

    fn delay(&mut self, mut transaction: Transaction) {
        if self.bug == Some(Bug::ForgetWrite) {
            for op in &mut transaction.ops {
                if let Op::Put(object) = op
                    && let Object::Machine(machine) = &mut **object
                    && self.state.machine(machine.id).is_none()
                {
                    machine.id = self.env.node_id();
                }
            }
        }
        self.slow_write = Some(transaction);
    }

    /// Checks that the machines which a write has added are needed. It applies while all replicas reserve one core.
    fn check_additions(&mut self, before: &State, transaction: &Transaction) {
        let is_addition = |op: &Op| {
            matches!(op, Op::Put(object) if matches!(&**object, Object::Machine(machine)
                if machine.phase.is_on_its_way() && before.machine(machine.id).is_none()))
        };
        let [pool] = &self.pools[..] else { return };
        if !transaction.ops.iter().any(is_addition) || pool.name.as_str() != "workers" {
            return;
        }
        let usable = self.state.machines().filter(|machine| {
            machine.phase.is_on_its_way() || before.node(machine.id).is_some_and(|node| node.is_schedulable())
        });
        let usable = usable.count() as u64;
        let replicas = before.replicas().filter(|replica| replica.is_active()).count() as u64;
        let needed = (replicas * 1000)
            .div_ceil(pool.template.cpu.0)
            .clamp(pool.min.into(), pool.max.into());
        if usable > needed {
            self.violate("fewest", format!("{usable} machines for {replicas} replicas"));
        }
    }

    fn call(&mut self, call: Call) {
        let now = self.env.monotonic();
        self.log(&call);
        match call {
            Call::List(_) => self.cloud.list(call, now, &mut self.rng),
            Call::Inspect(id) => self.inspections.push(id),
            Call::Create(id) => {
                let machine = self.state.machine(id).expect("a machine is stored before its creation");
                let token = *machine.tokens.last().expect("its token is stored too");
                let instance = Instance::new(token, self.actual_cpu.unwrap_or(machine.template.cpu));
                self.cloud
                    .change(call, (machine.name.clone(), Some(instance)), now, &mut self.rng);
            }
            Call::Delete(id) => {
                let name = self
                    .state
                    .machine(id)
                    .expect("a machine is stored until its deletion")
                    .name
                    .clone();
                if name == FOREIGN || self.state.node(id).is_some() || !self.state.is_revoked(&id.to_string()) {
                    self.violate("deletion", format!("{name} is foreign, has a node, or can still join"));
                }
                self.cloud.change(call, (name, None), now, &mut self.rng);
            }
        }
    }
}

/// Returns a service whose replicas each reserve this many cores.
pub(super) fn service(replicas: u32, cores: u64) -> ServiceSpec {
    let container =
        json!({ "name": "main", "spec": { "image": IMAGE }, "resources": { "cpu_reservation": cores * 1000 } });
    let spec = json!({
        "mode": { "replicated": { "replicas": replicas } }, "template": { "containers": [container] },
    });
    serde_json::from_value(spec).expect("the spec is valid")
}

pub(super) fn identity(id: NodeId, revoked_at: Option<Timestamp>) -> IdentityRecord {
    IdentityRecord {
        revoked_at,
        ..IdentityRecord::new(
            Role::Agent,
            &id.to_string(),
            "",
            START,
            START.after(DurationMs::secs(1 << 24)),
        )
    }
}
