//! What the audit log records, and that it is bounded and replicated.

use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use gantry_proto::Convert;
use gantry_proto::api::access_client::AccessClient;
use gantry_proto::api::{
    self, AuditOutcome, AuditRecord, ExecInput, ExecStart, Kind, ListAuditRecordsRequest, ScaleServiceRequest,
    exec_input,
};
use gantry_rpc::Idempotency;
use http_body_util::BodyExt;
use serde_json::Value;
use tonic::Code;
use tonic::body::Body;
use tonic::codegen::http;

use crate::agent::IMAGE;
use crate::client::{Client, code, dry_run, resource, role, user};
use crate::servers::{Cluster, DEADLINE};
use crate::services::{application, request, with_agents};

const ANONYMOUS: &str = "system:anonymous";

impl Cluster {
    /// Returns all records of a user, reading small pages.
    pub async fn audit(&self, user: &str) -> Vec<AuditRecord> {
        let mut request = ListAuditRecordsRequest {
            user: user.into(),
            page_size: 40,
            ..Default::default()
        };
        let mut records: Vec<AuditRecord> = Vec::new();
        loop {
            let page = self.pool.call(Idempotency::Idempotent, |channel| {
                let request = request.clone();
                async move { AccessClient::new(channel).list_audit_records(request).await }
            });
            let page = page.await.expect("the audit log is readable");
            records.extend(page.records);
            if page.next_page_token.is_empty() {
                assert!(records.is_sorted_by(|a, b| a.sequence < b.sequence), "{records:#?}");
                return records;
            }
            request.page_token = page.next_page_token;
        }
    }

    /// Polls a user's records until they satisfy `predicate`, and returns them.
    async fn until_audit(&self, user: &str, predicate: impl Fn(&[AuditRecord]) -> bool) -> Vec<AuditRecord> {
        let mut records = Vec::new();
        let polling = async {
            let mut polls = tokio::time::interval(Duration::from_millis(20));
            while !predicate(&records) {
                polls.tick().await;
                records = self.audit(user).await;
            }
        };
        let waited = tokio::time::timeout(DEADLINE, polling).await;
        assert!(
            waited.is_ok(),
            "timed out waiting for records of {user}, last: {records:#?}"
        );
        records
    }

    /// Waits until a user has a record of a denied call, and returns all its records.
    async fn until_denied(&self, user: &str) -> Vec<AuditRecord> {
        let is_denied = |record: &AuditRecord| record.outcome() == AuditOutcome::Denied;
        self.until_audit(user, |records| records.iter().any(is_denied)).await
    }
}

/// Returns a line for each record of a call to `Resources`.
fn summaries(records: &[AuditRecord]) -> Vec<String> {
    let summary = |record: &AuditRecord| {
        let AuditRecord {
            verb,
            resource,
            namespace,
            name,
            ..
        } = record;
        format!("{:?} {verb} {resource} {namespace}/{name}", record.outcome())
    };
    records
        .iter()
        .filter(|record| record.method.contains("Resources"))
        .map(summary)
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_failures_and_denials_are_recorded_but_reads_and_dry_runs_are_not() {
    let cluster = Cluster::start(1).await;
    let alice = cluster.add_user("alice", "admin", "shop").await;
    let reader = |name: &str| role("shop", name, &["get"], &["services"]);
    alice.create(reader("a")).await.expect("created");
    let written = cluster.audit("alice").await;
    assert_eq!(
        summaries(&written),
        ["Allowed create roles shop/a"],
        "the record is part of the write"
    );
    let record = written.last().expect("a record");
    assert_eq!(record.credential, alice.who_am_i().await.expect("a user").credential);
    assert!(record.source.starts_with("127.") && record.at_ms > 0, "{record:?}");

    alice.get(Kind::Role, "shop", "a").await.expect("readable");
    alice.resources().create(dry_run(reader("b"))).await.expect("valid");
    assert_eq!(code(alice.create(reader("a")).await), Code::AlreadyExists);
    assert_eq!(code(alice.create(user("bob")).await), Code::PermissionDenied);
    let expected = [
        "Allowed create roles shop/a",
        "Failed create roles shop/a",
        "Denied create users /bob",
    ];
    assert_eq!(summaries(&cluster.until_denied("alice").await), expected);

    let request = ListAuditRecordsRequest {
        namespace: "shop".into(),
        ..Default::default()
    };
    let visible = alice
        .access()
        .list_audit_records(request)
        .await
        .expect("readable")
        .into_inner()
        .records;
    assert!(
        !visible.is_empty() && visible.iter().all(|record| record.namespace == "shop"),
        "{visible:#?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_of_secret_values_are_recorded_before_they_return() {
    let cluster = Cluster::start(1).await;
    let alice = cluster.add_user("alice", "admin", "shop").await;
    let secret = api::resource::Spec::Secret(api::Secret {
        data: [("password".to_string(), "hush".into())].into(),
        ..api::Secret::default()
    });
    cluster
        .admin()
        .create(resource("shop", "db", secret))
        .await
        .expect("created");
    for client in [alice, cluster.admin()] {
        let user = client.who_am_i().await.expect("a user").user;
        let earlier = cluster.audit(&user).await.len();
        client.get(Kind::Secret, "shop", "db").await.expect("readable");
        for include_secret_values in [false, true] {
            let list = api::ListRequest {
                kind: Kind::Secret.into(),
                namespace: "shop".into(),
                include_secret_values,
                ..Default::default()
            };
            client.resources().list(list).await.expect("readable");
            let watch = api::WatchRequest {
                kind: Kind::Secret.into(),
                namespace: "shop".into(),
                include_secret_values,
                ..Default::default()
            };
            client.resources().watch(watch).await.expect("readable");
        }
        let records = cluster.audit(&user).await;
        let expected = [
            "Allowed get secrets shop/db",
            "Allowed list secrets shop/",
            "Allowed watch secrets shop/",
        ];
        assert_eq!(summaries(&records[earlier..]), expected, "{user}");
        assert!(!format!("{records:?}").contains("hush"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn enrollment_and_revocation_name_the_identity_and_its_token() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.admin();
    let request = api::CreateJoinTokenRequest {
        role: gantry_model::object::Role::Admin.to_proto(),
        ..Default::default()
    };
    let token = admin
        .cluster()
        .create_token(request)
        .await
        .expect("created")
        .into_inner()
        .token;
    let joined = cluster.join(&token).await.expect("enrolled");
    let id = joined.who_am_i().await.expect("an admin").credential;
    let name = format!("{id} (admin laptop)");
    let enrolled = cluster.audit("system:bootstrap:admin").await.pop().expect("a record");
    assert_eq!(
        [&enrolled.verb, &enrolled.resource, &enrolled.name],
        ["create", "identities", name.as_str()]
    );
    assert!(enrolled.source.starts_with("127."), "{enrolled:?}");

    let revocation = api::RevokeIdentityRequest {
        identity: "laptop".into(),
        ..Default::default()
    };
    admin.cluster().revoke_identity(revocation).await.expect("revoked");
    let revocation = api::RevokeTokensRequest {
        id: enrolled.credential.clone(),
        ..Default::default()
    };
    admin.cluster().revoke_tokens(revocation).await.expect("revoked");
    let records = cluster.audit(&admin.who_am_i().await.expect("an admin").user).await;
    let names: Vec<&str> = records.iter().map(|record| record.name.as_str()).collect();
    let created = format!("{} (admin)", enrolled.credential);
    assert_eq!(names, [created.as_str(), name.as_str(), enrolled.credential.as_str()]);

    assert!(cluster.join(&token).await.is_err());
    let refused = cluster.until_denied(ANONYMOUS).await;
    assert!(refused.iter().any(|record| record.name == "laptop"), "{refused:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_busy_user_is_served_and_its_earlier_records_stay() {
    const CLIENTS: usize = 32;
    // Together more than the latest records and one user's share of a day.
    const CALLS_PER_CLIENT: usize = 170;
    let cluster = Cluster::start(1).await;
    let mallory = cluster.add_user("mallory", "admin", "shop").await;
    let flood = |client: usize| {
        let mallory = &mallory;
        async move {
            for index in 0..CALLS_PER_CLIENT {
                let read = mallory.get(Kind::Secret, "shop", &format!("s{client}-{index}")).await;
                assert_eq!(code(read), Code::NotFound);
            }
        }
    };
    let secret = api::resource::Spec::Secret(api::Secret::default());
    mallory
        .create(resource("shop", "canary", secret))
        .await
        .expect("created");
    futures::future::join_all((0..CLIENTS).map(flood)).await;
    mallory.get(Kind::Secret, "shop", "canary").await.expect("readable");
    let mut reads = cluster.audit("mallory").await;
    reads.retain(|record| record.verb == "get" && record.outcome() == AuditOutcome::Allowed);
    let counted: usize = reads.iter().map(|record| 1 + record.suppressed as usize).sum();
    assert_eq!(counted, CLIENTS * CALLS_PER_CLIENT + 1);
    let request = ListAuditRecordsRequest {
        search: "create canary".into(),
        ..Default::default()
    };
    let found = cluster.admin().access().list_audit_records(request).await;
    assert_eq!(found.expect("readable").into_inner().records.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn flood_of_denied_calls_is_counted_and_hides_no_other_user() {
    const CALLS: u32 = 400;
    let cluster = Cluster::start(1).await;
    let mallory = cluster.add_unbound_user("mallory").await;
    let alice = cluster.add_unbound_user("alice").await;
    let anonymous = cluster.anonymous();
    let path = "/gantry.api.v1.Cluster/ClusterStatus";
    for _ in 0..CALLS {
        assert_eq!(anonymous.call(path, &[]).await.code(), Code::Unauthenticated);
        assert_eq!(mallory.call(path, &[]).await.code(), Code::PermissionDenied);
    }
    assert_eq!(alice.call(path, &[]).await.code(), Code::PermissionDenied);
    cluster.until_denied("alice").await;

    // A burst of 100, and then at most one per second.
    for user in [ANONYMOUS, "mallory"] {
        let records = cluster.until_denied(user).await;
        let seconds = (records[records.len() - 1].at_ms.saturating_sub(records[0].at_ms)).div_ceil(1000);
        assert!(
            records.len() as u64 <= 102 + seconds,
            "{} records of {user} in {seconds} s",
            records.len()
        );
    }
    let calls = |records: &[AuditRecord]| records.iter().map(|record| 1 + record.suppressed).sum::<u32>();
    let records = cluster.until_audit("mallory", |records| calls(records) >= CALLS).await;
    assert_eq!(calls(&records), CALLS, "every call is counted once");
}

#[tokio::test(flavor = "multi_thread")]
async fn records_survive_the_loss_of_the_leader() {
    let mut cluster = Cluster::start(1).await;
    let alice = cluster.add_user("alice", "admin", "shop").await;
    alice
        .create(role("shop", "a", &["get"], &["services"]))
        .await
        .expect("created");
    assert_eq!(code(alice.create(user("bob")).await), Code::PermissionDenied);
    let before = cluster.until_denied("alice").await;

    cluster.add().await;
    cluster.add().await;
    let addresses = cluster.servers.iter().map(|server| server.address.to_string());
    cluster.pool.set_addresses(addresses.collect());
    let leader = cluster.leader().await;
    let address = cluster.servers[leader].address.to_string();
    cluster.servers[leader].stop().await;
    cluster
        .until(|status| {
            status
                .servers
                .iter()
                .any(|server| server.leader && server.address != address)
        })
        .await;
    assert_eq!(cluster.audit("alice").await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn short_names_and_ids_are_recorded_with_their_namespace() {
    let (cluster, _agents) = with_agents(1, 1).await;
    let eve = cluster.add_user("eve", "admin", "").await;
    eve.cluster()
        .apply(request(&application(2, IMAGE)))
        .await
        .expect("applied");
    let scale = ScaleServiceRequest {
        service: "web".into(),
        replicas: 1,
        ..Default::default()
    };
    eve.cluster().scale_service(scale).await.expect("scaled");
    let replica = cluster.ready(1).await.into_iter().find(|replica| replica.is_endpoint());
    let replica = replica.expect("one is ready");
    let start = ExecStart {
        replica: replica.id.to_string(),
        ..Default::default()
    };
    let input = Some(exec_input::Input::Start(start));
    // The record precedes the call to the agent, whatever its result.
    let _ = eve.cluster().exec(futures::stream::iter([ExecInput { input }])).await;

    let records = cluster.audit("eve").await;
    let exec = format!("shop/{}", replica.name());
    for (method, expected) in [
        ("/Apply", "shop/web"),
        ("/ScaleService", "shop/web"),
        ("/Exec", exec.as_str()),
    ] {
        let record = records
            .iter()
            .find(|record| record.method.ends_with(method))
            .expect(method);
        assert_eq!(format!("{}/{}", record.namespace, record.name), expected, "{method}");
    }
}

/// Sends a request to the registry, and returns the status and the JSON body, if there is one.
async fn call_registry(client: &Client, method: &str, path: &str, login: Option<&str>) -> (u16, Value) {
    let mut request = http::Request::builder().method(method).uri(path);
    if let Some(login) = login {
        request = request.header("authorization", login);
    }
    let (head, body) = client.send(request, Body::empty()).await.into_parts();
    let bytes = body.collect().await.expect("a complete body").to_bytes();
    (head.status.as_u16(), serde_json::from_slice(&bytes).unwrap_or_default())
}

#[tokio::test(flavor = "multi_thread")]
async fn registry_writes_are_recorded_whatever_the_credential() {
    const TAG: &str = "/v2/app/manifests/v1";
    let (cluster, _agents) = with_agents(1, 1).await;
    let anonymous = cluster.anonymous();
    let lines = |records: &[AuditRecord]| -> Vec<String> {
        let deletions = records.iter().filter(|record| record.method == "DELETE");
        deletions
            .map(|record| format!("{:?} {}", record.outcome(), record.name))
            .collect()
    };

    let creation = api::CreateRegistryTokenRequest {
        name: "ci".into(),
        actions: vec![api::RegistryAction::Pull.into()],
        repositories: "*".into(),
        ttl_ms: 0,
    };
    let created = cluster.admin().cluster().create_registry_token(creation).await;
    let secret = created.expect("created").into_inner().token;
    let basic = format!("Basic {}", BASE64_STANDARD.encode(format!("x:{secret}")));
    assert_eq!(call_registry(&anonymous, "DELETE", TAG, Some(&basic)).await.0, 403);
    let records = cluster.until_denied("system:registry-token:ci").await;
    assert_eq!(lines(&records), ["Denied app/manifests/v1"]);

    let carol = cluster.add_user("carol", "cluster-admin", "").await;
    let (_, issued) = call_registry(&carol, "GET", "/v2/token?scope=repository:app:delete", None).await;
    let bearer = format!("Bearer {}", issued["token"].as_str().expect("a token"));
    let (status, body) = call_registry(&anonymous, "DELETE", TAG, Some(&bearer)).await;
    assert_eq!(status, 202, "{body}");
    assert_eq!(
        lines(&cluster.audit("carol").await),
        ["Allowed app/manifests/v1"],
        "the record is part of the write"
    );
    assert_eq!(call_registry(&anonymous, "DELETE", TAG, Some(&bearer)).await.0, 404);
    let records = cluster.until_audit("carol", |records| lines(records).len() > 1).await;
    assert_eq!(lines(&records), ["Allowed app/manifests/v1", "Failed app/manifests/v1"]);
}
