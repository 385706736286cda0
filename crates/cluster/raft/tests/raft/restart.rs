//! Acknowledged writes survive a restart.

use gantry_raft::wire::{Request, Response, SnapshotHeader, Vote};
use gantry_raft::{OpenError, Options, Replicated};

use crate::harness::{Cluster, id, put_all};

#[tokio::test(flavor = "multi_thread")]
async fn full_cluster_restart_preserves_state_and_members() {
    let mut cluster = Cluster::new(3, |_| ()).await;
    put_all(&cluster.server(id(2)), 1..=100).await;
    let before = cluster.converged().await;
    for id in cluster.ids() {
        cluster.stop(id).await;
    }
    for number in 1..=3 {
        cluster.start(id(number)).await;
    }
    cluster.leader().await;
    let after = cluster.converged().await;
    assert_eq!(crate::harness::keys(&after), crate::harness::keys(&before));
    assert!(after.events().eq(before.events()));
    assert_eq!(cluster.server(id(1)).members().voters().count(), 3);
    put_all(&cluster.server(id(3)), 101..=110).await;
    assert_eq!(cluster.converged().await.tags().count(), 110);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rolling_restart_keeps_the_cluster_available() {
    let mut cluster = Cluster::new(3, |options| options.snapshot_every = 40).await;
    for round in 0..6u64 {
        let restarted = id(round % 3 + 1);
        cluster.stop(restarted).await;
        let up = cluster.ids()[0];
        put_all(&cluster.server(up), round * 50..(round + 1) * 50).await;
        cluster.start(restarted).await;
        put_all(&cluster.server(restarted), [10_000 + round]).await;
    }
    assert_eq!(cluster.converged().await.tags().count(), 306);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn locked_or_foreign_directory_is_rejected() {
    let mut cluster = Cluster::new(1, |_| ()).await;
    let reopen = |number| {
        let options = Options::new(id(number), "again", cluster.dir(id(1)));
        Replicated::open(options, std::sync::Arc::new(NullTransport))
    };
    let error = reopen(1).await.err().expect("the directory is locked");
    assert!(matches!(error, OpenError::Locked { .. }), "{error}");
    cluster.stop(id(1)).await;
    let error = reopen(2).await.err().expect("the directory belongs to another server");
    assert!(matches!(error, OpenError::OtherServer { found, expected, .. } if found == id(1) && expected == id(2)));
    cluster.start(id(1)).await;
    cluster.stop_all().await;
}

/// A transport that reaches no server, for servers that fail to open.
pub struct NullTransport;

impl gantry_raft::Transport for NullTransport {
    fn call<'a>(
        &'a self,
        _: &'a gantry_raft::Peer,
        _: Request,
        _: std::time::Duration,
    ) -> futures::future::BoxFuture<'a, Result<Response, gantry_raft::TransportError>> {
        Box::pin(async { Err(gantry_raft::TransportError::NotSent("no peers".to_string())) })
    }

    fn send_snapshot<'a>(
        &'a self,
        _: &'a gantry_raft::Peer,
        _: SnapshotHeader,
        _: tokio::sync::mpsc::Receiver<Vec<u8>>,
    ) -> futures::future::BoxFuture<'a, Result<Vote, gantry_raft::TransportError>> {
        Box::pin(async { Err(gantry_raft::TransportError::NotSent("no peers".to_string())) })
    }
}
