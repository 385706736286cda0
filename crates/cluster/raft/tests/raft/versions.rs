//! The cluster version of a data directory.

use std::sync::Arc;

use gantry_model::Timestamp;
use gantry_model::object::{ClusterConfig, ClusterRecord};
use gantry_model::version::ClusterVersion;
use gantry_raft::{OpenError, Options, Replicated};
use gantry_state::{Op, Transaction};

use crate::harness::{Cluster, TIMEOUT, committed, id};
use crate::restart::NullTransport;

fn set_version(version: ClusterVersion) -> Transaction {
    let config = ClusterConfig {
        version,
        ..ClusterConfig::default()
    };
    let root = serde_json::json!({ "certificate_pem": "", "key_pem": "" });
    let record = serde_json::json!({ "name": "test", "created_at": 1, "root": root, "config": config });
    let record: ClusterRecord = serde_json::from_value(record).expect("a valid record");
    Transaction::new(Timestamp(1), vec![Op::put(record)])
}

#[tokio::test(flavor = "multi_thread")]
async fn an_older_server_stops_at_the_raise_and_then_refuses_its_directory() {
    let next = ClusterVersion::LATEST.next();
    let cluster = Cluster::new(3, |options| {
        if options.id != id(3) {
            options.versions.max = ClusterVersion::LATEST.next();
        }
    })
    .await;
    committed(cluster.server(id(1)).propose(set_version(ClusterVersion::LATEST)).await);
    let old = cluster.server(id(3));
    committed(cluster.server(id(1)).propose(set_version(next)).await);
    tokio::time::timeout(TIMEOUT, old.stopped())
        .await
        .expect("the server stops");
    assert_ne!(old.state().cluster_version(), Some(next));
    drop(old);
    cluster.stop(id(3)).await;

    let options = Options::new(id(3), "server-3", cluster.dir(id(3)));
    let error = Replicated::open(options, Arc::new(NullTransport)).await.err();
    assert!(matches!(error, Some(OpenError::UnsupportedVersion(_))), "{error:?}");
    cluster.stop_all().await;
}
