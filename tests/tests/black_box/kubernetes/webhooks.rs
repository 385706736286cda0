//! A custom resource, and admission webhooks that the server calls by URL.

use gantry_tests::{CommandOutput, Kubernetes, until};
use serde_json::{Value, json};

/// Makes the certificates, all for the same key: a root, a chain from it, and two that are their own CA.
const CERTIFICATES: &str = "
openssl ecparam -name prime256v1 -genkey -noout -out key.pem
issue() {
    printf 'basicConstraints=CA:%s\nsubjectAltName=IP:127.0.0.1\n' $2 >extensions
    openssl req -new -key key.pem -subj /CN=$1 | openssl x509 -req -extfile extensions -days $3 $4 -out $1.pem
}
issue root TRUE 1 '-key key.pem'
issue intermediate TRUE 1 '-CA root.pem -CAkey key.pem'
issue chain FALSE 1 '-CA intermediate.pem -CAkey key.pem'
cat intermediate.pem >>chain.pem
issue own TRUE 1 '-key key.pem'
issue expired TRUE -1 '-key key.pem'
";

/// Starts a cluster with the type `Backup`, and the webhooks next to its server.
fn start(agents: usize) -> Option<Kubernetes> {
    let cluster = Kubernetes::start(agents)?;
    let _ = cluster
        .gantry(&["cluster", "update", "--allow-address", "127.0.0.1"])
        .ok();
    let _ = cluster.run("sh", &["-ec", CERTIFICATES], "").ok();
    let _ = cluster.manifest("webhooks.py", include_str!("webhooks.py"));
    let dir = cluster.dir().display();
    let line = format!("cd {dir} && exec /usr/bin/python3 webhooks.py 8441:chain 8442:own 8443:expired");
    let _ = cluster.lab.spawn("h1", "webhooks.log", &["sh", "-c", &line]);
    let _ = cluster.apply(include_str!("backups.yaml")).ok();
    until_exists(&cluster, "listening");
    Some(cluster)
}

fn until_exists(cluster: &Kubernetes, file: &str) {
    until(&format!("the webhooks create the file `{file}`"), || {
        std::fs::metadata(cluster.dir().join(file)).map_err(|error| error.to_string())
    });
}

/// Returns a webhook for every creation. `address` is a port and a path, and `trusted` the name of a certificate.
fn webhook(cluster: &Kubernetes, name: &str, address: &str, trusted: &str) -> Value {
    let bundle = cluster.run("base64", &["-w0", &format!("{trusted}.pem")], "").ok();
    json!({
        "name": format!("{name}.example.com"),
        "admissionReviewVersions": ["v1"],
        "sideEffects": "None",
        "rules": [{"operations": ["CREATE"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": ["*/*"]}],
        "clientConfig": {"url": format!("https://127.0.0.1:{address}"), "caBundle": bundle.trim()},
    })
}

/// Sets the `Mutating` or `Validating` webhooks.
fn configure(cluster: &Kubernetes, kind: &str, webhooks: &[Value]) {
    let configuration = json!({
        "apiVersion": "admissionregistration.k8s.io/v1",
        "kind": format!("{kind}WebhookConfiguration"),
        "metadata": {"name": "test"},
        "webhooks": webhooks,
    });
    let _ = cluster.apply(&configuration.to_string()).ok();
}

/// Creates a `Backup`, and prints it as JSON.
pub fn create_backup(cluster: &Kubernetes, name: &str, spec: &Value) -> CommandOutput {
    let backup = json!({"apiVersion": "example.com/v1", "kind": "Backup", "metadata": {"name": name}, "spec": spec});
    cluster.run("kubectl", &["create", "-o", "json", "-f", "-"], &backup.to_string())
}

#[track_caller]
pub fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "expected {part:?} in: {text}");
}

#[test]
fn webhooks_patch_and_deny_custom_resources_tokens_and_evictions() {
    let Some(cluster) = start(1) else { return };
    let kubectl = |line: &str| cluster.kubectl(&line.split(' ').collect::<Vec<_>>());
    let mut first = webhook(&cluster, "a", "8441/append/a", "root");
    first["reinvocationPolicy"] = "IfNeeded".into();
    let second = webhook(&cluster, "b", "8442/append/b", "own");
    configure(&cluster, "Mutating", &[first, second]);
    let validating = webhook(&cluster, "c", "8441/validate", "root");
    configure(&cluster, "Validating", &[validating]);

    let created = create_backup(&cluster, "daily", &json!({})).ok();
    assert_contains(&created, r#""calls": "aba""#);
    assert_contains(&created, r#""keep": 7"#);
    let refusal = create_backup(&cluster, "denied", &json!({})).fails_with(1);
    assert_contains(&refusal, "denied the request: saw aba");
    let refusal = create_backup(&cluster, "long", &json!({"keep": 31})).fails_with(1);
    assert_contains(&refusal, "keeps too many");
    assert_eq!(kubectl("get backups -o name").ok().trim(), "backup.example.com/daily");

    assert_contains(&kubectl("create token default -o json").ok(), r#""calls": "aba""#);
    let _ = kubectl("run evicted --image=busybox:1 -- sh -c true").ok();
    let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "evicted"}});
    let path = "/api/v1/namespaces/default/pods/evicted/eviction";
    let arguments = ["create", "--raw", path, "-f", "-"];
    let _ = cluster.run("kubectl", &arguments, &eviction.to_string()).ok();
    let _ = kubectl("wait --for=delete pod/evicted").ok();

    let file = cluster.dir().join("root.pem").display().to_string();
    let _ = cluster
        .gantry(&["-n", "default", "config", "create", "native", &file])
        .ok();
    assert_contains(&kubectl("get configmap native -o json").ok(), r#""calls": "aba""#);
}

#[test]
fn a_webhook_injects_a_sidecar_into_the_pods_of_a_deployment() {
    let Some(cluster) = start(1) else { return };
    let kubectl = |line: &str| cluster.kubectl(&line.split(' ').collect::<Vec<_>>());
    configure(&cluster, "Mutating", &[webhook(&cluster, "a", "8441/inject", "root")]);
    let _ = kubectl("create deployment web --image=busybox:1 -- sleep 600").ok();
    let _ = kubectl("rollout status deployment/web").ok();
    let exec = [
        "exec",
        "deployment/web",
        "-c",
        "sidecar",
        "--",
        "sh",
        "-c",
        "echo $CREATOR",
    ];
    let creator = cluster.kubectl(&exec).ok();
    assert_eq!(
        creator.trim(),
        "system:serviceaccount:kube-system:replicaset-controller"
    );
    let names = kubectl("get deployment web -o jsonpath={.spec.template.spec.containers[*].name}").ok();
    assert_eq!(names.trim(), "busybox");
}

#[test]
fn the_url_of_a_webhook_needs_an_allowed_address() {
    let Some(cluster) = start(0) else { return };
    configure(
        &cluster,
        "Validating",
        &[webhook(&cluster, "a", "8441/validate", "root")],
    );
    let _ = create_backup(&cluster, "daily", &json!({})).ok();
    let _ = cluster
        .gantry(&["cluster", "update", "--disallow-address", "127.0.0.1"])
        .ok();
    let refusal = create_backup(&cluster, "weekly", &json!({})).fails_with(1);
    assert_contains(&refusal, "gantry cluster update --allow-address 127.0.0.1:8441");
}

#[test]
fn a_webhook_that_is_untrusted_or_hangs_fails_only_its_own_requests() {
    let Some(cluster) = start(0) else { return };
    let create = |name: &str| create_backup(&cluster, name, &json!({}));
    for (address, trusted, why) in [("8441", "own", "UnknownIssuer"), ("8443", "expired", "Expired")] {
        configure(&cluster, "Validating", &[webhook(&cluster, "a", address, trusted)]);
        assert_contains(&create("daily").fails_with(1), why);
    }

    let mut hook = webhook(&cluster, "a", "8441/validate", "root");
    hook["timeoutSeconds"] = 30.into();
    configure(&cluster, "Validating", &[hook.clone()]);
    let arguments = ["create", "configmap", "hanging"];
    let mut hanging = cluster.client("kubectl", &arguments).spawn().unwrap();
    until_exists(&cluster, "hanging");
    let _ = create("daily").ok();
    assert_eq!(hanging.try_wait().unwrap(), None);

    hook["timeoutSeconds"] = 1.into();
    configure(&cluster, "Validating", &[hook.clone()]);
    assert_contains(&create("hanging").fails_with(1), "context deadline exceeded");
    hook["failurePolicy"] = "Ignore".into();
    configure(&cluster, "Validating", &[hook]);
    let _ = create("hanging").ok();

    drop(cluster);
    hanging.wait().unwrap();
}
