//! Discovery, representations, pages, and what changes with a definition or an APIService.

use std::io::Read;

use gantry_kube_objects::Json;
use http_body_util::BodyExt;
use serde_json::{Value, json};

use super::{MAPS, MERGE, map, names, owned};
use crate::servers::{Cluster, DEADLINE};

const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";
const AGGREGATED: (&str, &str) = (
    "accept",
    "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,application/json",
);

fn versions(status: &Value) -> Value {
    let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {"status": status}}});
    json!([{"name": "v1", "served": true, "storage": true, "subresources": {"status": {}}, "schema": schema}])
}

#[tokio::test(flavor = "multi_thread")]
async fn a_changed_definition_ends_watches_and_gives_stored_objects_its_defaults() {
    const WIDGETS: &str = "/apis/example.com/v1/widgets";
    let cluster = Cluster::start(1).await;
    let admin = cluster.admin();
    let mut status =
        json!({"type": "object", "default": {"phase": "Pending"}, "properties": {"phase": {"type": "string"}}});
    let declared = json!({"plural": "widgets", "kind": "Widget"});
    let spec = json!({"group": "example.com", "scope": "Cluster", "names": declared, "versions": versions(&status)});
    let definition = json!({"metadata": {"name": "widgets.example.com"}, "spec": spec});
    admin.post(DEFINITIONS, &definition).await.expect(201);
    let widget = json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": "a"}});
    assert_eq!(
        admin.post(WIDGETS, &widget).await.expect(201)["status"],
        json!({"phase": "Pending"})
    );
    let local = admin.read(&format!("{SERVICES}/v1.example.com")).await.expect(200);
    assert_eq!(local["status"]["conditions"][0]["reason"], "Local");

    let watch = admin.open_watch(&format!("{WIDGETS}?watch=1")).await;
    status.set("properties.tries", json!({"type": "integer", "default": 0}));
    let patch = json!({"spec": {"versions": versions(&status)}});
    admin
        .http("PATCH", &format!("{DEFINITIONS}/widgets.example.com"), &[MERGE], &patch)
        .await
        .expect(200);
    tokio::time::timeout(DEADLINE, watch.body.collect())
        .await
        .expect("the watch ends")
        .expect("without an error");
    let list = admin.read(WIDGETS).await.expect(200);
    assert_eq!(list["items"][0]["status"], json!({"phase": "Pending", "tries": 0}));
}

#[tokio::test(flavor = "multi_thread")]
async fn responses_follow_the_headers_of_the_request() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.admin();
    let response = admin
        .open("GET", "/openapi/v2", &[("accept-encoding", "gzip")], &Value::Null)
        .await;
    let tag = response.headers()["etag"].to_str().unwrap().to_string();
    let compressed = response.into_body().collect().await.unwrap().to_bytes();
    let mut text = String::new();
    flate2::read::GzDecoder::new(&compressed[..])
        .read_to_string(&mut text)
        .unwrap();
    assert_eq!(serde_json::from_str::<Value>(&text).unwrap()["swagger"], "2.0");
    let unchanged = admin
        .open("GET", "/openapi/v2", &[("if-none-match", &tag)], &Value::Null)
        .await;
    assert_eq!(unchanged.status(), 304);
    admin
        .http("GET", MAPS, &[("accept-encoding", "gzip")], &Value::Null)
        .await
        .expect(200);

    let yaml = [("accept", "application/yaml")];
    let created = admin.open("POST", MAPS, &yaml, &map("a")).await;
    assert_eq!(created.headers()["content-type"], "application/yaml");
    let listed = admin.open("GET", MAPS, &yaml, &Value::Null).await;
    let text = listed.into_body().collect().await.unwrap().to_bytes();
    assert!(text.starts_with(b"kind: ConfigMapList\n"), "{text:?}");
    let list = gantry_kube_objects::decode::body("application/yaml", &text)
        .unwrap()
        .value;
    assert_eq!(list["items"], admin.read(MAPS).await.expect(200)["items"]);
    admin
        .http("GET", &format!("{MAPS}?watch=1"), &yaml, &Value::Null)
        .await
        .expect(406);

    let ancient = admin
        .open(
            "GET",
            "/api/v1/services?watch=1&resourceVersion=1999998",
            &[],
            &Value::Null,
        )
        .await;
    let events = ancient.into_body().collect().await.unwrap().to_bytes();
    assert_eq!(serde_json::from_slice::<Value>(&events).unwrap()["object"]["code"], 410);

    let protobuf = [("accept", "application/vnd.kubernetes.protobuf")];
    let watch = admin
        .open("GET", &format!("{MAPS}?watch=1"), &protobuf, &Value::Null)
        .await;
    let frame = watch.into_body().frame().await.unwrap().unwrap().into_data().unwrap();
    assert_eq!(&frame[4..11], b"\x0a\x05ADDED");
    let listed = admin.open("GET", MAPS, &protobuf, &Value::Null).await;
    assert_eq!(listed.headers()["content-type"], protobuf[0].1);

    let table = [("accept", "application/json;as=Table;v=v1beta1;g=meta.k8s.io")];
    let rows = admin.http("GET", MAPS, &table, &Value::Null).await.expect(200);
    assert_eq!(rows["apiVersion"], "meta.k8s.io/v1beta1");
    let components = admin.read("/api/v1/componentstatuses").await.expect(200);
    assert_eq!(components["items"][2].text("metadata.name"), "scheduler");
    let scheduler = "/api/v1/componentstatuses/scheduler";
    let rows = admin.http("GET", scheduler, &table, &Value::Null).await.expect(200);
    assert_eq!(rows["rows"][0]["cells"], json!(["scheduler", "Healthy", "ok", ""]));
    let whoami = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
    admin.http("POST", whoami, &table, &json!({})).await.expect(406);
    let other = [
        ("impersonate-user", "bob"),
        ("impersonate-uid", "7"),
        ("impersonate-extra-a%2fb", "c"),
    ];
    let review = admin.http("POST", whoami, &other, &json!({})).await.expect(201);
    assert_eq!(review.text("status.userInfo.uid"), "7");
    assert_eq!(*review.at("status.userInfo.extra"), json!({"a/b": ["c"]}));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_resumes_from_an_initial_event_and_a_collection_is_deleted_in_pages() {
    const OWN: &str = "/api/v1/namespaces/own/configmaps";
    let cluster = Cluster::start(1).await;
    let admin = cluster.admin();
    admin
        .post("/api/v1/namespaces", &json!({"metadata": {"name": "own"}}))
        .await
        .expect(201);
    for name in ["b", "a"] {
        admin.post(OWN, &map(name)).await.expect(201);
    }
    let mut first = admin.open_watch(&format!("{OWN}?watch=1&resourceVersion=0")).await;
    let (summary, object) = first.next().await;
    assert_eq!(summary, "ADDED kube-root-ca.crt");
    let url = format!(
        "{OWN}?watch=1&resourceVersion={}",
        object.text("metadata.resourceVersion")
    );
    let mut second = admin.open_watch(&url).await;
    for _ in 0..2 {
        assert_eq!(first.next().await, second.next().await);
    }

    let selected = format!("{OWN}?labelSelector=app");
    let stale = json!({"preconditions": {"uid": "other"}});
    admin.http("DELETE", &selected, &[], &stale).await.expect(409);
    let deleted = admin
        .http("DELETE", &format!("{selected}&limit=1"), &[], &Value::Null)
        .await;
    assert_eq!(names(&deleted.expect(200)), ["a"]);
    assert_eq!(names(&admin.read(&selected).await.expect(200)), ["b"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unreachable_api_server_says_why_and_delays_nothing_else() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.admin();
    let service = |version: &str, group: &str| {
        let mut service = json!({"metadata": {"name": format!("{version}.{group}")}});
        service.set(
            "spec",
            json!({"group": group, "version": version, "groupPriorityMinimum": 100, "versionPriority": 100}),
        );
        service.set("spec.service", json!({"namespace": "default", "name": "missing"}));
        service.set("spec.insecureSkipTLSVerify", true);
        service
    };
    let builtin = json!({"spec": service("v1", "apps")["spec"]});
    admin
        .http("PATCH", &format!("{SERVICES}/v1.apps"), &[MERGE], &builtin)
        .await
        .expect(403);
    admin
        .post(SERVICES, &service("v1beta1", "metrics.k8s.io"))
        .await
        .expect(201);
    let refusal = admin.read("/apis/metrics.k8s.io/v1beta1/pods").await.expect(503);
    assert!(refusal.text("message").contains("missing.default.svc"), "{refusal}");
    cluster
        .anonymous()
        .read("/apis/metrics.k8s.io/v1beta1/pods")
        .await
        .expect(401);

    let url = format!("{SERVICES}?watch=1&fieldSelector=metadata.name%3Dv1beta1.metrics.k8s.io");
    let mut watch = admin.open_watch(&url).await;
    while watch.next().await.1["status"]["conditions"][0]["reason"] != "ServiceNotFound" {}
    let groups = admin
        .http("GET", "/apis", &[AGGREGATED], &Value::Null)
        .await
        .expect(200);
    let last = groups.items("items").last().unwrap();
    assert_eq!(last["versions"], json!([{"version": "v1beta1", "freshness": "Stale"}]));

    admin
        .http(
            "DELETE",
            &format!("{SERVICES}/v1beta1.metrics.k8s.io"),
            &[],
            &Value::Null,
        )
        .await
        .expect(200);
    admin.read("/apis/metrics.k8s.io/v1beta1").await.expect(200);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_default_roles_grant_what_an_aggregated_server_needs() {
    const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
    const SYSTEM_MAPS: &str = "/api/v1/namespaces/kube-system/configmaps";
    let cluster = Cluster::start(1).await;
    let admin = cluster.admin();
    let server = cluster.add_user("bob", "view", "default").await;
    for (path, kind, name) in [
        (
            "namespaces/kube-system/rolebindings",
            "Role",
            "extension-apiserver-authentication-reader",
        ),
        ("clusterrolebindings", "ClusterRole", "system:auth-delegator"),
    ] {
        let subjects = json!([{"kind": "User", "name": "bob"}]);
        let binding =
            json!({"metadata": {"name": "server"}, "roleRef": {"kind": kind, "name": name}, "subjects": subjects});
        admin.post(&format!("{RBAC}/{path}"), &binding).await.expect(201);
    }
    let url = format!("{SYSTEM_MAPS}/extension-apiserver-authentication");
    let settings = server.read(&url).await.expect(200);
    assert!(
        settings
            .text("data.requestheader-client-ca-file")
            .contains("BEGIN CERTIFICATE")
    );
    server.read(SYSTEM_MAPS).await.expect(403);
    admin
        .http("PATCH", &url, &[MERGE], &json!({"data": {"a": "b"}}))
        .await
        .expect(403);
    let review = json!({"spec": {"token": "unknown"}});
    server
        .post("/apis/authentication.k8s.io/v1/tokenreviews", &review)
        .await
        .expect(201);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_resumes_between_the_events_of_one_transaction() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.admin();
    let owner = admin.post(MAPS, &map("owner")).await.expect(201);
    for name in ["a", "b"] {
        admin.post(MAPS, &owned(map(name), &owner)).await.expect(201);
    }
    let from = |object: &Value| {
        format!(
            "{MAPS}?watch=1&resourceVersion={}",
            object.text("metadata.resourceVersion")
        )
    };
    let mut watch = admin.open_watch(&from(&admin.read(MAPS).await.expect(200))).await;
    let url = format!("{MAPS}/owner?propagationPolicy=Orphan");
    admin.http("DELETE", &url, &[], &Value::Null).await.expect(200);
    let (summary, first) = watch.next().await;
    assert_eq!(summary, "MODIFIED a");
    let mut resumed = admin.open_watch(&from(&first)).await;
    assert_eq!(resumed.next().await.0, "MODIFIED b");
    assert_eq!(resumed.next().await.0, "DELETED owner");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_status_makes_an_update_conflict() {
    const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
    let cluster = Cluster::start(1).await;
    let admin = cluster.admin();
    let labels = json!({"app": "web"});
    let template =
        json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "main", "image": "app:v1"}]}});
    let spec = json!({"selector": {"matchLabels": labels}, "template": template});
    let created = admin
        .post(DEPLOYMENTS, &json!({"metadata": {"name": "web"}, "spec": spec}))
        .await
        .expect(201);
    let mut watch = admin.open_watch(&format!("{DEPLOYMENTS}?watch=1")).await;
    while watch.next().await.1["status"] == created["status"] {}
    let url = format!("{DEPLOYMENTS}/web");
    admin.http("PUT", &url, &[], &created).await.expect(409);
    let stale = json!({"preconditions": {"resourceVersion": created.at("metadata.resourceVersion")}});
    admin.http("DELETE", &url, &[], &stale).await.expect(409);
}
