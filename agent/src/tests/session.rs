//! The session against a fake server, over real connections.

use gantry_model::ReplicaId;
use gantry_model::assignment::{Assignment, AssignmentKey};
use gantry_model::phase::{Desired, Phase};
use gantry_proto::internal::agent_message::Message;

use super::harness::{Fixture, item, wanted};
use crate::testing::server::Cluster;
use crate::testing::{node, until};

fn first(items: Vec<Assignment>) -> Vec<Assignment> {
    std::iter::once(Assignment::Node(node())).chain(items).collect()
}

#[tokio::test]
async fn session_sends_hello_and_heartbeats() {
    let cluster = Cluster::new();
    let server = cluster.server().await;
    server.state().first = first(vec![]);
    let fixture = Fixture::new();
    let agent = fixture.start_in(&cluster, vec![server.address.to_string()]);
    until("the first set is acknowledged", || server.is_acknowledged()).await;
    until("three heartbeats", || {
        let beats = |(_, message): &&(u32, Message)| matches!(message, Message::Heartbeat(_));
        server.state().received.iter().filter(beats).count() >= 3
    })
    .await;
    {
        let state = server.state();
        assert!(
            matches!(&state.received[0].1, Message::Hello(hello) if hello.name == "alpha"),
            "hello comes first"
        );
        let has_inventory = state.received.iter().any(
            |(_, message)| matches!(message, Message::Inventory(inventory) if inventory.images[0].digest == "sha256:0"),
        );
        assert!(has_inventory);
    }
    agent.stop().await;
}

#[tokio::test]
async fn replicas_are_reported_and_a_burst_shares_messages() {
    let cluster = Cluster::new();
    let server = cluster.server().await;
    server.state().first = first((1..=50).map(item).collect());
    let fixture = Fixture::new();
    let agent = fixture.start_in(&cluster, vec![server.address.to_string()]);
    until("all run", || {
        (1..=50).all(|id| {
            let observed = server.observed(ReplicaId(id));
            observed.is_some_and(|observed| observed.phase == Phase::Running && observed.ready)
        })
    })
    .await;
    let messages = {
        let state = server.state();
        state
            .received
            .iter()
            .filter(|(_, message)| matches!(message, Message::Statuses(_)))
            .count()
    };
    assert!(
        messages < 150,
        "50 replicas of at least 3 phases took {messages} messages"
    );
    agent.stop().await;
}

#[tokio::test]
async fn deltas_are_acknowledged_and_a_gap_is_detected() {
    let cluster = Cluster::new();
    let server = cluster.server().await;
    server.state().first = first(vec![item(1)]);
    let fixture = Fixture::new();
    let agent = fixture.start_in(&cluster, vec![server.address.to_string()]);
    until("the first set is acknowledged", || server.is_acknowledged()).await;
    server.send(vec![item(2)], vec![], 0);
    until("the delta is acknowledged", || server.is_acknowledged()).await;
    server.send(vec![], vec![AssignmentKey::Replica(ReplicaId(1))], 1);
    until("a full set is requested", || {
        let is_resync = |(_, message): &(u32, Message)| matches!(message, Message::Applied(applied) if applied.resync);
        server.state().received.iter().any(is_resync)
    })
    .await;
    until("the gap changed nothing: the first replica runs", || {
        fixture.machine.container(1).is_some()
    })
    .await;
    server.send_full(first(vec![item(1), item(2)]));
    until("the full set is acknowledged", || server.is_acknowledged()).await;
    agent.stop().await;
}

#[tokio::test]
async fn lost_session_is_reopened_and_all_statuses_are_resent() {
    let cluster = Cluster::new();
    let server = cluster.server().await;
    server.state().first = first(vec![item(1)]);
    let fixture = Fixture::new();
    let agent = fixture.start_in(&cluster, vec![server.address.to_string()]);
    until("it runs", || {
        server
            .observed(ReplicaId(1))
            .is_some_and(|observed| observed.phase == Phase::Running)
    })
    .await;
    server.state().received.clear();
    server.disconnect();
    until("a second session", || server.state().sessions == 2).await;
    until("its status is resent", || {
        server.observed(ReplicaId(1)).is_some_and(|observed| observed.ready)
    })
    .await;
    until("the set of the new session is acknowledged", || {
        server.is_acknowledged()
    })
    .await;
    assert_eq!(fixture.machine.state().launches, 1, "the container was not restarted");
    server.send(vec![wanted(1, Desired::Remove)], vec![], 0);
    until("the removal is reported", || server.is_removed(ReplicaId(1))).await;
    agent.stop().await;
}

#[tokio::test]
async fn relayed_session_moves_to_a_reachable_leader() {
    let cluster = Cluster::new();
    let follower = cluster.server().await;
    let leader = cluster.server().await;
    follower.state().relays_to = Some(leader.address.to_string());
    let fixture = Fixture::new();
    let agent = fixture.start_in(&cluster, vec![follower.address.to_string()]);
    until("a session with the leader", || leader.state().sessions == 1).await;
    assert!(follower.state().sessions > 0);
    agent.stop().await;
}

#[tokio::test]
async fn silent_relay_is_replaced_by_another_server() {
    let cluster = Cluster::new();
    let silent = cluster.server().await;
    let other = cluster.server().await;
    // Nothing listens on this port.
    silent.state().relays_to = Some("127.0.0.1:1".to_string());
    silent.state().is_silent = true;
    let fixture = Fixture::new();
    let agent = fixture.start_in(&cluster, vec![silent.address.to_string(), other.address.to_string()]);
    until("a session with the other server", || other.state().sessions == 1).await;
    assert_eq!(silent.state().sessions, 1);
    agent.stop().await;
}

#[tokio::test]
async fn agent_fails_over_to_a_server_that_joined_during_its_session() {
    let cluster = Cluster::new();
    let known = cluster.server().await;
    let joined = cluster.server().await;
    // A relayed session is probed, so the agent notices the silence. Nothing listens on this port.
    known.state().relays_to = Some("127.0.0.1:1".to_string());
    let fixture = Fixture::new();
    let agent = fixture.start_in(&cluster, vec![known.address.to_string()]);
    until("a session", || known.state().sessions == 1).await;
    let servers = vec![known.address.to_string(), joined.address.to_string()];
    known.state().send_servers(servers);
    known.state().is_silent = true;
    until("a session with the new server", || joined.state().sessions == 1).await;
    agent.stop().await;
}

#[tokio::test]
async fn server_of_another_cluster_is_not_trusted() {
    let cluster = Cluster::new();
    let other_cluster = Cluster::new();
    let impostor = other_cluster.server().await;
    let server = cluster.server().await;
    impostor.state().first = first(vec![item(1)]);
    server.state().first = first(vec![]);
    let fixture = Fixture::new();
    let servers = vec![impostor.address.to_string(), server.address.to_string()];
    let agent = fixture.start_in(&cluster, servers);
    until("a session with the right one", || server.state().sessions == 1).await;
    assert_eq!(impostor.state().sessions, 0);
    agent.stop().await;
}
