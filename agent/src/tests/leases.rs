//! Lease expiry, and behaviour after a reboot.

use gantry_model::assignment::{Assignment, FrontendAssignment};
use gantry_model::phase::{Desired, Phase};
use gantry_model::spec::Mode;
use gantry_model::{DurationMs, NodeId, ReplicaId, ServiceId};
use gantry_runtime::since_boot_ms;

use super::harness::{Fixture, item};
use crate::testing::server::{Cluster, LEASE_MS};
use crate::testing::{exclusive, node, replica, until};

#[tokio::test]
async fn lease_expiry_stops_only_exclusive_replicas() {
    let fixture = Fixture::new();
    let mut agent = fixture.start();
    agent.begin_session().await;
    agent.send_full(vec![Assignment::Replica(exclusive(1)), item(2)]).await;
    agent.until_phase(1, Phase::Running).await;
    agent.until_phase(2, Phase::Running).await;
    agent.shared.lease.begin(since_boot_ms(), DurationMs(50));
    agent.until_phase(1, Phase::Stopped).await;
    let observed = agent.observed(1);
    assert!(observed.message.contains("the node lost its lease"), "{observed:?}");
    assert_eq!(agent.shared.outbox.phase(ReplicaId(2)), Some(Phase::Running));

    // The replica stays stopped even if the leader, not yet informed, still assigns it.
    agent.begin_session().await;
    agent
        .send_full(vec![
            Assignment::Replica(exclusive(1)),
            item(2),
            Assignment::Replica(exclusive(3)),
        ])
        .await;
    agent.until_phase(3, Phase::Running).await;
    assert_eq!(agent.shared.outbox.phase(ReplicaId(1)), Some(Phase::Stopped));
    agent.stop().await;
}

#[tokio::test]
async fn lease_survives_an_agent_restart_but_not_a_reboot() {
    let fixture = Fixture::new();
    let mut agent = fixture.start();
    agent.begin_session().await;
    agent.send_full(vec![Assignment::Replica(exclusive(1)), item(2)]).await;
    agent.until_phase(1, Phase::Running).await;
    agent.until_phase(2, Phase::Running).await;
    agent.stop().await;
    let agent = fixture.start();
    agent.until_phase(1, Phase::Running).await;
    until("it is ready under the next agent, too", || agent.observed(1).ready).await;
    assert_eq!(fixture.machine.state().launches, 2);
    agent.stop().await;

    fixture.reboot();
    let agent = fixture.start();
    agent.until_phase(1, Phase::Stopped).await;
    until("the other replica is restarted", || {
        fixture.machine.container(2).is_some()
    })
    .await;
    assert!(fixture.machine.container(1).is_none());
    agent.stop().await;
}

#[tokio::test]
async fn exclusive_replica_runs_while_heartbeats_are_acknowledged() {
    let cluster = Cluster::new();
    let server = cluster.server().await;
    server.state().first = vec![Assignment::Node(node()), Assignment::Replica(exclusive(1))];
    let fixture = Fixture::new();
    let agent = fixture.start_in(&cluster, vec![server.address.to_string()]);
    agent.until_phase(1, Phase::Running).await;
    let since = since_boot_ms();
    until("the first lease would have expired", || {
        since_boot_ms() > since + LEASE_MS * 3 / 2
    })
    .await;
    assert_eq!(agent.shared.outbox.phase(ReplicaId(1)), Some(Phase::Running));
    server.state().is_silent = true;
    agent.until_phase(1, Phase::Stopped).await;
    assert_eq!(server.state().sessions, 1, "the session stays open without renewals");
    agent.stop().await;
}

#[tokio::test]
async fn an_agent_that_takes_longer_than_its_lease_to_stop_leaves_it_to_the_next() {
    let cluster = Cluster::new();
    let server = cluster.server().await;
    server.state().first = vec![Assignment::Node(node()), Assignment::Replica(exclusive(1))];
    let fixture = Fixture::new();
    let agent = fixture.start_in(&cluster, vec![server.address.to_string()]);
    agent.until_phase(1, Phase::Running).await;
    agent.begin_stop();
    let since = since_boot_ms();
    until("the last lease from before the stop has expired", || {
        since_boot_ms() > since + LEASE_MS
    })
    .await;
    agent.stop().await;

    let agent = fixture.start_in(&cluster, vec![server.address.to_string()]);
    assert!(agent.shared.lease.is_held());
    until("the next agent has adopted the replica", || agent.observed(1).ready).await;
    assert_eq!(fixture.machine.state().launches, 1);
    agent.stop().await;
}

/// Returns a replica of a job.
fn job(slot: u32, desired: Desired) -> Assignment {
    let mut item = replica(slot);
    item.desired = desired;
    std::sync::Arc::make_mut(&mut item.spec).mode = Mode::GlobalJob;
    Assignment::Replica(item)
}

#[tokio::test]
async fn after_a_reboot_a_job_runs_again_only_if_a_leader_confirms_it() {
    let fixture = Fixture::new();
    let mut agent = fixture.start();
    agent.begin_session().await;
    agent
        .send_full(vec![job(1, Desired::Run), job(2, Desired::Run), item(3)])
        .await;
    for id in 1..=3 {
        agent.until_phase(id, Phase::Running).await;
    }
    agent.stop().await;

    fixture.reboot();
    let mut agent = fixture.start();
    until("the service is restarted", || agent.observed(3).ready).await;
    assert_eq!(fixture.machine.state().launches, 4);
    // The first job has completed since the disk had this state.
    agent.begin_session().await;
    agent
        .send_full(vec![job(1, Desired::Stop), job(2, Desired::Run), item(3)])
        .await;
    until("the first job has ended, and the second is restarted", || {
        agent.observed(1).phase.is_terminal() && fixture.machine.container(2).is_some()
    })
    .await;
    assert_eq!(fixture.machine.state().launches, 5);
    agent.stop().await;
}

/// Returns a service with one endpoint.
fn service() -> Assignment {
    let service = serde_json::json!({
        "id": ServiceId(7), "namespace": "shop", "name": "db", "endpoint_mode": "vip",
        "endpoints": [{ "replica": ReplicaId(70), "node": NodeId(2), "slot": { "index": 1 }, "address": "10.128.9.2" }],
    });
    Assignment::Frontend(std::sync::Arc::new(
        serde_json::from_value::<FrontendAssignment>(service).expect("a service"),
    ))
}

#[tokio::test]
async fn saved_endpoints_are_withheld_after_a_reboot() {
    let fixture = Fixture::new();
    let mut agent = fixture.start();
    agent.begin_session().await;
    agent.send_full(vec![service()]).await;
    agent.until_acknowledged().await;
    agent.stop().await;
    let endpoints = |agent: &super::harness::Agent| {
        let cluster_view = agent.shared.cluster_view.load();
        cluster_view.services[&ServiceId(7)].endpoints.len()
    };
    let agent = fixture.start();
    assert_eq!(endpoints(&agent), 1, "endpoints survive an agent restart");
    agent.stop().await;

    fixture.reboot();
    let agent = fixture.start();
    assert_eq!(endpoints(&agent), 0, "the endpoint may have stopped during the reboot");
    agent.stop().await;
    let mut agent = fixture.start();
    assert_eq!(endpoints(&agent), 0);
    agent.begin_session().await;
    agent.send_full(vec![service()]).await;
    agent.until_acknowledged().await;
    assert_eq!(endpoints(&agent), 1);
    agent.stop().await;
}
