//! Stops draining replicas once no node routes to them, and the watchers of their endpoints have been sent their removal.

use gantry_model::DurationMs;
use gantry_model::object::Replica;
use gantry_model::phase::Desired;
use gantry_state::Op;

use crate::builder::PlanBuilder;
use crate::plan::{DesiredSlots, WatchStatus};
use crate::slots::{clients, reap};

/// How long a stop waits for a watcher that does not read, or whose server is unreachable. client-go retries a failed watch after about
/// 1, 2 and 5 s.
const WATCHERS_WAIT_MAX: DurationMs = DurationMs::secs(15);

/// Interval at which the progress of watchers is checked. It is no state, so it does not queue the service.
const WATCHERS_POLL_INTERVAL: DurationMs = DurationMs(100);

/// Stops replicas that can no longer receive traffic.
pub(crate) fn finish_drained(builder: &mut PlanBuilder<'_>, wanted: &DesiredSlots) {
    for replica in builder.replicas() {
        if replica.desired != Desired::Drain || !complete(builder, replica) {
            continue;
        }
        let disposition = reap::disposition(builder, replica, wanted);
        builder.terminate(replica, &replica.desired_reason, disposition);
    }
}

/// Ends the leader's part of a drain if all nodes and watchers know of it, or the replica has exited. Returns whether the caller must
/// now stop the replica.
///
/// Neither a not-ready report nor the loss of its node is enough: nodes that have not seen that change still route to
/// it, its connections must be drained, and a node that reconnects immediately receives the decisions made in its
/// absence.
pub(crate) fn complete(builder: &mut PlanBuilder<'_>, replica: &Replica) -> bool {
    if replica.observed.phase.is_terminal() {
        return true;
    }
    if !builder.view.acks.drained(replica) || clients::awaits_long_connections(builder, replica) {
        return false;
    }
    let now = builder.view.now;
    let must_wait = match builder.view.acks.watch_status(replica) {
        WatchStatus::Unwatched => return true,
        WatchStatus::Pending => awaits_watchers(builder, replica),
        // The drain has waited for that agent, so its limit counts from the agent's return.
        WatchStatus::Reconnecting => true,
        WatchStatus::Sent => false,
    };
    if must_wait {
        builder.requeue_at(now.after(WATCHERS_POLL_INTERVAL));
        return false;
    }
    builder.push(Op::MarkWatched { replica: replica.id });
    true
}

/// Whether the wait for watchers is within its limit, which also holds if this leader's clock is behind that of the last one.
fn awaits_watchers(builder: &PlanBuilder<'_>, replica: &Replica) -> bool {
    let timeout = builder.effective_spec(replica).template.watched_drain_timeout();
    let limit = timeout.min(WATCHERS_WAIT_MAX);
    let since = replica.desired_since.get().unwrap_or_default();
    since.0.abs_diff(builder.view.now.0) < limit.0
}
