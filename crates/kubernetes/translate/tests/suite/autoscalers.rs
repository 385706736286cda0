//! HorizontalPodAutoscalers.

use gantry_kube_objects::Json;
use gantry_model::spec::{ScaleTarget, Usage};
use gantry_model::{ByteSize, MilliCpu};
use serde_json::json;

use crate::cluster::Cluster;

const AUTOSCALER: &str = "HorizontalPodAutoscaler/web";

/// Starts a workload that requests 200m and has a target of 50 %, with 2 to 4 pods.
fn autoscaled() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.apply(
        "Deployment/web",
        "spec: {template: {spec: {containers: [{name: main, resources: {requests: {cpu: 200m}}}]}}}",
    );
    let yaml = "
spec:
  minReplicas: 2
  maxReplicas: 4
  metrics:
    - {type: Resource, resource: {name: cpu, target: {type: Utilization, averageUtilization: 50}}}
    - {type: Resource, resource: {name: memory, target: {type: AverageValue, averageValue: 1Gi}}}";
    cluster.apply(AUTOSCALER, yaml);
    cluster
}

const fn cpu(milli: u64) -> Usage {
    Usage {
        cpu: MilliCpu(milli),
        memory: ByteSize::mib(30),
    }
}

#[test]
fn the_count_follows_the_usage_within_the_bounds_and_replaces_no_pod() {
    let mut cluster = autoscaled();
    let first = cluster.names("Pod");
    assert_eq!(first.len(), 2);
    cluster.run_with_usage(60, Some(cpu(400)));
    assert_eq!(cluster.pods(), "4 v1 Ready");
    assert_eq!(cluster.get("Deployment/web").integer("spec.replicas"), Some(4));
    cluster.run_with_usage(330, Some(cpu(1)));
    assert_eq!(cluster.names("Pod"), first);
}

#[test]
fn the_status_shows_the_usage_while_it_is_measured() {
    let mut cluster = autoscaled();
    cluster.run_with_usage(5, Some(cpu(80)));
    cluster.apply(AUTOSCALER, "spec: {maxReplicas: 5}");
    let expected = json!([
        {"type": "Resource", "resource": {"name": "cpu", "current": {"averageValue": "80m", "averageUtilization": 40}}},
        {"type": "Resource", "resource": {"name": "memory", "current": {"averageValue": "30Mi"}}},
    ]);
    assert_eq!(*cluster.get(AUTOSCALER).at("status.currentMetrics"), expected);
    cluster.run_with_usage(30, Some(cpu(82)));
    let current = |cluster: &Cluster| cluster.get(AUTOSCALER).at("status.currentMetrics").clone();
    assert_eq!(current(&cluster), expected, "a small change is not written");
    cluster.run_with_usage(30, Some(cpu(60)));
    assert_ne!(current(&cluster), expected);
    cluster.run_with_usage(30, None);
    assert!(!cluster.get(AUTOSCALER).has("status.currentMetrics"));
}

#[test]
fn an_autoscaler_that_is_deleted_with_its_owner_stops_scaling() {
    let mut cluster = autoscaled();
    let owned = cluster.create_owner();
    cluster.apply(AUTOSCALER, &owned);
    cluster.delete("ConfigMap/owner");
    cluster.run_with_usage(60, Some(cpu(400)));
    assert_eq!(
        (cluster.find(AUTOSCALER), cluster.pods().as_str()),
        (None, "2 v1 Ready")
    );
}

#[test]
fn a_manual_count_applies_and_the_behavior_sets_the_pace_from_there() {
    let mut cluster = autoscaled();
    let rules = "{stabilizationWindowSeconds: 0, policies: [{type: Pods, value: 1, periodSeconds: 60}]}";
    cluster.apply(AUTOSCALER, &format!("spec: {{behavior: {{scaleDown: {rules}}}}}"));
    cluster.scale("Deployment/web", 4);
    assert_eq!(cluster.pods(), "4 v1 Ready");
    for pods in ["3 v1 Ready", "2 v1 Ready"] {
        cluster.run_with_usage(45, Some(cpu(1)));
        assert_eq!(cluster.pods(), pods);
    }
}

#[test]
fn a_target_is_for_all_containers_or_for_the_one_that_it_names() {
    let mut cluster = autoscaled();
    let proxy = "{name: proxy, image: 'app:v1', resources: {requests: {cpu: 100m}}}";
    cluster.apply(
        "Deployment/web",
        &format!("spec: {{template: {{spec: {{containers: [{proxy}]}}}}}}"),
    );
    let target = |cluster: &Cluster| {
        let autoscale = cluster
            .state()
            .services()
            .find_map(|service| service.spec.autoscale.clone());
        autoscale.map(|autoscale| (autoscale.cpu, autoscale.cpu_containers.len()))
    };
    assert_eq!(target(&cluster), Some((Some(ScaleTarget::Each(MilliCpu(150))), 2)));
    let source = "{name: cpu, container: proxy, target: {type: Utilization, averageUtilization: 50}}";
    cluster.apply(
        AUTOSCALER,
        &format!("spec: {{metrics: [{{type: ContainerResource, containerResource: {source}}}]}}"),
    );
    assert_eq!(target(&cluster), Some((Some(ScaleTarget::Each(MilliCpu(50))), 1)));
}
