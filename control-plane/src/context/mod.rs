//! State shared by the services of a server.
//!
//! **Invariant:** it holds only data (see `context::term`) and imports none of the services and tasks that use it.

mod admission_rules;
mod audit;
pub mod audit_queue;
mod comparisons;
pub mod confidential;
pub mod current_call;
mod dialer;
pub mod history_start;
mod instruments;
mod isolation;
pub mod issuers;
pub mod lookup;
mod namespace_locks;
mod peer_addresses;
mod peer_builds;
mod pending_tunnels;
mod receivers;
pub mod retries;
mod signature_limiter;
pub mod symptoms;
mod task_statuses;
pub mod term;
pub mod watch_engine;
mod watches;

use std::borrow::Borrow;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use gantry_env::{ClockHistory, Env};
use gantry_leader::tasks::machines::Pool;
use gantry_model::object::{ClusterConfig, ClusterRecord};
use gantry_model::version::ClusterVersion;
use gantry_model::{ApiError, DurationMs, ServerId};
use gantry_proto::api::BackupScheduleReport;
use gantry_raft::Replicated;
use gantry_rpc::Channels;
use gantry_state::State;
use tokio::sync::watch;

use self::admission_rules::AdmissionRules;
pub use self::admission_rules::{Rules, TrustError, WebhookClient};
use self::audit::PendingAudit;
use self::comparisons::Comparisons;
pub use self::instruments::Instruments;
pub(crate) use self::isolation::Cost;
use self::isolation::Isolation;
use self::issuers::Issuers;
use self::namespace_locks::NamespaceLocks;
pub use self::peer_addresses::PeerAddresses;
pub use self::peer_builds::{Build, PeerBuilds};
use self::pending_tunnels::PendingTunnels;
use self::receivers::Receivers;
use self::task_statuses::TaskStatuses;
use self::term::{TermHandle, Warmup};
pub use self::watches::{OpenWatch, Watches};

/// Shared by all services of one server.
///
/// The trait object hides the fields from the compiler's `Send` and `Sync` checks. It would otherwise repeat them, down to openraft's
/// internals, for every future that borrows the context, which doubles the time to check this crate.
pub struct Context(Box<dyn Borrow<Handles> + Send + Sync>);

impl Deref for Context {
    type Target = Handles;

    fn deref(&self) -> &Handles {
        (*self.0).borrow()
    }
}

/// The fields of a [`Context`].
pub struct Handles {
    /// The replicated state. It is the only way to write, and may be limited to one term: see [`Context::in_term`].
    pub raft: Replicated,
    components: Arc<Components>,
}

impl Deref for Handles {
    type Target = Components;

    fn deref(&self) -> &Components {
        &self.components
    }
}

/// What all contexts of a server share.
pub struct Components {
    /// The ID of this server.
    pub server: ServerId,
    /// The listen port, which may differ from the advertised port.
    pub listen_port: u16,
    /// Clock, randomness and ID generation.
    pub env: Arc<dyn Env>,
    /// The ages by which the leader deletes. It is empty unless this server leads, and the nodes confirm its clock.
    pub clock_history: ArcSwap<ClockHistory>,
    /// Connections to servers and agents.
    pub channels: Channels,
    /// The current term, while this server is the leader.
    pub term: ArcSwapOption<TermHandle>,
    /// Notified when this server starts a term as leader.
    pub term_started: watch::Sender<u64>,
    /// The preparation for a term that this server expects to lead.
    pub warmup: Warmup,
    /// The audit records that wait for the next batch.
    pub pending_audit: PendingAudit,
    /// The admission webhooks and policies.
    pub admission_rules: AdmissionRules,
    /// The write of an Ingress depends on all others of its namespace, and Helm creates them concurrently.
    pub ingress_writes: NamespaceLocks,
    /// Runs expensive decisions off the async workers.
    pub isolation: Isolation,
    /// The counters and histograms of `/metrics`.
    pub instruments: Instruments,
    /// The last results of the leader's tasks.
    pub task_statuses: TaskStatuses,
    /// Where the servers are, as far as they have announced it.
    pub peer_addresses: Arc<PeerAddresses>,
    /// What the other servers run, as far as this one has learned it as leader.
    pub peer_builds: Arc<PeerBuilds>,
    /// The clients that watch endpoints.
    pub watches: Watches,
    /// The connections that wait for a reverse tunnel.
    pub pending_tunnels: PendingTunnels,
    /// The nodes that are receiving blobs.
    pub receivers: Receivers,
    /// The searches for image signatures.
    pub signature_limiter: signature_limiter::SignatureLimiter,
    /// The comparisons of the servers' states.
    pub comparisons: Comparisons,
    /// Locked while the nodes are asked, so that concurrent callers share the answers.
    pub measured_symptoms: tokio::sync::Mutex<symptoms::MeasuredSymptoms>,
    /// The keys of the issuers of ID tokens.
    pub issuers: Issuers,
    /// Whether users may sign in with a device code.
    pub allows_device_flow: bool,
    /// The state of this server's scheduled backups, if it has any.
    pub backup_schedule: ArcSwapOption<BackupScheduleReport>,
    /// The machine pools of this server's configuration.
    pub machine_pools: Vec<Pool>,
}

/// The terms of a node's session, which ends when they change: the heartbeat interval, the lease duration and the cluster version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// How often agents send heartbeats.
    pub heartbeat: DurationMs,
    /// How long a node counts as alive without a heartbeat.
    pub lease: DurationMs,
    /// The cluster version, whose formats agents may write to their disks.
    pub version: ClusterVersion,
}

impl Timing {
    /// Reads the timing from the cluster settings in `state`.
    #[must_use]
    pub fn of(state: &State) -> Self {
        let read = |config: &ClusterConfig| Self {
            heartbeat: config.heartbeat,
            lease: config.lease,
            version: config.version,
        };
        let cluster = state.cluster();
        cluster.map_or_else(|| read(&ClusterConfig::default()), |cluster| read(&cluster.config))
    }
}

impl Context {
    /// Creates the context of a server, whose writes go to whichever server leads.
    #[must_use]
    pub fn new(raft: Replicated, components: Components) -> Self {
        let components = Arc::new(components);
        Self(Box::new(Handles { raft, components }))
    }

    /// Returns the context for the work of this server as the leader of `term`. No write through it commits in another term, whichever
    /// path it takes, and however long its task has stalled.
    #[must_use]
    pub fn in_term(&self, term: u64) -> Arc<Self> {
        Arc::new(Self(Box::new(Handles {
            raft: self.raft.in_term(term),
            components: self.components.clone(),
        })))
    }

    /// Returns a context without the limit of [`Context::in_term`], to store the result of an external action that cannot be repeated.
    /// The write needs a precondition of its own.
    #[must_use]
    pub fn in_any_term(&self) -> Self {
        Self(Box::new(Handles {
            raft: self.raft.in_any_term(),
            components: self.components.clone(),
        }))
    }

    /// Returns the ports of the servers, which nothing may publish.
    pub(crate) fn server_ports(&self) -> Vec<u16> {
        let members = self.raft.members();
        let addresses = members.servers.iter().map(|server| server.address.as_str());
        let advertised = addresses.filter_map(gantry_model::system_ports::port_of);
        let with_pod_port = |port| [port, gantry_model::system_ports::pod_port(port)];
        advertised.chain([self.listen_port]).flat_map(with_pod_port).collect()
    }

    /// Returns a linearizable view, or the local state if there is no quorum within `timeout`.
    pub async fn latest_known(&self, timeout: Duration) -> State {
        match tokio::time::timeout(timeout, self.raft.linearizable()).await {
            Ok(Ok(state)) => state,
            Ok(Err(_)) | Err(_) => self.raft.state(),
        }
    }

    /// Returns the configured timing, or the defaults before the cluster is initialized.
    #[must_use]
    pub fn timing(&self) -> Timing {
        Timing::of(&self.raft.shared_state())
    }

    /// Returns the cluster record.
    ///
    /// # Errors
    /// Fails until the first server has written the record.
    pub fn cluster<'a>(&self, state: &'a State) -> Result<&'a ClusterRecord, ApiError> {
        state
            .cluster()
            .ok_or_else(|| ApiError::unavailable("cluster", "is being initialized").hint("try again in a moment"))
    }
}
