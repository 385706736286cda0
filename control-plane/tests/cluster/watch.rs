//! `Resources.Watch`, and the lists that it resumes from.

use gantry_proto::api::{self, EventType, Kind, WatchEvent, WatchRequest};
use gantry_raft::RESOURCE_HISTORY_BYTES;
use tonic::{Code, Status, Streaming};

use crate::agent::IMAGE;
use crate::client::{Client, binding, code, user};
use crate::resources::{edited, labelled, metadata, reader};
use crate::servers::{Cluster, DEADLINE};
use crate::services::{application, with_agents};

struct Watch(Streaming<WatchEvent>);

impl Watch {
    async fn start(client: &Client, request: WatchRequest) -> Self {
        Self(client.resources().watch(request).await.expect("a watch").into_inner())
    }

    async fn try_next(&mut self) -> Result<WatchEvent, Status> {
        let received = tokio::time::timeout(DEADLINE, self.0.message()).await;
        Ok(received
            .expect("an event in time")?
            .expect("a watch ends only with an error"))
    }

    async fn next(&mut self) -> WatchEvent {
        self.try_next().await.expect("an event")
    }

    /// Checks the next events other than bookmarks, and returns them.
    async fn expect_changes(&mut self, expected: &[&str]) -> Vec<WatchEvent> {
        let mut events = Vec::new();
        while events.len() < expected.len() {
            let event = self.next().await;
            if event.r#type() != EventType::Bookmark {
                events.push(event);
            }
        }
        assert_eq!(events.iter().map(describe).collect::<Vec<_>>(), expected);
        events
    }
}

fn describe(event: &WatchEvent) -> String {
    match &event.resource {
        Some(resource) => format!("{:?} {}", event.r#type(), metadata(resource).name),
        None => format!("{:?}", event.r#type()),
    }
}

/// Requests the roles of the namespace `shop`.
fn roles(resource_version: u64) -> WatchRequest {
    WatchRequest {
        kind: Kind::Role.into(),
        namespace: "shop".into(),
        resource_version,
        ..WatchRequest::default()
    }
}

/// Lists one role of the namespace `shop`.
async fn page(client: &Client, page_token: &str) -> Result<api::ListResponse, Status> {
    let request = api::ListRequest {
        kind: Kind::Role.into(),
        namespace: "shop".into(),
        page_size: 1,
        page_token: page_token.into(),
        ..api::ListRequest::default()
    };
    Ok(client.resources().list(request).await?.into_inner())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_resumes_on_another_server_after_the_leader_stops() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let first = cluster.client_of(leader, cluster.report.admin.clone());
    let second = cluster.client_of((leader + 1) % 3, cluster.report.admin.clone());
    let mut watch = Watch::start(&first, roles(0)).await;
    first.create(reader("shop", "a")).await.expect("created");
    first.create(reader("shop", "b")).await.expect("created");
    let version = watch.expect_changes(&["Added a"]).await[0].resource_version;

    cluster.servers[leader].stop().await;
    while watch.try_next().await.is_ok() {}
    let stopped = cluster.servers[leader].address.to_string();
    cluster
        .until(|status| {
            status
                .servers
                .iter()
                .any(|server| server.leader && server.address != stopped)
        })
        .await;
    second.delete(Kind::Role, "shop", "a").await.expect("deleted");
    let mut watch = Watch::start(&second, roles(version)).await;
    second.create(reader("shop", "c")).await.expect("created");
    watch.expect_changes(&["Added b", "Deleted a", "Added c"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_show_the_version_that_a_watch_resumes_from() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.admin();
    admin.create(reader("shop", "a")).await.expect("created");
    let listed = admin.create(reader("shop", "c")).await.expect("created");
    let first = page(&admin, "").await.expect("a page");

    admin.create(reader("shop", "b")).await.expect("created");
    admin
        .update(labelled(listed.clone(), "tier", "web"))
        .await
        .expect("updated");
    admin.delete(Kind::Role, "shop", "c").await.expect("deleted");
    let second = page(&admin, &first.next_page_token).await.expect("a page");
    assert_eq!(second.resources, [listed]);
    assert_eq!(second.resource_version, first.resource_version);
    assert_eq!(second.next_page_token, "");
    let mut watch = Watch::start(&admin, roles(first.resource_version)).await;
    watch.expect_changes(&["Added b", "Modified c", "Deleted c"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn versions_outside_the_history_are_rejected() {
    const PADDING_BYTES: usize = 32 << 10;
    let cluster = Cluster::start(1).await;
    let admin = cluster.admin();
    admin.create(reader("shop", "a")).await.expect("created");
    admin.create(reader("shop", "b")).await.expect("created");
    let old = page(&admin, "").await.expect("a page");
    for round in 0..RESOURCE_HISTORY_BYTES / PADDING_BYTES + 2 {
        let padded = edited(reader("shop", "a"), |metadata| {
            let padding = format!("{round}{}", "x".repeat(PADDING_BYTES));
            metadata.annotations.insert("padding".into(), padding);
        });
        admin.update(padded).await.expect("updated");
    }
    let mut resources = admin.resources();
    assert_eq!(
        code(resources.watch(roles(old.resource_version)).await),
        Code::OutOfRange
    );
    assert_eq!(code(page(&admin, &old.next_page_token).await), Code::OutOfRange);
    assert_eq!(code(resources.watch(roles(u64::MAX)).await), Code::InvalidArgument);

    let current = page(&admin, "").await.expect("a page");
    let mut watch = Watch::start(&admin, roles(current.resource_version)).await;
    admin.delete(Kind::Role, "shop", "b").await.expect("deleted");
    watch.expect_changes(&["Deleted b"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn objects_enter_and_leave_the_selector() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.admin();
    let request = WatchRequest {
        label_selector: "tier=web".into(),
        ..roles(0)
    };
    let mut watch = Watch::start(&admin, request).await;
    let tier = |value: &str| labelled(reader("shop", "a"), "tier", value);
    admin.create(tier("db")).await.expect("created");
    for role in [tier("web"), labelled(tier("web"), "canary", "yes"), tier("db")] {
        admin.update(role).await.expect("updated");
    }
    admin.delete(Kind::Role, "shop", "a").await.expect("deleted");
    admin.create(tier("web")).await.expect("created");

    let events = watch
        .expect_changes(&["Added a", "Modified a", "Deleted a", "Added a"])
        .await;
    let deleted = metadata(events[2].resource.as_ref().expect("a resource"));
    assert_eq!(deleted.labels["tier"], "web");
    assert_eq!(deleted.resource_version, events[2].resource_version);
}

#[tokio::test(flavor = "multi_thread")]
async fn bookmarks_follow_the_initial_state_and_advance_without_events() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.admin();
    let role = admin.create(reader("shop", "a")).await.expect("created");
    let request = WatchRequest {
        send_initial_state: true,
        bookmark_interval_ms: 100,
        ..roles(0)
    };
    let mut watch = Watch::start(&admin, request).await;
    let initial = watch.next().await;
    assert_eq!((initial.r#type(), initial.resource_version), (EventType::Added, 0));
    assert_eq!(initial.resource, Some(role));

    let unrelated = admin.create(user("alice")).await.expect("created");
    loop {
        let event = watch.next().await;
        assert_eq!(describe(&event), "Bookmark");
        if event.resource_version >= unrelated.resource_version() {
            break;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_last_event_of_a_write_has_a_version() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.admin();
    admin.create(user("alice")).await.expect("created");
    for name in ["a", "b"] {
        admin
            .create(binding("shop", name, "view", &["alice"]))
            .await
            .expect("created");
    }
    let request = WatchRequest {
        kind: Kind::RoleBinding.into(),
        ..roles(0)
    };
    let mut watch = Watch::start(&admin, request).await;
    admin.delete(Kind::User, "", "alice").await.expect("deleted");
    let events = watch.expect_changes(&["Deleted a", "Deleted b"]).await;
    assert_eq!(events[0].resource_version, 0);
    assert_ne!(events[1].resource_version, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_watches_only_its_namespace_and_only_while_bound() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.admin();
    let alice = cluster.add_user("alice", "admin", "shop").await;
    for namespace in ["shop2", ""] {
        let request = WatchRequest {
            namespace: namespace.into(),
            ..roles(0)
        };
        assert_eq!(code(alice.resources().watch(request).await), Code::PermissionDenied);
    }
    let mut watch = Watch::start(&alice, roles(0)).await;
    for role in [reader("shop2", "other"), reader("", "global"), reader("shop", "own")] {
        admin.create(role).await.expect("created");
    }
    watch.expect_changes(&["Added own"]).await;

    admin.delete(Kind::RoleBinding, "shop", "alice").await.expect("deleted");
    let status = loop {
        if let Err(status) = watch.try_next().await {
            break status;
        }
    };
    assert_eq!(status.code(), Code::PermissionDenied);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_omits_the_networks_that_are_only_declared() {
    let (cluster, _agents) = with_agents(1, 1).await;
    let admin = cluster.admin();
    cluster.apply(&application(1, IMAGE)).await.expect("applied");
    let request = api::ListRequest {
        kind: Kind::Network.into(),
        ..api::ListRequest::default()
    };
    let listed = admin.resources().list(request).await.expect("a list").into_inner();
    assert_eq!(listed.resources.len(), 1);
    let request = WatchRequest {
        kind: Kind::Network.into(),
        send_initial_state: true,
        ..WatchRequest::default()
    };
    let mut watch = Watch::start(&admin, request).await;
    assert_eq!(describe(&watch.next().await), "Bookmark");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_initial_state_at_the_version_of_a_write_has_what_was_deleted_since() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.admin();
    let created = admin.create(reader("shop", "a")).await.expect("created");
    admin.delete(Kind::Role, "shop", "a").await.expect("deleted");
    let request = WatchRequest {
        send_initial_state: true,
        ..roles(metadata(&created).resource_version)
    };
    let mut watch = Watch::start(&admin, request).await;
    watch.expect_changes(&["Added a", "Deleted a"]).await;
}
