//! The streams of `Summaries`: they follow changes, stay within the caller's namespaces, and report a lost quorum.

use std::fmt::Debug;

use gantry_model::Name;
use gantry_proto::api::resource::Spec;
use gantry_proto::api::{self, Kind, SummariesRequest};
use tonic::{Code, Streaming};

use crate::client::{binding, strings};
use crate::servers::{Cluster, DEADLINE};
use crate::services::{application, with_agents};

/// Returns the first message for which the predicate holds.
async fn until<T: Debug>(stream: &mut Streaming<T>, predicate: impl Fn(&T) -> bool) -> T {
    let mut last = None;
    let found = tokio::time::timeout(DEADLINE, async {
        loop {
            let message = stream.message().await.expect("no error").expect("an open stream");
            if predicate(&message) {
                return message;
            }
            last = Some(message);
        }
    });
    let found = found.await;
    found.unwrap_or_else(|_| panic!("no matching message; the last was {last:#?}"))
}

/// Returns each application as `NAMESPACE:READY`.
fn describe(list: &api::ApplicationSummaries) -> Vec<String> {
    let describe = |application: &api::ApplicationSummary| {
        format!(
            "{}:{}",
            application.namespace,
            application.replicas.unwrap_or_default().ready
        )
    };
    list.applications.iter().map(describe).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_follow_changes_within_the_namespaces_of_the_caller() {
    let (cluster, _agents) = with_agents(1, 1).await;
    let admin = cluster.admin();
    let viewer = cluster.add_user("vera", "view", "shop").await;
    let all = admin.summaries().watch_applications(SummariesRequest::default()).await;
    let own = viewer.summaries().watch_applications(SummariesRequest::default()).await;
    let mut all = all.expect("a stream").into_inner();
    let mut own = own.expect("a stream").into_inner();

    let mut bank = application(1, "app:v1");
    bank.namespace = Name::new("bank").expect("a valid name");
    for spec in bank.services.values_mut() {
        spec.ports.clear();
        spec.networks
            .values_mut()
            .for_each(|attachment| attachment.network = "bank_default".into());
    }
    cluster.apply(&bank).await.expect("apply succeeds");
    until(&mut all, |list| describe(list) == ["bank:1"]).await;
    cluster.apply(&application(2, "app:v1")).await.expect("apply succeeds");
    until(&mut all, |list| describe(list) == ["bank:1", "shop:2"]).await;
    let first = until(&mut own, |list| list.total > 0).await;
    assert_eq!((first.total, first.applications[0].namespace.as_str()), (1, "shop"));

    let overview = viewer.summaries().watch_overview(api::OverviewRequest {}).await;
    let overview = until(&mut overview.expect("a stream").into_inner(), |_| true).await;
    assert!(overview.is_partial && !overview.events.is_empty());
    assert!(!format!("{overview:?}").contains("bank"), "{overview:#?}");

    let granted = admin.create(binding("bank", "vera", "view", &["vera"])).await;
    granted.expect("the binding is created");
    until(&mut own, |list| describe(list) == ["bank:1", "shop:2"]).await;
    admin.delete(Kind::RoleBinding, "shop", "vera").await.expect("deleted");
    until(&mut own, |list| describe(list) == ["bank:1"]).await;
    admin.delete(Kind::Service, "bank", "web").await.expect("deleted");
    until(&mut own, |list| list.total == 0).await;

    admin.delete(Kind::RoleBinding, "bank", "vera").await.expect("deleted");
    let ended = tokio::time::timeout(DEADLINE, async {
        loop {
            if let Err(status) = own.message().await {
                return status.code();
            }
        }
    });
    assert_eq!(ended.await, Ok(Code::PermissionDenied));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_loses_the_namespaces_of_a_group_that_its_user_leaves() {
    let (cluster, _agents) = with_agents(1, 1).await;
    let admin = cluster.admin();
    let viewer = cluster.add_user("vera", "view", "bank").await;
    let mut of_group = binding("shop", "staff", "view", &[]);
    if let Some(Spec::RoleBinding(spec)) = &mut of_group.spec {
        spec.groups = strings(&["staff"]);
    }
    admin.create(of_group).await.expect("the binding is created");
    let set_groups = async |groups: &[&str]| {
        let mut user = admin.get(Kind::User, "", "vera").await.expect("the user exists");
        let groups = strings(groups);
        user.spec = Some(Spec::User(api::User { groups }));
        admin.update(user).await.expect("the user is updated");
    };
    set_groups(&["staff"]).await;
    cluster.apply(&application(1, "app:v1")).await.expect("apply succeeds");
    let stream = viewer.summaries().watch_applications(SummariesRequest::default()).await;
    let mut stream = stream.expect("a stream").into_inner();
    until(&mut stream, |list| list.total == 1).await;
    set_groups(&[]).await;
    until(&mut stream, |list| list.total == 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn overview_reports_a_lost_quorum() {
    let mut cluster = Cluster::start(3).await;
    cluster
        .until(|status| status.servers.iter().filter(|server| server.voter).count() == 3)
        .await;
    let stream = cluster
        .admin()
        .summaries()
        .watch_overview(api::OverviewRequest {})
        .await;
    let mut stream = stream.expect("a stream").into_inner();
    let has_quorum = |overview: &api::Overview| overview.freshness.unwrap_or_default().has_quorum;
    until(&mut stream, has_quorum).await;
    for server in &mut cluster.servers[1..] {
        server.stop().await;
    }
    let stale = until(&mut stream, |overview| !has_quorum(overview)).await;
    assert_eq!(stale.cluster.map(|status| status.servers.len()), Some(3));
}
