//! The features of Kubernetes 1.35 and later: each works, or `gantry check` and the server both refuse it.

use gantry_tests::Kubernetes;

const OBJECTS: &str = include_str!("versions.yaml");

#[test]
fn newer_features_work_or_are_refused_offline_and_by_the_server() {
    let Some(cluster) = Kubernetes::start(1) else { return };
    for object in OBJECTS.split("---\n") {
        check_agrees_with_the_server(&cluster, object);
    }
    absent_apis_are_reported(&cluster);
    a_chart_can_require_the_version(&cluster);

    cluster.until_get("the pod has ended", &["pod/mail"], |pod| {
        pod["status"]["phase"] == "Succeeded"
    });
    let log = cluster.kubectl(&["logs", "mail", "-c", "main"]).ok();
    assert_eq!(log.trim(), "relay.example.com unset mail.example.com mail.example.com");
    cluster.until_get("the pod names the missing key", &["pod/unconfigured"], |pod| {
        let waiting = &pod["status"]["containerStatuses"][0]["state"]["waiting"];
        waiting["reason"] == "CreateContainerConfigError" && waiting["message"].to_string().contains("key RELAY")
    });
    cluster.until_get("the job has succeeded", &["job/retried"], |job| {
        job["status"]["succeeded"] == 1
    });
    let pod = cluster.until_get("the pod has failed", &["pod/repeated"], |pod| {
        pod["status"]["phase"] == "Failed"
    });
    let status = &pod["status"]["containerStatuses"][0];
    assert_eq!(status["restartCount"], 1, "{status}");
    assert_eq!(status["state"]["terminated"]["exitCode"], 3, "{status}");
}

/// Creates an object, unless its comment states that it is refused.
fn check_agrees_with_the_server(cluster: &Kubernetes, object: &str) {
    let path = cluster.manifest("object.yaml", object);
    let offline = cluster.gantry(&["check", "--strict", "-f", &path]);
    let online = cluster.kubectl(&["apply", "--warnings-as-errors", "-f", &path]);
    let refusal = object.lines().find_map(|line| line.strip_prefix("# refused: "));
    for output in [offline, online] {
        assert_eq!(output.code, i32::from(refusal.is_some()), "{object}{}", output.err);
        let parts = refusal.unwrap_or_default().split(": ");
        for part in parts.filter(|part| !["Forbidden", "Unsupported value"].contains(part)) {
            assert!(output.err.contains(part), "{object}{}", output.err);
        }
    }
}

fn absent_apis_are_reported(cluster: &Kubernetes) {
    for (version, kind) in [
        ("admissionregistration.k8s.io/v1", "MutatingAdmissionPolicy"),
        ("resource.k8s.io/v1", "ResourceClaim"),
    ] {
        let object = format!("apiVersion: {version}\nkind: {kind}\nmetadata: {{name: a}}\n");
        let path = cluster.manifest("object.yaml", &object);
        let error = cluster.gantry(&["check", "-f", &path]).fails_with(1);
        assert!(error.contains("Gantry does not serve this kind"), "{error}");
        let error = cluster.apply(&object).fails_with(1);
        assert!(error.contains("no matches for kind"), "{error}");
    }
    // Clients choose by discovery, which offers the version of Kubernetes 1.36.
    let versions = cluster.kubectl(&["api-versions"]).ok();
    let metrics = versions.lines().filter(|line| line.starts_with("metrics.k8s.io/"));
    assert_eq!(Vec::from_iter(metrics), ["metrics.k8s.io/v1beta1"]);
}

fn a_chart_can_require_the_version(cluster: &Kubernetes) {
    let chart = cluster.dir().join("chart");
    std::fs::create_dir(&chart).expect("created");
    let description = "apiVersion: v2\nname: recent\nversion: 1.0.0\nkubeVersion: '>=1.36.0'\n";
    std::fs::write(chart.join("Chart.yaml"), description).expect("written");
    let _ = cluster.helm(&["install", "recent", &chart.to_string_lossy()]).ok();
}
