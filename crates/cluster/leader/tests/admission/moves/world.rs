//! The real controller, admission and state, with three modelled nodes. Every message is a step of its own, so it can be delayed.

use gantry_env::{Env, FreshIds};
use gantry_leader::admission::volume_moves::{self, MoveRequest};
use gantry_leader::{Clocks, Controller, NodeInfo, Report, VolatileState};
use gantry_model::object::{Availability, NodeFacts, Recovery};
use gantry_model::phase::{Desired, Exit, Observed, Phase};
use gantry_model::spec::{DataSpec, Mount, MountKind, ServiceSpec, VolumePolicy};
use gantry_model::volume_move::{CopyState, MoveAction, MovePhase, Origin};
use gantry_model::{ApiError, Bytes64, DurationMs, MoveId, NodeId, Timestamp};
use gantry_state::{Key, Op, Outcome, State, Transaction};

use super::machine::{Machine, Volumes};
use crate::{Cluster, application, name, spec};

pub const NODES: usize = 3;
const DATA: &str = "shop_data";
const LEASE: DurationMs = DurationMs::secs(10);

pub struct World {
    pub cluster: Cluster,
    pub machines: Vec<Machine>,
    /// The acknowledged writes. Each goes to all volumes.
    pub written: Vec<u32>,
    pub now: Timestamp,
    /// What a restore downloads.
    pub backup: Volumes,
    /// How often a standby copy or a backup has replaced the volumes.
    pub replacements: usize,
    volumes: Vec<String>,
    is_leased: bool,
    /// The node that is cut off, and when its lease expires.
    disconnected: Option<(usize, Timestamp)>,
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
        Self::with_policy(seed, &["data", "wal"], None)
    }

    pub fn with_policy(seed: u64, volumes: &[&str], policy: Option<VolumePolicy>) -> Self {
        let mut cluster = Cluster::new();
        let now = cluster.env.now();
        cluster.env = gantry_env::Seeded::new(seed, now);
        let mut services = [("db", mounting(volumes)), ("reader", mounting(&["data"]))];
        for (_, spec) in &mut services {
            spec.volume_policies = Vec::from_iter(policy.clone()).into();
        }
        let mut application = application(&services);
        let secret = DataSpec {
            content: Some(Bytes64(b"RESTIC_PASSWORD=test".to_vec())),
            shared_name: None,
            labels: Default::default(),
        };
        application.secrets.insert(name("restic"), secret);
        cluster.apply(&application);
        let mut world = Self {
            controller: Controller::begin(1, cluster.state.clone()),
            machines: (1..=NODES as u64).map(|id| Machine::new(NodeId(id))).collect(),
            written: Vec::new(),
            backup: Volumes::new(),
            replacements: 0,
            volumes: volumes.iter().map(|volume| format!("shop_{volume}")).collect(),
            is_leased: services[0].1.is_leased(),
            disconnected: None,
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
        self.state().volume(DATA).expect("a record").node.0 as usize - 1
    }

    /// The phase of the current or the latest move.
    pub fn phase(&self) -> Option<MovePhase> {
        self.state().move_of(DATA).map(|volume_move| volume_move.phase)
    }

    /// The number of replicas that the leader knows to be ready.
    pub fn running(&self) -> usize {
        self.state().replicas().filter(|replica| replica.is_ready()).count()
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
        let lease = self.disconnected.map(|(node, expiry)| (self.machines[node].id, expiry));
        if let Some((node, _)) = lease.filter(|(_, expiry)| *expiry <= self.now) {
            self.controller.mark_node_down(node);
        }
        let volatile = VolatileState {
            applied: &|_| u64::MAX,
            lease_deadline: &|id| DurationMs(lease.filter(|(node, _)| *node == id).map_or(u64::MAX, |(_, at)| at.0)),
        };
        let now = self.now;
        let env = &self.cluster.env;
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
            is_reconciled: false,
        });
        let suspended = gantry_leader::suspend_volumes(self.state(), self.now);
        self.write([suspended, vec![Op::put(cluster)]].concat());
        for node in 0..NODES {
            let state = &self.cluster.state;
            let machine = &mut self.machines[node];
            let is_known = |id| {
                state
                    .replica(id)
                    .is_some_and(|replica| replica.node == Some(machine.id))
            };
            machine.replicas.retain(|id, _| is_known(*id));
            let is_removed = |id, phase| phase > Phase::Assigned && !machine.replicas.contains_key(&id);
            let removed = state
                .replicas_on(machine.id)
                .filter(|replica| is_removed(replica.id, replica.observed.phase));
            let removed = removed.map(|replica| Op::Delete(Key::Replica(replica.id))).collect();
            machine.assigned = None;
            self.write(removed);
            self.report_facts(node);
        }
    }

    pub fn mark_down(&mut self, node: usize) {
        self.controller.mark_node_down(self.machines[node].id);
    }

    /// Cuts a node off, unless another is.
    pub fn disconnect(&mut self, node: usize) {
        self.disconnected.get_or_insert((node, self.now.after(LEASE)));
    }

    /// Lets the node register and receive its assignments again.
    pub fn reconnect(&mut self) {
        self.fence();
        if let Some((node, _)) = self.disconnected.take() {
            self.report_facts(node);
            self.receive(node);
        }
    }

    fn is_disconnected(&self, node: usize) -> bool {
        self.disconnected.is_some_and(|(other, _)| other == node)
    }

    /// Stops leased replicas as late as their node may.
    fn fence(&mut self) {
        let shutdown = spec().shutdown_time();
        if let Some((node, _)) = self
            .disconnected
            .filter(|(_, at)| self.is_leased && at.after(shutdown) <= self.now)
        {
            self.machines[node].stop_replicas();
        }
    }

    pub fn set_availability(&mut self, node: usize, availability: Availability) {
        let mut node = self.state().node(self.machines[node].id).expect("registered").clone();
        node.availability = availability;
        self.write(vec![Op::put(node)]);
    }

    /// Admits a move, without committing it.
    pub fn admit_move(&self, target: usize) -> Result<Transaction, ApiError> {
        let request = MoveRequest {
            key: DATA.to_string(),
            target: self.machines[target].id,
            rate_limit: None,
        };
        let id = MoveId(self.cluster.env.random_u64());
        Ok(volume_moves::start(self.state(), self.now, id, &request)?.1.transaction)
    }

    /// Admits the cancellation of the latest move, without committing it.
    pub fn admit_cancel(&self) -> Option<Transaction> {
        let id = self.state().move_of(DATA)?.id();
        Some(volume_moves::cancel(self.state(), self.now, id).ok()?.transaction)
    }

    pub fn receive(&mut self, node: usize) {
        if self.is_disconnected(node) {
            return;
        }
        let state = &self.cluster.state;
        let machine = &mut self.machines[node];
        machine.assign(state.move_assignments(machine.id));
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
        if self.is_disconnected(node) {
            return;
        }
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
                conditions: machine.conditions.clone(),
                copies: machine.copies.clone(),
                fences: true,
                ..NodeFacts::default()
            },
        };
        let transaction = gantry_leader::register(self.state(), self.now, &info).expect("accepted");
        self.write(transaction.ops);
    }

    pub fn report_replicas(&mut self, node: usize) {
        if self.is_disconnected(node) {
            return;
        }
        let machine = &self.machines[node];
        // After any copy of this round.
        let exit = Exit {
            code: 0,
            oom_killed: false,
            oom_cause: None,
            vanished: false,
            at: self.now.after(DurationMs(1)),
        };
        let report = |(id, &(desired, phase))| {
            let observed = Observed {
                phase,
                last_exit: (phase == Phase::Stopped).then_some(exit).into(),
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
        let source = transfer.source.0 as usize - 1;
        let served = match transfer.origin {
            Origin::Backup | Origin::Adopted => Some(self.backup.clone()),
            _ if self.is_disconnected(source) || self.is_disconnected(node) => None,
            Origin::Source | Origin::Standby => self.machines[source].serve(transfer.id, *action),
        };
        let machine = &mut self.machines[node];
        let is_staged = machine
            .reports
            .get(&transfer.id)
            .is_some_and(|report| report.state == CopyState::Staged);
        match action {
            _ if is_failing => machine.fail(transfer),
            MoveAction::Replicate => machine.replicate(transfer, served, self.now),
            MoveAction::Activate if is_staged && transfer.origin != Origin::Source => {
                let kept = machine.staged[&transfer.id][DATA].clone();
                assert!(self.written.starts_with(&kept), "the copy is not a former state");
                self.written = kept;
                self.replacements += 1;
                machine.perform(transfer, *action, served);
            }
            _ => machine.perform(transfer, *action, served),
        }
    }

    /// Starts and stops the node's replicas. One that runs must find every acknowledged write, and adds one.
    pub fn run_replicas(&mut self, node: usize) {
        self.fence();
        let machine = &mut self.machines[node];
        let is_reserved = machine.is_reserved();
        for (desired, phase) in machine.replicas.values_mut() {
            if *desired >= Desired::Stop {
                *phase = Phase::Stopped;
            } else if *phase == Phase::Assigned && !is_reserved {
                *phase = Phase::Running;
            }
        }
        if machine.is_writing() {
            let next = (self.replacements << 20 | self.written.len()) as u32;
            for name in &self.volumes {
                let data = machine.volumes.entry(name.clone()).or_default();
                assert!(*data == self.written, "a replica on n{node} lacks writes to {name}");
                data.push(next);
            }
            self.written.push(next);
        }
    }

    /// Checks that at most one copy can be mounted, and that every write is in a copy that has the volume's name. A replaced
    /// volume stays on its former node until that returns, so afterwards only [`Self::run_replicas`] checks.
    pub fn check(&self) {
        for name in self
            .volumes
            .iter()
            .filter(|_| !self.written.is_empty() && self.replacements == 0)
        {
            let named = || {
                self.machines
                    .iter()
                    .filter(|machine| machine.volumes.contains_key(name))
            };
            assert!(
                named().filter(|machine| !machine.is_reserved()).count() <= 1,
                "{name} exists twice"
            );
            assert!(
                named().any(|machine| machine.volumes[name] == self.written),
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
        let moves = self.state().volume_moves();
        let replicas = self.state().replicas();
        panic!("stuck: {:?}\n{:?}", Vec::from_iter(moves), Vec::from_iter(replicas));
    }

    /// Whether all moves have ended and are forgotten, and both services run.
    pub fn is_settled(&self) -> bool {
        let is_clean =
            |machine: &Machine| machine.reports.is_empty() && machine.durable.is_empty() && machine.staged.is_empty();
        self.state()
            .volume_moves()
            .all(|volume_move| volume_move.phase.has_ended())
            && self.machines.iter().all(is_clean)
            && self.running() == 2
    }
}
