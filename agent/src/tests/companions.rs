//! Replicas with containers beside their own, on a pretended machine.

use std::sync::Arc;

use gantry_model::assignment::{Item, ReplicaItem};
use gantry_model::phase::{Desired, Phase};
use gantry_model::spec::{Companion, CompanionRole, ContainerSpec, HealthCheck, HealthTest, Resources};
use gantry_model::{DurationMs, ReplicaId};

use super::harness::Place;
use crate::testing::{replica, until};

/// A replica with the init container `migrate` and the sidecar `proxy`; with their ids.
fn accompanied() -> (ReplicaItem, u64, u64) {
    let mut item = replica(1);
    let companion = |name: &str, role| Companion {
        name: name.parse().expect("a name"),
        role,
        container: ContainerSpec {
            image: "tools:v1".into(),
            ..ContainerSpec::default()
        },
        resources: Resources::default(),
    };
    let companions = vec![
        companion("migrate", CompanionRole::Init),
        companion("proxy", CompanionRole::Sidecar),
    ];
    let [migrate, proxy] = [0, 1].map(|index: usize| companions[index].id(item.id).0);
    Arc::make_mut(&mut item.spec).companions = companions;
    (item, migrate, proxy)
}

fn wants(item: &ReplicaItem, desired: Desired) -> Item {
    Item::Replica(ReplicaItem {
        desired,
        ..item.clone()
    })
}

#[tokio::test]
async fn init_containers_come_first_and_sidecars_stay_as_long_as_the_replica() {
    let place = Place::new();
    let mut agent = place.start();
    let (item, migrate, proxy) = accompanied();
    let runs = |id: u64| place.machine.container(id).is_some_and(|one| one.exit.is_none());
    agent.begin().await;
    agent.complete(vec![Item::Replica(item.clone())]).await;
    until("the init container runs", || runs(migrate)).await;
    assert!(!runs(1) && !runs(proxy), "it comes before all others");
    until("it says what it waits for", || {
        agent.observed(1).message == "init container(s) run first: migrate"
    })
    .await;

    place.machine.exit(migrate, 3);
    until("its failure is told", || {
        agent
            .observed(1)
            .message
            .contains("init container migrate: exit status 3")
    })
    .await;
    until("it is tried again", || runs(migrate)).await;
    place.machine.exit(migrate, 0);
    agent.until_phase(1, Phase::Running).await;
    assert!(runs(proxy), "the sidecar was there first");
    assert!(agent.observed(1).ready);

    let launches = place.machine.state().launches;
    place.machine.exit(1, 1);
    until("its own container is started again, alone", || runs(1)).await;
    assert_eq!(place.machine.state().launches, launches + 1);

    agent.increment(vec![wants(&item, Desired::Stop)], vec![]).await;
    agent.until_phase(1, Phase::Stopped).await;
    let left: Vec<_> = place.machine.state().containers.keys().copied().collect();
    assert_eq!(left, [] as [ReplicaId; 0]);
    agent.increment(vec![wants(&item, Desired::Remove)], vec![]).await;
    until("its volumes are removed", || {
        place.machine.state().volumes_removed.contains(&ReplicaId(proxy))
    })
    .await;
    agent.stop().await;
}

#[tokio::test]
async fn a_replica_is_not_ready_while_a_sidecar_is_down() {
    let place = Place::new();
    let mut agent = place.start();
    let (item, migrate, proxy) = accompanied();
    agent.begin().await;
    agent.complete(vec![Item::Replica(item)]).await;
    until("the init container runs", || place.machine.container(migrate).is_some()).await;
    place.machine.exit(migrate, 0);
    agent.until_phase(1, Phase::Running).await;

    place.machine.state().launch_fails = Some(127);
    place.machine.exit(proxy, 2);
    until("it is not ready, and says why", || {
        let observed = agent.observed(1);
        !observed.ready
            && observed
                .message
                .contains("sidecar proxy: no such program; starts again after")
    })
    .await;
    place.machine.state().launch_fails = None;
    until("it is ready again", || agent.observed(1).ready).await;
    assert_eq!(agent.observed(1).message, "");
    assert_eq!(agent.observed(1).restarts, 0, "its own container was left alone");
    agent.stop().await;
}

#[tokio::test]
async fn a_new_agent_finds_companions_and_goes_on_with_them() {
    let place = Place::new();
    let mut agent = place.start();
    let (item, migrate, proxy) = accompanied();
    agent.begin().await;
    agent.complete(vec![Item::Replica(item.clone())]).await;
    until("the init container runs", || place.machine.container(migrate).is_some()).await;
    agent.stop().await;

    // In the middle of its preparation: what runs is waited for, not started twice.
    let mut agent = place.start();
    place.machine.exit(migrate, 0);
    agent.until_phase(1, Phase::Running).await;
    assert_eq!(place.machine.state().launches, 3);
    agent.stop().await;

    // Their folders are nobody's leftovers.
    let folder = place.data_dir().join("replicas").join(ReplicaId(proxy).to_string());
    let leftover = place.data_dir().join("replicas").join(ReplicaId(99).to_string());
    for folder in [&folder, &leftover] {
        std::fs::create_dir_all(folder).expect("made");
    }
    agent = place.start();
    agent.begin().await;
    agent.complete(vec![Item::Replica(item)]).await;
    until("a leftover is gone", || !leftover.exists()).await;
    assert!(folder.exists());
    place.machine.exit(proxy, 0);
    until("the sidecar is watched by this agent, too", || {
        place.machine.state().launches == 4
    })
    .await;
    agent.stop().await;
}

#[tokio::test]
async fn a_guest_starts_when_its_host_is_ready_and_both_are_needed() {
    let place = Place::new();
    place.machine.state().is_unhealthy = true;
    let mut agent = place.start();
    let (mut item, _, app) = accompanied();
    let spec = Arc::make_mut(&mut item.spec);
    spec.companions.remove(0);
    spec.companions[0].role = CompanionRole::Guest;
    spec.container.healthcheck = Some(Box::new(HealthCheck {
        interval: DurationMs(20),
        retries: 1000,
        ..HealthCheck::with_defaults(HealthTest::Shell("true".into()))
    }));
    agent.begin().await;
    agent.complete(vec![Item::Replica(item)]).await;
    until("it was checked", || place.machine.state().probes > 3).await;
    assert!(place.machine.container(app).is_none(), "its host is not ready");
    assert!(
        agent
            .observed(1)
            .message
            .contains("starts when the service's own is ready")
    );
    place.machine.state().is_unhealthy = false;
    until("both run", || agent.observed(1).ready).await;
    let before = place.machine.container(app).expect("it runs").pid;
    agent.stop().await;

    let agent = place.start();
    until("it is ready under the next agent, too", || {
        agent.shared.board.phase(ReplicaId(1)).is_some() && agent.observed(1).ready
    })
    .await;
    assert_eq!(place.machine.container(app).map(|one| one.pid), Some(before));
    agent.stop().await;
}

#[tokio::test]
async fn a_sidecar_whose_health_check_fails_is_started_again_and_the_replica_is_not_ready() {
    let place = Place::new();
    place.machine.state().is_unhealthy = true;
    let mut agent = place.start();
    let (mut item, _, proxy) = accompanied();
    let spec = Arc::make_mut(&mut item.spec);
    spec.companions.remove(0);
    spec.companions[0].container.healthcheck = Some(Box::new(HealthCheck {
        interval: DurationMs(20),
        retries: 3,
        ..HealthCheck::with_defaults(HealthTest::Shell("true".into()))
    }));
    agent.begin().await;
    agent.complete(vec![Item::Replica(item)]).await;
    until("it waits for the first check", || {
        agent.shared.board.phase(ReplicaId(1)) == Some(Phase::Running)
            && agent
                .observed(1)
                .message
                .contains("sidecar proxy waits for its first health check")
    })
    .await;
    assert!(!agent.observed(1).ready);
    place.machine.state().is_unhealthy = false;
    until("it is ready", || agent.observed(1).ready).await;
    assert_eq!(agent.observed(1).message, "");

    let before = place.machine.container(proxy).expect("it runs").pid;
    place.machine.state().is_unhealthy = true;
    until("it says which container is ill", || {
        let observed = agent.observed(1);
        !observed.ready
            && observed
                .message
                .contains("sidecar proxy: health check failed 3 times: checked; starts again")
    })
    .await;
    place.machine.state().is_unhealthy = false;
    until("it is ready again", || agent.observed(1).ready).await;
    assert_ne!(place.machine.container(proxy).expect("it runs").pid, before);
    assert_eq!(agent.observed(1).restarts, 0, "its own container was left alone");
    agent.stop().await;
}
