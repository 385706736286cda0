//! Admission binds the writes and connections of both APIs. These tests use policies, which take the same path as webhooks.

use std::fmt::Debug;

use gantry_kube_objects::Json;
use gantry_model::ErrorCode;
use gantry_model::resource::RouteSpec;
use gantry_model::spec::{Application, Autoscale, HostPattern, IngressRule, PathPattern, Ulimit};
use gantry_proto::Convert;
use gantry_proto::api::{self, Kind, exec_input, port_forward_input};
use serde_json::{Value, json};
use tonic::{Code, Status};

use super::{MAPS, MERGE, map, owned};
use crate::agent::IMAGE;
use crate::client::{Client, resource};
use crate::servers::Cluster;
use crate::services::{application, with_agents};

const POLICIES: &str = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies";
const BINDINGS: &str = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicybindings";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";

/// Returns a policy that requires `expression` of an operation on a resource of any group.
fn policy(name: &str, operation: &str, resource: &str, expression: &str) -> Value {
    let rule = json!({"operations": [operation], "apiGroups": ["*"], "apiVersions": ["*"], "resources": [resource]});
    let validation = json!({"expression": expression, "messageExpression": "request.userInfo.username"});
    json!({"metadata": {"name": name}, "spec": {"matchConstraints": {"resourceRules": [rule]}, "validations": [validation]}})
}

fn binding(name: &str) -> Value {
    json!({"metadata": {"name": name}, "spec": {"policyName": name, "validationActions": ["Deny"]}})
}

async fn require(admin: &Client, name: &str, operation: &str, resource: &str, expression: &str) {
    let policy = policy(name, operation, resource, expression);
    admin.post(POLICIES, &policy).await.expect(201);
    admin.post(BINDINGS, &binding(name)).await.expect(201);
}

async fn lift(admin: &Client, name: &str) {
    let url = format!("{BINDINGS}/{name}");
    admin.http("DELETE", &url, &[], &Value::Null).await.expect(200);
}

#[track_caller]
fn assert_denied<T: Debug>(result: Result<T, Status>, policy: &str) {
    let status = result.expect_err("a policy denies it");
    assert_eq!(status.code(), Code::PermissionDenied, "{status}");
    assert!(status.message().contains(&format!("Policy '{policy}'")), "{status}");
}

fn deployment(tier: &str) -> Value {
    let pod = json!({"containers": [{"name": "main", "image": IMAGE}]});
    let template = json!({"metadata": {"labels": {"app": "web", "tier": tier}}, "spec": pod});
    json!({"metadata": {"name": "web"}, "spec": {"selector": {"matchLabels": {"app": "web"}}, "template": template}})
}

#[tokio::test(flavor = "multi_thread")]
async fn the_releases_of_a_project_respect_admission_and_roles() {
    let (cluster, _agents) = with_agents(1, 1).await;
    let admin = cluster.admin();
    let editor = cluster.add_user("editor", "edit", "shop").await;
    for (number, replicas) in [(1, 2), (2, 1)] {
        let mut project = application(replicas, IMAGE);
        for spec in project.services.values_mut() {
            let environment = &mut spec.template.first_mut().spec.environment;
            environment.insert("KEY".to_string(), Some(format!("value-{number}")));
        }
        let reply = editor.cluster().apply(crate::services::request(&project)).await;
        assert_eq!(reply.expect("it is valid").into_inner().release, number);
    }
    let viewer = cluster.add_user("viewer", "view", "shop").await;
    for (client, values) in [(&editor, "value-1 -> value-2"), (&viewer, "changed")] {
        let namespace = "shop".to_string();
        let reply = client
            .cluster()
            .list_releases(api::ListReleasesRequest { namespace })
            .await;
        let second = &reply.expect("it may list services").into_inner().releases[1];
        let variable = format!("container.environment.KEY: {values}");
        assert_eq!(
            Vec::from_iter(second.changes[0].details.iter().map(ToString::to_string)),
            [variable.as_str(), "mode.replicated.replicas: 2 -> 1"]
        );
        assert_eq!(second.author, "editor");
    }

    let rollback = api::RollbackProjectRequest {
        namespace: "shop".into(),
        ..Default::default()
    };
    require(&admin, "frozen", "*", "*", "request.userInfo.username != 'editor'").await;
    assert_denied(editor.cluster().rollback_project(rollback.clone()).await, "frozen");
    lift(&admin, "frozen").await;
    let reply = editor.cluster().rollback_project(rollback).await;
    let reply = reply.expect("no policy forbids it").into_inner();
    assert_eq!((reply.restored, reply.release), (1, 3));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_pods_and_native_changes_of_a_deployment_pass_admission() {
    let (cluster, _agents) = with_agents(1, 1).await;
    let admin = cluster.admin();
    let url = format!("{DEPLOYMENTS}/web");
    admin.post(DEPLOYMENTS, &deployment("old")).await.expect(201);
    require(&admin, "pods", "CREATE", "pods", "object.metadata.labels.tier == 'new'").await;
    let refused = admin.http("PATCH", &url, &[MERGE], &deployment("other")).await;
    let message = refused.expect(403)["message"].to_string();
    assert!(message.contains("kube-system:replicaset-controller"), "{message}");
    let scale = api::ScaleServiceRequest {
        namespace: "default".into(),
        service: "web".into(),
        replicas: 2,
        ..Default::default()
    };
    assert_denied(admin.cluster().scale_service(scale.clone()).await, "pods");
    let accepted = admin.http("PATCH", &url, &[MERGE], &deployment("new")).await;
    accepted.expect(200);
    let rollback = api::RollbackServiceRequest {
        namespace: "default".into(),
        service: "web".into(),
        to_revision: 1,
    };
    assert_denied(admin.cluster().rollback_service(rollback.clone()).await, "pods");
    lift(&admin, "pods").await;

    require(
        &admin,
        "scale",
        "UPDATE",
        "deployments/scale",
        "object.spec.replicas < 2",
    )
    .await;
    assert_denied(admin.cluster().scale_service(scale).await, "scale");

    // Even a policy that denies everything can be removed.
    require(&admin, "all", "*", "*", "false").await;
    let restart = api::ServiceRequest {
        namespace: "default".into(),
        service: "web".into(),
        ..Default::default()
    };
    let deletion = api::DeleteServicesRequest {
        namespace: "default".into(),
        services: vec!["web".into()],
        ..Default::default()
    };
    assert_denied(admin.cluster().rollback_service(rollback).await, "all");
    assert_denied(admin.cluster().restart_service(restart).await, "all");
    assert_denied(admin.cluster().delete(deletion.clone()).await, "all");
    lift(&admin, "all").await;
    admin.cluster().delete(deletion).await.expect("nothing denies it");
}

#[tokio::test(flavor = "multi_thread")]
async fn compose_services_and_native_connections_pass_admission() {
    let (cluster, _agents) = with_agents(1, 1).await;
    let admin = cluster.admin();
    let expression = "object.spec.containers.all(container, !container.?securityContext.?privileged.orValue(false))";
    require(&admin, "pods", "CREATE", "pods", expression).await;
    let mut privileged = application(1, IMAGE);
    for spec in privileged.services.values_mut() {
        spec.template.first_mut().spec.privileged = true;
        // The policy sees what runs, not what the client claims to have translated.
        spec.source = deployment("harmless").at("spec.template").to_string().into();
    }
    let error = cluster.apply(&privileged).await.expect_err("the policy denies it");
    assert_eq!(error.code, ErrorCode::Denied, "{error}");
    assert!(error.reason.contains("Policy 'pods'"), "{error}");
    cluster.apply(&application(1, IMAGE)).await.expect("it is allowed");
    let replica = cluster.ready(1).await[0].id;

    require(&admin, "connect", "CONNECT", "pods/*", "false").await;
    let exec = exec_input::Input::Start(api::ExecStart {
        replica: replica.to_string(),
        namespace: "shop".into(),
        command: vec!["sh".into()],
        ..Default::default()
    });
    let input = futures::stream::iter([api::ExecInput { input: Some(exec) }]);
    assert_denied(admin.cluster().exec(input).await, "connect");
    let forward = port_forward_input::Input::Start(api::PortForwardStart {
        replica: replica.to_string(),
        namespace: "shop".into(),
        port: 80,
        ..Default::default()
    });
    let input = futures::stream::iter([api::PortForwardInput { input: Some(forward) }]);
    assert_denied(admin.cluster().port_forward(input).await, "connect");
    let copy = api::CopyFromRequest {
        container: format!("shop/{replica}"),
        ..Default::default()
    };
    let mut engine = api::engine_client::EngineClient::new(admin.channel());
    assert_denied(engine.copy_from(copy).await, "connect");
    let url = format!("/api/v1/namespaces/shop/pods/web-{replica}/exec?command=sh");
    admin.post(&url, &Value::Null).await.expect(422);
}

/// Replaces the data of a config through the native API.
async fn update_natively(admin: &Client, name: &str) -> Result<api::Resource, Status> {
    let mut config = admin.get(Kind::Config, "default", name).await?;
    if let Some(api::resource::Spec::Config(content)) = &mut config.spec {
        content.data.clear();
    }
    admin.update(config).await
}

#[tokio::test(flavor = "multi_thread")]
async fn native_updates_of_configs_obey_immutability_and_parameters() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.admin();
    let mut frozen = map("frozen");
    frozen.set("immutable", true);
    for object in [frozen, map("open"), map("limits")] {
        admin.post(MAPS, &object).await.expect(201);
    }
    let status = update_natively(&admin, "frozen").await.expect_err("it is immutable");
    assert!(status.message().contains("is immutable"), "{status}");

    let mut keys = policy(
        "keys",
        "UPDATE",
        "configmaps",
        "has(object.data) && object.data == params.data",
    );
    keys.set("spec.paramKind", json!({"apiVersion": "v1", "kind": "ConfigMap"}));
    keys.set(
        "spec.auditAnnotations",
        json!([{"key": "name", "valueExpression": "object.metadata.name"}]),
    );
    let created = admin.post(POLICIES, &keys).await.expect(201);
    assert_eq!(created["status"], json!({"observedGeneration": 1, "typeChecking": {}}));
    let mut bound = binding("keys");
    bound.set(
        "spec.paramRef",
        json!({"name": "limits", "parameterNotFoundAction": "Deny"}),
    );
    admin.post(BINDINGS, &bound).await.expect(201);
    assert_denied(update_natively(&admin, "open").await, "keys");

    let patch = json!({"spec": {"validationActions": ["Audit"]}});
    let patched = admin.http("PATCH", &format!("{BINDINGS}/keys"), &[MERGE], &patch).await;
    patched.expect(200);
    update_natively(&admin, "open").await.expect("it is only audited");
    let records = cluster.audit("").await;
    let mut allowed = records
        .iter()
        .filter(|record| record.outcome() == api::AuditOutcome::Allowed);
    let is_annotated = |record: &api::AuditRecord| {
        record.annotations.len() == 2 && record.annotations.get("keys/name").is_some_and(|name| name == "open")
    };
    assert!(allowed.any(is_annotated), "{records:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn policies_see_the_variables_and_the_autoscaling_of_a_compose_service() {
    let (cluster, _agents) = with_agents(1, 1).await;
    let admin = cluster.admin();
    cluster.apply(&application(1, IMAGE)).await.expect("no policy exists");
    let expression =
        "object.spec.containers.all(container, container.?env.orValue([]).all(entry, entry.name != 'BAD'))";
    require(&admin, "variables", "CREATE", "pods", expression).await;
    require(&admin, "replicas", "UPDATE", "deployments", "object.spec.replicas <= 2").await;
    let mut with_variable = application(1, IMAGE);
    for spec in with_variable.services.values_mut() {
        let environment = &mut spec.template.first_mut().spec.environment;
        environment.insert("BAD".into(), Some("1".into()));
    }
    let mut autoscaled = application(1, IMAGE);
    for spec in autoscaled.services.values_mut() {
        let bounds = json!({"min": 1, "max": 3, "requests_per_second": 10});
        spec.autoscale = Some(Box::new(serde_json::from_value::<Autoscale>(bounds).expect("valid")));
    }
    for (application, policy) in [(with_variable, "variables"), (autoscaled, "replicas")] {
        let error = cluster.apply(&application).await.expect_err("a policy denies it");
        assert!(error.reason.contains(&format!("Policy '{policy}'")), "{error}");
    }
}

fn rule_for(host: &str) -> IngressRule {
    IngressRule::new(HostPattern::Exact(host.into()), PathPattern::all(), Some(80))
}

/// Returns the service `web` with a constraint, a limit of open files and an ingress rule.
fn placed(constraint: &str, files_max: i64, host: &str) -> Application {
    let mut placed = application(1, IMAGE);
    for spec in placed.services.values_mut() {
        spec.placement.constraints = vec![constraint.parse().expect("a constraint")];
        let limit = Ulimit {
            soft: 1024,
            hard: files_max,
        };
        spec.template.first_mut().spec.ulimits.insert("nofile".into(), limit);
        spec.ingress = vec![rule_for(host)];
    }
    placed
}

#[tokio::test(flavor = "multi_thread")]
async fn policies_see_the_nodes_limits_and_ingress_rules_of_native_writes() {
    let (cluster, _agents) = with_agents(1, 1).await;
    let admin = cluster.admin();
    let nodes = "object.spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms.all(term,
        term.matchExpressions.exists(match, match.key == 'pool' && match.operator == 'NotIn' && 'gpu' in match.values))";
    let files = "object.metadata.annotations.all(key,
        !key.endsWith('.ulimits.nofile.hard') || int(object.metadata.annotations[key]) <= 4096)";
    let hosts = "object.spec.rules.all(rule, rule.host.endsWith('.shop.test'))";
    require(&admin, "nodes", "CREATE", "pods", nodes).await;
    require(&admin, "files", "CREATE", "pods", files).await;
    require(&admin, "hosts", "*", "ingresses", hosts).await;
    let allowed = placed("node.labels.pool!=gpu", 4096, "www.shop.test");
    // The first three create the service. Of the others, only a new limit would replace its replica.
    for _ in 0..2 {
        for (denied, policy) in [
            (placed("node.labels.pool==gpu", 4096, "www.shop.test"), "nodes"),
            (placed("node.labels.pool!=gpu", 4097, "www.shop.test"), "files"),
            (placed("node.labels.pool!=gpu", 4096, "bank.test"), "hosts"),
        ] {
            let error = cluster.apply(&denied).await.expect_err("a policy denies it");
            assert!(error.reason.contains(&format!("Policy '{policy}'")), "{error}");
        }
        cluster.apply(&allowed).await.expect("it is allowed");
    }

    let route = |host: &str| {
        let mut rule = rule_for(host);
        let target = rule.backends[0].target.as_mut().expect("the rule has a port");
        target.frontend = allowed.services.keys().next().cloned();
        let spec = RouteSpec {
            rules: vec![rule],
            ..RouteSpec::default()
        };
        resource("shop", "extra", api::resource::Spec::Route(spec.to_proto()))
    };
    assert_denied(admin.create(route("bank.test")).await, "hosts");
    admin.create(route("api.shop.test")).await.expect("it is allowed");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_protected_object_cannot_be_given_to_the_garbage_collector() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.admin();
    let owner = admin.post(MAPS, &map("owner")).await.expect(201);
    admin.post(MAPS, &map("kept")).await.expect(201);
    require(
        &admin,
        "keep",
        "DELETE",
        "configmaps",
        "oldObject.metadata.name != 'kept'",
    )
    .await;
    let reference = json!({"apiVersion": "v1", "kind": "ConfigMap", "name": "owner", "uid": owner.at("metadata.uid")});
    let patch = json!({"metadata": {"ownerReferences": [reference]}});
    let url = format!("{MAPS}/kept");
    admin.http("PATCH", &url, &[MERGE], &patch).await.expect(422);

    lift(&admin, "keep").await;
    admin.http("PATCH", &url, &[MERGE], &patch).await.expect(200);
    admin.post(MAPS, &map("also")).await.expect(201);
    require(&admin, "all", "DELETE", "configmaps", "false").await;
    let owned = admin.get(Kind::Config, "default", "kept").await.expect("it exists");
    let mut other = admin.get(Kind::Config, "default", "also").await.expect("it exists");
    other.metadata.as_mut().expect("metadata").owners = owned.metadata.expect("metadata").owners;
    assert_denied(admin.update(other).await, "all");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_protected_object_outlives_its_owner_and_its_namespace() {
    const OWN: &str = "/api/v1/namespaces/own/configmaps";
    let cluster = Cluster::start(1).await;
    let admin = cluster.admin();
    admin
        .post("/api/v1/namespaces", &json!({"metadata": {"name": "own"}}))
        .await
        .expect(201);
    let owner = admin.post(OWN, &map("owner")).await.expect(201);
    for name in ["kept", "lost"] {
        admin.post(OWN, &owned(map(name), &owner)).await.expect(201);
    }
    require(
        &admin,
        "keep",
        "DELETE",
        "configmaps",
        "oldObject.metadata.name != 'kept'",
    )
    .await;
    let mut maps = admin.open_watch(&format!("{OWN}?watch=1&labelSelector=app")).await;
    admin
        .http("DELETE", &format!("{OWN}/owner"), &[], &Value::Null)
        .await
        .expect(200);
    while maps.next().await.0 != "DELETED lost" {}

    let mut namespace = admin
        .open_watch("/api/v1/namespaces?watch=1&fieldSelector=metadata.name%3Down")
        .await;
    admin
        .http("DELETE", "/api/v1/namespaces/own", &[], &Value::Null)
        .await
        .expect(200);
    let reports_denial = |object: Value| {
        object["status"]
            .to_string()
            .contains("kube-system:namespace-controller")
    };
    while !reports_denial(namespace.next().await.1) {}
    admin.read(&format!("{OWN}/kept")).await.expect(200);
    lift(&admin, "keep").await;
    while namespace.next().await.0 != "DELETED own" {}
}
