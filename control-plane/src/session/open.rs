//! Opens a session: the leader admits the node, and a follower relays the session to the leader.

use std::sync::Arc;

use bytes::Bytes;
use gantry_leader::NodeInfo;
use gantry_model::assignment_digest::AssignmentDigest;
use gantry_model::object::Role;
use gantry_model::{ApiError, DurationMs, NodeId};
use gantry_proto::decode_frame;
use gantry_proto::internal::{Hello, agent_message};
use gantry_raft::Leader;
use gantry_rpc::status::{Rejection, from_error, lost_identity, not_leader, outdated_hello, revoked};
use gantry_rpc::timeouts;
use hyper::Response;
use tonic::Status;
use tonic::body::Body;

use super::hello::{parse_node_info, read_clock};
use super::relay::{Accepted, Origin, RETRY_DELAY, Relay};
use super::stream::{Incoming, response, with_keepalives};
use super::task::{self, Admitted};
use super::udp_heartbeat::UdpHeartbeats;
use super::{origin, registration, report};
use crate::context::Context;
use crate::context::term::{ReportKind, ReportLimiter, TermHandle};

/// What a server needs to open sessions.
pub(super) struct SessionOpener {
    pub context: Arc<Context>,
    pub udp_heartbeats: Arc<UdpHeartbeats>,
    pub relay: Relay,
    /// Limits `RecordImages`, which followers serve too.
    pub report_limiter: ReportLimiter,
    pub pulls: Arc<super::pull_at_start::Pulls>,
}

/// Where a session is served.
enum Destination {
    Local(Arc<TermHandle>),
    /// By the leader of this Raft term.
    Relayed(u64, Box<Accepted>),
}

impl SessionOpener {
    /// Opens a session.
    pub async fn open(&self, origin: Origin, body: Body) -> Result<Response<Body>, Status> {
        let mut incoming = Incoming::new(body);
        let first = read_hello(origin.node, &mut incoming).await;
        let (frame, hello) = first.map_err(|error| from_error(&error))?;
        // A digest of another size, for example from another version, is treated as absent.
        let digest = AssignmentDigest::from_words(&hello.digest);
        let revocations_seen = hello.revocations_seen;
        let clock = read_clock(&hello, self.context.env.as_ref());
        let facts_bytes = hello.facts.len();
        let node_info = parse_node_info(origin.node, hello);
        let term = match self.find_leader(origin, &frame).await? {
            Destination::Local(term) => term,
            Destination::Relayed(term, accepted) => return Ok(accepted.forward(&self.context, term, incoming)),
        };
        let counted = term.report_limiter.admit(
            origin.node,
            ReportKind::Facts,
            facts_bytes,
            self.context.env.monotonic(),
        );
        counted.map_err(|error| from_error(&error))?;
        let node_info = self.admit(&term, origin, node_info).await?;

        let mut turn = term.reports.first_turn(origin.node).await;
        if !turn.admit_hello(clock) {
            let reason = "has sent a later hello; retrying succeeds if its clock was set back";
            let error = ApiError::unavailable(format!("node {}", node_info.name), reason);
            return Err(outdated_hello(&error));
        }
        let reporter = turn.supersede();
        turn.record_hello(clock.now);
        let registered = registration::register(&self.context, &term, turn, &node_info, origin.source).await;
        let registered = registered.map_err(|error| from_error(&error))?;
        if !term.wait_for_revision(registered.revision).await {
            return Err(not_leader());
        }
        let admitted = Admitted {
            node_info,
            reporter,
            term,
            origin,
            digest,
            revocations_seen,
        };
        admitted.term.node_clocks().record(origin.node, clock);
        let messages = task::spawn(&self.context, self.udp_heartbeats.clone(), admitted, incoming);
        // Held until here, so that the sessions of a node open in the order of their registrations.
        drop(registered.turn);
        Ok(response(with_keepalives(messages, self.context.env.clone())))
    }

    /// Waits for a usable leader, which finds it sooner than retries by the agent would.
    async fn find_leader(&self, origin: Origin, hello: &Bytes) -> Result<Destination, Status> {
        let context = &self.context;
        let mut started = context.term_started.subscribe();
        let mut leadership = context.raft.leadership();
        let deadline = context.env.monotonic() + timeouts::leader_wait(context.timing().lease);
        loop {
            if let Some(term) = context.term.load_full() {
                return Ok(Destination::Local(term));
            }
            let now = leadership.borrow_and_update().clone();
            let leader = now.leader.filter(|leader| leader.id != context.server);
            let outcome = tokio::select! {
                biased;
                Ok(()) = started.changed() => None,
                changed = leadership.changed() => changed.is_err().then(|| Err(not_leader())),
                outcome = self.follow(origin, hello, now.term, leader.as_ref(), deadline) => Some(outcome),
            };
            if let Some(outcome) = outcome {
                return outcome;
            }
        }
    }

    /// Handles a request for as long as the leadership stays the same. `hello` is a gRPC frame.
    async fn follow(
        &self,
        origin: Origin,
        hello: &Bytes,
        term: u64,
        leader: Option<&Leader>,
        deadline: DurationMs,
    ) -> Result<Destination, Status> {
        loop {
            if let Some(leader) = leader {
                // A session is never relayed twice.
                if origin.is_relayed {
                    break;
                }
                if let Some(accepted) = self.relay.open(&self.context, leader, origin, hello.clone()).await {
                    return Ok(Destination::Relayed(term, Box::new(accepted)));
                }
            }
            if self.context.env.monotonic() >= deadline {
                break;
            }
            tokio::time::sleep(RETRY_DELAY.to_std()).await;
        }
        Err(not_leader())
    }

    /// Checks that the machine may use the node's identity.
    async fn admit(
        &self,
        term: &TermHandle,
        Origin { node, source, .. }: Origin,
        node_info: Result<NodeInfo, ApiError>,
    ) -> Result<NodeInfo, Status> {
        let context = &self.context;
        // The revocation list of a relaying follower may lag.
        if context.channels.revocations().contains(&node.to_string()) {
            return Err(Rejection::Revoked.status(&revoked(Role::Agent, &node.to_string())));
        }
        if context.raft.shared_state().is_lost_identity(&node.to_string()) {
            return Err(from_error(&lost_identity(Role::Agent, &node.to_string())));
        }
        term.session_lag.watch(&context.env);
        let node_info = node_info.map_err(|error| {
            let events = report::quarantine(&context.raft.state(), node, std::slice::from_ref(&error));
            // If the queue is full, the agent's next attempt records it.
            term.reports.try_push_events(events);
            from_error(&error)
        })?;
        let peer = format!("node {}", node_info.name);
        let compatible = context
            .raft
            .versions()
            .check_peer(peer, node_info.facts.cluster_versions);
        compatible.map_err(|error| from_error(&error))?;
        origin::check_unique(&context.in_term(term.term), term, &node_info, source).await?;
        Ok(node_info)
    }
}

/// Returns the first message of a session, both as it was received and decoded.
async fn read_hello(node: NodeId, incoming: &mut Incoming) -> Result<(Bytes, Hello), ApiError> {
    if let Some(frame) = incoming.next_frame().await?
        && let Some(agent_message::Message::Hello(hello)) = decode_frame(&frame)?.message
    {
        return Ok((frame, hello));
    }
    let object = format!("session of node {node}");
    Err(ApiError::invalid(object, "must start with a hello message"))
}
