//! The real controller, admission and state, with three modelled nodes. Every message is a step of its own, so it can be delayed.

use gantry_env::{Env, FreshIds};
use gantry_leader::admission::volume_moves::{self, MoveRequest};
use gantry_leader::{Clocks, Controller, NodeInfo, Report, VolatileState};
use gantry_model::object::{Availability, NodeFacts, Recovery};
use gantry_model::phase::{Desired, Observed, Phase};
use gantry_model::spec::{Mount, MountKind, ServiceSpec};
use gantry_model::volume_move::MovePhase;
use gantry_model::{ApiError, DurationMs, MoveId, NodeId, Timestamp};
use gantry_state::{Key, Op, Outcome, State, Transaction};

use super::machine::Machine;
use crate::{Cluster, application, name, spec};

pub const NODES: usize = 3;
const VOLUMES: [&str; 2] = ["shop_data", "shop_wal"];

pub struct World {
    pub cluster: Cluster,
    pub machines: Vec<Machine>,
    /// The acknowledged writes. Each goes to all volumes.
    pub written: Vec<u32>,
    pub now: Timestamp,
    controller: Controller,
    term: u64,
    proposal: Option<Transaction>,
}

fn mounting(volumes: &[&str]) -> ServiceSpec {
    let mount = |volume: &&str| Mount {
        target: format!("/{volume}"),
        read_only: false,
        kind: MountKind::Volume {
            name: Some(name(volume)),
            node_name: None,
            no_copy: false,
            subpath: None,
            device: None,
        },
    };
    let mut spec = spec();
    spec.template.containers[0].spec.mounts = volumes.iter().map(mount).collect();
    spec
}

impl World {
    /// Starts two services that share a volume.
    pub fn new(seed: u64) -> Self {
        let mut cluster = Cluster::new();
        let now = cluster.env.now();
        cluster.env = gantry_env::Seeded::new(seed, now);
        let services = [("db", mounting(&["data", "wal"])), ("reader", mounting(&["data"]))];
        cluster.apply(&application(&services));
        let mut world = Self {
            controller: Controller::begin(1, cluster.state.clone()),
            machines: (1..=NODES as u64).map(|id| Machine::new(NodeId(id))).collect(),
            written: Vec::new(),
            term: 1,
            proposal: None,
            cluster,
            now,
        };
        world.run_until(|world| world.running() == 2 && !world.written.is_empty());
        world
    }

    pub const fn state(&self) -> &State {
        &self.cluster.state
    }

    pub fn random(&self, below: usize) -> usize {
        self.cluster.env.random_below(below as u64) as usize
    }

    /// The index of the node that the state binds the volumes to.
    pub fn home(&self) -> usize {
        self.state().volume(VOLUMES[0]).expect("a record").node.0 as usize - 1
    }

    /// The phase of the current or the latest move.
    pub fn phase(&self) -> Option<MovePhase> {
        self.state().move_of(VOLUMES[0]).map(|one| one.phase)
    }

    /// The number of replicas that the leader knows to be ready.
    pub fn running(&self) -> usize {
        self.state().replicas().filter(|one| one.is_ready()).count()
    }

    pub fn commit(&mut self, transaction: &Transaction) -> Outcome {
        let state = &mut self.cluster.state;
        let (outcome, changes) = state.apply(state.revision() + 1, self.term, transaction);
        self.controller.changed(state.clone(), &changes);
        outcome
    }

    pub fn write(&mut self, ops: Vec<Op>) {
        if !ops.is_empty() {
            self.commit(&Transaction::new(self.now, ops));
        }
    }

    /// Commits the controller's proposal, or has it make one.
    pub fn lead(&mut self) {
        let monotonic = DurationMs(self.now.0);
        if let Some(proposal) = self.proposal.take() {
            let outcome = self.commit(&proposal);
            self.controller.proposed(Ok(outcome), monotonic);
            return;
        }
        let volatile = VolatileState {
            applied: &|_| u64::MAX,
            lease_deadline: &|_| DurationMs(u64::MAX),
        };
        let (now, env) = (self.now, &self.cluster.env);
        self.controller.acknowledged();
        let mut ids = |service| env.replica_id().with_service_bits(service);
        self.proposal = self.controller.propose(Clocks { now, monotonic }, volatile, &mut ids);
        if let Some(proposal) = &self.proposal {
            assert_eq!(self.controller.invariant_violations(proposal), []);
        }
    }

    pub fn crash_leader(&mut self) {
        self.proposal = None;
        self.term += 1;
        self.controller = Controller::begin(self.term, self.state().clone());
    }

    /// Continues from a backup as a recovery does: replicas that it lacks are stopped, and all nodes register first.
    pub fn restore(&mut self, backup: State) {
        self.cluster.state = backup;
        self.crash_leader();
        let mut cluster = self.state().cluster().expect("initialized").clone();
        cluster.recovery = Some(Recovery {
            at: self.now,
            former_servers: Vec::new(),
            hold: None,
        });
        let suspended = gantry_leader::suspend_moves(self.state(), self.now);
        self.write([suspended, vec![Op::put(cluster)]].concat());
        for node in 0..NODES {
            let (state, machine) = (&self.cluster.state, &mut self.machines[node]);
            let is_known = |id| state.replica(id).is_some_and(|one| one.node == Some(machine.id));
            machine.replicas.retain(|id, _| is_known(*id));
            let is_removed = |id, phase| phase > Phase::Assigned && !machine.replicas.contains_key(&id);
            let removed = state
                .replicas_on(machine.id)
                .filter(|one| is_removed(one.id, one.observed.phase));
            let removed = removed.map(|one| Op::Delete(Key::Replica(one.id))).collect();
            machine.assigned = None;
            self.write(removed);
            self.report_facts(node);
        }
    }

    pub fn mark_down(&mut self, node: usize) {
        self.controller.mark_node_down(self.machines[node].id);
    }

    pub fn set_availability(&mut self, node: usize, availability: Availability) {
        let mut node = self.state().node(self.machines[node].id).expect("registered").clone();
        node.availability = availability;
        self.write(vec![Op::put(node)]);
    }

    /// Admits a move, without committing it.
    pub fn admit_move(&self, target: usize) -> Result<Transaction, ApiError> {
        let request = MoveRequest {
            key: VOLUMES[0].to_string(),
            target: self.machines[target].id,
            rate_limit: None,
        };
        let id = MoveId(self.cluster.env.random_u64());
        Ok(volume_moves::start(self.state(), self.now, id, &request)?.1.transaction)
    }

    /// Admits the cancellation of the latest move, without committing it.
    pub fn admit_cancel(&self) -> Option<Transaction> {
        let id = self.state().move_of(VOLUMES[0])?.id();
        Some(volume_moves::cancel(self.state(), self.now, id).ok()?.transaction)
    }

    pub fn receive(&mut self, node: usize) {
        let (state, machine) = (&self.cluster.state, &mut self.machines[node]);
        machine.assigned = Some(state.move_assignments(machine.id));
        machine.replicas.retain(|id, _| state.replica(*id).is_some());
        for replica in state.replicas_on(machine.id) {
            let own = machine
                .replicas
                .entry(replica.id)
                .or_insert((replica.desired, Phase::Assigned));
            own.0 = own.0.max(replica.desired);
        }
    }

    pub fn report_facts(&mut self, node: usize) {
        let machine = &self.machines[node];
        let info = NodeInfo {
            id: machine.id,
            name: format!("n{node}"),
            address: format!("192.0.2.{}:7601", node + 1),
            facts: NodeFacts {
                os: "linux".to_string(),
                arch: "amd64".to_string(),
                volumes: machine
                    .volumes
                    .keys()
                    .map(|name| (name.clone(), Timestamp(1)))
                    .collect(),
                volume_moves: machine.reports.values().cloned().collect(),
                ..NodeFacts::default()
            },
        };
        let transaction = gantry_leader::register(self.state(), self.now, &info).expect("accepted");
        self.write(transaction.ops);
    }

    pub fn report_replicas(&mut self, node: usize) {
        let machine = &self.machines[node];
        let report = |(id, &(desired, phase))| {
            let observed = Observed {
                phase,
                sequence: 1,
                ready: phase == Phase::Running,
                started_at: if phase == Phase::Running {
                    Timestamp(1).into()
                } else {
                    Default::default()
                },
                ..Observed::default()
            };
            let report = match (desired, phase) {
                (_, Phase::Assigned) => return None,
                (Desired::Remove, Phase::Stopped) => Report::Removed,
                _ => Report::Observed(Box::new(observed)),
            };
            gantry_leader::report(self.state(), machine.id, id, report)
        };
        let ops = machine
            .replicas
            .iter()
            .map(|(id, own)| (*id, own))
            .filter_map(report)
            .collect();
        self.write(ops);
    }

    /// Performs, or fails, a part of one of the node's actions.
    pub fn act(&mut self, node: usize, is_failing: bool) {
        let actions = self.machines[node].actions();
        let Some((transfer, action)) = actions.get(self.random(actions.len())) else {
            return;
        };
        let served = self.machines[transfer.source.0 as usize - 1].serve(transfer.id, *action);
        match is_failing {
            true => self.machines[node].fail(transfer),
            false => self.machines[node].perform(transfer, *action, served),
        }
    }

    /// Starts and stops the node's replicas. One that runs must find every acknowledged write, and adds one.
    pub fn run_replicas(&mut self, node: usize) {
        let machine = &mut self.machines[node];
        let is_reserved = machine.is_reserved();
        for (desired, phase) in machine.replicas.values_mut() {
            if *desired >= Desired::Stop {
                *phase = Phase::Stopped;
            } else if *phase == Phase::Assigned && !is_reserved {
                *phase = Phase::Running;
            }
        }
        if machine.replicas.values().any(|(_, phase)| *phase == Phase::Running) {
            let next = self.written.len() as u32;
            for name in VOLUMES {
                let data = machine.volumes.entry(name.to_string()).or_default();
                assert!(*data == self.written, "a replica on n{node} lacks writes to {name}");
                data.push(next);
            }
            self.written.push(next);
        }
    }

    /// Checks that at most one copy can be mounted, and that every write is in a copy that has the volume's name.
    pub fn check(&self) {
        for name in VOLUMES.into_iter().filter(|_| !self.written.is_empty()) {
            let named = || self.machines.iter().filter(|one| one.volumes.contains_key(name));
            assert!(
                named().filter(|one| !one.is_reserved()).count() <= 1,
                "{name} exists twice"
            );
            assert!(
                named().any(|one| one.volumes[name] == self.written),
                "{name} lacks writes"
            );
        }
    }

    /// Gives the leader and every node that is still a member one turn, without faults.
    pub fn round(&mut self) {
        self.now = self.now.after(DurationMs::secs(1));
        for node in 0..NODES {
            if !self.state().is_revoked(&self.machines[node].id.to_string()) {
                self.receive(node);
                self.act(node, false);
                self.run_replicas(node);
                self.report_facts(node);
                self.report_replicas(node);
            }
        }
        self.lead();
        self.lead();
        self.check();
    }

    pub fn run_until(&mut self, is_reached: impl Fn(&Self) -> bool) {
        for _ in 0..2_000 {
            if is_reached(self) {
                return;
            }
            self.round();
        }
        let (moves, replicas) = (self.state().volume_moves(), self.state().replicas());
        panic!("stuck: {:?}\n{:?}", Vec::from_iter(moves), Vec::from_iter(replicas));
    }

    /// Whether all moves have ended and are forgotten, and both services run.
    pub fn is_settled(&self) -> bool {
        let is_clean = |one: &Machine| one.reports.is_empty() && one.durable.is_empty() && one.staged.is_empty();
        self.state().volume_moves().all(|one| one.phase.has_ended())
            && self.machines.iter().all(is_clean)
            && self.running() == 2
    }
}
