//! What DaemonSets and operators expect of the nodes.

use gantry_auth::{GROUP_AUTHENTICATED, Principal};
use gantry_model::Name;
use serde_json::{Value, json};

use crate::cluster::{Cluster, assert_refused};

/// Returns the patch for a privileged Pod that mounts a volume.
fn mounting(mut volume: Value, mut mount: Value) -> String {
    volume["name"] = json!("data");
    mount["name"] = json!("data");
    mount["mountPath"] = json!("/data");
    let container = json!({"name": "main", "securityContext": {"privileged": true}, "volumeMounts": [mount]});
    json!({"spec": {"containers": [container], "volumes": [volume]}}).to_string()
}

/// Differs: Kubernetes propagates mounts in every volume.
#[test]
fn a_bidirectional_mount_that_would_stay_private_is_refused() {
    let mut cluster = Cluster::new();
    let host = json!({"hostPath": {"path": "/srv"}});
    let whole = json!({"mountPropagation": "Bidirectional"});
    let part = json!({"mountPropagation": "Bidirectional", "subPath": "part"});
    for pod in [
        mounting(json!({"emptyDir": {}}), whole.clone()),
        mounting(host.clone(), part),
    ] {
        assert_refused(cluster.try_apply("Pod/agent", &pod), 422, "applies only to hostPath");
    }
    cluster.apply("Pod/agent", &mounting(host, whole));
}

/// Differs: these paths have no meaning on a node.
#[test]
fn a_mount_of_a_path_of_another_runtime_names_the_alternative() {
    for (path, subpath, alternative) in [
        ("/var/run/containerd/containerd.sock", "", Some("docker.sock")),
        ("/var/lib/docker/containers/", "", Some("/var/log/pods")),
        ("/var/lib/kubelet", "device-plugins", Some("CDI")),
        ("/var/lib/kubelet", "", None),
        ("/var/lib/kubelet/plugins_registry", "", None),
        ("/var/lib/docker-registry", "", None),
    ] {
        let mut cluster = Cluster::new();
        cluster.apply(
            "Pod/agent",
            &mounting(json!({"hostPath": {"path": path}}), json!({"subPath": subpath})),
        );
        match alternative {
            Some(text) => cluster.assert_warned(text),
            None => assert!(!cluster.warnings.concat().contains("neither provides"), "{path}"),
        }
    }
}

#[test]
fn a_field_that_asks_for_nothing_gets_no_warning() {
    let mut cluster = Cluster::new();
    for (object, yaml) in [
        ("Pod/a", "spec: {securityContext: {seLinuxOptions: {}}}"),
        (
            "Pod/b",
            "spec: {containers: [{name: main, securityContext: {seLinuxOptions: {level: ''}}}]}",
        ),
        ("Pod/c", "spec: {securityContext: {seLinuxOptions: {type: spc_t}}}"),
        (
            "Pod/d",
            "spec: {containers: [{name: main, resources: {limits: {memory: 64Mi, hugepages-2Mi: '0'}}}]}",
        ),
        (
            "Namespace/shop",
            "metadata: {labels: {pod-security.kubernetes.io/warn: privileged}}",
        ),
    ] {
        cluster.apply(object, yaml);
        assert_eq!(cluster.warnings, [""; 0], "{yaml}");
    }
}

#[test]
fn the_prometheus_operator_lists_the_nodes_but_gets_no_route_to_them() {
    let mut cluster = Cluster::new();
    cluster.principal = Principal {
        name: "operator".to_string(),
        groups: vec![GROUP_AUTHENTICATED.to_string()],
    };
    let service = "spec: {clusterIP: None, selector: null, ports: [{name: https-metrics, port: 10250}]}";
    let nodes = |port: u16| {
        let ports = json!([{"name": "https-metrics", "port": port}, {"name": "cadvisor", "port": 4194}]);
        json!({"subsets": [{"addresses": [{"ip": "192.0.2.1"}], "ports": ports}]}).to_string()
    };
    let endpoints = "Endpoints/kube-system/kubelet";
    cluster.apply("Service/kube-system/kubelet", service);
    cluster.apply(endpoints, &nodes(10250));
    assert_eq!(cluster.get(endpoints)["subsets"][0]["addresses"][0]["ip"], "192.0.2.1");
    let slice = cluster.get("EndpointSlice/kube-system/kubelet-m0");
    assert_eq!(slice["endpoints"][0]["addresses"][0], "192.0.2.1");
    let [namespace, name] = ["kube-system", "kubelet"].map(|text| Name::new(text).unwrap());
    assert!(
        cluster
            .state()
            .frontend_named(&namespace, &name)
            .unwrap()
            .listed
            .is_empty()
    );
    assert_refused(cluster.try_apply(endpoints, &nodes(22)), 403, "outside the namespace");
    assert_refused(
        cluster.try_apply("Endpoints/kubelet", &nodes(10250)),
        403,
        "outside the namespace",
    );
}

/// Differs: in k3s, CoreDNS imports the keys.
#[test]
fn settings_for_coredns_get_a_warning_with_the_command_that_replaces_them() {
    let mut cluster = Cluster::new();
    let data = "data: {site.override: rewrite name site.test kubernetes.default.svc.cluster.local}";
    cluster.apply("ConfigMap/kube-system/coredns-custom", data);
    cluster.assert_warned("--dns-rewrite");
    cluster.apply("ConfigMap/coredns-custom", data);
    assert_eq!(cluster.warnings, [""; 0]);
}

#[test]
fn the_directories_of_drivers_and_shippers_do_not_prevent_the_removal_of_a_node() {
    for (path, count) in [
        ("/var/lib/kubelet/plugins", 0),
        ("/var/log/", 0),
        ("/dev", 0),
        ("/var/log/shop", 1),
        ("/var/lib/kubelet/", 0),
        ("/var/lib/kubelet/shop", 1),
    ] {
        let mut cluster = Cluster::new();
        cluster.apply("Pod/agent", &mounting(json!({"hostPath": {"path": path}}), json!({})));
        let node = cluster.state().node_named("n1").unwrap();
        let data = gantry_reconcile::describe_data_holding(cluster.state(), node);
        assert_eq!(data.len(), count, "{path}: {data:?}");
    }
}
