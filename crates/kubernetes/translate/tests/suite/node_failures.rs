//! Nodes that are unreachable, removed or tainted.

use gantry_kube_objects::Json;
use gantry_kube_translate::{DeleteOptions, Propagation, leases, nodes};
use gantry_model::object::Replica;
use gantry_model::volume_copy::{CopyKind, Lineage, VolumeCopy};
use gantry_model::{DurationMs, Timestamp};

use crate::cluster::{Cluster, assert_refused, condition};

const LEASED: &str =
    "tolerations: [{key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 0}]";
const MOUNT: &str = "containers: [{name: main, volumeMounts: [{name: data, mountPath: /data}]}]";
const VOLUME: &str = "volumes: [{name: data, persistentVolumeClaim: {claimName: data-a-0}}]";
const CLAIM: &str = "PersistentVolumeClaim/data-a-0";
const TEMPLATES: &str = "volumeClaimTemplates: [{metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}]";

/// Returns a cluster of two nodes with one pod, and the node of that pod.
fn with_pod(object: &str, yaml: &str) -> (Cluster, String) {
    let mut cluster = Cluster::with_nodes(2);
    cluster.apply(CLAIM, "{}");
    cluster.apply(object, yaml);
    assert_eq!(cluster.pods(), "1 v1 Ready");
    let node = cluster.list("Pod")[0].text("spec.nodeName").to_string();
    (cluster, node)
}

/// Returns whether the deletion of a node completes, `seconds` after its lease has expired.
fn may_remove(cluster: &Cluster, node: &str, seconds: u64) -> bool {
    let state = cluster.state();
    let node = state.node_named(node).expect("the node exists");
    state
        .replicas_on(node.id)
        .all(|replica| gantry_reconcile::may_abandon(state, node, replica, DurationMs::secs(seconds)))
}

fn running(cluster: &Cluster) -> usize {
    cluster
        .state()
        .replicas()
        .filter(|replica| replica.holds_resources())
        .count()
}

/// Differs: Kubernetes evicts the pods after 300 seconds.
#[test]
fn a_pod_that_must_not_run_twice_waits_for_its_node_and_continues() {
    for (object, yaml) in [
        ("Job/a", "{}"),
        ("StatefulSet/a", "{}"),
        ("Pod/a", "{}"),
        ("Pod/a", "spec: {restartPolicy: Never}"),
    ] {
        let (mut cluster, node) = with_pod(object, yaml);
        let ids = |cluster: &Cluster| Vec::from_iter(cluster.state().replicas().map(|replica| replica.id));
        let before = ids(&cluster);
        assert!(
            !cluster.state().services().any(|service| service.spec.is_leased()),
            "{object}"
        );
        cluster.disconnect(&node);
        cluster.skip(3600);
        let pod = cluster.list("Pod").remove(0);
        assert!(pod.text("status.message").contains("is not replaced"), "{pod}");
        cluster.reconnect(&node);
        assert_eq!(
            (cluster.pods().as_str(), ids(&cluster)),
            ("1 v1 Ready", before),
            "{object}"
        );
    }
}

/// Differs: Kubernetes waits for 300 seconds.
#[test]
fn the_pod_of_a_deployment_is_replaced_when_its_node_is_down() {
    let (mut cluster, node) = with_pod("Deployment/a", "{}");
    cluster.disconnect(&node);
    assert_eq!(cluster.pods(), "1 v1 Ready, 1 v1 Terminating");
}

#[test]
fn the_pod_of_a_job_fails_with_the_removal_of_its_node() {
    for (limit, failed, pods) in [(0, "True BackoffLimitExceeded", 0), (1, "", 1)] {
        let (mut cluster, node) = with_pod("Job/a", &format!("spec: {{backoffLimit: {limit}}}"));
        cluster.disconnect(&node);
        cluster.remove_node(&node);
        cluster.wait(30);
        let job = cluster.get("Job/a");
        assert_eq!(job.integer("status.failed"), Some(1));
        assert_eq!((condition(&job, "Failed").as_str(), running(&cluster)), (failed, pods));
    }
}

#[test]
fn a_pod_that_tolerates_no_absence_ends_once_its_node_must_have_stopped_it() {
    let (mut cluster, node) = with_pod("StatefulSet/a", &format!("spec: {{template: {{spec: {{{LEASED}}}}}}}"));
    cluster.disconnect(&node);
    cluster.wait(30);
    assert_eq!(cluster.pods(), "1 v1 Running");
    assert!(!may_remove(&cluster, &node, 30));
    cluster.wait(5);
    assert_eq!(cluster.pods(), "1 v1 Ready");
    assert!(may_remove(&cluster, &node, 0));

    let job = format!("spec: {{backoffLimit: 0, template: {{spec: {{{LEASED}}}}}}}");
    let (mut cluster, node) = with_pod("Job/a", &job);
    cluster.disconnect(&node);
    cluster.wait(35);
    assert_eq!(condition(&cluster.get("Job/a"), "Failed"), "True BackoffLimitExceeded");
    assert_eq!(cluster.state().replicas().count(), 1);
    assert!(may_remove(&cluster, &node, 35));
}

#[test]
fn a_job_that_has_ended_holds_its_node_while_its_pod_may_run() {
    for (tolerations, is_fenced) in [(LEASED, true), ("", false)] {
        let job = format!("spec: {{activeDeadlineSeconds: 5, template: {{spec: {{{tolerations}}}}}}}");
        let (mut cluster, node) = with_pod("Job/a", &job);
        cluster.disconnect(&node);
        cluster.wait(10);
        assert!(!may_remove(&cluster, &node, 10));
        cluster.wait(30);
        assert_eq!(may_remove(&cluster, &node, 40), is_fenced);
    }
}

#[test]
fn a_submitted_pod_is_deleted_with_a_node_that_responds() {
    for yaml in [
        "{}",
        "spec: {restartPolicy: Never}",
        &format!("spec: {{{MOUNT}, {VOLUME}}}"),
    ] {
        let (mut cluster, node) = with_pod("Pod/a", yaml);
        cluster.delete(&format!("Node/{node}"));
        cluster.assert_warned("still has pod default/a");
        cluster.wait(5);
        assert_eq!(cluster.pods(), "", "{yaml}");
        assert!(cluster.find(CLAIM).is_some());
    }
}

#[test]
fn the_pod_of_a_workload_that_names_a_missing_node_is_replaced() {
    for object in ["Deployment/a", "StatefulSet/a", "Job/a"] {
        let mut cluster = Cluster::new();
        cluster.apply(object, "spec: {template: {spec: {nodeName: n2}}}");
        let uids =
            |cluster: &Cluster| Vec::from_iter(cluster.list("Pod").iter().map(|pod| pod.at("metadata.uid").clone()));
        let first = uids(&cluster);
        cluster.wait(35);
        assert_eq!(uids(&cluster), first, "{object}");
        cluster.wait(25);
        assert_eq!(cluster.pods(), "1 v1 Pending", "{object}");
        assert_ne!(uids(&cluster), first, "{object}");
        let events = cluster.list("Event");
        assert!(
            events
                .iter()
                .any(|event| event.text("message").contains("node n2 does not exist")),
            "{object}"
        );
        cluster.join(2);
        cluster.wait(2);
        assert_eq!(cluster.pods(), "1 v1 Ready", "{object}");
    }
}

/// Differs: Kubernetes replaces the pod, although it may still run.
#[test]
fn a_forced_deletion_says_that_the_pod_waits_for_its_node() {
    for (object, pod, after) in [("StatefulSet/a", "Pod/a-0", "1 v1 Ready"), ("Pod/a", "Pod/a", "")] {
        let (mut cluster, node) = with_pod(object, "{}");
        cluster.disconnect(&node);
        let forced = DeleteOptions {
            grace_period_seconds: Some(0),
            ..DeleteOptions::default()
        };
        assert_eq!(cluster.try_delete(pod, forced), Ok(()));
        cluster.assert_warned(&format!("gantry node rm {node}"));
        cluster.wait(60);
        assert_eq!(cluster.pods(), "1 v1 Terminating");
        cluster.remove_node(&node);
        cluster.wait(2);
        assert_eq!(cluster.pods(), after);
    }
}

#[test]
fn a_no_execute_taint_evicts_a_pod_with_a_claim_until_it_is_removed() {
    for (object, yaml) in [
        (
            "StatefulSet/a",
            format!("spec: {{{TEMPLATES}, template: {{spec: {{{MOUNT}}}}}}}"),
        ),
        (
            "Deployment/a",
            format!("spec: {{template: {{spec: {{{MOUNT}, {VOLUME}}}}}}}"),
        ),
        ("Job/a", format!("spec: {{template: {{spec: {{{MOUNT}, {VOLUME}}}}}}}")),
    ] {
        let (mut cluster, node) = with_pod(object, &yaml);
        for (taints, pods) in [
            ("{key: x, effect: NoSchedule}", "1 v1 Ready"),
            ("{key: x, effect: NoExecute}", "1 v1 Pending"),
            ("", "1 v1 Ready"),
        ] {
            cluster.apply(&format!("Node/{node}"), &format!("spec: {{taints: [{taints}]}}"));
            cluster.wait(5);
            assert_eq!(cluster.pods(), pods, "{object}: {taints}");
        }
    }
}

#[test]
fn a_pod_without_a_workload_is_deleted_with_its_node() {
    for (object, yaml) in [
        ("Pod/a", "{}"),
        ("Pod/a", "spec: {restartPolicy: OnFailure}"),
        ("ReplicaSet/a", "{}"),
    ] {
        let (mut cluster, node) = with_pod(object, yaml);
        if object == "ReplicaSet/a" {
            cluster.apply(
                &format!("Pod/{}", cluster.pod("Ready")),
                "metadata: {labels: {app: debug}}",
            );
            cluster.delete(object);
        }
        cluster.disconnect(&node);
        assert_eq!(cluster.pods(), "1 v1 Running", "{object}: {yaml}");
        cluster.remove_node(&node);
        cluster.wait(2);
        assert_eq!(
            (cluster.pods().as_str(), cluster.state().services().count()),
            ("", 0),
            "{object}: {yaml}"
        );
    }
}

#[test]
fn the_lease_of_a_node_is_renewed_only_while_the_node_is_ready() {
    const LEASE: &str = "Lease/kube-node-lease/n1";
    let renewal = |cluster: &Cluster, now_ms: u64| {
        let mut lease = cluster.get(LEASE);
        leases::renew(&mut lease, Timestamp(now_ms));
        lease.text("spec.renewTime").to_string()
    };
    let mut cluster = Cluster::new();
    let owner = cluster.get(LEASE)["metadata"]["ownerReferences"][0].take();
    assert_eq!(owner.at("uid"), cluster.get("Node/n1").at("metadata.uid"));
    assert_eq!(renewal(&cluster, 25_000), "1970-01-01T00:00:20.000000Z");
    assert_refused(
        cluster.try_apply(LEASE, "spec: {holderIdentity: other}"),
        403,
        "heartbeats",
    );
    cluster.disconnect("n1");
    assert_eq!(renewal(&cluster, 25_000), renewal(&cluster, 45_000));
    cluster.remove_node("n1");
    assert_eq!(cluster.find(LEASE), None);
}

#[test]
fn a_node_without_an_agent_is_stored_and_passes_its_settings_to_the_agent_that_joins() {
    let mut cluster = Cluster::new();
    cluster.apply("Node/other", "{}");
    cluster.assert_warned("gets no pods");
    cluster.delete("Node/other");
    let labels = "metadata: {labels: {rack: a, gantry.images.trusted: 'true'}}";
    cluster.apply(
        "Node/n2",
        &format!("{{{labels}, spec: {{taints: [{{key: gpu, effect: NoSchedule}}]}}}}"),
    );
    assert_eq!(cluster.names("Node"), ["n1", "n2"]);
    cluster.join(2);
    assert_eq!(cluster.names("Node"), ["n1", "n2"]);
    assert!(cluster.get("Node/n2").is_true("spec.unschedulable"));
    let mut state = cluster.state().clone();
    state.apply(state.revision() + 1, 0, &nodes::adopt_submitted(&state, cluster.now()));
    let node = state.node_named("n2").expect("it has joined");
    assert_eq!(Vec::from_iter(node.labels.keys()), ["gantry.taint.gpu", "rack"]);
    assert!(node.is_schedulable());
    assert!(nodes::adopt_submitted(&state, cluster.now()).ops.is_empty());
}

#[test]
fn a_deleted_node_is_drained_until_it_is_uncordoned() {
    let (mut cluster, name) = with_pod("Deployment/a", "{}");
    let node = format!("Node/{name}");
    cluster.delete(&node);
    cluster.assert_warned("cancels the deletion");
    assert!(cluster.get(&node).has("metadata.deletionTimestamp"));
    cluster.wait(60);
    assert_ne!(cluster.list("Pod")[0].text("spec.nodeName"), name);
    cluster.apply(&node, "spec: {unschedulable: false}");
    assert!(!cluster.get(&node).has("metadata.deletionTimestamp"));
}

/// Differs: Kubernetes removes the namespace at once, so a pod of the same name can start while the old one still runs.
#[test]
fn a_namespace_without_its_finalizer_waits_for_a_pod_that_may_still_run() {
    for object in ["StatefulSet/shop/a", "Pod/shop/a"] {
        let mut cluster = Cluster::with_nodes(2);
        cluster.apply("Namespace/shop", "{}");
        cluster.apply(object, "metadata: {finalizers: [example.com/keep]}");
        let id = cluster.state().replicas().find_map(|replica| replica.node);
        let node = cluster
            .state()
            .node(id.expect("it is placed"))
            .expect("it exists")
            .name
            .to_string();
        cluster.disconnect(&node);
        cluster.delete("Namespace/shop");
        assert_eq!(
            cluster.try_patch("Namespace/shop", "finalize", "spec: {finalizers: null}"),
            Ok(())
        );
        cluster.wait(60);
        assert!(cluster.find("Namespace/shop").is_some(), "{object}");
        cluster.reconnect(&node);
        cluster.wait(5);
        assert_eq!(cluster.find("Namespace/shop"), None, "{object}");
    }
}

#[test]
fn a_pod_is_deleted_if_the_node_that_it_names_does_not_appear() {
    let mut cluster = Cluster::new();
    cluster.apply("Node/submitted", "{}");
    for node in ["missing", "n1", "n2", "submitted"] {
        cluster.apply(&format!("Pod/on-{node}"), &format!("spec: {{nodeName: {node}}}"));
    }
    cluster.wait(30);
    assert_eq!(cluster.names("Pod").len(), 4);
    let conditions = cluster.get("Pod/on-missing")["status"]["conditions"].to_string();
    assert!(conditions.contains("no node is named missing"), "{conditions}");
    cluster.join(2);
    cluster.wait(15);
    assert_eq!(cluster.names("Pod"), ["on-n1", "on-n2", "on-submitted"]);
    cluster.delete("Node/submitted");
    cluster.drain("n1");
    cluster.remove_node("n1");
    cluster.wait(45);
    assert_eq!(cluster.names("Pod"), ["on-n2"]);
}

#[test]
fn only_the_scheduler_of_a_pod_reports_its_placement() {
    let mut cluster = Cluster::new();
    cluster.apply("Pod/own", "{}");
    cluster.apply("Pod/other", "spec: {schedulerName: other}");
    assert_eq!(cluster.bind("Pod/other", "n1"), Ok(()));
    assert_eq!(cluster.pods(), "2 v1 Ready");
    let events = cluster.list("Event");
    let scheduled = events.iter().filter(|event| event.text("reason") == "Scheduled");
    assert_eq!(
        Vec::from_iter(scheduled.map(|event| event.text("involvedObject.name"))),
        ["own"]
    );
}

#[test]
fn a_budget_that_is_older_than_a_submitted_pod_holds_up_the_deletion_of_its_node() {
    let mut cluster = Cluster::new();
    cluster.apply(
        "PodDisruptionBudget/a",
        "spec: {minAvailable: 1, selector: {matchLabels: {app: a}}}",
    );
    cluster.apply("Pod/a", "metadata: {labels: {app: a}}");
    cluster.join(2);
    cluster.delete("Node/n1");
    cluster.assert_warned("pod default/a (its disruption budget");
    cluster.wait(60);
    assert_eq!(cluster.pods(), "1 v1 Ready");
    cluster.delete("PodDisruptionBudget/a");
    cluster.wait(5);
    assert_eq!(cluster.pods(), "");
}

#[test]
fn a_submitted_pod_that_has_completed_goes_with_its_node() {
    for is_native in [false, true] {
        let (mut cluster, node) = with_pod("Pod/a", "spec: {restartPolicy: Never}");
        cluster.exit("a", 0);
        match is_native {
            true => cluster.remove_node(&node),
            false => cluster.delete(&format!("Node/{node}")),
        }
        cluster.wait(5);
        assert_eq!(cluster.pods(), "");
    }
}

#[test]
fn a_job_counts_a_pod_that_is_deleted_before_it_has_a_node() {
    let ignoring = "podFailurePolicy: {rules: [{action: Ignore, onPodConditions: [{type: DisruptionTarget}]}]}";
    for (policy, failed, outcome) in [("", 2, "True BackoffLimitExceeded"), (ignoring, 1, "")] {
        let mut cluster = Cluster::new();
        cluster.apply(
            "Job/a",
            &format!("spec: {{backoffLimit: 1, template: {{spec: {{nodeName: n2}}}}, {policy}}}"),
        );
        cluster.delete(&format!("Pod/{}", cluster.pod("Pending")));
        assert_eq!(cluster.pods(), "1 v1 Pending");
        cluster.wait(100);
        let job = cluster.get("Job/a");
        assert_eq!(
            (job.integer("status.failed"), condition(&job, "Failed").as_str()),
            (Some(failed), outcome)
        );
        let options = DeleteOptions {
            propagation: Some(Propagation::Background),
            ..DeleteOptions::default()
        };
        assert_eq!(cluster.try_delete("Job/a", options), Ok(()));
        assert_eq!(cluster.state().replicas().count(), 0);
    }
}

#[test]
fn a_budget_of_any_age_holds_up_the_drain_of_a_pod_that_runs_to_completion() {
    const LABELS: &str = "metadata: {labels: {app: a}}";
    let job = format!("spec: {{template: {{{LABELS}}}}}");
    let cron_job = format!("spec: {{schedule: '* * * * *', concurrencyPolicy: Forbid, jobTemplate: {{{job}}}}}");
    let objects = [
        ("Pod/a", format!("{{{LABELS}, spec: {{restartPolicy: Never}}}}")),
        ("Pod/a", format!("{{{LABELS}, spec: {{restartPolicy: OnFailure}}}}")),
        ("Job/a", job),
        ("CronJob/a", cron_job),
    ];
    for ((object, yaml), position) in objects
        .iter()
        .flat_map(|object| [0, 1, 2].map(|position| (object, position)))
    {
        let mut cluster = Cluster::new();
        let protect = |cluster: &mut Cluster, step| {
            if step == position {
                let budget = "spec: {minAvailable: 1, selector: {matchLabels: {app: a}}}";
                cluster.apply("PodDisruptionBudget/a", budget);
            }
        };
        protect(&mut cluster, 0);
        cluster.apply(object, yaml);
        protect(&mut cluster, 1);
        cluster.skip(60);
        let replica = cluster.state().replicas().next().expect("the pod exists").id;
        let runs = |cluster: &Cluster| cluster.state().replica(replica).is_some_and(Replica::is_ready);
        protect(&mut cluster, 2);
        cluster.join(2);
        cluster.drain("n1");
        cluster.wait(20);
        assert!(runs(&cluster), "{object}: {yaml}, {position}");
        cluster.delete("Node/n1");
        cluster.assert_warned("(its disruption budget a allows 0 of 1 replica");
        assert!(runs(&cluster), "{object}: {yaml}, {position}");
        cluster.delete("PodDisruptionBudget/a");
        cluster.wait(5);
        assert!(!runs(&cluster), "{object}: {yaml}, {position}");
    }
}

/// Returns a cluster of one node with three pods of a Job under a budget.
fn with_budgeted_job(limit: &str) -> Cluster {
    let mut cluster = Cluster::new();
    let job = "spec: {completions: 9, parallelism: 3, template: {metadata: {labels: {app: a}}}}";
    cluster.apply("Job/a", job);
    let budget = format!("spec: {{{limit}, selector: {{matchLabels: {{app: a}}}}}}");
    cluster.apply("PodDisruptionBudget/a", &budget);
    cluster
}

/// The numbers of allowed disruptions are those of Kubernetes 1.34.3.
#[test]
fn a_drain_takes_only_as_many_pods_of_a_job_as_its_budget_allows() {
    for (limit, allowed) in [
        ("minAvailable: 1", 2),
        ("maxUnavailable: 1", 0),
        ("minAvailable: 0%", 0),
    ] {
        let mut cluster = with_budgeted_job(limit);
        let status = cluster.get("PodDisruptionBudget/a")["status"].take();
        assert_eq!(status["disruptionsAllowed"], allowed, "{limit}");
        cluster.drain("n1");
        cluster.wait(60);
        assert_eq!(running(&cluster), 3 - allowed, "{limit}: {}", cluster.pods());
        assert_eq!(cluster.evict(&cluster.pod("Ready")), Err(429), "{limit}");
    }
}

#[test]
fn a_drain_continues_once_the_successors_of_a_job_are_ready() {
    let mut cluster = with_budgeted_job("minAvailable: 2");
    cluster.drain("n1");
    cluster.wait(30);
    assert_eq!(running(&cluster), 2, "{}", cluster.pods());
    cluster.join(2);
    cluster.wait(180);
    let drained = cluster.state().node_named("n1").expect("the node exists").id;
    assert!(!cluster.state().replicas_on(drained).any(Replica::holds_resources));
    assert_eq!(running(&cluster), 3, "{}", cluster.pods());
}

#[test]
fn a_pod_that_a_drain_waits_for_is_not_evicted_while_it_completes() {
    for limit in ["minAvailable: 3", "maxUnavailable: 0"] {
        let mut cluster = with_budgeted_job(limit);
        cluster.drain("n1");
        let pod = cluster.pod("Ready");
        cluster.set_ready(&pod, false);
        cluster.wait(5);
        assert_eq!(running(&cluster), 3, "{limit}");
        cluster.exit(&pod, 0);
        assert_eq!(cluster.get(&format!("Pod/{pod}")).text("status.phase"), "Succeeded");
        assert_eq!(cluster.get("Job/a").integer("status.failed"), None);
    }
}

#[test]
fn a_drain_evicts_an_unready_pod_of_a_job_if_its_budget_always_allows_that() {
    let mut cluster = with_budgeted_job("minAvailable: 3, unhealthyPodEvictionPolicy: AlwaysAllow");
    let pod = cluster.pod("Ready");
    cluster.set_ready(&pod, false);
    cluster.drain("n1");
    cluster.wait(60);
    assert_eq!(running(&cluster), 2, "{}", cluster.pods());
}

#[test]
fn a_relative_budget_keeps_pods_that_do_not_restart_and_lets_a_workload_beside_them_move() {
    let mut cluster = with_budgeted_job("maxUnavailable: 1");
    for pod in ["Pod/b", "Pod/c"] {
        cluster.apply(pod, "{metadata: {labels: {app: a}}, spec: {restartPolicy: Never}}");
    }
    let set = "spec: {selector: {matchLabels: {app: a}}, template: {metadata: {labels: {app: a}}}}";
    cluster.apply("StatefulSet/d", set);
    cluster.drain("n1");
    cluster.wait(30);
    assert_eq!((running(&cluster), cluster.pod("Pending").as_str()), (5, "d-0"));
}

#[test]
fn a_budget_beyond_the_limit_of_a_job_is_refused() {
    let mut cluster = with_budgeted_job("minAvailable: 1");
    let budget = "spec: {minAvailable: 1, selector: {matchLabels: {app: a}}}";
    for number in 1..gantry_model::limits::RULES_MAX {
        cluster.apply(&format!("PodDisruptionBudget/b{number}"), budget);
    }
    assert_refused(cluster.try_apply("PodDisruptionBudget/last", budget), 422, "budgets");
}

#[test]
fn the_out_of_service_taint_ends_the_pods_that_wait_for_their_node() {
    const TAINTED: &str = "spec: {taints: [{key: node.kubernetes.io/out-of-service, effect: NoExecute}]}";
    for (object, pods) in [("StatefulSet/a", 1), ("Pod/a", 0)] {
        let (mut cluster, node) = with_pod(object, "{}");
        cluster.disconnect(&node);
        cluster.apply(&format!("Node/{node}"), TAINTED);
        cluster.wait(30);
        let left = cluster.list("Pod");
        assert_eq!((left.len(), running(&cluster)), (pods, pods), "{object}");
        assert!(left.iter().all(|pod| pod.text("spec.nodeName") != node), "{object}");
    }
}

#[test]
fn a_pod_that_its_node_has_removed_before_a_restore_does_not_run_again() {
    for policy in ["Always", "Never"] {
        let mut cluster = Cluster::with_nodes(2);
        cluster.apply("Pod/a", &format!("spec: {{restartPolicy: {policy}}}"));
        let state = cluster.state();
        let replica = state.replicas().next().unwrap();
        let op = gantry_reconcile::end_removed_pod(state, replica).unwrap();
        let transaction = gantry_state::Transaction::new(cluster.now(), vec![op]);
        cluster.submit(&transaction);
        cluster.wait(5);
        assert_eq!(cluster.find("Pod/a"), None, "{policy}");
        assert_eq!(cluster.state().replicas().count(), 0, "{policy}");
    }
}

#[test]
fn a_copy_from_before_a_restore_is_named_as_an_obstacle_to_the_removal_of_its_node() {
    let cluster = Cluster::new();
    let mut node = cluster.state().node_named("n1").unwrap().clone();
    let copy = VolumeCopy {
        volume: "shop_data".to_string(),
        kind: CopyKind::Current,
        lineage: Lineage::new(gantry_model::Uid(1)),
        at: Timestamp(1),
        user: "shop/db.1".to_string(),
    };
    node.facts.unverified_copies.insert(copy.volume.clone());
    node.facts.copies.insert(copy.volume.clone(), copy);
    let obstacles = gantry_reconcile::describe_data_holding(cluster.state(), &node).concat();
    assert!(
        obstacles.contains("shop_data (shop/db.1), which is newer"),
        "{obstacles}"
    );
}
