//! The objects of CSI drivers. The tests play the sidecars, and the agents' reports.

use gantry_kube_objects::Json;
use gantry_model::ByteSize;
use gantry_model::csi::{CsiAttachment, CsiFailure, CsiPhase, CsiReport, CsiVolumeReport};
use gantry_state::Object;
use serde_json::json;

use crate::cluster::{Cluster, assert_refused, condition};

const CLAIM: &str = "PersistentVolumeClaim/data";
const VOLUME: &str = "PersistentVolume/disk";
/// From `printf vol-1disksn1 | sha256sum`.
const REQUEST: &str = "VolumeAttachment/csi-96f48705e51f69de3b85ee938c38fa52ab1b6de82c8ffff15ebe397335e534f3";
const DISK: &str = "
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteOnce, ReadOnlyMany]
  storageClassName: fast
  persistentVolumeReclaimPolicy: Delete
  csi: {driver: disks, volumeHandle: vol-1, fsType: xfs, nodeStageSecretRef: {namespace: storage, name: key}}";
const MOUNT: &str = "
spec:
  containers: [{name: main, volumeMounts: [{name: data, mountPath: /data}]}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]";

fn report(cluster: &mut Cluster, edit: impl FnOnce(&mut CsiReport)) {
    let mut node = cluster.state().node_named("n1").expect("the node exists").clone();
    edit(&mut node.facts.csi);
    cluster.store([Object::from(node)]);
    cluster.wait(1);
}

fn register(cluster: &mut Cluster, node_id: &str) {
    let drivers = json!({"disks": {"node_id": node_id, "topology": {"disks/zone": "a"}, "volumes_max": u32::MAX}});
    report(cluster, |csi| {
        csi.drivers = serde_json::from_value(drivers).expect("valid drivers")
    });
}

/// Returns a cluster whose pod `a` waits for the attacher, which has added its finalizer.
fn attaching() -> Cluster {
    let mut cluster = Cluster::new();
    register(&mut cluster, "i-1");
    cluster.apply("StorageClass/fast", "{provisioner: disks, allowVolumeExpansion: true}");
    cluster.apply(VOLUME, DISK);
    cluster.apply(CLAIM, "spec: {storageClassName: fast}");
    cluster.apply("Pod/a", MOUNT);
    cluster.apply(REQUEST, "metadata: {finalizers: [external-attacher/disks]}");
    cluster
}

fn set_status(cluster: &mut Cluster, object: &str, fields: &str) {
    assert_eq!(
        cluster.try_patch(object, "status", &format!("status: {{{fields}}}")),
        Ok(())
    );
}

fn attachment(cluster: &Cluster) -> CsiAttachment {
    cluster.state().csi_attachments().next().expect("an attachment").clone()
}

fn event(cluster: &Cluster, reason: &str) -> String {
    let found = cluster
        .list("Event")
        .into_iter()
        .find(|event| event.text("reason") == reason);
    found.unwrap_or_default().text("message").to_string()
}

/// Deletes the pod of an attached volume, and confirms that the node has unstaged it.
fn release(cluster: &mut Cluster) {
    cluster.delete("Pod/a");
    cluster.wait(10);
    let uid = attachment(cluster).uid;
    report(cluster, |csi| csi.released = [uid].into());
}

#[test]
fn a_volume_is_granted_after_its_attach_and_released_after_its_detach() {
    let mut cluster = attaching();
    let volume = attachment(&cluster).volume;
    assert_eq!((volume.fs_type.as_str(), volume.is_multi_node), ("xfs", false));
    assert_eq!(volume.stage_secret.unwrap().namespace, "storage");
    cluster.set_ready("a", false);
    set_status(&mut cluster, REQUEST, "attachError: {message: no slot}");
    assert_eq!(attachment(&cluster).phase, CsiPhase::Attaching);
    assert!(event(&cluster, "FailedAttachVolume").contains("no slot"));

    set_status(
        &mut cluster,
        REQUEST,
        "attached: true, attachmentMetadata: {device: sdb}",
    );
    let attached = attachment(&cluster);
    assert_eq!((attached.phase, attached.failure), (CsiPhase::Attached, None));
    assert_eq!(attached.publish_context["device"], "sdb");
    assert!(event(&cluster, "SuccessfulAttachVolume").contains("disk"));
    assert_eq!(
        cluster.get("Node/n1").strings("status.volumesInUse"),
        ["kubernetes.io/csi/disks^vol-1"]
    );

    release(&mut cluster);
    cluster.delete(CLAIM);
    set_status(&mut cluster, REQUEST, "detachError: {message: busy}");
    assert_eq!(attachment(&cluster).failure.unwrap().call, "ControllerUnpublishVolume");
    assert_eq!(cluster.get(VOLUME).text("status.phase"), "Bound");
    cluster.apply(REQUEST, "metadata: {finalizers: null}");
    assert_eq!(cluster.state().csi_attachments().count(), 0);
    assert_eq!(cluster.get(VOLUME).text("status.phase"), "Released");
    assert!(!cluster.get("Node/n1").has("status.volumesAttached"));
}

#[test]
fn an_unverified_attachment_is_detached_without_being_attached() {
    for is_published_by_driver in [true, false] {
        let mut cluster = attaching();
        set_status(&mut cluster, REQUEST, "attached: true");
        let claimed = CsiAttachment {
            uid: gantry_model::Uid(7),
            phase: CsiPhase::Releasing,
            is_unverified: true,
            ..attachment(&cluster)
        };
        release(&mut cluster);
        cluster.apply(REQUEST, "metadata: {finalizers: null}");
        cluster.store([Object::CsiAttachment(Box::new(claimed))]);
        cluster.wait(1);
        assert_eq!(cluster.find(REQUEST), None);

        let uid = attachment(&cluster).uid;
        report(&mut cluster, |csi| csi.released = [uid].into());
        let request = cluster.get(REQUEST);
        assert!(request.has("metadata.deletionTimestamp"));
        assert_eq!(request.strings("metadata.finalizers"), ["external-attacher/disks"]);
        if is_published_by_driver {
            cluster.apply(REQUEST, "metadata: {finalizers: null}");
        } else {
            set_status(&mut cluster, REQUEST, "attached: true");
        }
        assert_eq!(cluster.state().csi_attachments().count(), 0);
    }
}

#[test]
fn a_volume_attachment_that_a_client_deletes_grants_nothing_and_is_created_again() {
    let mut cluster = attaching();
    cluster.delete(REQUEST);
    set_status(&mut cluster, REQUEST, "attached: true");
    cluster.apply(REQUEST, "metadata: {finalizers: null}");
    assert_eq!(attachment(&cluster).phase, CsiPhase::Attaching);
    assert!(!cluster.get(REQUEST).has("metadata.deletionTimestamp"));
}

/// Differs.
#[test]
fn a_detach_gets_the_node_id_of_its_attach() {
    let mut cluster = attaching();
    set_status(&mut cluster, REQUEST, "attached: true");
    release(&mut cluster);
    register(&mut cluster, "i-2");
    assert!(cluster.get("CSINode/n1").items("spec.drivers").is_empty());
    assert_eq!(
        cluster.get(REQUEST).at("metadata.annotations")["csi.alpha.kubernetes.io/node-id"],
        "i-1"
    );
    cluster.apply(REQUEST, "metadata: {finalizers: null}");
    assert_eq!(cluster.get("CSINode/n1").items("spec.drivers")[0]["nodeID"], "i-2");
}

#[test]
fn a_csi_node_follows_its_agent() {
    let mut cluster = Cluster::with_nodes(2);
    cluster.apply("CSINode/other", "spec: {drivers: [{name: a, nodeID: a}]}");
    register(&mut cluster, "i-1");
    let driver =
        json!({"name": "disks", "nodeID": "i-1", "topologyKeys": ["disks/zone"], "allocatable": {"count": i32::MAX}});
    assert_eq!(cluster.get("CSINode/n1").items("spec.drivers"), [driver]);
    cluster.apply("Node/n1", "metadata: {labels: {edited: once}}");
    assert_eq!(
        cluster.get("Node/n1").at("metadata.annotations")["csi.volume.kubernetes.io/nodeid"],
        r#"{"disks":"i-1"}"#
    );
    report(&mut cluster, |csi| csi.drivers.clear());
    assert!(cluster.get("CSINode/n1").items("spec.drivers").is_empty());
    assert!(!cluster.get("Node/n1").has("metadata.annotations"));
    cluster.remove_node("n1");
    assert_eq!(cluster.names("CSINode"), ["other"]);
}

#[test]
fn a_claim_keeps_the_resizers_status_and_its_capacity_until_a_node_has_expanded_it() {
    let mut cluster = attaching();
    set_status(&mut cluster, REQUEST, "attached: true");
    cluster.apply(CLAIM, "spec: {resources: {requests: {storage: 2Gi}}}");
    cluster.apply(VOLUME, "spec: {capacity: {storage: 2Gi}}");
    assert_eq!(attachment(&cluster).expand_to, None);
    for fields in [
        "allocatedResources: {storage: 2Gi}, allocatedResourceStatuses: {storage: NodeResizePending}",
        "conditions: [{type: FileSystemResizePending, status: 'True'}]",
        "currentVolumeAttributesClassName: slow, modifyVolumeStatus: {status: Pending}",
    ] {
        set_status(&mut cluster, CLAIM, fields);
    }
    let CsiAttachment { volume, expand_to, .. } = attachment(&cluster);
    assert_eq!(expand_to, Some(ByteSize::mib(2048)));

    let failure = CsiFailure {
        call: "NodeExpandVolume".to_string(),
        message: "bad superblock".to_string(),
    };
    let failed = CsiVolumeReport {
        id: volume.id,
        expanded_to: Some(ByteSize::mib(1024)),
        failure: Some(failure),
    };
    report(&mut cluster, |csi| csi.volumes.push(failed));
    assert_eq!(cluster.get(CLAIM).text("status.capacity.storage"), "1Gi");
    assert_eq!(condition(&cluster.get(CLAIM), "NodeResizeError"), "True");
    assert!(event(&cluster, "FileSystemResizeFailed").contains("bad superblock"));

    report(&mut cluster, |csi| csi.volumes[0].expanded_to = expand_to);
    let expected = json!({
        "phase": "Bound", "accessModes": ["ReadWriteOnce", "ReadOnlyMany"],
        "capacity": {"storage": "2Gi"}, "allocatedResources": {"storage": "2Gi"},
        "currentVolumeAttributesClassName": "slow", "modifyVolumeStatus": {"status": "Pending"},
    });
    assert_eq!(cluster.get(CLAIM)["status"], expected);
    assert_eq!(attachment(&cluster).expand_to, None);
    assert!(event(&cluster, "FileSystemResizeSuccessful").contains("disk"));
}

/// Differs.
#[test]
fn a_claim_for_readers_cannot_write_to_a_single_writer_volume() {
    let mut cluster = Cluster::new();
    cluster.apply(VOLUME, DISK);
    cluster.apply(CLAIM, "spec: {storageClassName: fast, accessModes: [ReadOnlyMany]}");
    let claim = cluster.state().static_claim("default_PVC.data").unwrap();
    assert!(claim.is_read_only && claim.csi.as_ref().unwrap().is_multi_node);
}

#[test]
fn a_block_claim_holds_back_only_a_pod_that_mounts_it() {
    let mut cluster = Cluster::new();
    register(&mut cluster, "i-1");
    cluster.apply(VOLUME, &format!("{DISK}\n  volumeMode: Block"));
    cluster.apply(CLAIM, "spec: {storageClassName: fast, volumeMode: Block}");
    cluster.apply("Pod/a", MOUNT);
    cluster.apply(
        "Pod/b",
        &MOUNT
            .replace("volumeMounts", "volumeDevices")
            .replace("mountPath", "devicePath"),
    );
    cluster.apply(
        "Pod/c",
        "spec: {volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]}",
    );
    assert_eq!(cluster.named_pods(), "a v1 Pending, b v1 Ready, c v1 Ready");
}

#[test]
fn only_a_driver_that_attaches_can_fence() {
    const FENCES: &str = "metadata: {annotations: {gantry.io/detach-fences: 'true'}}";
    let mut cluster = Cluster::new();
    cluster.apply("CSIDriver/disks", FENCES);
    assert!(cluster.state().csi_driver("disks").detach_fences);
    assert_eq!(cluster.get("CSIDriver/disks").get("settings"), None);
    assert_refused(
        cluster.try_apply("CSIDriver/disks", &FENCES.replace("true", "yes")),
        422,
        "detach-fences",
    );
    cluster.apply(
        "CSIDriver/files",
        "spec: {attachRequired: false, volumeLifecycleModes: [Ephemeral]}",
    );
    cluster.apply("CSIDriver/files", FENCES);
    cluster.assert_warned("has no effect");
    let files = cluster.state().csi_driver("files");
    assert!(files.skips_attach && files.allows_inline && files.refuses_persistent && !files.detach_fences);
}
