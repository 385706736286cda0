//! Where pods with CSI volumes run, how they leave a node, and which node backs their volumes up.

use gantry_kube_objects::Json;
use gantry_kube_translate::track_csi_backups;
use gantry_leader::admission::volume_adoption::find_local;
use gantry_leader::admission::volume_moves::{RestoreRequest, restore};
use gantry_leader::volumes::csi_backups::{Obstacle, backup_obstacle, is_outdated};
use gantry_leader::volumes::retention::{expendable, findings};
use gantry_model::csi::{CsiNodeDriver, CsiPhase, CsiReport};
use gantry_model::volume_copy::{COPY_RETENTION, CopyKind, Lineage, VolumeCopy};
use gantry_model::{MoveId, Uid};
use gantry_reconcile::volume_moves::{MoveError, MoveGroup, left_to_drain, users};
use gantry_state::{Object, State};
use serde_json::{Value, json};

use crate::cluster::{Cluster, assert_refused};

const DATA: &str = "default_PVC.data";
const CLAIM: &str = "PersistentVolumeClaim/data";
const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";

fn report(cluster: &mut Cluster, node: &str, edit: impl FnOnce(&mut CsiReport)) {
    let mut node = cluster.state().node_named(node).expect("the node exists").clone();
    edit(&mut node.facts.csi);
    cluster.store([Object::from(node)]);
    cluster.wait(1);
}

fn register(cluster: &mut Cluster, node: &str, volumes_max: Option<u32>) {
    let driver = CsiNodeDriver {
        node_id: node.to_string(),
        volumes_max,
        ..CsiNodeDriver::default()
    };
    report(cluster, node, |csi| {
        csi.drivers = [("disks".to_string(), driver)].into()
    });
}

/// Confirms that the node has unstaged the volumes that it no longer needs.
fn release(cluster: &mut Cluster, node: &str) {
    cluster.wait(10);
    let releasing = cluster
        .state()
        .csi_attachments()
        .filter(|attachment| attachment.phase == CsiPhase::Releasing);
    let released = releasing.map(|attachment| attachment.uid).collect();
    report(cluster, node, |csi| csi.released = released);
}

/// Starts three nodes, of which these have the driver.
fn with_driver_on(nodes: &[&str]) -> Cluster {
    let mut cluster = Cluster::with_nodes(3);
    cluster.apply(
        "CSIDriver/disks",
        "spec: {attachRequired: false, storageCapacity: true}",
    );
    cluster.apply("StorageClass/fast", "provisioner: disks");
    for node in nodes {
        register(&mut cluster, node, None);
    }
    cluster
}

fn provision(cluster: &mut Cluster, name: &str, mode: &str) {
    let spec = json!({
        "capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "storageClassName": "fast", "volumeMode": mode,
        "csi": {"driver": "disks", "volumeHandle": name},
    });
    cluster.apply(&format!("PersistentVolume/{name}"), &json!({"spec": spec}).to_string());
}

fn bind(cluster: &mut Cluster, claim: &str) {
    provision(cluster, claim, "Filesystem");
    cluster.apply(
        &format!("PersistentVolumeClaim/{claim}"),
        "spec: {storageClassName: fast}",
    );
}

fn deployment(replicas: u32) -> Value {
    let pod = json!({
        "containers": [{"name": "main", "volumeMounts": [{"name": "data", "mountPath": "/data"}]}],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}],
    });
    json!({"spec": {"replicas": replicas, "template": {"spec": pod}}})
}

fn deploy(cluster: &mut Cluster, replicas: u32) {
    cluster.apply("Deployment/db", &deployment(replicas).to_string());
}

fn stateful_set(replicas: u32) -> String {
    let mut set = deployment(replicas);
    let claim = json!({"accessModes": ["ReadWriteOnce"], "storageClassName": "fast", "resources": {"requests": {"storage": "1Gi"}}});
    set.remove_at("spec.template.spec.volumes");
    set.set("spec.podManagementPolicy", "Parallel");
    set.set(
        "spec.volumeClaimTemplates",
        json!([{"metadata": {"name": "data"}, "spec": claim}]),
    );
    set.to_string()
}

/// Returns the sorted nodes of the pods that may run.
fn nodes(cluster: &Cluster) -> Vec<String> {
    let state = cluster.state();
    let running = state.replicas().filter(|replica| replica.holds_resources());
    let mut names: Vec<String> = running
        .filter_map(|replica| Some(state.node(replica.node?)?.name.clone()))
        .collect();
    names.sort();
    names
}

#[track_caller]
fn assert_waits(cluster: &Cluster, text: &str) {
    let explanations = cluster
        .state()
        .replicas()
        .filter_map(|replica| replica.explanation.as_ref());
    let reasons: Vec<&str> = explanations.map(|why| why.summary.as_str()).collect();
    assert!(reasons.iter().any(|reason| reason.contains(text)), "{reasons:?}");
}

#[test]
fn a_pod_waits_for_a_node_with_its_driver() {
    let mut cluster = with_driver_on(&[]);
    bind(&mut cluster, "data");
    deploy(&mut cluster, 1);
    assert_waits(&cluster, "driver disks is not registered");
    register(&mut cluster, "n2", None);
    assert_eq!(nodes(&cluster), ["n2"]);
    assert_eq!(cluster.state().all_volumes().count(), 0);
}

#[test]
fn the_users_of_a_volume_share_a_node_and_all_stop_before_they_leave_it() {
    let mut cluster = with_driver_on(&["n1", "n2", "n3"]);
    bind(&mut cluster, "data");
    deploy(&mut cluster, 2);
    cluster.scale("Deployment/db", 3);
    let home = nodes(&cluster).remove(0);
    assert_eq!(nodes(&cluster), [home.as_str(); 3]);
    cluster.delay_stops(true);
    cluster.drain(&home);
    assert_eq!(nodes(&cluster), [home.as_str(); 3]);
    cluster.delay_stops(false);
    release(&mut cluster, &home);
    let next = nodes(&cluster).remove(0);
    assert_ne!(next, home);
    assert_eq!(nodes(&cluster), [next.as_str(); 3]);
}

#[test]
fn one_batch_respects_the_volume_limits() {
    let mut cluster = with_driver_on(&[]);
    register(&mut cluster, "n1", Some(1));
    register(&mut cluster, "n2", Some(2));
    for ordinal in 0..4 {
        bind(&mut cluster, &format!("data-db-{ordinal}"));
    }
    cluster.apply("StatefulSet/db", &stateful_set(4));
    assert_eq!(nodes(&cluster), ["n1", "n2", "n2"]);
    assert_waits(&cluster, "the volume limit of driver disks is reached");
}

#[test]
fn a_template_that_gets_csi_volumes_pins_nothing_and_still_gets_claims() {
    let mut cluster = with_driver_on(&["n1"]);
    cluster.apply("StatefulSet/db", &stateful_set(1));
    provision(&mut cluster, "first", "Filesystem");
    assert_eq!(nodes(&cluster), ["n1"]);
    cluster.scale("StatefulSet/db", 2);
    assert_eq!(cluster.names("PersistentVolumeClaim"), ["data-db-0", "data-db-1"]);
    let service = cluster.state().services().next().unwrap();
    assert_eq!((service.revision, service.spec.is_pinned()), (1, false));
}

#[test]
fn the_only_pod_of_a_template_leaves_a_drained_node() {
    let mut cluster = with_driver_on(&["n1"]);
    cluster.apply("StatefulSet/db", &stateful_set(1));
    provision(&mut cluster, "first", "Filesystem");
    assert_eq!(nodes(&cluster), ["n1"]);
    register(&mut cluster, "n2", None);
    cluster.drain("n1");
    release(&mut cluster, "n1");
    assert_eq!(nodes(&cluster), ["n2"]);
}

#[test]
fn a_deployment_gets_its_lease_when_its_claim_is_bound() {
    let mut cluster = with_driver_on(&["n1"]);
    let mut leased = deployment(1);
    let toleration = json!({"key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 0});
    leased.set("spec.template.spec.tolerations", json!([toleration]));
    cluster.apply("Deployment/db", &leased.to_string());
    assert!(!cluster.state().services().next().unwrap().spec.is_leased());
    bind(&mut cluster, "data");
    cluster.apply("Deployment/db", "metadata: {labels: {written: again}}");
    let service = cluster.state().services().next().unwrap();
    assert_eq!((service.revision, service.spec.is_leased()), (1, true));
}

#[test]
fn a_pod_that_is_older_than_its_volume_has_only_waited_for_the_binding() {
    let mut cluster = with_driver_on(&["n1"]);
    cluster.apply(CLAIM, "spec: {storageClassName: fast}");
    deploy(&mut cluster, 1);
    cluster.wait(5);
    provision(&mut cluster, "data", "Filesystem");
    assert_eq!(nodes(&cluster), ["n1"]);
    let events = cluster.events("Warning").join("\n");
    assert!(events.contains("FailedScheduling: waiting for the binding"), "{events}");
}

#[test]
fn a_block_volume_is_not_mounted() {
    let mut cluster = with_driver_on(&["n1"]);
    provision(&mut cluster, "data", "Block");
    cluster.apply(CLAIM, "spec: {storageClassName: fast, volumeMode: Block}");
    deploy(&mut cluster, 1);
    assert_waits(&cluster, "has the volumeMode Block");
}

#[test]
fn a_volume_is_provisioned_where_the_driver_runs_and_has_room() {
    let mut cluster = with_driver_on(&["n1", "n2"]);
    let offer = |cluster: &mut Cluster, node: &str, size: &str| {
        let room = json!({"storageClassName": "late", "capacity": size, "nodeTopology": {"matchLabels": {"kubernetes.io/hostname": node}}});
        cluster.apply(&format!("CSIStorageCapacity/{node}"), &room.to_string());
        cluster.get(CLAIM).at("metadata.annotations")[SELECTED_NODE].clone()
    };
    cluster.apply(
        "StorageClass/late",
        "{provisioner: disks, volumeBindingMode: WaitForFirstConsumer}",
    );
    cluster.apply(CLAIM, "spec: {storageClassName: late}");
    deploy(&mut cluster, 1);
    assert_eq!(offer(&mut cluster, "n3", "9Gi"), Value::Null);
    assert_eq!(offer(&mut cluster, "n1", "1Mi"), Value::Null);
    assert_eq!(offer(&mut cluster, "n2", "1Gi"), "n2");
    // The provisioner fails there.
    offer(&mut cluster, "n2", "1Mi");
    cluster.apply(
        CLAIM,
        &json!({"metadata": {"annotations": {SELECTED_NODE: null}}}).to_string(),
    );
    assert_eq!(offer(&mut cluster, "n1", "2Gi"), "n1");
}

#[test]
fn a_drain_stops_the_driver_after_its_volumes_are_unstaged() {
    let mut cluster = with_driver_on(&["n1"]);
    let drained = cluster.state().node_named("n1").unwrap().id;
    cluster.apply("DaemonSet/driver", "{}");
    bind(&mut cluster, "data");
    deploy(&mut cluster, 1);
    register(&mut cluster, "n2", None);
    cluster.drain("n1");
    // The driver restarts.
    report(&mut cluster, "n1", |csi| csi.drivers.clear());
    cluster.wait(10);
    register(&mut cluster, "n1", None);
    assert_eq!(nodes(&cluster), ["n1", "n2", "n2", "n3"]);
    assert_eq!(left_to_drain(cluster.state(), drained).len(), 1);
    release(&mut cluster, "n1");
    cluster.wait(10);
    assert_eq!(nodes(&cluster), ["n2", "n2", "n3"]);
    assert!(left_to_drain(cluster.state(), drained).is_empty());
}

/// Returns a cluster in which `n1` has a volume with a backup policy.
fn with_backups() -> Cluster {
    let mut cluster = with_driver_on(&["n1"]);
    bind(&mut cluster, "data");
    cluster.apply("Secret/restic", "stringData: {RESTIC_PASSWORD: secret}");
    cluster.apply(
        CLAIM,
        "metadata: {annotations: {gantry.io/backup-to: 's3:https://s3.test/bucket', gantry.io/backup-secret: restic}}",
    );
    deploy(&mut cluster, 1);
    track(&mut cluster);
    cluster
}

fn track(cluster: &mut Cluster) {
    let step = track_csi_backups(cluster.state(), cluster.now(), 0).expect("a record is outdated");
    assert!(is_outdated(cluster.state(), cluster.now(), &|_| true));
    assert!(!is_outdated(cluster.state(), cluster.now(), &|namespace| namespace
        .as_str()
        == "other"));
    cluster.submit(&step);
    assert!(!is_outdated(cluster.state(), cluster.now(), &|_| true));
    assert!(track_csi_backups(cluster.state(), cluster.now(), 0).is_none());
}

fn obstacle(state: &State) -> Option<Obstacle> {
    backup_obstacle(state, state.volume(DATA).expect("it has a record"))
}

#[test]
fn backups_follow_the_attachment_and_end_with_the_claim() {
    let mut cluster = with_backups();
    assert_eq!(obstacle(cluster.state()), None);
    assert_eq!(cluster.names("PersistentVolume"), ["data"]);
    register(&mut cluster, "n2", None);
    cluster.drain("n1");
    release(&mut cluster, "n1");
    cluster.remove_node("n1");
    assert_eq!(obstacle(cluster.state()), Some(Obstacle::ChangingNode));
    track(&mut cluster);
    assert_eq!(obstacle(cluster.state()), None);
    assert_eq!(cluster.state().volume(DATA).unwrap().lost, None);
    cluster.delete("Deployment/db");
    release(&mut cluster, "n2");
    cluster.delete(CLAIM);
    track(&mut cluster);
    assert_eq!(cluster.state().all_volumes().count(), 0);
}

#[test]
fn a_csi_volume_is_neither_moved_nor_given_other_settings() {
    let mut cluster = with_backups();
    let group = MoveGroup::of(cluster.state(), cluster.state().volume(DATA).unwrap());
    assert!(matches!(group, Err(MoveError::Attached { .. })));
    let limited = cluster.try_apply(CLAIM, "metadata: {annotations: {gantry.io/enforce-size: 'true'}}");
    assert_refused(limited, 422, "gantry.io/local");
}

#[test]
fn a_restore_finds_the_users_and_attaches_an_unused_volume() {
    let mut cluster = with_backups();
    let node = cluster.state().volume(DATA).unwrap().node;
    assert_eq!(users(cluster.state(), node, &[DATA.to_string()].into()).len(), 1);
    cluster.scale("Deployment/db", 0);
    release(&mut cluster, "n1");
    assert_eq!(cluster.state().csi_attachments().count(), 0);
    let request = RestoreRequest {
        key: DATA.to_string(),
        target: None,
        is_forced: false,
    };
    let (_, decision) = restore(cluster.state(), cluster.now(), MoveId(1), &request, cluster.now()).unwrap();
    cluster.submit(&decision.transaction);
    cluster.wait(10);
    assert_eq!(attachment_phases(&cluster), [CsiPhase::Attached]);
}

fn attachment_phases(cluster: &Cluster) -> Vec<CsiPhase> {
    cluster
        .state()
        .csi_attachments()
        .map(|attachment| attachment.phase)
        .collect()
}

fn report_backups(cluster: &mut Cluster, node: &str, volumes: &[&str]) {
    let mut node = cluster.state().node_named(node).expect("the node exists").clone();
    node.facts.volume_backups = volumes
        .iter()
        .map(|name| ((*name).to_string(), cluster.now()))
        .collect();
    cluster.store([Object::from(node)]);
    cluster.wait(10);
}

#[test]
fn a_backup_attaches_an_unused_volume_to_its_own_node_until_it_ends() {
    let mut cluster = with_backups();
    cluster.scale("Deployment/db", 0);
    release(&mut cluster, "n1");
    assert_eq!(obstacle(cluster.state()), None);
    register(&mut cluster, "n2", None);
    report_backups(&mut cluster, "n2", &[DATA]);
    assert_eq!(cluster.state().csi_attachments().count(), 0);
    report_backups(&mut cluster, "n1", &[DATA]);
    assert_eq!(attachment_phases(&cluster), [CsiPhase::Attached]);
    report_backups(&mut cluster, "n1", &[]);
    release(&mut cluster, "n1");
    assert_eq!(cluster.state().csi_attachments().count(), 0);
}

#[test]
fn a_backup_that_starts_during_a_release_gets_the_volume_again() {
    let mut cluster = with_backups();
    cluster.scale("Deployment/db", 0);
    cluster.wait(10);
    report_backups(&mut cluster, "n1", &[DATA]);
    assert_eq!(attachment_phases(&cluster), [CsiPhase::Releasing]);
    release(&mut cluster, "n1");
    assert_eq!(attachment_phases(&cluster), [CsiPhase::Attached]);
}

#[test]
fn an_eviction_stops_the_only_user_of_a_volume() {
    let mut cluster = with_driver_on(&["n1"]);
    bind(&mut cluster, "data");
    deploy(&mut cluster, 1);
    register(&mut cluster, "n2", None);
    cluster.apply("Node/n1", "spec: {unschedulable: true}");
    let pod = cluster.names("Pod").remove(0);
    cluster.evict(&pod).unwrap();
    release(&mut cluster, "n1");
    assert_eq!(nodes(&cluster), ["n2"]);
}

#[test]
fn a_multi_node_volume_does_not_wait_for_another_node() {
    let mut cluster = with_driver_on(&["n1"]);
    provision(&mut cluster, "data", "Filesystem");
    cluster.apply("PersistentVolume/data", "spec: {accessModes: [ReadWriteMany]}");
    cluster.apply(CLAIM, "spec: {storageClassName: fast, accessModes: [ReadWriteMany]}");
    deploy(&mut cluster, 1);
    register(&mut cluster, "n2", None);
    cluster.delay_stops(true);
    cluster.drain("n1");
    cluster.wait(1);
    assert_eq!(nodes(&cluster), ["n1", "n2"]);
    let phases = Vec::from_iter(cluster.state().csi_attachments().map(|attachment| attachment.phase));
    assert_eq!(phases, [CsiPhase::Attached; 2]);
}

#[test]
fn the_former_files_expire_only_after_a_complete_restore() {
    for is_incomplete in [false, true] {
        let mut cluster = with_backups();
        let mut record = cluster.state().volume(DATA).unwrap().clone();
        let source = record.csi.as_mut().unwrap();
        source.is_restored = true;
        source.is_incomplete = is_incomplete;
        let mut node = cluster.state().node(record.node).unwrap().clone();
        let copy = VolumeCopy {
            volume: DATA.to_string(),
            kind: CopyKind::Old,
            lineage: Lineage::new(Uid(1)),
            at: cluster.now(),
            user: String::new(),
        };
        node.facts.copies.insert(CopyKind::Old.copy_name(MoveId(1), DATA), copy);
        cluster.store([Object::from(node), Object::Volume(Box::new(record))]);
        let state = cluster.state();
        assert!(expendable(state, cluster.now()).is_empty());
        assert_eq!(
            expendable(state, cluster.now().after(COPY_RETENTION)).is_empty(),
            is_incomplete
        );
        assert_eq!(findings(state).len(), usize::from(is_incomplete));
        assert_eq!(obstacle(state), is_incomplete.then_some(Obstacle::Incomplete));
        assert!(find_local(state, DATA).unwrap_err().hint.contains("volume inspect"));
    }
}

#[test]
fn a_taint_evicts_the_driver_after_its_volumes_are_unstaged() {
    assert_driver_leaves_last("spec: {taints: [{key: repair, effect: NoExecute}]}");
}

#[test]
fn a_reservation_evicts_the_driver_after_its_volumes_are_unstaged() {
    assert_driver_leaves_last("metadata: {labels: {gantry.reserved-for/bank: 'true'}}");
}

#[track_caller]
fn assert_driver_leaves_last(node_patch: &str) {
    let mut cluster = with_driver_on(&["n1"]);
    let pod = json!({
        "containers": [{"name": "main", "volumeMounts": [{"name": "pods", "mountPath": "/pods"}]}],
        "volumes": [{"name": "pods", "hostPath": {"path": "/var/lib/kubelet/pods"}}],
    });
    cluster.apply(
        "DaemonSet/driver",
        &json!({"spec": {"template": {"spec": pod}}}).to_string(),
    );
    cluster.apply("DaemonSet/other", "{}");
    bind(&mut cluster, "data");
    deploy(&mut cluster, 1);
    register(&mut cluster, "n2", None);
    let count = |cluster: &Cluster| nodes(cluster).iter().filter(|node| *node == "n1").count();
    assert_eq!(count(&cluster), 3);
    cluster.apply("Node/n1", node_patch);
    cluster.wait(10);
    assert_eq!(count(&cluster), 1);
    release(&mut cluster, "n1");
    cluster.wait(10);
    assert_eq!(count(&cluster), 0);
}

#[test]
fn a_driver_outlasts_its_toleration_until_its_volumes_are_unstaged() {
    let mut cluster = with_driver_on(&["n1"]);
    let pod = json!({
        "containers": [{"name": "main", "volumeMounts": [{"name": "pods", "mountPath": "/pods"}]}],
        "volumes": [{"name": "pods", "hostPath": {"path": "/var/lib/kubelet/pods"}}],
        "tolerations": [{"key": "repair", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 5}],
    });
    cluster.apply(
        "DaemonSet/driver",
        &json!({"spec": {"template": {"spec": pod}}}).to_string(),
    );
    let node = cluster.state().node_named("n1").expect("the node exists").id;
    let driver = cluster.state().replicas_on(node).next().expect("the driver runs").id;
    let runs = |cluster: &Cluster| {
        cluster
            .state()
            .replica(driver)
            .is_some_and(|replica| replica.is_active())
    };
    bind(&mut cluster, "data");
    deploy(&mut cluster, 1);
    register(&mut cluster, "n2", None);
    cluster.apply("Node/n1", "spec: {taints: [{key: repair, effect: NoExecute}]}");
    cluster.wait(30);
    assert!(runs(&cluster));
    release(&mut cluster, "n1");
    cluster.wait(10);
    assert!(!runs(&cluster));
}
