//! Who may mount an existing volume, and where it may be backed up.

use gantry_leader::admission::policy::check_repository;
use gantry_model::ChangeDetail;
use gantry_model::object::{BackupStatus, VolumeRecord};

use super::*;

/// Returns an application whose services back up `shop_data` to these repositories.
fn backed_up(repositories: &[(&str, &str)]) -> Application {
    let service = |to: &str| {
        let policy = serde_json::json!({"volume": "data", "backup": {"to": to, "secret": "restic"}});
        let mut spec = mounting("shop_data");
        spec.volume_policies
            .push(serde_json::from_value(policy).expect("a policy"));
        spec
    };
    let services: Vec<_> = repositories.iter().map(|(key, to)| (*key, service(to))).collect();
    let mut application = application(&services);
    let secret = DataSpec {
        content: Some(Bytes64(b"RESTIC_PASSWORD=x".to_vec())),
        shared_name: Some(name("restic")),
        labels: BTreeMap::new(),
    };
    application.secrets.insert(name("key"), secret);
    application
}

#[test]
fn a_backup_to_a_directory_needs_host_access() {
    let cluster = Cluster::new();
    let local = backed_up(&[("db", "/backups")]);
    let denied = cluster.checked(&local, EDITOR).map(drop);
    assert_fails(denied, ErrorCode::Denied, "backup to host path /backups");
    cluster
        .checked(&local, ADMIN)
        .expect("the namespace becomes privileged");
    let remote = backed_up(&[("db", "s3:https://s3.test/bucket")]);
    cluster.checked(&remote, EDITOR).expect("no host access");
}

/// Returns the record of a volume that a service of `namespace` has used.
fn volume_record(volume: &str, namespace: &str) -> VolumeRecord {
    let user = gantry_model::QualifiedName {
        namespace: name(namespace),
        name: name("db"),
    };
    let record = serde_json::json!({
        "key": volume, "kind": gantry_model::spec::LocalKind::Named, "name": volume, "node": NodeId(1), "user": user,
        "pinned": true, "used": true,
    });
    serde_json::from_value(record).expect("a valid record")
}

fn storing(record: VolumeRecord) -> Transaction {
    Transaction::new(Timestamp(1), vec![Op::put(Object::Volume(Box::new(record)))])
}

#[test]
fn only_an_admin_gives_a_namespace_a_volume_that_others_have_created() {
    let mut cluster = Cluster::new();
    let reported = ["shop_manual", "shop_slots.1", "shop_lent", "shop_left", "shop_own"];
    cluster.add_node(NodeFacts {
        volumes: reported.map(|volume| (volume.to_string(), Timestamp(1))).into(),
        ..NodeFacts::default()
    });
    cluster.commit(&storing(volume_record("shop_lent", "infra")));
    cluster.commit(&storing(volume_record("shop_own", "shop")));
    cluster.commit(&storing(volume_record("shop_left", "shop")));
    let left = Key::Volume("shop_left".to_string());
    let removal = admission::leftovers::remove(&cluster.state, Timestamp(1), &name("shop"), &left);
    cluster.commit(&removal.expect("it exists"));
    cluster.apply(&Application {
        namespace: name("infra"),
        ..application(&[("db", mounting("shop_declared"))])
    });
    for (service, volume) in [
        ("manual", "shop_manual"),
        ("slots", "shop_slots.{{.Task.Slot}}"),
        ("lent", "shop_lent"),
        ("left", "shop_left"),
        ("declared", "shop_declared"),
    ] {
        let denied = cluster.write(service, mounting(volume), EDITOR);
        assert_fails(denied, ErrorCode::Denied, "last used outside the namespace");
        cluster
            .write(service, mounting(volume), ADMIN)
            .expect("an admin assigns it");
        let second = cluster.write(&format!("{service}-tool"), mounting(volume), EDITOR);
        second.expect("the namespace has it");
    }
    assert_eq!(cluster.level(), None);
    cluster
        .write("own", mounting("shop_own"), EDITOR)
        .expect("a deleted service has left it");
    cluster
        .write("new", mounting("shop_new"), EDITOR)
        .expect("it does not exist");
}

#[test]
fn a_namespace_keeps_a_volume_that_another_mounts_as_external() {
    for (owner, is_allowed) in [("shop", true), ("infra", false)] {
        let mut cluster = Cluster::new();
        cluster.add_node(NodeFacts {
            volumes: [("shop_data".to_string(), Timestamp(1))].into(),
            ..NodeFacts::default()
        });
        cluster.commit(&storing(volume_record("shop_data", owner)));
        let external = VolumeSpec {
            shared_name: Some(name("shop_data")),
            external: true,
            ..VolumeSpec::default()
        };
        cluster.apply(&Application {
            namespace: name("audit"),
            volumes: [(name("data"), external)].into(),
            ..application(&[("reader", mounting("shop_data"))])
        });
        let reader = cluster.state.service_named(&name("audit"), &name("reader"));
        let replica = serde_json::json!({
            "id": ReplicaId(7), "service": reader.expect("it exists").id, "namespace": "audit", "service_name": "reader",
            "slot": { "index": 1 }, "revision": 1, "created_at": 1,
        });
        let replica: Replica = serde_json::from_value(replica).expect("a replica");
        let placement = Op::Assign {
            replica: replica.id,
            node: NodeId(1),
            address: "10.128.1.5".parse().expect("an address"),
            devices: Vec::new(),
            explanation: None,
        };
        cluster.commit(&Transaction::new(
            Timestamp(2),
            vec![Op::put(Object::Replica(replica)), placement],
        ));
        let record = cluster.state.volume("shop_data").expect("it exists");
        assert!(cluster.state.is_mounted(record));
        let written = cluster.write("db", mounting("shop_data"), EDITOR);
        assert_eq!(written.is_ok(), is_allowed, "{written:?}");
    }
}

#[test]
fn a_volume_that_is_backed_up_to_a_directory_keeps_its_namespace_privileged() {
    let mut cluster = Cluster::new();
    let shop = name("shop");
    let policy = serde_json::from_value(serde_json::json!({"to": "/backups", "secret": "restic"}));
    let status = BackupStatus::new(shop.clone(), policy.expect("a policy"), Timestamp(1));
    let mut decision = Decision {
        transaction: storing(VolumeRecord {
            backup: Some(Box::new(status)),
            ..volume_record("shop_data", "shop")
        }),
        changes: Vec::new(),
    };
    let denied = check_write(&cluster.state, &mut decision.transaction, EDITOR);
    assert_fails(denied, ErrorCode::Denied, "backup to host path /backups");
    raise_levels(&cluster.state, &cluster.env, &mut decision).expect("no level is set");
    check_write(&cluster.state, &mut decision.transaction, ADMIN).expect("it is privileged");
    cluster.commit(&decision.transaction);

    let key = ResourceKey::new(Kind::Namespace, "", "shop");
    let reset = |cluster: &Cluster| reset_level(&cluster.state, &cluster.env, cluster.state.resource(&key)?);
    assert_eq!(reset(&cluster), None);
    let demoted = cluster.level_change(Some(PodSecurityLevel::Baseline)).map(drop);
    assert_fails(demoted, ErrorCode::Denied, "while volume shop_data");
    check_repository(&cluster.state, &shop, "/backups", EDITOR).expect("it is privileged");

    let deleted = Object::RecoverableVolume(Box::new(cluster.state.volume("shop_data").expect("it exists").clone()));
    let expiry = Op::Delete(deleted.key());
    cluster.commit(&Transaction::new(Timestamp(1), vec![Op::put(deleted)]));
    cluster.commit(&storing(volume_record("shop_data", "shop")));
    assert_eq!(reset(&cluster), None, "the policy returns if the volume is recovered");
    cluster.commit(&Transaction::new(Timestamp(1), vec![expiry]));
    cluster.commit(&reset(&cluster).expect("the policy is gone"));
    let opened = check_repository(&cluster.state, &shop, "/backups", EDITOR);
    assert_fails(opened, ErrorCode::Denied, "backup to host path /backups");
    check_repository(&cluster.state, &shop, "/backups", ADMIN).expect("an admin lists former snapshots");
    check_repository(&cluster.state, &shop, "s3:s3.test/bucket", EDITOR).expect("it is remote");
}

#[test]
fn a_csi_volume_that_is_backed_up_to_a_directory_keeps_its_namespace_privileged() {
    let mut cluster = Cluster::new();
    let policy = serde_json::from_value(serde_json::json!({"to": "/backups", "secret": "restic"}));
    let status = BackupStatus::new(name("shop"), policy.expect("a policy"), Timestamp(1));
    let mut decision = Decision::from(storing(VolumeRecord {
        backup: Some(Box::new(status)),
        csi: Some(Box::default()),
        ..volume_record("shop_PVC.data", "shop")
    }));
    raise_levels(&cluster.state, &cluster.env, &mut decision).expect("no level is set");
    cluster.commit(&decision.transaction);
    let demoted = cluster.level_change(Some(PodSecurityLevel::Baseline)).map(drop);
    assert_fails(demoted, ErrorCode::Denied, "shop_PVC.data");
}

#[test]
fn the_secret_of_a_backup_must_exist_and_cannot_be_deleted() {
    let mut cluster = Cluster::new();
    let valid = backed_up(&[("db", "/backups")]);
    let admit =
        |application: &Application| admission::apply(&cluster.state, &cluster.env, application, false).map(drop);
    let mut invalid = valid.clone();
    invalid.secrets.values_mut().for_each(|secret| secret.content = None);
    assert_fails(admit(&invalid), ErrorCode::NotFound, "does not exist");
    invalid.secrets.clear();
    assert_fails(admit(&invalid), ErrorCode::Invalid, "is not declared");
    cluster.apply(&valid);
    let key = gantry_model::resource::ResourceKey::new(DataKind::Secret.into(), "shop", "restic");
    let deleted = admission::resources::delete(&cluster.state, &cluster.env, &key, 0).map(drop);
    assert_fails(deleted, ErrorCode::Conflict, "is in use by service shop/db");
}

#[test]
fn services_cannot_have_different_policies_for_one_volume() {
    let mut cluster = Cluster::new();
    cluster.apply(&backed_up(&[("db", "/one"), ("tool", "/one")]));
    cluster.apply(&application(&[("reader", mounting("shop_data"))]));
    let partial = admission::apply(&cluster.state, &cluster.env, &backed_up(&[("db", "/two")]), false);
    assert_fails(partial.map(drop), ErrorCode::Conflict, "in service shop/tool");
    let both = backed_up(&[("db", "/two"), ("tool", "/two")]);
    let decision = admission::apply(&cluster.state, &cluster.env, &both, false).expect("they agree");
    let change = decision
        .changes
        .iter()
        .find(|change| change.name == "db")
        .expect("a change");
    assert!(!change.rollout);
    assert_eq!(
        change.details,
        [ChangeDetail::changed("volumes.data.backup.to", "/one", "/two")]
    );
}
