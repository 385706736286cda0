//! Manifests that are sent as text have the effects and the limits of the caller's own requests.

use gantry_proto::api::change::Action;
use gantry_proto::api::manifests_client::ManifestsClient;
use gantry_proto::api::{AuditOutcome, Kind, ManifestReply, ManifestRequest};

use crate::client::Client;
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
    assert_eq!(planned.changes[1].details, ["data.password: (value hidden)"]);
}
