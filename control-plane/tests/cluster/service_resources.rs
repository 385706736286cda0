//! Services, replicas, revisions and nodes in `Resources`, and the events that follow a failover.

use gantry_model::resource::Quota;
use gantry_proto::Convert;
use gantry_proto::api::resource::Spec;
use gantry_proto::api::{self, EventType, FieldSelector, Kind, Resource};
use tonic::Code;

use crate::client::{Client, code, deletion, dry_run, resource};
use crate::resources::metadata;
use crate::servers::{Cluster, DEADLINE};
use crate::services::{application, request, with_agents};

/// Returns a service without published ports.
pub fn service(namespace: &str, name: &str, replicas: u32) -> Resource {
    let mut spec = application(replicas, "app:v1")
        .services
        .into_values()
        .next()
        .expect("a service");
    spec.ports.clear();
    let message = api::Service {
        spec: Some(spec.to_proto()),
        ..api::Service::default()
    };
    resource(namespace, name, Spec::Service(message))
}

/// Returns the service `shop/web` for an update that expects a version.
fn scaled(replicas: u32, version: u64) -> Resource {
    let mut scaled = service("shop", "web", replicas);
    scaled.metadata.get_or_insert_default().resource_version = version;
    scaled
}

/// Lists the names of the selected resources, in pages of two.
async fn names(client: &Client, kind: Kind, fields: FieldSelector) -> Vec<String> {
    let mut request = api::ListRequest {
        kind: kind.into(),
        field_selector: Some(fields),
        page_size: 2,
        ..api::ListRequest::default()
    };
    let mut names = Vec::new();
    loop {
        let page = client
            .resources()
            .list(request.clone())
            .await
            .expect("a page")
            .into_inner();
        names.extend(page.resources.iter().map(|resource| metadata(resource).name.clone()));
        if page.next_page_token.is_empty() {
            return names;
        }
        request.page_token = page.next_page_token;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_of_the_status_is_an_event_but_no_conflict() {
    let (cluster, _agents) = with_agents(1, 1).await;
    let admin = cluster.admin();
    let created = admin.create(service("shop", "web", 1)).await.expect("created");
    assert_eq!(code(admin.create(service("shop", "web", 1)).await), Code::AlreadyExists);
    let version = created.resource_version();
    let request = api::WatchRequest {
        kind: Kind::Service.into(),
        resource_version: version,
        ..api::WatchRequest::default()
    };
    let mut events = admin.resources().watch(request).await.expect("a watch").into_inner();
    let ready = async {
        loop {
            let event = events.message().await.expect("an event").expect("the watch is open");
            let status = event
                .resource
                .as_ref()
                .and_then(|resource| resource.service_status.as_ref());
            if status
                .and_then(|status| status.replicas)
                .is_some_and(|counts| counts.ready == 1)
            {
                return event;
            }
        }
    };
    let ready = tokio::time::timeout(DEADLINE, ready).await.expect("ready in time");
    assert_eq!(ready.r#type(), EventType::Modified);
    assert!(ready.resource.expect("a service").resource_version() > version);

    let updated = admin
        .update(scaled(2, version))
        .await
        .expect("only the status has changed");
    assert!(metadata(&updated).generation > metadata(&created).generation);
    assert_eq!(code(admin.update(scaled(3, version)).await), Code::Aborted);
    let stale = api::DeleteRequest {
        resource_version: version,
        ..deletion(Kind::Service, "shop", "web")
    };
    assert_eq!(code(admin.resources().delete(stale).await), Code::Aborted);
    cluster.ready(2).await;
    admin.delete(Kind::Service, "shop", "web").await.expect("deleted");
    cluster.ready(0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_is_labeled_unless_the_caller_has_missed_another_write() {
    let (cluster, _agents) = with_agents(1, 1).await;
    let admin = cluster.admin();
    admin.create(service("shop", "web", 1)).await.expect("created");
    cluster.ready(1).await;
    let name = names(&admin, Kind::Replica, FieldSelector::default()).await.remove(0);
    let read = admin.get(Kind::Replica, "shop", &name).await.expect("it exists");
    let labeled = |role: &str| {
        let mut replica = read.clone();
        let labels = &mut replica.metadata.get_or_insert_default().labels;
        labels.insert("role".to_string(), role.to_string());
        replica
    };
    let updated = admin.update(labeled("primary")).await.expect("updated");
    assert_eq!(metadata(&updated).labels["role"], "primary");
    assert_eq!(code(admin.update(labeled("standby")).await), Code::Aborted);
    let stored = admin.get(Kind::Replica, "shop", &name).await.expect("it exists");
    assert_eq!(metadata(&stored).labels, metadata(&updated).labels);

    let mut elsewhere = stored;
    elsewhere.metadata.get_or_insert_default().namespace = "other".to_string();
    assert_eq!(code(admin.update(elsewhere).await), Code::NotFound);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_quota_of_a_namespace_is_a_resource_quota_that_lasts_until_its_settings_are_deleted() {
    let (cluster, _agents) = with_agents(1, 1).await;
    let admin = cluster.admin();
    let tenant = cluster.add_user("alice", "admin", "shop").await;
    let without_quota = resource("", "shop", Spec::Namespace(api::Namespace::default()));
    let quota = Quota {
        replicas: Some(1),
        ..Quota::default()
    };
    let mut limited = without_quota.clone();
    limited.set_quotas(quota, Vec::new());
    let mut created = admin.create(limited).await.expect("created");
    assert_eq!(created.quota(), Some(quota));

    created.set_quotas(Quota::default(), Vec::new());
    assert_eq!(code(tenant.update(created).await), Code::PermissionDenied);
    assert_eq!(
        code(tenant.delete(Kind::Namespace, "", "shop").await),
        Code::PermissionDenied
    );
    let stored = api::DeleteRequest {
        generic_type: Some(api::GenericType {
            group: String::new(),
            kind: "resourcequotas".to_string(),
        }),
        ..deletion(Kind::Generic, "shop", "gantry")
    };
    assert_eq!(code(admin.resources().delete(stored).await), Code::InvalidArgument);

    admin.update(without_quota).await.expect("updated");
    let read = tenant.get(Kind::Namespace, "", "shop").await.expect("it exists");
    assert_eq!(read.quota(), Some(quota));
    assert_eq!(
        code(admin.create(service("shop", "web", 2)).await),
        Code::ResourceExhausted
    );
    admin.delete(Kind::Namespace, "", "shop").await.expect("deleted");
    admin.create(service("shop", "web", 2)).await.expect("it has no quota");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dry_run_checks_the_quota_and_stores_nothing() {
    let (cluster, _agents) = with_agents(1, 1).await;
    let admin = cluster.admin();
    let settings = api::Namespace {
        quota: Some(api::Quota {
            replicas: Some(2),
            ..api::Quota::default()
        }),
        ..api::Namespace::default()
    };
    admin
        .create(resource("", "shop", Spec::Namespace(settings)))
        .await
        .expect("created");
    let apply = |replicas| api::ApplyRequest {
        dry_run: true,
        ..request(&application(replicas, "app:v1"))
    };
    let mut resources = admin.resources();
    let mut api = admin.cluster();
    assert_eq!(
        code(resources.create(dry_run(service("shop", "web", 3))).await),
        Code::ResourceExhausted
    );
    assert_eq!(code(api.apply(apply(3)).await), Code::ResourceExhausted);
    resources
        .create(dry_run(service("shop", "web", 2)))
        .await
        .expect("within the quota");
    let changes = api
        .apply(apply(2))
        .await
        .expect("within the quota")
        .into_inner()
        .changes;
    assert_eq!(changes[0].kind(), Kind::Service);
    assert_eq!(code(admin.get(Kind::Service, "shop", "web").await), Code::NotFound);
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_and_field_selectors_cover_each_replica_once() {
    let (cluster, _agents) = with_agents(1, 2).await;
    let admin = cluster.admin();
    for (name, replicas) in [("web", 3), ("web-a", 2)] {
        admin.create(service("shop", name, replicas)).await.expect("created");
    }
    cluster.ready(5).await;
    let all = names(&admin, Kind::Replica, FieldSelector::default()).await;
    assert_eq!(all.len(), 5, "{all:?}");
    let of_web = FieldSelector {
        service: "web".into(),
        ..FieldSelector::default()
    };
    assert_eq!(names(&admin, Kind::Replica, of_web.clone()).await, all[..3]);
    assert_eq!(names(&admin, Kind::Revision, of_web).await, ["web.1"]);
    let mut by_node = Vec::new();
    for node in names(&admin, Kind::Node, FieldSelector::default()).await {
        let on_node = FieldSelector {
            node,
            ..FieldSelector::default()
        };
        by_node.extend(names(&admin, Kind::Replica, on_node).await);
    }
    assert!(
        by_node.len() == 5 && all.iter().all(|name| by_node.contains(name)),
        "{by_node:?}"
    );
    let found = admin
        .get(Kind::Replica, "shop", &all[4])
        .await
        .expect("found by its name");
    assert!(matches!(found.spec, Some(Spec::Replica(replica)) if replica.service_name == "web-a"));
}

#[tokio::test(flavor = "multi_thread")]
async fn events_continue_on_another_server() {
    let cluster = Cluster::start(2).await;
    let [first, second] = [0, 1].map(|server| cluster.client_of(server, cluster.report.admin.clone()));
    let update = |copies| api::UpdateClusterRequest {
        image_copies: Some(copies),
        ..api::UpdateClusterRequest::default()
    };
    first.cluster().update_cluster(update(3)).await.expect("updated");
    let listed = first.cluster().list_events(api::EventsRequest::default()).await;
    let request = api::EventsRequest {
        after_sequence: listed.expect("listed").into_inner().last_sequence,
        ..api::EventsRequest::default()
    };
    first.cluster().update_cluster(update(4)).await.expect("updated");
    let mut batches = second
        .cluster()
        .watch_events(request)
        .await
        .expect("a watch")
        .into_inner();
    let first_update = async {
        loop {
            let batch = batches.message().await.expect("a batch").expect("the watch is open");
            if let Some(event) = batch.events.into_iter().find(|event| event.kind == "updated") {
                return event.message;
            }
        }
    };
    let message = tokio::time::timeout(DEADLINE, first_update)
        .await
        .expect("an event in time");
    assert_eq!(message, "image-copies: 3 -> 4");
}
