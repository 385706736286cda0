//! The `Resources` service: versions, dry runs, lists and the prevention of privilege escalation.

use gantry_proto::api::resource::Spec;
use gantry_proto::api::{self, Kind, ObjectMeta, Resource};
use tonic::Code;

use crate::client::{Client, binding, code, deletion, dry_run, resource, role, user};
use crate::servers::Cluster;

pub fn metadata(resource: &Resource) -> &ObjectMeta {
    resource.metadata.as_ref().expect("a resource has metadata")
}

pub fn edited(mut resource: Resource, edit: impl FnOnce(&mut ObjectMeta)) -> Resource {
    edit(resource.metadata.as_mut().expect("a resource has metadata"));
    resource
}

pub fn labelled(resource: Resource, key: &str, value: &str) -> Resource {
    edited(resource, |metadata| {
        metadata.labels.insert(key.into(), value.into());
    })
}

pub fn reader(namespace: &str, name: &str) -> Resource {
    role(namespace, name, &["get"], &["services"])
}

/// Returns the names on each page of the roles in the namespace `shop`.
async fn pages(client: &Client, selector: &str, page_size: u32) -> Vec<Vec<String>> {
    let mut request = api::ListRequest {
        kind: Kind::Role.into(),
        namespace: "shop".into(),
        label_selector: selector.into(),
        page_size,
        ..Default::default()
    };
    let mut pages = Vec::new();
    loop {
        let page = client
            .resources()
            .list(request.clone())
            .await
            .expect("a page")
            .into_inner();
        pages.push(page.resources.iter().map(|role| metadata(role).name.clone()).collect());
        if page.next_page_token.is_empty() {
            return pages;
        }
        assert_ne!(request.page_token, page.next_page_token, "the list advances");
        request.page_token = page.next_page_token;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_require_the_expected_version() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.admin();
    assert_eq!(code(admin.update(reader("shop", "a")).await), Code::NotFound);
    let first = admin.create(reader("shop", "a")).await.expect("created");
    assert_eq!(admin.get(Kind::Role, "shop", "a").await.expect("stored"), first);
    assert_eq!(code(admin.create(reader("shop", "a")).await), Code::AlreadyExists);

    let second = admin
        .update(labelled(first.clone(), "tier", "web"))
        .await
        .expect("updated");
    assert!(metadata(&second).resource_version > metadata(&first).resource_version);
    assert_eq!(metadata(&second).generation, metadata(&first).generation);
    assert_eq!(
        code(admin.update(labelled(first.clone(), "tier", "db")).await),
        Code::Aborted
    );
    let stale = api::DeleteRequest {
        resource_version: metadata(&first).resource_version,
        ..deletion(Kind::Role, "shop", "a")
    };
    assert_eq!(code(admin.resources().delete(stale).await), Code::Aborted);

    let third = admin.update(role("shop", "a", &["list"], &["services"])).await;
    let third = third.expect("version 0 matches any version");
    assert_eq!(metadata(&third).generation, metadata(&first).generation + 1);
    assert_eq!(metadata(&third).uid, metadata(&first).uid);

    admin.delete(Kind::Role, "shop", "a").await.expect("deleted");
    let recreated = admin.create(reader("shop", "a")).await.expect("created again");
    assert_ne!(metadata(&recreated).uid, metadata(&first).uid);
}

#[tokio::test(flavor = "multi_thread")]
async fn dry_run_checks_a_write_but_stores_nothing() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.admin();
    let mut resources = admin.resources();
    resources.create(dry_run(user("alice"))).await.expect("a valid write");
    assert_eq!(code(admin.get(Kind::User, "", "alice").await), Code::NotFound);
    assert_eq!(
        code(resources.create(dry_run(user("not a name"))).await),
        Code::InvalidArgument
    );

    let stored = admin.create(user("alice")).await.expect("created");
    assert_eq!(
        code(resources.create(dry_run(user("alice"))).await),
        Code::AlreadyExists
    );
    let updated = resources
        .update(dry_run(labelled(stored.clone(), "team", "shop")))
        .await;
    assert_eq!(
        metadata(updated.expect("a valid write").get_ref()).labels["team"],
        "shop"
    );
    let delete = api::DeleteRequest {
        dry_run: true,
        ..deletion(Kind::User, "", "alice")
    };
    resources.delete(delete).await.expect("a valid deletion");
    assert_eq!(admin.get(Kind::User, "", "alice").await.expect("still stored"), stored);
}

#[tokio::test(flavor = "multi_thread")]
async fn lists_are_filtered_ordered_and_paged() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.admin();
    for role in [
        labelled(reader("shop", "d"), "tier", "web"),
        labelled(reader("shop", "b"), "tier", "db"),
        labelled(labelled(reader("shop", "a"), "tier", "web"), "canary", "yes"),
        reader("shop", "c"),
        labelled(reader("shop2", "e"), "tier", "web"),
    ] {
        admin.create(role).await.expect("created");
    }
    for (selector, expected) in [
        ("", "abcd"),
        ("tier=web", "ad"),
        ("tier!=web", "bc"),
        ("tier", "abd"),
        ("!tier", "c"),
        ("tier=web,!canary", "d"),
        ("tier=none", ""),
    ] {
        for page_size in [1, 3, 500] {
            let pages = pages(&admin, selector, page_size).await;
            assert!(pages.iter().all(|page| page.len() <= page_size as usize), "{pages:?}");
            assert_eq!(
                pages.concat().concat(),
                expected,
                "'{selector}' in pages of {page_size}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn users_grant_only_permissions_that_they_have() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.admin();
    let alice = cluster.add_user("alice", "view", "shop").await;
    let delegate = role("", "delegate", &["create", "update"], &["roles", "rolebindings"]);
    admin.create(delegate).await.expect("created");
    admin
        .create(binding("shop", "delegate", "delegate", &["alice"]))
        .await
        .expect("created");

    alice
        .create(reader("shop", "reader"))
        .await
        .expect("alice can read services");
    alice
        .create(binding("shop", "viewers", "view", &["alice"]))
        .await
        .expect("alice has this role");
    for escalation in [
        role("shop", "writer", &["update"], &["services"]),
        role("shop", "everything", &["*"], &["services"]),
        binding("shop", "editors", "edit", &["alice"]),
        binding("shop", "later", "not-created-yet", &["alice"]),
    ] {
        let checked = alice.resources().create(dry_run(escalation.clone())).await;
        assert_eq!(code(checked), Code::PermissionDenied, "{escalation:?}");
        assert_eq!(code(alice.create(escalation).await), Code::PermissionDenied);
    }
    let widened = role("shop", "reader", &["get"], &["secrets"]);
    assert_eq!(code(alice.update(widened).await), Code::PermissionDenied);
}

#[tokio::test(flavor = "multi_thread")]
async fn built_in_roles_and_access_tokens_cannot_be_written() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.admin();
    let view = admin.get(Kind::Role, "", "view").await.expect("a built-in role");
    assert!(admin.create(reader("", "view")).await.is_err());
    assert!(admin.update(reader("", "view")).await.is_err());
    assert!(admin.delete(Kind::Role, "", "view").await.is_err());
    assert_eq!(admin.get(Kind::Role, "", "view").await.expect("a built-in role"), view);

    let alice = admin.create(user("alice")).await.expect("created");
    let token = api::AccessToken {
        user: "alice".into(),
        user_uid: metadata(&alice).uid.clone(),
        expires_at_ms: u64::MAX,
    };
    assert!(
        admin
            .create(resource("", "forged", Spec::AccessToken(token)))
            .await
            .is_err()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn label_keys_must_be_selectable() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.admin();
    for key in ["a,b", "a=b", "!a", "a b", "a(b"] {
        let created = admin.create(labelled(reader("shop", "a"), key, "x")).await;
        assert_eq!(code(created), Code::InvalidArgument, "{key}");
    }
    let valid = labelled(reader("shop", "a"), "example.com/tier", "x");
    admin.create(valid).await.expect("created");
}

#[tokio::test(flavor = "multi_thread")]
async fn namespace_without_settings_is_served_with_version_0() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.admin();
    assert_eq!(code(admin.get(Kind::Namespace, "", "shop").await), Code::NotFound);
    admin.create(reader("shop", "a")).await.expect("created");
    let implicit = admin.get(Kind::Namespace, "", "shop").await.expect("it exists");
    assert_eq!(metadata(&implicit).resource_version, 0);
    assert_eq!(cluster.list(Kind::Namespace).await.len(), 1);
    admin.create(implicit).await.expect("stored");
    assert_eq!(cluster.list(Kind::Namespace).await.len(), 1);
}
