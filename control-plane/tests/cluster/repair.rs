//! Servers that move or are reinstalled, and changes of timing.

use gantry_control_plane::JoinConfig;
use gantry_proto::api::cluster_client::ClusterClient;
use gantry_proto::api::{ClusterConfig, ClusterStatusReply, UpdateClusterRequest};
use gantry_rpc::Idempotency;

use crate::servers::{Cluster, DEADLINE};

fn addresses(cluster: &Cluster) -> Vec<String> {
    cluster
        .servers
        .iter()
        .map(|server| server.address.to_string())
        .collect()
}

fn join(cluster: &Cluster, servers: Vec<String>) -> Option<JoinConfig> {
    let token = cluster.report.server_token.clone();
    Some(JoinConfig { servers, token })
}

/// Waits until the members are exactly the test's servers, and all are reachable voters.
async fn until_whole(cluster: &Cluster) -> ClusterStatusReply {
    let expected = addresses(cluster);
    cluster.pool.set_addresses(expected.clone());
    let is_whole = |status: &ClusterStatusReply| {
        let mut servers = status.servers.iter();
        servers.len() == expected.len()
            && servers.all(|server| server.voter && server.reachable && expected.contains(&server.address))
    };
    cluster.until(is_whole).await
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_that_the_quorum_needs_moves_to_another_address() {
    let mut cluster = Cluster::start(2).await;
    let follower = 1 - cluster.leader().await;
    cluster.servers[follower].stop().await;
    cluster.servers[follower].relocate();
    cluster.servers[follower].start(None);
    until_whole(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn all_servers_move_at_once() {
    let mut cluster = Cluster::start(3).await;
    for server in &mut cluster.servers {
        server.stop().await;
        server.relocate();
    }
    let config = join(&cluster, addresses(&cluster));
    for server in &mut cluster.servers {
        server.start(config.clone());
    }
    until_whole(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reinstalled_server_replaces_its_predecessor() {
    let mut cluster = Cluster::start(3).await;
    let address = cluster.servers[2].address.to_string();
    let id = |status: &ClusterStatusReply| {
        let server = status.servers.iter().find(|server| server.address == address);
        server.map(|server| server.id.clone())
    };
    let before = id(&until_whole(&cluster).await);
    cluster.servers[2].stop().await;
    cluster.servers[2].wipe();
    let config = join(&cluster, addresses(&cluster)[..2].to_vec());
    cluster.servers[2].start(config);
    cluster.until(|status| id(status) != before).await;
    assert_ne!(id(&until_whole(&cluster).await), before);
}

async fn set_lease(cluster: &Cluster, lease_ms: u64) -> Result<ClusterConfig, gantry_model::ApiError> {
    let update = |channel| async move {
        let request = UpdateClusterRequest {
            heartbeat_ms: Some(100),
            lease_ms: Some(lease_ms),
            ..UpdateClusterRequest::default()
        };
        ClusterClient::new(channel).update_cluster(request).await
    };
    cluster.pool.call(Idempotency::Idempotent, update).await
}

#[tokio::test(flavor = "multi_thread")]
async fn longer_lease_is_kept_on_record_until_it_has_expired() {
    let cluster = Cluster::start(1).await;
    set_lease(&cluster, 150).await.expect_err("less than two heartbeats");
    set_lease(&cluster, 3_600_001).await.expect_err("more than an hour");
    let previous = || async { set_lease(&cluster, 1_000).await.expect("updated").previous_lease_ms };
    assert_eq!(previous().await, Some(2_000));
    let expired = async {
        while previous().await.is_some() {
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(DEADLINE, expired).await.expect("it expires");
}
