//! Runs the scheduled backups of volumes, and the checks of their snapshots. A backup outlives the term, and the next leader joins it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use gantry_kube_translate::{inherit_backup_policy, track_csi_backups};
use gantry_leader::volumes::backups;
use gantry_model::limits::{NAMESPACE_BACKUPS_MAX, NODE_BACKUPS_MAX};
use gantry_model::{ApiError, Name, NodeId, Timestamp};
use gantry_state::{Key, State, Transaction};

use crate::agents::volume_backups::{self, BackupOptions};
use crate::context::Context;
use crate::runner::{Activation, Jobs, Next, Pause, Schedule, Task, Trigger};

/// Interval between checks for backups that are due.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum number of scheduled backups and checks that run at once in the cluster.
const RUNNING_MAX: usize = 64;

/// The same for one namespace, so that its slow repository leaves room for the others.
const RUNNING_PER_NAMESPACE_MAX: usize = 48;

/// The node and namespace of each running backup, by the key of its volume.
type Running = BTreeMap<String, (NodeId, Name)>;

/// Gives each volume that has changed the backup policy of its claim, unless a workload carries one, and maintains the records of CSI
/// volumes.
#[derive(Default)]
pub struct InheritBackupPolicies {
    /// The revision up to which all volumes have been checked.
    checked: u64,
}

#[tonic::async_trait]
impl Task for InheritBackupPolicies {
    fn schedule(&self) -> Schedule {
        Schedule::new("backup-policies", Trigger::Revision)
            .with_delay(POLL_INTERVAL)
            .with_pause(Pause::fixed(POLL_INTERVAL))
    }

    async fn step(&mut self, activation: &Activation) -> Result<Next, ApiError> {
        let context = &activation.context;
        let checked = self.checked;
        let revision = context.raft.shared_state().revision();
        let step = |state: &State| {
            let now = context.env.now();
            let volumes = state.all_volumes().filter(|volume| volume.backup.is_none());
            let mut changed = volumes.filter(|volume| state.modified(&Key::Volume(volume.key.clone())) > checked);
            let found = changed.find_map(|volume| inherit_backup_policy(state, now, volume));
            let found = found.or_else(|| track_csi_backups(state, now, checked));
            found.unwrap_or_else(|| Transaction::new(now, Vec::new()))
        };
        if context.commit_step(step).await? {
            return Ok(Next::Again);
        }
        self.checked = revision;
        Ok(Next::Idle)
    }
}

/// Starts the backups and checks that are due.
#[derive(Default)]
pub struct BackUpVolumes {
    running: Running,
    calls: Jobs<String>,
}

#[tonic::async_trait]
impl Task for BackUpVolumes {
    fn schedule(&self) -> Schedule {
        Schedule::new("volume-backups", Trigger::None).with_delay(POLL_INTERVAL)
    }

    async fn step(&mut self, activation: &Activation) -> Result<Next, ApiError> {
        let context = &activation.context;
        for call in self.calls.take_finished() {
            self.running.remove(&call.key);
        }
        let state = context.raft.state();
        let now = context.env.now();
        let due = backups::due(&state, now)
            .into_iter()
            .map(|due| (due.key, Some(due.due_at)));
        let checks = backups::due_checks(&state, now).into_iter().map(|key| (key, None));
        for (key, due_at) in due.chain(checks) {
            if admit(&state, &mut self.running, &key) {
                self.calls
                    .spawn(activation, key.clone(), run(context.clone(), key, due_at));
            }
        }
        Ok(Next::After(POLL_INTERVAL))
    }
}

/// Adds a backup to the running ones, and returns whether the limits allowed that.
fn admit(state: &State, running: &mut Running, key: &str) -> bool {
    let Some(record) = state.volume(key) else {
        return false;
    };
    let Some((namespace, _)) = state.backup_policy(record) else {
        return false;
    };
    let may_start = !running.contains_key(key) && has_room(running, record.node, namespace);
    if may_start {
        running.insert(key.to_string(), (record.node, namespace.clone()));
    }
    may_start
}

fn has_room(running: &Running, node: NodeId, namespace: &Name) -> bool {
    let on_node = || running.values().filter(|(other, _)| *other == node);
    let is_in_namespace = |(_, other): &&(NodeId, Name)| other == namespace;
    running.len() < RUNNING_MAX
        && running.values().filter(is_in_namespace).count() < RUNNING_PER_NAMESPACE_MAX
        && on_node().count() < NODE_BACKUPS_MAX
        && on_node().filter(is_in_namespace).count() < NAMESPACE_BACKUPS_MAX
}

/// Makes the backup that is due at `due_at`, or else a check.
async fn run(context: Arc<Context>, key: String, due_at: Option<Timestamp>) {
    let options = BackupOptions {
        due_at,
        ..BackupOptions::default()
    };
    let (action, result) = match due_at {
        Some(_) => (
            "back up",
            volume_backups::back_up(&context, &key, options).await.map(drop),
        ),
        None => ("check the snapshots of", volume_backups::check(&context, &key).await),
    };
    if let Err(error) = result {
        tracing::warn!(%error, volume = key, "failed to {action} a volume");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Starts as many backups as the limits allow, and returns their number.
    fn fill(running: &mut Running, node: u64, namespace: &str) -> usize {
        let namespace = Name::new(namespace).unwrap();
        let before = running.len();
        while has_room(running, NodeId(node), &namespace) {
            running.insert(running.len().to_string(), (NodeId(node), namespace.clone()));
        }
        running.len() - before
    }

    #[test]
    fn the_stalled_backups_of_one_namespace_leave_room_for_others() {
        let mut running = Running::new();
        let stalled: usize = (0..100).map(|node| fill(&mut running, node, "slow")).sum();
        assert_eq!(stalled, RUNNING_PER_NAMESPACE_MAX);
        assert_eq!(fill(&mut running, 0, "shop"), NAMESPACE_BACKUPS_MAX);
        assert_eq!(fill(&mut running, 0, "bank"), 0, "the node is full");
        assert_eq!(fill(&mut running, 1, "bank"), NAMESPACE_BACKUPS_MAX);
    }
}
