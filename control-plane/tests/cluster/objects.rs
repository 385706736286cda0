//! Secrets, networks and generic objects through `Resources`, and the garbage collector.

use std::time::Duration;

use gantry_proto::api::resource::Spec;
use gantry_proto::api::{self, Kind, Resource, TokenType};
use tonic::{Code, Status};
use tonic_types::StatusExt;

use crate::client::{Client, code, resource, strings, user};
use crate::resources::{edited, metadata};
use crate::servers::{Cluster, DEADLINE};
use crate::service_resources::service;
use crate::services::with_agents;

fn secret(name: &str) -> Resource {
    let secret = api::Secret {
        data: [("password".to_string(), "hush".into())].into(),
        ..api::Secret::default()
    };
    resource("shop", name, Spec::Secret(secret))
}

fn generic_type(kind: &str) -> Option<api::GenericType> {
    Some(api::GenericType {
        group: "example.com".into(),
        kind: kind.into(),
    })
}

fn generic(kind: &str, name: &str) -> Resource {
    let generic = api::GenericObject {
        generic_type: generic_type(kind),
        body: "{}".into(),
    };
    resource("shop", name, Spec::Generic(generic))
}

fn has_value(resource: &Resource) -> bool {
    matches!(&resource.spec, Some(Spec::Secret(secret)) if !secret.data["password"].is_empty())
}

/// Returns a client of a new user who has one rule in the namespace `shop`.
async fn user_with(cluster: &Cluster, (group, kind): (&str, &str), verbs: &[&str]) -> Client {
    let rule = api::Rule {
        api_groups: strings(&[group]),
        resources: strings(&[kind]),
        verbs: strings(verbs),
        ..api::Rule::default()
    };
    let binding = api::RoleBinding {
        role_ref: Some(api::role_binding::RoleRef::Role("own".into())),
        users: strings(&["alice"]),
        groups: Vec::new(),
    };
    let admin = cluster.admin();
    for written in [
        user("alice"),
        resource(
            "shop",
            "own",
            Spec::Role(api::Role {
                rules: vec![rule],
                aggregates: Vec::new(),
            }),
        ),
        resource("shop", "own", Spec::RoleBinding(binding)),
    ] {
        admin.create(written).await.expect("created");
    }
    let token = admin.create_token("alice", TokenType::Bearer, 0).await;
    cluster.bearer(&token.expect("a token").token)
}

async fn list(client: &Client, kind: Kind, edit: impl FnOnce(&mut api::ListRequest)) -> Result<Vec<Resource>, Status> {
    let mut request = api::ListRequest {
        kind: kind.into(),
        namespace: "shop".into(),
        ..api::ListRequest::default()
    };
    edit(&mut request);
    Ok(client
        .resources()
        .list(client.request(request))
        .await?
        .into_inner()
        .resources)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_values_of_a_secret_need_the_permission_to_get_it() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.admin();
    let alice = user_with(&cluster, ("gantry", "secrets"), &["list", "delete"]).await;
    assert!(!has_value(&admin.create(secret("a")).await.expect("created")));
    assert!(has_value(&admin.get(Kind::Secret, "shop", "a").await.expect("stored")));
    let with_values = |request: &mut api::ListRequest| request.include_secret_values = true;
    assert!(has_value(
        &list(&admin, Kind::Secret, with_values).await.expect("allowed")[0]
    ));

    assert_eq!(
        code(list(&alice, Kind::Secret, with_values).await),
        Code::PermissionDenied
    );
    let listed = list(&alice, Kind::Secret, |_| ()).await.expect("allowed").remove(0);
    assert!(!has_value(&listed));
    assert_eq!(code(admin.update(listed).await), Code::InvalidArgument);
    assert!(!has_value(
        &alice.delete(Kind::Secret, "shop", "a").await.expect("allowed")
    ));
}

#[tokio::test(flavor = "multi_thread")]
async fn generic_objects_are_keyed_and_authorized_by_their_type() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.admin();
    let alice = user_with(&cluster, ("example.com", "widgets"), &["create", "list"]).await;
    let name = "a".repeat(253);
    alice.create(generic("widgets", &name)).await.expect("allowed");
    assert_eq!(code(alice.create(generic("widgets", &name)).await), Code::AlreadyExists);
    assert_eq!(
        code(alice.create(generic("gadgets", &name)).await),
        Code::PermissionDenied
    );
    for kind in ["gadgets", "zones"] {
        admin.create(generic(kind, &name)).await.expect("another type");
    }

    let widgets = list(&alice, Kind::Generic, |request| {
        request.generic_type = generic_type("widgets")
    })
    .await;
    let specs: Vec<_> = widgets
        .expect("allowed")
        .into_iter()
        .map(|widget| widget.spec)
        .collect();
    assert_eq!(specs, [generic("widgets", &name).spec]);
    let gadgets = list(&alice, Kind::Generic, |request| {
        request.generic_type = generic_type("gadgets")
    })
    .await;
    assert_eq!(code(gadgets), Code::PermissionDenied);
    assert_eq!(code(list(&admin, Kind::Generic, |_| ()).await), Code::InvalidArgument);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_object_of_the_gateway_api_cannot_be_written_before_its_definition() {
    let cluster = Cluster::start(1).await;
    let editor = cluster.add_user("erin", "edit", "shop").await;
    let route = api::GenericObject {
        generic_type: Some(api::GenericType {
            group: "gateway.networking.k8s.io".into(),
            kind: "httproutes".into(),
        }),
        body: "{}".into(),
    };
    let refused = editor.create(resource("shop", "early", Spec::Generic(route))).await;
    let status = refused.expect_err("it would bypass the validation");
    assert!(status.message().contains("is a Kubernetes object"), "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn owners_are_set_only_by_a_user_who_may_delete_the_object() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.admin();
    let alice = user_with(&cluster, ("gantry", "secrets"), &["update"]).await;
    let owner = admin
        .create(resource("", "yard", Spec::Network(Default::default())))
        .await;
    let reference = api::OwnerReference {
        kind: Kind::Network.into(),
        name: "yard".into(),
        uid: metadata(&owner.expect("created")).uid.clone(),
        generic_type: None,
    };
    admin.create(secret("a")).await.expect("created");
    let owned = edited(secret("a"), |metadata| metadata.owners.push(reference));
    assert_eq!(code(alice.update(owned.clone()).await), Code::PermissionDenied);
    admin.update(owned).await.expect("allowed");

    admin.delete(Kind::Network, "", "yard").await.expect("unused");
    until_gone(&admin, Kind::Secret, "a").await;
}

async fn until_gone(client: &Client, kind: Kind, name: &str) {
    let gone = async {
        while client.get(kind, "shop", name).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(DEADLINE, gone).await.expect("it disappears");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_service_and_what_it_owns_wait_for_its_finalizer() {
    let (cluster, _agents) = with_agents(1, 1).await;
    let admin = cluster.admin();
    let held = edited(service("shop", "web", 0), |metadata| {
        metadata.finalizers = strings(&["backup"])
    });
    let reference = api::OwnerReference {
        kind: Kind::Service.into(),
        name: "web".into(),
        uid: metadata(&admin.create(held).await.expect("created")).uid.clone(),
        generic_type: None,
    };
    let owned = edited(secret("a"), |metadata| metadata.owners.push(reference));
    admin.create(owned).await.expect("created");
    admin.delete(Kind::Service, "shop", "web").await.expect("deleted");

    let deleted = admin
        .get(Kind::Service, "shop", "web")
        .await
        .expect("it has a finalizer");
    assert!(metadata(&deleted).deleted_at_ms.is_some());
    let released = edited(deleted, |metadata| metadata.finalizers.clear());
    admin.update(released).await.expect("the finalizer is removed");
    until_gone(&admin, Kind::Service, "web").await;
    until_gone(&admin, Kind::Secret, "a").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_fields_are_reported_as_violations() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.admin();
    let fields = |status: Status| -> Vec<String> {
        let violations = status
            .get_details_bad_request()
            .expect("it has details")
            .field_violations;
        violations.into_iter().map(|violation| violation.field).collect()
    };
    let refused = admin
        .create(resource("shop", "host", Spec::Network(Default::default())))
        .await;
    assert_eq!(
        fields(refused.expect_err("invalid")),
        ["metadata.namespace", "metadata.name"]
    );
    let refused = list(&admin, Kind::Config, |request| request.namespace = "a b".into()).await;
    assert_eq!(fields(refused.expect_err("invalid")), ["namespace"]);
}
