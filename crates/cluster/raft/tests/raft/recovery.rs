//! Servers that start from a copy of their directory.

use std::path::Path;
use std::time::Duration;

use gantry_model::ServerId;
use tempfile::TempDir;

use crate::corruption::copy_all;
use crate::harness::{Cluster, put_all};

pub fn save(cluster: &Cluster, id: ServerId) -> TempDir {
    let copy = TempDir::new().unwrap();
    copy_all(cluster.dir(id), copy.path());
    copy
}

pub fn restore(cluster: &Cluster, id: ServerId, copy: &Path) {
    std::fs::remove_dir_all(cluster.dir(id)).unwrap();
    copy_all(copy, cluster.dir(id));
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_from_an_old_copy_catches_up_with_the_same_leader() {
    let mut cluster = Cluster::new(3, |_| ()).await;
    let leader = cluster.leader().await;
    let others = cluster.others(leader);
    cluster.stop(others[0]).await;
    let copy = save(&cluster, others[0]);
    cluster.start(others[0]).await;
    put_all(&cluster.server(leader), 1..=5).await;
    cluster.converged().await;
    cluster.stop(others[0]).await;
    restore(&cluster, others[0], copy.path());
    cluster.start(others[0]).await;
    assert_eq!(cluster.converged().await.tags().count(), 5);
    cluster.stop(others[1]).await;
    put_all(&cluster.server(leader), [6]).await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn old_copy_does_not_elect_a_server_that_lacks_acknowledged_writes() {
    let mut cluster = Cluster::new(3, |_| ()).await;
    let leader = cluster.leader().await;
    let reverted = cluster.others(leader)[0];
    let lagging = cluster.others(leader)[1];
    cluster.stop(reverted).await;
    let copy = save(&cluster, reverted);
    cluster.start(reverted).await;
    cluster.stop(lagging).await;
    put_all(&cluster.server(leader), 1..=5).await;
    cluster.stop(reverted).await;
    cluster.stop(leader).await;
    restore(&cluster, reverted, copy.path());
    cluster.start(reverted).await;
    cluster.start(lagging).await;
    let elected = tokio::time::timeout(Duration::from_secs(5), cluster.leader()).await;
    assert!(elected.is_err(), "a leader without the writes was elected");
    cluster.start(leader).await;
    cluster.leader().await;
    assert_eq!(cluster.converged().await.tags().count(), 5);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_that_all_moved_to_new_disks_elect_a_leader() {
    let mut cluster = Cluster::new(3, |_| ()).await;
    put_all(&cluster.server(cluster.leader().await), 1..=5).await;
    let ids = cluster.ids();
    for id in &ids {
        cluster.stop(*id).await;
        let copy = save(&cluster, *id);
        restore(&cluster, *id, copy.path());
    }
    for id in ids {
        cluster.start(id).await;
    }
    cluster.leader().await;
    assert_eq!(cluster.converged().await.tags().count(), 5);
    cluster.stop_all().await;
}
