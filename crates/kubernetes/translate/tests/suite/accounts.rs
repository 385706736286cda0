//! The tokens that pods mount.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use gantry_auth::{GROUP_AUTHENTICATED, Principal};
use gantry_env::Seeded;
use gantry_kube_objects::{Json, KubeKind, ResourceType};
use gantry_kube_translate::accounts::{self, AccountToken, Creator, Holder, PodToken};
use gantry_kube_translate::workloads::pods::replica_named;
use gantry_kube_translate::{DeleteOptions, ObjectKey, document, verbs};
use gantry_model::object::{IdentityRecord, Role};
use gantry_model::resource::{DataObject, Resource, Spec};
use gantry_model::spec::TokenProjection;
use gantry_model::{ApiError, DurationMs, ErrorCode, Name, NodeId};
use gantry_pki::account_token;
use gantry_state::{Key, Op, Transaction};
use serde_json::json;

use crate::cluster::{Cluster, assert_refused, condition};

const VAULT: &str = "spec: {volumes: [{name: vault, projected: {sources: [{serviceAccountToken: \
                     {path: token, audience: vault, expirationSeconds: 600}}]}}], \
                     containers: [{name: main, volumeMounts: [{name: vault, mountPath: /vault}]}]}";

/// Requests a token as the node of the pod does.
fn request(cluster: &Cluster, pod: &str, projection: &TokenProjection) -> Result<PodToken, ApiError> {
    let replica = replica_named(cluster.state(), "default", pod).expect("the pod exists");
    accounts::issue_to_pod(
        cluster.state(),
        cluster.now(),
        replica.node.expect("the pod is placed"),
        replica.id,
        projection,
    )
}

fn default_token(cluster: &Cluster, pod: &str) -> PodToken {
    request(cluster, pod, &TokenProjection::AUTOMOUNTED).expect("the pod mounts it")
}

fn holder(cluster: &Cluster, token: &PodToken) -> Option<Holder> {
    accounts::authenticate(
        cluster.state(),
        &AccountToken::parse(&token.text).expect("a token"),
        cluster.now(),
    )
}

fn refusal(result: Result<PodToken, ApiError>) -> Option<ErrorCode> {
    result.err().map(|error| error.code)
}

#[test]
fn only_the_node_of_a_pod_gets_the_tokens_that_a_csi_driver_requests() {
    let mut cluster = Cluster::new();
    cluster.apply(
        "CSIDriver/vault.example.com",
        "spec: {tokenRequests: [{audience: bank}]}",
    );
    cluster.apply("Pod/a", VAULT);
    let replica = replica_named(cluster.state(), "default", "a").unwrap();
    let issue = |node: NodeId, driver: &str| {
        accounts::issue_to_csi_driver(cluster.state(), cluster.now(), node, replica.id, driver)
    };
    let issued = issue(replica.node.unwrap(), "vault.example.com").unwrap();
    let tokens: serde_json::Value = serde_json::from_str(&issued).unwrap();
    let token = AccountToken::parse(tokens.text("bank.token")).unwrap();
    let authenticated = accounts::authenticate(cluster.state(), &token, cluster.now()).unwrap();
    assert_eq!(authenticated.audiences, ["bank"]);
    assert_eq!(issue(replica.node.unwrap(), "other.example.com").unwrap(), "");
    assert_eq!(
        issue(NodeId(1), "vault.example.com").unwrap_err().code,
        ErrorCode::Denied
    );
}

#[test]
fn a_node_gets_only_the_tokens_that_its_pods_mount_and_they_expire() {
    let mut cluster = Cluster::new();
    cluster.apply("Pod/a", VAULT);
    let for_audience = |audience: &str| TokenProjection {
        audience: audience.to_string(),
        lifetime: DurationMs::secs(600),
    };
    let vault = request(&cluster, "a", &for_audience("vault")).unwrap();
    assert_eq!(vault.renew_after, DurationMs::secs(480));
    assert_eq!(holder(&cluster, &vault).unwrap().audiences, ["vault"]);
    assert_eq!(
        refusal(request(&cluster, "a", &for_audience("bank"))),
        Some(ErrorCode::Denied)
    );
    let id = replica_named(cluster.state(), "default", "a").unwrap().id;
    let of_other_node = accounts::issue_to_pod(cluster.state(), cluster.now(), NodeId(1), id, &for_audience("vault"));
    assert_eq!(refusal(of_other_node), Some(ErrorCode::Denied));

    let default = default_token(&cluster, "a");
    assert!(default.renew_after < DurationMs::secs(3600));
    cluster.skip(599);
    assert!(holder(&cluster, &vault).is_some());
    cluster.skip(1);
    assert!(holder(&cluster, &vault).is_none());
    cluster.skip(364 * 24 * 3600);
    assert!(holder(&cluster, &default).unwrap().is_for_api());
    cluster.skip(24 * 3600);
    assert!(holder(&cluster, &default).is_none());
}

#[test]
fn a_token_ends_with_the_grace_period_of_its_pod_whatever_the_node_reports() {
    let forced = DeleteOptions {
        grace_period_seconds: Some(0),
        ..DeleteOptions::default()
    };
    for (object, options, valid_seconds) in [
        ("Pod/a", forced, 0),
        ("Pod/a", DeleteOptions::default(), 60),
        ("StatefulSet/a", forced, 0),
        ("StatefulSet/a", DeleteOptions::default(), 60),
        ("Deployment/a", forced, 0),
        ("Deployment/a", DeleteOptions::default(), 60),
    ] {
        for is_reachable in [true, false] {
            let mut cluster = Cluster::new();
            cluster.apply(object, "{}");
            let pod = cluster.pod("Ready");
            let token = default_token(&cluster, &pod);
            cluster.delay_stops(true);
            if !is_reachable {
                cluster.disconnect("n1");
            }
            assert!(holder(&cluster, &token).is_some(), "{object}");
            cluster.try_delete(&format!("Pod/{pod}"), options).unwrap();
            if valid_seconds > 0 && is_reachable {
                cluster.wait(valid_seconds - 1);
                assert!(holder(&cluster, &token).is_some(), "{object}");
                cluster.wait(1);
            } else {
                cluster.wait(valid_seconds);
            }
            assert!(
                holder(&cluster, &token).is_none(),
                "{object}, reachable: {is_reachable}"
            );
        }
    }
}

#[test]
fn a_long_grace_period_keeps_a_token_until_it_ends_or_the_deletion_is_forced() {
    for is_forced in [false, true] {
        let mut cluster = Cluster::new();
        cluster.apply(
            "Deployment/a",
            "spec: {template: {spec: {terminationGracePeriodSeconds: 86400}}}",
        );
        let pod = cluster.pod("Ready");
        let token = default_token(&cluster, &pod);
        cluster.delay_stops(true);
        cluster.delete(&format!("Pod/{pod}"));
        cluster.skip(86_000);
        assert!(holder(&cluster, &token).is_some());
        if is_forced {
            let forced = DeleteOptions {
                grace_period_seconds: Some(0),
                ..DeleteOptions::default()
            };
            cluster.try_delete(&format!("Pod/{pod}"), forced).unwrap();
        } else {
            cluster.skip(460);
            assert_eq!(
                refusal(request(&cluster, &pod, &TokenProjection::AUTOMOUNTED)),
                Some(ErrorCode::Denied)
            );
        }
        assert!(holder(&cluster, &token).is_none());
    }
}

#[test]
fn a_token_ends_with_its_account_but_not_with_a_change_of_it() {
    for name in ["default", "reader"] {
        let mut cluster = Cluster::new();
        let account = format!("ServiceAccount/{name}");
        cluster.skip(1);
        let pod = format!("spec: {{serviceAccountName: {name}}}");
        if name != "default" {
            assert_refused(
                cluster.try_apply("Pod/a", &pod),
                403,
                "serviceaccount \"reader\" not found",
            );
            cluster.apply(&account, "{}");
        }
        cluster.apply("Pod/a", &pod);
        let token = default_token(&cluster, "a");
        cluster.apply(&account, "metadata: {labels: {team: shop}}");
        assert_eq!(
            holder(&cluster, &token).unwrap().uid,
            cluster.get(&account).text("metadata.uid")
        );

        cluster.delete(&account);
        cluster.apply(&account, "{}");
        assert!(holder(&cluster, &token).is_none(), "{name}");
        assert!(holder(&cluster, &default_token(&cluster, "a")).is_some(), "{name}");
    }
}

#[test]
fn a_token_that_was_verified_ends_with_its_root_unless_its_key_is_kept() {
    let mut cluster = Cluster::new();
    cluster.apply("Pod/a", "{}");
    let token = AccountToken::parse(&default_token(&cluster, "a").text).unwrap();
    let mut record = cluster.state().cluster().unwrap().clone();
    assert!(token.verify(&record).is_some());
    assert!(token.verify(&record).is_some());
    let key = account_token::public_key(&record.root);
    record.root.key_pem.push('x');
    assert!(token.verify(&record).is_none());
    record.keys.retired_token_keys.push(key);
    assert!(token.verify(&record).is_some());
    assert_eq!(account_token::public_keys(&record).items("keys").len(), 2);
}

/// Requests a token of three hours for the account `default`.
fn requested(cluster: &Cluster, creator: &Creator) -> AccountToken {
    let account = cluster.get("ServiceAccount/default");
    let mut request = json!({"spec": {"expirationSeconds": 3 * 3600}});
    let env = Seeded::new(1, cluster.now());
    let warnings = accounts::issue(cluster.state(), &env, &account, creator, &mut request).expect("a token is issued");
    assert!(warnings.is_empty(), "{warnings:?}");
    AccountToken::parse(request.text("status.token")).expect("a token")
}

fn is_valid(cluster: &Cluster, token: &AccountToken) -> bool {
    accounts::authenticate(cluster.state(), token, cluster.now()).is_some()
}

#[test]
fn a_requested_token_outlasts_its_creator_unless_that_is_revoked() {
    let mut cluster = Cluster::new();
    cluster.apply("ServiceAccount/operator", "{}");
    cluster.apply("Pod/a", "spec: {serviceAccountName: operator}");
    let of_pod = AccountToken::parse(&default_token(&cluster, "a").text).unwrap();
    let by_pod = requested(&cluster, &Creator::Account(of_pod));
    let expires_at = cluster.now().after(DurationMs::secs(60));
    let mut record = IdentityRecord::new(Role::Admin, "laptop", "laptop", cluster.now(), expires_at);
    cluster.store([record.clone().into()]);
    let creator = Creator::Certificate {
        role: Role::Admin,
        id: "laptop".to_string(),
    };
    let by_admin = requested(&cluster, &creator);
    cluster.delete("Pod/a");
    cluster.delete("ServiceAccount/operator");
    cluster.skip(3600);
    assert!(is_valid(&cluster, &by_pod) && is_valid(&cluster, &by_admin));

    record.revoked_at = Some(cluster.now());
    cluster.store([record.into()]);
    assert!(is_valid(&cluster, &by_pod) && !is_valid(&cluster, &by_admin));
}

#[test]
fn a_secret_holds_a_valid_token_of_its_account_until_either_is_deleted() {
    const SECRET: &str = "Secret/robot";
    const YAML: &str = "{type: kubernetes.io/service-account-token, metadata: {annotations: {kubernetes.io/service-account.name: robot}}}";
    let token = |cluster: &Cluster| {
        let text = String::from_utf8(STANDARD.decode(cluster.get(SECRET).text("data.token")).unwrap()).unwrap();
        AccountToken::parse(&text).expect("a token")
    };
    let user = |cluster: &Cluster, token: &AccountToken| {
        accounts::authenticate(cluster.state(), token, cluster.now()).map(|holder| holder.principal.name)
    };
    let mut cluster = Cluster::new();
    cluster.apply(SECRET, YAML);
    cluster.apply("ServiceAccount/robot", "{}");
    let first = token(&cluster);
    assert_eq!(
        user(&cluster, &first).as_deref(),
        Some("system:serviceaccount:default:robot")
    );
    cluster.skip(366 * 24 * 3600);
    assert_eq!(token(&cluster).id(), first.id());
    assert!(user(&cluster, &first).is_some());

    let mut limited = cluster.state().cluster().unwrap().clone();
    limited.config.max_token_ttl = DurationMs::secs(3600);
    cluster.store([limited.into()]);
    cluster.delete(SECRET);
    cluster.apply(SECRET, YAML);
    assert_eq!(user(&cluster, &first), None);
    let second = token(&cluster);
    cluster.skip(3600);
    assert!(user(&cluster, &second).is_none() && user(&cluster, &token(&cluster)).is_some());
    cluster.delete("ServiceAccount/robot");
    assert_eq!(cluster.find(SECRET), None);

    cluster.principal = Principal {
        name: "alice".to_string(),
        groups: vec![GROUP_AUTHENTICATED.to_string()],
    };
    assert_refused(
        cluster.try_apply(SECRET, YAML),
        403,
        "cannot create serviceaccounts/token",
    );
}

#[test]
fn a_new_namespace_stores_its_account_and_its_root_certificate_which_is_corrected() {
    const ROOT_CA: &str = "ConfigMap/shop/kube-root-ca.crt";
    let mut cluster = Cluster::new();
    cluster.apply("Namespace/shop", "{}");
    assert!(accounts::stored_at(cluster.state(), &ObjectKey::new("shop", "default")).is_some());
    let original = cluster.get(ROOT_CA);
    cluster.apply(ROOT_CA, "data: {ca.crt: other, more: text}");
    assert_eq!(cluster.get(ROOT_CA), original);
}

#[test]
fn a_provided_object_keeps_its_uid_and_age_when_it_is_stored() {
    let mut cluster = Cluster::new();
    cluster.skip(60);
    let objects = ["ServiceAccount/default", "ConfigMap/kube-root-ca.crt"];
    let before = objects.map(|object| cluster.get(object));
    let owner =
        json!({"apiVersion": "v1", "kind": "ServiceAccount", "name": "default", "uid": before[0].text("metadata.uid")});
    cluster.apply(
        "Secret/owned",
        &json!({"metadata": {"ownerReferences": [owner]}}).to_string(),
    );
    assert!(cluster.find("Secret/owned").is_some());

    let variable = "{name: CA, valueFrom: {configMapKeyRef: {name: kube-root-ca.crt, key: ca.crt}}}";
    cluster.apply(
        "Pod/a",
        &format!("spec: {{containers: [{{name: main, env: [{variable}]}}]}}"),
    );
    assert!(document::read(cluster.state(), KubeKind::ConfigMap, "default", "kube-root-ca.crt").is_some());
    cluster.apply(objects[0], "metadata: {labels: {team: shop}}");
    for (object, before) in objects.into_iter().zip(before) {
        for path in ["metadata.uid", "metadata.creationTimestamp"] {
            assert_eq!(cluster.get(object).at(path), before.at(path), "{object}");
        }
    }
}

#[test]
fn the_token_of_a_pod_does_not_return_after_the_finalizer_of_its_account() {
    const ACCOUNT: &str = "ServiceAccount/default";
    let mut cluster = Cluster::new();
    cluster.apply("Pod/a", "{}");
    let token = default_token(&cluster, "a");
    cluster.apply(ACCOUNT, "metadata: {finalizers: [example.com/keep]}");
    cluster.delete(ACCOUNT);
    cluster.apply(ACCOUNT, "metadata: {finalizers: null}");
    assert!(holder(&cluster, &token).is_none());
    assert!(holder(&cluster, &default_token(&cluster, "a")).is_some());
}

#[test]
fn a_requested_token_does_not_return_with_the_uid_of_a_provided_account() {
    let mut cluster = Cluster::new();
    cluster.apply("ServiceAccount/default", "metadata: {labels: {team: shop}}");
    let creator = Creator::Certificate {
        role: Role::Admin,
        id: "laptop".to_string(),
    };
    let token = requested(&cluster, &creator);
    assert!(is_valid(&cluster, &token));
    let resource = ResourceType::named(KubeKind::ServiceAccount);
    let key = ObjectKey::new("default", "default");
    let removal = vec![Op::Delete(Key::Resource(document::key_of(resource, &key)))];
    let mut state = cluster.state().clone();
    state.apply(state.revision() + 1, 1, &Transaction::new(cluster.now(), removal));
    let constant = verbs::get(&state, resource, &key).unwrap().value;
    assert_eq!(
        constant.at("metadata.uid"),
        cluster.get("ServiceAccount/default").at("metadata.uid")
    );
    assert!(accounts::authenticate(&state, &token, cluster.now()).is_none());
}

#[test]
fn watches_see_the_provided_objects_of_a_native_namespace_and_a_new_root() {
    let cluster = Cluster::new();
    let resource = ResourceType::named(KubeKind::ConfigMap);
    let before = cluster.state();
    let affected = |op: Op| {
        let mut after = before.clone();
        let (_, changes) = after.apply_or_reject(before.revision() + 1, 1, &Transaction::new(cluster.now(), vec![op]));
        let handler = verbs::handler_of(resource);
        let entries = changes
            .iter()
            .flat_map(|change| handler.affected(before, &after, resource, change));
        let roots = entries.filter(|entry| entry.key.name == "kube-root-ca.crt");
        roots.map(|entry| entry.key.namespace).collect::<Vec<_>>()
    };
    let name = |text: &str| Name::new(text).expect("a valid name");
    let secret = Resource::new(Some(name("shop")), name("key"), Spec::Secret(DataObject::default()));
    assert_eq!(affected(Op::put(secret)), ["shop"]);
    let mut record = before.cluster().unwrap().clone();
    record.root.certificate_pem.push('x');
    assert_eq!(
        affected(Op::put(record)),
        ["default", "kube-node-lease", "kube-public", "kube-system"]
    );
}

#[test]
fn a_workload_gets_pods_once_its_account_exists_and_follows_its_pull_secrets() {
    for workload in ["Deployment/web", "Job/web"] {
        let mut cluster = Cluster::new();
        cluster.apply(workload, "spec: {template: {spec: {serviceAccountName: robot}}}");
        assert_eq!(cluster.names("Pod"), [""; 0]);
        if workload == "Deployment/web" {
            assert_eq!(condition(&cluster.get(workload), "ReplicaFailure"), "True FailedCreate");
        }
        cluster.apply("ServiceAccount/robot", "automountServiceAccountToken: false");
        let pod = cluster.pod("Ready");
        assert_eq!(
            refusal(request(&cluster, &pod, &TokenProjection::AUTOMOUNTED)),
            Some(ErrorCode::Denied)
        );

        cluster.apply(
            "ServiceAccount/robot",
            "{imagePullSecrets: [{name: login}], automountServiceAccountToken: true}",
        );
        cluster.apply(workload, "metadata: {labels: {team: shop}}");
        assert_eq!(cluster.names("Pod"), [pod]);
        let service = cluster.state().services().next().unwrap();
        assert_eq!(service.spec.image_pull.secrets, [Name::new("login").unwrap()]);
    }
}

#[test]
fn an_account_can_limit_its_pods_to_the_secrets_that_it_lists() {
    let mut cluster = Cluster::new();
    let enforced =
        "{metadata: {annotations: {kubernetes.io/enforce-mountable-secrets: 'true'}}, secrets: [{name: own}]}";
    cluster.apply("ServiceAccount/default", enforced);
    let container = |name: &str, secret: &str| {
        format!("{{name: {name}, image: 'app:v1', envFrom: [{{secretRef: {{name: {secret}}}}}]}}")
    };
    let pod = |secret: &str| format!("{{spec: {{containers: [{}]}}}}", container("main", secret));
    let denial = "secret \"other\" is not allowed";
    assert_refused(cluster.try_apply("Pod/a", &pod("other")), 403, denial);
    assert_refused(
        cluster.try_apply("Deployment/web", &format!("spec: {{template: {}}}", pod("other"))),
        403,
        denial,
    );
    cluster.apply("Pod/a", &pod("own"));
    let debug = format!("spec: {{ephemeralContainers: [{}]}}", container("debug", "other"));
    assert_refused(cluster.try_patch("Pod/a", "ephemeralcontainers", &debug), 403, denial);
}
