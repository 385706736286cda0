//! The progress of the images that this node is fetching or has just fetched.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use gantry_env::{Env, System};
use gantry_model::{ByteSize, Digest, DurationMs};

use crate::drivers::ImageProgress;

/// How long the final figures of a fetch remain available.
const RETENTION: DurationMs = DurationMs::secs(10);

/// How long a fetch continues without a caller.
const LINGER_SECONDS: u32 = 5;

/// The fetch of one image.
#[derive(Default)]
pub(super) struct Fetch {
    /// Held by the caller that fetches. The others wait, and then find the image unpacked.
    pub(super) turn: tokio::sync::Mutex<()>,
    /// Each caller that waits for the image holds a reference.
    pub(super) waiters: Arc<()>,
    figures: Mutex<Figures>,
}

/// Sizes are those of compressed blobs, and times are monotonic.
#[derive(Default)]
struct Figures {
    total: u64,
    layers: BTreeMap<Digest, LayerProgress>,
    started_ms: u64,
    ended_ms: Option<u64>,
}

/// The bytes of a layer that need no transfer, and those that have arrived.
pub(super) struct LayerProgress {
    pub(super) reused: u64,
    pub(super) received: Arc<AtomicU64>,
    /// What had arrived before this fetch began, which does not count for its rate.
    pub(super) resumed_at: u64,
}

impl Fetch {
    /// Returns once no caller has waited for the image for [`LINGER_SECONDS`].
    pub(super) async fn abandoned(&self) {
        let mut idle_seconds = 0;
        while idle_seconds < LINGER_SECONDS {
            tokio::time::sleep(DurationMs::secs(1).to_std()).await;
            let is_awaited = Arc::strong_count(&self.waiters) > 1;
            idle_seconds = if is_awaited { 0 } else { idle_seconds + 1 };
        }
    }

    pub(super) fn begin(&self, total: u64) {
        *lock(&self.figures) = Figures {
            total,
            started_ms: System.monotonic().0,
            ..Figures::default()
        };
    }

    pub(super) fn set_layer(&self, blob: Digest, progress: LayerProgress) {
        lock(&self.figures).layers.insert(blob, progress);
    }

    pub(super) fn end(&self) {
        lock(&self.figures).ended_ms = Some(System.monotonic().0);
    }

    fn is_current(self: &Arc<Self>) -> bool {
        let ended_ms = lock(&self.figures).ended_ms;
        Arc::strong_count(self) > 1 || ended_ms.is_some_and(|ended_ms| System.monotonic().0 < ended_ms + RETENTION.0)
    }
}

/// The fetches by image. Clones share the same state.
#[derive(Clone, Default)]
pub(super) struct Fetches(Arc<Mutex<BTreeMap<Digest, Arc<Fetch>>>>);

impl Fetches {
    pub(super) fn of(&self, image: Digest) -> Arc<Fetch> {
        let mut fetches = lock(&self.0);
        fetches.retain(|_, fetch| fetch.is_current());
        Arc::clone(fetches.entry(image).or_default())
    }

    /// Returns `None` until the manifest has arrived.
    pub(super) fn progress(&self, image: Digest) -> Option<ImageProgress> {
        let fetches = lock(&self.0);
        let figures = lock(&fetches.get(&image).filter(|fetch| fetch.is_current())?.figures);
        let layers = figures.layers.values();
        let reused = layers.clone().map(|layer| layer.reused).fold(0, u64::saturating_add);
        let earlier: u64 = layers.clone().map(|layer| layer.resumed_at).sum();
        let received: u64 = layers.map(|layer| layer.received.load(Ordering::Relaxed)).sum();
        let elapsed_ms = figures.ended_ms.unwrap_or_else(|| System.monotonic().0) - figures.started_ms;
        (figures.total > 0).then(|| ImageProgress {
            done: ByteSize(reused.saturating_add(received).min(figures.total)),
            total: ByteSize(figures.total),
            reused: ByteSize(reused),
            bytes_per_second: received.saturating_sub(earlier) * 1000 / elapsed_ms.max(1),
        })
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Poisoning is harmless: the figures are only displayed.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resumed_bytes_are_done_but_have_no_rate() {
        let fetches = Fetches::default();
        let digest = Digest::from_bytes([1; 32]);
        let fetch = fetches.of(digest);
        fetch.begin(1000);
        let layer = LayerProgress {
            reused: 100,
            received: Arc::new(AtomicU64::new(500)),
            resumed_at: 500,
        };
        fetch.set_layer(digest, layer);
        let progress = fetches.progress(digest).unwrap();
        assert_eq!((progress.done, progress.bytes_per_second), (ByteSize(600), 0));
    }
}
