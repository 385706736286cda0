//! Containers that decide by their exit code whether they restart.

use std::collections::BTreeSet;

use gantry_lifecycle::{ContainerEvent, ContainerMachine, ContainerPolicy, Ending, Policy, Stage};
use gantry_model::Timestamp;
use gantry_model::phase::Exit;
use gantry_model::spec::{ExitCodes, Mode, RestartCondition, Semantics, ServiceSpec};

/// Returns the policies of the init container and the container of a pod that tolerates no failure.
fn policies(condition: RestartCondition, codes: &[i32], is_inverted: bool) -> [ContainerPolicy; 2] {
    let mut spec = ServiceSpec::default();
    spec.behavior.semantics = Semantics::Kubernetes;
    spec.restart.condition = condition;
    if condition != RestartCondition::Any {
        spec.mode = Mode::GlobalJob;
        spec.job.backoff_limit = Some(0);
    }
    let codes = codes.to_vec();
    spec.template.first_mut().restarts_on = Some(Box::new(ExitCodes { codes, is_inverted }));
    spec.template.init_containers = spec.template.containers.clone();
    let members = Policy::of(&spec, BTreeSet::new()).members;
    [0, 1].map(|index| members[index].policy.clone())
}

/// Returns how a container ends after an exit, or `None` if it restarts.
fn ending(policy: &ContainerPolicy, code: i32) -> Option<Ending> {
    let at = Timestamp(1_000);
    let mut machine = ContainerMachine::default();
    machine.step(ContainerEvent::Start, policy, at);
    machine.step(ContainerEvent::Prepared { image_health: None }, policy, at);
    let attempt = machine.attempt();
    machine.step(ContainerEvent::Started { attempt, pid: 7, at }, policy, at);
    let exit = Exit {
        code,
        oom_killed: false,
        oom_cause: None,
        vanished: false,
        at,
    };
    machine.step(ContainerEvent::Exited { attempt, exit }, policy, at);
    match machine.stage() {
        Stage::Ended(ending) => Some(ending),
        Stage::Backoff { .. } => None,
        other => panic!("unexpected stage {other:?}"),
    }
}

#[test]
fn exit_code_decides_in_place_of_the_restart_condition() {
    let failed = Some(Ending::Failed);
    let completed = Some(Ending::Completed);
    for condition in [RestartCondition::None, RestartCondition::Any] {
        for (codes, is_inverted, expected) in [
            (&[][..], false, [completed, failed, failed]),
            (&[42], false, [completed, failed, None]),
            (&[0], false, [None, failed, failed]),
            (&[0, 42], true, [completed, None, failed]),
            (&[], true, [None, None, None]),
        ] {
            let [init, main] = policies(condition, codes, is_inverted);
            let case = format!("{condition:?} {codes:?} {is_inverted}");
            assert_eq!([0, 1, 42].map(|code| ending(&main, code)), expected, "{case}");
            assert_eq!(main.fails_alone, expected.contains(&failed), "{case}");
            let of_init = [completed, expected[1], expected[2]];
            assert_eq!([0, 1, 42].map(|code| ending(&init, code)), of_init, "{case}");
        }
    }
}

#[test]
fn backoff_limit_binds_the_rules_of_a_job_that_restarts_on_failure() {
    let [_, main] = policies(RestartCondition::OnFailure, &[42], false);
    assert_eq!(ending(&main, 42), Some(Ending::Failed));
}
