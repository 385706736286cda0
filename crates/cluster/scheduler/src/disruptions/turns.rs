//! Lets the members of a replicated database stop one at a time, each after its [handover](gantry_model::member).
//!
//! The members are the slots of the service, and those of the services in its disruption group. A slot that a user has stopped is none.
//!
//! **Invariant:** a member that serves or is the primary is granted a stop only while all others serve.
//! Out of scope: requesting the handover (`reconcile`).

use std::collections::BTreeSet;
use std::fmt;

use gantry_model::member::{HandoverStep, MemberRole};
use gantry_model::object::{Replica, Service, Slot};
use gantry_model::phase::Desired;
use gantry_state::State;

use super::count::{ReplicaKey, serves};

/// Why a member cannot stop yet. Its text follows the name of the replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TurnRefusal {
    /// The member with this name, such as `db.2`, does not serve.
    OtherMember(String),
    /// It is the member's turn, but its handover is not done, for this reason if one is known.
    Handover(String),
}

impl fmt::Display for TurnRefusal {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OtherMember(name) => write!(formatter, "its turn comes when {name} is ready"),
            Self::Handover(error) if error.is_empty() => formatter.write_str("it has yet to hand over"),
            Self::Handover(error) => write!(formatter, "it has yet to hand over: {error}"),
        }
    }
}

/// Checks whether a replica of a service that takes turns may stop, besides those in `stopped`.
pub(super) fn check(
    state: &State,
    service: &Service,
    replica: &Replica,
    stopped: &BTreeSet<ReplicaKey>,
) -> Result<(), TurnRefusal> {
    if !replica.is_active() || !replica.node.is_some_and(|node| state.is_ready(node)) {
        return Ok(());
    }
    // A former primary is often unready after its switchover, before the others are safe without it.
    let is_handing_over = replica.handover().is_some() && replica.observed.pid.is_some();
    if replica.is_endpoint() || replica.claimed_role() == Some(MemberRole::Primary) {
        check_others(state, service, replica, stopped)?;
    } else if !is_handing_over {
        return Ok(());
    }
    if !needs_handover(state, service, replica) || has_handed_over(state, replica) {
        return Ok(());
    }
    let error = replica.handover_status().map(|status| status.error.to_string());
    Err(TurnRefusal::Handover(error.unwrap_or_default()))
}

/// Checks that all other members serve.
fn check_others(
    state: &State,
    service: &Service,
    replica: &Replica,
    stopped: &BTreeSet<ReplicaKey>,
) -> Result<(), TurnRefusal> {
    for member in group(state, service) {
        let own_slot = (member.id == service.id).then_some(replica.slot);
        if let Some(slot) = unavailable_slot(state, member, own_slot, stopped) {
            return Err(TurnRefusal::OtherMember(format!("{}.{slot}", member.name)));
        }
    }
    Ok(())
}

/// Returns the services whose slots are members.
fn group<'a>(state: &'a State, service: &'a Service) -> Vec<&'a Service> {
    let name = &service.spec.placement.disruption_group;
    if name.is_none() {
        return vec![service];
    }
    state
        .services_in(&service.namespace)
        .filter(|other| other.spec.placement.disruption_group == *name)
        .filter(|other| !other.deleting && other.suspension.is_none())
        .collect()
}

fn wanted_slots(service: &Service) -> impl Iterator<Item = Slot> {
    let slots = service.spec.numbered_slots();
    slots.filter(|slot| !service.metadata.stopped_slots.contains(slot))
}

/// Returns a slot other than `except` that should serve and does not, or whose replica is still stopping, as after a scale-in.
fn unavailable_slot(
    state: &State,
    service: &Service,
    except: Option<Slot>,
    stopped: &BTreeSet<ReplicaKey>,
) -> Option<Slot> {
    let mut serving = BTreeSet::new();
    let mut stopping = BTreeSet::new();
    for replica in state.replicas_of(service.id) {
        let is_live = replica.holds_resources() && replica.node.is_some_and(|node| state.is_ready(node));
        if is_live && (replica.desired > Desired::Run || stopped.contains(&ReplicaKey::of(replica))) {
            stopping.insert(replica.slot);
        } else if serves(state, replica) {
            serving.insert(replica.slot);
        }
    }
    wanted_slots(service)
        .chain(stopping)
        .find(|slot| Some(*slot) != except && !serving.contains(slot))
}

/// Whether the replica has commands to run, and there is a member to hand over to.
fn needs_handover(state: &State, service: &Service, replica: &Replica) -> bool {
    let revision = state.revision_without_changes(replica);
    let has_commands = revision.is_some_and(|revision| revision.spec.template.replication.is_some());
    let has_others = wanted_slots(service).any(|slot| slot != replica.slot) || group(state, service).len() > 1;
    has_commands && has_others
}

/// A failover may promote a member just after it has reported the end of its handover.
fn has_handed_over(state: &State, replica: &Replica) -> bool {
    let revision = state.revision_without_changes(replica);
    let commands = revision.and_then(|revision| revision.spec.template.replication.as_deref());
    let must_switch = replica.claimed_role() == Some(MemberRole::Primary)
        && commands.is_some_and(|commands| !commands.switchover.is_empty());
    replica.is_at_handover_step(HandoverStep::Done) && !must_switch
}
