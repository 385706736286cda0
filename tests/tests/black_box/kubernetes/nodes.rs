//! Nodes that are created and deleted with kubectl, or that have no pods.

use gantry_tests::{ClusterSpec, Kubernetes, until};
use serde_json::Value;

const SUBMITTED: &str = "
apiVersion: v1
kind: Node
metadata: {name: h1, labels: {rack: a}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{name: main, image: 'busybox:1', command: [sleep, '600']}]
";

#[test]
fn a_deleted_node_that_is_down_remains_while_its_pod_could_run_twice() {
    let shape = ClusterSpec {
        servers: 1,
        agents: 1,
        lease_s: 10,
    };
    let Some(cluster) = Kubernetes::start_as(shape) else {
        return;
    };
    cluster.import_busybox(&["busybox:1"]);
    let _ = cluster.apply(SUBMITTED).ok();
    cluster.until_rolled_out("statefulset/db");

    cluster.start_agent_with("h1", &["--provider-id", "example:///machine-1"]);
    let is_adopted = |node: &Value| node["spec"]["podCIDR"].is_string() && node["metadata"]["labels"]["rack"] == "a";
    let _ = cluster.until_get("h1 has the submitted label", &["node", "h1"], is_adopted);
    assert!(
        cluster
            .gantry(&["node", "inspect", "h1"])
            .out
            .contains("example:///machine-1")
    );

    for node in ["h1", "h2"] {
        cluster.process("agent", node).kill();
    }
    for node in ["node/h1", "node/h2"] {
        let _ = cluster
            .kubectl(&["wait", node, "--for=condition=Ready=Unknown", "--timeout=60s"])
            .ok();
    }
    let deletion = cluster.kubectl(&["delete", "node", "h2", "--wait=false"]);
    assert!(deletion.err.contains("could run twice"), "{}", deletion.err);
    // The pass that removes the empty node has seen both deletions.
    let _ = cluster.kubectl(&["delete", "node", "h1"]).ok();
    let pod = cluster.get(&["pod", "db-0"]).expect("the pod remains");
    assert_eq!(pod["spec"]["nodeName"], "h2");
    assert!(cluster.get(&["node", "h2"]).is_ok());
}

const WEB: &str = "
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  nodeName: h2
  containers: [{name: main, image: 'busybox:1', command: [httpd, -f, -h, /etc]}]
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{port: 80}]}
";

#[test]
fn a_node_without_pods_reaches_cluster_ips_unless_a_policy_forbids_it() {
    let Some(cluster) = Kubernetes::start(2) else { return };
    let address = |service| {
        cluster
            .kubectl(&["get", "service", service, "-ojsonpath={.spec.clusterIP}"])
            .ok()
    };
    let until_response = |url: &str, expected: &str| {
        until(url, || {
            let page = cluster.lab.exec("h3", &["curl", "-sSkm2", "--noproxy", "*", url]);
            (page.out.trim() == expected).then_some(()).ok_or(page.out + &page.err)
        });
    };
    until_response(&format!("https://{}/livez", address("kubernetes")), "ok");
    let _ = cluster.apply(WEB).ok();
    let web = format!("http://{}/hostname", address("web"));
    until_response(&web, "web");
    let deny = "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {name: deny}\nspec: {podSelector: {}}";
    let _ = cluster.apply(deny).ok();
    until_response(&web, "");
}

/// The first index completes, and the second keeps running.
const JOB: &str = "
apiVersion: batch/v1
kind: Job
metadata: {name: steps}
spec:
  completions: 2
  completionMode: Indexed
  template:
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 1
      containers: [{name: main, image: 'busybox:1', command: [sh, -c, 'sleep ${JOB_COMPLETION_INDEX}000']}]
";

const HOST_PATH: &str = "
apiVersion: v1
kind: Pod
metadata: {name: writer}
spec:
  terminationGracePeriodSeconds: 1
  volumes: [{name: host, hostPath: {path: /srv}}]
  containers: [{name: main, image: 'busybox:1', command: [sleep, '600'], volumeMounts: [{name: host, mountPath: /host}]}]
";

#[test]
fn a_job_repeats_nothing_that_it_has_done_on_a_deleted_node() {
    let Some(cluster) = Kubernetes::start(1) else { return };
    let _ = cluster.apply(JOB).ok();
    let is_halfway = |job: &Value| job["status"]["succeeded"] == 1 && job["status"]["ready"] == 1;
    let _ = cluster.until_get("the second index runs", &["job", "steps"], is_halfway);
    let budget = [
        "create",
        "pdb",
        "steps",
        "--selector=job-name=steps",
        "--max-unavailable=0",
    ];
    let _ = cluster.kubectl(&budget).ok();
    let error = cluster.kubectl(&["delete", "node", "h2", "--timeout=3s"]).fails_with(1);
    assert!(
        error.contains("its disruption budget") && error.contains("allows 0 of 1"),
        "{error}"
    );
    let _ = cluster.kubectl(&["delete", "pdb", "steps"]).ok();
    let _ = cluster
        .kubectl(&["wait", "node/h2", "--for=delete", "--timeout=60s"])
        .ok();
    let job = cluster.get(&["job", "steps"]).expect("the job exists");
    assert_eq!(job["status"]["completedIndexes"], "0", "{job}");
    assert_eq!(job["status"]["failed"], 1, "{job}");
    let pods = cluster.kubectl(&["get", "pods", "-oname"]).ok();
    assert!(!pods.contains("steps-0"), "{pods}");

    cluster.start_agent("h1");
    let _ = cluster.until_get("h1 has joined", &["node", "h1"], |_| true);
    cluster.import_busybox(&["busybox:1"]);
    let _ = cluster.apply(HOST_PATH).ok();
    let _ = cluster
        .kubectl(&["wait", "pod/writer", "--for=condition=Ready", "--timeout=60s"])
        .ok();
    // A host path that no pod needs any more does not keep its node.
    let _ = cluster.kubectl(&["delete", "node", "h1", "--timeout=60s"]).ok();
}

#[test]
fn a_job_succeeds_while_a_drain_waits_for_it() {
    let Some(cluster) = Kubernetes::start(1) else { return };
    let job = JOB.replace("completions: 2", "completions: 1\n  backoffLimit: 0");
    let job = job.replace(
        "sleep ${JOB_COMPLETION_INDEX}000",
        "until [ -e /done ]; do sleep 0.1; done; sleep 1; echo done",
    );
    let _ = cluster.apply(&job).ok();
    let _ = cluster.until_get("it runs", &["job", "steps"], |job| job["status"]["ready"] == 1);
    let _ = cluster
        .kubectl(&[
            "create",
            "pdb",
            "steps",
            "--selector=job-name=steps",
            "--min-available=1",
        ])
        .ok();
    let drain = cluster.gantry(&["node", "drain", "h2", "--timeout", "1s"]);
    assert!(drain.err.contains("its disruption budget"), "{drain:?}");
    // The container may exit before the command's status is read.
    let _ = cluster.kubectl(&["exec", "job/steps", "--", "touch", "/done"]);
    let job = cluster.until_get("it has ended", &["job", "steps"], |job| job["status"]["succeeded"] == 1);
    assert_eq!(job["status"]["failed"], Value::Null, "{job}");
    assert_eq!(cluster.kubectl(&["logs", "job/steps"]).ok().trim(), "done");
}
