//! A pod calls the API with the token of its service account.

use gantry_tests::Kubernetes;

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
    let _ = kubectl("create rolebinding view --clusterrole=view --serviceaccount=default:default").ok();
    assert_eq!(inside("/kubectl get pods -o name").ok().trim(), "pod/client");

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
