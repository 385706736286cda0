//! Servers join, leave, restart and fail over.

use std::time::Duration;

use gantry_proto::api::ChangeServerRequest;
use gantry_proto::api::change_server_request::Action;
use gantry_proto::api::cluster_client::ClusterClient;
use gantry_rpc::{Idempotency, WithLimits};

use crate::servers::Cluster;

/// Well below the time that a read waits for a leader.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(6);

#[tokio::test(flavor = "multi_thread")]
async fn three_server_cluster_survives_leader_failure() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let before = cluster.status().await.expect("a status").leader;
    cluster.servers[leader].stop().await;
    let status = cluster
        .until(|status| !status.leader.is_empty() && status.leader != before)
        .await;
    assert_eq!(status.name, "test");
    assert_eq!(status.servers.len(), 3, "a stopped server stays a member");
    cluster.servers[leader].start(None);
    let list = |channel| async move {
        ClusterClient::new(channel)
            .list_tokens(gantry_proto::api::Empty {})
            .await
    };
    let listed = cluster.pool.call(Idempotency::Idempotent, list).await;
    let tokens = listed.expect("tokens are readable").tokens.len();
    assert_eq!(tokens, 2, "bootstrap state survives a failover");
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_server_leaves_the_cluster() {
    let mut cluster = Cluster::start(3).await;
    let gone = cluster.servers[2].address.to_string();
    let request = ChangeServerRequest {
        action: Action::Remove.into(),
        server: gone.clone(),
        ..ChangeServerRequest::default()
    };
    // Send the request to the server being removed. It has no leader afterwards and must respond without waiting for
    // one.
    cluster.pool.set_addresses(vec![gone.clone()]);
    let removing = cluster.pool.call(Idempotency::NonIdempotent, |channel| {
        let request = request.clone();
        async move { ClusterClient::new(channel).with_limits().change_server(request).await }
    });
    tokio::time::timeout(RESPONSE_TIMEOUT, removing)
        .await
        .expect("responds promptly")
        .expect("removal succeeds");
    cluster.pool.set_addresses(
        cluster.servers[..2]
            .iter()
            .map(|server| server.address.to_string())
            .collect(),
    );
    let status = cluster.until(|status| status.servers.len() == 2).await;
    assert!(status.servers.iter().all(|server| server.address != gone));
    let error = cluster.servers[2].failure().await;
    assert!(error.reason.contains("was removed"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn single_server_keeps_state_across_restart() {
    let mut cluster = Cluster::start(1).await;
    let before = cluster.until(|status| !status.leader.is_empty()).await;
    cluster.servers[0].stop().await;
    cluster.servers[0].start(None);
    let after = cluster.until(|status| !status.leader.is_empty()).await;
    assert_eq!((before.name, before.leader), (after.name, after.leader));
}

#[tokio::test(flavor = "multi_thread")]
async fn followers_report_server_reachability() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let (gone, queried) = match leader {
        0 => (1, 2),
        1 => (0, 2),
        _ => (0, 1),
    };
    let gone_address = cluster.servers[gone].address.to_string();
    cluster.servers[gone].stop().await;
    cluster
        .pool
        .set_addresses(vec![cluster.servers[queried].address.to_string()]);
    cluster
        .until(|status| {
            status
                .servers
                .iter()
                .all(|server| server.reachable == (server.address != gone_address))
        })
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn status_names_no_leader_without_a_majority() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let gone = (leader + 1) % 3;
    let queried = (leader + 2) % 3;
    let address = cluster.servers[queried].address.to_string();
    cluster.servers[gone].stop().await;
    cluster.servers[leader].stop().await;
    cluster.pool.set_addresses(vec![address.clone()]);
    let status = cluster.until(|status| status.leader.is_empty()).await;
    for server in &status.servers {
        assert_eq!((server.leader, server.reachable), (false, server.address == address));
        assert_eq!(server.unknown, server.address != address);
    }
}
