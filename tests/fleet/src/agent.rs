//! A simulated agent: enrolls, keeps a session with the leader and uses the protocol like a real agent.
//!
//! **Invariant:** it sends only what a real agent would send, and neither later nor in smaller batches.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use anyhow::Result;
use gantry_env::{Env, System};
use gantry_model::object::NodeFacts;
use gantry_model::{ByteSize, MilliCpu};
use gantry_pki::Identity;
use gantry_proto::api::ImageInfo;
use gantry_proto::internal::{Applied, Heartbeat, Hello, Inventory, Statuses, agent_message, server_message};
use gantry_rpc::session::{SessionDialer, SessionLink, SessionLoss};
use gantry_rpc::{Credentials, ServerPool};
use tokio::time::{Instant, MissedTickBehavior};

use crate::application::IMAGE_DIGEST;
use crate::clock::micros;
use crate::metrics::{Metrics, add, subtract};
use crate::node::{ApplyOutcome, Node};

/// Coalescing delay for status reports, as in a real agent.
const COALESCE: Duration = Duration::from_millis(5);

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

/// Contributes to a gauge until dropped, even if its task is aborted.
struct Counted(Arc<Metrics>, fn(&Metrics) -> &AtomicU64);

impl Counted {
    fn new(metrics: &Arc<Metrics>, gauge: fn(&Metrics) -> &AtomicU64) -> Self {
        add(gauge(metrics), 1);
        Self(metrics.clone(), gauge)
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        subtract(self.1(&self.0), 1);
    }
}

enum Wake {
    Received(Result<Box<server_message::Message>, SessionLoss>),
    Heartbeat,
    Started,
    Resend,
    Spare,
    Flush,
}

/// An open session and its timers.
struct SessionStream<'a> {
    link: &'a mut SessionLink,
    beat: tokio::time::Interval,
    flush_at: Option<Instant>,
    resend_at: Option<Instant>,
    served: Option<Counted>,
    spare: Option<Counted>,
    resent: Option<Counted>,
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

    /// Runs sessions forever.
    pub async fn run(mut self) {
        let mut dialer = SessionDialer::new(self.servers.clone());
        loop {
            let Some(address) = dialer.next_server() else {
                dialer.back_off().await;
                continue;
            };
            let Ok(mut link) = dialer.open(&address, self.hello()).await else {
                add(&self.metrics.refused, 1);
                continue;
            };
            // Any return counts as a lost session; agents removed on purpose are aborted instead.
            let loss = self.run_session(&mut link).await;
            // Formatted first, because standard error is unbuffered.
            let line = format!("{} lost its session: {}\n", self.name, loss.error);
            eprint!("{line}");
            add(&self.metrics.lost, 1);
            dialer.close(link, loss.reason).await;
        }
    }

    fn hello(&mut self) -> Hello {
        let facts = NodeFacts {
            os: "linux".into(),
            arch: "amd64".into(),
            kernel: "6.1.0".into(),
            version: env!("CARGO_PKG_VERSION").into(),
            cpu: MilliCpu::cores(self.size.cores),
            memory: self.size.memory,
            ..NodeFacts::default()
        };
        Hello {
            name: self.name.clone(),
            address: self.address.clone(),
            facts: gantry_proto::session::encode_facts(&facts),
            digest: self.node.begin_session().to_words(),
            revocations_seen: 0,
            clock_ms: System.now().millis(),
        }
    }

    async fn run_session(&mut self, link: &mut SessionLink) -> SessionLoss {
        add(&self.metrics.opened, 1);
        let _open = Counted::new(&self.metrics, |metrics| &metrics.sessions);
        let is_relayed = link.welcome().is_relayed;
        let _relayed = is_relayed.then(|| Counted::new(&self.metrics, |metrics| &metrics.relayed));
        if let Err(loss) = link.send(inventory()) {
            return loss;
        }
        let mut session = SessionStream {
            beat: tokio::time::interval(link.heartbeat_interval().to_std()),
            flush_at: None,
            resend_at: Some(deadline_in(link.resend_delay().to_std())),
            served: None,
            spare: None,
            resent: None,
            link,
        };
        session.beat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            if self.node.has_pending_statuses() && session.flush_at.is_none() {
                session.flush_at = Some(deadline_in(COALESCE));
            }
            if session.resent.is_none() && session.resend_at.is_none() && !self.node.has_pending_statuses() {
                session.resent = Some(Counted::new(&self.metrics, |metrics| &metrics.resent));
            }
            let wake = select(&mut session, self.node.next_start()).await;
            if let Err(loss) = self.apply(&mut session, wake) {
                return loss;
            }
        }
    }

    fn apply(&mut self, session: &mut SessionStream<'_>, wake: Wake) -> Result<(), SessionLoss> {
        match wake {
            Wake::Heartbeat => {
                add(&self.metrics.heartbeats, 1);
                let sent_ms = micros() / 1000;
                session.link.heartbeat(Heartbeat { sent_ms, renew: false })
            }
            Wake::Resend => {
                session.resend_at = None;
                self.node.resend_all();
                Ok(())
            }
            Wake::Spare => {
                session.spare = Some(Counted::new(&self.metrics, |metrics| &metrics.spares));
                Ok(())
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
                session.link.send(agent_message::Message::Statuses(Statuses {
                    items,
                    warnings: Vec::new(),
                }))
            }
            Wake::Received(message) => self.handle_message(session, *message?),
        }
    }

    fn handle_message(
        &mut self,
        session: &mut SessionStream<'_>,
        message: server_message::Message,
    ) -> Result<(), SessionLoss> {
        let set = match message {
            server_message::Message::Assignments(set) => set,
            server_message::Message::UdpHeartbeatStatus(status) if !status.receiving => {
                session.beat.reset_immediately();
                return Ok(());
            }
            _ => return Ok(()),
        };
        let applied = match self.node.apply_set(&set)? {
            ApplyOutcome::Applied(set) => Applied { set, resync: false },
            ApplyOutcome::Resync => Applied { set: 0, resync: true },
        };
        if session.served.is_none() && !applied.resync {
            session.served = Some(Counted::new(&self.metrics, |metrics| &metrics.served));
        }
        add(&self.metrics.acknowledged, 1);
        session.link.send(agent_message::Message::Applied(applied))
    }
}

async fn select(session: &mut SessionStream<'_>, next_start: Option<u64>) -> Wake {
    let start_at = next_start.map(|at| deadline_in(Duration::from_micros(at.saturating_sub(micros()))));
    let awaits_spare = session.spare.is_none() && !session.link.welcome().is_relayed;
    let spare = session.link.spare_connected();
    tokio::select! {
        biased;
        _ = session.beat.tick() => Wake::Heartbeat,
        () = sleep_until(session.resend_at) => Wake::Resend,
        () = sleep_until(session.flush_at) => Wake::Flush,
        () = sleep_until(start_at) => Wake::Started,
        () = spare, if awaits_spare => Wake::Spare,
        received = session.link.receive() => Wake::Received(received.map(Box::new)),
    }
}

async fn sleep_until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "tokio timers need the runtime's clock; no decision depends on it"
)]
fn deadline_in(wait: Duration) -> Instant {
    Instant::now() + wait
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
