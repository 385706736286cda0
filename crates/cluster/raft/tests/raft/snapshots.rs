//! Servers that lag far behind catch up from a snapshot.

use gantry_raft::Update;

use crate::harness::{Cluster, eventually, id, key, put_all, tag};

fn small(options: &mut gantry_raft::Options) {
    options.snapshot_every = 30;
    options.keep_entries = 5;
}

fn snapshot_files(cluster: &Cluster, number: u64) -> usize {
    std::fs::read_dir(cluster.dir(id(number)).join("snapshots"))
        .unwrap()
        .count()
}

#[tokio::test(flavor = "multi_thread")]
async fn server_behind_the_purged_log_installs_a_snapshot_and_resets_its_feed() {
    let cluster = Cluster::new(3, small).await;
    let leader = cluster.leader().await;
    let partitioned = cluster.others(leader)[0];
    let (_, mut feed) = cluster.server(partitioned).watch_from();
    cluster.net.partition(&[partitioned], &cluster.others(partitioned));
    put_all(&cluster.server(leader), 1..=500).await;
    eventually("a snapshot", || async {
        (snapshot_files(&cluster, leader.0) > 0).then_some(())
    })
    .await;
    cluster.net.heal();
    let state = cluster.converged().await;
    assert_eq!(state.tags().count(), 500);
    let reset = tokio::time::timeout(crate::harness::TIMEOUT, async {
        loop {
            match feed.next().await.expect("the reader keeps up") {
                Update::Reset { state } => return state,
                Update::Changes { .. } => {}
            }
        }
    });
    let reset = reset.await.expect("the feed is reset because the log was purged");
    assert!(reset.tag(&tag(1)).is_some());
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_server_starts_from_a_snapshot_and_restarts_from_its_own() {
    let mut cluster = Cluster::new(1, small).await;
    let first = cluster.server(id(1));
    put_all(&first, 1..=300).await;
    cluster.start(id(2)).await;
    first.add_server(id(2), "server-2").await.unwrap();
    first.promote_learner(id(2)).await.unwrap();
    cluster.converged().await;
    cluster.stop(id(2)).await;
    assert_eq!(
        snapshot_files(&cluster, 2),
        1,
        "older and partial snapshots are removed"
    );
    // With one of two voters down, nothing can be written until it is back.
    let second = cluster.start(id(2)).await;
    assert!(
        second.state().get(&key(300)).is_some(),
        "the state is loaded before any replication"
    );
    put_all(&second, 301..=310).await;
    assert_eq!(cluster.converged().await.tags().count(), 310);
    cluster.stop_all().await;
}
