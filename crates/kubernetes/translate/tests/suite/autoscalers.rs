//! HorizontalPodAutoscalers.

use gantry_kube_objects::{Json, ResourceType};
use gantry_kube_translate::polled_autoscalers::{self, Evaluation, MetricQuery};
use gantry_model::spec::{ScaleTarget, Usage};
use gantry_model::{ByteSize, DurationMs, MilliCpu};
use gantry_reconcile::ScaleHistory;
use serde_json::{Value, json};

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

/// Gives the autoscaler these metrics and no scale-down window. Returns it with the scale of its target, which has 3 pods.
fn polled(cluster: &mut Cluster, metrics: &str) -> (Value, Value) {
    let pace = "{stabilizationWindowSeconds: 0, policies: [{type: Pods, value: 9, periodSeconds: 1}]}";
    let spec = format!("minReplicas: 1, maxReplicas: 8, behavior: {{scaleUp: {pace}, scaleDown: {pace}}}");
    cluster.apply(AUTOSCALER, &format!("spec: {{{spec}, metrics: [{metrics}]}}"));
    cluster.scale("Deployment/web", 3);
    let app = cluster.list("Pod")[0]["metadata"]["labels"]["app"].text("").to_string();
    let status = json!({"replicas": 3, "selector": format!("app={app}")});
    let scale = json!({"metadata": {"namespace": "default"}, "spec": {"replicas": 3}, "status": status});
    (polled_autoscalers::all(cluster.state()).remove(0), scale)
}

#[test]
fn each_type_of_metric_yields_a_count_and_a_missing_one_prevents_only_a_scale_in() {
    let queue = "{type: External, external: {metric: {name: queue}, target: {type: AverageValue, averageValue: 10}}}";
    let total = "{type: External, external: {metric: {name: queue}, target: {type: Value, value: 10}}}";
    let each = "{type: Pods, pods: {metric: {name: rate}, target: {type: AverageValue, averageValue: 10}}}";
    let cpu = "{type: Resource, resource: {name: cpu, target: {type: Utilization, averageUtilization: 50}}}";
    let cases: [(&[_], &[_], u32); 9] = [
        (&[queue], &[Some(15)], 5),
        (&[queue], &[Some(10)], 3),
        (&[queue], &[Some(90)], 8),
        (&[queue], &[Some(0)], 1),
        (&[total], &[Some(5)], 5),
        (&[each], &[Some(20)], 6),
        (&[queue, cpu], &[Some(0), Some(200)], 6),
        (&[queue, each], &[Some(0), None], 3),
        (&[queue, each], &[Some(15), None], 5),
    ];
    for (metrics, values, expected) in cases {
        let mut cluster = autoscaled();
        let (autoscaler, scale) = polled(&mut cluster, &metrics.join(", "));
        let response = |value: &Option<u32>| -> Result<Value, String> {
            let value = value.ok_or("no server")?;
            let item = |pod: String| {
                let containers = json!([{"name": "main", "usage": {"cpu": format!("{value}m")}}]);
                json!({"value": value.to_string(), "describedObject": {"name": pod}, "metadata": {"name": pod}, "containers": containers})
            };
            Ok(json!({"items": cluster.names("Pod").into_iter().map(item).collect::<Value>()}))
        };
        let responses: Vec<_> = values.iter().map(response).collect();
        let mut history = ScaleHistory::default();
        let objects = (&autoscaler, &scale);
        let evaluation = Evaluation::of(cluster.state(), objects, &responses, &mut history, DurationMs::ZERO);
        assert_eq!(evaluation.desired, expected, "{metrics:?} {values:?}");
    }
}

/// Follows the published controller of Kubernetes; it was not observed.
#[test]
fn an_autoscaler_leaves_zero_only_if_it_has_scaled_to_zero_itself() {
    for target in ["{type: AverageValue, averageValue: 10}", "{type: Value, value: 10}"] {
        let mut cluster = autoscaled();
        let metric = format!("{{type: External, external: {{metric: {{name: queue}}, target: {target}}}}}");
        let (_, mut scale) = polled(&mut cluster, &metric);
        cluster.apply(AUTOSCALER, "spec: {minReplicas: 0}");
        let env = gantry_env::Seeded::new(2, cluster.now());
        let mut step = |current: u32, queue: Result<&str, &str>| {
            let autoscaler = polled_autoscalers::all(cluster.state()).remove(0);
            scale.set("spec.replicas", current);
            scale.set("status.replicas", current);
            let responses = [queue.map(|value| json!({"items": [{"value": value}]}))];
            let mut history = ScaleHistory::default();
            let objects = (&autoscaler, &scale);
            let evaluation = Evaluation::of(cluster.state(), objects, &responses, &mut history, DurationMs::ZERO);
            let transaction = evaluation.record(cluster.state(), &env, &autoscaler);
            cluster.submit(&transaction);
            evaluation.desired
        };
        assert_eq!(step(0, Ok("50")), 0, "a user has scaled it to zero");
        assert_eq!(step(3, Ok("0")), 0);
        assert_eq!(step(0, Ok("0")), 0);
        assert_eq!(step(0, Err("no server")), 0);
        assert_eq!(step(0, Ok("10")), 1, "{target}");
        assert_eq!(step(0, Ok("50")), 0, "a user has scaled it to zero again");
    }
}

#[test]
fn the_metric_of_an_object_is_requested_by_its_resource_and_never_outside_the_namespace() {
    let metric = "{type: Object, object: {describedObject: {apiVersion: networking.k8s.io/v1, kind: Ingress, name: site}, \
                  metric: {name: rate, selector: {matchLabels: {verb: GET}}}, target: {type: Value, value: 10}}}";
    let (mut autoscaler, scale) = polled(&mut autoscaled(), metric);
    let expected = MetricQuery::Remote {
        group: "custom.metrics.k8s.io",
        segments: ["ingresses.networking.k8s.io", "site", "rate"].map(String::from).into(),
        parameters: vec![("metricLabelSelector", "verb=GET".to_string())],
    };
    let types = ResourceType::built_in();
    assert_eq!(polled_autoscalers::queries(&autoscaler, &scale, types), [Ok(expected)]);
    autoscaler["spec"]["metrics"][0].set("object.describedObject.name", "../../other");
    assert!(polled_autoscalers::queries(&autoscaler, &scale, types)[0].is_err());
}
