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
    let mut slices = cluster.list("EndpointSlice");
    slices.retain(|slice| slice.text("metadata.name") != "kubernetes");
    slices.iter().map(describe).collect()
}

#[test]
fn the_endpoints_of_the_api_have_its_address_in_both_kinds() {
    let cluster = Cluster::new();
    let address = cluster.get("Service/kubernetes")["spec"]["clusterIP"].take();
    assert_eq!(
        cluster.get("Endpoints/kubernetes")["subsets"][0]["addresses"][0]["ip"],
        address
    );
    let slice = cluster.get("EndpointSlice/kubernetes");
    assert_eq!(slice["endpoints"][0]["addresses"][0], address);
    assert_eq!(slice["metadata"]["labels"]["kubernetes.io/service-name"], "kubernetes");
}

fn conditions(cluster: &Cluster) -> Value {
    cluster.get("EndpointSlice/web-s0")["endpoints"][0]["conditions"].take()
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

#[test]
fn a_named_port_has_one_slice_per_number_and_one_for_the_pods_without_it() {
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
    assert_eq!(slices(&cluster), [": init none", "8080: a", "9090: b sidecar"]);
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

#[test]
fn publishing_unready_addresses_forces_ready_also_while_the_pod_terminates() {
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
        json!({"ready": true, "serving": false, "terminating": true})
    );
    assert_eq!(cluster.get("Endpoints/web")["subsets"][0].items("addresses").len(), 1);
    assert_eq!(cluster.target_ports("web", 80), [80]);
    cluster.delay_stops(false);
    assert_eq!(cluster.target_ports("web", 80), [0_u16; 0]);
}

#[test]
fn a_slice_that_a_client_writes_adds_endpoints_beside_the_selector() {
    let mut cluster = Cluster::new();
    cluster.apply(
        WEB,
        "spec: {ports: [{name: http, port: 80, targetPort: 8080, appProtocol: http}]}",
    );
    cluster.apply("Pod/a", LABELS);
    cluster.apply("Pod/other", "{}");
    let address = cluster.get("Pod/other")["status"]["podIP"].take();
    let slice = json!({
        "metadata": {"labels": {"kubernetes.io/service-name": "web"}}, "addressType": "IPv4",
        "endpoints": [{"addresses": [address]}], "ports": [{"name": "http", "port": 9090}],
    });
    cluster.apply("EndpointSlice/written", &slice.to_string());
    assert_eq!(cluster.target_ports("web", 80), [8080, 9090]);
    assert_eq!(slices(&cluster), ["8080: a", "9090: "]);
    assert_eq!(cluster.get("EndpointSlice/web-s0")["ports"][0]["appProtocol"], "http");
    cluster.delete("EndpointSlice/written");
    assert_eq!(cluster.target_ports("web", 80), [8080]);
}

#[test]
fn a_write_of_computed_endpoints_keeps_the_metadata_and_a_deletion_recreates_them() {
    let mut cluster = Cluster::new();
    cluster.apply(WEB, "spec: {ports: [{port: 80}]}");
    cluster.apply("Pod/a", LABELS);
    for (object, content) in [("Endpoints/web", "subsets"), ("EndpointSlice/web-s0", "endpoints")] {
        let before = cluster.get(object);
        cluster.apply(
            object,
            &format!("{{metadata: {{annotations: {{lock: a}}}}, {content}: []}}"),
        );
        cluster.assert_warned("only the metadata has changed");
        let written = cluster.get(object);
        assert_eq!(written.text("metadata.annotations.lock"), "a");
        for path in [content, "metadata.uid", "metadata.labels"] {
            assert_eq!(written.at(path), before.at(path), "{object} {path}");
        }
        cluster.delete(object);
        let recreated = cluster.get(object);
        assert!(recreated.at("metadata.uid") != before.at("metadata.uid") && !recreated.has("metadata.annotations"));
        assert_eq!(recreated[content], before[content]);
    }
    cluster.delete(WEB);
    assert_eq!((slices(&cluster).len(), cluster.find("Endpoints/web")), (0, None));
}

#[test]
fn the_slices_of_a_service_can_list_more_endpoints_than_fit_into_one() {
    let mut cluster = Cluster::new();
    cluster.apply(
        "Namespace/default",
        "metadata: {labels: {pod-security.kubernetes.io/enforce: privileged}}",
    );
    cluster.apply("Service/db", "spec: {ports: [{port: 5432}]}");
    for slice in 0..5 {
        let endpoints =
            Vec::from_iter((1..=250).map(|host| format!("{{addresses: [198.18.{slice}.{host}]}}"))).join(", ");
        let head = "metadata: {labels: {kubernetes.io/service-name: db}}, addressType: IPv4, ports: [{port: 5432}]";
        cluster.apply(
            &format!("EndpointSlice/db-{slice}"),
            &format!("{{{head}, endpoints: [{endpoints}]}}"),
        );
    }
}
