//! Runs the scheduled backups of volumes. A backup outlives the term, and the next leader joins it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use gantry_leader::backups::{self, DueBackup};
use gantry_model::NodeId;
use gantry_state::State;
use tokio::time::MissedTickBehavior;

use crate::context::Context;
use crate::term_state::TermHandle;
use crate::volume_backups;

/// Interval between checks for backups that are due.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum number of scheduled backups that run at once in the cluster.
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
                    let due = backups::due(&state, context.env.now()).into_iter();
                    calls.extend(due.filter(|due| admit(&state, &mut running, due)).map(|due| run(context, due)));
                }
            }
        }
    };
    term.ended.run_until_cancelled(work).await;
}

/// Adds a backup to the running ones, and returns whether the limits allowed that.
fn admit(state: &State, running: &mut Running, due: &DueBackup) -> bool {
    let Some(node) = state.volume(&due.key).map(|record| record.node) else {
        return false;
    };
    let may_start = running.len() < RUNNING_MAX
        && !running.contains_key(&due.key)
        && running.values().filter(|other| **other == node).count() < RUNNING_PER_NODE_MAX;
    if may_start {
        running.insert(due.key.clone(), node);
    }
    may_start
}

async fn run(context: &Context, due: DueBackup) -> String {
    if let Err(problem) = volume_backups::back_up(context, &due.key, Some(due.due_at)).await {
        tracing::warn!(%problem, volume = due.key, "failed to back up a volume");
    }
    due.key
}
