//! Tests of the real binary that need no cluster: exit codes and messages of `gantry check` and of usage errors.

use std::path::Path;
use std::process::{Command, Output};

fn gantry(dir: &Path, arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_gantry"))
        .args(arguments)
        .current_dir(dir)
        .env_clear()
        .env("HOME", dir)
        .output()
        .expect("the binary runs")
}

fn stdout(output: &Output) -> String {
    String::from_utf8(output.stdout.clone()).expect("valid UTF-8")
}

fn stderr(output: &Output) -> String {
    String::from_utf8(output.stderr.clone()).expect("valid UTF-8")
}

fn project(manifest: &str) -> tempfile::TempDir {
    let dir = tempfile::tempdir().expect("temporary directory");
    std::fs::write(dir.path().join("compose.yaml"), manifest).expect("written");
    std::fs::write(dir.path().join("password"), "hunter2").expect("written");
    dir
}

const VALID: &str = "\
name: shop
services:
  web:
    image: web:${TAG:-v1}
    secrets: [password]
    deploy: {replicas: 3}
secrets:
  password: {file: ./password}
";

#[test]
fn valid_manifest_exits_0_with_a_summary() {
    let dir = project(VALID);
    let output = gantry(dir.path(), &["check"]);
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
    assert!(
        stdout(&output).starts_with("shop is valid: 1 service"),
        "{}",
        stdout(&output)
    );
    assert!(stdout(&output).contains("1 secret"), "{}", stdout(&output));
}

#[test]
fn secret_contents_are_redacted() {
    let dir = project(VALID);
    for format in ["json", "yaml"] {
        let output = gantry(dir.path(), &["check", "-f", "compose.yaml", "-o", format]);
        assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
        let text = stdout(&output);
        assert!(text.contains("<7 bytes>"), "{text}");
        // "hunter2" and its base64 encoding.
        assert!(!text.contains("hunter2") && !text.contains("aHVudGVyMg"), "{text}");
        assert!(text.contains("web:v1"), "{text}");
    }
}

#[test]
fn options_and_env_files_apply_to_the_manifest() {
    let dir = project(VALID);
    std::fs::write(dir.path().join("other.env"), "TAG=v7\n").expect("written");
    let arguments = ["check", "-p", "blog", "--env-file", "other.env", "-o", "json"];
    let output = gantry(dir.path(), &arguments);
    assert!(stdout(&output).contains("web:v7"), "{}", stdout(&output));
    assert!(
        stdout(&output).contains("\"namespace\": \"blog\""),
        "{}",
        stdout(&output)
    );
    let output = gantry(dir.path(), &["check", "-p", "blog", "-o", "name"]);
    assert_eq!(stdout(&output), "blog\n");
}

#[test]
fn invalid_manifest_exits_1_with_a_location() {
    let dir = project("services:\n  web:\n    image: web\n    replicas: 3\n    ports: [\"99999:80\"]\n");
    let output = gantry(dir.path(), &["check"]);
    assert_eq!(output.status.code(), Some(1));
    assert_eq!(stdout(&output), "");
    let text = stderr(&output);
    assert!(text.contains("compose.yaml:"), "{text}");
    assert!(text.contains("error"), "{text}");
    let output = gantry(dir.path(), &["check", "-o", "json"]);
    assert_eq!(output.status.code(), Some(1));
    assert!(stdout(&output).contains("\"diagnostics\""), "{}", stdout(&output));
}

#[test]
fn a_problem_that_only_prevents_deployment_is_a_warning_until_then() {
    let dir = project("name: shop\nservices:\n  web:\n    image: web:${TAG}\n");
    let output = gantry(dir.path(), &["check"]);
    assert_eq!(
        stdout(&output),
        "shop is valid Compose, but cannot be deployed: 1 service, 1 network\n"
    );
    let output = gantry(dir.path(), &["check", "-o", "json"]);
    let json: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
    assert_eq!(json["deployable"], false);
    assert_eq!(json["services"]["web"]["container"]["image"], "web:");
    assert_eq!(gantry(dir.path(), &["compose", "config"]).status.code(), Some(0));
    for arguments in [&["check", "--strict"] as &[&str], &["plan"], &["apply"], &["up"]] {
        let output = gantry(dir.path(), arguments);
        let text = stderr(&output);
        assert_eq!(output.status.code(), Some(1), "{arguments:?}: {text}");
        assert!(
            text.contains("error: invalid image reference 'web:'"),
            "{arguments:?}: {text}"
        );
    }
}

#[test]
fn missing_manifest_exits_1_with_a_hint() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let output = gantry(dir.path(), &["check"]);
    assert_eq!(output.status.code(), Some(1));
    assert!(
        stderr(&output).contains("help: specify the manifest with -f FILE"),
        "{}",
        stderr(&output)
    );
    let output = gantry(dir.path(), &["check", "-f", "nowhere.yaml"]);
    assert_eq!(output.status.code(), Some(1));
    assert!(
        stderr(&output).starts_with("error: nowhere.yaml: cannot be read"),
        "{}",
        stderr(&output)
    );
}

#[test]
fn usage_error_exits_2() {
    let dir = tempfile::tempdir().expect("temporary directory");
    for arguments in [
        &["launch"] as &[&str],
        &["ps", "--colour"],
        &["service", "scale", "web"],
        &["service", "update", "web"],
        &["node", "update", "alpha", "--label-add", "=x"],
        &["logs", "web", "--tail", "ten"],
        &["logs", "web", "--since", "yesterday"],
        &["cluster", "token", "create", "boss"],
        &["apply", "--timeout", "5m"],
        &["ps", "-o", "xml"],
        &["exec", "web"],
    ] {
        let output = gantry(dir.path(), arguments);
        assert_eq!(output.status.code(), Some(2), "{arguments:?}: {}", stderr(&output));
        assert!(stderr(&output).contains("error:"), "{arguments:?}");
    }
}

#[test]
fn missing_context_suggests_cluster_init() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let context = dir.path().join("none");
    let output = gantry(dir.path(), &["ps", "--context", context.to_str().expect("text")]);
    assert_eq!(output.status.code(), Some(1));
    assert!(stderr(&output).contains("gantry cluster init"), "{}", stderr(&output));
}

#[test]
fn cluster_init_runs_once_and_saves_an_admin_context() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let data = dir.path().join("data");
    let context = dir.path().join("context");
    let data = data.to_str().expect("text");
    let context = context.to_str().expect("text");
    let arguments = [
        "cluster",
        "init",
        "--data-dir",
        data,
        "--context",
        context,
        "--advertise",
        "127.0.0.1:1",
    ];
    let output = gantry(dir.path(), &arguments);
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
    assert!(
        stdout(&output).contains("gantry agent --join 127.0.0.1:1 --token-file FILE")
            && stdout(&output).contains("GNTRY-1-agent-"),
        "{}",
        stdout(&output)
    );
    let output = gantry(dir.path(), &arguments);
    assert_eq!(output.status.code(), Some(1), "second init must fail");
    let output = gantry(dir.path(), &["cluster", "status", "--context", context]);
    assert_eq!(output.status.code(), Some(1));
    let text = stderr(&output);
    assert!(
        text.starts_with("error: server 127.0.0.1:1: connection refused\nhelp: "),
        "{text}"
    );
}

#[test]
fn completion_scripts_are_generated() {
    let dir = tempfile::tempdir().expect("temporary directory");
    for shell in ["bash", "zsh", "fish"] {
        let output = gantry(dir.path(), &["completion", shell]);
        assert_eq!(output.status.code(), Some(0));
        assert!(stdout(&output).contains("gantry"), "{shell}");
    }
}

const POD: &str = "\
apiVersion: v1
kind: Pod
metadata:
  name: web
spec:
  containers:
    - name: web
      image: web:v1
";

#[test]
fn kubernetes_errors_are_located_in_their_document() {
    let cases = [
        ("image:", "imagee:", "pods.yaml:18:7", "unknown field"),
        ("- name: web", "- name: Web", "pods.yaml:17:7", "RFC 1123 label"),
        ("web:v1", "[web]", "pods.yaml:18:7", "cannot unmarshal"),
        ("apiVersion: v1", "apiVersion: apps/v1", "pods.yaml:11:1", "use v1"),
        ("kind: Pod", "kind: Pod: a", "pods.yaml:12:", "error"),
        ("\n  name: web", "\n  name: first", "pods.yaml:14:3", "more than once"),
    ];
    for (valid, invalid, location, message) in cases {
        let dir = tempfile::tempdir().expect("temporary directory");
        let first = POD.replace("\n  name: web", "\n  name: first");
        let text = format!("{first}---\n---\n{}", POD.replace(valid, invalid));
        std::fs::write(dir.path().join("pods.yaml"), text).expect("written");
        let output = gantry(dir.path(), &["check", "-f", "pods.yaml"]);
        let errors = stderr(&output);
        assert_eq!(output.status.code(), Some(1), "{errors}");
        assert!(
            errors.contains(location) && errors.contains(message),
            "{invalid}: {errors}"
        );
    }
}

#[test]
fn kubernetes_directory_with_a_list_is_valid_despite_warnings() {
    let list = r#"{"apiVersion": "v1", "kind": "List", "items": [
{"apiVersion": "example.com/v1", "kind": "Price", "metadata": {"name": "tea"}},
{"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": "web"}, "spec": {"defaultBackend": {
  "resource": {"kind": "Bucket", "name": "files"}}}}]}"#;
    let dir = tempfile::tempdir().expect("temporary directory");
    let pod = format!("{POD}      image: web:v2\n");
    for (name, text) in [("list.json", list), ("pod.yml", &pod), ("README.md", "{")] {
        std::fs::write(dir.path().join(name), text).expect("written");
    }
    let output = gantry(dir.path(), &["check", "-f", "."]);
    let warnings = stderr(&output);
    assert_eq!(stdout(&output), "the manifests are valid: 3 objects\n", "{warnings}");
    for expected in [
        "list.json:4:3",
        "pod.yml:9:7",
        "spec.defaultBackend.resource is stored, but",
        "Price tea: not checked",
    ] {
        assert!(warnings.contains(expected), "{warnings}");
    }
}

#[test]
fn both_formats_are_read_from_a_pipe() {
    let dir = project(VALID);
    std::fs::write(dir.path().join("pod.yaml"), POD).expect("written");
    for (file, summary) in [
        ("compose.yaml", "shop is valid"),
        ("pod.yaml", "the manifests are valid"),
    ] {
        for pipe in ["-", "/dev/stdin"] {
            let script = format!("cat {file} | \"$0\" check --project-directory . -f {pipe}");
            let mut shell = Command::new("sh");
            shell.args(["-c", &script, env!("CARGO_BIN_EXE_gantry")]);
            let output = shell.current_dir(dir.path()).output().expect("the shell runs");
            assert!(stdout(&output).starts_with(summary), "{script}: {}", stderr(&output));
        }
    }
}

const EXPORT: &str = "\
apiVersion: v1
kind: List
items:
- apiVersion: networking.k8s.io/v1
  kind: Ingress
  metadata: {name: web, namespace: shop, uid: a1, resourceVersion: '7'}
  spec: {ingressClassName: nginx, defaultBackend: {service: {name: web, port: {number: 80}}}}
  status: {loadBalancer: {}}
";

#[test]
fn exported_ingresses_exit_1_unless_they_work_unchanged() {
    let dir = project(VALID);
    std::fs::write(dir.path().join("export.yaml"), EXPORT).expect("written");
    let output = gantry(dir.path(), &["check", "-f", "export.yaml"]);
    let report = stdout(&output);
    assert_eq!(output.status.code(), Some(0), "{report}{}", stderr(&output));
    assert!(report.starts_with("ingress shop/web: works unchanged\n"), "{report}");
    assert!(report.ends_with("unchanged: 1 of 1\n"), "{report}");

    let chart = EXPORT.replace("uid: a1, ", "").replace("nginx", "alb");
    std::fs::write(dir.path().join("chart.yaml"), chart).expect("written");
    let output = gantry(dir.path(), &["check", "--ingresses", "-f", "chart.yaml", "-o", "json"]);
    assert_eq!(output.status.code(), Some(1), "{}", stderr(&output));
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).expect("valid JSON");
    assert_eq!(report["summary"], serde_json::json!({"ingresses": 1, "unchanged": 0}));
    assert_eq!(report["objects"][0]["unchanged"], false);
}
