//! Native volumes with a storage class, and the trash. The tests play the provisioner.

use gantry_auth::Principal;
use gantry_env::Seeded;
use gantry_kube_objects::Json;
use gantry_kube_translate::Write;
use gantry_kube_translate::csi_volumes::{self, Removal, trash};
use gantry_leader::admission::empty_volumes::{self, Visibility};
use gantry_leader::admission::{self, DeleteScope, policy};
use gantry_model::claim_volumes::claim_key;
use gantry_model::object::{Recovery, Replica};
use gantry_model::spec::{RolloutStrategy, ServiceSpec, VolumePolicy};
use gantry_model::volume_copy::COPY_RETENTION;
use gantry_model::{ApiError, ByteSize, Name, Timestamp};
use gantry_state::{Object, Op, Transaction};
use serde_json::{from_value, json};

use crate::cluster::Cluster;

const DATA: &str = "default_PVC.data";
const CLAIM: &str = "PersistentVolumeClaim/data";
const VOLUME: &str = "PersistentVolume/disk";
const DISK: &str = "
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteOnce]
  storageClassName: fast
  persistentVolumeReclaimPolicy: Delete
  csi: {driver: disks, volumeHandle: vol-1}";

fn with_driver() -> Cluster {
    let mut cluster = Cluster::new();
    let mut node = cluster.state().node_named("n1").expect("the node exists").clone();
    node.facts.csi.drivers = from_value(json!({"disks": {"node_id": "i-1"}})).expect("valid drivers");
    cluster.store([Object::from(node)]);
    cluster.apply("StorageClass/fast", "{provisioner: disks, allowVolumeExpansion: true}");
    cluster
}

fn mount(spec: &mut ServiceSpec, volume: &str) {
    let mount = json!({"target": "/data", "type": "volume", "name": "data", "node_name": volume});
    spec.template
        .first_mut()
        .spec
        .mounts
        .push(from_value(mount).expect("a valid mount"));
}

fn attach(spec: &mut ServiceSpec, volume: &str) {
    mount(spec, volume);
    spec.placement.attached_volumes = vec![volume.to_string()];
}

fn declare(spec: &mut ServiceSpec, volume: &str, class: &str, size_gib: u64) {
    attach(spec, volume);
    spec.volume_policies.push(VolumePolicy {
        volume: Name::new("data").expect("a valid name"),
        class: Some(class.to_string()),
        size: Some(ByteSize(size_gib << 30)),
        backup: None,
        standby: None,
        needs_no_copy: false,
    });
}

fn deploy(cluster: &mut Cluster, volume: &str, class: &str, size_gib: u64) -> Result<(), ApiError> {
    cluster.apply_edited_natively("db", |spec| declare(spec, volume, class, size_gib))
}

fn running() -> Cluster {
    let mut cluster = with_driver();
    deploy(&mut cluster, DATA, "fast", 1).expect("it is admitted");
    cluster.apply(VOLUME, DISK);
    cluster.wait(1);
    cluster
}

fn write(cluster: &mut Cluster, step: impl FnOnce(&mut Write<'_>) -> Result<(), ApiError>) -> Result<(), ApiError> {
    let env = Seeded::new(cluster.state().revision(), cluster.now());
    let principal = Principal::admin("test");
    let mut write = Write::new(cluster.state(), &env, &principal, &[]);
    step(&mut write)?;
    let transaction = write.finish().0;
    cluster.commit_natively(transaction)
}

fn remove(cluster: &mut Cluster, removal: Removal) -> Result<(), ApiError> {
    write(cluster, |write| csi_volumes::delete(write, DATA, removal))
}

fn undelete(cluster: &mut Cluster, name: &str) -> Result<(), ApiError> {
    write(cluster, |write| trash::undelete(write, name))
}

fn down(cluster: &mut Cluster) {
    let namespace = Name::new("default").expect("a valid name");
    let decision = admission::delete(
        cluster.state(),
        &Seeded::new(2, cluster.now()),
        &namespace,
        &DeleteScope::All,
    );
    cluster
        .commit_natively(decision.expect("it exists").transaction)
        .expect("it is admitted");
    cluster.wait(10);
}

fn trashed() -> Cluster {
    let mut cluster = running();
    down(&mut cluster);
    remove(&mut cluster, Removal::Recoverable).expect("it is unused");
    cluster
}

fn expire(cluster: &mut Cluster, now: Timestamp) {
    let step = trash::expire(cluster.state(), &Seeded::new(2, now), now);
    if !step.ops.is_empty() {
        cluster.commit_natively(step).expect("it is admitted");
    }
}

fn expire_all(cluster: &mut Cluster) {
    let later = cluster.now().after(COPY_RETENTION);
    expire(cluster, later);
}

/// A provisioner deletes a volume that is `Released Delete`.
fn disk(cluster: &Cluster) -> String {
    let volume = cluster.get(VOLUME);
    format!(
        "{} {}",
        volume.text("status.phase"),
        volume.text("spec.persistentVolumeReclaimPolicy")
    )
}

fn count_events(cluster: &Cluster, text: &str) -> usize {
    cluster
        .state()
        .events()
        .filter(|event| event.message.starts_with("claim ") && event.message.contains(text))
        .count()
}

#[track_caller]
fn assert_fails(result: Result<(), ApiError>, text: &str) {
    let error = result.expect_err("it is refused");
    assert!(error.reason.contains(text), "{error}");
}

#[test]
fn a_volume_with_a_class_is_attached_to_the_node_of_its_replica() {
    let cluster = running();
    let attachment = cluster.state().csi_attachments().next().unwrap();
    assert_eq!(attachment.volume.claim, DATA);
    assert_eq!(cluster.state().csi_users(&attachment.volume.id).count(), 1);
    assert_eq!(cluster.state().volume(DATA), None);
}

#[test]
fn no_level_lets_a_service_name_the_claim_of_another_namespace() {
    let mut cluster = Cluster::new();
    cluster.apply(
        "Namespace/default",
        "metadata: {labels: {pod-security.kubernetes.io/enforce: privileged}}",
    );
    for volume in [
        "bank_PVC.data",
        "default_eu_PVC.data",
        "bank_STS.data.{{.Task.Slot}}",
        "default{{.Task.Slot}}_PVC.data",
    ] {
        assert_fails(
            cluster.apply_edited_natively("db", |spec| attach(spec, volume)),
            "not a claim of namespace default",
        );
    }
    // With the behavior of a pod, a mount alone names a claim.
    cluster.apply("Deployment/web", "{}");
    for volume in ["bank_PVC.data", "bank_EPH.data"] {
        let mut service = cluster.state().services().next().unwrap().clone();
        mount(std::sync::Arc::make_mut(&mut service.spec), volume);
        let transaction = Transaction::new(cluster.now(), vec![Op::put(service)]);
        assert_fails(cluster.commit_natively(transaction), "not a claim of namespace default");
    }
}

#[test]
fn an_editor_attaches_only_the_claims_of_its_own_namespace() {
    let cluster = Cluster::new();
    let [namespace, name] = ["default", "db"].map(|text| Name::new(text).unwrap());
    // A local volume of the second name would be its own, because no namespace `default_eu` has settings or services.
    for (volume, is_allowed) in [(DATA, true), ("default_eu_PVC.data", false)] {
        let mut spec = ServiceSpec::default();
        spec.template.first_mut().spec.image = "app:v1".to_string();
        attach(&mut spec, volume);
        let application = admission::application_of(cluster.state(), &namespace, &name, &spec);
        let mut decision =
            admission::apply(cluster.state(), &Seeded::new(2, cluster.now()), &application, false).unwrap();
        let checked = policy::check_write(cluster.state(), &mut decision.transaction, false);
        assert_eq!(checked.is_ok(), is_allowed, "{checked:?}");
    }
}

#[test]
fn a_class_must_have_a_driver_and_a_claim_only_grows() {
    for class in ["missing", "standard"] {
        assert_fails(deploy(&mut with_driver(), DATA, class, 1), "no CSI driver");
    }
    let mut cluster = running();
    cluster.apply("StorageClass/slow", "provisioner: disks");
    assert_fails(deploy(&mut cluster, DATA, "slow", 1), "cannot change");
    deploy(&mut cluster, DATA, "fast", 2).unwrap();
    assert_eq!(cluster.get(CLAIM).text("spec.resources.requests.storage"), "2Gi");
    assert_fails(deploy(&mut cluster, DATA, "fast", 1), "cannot shrink");
    cluster.apply("StorageClass/fast", "allowVolumeExpansion: false");
    assert_fails(deploy(&mut cluster, DATA, "fast", 3), "does not allow expansion");
}

#[test]
fn slots_get_claims_within_the_quota_and_keep_them() {
    let mut cluster = with_driver();
    cluster.apply("ResourceQuota/team", "spec: {hard: {persistentvolumeclaims: 2}}");
    deploy(&mut cluster, "default_STS.data.{{.Task.Slot}}", "fast", 1).unwrap();
    cluster.scale_natively("db", 3).unwrap();
    cluster.wait(3);
    assert_eq!(count_events(&cluster, "exceeded quota"), 1);
    down(&mut cluster);
    assert_eq!(cluster.names("PersistentVolumeClaim"), ["data-0", "data-1"]);
}

#[test]
fn no_claim_is_created_while_the_trash_exceeds_the_quota() {
    let mut cluster = trashed();
    cluster.apply("ResourceQuota/team", "spec: {hard: {requests.storage: 1Gi}}");
    deploy(&mut cluster, DATA, "fast", 1).unwrap();
    cluster.apply("PersistentVolume/second", &DISK.replace("vol-1", "vol-2"));
    cluster.wait(1);
    down(&mut cluster);
    remove(&mut cluster, Removal::Recoverable).unwrap();
    deploy(&mut cluster, DATA, "fast", 1).unwrap();
    cluster.wait(1);
    assert_eq!(cluster.find(CLAIM), None);
    assert_eq!(count_events(&cluster, "deleted volumes exceed requests.storage"), 1);
    expire_all(&mut cluster);
    cluster.wait(1);
    assert!(cluster.find(CLAIM).is_some());
}

#[test]
fn a_deleted_volume_is_recovered_and_then_protected_again() {
    let mut cluster = trashed();
    assert_eq!(disk(&cluster), "Released Retain");
    undelete(&mut cluster, DATA).unwrap();
    assert_eq!(disk(&cluster), "Bound Delete");
    deploy(&mut cluster, DATA, "fast", 1).unwrap();
    assert_fails(remove(&mut cluster, Removal::Final), "in use by service default/db");
    down(&mut cluster);
    remove(&mut cluster, Removal::Final).unwrap();
    assert_eq!(disk(&cluster), "Released Delete");
}

#[test]
fn a_deleted_volume_expires_beside_its_successor() {
    let mut cluster = trashed();
    deploy(&mut cluster, DATA, "fast", 1).unwrap();
    assert_fails(undelete(&mut cluster, DATA), "exists again");
    let now = cluster.now();
    expire(&mut cluster, now);
    assert_eq!(disk(&cluster), "Released Retain");
    expire_all(&mut cluster);
    assert_eq!(disk(&cluster), "Released Delete");
}

fn restore(cluster: &mut Cluster) {
    let mut record = cluster.state().cluster().expect("it is initialised").clone();
    record.recovery = Some(Recovery {
        at: cluster.now(),
        former_servers: Vec::new(),
        hold: None,
        is_reconciled: true,
    });
    cluster.store([Object::from(record)]);
}

#[test]
fn a_deletion_that_a_restore_repeats_keeps_the_volume() {
    let mut cluster = with_driver();
    cluster.apply(
        CLAIM,
        "{metadata: {finalizers: [example.com/hold]}, spec: {storageClassName: fast}}",
    );
    cluster.apply(VOLUME, DISK);
    cluster.delete(CLAIM);
    restore(&mut cluster);
    cluster.wait(1);
    cluster.apply(CLAIM, "metadata: {finalizers: null}");
    expire_all(&mut cluster);
    assert_eq!(disk(&cluster), "Released Retain");
}

#[test]
fn a_restored_cluster_empties_its_trash_only_on_request() {
    let mut cluster = trashed();
    restore(&mut cluster);
    expire_all(&mut cluster);
    assert_eq!(disk(&cluster), "Released Retain");
    remove(&mut cluster, Removal::Final).unwrap();
    assert_eq!(disk(&cluster), "Released Delete");
}

#[test]
fn no_empty_volume_replaces_a_claim_that_was_deleted_in_use() {
    let mut cluster = running();
    cluster.delete(CLAIM);
    cluster.scale_natively("db", 0).unwrap();
    cluster.wait(10);
    cluster.scale_natively("db", 1).unwrap();
    expire_all(&mut cluster);
    assert_eq!(cluster.find(CLAIM), None);
    assert_eq!(count_events(&cluster, "gantry volume undelete"), 1);
    undelete(&mut cluster, DATA).unwrap();
    cluster.wait(1);
    assert!(cluster.state().replicas().any(Replica::holds_resources));
}

#[test]
fn a_later_namespace_does_not_get_the_trash_of_its_namesake() {
    let mut cluster = with_driver();
    cluster.apply(
        "StorageClass/fast",
        "metadata: {annotations: {gantry.io/trash: 'true'}}",
    );
    cluster.apply("Namespace/shop", "{}");
    cluster.apply("PersistentVolumeClaim/shop/data", "spec: {storageClassName: fast}");
    cluster.apply(VOLUME, DISK);
    cluster.delete("Namespace/shop");
    cluster.apply("Namespace/shop", "{}");
    assert_fails(undelete(&mut cluster, "shop_PVC.data"), "namespace that was deleted");
}

#[test]
fn a_project_without_services_keeps_the_names_of_its_claims() {
    let mut cluster = running();
    let mut claim = cluster.state().resource(&claim_key("default", "data")).unwrap().clone();
    claim.metadata.namespace = Some(Name::new("default_eu").unwrap());
    claim.metadata.uid.0 ^= 1;
    let mut service = cluster.state().services().next().unwrap().clone();
    mount(std::sync::Arc::make_mut(&mut service.spec), "default_eu_PVC.data");
    let transaction = Transaction::new(cluster.now(), vec![Op::put(service)]);
    policy::check_write(cluster.state(), &mut transaction.clone(), false).unwrap();
    cluster.store([Object::from(claim)]);
    assert_fails(
        policy::check_write(cluster.state(), &mut transaction.clone(), false),
        "outside the namespace",
    );
}

#[test]
fn a_blue_green_rollout_cannot_share_an_attached_volume() {
    let result = with_driver().apply_edited_natively("db", |spec| {
        attach(spec, DATA);
        spec.update.batches_mut().strategy = RolloutStrategy::BlueGreen { hold: None };
    });
    assert_fails(result, "blue-green");
}

#[test]
fn a_recovered_claim_has_its_labels_and_backups() {
    let mut cluster = with_driver();
    cluster.apply("Secret/restic", "stringData: {RESTIC_PASSWORD: secret}");
    let annotations = json!({
        "bulk": "x".repeat(20_000), "gantry.io/backup-to": "s3:https://s3.test/bucket", "gantry.io/backup-secret": "restic",
    });
    let claim = json!({"metadata": {"labels": {"app": "db"}, "annotations": annotations}, "spec": {"storageClassName": "fast"}});
    cluster.apply(CLAIM, &claim.to_string());
    cluster.apply(VOLUME, DISK);
    remove(&mut cluster, Removal::Recoverable).unwrap();
    undelete(&mut cluster, DATA).unwrap();
    let recovered = cluster.get(CLAIM);
    assert_eq!(recovered.text("metadata.labels.app"), "db");
    assert_eq!(
        recovered.at("metadata.annotations")["gantry.io/backup-secret"],
        "restic"
    );
    assert!(!recovered.has("metadata.annotations.bulk"));
}

/// Returns the warnings of an apply of `db`.
fn warnings(cluster: &Cluster, edit: impl FnOnce(&mut ServiceSpec)) -> String {
    let state = cluster.state();
    let [namespace, name] = ["default", "db"].map(|text| Name::new(text).expect("a valid name"));
    let mut spec = ServiceSpec::default();
    spec.template.first_mut().spec.image = "app:v1".to_string();
    edit(&mut spec);
    let application = admission::application_of(state, &namespace, &name, &spec);
    let mut decision =
        admission::apply(state, &Seeded::new(2, cluster.now()), &application, false).expect("it is valid");
    empty_volumes::warn(state, &application, Visibility::Namespace, &mut decision);
    csi_volumes::admit(state, &mut decision).expect("it is admitted");
    decision.warnings().join("\n")
}

#[test]
fn a_start_on_an_empty_volume_names_the_former_data() {
    let with_class = |spec: &mut ServiceSpec| declare(spec, DATA, "fast", 1);
    let without_class = |spec: &mut ServiceSpec| mount(spec, "default_data");
    let mut local = with_driver();
    local.apply_edited_natively("db", without_class).unwrap();
    for (found, expected) in [
        (warnings(&local, with_class), "remains in volume default_data"),
        (
            warnings(&running(), without_class),
            "remains in volume default_PVC.data",
        ),
        (warnings(&trashed(), with_class), "gantry volume undelete"),
    ] {
        assert!(found.contains(expected), "{expected}: {found}");
    }
    assert!(!warnings(&running(), with_class).contains("empty"));
    let mut stopped = running();
    down(&mut stopped);
    assert!(warnings(&stopped, without_class).contains("remains in volume default_PVC.data"));
}

#[test]
fn a_restore_cancels_the_pending_deletion_of_a_released_volume() {
    let retain =
        |cluster: &Cluster| csi_volumes::recovery::retain_released(cluster.state(), &Seeded::new(2, cluster.now()));
    assert!(retain(&running()).is_empty());
    let mut cluster = trashed();
    expire_all(&mut cluster);
    assert_eq!(disk(&cluster), "Released Delete");
    let transaction = Transaction::new(cluster.now(), retain(&cluster));
    cluster.commit_natively(transaction).unwrap();
    assert_eq!(disk(&cluster), "Released Retain");
    let mut events = cluster.state().events();
    assert!(events.any(|event| event.message.starts_with("cancelled the pending deletion")));
}
