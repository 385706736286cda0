//! Scheduling, preemption and DaemonSets.

use gantry_kube_objects::Json;
use serde_json::{Value, json};

use crate::cluster::{Cluster, assert_refused, condition};

const AGENT: &str = "DaemonSet/agent";

fn nodes(cluster: &Cluster) -> Vec<String> {
    let mut nodes: Vec<String> = cluster
        .list("Pod")
        .iter()
        .map(|pod| pod.text("spec.nodeName").to_string())
        .collect();
    nodes.sort();
    nodes
}

#[test]
fn a_pod_that_requests_more_than_is_free_is_unschedulable() {
    let mut cluster = Cluster::new();
    for pod in ["Pod/a", "Pod/b"] {
        cluster.apply(
            pod,
            "spec: {containers: [{name: main, resources: {requests: {cpu: 3}}}]}",
        );
    }
    assert_eq!(cluster.named_pods(), "a v1 Ready, b v1 Pending");
    assert_eq!(condition(&cluster.get("Pod/b"), "PodScheduled"), "False Unschedulable");
}

#[test]
fn a_pod_is_unschedulable_until_a_node_matches_its_selector() {
    let mut cluster = Cluster::with_nodes(3);
    cluster.apply("Pod/a", "spec: {nodeSelector: {disk: ssd}}");
    assert_eq!(condition(&cluster.get("Pod/a"), "PodScheduled"), "False Unschedulable");
    cluster.apply("Node/n2", "metadata: {labels: {disk: ssd}}");
    assert_eq!(nodes(&cluster), ["n2"]);
}

#[test]
fn a_pod_of_higher_priority_preempts_the_one_of_the_lowest() {
    for class in ["high", "system-cluster-critical"] {
        let mut cluster = Cluster::new();
        for (name, value) in [("low", 1_000_000), ("medium", 1_000_001), ("high", 1_000_002)] {
            cluster.apply(&format!("PriorityClass/{name}"), &format!("value: {value}"));
        }
        for (name, class) in [("a", "low"), ("b", "medium"), ("c", class)] {
            let containers = "[{name: main, resources: {requests: {cpu: 2}}}]";
            cluster.apply(
                &format!("Pod/{name}"),
                &format!("spec: {{priorityClassName: {class}, containers: {containers}}}"),
            );
        }
        cluster.wait(5);
        assert_eq!(cluster.named_pods(), "b v1 Ready, c v1 Ready", "{class}");
    }
}

#[test]
fn a_preemption_happens_once_a_budget_allows_it() {
    for is_deleted in [true, false] {
        let mut cluster = Cluster::new();
        cluster.apply("PriorityClass/high", "value: 10");
        let budget = "spec: {minAvailable: 1, selector: {matchLabels: {app: a}}}";
        cluster.apply("PodDisruptionBudget/a", budget);
        let large = "containers: [{name: main, resources: {requests: {cpu: 3}}}]";
        cluster.apply(
            "Pod/a",
            &format!("{{metadata: {{labels: {{app: a}}}}, spec: {{{large}}}}}"),
        );
        cluster.apply("Pod/b", "metadata: {labels: {app: a}}");
        cluster.set_ready("b", false);
        cluster.apply("Pod/c", &format!("spec: {{priorityClassName: high, {large}}}"));
        cluster.wait(5);
        assert_eq!(cluster.pod("Pending"), "c");
        match is_deleted {
            true => cluster.delete("PodDisruptionBudget/a"),
            false => cluster.set_ready("b", true),
        }
        cluster.wait(5);
        assert!(cluster.named_pods().ends_with("c v1 Ready"), "{is_deleted}");
    }
}

#[test]
fn a_daemon_set_keeps_one_pod_on_each_node() {
    let mut cluster = Cluster::with_nodes(3);
    cluster.apply(AGENT, "{}");
    let deleted = cluster.pod("Ready");
    cluster.delete(&format!("Pod/{deleted}"));
    assert_eq!(nodes(&cluster), ["n1", "n2", "n3"]);
    assert!(!cluster.names("Pod").contains(&deleted));
    assert_eq!(cluster.get(AGENT).integer("status.numberReady"), Some(3));
    cluster.delete(AGENT);
    assert_eq!(cluster.pods(), "");
}

#[test]
fn a_daemon_set_follows_the_labels_of_nodes() {
    let mut cluster = Cluster::with_nodes(2);
    cluster.apply(AGENT, "spec: {template: {spec: {nodeSelector: {color: blue}}}}");
    assert_eq!(cluster.pods(), "");
    cluster.apply("Node/n2", "metadata: {labels: {color: blue}}");
    assert_eq!(nodes(&cluster), ["n2"]);
    cluster.apply("Node/n2", "metadata: {labels: {color: green}}");
    assert_eq!(cluster.pods(), "");
}

#[test]
fn a_daemon_set_updates_one_node_at_a_time_and_a_rollback_keeps_the_other_pods() {
    let mut cluster = Cluster::with_nodes(3);
    cluster.apply(AGENT, "{}");
    let first = cluster.names("Pod");
    cluster.set_image(AGENT, "broken");
    assert_eq!(cluster.pods(), "1 broken Running, 2 v1 Ready");
    cluster.set_image(AGENT, "v1");
    assert_eq!(cluster.pods(), "3 v1 Ready");
    assert_eq!(cluster.names("Pod").iter().filter(|pod| first.contains(pod)).count(), 2);
    cluster.set_image(AGENT, "v2");
    assert_eq!(cluster.pods(), "3 v2 Ready");
}

#[test]
fn a_placed_pod_shows_its_host_and_its_quality_of_service() {
    let mut cluster = Cluster::new();
    cluster.apply(
        "Pod/a",
        "spec: {containers: [{name: main, resources: {limits: {cpu: 1, memory: 1Gi}}}]}",
    );
    let pod = cluster.get("Pod/a");
    assert_eq!(
        ["status.hostIP", "status.qosClass"].map(|path| pod.text(path)),
        ["192.0.2.1", "Guaranteed"]
    );
}

#[test]
fn a_required_spread_uses_only_nodes_with_its_key() {
    let mut cluster = Cluster::with_nodes(3);
    let spread =
        "{maxSkew: 1, topologyKey: rack, whenUnsatisfiable: DoNotSchedule, labelSelector: {matchLabels: {app: a}}}";
    let yaml = format!("spec: {{replicas: 3, template: {{spec: {{topologySpreadConstraints: [{spread}]}}}}}}");
    cluster.apply("Deployment/a", &yaml);
    assert_eq!(cluster.pods(), "3 v1 Pending");
    cluster.apply("Node/n2", "metadata: {labels: {rack: a}}");
    assert_eq!(nodes(&cluster), ["n2"; 3]);
}

#[test]
fn a_node_name_bypasses_a_no_schedule_taint_and_a_cordon() {
    let mut cluster = Cluster::new();
    cluster.apply("Node/n1", "spec: {taints: [{key: x, effect: NoSchedule}]}");
    cluster.apply("Pod/a", "spec: {nodeName: n1}");
    cluster.apply("Node/n1", "spec: {unschedulable: true}");
    cluster.apply("Pod/b", "spec: {nodeName: n1}");
    cluster.apply("Pod/c", "spec: {tolerations: [{key: x, operator: Exists}]}");
    assert_eq!(cluster.named_pods(), "a v1 Ready, b v1 Ready, c v1 Pending");
}

#[test]
fn a_cordoned_node_has_a_taint_that_a_daemon_set_tolerates() {
    let mut cluster = Cluster::new();
    cluster.apply("Node/n1", "spec: {unschedulable: true}");
    assert_eq!(
        cluster.get("Node/n1")["spec"]["taints"][0]["key"],
        "node.kubernetes.io/unschedulable"
    );
    cluster.apply(AGENT, "{}");
    assert_eq!(cluster.pods(), "1 v1 Ready");
    cluster.apply("Node/n1", "spec: {unschedulable: false}");
    assert!(!cluster.get("Node/n1").has("spec.taints"));
}

#[test]
fn a_pod_stays_when_its_node_no_longer_matches() {
    let mut cluster = Cluster::with_nodes(2);
    cluster.apply("Node/n1", "metadata: {labels: {disk: ssd}}");
    cluster.apply("Deployment/a", "spec: {template: {spec: {nodeSelector: {disk: ssd}}}}");
    cluster.apply("Node/n1", "metadata: {labels: {disk: hdd}}");
    cluster.apply("Node/n2", "metadata: {labels: {disk: ssd}}");
    assert_eq!(nodes(&cluster), ["n1"]);
}

/// Returns the spec of a pod that has a priority class and needs an extended resource.
fn needing(dongles: u32, class: &str) -> String {
    let resources = format!("{{limits: {{example.com/dongle: {dongles}}}}}");
    format!("priorityClassName: {class}, containers: [{{name: main, resources: {resources}}}]")
}

fn with_dongles(count: u8, dongles: u32) -> Cluster {
    let mut cluster = Cluster::with_nodes(count);
    for number in 1..=count {
        let yaml = format!("status: {{capacity: {{example.com/dongle: '{dongles}'}}}}");
        assert_eq!(cluster.try_patch(&format!("Node/n{number}"), "status", &yaml), Ok(()));
    }
    for value in 1..=3 {
        cluster.apply(&format!("PriorityClass/p{value}"), &format!("value: {value}"));
    }
    cluster
}

#[test]
fn the_status_of_a_node_takes_extended_resources_and_conditions() {
    let mut cluster = with_dongles(1, 3);
    let yaml = "status: {conditions: [{type: KernelDeadlock, status: 'False'}]}";
    assert_eq!(cluster.try_patch("Node/n1", "status", yaml), Ok(()));
    cluster.apply("Node/n1", "metadata: {labels: {a: b}}");
    let node = cluster.get("Node/n1");
    assert_eq!(node["status"]["allocatable"]["example.com/dongle"], "3");
    // Without this, kube-scheduler finds every node full.
    assert!(
        node.text("status.allocatable.pods")
            .parse::<u32>()
            .is_ok_and(|pods| pods > 0)
    );
    assert_eq!(condition(&node, "KernelDeadlock"), "False");
    for pod in ["Pod/a", "Pod/b"] {
        cluster.apply(pod, &format!("spec: {{{}}}", needing(2, "p1")));
    }
    assert_eq!(cluster.named_pods(), "a v1 Ready, b v1 Pending");
    let yaml = "status: {capacity: {example.com/dongle: null}}";
    assert_eq!(cluster.try_patch("Node/n1", "status", yaml), Ok(()));
    assert!(cluster.get("Node/n1")["status"]["allocatable"]["example.com/dongle"].is_null());
}

#[test]
fn what_preemption_frees_is_kept_for_the_preemptor() {
    let mut cluster = with_dongles(1, 2);
    for pod in ["Pod/a", "Pod/b"] {
        cluster.apply(pod, &format!("spec: {{{}}}", needing(1, "p1")));
    }
    cluster.delay_stops(true);
    cluster.apply("Pod/high", &format!("spec: {{{}}}", needing(2, "p3")));
    cluster.exit("a", 1);
    cluster.apply("Pod/low", &format!("spec: {{{}}}", needing(1, "p1")));
    assert_eq!(
        cluster.named_pods(),
        "b v1 Terminating, high v1 Pending, low v1 Pending"
    );
    cluster.delay_stops(false);
    assert_eq!(cluster.named_pods(), "high v1 Ready, low v1 Pending");
}

#[test]
fn the_provider_id_of_a_node_is_set_once() {
    let mut cluster = Cluster::new();
    cluster.apply("Node/n1", "spec: {providerID: 'example:///1'}");
    assert_eq!(cluster.get("Node/n1").text("spec.providerID"), "example:///1");
    for change in ["spec: {providerID: other}", "spec: {providerID: null}"] {
        assert_refused(cluster.try_apply("Node/n1", change), 422, "spec.providerID");
    }

    cluster.apply("Node/n2", "spec: {providerID: 'example:///2'}");
    cluster.join(2);
    let mut state = cluster.state().clone();
    let adoption = gantry_kube_translate::nodes::adopt_submitted(&state, cluster.now());
    state.apply(state.revision() + 1, 0, &adoption);
    let joined = state.node_named("n2").expect("it has joined");
    assert_eq!(joined.facts.provider_id.as_deref(), Some("example:///2"));
}

#[test]
fn a_class_that_never_preempts_waits() {
    let mut cluster = with_dongles(1, 1);
    cluster.apply("PriorityClass/patient", "{value: 9, preemptionPolicy: Never}");
    cluster.apply("Pod/a", &format!("spec: {{{}}}", needing(1, "p1")));
    cluster.apply("Pod/b", &format!("spec: {{{}}}", needing(1, "patient")));
    assert_eq!(cluster.named_pods(), "a v1 Ready, b v1 Pending");
}

#[test]
fn a_pod_shows_its_priority_and_the_default_tolerations() {
    let mut cluster = Cluster::new();
    let shown = |pod: &Value| {
        json!([
            pod["spec"]["priorityClassName"],
            pod["spec"]["priority"],
            pod["spec"]["preemptionPolicy"]
        ])
    };
    cluster.apply("Pod/a", "{}");
    assert_eq!(shown(&cluster.get("Pod/a")), json!([null, 0, "PreemptLowerPriority"]));
    assert_refused(
        cluster.try_apply("Pod/b", "spec: {priority: 5}"),
        403,
        "spec.priority is 5",
    );
    cluster.apply("Pod/a", "spec: {priority: null, tolerations: null}");
    assert_eq!(cluster.get("Pod/a").items("spec.tolerations").len(), 2);
    cluster.delete("Pod/a");

    cluster.apply(
        "PriorityClass/patient",
        "{value: 9, preemptionPolicy: Never, globalDefault: true}",
    );
    for (object, count, seconds) in [
        ("Pod/a", 2, Some(300)),
        ("Job/a", 2, Some(300)),
        ("DaemonSet/a", 6, None),
    ] {
        cluster.apply(object, "{}");
        let pod = cluster.list("Pod").remove(0);
        let tolerations = pod.items("spec.tolerations");
        assert_eq!(shown(&pod), json!(["patient", 9, "Never"]), "{object}");
        assert_eq!(tolerations[1].text("key"), "node.kubernetes.io/unreachable", "{object}");
        assert_eq!(
            (tolerations.len(), tolerations[1].integer("tolerationSeconds")),
            (count, seconds),
            "{object}"
        );
        cluster.delete(object);
    }
}

const SPREAD: &str =
    "topologySpreadConstraints: [{maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: DoNotSchedule,
    labelSelector: {matchLabels: {tier: db}}}]";

#[test]
fn a_spread_counts_other_pods_and_preemption_satisfies_it() {
    let mut cluster = with_dongles(2, 10);
    let mut add = |name: &str, spec: &str| {
        cluster.apply(
            &format!("Pod/{name}"),
            &format!("{{metadata: {{labels: {{tier: db}}}}, spec: {{{spec}}}}}"),
        );
    };
    add("high", &format!("nodeName: n1, {}", needing(9, "p3")));
    for name in ["low1", "low2", "low3"] {
        add(name, &needing(3, "p1"));
    }
    add("medium", &format!("{SPREAD}, {}", needing(3, "p2")));
    assert_eq!(
        (cluster.pods().as_str(), nodes(&cluster)),
        ("3 v1 Ready", ["n1", "n2", "n2"].map(String::from).to_vec())
    );
    assert_eq!(cluster.get("Pod/medium").text("spec.nodeName"), "n2");
}

#[test]
fn an_affinity_follows_the_current_labels_of_pods_and_namespaces() {
    let mut cluster = Cluster::with_nodes(3);
    cluster.apply("Namespace/data", "{}");
    cluster.apply("Pod/data/db", "spec: {nodeName: n2}");
    let term = "{topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {role: primary}},
        namespaceSelector: {matchLabels: {team: a}}}";
    let yaml =
        format!("spec: {{affinity: {{podAffinity: {{requiredDuringSchedulingIgnoredDuringExecution: [{term}]}}}}}}");
    cluster.apply("Pod/a", &yaml);
    cluster.apply("Namespace/data", "metadata: {labels: {team: a}}");
    assert_eq!(cluster.pods(), "1 v1 Pending");
    cluster.apply("Pod/data/db", "metadata: {labels: {role: primary}}");
    assert_eq!(nodes(&cluster), ["n2"]);
}

#[test]
fn a_no_execute_taint_deletes_each_pod_when_its_toleration_ends() {
    let mut cluster = Cluster::new();
    let tolerating =
        |fields: &str| format!("spec: {{tolerations: [{{key: x, operator: Exists, effect: NoExecute, {fields}}}]}}");
    cluster.apply("Pod/a", "{}");
    cluster.apply("Pod/b", &tolerating("tolerationSeconds: 10"));
    cluster.apply("Pod/c", &tolerating(""));
    for (taints, seconds, pods) in [
        ("{key: x, effect: NoExecute}", 8, &["b", "c"][..]),
        ("", 30, &["b", "c"]),
        ("{key: x, effect: NoExecute}", 8, &["b", "c"]),
        ("{key: x, effect: NoSchedule}, {key: x, effect: NoExecute}", 3, &["c"]),
    ] {
        cluster.apply("Node/n1", &format!("spec: {{taints: [{taints}]}}"));
        cluster.wait(seconds);
        assert_eq!(cluster.names("Pod"), pods, "{taints}");
    }
}

#[test]
fn a_gated_pod_can_be_narrowed_and_is_scheduled_without_its_gates() {
    let mut cluster = Cluster::with_nodes(3);
    cluster.apply(
        "Pod/a",
        "spec: {restartPolicy: Never, schedulingGates: [{name: example.com/quota}]}",
    );
    assert_eq!(
        condition(&cluster.get("Pod/a"), "PodScheduled"),
        "False SchedulingGated"
    );
    assert_eq!(cluster.get("Pod/a").text("status.qosClass"), "BestEffort");
    cluster.apply("Pod/a", "spec: {nodeSelector: {kubernetes.io/hostname: n3}}");
    assert_eq!(cluster.pods(), "1 v1 Pending");
    cluster.apply("Pod/a", "spec: {schedulingGates: null}");
    assert_eq!(nodes(&cluster), ["n3"]);
}

#[test]
fn each_pod_of_a_workload_waits_for_its_own_gates() {
    let mut cluster = Cluster::new();
    let gates = "schedulingGates: [{name: example.com/a}, {name: example.com/b}]";
    cluster.apply(
        "Deployment/web",
        &format!("spec: {{replicas: 2, template: {{spec: {{{gates}}}}}}}"),
    );
    let pod = format!("Pod/{}", cluster.pod("Pending"));
    cluster.apply(&pod, "spec: {schedulingGates: [{name: example.com/a, $patch: delete}]}");
    assert_eq!(
        cluster.get(&pod)["spec"]["schedulingGates"],
        json!([{"name": "example.com/b"}])
    );
    assert_eq!(condition(&cluster.get(&pod), "PodScheduled"), "False SchedulingGated");
    cluster.apply(&pod, "spec: {schedulingGates: null}");
    assert_eq!(cluster.pods(), "1 v1 Pending, 1 v1 Ready");
    cluster.delete(&pod);
    assert_eq!(cluster.pods(), "2 v1 Pending");
}

#[test]
fn a_preempted_pod_with_a_finalizer_shows_why() {
    let mut cluster = with_dongles(1, 1);
    let yaml = format!(
        "{{metadata: {{finalizers: [example.com/keep]}}, spec: {{{}}}}}",
        needing(1, "p1")
    );
    cluster.apply("Pod/a", &yaml);
    cluster.apply("Pod/b", &format!("spec: {{{}}}", needing(1, "p2")));
    assert_eq!(cluster.named_pods(), "a v1 Terminating, b v1 Ready");
    assert_eq!(
        condition(&cluster.get("Pod/a"), "DisruptionTarget"),
        "True PreemptionByScheduler"
    );
    cluster.apply("Pod/a", "metadata: {finalizers: null}");
    assert_eq!(cluster.state().services().count(), 1);
}

#[test]
fn the_values_of_node_labels_are_case_sensitive() {
    let mut cluster = Cluster::new();
    cluster.apply("Node/n1", "metadata: {labels: {disk: SSD}}");
    cluster.apply("Pod/a", "spec: {nodeSelector: {disk: ssd}}");
    cluster.apply("Pod/b", "spec: {nodeSelector: {disk: SSD}}");
    assert_eq!(cluster.named_pods(), "a v1 Pending, b v1 Ready");
}

#[test]
fn an_empty_value_in_a_node_selector_matches_only_itself() {
    let mut cluster = Cluster::with_nodes(2);
    cluster.apply("Node/n1", "metadata: {labels: {role: db}}");
    cluster.apply("Pod/a", "spec: {nodeSelector: {role: ''}}");
    assert_eq!(cluster.pods(), "1 v1 Pending");
    cluster.apply("Node/n2", "metadata: {labels: {role: ''}}");
    assert_eq!(nodes(&cluster), ["n2"]);
}

#[test]
fn topology_domains_are_case_sensitive() {
    let mut cluster = Cluster::with_nodes(2);
    cluster.apply("Node/n1", "metadata: {labels: {zone: east}}");
    cluster.apply("Node/n2", "metadata: {labels: {zone: East}}");
    let term = json!({"topologyKey": "zone", "labelSelector": {"matchLabels": {"app": "web"}}});
    let affinity = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
    let patch = json!({"spec": {"replicas": 2, "template": {"spec": {"affinity": affinity}}}});
    cluster.apply("Deployment/web", &patch.to_string());
    assert_eq!(nodes(&cluster), ["n1", "n2"]);
}

#[test]
fn the_pod_of_another_scheduler_waits_for_its_binding() {
    let pod = "Pod/db-0";
    for (object, yaml) in [
        (pod, "spec: {schedulerName: other}"),
        ("StatefulSet/db", "spec: {template: {spec: {schedulerName: other}}}"),
    ] {
        let mut cluster = Cluster::with_nodes(2);
        cluster.apply("Node/n2", "spec: {taints: [{key: gpu, effect: NoSchedule}]}");
        cluster.apply(object, yaml);
        assert_eq!(cluster.pods(), "1 v1 Pending");
        assert_eq!(condition(&cluster.get(pod), "PodScheduled"), "");
        let report = "status: {conditions: [{type: PodScheduled, status: 'False', reason: Unschedulable}]}";
        assert_eq!(cluster.try_patch(pod, "status", report), Ok(()));
        assert_eq!(condition(&cluster.get(pod), "PodScheduled"), "False Unschedulable");

        assert_refused(cluster.bind(pod, "n9"), 404, "n9");
        assert_eq!(cluster.bind(pod, "n2"), Ok(()));
        assert_eq!(cluster.pods(), "1 v1 Ready");
        assert_eq!(nodes(&cluster), ["n2"]);
        assert_eq!(condition(&cluster.get(pod), "PodScheduled"), "True");
        assert_eq!(cluster.get(pod).text("metadata.annotations.by"), "other");
        assert_refused(cluster.bind(pod, "n1"), 409, "already assigned");

        cluster.drain("n2");
        assert_eq!(nodes(&cluster), [""], "{object}");
    }
}

#[test]
fn a_binding_overcommits_no_node_and_ends_when_that_is_drained() {
    let mut cluster = Cluster::with_nodes(2);
    let large = "spec: {schedulerName: other, containers: [{name: main, resources: {requests: {cpu: 3}}}]}";
    for pod in ["Pod/a", "Pod/b"] {
        cluster.apply(pod, large);
        assert_eq!(cluster.bind(pod, "n1"), Ok(()));
    }
    assert_eq!(cluster.named_pods(), "a v1 Ready, b v1 Pending");
    assert_eq!(nodes(&cluster), ["n1", "n1"]);
    cluster.drain("n1");
    assert_eq!(nodes(&cluster), ["", ""]);
}

#[test]
fn the_node_that_another_scheduler_selects_for_a_claim_gets_its_volume() {
    let claim = "PersistentVolumeClaim/data";
    let mut cluster = Cluster::with_nodes(2);
    cluster.apply(claim, "{}");
    let pod = "spec: {schedulerName: other, volumes: [{name: data, persistentVolumeClaim: {claimName: data}}], \
               containers: [{name: main, volumeMounts: [{name: data, mountPath: /data}]}]}";
    cluster.apply("Pod/a", pod);
    cluster.apply("Node/n1", "spec: {taints: [{key: gpu, effect: NoSchedule}]}");
    cluster.apply(
        claim,
        "metadata: {annotations: {volume.kubernetes.io/selected-node: n1}}",
    );
    assert_eq!(nodes(&cluster), [""]);
    cluster.apply(
        claim,
        "metadata: {annotations: {volume.kubernetes.io/selected-node: n2}}",
    );
    let annotations = cluster.get(claim).string_map("metadata.annotations");
    assert_eq!(annotations["pv.kubernetes.io/bind-completed"], "yes");
    assert_eq!(cluster.bind("Pod/a", "n2"), Ok(()));
    assert_eq!(nodes(&cluster), ["n2"]);
}

#[test]
fn a_drained_pod_serves_until_another_scheduler_has_bound_its_successor() {
    let mut cluster = Cluster::with_nodes(2);
    cluster.apply("Deployment/web", "spec: {template: {spec: {schedulerName: other}}}");
    let first = format!("Pod/{}", cluster.pod("Pending"));
    assert_eq!(cluster.bind(&first, "n1"), Ok(()));
    cluster.drain("n1");
    assert_eq!(cluster.pods(), "1 v1 Pending, 1 v1 Ready");
    let successor = format!("Pod/{}", cluster.pod("Pending"));
    assert_eq!(cluster.bind(&successor, "n2"), Ok(()));
    assert_eq!(nodes(&cluster), ["n2"]);
}

#[test]
fn pods_may_move_unless_they_rely_on_an_empty_dir() {
    let scratch = "spec: {volumes: [{name: tmp, emptyDir: {}}], containers: [{name: main, volumeMounts: [{name: tmp, mountPath: /tmp}]}]}";
    let safe =
        format!("metadata: {{annotations: {{cluster-autoscaler.kubernetes.io/safe-to-evict: 'true'}}}}, {scratch}");
    for (template, expected) in [
        ("spec: {containers: [{name: main}]}", Ok(())),
        (scratch, Err(gantry_scheduler::NotRelocatable::SharedVolume)),
        (safe.as_str(), Ok(())),
    ] {
        let mut cluster = Cluster::new();
        cluster.apply("Deployment/web", &format!("spec: {{template: {{{template}}}}}"));
        let pod = cluster.state().replicas().next().expect("a pod");
        assert_eq!(
            gantry_scheduler::check_relocatable(cluster.state(), pod),
            expected,
            "{template}"
        );
    }
}
