//! The deletion of a namespace, and what remains of it.

use gantry_kube_objects::Json;
use gantry_leader::admission::leftovers;
use gantry_model::object::{BackupStatus, RepositoryManifest, TagRecord, VolumeRecord};
use gantry_model::spec::LocalKind;
use gantry_model::{Name, QualifiedName};
use gantry_state::{Object, RegistryObject};
use serde_json::json;

use crate::cluster::{Cluster, condition};

fn name(text: &str) -> Name {
    Name::new(text).expect("a valid name")
}

/// Stores a private tag, a private manifest, and a Compose volume with a backup policy.
fn store_private_data(cluster: &mut Cluster, namespace: &str) {
    let digest = format!("sha256:{:064}", 0);
    let manifest = RepositoryManifest {
        repository: format!("gantry.local/{namespace}/web"),
        digest: digest.parse().expect("a digest"),
        pushed_at: cluster.now(),
    };
    let tag = TagRecord {
        reference: format!("gantry.local/{namespace}/web:v1"),
        digest,
        updated_at: cluster.now(),
        pushed: false,
    };
    let volume = format!("{namespace}_data");
    let node = cluster.state().nodes().next().expect("a node").id;
    let user = QualifiedName {
        namespace: name(namespace),
        name: name("db"),
    };
    let policy = serde_json::from_value(json!({"to": "s3:s3.test/bucket", "secret": "restic"}));
    let backup = BackupStatus::new(name(namespace), policy.expect("a policy"), cluster.now());
    let record = json!({
        "key": volume, "kind": LocalKind::Named, "name": volume, "node": node, "user": user, "pinned": true, "used": true,
        "backup": backup,
    });
    let record: VolumeRecord = serde_json::from_value(record).expect("a valid record");
    cluster.store([
        Object::Tag(tag),
        Object::Registry(RegistryObject::Manifest(manifest)),
        Object::Volume(Box::new(record)),
    ]);
}

#[test]
fn a_deleted_namespace_passes_on_no_image_volume_or_backup_policy() {
    let mut cluster = Cluster::new();
    cluster.apply("Namespace/shop", "{}");
    for namespace in ["shop", "shop-eu"] {
        store_private_data(&mut cluster, namespace);
    }
    cluster.delete("Namespace/shop");
    cluster.assert_warned("shop_data");
    assert_eq!(cluster.find("Namespace/shop"), None);

    let state = cluster.state();
    assert_eq!(leftovers::of(state, &name("shop")), []);
    assert_eq!(leftovers::of(state, &name("shop-eu")).len(), 3);
    assert!(state.tag("gantry.local/shop/web:v1").is_none());
    let volume = state.volume("shop_data").expect("no user has named it");
    assert!(volume.deleted_at.is_none() && volume.backup.is_none(), "{volume:?}");
}

#[test]
fn a_namespace_deletes_its_pods_first_and_reports_what_it_waits_for() {
    let mut cluster = Cluster::new();
    cluster.apply("Namespace/shop", "{}");
    cluster.apply("Pod/shop/a", "metadata: {finalizers: [example.com/keep]}");
    cluster.apply("ConfigMap/shop/settings", "{}");
    cluster.delete("Namespace/shop");
    assert!(cluster.get("Pod/shop/a").has("metadata.deletionTimestamp"));
    assert!(cluster.find("ConfigMap/shop/settings").is_some());
    let namespace = cluster.get("Namespace/shop");
    assert_eq!(
        condition(&namespace, "NamespaceDeletionContentFailure"),
        "False ContentDeleted"
    );
    assert_eq!(
        condition(&namespace, "NamespaceContentRemaining"),
        "True SomeResourcesRemain"
    );
    let status = namespace["status"].to_string();
    assert!(
        status.contains("pods. has 1") && status.contains("example.com/keep in 1"),
        "{status}"
    );
    cluster.apply("Pod/shop/a", "metadata: {finalizers: null}");
    assert_eq!(cluster.find("Namespace/shop"), None);
}

#[test]
fn a_namespace_without_its_finalizer_ends_regardless_of_those_of_its_objects() {
    let mut cluster = Cluster::new();
    cluster.apply("Namespace/shop", "{}");
    for object in ["Pod/shop/a", "Deployment/shop/web", "ConfigMap/shop/settings"] {
        cluster.apply(object, "metadata: {finalizers: [example.com/keep]}");
    }
    cluster.delete("Namespace/shop");
    assert_eq!(
        cluster.try_patch("Namespace/shop", "finalize", "spec: {finalizers: null}"),
        Ok(())
    );
    cluster.assert_warned("regardless of their finalizers");
    assert_eq!(cluster.find("Namespace/shop"), None);
    assert_eq!(cluster.state().replicas().count(), 0);
}

#[test]
fn a_namespace_keeps_the_finalizers_and_conditions_of_clients() {
    const NAMESPACE: &str = "Namespace/shop";
    let mut cluster = Cluster::new();
    cluster.apply(NAMESPACE, "{}");
    for (subresource, yaml) in [
        ("finalize", "spec: {finalizers: [kubernetes, example.com/audit]}"),
        (
            "status",
            "status: {conditions: [{type: Audited, status: 'True', reason: Manually}]}",
        ),
        ("", "metadata: {labels: {team: shop}}"),
    ] {
        assert_eq!(cluster.try_patch(NAMESPACE, subresource, yaml), Ok(()));
    }
    assert_eq!(condition(&cluster.get(NAMESPACE), "Audited"), "True Manually");
    cluster.delete(NAMESPACE);
    assert_eq!(cluster.get(NAMESPACE).strings("spec.finalizers"), ["example.com/audit"]);
    assert_eq!(
        cluster.try_patch(NAMESPACE, "finalize", "spec: {finalizers: null}"),
        Ok(())
    );
    assert_eq!(cluster.find(NAMESPACE), None);
}
