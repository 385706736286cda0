//! A simulated agent: enrolls, keeps a session with the leader and uses the protocol like a real agent.
//!
//! **Invariant:** it sends only what a real agent would send, and neither later nor in smaller batches.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use gantry_env::{Backoff, Env, System};
use gantry_model::object::NodeFacts;
use gantry_model::{ByteSize, DurationMs, MilliCpu};
use gantry_pki::Identity;
use gantry_proto::Reassembler;
use gantry_proto::api::ImageInfo;
use gantry_proto::internal::session_client::SessionClient;
use gantry_proto::internal::{
    AgentMessage, Applied, Heartbeat, Hello, Inventory, ResyncDigest, ServerMessage, Statuses, UdpHeartbeatStatus,
    Welcome, agent_message, server_message,
};
use gantry_rpc::udp_heartbeat::UdpHeartbeat;
use gantry_rpc::{Credentials, ServerPool, WithLimits, status};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Status, Streaming};

use crate::application::IMAGE_DIGEST;
use crate::clock::micros;
use crate::metrics::{Metrics, add, subtract};
use crate::node::{ApplyOutcome, Node};

/// Capacity of the outgoing queue, as in a real agent. The session is abandoned when it is full.
const OUTGOING_CAPACITY: usize = 64;

/// Coalescing delay for status reports, as in a real agent.
const COALESCE: Duration = Duration::from_millis(5);

/// Timeout for opening a session, as in a real agent.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// Initial and maximum reconnect backoff, as in a real agent.
const RECONNECT: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(2));

/// The capacity of each node.
#[derive(Debug, Clone, Copy)]
pub struct NodeCapacity {
    /// CPU cores.
    pub cores: u64,
    /// Memory.
    pub memory: ByteSize,
}

/// A simulated agent for one node.
pub struct Agent {
    name: String,
    address: String,
    size: NodeCapacity,
    servers: ServerPool,
    metrics: Arc<Metrics>,
    node: Node,
}

/// Counts a session as open until dropped, even if its task is aborted.
struct SessionGuard(Arc<Metrics>);

impl SessionGuard {
    fn new(metrics: &Arc<Metrics>) -> Self {
        add(&metrics.sessions, 1);
        add(&metrics.opened, 1);
        Self(metrics.clone())
    }
}

impl Drop for SessionGuard {
    fn drop(&mut self) {
        subtract(&self.0.sessions, 1);
    }
}

enum Wake {
    Received(Result<Option<ServerMessage>, Status>),
    Heartbeat,
    Started,
    Flush,
}

/// An open session: its streams and timers.
struct SessionStream {
    outgoing: mpsc::Sender<AgentMessage>,
    incoming: Streaming<ServerMessage>,
    parts: Reassembler,
    udp_sender: Option<UdpHeartbeat>,
    beat: tokio::time::Interval,
    flush_at: Option<Instant>,
}

impl Agent {
    /// Creates an enrolled agent with its own connection pool.
    ///
    /// # Errors
    /// Returns an error if the identity is invalid.
    pub fn new(
        name: String,
        address: String,
        size: NodeCapacity,
        place: (Identity, Vec<String>),
        node: Node,
        metrics: Arc<Metrics>,
    ) -> Result<Self> {
        let (identity, servers) = place;
        let credentials = Credentials::new(identity)?;
        Ok(Self {
            name,
            address,
            size,
            servers: ServerPool::new(servers, credentials),
            metrics,
            node,
        })
    }

    /// Runs sessions forever, reconnecting with backoff.
    pub async fn run(mut self) {
        let mut backoff = RECONNECT.with_full_jitter();
        loop {
            if self.try_servers().await {
                backoff.reset();
            }
            tokio::time::sleep(backoff.next_delay(&System)).await;
        }
    }

    /// Tries each server, following leader hints. Returns whether a session was opened.
    async fn try_servers(&mut self) -> bool {
        let mut candidates: Vec<String> = self.servers.addresses().iter().rev().cloned().collect();
        let (mut hints, mut lost) = (0, Vec::new());
        while let Some(address) = candidates.pop() {
            match self.open(&address, &lost).await {
                Ok((mut session, welcome)) => {
                    let open = SessionGuard::new(&self.metrics);
                    if !welcome.servers.is_empty() {
                        self.servers.set_addresses(welcome.servers.clone());
                    }
                    // Any return counts as a lost session; agents removed on purpose are aborted instead.
                    if let Err(error) = self.run_session(&mut session).await {
                        eprintln!("{} lost its session: {error}", self.name);
                    }
                    add(&self.metrics.lost, 1);
                    drop(open);
                    return true;
                }
                Err(rejection) => {
                    add(&self.metrics.refused, 1);
                    match status::leader(&rejection).filter(|leader| *leader != address) {
                        Some(leader) if hints < 3 => {
                            hints += 1;
                            candidates.retain(|other| *other != leader);
                            candidates.push(leader);
                        }
                        None if rejection.code() == Code::Unavailable => lost.push(address),
                        Some(_) | None => {}
                    }
                }
            }
        }
        false
    }

    async fn open(&self, address: &str, lost: &[String]) -> Result<(SessionStream, Welcome), Status> {
        let (outgoing, messages) = mpsc::channel(OUTGOING_CAPACITY);
        for first in [self.hello(), inventory()] {
            let sent = outgoing.try_send(message(first));
            sent.map_err(|_| Status::internal("failed to queue the first messages"))?;
        }
        let mut client = SessionClient::new(self.servers.channel(address)).with_limits();
        let opening = async {
            let mut request = Request::new(ReceiverStream::new(messages));
            status::set_unreachable_servers(&mut request, lost);
            let mut incoming = client.open(request).await?.into_inner();
            match incoming.message().await?.and_then(|first| first.message) {
                Some(server_message::Message::Welcome(welcome)) => Ok((incoming, welcome)),
                Some(
                    server_message::Message::Assignments(_)
                    | server_message::Message::Renewed(_)
                    | server_message::Message::Part(_)
                    | server_message::Message::UdpHeartbeatStatus(_)
                    | server_message::Message::Revocations(_),
                )
                | None => Err(Status::unavailable("no welcome message")),
            }
        };
        let opened = tokio::time::timeout(OPEN_TIMEOUT, opening).await;
        let (incoming, welcome) =
            opened.unwrap_or_else(|_| Err(Status::unavailable("timed out waiting for the welcome message")))?;
        let mut beat = tokio::time::interval(DurationMs(welcome.heartbeat_ms.max(50)).to_std());
        beat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let session = SessionStream {
            outgoing,
            incoming,
            parts: Reassembler::default(),
            udp_sender: UdpHeartbeat::open(address, welcome.udp_heartbeat.as_ref()).await,
            beat,
            flush_at: None,
        };
        Ok((session, welcome))
    }

    fn hello(&self) -> agent_message::Message {
        let facts = NodeFacts {
            os: "linux".into(),
            arch: "amd64".into(),
            kernel: "6.1.0".into(),
            version: env!("CARGO_PKG_VERSION").into(),
            cpu: MilliCpu::cores(self.size.cores),
            memory: self.size.memory,
            ..NodeFacts::default()
        };
        agent_message::Message::Hello(Hello {
            name: self.name.clone(),
            address: self.address.clone(),
            facts: Some(gantry_proto::encode(gantry_proto::kind::NODE_FACTS, &facts)),
            sends_resync_digest: true,
            protocol_version: gantry_proto::rows::VERSION,
            revocations_seen: 0,
        })
    }

    async fn run_session(&mut self, session: &mut SessionStream) -> Result<()> {
        let digest = self.node.begin_session().to_bytes().into();
        session.send(agent_message::Message::ResyncDigest(ResyncDigest { digest }))?;
        loop {
            if self.node.has_pending_statuses() && session.flush_at.is_none() {
                session.flush_at = Some(deadline_in(COALESCE));
            }
            let wake = select(session, self.node.next_start()).await;
            self.apply(session, wake)?;
        }
    }

    fn apply(&mut self, session: &mut SessionStream, wake: Wake) -> Result<()> {
        match wake {
            Wake::Heartbeat => {
                add(&self.metrics.heartbeats, 1);
                let sent_ms = micros() / 1000;
                if session
                    .udp_sender
                    .as_ref()
                    .is_some_and(|udp_sender| udp_sender.send(sent_ms))
                {
                    return Ok(());
                }
                let heartbeat = Heartbeat { sent_ms, renew: false };
                session.send(agent_message::Message::Heartbeat(heartbeat))
            }
            Wake::Started => {
                self.node.started(micros());
                Ok(())
            }
            Wake::Flush => {
                session.flush_at = None;
                let items = self.node.report(System.now());
                if items.is_empty() {
                    return Ok(());
                }
                add(&self.metrics.statuses, items.len());
                add(&self.metrics.batches, 1);
                session.send(agent_message::Message::Statuses(Statuses {
                    items,
                    warnings: Vec::new(),
                }))
            }
            Wake::Received(Ok(Some(message))) => self.handle_message(session, message),
            Wake::Received(Ok(None)) => bail!("the server closed the session"),
            Wake::Received(Err(status)) => Err(status.into()),
        }
    }

    fn handle_message(&mut self, session: &mut SessionStream, message: ServerMessage) -> Result<()> {
        let Some(message) = session.parts.join(message)? else {
            return Ok(());
        };
        let set = match message.message {
            Some(server_message::Message::Assignments(set)) => set,
            Some(server_message::Message::UdpHeartbeatStatus(UdpHeartbeatStatus { receiving })) => {
                if let Some(udp_sender) = &mut session.udp_sender {
                    udp_sender.set_received(receiving);
                }
                if !receiving {
                    session.beat.reset_immediately();
                }
                return Ok(());
            }
            _ => return Ok(()),
        };
        let applied = match self.node.apply_set(&set)? {
            ApplyOutcome::Applied(set) => Applied { set, resync: false },
            ApplyOutcome::Resync => Applied { set: 0, resync: true },
        };
        add(&self.metrics.acknowledged, 1);
        session.send(agent_message::Message::Applied(applied))
    }
}

impl SessionStream {
    fn send(&self, content: agent_message::Message) -> Result<()> {
        Ok(self.outgoing.try_send(message(content))?)
    }
}

async fn select(session: &mut SessionStream, next_start: Option<u64>) -> Wake {
    let (flush_at, never) = (session.flush_at, deadline_in(OPEN_TIMEOUT));
    let start_at = next_start.map(|at| deadline_in(Duration::from_micros(at.saturating_sub(micros()))));
    tokio::select! {
        biased;
        _ = session.beat.tick() => Wake::Heartbeat,
        () = tokio::time::sleep_until(flush_at.unwrap_or(never)), if flush_at.is_some() => Wake::Flush,
        () = tokio::time::sleep_until(start_at.unwrap_or(never)), if start_at.is_some() => Wake::Started,
        received = session.incoming.message() => Wake::Received(received),
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "tokio timers need the runtime's clock; no decision depends on it"
)]
fn deadline_in(wait: Duration) -> Instant {
    Instant::now() + wait
}

fn message(message: agent_message::Message) -> AgentMessage {
    AgentMessage { message: Some(message) }
}

/// Returns an inventory with the one image that all replicas run.
fn inventory() -> agent_message::Message {
    let image = ImageInfo {
        digest: IMAGE_DIGEST.into(),
        config_digest: IMAGE_DIGEST.into(),
        platform: "linux/amd64".into(),
        ..ImageInfo::default()
    };
    agent_message::Message::Inventory(Inventory { images: vec![image] })
}
