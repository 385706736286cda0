//! Probes, hooks and equal containers, against fake drivers.

use std::sync::Arc;

use gantry_model::assignment::{Assignment, ReplicaAssignment};
use gantry_model::phase::{Desired, Phase};
use gantry_model::spec::{Container, ExecHook, Hook, Probe, ProbeAction, RestartCondition};
use gantry_model::{DurationMs, Name};

use super::harness::Fixture;
use crate::testing::{replica, until};

fn with_container(change: impl FnOnce(&mut Container)) -> ReplicaAssignment {
    let mut item = replica(1);
    change(Arc::make_mut(&mut item.spec).template.first_mut());
    item
}

fn probe(action: ProbeAction) -> Option<Probe> {
    Some(Probe {
        period: DurationMs(10),
        failure_threshold: 2,
        ..Probe::with_defaults(action)
    })
}

fn exec_hook() -> Hook {
    Hook::Exec(ExecHook {
        command: vec!["hook".into()],
        ..ExecHook::default()
    })
}

#[tokio::test]
async fn readiness_probe_stops_traffic_and_liveness_probe_restarts() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let port = listener.local_addr().expect("it is bound").port();
    let mut item = with_container(|container| {
        container.probes.readiness = probe(ProbeAction::Exec(vec!["check".into()]));
        container.probes.liveness = probe(ProbeAction::Tcp { host: None, port });
    });
    // Without a network, probes connect to the loopback address.
    Arc::make_mut(&mut item.spec).networks = Default::default();
    let fixture = Fixture::new();
    let mut agent = fixture.start();
    agent.begin_session().await;
    agent.send_full(vec![Assignment::Replica(item)]).await;
    agent.until_phase(1, Phase::Running).await;
    until("it is ready", || agent.observed(1).ready).await;

    fixture.machine.state().is_unhealthy = true;
    until("it is not ready", || !agent.observed(1).ready).await;
    assert_eq!(agent.observed(1).message, "readiness probe is failing: checked");
    fixture.machine.state().is_unhealthy = false;
    until("it is ready again", || agent.observed(1).ready).await;
    assert_eq!(fixture.machine.state().launches, 1);

    drop(listener);
    until("the liveness probe fails", || {
        agent.observed(1).message.contains("liveness probe failed 2 times")
    })
    .await;
    until("it is restarted", || fixture.machine.state().launches > 1).await;
    agent.stop().await;
}

#[tokio::test]
async fn failed_post_start_hook_restarts_the_container() {
    let fixture = Fixture::new();
    fixture.machine.state().is_unhealthy = true;
    let mut agent = fixture.start();
    agent.begin_session().await;
    let item = with_container(|container| container.hooks.post_start = vec![exec_hook()]);
    agent.send_full(vec![Assignment::Replica(item)]).await;
    agent.until_phase(1, Phase::Running).await;
    let message = "post-start hook failed: hook exited with code 1: checked";
    until("the failure is reported", || {
        agent.observed(1).message.contains(message)
    })
    .await;
    assert!(agent.observed(1).ready_since.is_none());
    fixture.machine.state().is_unhealthy = false;
    until("it is ready", || agent.observed(1).ready).await;
    assert!(agent.observed(1).restarts > 0);
    agent.stop().await;
}

#[tokio::test]
async fn pre_stop_hooks_precede_the_signal_and_end_with_the_grace_period() {
    for (sleep, grace, exit_code) in [(1, 60_000, 143), (60_000, 200, 137)] {
        let fixture = Fixture::new();
        let mut agent = fixture.start();
        agent.begin_session().await;
        let mut item = with_container(|container| {
            container.hooks.pre_stop = vec![exec_hook(), Hook::Sleep(DurationMs(sleep))];
            container.spec.stop_grace_period = Some(DurationMs(grace));
        });
        agent.send_full(vec![Assignment::Replica(item.clone())]).await;
        agent.until_phase(1, Phase::Running).await;
        item.desired = Desired::Stop;
        agent.send_delta(vec![Assignment::Replica(item)], vec![]).await;
        agent.until_phase(1, Phase::Stopped).await;
        assert_eq!(agent.observed(1).last_exit.map(|exit| exit.code), Some(exit_code));
        if exit_code == 143 {
            assert_eq!(fixture.machine.state().probes, 1, "the command ran");
        }
        agent.stop().await;
    }
}

#[tokio::test]
async fn equal_containers_restart_separately_and_complete_together() {
    let mut item = replica(1);
    let spec = Arc::make_mut(&mut item.spec);
    let name = Name::new("worker").expect("a name");
    let worker = spec.template.container_id(item.id, &name).0;
    let container = Container::new(name, spec.template.first().spec.clone());
    spec.template.containers.push(container);
    spec.restart.condition = RestartCondition::OnFailure;
    let fixture = Fixture::new();
    let mut agent = fixture.start();
    agent.begin_session().await;
    agent.send_full(vec![Assignment::Replica(item)]).await;
    agent.until_phase(1, Phase::Running).await;
    until("both run", || agent.observed(1).ready).await;
    agent.stop().await;

    fixture.machine.exit(worker, 1);
    let agent = fixture.start();
    agent.until_phase(1, Phase::Running).await;
    until("the next agent restarts the one that exited", || {
        let observed = agent.observed(1);
        observed.ready
            && observed
                .containers
                .iter()
                .map(|container| container.restarts)
                .eq([0, 1])
    })
    .await;
    assert_eq!(fixture.machine.state().launches, 3);

    fixture.machine.exit(1, 0);
    until("the first has exited", || agent.observed(1).pid.is_none()).await;
    assert_eq!(agent.observed(1).phase, Phase::Running);
    fixture.machine.exit(worker, 0);
    agent.until_phase(1, Phase::Completed).await;
    assert!(fixture.machine.state().containers.is_empty());
    agent.stop().await;
}
