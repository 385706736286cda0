//! Members and clients of other versions.

use gantry_control_plane::JoinConfig;
use gantry_model::version::{ClusterVersion, VersionRange};
use gantry_proto::api::cluster_client::ClusterClient;
use gantry_proto::api::{Empty, GetRequest, Kind, Resource};
use gantry_rpc::Idempotency;
use prost::Message;
use tonic::Request;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic_prost::ProstCodec;

use crate::servers::{Cluster, Server};

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_is_too_old_cannot_join() {
    let mut cluster = Cluster::start(1).await;
    let mut old = Server::new();
    let previous = ClusterVersion::OLDEST.previous();
    old.versions = VersionRange {
        min: previous,
        max: previous,
    };
    old.start(Some(JoinConfig {
        servers: vec![cluster.servers[0].address.to_string()],
        token: cluster.report.server_token.clone(),
    }));
    cluster.servers.push(old);
    let error = cluster.servers[1].failure().await;
    let reason = format!("is at cluster version {}", ClusterVersion::LATEST);
    assert!(error.reason.contains(&reason), "{error}");
    assert_eq!(cluster.status().await.expect("a status").servers.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_two_versions_ahead_is_told_what_to_run() {
    let cluster = Cluster::start(1).await;
    let call = |ahead: u32| {
        let max = ClusterVersion(ClusterVersion::LATEST.0 + ahead);
        let versions = VersionRange {
            min: max.previous(),
            max,
        };
        cluster.pool.call(Idempotency::Idempotent, move |channel| async move {
            let mut request = Request::new(Empty {});
            let header = versions.to_string().parse().expect("a valid header");
            request.metadata_mut().insert("gantry-versions", header);
            ClusterClient::new(channel).cluster_status(request).await
        })
    };
    call(1).await.expect("adjacent versions work together");
    let error = call(2).await.expect_err("no common version");
    assert!(
        error.object == "this client" && error.hint.contains("use a release"),
        "{error}"
    );
}

/// A [`GetRequest`] of a later version.
#[derive(Clone, Message)]
struct NewerGetRequest {
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(bool, tag = "1000")]
    option: bool,
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_with_an_unknown_field_is_rejected() {
    let cluster = Cluster::start(1).await;
    let request = NewerGetRequest {
        kind: Kind::User.into(),
        option: true,
    };
    let decoded = GetRequest::decode(request.encode_to_vec().as_slice()).expect("the decoder skips the field");
    assert_eq!(decoded.kind(), Kind::User);
    let call = |channel| {
        let request = Request::new(request.clone());
        async move {
            let mut client: Grpc<tonic::transport::Channel> = Grpc::new(channel);
            client.ready().await.expect("a channel is always ready");
            let path = PathAndQuery::from_static("/gantry.api.v1.Resources/Get");
            client
                .unary(request, path, ProstCodec::<NewerGetRequest, Resource>::default())
                .await
        }
    };
    let result = cluster.pool.call(Idempotency::Idempotent, call).await;
    let error = result.expect_err("the field is unknown");
    assert_eq!(error.reason, "unknown field number 1000");
    assert!(error.hint.contains("upgrade"), "{error}");
}
