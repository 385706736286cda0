//! The message loop of one open session.

use std::sync::Arc;

use gantry_model::assignment_digest::BucketMask;
use gantry_model::spec::Usage;
use gantry_model::{ApiError, DurationMs, ErrorCode, ReplicaId, ServiceId, Timestamp};
use gantry_proto::internal;
use gantry_proto::internal::session_client::SessionClient;
use gantry_proto::internal::{
    AgentMessage, Assignments, ServerMessage, Status as StatusItem, Statuses, Welcome, agent_message, server_message,
};
use gantry_proto::{Reassembler, decode, encode, kind};
use gantry_rpc::udp_heartbeat::UdpHeartbeat;
use gantry_rpc::{Remote, Revocations, WithLimits, status};
use gantry_runtime::since_boot_ms;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Status, Streaming};

use super::announcements::LeaderAnnouncements;
use super::{AttemptOutcome, LossReason, NodeInfo, Session, SessionChannels};
use crate::core::{Ack, Incoming};
use crate::dynamic_info::NodeDynamicInfo;
use crate::limits::{COALESCE_DELAY, OPEN_TIMEOUT, OUTGOING_QUEUE_CAPACITY, STATUSES_PER_MESSAGE};
use crate::outbox::StatusUpdate;
use crate::shared::Shared;
use gantry_lifecycle::Update;

/// Minimum heartbeat interval, whatever the leader requests.
const HEARTBEAT_MIN: DurationMs = DurationMs(50);

/// A server that is still the leader responds to a heartbeat within this time, even when busy.
const PROBE_TIMEOUT: DurationMs = DurationMs(2_000);

/// An open session with the leader.
pub(super) struct SessionStream {
    shared: Arc<Shared>,
    node_info: NodeInfo,
    dynamic_info: watch::Receiver<NodeDynamicInfo>,
    channels: SessionChannels,
    shutdown: CancellationToken,
    peer: String,
    outgoing: mpsc::Sender<AgentMessage>,
    incoming: Streaming<ServerMessage>,
    parts: Reassembler,
    epoch: u64,
    last_ack: Ack,
    flush_at: Option<Timestamp>,
    heartbeat_at: Timestamp,
    heartbeat: DurationMs,
    /// Set if heartbeats may be sent over UDP.
    udp_heartbeat: Option<UdpHeartbeat>,
    /// Send time of the hello, on the lease clock.
    hello_ms: u64,
    lease: DurationMs,
    announcements: Arc<LeaderAnnouncements>,
    probe: LeaderProbe,
    revocations: Revocations,
}

/// The state of the check that this server is still the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LeaderProbe {
    None,
    /// Another leader was announced. The next heartbeat requests a response.
    Pending,
    /// A response was requested. Without one, the session ends at this time.
    Sent(Timestamp),
}

enum Wake {
    Received(Result<Option<ServerMessage>, Status>, mpsc::OwnedPermit<Incoming>),
    Heartbeat,
    Outbox,
    Flush,
    Acks,
    Inventory,
    DynamicInfo,
    Announced,
    ProbeTimeout,
    CoreClosed,
    Shutdown,
}

impl SessionStream {
    /// Sends the hello and waits for the welcome. `lost` lists the servers that this node could not reach.
    pub(super) async fn open(session: &Session, address: &str, lost: &[String]) -> Result<(Self, Welcome), Status> {
        let (outgoing, messages) = mpsc::channel(OUTGOING_QUEUE_CAPACITY);
        let full = |_| Status::internal("a new channel has capacity");
        let hello_ms = since_boot_ms();
        let mut dynamic_info = session.shared.dynamic_info.subscribe();
        let revocations = session.servers.revocations().clone();
        let hello = AgentMessage {
            message: Some(
                session
                    .node_info
                    .hello(&dynamic_info.borrow_and_update(), revocations.revision()),
            ),
        };
        outgoing.try_send(hello).map_err(full)?;
        let mut client = SessionClient::new(session.servers.channel(address)).with_limits();
        let opening = async {
            let mut request = Request::new(ReceiverStream::new(messages));
            status::set_unreachable_servers(&mut request, lost);
            let mut incoming = client.open(request).await?.into_inner();
            let first = incoming.message().await?.and_then(|first| first.message);
            match first {
                Some(server_message::Message::Welcome(welcome)) => Ok((incoming, welcome)),
                Some(
                    server_message::Message::Assignments(_)
                    | server_message::Message::Renewed(_)
                    | server_message::Message::Part(_)
                    | server_message::Message::UdpHeartbeatStatus(_)
                    | server_message::Message::Revocations(_),
                )
                | None => Err(Status::unavailable("the session closed before the welcome message")),
            }
        };
        let opened = tokio::time::timeout(OPEN_TIMEOUT.to_std(), opening).await;
        let (incoming, welcome) =
            opened.unwrap_or_else(|_| Err(Status::unavailable("timed out waiting for the welcome message")))?;
        let udp_heartbeat = UdpHeartbeat::open(address, welcome.udp_heartbeat.as_ref()).await;
        let stream = Self {
            shared: Arc::clone(&session.shared),
            node_info: session.node_info.clone(),
            dynamic_info,
            channels: session.channels.clone(),
            shutdown: session.shutdown.clone(),
            peer: Remote::AnyServer.object(address),
            outgoing,
            incoming,
            parts: Reassembler::default(),
            epoch: 0,
            last_ack: *session.channels.acks.borrow(),
            flush_at: None,
            heartbeat_at: session.shared.clock.now(),
            heartbeat: DurationMs(welcome.heartbeat_ms).max(HEARTBEAT_MIN),
            udp_heartbeat,
            hello_ms,
            lease: DurationMs(welcome.lease_ms),
            announcements: Arc::clone(&session.announcements),
            probe: LeaderProbe::None,
            revocations,
        };
        Ok((stream, welcome))
    }

    /// Runs the session until it ends.
    pub(super) async fn run(&mut self, epoch: u64, welcome: &Welcome) -> AttemptOutcome {
        self.epoch = epoch;
        // Earlier announcements concerned the previous leader.
        self.announcements.drain();
        // Start the lease before the core receives replicas that depend on it.
        self.shared.lease.begin(self.hello_ms, self.lease, welcome.renews);
        let (held, digest_rx) = oneshot::channel();
        let started = Incoming::SessionStarted { epoch, held };
        if self.channels.incoming.send(started).await.is_err() {
            return AttemptOutcome::Shutdown;
        }
        let Ok(digest) = digest_rx.await else {
            return AttemptOutcome::Shutdown;
        };
        let digest = digest.map(|digest| digest.to_bytes()).unwrap_or_default().into();
        if let Err(problem) = self.send(agent_message::Message::ResyncDigest(internal::ResyncDigest { digest })) {
            return AttemptOutcome::Lost(problem, LossReason::Closed);
        }
        self.shared.outbox.resend_all();
        self.channels.inventory.mark_changed();
        loop {
            let wake = self.select().await;
            let reason = match &wake {
                Wake::Received(Err(_), _) => LossReason::Broken,
                Wake::ProbeTimeout => LossReason::Unresponsive,
                _ => LossReason::Closed,
            };
            match self.apply(wake) {
                Ok(true) => {}
                Ok(false) => return AttemptOutcome::Shutdown,
                Err(problem) => return AttemptOutcome::Lost(problem, reason),
            }
        }
    }

    async fn select(&mut self) -> Wake {
        let clock = &self.shared.clock;
        let (flush_at, heartbeat_at) = (self.flush_at, self.heartbeat_at);
        let probe_deadline = match self.probe {
            LeaderProbe::Sent(until) => Some(until),
            LeaderProbe::None | LeaderProbe::Pending => None,
        };
        // Read the next message only when the core has capacity for it.
        let receive = async {
            match self.channels.incoming.clone().reserve_owned().await {
                Ok(permit) => Wake::Received(self.incoming.message().await, permit),
                Err(_) => Wake::CoreClosed,
            }
        };
        tokio::select! {
            biased;
            () = self.shutdown.cancelled() => Wake::Shutdown,
            () = clock.sleep_until(Some(heartbeat_at)) => Wake::Heartbeat,
            () = clock.sleep_until(flush_at), if flush_at.is_some() => Wake::Flush,
            () = clock.sleep_until(probe_deadline), if probe_deadline.is_some() => Wake::ProbeTimeout,
            () = self.announcements.next(), if self.probe == LeaderProbe::None => Wake::Announced,
            () = self.shared.outbox.changed(), if flush_at.is_none() => Wake::Outbox,
            Ok(()) = self.channels.acks.changed() => Wake::Acks,
            Ok(()) = self.channels.inventory.changed() => Wake::Inventory,
            Ok(()) = self.dynamic_info.changed() => Wake::DynamicInfo,
            wake = receive => wake,
        }
    }

    /// Handles one event and returns whether the session continues.
    fn apply(&mut self, wake: Wake) -> Result<bool, ApiError> {
        let now = self.shared.clock.now();
        match wake {
            Wake::Shutdown | Wake::CoreClosed => return Ok(false),
            Wake::Received(Ok(Some(message)), permit) => self.receive(message, permit)?,
            Wake::Received(Ok(None), _) => return Err(self.lost("the server closed the session")),
            Wake::Received(Err(status), _) => return Err(status::to_error(&status, &self.peer)),
            Wake::Heartbeat => {
                self.heartbeat_at = now.after(self.heartbeat);
                let is_probe = self.probe == LeaderProbe::Pending;
                if is_probe {
                    self.probe = LeaderProbe::Sent(now.after(PROBE_TIMEOUT));
                }
                let (sent_ms, renew) = (since_boot_ms(), is_probe || self.shared.cluster_view.load().is_leased);
                let sent_udp = self
                    .udp_heartbeat
                    .as_ref()
                    .is_some_and(|udp_heartbeat| udp_heartbeat.send(sent_ms));
                // UDP heartbeats get no response, so renewals go over the stream.
                if renew || !sent_udp {
                    self.send(agent_message::Message::Heartbeat(internal::Heartbeat {
                        sent_ms,
                        renew,
                    }))?;
                }
            }
            Wake::Announced => self.probe = LeaderProbe::Pending,
            Wake::ProbeTimeout => {
                return Err(self.lost("another leader was announced, and this server is not responding"));
            }
            Wake::Outbox => self.flush_at = Some(now.after(COALESCE_DELAY)),
            Wake::Flush => {
                self.flush_at = None;
                self.report()?;
            }
            Wake::Acks => self.send_acks()?,
            Wake::DynamicInfo => {
                let hello = self
                    .node_info
                    .hello(&self.dynamic_info.borrow_and_update(), self.revocations.revision());
                self.send(hello)?;
            }
            Wake::Inventory => {
                let images = self.channels.inventory.borrow_and_update().as_ref().clone();
                self.send(agent_message::Message::Inventory(internal::Inventory { images }))?;
            }
        }
        Ok(true)
    }

    fn receive(&mut self, message: ServerMessage, permit: mpsc::OwnedPermit<Incoming>) -> Result<(), ApiError> {
        let Some(message) = self.parts.join(message)? else {
            return Ok(());
        };
        match message.message {
            Some(server_message::Message::Assignments(assignments)) => {
                self.shared.lease.renew(assignments.acked_ms, self.lease);
                let update = update(&assignments)?;
                permit.send(Incoming::Assignments {
                    epoch: self.epoch,
                    update,
                });
            }
            Some(server_message::Message::Renewed(renewed)) => {
                // A server that has lost its quorum reports 0.
                if renewed.acked_ms > 0 && matches!(self.probe, LeaderProbe::Sent(_)) {
                    self.probe = LeaderProbe::None;
                }
                self.shared.lease.renew(renewed.acked_ms, self.lease);
            }
            Some(server_message::Message::UdpHeartbeatStatus(internal::UdpHeartbeatStatus { receiving })) => {
                if let Some(udp_heartbeat) = &mut self.udp_heartbeat {
                    udp_heartbeat.set_received(receiving);
                }
                // Half of the lease may already have elapsed.
                if !receiving {
                    self.heartbeat_at = self.shared.clock.now();
                }
            }
            Some(server_message::Message::Revocations(update)) => {
                self.revocations.merge(decode(&update, kind::REVOCATIONS)?);
            }
            // Ignore messages that a newer server may send.
            Some(server_message::Message::Welcome(_) | server_message::Message::Part(_)) | None => {}
        }
        Ok(())
    }

    fn report(&mut self) -> Result<(), ApiError> {
        let (usage, requests) = self.shared.outbox.take_metrics();
        if !usage.is_empty() || !requests.is_empty() {
            let items = usage.iter().map(usage_item).collect();
            let requests = requests.iter().map(requests_item).collect();
            self.send(agent_message::Message::MetricsReport(internal::MetricsReport {
                items,
                requests,
            }))?;
        }
        let reports = self.shared.outbox.take(STATUSES_PER_MESSAGE);
        // Taken after the statuses, so that no status overtakes an earlier warning.
        let warnings = self.shared.outbox.take_warnings();
        if reports.is_empty() && warnings.is_empty() {
            return Ok(());
        }
        let items = reports.into_iter().map(status_item).collect();
        self.send(agent_message::Message::Statuses(Statuses { items, warnings }))
    }

    fn send_acks(&mut self) -> Result<(), ApiError> {
        let ack = *self.channels.acks.borrow_and_update();
        let before = std::mem::replace(&mut self.last_ack, ack);
        if ack.resyncs != before.resyncs {
            let set = ack.applied.number;
            self.send(agent_message::Message::Applied(internal::Applied { set, resync: true }))?;
        }
        let is_current = ack.applied.epoch == self.epoch && ack.applied.number > 0;
        if is_current && ack.applied != before.applied {
            let set = ack.applied.number;
            self.send(agent_message::Message::Applied(internal::Applied {
                set,
                resync: false,
            }))?;
        }
        Ok(())
    }

    fn send(&self, message: agent_message::Message) -> Result<(), ApiError> {
        let message = AgentMessage { message: Some(message) };
        self.outgoing.try_send(message).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => self.lost("the server is not reading"),
            mpsc::error::TrySendError::Closed(_) => self.lost("the connection closed"),
        })
    }

    fn lost(&self, reason: &str) -> ApiError {
        ApiError::new(ErrorCode::Unavailable, self.peer.clone(), reason)
    }
}

fn update(assignments: &Assignments) -> Result<Update, ApiError> {
    let change = assignments
        .change
        .iter()
        .map(|document| decode(document, kind::SERVICE_CHANGE));
    let remove = assignments
        .remove
        .iter()
        .map(|document| decode(document, kind::ITEM_KEY));
    let kept = BucketMask::from_bytes(&assignments.matching_buckets).ok_or_else(|| {
        ApiError::new(
            ErrorCode::Invalid,
            "assignment set",
            "invalid mask of unchanged buckets",
        )
    })?;
    Ok(Update {
        applies_to: assignments.applies_to,
        results_in: assignments.results_in,
        kept,
        hashes: assignments.hashes.clone(),
        put: gantry_proto::rows::items(&assignments.put)?,
        change: change.collect::<Result<_, _>>()?,
        remove: remove.collect::<Result<_, _>>()?,
    })
}

fn usage_item((replica, usage): (&ReplicaId, &Usage)) -> internal::ReplicaUsage {
    internal::ReplicaUsage {
        replica: replica.to_string(),
        cpu_milli: usage.cpu.0,
        memory_bytes: usage.memory.0,
    }
}

fn requests_item((service, rate_milli): (&ServiceId, &u64)) -> internal::ServiceRequests {
    internal::ServiceRequests {
        service: service.to_string(),
        rate_milli: *rate_milli,
    }
}

fn status_item(reports: StatusUpdate) -> StatusItem {
    match reports {
        StatusUpdate::Observed(replica, observed) => StatusItem {
            replica: replica.to_string(),
            observed: Some(encode(kind::OBSERVED, &observed)),
            removed: false,
        },
        StatusUpdate::Removed(replica) => StatusItem {
            replica: replica.to_string(),
            observed: None,
            removed: true,
        },
    }
}
