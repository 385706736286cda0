//! The cluster version gates the log and the data directory.

use std::sync::Arc;

use gantry_model::object::{ClusterConfig, ClusterRecord};
use gantry_model::resource::{GenericObject, GenericType, Resource, Spec};
use gantry_model::version::{ClusterVersion, VersionRange};
use gantry_model::{Bytes64, Name, Timestamp};
use gantry_raft::{OpenError, Options, ProposeError, Replicated};
use gantry_state::{Op, Transaction};

use crate::harness::{Cluster, TIMEOUT, committed, id};
use crate::restart::NullTransport;

const OLD: VersionRange = VersionRange::up_to(ClusterVersion::BASE);

fn set_version(version: u32) -> Transaction {
    let config = ClusterConfig {
        version: ClusterVersion(version),
        ..ClusterConfig::default()
    };
    let root = serde_json::json!({ "certificate_pem": "", "key_pem": "" });
    let record = serde_json::json!({ "name": "test", "created_at": 1, "root": root, "config": config });
    let record: ClusterRecord = serde_json::from_value(record).expect("a valid record");
    Transaction::new(Timestamp(1), vec![Op::put(record)])
}

fn generic() -> Transaction {
    let spec = Spec::Generic(GenericObject {
        generic_type: GenericType {
            group: "example.com".into(),
            kind: "Widget".into(),
        },
        body: Bytes64(Vec::new()),
    });
    let resource = Resource::new(None, Name::new("a").expect("a valid name"), spec);
    Transaction::new(Timestamp(1), vec![Op::put(resource)])
}

#[tokio::test(flavor = "multi_thread")]
async fn a_newer_feature_is_not_proposed_until_the_version_is_raised() {
    let cluster = Cluster::new(1, |_| ()).await;
    let server = cluster.server(id(1));
    committed(server.propose(set_version(1)).await);
    assert!(matches!(
        server.propose(generic()).await,
        Err(ProposeError::Unsupported(_))
    ));
    committed(server.propose(set_version(2)).await);
    committed(server.propose(generic()).await);
    drop(server);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_older_server_stops_at_the_raise_and_then_refuses_its_directory() {
    let cluster = Cluster::new(3, |options| {
        if options.id == id(3) {
            options.versions = OLD;
        }
    })
    .await;
    committed(cluster.server(id(1)).propose(set_version(1)).await);
    let old = cluster.server(id(3));
    committed(cluster.server(id(1)).propose(set_version(2)).await);
    tokio::time::timeout(TIMEOUT, old.stopped())
        .await
        .expect("the server stops");
    assert_ne!(old.state().cluster_version(), Some(ClusterVersion(2)));
    drop(old);
    cluster.stop(id(3)).await;

    let options = Options {
        versions: OLD,
        ..Options::new(id(3), "server-3", cluster.dir(id(3)))
    };
    let error = Replicated::open(options, Arc::new(NullTransport)).await.err();
    assert!(matches!(error, Some(OpenError::UnsupportedVersion(_))), "{error:?}");
    cluster.stop_all().await;
}
