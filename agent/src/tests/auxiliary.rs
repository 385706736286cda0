//! Replicas with auxiliary containers, against fake drivers.

use std::sync::Arc;

use gantry_model::assignment::{Assignment, ReplicaAssignment};
use gantry_model::phase::{Desired, Phase};
use gantry_model::spec::{Container, ContainerSpec, HealthCheck, HealthTest, Hook, Join, JoinKind, JoinSource};
use gantry_model::{DurationMs, ReplicaId};

use super::harness::Fixture;
use crate::testing::{replica, until};

/// Returns a replica with the init container `migrate` and the sidecar `proxy`, and their IDs.
fn with_auxiliaries() -> (ReplicaAssignment, u64, u64) {
    let mut item = replica(1);
    let auxiliary = |name: &str, sidecar| Container {
        name: name.parse().expect("a name"),
        spec: ContainerSpec {
            image: "tools:v1".into(),
            ..ContainerSpec::default()
        },
        sidecar,
        ..Container::default()
    };
    let template = &mut Arc::make_mut(&mut item.spec).template;
    template.init_containers = vec![auxiliary("migrate", false), auxiliary("proxy", true)];
    let [migrate, proxy] =
        [0, 1].map(|index: usize| template.container_id(item.id, &template.init_containers[index].name).0);
    (item, migrate, proxy)
}

fn with_desired(item: &ReplicaAssignment, desired: Desired) -> Assignment {
    Assignment::Replica(ReplicaAssignment {
        desired,
        ..item.clone()
    })
}

#[tokio::test]
async fn init_containers_run_first_and_sidecars_live_as_long_as_the_replica() {
    let fixture = Fixture::new();
    let mut agent = fixture.start();
    let (item, migrate, proxy) = with_auxiliaries();
    let is_running = |id: u64| {
        fixture
            .machine
            .container(id)
            .is_some_and(|container| container.exit.is_none())
    };
    agent.begin_session().await;
    agent.send_full(vec![Assignment::Replica(item.clone())]).await;
    until("the init container runs", || is_running(migrate)).await;
    assert!(
        !is_running(1) && !is_running(proxy),
        "it runs before all other containers"
    );
    until("the status names the init container", || {
        agent.observed(1).message == "running init container migrate"
    })
    .await;

    fixture.machine.exit(migrate, 3);
    until("its failure is reported", || {
        agent
            .observed(1)
            .message
            .contains("init container migrate: exit code 3")
    })
    .await;
    until("it is retried", || is_running(migrate)).await;
    fixture.machine.exit(migrate, 0);
    agent.until_phase(1, Phase::Running).await;
    assert!(is_running(proxy), "the sidecar started first");
    assert!(agent.observed(1).ready);

    let launches = fixture.machine.state().launches;
    fixture.machine.exit(1, 1);
    until("only the main container is restarted", || is_running(1)).await;
    assert_eq!(fixture.machine.state().launches, launches + 1);

    agent.send_delta(vec![with_desired(&item, Desired::Stop)], vec![]).await;
    agent.until_phase(1, Phase::Stopped).await;
    let left: Vec<_> = fixture.machine.state().containers.keys().copied().collect();
    assert_eq!(left, [] as [ReplicaId; 0]);
    agent
        .send_delta(vec![with_desired(&item, Desired::Remove)], vec![])
        .await;
    until("its volumes are removed", || {
        fixture.machine.state().volumes_removed.contains(&ReplicaId(proxy))
    })
    .await;
    agent.stop().await;
}

#[tokio::test]
async fn a_replica_is_not_ready_while_a_sidecar_is_down() {
    let fixture = Fixture::new();
    let mut agent = fixture.start();
    let (item, migrate, proxy) = with_auxiliaries();
    agent.begin_session().await;
    agent.send_full(vec![Assignment::Replica(item)]).await;
    until("the init container runs", || {
        fixture.machine.container(migrate).is_some()
    })
    .await;
    fixture.machine.exit(migrate, 0);
    agent.until_phase(1, Phase::Running).await;

    fixture.machine.state().launch_fails = Some(127);
    fixture.machine.exit(proxy, 2);
    until("it is not ready and reports why", || {
        let observed = agent.observed(1);
        !observed.ready
            && observed
                .message
                .contains("sidecar proxy: no such program; restarting in")
    })
    .await;
    fixture.machine.state().launch_fails = None;
    until("it is ready again", || agent.observed(1).ready).await;
    assert_eq!(agent.observed(1).message, "");
    assert_eq!(agent.observed(1).restarts, 0, "the main container was not restarted");
    agent.stop().await;
}

#[tokio::test]
async fn new_agent_adopts_auxiliary_containers() {
    let fixture = Fixture::new();
    let mut agent = fixture.start();
    let (item, migrate, proxy) = with_auxiliaries();
    agent.begin_session().await;
    agent.send_full(vec![Assignment::Replica(item.clone())]).await;
    until("the init container runs", || {
        fixture.machine.container(migrate).is_some()
    })
    .await;
    agent.stop().await;

    // Restarted mid-preparation: the running init container is awaited, not started twice.
    let mut agent = fixture.start();
    fixture.machine.exit(migrate, 0);
    agent.until_phase(1, Phase::Running).await;
    assert_eq!(fixture.machine.state().launches, 3);
    agent.stop().await;

    // The directories of auxiliary containers are not treated as leftovers.
    let dir = fixture.data_dir().join("replicas").join(ReplicaId(proxy).to_string());
    let leftover = fixture.data_dir().join("replicas").join(ReplicaId(99).to_string());
    for dir in [&dir, &leftover] {
        std::fs::create_dir_all(dir).expect("created");
    }
    agent = fixture.start();
    agent.begin_session().await;
    agent.send_full(vec![Assignment::Replica(item)]).await;
    until("the leftover is removed", || !leftover.exists()).await;
    assert!(dir.exists());
    fixture.machine.exit(proxy, 0);
    until("the new agent supervises the sidecar", || {
        fixture.machine.state().launches == 4
    })
    .await;
    agent.stop().await;
}

#[tokio::test]
async fn colocated_container_starts_after_main_is_ready_and_both_are_required() {
    let fixture = Fixture::new();
    fixture.machine.state().is_unhealthy = true;
    let mut agent = fixture.start();
    let (mut item, _, app) = with_auxiliaries();
    let spec = Arc::make_mut(&mut item.spec);
    let mut colocated = std::mem::take(&mut spec.template.init_containers).remove(1);
    colocated.sidecar = false;
    colocated.start_after = Some(spec.template.first().name.clone());
    spec.template.containers.push(colocated);
    spec.template.containers[0].spec.healthcheck = Some(Box::new(HealthCheck {
        interval: DurationMs(20),
        retries: 1000,
        ..HealthCheck::with_defaults(HealthTest::Shell("true".into()))
    }));
    agent.begin_session().await;
    agent.send_full(vec![Assignment::Replica(item)]).await;
    until("it was checked", || fixture.machine.state().probes > 3).await;
    assert!(
        fixture.machine.container(app).is_none(),
        "the main container is not ready"
    );
    assert!(
        agent
            .observed(1)
            .message
            .contains("starts when the main container is ready")
    );
    fixture.machine.state().is_unhealthy = false;
    until("both run", || agent.observed(1).ready).await;
    let before = fixture.machine.container(app).expect("it runs").pid;
    agent.stop().await;

    let agent = fixture.start();
    until("it is ready under the next agent, too", || {
        agent.shared.outbox.phase(ReplicaId(1)).is_some() && agent.observed(1).ready
    })
    .await;
    assert_eq!(
        fixture.machine.container(app).map(|container| container.pid),
        Some(before)
    );
    agent.stop().await;
}

#[tokio::test]
async fn unhealthy_sidecar_is_restarted_and_makes_the_replica_unready() {
    let fixture = Fixture::new();
    fixture.machine.state().is_unhealthy = true;
    let mut agent = fixture.start();
    let (mut item, _, proxy) = with_auxiliaries();
    let spec = Arc::make_mut(&mut item.spec);
    spec.template.init_containers.remove(0);
    spec.template.init_containers[0].spec.healthcheck = Some(Box::new(HealthCheck {
        interval: DurationMs(20),
        retries: 3,
        ..HealthCheck::with_defaults(HealthTest::Shell("true".into()))
    }));
    agent.begin_session().await;
    agent.send_full(vec![Assignment::Replica(item)]).await;
    until("it waits for the first check", || {
        agent.shared.outbox.phase(ReplicaId(1)) == Some(Phase::Running)
            && agent
                .observed(1)
                .message
                .contains("sidecar proxy is waiting for its first health check")
    })
    .await;
    assert!(!agent.observed(1).ready);
    fixture.machine.state().is_unhealthy = false;
    until("it is ready", || agent.observed(1).ready).await;
    assert_eq!(agent.observed(1).message, "");

    let before = fixture.machine.container(proxy).expect("it runs").pid;
    fixture.machine.state().is_unhealthy = true;
    until("the status names the unhealthy container", || {
        let observed = agent.observed(1);
        !observed.ready
            && observed
                .message
                .contains("sidecar proxy: health check failed 3 times: checked (killed by signal 15); restarting")
    })
    .await;
    fixture.machine.state().is_unhealthy = false;
    until("it is ready again", || agent.observed(1).ready).await;
    assert_ne!(fixture.machine.container(proxy).expect("it runs").pid, before);
    assert_eq!(agent.observed(1).restarts, 0, "the main container was not restarted");
    agent.stop().await;
}

/// Runs a replica until its main container has started, and stops the agent.
async fn initialize(fixture: &Fixture, item: ReplicaAssignment, migrate: u64) {
    let mut agent = fixture.start();
    agent.begin_session().await;
    agent.send_full(vec![Assignment::Replica(item)]).await;
    until("the init container runs", || {
        fixture.machine.container(migrate).is_some()
    })
    .await;
    fixture.machine.exit(migrate, 0);
    agent.until_phase(1, Phase::Running).await;
    agent.stop().await;
}

/// Makes a container's last start belong to an earlier boot. Its exit status is kept, as on a real host.
fn change_boot(fixture: &Fixture, container: u64) {
    let dir = fixture
        .data_dir()
        .join("replicas")
        .join(ReplicaId(container).to_string());
    let path = dir.join("boot.json");
    assert!(path.exists(), "the boot was recorded");
    crate::data_dir::write(&path, &"earlier-boot").expect("written");
}

#[tokio::test]
async fn server_that_exits_successfully_during_a_shutdown_runs_again() {
    for is_reboot in [false, true] {
        let fixture = Fixture::new();
        let mut item = crate::testing::replica(1);
        std::sync::Arc::make_mut(&mut item.spec).restart.condition = gantry_model::spec::RestartCondition::OnFailure;
        let mut agent = fixture.start();
        agent.begin_session().await;
        agent.send_full(vec![Assignment::Replica(item)]).await;
        agent.until_phase(1, Phase::Running).await;
        agent.stop().await;
        fixture.machine.exit(1, 0);
        if is_reboot {
            change_boot(&fixture, 1);
        }
        let mut agent = fixture.start();
        if is_reboot {
            until("the server runs again", || fixture.machine.state().launches == 2).await;
        } else {
            agent.begin_session().await;
            agent.until_phase(1, Phase::Completed).await;
        }
        agent.stop().await;
    }
}

#[tokio::test]
async fn init_container_runs_again_after_a_reboot_but_not_after_an_agent_restart() {
    for is_reboot in [false, true] {
        let fixture = Fixture::new();
        let (item, migrate, proxy) = with_auxiliaries();
        let is_running = |id: u64| {
            fixture
                .machine
                .container(id)
                .is_some_and(|container| container.exit.is_none())
        };
        initialize(&fixture, item, migrate).await;
        fixture.machine.exit(1, 255);
        fixture.machine.exit(proxy, 255);
        if is_reboot {
            change_boot(&fixture, migrate);
        }
        let agent = fixture.start();
        if is_reboot {
            until("the init container runs again", || is_running(migrate)).await;
            assert!(!is_running(1) && !is_running(proxy), "the others wait for it");
            fixture.machine.exit(migrate, 0);
        }
        until("the main container runs again", || is_running(1)).await;
        assert_eq!(fixture.machine.state().launches, 5 + u32::from(is_reboot));
        agent.stop().await;
    }
}

#[tokio::test]
async fn removed_node_runs_pre_stop_hooks_within_the_grace_period_and_signals_sidecars() {
    let fixture = Fixture::new();
    let (mut item, migrate, proxy) = with_auxiliaries();
    let template = &mut Arc::make_mut(&mut item.spec).template;
    template.init_containers[1].hooks.pre_stop = vec![Hook::Sleep(DurationMs(1))];
    template.init_containers[1].spec.stop_grace_period = Some(DurationMs::secs(10));
    template.first_mut().hooks.pre_stop = vec![Hook::Sleep(DurationMs::secs(60))];
    template.first_mut().spec.stop_grace_period = Some(DurationMs(50));
    initialize(&fixture, item, migrate).await;

    // Keeps the containers for inspection.
    fixture.machine.state().release_failures = 3;
    let shared = fixture.shared();
    crate::session::membership::stop_replicas(shared.drivers.runtime.as_ref(), &shared.disk).await;
    let outcome = |id: u64| {
        let container = fixture.machine.container(id).expect("it was not released");
        (container.signals, container.exit.map(|exit| exit.code))
    };
    assert_eq!(outcome(1), (vec![], Some(137)), "its hook used up the grace period");
    assert_eq!(outcome(proxy), (vec![15], Some(143)));
}

#[tokio::test]
async fn the_host_network_cannot_be_joined_through_a_service() {
    let fixture = Fixture::new();
    let mut agent = fixture.start();
    let mut owner = replica(1);
    Arc::make_mut(&mut owner.spec).host_network = true;
    let mut guest = replica(2);
    guest.service_name = "guest".parse().expect("a name");
    let source = JoinSource::Service {
        service: owner.service_name.clone(),
        container: owner.spec.template.first().name.clone(),
    };
    let kind = JoinKind::Network;
    Arc::make_mut(&mut guest.spec)
        .template
        .first_mut()
        .joins
        .push(Join { source, kind });
    agent.begin_session().await;
    agent
        .send_full(vec![Assignment::Replica(owner), Assignment::Replica(guest)])
        .await;
    agent.until_phase(2, Phase::Preparing).await;
    until("the join is refused", || {
        agent.observed(2).message.contains("no network of its own")
    })
    .await;
    assert!(fixture.machine.container(2).is_none());
}
