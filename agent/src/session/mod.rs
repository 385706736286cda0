//! The session with the leader: finds the leader, registers the node, forwards assignments to the core, and reports the
//! node's status.
//!
//! **Invariant:** losing a session stops nothing on the node. The next session resends the full status.
//! Out of scope: the choice of the server, and heartbeats (`gantry_rpc::session`).

mod announcements;
pub(crate) mod identity;
pub(crate) mod membership;
mod recovery;
mod stopping;
mod stream;
mod verification;

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use gantry_env::{Env, System};
use gantry_model::ErrorCode;
use gantry_model::object::{NodeCondition, NodeFacts};
use gantry_model::version::ClusterVersion;
use gantry_proto::api;
use gantry_proto::internal::Hello;
use gantry_rpc::session::{SessionDialer, SessionLink};
use gantry_rpc::status::Rejection;
use gantry_rpc::task;
use gantry_rpc::timeouts::AGENT_STOP_MAX;
use gantry_rpc::{Remote, ServerPool, reverse_tunnel, status};
use gantry_runtime::since_boot_ms;
use tokio::sync::{broadcast, mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::node::context::Shared;
use crate::node::report::NodeDynamicInfo;
use crate::replica::supervisor::{Ack, Incoming};
use crate::session::membership::Rejected;
use announcements::LeaderAnnouncements;
pub(crate) use recovery::RecoveryService;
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
    fn hello(&self, dynamic_info: &NodeDynamicInfo, revocations_seen: u64) -> Hello {
        let facts = dynamic_info.merge_into(&self.facts);
        Hello {
            name: self.name.clone(),
            address: self.address.clone(),
            facts: gantry_proto::session::encode_facts(&facts),
            digest: Vec::new(),
            revocations_seen,
            clock_ms: System.now().millis(),
        }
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
    tunnel_requests: broadcast::Sender<String>,
    announcements: Arc<LeaderAnnouncements>,
    /// While set, a session is closed as soon as it opens.
    verification: Option<Verification>,
    rejected: Option<Rejected>,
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
            tunnel_requests: broadcast::Sender::new(reverse_tunnel::REQUESTS_MAX),
            announcements,
            verification: None,
            rejected: None,
        }
    }

    /// Returns the service through which a recovered cluster redirects this session.
    pub(crate) fn recovery_service(&self) -> RecoveryService {
        RecoveryService {
            shared: Arc::clone(&self.shared),
            servers: self.servers.clone(),
            core: self.channels.incoming.clone(),
        }
    }

    /// Subscribes to the session number, which increases with every session.
    pub(crate) fn opened(&self) -> watch::Receiver<u64> {
        self.opened.subscribe()
    }

    /// Subscribes to the addresses of the servers that ask for a reverse tunnel.
    pub(crate) fn tunnel_requests(&self) -> broadcast::Receiver<String> {
        self.tunnel_requests.subscribe()
    }

    /// Asks the leader whether this host may use the node's identity, and returns the rejection, if any. See [`Verification`]
    /// for when it gives up.
    pub(crate) async fn verify(&mut self) -> Option<Rejected> {
        self.verification = Some(Verification::start(self.shared.clock.now()));
        self.connect_loop().await;
        self.verification = None;
        self.rejected.take()
    }

    /// Opens one session after another until shutdown or a rejection, which it returns. Either stops the agent, whose lease is then
    /// renewed until `stopped` reports that its other tasks have ended.
    pub(crate) async fn run(mut self, stopped: CancellationToken) -> Option<Rejected> {
        let stops_agent = self.shutdown.clone().drop_guard();
        let link = self.connect_loop().await;
        drop(stops_agent);
        if let Some(mut link) = link {
            let renewing = stopped.run_until_cancelled(stopping::keep_lease(&self.shared, &mut link));
            match tokio::time::timeout(AGENT_STOP_MAX.to_std(), renewing).await {
                Ok(None) => {}
                Ok(Some(loss)) => tracing::info!(error = %loss.error, "session lost while stopping"),
                Err(_) => tracing::warn!("the agent has not stopped within {AGENT_STOP_MAX}; its lease will expire"),
            }
        }
        self.rejected
    }

    /// Returns the session that is still open at the end, if any.
    async fn connect_loop(&mut self) -> Option<SessionLink> {
        let shutdown = self.shutdown.clone();
        let mut dialer = SessionDialer::new(self.servers.clone());
        let mut open = None;
        let connecting = async {
            dialer.prefer_responsive_server().await;
            while self.step(&mut dialer, &mut open).await.is_continue() {}
        };
        shutdown.run_until_cancelled(connecting).await;
        open
    }

    /// Tries the next server, or waits if all have been tried.
    async fn step(&mut self, dialer: &mut SessionDialer, open: &mut Option<SessionLink>) -> ControlFlow<()> {
        if let Some(address) = dialer.next_server() {
            return self.attempt(dialer, &address, open).await;
        }
        if dialer.failed_rounds() == 0 {
            tracing::warn!(servers = ?self.servers.addresses(), "no server accepted the session; retrying");
        }
        let now = self.shared.clock.now();
        if self
            .verification
            .is_some_and(|verification| verification.has_timed_out(now))
        {
            return ControlFlow::Break(());
        }
        dialer.back_off().await;
        ControlFlow::Continue(())
    }

    /// Opens a session and runs it until it ends. It is kept in `open` meanwhile, so that it outlives a cancellation.
    async fn attempt(
        &mut self,
        dialer: &mut SessionDialer,
        address: &str,
        open: &mut Option<SessionLink>,
    ) -> ControlFlow<()> {
        let digest = self.digest().await?;
        let mut dynamic_info = self.shared.dynamic_info.subscribe();
        let revocations_seen = self.servers.revocations().revision();
        let hello = self
            .node_info
            .hello(&dynamic_info.borrow_and_update(), revocations_seen);
        let hello_ms = since_boot_ms();
        let known_servers = self.servers.addresses();
        let link = match dialer.open(address, Hello { digest, ..hello }).await {
            Ok(link) => link,
            Err(status) => return self.refused(address, &status),
        };
        if self.servers.addresses() != known_servers {
            save_servers(&self.shared, &self.servers);
        }
        if self.verification.is_some() {
            return ControlFlow::Break(());
        }
        let version = ClusterVersion(link.welcome().cluster_version);
        if let Err(error) = self.shared.on_disk(move |disk| disk.raise_version(version)).await {
            tracing::warn!(%error, "failed to record the cluster version");
        }
        self.epoch += 1;
        self.opened.send_replace(self.epoch);
        let welcome = link.welcome();
        tracing::info!(
            address,
            session = welcome.session,
            relayed = welcome.is_relayed,
            "session opened"
        );
        task::spawn(publish_server(Arc::clone(&self.shared), address.to_string()));
        let mut stream = SessionStream::new(self, open.insert(link), dynamic_info);
        self.shared.has_session.store(true, Ordering::Relaxed);
        let loss = stream.run(hello_ms).await;
        self.shared.has_session.store(false, Ordering::Relaxed);
        drop(stream);
        let Some(loss) = loss else {
            return ControlFlow::Break(());
        };
        let link = open.take().expect("it was inserted above");
        // The leader ends the session of a node that has shut down, and with it the agent.
        let has_shut_down = self
            .shared
            .dynamic_info
            .borrow()
            .conditions
            .contains(&NodeCondition::ShutDown);
        if has_shut_down {
            return ControlFlow::Break(());
        }
        tracing::info!(error = %loss.error, address, "session lost; replicas keep running");
        dialer.close(link, loss.reason).await;
        ControlFlow::Continue(())
    }

    /// Returns the digest of the node's assignments, which is empty if it is unknown. Breaks if the core has stopped.
    async fn digest(&self) -> ControlFlow<(), Vec<u64>> {
        // The core starts only after the verification.
        if self.verification.is_some() {
            return ControlFlow::Continue(Vec::new());
        }
        let (held, receiver) = oneshot::channel();
        // If the core has stopped, the receiver fails.
        drop(self.channels.incoming.send(Incoming::SessionOpening { held }).await);
        match receiver.await {
            Ok(digest) => ControlFlow::Continue(digest.map(|digest| digest.to_words()).unwrap_or_default()),
            Err(_) => ControlFlow::Break(()),
        }
    }

    /// Handles a failed attempt. Breaks if the node's identity is rejected for good.
    fn refused(&mut self, address: &str, status: &Status) -> ControlFlow<()> {
        let error = status::to_error(status, &Remote::AnyServer.object(address));
        let duplicate_named = match Rejection::of(status) {
            Some(Rejection::Revoked) => None,
            Some(Rejection::Duplicate) => Some(self.node_info.name.clone()),
            rejection @ (Some(Rejection::Contested) | None) => {
                if rejection.is_some() {
                    tracing::info!(%error, "another machine may be using this node's identity");
                    let now = self.shared.clock.now();
                    self.verification = self
                        .verification
                        .map(|verification| verification.contested(&error, now));
                }
                if error.code == ErrorCode::Unavailable {
                    tracing::debug!(%error, address, "failed to open session");
                } else {
                    tracing::warn!(%error, address, "server refused the session");
                }
                return ControlFlow::Continue(());
            }
        };
        self.rejected = Some(Rejected { duplicate_named, error });
        ControlFlow::Break(())
    }
}

/// Records a server that is known to be up, as the destination of the pods' API connections.
async fn publish_server(shared: Arc<Shared>, address: String) {
    let resolved = tokio::net::lookup_host(address.as_str()).await;
    let resolved: Vec<_> = resolved.into_iter().flatten().collect();
    match gantry_rpc::local_address::route_to(resolved.as_slice()) {
        Ok(route) => {
            shared.session_server.send_replace(Some(route.destination));
        }
        Err(error) => tracing::info!(%error, %address, "found no route to the server for the API connections of pods"),
    }
}

fn save_servers(shared: &Arc<Shared>, servers: &ServerPool) {
    let shared = Arc::clone(shared);
    let servers = servers.clone();
    task::spawn_blocking(move || {
        if let Err(error) = shared.disk.save_servers(|| servers.addresses().to_vec()) {
            tracing::warn!(%error, "failed to save the server addresses");
        }
    });
}
