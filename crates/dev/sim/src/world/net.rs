//! Simulated connections between agents and leaders. Delivery is ordered and reliable until a connection breaks, which
//! each side then detects after its own delay.
//!
//! The server side drives the production session. Messages in flight when a connection breaks, or when the node opens a
//! newer session, may still arrive.

use std::collections::{BTreeSet, VecDeque};

use gantry_leader::dispatch::AssignmentDelta;
use gantry_leader::{MetricSample, Report, Session, SessionUpdate, report};
use gantry_lifecycle::Update;
use gantry_model::assignment_digest::AssignmentDigest;
use gantry_model::object::ClusterConfig;
use gantry_model::{ApiError, DurationMs, NodeId, ReplicaId};

use crate::script::Host;
use crate::world::{Event, World};

/// Retransmission delay of a blocked message.
const RETRANSMIT_MS: u64 = 150;
/// Time after which a stalled connection breaks.
const STALL_TIMEOUT_MS: u64 = 4_000;

/// Identifies a connection.
pub type ConnectionId = u64;

/// A message from an agent.
#[derive(Debug, Clone)]
pub enum AgentMessage {
    /// A heartbeat with its send time, and whether the agent requests a lease confirmation.
    Heartbeat(u64, bool),
    /// Replica statuses.
    Statuses(Vec<(ReplicaId, Report)>),
    /// Replica resource usage.
    Metrics(Vec<MetricSample>),
    /// An assignment set has been applied.
    Applied(u64),
    /// A delta did not apply to the agent's current set.
    Resync,
    /// The digest of the set that the node has from a previous leader, if known.
    Digest(Option<AssignmentDigest>),
}

/// A message from a leader.
#[derive(Debug, Clone)]
pub enum ServerMessage {
    /// Opens the session. Carries the send time of the hello.
    Welcome(u64),
    /// Assignments, and the send time of the latest heartbeat.
    Assignments(Box<Update>, u64),
    /// Confirms the heartbeat sent at this time.
    Renewed(u64),
}

/// A connection between an agent and a server.
pub struct Connection {
    /// The node's number and its agent's incarnation.
    pub node: (usize, u32),
    /// The server's number, incarnation and leadership tenure.
    pub server: (usize, u32, u64),
    /// The server side of the session.
    pub session: Option<Session>,
    /// Send time of the latest heartbeat that the server has received.
    last_heartbeat: u64,
    up: VecDeque<(u64, AgentMessage)>,
    down: VecDeque<(u64, ServerMessage)>,
    /// Neither side can send any more.
    broken: bool,
    /// The agent has detected that the connection is closed.
    pub(crate) closed_by_agent: bool,
    stalled_since: [Option<u64>; 2],
}

impl Connection {
    pub(crate) fn new(node: (usize, u32), server: (usize, u32, u64), session: Session) -> Self {
        Self {
            node,
            server,
            session: Some(session),
            last_heartbeat: 0,
            up: VecDeque::new(),
            down: VecDeque::new(),
            broken: false,
            closed_by_agent: false,
            stalled_since: [None, None],
        }
    }
}

fn update(delta: AssignmentDelta) -> Box<Update> {
    Box::new(Update {
        applies_to: delta.applies_to,
        results_in: delta.results_in,
        kept: delta.kept,
        hashes: delta.hashes().collect(),
        put: delta
            .assignments()
            .map(|hashed| hashed.assignment.as_ref().clone())
            .collect(),
        change: delta.change.iter().map(|(change, _)| change.as_ref().clone()).collect(),
        remove: delta.remove,
    })
}

impl World {
    pub(crate) fn lease_deadline(&self) -> DurationMs {
        DurationMs(self.now) + ClusterConfig::default().lease
    }

    /// Opens the session of a registered node, if this server is still the leader.
    pub(crate) fn open_session(&mut self, node: (usize, u32), id: NodeId, server: (usize, u32, u64), hello: u64) {
        let deadline = self.lease_deadline();
        let session = self.new_session_id();
        let connection = self.sequential_id();
        // As in production, wait until assignment sets are computed from a state that includes the node.
        self.fan_out(server.0, false);
        let Some(leader) = self.servers[server.0]
            .leader
            .as_mut()
            .filter(|leader| leader.tenure == server.2)
        else {
            return self.on_session_rejected(node);
        };
        let session = Session::open(id, session, deadline, &mut leader.leases, &mut leader.acks).awaiting();
        leader.sessions.insert(connection, ());
        leader.node_sessions.insert(id, connection);
        self.connections
            .insert(connection, Connection::new(node, server, session));
        self.send_down(connection, ServerMessage::Welcome(hello));
    }

    fn assign(&mut self, id: ConnectionId, delta: AssignmentDelta) {
        let last_heartbeat = self.lease_start(id);
        self.send_down(id, ServerMessage::Assignments(update(delta), last_heartbeat));
    }

    /// As in production, a server without a quorum renews no leases.
    fn lease_start(&self, id: ConnectionId) -> u64 {
        let Some(connection) = self.connections.get(&id) else {
            return 0;
        };
        let server = connection.server.0;
        let is_leader = self.servers[server].holds_lease(server, self.now);
        if is_leader { connection.last_heartbeat } else { 0 }
    }

    pub(crate) fn send_up(&mut self, id: ConnectionId, message: AgentMessage) {
        let delay = self.delay();
        let at = self.now + delay;
        let Some(connection) = self.connections.get_mut(&id).filter(|connection| !connection.broken) else {
            return;
        };
        connection.up.push_back((at, message));
        self.schedule(delay, Event::Delivered(id, true));
    }

    pub(crate) fn send_down(&mut self, id: ConnectionId, message: ServerMessage) {
        let delay = self.delay();
        let at = self.now + delay;
        let Some(connection) = self.connections.get_mut(&id).filter(|connection| !connection.broken) else {
            return;
        };
        connection.down.push_back((at, message));
        self.schedule(delay, Event::Delivered(id, false));
    }

    /// Delivers the next due message in order, or retries later if the link is cut.
    pub(crate) fn deliver(&mut self, id: ConnectionId, up: bool) {
        let Some(connection) = self.connections.get(&id) else {
            return;
        };
        let server = Host::Server(connection.server.0);
        let node = Host::Node(connection.node.0);
        let (from, to) = if up { (node, server) } else { (server, node) };
        let waiting = if up {
            connection.up.front().map(|queued| queued.0)
        } else {
            connection.down.front().map(|queued| queued.0)
        };
        let Some(due) = waiting else { return };
        if due > self.now {
            // This event overtook the delivery of an earlier message, so wait until that one is due.
            return self.schedule(due - self.now, Event::Delivered(id, up));
        }
        if self.is_cut(from, to) {
            return self.stall(id, up);
        }
        let Some(connection) = self.connections.get_mut(&id) else {
            return;
        };
        connection.stalled_since[usize::from(up)] = None;
        if up {
            if let Some((_, message)) = connection.up.pop_front() {
                self.on_agent_message(id, message);
            }
        } else if let Some((_, message)) = connection.down.pop_front() {
            self.on_server_message(id, message);
        }
    }

    fn stall(&mut self, id: ConnectionId, up: bool) {
        let now = self.now;
        let Some(connection) = self.connections.get_mut(&id) else {
            return;
        };
        let since = *connection.stalled_since[usize::from(up)].get_or_insert(now);
        if now > since + STALL_TIMEOUT_MS {
            return self.break_connection(id);
        }
        self.schedule(RETRANSMIT_MS, Event::Delivered(id, up));
    }

    /// Closes the connection from the server side, for example on loss of leadership.
    pub(crate) fn close(&mut self, id: ConnectionId) {
        let Some(connection) = self.connections.get(&id).filter(|connection| !connection.broken) else {
            return;
        };
        if self.is_cut(Host::Server(connection.server.0), Host::Node(connection.node.0)) {
            return self.break_connection(id);
        }
        let delay = self.delay();
        self.schedule(delay, Event::CloseDetected(id, false));
        self.end_session(id);
    }

    /// Breaks the connection. Messages in flight may still arrive.
    pub(crate) fn break_connection(&mut self, id: ConnectionId) {
        let Some(connection) = self.connections.get_mut(&id).filter(|connection| !connection.broken) else {
            return;
        };
        connection.broken = true;
        let first = self.rng.between(1, 400);
        let second = first + self.rng.between(1, 3_000);
        let server_first = self.rng.one_in(2);
        self.schedule(first, Event::CloseDetected(id, server_first));
        self.schedule(second, Event::CloseDetected(id, !server_first));
    }

    pub(crate) fn break_server_connections(&mut self, server: usize) {
        let ids: Vec<ConnectionId> = self
            .connections
            .iter()
            .filter(|(_, connection)| connection.server.0 == server)
            .map(|(id, _)| *id)
            .collect();
        ids.into_iter().for_each(|id| self.break_connection(id));
    }

    pub(crate) fn break_node_connections(&mut self, node: usize) {
        let ids: Vec<ConnectionId> = self
            .connections
            .iter()
            .filter(|(_, connection)| connection.node.0 == node)
            .map(|(id, _)| *id)
            .collect();
        ids.into_iter().for_each(|id| self.break_connection(id));
    }

    /// Handles one side detecting that the connection is closed.
    pub(crate) fn on_close_detected(&mut self, id: ConnectionId, by_server: bool) {
        let Some(connection) = self.connections.get_mut(&id) else {
            return;
        };
        if by_server {
            self.end_session(id);
        } else {
            connection.closed_by_agent = true;
            let node = connection.node;
            self.disconnected(node, id);
        }
    }

    /// Closes the server side of the session.
    fn end_session(&mut self, id: ConnectionId) {
        let Some(connection) = self.connections.get_mut(&id) else {
            return;
        };
        let (server, _, tenure) = connection.server;
        let Some(session) = connection.session.take() else {
            return;
        };
        connection.broken = true;
        let Some(leader) = self.servers[server]
            .leader
            .as_mut()
            .filter(|leader| leader.tenure == tenure)
        else {
            return;
        };
        leader.sessions.remove(&id);
        let node = self.nodes[connection.node.0].id;
        if leader.node_sessions.get(&node) == Some(&id) {
            leader.node_sessions.remove(&node);
            leader.subscriptions.close(node);
        }
        session.close(&mut leader.leases, &mut leader.acks);
    }

    /// Wakes the sessions affected by pending changes. If `behind` is set, resynchronizes all sessions instead.
    pub(crate) fn fan_out(&mut self, server: usize, behind: bool) {
        let Some(leader) = &mut self.servers[server].leader else {
            return;
        };
        let mut affected = BTreeSet::new();
        if behind && let Some((state, _)) = leader.fanout_queue.drain(..).next_back() {
            let revision = state.revision();
            leader.subscriptions.resync(state);
            affected.extend(leader.node_sessions.keys().copied());
            leader.acks.routed(revision, &affected);
        }
        while let Some((state, changes)) = leader.fanout_queue.pop_front() {
            let revision = state.revision();
            let some = leader.subscriptions.changed(state, &changes);
            leader.acks.routed(revision, &some);
            affected.extend(some);
        }
        affected.extend(leader.subscriptions.announce_peers());
        leader.controller.acknowledged();
        let woken: Vec<ConnectionId> = affected
            .iter()
            .filter_map(|node| leader.node_sessions.get(node).copied())
            .collect();
        for connection in woken {
            let delay = self.rng.below(6);
            self.schedule(delay, Event::SessionFeed(connection));
        }
    }

    pub(crate) fn fanout_feed(&mut self, server: usize, incarnation: u32) {
        if self.servers[server].incarnation != incarnation {
            return;
        }
        let behind = self.rng.one_in(60);
        self.fan_out(server, behind);
        self.pump(server);
    }

    /// Sends the session's pending changes to its node.
    pub(crate) fn session_feed(&mut self, id: ConnectionId) {
        self.check_session(id);
        let Some(connection) = self.connections.get_mut(&id) else {
            return;
        };
        let (server, _, tenure) = connection.server;
        let Some(leader) = self.servers[server]
            .leader
            .as_mut()
            .filter(|leader| leader.tenure == tenure)
        else {
            return;
        };
        let Some(session) = connection.session.as_mut().filter(|session| !session.is_awaiting()) else {
            return;
        };
        match session.refresh(&leader.leases, &mut leader.subscriptions, || &mut leader.acks) {
            Ok(SessionUpdate::Quarantined) => panic!("computing a delta panicked"),
            Ok(SessionUpdate::Delta(delta)) => self.assign(id, delta),
            Ok(SessionUpdate::UpToDate) => {
                leader.controller.acknowledged();
                self.pump(server);
            }
            Err(_) => self.end_session(id),
        }
    }

    fn check_session(&mut self, id: ConnectionId) {
        let Some(connection) = self.connections.get(&id) else {
            return;
        };
        let (server, _, tenure) = connection.server;
        let Some(leader) = self.servers[server]
            .leader
            .as_ref()
            .filter(|leader| leader.tenure == tenure)
        else {
            return;
        };
        let current = connection
            .session
            .as_ref()
            .map(|session| session.check_current(&leader.leases));
        if matches!(current, Some(Err(_))) {
            self.close(id);
        }
    }

    fn on_agent_message(&mut self, id: ConnectionId, message: AgentMessage) {
        if let Err(error) = self.handle_agent_message(id, message) {
            self.trace.log(self.now, || format!("session {id} closed: {error}"));
            self.end_session(id);
            let delay = self.delay();
            return self.schedule(delay, Event::CloseDetected(id, false));
        }
        self.check_session(id);
    }

    /// Handles an agent message like the production session task.
    fn handle_agent_message(&mut self, id: ConnectionId, message: AgentMessage) -> Result<(), ApiError> {
        let deadline = self.lease_deadline();
        let Some(connection) = self.connections.get_mut(&id) else {
            return Ok(());
        };
        let (number, _, tenure) = connection.server;
        let server = &mut self.servers[number];
        let Some(leader) = server.leader.as_mut().filter(|leader| leader.tenure == tenure) else {
            return Ok(());
        };
        let Some(session) = &mut connection.session else {
            return Ok(());
        };
        session.renew_lease(&server.state, deadline, &mut leader.leases)?;
        match message {
            AgentMessage::Heartbeat(sent, renew) => {
                connection.last_heartbeat = sent;
                let sender = connection.node;
                self.report_facts(sender, number);
                if renew {
                    let last_heartbeat = self.lease_start(id);
                    self.send_down(id, ServerMessage::Renewed(last_heartbeat));
                }
            }
            AgentMessage::Statuses(statuses) => {
                let node = self.nodes[connection.node.0].id;
                let ops = statuses
                    .into_iter()
                    .filter_map(|(replica, status)| report(&server.state, node, replica, status));
                leader.controller.report(ops.collect());
                self.pump(number);
            }
            AgentMessage::Metrics(samples) => {
                let at = DurationMs(self.now);
                for sample in samples {
                    self.check.check_demand(self.now, &sample);
                    if let MetricSample::Load(node, report) = &sample {
                        leader.usage.latest.insert(*node, report.clone());
                    }
                    leader.controller.record_sample(sample, at);
                }
            }
            AgentMessage::Applied(set) => {
                if session.applied(set, &mut leader.acks) {
                    leader.controller.acknowledged();
                    self.pump(number);
                }
            }
            AgentMessage::Digest(digest) => {
                session.set_digest(digest);
                let first = session.begin(&leader.leases, &mut leader.subscriptions, || &mut leader.acks)?;
                self.assign(id, full_set(first));
            }
            AgentMessage::Resync => {
                let complete = session.begin(&leader.leases, &mut leader.subscriptions, || &mut leader.acks)?;
                self.assign(id, full_set(complete));
            }
        }
        Ok(())
    }
}

/// Returns the set that starts or resynchronizes a session. A quarantine is a bug that the simulator must not hide.
fn full_set(update: SessionUpdate) -> AssignmentDelta {
    match update {
        SessionUpdate::Delta(delta) => delta,
        SessionUpdate::UpToDate | SessionUpdate::Quarantined => panic!("expected a full set: {update:?}"),
    }
}
