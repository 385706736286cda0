//! The session with the leader: finds the leader, registers the node, forwards assignments to the core, and reports the
//! node's status.
//!
//! **Invariant:** losing a session stops nothing on the node. The next session starts by resending the full status.

mod announcements;
mod stream;
mod verification;

use std::sync::Arc;

use gantry_env::Backoff;
use gantry_model::object::NodeFacts;
use gantry_model::{ApiError, ErrorCode};
use gantry_proto::api;
use gantry_proto::internal;
use gantry_proto::internal::agent_message;
use gantry_rpc::status::Rejection;
use gantry_rpc::{Remote, ServerPool, status};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tonic::Code;

use crate::core::{Ack, Incoming};
use crate::dynamic_info::NodeDynamicInfo;
use crate::limits::{ACCEPT_TIMEOUT, LEADER_HINTS_MAX, RECONNECT_FIRST_MAX, RECONNECT_MAX};
use crate::membership::Rejected;
use crate::shared::Shared;
use announcements::LeaderAnnouncements;
use stream::SessionStream;
use verification::Verification;

/// The static node information sent in the hello message.
#[derive(Debug, Clone)]
pub(crate) struct NodeInfo {
    /// The node name.
    pub(crate) name: String,
    /// The advertised address.
    pub(crate) address: String,
    /// Host information.
    pub(crate) facts: NodeFacts,
}

impl NodeInfo {
    /// Builds the hello message, which opens a session and is resent whenever the dynamic information changes.
    fn hello(&self, dynamic_info: &NodeDynamicInfo, revocations_seen: u64) -> agent_message::Message {
        let facts = dynamic_info.merge_into(&self.facts);
        agent_message::Message::Hello(internal::Hello {
            name: self.name.clone(),
            address: self.address.clone(),
            facts: Some(gantry_proto::encode(gantry_proto::kind::NODE_FACTS, &facts)),
            sends_resync_digest: true,
            protocol_version: gantry_proto::rows::VERSION,
            revocations_seen,
        })
    }
}

/// The session's channel endpoints.
#[derive(Clone)]
pub(crate) struct SessionChannels {
    pub(crate) incoming: mpsc::Sender<Incoming>,
    pub(crate) acks: watch::Receiver<Ack>,
    pub(crate) inventory: watch::Receiver<Arc<Vec<api::ImageInfo>>>,
}

/// Maintains a session with the leader, reconnecting as needed.
pub(crate) struct Session {
    shared: Arc<Shared>,
    servers: ServerPool,
    node_info: NodeInfo,
    channels: SessionChannels,
    shutdown: CancellationToken,
    epoch: u64,
    opened: watch::Sender<u64>,
    /// The server whose session was just lost, unless it was closed deliberately.
    last_lost: Option<(String, LossReason)>,
    announcements: Arc<LeaderAnnouncements>,
    /// While set, a session is closed as soon as it opens.
    verification: Option<Verification>,
    rejected: Option<Rejected>,
}

/// The reason an open session ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LossReason {
    /// The connection broke, usually because the server is down.
    Broken,
    /// Another leader was announced, and the server did not respond.
    Unresponsive,
    /// One side closed the session.
    Closed,
}

/// Returns whether the server still accepts connections, meaning that it only closed ours, e.g. because of its age.
async fn is_accepting(address: &str) -> bool {
    let connected = tokio::time::timeout(ACCEPT_TIMEOUT.to_std(), TcpStream::connect(address));
    matches!(connected.await, Ok(Ok(_)))
}

/// The outcome of one connection attempt.
enum AttemptOutcome {
    /// The server redirected to the leader at this address.
    Redirect(String),
    /// The server is unreachable.
    Unreachable(ApiError),
    /// The server refused the session.
    Refused(ApiError),
    /// The session was opened and later ended.
    Lost(ApiError, LossReason),
    Shutdown,
}

impl Session {
    pub(crate) async fn new(
        shared: Arc<Shared>,
        servers: ServerPool,
        node_info: NodeInfo,
        channels: SessionChannels,
        shutdown: CancellationToken,
    ) -> Self {
        let announcements = Arc::new(LeaderAnnouncements::listen(&node_info.address).await);
        Self {
            shared,
            servers,
            node_info,
            channels,
            shutdown,
            epoch: 0,
            opened: watch::Sender::default(),
            last_lost: None,
            announcements,
            verification: None,
            rejected: None,
        }
    }

    /// Subscribes to the session number, which increases with every session.
    pub(crate) fn opened(&self) -> watch::Receiver<u64> {
        self.opened.subscribe()
    }

    /// Asks the leader whether this host may use the node's identity, and returns the rejection, if any. See [`Verification`]
    /// for when it gives up.
    pub(crate) async fn verify(&mut self) -> Option<Rejected> {
        self.verification = Some(Verification::start(self.shared.clock.now()));
        self.connect_loop().await;
        self.verification = None;
        self.rejected.take()
    }

    /// Opens one session after another until shutdown or a rejection, which it returns.
    pub(crate) async fn run(mut self) -> Option<Rejected> {
        self.connect_loop().await;
        self.rejected
    }

    async fn connect_loop(&mut self) {
        let mut backoff = Backoff::new(RECONNECT_FIRST_MAX.to_std(), RECONNECT_MAX.to_std()).with_full_jitter();
        loop {
            if self.try_servers(&mut backoff).await
                || self
                    .verification
                    .is_some_and(|one| one.has_timed_out(self.shared.clock.now()))
            {
                return;
            }
            let sleep = tokio::time::sleep(backoff.next_delay(self.shared.clock.env()));
            if self.shutdown.run_until_cancelled(sleep).await.is_none() {
                return;
            }
        }
    }

    /// Tries each server once, following leader redirects. Returns whether to stop trying.
    async fn try_servers(&mut self, backoff: &mut Backoff) -> bool {
        let mut hints = 0;
        let mut candidates: Vec<String> = self.servers.addresses().iter().rev().cloned().collect();
        let mut lost: Vec<String> = Vec::new();
        if let Some((server, reason)) = self.last_lost.take()
            && (reason == LossReason::Unresponsive || !is_accepting(&server).await)
        {
            lost.push(server);
        }
        // Try the lost server last: a host that is down does not even refuse the connection.
        candidates.sort_by_key(|address| !lost.contains(address));
        while let Some(address) = candidates.pop() {
            match self.attempt(&address, &lost).await {
                AttemptOutcome::Shutdown => return true,
                AttemptOutcome::Redirect(leader) if hints < LEADER_HINTS_MAX => {
                    hints += 1;
                    candidates.retain(|other| *other != leader);
                    candidates.push(leader);
                }
                AttemptOutcome::Redirect(_) => {}
                AttemptOutcome::Refused(problem) if problem.code == ErrorCode::Unavailable => {
                    tracing::debug!(%problem, address, "failed to open session");
                }
                AttemptOutcome::Unreachable(problem) => {
                    tracing::debug!(%problem, address, "failed to open session");
                    lost.push(address);
                }
                AttemptOutcome::Refused(problem) => tracing::warn!(%problem, address, "server refused the session"),
                AttemptOutcome::Lost(problem, reason) => {
                    tracing::info!(%problem, address, "session lost; replicas keep running");
                    backoff.reset();
                    self.last_lost = (reason != LossReason::Closed).then_some((address, reason));
                    return false;
                }
            }
        }
        if backoff.failures() == 0 {
            tracing::warn!(servers = ?self.servers.addresses(), "no server accepted the session; retrying");
        }
        false
    }

    async fn attempt(&mut self, address: &str, lost: &[String]) -> AttemptOutcome {
        let opened = SessionStream::open(self, address, lost);
        let Some(opened) = self.shutdown.run_until_cancelled(opened).await else {
            return AttemptOutcome::Shutdown;
        };
        let (mut stream, welcome) = match opened {
            Ok(opened) => opened,
            Err(status) => {
                let problem = || status::to_error(&status, &Remote::AnyServer.object(address));
                if let Some(rejection) = Rejection::of(&status) {
                    return self.reject(rejection, problem());
                }
                return match status::leader(&status) {
                    Some(leader) if leader != address => AttemptOutcome::Redirect(leader),
                    Some(_) | None if status.code() == Code::Unavailable => AttemptOutcome::Unreachable(problem()),
                    Some(_) | None => AttemptOutcome::Refused(problem()),
                };
            }
        };
        if self.verification.is_some() {
            return AttemptOutcome::Shutdown;
        }
        self.epoch += 1;
        self.opened.send_replace(self.epoch);
        tracing::info!(address, session = welcome.session, "session opened");
        self.update_servers(&welcome.servers);
        stream.run(self.epoch, &welcome).await
    }

    fn reject(&mut self, rejection: Rejection, problem: ApiError) -> AttemptOutcome {
        let duplicate_named = match rejection {
            Rejection::Revoked => None,
            Rejection::Duplicate => Some(self.node_info.name.clone()),
            Rejection::Contested => {
                tracing::info!(%problem, "another machine may be using this node's identity");
                let now = self.shared.clock.now();
                self.verification = self.verification.map(|one| one.contested(&problem, now));
                return AttemptOutcome::Refused(problem);
            }
        };
        self.rejected = Some(Rejected {
            duplicate_named,
            problem,
        });
        AttemptOutcome::Shutdown
    }

    fn update_servers(&self, servers: &[String]) {
        if servers.is_empty() || servers == self.servers.addresses().as_slice() {
            return;
        }
        self.servers.set_addresses(servers.to_vec());
        let (shared, servers) = (Arc::clone(&self.shared), self.servers.clone());
        tokio::task::spawn_blocking(move || {
            if let Err(problem) = shared.disk.save_servers(|| servers.addresses().to_vec()) {
                tracing::warn!(%problem, "failed to save the server addresses");
            }
        });
    }
}
