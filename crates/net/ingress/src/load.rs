//! The requests in progress at a replica, across all workers, and the choice of the least loaded replica.
//!
//! A replica that fails at once has no requests in progress, and would attract all of them. It therefore competes only when it is first in
//! the round-robin order, until it succeeds or the failure is old.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};

/// The load of one replica of a frontend. It has its own cache line, because every request writes it.
#[derive(Default)]
#[repr(align(64))]
pub(crate) struct ReplicaLoad {
    active: AtomicU32,
    failing_until_us: AtomicU64,
}

impl ReplicaLoad {
    pub(crate) fn active(&self) -> u32 {
        self.active.load(Relaxed)
    }

    pub(crate) fn begin(&self) {
        self.active.fetch_add(1, Relaxed);
    }

    pub(crate) fn end(&self) {
        self.active.fetch_sub(1, Relaxed);
    }

    pub(crate) fn fail_until(&self, us: u64) {
        self.failing_until_us.store(us, Relaxed);
    }

    pub(crate) fn succeed(&self) {
        if self.failing_until_us.load(Relaxed) != 0 {
            self.fail_until(0);
        }
    }

    fn is_failing(&self, now_us: u64) -> bool {
        self.failing_until_us.load(Relaxed) > now_us
    }
}

/// Returns the first of the candidates with the fewest requests in progress, if those are fewer than `limit`.
pub(crate) fn least_loaded<'a, T: Copy>(
    candidates: impl Iterator<Item = T> + Clone,
    load_of: impl Fn(T) -> &'a ReplicaLoad,
    limit: u32,
    now_us: u64,
) -> Option<T> {
    let are_all_failing = candidates
        .clone()
        .all(|candidate| load_of(candidate).is_failing(now_us));
    let mut best = None;
    let mut fewest = limit;
    for (position, candidate) in candidates.enumerate() {
        let load = load_of(candidate);
        let active = load.active();
        if active < fewest && (position == 0 || are_all_failing || !load.is_failing(now_us)) {
            best = Some(candidate);
            fewest = active;
        }
        if fewest == 0 {
            break;
        }
    }
    best
}
