//! The pause after a recovery, in which the leader compares the replicas on the nodes with its state.
//!
//! **Invariant:** while it lasts, no session opens, so no replica starts and no lease is renewed. It ends only when no node that
//! responds runs a replica that the state lacks, and the leased replicas of all other nodes must have stopped.
//! **Invariant:** such a replica is stopped only after an admin has agreed. If services have local data, the same goes for skipping a node.
//!
//! A node that was not compared may run a replica that became leased only in the lost history. The hold therefore also waits for the
//! grace period of every service, and for the default one. A longer one is covered only if an admin applies the current manifests.
//!
//! # Example
//!
//! A backup is restored, and the leader asks the nodes twice a second what they run.
//! The hold ends when [`Findings::blocker`] finds nothing:
//!
//! | The nodes | The hold |
//! |---|---|
//! | run what the state has, and no service has local data or a lease | ends at once |
//! | run a replica that was created after the backup | lasts until `gantry cluster resume`, and then until that replica has stopped |
//! | include one that does not respond | lasts for one lease and a grace period; if a service has local data, also until `gantry cluster resume` |
//! | include one that still has a session with a former server | lasts until that server is stopped, even after `resume` |
//!
//! If any service has leased replicas, the hold also lasts until those must have stopped everywhere, and `resume` does not shorten that.
//! Before it ends, the replicas that their nodes have removed in the lost history are removed from the state.

use std::collections::BTreeSet;
use std::time::Duration;

use gantry_leader::admission::{Decision, unchanged};
use gantry_leader::refused_nodes;
use gantry_model::event::EventKind;
use gantry_model::fence::replacement_delay;
use gantry_model::limits::truncate;
use gantry_model::object::{Node, RecoveryHold, Replica};
use gantry_model::phase::{Desired, Phase};
use gantry_model::spec::{ContainerSpec, LocalKind, ServiceSpec, VOLUME_SLOT};
use gantry_model::{ApiError, DurationMs, NodeId, ObjectRef, plural};
use gantry_proto::internal::AnnounceRecoveryReply;
use gantry_reconcile::end_removed_pod;
use gantry_state::{Key, NewEvent, Op, State, Transaction};

use super::{announce, liveness};
use crate::context::Context;
use crate::context::term::TermHandle;

/// Delay between two comparisons.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum time that scheduling waits for the sessions of the nodes that were compared.
const SESSIONS_TIMEOUT: Duration = Duration::from_secs(30);

/// Delay between two checks of those sessions.
const SESSIONS_POLL: Duration = Duration::from_millis(50);

/// Maximum number of replicas or nodes that a message names.
const NAMED_MAX: usize = 20;

/// Maximum length of a name that an agent reports.
const NAME_BYTES_MAX: usize = 200;

/// Maximum number of operations in one write.
const OPS_MAX: usize = 2_000;

/// The remedy for nodes that the state lacks. It is always shown, because those that do not know the server's address cannot be named.
const REJOIN_HINT: &str = "restart the agent of each node that joined after the recovered state with `--join HOST:PORT --token-file FILE` and \
                           a token from `gantry cluster token create agent`; it keeps its ID and volumes";

/// Completes when the cluster is not, or no longer, on hold. No server joins before that. Returns the nodes that were compared or
/// have joined again.
pub(crate) async fn hold(context: &Context) -> Vec<NodeId> {
    let mut since = context.env.monotonic();
    while context.raft.state().recovery_hold().is_some() {
        let leadership = context.raft.leadership().borrow().clone();
        if leadership.is_leader {
            match compare(&context.in_term(leadership.term), &mut since).await {
                Ok(Some(compared)) => return compared,
                Ok(None) => {}
                Err(error) => tracing::warn!(%error, "failed to compare the nodes with the recovered state"),
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Vec::new()
}

/// Waits until the nodes have registered. Until then the state lacks their newer volumes, and a replica could start on an empty one
/// elsewhere.
pub(crate) async fn await_sessions(term: &TermHandle, mut nodes: Vec<NodeId>) {
    let registered = async {
        while !nodes.is_empty() {
            tokio::time::sleep(SESSIONS_POLL).await;
            nodes.retain(|node| !has_session(term, *node));
        }
    };
    let waiting = tokio::time::timeout(SESSIONS_TIMEOUT, registered);
    term.ended.run_until_cancelled(waiting).await;
}

fn has_session(term: &TermHandle, node: NodeId) -> bool {
    let (_deadline, has_session) = term.leases().last_renewal(node);
    has_session
}

/// Records an admin's agreement to stop unknown replicas. Does nothing without a hold.
///
/// # Errors
/// Fails if the write fails.
pub(crate) async fn confirm(context: &Context) -> Result<(), ApiError> {
    update(context, |hold| Some(confirmed(hold))).await
}

/// Returns the hold with an admin's agreement. Repeating that keeps the current reason.
fn confirmed(hold: &RecoveryHold) -> RecoveryHold {
    if hold.is_confirmed {
        return hold.clone();
    }
    RecoveryHold {
        reason: "an admin has confirmed; contacting the nodes".to_string(),
        is_confirmed: true,
    }
}

/// Returns the hold with the reason that a comparison has found, unless an admin has confirmed since that began.
fn with_reason(hold: &RecoveryHold, reason: &str, was_confirmed: bool) -> RecoveryHold {
    if hold.is_confirmed != was_confirmed {
        return hold.clone();
    }
    RecoveryHold {
        reason: reason.to_string(),
        is_confirmed: was_confirmed,
    }
}

/// Compares all nodes once, and returns those that responded if the hold has ended. `since` is the last time that a former server may
/// have renewed a lease.
async fn compare(context: &Context, since: &mut DurationMs) -> Result<Option<Vec<NodeId>>, ApiError> {
    // Taken before the nodes are asked, so that their replies are from after this much time had passed.
    let waited = context.env.monotonic().saturating_sub(*since);
    let state = context.raft.linearizable().await?;
    let Some(is_confirmed) = state.recovery_hold().map(|hold| hold.is_confirmed) else {
        return Ok(Some(Vec::new()));
    };
    let nodes = state.nodes().map(|node| node.id).collect();
    let replies = announce::to_nodes(context, &state, nodes, is_confirmed).await;
    if let Err(error) = liveness::publish(context, &replies).await {
        tracing::warn!(%error, "failed to store what the nodes have reported");
    }
    let findings = Findings::of(&state, &replies);
    if !findings.attached.is_empty() {
        *since = context.env.monotonic();
        if is_confirmed {
            announce::to_former_servers(context, &state).await;
        }
    }
    if let Some(reason) = findings.blocker(&state, is_confirmed, waited) {
        update(context, |hold| Some(with_reason(hold, &reason, is_confirmed))).await?;
        return Ok(None);
    }
    // The hold ends last, so that a leader that fails in between compares again.
    for ops in findings.corrections.chunks(OPS_MAX) {
        let transaction = Transaction::new(context.env.now(), ops.to_vec());
        context.raft.propose(transaction).await?;
    }
    update(context, |_| None).await?;
    let compared = replies.iter().map(|(node, _)| *node);
    Ok(Some(compared.chain(findings.rejoined).collect()))
}

/// Replaces the hold, if there is one, and records the change as an event.
async fn update(
    context: &Context,
    edit: impl Fn(&RecoveryHold) -> Option<RecoveryHold> + Sync,
) -> Result<(), ApiError> {
    context
        .commit(|state: &State| decide_update(context, state, &edit))
        .await?;
    Ok(())
}

/// Decides the write of [`update`]. It is empty without a hold, and if `edit` changes nothing.
fn decide_update(
    context: &Context,
    state: &State,
    edit: &impl Fn(&RecoveryHold) -> Option<RecoveryHold>,
) -> Result<Decision, ApiError> {
    let mut transaction = Transaction::new(context.env.now(), Vec::new()).requiring(unchanged(state, Key::Cluster));
    let mut cluster = context.cluster(state)?.clone();
    if let Some(before) = state.recovery_hold()
        && let Some(recovery) = &mut cluster.recovery
    {
        recovery.hold = edit(before);
        if recovery.hold.as_ref() != Some(before) {
            let message = match &recovery.hold {
                Some(hold) => format!("scheduling is paused: {}", hold.reason),
                None => "scheduling has resumed".to_string(),
            };
            tracing::info!("{message}");
            let event = NewEvent::new(ObjectRef::cluster(), EventKind::Recovery, message);
            transaction.ops = vec![Op::put(cluster), Op::Record(event)];
        }
    }
    Ok(Decision::from(transaction))
}

/// How the nodes differ from the state.
#[derive(Debug, Default)]
struct Findings {
    /// Nodes that have a session, which can only be with a former server.
    attached: BTreeSet<String>,
    /// Replicas that the state lacks and that are meant to run.
    unknown: BTreeSet<String>,
    /// Whether any of those is still running.
    is_unknown_running: bool,
    /// Nodes that are awaited and did not respond.
    silent: BTreeSet<String>,
    /// Nodes that the state lacks, and that are refused.
    refused: BTreeSet<String>,
    /// Nodes that the state lacks, and that have since presented a token. They register when the hold ends.
    rejoined: Vec<NodeId>,
    /// Whether any node of the state did not respond, even one that is not awaited.
    lacks_replies: bool,
    /// Whether a service has local data, an attached volume or an exclusive replica without a lease, of which a silent node may hold a newer version.
    has_data: bool,
    /// The writes that make the state agree with the nodes that responded.
    corrections: Vec<Op>,
}

impl Findings {
    fn of(state: &State, replies: &[(NodeId, AnnounceRecoveryReply)]) -> Self {
        let has_data = state.revisions().any(|revision| {
            revision.spec.is_pinned()
                || !revision.spec.placement.attached_volumes.is_empty()
                || (gantry_reconcile::is_exclusive(&revision.spec) && !revision.spec.is_leased())
        });
        // A node that was down at the time of the backup may have returned, and received data.
        let awaited = state
            .nodes()
            .filter(|node| has_data || liveness::is_expected(state, node));
        let mut findings = Self {
            silent: awaited.map(|node| node.name.clone()).collect(),
            lacks_replies: replies.len() < state.nodes().count(),
            has_data,
            ..Self::default()
        };
        for node in refused_nodes::find(state) {
            if state.identity(&node.to_string()).is_some() {
                findings.rejoined.push(node);
            } else {
                findings.refused.insert(node.to_string());
            }
        }
        for (id, reply) in replies {
            if let Some(node) = state.node(*id) {
                findings.add_reply(state, node, reply);
            }
        }
        findings.warn_of_unheard(state);
        findings
    }

    /// Compares the replicas that a node has with those that the state assigns to it.
    fn add_reply(&mut self, state: &State, node: &Node, reply: &AnnounceRecoveryReply) {
        self.silent.remove(&node.name);
        // A former server may still change its replicas, so there is no point in comparing them.
        if reply.has_session {
            self.attached.insert(node.name.clone());
            return;
        }
        let known: BTreeSet<u64> = state.replicas_on(node.id).map(|replica| replica.id.0).collect();
        for replica in &reply.replicas {
            // A leased replica has stopped only because its node has no session.
            let is_meant_to_run = replica.is_running || replica.is_leased;
            if is_meant_to_run && !known.contains(&replica.id) {
                // The name comes from the node, and ends up on an admin's terminal.
                let name = truncate(&replica.name, NAME_BYTES_MAX).escape_debug().to_string();
                self.unknown.insert(format!("{name} on {}", node.name));
                self.is_unknown_running |= replica.is_running;
            }
        }
        let present: BTreeSet<u64> = reply.replicas.iter().map(|replica| replica.id).collect();
        for replica in state.replicas_on(node.id) {
            if !present.contains(&replica.id.0) {
                self.corrections
                    .extend(end_removed_pod(state, replica).or_else(|| forget_removed(replica)));
            }
        }
    }

    /// Adds the event that names the nodes without which the cluster resumes, if there are any.
    fn warn_of_unheard(&mut self, state: &State) {
        let unheard = self.unheard();
        if unheard.is_empty() {
            return;
        }
        let message = format!(
            "not compared with the recovered state: {}{}",
            list(&unheard),
            self.older_volumes(state)
        );
        let shortened = truncate(&message, gantry_model::limits::MESSAGE_BYTES_MAX);
        let event = NewEvent::new(ObjectRef::cluster(), EventKind::Warning, shortened);
        self.corrections.push(Op::Record(event));
    }

    /// Returns the nodes that were not compared.
    fn unheard(&self) -> BTreeSet<String> {
        self.silent.union(&self.refused).cloned().collect()
    }

    /// Warns of the volumes that resuming would create or continue with, although a silent or refused node may have newer copies.
    fn older_volumes(&self, state: &State) -> String {
        let unheard = self.unheard();
        if unheard.is_empty() {
            return String::new();
        }
        let consequences = [
            ("start empty unless another node has them", unrecorded_volumes(state)),
            ("may continue on older data", self.volumes_on_responding_nodes(state)),
        ];
        let mut warning = String::new();
        for (consequence, volumes) in consequences {
            if !volumes.is_empty() {
                warning.push_str(&format!(
                    "; without {}, these volumes {consequence}: {}",
                    list(&unheard),
                    list(&volumes)
                ));
            }
        }
        warning
    }

    /// Describes the volumes on which replicas would continue. Those of a silent node wait for it, and host paths never move.
    fn volumes_on_responding_nodes(&self, state: &State) -> BTreeSet<String> {
        let mut described = BTreeSet::new();
        for record in state.volumes("") {
            if record.pinned
                && record.lost.is_none()
                && record.kind != LocalKind::Bind
                && let Some(node) = state.node(record.node)
                && !self.silent.contains(&node.name)
            {
                described.insert(format!("{} on {}", record.describe(), node.name));
            }
        }
        described
    }

    /// Returns what needs the agreement of an admin.
    fn question(&self, state: &State) -> Option<String> {
        if !self.refused.is_empty() {
            return Some(format!(
                "the recovered state lacks the nodes {}, which are refused and may hold newer replicas and data; `gantry events` has \
                 their addresses; apply your current manifests, then run `gantry cluster resume`{}",
                list(&self.refused),
                self.older_volumes(state)
            ));
        }
        if !self.unknown.is_empty() {
            return Some(format!(
                "the recovered state lacks {}: {}; apply your current manifests, then run `gantry cluster resume` to replace them{}",
                plural(self.unknown.len(), "replica"),
                list(&self.unknown),
                self.older_volumes(state)
            ));
        }
        if self.has_data && !self.silent.is_empty() {
            return Some(format!(
                "the nodes {} do not respond, and may hold newer replicas and data; start them, or make sure that they are off, apply \
                 your current manifests and run `gantry cluster resume`{}",
                list(&self.silent),
                self.older_volumes(state)
            ));
        }
        (!self.rejoined.is_empty()).then(|| {
            format!(
                "the recovered state lacks the replicas of {} that joined again; apply your current manifests, then run `gantry cluster \
                 resume` to replace them",
                plural(self.rejoined.len(), "node")
            )
        })
    }

    /// Returns why the hold must continue, `waited` after the last lease may have been renewed.
    fn blocker(&self, state: &State, is_confirmed: bool, waited: DurationMs) -> Option<String> {
        if !self.attached.is_empty() {
            let nodes = list(&self.attached);
            return Some(format!(
                "a former server still leads the nodes {nodes}; stop the former servers"
            ));
        }
        if !is_confirmed && let Some(question) = self.question(state) {
            return Some(format!("{question}; before you resume, {REJOIN_HINT}"));
        }
        if self.is_unknown_running {
            return Some(format!("stopping {}", list(&self.unknown)));
        }
        let config = state.cluster().map(|cluster| cluster.config.clone());
        let lease = config.unwrap_or_default().inherited_lease();
        if let Some(fencing_time) = fencing_time(state, lease)
            && waited < fencing_time
        {
            return Some(format!(
                "waiting {fencing_time} until exclusive replicas must have stopped on every node"
            ));
        }
        if self.lacks_replies || !self.refused.is_empty() || !self.rejoined.is_empty() {
            let fencing_time = presumed_fencing_time(state, lease, is_confirmed);
            if waited < fencing_time {
                let nodes = match self.silent.is_empty() {
                    true => "that were not compared".to_string(),
                    false => list(&self.silent),
                };
                return Some(format!(
                    "waiting up to {fencing_time} for the nodes {nodes}, which may run newer exclusive replicas"
                ));
            }
        }
        // Such a node may hold the newest copy of a volume. It is only noticed when it connects, which it tries within a lease.
        (self.has_data && !is_confirmed && waited < lease)
            .then(|| format!("waiting {lease} for nodes that joined after the recovered state"))
    }
}

/// Returns how long after the last renewal of a lease all leased replicas must have stopped; `None` if no revision has any.
fn fencing_time(state: &State, lease: DurationMs) -> Option<DurationMs> {
    state
        .revisions()
        .filter(|revision| revision.spec.is_leased())
        .map(|revision| lease + replacement_delay(lease, &revision.spec))
        .max()
}

/// Like [`fencing_time`], for the replicas that became leased in the lost history. Any service may have, until an admin confirms that
/// the state has the current manifests. One that the state lacks is assumed to have the default grace period.
fn presumed_fencing_time(state: &State, lease: DurationMs, is_confirmed: bool) -> DurationMs {
    let unknown = ServiceSpec {
        template: ContainerSpec::default().into(),
        ..ServiceSpec::default()
    };
    let mut delay = replacement_delay(lease, &unknown);
    if !is_confirmed {
        for revision in state.revisions() {
            delay = delay.max(replacement_delay(lease, &revision.spec));
        }
    }
    lease + delay
}

/// Returns the write for a replica that the state assigns to a node which does not have it. Assigning it again would start it under its
/// old status, or repeat a finished job.
fn forget_removed(replica: &Replica) -> Option<Op> {
    // The record of one that has ended stays, since it holds the outcome.
    if replica.observed.phase.is_terminal() {
        return (replica.desired < Desired::Stop).then(|| Op::SetDesiredState {
            replica: replica.id,
            desired: Desired::Stop,
            reason: "its node removed it before the recovery".into(),
        });
    }
    // One that was only assigned may never have reached the node.
    (replica.observed.phase > Phase::Assigned).then_some(Op::Delete(Key::Replica(replica.id)))
}

/// Returns the volumes that pin a service and have no record, with `N` for a slot number.
fn unrecorded_volumes(state: &State) -> BTreeSet<String> {
    let mut unrecorded = BTreeSet::new();
    for service in state.services().filter(|service| service.spec.is_pinned()) {
        for name in service.spec.local_volumes(&service.namespace) {
            let key_prefix = name.split(VOLUME_SLOT).next().unwrap_or(&name);
            if state.static_claim(&name).is_none() && state.volumes(key_prefix).next().is_none() {
                unrecorded.insert(name.replace(VOLUME_SLOT, "N"));
            }
        }
    }
    unrecorded
}

fn list(names: &BTreeSet<String>) -> String {
    let named: Vec<&str> = names.iter().take(NAMED_MAX).map(String::as_str).collect();
    match names.len() - named.len() {
        0 => named.join(", "),
        more => format!("{} and {more} more", named.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use gantry_model::object::{ClusterConfig, IdentityRecord, NodeStatus, RevisionRecord, Role};
    use gantry_model::spec::ContainerSpec;
    use gantry_model::{ReplicaId, ServiceId, Timestamp};
    use gantry_proto::internal::LocalReplica;
    use gantry_state::Object;
    use serde_json::{from_value, json};

    use super::*;
    use crate::recovery::lost_nodes;

    const NODE: NodeId = NodeId(1);
    const LONG: DurationMs = DurationMs::secs(60);

    /// A state with one node, which runs replica 7.
    fn state() -> State {
        let node = json!({
            "id": NODE, "name": "alpha", "address": "", "subnet": "10.128.0.0/24", "status": "ready", "status_since": 0,
            "joined_at": 0, "facts": gantry_model::object::NodeFacts::default(),
        });
        let replica = json!({
            "id": ReplicaId(7), "service": ServiceId(5), "namespace": "shop", "service_name": "db", "slot": { "index": 1 },
            "revision": 1, "node": NODE, "address": "10.128.0.5", "created_at": 1, "observed": { "phase": "running" },
        });
        let ops = vec![
            Op::put(from_value::<gantry_model::object::Node>(node).expect("a node")),
            Op::put(Object::Replica(from_value(replica).expect("a replica"))),
        ];
        let mut state = State::default();
        state.apply(1, 1, &Transaction::new(Timestamp(1), ops));
        state
    }

    fn findings(id: u64, is_running: bool) -> Findings {
        let replica = LocalReplica {
            id,
            name: "shop/db.1".to_string(),
            is_running,
            is_leased: false,
        };
        let reply = AnnounceRecoveryReply {
            has_session: false,
            replicas: vec![replica],
        };
        Findings::of(&state(), &[(NODE, reply)])
    }

    #[test]
    fn an_unchanged_cluster_resumes_at_once() {
        let findings = findings(7, true);
        assert_eq!(findings.blocker(&state(), false, DurationMs::ZERO), None);
        assert_eq!(findings.corrections, []);
    }

    #[test]
    fn a_cluster_with_data_gives_unknown_nodes_a_lease_to_connect() {
        let unchanged = Findings {
            has_data: true,
            ..findings(7, true)
        };
        assert!(unchanged.blocker(&state(), false, DurationMs::ZERO).is_some());
        assert_eq!(unchanged.blocker(&state(), true, DurationMs::ZERO), None);
        assert_eq!(unchanged.blocker(&state(), false, LONG), None);
    }

    #[test]
    fn a_newer_replica_needs_a_confirmation_and_stops_before_its_predecessor_is_replaced() {
        let running = findings(8, true);
        let reason = running.blocker(&state(), false, LONG).expect("on hold");
        assert!(
            reason.contains("shop/db.1 on alpha") && reason.contains("resume"),
            "{reason}"
        );
        assert!(running.blocker(&state(), true, LONG).is_some());
        let stopped = findings(8, false);
        assert_eq!(stopped.blocker(&state(), true, LONG), None);
        assert_eq!(stopped.corrections, [Op::Delete(Key::Replica(ReplicaId(7)))]);
    }

    #[test]
    fn a_node_that_the_state_lacks_needs_a_confirmation_and_is_awaited_once_it_has_joined_again() {
        let newer = NodeId(2);
        let id = newer.to_string();
        let mut state = state();
        let refusal = Op::Record(lost_nodes::refusal(&id, [192, 0, 2, 2].into()));
        state.apply(2, 1, &Transaction::new(Timestamp(2), vec![refusal]));
        let refused = Findings::of(&state, &[]);
        let reason = refused.blocker(&state, false, LONG).expect("on hold");
        assert!(
            reason.contains(&id) && reason.contains("token create agent"),
            "{reason}"
        );
        assert_eq!(refused.blocker(&state, true, LONG), None);
        let answered = Findings::of(&state, &[(NODE, AnnounceRecoveryReply::default())]);
        let warning = format!("{:?}", answered.corrections);
        assert!(
            warning.contains(&format!("not compared with the recovered state: {id}")),
            "{warning}"
        );

        let identity = IdentityRecord::new(Role::Agent, &id, "", Timestamp(3), Timestamp(9));
        state.apply(3, 1, &Transaction::new(Timestamp(3), vec![Op::put(identity)]));
        let rejoined = Findings::of(&state, &[]);
        let reason = rejoined.blocker(&state, false, LONG).expect("on hold");
        assert!(reason.contains("1 node that joined again"), "{reason}");
        assert_eq!(rejoined.rejoined, [newer]);
    }

    #[test]
    fn a_silent_node_needs_a_confirmation_if_services_have_data() {
        let silent = Findings {
            has_data: true,
            ..Findings::of(&state(), &[])
        };
        let reason = silent.blocker(&state(), false, LONG).expect("on hold");
        assert!(reason.contains("alpha") && reason.contains("resume"), "{reason}");
        assert_eq!(silent.blocker(&state(), true, LONG), None);
    }

    #[test]
    fn a_replica_that_became_exclusive_after_the_backup_has_time_to_stop_on_a_silent_node() {
        let killed_after = ClusterConfig::default().lease + ContainerSpec::default().stop_grace();
        // A node that was down may have returned after the backup.
        for status in [NodeStatus::Ready, NodeStatus::Down] {
            let mut state = state();
            let mut node = state.node(NODE).expect("the node exists").clone();
            node.status = status;
            state.apply(2, 1, &Transaction::new(Timestamp(2), vec![Op::put(node)]));
            let silent = Findings::of(&state, &[]);
            for is_confirmed in [false, true] {
                assert!(silent.blocker(&state, is_confirmed, killed_after).is_some());
                assert_eq!(silent.blocker(&state, is_confirmed, LONG), None);
            }
        }
    }

    #[test]
    fn a_silent_node_is_awaited_for_the_longest_grace_period_unless_an_admin_confirms() {
        let container = ContainerSpec {
            stop_grace_period: Some(LONG),
            ..ContainerSpec::default()
        };
        let spec = ServiceSpec {
            template: container.into(),
            ..ServiceSpec::default()
        };
        let revision = Object::Revision(RevisionRecord {
            service: ServiceId(5),
            number: 1,
            spec: spec.into(),
            created_at: Timestamp(1),
            cause: "apply".to_string(),
        });
        let mut state = state();
        state.apply(2, 1, &Transaction::new(Timestamp(2), vec![Op::put(revision)]));
        let silent = Findings::of(&state, &[]);
        assert!(silent.blocker(&state, false, LONG).is_some());
        assert_eq!(silent.blocker(&state, true, LONG), None);
        assert_eq!(silent.blocker(&state, false, LONG + LONG), None);
    }

    #[test]
    fn a_silent_node_is_awaited_for_a_limited_time_and_one_with_a_session_for_ever() {
        let silent = Findings::of(&state(), &[]);
        assert!(silent.blocker(&state(), false, DurationMs::ZERO).is_some());
        assert_eq!(silent.blocker(&state(), false, LONG), None);
        let reply = AnnounceRecoveryReply {
            has_session: true,
            replicas: Vec::new(),
        };
        let attached = Findings::of(&state(), &[(NODE, reply)]);
        assert!(attached.blocker(&state(), true, LONG).is_some());
        assert_eq!(attached.corrections, []);
    }
}
