//! Manifests that are sent as text have the effects and the limits of the caller's own requests.

use gantry_proto::api::change::Action;
use gantry_proto::api::manifests_client::ManifestsClient;
use gantry_proto::api::{self, AuditOutcome, Kind, ManifestReply, ManifestRequest};
use prost::Message as _;
use tonic::{Code, Status};

use crate::client::{Client, code, role};
use crate::services::with_agents;

const COMPOSE: &str = "\
services:
  web:
    image: app:${TAG}
";

const KUBERNETES: &str = "\
{apiVersion: v1, kind: ConfigMap, metadata: {name: settings}, data: {color: blue}}
---
{apiVersion: v1, kind: Secret, metadata: {name: login}, stringData: {password: first}}
";

fn manifest(text: &str) -> ManifestRequest {
    ManifestRequest {
        text: text.to_string(),
        namespace: "shop".to_string(),
        variables: [("TAG".to_string(), "v1".to_string())].into(),
        ..ManifestRequest::default()
    }
}

async fn plan(client: &Client, request: ManifestRequest) -> ManifestReply {
    let reply = ManifestsClient::new(client.channel())
        .plan(client.request(request))
        .await;
    reply.expect("the call succeeds").into_inner()
}

async fn apply(client: &Client, request: ManifestRequest) -> ManifestReply {
    let reply = ManifestsClient::new(client.channel())
        .apply(client.request(request))
        .await;
    reply.expect("the call succeeds").into_inner()
}

/// Returns the changes of a reply without errors.
#[track_caller]
fn changes(reply: &ManifestReply) -> Vec<(Action, &str)> {
    assert!(reply.ok, "{reply:#?}");
    let changes = reply.changes.iter();
    changes.map(|change| (change.action(), change.name.as_str())).collect()
}

/// Returns the line of the error that contains `text`.
#[track_caller]
fn error_line(reply: &ManifestReply, text: &str) -> Option<u32> {
    let found = reply
        .diagnostics
        .iter()
        .find(|diagnostic| diagnostic.message.contains(text));
    assert!(!reply.ok && found.is_some(), "{reply:#?}");
    Some(found?.range?.line)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_compose_project_is_applied_as_the_caller_and_without_the_servers_files() {
    let (cluster, _agents) = with_agents(1, 1).await;
    let viewer = cluster.add_user("victor", "view", "shop").await;
    cluster.add_user("erin", "edit", "shop").await;
    let editor = cluster.bearer_of("erin").await;

    error_line(&apply(&viewer, manifest(COMPOSE)).await, "permission denied");
    let privileged = format!("{COMPOSE}    privileged: true\n");
    assert_eq!(
        error_line(&apply(&editor, manifest(&privileged)).await, "privileged"),
        Some(4)
    );
    let stealing = format!("{COMPOSE}    configs: [users]\nconfigs:\n  users: {{file: /etc/passwd}}\n");
    let refused = apply(&cluster.admin(), manifest(&stealing)).await;
    assert_eq!(error_line(&refused, "files are not available"), Some(6));
    let planned = plan(&editor, manifest(COMPOSE)).await;
    assert_eq!(changes(&planned), [(Action::Create, "web")]);
    assert_eq!(planned.placements[0].node, "node0");
    assert_eq!(cluster.list(Kind::Service).await, []);

    assert_eq!(
        changes(&apply(&editor, manifest(COMPOSE)).await),
        [(Action::Create, "web")]
    );
    let records = cluster.audit("erin").await;
    let mut allowed = records
        .iter()
        .filter(|record| record.outcome() == AuditOutcome::Allowed);
    assert!(allowed.any(|record| record.name == "web"), "{records:#?}");

    let mut renamed = manifest(&COMPOSE.replace("web", "api"));
    assert!(changes(&apply(&editor, renamed.clone()).await).contains(&(Action::Kept, "web")));
    renamed.prune = true;
    assert!(changes(&apply(&editor, renamed).await).contains(&(Action::Delete, "web")));
}

#[tokio::test(flavor = "multi_thread")]
async fn kubernetes_objects_are_authorized_one_by_one_before_any_is_written() {
    let (cluster, _agents) = with_agents(1, 1).await;
    let viewer = cluster.add_user("victor", "view", "shop").await;
    cluster.add_user("erin", "edit", "shop").await;
    let editor = cluster.bearer_of("erin").await;

    assert_eq!(
        error_line(&apply(&viewer, manifest(KUBERNETES)).await, "forbidden"),
        Some(1)
    );
    let foreign = format!("{KUBERNETES}---\n{{apiVersion: v1, kind: Namespace, metadata: {{name: bank}}}}\n");
    assert_eq!(
        error_line(&apply(&editor, manifest(&foreign)).await, "forbidden"),
        Some(5)
    );
    let created = [(Action::Create, "settings"), (Action::Create, "login")];
    assert_eq!(changes(&plan(&editor, manifest(KUBERNETES)).await), created);
    assert_eq!(changes(&apply(&editor, manifest(KUBERNETES)).await), created);

    let planned = plan(&editor, manifest(&KUBERNETES.replace("first", "second"))).await;
    assert_eq!(
        changes(&planned),
        [(Action::Unchanged, "settings"), (Action::Update, "login")]
    );
    assert_eq!(
        Vec::from_iter(planned.changes[1].details.iter().map(ToString::to_string)),
        ["data.password: (value hidden)"]
    );
}

fn address(api_version: &str, resource: &str, name: &str) -> api::ObjectAddress {
    api::ObjectAddress {
        api_version: api_version.to_string(),
        resource: resource.to_string(),
        namespace: "shop".to_string(),
        name: name.to_string(),
    }
}

async fn text_of(client: &Client, object: &api::ObjectAddress) -> Result<String, Status> {
    let mut manifests = ManifestsClient::new(client.channel());
    let reply = manifests.get_object(client.request(object.clone())).await?;
    Ok(reply.into_inner().text)
}

async fn rows_of(client: &Client, object: &api::ObjectAddress) -> api::ObjectTable {
    let request = api::ListObjectsRequest {
        api_version: object.api_version.clone(),
        resource: object.resource.clone(),
        namespace: object.namespace.clone(),
        page_token: String::new(),
    };
    let mut manifests = ManifestsClient::new(client.channel());
    let reply = manifests.list_objects(client.request(request)).await;
    reply.expect("the call succeeds").into_inner()
}

/// Saves `original` with one word replaced.
async fn edit(
    client: &Client,
    (object, original): (&api::ObjectAddress, &str),
    (from, to): (&str, &str),
) -> Result<ManifestReply, Status> {
    let request = api::EditObjectRequest {
        object: Some(object.clone()),
        original: original.to_string(),
        text: original.replace(from, to),
        dry_run: false,
    };
    let mut manifests = ManifestsClient::new(client.channel());
    Ok(manifests.edit_object(client.request(request)).await?.into_inner())
}

const WIDGETS: &str = "\
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {kind: Widget, plural: widgets}
  versions:
    - name: v1
      served: true
      storage: true
      schema:
        openAPIV3Schema:
          type: object
          properties:
            color: {type: string, enum: [blue, green, red]}
            size: {type: string}
---
{apiVersion: example.com/v1, kind: Widget, metadata: {name: first}, color: blue, size: small}
";

#[tokio::test(flavor = "multi_thread")]
async fn an_object_is_edited_with_the_callers_rights_unless_the_same_field_has_changed() {
    let (cluster, _agents) = with_agents(1, 1).await;
    let admin = cluster.admin();
    let viewer = cluster.add_user("victor", "view", "shop").await;
    changes(&apply(&admin, manifest(WIDGETS)).await);
    changes(&apply(&admin, manifest(KUBERNETES)).await);

    let request = viewer.request(api::ListObjectTypesRequest {});
    let types = ManifestsClient::new(viewer.channel()).list_object_types(request).await;
    let types = types.expect("the call succeeds").into_inner().types;
    for (api_version, kind) in [("v1", "Pod"), ("apps/v1", "Deployment"), ("example.com/v1", "Widget")] {
        let is_listed = |found: &api::ObjectType| found.api_version == api_version && found.kind == kind;
        assert!(types.iter().any(is_listed), "{kind}");
    }

    let widget = address("example.com/v1", "widgets", "first");
    let table = rows_of(&admin, &widget).await;
    assert_eq!((table.columns.len(), table.rows[0].name.as_str()), (1, "first"));
    let original = text_of(&admin, &widget).await.expect("readable");
    let read = (&widget, original.as_str());
    let refused = edit(&admin, read, ("blue", "pink")).await.expect("a reply");
    let line = error_line(&refused, "pink").expect("a line");
    assert_eq!(original.lines().nth(line as usize - 1), Some("color: blue"));
    let renamed = edit(&admin, read, ("first", "second")).await.expect("a reply");
    error_line(&renamed, "metadata.name cannot be changed");
    let saved = edit(&admin, read, ("blue", "green")).await.expect("a reply");
    assert_eq!(
        Vec::from_iter(saved.changes[0].details.iter().map(ToString::to_string)),
        ["color: blue -> green"]
    );
    let saved = edit(&admin, read, ("small", "large")).await.expect("a reply");
    assert_eq!(
        Vec::from_iter(saved.changes[0].details.iter().map(ToString::to_string)),
        ["size: small -> large"]
    );
    let conflict = edit(&admin, read, ("blue", "red")).await.expect_err("a conflict");
    assert!(
        conflict.message().contains("color was changed by someone else"),
        "{conflict}"
    );

    let secret = address("v1", "secrets", "login");
    assert_eq!(code(text_of(&viewer, &secret).await), Code::PermissionDenied);
    let settings = address("v1", "configmaps", "settings");
    let original = text_of(&viewer, &settings).await.expect("readable");
    let denied = edit(&viewer, (&settings, &original), ("blue", "red")).await;
    error_line(&denied.expect("a reply"), "forbidden");
}

const WITH_PASSWORD: &str = "\
services:
  web:
    image: app:v1
    command: serve --password ${PASSWORD}
    environment: {URL: 'db://app:${PASSWORD}@db', MODE: public}
    labels: {token: '${PASSWORD}'}
    deploy: {labels: {token: '${PASSWORD}'}}
    configs: [settings]
    x-gantry:
      ingress:
        host: shop.test
        port: 80
        headers: {x-key: '=${PASSWORD}'}
        request_headers: {set: {authorization: 'Bearer ${PASSWORD}'}}
        forward_auth: {url: 'http://web/check?key=${PASSWORD}'}
configs:
  settings: {content: 'password ${PASSWORD}', labels: {token: '${PASSWORD}'}}
";

/// Returns what a client can read of the service `web`, through both APIs.
async fn everything(client: &Client) -> String {
    let mut found = Vec::new();
    for kind in [
        Kind::Service,
        Kind::Revision,
        Kind::Replica,
        Kind::Frontend,
        Kind::Route,
        Kind::Config,
    ] {
        let list = api::ListRequest {
            kind: kind.into(),
            namespace: "shop".to_string(),
            ..api::ListRequest::default()
        };
        let page = client.resources().list(client.request(list)).await.expect("readable");
        let page = page.into_inner();
        assert!(!page.resources.is_empty(), "{kind:?}");
        found.push(page.encode_to_vec());
    }
    let watch = api::WatchRequest {
        kind: Kind::Service.into(),
        namespace: "shop".to_string(),
        send_initial_state: true,
        ..api::WatchRequest::default()
    };
    let events = client.resources().watch(client.request(watch)).await.expect("readable");
    let first = events.into_inner().message().await.expect("an event");
    found.extend(first.map(|event| event.encode_to_vec()));
    let events = api::EventsRequest {
        namespace: "shop".to_string(),
        ..api::EventsRequest::default()
    };
    let events = client.cluster().list_events(client.request(events)).await;
    found.push(events.expect("readable").into_inner().encode_to_vec());
    let summaries = || client.request(api::SummariesRequest::default());
    let routes = client.summaries().watch_routes(summaries()).await.expect("readable");
    let first = routes.into_inner().message().await.expect("a summary");
    found.extend(first.map(|routes| routes.encode_to_vec()));
    let revision = api::RevisionTextRequest {
        namespace: "shop".to_string(),
        service: "web".to_string(),
        revision: 1,
    };
    let text = client.summaries().get_revision_text(client.request(revision)).await;
    found.push(text.expect("readable").into_inner().text.into());
    for (api_version, resource) in [
        ("apps/v1", "deployments"),
        ("v1", "pods"),
        ("v1", "services"),
        ("v1", "configmaps"),
        ("v1", "events"),
    ] {
        for row in rows_of(client, &address(api_version, resource, "")).await.rows {
            // A pod may be gone by now.
            let text = text_of(client, &address(api_version, resource, &row.name)).await;
            found.extend(text.map(String::into_bytes));
        }
    }
    String::from_utf8_lossy(&found.concat()).into_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn values_of_variables_are_hidden_from_those_who_only_view_or_scale() {
    let (cluster, _agents) = with_agents(1, 1).await;
    let viewer = cluster.add_user("victor", "view", "shop").await;
    let editor = cluster.add_user("erin", "edit", "shop").await;
    for password in ["hunter2", "hunter3"] {
        let mut request = manifest(WITH_PASSWORD);
        request.variables = [("PASSWORD".to_string(), password.to_string())].into();
        changes(&apply(&editor, request).await);
        cluster.ready(1).await;
    }
    let seen = everything(&viewer).await;
    assert!(!seen.contains("hunter"), "{seen}");
    for text in ["MODE: public", "<hidden>", "container.environment.URL: (value hidden)"] {
        assert!(seen.contains(text), "{text}: {seen}");
    }
    let seen = everything(&editor).await;
    assert!(
        seen.contains("db://app:hunter2@db") && seen.contains("password hunter3"),
        "{seen}"
    );

    let admin = cluster.admin();
    let scaling = role("", "scaler", &["update"], &["services/scale"]);
    admin.create(scaling).await.expect("created");
    let scaler = cluster.add_user("sam", "scaler", "shop").await;
    let scale = api::ScaleServiceRequest {
        namespace: "shop".to_string(),
        service: "web".to_string(),
        replicas: 2,
        until_apply: false,
    };
    let reply = scaler.cluster().scale_service(scaler.request(scale)).await;
    assert!(!format!("{:?}", reply.expect("allowed")).contains("hunter"));
}
