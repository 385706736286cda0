//! Keeps the node conditions `disk_unwritable` and `operation_failing` up to date.
//!
//! **Invariant:** a start that fails because of the disk is reported only after the condition, and does not count as a failure.

use gantry_lifecycle::Failure;
use gantry_model::Timestamp;
use gantry_model::object::NodeCondition;

use crate::data_dir::probe::Depth;
use crate::host::{blocking, faults};
use crate::limits::{DISK_RECOVERY_WRITES, DISK_WRITE_INTERVAL, FAULTS_REPORTED_MAX, HEALTH_POLL_INTERVAL};
use crate::node::context::Shared;

/// Reports the operations that keep failing. Never returns.
pub(crate) async fn monitor_faults(shared: &Shared) {
    loop {
        tokio::time::sleep(HEALTH_POLL_INTERVAL.to_std()).await;
        let lasting = match faults::is_empty() {
            true => Vec::new(),
            false => blocking(faults::lasting).await,
        };
        let current = lasting
            .into_iter()
            .take(FAULTS_REPORTED_MAX)
            .map(NodeCondition::OperationFailing);
        let is_replaced = |condition: &NodeCondition| matches!(condition, NodeCondition::OperationFailing(_));
        shared
            .dynamic_info
            .send_if_modified(|info| info.replace_conditions(is_replaced, current));
    }
}

/// Reports whether the data directory can be written. Never returns.
pub(crate) async fn monitor_disk(shared: &Shared) {
    let mut write_at = Timestamp(0);
    let mut successes = 0;
    loop {
        let now = shared.clock.now();
        let was_unwritable = write_error(shared).is_some();
        let may_be_full = shared
            .dynamic_info
            .borrow()
            .conditions
            .contains(&NodeCondition::DiskPressure);
        let mut depth = Depth::Open;
        if shared.disk.probe.take_request() || was_unwritable || may_be_full || write_at <= now {
            depth = Depth::Write;
            write_at = now.after(DISK_WRITE_INTERVAL);
        }
        let is_recovering = check_disk(shared, depth).await.is_none() && was_unwritable;
        successes = if is_recovering { successes + 1 } else { 0 };
        if successes >= DISK_RECOVERY_WRITES {
            tracing::info!("the data directory can be written again");
            publish(shared, None);
        }
        tokio::time::sleep(HEALTH_POLL_INTERVAL.to_std()).await;
    }
}

/// Returns the status message for a failure to prepare or start a container, if the node cannot write.
pub(crate) async fn blame_disk(shared: &Shared, failure: &Failure) -> Option<String> {
    if !failure.retryable {
        return None;
    }
    check_disk(shared, Depth::Write).await?;
    Some(format!(
        "{}; waiting until the node can write to its disk",
        failure.reason
    ))
}

/// Returns the cause of the node's condition `disk_unwritable`.
pub(crate) fn write_error(shared: &Shared) -> Option<String> {
    let dynamic_info = shared.dynamic_info.borrow();
    let cause = dynamic_info.conditions.iter().find_map(NodeCondition::write_error);
    cause.map(str::to_string)
}

/// Probes the disk. If that fails, starts the condition and returns its cause.
async fn check_disk(shared: &Shared, depth: Depth) -> Option<String> {
    let cause = shared.disk.probe.run(depth).await?;
    if publish(shared, Some(cause.clone())) {
        tracing::error!("{cause}; the node gets no new replicas");
    }
    Some(cause)
}

/// Returns whether the condition has changed.
fn publish(shared: &Shared, cause: Option<String>) -> bool {
    let is_replaced = |condition: &NodeCondition| condition.write_error().is_some();
    let current = cause.map(NodeCondition::DiskUnwritable);
    shared
        .dynamic_info
        .send_if_modified(|info| info.replace_conditions(is_replaced, current))
}
