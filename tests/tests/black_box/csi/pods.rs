//! The life cycle and the kinds of a pod's volumes, and their effect on placement.

use gantry_tests::{Kubernetes, machine_ms, until};
use serde_json::json;

use super::driver::{ATTACH, LIFE_CYCLE, NAME, PUBLISH, UNPUBLISH};
use super::site::{ONE_NODE, Site, TWO_NODES, claim, other, pod_spec, stateful_set};

const SNAPSHOT_DEFINITION: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: volumesnapshots.snapshot.storage.k8s.io
  annotations: {api-approved.kubernetes.io: unapproved}
spec:
  group: snapshot.storage.k8s.io
  scope: Namespaced
  names: {kind: VolumeSnapshot, plural: volumesnapshots}
  versions:
    - name: v1
      served: true
      storage: true
      subresources: {status: {}}
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
";

#[test]
fn a_volume_follows_its_pod_through_a_drain_and_goes_with_its_claim() {
    let Some(site) = Site::start(TWO_NODES) else { return };
    let mut pod = pod_spec("db");
    pod["volumes"] = json!([]);
    pod["securityContext"] = json!({"runAsUser": 1000, "fsGroup": 2000});
    let mut set = stateful_set("db", &pod);
    set["spec"]["volumeClaimTemplates"] = json!([claim("data")]);
    site.apply(&[set]);
    site.write_data("db");
    assert_eq!(site.run("db", "stat -c %g /data/file"), "2000");
    let home = site.until_running("db");
    let attached = site.kubectl(&format!("get node {home} -o jsonpath={{.status.volumesAttached}}"));
    assert!(attached.contains(NAME), "{attached}");

    site.gantry(&format!("node drain {home} --timeout 60s"));
    assert_eq!(site.driver.steps(&home), LIFE_CYCLE);
    site.until_running_on("db", other(&home));
    site.assert_has_data("db");
    site.finish();
    assert_eq!(site.driver.steps(other(&home)), LIFE_CYCLE);
}

#[test]
fn a_claim_has_its_new_size_once_the_file_system_has_grown() {
    let Some(site) = Site::start(ONE_NODE) else { return };
    let mut growing = claim("db");
    growing["spec"]["storageClassName"] = json!("loop-xfs");
    growing["spec"]["resources"]["requests"]["storage"] = json!("512Mi");
    site.apply(&[growing, stateful_set("db", &pod_spec("db"))]);
    site.write_data("db");
    let containers = site.cluster.all_containers();

    site.driver.inject("NodeExpandVolume", &json!({"code": "INTERNAL"}));
    site.kubectl(r#"patch pvc db -p {"spec":{"resources":{"requests":{"storage":"1Gi"}}}}"#);
    site.driver.until_call("NodeExpandVolume", "h2", "INTERNAL");
    assert_eq!(
        site.kubectl("get pvc db -o jsonpath={.status.capacity.storage}"),
        "512Mi"
    );
    site.until_prints("explain db", &["NodeExpandVolume on node h2"]);
    site.driver.heal("NodeExpandVolume");
    let grown = site.until_field("pvc/db", "/status/capacity/storage", "1Gi");
    assert!(!grown["status"].to_string().contains("Pending"), "{grown}");
    let bytes: u64 = site
        .run("db", "echo $(($(stat -f -c '%b * %S' /data)))")
        .parse()
        .unwrap();
    assert!(bytes > 900_000_000, "{bytes}");
    assert_eq!(site.cluster.all_containers(), containers);
    until("the node reports the driver's statistics", || {
        let metrics = site.kubectl("get --raw /api/v1/nodes/h2/proxy/metrics");
        let capacity = metrics
            .lines()
            .find(|line| line.starts_with("kubelet_volume_stats_capacity_bytes{"));
        let is_reported = capacity.is_some_and(|line| line.contains("persistentvolumeclaim=\"db\""));
        is_reported.then_some(()).ok_or_else(|| format!("{capacity:?}"))
    });
    site.finish();
}

#[test]
fn a_volume_that_is_almost_full_is_a_problem() {
    let Some(site) = Site::start(ONE_NODE) else { return };
    site.apply(&[claim("db"), stateful_set("db", &pod_spec("db"))]);
    site.run(
        "db",
        "head -c $(($(stat -f -c '%a * %S' /data) - 1000000)) /dev/zero >/data/file",
    );
    site.until_prints("cluster status", &["volume filling up", "volume db on node h2"]);
    site.finish();
}

#[test]
fn a_block_volume_is_a_device_that_keeps_its_data_on_another_node() {
    let Some(site) = Site::start(TWO_NODES) else { return };
    let mut block = claim("db");
    block["spec"]["volumeMode"] = json!("Block");
    let mut pod = pod_spec("db");
    pod["containers"][0]["volumeMounts"] = json!([]);
    pod["containers"][0]["volumeDevices"] = json!([{"name": "data", "devicePath": "/dev/data"}]);
    site.apply(&[block, stateful_set("db", &pod)]);
    assert_eq!(site.run("db", "blockdev --getsize64 /dev/data"), "67108864");
    site.run("db", "echo kept | dd of=/dev/data conv=fsync");

    let home = site.until_running("db");
    site.gantry(&format!("node drain {home}"));
    site.until_running_on("db", other(&home));
    assert_eq!(site.run("db", "head -c 4 /dev/data"), "kept");
    site.finish();
}

#[test]
fn a_claim_is_published_only_if_a_container_mounts_it() {
    let Some(site) = Site::start(ONE_NODE) else { return };
    let mut pod = pod_spec("db");
    pod["volumes"] = json!([
        {"name": "data", "persistentVolumeClaim": {"claimName": "db"}},
        {"name": "again", "persistentVolumeClaim": {"claimName": "db"}},
        {"name": "unused", "persistentVolumeClaim": {"claimName": "unused"}},
    ]);
    site.apply(&[claim("db"), claim("unused"), stateful_set("db", &pod)]);
    site.write_data("db");
    let volume = site.kubectl("get pvc db -o jsonpath={.spec.volumeName}");
    let mut targets = site.mounts("h2");
    targets.retain(|path| path.contains("kubernetes.io~csi"));
    assert!(!targets.is_empty());
    assert!(targets.iter().all(|path| path.contains(&volume)), "{targets:?}");
    site.finish();
}

#[test]
fn an_inline_volume_gets_its_secret_and_the_identity_of_its_pod() {
    let Some(site) = Site::start(ONE_NODE) else { return };
    site.kubectl("create secret generic inline --from-literal key=sesame");
    let mut pod = pod_spec("web");
    pod["volumes"] = json!([{"name": "data", "csi": {
        "driver": NAME, "volumeAttributes": {"color": "blue"}, "nodePublishSecretRef": {"name": "inline"},
    }}]);
    site.apply(&[stateful_set("web", &pod)]);
    let files = site.run("web", "cd /data; grep -h . color key pod.name pod.namespace");
    assert_eq!(files, "blue\nsesame\nweb-0\ndefault");
    site.finish();
    assert!(!site.driver.has_call(ATTACH, "started"));
}

#[test]
fn a_snapshot_and_a_clone_have_the_data_of_their_time() {
    let Some(site) = Site::start(ONE_NODE) else { return };
    let _ = site.cluster.apply(SNAPSHOT_DEFINITION).ok();
    site.deploy("db");
    site.write_data("db");
    site.apply(&[json!({
        "apiVersion": "snapshot.storage.k8s.io/v1", "kind": "VolumeSnapshot", "metadata": {"name": "first"},
        "spec": {"source": {"persistentVolumeClaimName": "db"}},
    })]);
    site.kubectl("wait volumesnapshot/first --for jsonpath={.status.readyToUse}=true");
    site.run("db", "echo later >/data/file; sync -f /data");

    let snapshot = json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "first"});
    let original = json!({"kind": "PersistentVolumeClaim", "name": "db"});
    for (name, source, content) in [("restored", snapshot, "kept"), ("clone", original, "later")] {
        let mut copy = claim(name);
        copy["spec"]["dataSource"] = source;
        site.apply(&[copy, stateful_set(name, &pod_spec(name))]);
        assert_eq!(site.run(name, "cat /data/file"), content);
    }
    site.finish();
}

#[test]
fn a_pod_waits_for_a_free_attachment_in_the_zone_of_its_volume() {
    let Some(cluster) = Kubernetes::start_as(TWO_NODES) else {
        return;
    };
    let site = Site::new(cluster);
    site.driver.write("h2.node", &json!({"zone": "b"}));
    site.driver.write("h3.node", &json!({"zone": "a", "limit": 1}));
    site.install();
    // Without a selected node, the driver provisions in the zone `a`.
    site.apply(&[json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "immediate"},
        "provisioner": NAME, "parameters": {"csi.storage.k8s.io/fstype": "ext4"},
    })]);
    for name in ["first", "second"] {
        let mut zonal = claim(name);
        zonal["spec"]["storageClassName"] = json!("immediate");
        site.apply(&[zonal, stateful_set(name, &pod_spec(name))]);
        site.until_running_on("first", "h3");
    }
    site.until_field("pvc/second", "/status/phase", "Bound");
    site.until_prints("explain second --nodes", &["the volume limit of driver"]);
    assert_eq!(site.kubectl("get pod second-0 -o jsonpath={.spec.nodeName}"), "");

    site.kubectl("delete statefulset first");
    site.until_running_on("second", "h3");
    site.finish();
}

#[test]
fn a_pod_keeps_its_volume_while_the_driver_and_the_agent_restart() {
    let Some(site) = Site::start(ONE_NODE) else { return };
    site.deploy("db");
    site.write_data("db");
    site.run("db", "touch /same-container");

    let deleted_ms = machine_ms();
    site.kubectl("delete pod -n kube-system -l app=loop");
    site.driver
        .until_call_since(deleted_ms, "NotifyRegistrationStatus", "h2", "OK");
    site.cluster.process("agent", "h2").kill();
    let killed_ms = machine_ms();
    site.cluster.start_agent("h2");
    site.driver.until_call_since(killed_ms, PUBLISH, "h2", "OK");
    assert_eq!(site.run("db", "cat /same-container /data/file"), "kept");
    assert!(!site.driver.has_call(UNPUBLISH, "started"));
    site.finish();
}
