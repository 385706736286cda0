//! Reports the copies of volumes on the node and their approximate sizes, and removes the deleted copies that are due.
//!
//! **Invariant:** the node removes only deleted copies by itself, oldest first. Old and standby copies wait for the leader.
//!
//! # Example
//!
//! A user deletes the volume `logs` on Monday, and `cache` an hour later.
//!
//! - With enough free space, each is removed when its [`COPY_RETENTION`] has passed, on Tuesday.
//! - If the disk is nearly full, `logs` is removed at once and reported as reclaimed, for which the leader records a warning. `cache`
//!   follows only if the disk is still nearly full a second later.
//! - While a move adopts the deleted copy of `logs`, that copy is not removed, and `cache` waits behind it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use gantry_env::{Env, System};
use gantry_model::phase::Desired;
use gantry_model::spec::anonymous_prefix;
use gantry_model::volume_copy::{COPY_RETENTION, CopyKind, VolumeCopy};
use gantry_model::volume_move::Transfer;
use gantry_model::{ApiError, ByteSize, DurationMs, Timestamp, Uid};
use gantry_volume_sync::Control;

use super::Moves;
use super::store::MoveStore;
use super::stream::controlled;
use crate::drivers::volumes::{copies, is_generated_name, metadata};
use crate::host::blocking;
use crate::node::context::Shared;
use crate::node::report::NodeDynamicInfo;

/// Interval between checks that no change of a volume has triggered.
const POLL_INTERVAL: DurationMs = DurationMs::secs(10);

/// The same interval while deleted copies could relieve a full disk. It is shorter than the delay of evictions.
const DELETED_POLL_INTERVAL: DurationMs = DurationMs::secs(1);

/// The same interval while a volume is missing, whose replicas wait.
const MISSING_POLL_INTERVAL: DurationMs = DurationMs::secs(2);

/// How long a change waits for further ones, since each report is a log entry.
const REPORT_DELAY: DurationMs = DurationMs(250);

/// Minimum interval between measurements of all volumes.
const MEASURE_INTERVAL: DurationMs = DurationMs::secs(60);

/// Measuring takes at most 1/N of the time.
const MEASURE_SHARE: u64 = 200;

/// Maximum number of reported sizes, and of missing volumes, which have none. With names of 255 bytes they fill a quarter of the limit of a node's facts.
const SIZES_MAX: usize = 1000;

/// A size is reported again once it has changed by a tenth, and by at least this much: each report is a log entry.
const CHANGE_MIN: ByteSize = ByteSize::mib(1);

/// Number of copies that the node reports as removed under disk pressure. The leader records an event for each new one.
const RECLAIMED_MAX: usize = 32;

/// What the disk has, and what it lacks.
pub(super) struct Listing {
    copies: BTreeMap<String, VolumeCopy>,
    missing: BTreeSet<String>,
}

impl Listing {
    /// Reads the disk, and notes its new volumes as known. Blocks.
    pub(super) fn of(store: &MoveStore) -> Self {
        if let Err(error) = store.known.update() {
            tracing::warn!(%error, "failed to note the new volumes in known-volumes; retrying");
        }
        // In this order, a volume that returns meanwhile is not reported as neither present nor missing.
        let mut missing = store.known.missing();
        let copies = store.all_copies();
        missing.extend(store.known.missing());
        missing.retain(|name| !copies.contains_key(name));
        let missing = missing.into_iter().take(SIZES_MAX).collect();
        Self { copies, missing }
    }

    /// Puts the listing in the node's report, and returns whether that has changed.
    pub(super) fn report(self, info: &mut NodeDynamicInfo) -> bool {
        // A missing volume keeps its place among the named ones, so that its services stay pinned to this node.
        for name in self.missing.iter().filter(|name| !is_generated_name(name)) {
            info.volumes.entry(name.clone()).or_default();
        }
        let is_changed = info.copies != self.copies || info.missing_volumes != self.missing;
        info.copies = self.copies;
        info.missing_volumes = self.missing;
        is_changed
    }
}

impl Moves {
    /// Never returns. Measuring a large volume delays neither the reports nor the removals.
    pub(super) async fn maintain_inventory(&self) {
        tokio::join!(self.report_changes(), self.remove_deleted(), self.measure_regularly());
    }

    async fn report_changes(&self) {
        loop {
            let interval = match self.shared.dynamic_info.borrow().missing_volumes.is_empty() {
                true => POLL_INTERVAL,
                false => MISSING_POLL_INTERVAL,
            };
            if tokio::time::timeout(interval.to_std(), self.volumes.changed())
                .await
                .is_ok()
            {
                tokio::time::sleep(REPORT_DELAY.to_std()).await;
            }
            self.fork_after_recovery().await;
            if self.refresh_copies().await {
                self.shared.dynamic_info.send_modify(|_| {});
            }
        }
    }

    /// Makes the reported copies agree with the disk, without a notification. Returns whether they have changed.
    pub(super) async fn refresh_copies(&self) -> bool {
        let _listing = self.listing.lock().await;
        let store = self.store.clone();
        let found = blocking(move || Listing::of(&store)).await;
        let mut is_changed = false;
        self.shared.dynamic_info.send_if_modified(|info| {
            is_changed = found.report(info);
            false
        });
        is_changed
    }

    /// Like [`Self::refresh_copies`], after a move has added its volumes. Their users wait for this report, so no other copy is read.
    pub(super) async fn add_copies(&self, transfer: &Transfer) {
        let _listing = self.listing.lock().await;
        let store = self.store.clone();
        let transfer = transfer.clone();
        let added = blocking(move || store.current_copies(&transfer)).await;
        self.shared.dynamic_info.send_if_modified(|info| {
            info.copies.extend(added);
            info.copies = copies::limit(std::mem::take(&mut info.copies));
            false
        });
    }

    /// Forks the copies that replicas use after a recovery of the cluster, whose lost history may have replaced them elsewhere.
    async fn fork_after_recovery(&self) {
        let view = self.shared.cluster_view.load_full();
        let Some(recovery) = view.node.as_ref().and_then(|node| node.recovery) else {
            return;
        };
        let mut due = self.shared.dynamic_info.borrow().copies.clone();
        due.retain(|_, copy| copy.kind == CopyKind::Current && copy.lineage.recovery != Some(recovery));
        if due.is_empty() {
            return;
        }
        let shared = Arc::clone(&self.shared);
        let store = self.store.clone();
        if let Err(error) = blocking(move || fork_used(&shared, &store, &due, recovery)).await {
            tracing::warn!(%error, "failed to list the volumes that are in use");
        }
    }

    /// Never returns. Looks only at the oldest deleted copy in each round, since no other can be due before it.
    async fn remove_deleted(&self) {
        let dir = self.store.volume("");
        let begun = dir.clone();
        if let Err(error) = blocking(move || copies::resume_purges(&begun)).await {
            tracing::warn!(%error, "failed to complete the removal of a volume");
        }
        let mut reports = self.shared.dynamic_info.subscribe();
        loop {
            let listed = dir.clone();
            let (deleted, is_short) = blocking(move || (copies::deleted(&listed), is_short_of_space(&listed))).await;
            let Some((deleted_at, name)) = deleted.into_iter().next() else {
                // A report that is too large lacks the deleted copies, so the disk is also read after a timeout.
                drop(tokio::time::timeout(MEASURE_INTERVAL.to_std(), reports.wait_for(has_deleted_copy)).await);
                tokio::time::sleep(DELETED_POLL_INTERVAL.to_std()).await;
                continue;
            };
            let is_expired = self.shared.clock.history().age(deleted_at) >= COPY_RETENTION;
            if is_expired {
                if self.purge(&name, is_expired).await {
                    // The next copy may have expired too.
                    continue;
                }
            } else if is_short && self.purge(&name, is_expired).await {
                self.report_reclaimed(name);
            }
            // Some file systems free blocks in the background, so only the next measurement shows whether that was enough.
            tokio::time::sleep(DELETED_POLL_INTERVAL.to_std()).await;
        }
    }

    /// Removes a deleted copy, unless a user is recovering it. Returns whether the copy is gone.
    async fn purge(&self, name: &str, is_expired: bool) -> bool {
        if self.is_being_adopted(name) {
            return false;
        }
        if let Err(error) = self.volumes.purge(name.to_string()).await {
            tracing::warn!(%error, "failed to remove a deleted volume");
            return false;
        }
        tracing::info!(copy = name, is_expired, "removed a deleted volume");
        true
    }

    fn is_being_adopted(&self, copy: &str) -> bool {
        let info = self.shared.dynamic_info.borrow();
        info.volume_moves.values().any(|report| report.transfer.adopts(copy))
    }

    /// Reports to the leader that a copy was removed before the end of its retention period.
    fn report_reclaimed(&self, copy: String) {
        self.shared.dynamic_info.send_modify(|info| {
            info.reclaimed_copies.insert(0, copy);
            info.reclaimed_copies.truncate(RECLAIMED_MAX);
        });
    }

    async fn measure_regularly(&self) {
        let clock = &self.shared.clock;
        let mut measure_at = Timestamp(0);
        loop {
            tokio::time::sleep(POLL_INTERVAL.to_std()).await;
            self.expire_restores();
            let start = clock.now();
            if start < measure_at {
                self.measure_new_volumes().await;
                continue;
            }
            // Nothing writes to a retired copy, so it is measured only once.
            let mut unchanging = self.known_sizes();
            unchanging.retain(|name, _| CopyKind::of(name) != CopyKind::Current);
            self.measure(unchanging).await;
            let pause = DurationMs(clock.now().since(start).0 * MEASURE_SHARE);
            measure_at = start.after(MEASURE_INTERVAL.max(pause));
        }
    }

    pub(super) async fn measure_new_volumes(&self) {
        self.measure(self.known_sizes()).await;
    }

    /// Returns the last measurement of each volume that has a reported size.
    fn known_sizes(&self) -> BTreeMap<String, ByteSize> {
        let info = self.shared.dynamic_info.borrow();
        let latest =
            |(name, reported): (&String, &ByteSize)| (name.clone(), *info.measured_sizes.get(name).unwrap_or(reported));
        info.volume_sizes.iter().map(latest).collect()
    }

    /// Measures the copies whose size is not `known`.
    async fn measure(&self, known: BTreeMap<String, ByteSize>) {
        let store = self.store.clone();
        let sizes = controlled(Control::default(), &self.shutdown, move |control: &Control| {
            measure_copies(&store, &known, control)
        })
        .await;
        self.shared.dynamic_info.send_if_modified(|info| {
            let reported = sizes_to_report(&sizes, &info.volume_sizes);
            info.measured_sizes = sizes;
            std::mem::replace(&mut info.volume_sizes, reported) != info.volume_sizes
        });
    }
}

/// Returns the sizes to report. One that has hardly changed stays as `reported`.
fn sizes_to_report(
    measured: &BTreeMap<String, ByteSize>,
    reported: &BTreeMap<String, ByteSize>,
) -> BTreeMap<String, ByteSize> {
    let stable = |(name, size): (&String, &ByteSize)| match reported.get(name) {
        Some(old) if old.0.abs_diff(size.0) < CHANGE_MIN.0.max(old.0 / 10) => (name.clone(), *old),
        Some(_) | None => (name.clone(), *size),
    };
    measured.iter().map(stable).collect()
}

/// Returns the sizes of the copies, without measuring those that are `known`. Blocks.
fn measure_copies(
    store: &MoveStore,
    known: &BTreeMap<String, ByteSize>,
    control: &Control,
) -> BTreeMap<String, ByteSize> {
    let mut names = store.names().unwrap_or_default();
    // If there are too many, the retired copies are left out.
    names.sort_by_key(|name| CopyKind::of(name) != CopyKind::Current);
    // The spare lets the node begin to move a volume away after its disk has filled up.
    if !names.is_empty()
        && let Err(error) = store.keep_spare()
    {
        tracing::debug!(%error, "failed to allocate the spare record of a move");
    }
    let mut sizes = BTreeMap::new();
    for name in names.into_iter().take(SIZES_MAX) {
        let Some(size) = known
            .get(&name)
            .copied()
            .or_else(|| measure_copy(store, &name, control))
        else {
            continue;
        };
        sizes.insert(name, size);
    }
    sizes
}

fn measure_copy(store: &MoveStore, name: &str, control: &Control) -> Option<ByteSize> {
    let usage = gantry_volume_sync::measure(&store.volume(name).join("_data"), control).ok()?;
    Some(ByteSize(usage.bytes))
}

fn has_deleted_copy(info: &NodeDynamicInfo) -> bool {
    info.copies.values().any(|copy| copy.kind == CopyKind::Deleted)
}

/// Forks those of the volumes that a replica uses, and notes that this was done for `recovery`. An unused volume gets no new writes, so
/// a successor from the lost history may still supersede it. Blocks.
fn fork_used(
    shared: &Shared,
    store: &MoveStore,
    volumes: &BTreeMap<String, VolumeCopy>,
    recovery: Timestamp,
) -> Result<(), ApiError> {
    let used = UsedData::of(shared)?;
    for name in volumes.keys().filter(|name| used.includes(name)) {
        let updated = metadata::update_lineage(&store.volume(name), |lineage| {
            let mut forked = lineage.fork(Uid(System.random_u64()));
            forked.recovery = Some(recovery);
            forked
        });
        // The copy stays due, so the next check repeats this.
        if let Err(error) = updated {
            tracing::warn!(%error, volume = name, "failed to update the lineage of a volume");
        }
    }
    Ok(())
}

/// The volumes of the replicas that the leader wants to run.
#[derive(Default)]
struct UsedData {
    names: Vec<String>,
    /// The prefixes of their anonymous volumes.
    prefixes: Vec<String>,
}

impl UsedData {
    fn of(shared: &Shared) -> Result<Self, ApiError> {
        let view = shared.cluster_view.load();
        let mut used = Self::default();
        for record in shared.disk.records()? {
            let item = &record.item;
            // The record on the disk may be from the lost history.
            let latest = view.replicas.get(&item.id);
            if item.desired == Desired::Run && latest.is_some_and(|latest| latest.desired == Desired::Run) {
                let named = item.spec.local_volumes(&item.namespace);
                used.names.extend(named.map(|name| item.slot.volume_name(&name)));
                used.prefixes.push(anonymous_prefix(item.service, item.slot));
            }
        }
        Ok(used)
    }

    fn includes(&self, volume: &str) -> bool {
        self.names.iter().any(|name| name == volume) || self.prefixes.iter().any(|prefix| volume.starts_with(prefix))
    }
}

/// The volumes may be on another file system than the one that the node's conditions describe.
fn is_short_of_space(volumes: &Path) -> bool {
    let free = gantry_volume_sync::available(volumes);
    free.is_ok_and(|free| free.bytes < crate::pressure::disk_reserve_bytes(volumes) || free.inodes == 0)
}
