//! Runs the scheduled backups of volumes, and the checks of their snapshots. A backup outlives the term, and the next leader joins it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use gantry_leader::backups;
use gantry_model::{NodeId, Timestamp};
use gantry_state::State;
use tokio::time::MissedTickBehavior;

use crate::context::Context;
use crate::term_state::TermHandle;
use crate::volume_backups::{self, BackupOptions};

/// Interval between checks for backups that are due.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum number of scheduled backups and checks that run at once in the cluster.
const RUNNING_MAX: usize = 64;

/// The same for one node. The second keeps a large volume from delaying all others.
const RUNNING_PER_NODE_MAX: usize = 2;

/// The node of each running backup, by the key of its volume.
type Running = BTreeMap<String, NodeId>;

/// Runs backups until the term ends.
pub async fn back_up_volumes(context: Arc<Context>, term: Arc<TermHandle>) {
    let context: &Context = &context;
    let work = async {
        let (mut running, mut calls) = (Running::new(), FuturesUnordered::new());
        let mut ticks = tokio::time::interval(POLL_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                Some(key) = calls.next() => {
                    running.remove::<String>(&key);
                }
                _ = ticks.tick() => {
                    let state = context.raft.state();
                    let now = context.env.now();
                    let due = backups::due(&state, now).into_iter().map(|due| (due.key, Some(due.due_at)));
                    let checks = backups::due_checks(&state, now).into_iter().map(|key| (key, None));
                    let admitted = due.chain(checks).filter(|(key, _)| admit(&state, &mut running, key));
                    calls.extend(admitted.map(|(key, due_at)| run(context, key, due_at)));
                }
            }
        }
    };
    term.ended.run_until_cancelled(work).await;
}

/// Adds a backup to the running ones, and returns whether the limits allowed that.
fn admit(state: &State, running: &mut Running, key: &str) -> bool {
    let Some(node) = state.volume(key).map(|record| record.node) else {
        return false;
    };
    let may_start = running.len() < RUNNING_MAX
        && !running.contains_key(key)
        && running.values().filter(|other| **other == node).count() < RUNNING_PER_NODE_MAX;
    if may_start {
        running.insert(key.to_string(), node);
    }
    may_start
}

/// Makes the backup that is due at `due_at`, or else a check.
async fn run(context: &Context, key: String, due_at: Option<Timestamp>) -> String {
    let options = BackupOptions {
        due_at,
        ..BackupOptions::default()
    };
    let (action, result) = match due_at {
        Some(_) => (
            "back up",
            volume_backups::back_up(context, &key, options).await.map(drop),
        ),
        None => ("check the snapshots of", volume_backups::check(context, &key).await),
    };
    if let Err(problem) = result {
        tracing::warn!(%problem, volume = key, "failed to {action} a volume");
    }
    key
}
