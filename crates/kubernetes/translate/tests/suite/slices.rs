//! EndpointSlices and Endpoints.

use gantry_kube_objects::Json;
use serde_json::{Value, json};

use crate::cluster::Cluster;

const WEB: &str = "Service/web";
const LABELS: &str = "metadata: {labels: {app: web}}";

/// Lists the ports and pods of each slice, such as `8080: a b`.
fn slices(cluster: &Cluster) -> Vec<String> {
    let describe = |slice: &Value| {
        let ports = Vec::from_iter(slice.items("ports").iter().map(|port| port["port"].to_string()));
        let mut pods = Vec::from_iter(
            slice
                .items("endpoints")
                .iter()
                .map(|endpoint| endpoint.text("targetRef.name")),
        );
        pods.sort_unstable();
        format!("{}: {}", ports.join(" "), pods.join(" "))
    };
    cluster.list("EndpointSlice").iter().map(describe).collect()
}

fn conditions(cluster: &Cluster) -> Value {
    cluster.get("EndpointSlice/web-0")["endpoints"][0]["conditions"].take()
}

#[test]
fn the_endpoints_follow_the_selected_pods_and_are_deleted_with_the_service() {
    let mut cluster = Cluster::new();
    cluster.apply(
        WEB,
        "spec: {ports: [{name: a, port: 80, targetPort: 8080}, {name: b, port: 81}]}",
    );
    assert_eq!(slices(&cluster), [": "]);
    assert!(!cluster.get("Endpoints/web").has("subsets"));
    cluster.apply("Pod/other", "{}");
    cluster.apply("Pod/a", LABELS);
    cluster.apply("Pod/b", LABELS);
    assert_eq!(slices(&cluster), ["8080 81: a b"]);
    let subset = cluster.get("Endpoints/web")["subsets"][0].take();
    assert_eq!([subset.items("addresses").len(), subset.items("ports").len()], [2, 2]);
    cluster.delete("Pod/a");
    assert_eq!(slices(&cluster), ["8080 81: b"]);
    let pod = cluster.get("Pod/b");
    let subset = cluster.get("Endpoints/web")["subsets"][0].take();
    assert_eq!(subset["addresses"][0]["ip"], pod.text("status.podIP"));
    assert_eq!(subset["addresses"][0]["targetRef"]["uid"], pod.text("metadata.uid"));
    cluster.delete("Pod/b");
    assert!(!cluster.get("Endpoints/web").has("subsets"));
    cluster.delete(WEB);
    assert_eq!((slices(&cluster).len(), cluster.find("Endpoints/web")), (0, None));
}

/// Differs: Kubernetes lists the pod without that name in a slice that has no ports.
#[test]
fn a_named_port_has_one_slice_per_number_and_pods_without_it_are_omitted() {
    let mut cluster = Cluster::new();
    cluster.apply(WEB, "spec: {ports: [{port: 80, targetPort: http}]}");
    for (pod, spec) in [
        (
            "Pod/a",
            "containers: [{name: main, ports: [{name: http, containerPort: 8080}]}]",
        ),
        (
            "Pod/b",
            "containers: [{name: main, ports: [{name: http, containerPort: 9090}]}]",
        ),
        (
            "Pod/sidecar",
            "initContainers: [{name: proxy, image: 'app:v1', restartPolicy: Always, ports: [{name: http, containerPort: 9090}]}]",
        ),
        (
            "Pod/init",
            "initContainers: [{name: init, image: 'app:v1', ports: [{name: http, containerPort: 7070}]}]",
        ),
        ("Pod/none", ""),
    ] {
        cluster.apply(pod, &format!("{{{LABELS}, spec: {{{spec}}}}}"));
    }
    assert_eq!(slices(&cluster), ["8080: a", "9090: b sidecar"]);
    assert_eq!(cluster.get("Endpoints/web").items("subsets").len(), 2);
}

#[test]
fn a_terminating_pod_is_serving_but_not_ready() {
    let mut cluster = Cluster::new();
    cluster.apply(WEB, "spec: {ports: [{port: 80}]}");
    cluster.apply("Pod/a", LABELS);
    cluster.set_ready("a", false);
    assert_eq!(
        conditions(&cluster),
        json!({"ready": false, "serving": false, "terminating": false})
    );
    assert_eq!(
        cluster.get("Endpoints/web")["subsets"][0]
            .items("notReadyAddresses")
            .len(),
        1
    );
    cluster.set_ready("a", true);
    cluster.delay_stops(true);
    cluster.delete("Pod/a");
    assert_eq!(
        conditions(&cluster),
        json!({"ready": false, "serving": true, "terminating": true})
    );
}

/// Differs: in Kubernetes, the terminating pod stays ready.
#[test]
fn publishing_unready_addresses_forces_ready_until_the_pod_terminates() {
    let mut cluster = Cluster::new();
    cluster.apply(WEB, "spec: {ports: [{port: 80}], publishNotReadyAddresses: true}");
    cluster.apply("Pod/a", LABELS);
    cluster.set_ready("a", false);
    assert_eq!(
        conditions(&cluster),
        json!({"ready": true, "serving": false, "terminating": false})
    );
    cluster.delay_stops(true);
    cluster.delete("Pod/a");
    assert_eq!(
        conditions(&cluster),
        json!({"ready": false, "serving": false, "terminating": true})
    );
}
