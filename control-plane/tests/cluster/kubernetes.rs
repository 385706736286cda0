//! The Kubernetes API over HTTP, against real Raft.

mod accounts;
mod admission;
mod limits;
mod machinery;

use bytes::Bytes;
use gantry_kube_objects::Json;
use gantry_proto::api::resource::Spec;
use gantry_proto::api::{self, AuditOutcome, Kind};
use http_body_util::{BodyExt, Full};
use serde_json::{Value, json};
use tonic::Code;
use tonic::body::Body;
use tonic::codegen::http;

use crate::client::{Client, code, resource};
use crate::servers::{Cluster, DEADLINE};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const MERGE: (&str, &str) = ("content-type", "application/merge-patch+json");
const APPLY: (&str, &str) = ("content-type", "application/apply-patch+yaml");

pub(crate) struct Reply {
    code: u16,
    warnings: Vec<String>,
    body: Value,
}

struct Watch {
    body: Body,
    buffer: Vec<u8>,
}

impl Client {
    async fn open(&self, method: &str, url: &str, headers: &[(&str, &str)], body: &Value) -> http::Response<Body> {
        let mut request = http::Request::builder().method(method).uri(url);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let bytes = if body.is_null() {
            Bytes::new()
        } else {
            body.to_string().into()
        };
        self.send(request, Body::new(Full::new(bytes))).await
    }

    async fn http(&self, method: &str, url: &str, headers: &[(&str, &str)], body: &Value) -> Reply {
        let (head, body) = self.open(method, url, headers, body).await.into_parts();
        let bytes = body.collect().await.expect("a complete body").to_bytes();
        let warnings = head.headers.get_all("warning").into_iter();
        Reply {
            code: head.status.as_u16(),
            warnings: warnings
                .map(|header| header.to_str().expect("ASCII").to_string())
                .collect(),
            body: serde_json::from_slice(&bytes).expect("a JSON body"),
        }
    }

    async fn read(&self, url: &str) -> Reply {
        self.http("GET", url, &[], &Value::Null).await
    }

    pub(crate) async fn post(&self, url: &str, body: &Value) -> Reply {
        self.http("POST", url, &[], body).await
    }

    async fn open_watch(&self, url: &str) -> Watch {
        let response = self.open("GET", url, &[], &Value::Null).await;
        assert_eq!(response.status(), 200);
        Watch {
            body: response.into_body(),
            buffer: Vec::new(),
        }
    }
}

impl Reply {
    #[track_caller]
    pub(crate) fn expect(self, code: u16) -> Value {
        assert_eq!(self.code, code, "{}", self.body);
        self.body
    }
}

impl Watch {
    /// Returns the type and name of the next event, and its object.
    async fn next(&mut self) -> (String, Value) {
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.buffer.drain(..=end).collect();
                let event: Value = serde_json::from_slice(&line).expect("an event");
                let summary = format!("{} {}", event.text("type"), event.text("object.metadata.name"));
                return (summary.trim().to_string(), event["object"].clone());
            }
            let frame = tokio::time::timeout(DEADLINE, self.body.frame())
                .await
                .expect("an event in time");
            let frame = frame.expect("the watch is open").expect("a frame");
            self.buffer.extend_from_slice(&frame.into_data().expect("data"));
        }
    }
}

fn map(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "labels": {"app": "web"}}, "data": {"a": "1"}})
}

fn owned(mut object: Value, owner: &Value) -> Value {
    let mut reference = json!({"apiVersion": owner["apiVersion"], "kind": owner["kind"]});
    reference.set("name", owner.text("metadata.name"));
    reference.set("uid", owner.text("metadata.uid"));
    object.set("metadata.ownerReferences", vec![reference]);
    object
}

fn names(list: &Value) -> Vec<&str> {
    list.items("items")
        .iter()
        .map(|item| item.text("metadata.name"))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_check_versions_ownership_and_input() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.admin();
    let url = format!("{MAPS}/a");
    admin.post(&format!("{MAPS}?dryRun=All"), &map("a")).await.expect(201);
    admin.read(&url).await.expect(404);
    let created = admin
        .post(&format!("{MAPS}?fieldManager=first"), &map("a"))
        .await
        .expect(201);
    assert_eq!(admin.read(&url).await.expect(200), created);
    admin.post(MAPS, &map("a")).await.expect(409);
    assert_eq!(
        admin.http("PUT", &url, &[], &created).await.expect(200),
        created,
        "nothing changes"
    );

    let patched = admin
        .http("PATCH", &url, &[MERGE], &json!({"data": {"b": "2"}, "typo": 1}))
        .await;
    assert_eq!(patched.warnings, [r#"299 - "unknown field \"typo\"""#]);
    assert_eq!(patched.expect(200)["data"], json!({"a": "1", "b": "2"}));
    admin.http("PUT", &url, &[], &created).await.expect(409);

    let mut applied = map("a");
    let apply_url = format!("{url}?fieldManager=second");
    applied.set("data.a", "3");
    admin.http("PATCH", &apply_url, &[APPLY], &applied).await.expect(409);
    let forced = admin
        .http("PATCH", &format!("{apply_url}&force=true"), &[APPLY], &applied)
        .await;
    assert_eq!(forced.expect(200)["data"], json!({"a": "3", "b": "2"}));

    let patches = (0..8)
        .map(|index| json!({"data": {format!("key{index}"): ""}}))
        .collect::<Vec<_>>();
    futures::future::join_all(patches.iter().map(|patch| admin.http("PATCH", &url, &[MERGE], patch))).await;
    assert_eq!(
        admin.read(&url).await.expect(200).string_map("data").len(),
        10,
        "no patch is lost"
    );

    admin.http("PUT", &url, &[], &map("b")).await.expect(400);
    assert_eq!(
        admin.post(MAPS, &map("A")).await.expect(422)["details"]["causes"][0]["field"],
        "metadata.name"
    );
    admin
        .post(MAPS, &json!({"data": {"a": "x".repeat(3 << 20)}}))
        .await
        .expect(413);
    admin
        .http("DELETE", &url, &[], &json!({"preconditions": {"uid": "other"}}))
        .await
        .expect(409);
    let orphaning = json!({"propagationPolicy": "Orphan"});
    let deleted = admin.http("DELETE", &url, &[], &orphaning).await.expect(200);
    assert_eq!(deleted.strings("metadata.finalizers"), ["orphan"]);
    assert!(deleted.has("metadata.deletionTimestamp"));
    admin.read(&url).await.expect(404);
}

#[tokio::test(flavor = "multi_thread")]
async fn another_server_continues_lists_and_watches() {
    let cluster = Cluster::start(2).await;
    let first = cluster.admin();
    let second = cluster.client_of(1, cluster.report.admin.clone());
    for name in ["a", "b", "c"] {
        first.post(MAPS, &map(name)).await.expect(201);
    }
    let selected = format!("{MAPS}?labelSelector=app%3Dweb");
    let page = first.read(&format!("{selected}&limit=2")).await.expect(200);
    assert_eq!(names(&page), ["a", "b"]);
    first
        .http("DELETE", &format!("{MAPS}/c"), &[], &Value::Null)
        .await
        .expect(200);
    first.post(MAPS, &map("d")).await.expect(201);
    let rest = second
        .read(&format!(
            "{selected}&limit=2&continue={}",
            page.text("metadata.continue")
        ))
        .await;
    let rest = rest.expect(200);
    let version = page.text("metadata.resourceVersion");
    assert_eq!(
        (names(&rest), rest.text("metadata.resourceVersion")),
        (vec!["c"], version)
    );

    let mut watch = second
        .open_watch(&format!("{selected}&watch=1&resourceVersion={version}"))
        .await;
    assert_eq!(watch.next().await.0, "DELETED c");
    let (summary, added) = watch.next().await;
    assert_eq!(summary, "ADDED d");
    let patches = [
        json!({"data": {"a": "2"}}),
        json!({"metadata": {"labels": {"app": "db"}}}),
    ];
    for (patch, expected) in patches.iter().zip(["MODIFIED a", "DELETED a"]) {
        first
            .http("PATCH", &format!("{MAPS}/a"), &[MERGE], patch)
            .await
            .expect(200);
        assert_eq!(watch.next().await.0, expected);
    }
    let resumed = format!(
        "{selected}&watch=1&resourceVersion={}",
        added.text("metadata.resourceVersion")
    );
    assert_eq!(first.open_watch(&resumed).await.next().await.0, "MODIFIED a");

    let initial = "watch=1&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true";
    let mut watch = second.open_watch(&format!("{selected}&{initial}")).await;
    assert_eq!([watch.next().await.0, watch.next().await.0], ["ADDED b", "ADDED d"]);
    assert_eq!(
        watch.next().await.1.at("metadata.annotations")["k8s.io/initial-events-end"],
        "true"
    );
    first.http("DELETE", &selected, &[], &Value::Null).await.expect(200);
    assert_eq!([watch.next().await.0, watch.next().await.0], ["DELETED b", "DELETED d"]);
    first.read(&format!("{MAPS}/a")).await.expect(200);
}

/// Helm stores a release in one Secret, and those of charts with large definitions approach the limit.
#[tokio::test(flavor = "multi_thread")]
async fn a_config_map_or_secret_holds_one_mebibyte() {
    let cluster = Cluster::start(1).await;
    for (kind, field) in [("ConfigMap", "data"), ("Secret", "stringData")] {
        let url = MAPS.replace("configmap", &kind.to_lowercase());
        for (bytes, code) in [((1 << 20) + 1, 422), (1 << 20, 201)] {
            let mut object = json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": "large"}});
            object[field] = json!({"a": "x".repeat(bytes)});
            cluster.admin().post(&url, &object).await.expect(code);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_from_a_discarded_version_fails_with_410() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.admin();
    let mut large = map("a");
    let created = admin.post(MAPS, &large).await.expect(201);
    for round in 0..11 {
        large.set("data.a", (round % 10).to_string().repeat(1_000_000));
        admin.http("PUT", &format!("{MAPS}/a"), &[], &large).await.expect(200);
    }
    let url = format!(
        "{MAPS}?watch=1&resourceVersion={}",
        created.text("metadata.resourceVersion")
    );
    let (summary, status) = admin.open_watch(&url).await.next().await;
    assert_eq!((summary.as_str(), status.integer("code")), ("ERROR", Some(410)));
}

#[tokio::test(flavor = "multi_thread")]
async fn every_request_that_returns_a_secret_is_audited() {
    const SECRETS: &str = "/api/v1/namespaces/default/secrets";
    let cluster = Cluster::start(1).await;
    let alice = cluster.add_user("alice", "admin", "default").await;
    let secret = json!({"metadata": {"name": "db"}, "stringData": {"password": "hush"}});
    cluster.admin().post(SECRETS, &secret).await.expect(201);
    alice.read(MAPS).await.expect(200);
    for suffix in ["/db", "/db?dryRun=All", ""] {
        alice.read(&format!("{SECRETS}{suffix}")).await.expect(200);
    }
    let _watch = alice.open_watch(&format!("{SECRETS}?watch=1")).await;
    let url = format!("{SECRETS}/db?dryRun=All");
    alice.http("PATCH", &url, &[MERGE], &json!({})).await.expect(200);
    let records = cluster.audit("alice").await;
    let calls: Vec<String> = records
        .iter()
        .map(|record| format!("{} {}", record.verb, record.name))
        .collect();
    assert_eq!(calls, ["get db", "get db", "list ", "watch ", "patch db"]);
    assert_eq!(records[4].method, "kubernetes/PATCH (dry run)");
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_are_authorized_and_audited() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.admin();
    let viewer = cluster.add_user("bob", "view", "default").await;
    cluster.add_user("alice", "admin", "default").await;
    let alice = cluster.bearer_of("alice").await;
    cluster.anonymous().read("/api").await.expect(401);
    alice.post(MAPS, &map("a")).await.expect(201);
    alice.read("/api/v1/configmaps").await.expect(403);
    alice.read("/api/v1/namespaces/default/nodes").await.expect(403);
    alice
        .http("PATCH", "/api/v1/namespaces/default", &[MERGE], &json!({}))
        .await
        .expect(403);
    alice
        .http("GET", MAPS, &[("impersonate-user", "bob")], &Value::Null)
        .await
        .expect(403);
    admin
        .http("GET", MAPS, &[("impersonate-user", "bob")], &Value::Null)
        .await
        .expect(200);
    admin
        .http("POST", MAPS, &[("impersonate-user", "bob")], &map("b"))
        .await
        .expect(403);
    admin
        .http("GET", MAPS, &[("impersonate-uid", "1")], &Value::Null)
        .await
        .expect(400);
    viewer.read("/api/v1/namespaces/default/secrets").await.expect(403);
    viewer.post(MAPS, &map("b")).await.expect(403);
    for (verb, is_allowed) in [("list", true), ("create", false)] {
        let review =
            json!({"spec": {"resourceAttributes": {"verb": verb, "resource": "configmaps", "namespace": "default"}}});
        let answer = viewer
            .post("/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", &review)
            .await;
        assert_eq!(answer.expect(201)["status"]["allowed"], is_allowed);
    }

    let mut watch = viewer
        .open_watch(&format!("{MAPS}?watch=1&fieldSelector=metadata.name%3Da"))
        .await;
    assert_eq!(watch.next().await.0, "ADDED a");
    admin
        .delete(Kind::RoleBinding, "default", "bob")
        .await
        .expect("deleted");
    assert_eq!(watch.next().await.1["code"], 403);

    let written = &cluster.audit("alice").await[0];
    let fields = [&written.verb, &written.resource, &written.namespace, &written.name];
    assert_eq!(fields, ["create", "configmaps.core", "default", "a"]);
    assert_eq!(written.outcome(), AuditOutcome::Allowed);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_definition_serves_its_type_until_it_is_deleted() {
    const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    const WIDGETS: &str = "/apis/example.com/v1/namespaces/default/widgets";
    let cluster = Cluster::start(1).await;
    let admin = cluster.admin();
    let version = json!({
        "name": "v1", "served": true, "storage": true,
        "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}},
        "subresources": {"scale": {"specReplicasPath": ".spec.size", "statusReplicasPath": ".status.size"}},
    });
    let spec = json!({"group": "example.com", "scope": "Namespaced", "names": {"plural": "widgets", "kind": "Widget"}, "versions": [version]});
    admin
        .post(
            DEFINITIONS,
            &json!({"metadata": {"name": "widgets.example.com"}, "spec": spec}),
        )
        .await
        .expect(201);
    assert_eq!(
        admin.read("/apis/example.com/v1").await.expect(200)["resources"][0]["name"],
        "widgets"
    );
    let widget = json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"generateName": "w-"}, "spec": {"size": 1}});
    let url = format!(
        "{WIDGETS}/{}",
        admin.post(WIDGETS, &widget).await.expect(201).text("metadata.name")
    );
    admin
        .http(
            "PATCH",
            &format!("{url}/scale"),
            &[MERGE],
            &json!({"spec": {"replicas": 3}}),
        )
        .await
        .expect(200);
    assert_eq!(admin.read(&url).await.expect(200)["spec"]["size"], 3);

    let generic = api::GenericObject {
        generic_type: Some(api::GenericType {
            group: "example.com".into(),
            kind: "widgets".into(),
        }),
        body: "{}".into(),
    };
    let unchecked = admin.create(resource("default", "b", Spec::Generic(generic))).await;
    assert_eq!(code(unchecked), Code::InvalidArgument);

    let mut watch = admin.open_watch(&format!("{DEFINITIONS}?watch=1")).await;
    admin
        .http(
            "DELETE",
            &format!("{DEFINITIONS}/widgets.example.com"),
            &[],
            &Value::Null,
        )
        .await
        .expect(200);
    while watch.next().await.0 != "DELETED widgets.example.com" {}
    admin.read(WIDGETS).await.expect(404);
}
