//! `gantry kubeconfig` gives kubectl the credentials and the permissions of its caller.

use gantry_tests::{CommandOutput, Kubernetes};

#[test]
fn kubeconfig_has_the_certificate_of_the_context_or_the_token_of_the_environment() {
    let Some(cluster) = Kubernetes::start(0) else { return };
    let _ = cluster.kubectl(&["create", "namespace", "shop"]).ok();
    let _ = cluster.kubectl(&["create", "configmap", "prices", "-n", "shop"]).ok();
    let _ = cluster
        .gantry(&["user", "add", "ada", "--role", "view", "-n", "shop"])
        .ok();

    let token = cluster.gantry(&["user", "token", "ada"]).ok();
    let mut command = cluster.command("h1", &["kubeconfig", "-n", "shop"]);
    let output = command.env("GANTRY_ACCESS_TOKEN", token.trim()).output();
    let kubeconfig = CommandOutput::of(&output.expect("gantry runs")).ok();
    assert!(!kubeconfig.contains("client-key"), "{kubeconfig}");

    let path = cluster.manifest("ada.kubeconfig", &kubeconfig);
    let as_ada = |verb: &str| cluster.kubectl(&["--kubeconfig", &path, verb, "configmap", "prices"]);
    assert!(as_ada("get").ok().contains("prices"));
    let refusal = as_ada("delete").fails_with(1);
    assert!(refusal.contains("Forbidden") && refusal.contains("ada"), "{refusal}");
}
