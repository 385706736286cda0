//! Sessions through a follower.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::net::{TcpListener, TcpStream};

use crate::agent::{FakeAgent, IMAGE};
use crate::services::{application, with_agents};

/// Starts a TCP proxy to a server. Returns its address and the number of connections that it has accepted.
async fn counting_proxy(server: SocketAddr) -> (String, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("a bound socket").to_string();
    let connections = Arc::new(AtomicUsize::new(0));
    let counter = connections.clone();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            counter.fetch_add(1, Ordering::Relaxed);
            tokio::spawn(async move {
                let mut upstream = TcpStream::connect(server).await?;
                tokio::io::copy_bidirectional(&mut client, &mut upstream).await
            });
        }
    });
    (address, connections)
}

/// One follower becomes the leader, and the other relays to it.
#[tokio::test(flavor = "multi_thread")]
async fn agents_of_followers_keep_their_connections_across_a_leader_change() {
    let (mut cluster, _direct) = with_agents(3, 1).await;
    let leader = cluster.leader().await;
    let mut relayed = Vec::new();
    for index in (0..3).filter(|index| *index != leader) {
        let (address, connections) = counting_proxy(cluster.servers[index].address).await;
        let agent = FakeAgent::start(vec![address], &cluster.report.agent_token, &format!("relayed{index}")).await;
        agent.until(|received| received.complete_sets > 0).await;
        let sets = agent.received.lock().expect("lock is not poisoned").complete_sets;
        relayed.push((agent, sets, connections.load(Ordering::Relaxed), connections));
    }

    cluster.servers[leader].stop().await;
    for (agent, sets, ..) in &relayed {
        agent.until(|received| received.complete_sets > *sets).await;
    }
    cluster.until(|status| status.nodes_ready == 3).await;
    cluster.apply(&application(6, IMAGE)).await.expect("a write");
    cluster.ready(6).await;
    for (agent, _, before, connections) in &relayed {
        agent.until(|received| !received.replicas.is_empty()).await;
        assert_eq!(connections.load(Ordering::Relaxed), *before);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn open_session_learns_of_a_server_that_joins_later() {
    let (mut cluster, agents) = with_agents(1, 1).await;
    agents[0].until(|received| received.servers.len() == 1).await;
    cluster.add().await;
    let added = cluster.servers[1].address.to_string();
    agents[0].until(|received| received.servers.contains(&added)).await;
}
