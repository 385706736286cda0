//! A simulated server: its log, its applied state, and the leader's tasks while it is the leader.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use gantry_leader::dispatch::{Acknowledgements, Subscriptions};
use gantry_leader::{Clocks, Controller, Leases, OutcomeUnknown, TermStatus, VolatileState};
use gantry_model::event::EventKind;
use gantry_model::object::{ClusterConfig, NodeStatus};
use gantry_model::{DurationMs, NodeId, ReplicaId};
use gantry_state::{Change, Object, Op, Outcome, State, Transaction};

use crate::bugs;
use crate::models::csi_project;
use crate::script::{Feature, SERVERS, csi_setup};
use crate::specs;
use crate::world::check::UsageReports;
use crate::world::net::ConnectionId;
use crate::world::pool::ScalerTask;
use crate::world::raft::{Entry, LEASE_MS, LeaderProgress, Log, Message, Origin};
use crate::world::{Event, World};

/// Tick interval of a server, for Raft heartbeats, elections, leases and timers.
const TICK_MS: u64 = 100;
/// How long a leader keeps running without a quorum, as in production.
const GRACE_MS: u64 = 2_000;
/// How long a deposed leader keeps running with the `no-fence` bug.
const DEPOSED_MS: u64 = 6_000;
/// Number of entries between snapshots.
const SNAPSHOT_EVERY: u64 = 50;

/// A simulated server.
#[derive(Default)]
pub struct Server {
    /// Whether the server is running.
    pub up: bool,
    /// Incremented whenever the server starts or crashes.
    pub incarnation: u32,
    /// The latest known term. Persistent.
    pub term: u64,
    /// The log, including unsynced entries.
    pub log: Log,
    /// The part of the log that is on disk.
    pub synced: Log,
    /// Whether it has lost synced data, and has not yet asked the other servers for their logs.
    pub is_recovering: bool,
    /// The term and index that a candidate's log must reach, after such a loss.
    pub vote_floor: (u64, usize),
    /// The commit index.
    pub commit: usize,
    /// When the server last received a message from a leader, or voted.
    pub leader_seen_at: u64,
    /// The current election timeout.
    pub election_timeout: u64,
    /// The last known leader.
    pub leader_hint: Option<usize>,
    /// Send time of the append that the next response acknowledges.
    pub last_append_sent: Option<u64>,
    /// Replication progress, while this server is the Raft leader.
    pub progress: Option<LeaderProgress>,
    /// The applied state.
    pub state: State,
    /// The latest snapshot on disk. Most are never read, so it is encoded only then.
    pub snapshot: State,
    /// The leader's tasks, while they are running.
    pub leader: Option<Leader>,
    /// Wall clock skew in milliseconds.
    pub skew: i64,
}

/// The leader's tasks for one leadership tenure.
pub struct Leader {
    /// Identifies the tenure.
    pub tenure: u64,
    /// The production controller.
    pub controller: Controller,
    /// The production lease table.
    pub leases: Leases,
    /// The production acknowledgement table.
    pub acks: Acknowledgements,
    /// Changes that the controller has not received yet.
    pub feed: VecDeque<(State, Arc<Vec<Change>>)>,
    /// Changes that have not been fanned out to sessions yet.
    pub fanout_queue: VecDeque<(State, Arc<Vec<Change>>)>,
    /// The production mapping of changes to affected nodes.
    pub subscriptions: Subscriptions,
    /// The latest session of each node.
    pub node_sessions: BTreeMap<NodeId, ConnectionId>,
    /// Connections with a session.
    pub sessions: BTreeMap<ConnectionId, ()>,
    /// The last revision in which the garbage collectors found nothing to do.
    pub collected: u64,
    /// The production scaler of the machine pool.
    pub scaler: ScalerTask,
    /// The usage that nodes have reported, for the checks.
    pub usage: UsageReports,
    /// The Raft term.
    pub term: u64,
    /// When the server was deposed or lost its quorum.
    quorum_lost_at: Option<u64>,
}

impl Server {
    /// Returns whether a majority has responded within the leader lease.
    pub fn holds_lease(&self, own: usize, now: u64) -> bool {
        let Some(progress) = &self.progress else { return false };
        let fresh = |peer: &usize| *peer == own || progress.acked_at[*peer] + LEASE_MS > now;
        (0..SERVERS).filter(fresh).count() * 2 > SERVERS
    }
}

impl World {
    pub(crate) fn applied(&self, server: usize) -> usize {
        self.servers[server].state.revision() as usize
    }

    pub(crate) fn start_server(&mut self, server: usize) {
        let election_timeout = LEASE_MS + self.rng.between(100, 700);
        let now = self.now;
        let machine = &mut self.servers[server];
        machine.up = true;
        machine.incarnation += 1;
        machine.log = machine.synced.clone();
        machine.leader_seen_at = now;
        machine.election_timeout = election_timeout;
        machine.state = through_snapshot(&machine.snapshot);
        machine.commit = machine.state.revision() as usize;
        let incarnation = machine.incarnation;
        let delay = self.rng.below(TICK_MS);
        self.schedule(delay, Event::ServerTick(server, incarnation));
    }

    pub(crate) fn crash_server(&mut self, server: usize) {
        if !self.servers[server].up {
            return;
        }
        self.step_down(server);
        self.end_term(server);
        let machine = &mut self.servers[server];
        machine.up = false;
        machine.incarnation += 1;
        machine.leader_hint = None;
        machine.last_append_sent = None;
        self.break_server_connections(server);
    }

    pub(crate) fn server_tick(&mut self, server: usize, incarnation: u32) {
        if self.servers[server].incarnation != incarnation {
            return;
        }
        self.schedule(TICK_MS, Event::ServerTick(server, incarnation));
        if self.servers[server].progress.is_some() {
            self.replicate(server);
        } else if self.servers[server].is_recovering {
            self.recover_log(server);
        } else {
            self.campaign(server);
        }
        self.follow_leadership(server);
        self.expire_leases(server);
        self.collect_objects(server);
        self.attach_volumes(server);
        self.run_scaler(server);
        self.pump(server);
    }

    /// Starts or stops the leader's tasks according to the Raft role, which is polled only periodically.
    fn follow_leadership(&mut self, server: usize) {
        if self.servers[server].leader.is_some() && !self.term_continues(server) {
            self.end_term(server);
        }
        let machine = &self.servers[server];
        let ready = machine
            .progress
            .as_ref()
            .is_some_and(|progress| self.applied(server) >= progress.first);
        if machine.leader.is_none() && ready && machine.holds_lease(server, self.now) {
            self.begin_term(server);
        }
    }

    /// Returns whether the term continues. As in production, a leader survives a short loss of quorum.
    fn term_continues(&mut self, server: usize) -> bool {
        let now = self.now;
        let bug = self.bug;
        let machine = &mut self.servers[server];
        let lease = machine.holds_lease(server, now);
        let is_leader = machine.progress.is_some();
        let term = machine.term;
        let Some(leader) = &mut machine.leader else {
            return false;
        };
        let same = is_leader && leader.term == term;
        if same && lease {
            leader.quorum_lost_at = None;
            return true;
        }
        let since = *leader.quorum_lost_at.get_or_insert(now);
        match bug {
            Some(bugs::InjectedBug::NoFence) => now < since + DEPOSED_MS,
            Some(_) | None => same && now < since + GRACE_MS,
        }
    }

    fn begin_term(&mut self, server: usize) {
        let tenure = self.sequential_id();
        let deadline = DurationMs(self.now) + ClusterConfig::default().lease;
        let machine = &mut self.servers[server];
        let mut leases = Leases::default();
        leases.inherit(deadline);
        for node in machine.state.nodes().filter(|node| node.status == NodeStatus::Ready) {
            leases.extend(node.id, deadline);
        }
        let mut acks = Acknowledgements::default();
        acks.routed(machine.state.revision(), &BTreeSet::new());
        machine.leader = Some(Leader {
            tenure,
            controller: Controller::begin(machine.term, machine.state.clone()),
            leases,
            acks,
            feed: VecDeque::new(),
            fanout_queue: VecDeque::new(),
            subscriptions: Subscriptions::of(machine.state.clone()),
            node_sessions: BTreeMap::new(),
            sessions: BTreeMap::new(),
            collected: 0,
            scaler: ScalerTask::default(),
            usage: UsageReports::default(),
            term: machine.term,
            quorum_lost_at: None,
        });
        let term = machine.term;
        self.trace
            .log(self.now, || format!("server {server} leads in term {term}"));
        if self.servers[server].state.cluster().is_none() {
            self.bootstrap_cluster(server);
        }
    }

    fn bootstrap_cluster(&mut self, server: usize) {
        let at = self.wall(server);
        let mut ops = specs::initial_objects(self.start_time);
        if self.script.prepares_images {
            ops.extend(specs::tagged_image(
                specs::OTHER_IMAGE,
                specs::OTHER_DIGEST,
                self.start_time,
            ));
        }
        if self.script.has(Feature::Csi) {
            ops.extend([csi_setup(self.script.seed).driver(), csi_project::claim(None)]);
        }
        let write = Transaction::new(at, ops).requiring(gantry_state::Precondition::Absent(gantry_state::Key::Cluster));
        self.propose(server, Origin::Controller(0), write);
    }

    pub(crate) fn end_term(&mut self, server: usize) {
        if let Some(leader) = self.servers[server].leader.take() {
            for connection in leader.sessions.into_keys() {
                self.close(connection);
            }
        }
    }

    /// Applies the committed entries and publishes their changes.
    pub(crate) fn apply_committed(&mut self, server: usize) {
        while self.applied(server) < self.servers[server].commit {
            let index = self.applied(server) + 1;
            let Some(entry) = self.servers[server].log.get(index - 1).cloned() else {
                return;
            };
            let machine = &mut self.servers[server];
            let (outcome, changes) = match &entry.write {
                Some((_, write)) => {
                    let (outcome, changes) = match bugs::diverging(self.bug, server, write) {
                        Some(other) => machine.state.apply(index as u64, entry.term, &other),
                        None => machine.state.apply(index as u64, entry.term, write),
                    };
                    (Some(outcome), changes)
                }
                None => {
                    machine.state.skip(index as u64);
                    (None, Vec::new())
                }
            };
            if (index as u64).is_multiple_of(SNAPSHOT_EVERY) {
                machine.snapshot = machine.state.clone();
            }
            if index > self.check.committed() {
                self.trace.log(self.now, || {
                    describe(index, &entry, outcome.as_ref(), &self.servers[server].state)
                });
            }
            self.check.applied(
                self.now,
                index,
                &entry,
                &self.servers[server].state,
                &changes,
                &self.nodes,
            );
            self.stop_removed_machines(&changes);
            self.publish(server, changes);
            if let (Some(outcome), Some((id, _))) = (outcome, &entry.write) {
                self.respond(server, *id, outcome);
            }
        }
    }

    fn respond(&mut self, server: usize, id: u64, outcome: Outcome) {
        if self.servers[server].progress.is_none() {
            return;
        }
        match self.proposals.get(&id).map(|proposal| proposal.server.0) {
            Some(origin) if origin == server => {
                let delay = self.rng.below(3);
                self.schedule(delay, Event::ProposalOutcome(id, outcome));
            }
            Some(origin) => self.send_raft(server, origin, Message::ForwardResponse(id, outcome)),
            None => {}
        }
    }

    /// Stops the machines of removed nodes, as `gantry node rm --force` requires, even if the response to that command is lost.
    fn stop_removed_machines(&mut self, changes: &[Change]) {
        for change in changes {
            if let (Some(Object::Node(record)), None) = (change.before.as_deref(), &change.after)
                && let Some(node) = self.nodes.iter().position(|node| node.id == record.id && !node.removed)
            {
                self.lose_machine(node);
            }
        }
    }

    fn publish(&mut self, server: usize, changes: Vec<Change>) {
        let incarnation = self.servers[server].incarnation;
        let state = self.servers[server].state.clone();
        let Some(leader) = &mut self.servers[server].leader else {
            return;
        };
        let changes = Arc::new(changes);
        leader.feed.push_back((state.clone(), changes.clone()));
        leader.fanout_queue.push_back((state, changes));
        let delay = self.rng.below(4);
        self.schedule(delay, Event::ControllerFeed(server, incarnation));
        let delay = self.rng.below(4);
        self.schedule(delay, Event::FanoutFeed(server, incarnation));
    }

    pub(crate) fn install_snapshot(&mut self, from: usize, to: usize) {
        self.servers[to].state = through_snapshot(&self.servers[from].state);
        self.servers[to].snapshot = self.servers[from].state.clone();
        self.trace.log(self.now, || {
            format!("server {to} installed a snapshot from server {from}")
        });
    }

    pub(crate) fn controller_feed(&mut self, server: usize, incarnation: u32) {
        if self.servers[server].incarnation != incarnation {
            return;
        }
        let Some(leader) = &mut self.servers[server].leader else {
            return;
        };
        let newest = self.rng.one_in(100).then(|| leader.feed.drain(..).next_back());
        if let Some((state, _)) = newest.flatten() {
            leader.controller.resync(state);
        }
        while let Some((state, changes)) = leader.feed.pop_front() {
            leader.controller.changed(state, &changes);
        }
        self.pump(server);
    }

    fn expire_leases(&mut self, server: usize) {
        let now = DurationMs(self.now);
        let deadline = self.lease_deadline();
        let Some(leader) = &mut self.servers[server].leader else {
            return;
        };
        for node in leader.controller.take_arrived() {
            if self.bug != Some(bugs::InjectedBug::NoLease) {
                leader.leases.grant(node, deadline);
            }
        }
        for node in leader.leases.take_expired(now) {
            if leader.controller.mark_node_down(node) {
                self.trace.log(self.now, || format!("lease of {node} expired"));
            }
        }
    }

    /// Runs the controller and proposes its next transaction.
    pub(crate) fn pump(&mut self, server: usize) {
        if let Some((tenure, write)) = self.next_transaction(server, None) {
            self.propose(server, Origin::Controller(tenure), write);
        }
    }

    /// Returns the controller's tenure and next transaction, optionally combined with a client's write.
    pub(crate) fn next_transaction(
        &mut self,
        server: usize,
        client_write: Option<(&Transaction, u64)>,
    ) -> Option<(u64, Transaction)> {
        let clocks = Clocks {
            now: self.wall(server),
            monotonic: DurationMs(self.now),
        };
        let bug = self.bug;
        let mut rng = crate::rng::Rng::new(self.rng.next_u64());
        let leader = self.servers[server].leader.as_mut()?;
        let acks = &leader.acks;
        let leases = &leader.leases;
        let volatile = VolatileState {
            applied: &|node| match bug {
                Some(bugs::InjectedBug::AckEarly) => u64::MAX,
                Some(_) | None => acks.revision(node),
            },
            lease_deadline: &|node| leases.granted_until(node),
        };
        let mut ids = |service| ReplicaId(rng.next_u64() | 1 << 63).with_service_bits(service);
        let mut write = match client_write {
            Some(write) => leader.controller.schedule_inline(write, clocks, volatile, &mut ids)?,
            None => leader.controller.propose(clocks, volatile, &mut ids)?,
        };
        // The controller quarantines services after panics and invalid specs. Here, either is a bug.
        for op in &write.ops {
            let is_quarantine = matches!(op, Op::Record(event) if event.kind == EventKind::Quarantined);
            assert!(!is_quarantine, "a valid service was quarantined: {op:?}");
        }
        bugs::corrupt(bug, &mut write, leader.controller.state());
        for violation in leader.controller.invariant_violations(&write) {
            // The run ends before the trace shows the entry.
            let message = format!(
                "{}, by: {}",
                violation.message,
                describe_ops(&write, leader.controller.state())
            );
            self.check.violation(self.now, violation.invariant, message);
        }
        self.check
            .check_targets(self.now, leader.controller.state(), &write, &mut leader.usage);
        Some((leader.tenure, write))
    }

    pub(crate) fn on_controller_outcome(&mut self, server: usize, tenure: u64, outcome: Option<Outcome>) {
        let now = DurationMs(self.now);
        let Some(leader) = &mut self.servers[server].leader else {
            return;
        };
        if leader.tenure != tenure {
            return;
        }
        let verdict = leader.controller.proposed(outcome.ok_or(OutcomeUnknown), now);
        if verdict == TermStatus::TermEnded {
            return self.end_term(server);
        }
        self.pump(server);
    }
}

/// Encodes and decodes a state, which rebuilds its indexes.
fn through_snapshot(state: &State) -> State {
    let bytes = rmp_serde::to_vec_named(state).expect("state is serializable");
    rmp_serde::from_slice(&bytes).expect("snapshot is valid")
}

/// Returns a human-readable description of an entry. `state` is the state after the entry.
fn describe(index: usize, entry: &Entry, outcome: Option<&Outcome>, state: &State) -> String {
    let Some((id, write)) = &entry.write else {
        return format!("entry {index} of term {}: blank", entry.term);
    };
    let rejected = match outcome {
        Some(Outcome::Rejected(rejection)) => format!(" rejected, {rejection};"),
        Some(Outcome::Committed { .. }) | None => String::new(),
    };
    format!(
        "entry {index} of term {} ({id}):{rejected} {}",
        entry.term,
        describe_ops(write, state)
    )
}

fn describe_ops(write: &Transaction, state: &State) -> String {
    let ops: Vec<String> = write.ops.iter().map(|op| describe_op(op, state)).collect();
    ops.join("; ")
}

fn describe_op(op: &Op, state: &State) -> String {
    let name = |id: &ReplicaId| {
        let known = state.replica(*id);
        known.map_or_else(
            || id.to_string(),
            |replica| format!("{id} ({} r{})", replica.name(), replica.revision),
        )
    };
    match op {
        Op::Put(object) => match object.as_ref() {
            Object::Replica(replica) => format!("put replica {}", name(&replica.id)),
            Object::Service(service) => format!("put {} with {:?}", service.object(), service.rollout),
            Object::Node(node) => format!("put node {} {} {}", node.name, node.status, node.availability),
            Object::Machine(machine) => format!("put machine {} {:?}", machine.id, machine.phase),
            Object::CsiAttachment(attachment) => {
                format!("put attachment to {} {:?}", attachment.node, attachment.phase)
            }
            Object::VolumeMove(record) => format!("put move {} of {:?} {}", record.id(), record.keys, record.phase),
            other => format!("put {}", other.key()),
        },
        Op::Delete(key) => format!("delete {key}"),
        Op::Assign { replica, node, .. } => format!("{} assigned to {node}", name(replica)),
        Op::SetDesiredState {
            replica,
            desired,
            reason,
        }
        | Op::EvictUnreachable {
            replica,
            desired,
            reason,
            ..
        } => format!("{} desired {desired:?} ({reason})", name(replica)),
        Op::Observe { replica, observed } => {
            let ready = if observed.ready { " and ready" } else { "" };
            format!("{} is {}{ready}", name(replica), observed.phase)
        }
        Op::Explain { replica, explanation } => {
            let why = explanation.as_ref().map(|explanation| explanation.summary.as_str());
            format!("{} pending: {why:?}", name(replica))
        }
        Op::Relocate { replica, request } => format!("{} is relocated: {request:?}", name(replica)),
        Op::ClearRelocation { replica } => format!("{} may move again", name(replica)),
        Op::SetMetadata { replica, metadata } => format!("{} has labels {:?}", name(replica), metadata.labels),
        Op::Transfer { replica, service, .. } => format!("{} moves to service {service}", name(replica)),
        Op::SetMemberTasks { replica, tasks } => format!("{} has the tasks {tasks:?}", name(replica)),
        Op::Prepare { replica, preparation } => format!("{} prepared: {preparation:?}", name(replica)),
        Op::MarkWatched { replica } => format!("{} marked as watched", name(replica)),
        Op::EnableTraffic { replica } => format!("traffic enabled for {}", name(replica)),
        Op::AddImageLocation { .. } | Op::RemoveImageLocation { .. } | Op::Audit(_) => format!("{op:?}"),
        Op::MarkNodeDown { node, .. } => format!("{node} is down"),
        Op::ResetFutureTimes => "future times are reset".to_string(),
        Op::Record(event) => format!("[{}: {}]", event.object, event.kind),
    }
}
