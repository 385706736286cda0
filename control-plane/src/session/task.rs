//! The leader's task for one session, whether it is direct or relayed.
//!
//! The task owns its node's assignment set. It sends the complete set first, and then a delta whenever the term has pending changes for
//! the node. It passes reports to the controller and acknowledgements to the term. A session ends when its stream closes, the term
//! ends, the timing changes, or the node opens a newer session.

use std::sync::Arc;

use bytes::Bytes;
use gantry_env::FreshIds;
use gantry_leader::dispatch::AssignmentDelta;
use gantry_leader::{NodeInfo, SessionUpdate, Withdrawal};
use gantry_model::assignment_digest::AssignmentDigest;
use gantry_model::object::{NodeCondition, RevocationList, Role};
use gantry_model::{ApiError, DurationMs, NodeId, SessionId};
use gantry_proto::Convert;
use gantry_proto::internal::{
    self, AgentMessage, Assignments, Renewed, ServerMessage, Welcome, agent_message, server_message,
};
use gantry_rpc::status::revoked;
use gantry_rpc::task;
use tokio::sync::{mpsc, watch};

use super::hello::{parse_node_info, read_clock};
use super::image_disputes::ImageDisputes;
use super::relay::Origin;
use super::stream::Incoming;
use super::udp_heartbeat::{HeartbeatSource, UdpHeartbeats};
use super::{registration, report};
use crate::agents::node_images;
use crate::context::term::{Permit, Priority, ReportKind, Reporter, SessionNotifier, TermHandle, Waiter};
use crate::context::{Context, Timing};
use crate::recovery;

/// Maximum number of queued messages per agent. When the queue is full, the session task blocks and changes coalesce.
const OUTGOING_MAX: usize = 16;

/// Debounce delay per open session, in microseconds. After an update, changes on other nodes are batched for this long.
/// A replica that becomes ready affects all nodes that route to it and each update costs 0.1 ms, so this limits updates
/// to a quarter of a core.
const DEBOUNCE_US_PER_SESSION: u64 = 400;

/// Upper bound of the debounce delay, regardless of the number of sessions.
const DEBOUNCE_MAX: DurationMs = DurationMs(1_000);

/// Time per node by which agents postpone and spread their deferred work after a failover: a handshake with a follower, and the
/// statuses of all replicas for the leader. Resuming a session takes about as long on two cores (`tests/bench/scale`).
const SPREAD_US_PER_NODE: u64 = 600;

/// Up to this many nodes, nothing needs to be deferred.
const SPREAD_NODES_MIN: u64 = 100;

/// Time for a node to open its next session after a change of timing, which makes all nodes reconnect at once.
const RECONNECT_GRACE: DurationMs = DurationMs::secs(10);

/// Interval at which the withdrawal of a node that shuts down is checked. Acknowledgements do not wake the sessions of other nodes.
const WITHDRAWAL_POLL_INTERVAL: DurationMs = DurationMs(20);

/// Delay after which an inventory that has exceeded its node's budget is tried again.
const INVENTORY_RETRY_DELAY: DurationMs = DurationMs::secs(1);

fn debounce(sessions: usize) -> DurationMs {
    DurationMs(sessions as u64 * DEBOUNCE_US_PER_SESSION / 1000).min(DEBOUNCE_MAX)
}

/// Returns the end of the debounce period after an update sent at `now`. Until then the node receives only changes to
/// its own replicas. There is no debounce after an idle period of the same length, because a replica's placement and
/// readiness are only milliseconds apart.
fn debounce_until(before: DurationMs, now: DurationMs, debounce: DurationMs) -> DurationMs {
    if before + debounce <= now { now } else { now + debounce }
}

/// A registered node that is about to get a session.
pub(super) struct Admitted {
    pub term: Arc<TermHandle>,
    pub origin: Origin,
    pub node_info: NodeInfo,
    pub reporter: Reporter,
    /// The digest of the assignments that the node already has.
    pub digest: Option<AssignmentDigest>,
    pub revocations_seen: u64,
}

/// Starts a session and returns its messages for the agent.
pub(super) fn spawn(
    context: &Context,
    udp_heartbeats: Arc<UdpHeartbeats>,
    admitted: Admitted,
    incoming: Incoming,
) -> mpsc::Receiver<Bytes> {
    let term = admitted.term;
    let context = context.in_term(term.term);
    let origin = admitted.origin;
    let node = origin.node;
    let id = context.env.session_id();
    let (outgoing, receiver) = mpsc::channel(OUTGOING_MAX);
    let timing = context.timing();
    let deadline = context.env.monotonic() + timing.lease;
    term.sources().insert(node, origin.source);
    let mut session = gantry_leader::Session::open(node, id, deadline, &mut term.leases(), &mut term.acks()).awaiting();
    session.set_digest(admitted.digest);
    // Subscribed before the welcome is built, so that no change is missed.
    let servers = term.servers.subscribe();
    let mut task = SessionTask {
        context,
        udp_heartbeats,
        term,
        node,
        id,
        session,
        reporter: admitted.reporter,
        outgoing,
        timing,
        last_heartbeat_ms: 0,
        udp_heartbeat: None,
        debounce_until: DurationMs::ZERO,
        due: PendingUpdate::Complete,
        inventory: None,
        deferred_inventory: None,
        image_disputes: ImageDisputes::default(),
        origin,
        revocations_seen: admitted.revocations_seen,
        withdrawal: None,
    };
    task.note_shutdown(&admitted.node_info);
    task.queue_welcome();
    task::spawn(task.run(incoming, servers, admitted.node_info.name));
    receiver
}

/// The task of an open session.
struct SessionTask {
    context: Arc<Context>,
    udp_heartbeats: Arc<UdpHeartbeats>,
    term: Arc<TermHandle>,
    node: NodeId,
    id: SessionId,
    session: gantry_leader::Session,
    reporter: Reporter,
    outgoing: mpsc::Sender<Bytes>,
    /// The timing in the welcome, which the agent uses for the whole session.
    timing: Timing,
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
    /// A later one that has exceeded the node's budget, with the monotonic time of its next attempt.
    deferred_inventory: Option<(internal::Inventory, DurationMs)>,
    image_disputes: ImageDisputes,
    origin: Origin,
    /// The revision of the agent's revocation list.
    revocations_seen: u64,
    /// Set while the node shuts down and waits until no other node routes to it.
    withdrawal: Option<Withdrawal>,
}

/// The kind of update to send once the session has a send permit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum PendingUpdate {
    #[default]
    Nothing,
    Delta,
    Complete,
}

/// Signals a change of the servers' addresses.
type Servers = watch::Receiver<Vec<String>>;

/// An event that wakes the session loop.
enum Wake {
    Agent(Result<Option<AgentMessage>, ApiError>),
    Pending(Priority),
    Permit(Permit),
    /// UDP heartbeats started or stopped arriving.
    UdpHeartbeat,
    Revocations,
    CaGeneration,
    Servers,
    TunnelRequests,
    WithdrawalPoll,
    InventoryRetry,
    TermEnded,
}

impl SessionTask {
    async fn run(mut self, mut incoming: Incoming, mut servers: Servers, name: String) {
        tracing::info!(node = %name, session = %self.id, relayed = self.origin.is_relayed, "session opened");
        let reason = match self.serve(&mut incoming, &mut servers).await {
            Ok(()) => "closed by the agent".to_string(),
            Err(error) => error.to_string(),
        };
        if let Some(udp_heartbeat) = self.udp_heartbeat.take() {
            self.udp_heartbeats.unregister(&udp_heartbeat);
        }
        self.session.close(&mut self.term.leases(), &mut self.term.acks());
        tracing::info!(node = %name, session = %self.id, reason, "session ended");
    }

    async fn serve(&mut self, incoming: &mut Incoming, servers: &mut Servers) -> Result<(), ApiError> {
        let notifier = self.term.subscribe(self.node, &self.session)?;
        let ended = self.event_loop(incoming, &notifier, servers).await;
        self.term.subscribers().unsubscribe(self.node, &notifier);
        ended
    }

    async fn event_loop(
        &mut self,
        incoming: &mut Incoming,
        notifier: &SessionNotifier,
        servers: &mut Servers,
    ) -> Result<(), ApiError> {
        let mut revocations = self.context.channels.revocations().subscribe();
        self.send_revocations(&mut revocations).await?;
        let mut ca_generation = self.context.channels.revocations().ca_generation();
        if *ca_generation.borrow() > 0 {
            ca_generation.mark_changed();
        }
        let mut waiter = Waiter::default();
        let mut priority = Priority::Low;
        loop {
            if self.due > PendingUpdate::Nothing {
                waiter.enqueue(&self.term.send_limiter, priority);
            }
            match self
                .select(
                    incoming,
                    notifier,
                    &mut waiter,
                    servers,
                    (&mut revocations, &mut ca_generation),
                )
                .await
            {
                Wake::Agent(Ok(None)) => return Ok(()),
                Wake::Agent(Err(error)) => return Err(error),
                // Boxed, because every idle session would reserve room for this future twice.
                Wake::Agent(Ok(Some(message))) => {
                    waiter
                        .run_without_permit(Box::pin(self.handle_message(message)))
                        .await?
                }
                Wake::Pending(new_priority) => {
                    self.due = self.due.max(PendingUpdate::Delta);
                    priority = priority.max(new_priority);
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
                Wake::CaGeneration => {
                    let message = server_message::Message::CaGeneration(*ca_generation.borrow());
                    waiter.run_without_permit(self.send(message)).await?;
                }
                Wake::Servers => {
                    let message = self.welcome(None);
                    waiter.run_without_permit(self.send(message)).await?;
                }
                Wake::TunnelRequests => {
                    let servers = std::mem::take(&mut *notifier.tunnel_requests());
                    let message = server_message::Message::TunnelRequests(internal::TunnelRequests { servers });
                    waiter.run_without_permit(self.send(message)).await?;
                }
                Wake::WithdrawalPoll => {}
                Wake::InventoryRetry => {
                    self.session.check_current(&self.term.leases())?;
                    if let Some((inventory, _)) = self.deferred_inventory.take() {
                        waiter
                            .run_without_permit(Box::pin(self.handle_inventory(inventory)))
                            .await?;
                    }
                }
                Wake::TermEnded => {
                    return Err(ApiError::unavailable("session", "this server is no longer the leader"));
                }
            }
            self.session.check_current(&self.term.leases())?;
            if self.finish_withdrawal() {
                let message = server_message::Message::Withdrawn(gantry_proto::api::Empty {});
                waiter.run_without_permit(self.send(message)).await?;
            }
        }
    }

    /// Begins the withdrawal of a node that announces its shutdown.
    fn note_shutdown(&mut self, node_info: &NodeInfo) {
        if node_info.facts.conditions.contains(&NodeCondition::ShuttingDown) {
            self.withdrawal.get_or_insert_default();
        }
    }

    /// Returns whether a withdrawal has just completed.
    fn finish_withdrawal(&mut self) -> bool {
        let is_complete = |withdrawal: &mut Withdrawal| {
            let state = self.context.raft.shared_state();
            let acks = self.term.acks();
            withdrawal.is_complete(&state, self.node, |node| acks.revision(node))
        };
        self.withdrawal.take_if(is_complete).is_some()
    }

    async fn select(
        &self,
        incoming: &mut Incoming,
        notifier: &SessionNotifier,
        waiter: &mut Waiter,
        servers: &mut Servers,
        (revocations, ca_generation): (&mut watch::Receiver<RevocationList>, &mut watch::Receiver<u64>),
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
        let withdrawal_poll = async { tokio::time::sleep(WITHDRAWAL_POLL_INTERVAL.to_std()).await };
        let inventory_retry = async {
            match &self.deferred_inventory {
                Some((_, due)) => tokio::time::sleep(due.saturating_sub(self.context.env.monotonic()).to_std()).await,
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
            Ok(()) = ca_generation.changed() => Wake::CaGeneration,
            Ok(()) = servers.changed() => Wake::Servers,
            () = notifier.tunnel_requested.notified() => Wake::TunnelRequests,
            () = withdrawal_poll, if self.withdrawal.is_some() => Wake::WithdrawalPoll,
            () = inventory_retry => Wake::InventoryRetry,
        }
    }

    async fn send(&self, message: server_message::Message) -> Result<(), ApiError> {
        let sent = self
            .outgoing
            .send(gantry_proto::encode_frames(ServerMessage { message: Some(message) }))
            .await;
        sent.map_err(|_| ApiError::unavailable("session", "connection closed"))
    }

    /// Queues the first message before the response is returned, so that it shares a write with the response headers.
    fn queue_welcome(&mut self) {
        let admitted = self
            .udp_heartbeats
            .register(&self.context, self.node, self.id, self.timing);
        let (udp_heartbeat, offer) = admitted.unzip();
        self.udp_heartbeat = udp_heartbeat;
        let message = Some(self.welcome(offer));
        let queued = self
            .outgoing
            .try_send(gantry_proto::encode_frames(ServerMessage { message }));
        debug_assert!(queued.is_ok(), "a new channel has capacity");
    }

    /// Builds the welcome. It is repeated when the servers change, and the agent then reads only their addresses and the relays.
    fn welcome(&self, offer: Option<internal::UdpHeartbeatOffer>) -> server_message::Message {
        let members = self.context.raft.members();
        let timing = self.timing;
        let servers = members.servers.iter().map(|server| server.address.clone()).collect();
        let leader = members.get(self.context.server).map(|own| own.address.clone());
        let followers = members.voters().chain(members.learners());
        let relays = followers.filter(|server| server.id != self.context.server);
        let mut relays: Vec<String> = relays.map(|server| server.address.clone()).collect();
        let unreachable = self.term.unreachable.load();
        relays.sort_by_key(|address| unreachable.contains(address));
        // The first sessions of a term may open before the controller has granted the leases of the other nodes.
        let state = self.context.raft.shared_state();
        let nodes = state.counts().nodes_ready.saturating_sub(SPREAD_NODES_MIN);
        server_message::Message::Welcome(Welcome {
            session: self.id.to_string(),
            heartbeat_ms: timing.heartbeat.0,
            lease_ms: timing.lease.0,
            servers,
            udp_heartbeat: offer,
            leader: leader.unwrap_or_default(),
            is_relayed: self.origin.is_relayed,
            relays,
            spread_ms: nodes * SPREAD_US_PER_NODE / 1000,
            is_recovered: recovery::is_recent(&state, self.context.env.now()),
            cluster_version: timing.version.0,
        })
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
        self.send(server_message::Message::Revocations(Convert::to_proto(&update)))
            .await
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
            let leases = self.term.leases();
            let acks = || self.term.acks();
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
        let now = self.context.env.monotonic();
        if Timing::of(&state) != self.timing {
            // The agent does not learn of this renewal, so it only keeps the node ready.
            self.session
                .renew_lease(&state, now + RECONNECT_GRACE, &mut self.term.leases())?;
            return Err(ApiError::unavailable(
                "session",
                "the cluster's timing or version has changed",
            ));
        }
        let deadline = now + self.timing.lease;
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
                self.admit(ReportKind::Facts, hello.facts.len())?;
                let clock = read_clock(&hello, self.context.env.as_ref());
                self.term.node_clocks().record(self.node, clock);
                let node_info = match parse_node_info(self.node, hello) {
                    Ok(node_info) => node_info,
                    // The node keeps its replicas and its earlier facts.
                    Err(error) => return self.report(report::quarantine(&state, self.node, &[error])).await,
                };
                let mut turn = self.reporter.turn().await?;
                turn.record_hello(clock.now);
                // Boxed because this future is large and rarely needed, and there is one session per node.
                Box::pin(registration::register(
                    &self.context,
                    &self.term,
                    turn,
                    &node_info,
                    self.origin.source,
                ))
                .await?;
                self.note_shutdown(&node_info);
                // The agent exits when the session ends.
                match node_info.facts.conditions.contains(&NodeCondition::ShutDown) {
                    true => Err(ApiError::unavailable("session", "the node has shut down")),
                    false => Ok(()),
                }
            }
            Some(agent_message::Message::Statuses(statuses)) => {
                let items = statuses.items.len() + statuses.warnings.len();
                self.admit(ReportKind::Statuses, report::size(&statuses, items))?;
                let ops = report::statuses(&state, self.node, &statuses);
                self.report(ops).await
            }
            Some(agent_message::Message::MetricsReport(measured)) => {
                let peaks = measured.load.as_ref().map_or(0, |load| load.peaks.len());
                let items = measured.items.len() + measured.demand.len() + measured.trials.len() + peaks;
                if self.admit(ReportKind::Metrics, report::size(&measured, items)).is_ok() {
                    self.term.report_metrics(report::measured(&state, self.node, &measured));
                }
                Ok(())
            }
            Some(agent_message::Message::Inventory(inventory)) => {
                if let Err(error) = node_images::check_count(&inventory.images) {
                    self.admit(ReportKind::Facts, 0)?;
                    return self.report(report::quarantine(&state, self.node, &[error])).await;
                }
                self.handle_inventory(inventory).await
            }
            Some(agent_message::Message::Applied(applied)) => {
                if applied.resync {
                    self.admit(ReportKind::Facts, 0)?;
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

    fn admit(&self, kind: ReportKind, bytes: usize) -> Result<(), ApiError> {
        let now = self.context.env.monotonic();
        self.term.report_limiter.admit(self.node, kind, bytes, now)
    }

    /// Records an inventory or defers it. A node with many images exceeds its budget with every prune, and must keep its session.
    async fn handle_inventory(&mut self, inventory: internal::Inventory) -> Result<(), ApiError> {
        let bytes = report::size(&inventory, inventory.images.len());
        if self.admit(ReportKind::Images, bytes).is_err() {
            self.deferred_inventory = Some((inventory, self.context.env.monotonic() + INVENTORY_RETRY_DELAY));
            return Ok(());
        }
        self.deferred_inventory = None;
        self.image_disputes.update(&self.context, self.node, &inventory.images);
        let state = self.context.raft.shared_state();
        let before = self.inventory.take();
        let ops = report::inventory(&state, self.node, before.as_ref(), &inventory);
        self.inventory = Some(report::next_baseline(&state, self.node, before.as_ref(), &inventory));
        self.report(ops).await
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
        let mut turn = self.reporter.turn().await?;
        self.term.reports.push(&mut turn, ops).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debounce_scales_with_sessions_and_is_capped() {
        assert_eq!([1, 2].map(debounce), [DurationMs::ZERO; 2]);
        assert_eq!(debounce(500), DurationMs(200));
        assert_eq!(debounce(100_000), DEBOUNCE_MAX);
    }

    #[test]
    fn first_two_changes_after_idle_period_are_not_debounced() {
        let mut until = DurationMs::ZERO;
        let debounce = DurationMs(40);
        let mut send_update = |now| {
            until = debounce_until(until, DurationMs(now), debounce);
            until.0
        };
        assert_eq!((send_update(100), send_update(103)), (100, 143));
        assert_eq!((send_update(143), send_update(183)), (183, 223), "a burst is batched");
        assert_eq!(send_update(263), 263);
    }
}
