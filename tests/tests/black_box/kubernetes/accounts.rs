//! A pod calls the API with the token of its service account.

use gantry_tests::{ClusterSpec, Kubernetes, Lab, until};
use serde_json::{Value, json};

/// The pod runs the host's kubectl with the host's libraries. Without a kubeconfig it uses the pod's credentials.
const MANIFEST: &str = "
apiVersion: v1
kind: Pod
metadata: {name: client}
spec:
  terminationGracePeriodSeconds: 0
  containers:
    - name: main
      image: busybox:1
      command: [sleep, '600']
      volumeMounts:
        - {name: kubectl, mountPath: /kubectl, readOnly: true}
        - {name: lib, mountPath: /lib, readOnly: true}
        - {name: lib64, mountPath: /lib64, readOnly: true}
  volumes:
    - {name: kubectl, hostPath: {path: KUBECTL}}
    - {name: lib, hostPath: {path: /usr/lib}}
    - {name: lib64, hostPath: {path: LIB64}}
";

#[test]
fn a_pod_has_the_roles_of_its_account_until_it_is_deleted() {
    let Some(cluster) = Kubernetes::start(1) else { return };
    let kubectl = |line: &str| cluster.kubectl(&line.split(' ').collect::<Vec<_>>());
    let path = cluster.run("sh", &["-c", "realpath $(command -v kubectl)"], "").ok();
    let lib64 = if cfg!(target_arch = "x86_64") {
        "/usr/lib64"
    } else {
        "/usr/lib"
    };
    let _ = cluster
        .apply(&MANIFEST.replace("KUBECTL", path.trim()).replace("LIB64", lib64))
        .ok();
    let _ = kubectl("wait --for=condition=Ready pod/client").ok();
    let inside = |line: &str| cluster.gantry(&format!("exec default/client -- {line}").split(' ').collect::<Vec<_>>());

    let refusal = inside("/kubectl get pods").fails_with(1);
    assert!(refusal.contains("system:serviceaccount:default:default"), "{refusal}");
    let refusal = inside("/kubectl get --raw /metrics").fails_with(1);
    assert!(refusal.contains("Forbidden"), "{refusal}");
    let _ = kubectl("create rolebinding view --clusterrole=view --serviceaccount=default:default").ok();
    assert_eq!(inside("/kubectl get pods -o name").ok().trim(), "pod/client");
    let metrics = inside("/kubectl get --raw /metrics").ok();
    assert!(metrics.contains(r#"service="client""#), "{metrics}");
    // The API address leads to no other route of the server.
    for path in ["/v2/", "/ui/", "/discovery/nodes"] {
        let error = inside(&format!("/kubectl get --raw {path}")).fails_with(1);
        assert!(error.contains("NotFound"), "{path}: {error}");
    }

    let token = inside("cat /var/run/secrets/kubernetes.io/serviceaccount/token").ok();
    let review = format!("{{apiVersion: authentication.k8s.io/v1, kind: TokenReview, spec: {{token: {token}}}}}");
    let arguments = [
        "create",
        "--validate=false",
        "-o",
        "jsonpath={.status.authenticated}",
        "-f",
        "-",
    ];
    let is_valid = || {
        cluster
            .run("kubectl", &arguments, &format!("---\n{review}"))
            .ok()
            .trim()
            == "true"
    };
    assert!(is_valid());
    let _ = kubectl("delete pod client").ok();
    assert!(!is_valid());

    // Neither a finalizer nor the return of the constant account keeps a requested token valid.
    let token = kubectl("create token default").ok();
    let review = format!("---\n{{apiVersion: authentication.k8s.io/v1, kind: TokenReview, spec: {{token: {token}}}}}");
    let is_valid = || cluster.run("kubectl", &arguments, &review).ok().trim() == "true";
    let finalize = |list: &str| {
        kubectl(&format!(
            r#"patch sa default --type=merge -p {{"metadata":{{"finalizers":{list}}}}}"#
        ))
        .ok()
    };
    let _ = finalize(r#"["example.com/keep"]"#);
    assert!(is_valid());
    let _ = kubectl("delete sa default --wait=false").ok();
    assert!(!is_valid());
    let _ = finalize("null");
    assert!(!is_valid());
}

const WITH_AUDIENCE: &str = "
apiVersion: v1
kind: Pod
metadata: {name: client}
spec:
  containers:
    - {name: main, image: 'busybox:1', command: [sleep, '600'], volumeMounts: [{name: vault, mountPath: /vault}]}
  volumes:
    - {name: vault, projected: {sources: [{serviceAccountToken: {path: token, audience: vault, expirationSeconds: 600}}]}}
";

/// Returns the status of a TokenReview.
fn review_token(cluster: &Kubernetes, token: &str, audiences: &[&str]) -> Value {
    let spec = json!({"token": token, "audiences": audiences});
    let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": spec});
    let arguments = [
        "create",
        "--raw",
        "/apis/authentication.k8s.io/v1/tokenreviews",
        "-f",
        "-",
    ];
    let response = cluster.run("kubectl", &arguments, &review.to_string());
    serde_json::from_str::<Value>(&response.out).unwrap_or_default()["status"].take()
}

#[test]
fn tokens_are_renewed_in_place_across_failures_and_end_with_a_forced_deletion() {
    let shape = ClusterSpec {
        servers: 3,
        agents: 1,
        lease_s: 60,
    };
    let Some(cluster) = Kubernetes::start_as(shape) else {
        return;
    };
    cluster.import_busybox(&["busybox:1"]);
    let _ = cluster.gantry(&["cluster", "update", "--max-token-ttl", "10s"]).ok();
    let _ = cluster.apply(WITH_AUDIENCE).ok();
    let _ = cluster.kubectl(&["wait", "--for=condition=Ready", "pod/client"]).ok();
    let read = |path: &str| cluster.gantry(&["exec", "default/client", "--", "cat", path]).out;
    let is_valid = |token: &str, audiences: &[&str]| review_token(&cluster, token, audiences)["authenticated"] == true;
    let next_token = |previous: &str| {
        until("the pod has a new token that is valid", || {
            let token = read("/vault/token");
            (token != previous && is_valid(&token, &["vault"]))
                .then_some(token)
                .ok_or_else(String::new)
        })
    };
    let first = next_token("");
    assert!(
        review_token(&cluster, &first, &[])["error"].is_string(),
        "it is not for the API"
    );
    next_token(&first);
    until("the first token has expired", || {
        let status = review_token(&cluster, &first, &["vault"]);
        status["error"]
            .is_string()
            .then_some(())
            .ok_or_else(|| status.to_string())
    });

    let node = cluster.agents().remove(0);
    let leader = cluster.leader();
    let survivor = cluster
        .servers()
        .into_iter()
        .find(|host| *host != leader)
        .expect("a follower");
    let address = format!("--server=https://{}:7600", Lab::address(&survivor));
    let name = cluster
        .kubectl(&["config", "view", "-o", "jsonpath={.clusters[0].name}"])
        .ok();
    let _ = cluster.kubectl(&["config", "set-cluster", name.trim(), &address]).ok();
    cluster.process("agent", &node).kill();
    cluster.process("server", &leader).kill();
    cluster.start_agent(&node);
    until("the limit is raised", || {
        let update = cluster.gantry(&["cluster", "update", "--max-token-ttl", "1h"]);
        (update.code == 0).then_some(()).ok_or(update.err)
    });
    // Only a token that was issued after the failures is valid for more than 10 s.
    let lasting = until("the pod has a token of 10 minutes", || {
        let token = read("/vault/token");
        let claims = token
            .split('.')
            .nth(1)
            .unwrap_or_default()
            .replace('-', "+")
            .replace('_', "/");
        let padded = format!("{claims}{}", "=".repeat((4 - claims.len() % 4) % 4));
        let claims: Value = serde_json::from_str(&cluster.run("base64", &["-d"], &padded).out).unwrap_or_default();
        let lifetime = claims["exp"]
            .as_u64()
            .zip(claims["iat"].as_u64())
            .map(|(end, start)| end - start);
        (lifetime == Some(600))
            .then_some(token)
            .ok_or_else(|| claims.to_string())
    });
    let pod = cluster.get(&["pod/client"]).expect("the pod exists");
    assert_eq!(pod["status"]["containerStatuses"][0]["restartCount"], 0, "{pod}");

    cluster.process("agent", &node).kill();
    assert!(is_valid(&lasting, &["vault"]));
    let _ = cluster
        .kubectl(&["delete", "pod/client", "--force", "--grace-period=0", "--wait=false"])
        .ok();
    assert!(review_token(&cluster, &lasting, &["vault"])["error"].is_string());
}
