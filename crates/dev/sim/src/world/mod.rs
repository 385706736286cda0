//! The simulated cluster: a time-ordered event queue and all simulated components.
//!
//! **Invariant:** a run depends only on its script: there is one queue and one RNG, and all maps are ordered.

mod attacher;
pub mod check;
pub mod client;
pub mod disks;
pub mod faults;
pub mod net;
pub mod node;
pub mod pool;
pub mod raft;
pub mod server;
mod stalls;
pub mod trace;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use gantry_lifecycle::Attempt;
use gantry_model::{ReplicaId, SessionId, Timestamp};
use gantry_state::Outcome;

use crate::bugs::InjectedBug;
use crate::rng::Rng;
use crate::script::{Feature, Host, NODES, SERVERS, SPARE_NODES, Script, ScriptAction};
use crate::world::check::Checker;
use crate::world::client::Task;
use crate::world::net::{Connection, ConnectionId};
use crate::world::node::{ContainerKey, Node, WorkerEvent};
use crate::world::pool::Provider;
use crate::world::raft::{Log, Message, Proposal, ProposalId};
use crate::world::server::Server;
use crate::world::trace::Trace;

/// Identifies a task of a client.
pub type TaskId = u64;

/// A scheduled event.
#[derive(Debug, Clone)]
pub enum Event {
    /// A step of the script.
    Step(usize),
    /// The fault of a step ends.
    FaultEnds(usize),
    /// All faults heal, or the repair phase starts.
    Heal,
    /// Checks for convergence.
    CheckConvergence,
    /// A server's timer fires.
    ServerTick(usize, u32),
    /// A message between servers arrives.
    Raft(usize, usize, Message),
    /// A server's disk has synced its log.
    Synced(usize, u32, Log),
    /// A proposal's outcome arrives.
    ProposalOutcome(ProposalId, Outcome),
    /// A proposal times out.
    ProposalTimeout(ProposalId),
    /// The leader's controller receives new changes.
    ControllerFeed(usize, u32),
    /// The leader fans new changes out to sessions.
    FanoutFeed(usize, u32),
    /// A session has pending changes to send.
    SessionFeed(ConnectionId),
    /// An agent's hello arrives at a server, with its send time.
    Hello(usize, u32, usize, u64),
    /// The next message of a connection arrives. True means from agent to server.
    Delivered(ConnectionId, bool),
    /// One side detects that a connection is closed. True means the server side.
    CloseDetected(ConnectionId, bool),
    /// An agent's timer fires.
    AgentTick(usize, u32),
    /// An agent starts.
    AgentStarts(usize),
    /// An operation that a worker waited for completes.
    Worker(usize, u32, ReplicaId, u64, WorkerEvent),
    /// A container exits.
    ContainerExits(usize, u32, ContainerKey, Attempt, i32),
    /// A shim checks whether its container has outlived the node's lease.
    LeaseCheck(usize, u32, ContainerKey, Attempt),
    /// A node's data path update completes.
    DatapathDone(usize, u32),
    /// An agent collects orphaned containers and records.
    CollectGarbage(usize, u32),
    /// A task makes its next attempt.
    Task(TaskId),
    /// The provider of the machine pool carries out what is due.
    ProviderTick,
}

struct Queued {
    at: u64,
    order: u64,
    /// Boxed, because the heap moves its elements.
    event: Box<Event>,
}

impl PartialEq for Queued {
    fn eq(&self, other: &Self) -> bool {
        (self.at, self.order) == (other.at, other.order)
    }
}
impl Eq for Queued {}
impl PartialOrd for Queued {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for Queued {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.order).cmp(&(other.at, other.order))
    }
}

/// The state of the whole simulation.
pub struct World {
    pub(crate) script: Script,
    pub(crate) bug: Option<InjectedBug>,
    /// The wall clock time at the start.
    pub(crate) start_time: Timestamp,
    /// Milliseconds since the start.
    pub(crate) now: u64,
    pub(crate) rng: Rng,
    queue: BinaryHeap<Reverse<Queued>>,
    queued: u64,
    pub(crate) servers: Vec<Server>,
    pub(crate) nodes: Vec<Node>,
    pub(crate) provider: Provider,
    pub(crate) connections: BTreeMap<ConnectionId, Connection>,
    pub(crate) proposals: BTreeMap<ProposalId, Proposal>,
    pub(crate) tasks: BTreeMap<TaskId, Task>,
    /// Active faults, by the index of their step.
    pub(crate) faults: BTreeMap<usize, crate::script::Fault>,
    /// The snapshots that active faults restore when they end.
    pub(crate) disk_snapshots: BTreeMap<usize, disks::DiskSnapshot>,
    /// The events of stalled servers, oldest first.
    deferred: Vec<stalls::Deferred>,
    pub(crate) healed: bool,
    pub(crate) check: Checker,
    pub(crate) trace: Trace,
    next_id: u64,
}

impl World {
    /// Creates a cluster in its initial state.
    #[must_use]
    pub fn new(script: Script, bug: Option<InjectedBug>, trace: Trace) -> Self {
        let mut world = Self {
            start_time: script.start_time(),
            now: 0,
            rng: Rng::new(script.seed),
            queue: BinaryHeap::new(),
            queued: 0,
            servers: (0..SERVERS).map(|_| Server::default()).collect(),
            nodes: (0..NODES + SPARE_NODES)
                .map(|number| Node::new(number, script.seed))
                .collect(),
            provider: Provider::new(script.seed),
            connections: BTreeMap::new(),
            proposals: BTreeMap::new(),
            tasks: BTreeMap::new(),
            faults: BTreeMap::new(),
            disk_snapshots: BTreeMap::new(),
            deferred: Vec::new(),
            healed: false,
            check: Checker::default(),
            trace,
            next_id: 0,
            script,
            bug,
        };
        world.begin();
        world
    }

    fn begin(&mut self) {
        for server in 0..SERVERS {
            self.start_server(server);
        }
        for node in 0..NODES {
            let delay = self.rng.between(500, 1_200);
            self.schedule(delay, Event::AgentStarts(node));
        }
        for index in 0..self.script.steps.len() {
            let at = self.script.steps[index].at;
            self.schedule(at, Event::Step(index));
        }
        if self.script.has(Feature::Pools) {
            self.provider_tick();
        }
        self.schedule(crate::script::FAULT_PHASE_MS + 1_000, Event::Heal);
    }

    /// Schedules an event after `delay` milliseconds.
    pub(crate) fn schedule(&mut self, delay: u64, event: Event) {
        self.queued += 1;
        self.queue.push(Reverse(Queued {
            at: self.now + delay,
            order: self.queued,
            event: Box::new(event),
        }));
    }

    /// Processes the next event. Returns false if the queue is empty or the run has finished.
    pub fn process_next_event(&mut self) -> bool {
        if self.check.is_finished() {
            return false;
        }
        let Some(Reverse(next)) = self.queue.pop() else {
            return false;
        };
        self.now = next.at;
        if let Some(event) = self.unless_stalled(*next.event) {
            self.trace.event(self.now, &event);
            self.dispatch(event);
        }
        true
    }

    fn dispatch(&mut self, event: Event) {
        match event {
            Event::Step(index) => self.step(index),
            Event::FaultEnds(index) => self.end_fault(index),
            Event::Heal => self.heal(),
            Event::CheckConvergence => self.check_convergence(),
            Event::ServerTick(server, incarnation) => self.server_tick(server, incarnation),
            Event::Raft(from, to, message) => self.raft_message(from, to, message),
            Event::Synced(server, incarnation, log) => self.synced(server, incarnation, log),
            Event::ProposalOutcome(id, outcome) => self.finish_proposal(id, Some(outcome)),
            Event::ProposalTimeout(id) => self.finish_proposal(id, None),
            Event::ControllerFeed(server, incarnation) => self.controller_feed(server, incarnation),
            Event::FanoutFeed(server, incarnation) => self.fanout_feed(server, incarnation),
            Event::SessionFeed(connection) => self.session_feed(connection),
            Event::Hello(node, incarnation, server, since) => self.on_hello((node, incarnation), server, since),
            Event::Delivered(connection, up) => self.deliver(connection, up),
            Event::CloseDetected(connection, by_server) => self.on_close_detected(connection, by_server),
            Event::AgentTick(node, incarnation) => self.agent_tick(node, incarnation),
            Event::AgentStarts(node) => self.start_agent(node),
            Event::Worker(node, incarnation, replica, token, result) => {
                self.on_worker_event(node, incarnation, replica, token, result)
            }
            Event::ContainerExits(node, boot, key, attempt, code) => {
                self.exit_container(node, boot, key, attempt, code);
            }
            Event::LeaseCheck(node, boot, key, attempt) => self.enforce_lease(node, boot, key, attempt),
            Event::DatapathDone(node, incarnation) => self.datapath_done(node, incarnation),
            Event::CollectGarbage(node, incarnation) => self.collect_garbage(node, incarnation),
            Event::Task(id) => self.run_task(id),
            Event::ProviderTick => self.provider_tick(),
        }
    }

    fn step(&mut self, index: usize) {
        match self.script.steps[index].action.clone() {
            ScriptAction::Fault { fault, duration_ms } => {
                self.schedule(duration_ms, Event::FaultEnds(index));
                self.start_fault(index, fault);
            }
            ScriptAction::LoseMachine { node } => self.lose_machine(node),
            ScriptAction::Join { node } => {
                if !self.nodes[node].is_removed() && self.nodes[node].agent.is_none() {
                    self.start_agent(node);
                }
            }
            action => self.run_client_action(action),
        }
    }

    /// Returns a new random ID. IDs are large, so that nothing can depend on small values.
    pub(crate) fn random_id(&mut self) -> u64 {
        self.next_id += 1;
        self.rng.next_u64() | 1 << 63
    }

    /// Returns the next sequential ID.
    pub(crate) fn sequential_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    pub(crate) fn new_session_id(&mut self) -> SessionId {
        SessionId(self.random_id())
    }

    /// Returns a server's wall clock time, including its skew.
    pub(crate) fn wall(&self, server: usize) -> Timestamp {
        let skew = self.servers[server].skew;
        Timestamp((self.start_time.0 + self.now).saturating_add_signed(skew))
    }

    /// Returns a node's wall clock time, including its skew.
    pub(crate) fn node_wall(&self, node: usize) -> Timestamp {
        Timestamp((self.start_time.0 + self.now).saturating_add_signed(self.nodes[node].skew))
    }

    /// Returns whether messages from one host to another are currently blocked.
    pub(crate) fn is_cut(&self, from: Host, to: Host) -> bool {
        use crate::script::Fault;
        self.faults.values().any(|fault| match fault {
            Fault::Cut(source, two) => (*source, *two) == (from, to),
            Fault::Isolate(place) => from != to && (*place == from || *place == to),
            Fault::ServerDown(_)
            | Fault::NodeDown(_)
            | Fault::AgentDown(_)
            | Fault::Stall(_)
            | Fault::Loss(_)
            | Fault::Slow(_)
            | Fault::SlowDisk(..)
            | Fault::Skew(..)
            | Fault::LogDamage(..)
            | Fault::ServerRollback(_)
            | Fault::AgentFileDamage(_)
            | Fault::NodeRollback(_)
            | Fault::MemoryHog(..)
            | Fault::Provider(_) => false,
        })
    }

    /// Returns a random network delay under the active faults.
    pub(crate) fn delay(&mut self) -> u64 {
        let slow = self.faults.values().filter_map(|fault| match fault {
            crate::script::Fault::Slow(max_delay) => Some(*max_delay),
            _ => None,
        });
        let max_delay = slow.max().unwrap_or(0);
        1 + self.rng.below(4) + self.rng.below(max_delay + 1)
    }
}
