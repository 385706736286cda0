//! The node's side of volume moves: performs the actions of [`next_action`], and reports their results in the node's facts.
//! Restores, clones and standby copies are moves too. Backups are here because they share the freezing of a volume's users.
//!
//! **Invariant:** a move has one task, which runs one action at a time and awaits a cancelled one.
//! **Invariant:** actions follow only assignments that a leader has sent to this process, never the saved set.
//! **Invariant:** a state is durable, and its names are reserved or released, before it is reported.

mod backup;
mod csi;
mod csi_lineage;
mod inventory;
mod planned_stop;
mod readers;
mod repository;
pub(crate) mod repository_process;
mod restore;
mod snapshot_tags;
mod source;
mod standby;
mod store;
mod stream;
mod target;
mod users;
mod verify;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::sync::{Arc, Mutex};

use gantry_dialer::Dialer;
use gantry_model::limits::{NAMESPACE_BACKUPS_MAX, NODE_BACKUPS_MAX};
use gantry_model::volume_move::{
    CopyState, MoveAction, MoveAssignment, MoveReport, MoveRole, Origin, Transfer, next_action,
};
use gantry_model::{ApiError, DurationMs, MoveId, NodeId, Timestamp};
use gantry_proto::internal::node_agent_client::NodeAgentClient;
use gantry_rpc::keyed_limiter::KeyedLimiter;
use gantry_rpc::task::JoinSetExt;
use gantry_rpc::{Channels, CheckedChannel, Remote, WithLimits};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::drivers::Images;
use crate::drivers::containers::Containers;
use crate::drivers::volumes::LocalVolumes;
use crate::engine::Engine;
use crate::host::blocking;
use crate::node::context::Shared;
use planned_stop::{Announcements, SourceState};
use restore::PreparedRestore;
use store::MoveStore;

/// Delay before a failed action is repeated, unless the assignment changes.
const RETRY_DELAY: DurationMs = DurationMs::secs(5);

/// Maximum length of a reported error, which is stored in the cluster's state.
const ERROR_BYTES_MAX: usize = 1024;

/// Calls of a move's target that read this node's disk at a time. A target makes one, and its last one may not have ended here yet.
const CALLS_PER_MOVE_MAX: usize = 2;

/// Carries out the moves from and to this node.
#[derive(Clone)]
pub(crate) struct Moves {
    node: NodeId,
    /// Where this agent listens.
    listen: SocketAddr,
    shared: Arc<Shared>,
    engine: Engine,
    volumes: LocalVolumes,
    replicas: Containers,
    standalone: Containers,
    images: Arc<dyn Images>,
    store: MoveStore,
    channels: Channels,
    /// Connects to backup repositories.
    dialer: Dialer,
    /// The standby copies for which this node holds a freeze, each until its token is cancelled.
    frozen: watch::Sender<BTreeMap<MoveId, CancellationToken>>,
    /// Until when the users of each standby copy are not frozen again.
    freeze_pauses: watch::Sender<BTreeMap<MoveId, Timestamp>>,
    /// Whether this node, as the source of standby copies, is being stopped.
    source_state: watch::Sender<SourceState>,
    /// What the source of each standby copy on this node has announced.
    announcements: watch::Sender<BTreeMap<MoveId, Announcements>>,
    restores: Arc<Mutex<BTreeMap<MoveId, PreparedRestore>>>,
    /// The volumes whose backup or check is running or waits for a slot, each with the token that cancels it.
    backing_up: watch::Sender<BTreeMap<String, CancellationToken>>,
    backup_slots: Arc<KeyedLimiter>,
    /// By move. Each call occupies a blocking thread for as long as the target likes.
    target_calls: Arc<KeyedLimiter>,
    readers: readers::Readers,
    /// Restores do not wait for the listings that any editor can request.
    restore_readers: readers::Readers,
    /// Held while the copies are listed, so that an earlier list does not replace a later one.
    listing: Arc<tokio::sync::Mutex<()>>,
    shutdown: CancellationToken,
}

/// Reserves the names and restores the reports of the recorded moves. It must precede the start of any container.
pub(crate) async fn restore(shared: &Shared, data_dir: &Path) -> Result<(), ApiError> {
    let store = MoveStore::new(data_dir);
    let load = move || store.load().map(|reports| (reports, inventory::Listing::of(&store)));
    let (reports, listing) = blocking(load).await.map_err(|error| {
        let reason = format!("failed to read {}/volumes/.moves: {error}", data_dir.display());
        ApiError::internal("agent", reason)
    })?;
    shared.dynamic_info.send_modify(|info| _ = listing.report(info));
    for report in reports {
        let is_reserved = report.transfer.reserves_names(report.state);
        shared.volume_gate.set_reserved(&report.transfer, is_reserved);
        shared.dynamic_info.send_modify(|info| {
            info.volume_moves.insert(report.transfer.id, report);
        });
    }
    Ok(())
}

/// Checks the records of moves and standby copies under the agent's data directory.
pub(crate) fn check_files(data_dir: &Path) -> Result<(), ApiError> {
    MoveStore::new(data_dir).check_files()
}

impl Moves {
    pub(crate) fn new(
        (node, listen): (NodeId, SocketAddr),
        (shared, engine): (Arc<Shared>, Engine),
        (volumes, replicas, standalone): (LocalVolumes, Containers, Containers),
        (images, channels, dialer): (Arc<dyn Images>, Channels, Dialer),
        shutdown: CancellationToken,
    ) -> Self {
        Self {
            store: MoveStore::new(volumes.data_dir()),
            node,
            listen,
            shared,
            engine,
            volumes,
            replicas,
            standalone,
            images,
            channels,
            dialer,
            frozen: watch::Sender::default(),
            freeze_pauses: watch::Sender::default(),
            source_state: watch::Sender::default(),
            announcements: watch::Sender::default(),
            restores: Arc::default(),
            listing: Arc::default(),
            backing_up: watch::Sender::default(),
            backup_slots: Arc::new(KeyedLimiter::new(NODE_BACKUPS_MAX, NAMESPACE_BACKUPS_MAX)),
            target_calls: Arc::new(KeyedLimiter::per_key(CALLS_PER_MOVE_MAX)),
            readers: readers::Readers::default(),
            restore_readers: readers::Readers::default(),
            shutdown,
        }
    }

    /// Runs until shutdown.
    ///
    /// # Errors
    /// Fails if the task of a move crashed, in which case the agent must be restarted.
    pub(crate) async fn run(self) -> Result<(), ApiError> {
        let outcome = self.follow_all().await;
        self.replicas.freezer().close().await;
        outcome
    }

    async fn follow_all(&self) -> Result<(), ApiError> {
        let mut assignments = self.shared.volume_moves.subscribe();
        let mut tasks = JoinSet::new();
        let mut running = BTreeSet::new();
        let inventory = self.shutdown.run_until_cancelled(self.maintain_inventory());
        tokio::pin!(inventory);
        loop {
            assignments.mark_unchanged();
            for (transfer, role) in self.transfers() {
                if running.insert(transfer.id) {
                    tasks.spawn_boxed(self.clone().follow(transfer, role));
                }
            }
            tokio::select! {
                biased;
                _ = &mut inventory => return Ok(()),
                Some(ended) = tasks.join_next() => {
                    let crashed = |_| ApiError::internal("agent", "a volume move crashed");
                    running.remove(&ended.map_err(crashed)?);
                }
                _ = assignments.changed() => {}
            }
        }
    }

    /// Returns the assigned and the recorded transfers; none before a leader has sent a set.
    fn transfers(&self) -> Vec<(Transfer, MoveRole)> {
        let Some(assigned) = self.shared.volume_moves.borrow().clone() else {
            return Vec::new();
        };
        let recorded = self.shared.dynamic_info.borrow().volume_moves.clone();
        let assigned = assigned.into_iter().map(|assignment| assignment.transfer);
        let all = assigned.chain(recorded.into_values().map(|record| record.transfer));
        all.filter_map(|transfer| transfer.role_of(self.node).map(|role| (transfer, role)))
            .collect()
    }

    fn assignment(&self, id: MoveId) -> Option<MoveAssignment> {
        let assigned = self.shared.volume_moves.borrow();
        assigned
            .iter()
            .flatten()
            .find(|assignment| assignment.transfer.id == id)
            .cloned()
    }

    /// Returns a client for a node of a transfer; `None` if its address is unknown. For a clone, that may be this node.
    fn client(&self, node: NodeId) -> Option<NodeAgentClient<CheckedChannel>> {
        if node == self.node {
            let address = local_address(self.listen).to_string();
            let channel = self.channels.direct_channel(&address, Remote::Agent(node));
            return Some(NodeAgentClient::new(CheckedChannel(channel)).with_limits());
        }
        let view = self.shared.cluster_view.load();
        let peer = view.peers.get(&node)?;
        let address = SocketAddr::new(peer.address, peer.port).to_string();
        // A cached connection would hold its reverse tunnel, if it needs one, long after the transfer.
        let channel = self.channels.uncached(&address, Remote::Agent(node));
        Some(NodeAgentClient::new(CheckedChannel(channel)).with_limits())
    }

    fn state(&self, id: MoveId) -> Option<CopyState> {
        let info = self.shared.dynamic_info.borrow();
        info.volume_moves.get(&id).map(|report| report.state)
    }

    /// Performs the actions of one move until it is neither assigned nor recorded.
    async fn follow(self, transfer: Transfer, role: MoveRole) -> MoveId {
        let id = transfer.id;
        let mut assignments = self.shared.volume_moves.subscribe();
        let part = (transfer.origin, role);
        let next = || {
            next_action(
                part,
                self.assignment(id).map(|assignment| assignment.phase),
                self.state(id),
            )
        };
        while self.assignment(id).is_some() || self.state(id).is_some() {
            let Some(action) = next() else {
                self.remove_spare_copy(&transfer).await;
                drop(assignments.changed().await);
                continue;
            };
            let cancel = self.shutdown.child_token();
            let work = self.perform(&transfer, action, &cancel);
            tokio::pin!(work);
            let outcome = loop {
                tokio::select! {
                    outcome = &mut work => break outcome,
                    _ = assignments.changed() => if next() != Some(action) { cancel.cancel() },
                }
            };
            match outcome {
                Ok(()) => {
                    tracing::info!(%id, %transfer, ?action, "volume move advanced");
                    self.report(&transfer, action.result(), None);
                }
                Err(_) if cancel.is_cancelled() && !self.shutdown.is_cancelled() => {
                    self.report(&transfer, self.state(id), None);
                }
                Err(_) if cancel.is_cancelled() => std::future::pending().await,
                Err(error) => {
                    tracing::warn!(%id, %transfer, ?action, %error, "volume move failed");
                    // `Idle` would mean that the replaced source has retired its volumes.
                    let state = match action == MoveAction::Seal && transfer.is_failover() {
                        true => CopyState::Offered,
                        false => self.state(id).unwrap_or(CopyState::Idle),
                    };
                    self.report(&transfer, Some(state), Some(describe(&error)));
                    drop(tokio::time::timeout(RETRY_DELAY.to_std(), assignments.changed()).await);
                }
            }
        }
        self.restores().remove(&id);
        self.announcements.send_modify(|all| _ = all.remove(&id));
        id
    }

    /// Removes the work copy of a promoted standby copy, once its users no longer wait. `Forget` repeats that.
    async fn remove_spare_copy(&self, transfer: &Transfer) {
        if transfer.origin == Origin::Standby
            && self.state(transfer.id) == Some(CopyState::Activated)
            && let Err(error) = self
                .on_disk(transfer, "remove the work copy", MoveStore::remove_copies)
                .await
        {
            tracing::warn!(%error, "failed to clean up after a promotion");
        }
    }

    async fn perform(
        &self,
        transfer: &Transfer,
        action: MoveAction,
        cancel: &CancellationToken,
    ) -> Result<(), ApiError> {
        match action {
            MoveAction::Offer => self.offer(transfer).await,
            MoveAction::Seal => self.seal(transfer, cancel).await,
            MoveAction::Copy if transfer.cloned_node().is_some() => self.clone_current(transfer, cancel).await,
            MoveAction::Copy if transfer.origin == Origin::Backup => self.restore(transfer, cancel).await,
            MoveAction::Copy if transfer.origin == Origin::Source => self.copy(transfer, cancel).await,
            MoveAction::Copy if transfer.origin == Origin::Adopted => self.prepare_adoption(transfer, cancel).await,
            MoveAction::Copy => Err(conflict(transfer, "the target has no complete copy".to_string())),
            MoveAction::Replicate => self.replicate(transfer, cancel).await,
            MoveAction::Finalize if transfer.origin == Origin::Source => self.finalize(transfer, cancel).await,
            MoveAction::Finalize if transfer.origin == Origin::Adopted => self.reserve_adopted(transfer, cancel).await,
            MoveAction::Finalize => self.reserve(transfer, cancel).await,
            MoveAction::Activate => {
                self.save(transfer, CopyState::Activating).await?;
                self.report(transfer, Some(CopyState::Activating), None);
                self.replace_csi_files(transfer, cancel).await?;
                let replaced = self
                    .assignment(transfer.id)
                    .map(|assignment| assignment.replaced)
                    .unwrap_or_default();
                let activate = move |store: &MoveStore, transfer: &Transfer| store.activate(transfer, &replaced);
                self.on_disk(transfer, "activate the copy", activate).await?;
                match transfer.origin {
                    Origin::Source => self.add_copies(transfer).await,
                    Origin::Standby | Origin::Backup | Origin::Adopted => _ = self.refresh_copies().await,
                }
                self.refresh_volumes(transfer).await;
                Ok(())
            }
            MoveAction::Retire => {
                self.on_disk(transfer, "retire the old copy", MoveStore::retire).await?;
                self.refresh_copies().await;
                self.refresh_volumes(transfer).await;
                Ok(())
            }
            MoveAction::Discard => {
                self.report(transfer, Some(CopyState::Copying), None);
                self.end_record(transfer, MoveStore::forget).await
            }
            MoveAction::Acknowledge => {
                // A recovering leader concludes from the sizes which node has the anonymous volumes.
                self.measure_new_volumes().await;
                self.end_record(transfer, MoveStore::forget).await
            }
            MoveAction::Unseal => self.end_record(transfer, MoveStore::unseal).await,
            MoveAction::Forget => self.end_record(transfer, MoveStore::forget).await,
        }
    }

    async fn end_record(
        &self,
        transfer: &Transfer,
        end: fn(&MoveStore, &Transfer) -> io::Result<()>,
    ) -> Result<(), ApiError> {
        self.on_disk(transfer, "remove the record", end).await?;
        if self.refresh_copies().await {
            self.shared.dynamic_info.send_modify(|_| {});
        }
        Ok(())
    }

    async fn save(&self, transfer: &Transfer, state: CopyState) -> Result<(), ApiError> {
        let save = move |store: &MoveStore, transfer: &Transfer| store.save(transfer, state);
        self.on_disk(transfer, "record the move", save).await
    }

    /// Runs a blocking operation; `action` names it in the error.
    async fn on_disk<T: Send + 'static>(
        &self,
        transfer: &Transfer,
        action: &str,
        operation: impl FnOnce(&MoveStore, &Transfer) -> io::Result<T> + Send + 'static,
    ) -> Result<T, ApiError> {
        let store = self.store.clone();
        let own = transfer.clone();
        let outcome = blocking(move || operation(&store, &own)).await;
        outcome.map_err(|error| conflict(transfer, format!("failed to {action}: {error}")))
    }

    /// Makes the reported volumes agree with the disk for the names of the transfer.
    async fn refresh_volumes(&self, transfer: &Transfer) {
        let volumes = self.volumes.clone();
        let mut found = blocking(move || volumes.last_used()).await;
        found.retain(|name, _| transfer.includes(name));
        // Without a notification: the report that follows sends both changes in one message.
        self.shared.dynamic_info.send_if_modified(|info| {
            let missing = &info.missing_volumes;
            info.volumes
                .retain(|name, _| !transfer.includes(name) || missing.contains(name));
            info.volume_sizes.retain(|name, _| {
                transfer.is_in_place() || transfer.adopted.contains_key(name) || !transfer.includes(name)
            });
            info.volumes.extend(found);
            false
        });
    }

    fn report(&self, transfer: &Transfer, state: Option<CopyState>, error: Option<String>) {
        self.report_with(transfer, state, |report| report.error = error);
    }

    /// Reports a state, with the fields that `change` sets. It must not change whether the names are reserved.
    fn report_with(&self, transfer: &Transfer, state: Option<CopyState>, change: impl FnOnce(&mut MoveReport)) {
        let is_reserved = state.is_some_and(|state| transfer.reserves_names(state));
        self.shared.volume_gate.set_reserved(transfer, is_reserved);
        self.shared.dynamic_info.send_if_modified(|info| {
            let before = info.volume_moves.remove(&transfer.id);
            let after = state.map(|state| {
                let known = before.clone();
                let mut report = known.unwrap_or_else(|| MoveReport::new(transfer.clone(), state));
                report.state = state;
                if matches!(state, CopyState::Idle | CopyState::Copying) {
                    report.taken_at = None;
                }
                change(&mut report);
                report
            });
            let is_changed = after != before;
            info.volume_moves.extend(after.map(|report| (transfer.id, report)));
            is_changed
        });
    }
}

/// Returns where the node reaches its own listener. Its advertised address may be that of a NAT.
fn local_address(listen: SocketAddr) -> SocketAddr {
    match listen.ip() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => (Ipv4Addr::LOCALHOST, listen.port()).into(),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => (Ipv6Addr::LOCALHOST, listen.port()).into(),
        IpAddr::V4(_) | IpAddr::V6(_) => listen,
    }
}

/// Creates an error that another attempt would repeat.
fn conflict(transfer: &Transfer, reason: String) -> ApiError {
    ApiError::conflict(transfer.to_string(), reason)
}

fn describe(error: &ApiError) -> String {
    let mut text = error.reason.clone();
    while text.len() > ERROR_BYTES_MAX {
        text.pop();
    }
    text
}
