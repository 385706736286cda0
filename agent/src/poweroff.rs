//! Takes the node out of service when systemd shuts its machine down.
//!
//! With a longest grace period of 10 s, the steps end at the latest at these times after the agent's SIGTERM:
//!
//! | by | step |
//! |---|---|
//! | 2.5 s | The node reports `shutting_down`, and its replicas become unready. The leader replaces those that can move, and confirms when no node routes here. |
//! | 3 s | Requests in flight finish. A replica with a shorter grace period may take longer. |
//! | 13 s | Hooks and stop signals. The replicas that the leader has not stopped stay assigned, and start again after the boot. |
//! | 14 s | The node reports `shut_down`, and is down at once. The ingress exits, and what is left in the node's cgroup is killed. |
//!
//! The members of replicated databases first get up to [`HANDOVER_TIMEOUT`] to hand over, and the table counts from the end of that.
//! A node whose volumes have standby copies gets up to [`LAST_COPY_TIMEOUT`] more before the last step, for a last update of each.
//!
//! **Invariant:** no step waits for another machine beyond its time, and the boot needs no record of how far the shutdown has got.

use std::sync::atomic::Ordering;
use std::time::Duration;

use gantry_cgroup::{Group, Layout};
use gantry_lifecycle::{Event, MemberEvent};
use gantry_model::assignment::ReplicaAssignment;
use gantry_model::member::{HandoverStep, MemberRole};
use gantry_model::object::NodeCondition;
use gantry_model::phase::Observed;
use gantry_model::{DurationMs, ReplicaId, Timestamp};
use gantry_rpc::systemd;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::config::AgentConfig;
use crate::engine::Engine;
use crate::host::blocking;
use crate::node::context::Shared;
use crate::node::shutdown::Step;
use crate::offline;
use crate::volume_moves::Moves;

/// How long the node waits for the turns and handovers of its members. It cannot refuse a shutdown.
const HANDOVER_TIMEOUT: DurationMs = DurationMs::secs(30);

/// How long the node waits for the leader to confirm its withdrawal. It covers a change of the leader.
const WITHDRAWAL_TIMEOUT: DurationMs = DurationMs(2_500);

/// The time from the start of the shutdown by which the longest grace period must begin.
const SIGNAL_DELAY_MAX: DurationMs = DurationMs(3_000);

/// How long containers may take to exit and be recorded after the last grace period.
const EXIT_TIMEOUT: DurationMs = DurationMs(500);

/// How long the node waits for the last updates of its standby copies, after its containers have stopped. Most of the data is copied
/// while they stop. A copy that is not updated in time is not promoted automatically.
const LAST_COPY_TIMEOUT: DurationMs = DurationMs::secs(20);

/// How long the node tries to report to the leader that it has shut down. Otherwise it is down when its lease expires.
const REPORT_TIMEOUT: DurationMs = DurationMs(500);

/// Interval at which the last statuses are checked for having been sent.
const REPORT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// What systemd is asked to allow beyond the longest grace period. It is generous, because systemd then kills the agent.
const STOP_TIMEOUT_MARGIN: DurationMs = DurationMs::secs(30);

// The manual promises the longest grace period plus 5 s, of which systemd and a local server need a part.
const _: () = assert!(SIGNAL_DELAY_MAX.0 + EXIT_TIMEOUT.0 + REPORT_TIMEOUT.0 <= 4_000);
const _: () = assert!(WITHDRAWAL_TIMEOUT.0 < SIGNAL_DELAY_MAX.0);
const _: () =
    assert!(SIGNAL_DELAY_MAX.0 + EXIT_TIMEOUT.0 + LAST_COPY_TIMEOUT.0 + REPORT_TIMEOUT.0 < STOP_TIMEOUT_MARGIN.0);

/// The ways in which the agent is asked to exit.
pub(crate) struct StopRequests {
    /// Cancelled by SIGTERM, which may be part of a shutdown of the machine.
    pub(crate) signal: CancellationToken,
    /// Cancelled to restart with a new binary.
    pub(crate) upgrade: CancellationToken,
}

/// Cancels the agent's `scope` after one of the `requests`. If the machine is shutting down, first takes the node out of service, and
/// returns the time by which its processes must have exited.
pub(crate) async fn stop_on_request(
    shared: &Shared,
    engine: &Engine,
    moves: &Moves,
    requests: &StopRequests,
    scope: &CancellationToken,
) -> Option<Timestamp> {
    let _cancels_scope = scope.drop_guard_ref();
    let is_upgrade = tokio::select! {
        () = scope.cancelled() => return None,
        () = requests.signal.cancelled() => false,
        () = requests.upgrade.cancelled() => true,
    };
    let mut began_at = shared.clock.now();
    if is_upgrade || !is_machine_stopping().await {
        moves.announce_agent_stop().await;
        return None;
    }
    let members = members_with_peers(shared);
    if !members.is_empty() {
        scope.run_until_cancelled(hand_over(shared, &members)).await;
        began_at = shared.clock.now();
    }
    let grace = longest_grace_period(shared, engine);
    let exit_by = began_at.after(SIGNAL_DELAY_MAX + grace);
    tracing::info!(%grace, "the machine is shutting down; stopping all containers");
    systemd::extend_stop_timeout("stopping containers", (grace + STOP_TIMEOUT_MARGIN).to_std()).await;
    scope
        .run_until_cancelled(shut_down(shared, moves, began_at, exit_by))
        .await;
    Some(exit_by)
}

/// Lets the ingress finish its requests within `time_left`, and kills what would make systemd wait, such as a build step. Must be called
/// after the agent's tasks have ended, because they restart the ingress. The other helper processes exit on systemd's SIGTERM.
pub(crate) async fn stop_remaining_processes(config: &AgentConfig, time_left: DurationMs) {
    if timeout(time_left.to_std(), offline::stop_ingress(config))
        .await
        .is_err()
    {
        tracing::info!("no time is left to wait for the connections of the ingress");
    }
    let parent = config.cgroup_parent.clone();
    let killed = blocking(move || Group::at(&Layout::detect()?, "", &parent).kill_all()).await;
    if let Err(error) = killed {
        tracing::warn!(%error, "failed to kill the remaining processes of containers");
    }
}

/// In doubt only the agent stops, because a restart of it must never stop a container.
async fn is_machine_stopping() -> bool {
    systemd::is_system_stopping().await.unwrap_or_else(|error| {
        tracing::warn!(%error, "failed to run `systemctl is-system-running`; containers keep running");
        false
    })
}

/// Returns the node's members of replicated databases that have a running member on another node. Without a leader, no route could
/// follow a new primary, so there are none.
fn members_with_peers(shared: &Shared) -> Vec<ReplicaId> {
    let view = shared.cluster_view.load();
    let has_peer = |member: &&ReplicaAssignment| {
        view.services.get(&member.service).is_some_and(|frontend| {
            let endpoints = frontend.endpoints.iter().map(|endpoint| endpoint.replica);
            let mut running = endpoints.chain(frontend.hosts.iter().map(|host| host.replica));
            running.any(|replica| !view.replicas.contains_key(&replica))
        })
    };
    view.running()
        .filter(|replica| replica.spec.template.replication.is_some() && shared.has_session.load(Ordering::Relaxed))
        .filter(has_peer)
        .map(|member| member.id)
        .collect()
}

/// Asks the leader for the handovers of the members, and waits until they are done.
async fn hand_over(shared: &Shared, members: &[ReplicaId]) {
    tracing::info!("the machine is shutting down; waiting for its members to hand over");
    systemd::extend_stop_timeout("handing over", (HANDOVER_TIMEOUT + STOP_TIMEOUT_MARGIN).to_std()).await;
    for member in members {
        // Each worker has a receiver, so a failure means that there is no member to wait for.
        let _ = shared.requests.send((*member, Event::Membership(MemberEvent::Leave)));
    }
    let all_may_stop = async {
        while !members
            .iter()
            .all(|member| shared.outbox.status(*member).is_none_or(|status| may_stop(&status)))
        {
            sleep(REPORT_POLL_INTERVAL).await;
        }
    };
    if timeout(HANDOVER_TIMEOUT.to_std(), all_may_stop).await.is_err() {
        tracing::warn!("not all members have handed over in time; stopping them anyway");
    }
}

/// Whether a member has handed over, or nothing relies on it.
fn may_stop(observed: &Observed) -> bool {
    let Some(member) = observed.member().filter(|_| observed.pid.is_some()) else {
        return true;
    };
    match &member.handover {
        Some(handover) => handover.step == HandoverStep::Done,
        None => !observed.ready && member.role != Some(MemberRole::Primary),
    }
}

/// Returns the longest time that a replica or a standalone container may take to stop.
fn longest_grace_period(shared: &Shared, engine: &Engine) -> DurationMs {
    let ended = shared.outbox.terminated();
    let view = shared.cluster_view.load();
    let replicas = view.replicas.values().filter(|replica| !ended.contains(&replica.id));
    let of_replicas = replicas.map(|replica| replica.spec.shutdown_time());
    let records = engine.records();
    let containers = records.iter().filter(|record| !record.lifecycle.is_stopped());
    let of_containers = containers.map(|record| record.spec.container.stop_grace());
    of_replicas.chain(of_containers).max().unwrap_or_default()
}

async fn shut_down(shared: &Shared, moves: &Moves, began_at: Timestamp, exit_by: Timestamp) {
    let held_addresses = !shared.dynamic_info.borrow().floating_addresses.is_empty();
    let last_copies = moves.request_last_copies();
    set_condition(shared, NodeCondition::ShuttingDown);
    if !stop_containers(shared, began_at, exit_by).await {
        // The node must not claim that nothing runs.
        tracing::warn!("not all containers have stopped in time; killing them");
        return;
    }
    tokio::join!(
        moves.complete_last_copies(last_copies, LAST_COPY_TIMEOUT),
        unstage_csi_volumes(shared, exit_by)
    );
    if held_addresses {
        // The new holder passes the open connections back to this node.
        shared.clock.sleep_until(Some(began_at.after(SIGNAL_DELAY_MAX))).await;
    }
    tracing::info!("all containers have stopped");
    if shared.has_session.load(Ordering::Relaxed) {
        let _ = timeout(REPORT_TIMEOUT.to_std(), report_completion(shared)).await;
        tracing::warn!("the leader has not confirmed the shutdown; the node is down when its lease expires");
    }
}

/// Withdraws the replicas from the endpoints, and stops all containers. Returns whether they have exited in time.
async fn stop_containers(shared: &Shared, began_at: Timestamp, exit_by: Timestamp) -> bool {
    let shutdown = &shared.node_shutdown;
    shutdown.advance(Step::Withdraw);
    let withdrawn_by = began_at.after(WITHDRAWAL_TIMEOUT);
    if !completes_by(shared, withdrawn_by, shutdown.withdrawn.cancelled()).await {
        tracing::warn!("the leader has not confirmed in time that no node routes to this one; requests may fail");
    }
    shutdown.advance(Step::Stop { exit_by });
    completes_by(shared, exit_by.after(EXIT_TIMEOUT), shutdown.finished()).await
}

async fn unstage_csi_volumes(shared: &Shared, exit_by: Timestamp) {
    if shared.csi.has_volumes() && !completes_by(shared, exit_by, shared.csi.all_unstaged()).await {
        tracing::warn!("not all CSI volumes were unstaged in time; they stay attached to this node");
    }
}

/// Sends the last statuses and then the condition. Never returns: the leader answers by ending the session, which ends the agent.
async fn report_completion(shared: &Shared) {
    while shared.outbox.has_unsent() {
        sleep(REPORT_POLL_INTERVAL).await;
    }
    set_condition(shared, NodeCondition::ShutDown);
    std::future::pending::<()>().await;
}

fn set_condition(shared: &Shared, condition: NodeCondition) {
    let is_replaced = |known: &NodeCondition| *known == NodeCondition::ShuttingDown;
    shared
        .dynamic_info
        .send_if_modified(|dynamic_info| dynamic_info.replace_conditions(is_replaced, [condition]));
}

async fn completes_by(shared: &Shared, deadline: Timestamp, work: impl Future<Output = ()>) -> bool {
    timeout(deadline.since(shared.clock.now()).to_std(), work).await.is_ok()
}
