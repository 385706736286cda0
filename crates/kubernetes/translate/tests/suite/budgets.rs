//! PodDisruptionBudgets and evictions.

use gantry_kube_translate::workloads::pods::name_of;
use gantry_model::object::{Relocation, RelocationCause, RelocationRequest};
use gantry_state::Object;

use crate::cluster::Cluster;

const WEB: &str = "Deployment/web";
const BUDGET: &str = "PodDisruptionBudget/web";

/// Starts three pods under a budget.
fn protected(yaml: &str) -> Cluster {
    let mut cluster = Cluster::new();
    cluster.scale(WEB, 3);
    cluster.apply(BUDGET, yaml);
    cluster
}

#[test]
fn both_percentages_round_up_and_a_budget_without_a_number_allows_nothing() {
    for (yaml, desired, allowed) in [
        ("spec: {maxUnavailable: 1%}", 2, 1),
        ("spec: {minAvailable: 34%}", 2, 1),
        ("spec: {minAvailable: 1}", 1, 2),
        ("{}", 3, 0),
    ] {
        let status = protected(yaml).get(BUDGET)["status"].take();
        let counts =
            ["expectedPods", "currentHealthy", "desiredHealthy", "disruptionsAllowed"].map(|field| &status[field]);
        assert_eq!(counts, [&3, &3, &desired, &allowed], "{yaml}");
        assert_eq!(status["observedGeneration"], 1);
    }
}

#[test]
fn an_eviction_is_refused_until_the_budget_is_changed_or_deleted() {
    let mut cluster = protected("spec: {minAvailable: 3}");
    let pods = cluster.names("Pod");
    assert_eq!(cluster.evict(&pods[0]), Err(429));
    cluster.apply(BUDGET, "spec: {minAvailable: 2}");
    assert_eq!(cluster.evict(&pods[0]), Ok(()));
    assert!(!cluster.names("Pod").contains(&pods[0]));
    cluster.set_ready(&pods[2], false);
    assert_eq!(cluster.evict(&pods[1]), Err(429));
    cluster.delete(BUDGET);
    assert_eq!(cluster.evict(&pods[1]), Ok(()));
}

#[test]
fn an_unready_pod_can_be_evicted_while_the_budget_is_met_or_always_allows_it() {
    for (fields, result) in [
        ("minAvailable: 2", Ok(())),
        ("minAvailable: 3", Err(429)),
        ("minAvailable: 3, unhealthyPodEvictionPolicy: AlwaysAllow", Ok(())),
    ] {
        let mut cluster = protected(&format!("spec: {{{fields}}}"));
        cluster.set_ready(&cluster.pod("Ready"), false);
        assert_eq!(cluster.evict(&cluster.pod("Running")), result, "{fields}");
    }
}

#[test]
fn a_written_disruption_counts_for_two_minutes() {
    let mut cluster = protected("spec: {minAvailable: 2}");
    let pods = cluster.names("Pod");
    let yaml = format!("status: {{disruptedPods: {{{}: '2026-11-23T15:00:30Z'}}}}", pods[0]);
    assert_eq!(cluster.try_patch(BUDGET, "status", &yaml), Ok(()));
    assert!(cluster.get(BUDGET)["status"]["disruptedPods"][&pods[0]].is_string());
    assert_eq!(cluster.evict(&pods[1]), Err(429));
    cluster.skip(120);
    assert_eq!(cluster.evict(&pods[1]), Ok(()));
}

#[test]
fn a_pending_pod_can_always_be_evicted() {
    let mut cluster = protected("spec: {minAvailable: 100%}");
    cluster.apply(WEB, "spec: {template: {spec: {nodeSelector: {disk: ssd}}}}");
    assert_eq!(cluster.evict(&cluster.pod("Pending")), Ok(()));
}

#[test]
fn a_pod_with_two_budgets_cannot_be_evicted() {
    let mut cluster = protected("spec: {minAvailable: 1}");
    cluster.apply(
        "PodDisruptionBudget/other",
        "spec: {selector: {matchLabels: {app: web}}, minAvailable: 1}",
    );
    assert_eq!(cluster.evict(&cluster.pod("Ready")), Err(500));
}

#[test]
fn a_budget_over_submitted_pods_needs_a_minimum_number() {
    for (limit, result) in [("maxUnavailable: 1", Err(429)), ("minAvailable: 2", Ok(()))] {
        let mut cluster = Cluster::new();
        for pod in ["Pod/a", "Pod/b", "Pod/c"] {
            cluster.apply(pod, "metadata: {labels: {app: web}}");
        }
        cluster.apply(BUDGET, &format!("spec: {{{limit}}}"));
        assert_eq!(cluster.evict("a"), result, "{limit}");
    }
}

#[test]
fn a_budget_that_is_deleted_with_its_owner_no_longer_limits_native_drains() {
    let mut cluster = protected("spec: {minAvailable: 3}");
    let is_limited = |cluster: &Cluster| {
        cluster.state().services().any(|service| {
            service.spec.placement.max_unavailable.is_some() || !service.spec.placement.shared_budgets.is_empty()
        })
    };
    let owned = cluster.create_owner();
    cluster.apply(BUDGET, &owned);
    assert!(is_limited(&cluster));
    cluster.delete("ConfigMap/owner");
    assert_eq!((cluster.find(BUDGET), is_limited(&cluster)), (None, false));
}

#[test]
fn a_budget_of_zero_holds_up_the_move_of_a_claim_but_no_update() {
    let mount = "{containers: [{name: main, volumeMounts: [{name: data, mountPath: /data}]}],
        volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]}";
    let template = format!("spec: {{template: {{spec: {mount}}}}}");
    let pod = format!("spec: {mount}");
    for (workload, yaml) in [("StatefulSet/web", &template), (WEB, &template), ("Pod/web", &pod)] {
        let mut cluster = Cluster::new();
        cluster.apply("PersistentVolumeClaim/data", "{}");
        cluster.apply(workload, yaml);
        cluster.apply(BUDGET, "spec: {minAvailable: 1}");
        let blocker = |cluster: &Cluster| {
            let record = cluster.state().volumes("").next().expect("the claim is bound");
            gantry_reconcile::volume_moves::users_blocker(cluster.state(), record.node, &[record.key.clone()].into())
        };
        let why = blocker(&cluster).unwrap_or_default();
        assert!(why.contains("allows 0 of 1 replica"), "{workload}: {why}");
        if workload != "Pod/web" {
            cluster.set_image(workload, "v2");
            assert_eq!(cluster.pods(), "1 v2 Ready", "{workload}");
        }
        cluster.apply(BUDGET, "spec: {minAvailable: 0}");
        assert_eq!(blocker(&cluster), None, "{workload}");
    }
}

/// Starts three workloads of one pod each on the node `n1`, under one budget. `VOLUME` in `pod` stands for the claim of each.
fn sharing_a_budget(kind: &str, pod: &str, limit: &str) -> Cluster {
    let mut cluster = Cluster::with_nodes(2);
    cluster.apply("Node/n2", "spec: {unschedulable: true}");
    let selector = "{matchLabels: null, matchExpressions: [{key: tier, operator: Exists}]}";
    for name in ["a", "b", "c"] {
        cluster.apply(&format!("PersistentVolumeClaim/{name}"), "{}");
        let template = format!(
            "{{metadata: {{labels: {{tier: db}}}}, spec: {}}}",
            pod.replace("VOLUME", name)
        );
        let yaml = match kind {
            "Pod" => template,
            _ => format!("spec: {{template: {template}}}"),
        };
        cluster.apply(&format!("{kind}/{name}"), &yaml);
    }
    cluster.apply(BUDGET, &format!("spec: {{selector: {selector}, {limit}}}"));
    cluster.apply("Node/n2", "spec: {unschedulable: false}");
    assert_eq!(cluster.get(BUDGET)["status"]["currentHealthy"], 3);
    cluster
}

#[test]
fn a_drain_stops_the_pods_of_several_workloads_one_at_a_time() {
    for kind in ["StatefulSet", "Pod"] {
        for limit in ["maxUnavailable: 1", "minAvailable: 2"] {
            let mut cluster = sharing_a_budget(kind, "{}", limit);
            cluster.delay_stops(true);
            cluster.drain("n1");
            cluster.wait(3);
            assert_eq!(cluster.get(BUDGET)["status"]["currentHealthy"], 2, "{kind}, {limit}");
            cluster.delay_stops(false);
            cluster.wait(5);
            let pods = cluster.list("Pod");
            let nodes: Vec<_> = pods.iter().map(|pod| &pod["spec"]["nodeName"]).collect();
            assert_eq!(nodes, ["n2"; 3], "{kind}, {limit}");
        }
    }
}

#[test]
fn the_move_of_a_claim_waits_for_the_pods_of_other_workloads() {
    let pod = "{containers: [{name: main, volumeMounts: [{name: data, mountPath: /data}]}],
        volumes: [{name: data, persistentVolumeClaim: {claimName: VOLUME}}]}";
    let blocker = |cluster: &Cluster, claims: &[&str]| {
        let node = cluster.state().node_named("n1").expect("the node exists");
        let keys = claims.iter().map(|claim| format!("default_PVC.{claim}")).collect();
        gantry_reconcile::volume_moves::users_blocker(cluster.state(), node.id, &keys).unwrap_or_default()
    };
    for limit in ["maxUnavailable: 1", "minAvailable: 2"] {
        let mut cluster = sharing_a_budget("StatefulSet", pod, limit);
        assert_eq!(blocker(&cluster, &["a"]), "", "{limit}");
        assert!(blocker(&cluster, &["a", "b"]).contains("allows 1 of 3"), "{limit}");
        cluster.set_ready("c-0", false);
        assert!(blocker(&cluster, &["a"]).contains("2 are serving"), "{limit}");
    }
}

#[test]
fn a_pod_that_is_being_rebalanced_stays_under_its_budget() {
    let mut cluster = protected("spec: {minAvailable: 3}");
    let mut moving = cluster.state().replicas().next().expect("a replica").clone();
    let pod = name_of(cluster.state(), &moving);
    moving.extra.relocation = Some(Box::new(Relocation {
        since: cluster.now(),
        request: RelocationRequest::new(RelocationCause::Balance, "n2 is better"),
        cancelled: false,
    }));
    cluster.store([Object::Replica(moving)]);
    assert_eq!(cluster.get(BUDGET)["status"]["currentHealthy"], 3);
    assert_eq!(cluster.evict(&pod), Err(429));
}
