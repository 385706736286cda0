//! Reports the approximate sizes of the node's volumes, and removes the old copies that have expired.

use std::collections::BTreeMap;

use gantry_model::{ByteSize, DurationMs, Timestamp};
use gantry_volume_sync::Control;

use super::Moves;
use super::stream::controlled;
use crate::drivers::{Volumes, blocking};

/// Interval between checks for new volumes.
const POLL_INTERVAL: DurationMs = DurationMs::secs(10);

/// Minimum interval between measurements of all volumes.
const MEASURE_INTERVAL: DurationMs = DurationMs::secs(60);

/// Measuring takes at most 1/N of the time.
const MEASURE_SHARE: u64 = 200;

/// Maximum number of reported sizes. With names of 255 bytes they fill a quarter of the limit of a node's facts.
const SIZES_MAX: usize = 1000;

/// A size is reported again once it has changed by a tenth, and by at least this much: each report is a log entry.
const CHANGE_MIN: ByteSize = ByteSize::mib(1);

impl Moves {
    /// Never returns.
    pub(super) async fn maintain_inventory(&self) {
        let (clock, mut measure_at) = (&self.shared.clock, Timestamp(0));
        loop {
            tokio::time::sleep(POLL_INTERVAL.to_std()).await;
            self.expire_restores();
            let start = clock.now();
            if start < measure_at {
                self.measure_new_volumes().await;
                continue;
            }
            self.measure(BTreeMap::new()).await;
            let pause = DurationMs(clock.now().since(start).0 * MEASURE_SHARE);
            measure_at = start.after(MEASURE_INTERVAL.max(pause));
            self.expire_old_copies().await;
        }
    }

    pub(super) async fn measure_new_volumes(&self) {
        self.measure(self.reported_sizes()).await;
    }

    fn reported_sizes(&self) -> BTreeMap<String, ByteSize> {
        self.shared.dynamic_info.borrow().volume_sizes.clone()
    }

    /// Measures the volumes whose size is not `known`.
    async fn measure(&self, known: BTreeMap<String, ByteSize>) {
        let (store, reported) = (self.store.clone(), self.reported_sizes());
        let measure = move |control: &Control| {
            let size = |name: String| {
                let data = store.volume(&name).join("_data");
                let measured = || Some(ByteSize(gantry_volume_sync::measure(&data, control).ok()?.bytes));
                let size = known.get(&name).copied().or_else(measured)?;
                let is_close = |old: &ByteSize| old.0.abs_diff(size.0) < CHANGE_MIN.0.max(old.0 / 10);
                let size = reported.get(&name).copied().filter(is_close).unwrap_or(size);
                Some((name, size))
            };
            let names = store.current().unwrap_or_default().into_iter();
            if names.len() > 0
                && let Err(error) = store.keep_spare()
            {
                tracing::debug!(%error, "failed to allocate the spare record of a move");
            }
            names.take(SIZES_MAX).filter_map(size).collect()
        };
        let sizes: BTreeMap<String, ByteSize> = controlled(Control::default(), &self.shutdown, measure).await;
        let replace = |current: &mut BTreeMap<String, ByteSize>| std::mem::replace(current, sizes) != *current;
        self.shared
            .dynamic_info
            .send_if_modified(|info| replace(&mut info.volume_sizes));
    }

    async fn expire_old_copies(&self) {
        let (volumes, now) = (self.volumes.clone(), self.shared.clock.now());
        for name in blocking(move || volumes.expired_copies(now)).await {
            match self.volumes.delete(name.clone()).await {
                Ok(()) => tracing::info!(volume = name, "removed the old copy of a volume"),
                Err(problem) => tracing::warn!(%problem, "failed to remove the old copy of a volume"),
            }
        }
    }
}
