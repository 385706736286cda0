//! Describes the roles of a service's members, and what their handovers wait for.

use gantry_model::member::{HandoverStep, MemberRole};
use gantry_model::object::{Availability, Replica, Rollout, Service};
use gantry_scheduler::{Disruptions, TurnRefusal};
use gantry_state::State;

/// Returns why the name of a service that should have a primary leads nowhere.
pub(crate) fn missing_primary(state: &State, service: &Service) -> Option<String> {
    let primary = state.primary(service).filter(|primary| primary.member().is_none())?;
    let mut members = state.replicas_of(service.id);
    members.any(Replica::is_active).then(|| primary.to_string())
}

/// Returns a line for the primary, one for the standbys, and one for each member that claims no role.
pub(crate) fn describe(state: &State, service: &Service) -> Vec<String> {
    let Some(primary) = state.primary(service) else {
        return Vec::new();
    };
    let mut lines = vec![primary.to_string()];
    let mut standbys = Vec::new();
    for replica in active_members(state, service) {
        let error = replica
            .observed
            .member()
            .map_or("", |status| status.role_error.as_str());
        match state.role_of(replica) {
            Some(MemberRole::Standby) => standbys.push(replica.name()),
            Some(MemberRole::Primary) if primary.member().is_some_and(|winner| winner.id != replica.id) => {
                lines.push(format!(
                    "{} claims to be the primary in an earlier epoch",
                    replica.name()
                ));
            }
            None if !error.is_empty() => lines.push(format!("{} has no role: {error}", replica.name())),
            Some(MemberRole::Primary) | None => {}
        }
    }
    if !standbys.is_empty() {
        lines.insert(1, format!("standbys: {}", standbys.join(", ")));
    }
    lines
}

/// Describes the handover in progress, or else the member for which a planned change waits.
pub(crate) fn describe_turn(state: &State, service: &Service) -> Option<String> {
    if !service.spec.takes_turns() && !state.has_roles(service) {
        return None;
    }
    let members = active_members(state, service);
    if let Some(replica) = members.iter().find(|replica| replica.handover().is_some()) {
        let name = replica.name();
        return Some(match replica.handover_status() {
            Some(status) if status.step == HandoverStep::Switching => format!("{name} runs its switchover"),
            Some(status) if !status.error.is_empty() => format!("{name} keeps running: {}", status.error),
            Some(_) | None => format!("{name} hands over before it stops"),
        });
    }
    let disruptions = Disruptions::default();
    let mut due = members
        .into_iter()
        .filter(|replica| should_stop(state, service, replica));
    due.find_map(|replica| match disruptions.check_turn(state, service, replica).err()? {
        refusal @ TurnRefusal::OtherMember(_) => Some(format!("{} keeps running: {refusal}", replica.name())),
        TurnRefusal::Handover(_) => None,
    })
}

/// Whether an update, a scale-in, a drain or a shutdown affects the replica.
fn should_stop(state: &State, service: &Service, replica: &Replica) -> bool {
    let is_rolling = service.rollout.as_deref().is_some_and(Rollout::is_running);
    let node = replica.node.and_then(|node| state.node(node));
    (is_rolling && replica.revision != service.revision)
        || service.spec.position_of(replica.slot).is_none()
        || node.is_some_and(|node| node.availability == Availability::Drain)
        || replica.observed.member().is_some_and(|status| status.is_leaving)
}

fn active_members<'a>(state: &'a State, service: &Service) -> Vec<&'a Replica> {
    let mut members: Vec<&Replica> = state
        .replicas_of(service.id)
        .filter(|replica| replica.is_active())
        .collect();
    members.sort_unstable_by_key(|replica| replica.slot);
    members
}
