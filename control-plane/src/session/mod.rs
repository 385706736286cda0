//! `gantry.internal.v1.Session`: the stream between an agent and the leader.
//!
//! Each session task owns its node's assignment set. It sends the complete set first, and then a delta whenever the
//! term has pending changes for the node. It passes reports to the controller and acknowledgements to the term. A
//! session ends when the connection closes, the term ends, or the node opens a newer session.

mod origin;
mod registration;
pub(crate) mod report;
mod stream;
mod udp_heartbeat;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use bytes::Bytes;
use gantry_env::FreshIds;
use gantry_leader::dispatch::AssignmentDelta;
use gantry_leader::{NodeInfo, SessionUpdate};
use gantry_model::assignment_digest::AssignmentDigest;
use gantry_model::limits::IDENTIFIER_BYTES_MAX;
use gantry_model::object::{NodeFacts, RevocationList, Role};
use gantry_model::{ApiError, DurationMs, ErrorCode, ImageReference, NodeId, SessionId};
use gantry_proto::internal;
use gantry_proto::internal::session_server::Session;
use gantry_proto::internal::{
    AgentMessage, Assignments, Hello, LocateImageReply, LocateImageRequest, RecordImagesRequest, Renewed,
    ServerMessage, SyncImageNamesReply, SyncImageNamesRequest, Welcome, agent_message, server_message,
};
use gantry_rpc::Caller;
use gantry_rpc::status::{from_error, not_leader, revoked};
use tokio::sync::{mpsc, watch};
use tonic::{Request, Response, Status, Streaming};

use crate::context::{Context, Timing};
use crate::node_images;
use crate::registry::{holder, holders, is_known, rendezvous_order, resolve_cluster_reference};
use crate::term_state::{Permit, Priority, SessionNotifier, TermHandle, Waiter};
use stream::Incoming;
use udp_heartbeat::HeartbeatSource;
pub use udp_heartbeat::{UdpHeartbeats, listen};

/// Maximum number of queued messages per agent. When the queue is full, the session task blocks and changes coalesce.
const OUTGOING_MAX: usize = 16;

/// Debounce delay per open session, in microseconds. After an update, changes on other nodes are batched for this long.
/// A replica that becomes ready affects all nodes that route to it and each update costs 0.1 ms, so this limits updates
/// to a quarter of a core.
const DEBOUNCE_US_PER_SESSION: u64 = 400;

/// Upper bound of the debounce delay, regardless of the number of sessions.
const DEBOUNCE_MAX: DurationMs = DurationMs(1_000);

/// Maximum time that an agent's request waits for an election. Elections usually take one or two seconds, and agents
/// time out after five.
const ELECTION_MAX: DurationMs = DurationMs(3_000);

fn debounce(sessions: usize) -> DurationMs {
    DurationMs(sessions as u64 * DEBOUNCE_US_PER_SESSION / 1000).min(DEBOUNCE_MAX)
}

/// Returns the end of the debounce period after an update sent at `now`. Until then the node receives only changes to
/// its own replicas. There is no debounce after an idle period of the same length, because a replica's placement and
/// readiness are only milliseconds apart.
fn debounce_until(before: DurationMs, now: DurationMs, debounce: DurationMs) -> DurationMs {
    if before + debounce <= now { now } else { now + debounce }
}

/// The session service of one server.
#[derive(Clone)]
pub struct SessionService {
    context: Arc<Context>,
    udp_heartbeats: Arc<UdpHeartbeats>,
}

impl SessionService {
    /// Creates the service.
    #[must_use]
    pub const fn new(context: Arc<Context>, udp_heartbeats: Arc<UdpHeartbeats>) -> Self {
        Self {
            context,
            udp_heartbeats,
        }
    }

    /// Returns the current term if this server is the leader, or else an error that names the leader.
    fn current_term(&self) -> Result<Arc<TermHandle>, Status> {
        self.context.term.load_full().ok_or_else(|| {
            let leader = self.context.raft.leadership().borrow().leader.clone();
            not_leader(leader.map(|leader| leader.address).as_deref())
        })
    }

    /// Like `current_term`, but waits for an election if the only known leader is in `lost`. This finds the new leader
    /// sooner than retries by the agent would.
    async fn wait_for_term(&self, lost: &[String]) -> Result<Arc<TermHandle>, Status> {
        let (mut started, mut leadership) = (self.context.term_started.subscribe(), self.context.raft.leadership());
        let found = async {
            loop {
                if let Some(term) = self.context.term.load_full() {
                    return Ok(term);
                }
                let leader = leadership.borrow_and_update().leader.clone();
                let other = leader.filter(|leader| leader.id != self.context.server && !lost.contains(&leader.address));
                if let Some(leader) = other {
                    return Err(not_leader(Some(&leader.address)));
                }
                tokio::select! {
                    Ok(()) = started.changed() => {}
                    Ok(()) = leadership.changed() => {}
                    else => return Err(not_leader(None)),
                }
            }
        };
        let waited = tokio::time::timeout(ELECTION_MAX.to_std(), found).await;
        waited.unwrap_or_else(|_| self.current_term())
    }

    /// Opens a session and returns the stream of messages for the agent.
    async fn open_session(&self, request: Request<Incoming>) -> Result<mpsc::Receiver<Bytes>, Status> {
        let node = agent_id(&request)?;
        let source = request
            .extensions()
            .get::<Caller>()
            .map(|caller| caller.remote.ip().to_canonical());
        let source = source.ok_or_else(|| Status::internal("the request has no source address"))?;
        let term = match gantry_rpc::status::unreachable_servers(&request) {
            Some(lost) => self.wait_for_term(&lost).await?,
            None => self.current_term()?,
        };
        term.session_lag.watch(&self.context.env);
        let mut incoming = request.into_inner();
        let hello = hello(node, incoming.next().await).map_err(|problem| from_error(&problem))?;
        let (sends_digest, revocations_seen) = (hello.sends_resync_digest, hello.revocations_seen);
        let node_info = parse_node_info(node, hello).map_err(|problem| {
            let events = report::quarantine(&self.context.raft.state(), node, std::slice::from_ref(&problem));
            // If the queue is full, the agent's next attempt records it.
            drop(term.reports.try_send(events));
            from_error(&problem)
        })?;
        origin::check_unique(&self.context, &term, &node_info, source).await?;
        let registered = registration::register(&self.context, &term, &node_info, source).await;
        if !term
            .wait_for_revision(registered.map_err(|problem| from_error(&problem))?)
            .await
        {
            return Err(not_leader(None));
        }
        let id = self.context.env.session_id();
        let (outgoing, receiver) = mpsc::channel(OUTGOING_MAX);
        let deadline = self.context.env.monotonic() + self.context.timing().lease;
        term.sources().insert(node, source);
        let mut session = gantry_leader::Session::open(node, id, deadline, &mut term.leases(), &mut term.acks());
        if sends_digest {
            session = session.awaiting();
        }
        let task = SessionTask {
            context: self.context.clone(),
            udp_heartbeats: self.udp_heartbeats.clone(),
            term,
            node,
            id,
            session,
            outgoing,
            last_heartbeat_ms: 0,
            udp_heartbeat: None,
            debounce_until: DurationMs::ZERO,
            due: PendingUpdate::Complete,
            inventory: None,
            source,
            revocations_seen,
        };
        tokio::spawn(task.run(incoming, node_info.name));
        Ok(receiver)
    }
}

fn agent_id<T>(request: &Request<T>) -> Result<NodeId, Status> {
    let caller = request.extensions().get::<Caller>();
    let peer = caller.and_then(|caller| caller.peer.as_ref());
    let peer = peer.ok_or_else(gantry_rpc::status::no_certificate)?;
    gantry_proto::parse_id("node", &peer.id).map_err(|problem| from_error(&problem))
}

#[tonic::async_trait]
impl Session for SessionService {
    type OpenStream = futures::stream::Empty<Result<ServerMessage, Status>>;

    /// See [`stream`].
    async fn open(&self, _: Request<Streaming<AgentMessage>>) -> Result<Response<Self::OpenStream>, Status> {
        Err(Status::internal("Session.Open bypasses the generated service"))
    }

    async fn record_images(
        &self,
        request: Request<RecordImagesRequest>,
    ) -> Result<Response<SyncImageNamesReply>, Status> {
        let node = agent_id(&request)?;
        let images = &request.get_ref().images;
        let recorded = node_images::images(&self.context, node, images).await;
        recorded.map_err(|problem| from_error(&problem))?;
        let names = SyncImageNamesRequest {
            known: Vec::new(),
            created: node_images::names(images),
        };
        Ok(Response::new(node_images::sync_names(
            &self.context.raft.state(),
            &names,
        )))
    }

    async fn sync_image_names(
        &self,
        request: Request<SyncImageNamesRequest>,
    ) -> Result<Response<SyncImageNamesReply>, Status> {
        agent_id(&request)?;
        let state = self.context.raft.linearizable().await;
        let state = state.map_err(|error| from_error(&error.into()))?;
        Ok(Response::new(node_images::sync_names(&state, request.get_ref())))
    }

    async fn locate_image(&self, request: Request<LocateImageRequest>) -> Result<Response<LocateImageReply>, Status> {
        let requester = agent_id(&request)?;
        let state = self.context.raft.state();
        let LocateImageRequest { digest, reference } = request.into_inner();
        let reference = resolve_cluster_reference(&self.context, &reference)
            .and_then(|resolved| resolved.parse().ok())
            .map_or(reference, |resolved: ImageReference| resolved.to_string());
        let digest = match digest.is_empty() {
            true => state.tag(&reference).map(|tag| tag.digest.clone()).unwrap_or_default(),
            false => digest,
        };
        // Do not offer images that are being removed.
        let digest = if is_known(&state, &digest) {
            digest
        } else {
            String::new()
        };
        let nodes = digest.parse().map(|digest| holders(&state, digest)).unwrap_or_default();
        let others = nodes.into_iter().filter(|node| node.id != requester);
        // Each requesting node gets a different order, to spread the load across holders.
        let others = rendezvous_order(others, &requester.to_string());
        Ok(Response::new(LocateImageReply {
            holders: others.into_iter().map(holder).collect(),
            digest,
        }))
    }
}

/// Validates the first message of a session.
fn hello(id: NodeId, first: Result<Option<AgentMessage>, ApiError>) -> Result<Hello, ApiError> {
    let message = first?.and_then(|message| message.message);
    let Some(agent_message::Message::Hello(hello)) = message else {
        return Err(ApiError::new(
            ErrorCode::Invalid,
            format!("session of node {id}"),
            "must start with a hello message",
        ));
    };
    if hello.protocol_version != gantry_proto::rows::VERSION {
        let reason = format!(
            "the agent has protocol version {}, this server has {}",
            hello.protocol_version,
            gantry_proto::rows::VERSION
        );
        return Err(
            ApiError::new(ErrorCode::Invalid, format!("session of node {id}"), reason)
                .hint("run the same version of gantry on all machines"),
        );
    }
    Ok(hello)
}

/// Decodes the node information in a hello, which an agent sends when a session opens and whenever the information
/// changes.
fn parse_node_info(id: NodeId, hello: Hello) -> Result<NodeInfo, ApiError> {
    let facts = hello
        .facts
        .ok_or_else(|| ApiError::new(ErrorCode::Invalid, format!("hello of node {id}"), "has no facts"))?;
    if hello.name.len().max(hello.address.len()) > IDENTIFIER_BYTES_MAX {
        let reason = format!("name and address must not exceed {IDENTIFIER_BYTES_MAX} bytes");
        return Err(ApiError::new(ErrorCode::Invalid, format!("hello of node {id}"), reason));
    }
    if hello.address.parse::<SocketAddr>().is_err() {
        let reason = format!("invalid address '{}': expected IP:PORT", hello.address.escape_debug());
        let problem = ApiError::new(ErrorCode::Invalid, format!("hello of node {id}"), reason);
        return Err(problem.hint("correct the agent's --advertise"));
    }
    let facts: NodeFacts = gantry_proto::decode(&facts, "node_facts")?;
    facts
        .validate()
        .map_err(|violations| violations.into_error("node facts"))?;
    Ok(NodeInfo {
        id,
        name: hello.name,
        address: hello.address,
        facts,
    })
}

/// The task of an open session.
struct SessionTask {
    context: Arc<Context>,
    udp_heartbeats: Arc<UdpHeartbeats>,
    term: Arc<TermHandle>,
    node: NodeId,
    id: SessionId,
    session: gantry_leader::Session,
    outgoing: mpsc::Sender<Bytes>,
    /// Send time of the latest heartbeat, on the node's clock.
    last_heartbeat_ms: u64,
    /// Set if the node may send UDP heartbeats.
    udp_heartbeat: Option<Arc<HeartbeatSource>>,
    /// End of the debounce period, on the monotonic clock. Until then only changes to the node's own replicas are sent.
    debounce_until: DurationMs,
    /// The update that is due.
    due: PendingUpdate,
    /// The last inventory of this session.
    inventory: Option<report::ReportedImages>,
    /// The source address of the connection.
    source: IpAddr,
    /// The revision of the agent's revocation list.
    revocations_seen: u64,
}

/// The kind of update to send once the session has a send permit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum PendingUpdate {
    #[default]
    Nothing,
    Delta,
    Complete,
}

/// An event that wakes the session loop.
enum Wake {
    Agent(Result<Option<AgentMessage>, ApiError>),
    Pending(Priority),
    Permit(Permit),
    /// UDP heartbeats started or stopped arriving.
    UdpHeartbeat,
    Revocations,
    TermEnded,
}

impl SessionTask {
    async fn run(mut self, mut incoming: Incoming, name: String) {
        tracing::info!(node = %name, session = %self.id, "session opened");
        let reason = match self.serve(&mut incoming).await {
            Ok(()) => "closed by the agent".to_string(),
            Err(problem) => problem.to_string(),
        };
        self.session.close(&mut self.term.leases(), &mut self.term.acks());
        tracing::info!(node = %name, session = %self.id, reason, "session ended");
    }

    async fn serve(&mut self, incoming: &mut Incoming) -> Result<(), ApiError> {
        let notifier = self.term.subscribe(self.node, &self.session)?;
        let ended = self.event_loop(incoming, &notifier).await;
        if let Some(udp_heartbeat) = self.udp_heartbeat.take() {
            self.udp_heartbeats.unregister(&udp_heartbeat);
        }
        self.term.subscribers().unsubscribe(self.node, &notifier);
        ended
    }

    async fn event_loop(&mut self, incoming: &mut Incoming, notifier: &SessionNotifier) -> Result<(), ApiError> {
        self.send_welcome().await?;
        let mut revocations = self.context.channels.revocations().subscribe();
        self.send_revocations(&mut revocations).await?;
        let (mut waiter, mut priority) = (Waiter::default(), Priority::Low);
        loop {
            if self.due > PendingUpdate::Nothing && !self.session.is_awaiting() {
                waiter.enqueue(
                    &self.term.send_limiter,
                    if self.due == PendingUpdate::Complete {
                        Priority::High
                    } else {
                        priority
                    },
                );
            }
            match self.select(incoming, notifier, &mut waiter, &mut revocations).await {
                Wake::Agent(Ok(None)) => return Ok(()),
                Wake::Agent(Err(problem)) => return Err(problem),
                Wake::Agent(Ok(Some(message))) => waiter.run_without_permit(self.handle_message(message)).await?,
                Wake::Pending(new_priority) => {
                    (self.due, priority) = (self.due.max(PendingUpdate::Delta), priority.max(new_priority))
                }
                Wake::Permit(permit) => {
                    priority = Priority::Low;
                    self.send_update(permit).await?;
                }
                Wake::UdpHeartbeat => {
                    let receiving = self
                        .udp_heartbeat
                        .as_ref()
                        .is_some_and(|udp_heartbeat| udp_heartbeat.is_active());
                    tracing::info!(node = %self.node, session = %self.id, receiving, "UDP heartbeat status changed");
                    waiter
                        .run_without_permit(self.send(server_message::Message::UdpHeartbeatStatus(
                            internal::UdpHeartbeatStatus { receiving },
                        )))
                        .await?;
                }
                Wake::Revocations => {
                    waiter
                        .run_without_permit(self.send_revocations(&mut revocations))
                        .await?
                }
                Wake::TermEnded => {
                    return Err(ApiError::new(
                        ErrorCode::Unavailable,
                        "session",
                        "this server is no longer the leader",
                    ));
                }
            }
            self.session.check_current(&self.term.leases())?;
        }
    }

    async fn select(
        &self,
        incoming: &mut Incoming,
        notifier: &SessionNotifier,
        waiter: &mut Waiter,
        revocations: &mut watch::Receiver<RevocationList>,
    ) -> Wake {
        let debounce = self.debounce_until.saturating_sub(self.context.env.monotonic());
        let pending = async {
            if debounce > DurationMs::ZERO {
                tokio::time::sleep(debounce.to_std()).await;
            }
            // `Notify` stores a notification that arrived during the sleep.
            notifier.batched.notified().await;
        };
        let udp_heartbeat = async {
            match &self.udp_heartbeat {
                Some(udp_heartbeat) => udp_heartbeat.changed.notified().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = self.term.ended.cancelled() => Wake::TermEnded,
            message = incoming.next() => Wake::Agent(message),
            permit = waiter.acquire() => Wake::Permit(permit),
            () = notifier.urgent.notified() => Wake::Pending(Priority::High),
            () = pending => Wake::Pending(Priority::Low),
            () = udp_heartbeat => Wake::UdpHeartbeat,
            Ok(()) = revocations.changed() => Wake::Revocations,
        }
    }

    async fn send(&self, message: server_message::Message) -> Result<(), ApiError> {
        let sent = self
            .outgoing
            .send(gantry_proto::encode_frames(ServerMessage { message: Some(message) }))
            .await;
        sent.map_err(|_| ApiError::new(ErrorCode::Unavailable, "session", "connection closed"))
    }

    async fn send_welcome(&mut self) -> Result<(), ApiError> {
        let admitted = self.udp_heartbeats.register(&self.context, self.node, self.id);
        let (udp_heartbeat, offer) = admitted.unzip();
        self.udp_heartbeat = udp_heartbeat;
        let members = self.context.raft.members();
        let timing = self.context.timing();
        let servers = members.servers.iter().map(|server| server.address.clone()).collect();
        self.send(server_message::Message::Welcome(Welcome {
            session: self.id.to_string(),
            heartbeat_ms: timing.heartbeat.0,
            lease_ms: timing.lease.0,
            servers,
            renews: true,
            udp_heartbeat: offer,
        }))
        .await
    }

    /// Sends the revocations that the agent lacks. Fails, and so ends the session, if the node itself is revoked.
    async fn send_revocations(&mut self, list: &mut watch::Receiver<RevocationList>) -> Result<(), ApiError> {
        let Some(update) = list.borrow_and_update().since(self.revocations_seen) else {
            return Ok(());
        };
        let id = self.node.to_string();
        if update.contains(&id) {
            return Err(revoked(Role::Agent, &id));
        }
        self.revocations_seen = update.revision;
        let document = gantry_proto::encode(gantry_proto::kind::REVOCATIONS, &update);
        self.send(server_message::Message::Revocations(document)).await
    }

    async fn send_delta(&self, delta: &AssignmentDelta) -> Result<(), ApiError> {
        let assignments = Assignments {
            acked_ms: self.lease_start_ms(),
            ..self.term.encoding_cache.assignments(delta)
        };
        self.send(server_message::Message::Assignments(assignments)).await
    }

    async fn send_update(&mut self, permit: Permit) -> Result<(), ApiError> {
        let due = std::mem::take(&mut self.due);
        let (update, quiet, failures) = {
            let mut routed = self.term.subscribers();
            let (leases, acks) = (self.term.leases(), || self.term.acks());
            let update = match due {
                PendingUpdate::Complete => self.session.begin(leases, &mut routed.subscriptions, acks)?,
                PendingUpdate::Delta | PendingUpdate::Nothing => {
                    self.session.refresh(leases, &mut routed.subscriptions, acks)?
                }
            };
            (
                update,
                debounce(routed.subscriptions.sessions()),
                routed.subscriptions.take_failures(),
            )
        };
        permit.release();
        self.report(failures).await?;
        match update {
            SessionUpdate::Delta(delta) => {
                self.debounce_until = debounce_until(self.debounce_until, self.context.env.monotonic(), quiet);
                self.send_delta(&delta).await
            }
            SessionUpdate::UpToDate => {
                self.term.acknowledged.notify_one();
                Ok(())
            }
            SessionUpdate::Quarantined => Ok(()),
        }
    }

    async fn handle_message(&mut self, message: AgentMessage) -> Result<(), ApiError> {
        let state = self.context.raft.shared_state();
        let deadline = self.context.env.monotonic() + Timing::of(&state).lease;
        self.session.renew_lease(&state, deadline, &mut self.term.leases())?;
        match message.message {
            Some(agent_message::Message::Heartbeat(heartbeat)) => {
                self.last_heartbeat_ms = heartbeat.sent_ms;
                if !heartbeat.renew {
                    return Ok(());
                }
                let acked_ms = self.lease_start_ms();
                self.send(server_message::Message::Renewed(Renewed { acked_ms })).await
            }
            None => Ok(()),
            Some(agent_message::Message::Hello(hello)) => {
                self.session.check_current(&self.term.leases())?;
                let node_info = match parse_node_info(self.node, hello) {
                    Ok(node_info) => node_info,
                    // The node keeps its replicas and its earlier facts.
                    Err(problem) => return self.report(report::quarantine(&state, self.node, &[problem])).await,
                };
                // Boxed because this future is large and rarely needed, and there is one session per node.
                Box::pin(registration::register(
                    &self.context,
                    &self.term,
                    &node_info,
                    self.source,
                ))
                .await
                .map(drop)
            }
            Some(agent_message::Message::Statuses(statuses)) => {
                let ops = report::statuses(&state, self.node, &statuses);
                self.report(ops).await
            }
            Some(agent_message::Message::MetricsReport(measured)) => {
                self.term.report_metrics(report::measured(&state, self.node, &measured));
                Ok(())
            }
            Some(agent_message::Message::Inventory(inventory)) => {
                if let Err(problem) = node_images::check_count(&inventory.images) {
                    return self.report(report::quarantine(&state, self.node, &[problem])).await;
                }
                let ops = report::inventory(&state, self.node, self.inventory.as_ref(), &inventory);
                self.inventory = Some(report::next_baseline(
                    &state,
                    self.node,
                    self.inventory.as_ref(),
                    &inventory,
                ));
                self.report(ops).await
            }
            Some(agent_message::Message::ResyncDigest(holds)) => {
                // A digest in an unknown format, for example from another version, is treated as absent.
                self.session.set_digest(AssignmentDigest::from_bytes(&holds.digest));
                Ok(())
            }
            Some(agent_message::Message::Applied(applied)) => {
                if applied.resync {
                    self.due = PendingUpdate::Complete;
                    return Ok(());
                }
                if self.session.applied(applied.set, &mut self.term.acks()) {
                    self.term.acknowledged.notify_one();
                }
                Ok(())
            }
        }
    }

    /// Returns the heartbeat from which the node may count its lease, or 0 while this server has no quorum, because
    /// another server may already be the leader with different leases.
    fn lease_start_ms(&self) -> u64 {
        let is_leader = self.context.raft.leadership().borrow().is_leader;
        let udp_ms = self
            .udp_heartbeat
            .as_ref()
            .map_or(0, |udp_heartbeat| udp_heartbeat.renewed_ms());
        if is_leader {
            self.last_heartbeat_ms.max(udp_ms)
        } else {
            0
        }
    }

    async fn report(&self, ops: Vec<gantry_state::Op>) -> Result<(), ApiError> {
        if ops.is_empty() {
            return Ok(());
        }
        let sent = self.term.reports.send(ops).await;
        sent.map_err(|_| ApiError::new(ErrorCode::Unavailable, "session", "this server is no longer the leader"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hello_with_another_protocol_version_is_rejected() {
        let open = |protocol_version| {
            let message = Some(agent_message::Message::Hello(Hello {
                protocol_version,
                ..Hello::default()
            }));
            hello(NodeId(1), Ok(Some(AgentMessage { message })))
        };
        let current = gantry_proto::rows::VERSION;
        assert!(open(current).is_ok());
        // An agent that predates the field sends 0.
        for version in [0, current - 1, current + 1] {
            let problem = open(version).expect_err("the versions differ");
            let reason = format!("the agent has protocol version {version}, this server has {current}");
            assert_eq!((problem.code, problem.reason), (ErrorCode::Invalid, reason));
        }
    }

    #[test]
    fn hello_with_a_malformed_address_is_rejected() {
        let is_rejected = |address: &str| {
            let hello = Hello {
                name: "alpha".to_string(),
                address: address.to_string(),
                facts: Some(gantry_proto::encode(
                    gantry_proto::kind::NODE_FACTS,
                    &NodeFacts::default(),
                )),
                ..Hello::default()
            };
            parse_node_info(NodeId(1), hello).is_err_and(|problem| problem.to_string().contains("expected IP:PORT"))
        };
        for address in [
            "",
            "192.0.2.1",
            "192.0.2.1:",
            "192.0.2.1:x",
            "[192.0.2.1]:7601",
            "alpha:7601",
        ] {
            assert!(is_rejected(address), "{address}");
        }
        for address in ["192.0.2.1:7601", "[2001:db8::1]:7601"] {
            assert!(!is_rejected(address), "{address}");
        }
    }

    #[test]
    fn debounce_scales_with_sessions_and_is_capped() {
        assert_eq!([1, 2].map(debounce), [DurationMs::ZERO; 2]);
        assert_eq!(debounce(500), DurationMs(200));
        assert_eq!(debounce(100_000), DEBOUNCE_MAX);
    }

    #[test]
    fn first_two_changes_after_idle_period_are_not_debounced() {
        let (mut until, debounce) = (DurationMs::ZERO, DurationMs(40));
        let mut send_update = |now| {
            until = debounce_until(until, DurationMs(now), debounce);
            until.0
        };
        assert_eq!((send_update(100), send_update(103)), (100, 143));
        assert_eq!((send_update(143), send_update(183)), (183, 223), "a burst is batched");
        assert_eq!(send_update(263), 263);
    }
}
