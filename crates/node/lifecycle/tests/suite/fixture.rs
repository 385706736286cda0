//! Policies, events and a compact notation for actions.

use std::collections::BTreeSet;

use gantry_lifecycle::{
    Action, Attempt, CheckKind, ContainerAction, ContainerEvent, ContainerPolicy, Event, Machine, Member, Operation,
    Policy, Role, Stage,
};
use gantry_model::DurationMs;
use gantry_model::container::HealthResult;
use gantry_model::spec::{ContainerSpec, RestartPolicy};

/// Returns the policy of a container that is always restarted and has 10 s to stop.
pub fn policy_for(role: Role) -> ContainerPolicy {
    ContainerPolicy {
        stop_grace: DurationMs::secs(10),
        ..ContainerPolicy::new(role, &ContainerSpec::default(), RestartPolicy::default())
    }
}

/// Returns the policy of a replica with the containers `c0`, `c1` and so on, without ports and draining.
pub fn replica(containers: Vec<ContainerPolicy>) -> Policy {
    let member = |(index, policy)| Member {
        name: format!("c{index}").parse().expect("a name"),
        policy,
    };
    Policy {
        replication: None,
        members: containers.into_iter().enumerate().map(member).collect(),
        drain_timeout: DurationMs::ZERO,
        ports: BTreeSet::new(),
    }
}

/// Returns the latest attempt of the first container.
pub fn attempt_of(machine: &Machine) -> Attempt {
    machine.containers()[0].attempt()
}

/// Returns the stage of the first container.
pub fn stage_of(machine: &Machine) -> Stage {
    machine.containers()[0].stage()
}

/// Returns the event for the result of a check.
pub fn checked(index: usize, attempt: Attempt, kind: CheckKind, is_success: bool, output: &str) -> Event {
    let result = HealthResult {
        exit_code: i32::from(!is_success),
        output: output.to_string(),
        ..HealthResult::default()
    };
    Event::Container(index, ContainerEvent::Checked { attempt, kind, result })
}

/// One letter per action: sAve, Prepare, Start, siGnal, Kill, proBe, Hooks, pOrts, Drain, reLease, reMove, Forget, a member's Command.
/// Reports and waits have none.
pub fn letter(action: &Action) -> Option<char> {
    match action {
        Action::Save => Some('A'),
        Action::Container(_, ContainerAction::Prepare) => Some('P'),
        Action::Container(_, ContainerAction::Start(_)) => Some('S'),
        Action::Container(_, ContainerAction::Process(_, operation)) => match operation {
            Operation::Signal { .. } => Some('G'),
            Operation::Kill => Some('K'),
            Operation::Check(_) => Some('B'),
            Operation::Hooks(..) => Some('H'),
            Operation::Wait => None,
        },
        Action::Membership(..) => Some('C'),
        Action::WatchPorts(..) => Some('O'),
        Action::Drain(_) => Some('D'),
        Action::Release => Some('L'),
        Action::Remove => Some('M'),
        Action::Forget => Some('F'),
        Action::Report(_) | Action::AwaitPort(_) => None,
    }
}

/// Returns the letters of all actions.
pub fn letters(actions: &[Action]) -> String {
    actions.iter().filter_map(letter).collect()
}
