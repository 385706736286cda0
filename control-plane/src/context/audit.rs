//! Writes the audit records that are not part of a call's own transaction.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use gantry_model::audit::{AuditOutcome, AuditRecord};
use gantry_model::{ApiError, ErrorCode};
use gantry_state::{Op, Outcome, Transaction};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::Context;
use crate::context::audit_queue::{self, AuditQueue};

/// Minimum time between two batches of one server.
const BATCH_INTERVAL: Duration = Duration::from_millis(100);

/// The audit records that this server has yet to write.
#[derive(Debug, Default)]
pub struct PendingAudit {
    queue: Mutex<AuditQueue>,
    pushed: Notify,
}

impl PendingAudit {
    fn queue(&self) -> MutexGuard<'_, AuditQueue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Context {
    /// Commits an audit record.
    ///
    /// # Errors
    /// Fails if the write fails.
    pub async fn audit_now(&self, record: AuditRecord) -> Result<(), ApiError> {
        let records = [record.bounded()];
        self.propose_audit(&records).await?;
        records.iter().for_each(audit_queue::log);
        Ok(())
    }

    /// Queues an audit record for the next batch. Denied and failed calls are rate-limited per user.
    pub fn audit_later(&self, record: AuditRecord) {
        // A full queue merges records. Those of other calls are logged after their rate limit.
        if record.outcome == AuditOutcome::Allowed {
            audit_queue::log(&record);
        }
        self.pending_audit.queue().push(record, self.env.monotonic());
        self.pending_audit.pushed.notify_one();
    }

    /// Writes the queued audit records until `stop` is cancelled.
    pub async fn write_audit_batches(self: Arc<Self>, stop: CancellationToken) {
        let writing = async {
            loop {
                let is_idle = self.pending_audit.queue().is_empty();
                if is_idle {
                    self.pending_audit.pushed.notified().await;
                }
                let batch = self.pending_audit.queue().take(self.env.monotonic());
                if !batch.is_empty() {
                    self.write_audit_batch(&batch).await;
                }
                tokio::time::sleep(BATCH_INTERVAL).await;
            }
        };
        stop.run_until_cancelled(writing).await;
    }

    /// Retries while there is no leader. A batch with an unknown outcome is not repeated, which could duplicate it.
    async fn write_audit_batch(&self, batch: &[AuditRecord]) {
        let rejected = batch.iter().filter(|record| record.outcome != AuditOutcome::Allowed);
        rejected.for_each(audit_queue::log);
        while let Err(error) = self.propose_audit(batch).await {
            if error.code != ErrorCode::Unavailable {
                tracing::warn!(%error, records = batch.len(), "failed to write audit records");
                return;
            }
            tokio::time::sleep(BATCH_INTERVAL).await;
        }
    }

    async fn propose_audit(&self, records: &[AuditRecord]) -> Result<(), ApiError> {
        let ops: Vec<Op> = records.iter().cloned().map(Box::new).map(Op::Audit).collect();
        match self.raft.propose(Transaction::new(self.env.now(), ops)).await? {
            Outcome::Committed { .. } => Ok(()),
            Outcome::Rejected(rejection) => Err(ApiError::internal("audit log", rejection.to_string())),
        }
    }
}
