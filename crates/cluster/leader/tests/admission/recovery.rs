//! Volumes whose history a recovery of the cluster has lost.

use gantry_leader::admission::empty_volumes::{self, Visibility};
use gantry_leader::volumes::renaming::{self, Step};
use gantry_leader::volumes::retention;
use gantry_model::event::EventKind;
use gantry_model::object::{Recovery, Replica, VolumeRecord};
use gantry_model::volume_copy::{CopyKind, Lineage, VolumeCopy};
use gantry_model::{ObjectRef, Uid};
use gantry_reconcile::copies::{self, Verdict};
use gantry_state::NewEvent;
use serde_json::{from_value, json};

use super::objects::with_volumes;
use super::*;

const CLAIM: &str = "shop_PVC.data";
const RELEASED: &str = "shop_PVC.data@released-1";

/// Returns a cluster with one node that has resumed after a recovery.
fn recovered() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.add_node(NodeFacts::default());
    let mut record = cluster.state.cluster().expect("it is initialised").clone();
    record.recovery = Some(Recovery {
        at: Timestamp(1),
        former_servers: Vec::new(),
        hold: None,
        is_reconciled: true,
    });
    cluster.commit(&Transaction::new(Timestamp(1), vec![Op::put(record)]));
    cluster
}

/// Returns the record of a volume on the first node, with the uid 1.
fn record_of(volume: &str) -> VolumeRecord {
    let record = json!({
        "key": volume, "kind": "named", "name": volume, "node": NodeId(1), "pinned": true, "used": true,
        "user": gantry_model::QualifiedName { namespace: name("shop"), name: name("db") },
    });
    let mut record: VolumeRecord = from_value(record).expect("a record");
    record.lineages.insert(volume.to_string(), Lineage::new(Uid(1)));
    record
}

/// Has a node report unverified volumes with these names and uids.
fn report(cluster: &mut Cluster, id: NodeId, volumes: &[(&str, u64)]) {
    let mut node = cluster.state.node(NodeId(1)).expect("the node exists").clone();
    if id != node.id {
        node.id = id;
        node.name = "beta".to_string();
        node.subnet = "10.128.2.0/24".parse().expect("a valid network");
    }
    node.facts = NodeFacts::default();
    for (volume, uid) in volumes {
        let copy = VolumeCopy {
            volume: volume.to_string(),
            kind: CopyKind::Current,
            lineage: Lineage::new(Uid(*uid)),
            at: Timestamp(1),
            user: "shop/db".to_string(),
        };
        node.facts.volumes.insert(volume.to_string(), Timestamp(1));
        node.facts.copies.insert(volume.to_string(), copy);
        node.facts.unverified_copies.insert(volume.to_string());
    }
    cluster.commit(&Transaction::new(Timestamp(2), vec![Op::put(node)]));
}

#[test]
fn a_refused_node_is_named_when_a_volume_starts_empty_and_by_doctor() {
    let mut cluster = recovered();
    let mut shop = application(&[("db", with_volumes(&["data"]))]);
    shop.volumes.insert(name("data"), VolumeSpec::default());
    let warnings = |cluster: &Cluster| {
        let mut decision = admission::apply(&cluster.state, &cluster.env, &shop, false).expect("it is valid");
        empty_volumes::warn(&cluster.state, &shop, Visibility::Namespace, &mut decision);
        decision.warnings().join("\n")
    };
    assert_eq!(warnings(&cluster), "");
    assert!(retention::findings(&cluster.state).is_empty());

    let node = format!("node {}", NodeId(2));
    let refusal = NewEvent::new(
        ObjectRef::node(NodeId(2).to_string()),
        EventKind::UnknownNode,
        "refused",
    );
    cluster.commit(&Transaction::new(Timestamp(2), vec![Op::Record(refusal)]));
    let found = warnings(&cluster);
    assert!(
        found.contains(&format!("{node} has not reported its volumes")),
        "{found}"
    );
    assert_eq!(retention::findings(&cluster.state)[0].object, node);
}

#[test]
fn a_volume_that_the_lost_history_has_renamed_remains_a_copy_of_its_record() {
    let mut cluster = recovered();
    let record = record_of(CLAIM);
    report(
        &mut cluster,
        NodeId(1),
        &[(RELEASED, 1), ("shop_PVC.data@released-2", 3)],
    );
    let Verdict::Newest(winners) = copies::verdict(&cluster.state, &record) else {
        panic!("the renamed volume is the only candidate");
    };
    assert_eq!(winners[0].name, RELEASED);
    assert_eq!(winners[0].volume_in(&record), CLAIM);

    report(&mut cluster, NodeId(1), &[(RELEASED, 1), (CLAIM, 2)]);
    let dispute = copies::dispute(&cluster.state, &record).expect("an operator chooses");
    assert!(
        dispute.starts_with("several copies") && dispute.contains(RELEASED),
        "{dispute}"
    );

    let released = Op::put(Object::Volume(Box::new(record_of(RELEASED))));
    cluster.commit(&Transaction::new(Timestamp(3), vec![released]));
    assert_eq!(copies::of(&cluster.state, &record).len(), 1);
}

#[test]
fn a_restored_rename_spares_a_later_volume_with_the_former_name() {
    let record = VolumeRecord {
        key: RELEASED.to_string(),
        ..record_of(CLAIM).renamed(RELEASED)
    };
    let step = |volumes: &[(&str, u64)]| {
        let mut cluster = recovered();
        report(&mut cluster, NodeId(1), volumes);
        renaming::next_step(&cluster.state, &record)
    };
    assert_eq!(step(&[(CLAIM, 1)]), Some(Step::Rename));
    assert_eq!(step(&[(CLAIM, 2), (RELEASED, 1)]), Some(Step::Finish));
    assert_eq!(step(&[(CLAIM, 2)]), Some(Step::Finish));
}

#[test]
fn a_volume_in_use_is_not_replaced_before_its_node_has_reported_it() {
    let mut cluster = recovered();
    cluster.apply(&application(&[("db", with_volumes(&["data"]))]));
    report(&mut cluster, NodeId(2), &[("shop_data", 2)]);
    let mut record = record_of("shop_data");
    record.lineages.clear();
    assert!(matches!(copies::verdict(&cluster.state, &record), Verdict::Newest(_)));

    let replica = json!({
        "id": ReplicaId(7), "service": cluster.service("db").id, "namespace": "shop", "service_name": "db", "slot": { "index": 1 },
        "revision": 1, "node": NodeId(1), "address": "10.128.1.5", "created_at": 1, "observed": { "phase": "running" },
    });
    let replica: Replica = from_value(replica).expect("a replica");
    cluster.commit(&Transaction::new(Timestamp(3), vec![Op::put(Object::Replica(replica))]));
    assert!(matches!(copies::verdict(&cluster.state, &record), Verdict::Disputed(_)));
}

#[test]
fn a_session_from_before_the_recovery_gives_no_access() {
    let mut cluster = recovered();
    for (recovered_at, is_active) in [(None, false), (Some(Timestamp(1)), true)] {
        let session = gantry_model::sign_in::Session {
            id: gantry_model::TokenId(1),
            secret_sha256: String::new(),
            user: "corp:ann".to_string(),
            groups: Vec::new(),
            created_at: Timestamp(0),
            expires_at: Timestamp(9),
            recovered_at,
            charged_to: None,
            grant: None,
        };
        cluster.commit(&Transaction::new(Timestamp(2), vec![Op::put(session.clone())]));
        assert_eq!(
            cluster.state.active_session(session.id, Timestamp(2)).is_some(),
            is_active
        );
        assert!(!cluster.state.is_lost_identity(&session.certificate_id()));
    }
}
