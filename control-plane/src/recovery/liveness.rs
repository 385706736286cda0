//! What a paused cluster shows of its nodes and replicas. No session or controller updates them, so the hold does.
//!
//! **Invariant:** while the hold lasts, a node is ready only if it has responded to the last comparison, and a replica only if that node
//! runs it. This is stored, so every API shows the same.

use std::collections::BTreeSet;

use gantry_leader::admission::{Decision, unchanged};
use gantry_model::object::{ConditionKind, Node, NodeStatus, Replica, Service};
use gantry_model::phase::Observed;
use gantry_model::{ApiError, NodeId, Timestamp};
use gantry_proto::internal::AnnounceRecoveryReply;
use gantry_state::{Key, Object, Op, State, Transaction};

use crate::context::Context;

/// Maximum number of nodes in one write. Each can take tens of kilobytes, with its facts and replicas.
const NODES_MAX: usize = 32;

/// Maximum number of service statuses in one write.
const STATUSES_MAX: usize = 256;

/// Whether the hold waits for the node: it was ready in the recovered state, or has responded since.
pub(crate) fn is_expected(state: &State, node: &Node) -> bool {
    node.status == NodeStatus::Ready || is_silent(state, node)
}

/// Whether the node is down only because the hold has no response from it. It is then down since the recovery.
pub(crate) fn is_silent(state: &State, node: &Node) -> bool {
    let paused_at = state
        .recovery()
        .filter(|recovery| recovery.hold.is_some())
        .map(|recovery| recovery.at);
    node.status == NodeStatus::Down && Some(node.status_since) == paused_at
}

/// Marks the nodes as silent in a state whose hold has just begun.
pub(crate) fn reset(state: &mut State, term: u64, nodes: &BTreeSet<NodeId>) {
    let Some(at) = state.recovery().map(|recovery| recovery.at) else {
        return;
    };
    let silent = nodes.iter().filter_map(|id| state.node(*id));
    let ops = silent.map(|node| with_status(node, NodeStatus::Down, at)).collect();
    state.apply_or_reject(state.revision() + 1, term, &Transaction::new(at, ops));
    let ops = statuses(state, at).collect();
    state.apply_or_reject(state.revision() + 1, term, &Transaction::new(at, ops));
}

/// Stores what the replies of one comparison show.
pub(super) async fn publish(context: &Context, replies: &[(NodeId, AnnounceRecoveryReply)]) -> Result<(), ApiError> {
    let decide = |state: &State| Ok(Decision::from(next_write(state, replies, context.env.now())));
    while !context
        .commit_unchecked(decide)
        .await?
        .decision
        .transaction
        .ops
        .is_empty()
    {}
    Ok(())
}

/// Returns a part of the changes; no operations if none is left. A status follows the nodes and replicas that it counts.
fn next_write(state: &State, replies: &[(NodeId, AnnounceRecoveryReply)], now: Timestamp) -> Transaction {
    let mut transaction = Transaction::new(now, Vec::new());
    let Some(paused_at) = state
        .recovery()
        .filter(|recovery| recovery.hold.is_some())
        .map(|recovery| recovery.at)
    else {
        return transaction;
    };
    // A node that has a session still serves a former server, and has reported nothing.
    let replies = replies.iter().filter(|(_, reply)| !reply.has_session);
    let responded: BTreeSet<NodeId> = replies.clone().map(|(node, _)| *node).collect();
    let outdated = state
        .nodes()
        .filter(|node| state.is_ready(node.id) != responded.contains(&node.id));
    for node in outdated.take(NODES_MAX) {
        transaction.require.push(unchanged(state, Key::Node(node.id)));
        transaction.ops.push(match node.status {
            NodeStatus::Ready => with_status(node, NodeStatus::Down, paused_at),
            NodeStatus::Down => with_status(node, NodeStatus::Ready, now),
        });
    }
    // In the write that makes their node ready, so that they are never shown as ready.
    for (node, reply) in replies {
        let is_written = |op: &Op| matches!(op, Op::Put(object) if object.key() == Key::Node(*node));
        if state.is_ready(*node) || transaction.ops.iter().any(is_written) {
            let running: BTreeSet<u64> = reply
                .replicas
                .iter()
                .filter(|reported| reported.is_running)
                .map(|reported| reported.id)
                .collect();
            let ended = state
                .replicas_on(*node)
                .filter(|replica| replica.observed.ready && !running.contains(&replica.id.0));
            transaction
                .ops
                .extend(ended.filter(|replica| replica.holds_resources()).map(not_ready));
        }
    }
    if transaction.ops.is_empty() {
        transaction.ops = statuses(state, now).take(STATUSES_MAX).collect();
    }
    transaction
}

fn with_status(node: &Node, status: NodeStatus, status_since: Timestamp) -> Op {
    Op::put(Node {
        status,
        status_since,
        ..node.clone()
    })
}

/// The node's own report has a later phase, so it still supersedes this one.
fn not_ready(replica: &Replica) -> Op {
    let observed = Observed {
        ready: false,
        sequence: replica.observed.sequence.saturating_add(1),
        message: "its node no longer runs it".into(),
        ..replica.observed.clone()
    };
    Op::Observe {
        replica: replica.id,
        observed,
    }
}

/// Returns the writes of the statuses that are outdated.
fn statuses(state: &State, now: Timestamp) -> impl Iterator<Item = Op> {
    let update = move |service: &Service| {
        let stored = state.status_of(service.id);
        let mut status = gantry_reconcile::assess(state, service, now).status;
        // No service misses a deadline because of the pause.
        if stored.is_none_or(|stored| stored.condition(ConditionKind::Failed).is_none()) {
            status
                .conditions
                .retain(|condition| condition.kind != ConditionKind::Failed);
        }
        (stored != Some(&status)).then(|| Op::put(Object::Status(status)))
    };
    state
        .services()
        .filter(|service| service.quarantine.is_empty())
        .filter_map(update)
}
