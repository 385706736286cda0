//! A recovered volume gets its backup policy back.

use gantry_leader::admission::leftovers;
use gantry_leader::volumes::{backups, deletion};
use gantry_model::object::{BackupStatus, VolumeRecord};
use gantry_model::volume_copy::{COPY_RETENTION, CopyKind, Lineage, VolumeCopy};
use gantry_model::{MoveId, QualifiedName, Uid};
use serde_json::{from_value, json};

use super::*;

const DATA: &str = "shop_data";

/// Has the node report no copy, or one of this kind and uid.
fn report(cluster: &mut Cluster, at: Timestamp, copy: Option<(CopyKind, Uid)>) {
    let mut node = cluster.state.node(NodeId(1)).expect("the node exists").clone();
    node.facts = NodeFacts::default();
    if let Some((kind, uid)) = copy {
        let copy = VolumeCopy {
            volume: DATA.to_string(),
            kind,
            lineage: Lineage::new(uid),
            at,
            user: "shop/db".to_string(),
        };
        node.facts.copies.insert(kind.copy_name(MoveId(1), DATA), copy);
        if kind == CopyKind::Current {
            node.facts.volumes.insert(DATA.to_string(), at);
        }
    }
    cluster.commit(&Transaction::new(at, vec![Op::put(node)]));
}

/// Returns a cluster whose volume had hourly backups. With `is_ordered` the leader has deleted it, and otherwise a user on its node.
fn with_deleted_volume(is_ordered: bool) -> Cluster {
    let mut cluster = Cluster::new();
    let at = Timestamp(1);
    cluster.add_node(NodeFacts::default());
    let record = json!({
        "key": DATA, "kind": "named", "name": DATA, "node": NodeId(1), "pinned": true, "used": true,
        "user": QualifiedName { namespace: name("shop"), name: name("db") },
    });
    let mut record: VolumeRecord = from_value(record).expect("a record");
    let policy = json!({ "to": "/backups", "secret": "restic", "schedule": "0 * * * *" });
    let policy = from_value(policy).expect("a policy");
    record.backup = Some(Box::new(BackupStatus::new(name("shop"), policy, at)));
    record.deleted_at = is_ordered.then_some(at);
    cluster.commit(&Transaction::new(at, vec![Op::put(Object::Volume(Box::new(record)))]));
    report(&mut cluster, at, Some((CopyKind::Current, Uid(1))));
    if is_ordered {
        let record = cluster.state.volume(DATA).expect("a record");
        let finished = deletion::finish(&cluster.state, at, record);
        cluster.commit(&finished);
        // The report of the removal comes later.
        report(&mut cluster, at, Some((CopyKind::Current, Uid(1))));
    }
    report(&mut cluster, at, Some((CopyKind::Deleted, Uid(1))));
    assert_eq!(cluster.state.volume(DATA), None);
    cluster
}

#[test]
fn backups_resume_for_the_recovered_volume_but_not_for_a_new_one() {
    for is_ordered in [true, false] {
        let mut cluster = with_deleted_volume(is_ordered);
        let now = Timestamp(2);
        let due = |cluster: &Cluster| backups::due(&cluster.state, now.after(DurationMs::secs(3_600))).len();
        report(&mut cluster, now, Some((CopyKind::Current, Uid(2))));
        assert_eq!(due(&cluster), 0);
        report(&mut cluster, now, Some((CopyKind::Current, Uid(1))));
        assert_eq!(due(&cluster), 1);
    }
}

#[test]
fn a_volume_that_is_recovered_after_its_namespace_was_deleted_has_no_policy_or_owner() {
    let mut cluster = with_deleted_volume(true);
    let shop = name("shop");
    for key in leftovers::of(&cluster.state, &shop) {
        let removal = leftovers::remove(&cluster.state, Timestamp(2), &shop, &key);
        cluster.commit(&removal.expect("it exists"));
    }
    assert_eq!(leftovers::of(&cluster.state, &shop), []);
    report(&mut cluster, Timestamp(3), Some((CopyKind::Current, Uid(1))));
    let record = cluster.state.volume(DATA).expect("it is recovered");
    assert_eq!(record.backup, None);
    assert!(!leftovers::is_left_by(record, &shop));
}

#[test]
fn the_policy_is_kept_as_long_as_the_deleted_copy() {
    let mut cluster = with_deleted_volume(true);
    let is_kept = |cluster: &Cluster| cluster.state.get(&Key::RecoverableVolume(Uid(1).to_string())).is_some();
    let later = Timestamp(2).after(COPY_RETENTION);
    report(&mut cluster, later, Some((CopyKind::Deleted, Uid(1))));
    assert!(is_kept(&cluster));
    for _ in 0..2 {
        report(&mut cluster, later, None);
    }
    assert!(!is_kept(&cluster));
}

#[test]
fn a_volume_that_is_recovered_on_an_excluded_node_must_be_used_before_it_moves() {
    let mut cluster = Cluster::new();
    cluster.add_node(NodeFacts::default());
    report(&mut cluster, Timestamp(1), Some((CopyKind::Current, Uid(1))));
    let mut db = objects::with_volumes(&["data"]);
    db.placement
        .constraints
        .push("node.hostname==beta".parse().expect("a constraint"));
    let refused = admission::apply(&cluster.state, &cluster.env, &application(&[("db", db)]), false);
    let error = format!("{:?}", refused.err());
    assert!(
        error.contains("first start a service with that volume on its node"),
        "{error}"
    );
}
