//! A simulated machine: its containers, disk, data path and agent. The agent's workers drive the production lifecycle
//! state machines.

mod clients;
mod containers;
mod database;
mod images;
mod storage;
mod trials;
mod usage;
mod worker;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use gantry_leader::Report;
use gantry_lifecycle::{Action, AssignmentSet, Attempt, Event as LifecycleEvent, Machine, Update};
use gantry_model::assignment::{Assignment, ReplicaAssignment};
use gantry_model::object::{ClusterConfig, Slot};
use gantry_model::phase::{Exit, Observed};
use gantry_model::spec::Usage;
use gantry_model::{ByteSize, MilliCpu, NodeId, ReplicaId, ServiceId, Timestamp};

use crate::bugs::InjectedBug;
use crate::models::csi_machine::Machine as CsiMachine;
use crate::models::disk::Disk;
use crate::models::volume_agent::Agent as VolumeAgent;
use crate::rng::Rng;
use crate::script::{Host, SERVERS};
use crate::specs::{Behavior, MACHINE_CPU};
use crate::world::net::{AgentMessage, ConnectionId, ServerMessage};
use crate::world::{Event, World};
pub use clients::Client;
use clients::Policies;

/// Possible wall clock skews of nodes: none, a few seconds, or a time zone.
const SKEWS_MS: [i64; 8] = [0, 0, 0, 0, -3_000, 3_000, -3_600_000, 3_600_000];
/// Tick interval of an agent.
const TICK_MS: u64 = 100;
/// Heartbeat interval.
const HEARTBEAT_MS: u64 = 1_000;
/// Delay before a changed assignment set is saved to disk.
const SAVE_MS: u64 = 1_000;
/// Maximum clock drift in parts per thousand, ten times what the kernel allows.
const DRIFT_MAX: u64 = 5;
/// As in production, a rebooted machine falls back to its saved state if no leader responds for this long.
const SAVED_STATE_FALLBACK_MS: u64 = 20_000;
/// Time after which an agent without a response to its hello tries another server.
const DIAL_TIMEOUT_MS: u64 = 2_500;

/// The endpoints of each service.
pub type Routes = BTreeMap<ServiceId, BTreeSet<ReplicaId>>;

/// A replica and the index of one of its containers, init containers first.
pub type ContainerKey = (ReplicaId, usize);

/// A simulated machine.
pub struct Node {
    /// The node ID from its certificate.
    pub id: NodeId,
    /// The index of the node.
    pub number: usize,
    /// Whether the machine has stopped permanently.
    pub removed: bool,
    /// Incremented on every reboot.
    pub boot: u32,
    /// Incremented whenever the agent starts or crashes.
    pub incarnation: u32,
    /// The agent, while it is running.
    pub agent: Option<Agent>,
    /// Running and exited containers.
    pub containers: BTreeMap<ContainerKey, Container>,
    /// The main containers whose last run succeeded. A job does not repeat them after a reboot.
    pub completed: BTreeSet<ContainerKey>,
    /// The on-disk record of each replica.
    pub records: BTreeMap<ReplicaId, (ReplicaAssignment, Machine)>,
    /// The local volumes and their copies.
    pub(crate) disk: Disk,
    /// The part of its latest agent that reports and moves them.
    volume_agent: VolumeAgent,
    /// Its access to the CSI volume.
    pub(crate) csi: CsiMachine,
    /// Its name at the provider, if it belongs to the machine pool.
    pub pool_name: Option<String>,
    /// The assignment set on disk.
    pub saved: Vec<Assignment>,
    /// The routes in effect. They are kernel state and outlive the agent.
    pub routes: Routes,
    /// The demand policies in effect, which also outlive the agent.
    policies: Policies,
    /// The connections of clients, by frontend.
    pub clients: BTreeMap<ServiceId, Client>,
    /// Lease expiry, as recorded by the agent for shims and later agents. Lost on reboot.
    pub leased_until: u64,
    /// Clock drift in parts per thousand.
    drift: i64,
    /// Wall clock skew in milliseconds.
    pub skew: i64,
    /// Number of images that its agents have prepared.
    pub prepared_count: usize,
}

/// A container.
#[derive(Debug, Clone)]
pub struct Container {
    /// The start attempt.
    pub attempt: Attempt,
    /// Start time.
    pub started_at: Timestamp,
    /// The exit status, if it has exited.
    pub exit: Option<Exit>,
    /// The steps of this attempt that have happened.
    pub progress: Progress,
    /// Whether any attempt since the last boot has completed its post-start hooks and startup probe.
    pub has_started: bool,
    /// Whether it is neither an init container nor auxiliary.
    pub is_main: bool,
    behavior: Behavior,
    /// The service and slot of its replica.
    position: (ServiceId, Slot),
    /// How long it may outlive the node's lease, or `None` if it does not depend on the lease.
    fence_delay: Option<u64>,
    /// The local volumes of its replica.
    volumes: Vec<String>,
    /// Whether its replica has the CSI volume.
    uses_csi: bool,
}

/// The steps in the life of a container whose order is checked. One that the container does not have counts as done.
#[derive(Debug, Clone, Copy)]
pub struct Progress {
    /// The post-start hooks have succeeded.
    pub post_start: bool,
    /// The startup probe has succeeded.
    pub startup: bool,
    /// The pre-stop hooks have begun.
    pub pre_stop: bool,
}

/// The in-memory state of an agent.
pub struct Agent {
    set: AssignmentSet,
    workers: BTreeMap<ReplicaId, Worker>,
    fetches: Vec<images::Fetch>,
    connection: Option<ConnectionId>,
    /// Incremented for every session.
    epoch: u64,
    dialling_until: u64,
    next_server: usize,
    beat_at: u64,
    save_at: Option<u64>,
    observed: BTreeMap<ReplicaId, Observed>,
    removed: BTreeSet<ReplicaId>,
    unreported: BTreeSet<ReplicaId>,
    wanted: (u64, u64, Routes, Policies),
    applying: Option<(u64, u64, Routes, Policies)>,
    /// Whether the agent believes that the node holds its lease.
    has_lease: bool,
    /// The saved set, and the time at which to apply all of it unless a leader has sent one.
    held_back: Option<(u64, AssignmentSet)>,
}

/// The worker of one replica.
struct Worker {
    item: ReplicaAssignment,
    machine: Machine,
    queue: VecDeque<Action>,
    current: Option<u64>,
    background: BTreeSet<u64>,
    /// The containers whose exit it waits for.
    waits: BTreeSet<(usize, Attempt)>,
    unwanted: bool,
}

/// The completion of an operation that a worker waited for.
#[derive(Debug, Clone)]
pub enum WorkerEvent {
    /// The operation finished without a result.
    Done,
    /// The operation produced a lifecycle event.
    Lifecycle(LifecycleEvent),
    /// The process of the container with this index was created, during this boot.
    Launched(usize, Attempt, u32),
    /// The replica's record was written to disk.
    Saved,
    /// The replica's record was deleted.
    RecordDeleted,
    /// The containers were inspected after an agent restart.
    Inspected,
    /// The replica's network and root filesystems were released, and its containers are dead.
    Released(bool),
}

impl Node {
    pub(crate) fn new(number: usize, seed: u64) -> Self {
        // Use a separate RNG so that the seed's other random streams are unaffected.
        let mut rng = Rng::new(seed ^ 0xC10C ^ (number as u64) << 32);
        Self {
            leased_until: 0,
            prepared_count: 0,
            drift: rng.between(0, 2 * DRIFT_MAX) as i64 - DRIFT_MAX as i64,
            skew: rng.pick(&SKEWS_MS).unwrap_or(0),
            id: NodeId(0x100 + number as u64),
            number,
            removed: false,
            boot: 0,
            incarnation: 0,
            agent: None,
            containers: BTreeMap::new(),
            completed: BTreeSet::new(),
            records: BTreeMap::new(),
            disk: Disk::default(),
            volume_agent: VolumeAgent::default(),
            csi: CsiMachine::default(),
            pool_name: None,
            saved: Vec::new(),
            routes: Routes::new(),
            policies: Policies::new(),
            clients: BTreeMap::new(),
        }
    }

    /// Creates a machine of the pool.
    pub(crate) fn of_pool(number: usize, seed: u64, id: NodeId, name: String) -> Self {
        Self {
            id,
            pool_name: Some(name),
            ..Self::new(number, seed)
        }
    }

    pub(crate) fn name(&self) -> String {
        self.pool_name.clone().unwrap_or_else(|| format!("node{}", self.number))
    }

    pub(crate) const fn size(&self) -> Usage {
        let cpu = if self.pool_name.is_some() {
            MACHINE_CPU
        } else {
            MilliCpu::cores(4)
        };
        let memory = ByteSize::mib(4096);
        Usage { cpu, memory }
    }

    pub(crate) const fn is_removed(&self) -> bool {
        self.removed
    }

    /// Converts a duration on the node's drifting clock to simulated time.
    fn drifted(&self, ms: u64) -> u64 {
        ms.saturating_add_signed(ms as i64 * self.drift / 1_000)
    }

    /// Returns whether a main container of the replica is running.
    pub(crate) fn runs(&self, id: ReplicaId) -> bool {
        let mut own = self.containers.range((id, 0)..=(id, usize::MAX));
        own.any(|(_, container)| container.is_main && container.exit.is_none())
    }

    /// Returns the replica of each running container.
    pub fn running(&self) -> impl Iterator<Item = ReplicaId> + '_ {
        self.containers
            .iter()
            .filter(|(_, container)| container.exit.is_none())
            .map(|(key, _)| key.0)
    }
}

impl World {
    pub(crate) fn start_agent(&mut self, node: usize) {
        let machine = &mut self.nodes[node];
        if machine.removed || machine.agent.is_some() {
            return;
        }
        machine.incarnation += 1;
        let incarnation = machine.incarnation;
        let records: Vec<(ReplicaAssignment, Machine)> = machine.records.values().cloned().collect();
        let items = records.iter().map(|(item, _)| Assignment::Replica(item.clone()));
        let saved = AssignmentSet::from_saved(machine.saved.iter().cloned().chain(items).collect());
        // The kernel's routes are newer than the saved ones, unless the machine was rebooted.
        let is_first = machine.routes.is_empty() && !machine.saved.is_empty();
        let (set, held_back) = match self.bug {
            Some(InjectedBug::OldRoutes | InjectedBug::StaleBoot) => (saved, None),
            Some(_) | None if is_first => (
                saved.without_endpoints(),
                Some((self.now + SAVED_STATE_FALLBACK_MS, saved)),
            ),
            Some(_) | None => (saved, None),
        };
        let has_lease = self.now < machine.leased_until;
        machine.agent = Some(Agent {
            set,
            has_lease,
            held_back,
            workers: BTreeMap::new(),
            fetches: Vec::new(),
            connection: None,
            epoch: 0,
            dialling_until: 0,
            next_server: node % SERVERS,
            beat_at: 0,
            save_at: None,
            observed: BTreeMap::new(),
            removed: BTreeSet::new(),
            unreported: BTreeSet::new(),
            wanted: Default::default(),
            applying: None,
        });
        self.start_volume_agent(node);
        if is_first || (self.bug == Some(InjectedBug::OldRoutes) && !self.nodes[node].saved.is_empty()) {
            self.update_network(node);
        }
        for (item, machine) in records {
            self.recover(node, item, machine);
        }
        if !has_lease {
            self.fence(node);
        }
        let delay = self.rng.below(TICK_MS);
        self.schedule(delay, Event::AgentTick(node, incarnation));
    }

    pub(crate) fn crash_agent(&mut self, node: usize) {
        if self.nodes[node].agent.take().is_some() {
            self.nodes[node].incarnation += 1;
            self.break_node_connections(node);
        }
    }

    pub(crate) fn crash_node(&mut self, node: usize) {
        self.crash_agent(node);
        let machine = &mut self.nodes[node];
        machine.boot += 1;
        machine.containers.clear();
        machine.routes.clear();
        machine.policies.clear();
        machine.clients.clear();
        machine.leased_until = 0;
        machine.csi.can_write = false;
    }

    /// Stops a machine permanently.
    pub(crate) fn lose_machine(&mut self, node: usize) {
        self.nodes[node].removed = true;
        self.crash_node(node);
    }

    fn agent(&mut self, node: usize) -> Option<&mut Agent> {
        self.nodes[node].agent.as_mut()
    }

    fn worker(&mut self, node: usize, replica: ReplicaId) -> Option<&mut Worker> {
        self.agent(node)?.workers.get_mut(&replica)
    }

    pub(crate) fn agent_tick(&mut self, node: usize, incarnation: u32) {
        if self.nodes[node].incarnation != incarnation || self.nodes[node].agent.is_none() {
            return;
        }
        self.schedule(TICK_MS, Event::AgentTick(node, incarnation));
        self.check_lease(node);
        self.fall_back_to_saved_state(node);
        self.prepare_images(node);
        self.advance_clients(node);
        self.advance_storage(node);
        self.maintain_session(node, incarnation);
        self.flush(node);
        let now = self.now;
        let wall = self.node_wall(node);
        let Some(agent) = self.agent(node) else { return };
        if agent.save_at.is_some_and(|at| at <= now) {
            agent.save_at = None;
            let items = agent.set.items();
            self.nodes[node].saved = items;
        }
        let Some(agent) = self.agent(node) else { return };
        let due = agent.workers.iter().filter(|(_, worker)| {
            let idle = worker.current.is_none() && worker.queue.is_empty();
            idle && worker.machine.wake_at().is_some_and(|at| at <= wall)
        });
        let due: Vec<ReplicaId> = due.map(|(id, _)| *id).collect();
        due.into_iter()
            .for_each(|replica| self.worker_step(node, replica, LifecycleEvent::Tick));
    }

    fn maintain_session(&mut self, node: usize, incarnation: u32) {
        let now = self.now;
        let Some(agent) = self.agent(node) else { return };
        if let Some(connection) = agent.connection {
            if agent.beat_at <= now {
                agent.beat_at = now + HEARTBEAT_MS;
                let renew = agent.set.replicas().any(|replica| replica.spec.is_leased());
                self.send_up(connection, AgentMessage::Heartbeat(now, renew));
                let mut samples = self.measure(node);
                samples.extend(self.measure_demand(node));
                samples.extend(self.measure_trials(node));
                if !samples.is_empty() {
                    self.send_up(connection, AgentMessage::Metrics(samples));
                }
            }
            return;
        }
        if agent.dialling_until > now {
            return;
        }
        agent.dialling_until = now + DIAL_TIMEOUT_MS;
        let server = agent.next_server;
        agent.next_server = (server + 1) % SERVERS;
        if !self.is_cut(Host::Node(node), Host::Server(server)) {
            let delay = self.delay();
            self.schedule(delay, Event::Hello(node, incarnation, server, now));
        }
    }

    fn check_lease(&mut self, node: usize) {
        let is_expired = self.now >= self.nodes[node].leased_until;
        if is_expired && self.agent(node).is_some_and(|agent| agent.has_lease) {
            self.fence(node);
        }
    }

    /// Stops the replicas that must not run without a lease.
    fn fence(&mut self, node: usize) {
        let is_unfenced = self.bug == Some(InjectedBug::Unfenced);
        let Some(agent) = self.agent(node) else { return };
        agent.has_lease = false;
        let leased = agent
            .workers
            .iter()
            .filter(|(_, worker)| worker.item.spec.is_leased() && !is_unfenced);
        let leased: Vec<ReplicaId> = leased.map(|(id, _)| *id).collect();
        for id in leased {
            self.worker_step(node, id, LifecycleEvent::LeaseLost);
        }
    }

    /// Renews the lease from a confirmed heartbeat sent at `sent`. 0 means no confirmation.
    fn renew(&mut self, node: usize, sent: u64) {
        if sent == 0 {
            return;
        }
        let machine = &mut self.nodes[node];
        let until = sent + machine.drifted(ClusterConfig::default().lease.0);
        machine.leased_until = machine.leased_until.max(until);
    }

    /// Falls back to the saved assignment set if no leader has responded in time.
    fn fall_back_to_saved_state(&mut self, node: usize) {
        let now = self.now;
        let Some(agent) = self.agent(node) else { return };
        if agent.held_back.as_ref().is_some_and(|(at, _)| *at <= now)
            && let Some((_, saved)) = agent.held_back.take()
        {
            agent.set = saved;
            self.update_network(node);
        }
    }

    /// Models the shim killing a container after the lease expires, the last resort if the agent is down.
    pub(crate) fn enforce_lease(&mut self, node: usize, boot: u32, key: ContainerKey, attempt: Attempt) {
        let machine = &self.nodes[node];
        let container = machine
            .containers
            .get(&key)
            .filter(|container| container.attempt == attempt);
        let Some(fence_delay) = container
            .filter(|container| container.exit.is_none())
            .and_then(|container| container.fence_delay)
        else {
            return;
        };
        let due = machine.leased_until + machine.drifted(fence_delay);
        if machine.boot != boot || self.bug == Some(InjectedBug::Unfenced) {
            return;
        }
        if due > self.now {
            return self.schedule(due - self.now, Event::LeaseCheck(node, boot, key, attempt));
        }
        self.exit_container(node, boot, key, attempt, 137);
    }

    /// Handles a rejected session by retrying soon with the next server.
    pub(crate) fn on_session_rejected(&mut self, (node, incarnation): (usize, u32)) {
        let soon = self.now + self.rng.between(20, 400);
        if self.nodes[node].incarnation == incarnation
            && let Some(agent) = self.agent(node)
        {
            agent.dialling_until = agent.dialling_until.min(soon);
        }
    }

    pub(crate) fn disconnected(&mut self, (node, incarnation): (usize, u32), connection: ConnectionId) {
        if self.nodes[node].incarnation == incarnation
            && let Some(agent) = self.agent(node)
            && agent.connection == Some(connection)
        {
            agent.connection = None;
            // A volume is staged only with an assignment of the current session.
            self.nodes[node].csi.assigned = None;
        }
    }

    pub(crate) fn on_server_message(&mut self, id: ConnectionId, message: ServerMessage) {
        let known = self
            .connections
            .get(&id)
            .filter(|connection| !connection.closed_by_agent);
        let Some((node, incarnation)) = known.map(|connection| connection.node) else {
            return;
        };
        if self.nodes[node].incarnation != incarnation {
            return;
        }
        let now = self.now;
        let Some(agent) = self.agent(node) else { return };
        match message {
            ServerMessage::Welcome(hello) if agent.connection.is_none() => {
                agent.connection = Some(id);
                agent.epoch += 1;
                agent.beat_at = now;
                let digest = agent.set.begin_session();
                agent.unreported = agent.observed.keys().chain(&agent.removed).copied().collect();
                self.renew(node, hello);
                self.send_up(id, AgentMessage::Digest(digest));
            }
            ServerMessage::Welcome(_) => {}
            ServerMessage::Assignments(update, confirmed) if agent.connection == Some(id) => {
                self.renew(node, confirmed);
                self.apply_update(node, *update);
            }
            ServerMessage::Renewed(confirmed) if agent.connection == Some(id) => self.renew(node, confirmed),
            ServerMessage::Assignments(..) | ServerMessage::Renewed(_) => {}
        }
    }

    fn apply_update(&mut self, node: usize, update: Update) {
        let Some(agent) = self.agent(node) else { return };
        let delta = match agent.set.apply(update) {
            Ok(delta) => delta,
            Err(_) => {
                if let Some(connection) = agent.connection {
                    self.send_up(connection, AgentMessage::Resync);
                }
                return;
            }
        };
        let is_held = self.now < self.nodes[node].leased_until;
        if let Some(agent) = self.agent(node) {
            agent.held_back = None;
            agent.has_lease = is_held;
        }
        self.update_network(node);
        self.nodes[node].assign_storage();
        for id in delta.replicas_put {
            self.put(node, id);
        }
        if delta.complete {
            self.remove_unassigned(node);
        }
        for id in delta.replicas_removed {
            self.unwanted(node, id);
        }
        let save_at = self.now + SAVE_MS;
        let Some(agent) = self.agent(node) else { return };
        let set = &agent.set;
        agent.removed.retain(|id| set.replica(*id).is_some());
        agent.save_at.get_or_insert(save_at);
    }

    fn put(&mut self, node: usize, id: ReplicaId) {
        let Some(item) = self.agent(node).and_then(|agent| agent.set.replica(id).cloned()) else {
            return;
        };
        let desired = item.desired;
        let tasks = item.pod.as_ref().and_then(|pod| pod.member_tasks.as_deref());
        let tasks = gantry_lifecycle::MemberEvent::Tasks(tasks.cloned().unwrap_or_default());
        let is_fenced = item.spec.is_leased() && self.agent(node).is_some_and(|agent| !agent.has_lease);
        match self.worker(node, id) {
            Some(worker) => {
                worker.item.desired = desired;
                worker.unwanted = false;
            }
            None => self.spawn(node, item),
        }
        self.worker_step(node, id, LifecycleEvent::Membership(tasks));
        self.worker_step(node, id, LifecycleEvent::Desired(desired));
        if is_fenced && self.bug != Some(InjectedBug::Unfenced) {
            self.worker_step(node, id, LifecycleEvent::LeaseLost);
        }
    }

    fn unwanted(&mut self, node: usize, id: ReplicaId) {
        if let Some(worker) = self.worker(node, id) {
            worker.unwanted = true;
            self.worker_step(node, id, LifecycleEvent::Unassigned);
        }
    }

    fn remove_unassigned(&mut self, node: usize) {
        let incarnation = self.nodes[node].incarnation;
        let Some(agent) = self.agent(node) else { return };
        let unwanted = agent.workers.keys().filter(|id| agent.set.replica(**id).is_none());
        let unwanted: Vec<ReplicaId> = unwanted.copied().collect();
        unwanted.into_iter().for_each(|id| self.unwanted(node, id));
        let delay = self.rng.between(5, 50);
        self.schedule(delay, Event::CollectGarbage(node, incarnation));
    }

    /// Deletes containers and records that have no worker.
    pub(crate) fn collect_garbage(&mut self, node: usize, incarnation: u32) {
        if self.nodes[node].incarnation != incarnation {
            return;
        }
        let machine = &mut self.nodes[node];
        let Some(agent) = &machine.agent else { return };
        let workers = &agent.workers;
        machine.containers.retain(|(id, _), _| workers.contains_key(id));
        machine.records.retain(|id, _| workers.contains_key(id));
    }

    /// Sends pending status reports to the leader.
    fn flush(&mut self, node: usize) {
        let Some(agent) = self.agent(node) else { return };
        let Some(connection) = agent.connection else { return };
        let unreported = std::mem::take(&mut agent.unreported);
        let reports: Vec<(ReplicaId, Report)> = unreported
            .into_iter()
            .filter_map(|id| match agent.observed.get(&id) {
                Some(observed) => Some((id, Report::Observed(Box::new(observed.clone())))),
                None => agent.removed.contains(&id).then_some((id, Report::Removed)),
            })
            .collect();
        if !reports.is_empty() {
            self.send_up(connection, AgentMessage::Statuses(reports));
        }
    }

    fn update_network(&mut self, node: usize) {
        let Some(agent) = self.agent(node) else { return };
        let services = agent.set.services().iter();
        let routes: Routes = services
            .map(|(id, service)| (*id, service.endpoints.iter().map(|endpoint| endpoint.replica).collect()))
            .collect();
        let policies = agent.set.services().iter().filter_map(|(id, service)| {
            let policy = service.demand.as_deref().filter(|policy| policy.can_sleep)?;
            Some((*id, *policy))
        });
        agent.wanted = (agent.epoch, agent.set.number(), routes, policies.collect());
        self.apply_network(node);
    }

    fn apply_network(&mut self, node: usize) {
        let incarnation = self.nodes[node].incarnation;
        let Some(agent) = self.agent(node) else { return };
        if agent.applying.is_some() {
            return;
        }
        agent.applying = Some(agent.wanted.clone());
        let slow = if self.rng.one_in(20) { 400 } else { 20 };
        let delay = self.rng.between(2, slow);
        self.schedule(delay, Event::DatapathDone(node, incarnation));
    }

    pub(crate) fn datapath_done(&mut self, node: usize, incarnation: u32) {
        if self.nodes[node].incarnation != incarnation {
            return;
        }
        let Some(agent) = self.nodes[node].agent.as_mut() else {
            return;
        };
        let Some(applied) = agent.applying.take() else {
            return;
        };
        let again = agent.wanted != applied;
        let (epoch, number, routes, policies) = applied;
        let acknowledges = epoch == agent.epoch && number > 0;
        let connection = agent.connection;
        self.trace.log(self.now, || {
            format!("node {node} applied routes of set {number} in session {epoch}: {routes:?}")
        });
        self.check.check_routes(self.now, &self.nodes[node], &routes);
        self.nodes[node].routes = routes;
        self.nodes[node].policies = policies;
        if let Some(connection) = connection.filter(|_| acknowledges) {
            let demand = self.measure_demand(node);
            if !demand.is_empty() {
                self.send_up(connection, AgentMessage::Metrics(demand));
            }
            self.send_up(connection, AgentMessage::Applied(number));
        }
        if again {
            self.apply_network(node);
        }
    }
}

impl Worker {
    fn new(item: ReplicaAssignment, machine: Machine) -> Self {
        Self {
            item,
            machine,
            queue: VecDeque::new(),
            current: None,
            background: BTreeSet::new(),
            waits: BTreeSet::new(),
            unwanted: false,
        }
    }
}

impl Agent {
    /// Returns a human-readable description of a replica's worker.
    pub(crate) fn describe(&self, id: ReplicaId) -> String {
        let item = self.set.replica(id).map(|item| item.desired);
        self.workers.get(&id).map_or_else(
            || format!("none, item {item:?}"),
            |worker| {
                format!(
                    "{:?} {:?} {:?} {:?} item {item:?}",
                    worker.machine.state(),
                    worker.machine.desired(),
                    worker.queue,
                    worker.current
                )
            },
        )
    }
}
