//! Converts agents' status reports into state operations. Reports about another node's replicas are ignored.
//!
//! An agent resends everything to a new leader, so only new information is written. Reports are not acknowledged: any
//! lost with a session or a leader are resent to the next one.

use gantry_model::event::EventKind;
use gantry_model::limits::{
    CONTAINER_MESSAGE_BYTES_MAX, CONTAINERS_MAX, MESSAGE_BYTES_MAX, TERMINATION_MESSAGE_BYTES_MAX,
    TERMINATION_MESSAGES_BYTES_MAX, truncate,
};
use gantry_model::member::MemberRole;
use gantry_model::object::Replica;
use gantry_model::phase::{Desired, Observed};
use gantry_model::{NodeId, ReplicaId};
use gantry_reconcile::must_listen;
use gantry_state::{Key, NewEvent, Op, State};

use super::closed_ports::predecessors_listen;
use crate::record_once;

/// A node's report about one replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Report {
    /// The replica's observed status.
    Observed(Box<Observed>),
    /// The replica has been removed from the node.
    Removed,
}

/// Returns the operation for a report, or `None` if the replica is not the node's own, its removal was not requested,
/// or the state already reflects the report.
#[must_use]
pub fn report(state: &State, node: NodeId, id: ReplicaId, mut report: Report) -> Option<Op> {
    let replica = state.replica(id).filter(|replica| replica.node == Some(node))?;
    // A node whose disk was rolled back prepares a running replica again. The phase stays, but the rest of the report is the truth.
    if let Report::Observed(observed) = &mut report
        && observed.sequence > replica.observed.sequence
    {
        observed.phase = observed.phase.max(replica.observed.phase);
    }
    match report {
        // After a failover, this is the case for nearly every replica.
        Report::Observed(observed) if !replica.observed.is_superseded_by(&observed) => None,
        Report::Observed(mut observed) => {
            // An agent that has lost its record does not know of the start, which shows that the replica has used its volumes.
            if observed.started_at.is_none() {
                observed.started_at = replica.observed.started_at;
            }
            if observed.containers.len() > 2 * CONTAINERS_MAX {
                observed.containers.truncate(2 * CONTAINERS_MAX);
            }
            if let Some(spec) = state.effective_spec(replica) {
                super::confidential::conceal(&spec, &mut observed);
                if observed.has_closed_ports() && must_listen(&spec) && predecessors_listen(state, replica) {
                    observed.ready = false;
                    observed.ready_since = replica.observed.ready_since;
                }
            }
            if observed.message.len() > MESSAGE_BYTES_MAX {
                observed.message = truncate(&observed.message, MESSAGE_BYTES_MAX).into();
            }
            if !observed.containers.is_empty() {
                let share =
                    (TERMINATION_MESSAGES_BYTES_MAX / observed.containers.len()).min(TERMINATION_MESSAGE_BYTES_MAX);
                for container in observed.containers.iter_mut() {
                    container.message = truncate(&container.message, CONTAINER_MESSAGE_BYTES_MAX).into();
                    container.resize_error = truncate(&container.resize_error, CONTAINER_MESSAGE_BYTES_MAX).into();
                    container.resources = container
                        .resources
                        .as_deref()
                        .map(|resources| Box::new(resources.cpu_and_memory()));
                    container.termination_message = truncate(&container.termination_message, share).into();
                }
                limit_member_status(state, replica, &mut observed);
            }
            Some(Op::Observe {
                replica: id,
                observed: *observed,
            })
        }
        Report::Removed => (replica.desired == Desired::Remove).then_some(Op::Delete(Key::Replica(id))),
    }
}

/// Keeps the status of a member only if the replica is one, bounds its texts, and adds what only the leader remembers.
fn limit_member_status(state: &State, replica: &Replica, observed: &mut Observed) {
    let revision = state.revision_without_changes(replica);
    let mut is_expected = revision.is_some_and(|revision| revision.spec.template.replication.is_some());
    let stored = replica.observed.member();
    let was_primary = stored.is_some_and(|status| status.was_primary || status.role == Some(MemberRole::Primary));
    // After a reboot, an agent can report the old run once more, without its claim, before it finds the container gone.
    let is_other_run = observed.pid != replica.observed.pid || observed.started_at != replica.observed.started_at;
    let earlier = stored.and_then(|status| status.interrupted_at);
    let interrupted_at = earlier.or((was_primary && is_other_run).then_some(observed.at));
    for container in observed.containers.iter_mut() {
        container.member.take_if(|_| !std::mem::take(&mut is_expected));
        let Some(status) = container.member.as_mut() else {
            continue;
        };
        // A new agent does not know the last epoch, which must go on outranking older claims.
        if status.role.is_none() && status.epoch == 0 {
            status.epoch = stored.map_or(0, |stored| stored.epoch);
        }
        status.was_primary = was_primary && status.role.is_none();
        status.interrupted_at = interrupted_at.filter(|_| status.role.is_none());
        for text in status.texts_mut() {
            *text = truncate(text, CONTAINER_MESSAGE_BYTES_MAX).into();
        }
    }
}

/// Returns the event for a report in which a member begins to claim the role of primary.
#[must_use]
pub fn promotion_event(state: &State, node: NodeId, id: ReplicaId, reported: &Observed) -> Option<Op> {
    let claim = reported
        .member()
        .filter(|status| status.role == Some(MemberRole::Primary))?;
    let replica = state.replica(id).filter(|replica| replica.node == Some(node))?;
    if replica.claimed_role() == claim.role || !replica.observed.is_superseded_by(reported) {
        return None;
    }
    let service = state
        .service(replica.service)
        .filter(|service| state.has_roles(service))?;
    let message = match claim.epoch {
        0 => format!("{} claims the role of primary", replica.name()),
        epoch => format!("{} claims the role of primary, in epoch {epoch}", replica.name()),
    };
    record_once(state, NewEvent::new(service.reference(), EventKind::Promoted, message))
}

/// Returns the warning for a report which shows that a node has started a replica after its end. The stored status is final, so
/// [`report`] ignores it, and nothing else would show the second run.
#[must_use]
pub fn rerun_warning(state: &State, node: NodeId, id: ReplicaId, reported: &Observed) -> Option<Op> {
    let replica = state.replica(id).filter(|replica| replica.node == Some(node))?;
    let ended = &replica.observed;
    if !ended.phase.is_terminal() {
        return None;
    }
    let started_at = reported.last_started_at()?;
    let is_other_start = ended.last_started_at() != Some(started_at);
    // The node's clock may have been rolled back with its disk.
    let is_later = started_at > ended.at || reported.total_restarts() > ended.total_restarts();
    if !(is_other_start && is_later) {
        return None;
    }
    let message = format!(
        "node {} has started it again, although it had already ended as {}: the node's disk was probably rolled back; \
         check what the second run has done",
        state.node_name(node),
        ended.phase
    );
    record_once(state, NewEvent::new(replica.reference(), EventKind::Warning, message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use gantry_model::phase::Phase;
    use gantry_model::{ServiceId, Timestamp};
    use gantry_state::{Object, Transaction};

    const HERE: NodeId = NodeId(1);
    const ONE: ReplicaId = ReplicaId(7);

    fn observed_report(phase: Phase, sequence: u64) -> Report {
        Report::Observed(Box::new(Observed {
            phase,
            sequence,
            ready: phase == Phase::Running,
            ..Observed::default()
        }))
    }

    fn state() -> State {
        let replica = serde_json::json!({
            "id": ONE, "service": ServiceId(5), "namespace": "shop", "service_name": "web", "slot": { "index": 1 },
            "revision": 1, "node": HERE, "address": "10.128.0.5", "created_at": 1, "observed": { "phase": "assigned" },
        });
        let mut state = State::default();
        let replica = Object::Replica(serde_json::from_value(replica).expect("a replica"));
        write(&mut state, vec![Op::put(replica)]);
        state
    }

    fn write(state: &mut State, ops: Vec<Op>) {
        let index = state.revision() + 1;
        state.apply(index, 1, &Transaction::new(Timestamp(index), ops));
    }

    #[test]
    fn duplicate_reports_are_not_written() {
        let mut state = state();
        let history = [(Phase::Preparing, 1), (Phase::Running, 2), (Phase::Running, 3)];
        for (phase, sequence) in history {
            let op = report(&state, HERE, ONE, observed_report(phase, sequence));
            write(&mut state, vec![op.expect("the report is new")]);
        }
        for (phase, sequence) in history {
            assert_eq!(
                report(&state, HERE, ONE, observed_report(phase, sequence)),
                None,
                "{phase} {sequence}"
            );
        }
        assert!(report(&state, HERE, ONE, observed_report(Phase::Running, 4)).is_some());
        // An agent whose sequence number was reset.
        assert!(report(&state, HERE, ONE, observed_report(Phase::Stopped, 1)).is_some());
    }

    #[test]
    fn start_is_remembered_if_the_agent_has_lost_its_record() {
        let mut state = state();
        let observed = Observed {
            phase: Phase::Running,
            started_at: Timestamp(9).into(),
            ..Observed::default()
        };
        write(&mut state, vec![Op::Observe { replica: ONE, observed }]);
        let op = report(&state, HERE, ONE, observed_report(Phase::Stopped, 1));
        write(&mut state, vec![op.expect("the report is new")]);
        let replica = state.replica(ONE).expect("it exists");
        assert_eq!(replica.observed.started_at.get(), Some(Timestamp(9)));
    }

    #[test]
    fn a_start_after_the_end_is_reported_once() {
        let run = |phase, started_at, restarts| Observed {
            phase,
            sequence: 1,
            started_at: Timestamp(started_at).into(),
            restarts,
            at: Timestamp(20),
            ..Observed::default()
        };
        let mut state = state();
        let rerun = run(Phase::Running, 30, 1);
        assert_eq!(rerun_warning(&state, HERE, ONE, &rerun), None, "it has not ended");
        let observed = run(Phase::Completed, 10, 1);
        write(&mut state, vec![Op::Observe { replica: ONE, observed }]);
        for (case, reported, is_rerun) in [
            ("the same end", run(Phase::Completed, 10, 1), false),
            ("the same run, found dead", run(Phase::Stopped, 10, 2), false),
            ("an earlier run, found dead", run(Phase::Stopped, 5, 0), false),
            ("a lost record", Observed::default(), false),
            ("a second run in progress", rerun.clone(), true),
            ("a second run that has ended", run(Phase::Completed, 30, 0), true),
            ("a second run by an earlier clock", run(Phase::Completed, 15, 2), true),
        ] {
            let warning = rerun_warning(&state, HERE, ONE, &reported);
            assert_eq!(warning.is_some(), is_rerun, "{case}");
        }
        assert_eq!(rerun_warning(&state, NodeId(2), ONE, &rerun), None);
        let warning = rerun_warning(&state, HERE, ONE, &rerun);
        write(&mut state, Vec::from_iter(warning));
        assert_eq!(rerun_warning(&state, HERE, ONE, &rerun), None);
    }

    #[test]
    fn removal_is_accepted_only_if_requested_and_from_own_node() {
        let mut state = state();
        assert_eq!(
            report(&state, HERE, ONE, Report::Removed),
            None,
            "its desired state is running"
        );
        let desired = Desired::Remove;
        let reason = Default::default();
        write(
            &mut state,
            vec![Op::SetDesiredState {
                replica: ONE,
                desired,
                reason,
            }],
        );
        assert_eq!(report(&state, NodeId(2), ONE, Report::Removed), None);
        assert_eq!(report(&state, NodeId(2), ONE, observed_report(Phase::Stopped, 1)), None);
        let gone = report(&state, HERE, ONE, Report::Removed);
        assert_eq!(gone, Some(Op::Delete(Key::Replica(ONE))));
        write(&mut state, gone.into_iter().collect());
        assert_eq!(
            report(&state, HERE, ONE, Report::Removed),
            None,
            "it is already deleted"
        );
    }
}
