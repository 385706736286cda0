//! Workloads through kubectl: rollouts, jobs, placement and the statuses of pods. The expectations are those of Kubernetes 1.34, except
//! for the differences in `docs/reference/kubernetes/differences.md`.

use gantry_tests::{CommandOutput, Kubernetes, until};
use serde_json::{Value, json};

/// The arguments that print the name and image of each pod.
const IMAGES: &str = "-o jsonpath={range.items[*]}{.metadata.name}={.spec.containers[0].image},{end}";

/// Runs kubectl with arguments that are separated by spaces.
fn attempt(cluster: &Kubernetes, line: &str) -> CommandOutput {
    cluster.kubectl(&line.split(' ').collect::<Vec<_>>())
}

#[track_caller]
fn kubectl(cluster: &Kubernetes, line: &str) -> String {
    attempt(cluster, line).ok()
}

/// Waits until the output of kubectl contains a text.
fn until_shown(cluster: &Kubernetes, line: &str, text: &str) {
    until(&format!("`kubectl {line}` shows {text:?}"), || {
        match attempt(cluster, line) {
            output if output.out.contains(text) => Ok(()),
            output => Err(output.out + &output.err),
        }
    });
}

/// Applies a workload whose pods sleep. `spec` and `pod` have further fields of its spec and of that of its pods.
fn apply(cluster: &Kubernetes, kind: &str, name: &str, mut spec: Value, mut pod: Value) {
    pod["terminationGracePeriodSeconds"] = json!(0);
    pod["containers"] = json!([{"name": "main", "image": "busybox:1", "command": ["sleep", "999"]}]);
    spec["selector"] = json!({"matchLabels": {"app": name}});
    spec["template"] = json!({"metadata": {"labels": {"app": name}}, "spec": pod});
    let object = json!({"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": name}, "spec": spec});
    let _ = cluster.apply(&object.to_string()).ok();
}

fn apply_job(cluster: &Kubernetes, name: &str, mut spec: Value, policy: &str, script: &str) {
    let containers = json!([{"name": "main", "image": "busybox:1", "command": ["sh", "-c", script]}]);
    let pod = json!({"restartPolicy": policy, "terminationGracePeriodSeconds": 0, "containers": containers});
    spec["template"] = json!({ "spec": pod });
    let job = json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": name}, "spec": spec});
    let _ = cluster.apply(&job.to_string()).ok();
}

#[test]
fn controllers_roll_out_within_their_limits_and_can_be_undone() {
    let Some(cluster) = Kubernetes::start(1) else { return };
    a_stuck_deployment_keeps_its_old_pods(&cluster);
    a_paused_deployment_scales_its_old_template(&cluster);
    a_partition_keeps_the_old_template_for_lower_ordinals(&cluster);
    on_delete_replaces_only_deleted_pods(&cluster);
    another_scheduler_binds_its_pod(&cluster);
}

fn a_stuck_deployment_keeps_its_old_pods(cluster: &Kubernetes) {
    apply(cluster, "Deployment", "web", json!({"replicas": 3}), json!({}));
    cluster.until_rolled_out("deployment/web");
    let names = kubectl(cluster, "get pods -o name");
    assert_eq!(names.lines().count(), 3, "{names}");
    assert_eq!(kubectl(cluster, "get pods -o name --chunk-size=1"), names);
    let unready = json!({"name": "main", "readinessProbe": {"exec": {"command": ["false"]}}});
    let patch = json!({"spec": {"progressDeadlineSeconds": 1, "template": {"spec": {"containers": [unready]}}}});
    kubectl(cluster, &format!("patch deployment web -p {patch}"));
    let error = attempt(cluster, "rollout status deployment/web").fails_with(1);
    assert!(error.contains("exceeded its progress deadline"), "{error}");
    let counts = "get deployment web -o jsonpath=ready={.status.readyReplicas},updated={.status.updatedReplicas}";
    assert_eq!(kubectl(cluster, counts).trim(), "ready=3,updated=1");

    kubectl(cluster, "scale deployment web --replicas=5");
    // 25 % of five pods allow two more, and one that is unavailable.
    until_shown(cluster, counts, "ready=4,updated=3");

    kubectl(
        cluster,
        r#"patch deployment web -p {"spec":{"progressDeadlineSeconds":600}}"#,
    );
    kubectl(cluster, "rollout undo deployment/web");
    cluster.until_rolled_out("deployment/web");
    let history = kubectl(cluster, "rollout history deployment/web");
    let revisions = history.split_whitespace().filter_map(|word| word.parse::<u32>().ok());
    assert_eq!(revisions.collect::<Vec<_>>(), [2, 3], "{history}");
}

fn a_paused_deployment_scales_its_old_template(cluster: &Kubernetes) {
    let images = "get pods -l app=web -o jsonpath=<{.items[*].spec.containers[0].image}>";
    kubectl(cluster, "rollout pause deployment/web");
    kubectl(cluster, "set image deployment/web main=busybox:2");
    kubectl(cluster, "scale deployment web --replicas=2");
    until_shown(cluster, images, "<busybox:1 busybox:1>");
    kubectl(cluster, "rollout resume deployment/web");
    until_shown(cluster, images, "<busybox:2 busybox:2>");

    kubectl(cluster, "delete deployment web --cascade=foreground");
    until_shown(cluster, images, "<>");
}

fn a_partition_keeps_the_old_template_for_lower_ordinals(cluster: &Kubernetes) {
    let strategy = json!({"rollingUpdate": {"partition": 1}});
    let spec = json!({"serviceName": "db", "replicas": 2, "ordinals": {"start": 5}, "updateStrategy": strategy});
    let images = format!("get pods -l app=db {IMAGES}");
    apply(cluster, "StatefulSet", "db", spec, json!({}));
    cluster.until_rolled_out("statefulset/db");
    kubectl(cluster, "set image statefulset/db main=busybox:2");
    cluster.until_rolled_out("statefulset/db");
    kubectl(cluster, "delete pod db-5");
    until_shown(cluster, &images, "db-5=busybox:1,db-6=busybox:2,");

    kubectl(cluster, "rollout undo statefulset/db");
    until_shown(cluster, &images, "db-5=busybox:1,db-6=busybox:1,");
}

fn on_delete_replaces_only_deleted_pods(cluster: &Kubernetes) {
    let spec = json!({"serviceName": "log", "replicas": 2, "updateStrategy": {"type": "OnDelete"}});
    apply(cluster, "StatefulSet", "log", spec, json!({}));
    until_shown(cluster, "get statefulset log", "2/2");
    kubectl(cluster, "set image statefulset/log main=busybox:2");
    kubectl(cluster, "delete pod log-0");
    let images = format!("get pods -l app=log {IMAGES}");
    until_shown(cluster, &images, "log-0=busybox:2,log-1=busybox:1,");
    kubectl(cluster, "set image pod/log-1 main=busybox:2");
    let restarts = "get pod log-1 -o jsonpath=restarts={.status.containerStatuses[0].restartCount}";
    until_shown(cluster, restarts, "restarts=1");
}

fn another_scheduler_binds_its_pod(cluster: &Kubernetes) {
    let template = json!({"schedulerName": "other"});
    apply(cluster, "StatefulSet", "own", json!({"serviceName": "own"}), template);
    until_shown(cluster, "get pod own-0", "Pending");
    let slices = kubectl(cluster, "get --raw /apis/resource.k8s.io/v1/resourceslices");
    assert!(slices.contains("ResourceSliceList"), "{slices}");
    let node = kubectl(cluster, "get nodes -o jsonpath={.items[0].metadata.name}");
    let target = json!({"name": node.trim()});
    let binding = json!({"apiVersion": "v1", "kind": "Binding", "metadata": {"name": "own-0"}, "target": target});
    let _ = cluster
        .run("kubectl", &["create", "-f", "-"], &binding.to_string())
        .ok();
    cluster.until_rolled_out("statefulset/own");
}

#[test]
fn jobs_end_and_pods_say_why_they_do_not_run() {
    let Some(cluster) = Kubernetes::start(1) else { return };
    let indexed = json!({"completions": 3, "parallelism": 2, "completionMode": "Indexed"});
    let checks_index = r#"test "$(hostname)" = "parts-$JOB_COMPLETION_INDEX""#;
    apply_job(&cluster, "parts", indexed, "Never", checks_index);
    apply_job(&cluster, "broken", json!({"backoffLimit": 2}), "OnFailure", "false");
    apply_job(
        &cluster,
        "slow",
        json!({"activeDeadlineSeconds": 1}),
        "Never",
        "sleep 999",
    );
    let probe = json!({"tcpSocket": {"port": 81}, "periodSeconds": 1});
    let unready = json!({"spec": {"containers": [{"name": "unready", "readinessProbe": probe}]}});
    for line in [
        "create cronjob report --image=busybox:1 --schedule=@yearly -- true",
        "create job manual --from=cronjob/report",
        "run crashing --image=busybox:1 -- false",
        r#"run ends --image=busybox:1 --restart=Never --overrides={"spec":{"securityContext":{"runAsUser":1000}}} -- busybox dd if=/etc/hosts of=/dev/termination-log"#,
        "run missing --image=busybox:1 --command -- /missing",
        &format!("run unready --image=busybox:1 --override-type=strategic --overrides={unready} -- sleep 999"),
        "run unpulled --image=127.0.0.1:1/app:1",
        r#"run unplaced --image=busybox:1 --overrides={"spec":{"nodeSelector":{"disk":"ssd"}}} -- sleep 999"#,
    ] {
        kubectl(&cluster, line);
    }

    let outcome = "-o jsonpath={.status.conditions[1].reason},failed={.status.failed},{.status.completedIndexes}";
    for (job, expected) in [
        ("parts", "CompletionsReached,failed=,0-2"),
        ("manual", "CompletionsReached,failed=,"),
        ("broken", "BackoffLimitExceeded,failed=1,"),
        ("slow", "DeadlineExceeded,failed=1,"),
    ] {
        until_shown(&cluster, &format!("get job {job} {outcome}"), expected);
    }
    until_shown(
        &cluster,
        "get pod ends -o jsonpath={..terminated.message}",
        "# Kubernetes-managed hosts file.",
    );
    until_shown(&cluster, "get pod crashing", "CrashLoopBackOff");
    until_shown(&cluster, "get pod unpulled", "ImagePullBackOff");
    until_shown(&cluster, "get pod missing", "RunContainerError");
    for (pod, reason) in [
        ("crashing", "BackOff"),
        ("missing", "Failed"),
        ("unpulled", "Failed"),
        ("unready", "Unhealthy"),
    ] {
        let selector = format!("--field-selector=involvedObject.name={pod},reason={reason}");
        until_shown(&cluster, &format!("get events {selector}"), "Warning");
    }
    until_shown(&cluster, "describe pod unplaced", "FailedScheduling");
    kubectl(&cluster, "label node h2 disk=ssd");
    kubectl(&cluster, "wait --for=condition=Ready pod/unplaced");
}

#[test]
fn pods_follow_affinities_and_leave_a_drained_node() {
    let Some(cluster) = Kubernetes::start(2) else { return };
    let term = json!({"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": "apart"}}});
    let apart = json!({"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}});
    let spec = json!({"replicas": 2, "strategy": {"rollingUpdate": {"maxUnavailable": 1}}});
    apply(&cluster, "Deployment", "apart", spec, apart);
    apply(&cluster, "DaemonSet", "agent", json!({}), json!({}));
    cluster.until_rolled_out("deployment/apart");
    cluster.until_rolled_out("daemonset/agent");

    // No third node has room for a surge.
    kubectl(&cluster, "set image deployment/apart main=busybox:2");
    cluster.until_rolled_out("deployment/apart");

    kubectl(&cluster, "drain h3 --ignore-daemonsets");
    let on_drained = "get pods --field-selector=spec.nodeName=h3 -o jsonpath={.items[*].metadata.labels.app}";
    assert_eq!(kubectl(&cluster, on_drained).trim(), "agent");
    until_shown(&cluster, "get pods -l app=apart", "Pending");
    kubectl(&cluster, "uncordon h3");
    cluster.until_rolled_out("deployment/apart");
}

#[test]
fn the_budget_of_a_job_holds_after_a_restore() {
    let Some(cluster) = Kubernetes::start(1) else { return };
    cluster.import_busybox(&["busybox:1"]);
    apply_job(&cluster, "export", json!({}), "Never", "sleep 999");
    kubectl(
        &cluster,
        "create pdb export --selector job-name=export --min-available 1",
    );
    until_shown(&cluster, "get pdb export -o jsonpath={.status.currentHealthy}", "1");
    let pods = "get pods -o jsonpath={.items[*].status.containerStatuses[*].containerID}";
    let before = kubectl(&cluster, pods);
    let backup = cluster.back_up();
    kubectl(&cluster, "delete pdb export");

    cluster.restore(&backup);
    cluster.until_nodes_ready(1);
    until_shown(&cluster, "get pdb export -o jsonpath={.status.currentHealthy}", "1");
    let drain = cluster
        .gantry(&["node", "drain", "h2", "--timeout", "3s"])
        .fails_with(1);
    assert!(drain.contains("disruption budget export"), "{drain}");
    assert_eq!(kubectl(&cluster, pods), before);
}
