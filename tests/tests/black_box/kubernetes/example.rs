//! The application in `deploy/examples/web-redis`, deployed with Helm and with kustomize.

use std::path::{Path, PathBuf};
use std::process::Command;

use gantry_tests::{CommandOutput, Kubernetes, until, workspace_program};
use serde_json::Value;

const KUSTOMIZATION: &str = "\
resources: [redis.yaml, web.yaml]
namePrefix: staging-
images: [{ name: web-redis, newTag: v2 }]
replicas: [{ name: web, count: 1 }]
configMapGenerator: [{ name: settings, literals: [REPLICA=NAME] }]
patches:
  - patch: |
      apiVersion: apps/v1
      kind: Deployment
      metadata: { name: web }
      spec:
        template:
          spec:
            containers:
              - name: web
                env: [{ name: REDIS_HOST, value: staging-redis }]
                envFrom: [{ configMapRef: { name: settings } }]
";

fn example() -> PathBuf {
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo runs the tests");
    Path::new(&package).join("../deploy/examples/web-redis")
}

/// Starts a cluster with the example's images.
fn start() -> Option<Kubernetes> {
    let program = workspace_program("web-redis");
    let cluster = Kubernetes::start(1)?;
    let images = cluster.dir().join("images");
    let built = Command::new(example().join("build-images"))
        .args([&images, &program])
        .output();
    let _ = CommandOutput::of(&built.expect("the script runs")).ok();
    let mut import = cluster.lab.command("h1");
    import.arg(images.join("import")).arg(gantry_tests::binary());
    let imported = import.env("GANTRY_CONTEXT", cluster.context()).output();
    let _ = CommandOutput::of(&imported.expect("the script runs")).ok();
    Some(cluster)
}

/// Visits the page until a pod responds whose field has this value, and returns the number of visits.
fn visit(cluster: &Kubernetes, port: u16, (field, value): (&str, &str)) -> u64 {
    until(&format!("the page has the {field} {value}"), || {
        let url = format!("http://10.77.0.2:{port}/");
        let output = cluster.run("curl", &["-sS", "-m", "2", &url], "");
        let page: Value = serde_json::from_str(&output.out).unwrap_or_default();
        let hits = page["hits"]
            .as_u64()
            .filter(|_| page[field] == value && page["node"] == "h2");
        hits.ok_or(output.out + &output.err)
    })
}

fn without_warnings(output: CommandOutput) -> String {
    assert!(!output.err.to_lowercase().contains("warn"), "{}", output.err);
    output.ok()
}

#[test]
fn helm_installs_tests_upgrades_rolls_back_and_uninstalls_the_chart() {
    let Some(cluster) = start() else { return };
    use_chart(&cluster);
}

#[test]
fn the_chart_runs_unchanged_in_an_isolated_namespace() {
    let Some(cluster) = start() else { return };
    let isolate = [
        "namespace",
        "update",
        "shop",
        "--isolated",
        "--add-node",
        "*",
        "--add-port",
        "30081",
    ];
    let _ = cluster.gantry(&isolate).ok();
    use_chart(&cluster);
}

fn use_chart(cluster: &Kubernetes) {
    let chart = example().join("chart").to_string_lossy().into_owned();
    let helm = |arguments: &[&str]| cluster.helm(&[arguments, &["-n", "shop", "--timeout", "60s"]].concat());
    let has_snapshot = || {
        let info = [
            "exec",
            "-n",
            "shop",
            "one-redis-0",
            "--",
            "redis-cli",
            "info",
            "commandstats",
        ];
        cluster.kubectl(&info).ok().contains("cmdstat_save:calls=1")
    };

    without_warnings(helm(&["install", "one", &chart, "--create-namespace", "--wait"]));
    let first = visit(cluster, 30081, ("version", "v1"));
    assert!(helm(&["test", "one"]).ok().contains("Succeeded"));
    assert!(!has_snapshot());

    without_warnings(helm(&["upgrade", "one", &chart, "--set", "web.version=v2", "--wait"]));
    assert!(has_snapshot(), "the hook has not run exactly once");
    let second = visit(cluster, 30081, ("version", "v2"));

    without_warnings(helm(&["rollback", "one", "1", "--wait"]));
    let third = visit(cluster, 30081, ("version", "v1"));
    assert!(first < second && second < third, "Redis lost its data");

    without_warnings(helm(&["uninstall", "one", "--wait"]));
    // As in Kubernetes, the pod of the test and the claim of the StatefulSet remain.
    let kinds = ["all,secrets,persistentvolumeclaims", "-n", "shop"];
    cluster.until_get("the release is removed", &kinds, |list| {
        let items = list["items"].as_array().into_iter().flatten();
        items
            .filter_map(|item| item["metadata"]["name"].as_str())
            .eq(["one-test", "data-one-redis-0"])
    });
}

#[test]
fn kustomize_overlay_rolls_out_a_generated_config_map() {
    let Some(cluster) = start() else { return };
    for name in ["redis.yaml", "web.yaml"] {
        let copied = std::fs::copy(example().join("kubernetes").join(name), cluster.dir().join(name));
        copied.expect("the manifest can be copied");
    }
    for name in ["blue", "green"] {
        let _ = cluster.manifest("kustomization.yaml", &KUSTOMIZATION.replace("NAME", name));
        let manifests = cluster.run("kustomize", &["build", "."], "").ok();
        without_warnings(cluster.apply(&manifests));
        cluster.until_rolled_out("deployment/staging-web");
        visit(&cluster, 30080, ("replica", name));
    }
    assert!(visit(&cluster, 30080, ("version", "v2")) >= 3);
    assert_eq!(cluster.kubectl(&["diff", "-k", "."]).ok(), "");
}
