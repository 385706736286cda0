//! What remains of a deleted namespace.

use gantry_leader::admission::leftovers;
use gantry_model::object::{BackupStatus, RepositoryManifest, TagRecord, VolumeRecord};
use gantry_model::spec::LocalKind;
use gantry_model::{Name, QualifiedName};
use gantry_state::{Object, RegistryObject};
use serde_json::json;

use crate::cluster::Cluster;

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
