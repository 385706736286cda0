//! Handling of assignment sets, against fake drivers.

use std::collections::VecDeque;
use std::sync::Arc;

use gantry_datapath::{Connection, Connections, ListeningPorts, Transfer};
use gantry_model::assignment::{Assignment, AssignmentKey, ReplicaAssignment};
use gantry_model::object::{ImageRequest, PreparationState};
use gantry_model::phase::{Desired, Phase};
use gantry_model::spec::{HealthCheck, HealthTest, PortMode, PortSpec, Protocol, RestartPolicy};
use gantry_model::{DurationMs, NodeId, ReplicaId, ServiceId, Timestamp};
use serde_json::json;

use super::harness::{Fixture, item, wanted};
use crate::node::outbox::StatusUpdate;
use crate::testing::{replica, until};
use gantry_lifecycle::Update;

#[tokio::test]
async fn a_replica_runs_and_its_set_is_acknowledged() {
    let fixture = Fixture::new();
    let mut agent = fixture.start();
    agent.begin_session().await;
    agent.send_full(vec![item(1)]).await;
    agent.until_phase(1, Phase::Running).await;
    agent.until_acknowledged().await;
    let observed = agent.observed(1);
    assert!(
        observed.ready && observed.pid.map(std::num::NonZeroU32::get) == Some(1001),
        "{observed:?}"
    );
    assert!(fixture.machine.state().attached.contains(&ReplicaId(1)));
    agent.stop().await;
    assert!(
        fixture
            .machine
            .container(1)
            .is_some_and(|container| container.exit.is_none())
    );
}

#[tokio::test]
async fn a_replica_unknown_to_a_recovered_cluster_keeps_its_volumes_and_stops_before_another_starts() {
    let fixture = Fixture::new();
    let mut agent = fixture.start();
    agent.begin_session().await;
    agent.send_full(vec![item(2)]).await;
    agent.until_phase(2, Phase::Running).await;
    fixture.machine.state().ignores_signals = true;
    agent.begin_recovered_session().await;
    agent.send_full(vec![item(1)]).await;
    agent.until_acknowledged().await;
    until("it is signalled and its volumes are retained", || {
        let is_signalled = fixture
            .machine
            .container(2)
            .is_some_and(|container| !container.signals.is_empty());
        is_signalled && fixture.machine.state().volumes_kept.contains(&ReplicaId(2))
    })
    .await;
    assert_eq!(agent.shared.outbox.phase(ReplicaId(1)), None);
    fixture.machine.exit(2, 0);
    agent.until_phase(1, Phase::Running).await;
    let dir = agent.shared.disk.replica(ReplicaId(2));
    until("it is removed", || !dir.exists()).await;
    agent.stop().await;
}

#[tokio::test]
async fn mismatched_delta_requests_a_full_set() {
    let fixture = Fixture::new();
    let mut agent = fixture.start();
    agent.begin_session().await;
    agent.send_full(vec![item(1)]).await;
    let lost = Update {
        applies_to: 7,
        results_in: 8,
        put: vec![item(2)],
        remove: vec![AssignmentKey::Replica(ReplicaId(1))],
        ..Update::default()
    };
    agent.update(lost).await;
    until("a full set is requested", || agent.acks.borrow().resyncs == 1).await;
    agent.until_phase(1, Phase::Running).await;
    assert!(fixture.machine.container(2).is_none());
    agent.send_full(vec![item(1), item(2)]).await;
    agent.until_phase(2, Phase::Running).await;
    agent.stop().await;
}

#[tokio::test]
async fn acknowledgement_waits_for_the_datapath_and_sets_coalesce() {
    let fixture = Fixture::new();
    let mut agent = fixture.start();
    agent.begin_session().await;
    agent.send_full(vec![]).await;
    agent.until_acknowledged().await;
    let applications = fixture.machine.state().plans.len();
    let permits = fixture.machine.gate.available_permits();
    fixture.machine.gate.forget_permits(permits);
    for slot in 1..=20 {
        agent.send_delta(vec![item(slot)], vec![]).await;
    }
    agent.until_phase(20, Phase::Running).await;
    assert!(agent.acknowledged() < agent.number, "the datapath has not been applied");
    fixture.machine.gate.add_permits(permits);
    agent.until_acknowledged().await;
    let applied = fixture.machine.state().plans.len() - applications;
    assert!((1..=3).contains(&applied), "20 sets took {applied} datapath updates");
    agent.stop().await;
}

#[tokio::test]
async fn stop_releases_the_replica_and_removal_leaves_nothing() {
    let fixture = Fixture::new();
    let mut agent = fixture.start();
    agent.begin_session().await;
    agent.send_full(vec![item(1)]).await;
    agent.until_phase(1, Phase::Running).await;
    agent.send_delta(vec![wanted(1, Desired::Stop)], vec![]).await;
    agent.until_phase(1, Phase::Stopped).await;
    assert!(
        !fixture.machine.state().attached.contains(&ReplicaId(1)),
        "released before it was reported"
    );
    let dir = agent.shared.disk.replica(ReplicaId(1));
    assert!(dir.exists(), "its record is kept");
    agent.send_delta(vec![wanted(1, Desired::Remove)], vec![]).await;
    until("its directory is removed", || !dir.exists()).await;
    until("the removal is reported", || {
        agent.shared.outbox.resend_all();
        agent
            .shared
            .outbox
            .take(10)
            .contains(&StatusUpdate::Removed(ReplicaId(1)))
    })
    .await;
    assert!(fixture.machine.state().volumes_removed.contains(&ReplicaId(1)));
    agent
        .send_delta(vec![], vec![AssignmentKey::Replica(ReplicaId(1))])
        .await;
    agent.until_acknowledged().await;
    agent.shared.outbox.resend_all();
    assert_eq!(agent.shared.outbox.take(10), [], "the leader knows");
    agent.stop().await;
}

#[tokio::test]
async fn container_that_ignores_signals_is_killed_after_the_grace_period() {
    let fixture = Fixture::new();
    fixture.machine.state().ignores_signals = true;
    let mut agent = fixture.start();
    agent.begin_session().await;
    let mut stubborn = replica(1);
    let container = &mut Arc::make_mut(&mut stubborn.spec).template.containers[0].spec;
    container.stop_grace_period = Some(DurationMs(50));
    container.stop_signal = Some("SIGINT".into());
    agent.send_full(vec![Assignment::Replica(stubborn.clone())]).await;
    agent.until_phase(1, Phase::Running).await;
    stubborn.desired = Desired::Stop;
    agent.send_delta(vec![Assignment::Replica(stubborn)], vec![]).await;
    agent.until_phase(1, Phase::Stopped).await;
    let last_exit = agent.observed(1).last_exit.expect("it exited");
    assert_eq!(last_exit.code, 137);
    agent.stop().await;
}

#[tokio::test]
async fn a_released_replica_is_recorded_under_its_new_service() {
    let fixture = Fixture::new();
    let mut agent = fixture.start();
    agent.begin_session().await;
    agent.send_full(vec![item(1)]).await;
    agent.until_phase(1, Phase::Running).await;
    let released = ReplicaAssignment {
        service: ServiceId(2),
        service_name: "released".parse().expect("a name"),
        ..replica(1)
    };
    agent.send_delta(vec![Assignment::Replica(released)], Vec::new()).await;
    until("the record has the new name", || {
        matches!(agent.shared.disk.find_record("shop/released.1"), Ok(Some(_)))
    })
    .await;
    assert_eq!(fixture.machine.state().launches, 1, "it was not restarted");
    agent.stop().await;
}

#[tokio::test]
async fn a_new_agent_adopts_what_runs_without_touching_it() {
    let fixture = Fixture::new();
    let mut agent = fixture.start();
    agent.begin_session().await;
    agent.send_full(vec![item(1), item(2)]).await;
    agent.until_phase(1, Phase::Running).await;
    agent.until_phase(2, Phase::Running).await;
    let sequence = agent.observed(1).sequence;
    agent.stop().await;
    let plans = fixture.machine.state().plans.len();

    // No server is reachable, so there is no session.
    let agent = fixture.start();
    agent.until_phase(1, Phase::Running).await;
    until("the network is applied from the saved set", || {
        fixture.machine.state().plans.len() > plans
    })
    .await;
    assert_eq!(fixture.machine.state().launches, 2, "nothing was started");
    let observed = agent.observed(1);
    assert!(
        observed.ready
            && observed.pid.map(std::num::NonZeroU32::get)
                == fixture.machine.container(1).map(|container| container.pid)
    );
    assert!(observed.sequence >= sequence);

    // Restarts also work without a server.
    fixture.machine.exit(1, 1);
    until("it is restarted", || fixture.machine.state().launches == 3).await;
    until("the restart is counted", || agent.observed(1).restarts == 1).await;
    agent.stop().await;
}

fn reachable(ports: &[u16]) -> ListeningPorts {
    ListeningPorts {
        reachable: ports.iter().copied().collect(),
        ..ListeningPorts::default()
    }
}

fn published(slot: u32) -> ReplicaAssignment {
    let mut item = replica(slot);
    Arc::make_mut(&mut item.spec).ports = vec![PortSpec {
        target: 80,
        published: Some(8080),
        published_last: None,
        protocol: Protocol::Tcp,
        mode: PortMode::Ingress,
        host_ip: None,
        interface: None,
        name: None,
    }];
    item
}

fn with_desired(item: &ReplicaAssignment, desired: Desired) -> Assignment {
    Assignment::Replica(ReplicaAssignment {
        desired,
        ..item.clone()
    })
}

/// Returns `open` connections, of which `idle` have long been silent and the others have a request to read.
fn clients(open: u64, idle: u64) -> Connections {
    let silent = Transfer {
        bytes: 100,
        silence: DurationMs::secs(60),
    };
    let connection = |id| Connection {
        id,
        remote: [10, 128, 9, 9].into(),
        has_backlog: id >= idle,
        received: silent,
        sent: silent,
    };
    Connections {
        open: (0..open).map(connection).collect(),
        ..Connections::default()
    }
}

#[tokio::test]
async fn a_stop_waits_for_connections_in_use_and_not_for_idle_ones() {
    let fixture = Fixture::new();
    let mut agent = fixture.start();
    agent.begin_session().await;
    agent.send_full(vec![item(1)]).await;
    agent.until_phase(1, Phase::Running).await;
    fixture.machine.state().connections.insert(ReplicaId(1), clients(3, 1));
    agent.send_delta(vec![wanted(1, Desired::Stop)], vec![]).await;
    until("the status shows the active connections", || {
        agent.observed(1).message.contains("2 connections in use (1 idle")
    })
    .await;
    let container = fixture.machine.container(1).expect("it runs");
    assert_eq!(
        container.signals,
        [] as [i32; 0],
        "no signal before the connections have drained"
    );

    // A new agent receives the stop request again and also waits.
    agent.stop().await;
    let mut agent = fixture.start();
    agent.begin_session().await;
    agent.send_full(vec![wanted(1, Desired::Stop)]).await;
    until("it waits again", || agent.observed(1).message.contains("in use")).await;
    fixture.machine.state().connections.insert(ReplicaId(1), clients(1, 1));
    agent.until_phase(1, Phase::Stopped).await;
    agent.stop().await;
}

#[tokio::test]
async fn drain_waits_for_a_late_connection() {
    let fixture = Fixture::new();
    let mut agent = fixture.start();
    agent.begin_session().await;
    agent.send_full(vec![item(1)]).await;
    agent.until_phase(1, Phase::Running).await;
    let busy = clients(1, 0);
    {
        let mut machine = fixture.machine.state();
        machine.listening = Some(reachable(&[80]));
        machine.connection_polls = VecDeque::from([Connections::default()]);
        machine.connections.insert(ReplicaId(1), busy);
    }
    agent.send_delta(vec![wanted(1, Desired::Stop)], vec![]).await;
    until("it waits", || agent.observed(1).message.contains("in use")).await;
    let container = fixture.machine.container(1).expect("it runs");
    assert_eq!(container.signals, [] as [i32; 0], "no signal after the first idle poll");
    fixture
        .machine
        .state()
        .connections
        .insert(ReplicaId(1), Connections::default());
    agent.until_phase(1, Phase::Stopped).await;
    agent.stop().await;
}

#[tokio::test]
async fn a_late_connection_is_awaited_only_if_one_can_come_and_another_replica_would_serve_it() {
    for (has_successor, has_selector, is_withdrawn, has_clients, waits) in [
        (false, false, false, true, false),
        (false, true, false, false, true),
        (true, false, false, false, true),
        (true, false, true, true, true),
        (true, true, true, false, true),
        (true, false, true, false, false),
    ] {
        let fixture = Fixture::new();
        let mut agent = fixture.start();
        agent.begin_session().await;
        agent.send_full(vec![item(1)]).await;
        agent.until_phase(1, Phase::Running).await;
        let busy = clients(1, 0);
        {
            let mut machine = fixture.machine.state();
            machine.listening = Some(reachable(&[80]));
            machine.connection_polls = VecDeque::from([Connections::default()]);
            machine.connections.insert(ReplicaId(1), busy);
            machine.has_recent_clients = has_clients;
        }
        if is_withdrawn {
            agent.send_delta(vec![wanted(1, Desired::Drain)], vec![]).await;
            until("the worker knows of the removal", || {
                let record = agent.shared.disk.record(ReplicaId(1)).ok().flatten();
                record.is_some_and(|record| record.item.desired == Desired::Drain)
            })
            .await;
        }
        let frontend = |id: u64, has_endpoint: bool, has_selector: bool| {
            let endpoint =
                json!({ "replica": ReplicaId(2), "node": NodeId(2), "slot": { "index": 2 }, "address": "10.128.9.2" });
            let frontend = json!({
                "id": ServiceId(id), "namespace": "shop", "name": format!("web{id}"), "endpoint_mode": "vip",
                "endpoints": Vec::from_iter(has_endpoint.then_some(endpoint)), "has_selector": has_selector,
            });
            Assignment::Frontend(Arc::new(serde_json::from_value(frontend).expect("a frontend")))
        };
        let own = frontend(1, has_successor, false);
        let other = frontend(2, true, has_selector);
        agent
            .send_delta(vec![own, other, wanted(1, Desired::Stop)], vec![])
            .await;
        let is_signalled = || {
            fixture
                .machine
                .container(1)
                .is_none_or(|container| !container.signals.is_empty())
        };
        until("it stops or waits", || {
            is_signalled() || agent.observed(1).message.contains("in use")
        })
        .await;
        assert_eq!(is_signalled(), !waits);
        agent.stop().await;
    }
}

#[tokio::test]
async fn a_stop_waits_for_connections_no_longer_than_the_drain_timeout() {
    let fixture = Fixture::new();
    let mut agent = fixture.start();
    agent.begin_session().await;
    let mut short = replica(1);
    let template = &mut Arc::make_mut(&mut short.spec).template;
    template.containers[0].spec.stop_grace_period = Some(DurationMs::secs(3_600));
    template.drain_timeout = Some(DurationMs(300));
    agent.send_full(vec![Assignment::Replica(short.clone())]).await;
    agent.until_phase(1, Phase::Running).await;
    let forever = clients(1, 0);
    fixture.machine.state().connections.insert(ReplicaId(1), forever);
    agent
        .send_delta(vec![with_desired(&short, Desired::Remove)], vec![])
        .await;
    until("it is removed", || agent.shared.outbox.phase(ReplicaId(1)).is_none()).await;
    agent.stop().await;
}

#[tokio::test]
async fn replica_is_unready_as_soon_as_its_process_exits() {
    let fixture = Fixture::new();
    let mut agent = fixture.start();
    agent.begin_session().await;
    agent.send_full(vec![item(1)]).await;
    agent.until_phase(1, Phase::Running).await;
    until("it is ready", || agent.observed(1).ready).await;
    fixture.machine.exit_process(1);
    until("it is no longer ready", || !agent.observed(1).ready).await;
    assert_eq!(
        (agent.observed(1).phase, fixture.machine.state().launches),
        (Phase::Running, 1)
    );
    fixture.machine.exit(1, 1);
    until("the restarted container is ready", || agent.observed(1).ready).await;
    assert_eq!(fixture.machine.state().launches, 2);
    agent.stop().await;
}

#[tokio::test]
async fn container_that_exits_while_draining_is_not_restarted() {
    let fixture = Fixture::new();
    let mut agent = fixture.start();
    agent.begin_session().await;
    agent.send_full(vec![item(1)]).await;
    agent.until_phase(1, Phase::Running).await;
    let forever = clients(1, 0);
    fixture.machine.state().connections.insert(ReplicaId(1), forever);
    agent.send_delta(vec![wanted(1, Desired::Stop)], vec![]).await;
    until("it waits", || agent.observed(1).message.contains("in use")).await;
    fixture.machine.exit(1, 1);
    agent.until_phase(1, Phase::Stopped).await;
    assert_eq!(fixture.machine.state().launches, 1);
    agent.stop().await;
}

#[tokio::test]
async fn without_a_health_check_a_replica_is_ready_when_it_accepts_connections() {
    let fixture = Fixture::new();
    fixture.machine.state().listening = Some(reachable(&[]));
    let mut agent = fixture.start();
    agent.begin_session().await;
    agent.send_full(vec![Assignment::Replica(published(1))]).await;
    until("the status names the port", || {
        agent.shared.outbox.phase(ReplicaId(1)) == Some(Phase::Running)
            && agent.observed(1).message.contains("on port 80")
    })
    .await;
    let before = agent.observed(1);
    assert!(!before.ready);
    fixture.machine.state().listening = Some(reachable(&[80]));
    until("it is ready", || agent.observed(1).ready).await;
    assert!(agent.observed(1).sequence > before.sequence);
    agent.stop().await;
}

/// The previous agent's last report may be newer than its saved state.
#[tokio::test]
async fn new_agent_readiness_report_supersedes_the_previous_one() {
    let fixture = Fixture::new();
    fixture.machine.state().listening = Some(reachable(&[]));
    let mut agent = fixture.start();
    agent.begin_session().await;
    agent.send_full(vec![Assignment::Replica(published(1))]).await;
    until("it waits for its port", || {
        agent.shared.outbox.phase(ReplicaId(1)) == Some(Phase::Running)
            && agent.observed(1).message.contains("on port 80")
    })
    .await;
    let mut known = agent.observed(1);
    agent.stop().await;

    let polls = fixture.machine.state().port_polls;
    let agent = fixture.start();
    until("the ports were polled twice", || {
        fixture.machine.state().port_polls > polls + 1
    })
    .await;
    assert_eq!(
        agent.shared.outbox.phase(ReplicaId(1)),
        None,
        "nothing is reported until its readiness is known"
    );
    fixture.machine.state().listening = Some(reachable(&[80]));
    until("it is reported", || agent.shared.outbox.phase(ReplicaId(1)).is_some()).await;
    assert!(known.merge(&agent.observed(1)) && known.ready, "{known:?}");
    agent.stop().await;
}

#[tokio::test]
async fn exit_while_the_agent_was_down_is_reported_and_handled() {
    let fixture = Fixture::new();
    let mut agent = fixture.start();
    agent.begin_session().await;
    let mut once = replica(2);
    Arc::make_mut(&mut once.spec).restart = RestartPolicy {
        condition: gantry_model::spec::RestartCondition::None,
        ..RestartPolicy::default()
    }
    .into();
    agent.send_full(vec![item(1), Assignment::Replica(once)]).await;
    agent.until_phase(1, Phase::Running).await;
    agent.until_phase(2, Phase::Running).await;
    agent.stop().await;
    fixture.machine.exit(1, 3);
    fixture.machine.exit(2, 4);

    let agent = fixture.start();
    agent.until_phase(2, Phase::Failed).await;
    assert_eq!(agent.observed(2).last_exit.map(|exit| exit.code), Some(4));
    until("the other replica is restarted", || {
        fixture.machine.state().launches == 3
    })
    .await;
    assert_eq!(agent.observed(1).last_exit.map(|exit| exit.code), Some(3));
    agent.stop().await;
}

#[tokio::test]
async fn only_a_full_set_removes_unlisted_replicas() {
    let fixture = Fixture::new();
    let mut agent = fixture.start();
    agent.begin_session().await;
    agent.send_full(vec![item(1), item(2)]).await;
    agent.until_phase(1, Phase::Running).await;
    agent.until_phase(2, Phase::Running).await;
    agent.stop().await;

    // One leftover without a record, and one with only a network namespace.
    let leftover = fixture.data_dir().join("replicas").join(ReplicaId(9).to_string());
    std::fs::create_dir_all(&leftover).expect("created");
    fixture.machine.state().attached.insert(ReplicaId(8));
    let mut agent = fixture.start();
    agent.until_phase(1, Phase::Running).await;
    agent.begin_session().await;
    assert!(
        leftover.exists() && fixture.machine.container(2).is_some(),
        "opening a session removes nothing"
    );
    agent.send_full(vec![item(1)]).await;
    until("the unlisted replica is removed", || {
        fixture.machine.container(2).is_none()
    })
    .await;
    until("the leftovers are removed", || {
        !leftover.exists() && !fixture.machine.state().attached.contains(&ReplicaId(8))
    })
    .await;
    assert!(
        fixture
            .machine
            .container(1)
            .is_some_and(|container| container.exit.is_none())
    );
    agent.stop().await;
}

#[tokio::test]
async fn a_new_session_changes_nothing_for_replicas() {
    let fixture = Fixture::new();
    let mut agent = fixture.start();
    agent.begin_session().await;
    agent.send_full(vec![item(1)]).await;
    agent.until_phase(1, Phase::Running).await;
    agent.begin_session().await;
    agent.send_full(vec![item(1)]).await;
    agent.until_acknowledged().await;
    assert_eq!(fixture.machine.state().launches, 1);
    assert!(
        fixture
            .machine
            .container(1)
            .is_some_and(|container| container.signals.is_empty())
    );
    agent.stop().await;
}

#[tokio::test]
async fn preparation_is_retried_until_the_image_arrives() {
    let fixture = Fixture::new();
    fixture.machine.state().image_failures = 2;
    let mut agent = fixture.start();
    agent.begin_session().await;
    agent.send_full(vec![item(1)]).await;
    until("the reason is reported", || {
        agent.shared.outbox.phase(ReplicaId(1)) == Some(Phase::Preparing)
            && agent.observed(1).message.contains("web:v1")
    })
    .await;
    agent.until_phase(1, Phase::Running).await;
    assert_eq!(agent.observed(1).message, "");
    agent.stop().await;
}

#[tokio::test]
async fn a_prepared_image_is_on_disk_but_a_start_does_not_wait_for_that() {
    let fixture = Fixture::new();
    let mut agent = fixture.start();
    agent.begin_session().await;
    agent.send_full(vec![item(1)]).await;
    agent.until_phase(1, Phase::Running).await;
    assert_eq!(fixture.machine.state().image_flushes, 0);

    let mut node = crate::testing::node();
    node.images_to_prepare.push(ImageRequest {
        namespace: "shop".parse().unwrap(),
        digest: format!("sha256:{}", "b".repeat(64)),
        image: "web:v2".to_string(),
    });
    agent.send_delta(vec![Assignment::Node(node)], Vec::new()).await;
    until("the image is reported as ready", || {
        let info = agent.shared.dynamic_info.borrow();
        let mut reports = info.prepared_images.values().flatten();
        reports.any(|report| report.state == PreparationState::Ready)
    })
    .await;
    assert_eq!(fixture.machine.state().image_flushes, 1);
    agent.stop().await;
}

#[tokio::test]
async fn unhealthy_container_is_restarted() {
    let fixture = Fixture::new();
    let mut agent = fixture.start();
    agent.begin_session().await;
    let mut checked = replica(1);
    Arc::make_mut(&mut checked.spec).template.containers[0].spec.healthcheck = Some(Box::new(HealthCheck {
        interval: DurationMs(20),
        retries: 2,
        ..HealthCheck::with_defaults(HealthTest::Shell("true".into()))
    }));
    agent.send_full(vec![Assignment::Replica(checked)]).await;
    until("it is ready", || {
        agent.shared.outbox.phase(ReplicaId(1)).is_some() && agent.observed(1).ready
    })
    .await;
    fixture.machine.state().is_unhealthy = true;
    until("it is restarted", || fixture.machine.state().launches >= 2).await;
    fixture.machine.state().is_unhealthy = false;
    until("it is ready again", || agent.observed(1).ready).await;
    assert!(agent.observed(1).restarts >= 1);
    assert!(agent.observed(1).ready_since.get() > Some(Timestamp(0)));
    agent.stop().await;
}

/// The black-box tests of bind mounts show that files with the label arrive.
#[tokio::test]
async fn project_files_without_the_label_of_the_namespace_are_refused() {
    let fixture = Fixture::new();
    let mut agent = fixture.start();
    agent.begin_session().await;
    let mut assigned = replica(1);
    let container = &mut Arc::make_mut(&mut assigned.spec).template.containers[0].spec;
    container.project_mounts.push(gantry_model::spec::ProjectMount {
        source: "./app.conf".to_string(),
        delivery: gantry_model::spec::Delivery::Copy {
            image: format!("sha256:{}", "a".repeat(64)),
            target: "/app.conf".to_string(),
            read_only: true,
        },
    });
    agent.send_full(vec![Assignment::Replica(assigned)]).await;
    until("the reason is reported", || {
        agent.shared.outbox.phase(ReplicaId(1)).is_some()
            && agent.observed(1).message.contains("was not uploaded for namespace")
    })
    .await;
    assert_eq!(fixture.machine.state().launches, 0);
    agent.stop().await;
}
