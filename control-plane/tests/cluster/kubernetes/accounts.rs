//! Service accounts, their tokens, and what the author of a pod may refer to.

use gantry_kube_objects::Json;
use gantry_proto::api::{AuditOutcome, Kind, RevokeIdentityRequest, TokenType, UpdateClusterRequest};
use serde_json::{Value, json};
use tonic::Code;

use super::{MAPS, MERGE, map, names};
use crate::client::{Client, code};
use crate::servers::Cluster;

const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/default";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";

async fn token(admin: &Client, spec: Value) -> String {
    let issued = admin
        .post(&format!("{ACCOUNTS}/default/token"), &json!({"spec": spec}))
        .await;
    issued.expect(201).text("status.token").to_string()
}

fn role(name: &str, rules: Value) -> Value {
    json!({"metadata": {"name": name}, "rules": rules})
}

/// Returns a binding for the account `default`.
fn binding(kind: &str, name: &str) -> Value {
    let subject = json!({"kind": "ServiceAccount", "name": "default"});
    json!({"metadata": {"name": name}, "roleRef": {"kind": kind, "name": name}, "subjects": [subject]})
}

async fn grant(admin: &Client, name: &str, rules: Value) {
    admin
        .post(&format!("{RBAC}/roles"), &role(name, rules))
        .await
        .expect(201);
    admin
        .post(&format!("{RBAC}/rolebindings"), &binding("Role", name))
        .await
        .expect(201);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_has_the_roles_of_its_account_while_its_claims_hold() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.admin();
    let text = token(&admin, json!({})).await;
    let account = cluster.bearer(&text);
    account.read(MAPS).await.expect(403);
    assert_eq!(code(account.who_am_i().await), Code::PermissionDenied);
    grant(
        &admin,
        "maps",
        json!([{"apiGroups": [""], "resources": ["configmaps"], "verbs": ["list", "create"]}]),
    )
    .await;
    assert_eq!(names(&account.read(MAPS).await.expect(200)), ["kube-root-ca.crt"]);
    account
        .read("/api/v1/namespaces/kube-system/configmaps")
        .await
        .expect(403);
    account.post(MAPS, &map("a")).await.expect(201);
    let records = cluster.audit("system:serviceaccount:default:default").await;
    assert!(
        records
            .iter()
            .any(|record| record.name == "a" && record.outcome() == AuditOutcome::Allowed)
    );

    let configuration = account.read("/.well-known/openid-configuration").await.expect(200);
    assert!(configuration.text("jwks_uri").ends_with("/openid/v1/jwks"));
    let keys = account.read("/openid/v1/jwks").await.expect(200);
    assert_eq!(keys.items("keys")[0].text("alg"), "ES256");

    let foreign = token(&admin, json!({"audiences": ["vault"]})).await;
    cluster.bearer(&foreign).read(MAPS).await.expect(401);
    for (token, audiences, is_valid) in [
        (&foreign, vec!["vault"], true),
        (&foreign, vec![], false),
        (&text, vec!["vault"], false),
    ] {
        let review = json!({"spec": {"token": token, "audiences": audiences}});
        let answer = admin.post("/apis/authentication.k8s.io/v1/tokenreviews", &review).await;
        assert_eq!(answer.expect(201).is_true("status.authenticated"), is_valid);
    }
    let (signed, _) = text.rsplit_once('.').unwrap();
    let (_, signature) = foreign.rsplit_once('.').unwrap();
    cluster
        .bearer(&format!("{signed}.{signature}"))
        .read(MAPS)
        .await
        .expect(401);

    let secrets = "/api/v1/namespaces/default/secrets";
    admin
        .post(secrets, &json!({"metadata": {"name": "anchor"}}))
        .await
        .expect(201);
    let bound = cluster.bearer(&token(&admin, json!({"boundObjectRef": {"kind": "Secret", "name": "anchor"}})).await);
    for (client, url) in [
        (&bound, format!("{secrets}/anchor")),
        (&account, format!("{ACCOUNTS}/default")),
    ] {
        client.read(MAPS).await.expect(200);
        let before = admin.read(&url).await.expect(200);
        let deleted = admin.http("DELETE", &url, &[], &Value::Null).await.expect(200);
        let uids = [deleted.text("metadata.uid"), deleted.text("details.uid")];
        assert!(
            uids.contains(&before.text("metadata.uid")),
            "kubectl waits for {deleted}"
        );
        client.read(MAPS).await.expect(401);
    }
    cluster
        .bearer(&token(&admin, json!({})).await)
        .read(MAPS)
        .await
        .expect(200);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_ends_with_the_revocation_of_the_user_who_led_to_it() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.admin();
    let minting = json!({"apiGroups": [""], "resources": ["serviceaccounts/token"], "verbs": ["create"]});
    let listing = json!({"apiGroups": [""], "resources": ["configmaps"], "verbs": ["list"]});
    grant(&admin, "minter", json!([minting, listing])).await;
    let alice = cluster.add_user("alice", "edit", "default").await;
    let bob = cluster.add_user("bob", "edit", "default").await;
    let bearer = admin.create_token("bob", TokenType::Bearer, 0).await.expect("a token");
    let mut chains = Vec::new();
    for creator in [&alice, &cluster.bearer(&bearer.token), &bob] {
        let child = cluster.bearer(&token(creator, json!({})).await);
        let grandchild = cluster.bearer(&token(&child, json!({})).await);
        chains.push([child, grandchild]);
    }
    for (index, chain) in chains.iter().enumerate() {
        for client in chain {
            client.read(MAPS).await.expect(200);
        }
        match index {
            0 => drop(admin.delete(Kind::User, "", "alice").await.expect("deleted")),
            1 => drop(admin.delete(Kind::AccessToken, "", &bearer.id).await.expect("deleted")),
            _ => {
                let request = RevokeIdentityRequest {
                    identity: bob.who_am_i().await.expect("a valid certificate").credential,
                    ..RevokeIdentityRequest::default()
                };
                admin.cluster().revoke_identity(request).await.expect("revoked");
            }
        }
        for client in chain {
            client.read(MAPS).await.expect(401);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_token_outlives_the_maximum_of_the_cluster() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.admin();
    cluster.add_user("alice", "edit", "default").await;
    let url = format!("{ACCOUNTS}/default/token");
    let century = json!({"spec": {"expirationSeconds": 100_u64 * 365 * 24 * 3600}});
    let issued = admin.post(&url, &century).await.expect(201);
    assert_eq!(issued.integer("spec.expirationSeconds"), Some(365 * 24 * 3600));
    let issued = cluster.bearer_of("alice").await.post(&url, &century).await.expect(201);
    assert!(issued.integer("spec.expirationSeconds") <= Some(24 * 3600), "{issued}");

    let request = UpdateClusterRequest {
        max_token_ttl_ms: Some(7_200_000),
        ..UpdateClusterRequest::default()
    };
    admin.cluster().update_cluster(request).await.expect("updated");
    let issued = admin.post(&url, &century).await.expect(201);
    assert_eq!(issued.integer("spec.expirationSeconds"), Some(7200));
    admin
        .create_token("alice", TokenType::Bearer, 7_200_000)
        .await
        .expect("a token");
    let refused = admin.create_token("alice", TokenType::Bearer, 7_200_001).await;
    assert_eq!(code(refused), Code::InvalidArgument);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_account_cannot_gain_permissions_through_pods_or_roles() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.admin();
    let rule =
        json!({"apiGroups": ["apps", "rbac.authorization.k8s.io"], "resources": ["*"], "verbs": ["create", "patch"]});
    let own = json!({"apiGroups": [""], "resources": ["secrets"], "verbs": ["get"], "resourceNames": ["own"]});
    grant(&admin, "deployer", json!([rule, own])).await;
    let account = cluster.bearer(&token(&admin, json!({})).await);
    let deployment = |name: &str, secret: &str, is_privileged: bool| {
        let container = json!({
            "name": "main", "image": format!("app@sha256:{}", "0".repeat(64)),
            "envFrom": [{"secretRef": {"name": secret}}], "securityContext": {"privileged": is_privileged},
        });
        let template = json!({"metadata": {"labels": {"app": name}}, "spec": {"containers": [container]}});
        json!({"metadata": {"name": name}, "spec": {"selector": {"matchLabels": {"app": name}}, "template": template}})
    };
    account
        .post(DEPLOYMENTS, &deployment("a", "other", false))
        .await
        .expect(403);
    account
        .post(DEPLOYMENTS, &deployment("a", "own", true))
        .await
        .expect(403);
    account
        .post(DEPLOYMENTS, &deployment("a", "own", false))
        .await
        .expect(201);

    admin
        .post(DEPLOYMENTS, &deployment("b", "other", false))
        .await
        .expect(201);
    let url = format!("{DEPLOYMENTS}/b");
    let mut changed = deployment("b", "other", false);
    account
        .http("PATCH", &url, &[MERGE], &json!({"spec": {"replicas": 2}}))
        .await
        .expect(200);
    changed.items_mut("spec.template.spec.containers")[0].set("command", vec!["env"]);
    account.http("PATCH", &url, &[MERGE], &changed).await.expect(403);

    let all = json!([{"apiGroups": [""], "resources": ["secrets"], "verbs": ["get"]}]);
    account
        .post(&format!("{RBAC}/roles"), &role("all", all))
        .await
        .expect(403);
    account
        .post(&format!("{RBAC}/roles"), &role("own", json!([own])))
        .await
        .expect(201);
    account
        .post(&format!("{RBAC}/rolebindings"), &binding("ClusterRole", "edit"))
        .await
        .expect(403);
}
