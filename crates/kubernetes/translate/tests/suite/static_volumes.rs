//! Submitted PersistentVolumes and their claims.

use gantry_kube_objects::Json;
use gantry_model::spec::MountKind;

use crate::cluster::{Cluster, assert_refused, condition};

const CLAIM: &str = "PersistentVolumeClaim/data";
const VOLUME: &str = "PersistentVolume/disk";
const MOUNT: &str = "
spec:
  containers: [{name: main, volumeMounts: [{name: data, mountPath: /data}]}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]";
const LOCAL: &str = "local: {path: /srv}, nodeAffinity: {required: {nodeSelectorTerms: [
  {matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [n2]}]}]}}";
const CLASSLESS: &str = "spec: {storageClassName: ''}";

fn volume(size: &str, fields: &str) -> String {
    format!("spec: {{capacity: {{storage: {size}}}, accessModes: [ReadWriteOnce], {fields}}}")
}

fn phases(cluster: &Cluster) -> [String; 2] {
    [CLAIM, VOLUME].map(|object| {
        cluster
            .find(object)
            .unwrap_or_default()
            .text("status.phase")
            .to_string()
    })
}

/// Returns the source of the volume that the only running pod has.
fn mount(cluster: &Cluster) -> MountKind {
    let running = cluster.state().replicas().find(|replica| replica.holds_resources());
    running.expect("a pod runs").extra.submitted_volumes[0].source.clone()
}

fn workload(fields: &str) -> String {
    format!("spec:\n  {fields}\n  template:{}", MOUNT.replace('\n', "\n    "))
}

/// Returns the reason and message of each event of the claim.
fn claim_events(cluster: &Cluster) -> Vec<String> {
    let mut events = cluster.list("Event");
    events.retain(|event| event.text("involvedObject.kind") == "PersistentVolumeClaim");
    let lines = events
        .iter()
        .map(|event| format!("{}: {}", event.text("reason"), event.text("message")));
    let mut lines: Vec<String> = lines.collect();
    lines.sort();
    lines
}

#[test]
fn a_pod_gets_a_local_volume_on_its_node_in_any_order_of_creation() {
    let local = volume("2Gi", LOCAL);
    let objects = [(VOLUME, local.as_str()), (CLAIM, CLASSLESS), ("Pod/a", MOUNT)];
    for order in [[0, 1, 2], [2, 0, 1], [2, 1, 0], [1, 2, 0]] {
        let mut cluster = Cluster::with_nodes(3);
        for (object, yaml) in order.map(|index| objects[index]) {
            cluster.apply(object, yaml);
        }
        assert_eq!(phases(&cluster), ["Bound", "Bound"], "{order:?}");
        assert_eq!(cluster.get(CLAIM).text("status.capacity.storage"), "2Gi");
        assert_eq!(cluster.named_pods(), "a v1 Ready", "{order:?}");
        assert_eq!(cluster.get("Pod/a").text("spec.nodeName"), "n2");
        assert!(matches!(mount(&cluster), MountKind::Bind { source, .. } if source == "/srv"));
        assert_eq!(cluster.names("PersistentVolume"), ["disk"]);
    }
}

#[test]
fn a_workload_that_waits_for_a_claim_gets_its_volume() {
    let template = workload("replicas: 1");
    for kind in ["Deployment", "StatefulSet"] {
        for (claim, class, is_volume_last) in [
            ("spec: {storageClassName: manual}", "manual", false),
            ("spec: {storageClassName: manual, volumeName: disk}", "manual", true),
            (CLASSLESS, "''", true),
        ] {
            let mut cluster = Cluster::new();
            let disk = volume("1Gi", &format!("hostPath: {{path: /srv}}, storageClassName: {class}"));
            let mut objects = [(VOLUME, disk.as_str()), (CLAIM, claim)];
            if is_volume_last {
                objects.reverse();
            }
            cluster.apply(&format!("{kind}/a"), &template);
            for (object, yaml) in objects {
                cluster.apply(object, yaml);
            }
            assert_eq!(phases(&cluster), ["Bound", "Bound"], "{kind}, {claim}");
            assert_eq!(cluster.pods(), "1 v1 Ready", "{kind}, {claim}");
            assert!(matches!(mount(&cluster), MountKind::Bind { .. }), "{kind}, {claim}");
        }
    }
}

#[test]
fn a_workload_gets_the_volume_of_a_new_claim_without_a_restart() {
    let mut cluster = Cluster::with_nodes(2);
    cluster.apply("Deployment/web", &workload("replicas: 1"));
    let share = "nfs: {server: files, path: /srv}";
    for (name, source) in [("share", share), ("local", LOCAL), ("other", share)] {
        cluster.apply(&format!("PersistentVolume/{name}"), &volume("1Gi", source));
        cluster.apply(CLAIM, CLASSLESS);
        assert_eq!(cluster.pods(), "1 v1 Ready", "{name}");
        assert_eq!(matches!(mount(&cluster), MountKind::Bind { .. }), source == LOCAL);
        let service = cluster.state().services().next().expect("it exists");
        assert_eq!((service.revision, service.spec.is_pinned()), (1, source == LOCAL));
        assert_eq!(cluster.state().volumes("").count(), 0);
        cluster.delete(CLAIM);
        cluster.delete(&format!("Pod/{}", cluster.names("Pod")[0]));
        assert_eq!(cluster.find(CLAIM), None);
    }
    cluster.apply(CLAIM, "{}");
    assert_eq!(cluster.pods(), "1 v1 Ready");
    assert_eq!(cluster.state().volumes("").count(), 1);
}

#[test]
fn a_pod_with_a_file_share_leaves_a_failed_node_and_one_with_a_host_path_waits() {
    for (source, moves) in [
        ("nfs: {server: files, path: /srv}", true),
        ("hostPath: {path: /srv}", false),
    ] {
        let mut cluster = Cluster::with_nodes(2);
        cluster.apply(VOLUME, &volume("1Gi", source));
        cluster.apply(CLAIM, CLASSLESS);
        cluster.apply("Deployment/web", &workload("replicas: 1"));
        let node = cluster.list("Pod")[0].text("spec.nodeName").to_string();
        cluster.disconnect(&node);
        let state = cluster.state();
        let has_moved = state
            .replicas()
            .filter_map(|replica| replica.node)
            .any(|node| state.is_ready(node));
        assert_eq!(has_moved, moves, "{source}");
    }
}

#[test]
fn a_claim_with_a_missing_class_is_pending_until_the_class_exists() {
    let mut cluster = Cluster::new();
    cluster.apply(CLAIM, "spec: {storageClassName: fast}");
    cluster.assert_warned("\"fast\" not found");
    cluster.apply("Pod/a", MOUNT);
    assert_eq!(phases(&cluster), ["Pending", ""]);
    let events = claim_events(&cluster);
    assert_eq!(events.len(), 1, "{events:?}");
    assert!(
        events[0].starts_with("ProvisioningFailed") && events[0].contains("gantry.io/local"),
        "{events:?}"
    );
    let pod = cluster.get("Pod/a");
    assert!(
        pod["status"]["conditions"].to_string().contains("gantry.io/local"),
        "{pod}"
    );
    cluster.apply("StorageClass/fast", "provisioner: gantry.io/local");
    assert_eq!(cluster.named_pods(), "a v1 Ready");
    assert_eq!(phases(&cluster), ["Bound", ""]);
}

#[test]
fn a_volume_is_provisioned_within_the_topologies_of_its_class_and_not_with_mount_options() {
    let topologies = "allowedTopologies: [{matchLabelExpressions: [{key: kubernetes.io/hostname, values: [n3]}]}]";
    let delayed = "volumeBindingMode: WaitForFirstConsumer";
    for (provisioner, fields, node, selected) in [
        ("gantry.io/local", topologies, "n3", false),
        ("example.com/paths", topologies, "", true),
        ("gantry.io/local", "mountOptions: [noatime]", "", false),
    ] {
        let mut cluster = Cluster::with_nodes(3);
        cluster.apply(
            "StorageClass/a",
            &format!("{{provisioner: {provisioner}, {delayed}, {fields}}}"),
        );
        cluster.apply(CLAIM, "spec: {storageClassName: a}");
        cluster.apply("Pod/a", MOUNT);
        assert_eq!(
            cluster.get("Pod/a").text("spec.nodeName"),
            node,
            "{provisioner}, {fields}"
        );
        let annotations = cluster.get(CLAIM).string_map("metadata.annotations");
        let annotated = annotations
            .get("volume.kubernetes.io/selected-node")
            .map(String::as_str);
        assert_eq!(annotated, selected.then_some("n3"), "{provisioner}, {fields}");
    }
}

/// Gives the pod an ephemeral volume instead of the claim.
fn ephemeral(yaml: &str, class: &str) -> String {
    let spec = format!(
        "{{storageClassName: {class}, accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 1Gi}}}}}}"
    );
    let source = format!("ephemeral: {{volumeClaimTemplate: {{spec: {spec}}}}}");
    yaml.replace("persistentVolumeClaim: {claimName: data}", &source)
}

#[test]
fn each_pod_owns_the_claim_of_its_ephemeral_volume() {
    for kind in ["Deployment", "StatefulSet"] {
        let mut cluster = Cluster::with_nodes(2);
        let object = format!("{kind}/web");
        cluster.apply(&object, &ephemeral(&workload("replicas: 1"), "standard"));
        let mut volumes = Vec::new();
        for _ in 0..2 {
            assert_eq!(cluster.pods(), "1 v1 Ready", "{kind}");
            let pod = cluster.list("Pod").remove(0);
            let name = pod.text("metadata.name");
            assert_eq!(cluster.names("PersistentVolumeClaim"), [format!("{name}-data")]);
            let claim = cluster.list("PersistentVolumeClaim").remove(0);
            assert_eq!(claim["metadata"]["ownerReferences"][0]["uid"], pod["metadata"]["uid"]);
            assert_eq!(cluster.names("PersistentVolume"), [claim.text("spec.volumeName")]);
            volumes.push(claim.text("spec.volumeName").to_string());
            let state = cluster.state();
            assert!(state.nodes().all(|node| state.volumes_pinned_to(node.id).count() == 0));
            cluster.delete(&format!("Pod/{name}"));
        }
        assert_ne!(volumes[0], volumes[1]);
        cluster.delete(&object);
        assert_eq!(cluster.names("PersistentVolumeClaim"), [""; 0]);
        assert_eq!(cluster.state().volumes("").count(), 0);
    }
}

#[test]
fn a_pod_leaves_a_drained_node_without_its_ephemeral_volume() {
    for kind in ["Deployment", "StatefulSet"] {
        let mut cluster = Cluster::with_nodes(2);
        cluster.apply(&format!("{kind}/web"), &ephemeral(&workload("replicas: 1"), "standard"));
        let node = |cluster: &Cluster| cluster.list("Pod")[0].text("spec.nodeName").to_string();
        let first = node(&cluster);
        let volumes = cluster.names("PersistentVolume");
        cluster.drain(&first);
        assert_eq!(cluster.pods(), "1 v1 Ready", "{kind}");
        assert_ne!(node(&cluster), first);
        assert_eq!(cluster.state().volumes("").count(), 1, "{kind}");
        assert_ne!(cluster.names("PersistentVolume"), volumes);
    }
}

#[test]
fn an_ephemeral_volume_waits_for_the_quota_and_gets_a_submitted_volume() {
    let mut cluster = Cluster::with_nodes(3);
    cluster.apply(VOLUME, &volume("1Gi", LOCAL));
    cluster.apply("ResourceQuota/disk", "spec: {hard: {requests.storage: 1Mi}}");
    cluster.apply("Pod/a", &ephemeral(MOUNT, "''"));
    let events = cluster.list("Event");
    let refusal = events.iter().find(|event| event["reason"] == "FailedBinding");
    assert!(
        refusal.is_some_and(|event| event.text("message").contains("quota")),
        "{events:?}"
    );
    cluster.delete("ResourceQuota/disk");
    assert_eq!(cluster.get("Pod/a").text("spec.nodeName"), "n2");
    assert!(matches!(mount(&cluster), MountKind::Bind { source, .. } if source == "/srv"));
    cluster.delete("Pod/a");
    assert_eq!(cluster.get(VOLUME).text("status.phase"), "Released");
}

#[test]
fn a_pod_does_not_take_a_claim_that_has_the_name_of_its_ephemeral_one() {
    let mut cluster = Cluster::new();
    cluster.apply("PersistentVolumeClaim/a-data", "{}");
    cluster.apply("Pod/a", &ephemeral(MOUNT, "standard"));
    let waiting = cluster.get("Pod/a")["status"].to_string();
    assert!(waiting.contains("was not created for this pod"), "{waiting}");
    cluster.delete("Pod/a");
    assert_eq!(cluster.names("PersistentVolumeClaim"), ["a-data"]);
}

#[test]
fn an_external_provisioner_gets_the_node_of_the_first_pod_and_the_released_volume() {
    let mut cluster = Cluster::with_nodes(3);
    let class = "{provisioner: example.com/paths, volumeBindingMode: WaitForFirstConsumer,
        metadata: {annotations: {storageclass.kubernetes.io/is-default-class: 'true'}}}";
    cluster.apply("StorageClass/paths", class);
    cluster.apply(CLAIM, "{}");
    let annotation = |cluster: &Cluster, key: &str| {
        let mut annotations = cluster.get(CLAIM).string_map("metadata.annotations");
        annotations
            .remove(&format!("volume.kubernetes.io/{key}"))
            .unwrap_or_default()
    };
    assert_eq!(annotation(&cluster, "storage-provisioner"), "");
    cluster.apply(
        "Pod/a",
        &format!("{MOUNT}\n  nodeSelector: {{kubernetes.io/hostname: n2}}"),
    );
    assert_eq!(annotation(&cluster, "storage-provisioner"), "example.com/paths");
    assert_eq!(annotation(&cluster, "selected-node"), "n2");
    let events = claim_events(&cluster);
    let reasons = Vec::from_iter(events.iter().filter_map(|event| event.split(':').next()));
    assert_eq!(reasons, ["ExternalProvisioning", "WaitForFirstConsumer"]);

    let uid = cluster.get(CLAIM).text("metadata.uid").to_string();
    let fields = format!(
        "{LOCAL}, persistentVolumeReclaimPolicy: Delete, claimRef: {{namespace: default, name: data, uid: '{uid}'}}"
    );
    let metadata = "metadata: {annotations: {pv.kubernetes.io/provisioned-by: example.com/paths}}";
    cluster.apply(VOLUME, &format!("{metadata}\n{}", volume("1Gi", &fields)));
    assert_eq!(cluster.named_pods(), "a v1 Ready");
    cluster.delete("Pod/a");
    cluster.delete(CLAIM);
    assert_eq!(phases(&cluster), ["", "Released"]);
}

#[test]
fn the_pods_of_a_stateful_set_get_local_volumes_on_the_nodes_that_their_rules_allow() {
    let mut cluster = Cluster::with_nodes(4);
    let class = "{provisioner: kubernetes.io/no-provisioner, volumeBindingMode: WaitForFirstConsumer}";
    cluster.apply("StorageClass/local", class);
    cluster.apply("Node/n1", "spec: {unschedulable: true}");
    for (name, size, node) in [("a", 1, 1), ("b", 1, 2), ("c", 1, 2), ("d", 2, 3)] {
        let source = LOCAL
            .replace("n2", &format!("n{node}"))
            .replace("/srv", &format!("/srv/{name}"));
        let fields = format!("storageClassName: local, {source}");
        cluster.apply(
            &format!("PersistentVolume/{name}"),
            &volume(&format!("{size}Gi"), &fields),
        );
    }
    let set = "
spec:
  replicas: 3
  podManagementPolicy: Parallel
  template:
    spec:
      containers: [{name: main, volumeMounts: [{name: data, mountPath: /data}]}]
      affinity: {podAntiAffinity: {requiredDuringSchedulingIgnoredDuringExecution: [{labelSelector: {}, topologyKey: kubernetes.io/hostname}]}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {storageClassName: local, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}";
    cluster.apply("StatefulSet/db", set);
    let sorted = |cluster: &Cluster, kind: &str, path: &str| {
        let mut values = Vec::from_iter(cluster.list(kind).iter().map(|object| object.text(path).to_string()));
        values.sort();
        values
    };
    assert_eq!(
        sorted(&cluster, "PersistentVolumeClaim", "spec.volumeName"),
        ["", "b", "d"]
    );
    assert_eq!(sorted(&cluster, "Pod", "spec.nodeName"), ["", "n2", "n3"]);
    cluster.apply("Node/n1", "spec: {unschedulable: false}");
    assert_eq!(
        sorted(&cluster, "PersistentVolumeClaim", "spec.volumeName"),
        ["a", "b", "d"]
    );

    let node = cluster.get("Pod/db-0").text("spec.nodeName").to_string();
    cluster.delete("Pod/db-0");
    assert_eq!(cluster.get("Pod/db-0").text("spec.nodeName"), node);
    assert_eq!(cluster.named_pods(), "db-0 v1 Ready, db-1 v1 Ready, db-2 v1 Ready");
}

#[test]
fn a_baseline_namespace_gets_a_host_path_only_through_a_claim() {
    let mut cluster = Cluster::new();
    let baseline = "metadata: {labels: {pod-security.kubernetes.io/enforce: baseline}}";
    cluster.apply("Namespace/default", baseline);
    cluster.apply(VOLUME, &volume("1Gi", "hostPath: {path: /srv}"));
    cluster.apply(CLAIM, CLASSLESS);
    cluster.apply("Pod/a", MOUNT);
    assert_eq!(cluster.named_pods(), "a v1 Ready");
    let direct = MOUNT.replace("persistentVolumeClaim: {claimName: data}", "hostPath: {path: /srv}");
    assert_refused(cluster.try_apply("Pod/b", &direct), 403, "bind mount of /srv");
}

#[test]
fn a_claim_gets_the_volume_that_it_names_or_that_names_it_or_else_the_smallest_that_suits() {
    let path = "hostPath: {path: /srv}";
    let reserved = format!("{path}, claimRef: {{namespace: default, name: data}}");
    for (claim, disk, expected) in [
        ("storageClassName: ''", path, "small"),
        ("storageClassName: '', volumeName: disk", path, "disk"),
        (
            "storageClassName: '', selector: {matchLabels: {tier: fast}}",
            path,
            "disk",
        ),
        ("storageClassName: '', accessModes: [ReadWriteMany]", path, ""),
        (
            "storageClassName: manual",
            "hostPath: {path: /srv}, storageClassName: manual",
            "disk",
        ),
        ("storageClassName: standard", reserved.as_str(), "disk"),
        ("storageClassName: standard", path, ""),
    ] {
        let mut cluster = Cluster::new();
        cluster.apply(
            VOLUME,
            &format!("metadata: {{labels: {{tier: fast}}}}\n{}", volume("3Gi", disk)),
        );
        cluster.apply("PersistentVolume/small", &volume("2Gi", path));
        cluster.apply("PersistentVolume/tiny", &volume("1Mi", path));
        cluster.apply(CLAIM, &format!("spec: {{{claim}}}"));
        assert_eq!(cluster.get(CLAIM).text("spec.volumeName"), expected, "{claim}");
    }
}

#[test]
fn a_volume_is_released_after_its_pod_has_exited_and_serves_no_new_claim_until_its_reference_is_removed() {
    let mut cluster = Cluster::new();
    cluster.apply(
        VOLUME,
        &volume("1Gi", "nfs: {server: files, path: /srv}, mountOptions: [hard]"),
    );
    assert_eq!(phases(&cluster), ["", "Available"]);
    cluster.apply(CLAIM, CLASSLESS);
    cluster.apply("Pod/a", MOUNT);
    assert!(
        matches!(mount(&cluster), MountKind::Volume { device: Some(device), .. } if device.options == "addr=files,vers=auto,hard")
    );
    cluster.apply(VOLUME, "spec: {claimRef: {name: other, uid: null}}");
    assert_eq!(phases(&cluster), ["Lost", "Available"]);
    cluster.apply(VOLUME, "spec: {claimRef: {name: data}}");
    cluster.delete(CLAIM);
    assert_eq!(phases(&cluster), ["Bound", "Bound"]);
    cluster.delete("Pod/a");
    assert_eq!(phases(&cluster), ["", "Released"]);

    cluster.apply(CLAIM, CLASSLESS);
    cluster.apply("Pod/a", MOUNT);
    let pod = cluster.get("Pod/a");
    assert!(pod["status"]["conditions"].to_string().contains("unbound"), "{pod}");
    assert_eq!(condition(&pod, "PodScheduled"), "False Unschedulable");
    cluster.apply(VOLUME, "spec: {claimRef: null}");
    assert_eq!(cluster.named_pods(), "a v1 Ready");

    cluster.delete(VOLUME);
    assert_eq!(phases(&cluster), ["Bound", "Bound"]);
    cluster.apply(VOLUME, "metadata: {finalizers: null}");
    assert_eq!(phases(&cluster), ["Lost", ""]);
}

#[test]
fn statuses_can_be_written_and_a_deleted_volume_goes_after_its_claim() {
    let mut cluster = Cluster::new();
    cluster.apply(VOLUME, &volume("1Gi", "flexVolume: {driver: example.com/disks}"));
    cluster.assert_warned("no pod can mount");
    assert_eq!(
        cluster.get(VOLUME)["metadata"]["finalizers"][0],
        "kubernetes.io/pv-protection"
    );
    cluster.apply(CLAIM, CLASSLESS);
    cluster.apply("Pod/a", MOUNT);
    let waiting = cluster.get("Pod/a")["status"].to_string();
    assert!(waiting.contains("Gantry mounts csi"), "{waiting}");
    cluster.delete("Pod/a");
    let condition = "status: {conditions: [{type: Checked, status: 'True'}]}";
    cluster.try_patch(CLAIM, "status", condition).unwrap();
    cluster
        .try_patch(VOLUME, "status", "status: {reason: Checked}")
        .unwrap();
    assert_eq!(cluster.get(CLAIM)["status"]["conditions"][0]["type"], "Checked");
    assert_eq!(cluster.get(VOLUME).text("status.reason"), "Checked");
    cluster.delete(VOLUME);
    assert_eq!(phases(&cluster), ["Bound", "Bound"]);
    cluster.delete(CLAIM);
    assert_eq!(phases(&cluster), ["", ""]);
}

#[test]
fn the_objects_of_csi_drivers_are_stored_without_a_warning() {
    let mut cluster = Cluster::new();
    for (object, yaml) in [
        ("CSIDriver/a", "spec: {podInfoOnMount: true}"),
        ("CSINode/a", "spec: {drivers: [{name: a, nodeID: a}]}"),
        ("CSIStorageCapacity/a", "{storageClassName: a, capacity: 1Gi}"),
        (
            "VolumeAttachment/a",
            "spec: {attacher: a, nodeName: a, source: {persistentVolumeName: a}}",
        ),
        ("VolumeAttributesClass/a", "{driverName: a, parameters: {a: b}}"),
    ] {
        cluster.apply(object, yaml);
        assert_eq!(cluster.warnings, [""; 0], "{object}");
    }
    assert!(cluster.get("CSIDriver/a").is_true("spec.attachRequired"));
    cluster
        .try_patch("VolumeAttachment/a", "status", "status: {attached: true}")
        .unwrap();
    assert!(cluster.get("VolumeAttachment/a").is_true("status.attached"));
}

#[test]
fn a_volume_without_a_provisioner_is_deleted_only_below_tmp() {
    for (path, policy, phase) in [
        ("/tmp/a", "Delete", ""),
        ("/srv", "Delete", "Failed"),
        ("/tmp/a", "Recycle", "Failed"),
    ] {
        let mut cluster = Cluster::new();
        let fields = format!("hostPath: {{path: {path}}}, persistentVolumeReclaimPolicy: {policy}");
        cluster.apply(VOLUME, &volume("1Gi", &fields));
        cluster.apply(CLAIM, CLASSLESS);
        cluster.delete(CLAIM);
        assert_eq!(phases(&cluster), ["", phase], "{path}, {policy}");
    }
}

#[test]
fn a_deleted_attributes_class_remains_while_a_volume_refers_to_it() {
    const CLASS: &str = "VolumeAttributesClass/fast";
    let mut cluster = Cluster::new();
    cluster.apply(CLASS, "{driverName: a, parameters: {a: b}}");
    cluster.apply(
        VOLUME,
        &volume(
            "1Gi",
            "csi: {driver: a, volumeHandle: a}, volumeAttributesClassName: fast",
        ),
    );
    cluster.delete(CLASS);
    assert!(cluster.get(CLASS).has("metadata.deletionTimestamp"));
    cluster.delete(VOLUME);
    assert_eq!(cluster.find(CLASS), None);
}

#[test]
fn the_built_in_class_can_be_unmarked_as_the_default() {
    const STANDARD: &str = "StorageClass/standard";
    const DEFAULT: &str = "storageclass.kubernetes.io/is-default-class";
    let mut cluster = Cluster::new();
    let before = cluster.get(STANDARD);
    cluster.apply(STANDARD, &format!("metadata: {{annotations: {{{DEFAULT}: 'false'}}}}"));
    cluster.assert_warned("until you mark another class");
    let after = cluster.get(STANDARD);
    assert_eq!(after.string_map("metadata.annotations")[DEFAULT], "false");
    assert_eq!(after.text("metadata.uid"), before.text("metadata.uid"));
    assert_eq!(cluster.names("StorageClass"), ["standard"]);
    assert_refused(
        cluster.try_apply(STANDARD, "allowVolumeExpansion: false"),
        403,
        "built in",
    );
}
