//! PodDisruptionBudgets and evictions.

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

/// Differs: Kubernetes refuses both, the second although no pod has to be healthy.
#[test]
fn an_unready_pod_can_always_be_evicted() {
    for yaml in ["spec: {minAvailable: 3}", "spec: {minAvailable: 0}"] {
        let mut cluster = protected(yaml);
        cluster
            .names("Pod")
            .iter()
            .for_each(|pod| cluster.set_ready(pod, false));
        assert_eq!(cluster.evict(&cluster.pod("Running")), Ok(()), "{yaml}");
    }
}

#[test]
fn a_pending_pod_can_always_be_evicted() {
    let mut cluster = protected("spec: {minAvailable: 100%}");
    cluster.apply(WEB, "spec: {template: {spec: {nodeSelector: {disk: ssd}}}}");
    assert_eq!(cluster.evict(&cluster.pod("Pending")), Ok(()));
}

/// Differs: Kubernetes answers 500.
#[test]
fn a_pod_with_two_budgets_must_satisfy_both() {
    let (mut cluster, other) = (protected("spec: {minAvailable: 1}"), "PodDisruptionBudget/other");
    cluster.apply(other, "spec: {selector: {matchLabels: {app: web}}, minAvailable: 3}");
    assert_eq!(cluster.evict(&cluster.pod("Ready")), Err(429));
    cluster.apply(other, "spec: {minAvailable: 2}");
    assert_eq!(cluster.evict(&cluster.pod("Ready")), Ok(()));
}

/// Differs: Kubernetes allows no eviction, because it does not know how many pods to expect.
#[test]
fn max_unavailable_over_submitted_pods_counts_those_that_exist() {
    let mut cluster = Cluster::new();
    for pod in ["Pod/a", "Pod/b", "Pod/c"] {
        cluster.apply(pod, "metadata: {labels: {app: web}}");
    }
    cluster.apply(BUDGET, "spec: {maxUnavailable: 1}");
    cluster.set_ready("c", false);
    assert_eq!(cluster.evict("a"), Err(429));
    cluster.set_ready("c", true);
    assert_eq!(cluster.evict("a"), Ok(()));
}

#[test]
fn a_budget_that_is_deleted_with_its_owner_no_longer_limits_native_drains() {
    let mut cluster = protected("spec: {minAvailable: 3}");
    let is_limited = |cluster: &Cluster| {
        cluster
            .state()
            .services()
            .any(|one| one.spec.placement.max_unavailable.is_some())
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
            gantry_reconcile::moves::users_blocker(cluster.state(), record.node, &[record.key.clone()].into())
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
