//! The agent's main loop: holds the node's assignment set and keeps the replica workers and the datapath in sync with
//! it.
//!
//! **Invariant:** `select` only picks the next event; `apply` changes the state and never awaits.
//! **Invariant:** a replica is removed only on the leader's instruction: by its assignment, or by a full set that omits
//! it. Losing the session changes nothing, except that exclusive replicas stop when the node's lease expires
//! (`gantry_model::fence`).
//!
//! After a reboot the node knows services only from disk. Some of their replicas may have stopped since, and the
//! servers assume that this node no longer routes to them. The saved endpoints are therefore withheld until a leader
//! sends a set, or until enough time has passed that no leader relies on that assumption.
//!
//! The disk may also have been rolled back, to a time before a job completed. A job serves no client, so after a reboot its worker
//! waits for a leader's set, however long that takes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use gantry_model::assignment::{Assignment, ReplicaAssignment};
use gantry_model::assignment_digest::AssignmentDigest;
use gantry_model::container::AttachedContainer;
use gantry_model::phase::Desired;
use gantry_model::{ApiError, DurationMs, ReplicaId, Timestamp};
use gantry_rpc::task::JoinSetExt;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::data_dir::Record;
use crate::host::faults;
use crate::limits::{SAVED_ENDPOINTS_DELAY, SET_SAVE_INTERVAL, SET_SAVE_SHARE};
use crate::network::applier::{DesiredNetwork, SetNumber};
use crate::network::builder::NetworkBuilder;
use crate::node::cluster_view::ClusterView;
use crate::node::context::Shared;
use crate::node::report::NodeDynamicInfo;
use crate::replica::image_preparer::ImagePreparer;
use crate::replica::worker::{Command, Worker, WorkerExit};
use gantry_lifecycle::{AssignmentSet, Update};

/// Interval at which a new replica checks whether the orphans have stopped.
const ORPHAN_POLL: Duration = Duration::from_millis(100);

/// Messages from the session to the core.
#[derive(Debug)]
pub(crate) enum Incoming {
    /// A session with a leader was established.
    SessionStarted {
        /// The session number.
        epoch: u64,
        /// The leader's state may be older than this node's.
        is_recovered: bool,
    },
    /// A recovered cluster requests that these replicas stop before it opens a session.
    Stop(Vec<ReplicaId>),
    /// A session is about to be opened, so only a full set is accepted next.
    SessionOpening {
        /// Receives the digest of the node's current set, if known.
        held: oneshot::Sender<Option<AssignmentDigest>>,
    },
    /// The leader sent assignments.
    Assignments {
        /// The session number.
        epoch: u64,
        /// The update.
        update: Update,
    },
}

/// Acknowledgement state that the session forwards to the leader.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Ack {
    /// The set that is in effect.
    pub(crate) applied: SetNumber,
    /// Number of full sets requested so far.
    pub(crate) resyncs: u64,
}

/// The core's channel endpoints.
pub(crate) struct Channels {
    pub(crate) incoming: mpsc::Receiver<Incoming>,
    pub(crate) acks: watch::Sender<Ack>,
    pub(crate) desired: watch::Sender<DesiredNetwork>,
    pub(crate) applied: watch::Receiver<SetNumber>,
}

/// Applies assignments to the workers and the datapath.
pub(crate) struct Supervisor {
    shared: Arc<Shared>,
    channels: Channels,
    shutdown: CancellationToken,
    set: AssignmentSet,
    network: NetworkBuilder,
    images: ImagePreparer,
    epoch: u64,
    /// Whether the session's cluster was recovered recently.
    is_recovered: bool,
    /// Replicas that a recovered cluster does not know. They keep their anonymous volumes, and no replica starts until they have
    /// stopped, since it may be an earlier one of the same slot.
    orphans: BTreeSet<ReplicaId>,
    /// The replicas whose records the previous agent has lost, with the paths of those. They may have run, so they are replaced.
    lost_records: BTreeMap<ReplicaId, PathBuf>,
    /// Whether the node held its lease at the last check.
    has_lease: bool,
    /// The saved set, and the time to start using its endpoints if no leader has sent a set by then.
    withheld: Option<(Timestamp, AssignmentSet)>,
    dynamic_info: watch::Receiver<NodeDynamicInfo>,
    /// Standalone containers included in the desired network.
    attached: BTreeMap<(ReplicaId, String), AttachedContainer>,
    workers: BTreeMap<ReplicaId, watch::Sender<Option<Command>>>,
    /// The jobs from before a reboot whose workers have not been started.
    waiting_jobs: BTreeMap<ReplicaId, WaitingJob>,
    /// Maps each auxiliary container to its replica.
    auxiliaries: BTreeMap<ReplicaId, ReplicaId>,
    tasks: JoinSet<WorkerExit>,
    background: JoinSet<TaskResult>,
    save_at: Option<Timestamp>,
    /// Delay between a change and saving the set.
    save_delay: DurationMs,
}

/// What the worker of a job will start from. Its inbox keeps the latest command.
struct WaitingJob {
    record: Record,
    inbox: watch::Receiver<Option<Command>>,
}

/// The result of a background task.
enum TaskResult {
    Done,
    /// The set was saved; holds the time it took.
    Saved(DurationMs),
    SaveFailed,
    /// Replicas that have state on this node.
    OnNode(Vec<ReplicaId>),
    /// The anonymous volumes of this orphan are now named volumes.
    VolumesRetained(ReplicaId),
}

enum Wake {
    Incoming(Incoming),
    Applied,
    Ended(WorkerExit),
    Crashed,
    Save,
    LeaseExpired,
    TrustSavedSet,
    DynamicInfo,
    Task(TaskResult),
    Shutdown,
}

impl Supervisor {
    /// Creates the core from the set and replica records saved by the previous agent.
    pub(crate) fn new(
        shared: Arc<Shared>,
        channels: Channels,
        saved: Vec<Assignment>,
        records: Vec<Record>,
        shutdown: CancellationToken,
    ) -> Self {
        let items = records.iter().map(|record| Assignment::Replica(record.item.clone()));
        let saved = AssignmentSet::from_saved(saved.into_iter().chain(items).collect());
        let without_endpoints = saved.without_endpoints();
        let (set, withheld) = if shared.lease.is_first() && without_endpoints != saved {
            (
                without_endpoints,
                Some((shared.clock.now().after(SAVED_ENDPOINTS_DELAY), saved)),
            )
        } else {
            (saved, None)
        };
        shared.cluster_view.store(Arc::new(ClusterView::of(&set)));
        shared.csi.follow_outdated(set.node().and_then(|node| node.csi.clone()));
        let dynamic_info = shared.dynamic_info.subscribe();
        let mut core = Self {
            has_lease: shared.lease.is_held(),
            lost_records: shared.disk.lost_records(&records),
            shared,
            channels,
            shutdown,
            set,
            network: NetworkBuilder::default(),
            images: ImagePreparer::new(),
            epoch: 0,
            is_recovered: false,
            orphans: BTreeSet::new(),
            withheld,
            dynamic_info,
            attached: BTreeMap::new(),
            workers: BTreeMap::new(),
            waiting_jobs: BTreeMap::new(),
            auxiliaries: BTreeMap::new(),
            tasks: JoinSet::new(),
            background: JoinSet::new(),
            save_at: None,
            save_delay: SET_SAVE_INTERVAL,
        };
        core.publish_network();
        for record in records {
            core.recover(record);
        }
        core
    }

    /// Runs until shutdown. Replicas keep running afterwards.
    ///
    /// # Errors
    /// Fails if a worker crashed, in which case the agent must be restarted.
    pub(crate) async fn run(mut self) -> Result<(), ApiError> {
        loop {
            let wake = self.select().await;
            match wake {
                Wake::Shutdown => break,
                Wake::Crashed => {
                    let reason = "a replica worker crashed";
                    return Err(ApiError::internal("agent", reason));
                }
                wake => self.apply(wake),
            }
        }
        while self.tasks.join_next().await.is_some() {}
        self.save_now().await;
        Ok(())
    }

    async fn select(&mut self) -> Wake {
        let save_at = self.save_at;
        let trust_at = self.withheld.as_ref().map(|(at, _)| *at);
        tokio::select! {
            biased;
            () = self.shutdown.cancelled() => Wake::Shutdown,
            Some(ended) = self.tasks.join_next() => ended.map_or(Wake::Crashed, Wake::Ended),
            () = self.shared.lease.expired(), if self.has_lease => Wake::LeaseExpired,
            Some(incoming) = self.channels.incoming.recv() => Wake::Incoming(incoming),
            Ok(()) = self.channels.applied.changed() => Wake::Applied,
            Some(result) = self.background.join_next() => Wake::Task(result.unwrap_or(TaskResult::Done)),
            () = self.shared.clock.sleep_until(save_at), if save_at.is_some() => Wake::Save,
            Ok(()) = self.dynamic_info.changed() => Wake::DynamicInfo,
            () = self.shared.clock.sleep_until(trust_at), if trust_at.is_some() => Wake::TrustSavedSet,
        }
    }

    fn apply(&mut self, wake: Wake) {
        match wake {
            Wake::Incoming(Incoming::SessionStarted { epoch, is_recovered }) => {
                self.epoch = epoch;
                self.is_recovered = is_recovered;
            }
            Wake::Incoming(Incoming::Stop(ids)) => {
                for id in ids {
                    self.send(id, Command::Fence);
                    if let Some(job) = self.waiting_jobs.remove(&id) {
                        self.resume_job(job);
                    }
                }
            }
            Wake::Task(TaskResult::VolumesRetained(id)) => {
                if self.orphans.contains(&id) {
                    self.send(id, Command::Unassigned);
                }
            }
            Wake::Incoming(Incoming::SessionOpening { held }) => {
                self.shared
                    .csi
                    .follow_outdated(self.set.node().and_then(|node| node.csi.clone()));
                // The attempt may have been cancelled.
                drop(held.send(self.set.begin_session()));
            }
            Wake::Incoming(Incoming::Assignments { epoch, update }) => {
                if epoch == self.epoch {
                    self.apply_update(update);
                }
            }
            Wake::Applied => {
                let applied = *self.channels.applied.borrow_and_update();
                self.channels.acks.send_modify(|ack| ack.applied = applied);
            }
            Wake::Ended(WorkerExit::Removed(id)) => self.on_worker_exit(id),
            Wake::Task(TaskResult::OnNode(found)) => self.remove_leftovers(found),
            Wake::Task(TaskResult::Saved(took)) => {
                self.save_delay = SET_SAVE_INTERVAL.max(DurationMs(took.0 * SET_SAVE_SHARE));
            }
            Wake::Task(TaskResult::SaveFailed) => {
                self.save_at
                    .get_or_insert_with(|| self.shared.clock.now().after(self.save_delay));
            }
            Wake::Ended(WorkerExit::Shutdown(_)) | Wake::Task(TaskResult::Done) | Wake::Crashed | Wake::Shutdown => {}
            Wake::LeaseExpired => self.fence(),
            Wake::DynamicInfo => {
                let is_same = self.dynamic_info.borrow_and_update().attached == self.attached;
                if !is_same {
                    self.publish_network();
                }
            }
            Wake::TrustSavedSet => {
                if let Some((_, saved)) = self.withheld.take() {
                    tracing::warn!("no server is reachable; using the service endpoints saved before the reboot");
                    self.set = saved;
                    self.shared.cluster_view.store(Arc::new(ClusterView::of(&self.set)));
                    self.publish_network();
                }
            }
            Wake::Save => {
                self.save_at = None;
                let shared = Arc::clone(&self.shared);
                self.background.spawn_boxed(save_set(shared, self.set.clone()));
            }
        }
    }

    fn apply_update(&mut self, update: Update) {
        let delta = match self.set.apply(update) {
            Ok(delta) => delta,
            Err(mismatch) => {
                tracing::info!(%mismatch, "requesting a full assignment set");
                self.channels.acks.send_modify(|ack| ack.resyncs += 1);
                return;
            }
        };
        self.withheld = None;
        // The update may have renewed the lease.
        self.has_lease = self.shared.lease.is_held();
        let view = Arc::new(ClusterView::of(&self.set));
        let before = self.shared.cluster_view.swap(Arc::clone(&view));
        if delta.complete || view.changes_pods_of(&before) {
            self.shared.pod_data.send_replace(true);
        }
        self.shared
            .csi
            .follow(self.set.node().and_then(|node| node.csi.clone()));
        let moves = self.set.node().map(|node| node.volume_moves.clone());
        self.shared
            .volume_moves
            .send_if_modified(|known| std::mem::replace(known, moves) != *known);
        // Publish before notifying the workers, so that the bridge is ready sooner when they attach.
        self.publish_network();
        if delta.complete && self.is_recovered {
            self.find_orphans();
        }
        for id in delta.replicas_put {
            if let Some(item) = self.set.replica(id).cloned() {
                self.put(item);
            }
        }
        if delta.complete {
            self.remove_unassigned();
            for job in std::mem::take(&mut self.waiting_jobs).into_values() {
                self.resume_job(job);
            }
        }
        for id in delta.replicas_removed {
            self.remove_worker(id);
        }
        if let Some(node) = self.set.node() {
            self.images.follow(&self.shared, node);
        }
        let set = &self.set;
        self.shared.outbox.retain_removed(|id| set.replica(id).is_some());
        self.save_at
            .get_or_insert_with(|| self.shared.clock.now().after(self.save_delay));
    }

    /// Stops the replicas that the set omits. Each is removed once its anonymous volumes are safe.
    fn find_orphans(&mut self) {
        let omitted = self.workers.keys().filter(|id| self.set.replica(**id).is_none());
        for id in omitted.copied().collect::<Vec<_>>() {
            if self.orphans.insert(id) {
                tracing::warn!(replica = %id, "stopping a replica that the recovered cluster does not know");
                self.send(id, Command::Fence);
                let others = self.auxiliaries.iter().filter(|(_, replica)| **replica == id);
                let containers = others.map(|(container, _)| *container).chain([id]).collect();
                self.background
                    .spawn_boxed(retain_volumes(Arc::clone(&self.shared), id, containers));
            }
        }
    }

    fn put(&mut self, item: ReplicaAssignment) {
        self.orphans.remove(&item.id);
        self.note_auxiliaries(&item);
        match self.workers.get(&item.id) {
            Some(worker) => {
                worker.send_replace(Some(Command::Put(Arc::new(item))));
            }
            None => self.spawn(item),
        }
    }

    /// Stops the replicas that require a lease, since their replacements may soon start elsewhere.
    fn fence(&mut self) {
        self.has_lease = false;
        let is_leased = |id: &ReplicaId| self.set.replica(*id).is_some_and(|item| item.spec.is_leased());
        for (id, worker) in self.workers.iter().filter(|(id, _)| is_leased(id)) {
            tracing::warn!(replica = %id, "stopping exclusive replica: the node lost its lease");
            worker.send_replace(Some(Command::Fence));
        }
    }

    fn remove_worker(&mut self, id: ReplicaId) {
        if !self.orphans.contains(&id) {
            self.send(id, Command::Unassigned);
        }
    }

    fn send(&self, id: ReplicaId, command: Command) {
        if let Some(worker) = self.workers.get(&id) {
            worker.send_replace(Some(command));
        }
    }

    /// After a full set, removes the replicas it omits, including leftovers of previous agents.
    fn remove_unassigned(&mut self) {
        let unwanted: Vec<_> = self
            .workers
            .keys()
            .filter(|id| self.set.replica(**id).is_none())
            .copied()
            .collect();
        for id in unwanted {
            self.remove_worker(id);
        }
        self.background.spawn_boxed(scan_replicas(Arc::clone(&self.shared)));
    }

    /// Removes state that has no worker. This is safe because an assigned replica gets its worker before any state is
    /// created.
    fn remove_leftovers(&mut self, found: Vec<ReplicaId>) {
        let dynamic_info = self.shared.dynamic_info.borrow().clone();
        let is_known = |id: &ReplicaId| {
            self.workers.contains_key(id) || self.auxiliaries.contains_key(id) || dynamic_info.is_attached(*id)
        };
        let left: Vec<_> = found.into_iter().filter(|id| !is_known(id)).collect();
        if !left.is_empty() {
            self.background
                .spawn_boxed(remove_leftovers(Arc::clone(&self.shared), left));
        }
    }

    fn spawn(&mut self, item: ReplicaAssignment) {
        let inbox = self.register(&item);
        let id = item.id;
        let lost = self.lost_records.remove(&id);
        let eviction = lost.map(|path| format!("stopped because {} is missing or damaged", path.display()));
        let worker = Worker::new(Arc::clone(&self.shared), item, eviction, inbox, self.shutdown.clone());
        if self.orphans.is_empty() {
            self.tasks.spawn_boxed(worker.run());
            return;
        }
        let stopped = all_stopped(Arc::clone(&self.shared), self.orphans.clone());
        let shutdown = self.shutdown.clone();
        self.tasks.spawn_boxed(async move {
            match shutdown.run_until_cancelled(stopped).await {
                Some(()) => worker.run().await,
                None => WorkerExit::Shutdown(id),
            }
        });
    }

    fn recover(&mut self, record: Record) {
        let item = &record.item;
        let inbox = self.register(item);
        // A replica that needs a lease has none, and is stopped.
        let may_run = item.desired < Desired::Stop && !item.spec.is_leased();
        let has_ended = record.machine.observed().phase.is_terminal();
        if self.shared.lease.is_first() && item.spec.mode.is_job() && may_run && !has_ended {
            tracing::info!(replica = %item.name(), "job waits for a server to confirm that it has not ended");
            self.waiting_jobs.insert(item.id, WaitingJob { record, inbox });
            return;
        }
        let worker = Worker::recover(Arc::clone(&self.shared), record, inbox, self.shutdown.clone());
        self.tasks.spawn_boxed(worker.run());
    }

    fn resume_job(&mut self, job: WaitingJob) {
        let mut worker = Worker::recover(Arc::clone(&self.shared), job.record, job.inbox, self.shutdown.clone());
        worker.apply_pending_command();
        self.tasks.spawn_boxed(worker.run());
    }

    fn register(&mut self, item: &ReplicaAssignment) -> watch::Receiver<Option<Command>> {
        // Without a lease the replica is stopped immediately: the leader has evicted it or soon will.
        let is_fenced = item.spec.is_leased() && !self.has_lease;
        let (sender, inbox) = watch::channel(None);
        if is_fenced {
            sender.send_replace(Some(Command::Fence));
        }
        self.workers.insert(item.id, sender);
        self.note_auxiliaries(item);
        inbox
    }

    fn note_auxiliaries(&mut self, item: &ReplicaAssignment) {
        let spec = item.extended_spec();
        let others = spec.template.container_ids(item.id).skip(1);
        self.auxiliaries.extend(others.map(|id| (id, item.id)));
    }

    fn on_worker_exit(&mut self, id: ReplicaId) {
        self.workers.remove(&id);
        self.orphans.remove(&id);
        self.auxiliaries.retain(|_, replica| *replica != id);
        let again = self
            .set
            .replica(id)
            .filter(|item| item.desired < Desired::Remove)
            .cloned();
        if let Some(item) = again {
            self.spawn(item);
        }
    }

    /// Publishes the desired network.
    fn publish_network(&mut self) {
        let set = SetNumber {
            epoch: self.epoch,
            number: self.set.number(),
        };
        let network = self.network.build(&self.set, self.shared.outbox.terminated());
        let dynamic_info = self.shared.dynamic_info.borrow();
        self.attached.clone_from(&dynamic_info.attached);
        let network = network.zip(self.set.node()).map(|(mut network, node)| {
            dynamic_info.add_containers(&mut network, node);
            Arc::new(network)
        });
        drop(dynamic_info);
        self.channels.desired.send_replace(DesiredNetwork { set, network });
    }

    async fn save_now(&mut self) {
        while self.background.join_next().await.is_some() {}
        let set = self.withheld.as_ref().map_or(&self.set, |(_, saved)| saved);
        let _done = save_set(Arc::clone(&self.shared), set.clone()).await;
    }
}

async fn save_set(shared: Arc<Shared>, set: AssignmentSet) -> TaskResult {
    let start = shared.clock.now();
    let saved = shared.on_disk(move |disk| disk.save_set(&set.items())).await;
    faults::record("save the assignment set", &saved);
    if saved.is_err() {
        shared.disk.probe.request();
        return TaskResult::SaveFailed;
    }
    TaskResult::Saved(shared.clock.now().since(start))
}

/// An orphan whose volumes cannot be retained stays on the node, stopped.
async fn retain_volumes(shared: Arc<Shared>, id: ReplicaId, containers: Vec<ReplicaId>) -> TaskResult {
    for container in containers {
        if let Err(error) = shared.drivers.volumes.retain_anonymous(container).await {
            tracing::error!(%error, replica = %id, "failed to retain anonymous volumes; keeping the replica");
            return TaskResult::Done;
        }
    }
    TaskResult::VolumesRetained(id)
}

async fn all_stopped(shared: Arc<Shared>, replicas: BTreeSet<ReplicaId>) {
    for id in replicas {
        while shared.outbox.phase(id).is_some_and(|phase| !phase.is_terminal()) {
            tokio::time::sleep(ORPHAN_POLL).await;
        }
    }
}

async fn scan_replicas(shared: Arc<Shared>) -> TaskResult {
    let mut found = shared
        .on_disk(move |disk| disk.replicas())
        .await
        .unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to scan for leftover replicas");
            Vec::new()
        });
    match shared.drivers.network.attached().await {
        Ok(attached) => found.extend(attached),
        Err(error) => tracing::warn!(%error, "failed to scan for leftover network namespaces"),
    }
    found.sort_unstable();
    found.dedup();
    TaskResult::OnNode(found)
}

async fn remove_leftovers(shared: Arc<Shared>, left: Vec<ReplicaId>) -> TaskResult {
    for id in left {
        let removed = remove_leftover(&shared, id).await;
        faults::record(&format!("remove leftover replica {id}"), &removed);
        if removed.is_ok() {
            tracing::info!(replica = %id, "removed leftover replica");
        }
    }
    TaskResult::Done
}

async fn remove_leftover(shared: &Arc<Shared>, id: ReplicaId) -> Result<(), ApiError> {
    shared.drivers.runtime.release(id).await?;
    shared.csi.release(id);
    shared.drivers.network.detach(id).await?;
    shared.drivers.volumes.remove(id).await?;
    shared.drivers.runtime.release_sandbox(id).await?;
    shared.on_disk(move |disk| disk.remove_replica(id)).await
}
