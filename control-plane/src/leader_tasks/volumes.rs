//! Has the nodes delete and rename volumes, and remove expendable copies. `gantry_leader::volumes` decides each step.

use std::time::Duration;

use futures::FutureExt;
use gantry_kube_translate::csi_volumes::trash;
use gantry_leader::admission::Decision;
use gantry_leader::volumes::deletion::{self, Step};
use gantry_leader::volumes::renaming;
use gantry_leader::volumes::retention::{self, Expendable};
use gantry_model::event::EventKind;
use gantry_model::object::{Node, VolumeRecord};
use gantry_model::volume_copy::COPY_RETENTION;
use gantry_model::{ApiError, NodeId, ObjectRef, Timestamp};
use gantry_proto::internal::RenameVolumeRequest;
use gantry_state::{NewEvent, State, Transaction};

use crate::agents::node_queues::NodeQueues;
use crate::agents::node_volumes;
use crate::context::Context;
use crate::context::retries::Retries;
use crate::runner::{Activation, Next, Pause, Schedule, Task, Trigger};

/// Minimum interval between checks for deleted volumes. A check reads one index entry unless there are any.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Interval between searches for expendable copies, each of which reads the copies of all nodes.
const PURGE_INTERVAL: Duration = Duration::from_secs(3);

/// Interval between searches for expired CSI volumes, each of which reads the submitted PersistentVolumes.
const TRASH_INTERVAL: Duration = Duration::from_secs(100);

/// Number of copies that are removed from each node after one such search.
const PURGE_BATCH: usize = 32;

/// Time for the removals of one node in one round, which covers the timeouts of one removal. The node decides how many copies it has.
const NODE_TIME_MAX: Duration = Duration::from_secs(90);

/// Number of poll intervals for which a node's report of a removal is awaited.
const REPORT_POLLS_MAX: usize = 50;

/// Has the nodes remove the data of deleted volumes.
#[derive(Default)]
pub struct DeleteVolumes {
    retries: Retries<String>,
}

#[tonic::async_trait]
impl Task for DeleteVolumes {
    fn schedule(&self) -> Schedule {
        Schedule::new("volume-deletions", Trigger::Revision).with_pause(Pause::fixed(POLL_INTERVAL))
    }

    async fn step(&mut self, activation: &Activation) -> Result<Next, ApiError> {
        let context = &activation.context;
        let needed = due_deletions(&context.raft.shared_state());
        let next = next_check(&needed);
        let due = self.retries.due(needed, record_key, context.env.as_ref());
        let mut queues = NodeQueues::new();
        for record in &due {
            queues.push(record.node, record_key(record), advance(context, record).boxed());
        }
        let failures = queues.run(NODE_TIME_MAX).await;
        for (key, error) in failures {
            tracing::warn!(%error, volume = key, "failed to remove a deleted volume; retrying");
            self.retries.postpone(key, context.env.as_ref());
        }
        Ok(next)
    }
}

/// Has the nodes rename retained volumes.
#[derive(Default)]
pub struct RenameVolumes {
    retries: Retries<String>,
}

#[tonic::async_trait]
impl Task for RenameVolumes {
    fn schedule(&self) -> Schedule {
        Schedule::new("volume-renames", Trigger::Revision).with_pause(Pause::fixed(POLL_INTERVAL))
    }

    async fn step(&mut self, activation: &Activation) -> Result<Next, ApiError> {
        let context = &activation.context;
        let needed = due_renames(&context.raft.shared_state());
        let next = next_check(&needed);
        for record in self.retries.due(needed, record_key, context.env.as_ref()) {
            if let Err(error) = advance_rename(context, &record).await {
                tracing::warn!(%error, volume = record.key, "failed to rename a retained volume; retrying");
                self.retries.postpone(record.key, context.env.as_ref());
            }
        }
        Ok(next)
    }
}

/// Polls while any volume needs a step, because its retry does not depend on the state.
const fn next_check(needed: &[VolumeRecord]) -> Next {
    if needed.is_empty() {
        Next::Idle
    } else {
        Next::After(POLL_INTERVAL)
    }
}

fn record_key(record: &VolumeRecord) -> String {
    record.key.clone()
}

fn due_renames(state: &State) -> Vec<VolumeRecord> {
    let is_due = |record: &&VolumeRecord| renaming::next_step(state, record).is_some();
    state.renamable_volumes().filter(is_due).cloned().collect()
}

async fn advance_rename(context: &Context, record: &VolumeRecord) -> Result<(), ApiError> {
    let state = context.raft.linearizable().await?;
    let step = renaming::next_step(&state, record).filter(|_| state.volume(&record.key) == Some(record));
    let node = state.node(record.node).cloned();
    drop(state);
    match step.zip(node) {
        None => Ok(()),
        Some((renaming::Step::Begin, _)) => commit(context, record, renaming::begin).await,
        Some((renaming::Step::Finish, _)) => commit(context, record, renaming::finish).await,
        Some((renaming::Step::Rename, node)) => {
            let request = RenameVolumeRequest {
                name: record.name_on_node().to_string(),
                new_name: record.name.clone(),
            };
            node_volumes::rename(context, &node, request).await?;
            match await_report(context, record).await {
                true => commit(context, record, renaming::finish).await,
                false => Ok(()),
            }
        }
    }
}

/// Has the nodes remove expendable copies.
#[derive(Default)]
pub struct PurgeCopies {
    retries: Retries<(NodeId, String)>,
}

#[tonic::async_trait]
impl Task for PurgeCopies {
    fn schedule(&self) -> Schedule {
        Schedule::new("volume-copies", Trigger::None).with_delay(PURGE_INTERVAL)
    }

    async fn step(&mut self, activation: &Activation) -> Result<Next, ApiError> {
        let context = &activation.context;
        let retries = &mut self.retries;
        let now = context.clock_history.load().now_for(COPY_RETENTION);
        let needed = retention::expendable(&context.raft.state(), now);
        if retries.due(needed, copy_key, context.env.as_ref()).is_empty() {
            return Ok(Next::After(PURGE_INTERVAL));
        }
        let state = context.raft.linearizable().await?;
        let due = retries.due(retention::expendable(&state, now), copy_key, context.env.as_ref());
        drop(state);
        let mut queues = NodeQueues::new();
        for copy in &due {
            if queues.count(copy.node) < PURGE_BATCH {
                queues.push(copy.node, copy_key(copy), purge(context, copy).boxed());
            }
        }
        let failures = queues.run(NODE_TIME_MAX).await;
        for ((node, name), error) in failures {
            tracing::warn!(%error, copy = name, "failed to remove the copy of a volume; retrying");
            retries.postpone((node, name), context.env.as_ref());
        }
        Ok(Next::After(PURGE_INTERVAL))
    }
}

/// Removes the expired CSI volumes from the trash.
#[derive(Default)]
pub struct EmptyTrash;

#[tonic::async_trait]
impl Task for EmptyTrash {
    fn schedule(&self) -> Schedule {
        Schedule::new("volume-trash", Trigger::None)
    }

    async fn step(&mut self, activation: &Activation) -> Result<Next, ApiError> {
        let context = &activation.context;
        let now = context.clock_history.load().now_for(COPY_RETENTION);
        let step = |state: &State| trash::expire(state, context.env.as_ref(), now);
        let has_written = context.commit_step(step).await?;
        Ok(Next::again_if(has_written, Next::After(TRASH_INTERVAL)))
    }
}

fn copy_key(copy: &Expendable) -> (NodeId, String) {
    (copy.node, copy.name.clone())
}

async fn purge(context: &Context, copy: &Expendable) -> Result<(), ApiError> {
    let find = |id| context.raft.state().node(id).cloned();
    let Some((node, successor)) = find(copy.node).zip(find(copy.successor)) else {
        return Ok(());
    };
    // The node with the newer copy may have failed within its lease.
    node_volumes::list(context, &successor).await?;
    node_volumes::remove(context, &node, copy.name.clone(), true).await?;
    if copy.is_early {
        let message = format!(
            "removed {} before the end of its retention period, because of disk pressure",
            copy.name
        );
        let event = NewEvent::new(ObjectRef::node(&node.name), EventKind::Warning, message);
        let ops = Vec::from_iter(gantry_leader::record_once(&context.raft.state(), event));
        if !ops.is_empty() {
            context.raft.propose(Transaction::new(context.env.now(), ops)).await?;
        }
    }
    Ok(())
}

fn due_deletions(state: &State) -> Vec<VolumeRecord> {
    let is_due = |record: &&VolumeRecord| deletion::next_step(state, record) != Step::Wait;
    state.deleted_volumes().filter(is_due).cloned().collect()
}

async fn advance(context: &Context, record: &VolumeRecord) -> Result<(), ApiError> {
    // A deposed leader must not remove data because of a deletion that has since been cancelled.
    let state = context.raft.linearizable().await?;
    if state.volume(&record.key) != Some(record) {
        return Ok(());
    }
    let step = deletion::next_step(&state, record);
    let node = state.node(record.node).cloned();
    drop(state);
    match (step, node) {
        (Step::Wait, _) => Ok(()),
        (Step::Cancel, _) => commit(context, record, deletion::cancel).await,
        (Step::Finish, _) | (Step::Remove, None) => commit(context, record, deletion::finish).await,
        (Step::Remove, Some(node)) => {
            let mut volumes = node_volumes::list(context, &node).await?;
            volumes.retain(|volume| record.covers(&volume.name));
            if volumes.iter().any(|volume| !volume.containers.is_empty()) {
                return commit(context, record, deletion::cancel).await;
            }
            for volume in volumes {
                node_volumes::remove(context, &node, volume.name, false).await?;
            }
            node_volumes::give_up_missing(context, &node, record).await?;
            if record.is_released() {
                await_report(context, record).await;
            }
            commit(context, record, deletion::finish).await
        }
    }
}

/// Waits until the node no longer reports the volume's name, and returns whether that happened in time. Until then, a new claim of the
/// same name would be bound to that node.
async fn await_report(context: &Context, record: &VolumeRecord) -> bool {
    for _ in 0..REPORT_POLLS_MAX {
        let is_reported = |node: &Node| node.facts.volumes.contains_key(record.name_on_node());
        if !context.raft.state().node(record.node).is_some_and(is_reported) {
            return true;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    false
}

async fn commit(
    context: &Context,
    record: &VolumeRecord,
    end: fn(&State, Timestamp, &VolumeRecord) -> Transaction,
) -> Result<(), ApiError> {
    let decide = |state: &State| Ok(Decision::from(end(state, context.env.now(), record)));
    context.commit_unchecked(decide).await.map(drop)
}
