//! The limiter on a real listener, and the listener for pods.

use std::convert::Infallible;

use bytes::Bytes;
use futures::stream::{self, FuturesUnordered};
use futures::{FutureExt, StreamExt};
use gantry_kube_objects::Json;
use gantry_model::system_ports::POD_PORT;
use gantry_proto::METHOD_PATHS;
use gantry_proto::api::access_client::AccessClient;
use gantry_proto::api::{TokenType, WhoAmIRequest};
use gantry_rpc::{Idempotency, status};
use http_body_util::StreamBody;
use hyper::body::Frame;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::{Code, Status};

use super::{MAPS, map, names};
use crate::client::Client;
use crate::servers::{Cluster, DEADLINE};

const REVIEWS: &str = "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews";
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/default";

/// Returns a body that never continues after `start`.
fn unfinished(start: Vec<u8>) -> Body {
    let first = stream::iter([Ok::<_, Infallible>(Frame::data(Bytes::from(start)))]);
    Body::new(StreamBody::new(first.chain(stream::pending())))
}

/// Starts a gRPC call that announces a message of this length.
async fn announce(client: &Client, path: &str, length: u32) -> Option<Code> {
    let request = http::Request::post(path).header("content-type", "application/grpc");
    let header = [&[0_u8][..], &length.to_be_bytes()[..]].concat();
    let response = client.send(request, unfinished(header)).await;
    Status::from_header_map(response.headers()).map(|status| status.code())
}

#[tokio::test(flavor = "multi_thread")]
async fn public_routes_are_small_and_every_response_has_security_headers() {
    let cluster = Cluster::start(1).await;
    let anonymous = cluster.anonymous();
    let health = "/grpc.health.v1.Health/Check";
    for path in [
        health,
        "/grpc.health.v1.Health/Watch",
        "/gantry.api.v1.Enrollment/Enroll",
    ] {
        assert_eq!(
            announce(&anonymous, path, 3 << 20).await,
            Some(Code::OutOfRange),
            "{path}"
        );
    }
    // More than the address's share could hold if a finished request stayed counted.
    for _ in 0..300 {
        assert_eq!(anonymous.call(health, &[]).await.code(), Code::Ok);
    }
    for path in ["/healthz", "/version", "/v2/", "/metrics", "/ui/", "/missing", MAPS] {
        let response = anonymous.open("GET", path, &[], &Value::Null).await;
        assert_eq!(response.headers()["x-content-type-options"], "nosniff", "{path}");
        assert!(response.headers().contains_key("content-security-policy"), "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unfinished_requests_exhaust_only_their_user_whose_client_retries() {
    let cluster = Cluster::start(1).await;
    let bob = cluster.add_user("bob", "view", "default").await;
    let alice = cluster.add_unbound_user("alice").await;
    let token = cluster.admin().create_token("alice", TokenType::Bearer, 0).await;
    let flooding = cluster.bearer(&token.expect("a token").token);
    let mut flood = FuturesUnordered::new();
    // The large ones fill most of the share, and the small ones the rest.
    for (count, length) in [(10, 3_000_000), (60, 40_000)] {
        for _ in 0..count {
            let request = http::Request::post(REVIEWS).header("content-length", length);
            flood.push(flooding.send(request, unfinished(b"{".to_vec())));
        }
        let refused = flood.next().await.expect("a response");
        assert_eq!(refused.status(), 429);
        assert_eq!(refused.headers()["retry-after"], "1");
    }
    let small = || {
        let request = http::Request::post(REVIEWS).header("content-length", 1000);
        flooding.send(request, unfinished(b"{".to_vec()))
    };
    let refusal = async {
        loop {
            // Each keeps what it is granted, until too little is left for a call.
            flood.push(small());
            while flood.next().now_or_never().flatten().is_some() {}
            if let Err(status) = alice.who_am_i().await {
                return status;
            }
        }
    };
    let refusal = tokio::time::timeout(DEADLINE, refusal)
        .await
        .expect("the share is full");
    assert_eq!(refusal.code(), Code::ResourceExhausted);
    assert!(status::retry_delay(&refusal).is_some());
    bob.read(MAPS).await.expect(200);
    cluster.admin().read(MAPS).await.expect(200);

    // The pool only supplies the retries; the call goes through Alice's channel.
    let refused = CancellationToken::new();
    let who_am_i = |_| async {
        let reply = AccessClient::new(alice.channel()).who_am_i(WhoAmIRequest {}).await;
        reply.inspect_err(|_| refused.cancel())
    };
    let retried = async {
        loop {
            let ending = async {
                refused.cancelled().await;
                flood.clear();
                std::future::pending::<()>().await;
            };
            let reply = tokio::select! {
                reply = cluster.pool.call(Idempotency::NonIdempotent, who_am_i) => reply,
                () = ending => unreachable!("it never completes"),
            };
            if refused.is_cancelled() {
                return reply;
            }
            // The refusal above was caused by a request that has since been refused itself.
            flood.push(small());
            while flood.next().now_or_never().flatten().is_some() {}
        }
    };
    let retried = tokio::time::timeout(DEADLINE, retried).await.expect("a refusal");
    assert_eq!(retried.expect("the call is repeated").user, "alice");
}

#[tokio::test(flavor = "multi_thread")]
async fn large_lists_transactions_and_reviews_are_cut() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.admin();
    let viewer = cluster.add_user("viewer", "view", "default").await;
    for name in ["a", "b", "c"] {
        let mut large = map(name);
        large.set("data.a", "x".repeat(100_000));
        admin.post(MAPS, &large).await.expect(201);
    }
    let list = viewer.read(&format!("{MAPS}?labelSelector=app")).await.expect(200);
    assert_eq!(names(&list), ["a", "b", "c"]);
    let dense = json!({"spec": {"namespace": vec![0; 200_000]}});
    viewer.post(REVIEWS, &dense).await.expect(413);
    // Each reference gains four required fields.
    for (count, code) in [(20_000, 201), (30_000, 413)] {
        let metadata = json!({"ownerReferences": vec![json!({}); count]});
        let review = json!({"metadata": metadata, "spec": {"namespace": "default"}});
        viewer.post(REVIEWS, &review).await.expect(code);
    }

    // The pods of this Deployment are several steps of the history, and each must arrive once, live and in a replay.
    let pods = "/api/v1/namespaces/default/pods";
    let start = viewer.read(pods).await.expect(200);
    let url = format!(
        "{pods}?watch=1&resourceVersion={}",
        start.text("metadata.resourceVersion")
    );
    let mut live = Some(viewer.open_watch(&url).await);
    let labels = json!({"app": "web"});
    let env = json!([{"name": "A", "value": "x".repeat(100_000)}]);
    let container = json!({"name": "web", "image": "web:1", "env": env});
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [container]}});
    let spec = json!({"replicas": 40, "selector": {"matchLabels": labels}, "template": template});
    let deployments = "/apis/apps/v1/namespaces/default/deployments";
    let deployment = json!({"metadata": {"name": "web"}, "spec": spec});
    admin.post(deployments, &deployment).await.expect(201);
    for _ in 0..2 {
        let mut watch = match live.take() {
            Some(watch) => watch,
            None => viewer.open_watch(&url).await,
        };
        let mut added = std::collections::BTreeSet::new();
        while added.len() < 40 {
            let (event, _) = watch.next().await;
            assert!(
                !event.starts_with("ADDED") || added.insert(event.clone()),
                "{event} is repeated"
            );
        }
    }

    let review = json!({"spec": {"namespace": "default"}});
    let before = viewer.post(REVIEWS, &review).await.expect(201);
    for name in ["second", "third"] {
        let subjects = json!([{"kind": "User", "name": "viewer"}]);
        let role = json!({"kind": "ClusterRole", "name": "view"});
        let binding = json!({"metadata": {"name": name}, "roleRef": role, "subjects": subjects});
        admin.post(&format!("{RBAC}/rolebindings"), &binding).await.expect(201);
    }
    assert!(!before.items("status.resourceRules").is_empty());
    assert_eq!(
        viewer.post(REVIEWS, &review).await.expect(201)["status"],
        before["status"]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_port_for_pods_serves_only_the_kubernetes_api() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.admin_at(POD_PORT);
    admin.read(MAPS).await.expect(200);
    let others = [
        "/grpc.health.v1.Health/Check",
        "/v2/",
        "/ui/",
        "/ui/session",
        "/discovery/nodes",
    ];
    for path in METHOD_PATHS.iter().chain(&others) {
        for (method, content_type) in [
            ("GET", "text/html"),
            ("POST", "application/grpc"),
            ("POST", "application/grpc-web"),
        ] {
            let headers = [("content-type", content_type)];
            let response = admin.open(method, path, &headers, &Value::Null).await;
            assert_eq!(response.status(), 404, "{method} {path} as {content_type}");
        }
    }
    let registry = cluster.admin().open("GET", "/v2/", &[], &Value::Null).await;
    assert_eq!(registry.status(), 200);
}
