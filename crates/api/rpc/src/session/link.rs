//! The streams of one open session, its heartbeats, and the detection of a server that no longer responds.

use gantry_env::{Env, System};
use gantry_model::{ApiError, DurationMs};
use gantry_proto::Reassembler;
use gantry_proto::internal::session_client::SessionClient;
use gantry_proto::internal::{AgentMessage, Heartbeat, Hello, ServerMessage, Welcome, agent_message, server_message};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::spare::Spare;
use crate::udp_heartbeat::UdpHeartbeat;
use crate::{Remote, ServerPool, WithLimits, status, timeouts};

/// Capacity of the queue of messages to the leader. A full queue means that the leader is not reading, and ends the session.
const OUTGOING_MAX: usize = 64;

/// Minimum heartbeat interval, whatever the leader requests.
const HEARTBEAT_MIN: DurationMs = DurationMs(50);

/// Why an open session ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LossReason {
    /// The connection broke, usually because the server is down.
    Broken,
    /// No leader responded to a heartbeat in time.
    Unresponsive,
    /// One side closed the session.
    Closed,
    /// The session is relayed, and the leader is now reachable directly.
    Rerouted,
}

/// The end of an open session.
#[derive(Debug)]
pub struct SessionLoss {
    /// Determines which server is tried next.
    pub reason: LossReason,
    /// The description for the log.
    pub error: ApiError,
}

/// An invalid message closes the session.
impl From<ApiError> for SessionLoss {
    fn from(error: ApiError) -> Self {
        Self {
            reason: LossReason::Closed,
            error,
        }
    }
}

/// The state of the check that the session still reaches a leader with a quorum. Times are monotonic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Probe {
    /// The leader last responded at this time.
    Answered(DurationMs),
    /// The next heartbeat requests a response.
    Requested,
    /// Without a response, the session ends at this time.
    Sent(DurationMs),
}

/// An open session.
#[derive(Debug)]
pub struct SessionLink {
    pub(super) address: String,
    pub(super) welcome: Welcome,
    pub(super) opened_at: DurationMs,
    outgoing: mpsc::Sender<AgentMessage>,
    incoming: Streaming<ServerMessage>,
    parts: Reassembler,
    /// Set if heartbeats may be sent over UDP. They always go to the leader itself.
    udp_heartbeat: Option<UdpHeartbeat>,
    probe: Probe,
    spare: Spare,
}

impl SessionLink {
    /// Sends the hello and waits for the welcome.
    pub(super) async fn open(servers: &ServerPool, address: &str, hello: Hello) -> Result<Self, Status> {
        let (outgoing, messages) = mpsc::channel(OUTGOING_MAX);
        let message = Some(agent_message::Message::Hello(hello));
        let queued = outgoing.try_send(AgentMessage { message });
        queued.map_err(|_| Status::internal("a new channel has capacity"))?;
        let mut client = SessionClient::new(servers.channel(address)).with_limits();
        let opening = async {
            let mut incoming = client.open(ReceiverStream::new(messages)).await?.into_inner();
            match incoming.message().await?.and_then(|first| first.message) {
                Some(server_message::Message::Welcome(welcome)) => Ok((incoming, welcome)),
                Some(_) | None => Err(Status::unavailable("the session closed before the welcome message")),
            }
        };
        let opened = tokio::time::timeout(timeouts::SESSION_OPEN.to_std(), opening).await;
        let (incoming, welcome) =
            opened.unwrap_or_else(|_| Err(Status::unavailable("timed out waiting for the welcome message")))?;
        let leader = if welcome.is_relayed {
            welcome.leader.as_str()
        } else {
            address
        };
        let udp_heartbeat = UdpHeartbeat::open(leader, welcome.udp_heartbeat.as_ref()).await;
        let opened_at = System.monotonic();
        Ok(Self {
            address: address.to_string(),
            spare: Spare::start(servers, address, &welcome),
            welcome,
            opened_at,
            outgoing,
            incoming,
            parts: Reassembler::default(),
            udp_heartbeat,
            probe: Probe::Answered(opened_at),
        })
    }

    /// Returns the leader's first message.
    #[must_use]
    pub const fn welcome(&self) -> &Welcome {
        &self.welcome
    }

    /// Gives the pool the addresses in a welcome, which the leader repeats when they change. The session's server comes first, so that
    /// the agent's other calls also avoid an unreachable leader.
    pub fn update_servers(&self, servers: &ServerPool, welcome: &Welcome) {
        let mut addresses = welcome.servers.clone();
        addresses.sort_by_key(|address| *address != self.address);
        if !addresses.is_empty() {
            servers.set_addresses(addresses);
        }
    }

    /// Returns where this agent reaches a server. The leader of a direct session may have another address here than it advertises.
    #[must_use]
    pub fn address_of(&self, server: String) -> String {
        match !self.welcome.is_relayed && server == self.welcome.leader {
            true => self.address.clone(),
            false => server,
        }
    }

    /// Returns how often [`Self::heartbeat`] must be called.
    #[must_use]
    pub fn heartbeat_interval(&self) -> DurationMs {
        DurationMs(self.welcome.heartbeat_ms).max(HEARTBEAT_MIN)
    }

    /// Returns a random delay for resending the statuses that were sent in earlier sessions. It is zero in a small cluster.
    #[must_use]
    pub fn resend_delay(&self) -> DurationMs {
        // Statuses would compete with the sessions that are still resuming. They take two thirds of the time that those do.
        let earliest = self.welcome.spread_ms;
        DurationMs(earliest.saturating_add(System.random_below(earliest / 3 * 2 + 1)))
    }

    /// Returns the server to which a connection is ready for the next session.
    pub(super) fn spare(&self) -> Option<String> {
        self.spare.server()
    }

    /// Completes once a connection is ready for the next session.
    pub fn spare_connected(&self) -> impl Future<Output = ()> + Send + use<> {
        self.spare.connected()
    }

    /// Queues a message.
    ///
    /// # Errors
    /// Fails if the stream is closed or the server is not reading.
    pub fn send(&self, message: agent_message::Message) -> Result<(), SessionLoss> {
        let message = AgentMessage { message: Some(message) };
        self.outgoing.try_send(message).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => self.loss(LossReason::Closed, "the server is not reading"),
            mpsc::error::TrySendError::Closed(_) => self.loss(LossReason::Broken, "the connection closed"),
        })
    }

    /// Makes the next heartbeat check that the session still reaches the leader.
    pub fn request_probe(&mut self) {
        if matches!(self.probe, Probe::Answered(_)) {
            self.probe = Probe::Requested;
        }
    }

    /// Sends a heartbeat, over UDP if that suffices.
    ///
    /// # Errors
    /// As [`Self::send`].
    pub fn heartbeat(&mut self, Heartbeat { sent_ms, renew }: Heartbeat) -> Result<(), SessionLoss> {
        let sent_udp = self.udp_heartbeat.as_ref().is_some_and(|udp| udp.send(sent_ms));
        // UDP heartbeats get no response, so renewals go over the stream.
        let needs_stream = renew || !sent_udp;
        let now = System.monotonic();
        let lease = DurationMs(self.welcome.lease_ms);
        // The kernel detects neither a follower that hangs nor one that has lost the leader. That is urgent only if the lease
        // depends on the stream.
        let interval = match needs_stream {
            true => DurationMs(self.heartbeat_interval().0 / 2),
            false => lease,
        };
        let timeout = match self.probe {
            Probe::Requested => Some(timeouts::LEADER_PROBE),
            Probe::Answered(at) if self.welcome.is_relayed && now >= at + interval => {
                Some(timeouts::relay_probe(lease))
            }
            Probe::Answered(_) | Probe::Sent(_) => None,
        };
        if let Some(timeout) = timeout {
            self.probe = Probe::Sent(now + timeout);
        } else if !needs_stream {
            return Ok(());
        }
        let renew = renew || matches!(self.probe, Probe::Sent(_));
        self.send(agent_message::Message::Heartbeat(Heartbeat { sent_ms, renew }))
    }

    /// Returns the next message. Cancel-safe.
    ///
    /// # Errors
    /// Fails when the session has ended or should be replaced.
    pub async fn receive(&mut self) -> Result<server_message::Message, SessionLoss> {
        loop {
            let received = self.next_part().await?;
            // A keepalive has no content, and that of a message from a newer server may be unknown.
            let Some(message) = self.parts.join(received)?.and_then(|whole| whole.message) else {
                continue;
            };
            match (&message, &mut self.udp_heartbeat) {
                // A server that has lost its quorum reports 0.
                (server_message::Message::Renewed(renewed), _)
                    if renewed.acked_ms > 0 && matches!(self.probe, Probe::Sent(_)) =>
                {
                    self.probe = Probe::Answered(System.monotonic());
                }
                (server_message::Message::UdpHeartbeatStatus(status), Some(udp)) => udp.set_received(status.receiving),
                (server_message::Message::Welcome(welcome), _) if !self.welcome.is_relayed => {
                    self.spare.set_candidates(welcome.relays.clone());
                }
                _ => {}
            }
            return Ok(message);
        }
    }

    async fn next_part(&mut self) -> Result<ServerMessage, SessionLoss> {
        let probe = self.probe;
        let probe_timeout = async move {
            match probe {
                Probe::Sent(until) => tokio::time::sleep(until.saturating_sub(System.monotonic()).to_std()).await,
                Probe::Answered(_) | Probe::Requested => std::future::pending().await,
            }
        };
        let (reason, description) = tokio::select! {
            biased;
            received = self.incoming.message() => match received {
                Ok(Some(message)) => return Ok(message),
                Ok(None) => (LossReason::Closed, "the server closed the session"),
                Err(status) => {
                    let error = status::to_error(&status, &Remote::AnyServer.object(&self.address));
                    return Err(SessionLoss { reason: LossReason::Broken, error });
                }
            },
            () = probe_timeout => (LossReason::Unresponsive, "no leader responded to a heartbeat"),
            () = self.spare.connected(), if self.welcome.is_relayed => {
                (LossReason::Rerouted, "the leader is reachable without a relay")
            }
        };
        Err(self.loss(reason, description))
    }

    fn loss(&self, reason: LossReason, description: &str) -> SessionLoss {
        let object = Remote::AnyServer.object(&self.address);
        SessionLoss {
            reason,
            error: ApiError::unavailable(object, description),
        }
    }
}
