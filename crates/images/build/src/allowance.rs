//! What a build may take of the agent, which plans it and forwards its output. No cgroup covers that work.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use gantry_dockerfile::{Budget, MemoryShare};
use gantry_model::Name;

use crate::cancel::Cancel;
use crate::error::{BuildError, Result};

/// The plans of a namespace share the node's memory divided by this, within the next two bounds.
const NAMESPACE_SHARE: usize = 8;
const POOL_BYTES_MIN: usize = 256 << 20;
const POOL_BYTES_MAX: usize = 1 << 30;
/// All builds share half of the node's memory, but at least this, so that one namespace cannot take all of it.
const TOTAL_BYTES_MIN: usize = 2 * POOL_BYTES_MIN;
/// Maximum output of a build's commands, in bytes.
const OUTPUT_BYTES_MAX: u64 = 1 << 40;
/// What a line counts besides its text, for decoding and forwarding it.
const LINE_BYTES: u64 = 1024;

/// Memory that several builds share. Clones share the counter.
#[derive(Debug, Clone)]
pub(crate) struct MemoryPool {
    bytes_max: usize,
    used: Arc<Mutex<usize>>,
    /// The larger pool that this one is a part of.
    parent: Option<Arc<Self>>,
}

impl MemoryPool {
    fn new(bytes_max: usize) -> Self {
        Self {
            bytes_max,
            used: Arc::default(),
            parent: None,
        }
    }

    /// Returns false if the pool lacks the bytes. Waiting instead could deadlock builds that each hold a part.
    fn take(&self, bytes: usize) -> bool {
        let mut used = self.used.lock().unwrap_or_else(PoisonError::into_inner);
        let has_room = bytes <= self.bytes_max - *used && self.parent.as_ref().is_none_or(|parent| parent.take(bytes));
        if has_room {
            *used += bytes;
        }
        has_room
    }

    fn release(&self, bytes: usize) {
        *self.used.lock().unwrap_or_else(PoisonError::into_inner) -= bytes;
        if let Some(parent) = &self.parent {
            parent.release(bytes);
        }
    }
}

/// The pool of each namespace that is building.
#[derive(Debug)]
pub(crate) struct MemoryPools {
    node_bytes: usize,
    total: Arc<MemoryPool>,
    pools: Mutex<BTreeMap<Option<Name>, MemoryPool>>,
}

impl MemoryPools {
    pub(crate) fn new(node_bytes: usize) -> Self {
        Self {
            node_bytes,
            total: Arc::new(MemoryPool::new((node_bytes / 2).max(TOTAL_BYTES_MIN))),
            pools: Mutex::default(),
        }
    }

    /// Returns the pool of a namespace. The builds of shared images get half of the node's memory.
    pub(crate) fn of(&self, namespace: Option<Name>) -> MemoryPool {
        let bytes_max = match namespace {
            Some(_) => (self.node_bytes / NAMESPACE_SHARE).clamp(POOL_BYTES_MIN, POOL_BYTES_MAX),
            None => (self.node_bytes / 2).max(POOL_BYTES_MIN),
        };
        let mut pools = self.pools.lock().unwrap_or_else(PoisonError::into_inner);
        pools.retain(|_, pool| Arc::strong_count(&pool.used) > 1);
        pools
            .entry(namespace)
            .or_insert_with(|| MemoryPool {
                parent: Some(Arc::clone(&self.total)),
                ..MemoryPool::new(bytes_max)
            })
            .clone()
    }
}

/// The memory of a [`Budget`], which counts against a pool until this is dropped.
#[derive(Debug)]
struct Reservation {
    pool: MemoryPool,
    bytes: Mutex<usize>,
}

impl Reservation {
    const fn new(pool: MemoryPool) -> Self {
        Self {
            pool,
            bytes: Mutex::new(0),
        }
    }
}

impl MemoryShare for Reservation {
    fn reserve(&self, bytes: usize) -> bool {
        let is_granted = self.pool.take(bytes);
        if is_granted {
            *self.bytes.lock().unwrap_or_else(PoisonError::into_inner) += bytes;
        }
        is_granted
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let bytes = self.bytes.get_mut().unwrap_or_else(PoisonError::into_inner);
        self.pool.release(*bytes);
    }
}

/// The memory and output that are left to one build.
#[derive(Debug)]
pub(crate) struct Allowance {
    memory: MemoryPool,
    output_bytes: AtomicU64,
    cancel: Cancel,
}

impl Allowance {
    pub(crate) const fn new(memory: MemoryPool, cancel: Cancel) -> Self {
        Self {
            memory,
            output_bytes: AtomicU64::new(0),
            cancel,
        }
    }

    pub(crate) const fn cancel(&self) -> &Cancel {
        &self.cancel
    }

    /// Returns a new budget for a plan or for imported cache entries, whose bytes count against the pool.
    pub(crate) fn budget(&self) -> Budget {
        Budget::within(Arc::new(Reservation::new(self.memory.clone())))
    }

    /// Charges for forwarding a line of output, and checks for cancellation.
    pub(crate) fn charge_line(&self, text: &[u8]) -> Result<()> {
        self.cancel.check()?;
        let bytes = LINE_BYTES + text.len() as u64;
        if self.output_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes > OUTPUT_BYTES_MAX {
            let reason = format!("the build's output exceeds {} GiB", OUTPUT_BYTES_MAX >> 30);
            return Err(BuildError::rejected(reason, "print less"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reservations<const N: usize>(namespaces: [&str; N]) -> [Reservation; N] {
        let pools = MemoryPools::new(0);
        namespaces.map(|name| Reservation::new(pools.of(Name::new(name).ok())))
    }

    #[test]
    fn one_namespace_leaves_memory_for_another() {
        let [first, second, other] = reservations(["a", "a", "b"]);
        assert!(first.reserve(POOL_BYTES_MIN));
        assert!(!second.reserve(1) && other.reserve(1));
        drop(first);
        assert!(second.reserve(POOL_BYTES_MIN));
    }

    #[test]
    fn all_namespaces_share_a_total() {
        let [first, second, third] = reservations(["a", "b", "c"]);
        assert!(first.reserve(POOL_BYTES_MIN) && second.reserve(POOL_BYTES_MIN));
        assert!(!third.reserve(1));
        drop(first);
        assert!(third.reserve(POOL_BYTES_MIN));
    }

    #[test]
    fn budgets_take_memory_until_they_are_dropped() {
        let allowance = Allowance::new(MemoryPool::new(1 << 20), Cancel::new().unwrap());
        let value = "a".repeat(700_000);
        let first = allowance.budget();
        let second = allowance.budget();
        first.charge_copy(&value).unwrap();
        assert!(second.charge_copy(&value).is_err());
        drop(first);
        assert!(second.charge_copy(&"").is_err(), "a failure is final");
        assert!(allowance.budget().charge_copy(&value).is_ok());
    }
}
