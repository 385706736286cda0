//! A server's Raft handle: startup, local reads, watches and shutdown.

mod agreement;
mod catch_up;
mod change;
mod fast_failover;
mod health;
mod leader;
mod propose;
mod read;
mod serve;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use gantry_model::version::VersionRange;
use gantry_state::State;
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{InitializeError, RaftError};
use openraft::{ConfigError, Raft};
use tokio::sync::{Mutex, mpsc, watch};
use tokio::task::{JoinHandle, spawn_blocking};

use crate::feed::{ChangeFeed, Feed};
use crate::keyring::Keyring;
use crate::leadership::{Leadership, follow, pace};
use crate::log_cache::LogCache;
use crate::log_store::{CloseHandle, Counters, Database, DiskStats, LogStore, OpenedLog};
use crate::machine::StateMachine;
use crate::members::Members;
use crate::network::Network;
use crate::options::Options;
use crate::read_index_batcher::ReadIndexBatcher;
use crate::recovery::{Recovery, Stage};
use crate::replicated::read::ReadIndexResult;
use crate::runtime::Runtime;
use crate::snapshot::Snapshots;
use crate::stores::{OnLoss, Stores};
use crate::transport::Transport;
use crate::types::{Metrics, ServerAddress, TypeConfig};
use crate::write_batcher::{self, WRITES_MAX, Write};
use crate::{ChangeError, Damage, OpenError};

pub use agreement::Divergence;
pub use health::Health;

/// Timeout of the leadership transfer at shutdown. If it expires, the other servers hold an election.
const SHUTDOWN_TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout at shutdown for the log's last reader to release it and for the database to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// A handle to this server's Raft node; clones share it.
#[derive(Clone)]
pub struct Replicated {
    pub(crate) inner: Arc<Inner>,
    /// The only term in which this handle can commit; see [`Self::in_term`].
    term: Option<u64>,
}

pub struct Inner {
    pub options: Options,
    pub raft: Raft<TypeConfig, StateMachine>,
    pub transport: Arc<dyn Transport>,
    pub snapshots: Arc<Snapshots>,
    pub feed: Arc<Feed>,
    pub recovery: Recovery,
    damage: Option<Damage>,
    /// Set when this server is found to differ from the majority.
    divergence: watch::Sender<Option<Divergence>>,
    counters: Arc<Counters>,
    cache: Arc<LogCache>,
    /// Weak, so that the log closes when Raft stops.
    database: Weak<Database>,
    leadership: watch::Receiver<Leadership>,
    close_handle: Mutex<CloseHandle>,
    /// Number of appends received from a leader.
    pub appends_received: AtomicU64,
    /// The index whose commit a follower may be waiting for, because it received a response from a state that includes
    /// it.
    pub awaited_index: watch::Sender<u64>,
    /// Linearizable reads that wait for a quorum.
    pub read_batcher: ReadIndexBatcher<ReadIndexResult>,
    /// The last term in which this server had applied its whole log while it was the only one; 0 if there was none.
    pub caught_up_in: AtomicU64,
    /// Proposals that wait for the next round of replication.
    pub writes: mpsc::Sender<Write>,
    /// Dropped last, because Raft runs on it.
    runtime: Runtime,
}

impl Replicated {
    /// Opens the directory, replays the committed entries onto the newest snapshot, and starts Raft. A new server waits
    /// to be added to a cluster, or for [`Replicated::bootstrap`].
    ///
    /// # Errors
    /// Fails if the directory cannot be used; see [`OpenError`].
    pub async fn open(options: Options, transport: Arc<dyn Transport>) -> Result<Self, OpenError> {
        let mut config = options
            .config()
            .map_err(|error| OpenError::Settings(error.to_string()))?;
        let stores = Stores::open(options.clone(), OnLoss::Refuse).await?;
        let is_recovering = stores.recovery.stage() != Stage::Complete;
        config.enable_elect = !is_recovering;
        let feed = Arc::new(Feed::new(stores.loaded.state.clone()));
        let snapshots = Arc::new(stores.snapshots);
        let machine = StateMachine::new(
            stores.loaded,
            snapshots.clone(),
            feed.clone(),
            stores.log.store.dir_lock(),
            stores.version,
        );
        let awaited_index = watch::Sender::new(0);
        let network = Network {
            awaited_index: awaited_index.subscribe(),
            transport: transport.clone(),
        };
        let OpenedLog {
            store,
            counters,
            mut close_handle,
        } = stores.log;
        let runtime = Runtime::start().map_err(|error| OpenError::Raft(error.to_string()))?;
        let cache = store.cache();
        let database = Arc::downgrade(&store.dir_lock());
        let started = start_core(&runtime, options.id.0, config, network, store, machine).await;
        let raft = match started.map_err(|error| error.to_string()) {
            Ok(Ok(raft)) => raft,
            Ok(Err(error)) => {
                close_handle.wait().await;
                return Err(OpenError::Raft(error.to_string()));
            }
            Err(error) => return Err(OpenError::Raft(error)),
        };
        let (published, leadership) = watch::channel(Leadership::default());
        let writes = start_tasks(&runtime, &raft, published, options.heartbeat_ms);
        let inner = Inner {
            options,
            raft,
            transport,
            snapshots,
            feed,
            recovery: stores.recovery,
            damage: stores.damage,
            divergence: watch::Sender::new(None),
            counters,
            leadership,
            close_handle: Mutex::new(close_handle),
            awaited_index,
            cache,
            database,
            appends_received: AtomicU64::default(),
            read_batcher: ReadIndexBatcher::default(),
            caught_up_in: AtomicU64::default(),
            writes,
            runtime,
        };
        let inner = Arc::new(inner);
        if is_recovering {
            inner.spawn(catch_up::run(Arc::downgrade(&inner), inner.recovery.is_precaution));
        }
        Ok(Self { inner, term: None })
    }

    /// Makes this server the only voter of a new cluster. Does nothing if it belongs to one already.
    ///
    /// # Errors
    /// When this server has stopped.
    pub async fn bootstrap(&self) -> Result<(), ChangeError> {
        let options = &self.inner.options;
        let address = options.address.clone();
        let members = BTreeMap::from([(options.id.0, ServerAddress { address })]);
        match self.inner.raft.initialize(members).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(RaftError::APIError(error)) => Err(ChangeError::Rejected(error.to_string())),
            Err(RaftError::Fatal(error)) => Err(ChangeError::Stopped(error.to_string())),
        }
    }

    /// Whether this server belongs to a cluster.
    ///
    /// # Errors
    /// When this server has stopped.
    pub async fn is_member(&self) -> Result<bool, ChangeError> {
        let initialized = self.inner.raft.is_initialized().await;
        initialized.map_err(|error| ChangeError::Stopped(error.to_string()))
    }

    /// Returns the damage that was found at the start, which this server repairs from the others.
    #[must_use]
    pub fn damage(&self) -> Option<&Damage> {
        self.inner.damage.as_ref()
    }

    /// Returns whether this server may have lost entries, and restricts its votes until it has caught up with a leader.
    #[must_use]
    pub fn is_recovering(&self) -> bool {
        self.inner.recovery.stage() != Stage::Complete && !self.inner.recovery.is_precaution
    }

    /// The state as applied on this server, which may be behind the leader's.
    #[must_use]
    pub fn state(&self) -> State {
        self.inner.feed.state()
    }

    /// Returns the cluster versions that this server supports.
    #[must_use]
    pub fn versions(&self) -> VersionRange {
        self.inner.options.versions
    }

    /// Evicts the applied entries from the log cache.
    pub fn release_applied(&self) {
        self.inner.cache.purge(self.shared_state().revision());
    }

    /// Like [`Replicated::state`], but without copying the table roots; for callers that read the state on every
    /// message.
    #[must_use]
    pub fn shared_state(&self) -> Arc<State> {
        self.inner.feed.shared_state()
    }

    /// Returns the state and a feed of every change after it.
    #[must_use]
    pub fn watch_from(&self) -> (State, ChangeFeed) {
        self.inner.feed.watch_from()
    }

    /// Returns the recent changes of resources.
    #[must_use]
    pub fn resource_history(&self) -> Arc<crate::ResourceHistory> {
        self.inner.feed.resource_history()
    }

    /// Returns a receiver of the index of the last entry applied on this server.
    #[must_use]
    pub fn revision(&self) -> watch::Receiver<u64> {
        self.inner.feed.revision()
    }

    /// Returns a receiver of leadership changes.
    #[must_use]
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.inner.leadership.clone()
    }

    /// Returns this server's view of the members. The leader also knows each member's progress and reachability.
    #[must_use]
    pub fn members(&self) -> Members {
        self.inner.current_members()
    }

    /// Returns the number of appends, including heartbeats, that leaders have sent to this process.
    #[must_use]
    pub fn appends_received(&self) -> u64 {
        self.inner.appends_received.load(Ordering::Relaxed)
    }

    /// Returns this server's disk activity counters.
    #[must_use]
    pub fn disk_stats(&self) -> DiskStats {
        self.inner.counters.stats()
    }

    /// Takes a snapshot now instead of after [`Options::snapshot_every`] entries.
    ///
    /// # Errors
    /// When this server has stopped.
    pub async fn snapshot(&self) -> Result<(), ChangeError> {
        let triggered = self.inner.raft.trigger().snapshot().await;
        triggered.map_err(|error| ChangeError::Stopped(error.to_string()))
    }

    /// Returns the keys that encrypt this server's files.
    #[must_use]
    pub fn keys(&self) -> &Keyring {
        &self.inner.options.keys
    }

    /// Encrypts the log and the snapshot with the current key, and deletes their earlier forms. Raft keeps running. The key must not be
    /// rotated until this returns.
    ///
    /// # Errors
    /// Fails on a disk error, or if this server has stopped. It can be repeated.
    pub async fn reencrypt(&self) -> std::io::Result<()> {
        let database = self.inner.database.upgrade();
        let database = database.ok_or_else(|| std::io::Error::other("the server was shut down"))?;
        let snapshots = self.inner.snapshots.clone();
        spawn_blocking(move || snapshots.reencrypt().and_then(|()| database.reencrypt())).await?
    }

    /// Resolves with the reason when Raft stops on this server, through [`Replicated::shutdown`] or a disk failure.
    pub async fn stopped(&self) -> String {
        // Its sender is dropped when Raft stops. The metrics would wake the caller several times per entry.
        let mut leadership = self.leadership();
        while leadership.changed().await.is_ok() {}
        let reason = self.inner.stopped();
        reason.unwrap_or_else(|| "the server was shut down".to_string())
    }

    /// Transfers leadership if possible, stops Raft and releases the directory. The database is closed when this
    /// returns, even if another caller started the shutdown.
    pub async fn shutdown(self) {
        let leads = self.inner.leadership.borrow().is_leader;
        if leads && self.members().voters().count() > 1 {
            let transferred = tokio::time::timeout(SHUTDOWN_TRANSFER_TIMEOUT, self.transfer_leader(None)).await;
            if !matches!(transferred, Ok(Ok(()))) {
                tracing::warn!(
                    "failed to transfer leadership before stopping; the other servers will hold an election"
                );
            }
        }
        if let Err(error) = self.inner.raft.shutdown().await {
            tracing::error!(%error, "failed to stop Raft");
        }
        self.inner.feed.close();
        let closed = async { self.inner.close_handle.lock().await.wait().await };
        if tokio::time::timeout(CLOSE_TIMEOUT, closed).await.is_err() {
            tracing::warn!("the log is still in use after stopping");
        }
    }
}

/// Starts openraft. An `async` function is compiled in every crate that awaits it, and all of openraft with it, so this one is not.
fn start_core(
    runtime: &Runtime,
    id: u64,
    config: openraft::Config,
    network: Network,
    store: LogStore,
    machine: StateMachine,
) -> JoinHandle<Result<Raft<TypeConfig, StateMachine>, RaftError<TypeConfig, ConfigError>>> {
    let starting = Raft::new(id, Arc::new(config), network, store, machine);
    runtime.handle().spawn(starting)
}

/// Starts the tasks that run until Raft stops, and returns the queue of writes.
fn start_tasks(
    runtime: &Runtime,
    raft: &Raft<TypeConfig, StateMachine>,
    leadership: watch::Sender<Leadership>,
    heartbeat_ms: u64,
) -> mpsc::Sender<Write> {
    runtime.handle().spawn(follow(raft.metrics(), leadership));
    runtime.handle().spawn(pace(raft.clone(), heartbeat_ms));
    let (writes, queued) = mpsc::channel(WRITES_MAX);
    runtime.handle().spawn(write_batcher::run(raft.clone(), queued));
    writes
}

impl Inner {
    /// Spawns a task on Raft's runtime.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.runtime.handle().spawn(task);
    }

    /// Waits until this server has applied an entry. Returns whether it did within the timeout.
    pub async fn wait_applied(&self, index: u64, timeout: Duration) -> bool {
        let mut revision = self.feed.revision();
        let reached = revision.wait_for(|revision| *revision >= index);
        matches!(tokio::time::timeout(timeout, reached).await, Ok(Ok(_)))
    }

    pub fn current_members(&self) -> Members {
        let lease = Duration::from_millis(self.options.election_max_ms);
        self.metrics(|metrics| Members::observe(metrics, lease))
    }

    pub fn metrics<T>(&self, read: impl FnOnce(&Metrics) -> T) -> T {
        read(&self.raft.metrics().borrow_watched())
    }

    /// Returns the reason that Raft stopped, if it has.
    pub fn stopped(&self) -> Option<String> {
        self.metrics(|metrics| metrics.running_state.as_ref().err().map(ToString::to_string))
    }
}
