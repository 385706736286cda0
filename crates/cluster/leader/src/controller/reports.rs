//! The operations that the controller writes without deciding them: reports of nodes, node changes and events.
//!
//! **Invariant:** reports are written in order and at least once, except one that `apply` cannot process alone.

use std::collections::{BTreeSet, VecDeque};

use gantry_model::ObjectRef;
use gantry_model::event::EventKind;
use gantry_model::limits::{MESSAGE_BYTES_MAX, truncate};
use gantry_scheduler::SchedulerCache;
use gantry_state::{Key, NewEvent, Op, State};

use super::op_effects::estimated_size;

/// Approximate maximum size of the reports in one transaction. Together with the largest pass, they stay below the
/// entry size limit.
pub(super) const REPORT_BYTES_MAX: usize = 768 * 1024;

/// Queued reports at which sessions have to wait, so that no agent can fill the leader's memory.
const PENDING_MAX: usize = 100_000;

/// The number of reports for which an empty queue keeps its memory: about one batch. A burst would leave megabytes.
const IDLE_CAPACITY: usize = 2000;

/// The reports that wait to be written.
#[derive(Debug, Default)]
pub(super) struct ReportQueue {
    pending: VecDeque<Op>,
    /// The number of reports at the front that were in a failed entry. They are written one per transaction.
    suspects: usize,
    /// Objects that the scheduler omits, and for which an event was already queued.
    known_omissions: BTreeSet<Key>,
}

/// The reports of one transaction.
#[derive(Debug, Default)]
pub(super) struct ReportBatch {
    pub(super) ops: Vec<Op>,
    /// It is one report of a failed entry. Its transaction holds nothing else, so another failure proves that it is the cause.
    pub(super) is_suspect: bool,
}

impl ReportQueue {
    pub(super) fn extend(&mut self, ops: impl IntoIterator<Item = Op>) {
        self.pending.extend(ops);
    }

    pub(super) fn len(&self) -> usize {
        self.pending.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.pending.len() >= PENDING_MAX
    }

    /// Takes as many reports as fit in one transaction, and at least one if there are any.
    pub(super) fn take_batch(&mut self) -> ReportBatch {
        if self.pending.is_empty() {
            self.suspects = 0;
            self.pending.shrink_to(IDLE_CAPACITY);
            return ReportBatch::default();
        }
        let is_suspect = self.suspects > 0;
        self.suspects = self.suspects.saturating_sub(1);
        let count = if is_suspect { 1 } else { self.count_fitting().max(1) };
        ReportBatch {
            ops: self.pending.drain(..count).collect(),
            is_suspect,
        }
    }

    fn count_fitting(&self) -> usize {
        let mut bytes = 0;
        let fitting = self.pending.iter().take_while(|op| {
            bytes += estimated_size(op);
            bytes <= REPORT_BYTES_MAX
        });
        fitting.count()
    }

    /// Queues the reports of a transaction that may not have been written, before all others. Writing one twice is safe.
    pub(super) fn put_back(&mut self, batch: ReportBatch) {
        for report in batch.ops.into_iter().rev() {
            self.pending.push_front(report);
        }
    }

    /// Handles the reports of an entry that `apply` could not process. They are retried one by one, and one that fails alone is dropped.
    pub(super) fn put_back_failed(&mut self, batch: ReportBatch) {
        if !batch.is_suspect {
            self.suspects += batch.ops.len();
            self.put_back(batch);
        }
    }

    /// Queues an event for each node or image that the scheduler omits. A service gets its event when it is quarantined.
    pub(super) fn record_omissions(&mut self, state: &State, cache: &SchedulerCache) {
        for (key, reason) in cache.omitted() {
            if matches!(key, Key::Service(_)) || !self.known_omissions.insert(key.clone()) {
                continue;
            }
            let (object, message) = if let Key::Node(id) = key
                && let Some(node) = state.node(*id)
            {
                (
                    ObjectRef::node(&node.name),
                    format!("ignored by the scheduler: {reason}"),
                )
            } else {
                (
                    ObjectRef::cluster(),
                    format!("{key} is ignored by the scheduler: {reason}"),
                )
            };
            let event = NewEvent::new(object, EventKind::Quarantined, truncate(&message, MESSAGE_BYTES_MAX));
            self.pending.push_back(Op::Record(event));
        }
    }
}
