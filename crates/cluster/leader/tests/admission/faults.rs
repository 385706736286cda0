//! Missing and rolled-back volumes, and wrong clocks.

use gantry_leader::Clocks;
use gantry_leader::clocks::{self, NodeClocks};
use gantry_leader::volumes::backups::{self, Outcome as BackupOutcome};
use gantry_leader::volumes::retention;
use gantry_model::object::{BackupStatus, VolumeFault, VolumeRecord};
use gantry_model::volume_copy::{CopyKind, Lineage, VolumeCopy};
use gantry_model::{MoveId, QualifiedName, Uid};
use serde_json::{from_value, json};

use super::*;

const DATA: &str = "shop_data";
const NOW: Timestamp = Timestamp(1_795_446_030_000);
const HOUR: DurationMs = DurationMs::secs(3600);

fn lineage(uid: u64, checkpoint: u64) -> Lineage {
    Lineage {
        checkpoint,
        ..Lineage::new(Uid(uid))
    }
}

/// Returns the facts of a boot of the node, with these copies of the volume.
fn facts(boot: &str, copies: &[(CopyKind, Lineage)]) -> NodeFacts {
    let mut facts = NodeFacts {
        instance: boot.to_string(),
        ..NodeFacts::default()
    };
    for (kind, lineage) in copies {
        let copy = VolumeCopy {
            volume: DATA.to_string(),
            kind: *kind,
            lineage: lineage.clone(),
            at: Timestamp(lineage.uid.0),
            user: "shop/db".to_string(),
        };
        facts.copies.insert(kind.copy_name(MoveId(1), DATA), copy);
        if *kind == CopyKind::Current {
            facts.volumes.insert(DATA.to_string(), NOW);
        }
    }
    facts
}

fn current(boot: &str, lineage: Lineage) -> NodeFacts {
    facts(boot, &[(CopyKind::Current, lineage)])
}

fn report(cluster: &mut Cluster, facts: NodeFacts) {
    let mut node = cluster.state.node(NodeId(1)).expect("the node exists").clone();
    node.facts = facts;
    cluster.commit(&Transaction::new(NOW, vec![Op::put(node)]));
}

/// Returns a cluster whose volume is at checkpoint 5, and has been due for a backup every minute since `since`.
fn with_volume(since: Timestamp) -> Cluster {
    let mut cluster = Cluster::new();
    cluster.add_node(facts("first", &[]));
    let record = json!({
        "key": DATA, "kind": "named", "name": DATA, "node": NodeId(1), "pinned": true, "used": true,
        "user": QualifiedName { namespace: name("shop"), name: name("db") },
    });
    let mut record: VolumeRecord = from_value(record).expect("a record");
    let policy = json!({ "to": "/backups", "secret": "restic", "schedule": "* * * * *" });
    let status = BackupStatus::new(name("shop"), from_value(policy).expect("a policy"), since);
    record.backup = Some(Box::new(status));
    cluster.commit(&Transaction::new(NOW, vec![Op::put(Object::Volume(Box::new(record)))]));
    report(&mut cluster, current("first", lineage(1, 5)));
    cluster
}

fn fault(cluster: &Cluster) -> Option<VolumeFault> {
    cluster.state.volume(DATA)?.fault
}

#[test]
fn wrong_data_holds_backups_until_the_right_data_is_back() {
    let mut unmounted = facts("first", &[]);
    unmounted.missing_volumes.insert(DATA.to_string());
    for (wrong, expected) in [
        (unmounted, VolumeFault::Missing),
        (facts("second", &[]), VolumeFault::Missing),
        (current("second", lineage(1, 4)), VolumeFault::Outdated),
        (current("first", lineage(1, 4).fork(Uid(9))), VolumeFault::Outdated),
        (current("second", lineage(2, 9)), VolumeFault::Outdated),
    ] {
        let mut cluster = with_volume(NOW);
        for _ in 0..2 {
            report(&mut cluster, wrong.clone());
            assert_eq!(fault(&cluster), Some(expected), "{wrong:?}");
        }
        assert_eq!(backups::due(&cluster.state, NOW.after(HOUR)), []);
        let findings = retention::findings(&cluster.state);
        assert!(findings.len() == 1 && findings[0].is_blocking, "{findings:?}");

        report(&mut cluster, current("third", lineage(1, 5)));
        assert_eq!(fault(&cluster), None);
        assert_eq!(backups::due(&cluster.state, NOW.after(HOUR)).len(), 1);
    }
}

#[test]
fn a_reboot_a_deletion_and_an_adoption_are_no_faults() {
    for ordinary in [
        current("second", lineage(1, 5)),
        current("second", lineage(1, 6)),
        facts("first", &[]),
        facts("second", &[(CopyKind::Deleted, lineage(1, 6))]),
        current("first", lineage(2, 0)),
        current("second", lineage(1, 2).advance(MoveId(8), &[lineage(1, 5)])),
    ] {
        let mut cluster = with_volume(NOW);
        report(&mut cluster, ordinary.clone());
        assert_eq!(fault(&cluster), None, "{ordinary:?}");
    }
}

#[test]
fn the_copy_that_a_volume_has_left_on_a_down_node_is_no_duplicate_unless_it_has_other_data() {
    for (left, findings) in [(lineage(1, 5), 0), (lineage(2, 5), 1)] {
        let mut cluster = with_volume(NOW);
        report(&mut cluster, current("first", lineage(1, 5).advance(MoveId(8), &[])));
        let former = Node {
            id: NodeId(2),
            name: "former".parse().expect("a name"),
            status: NodeStatus::Down,
            facts: current("first", left),
            ..cluster.state.node(NodeId(1)).expect("the node exists").clone()
        };
        cluster.commit(&Transaction::new(NOW, vec![Op::put(former)]));
        assert_eq!(retention::findings(&cluster.state).len(), findings);
    }
}

#[test]
fn a_rolled_back_volume_does_not_make_a_later_standby_copy_expendable() {
    for (checkpoint, expendable) in [(5, 0), (6, 1)] {
        let mut cluster = with_volume(NOW);
        let copies = [
            (CopyKind::Current, lineage(1, checkpoint)),
            (CopyKind::Standby, lineage(1, 6)),
        ];
        report(&mut cluster, facts("first", &copies));
        assert_eq!(retention::expendable(&cluster.state, NOW).len(), expendable);
    }
}

#[test]
fn missed_backups_are_made_once_by_a_node_whose_clock_is_behind() {
    let mut cluster = with_volume(NOW);
    let now = NOW.after(HOUR);
    let saved = BackupOutcome::Saved {
        taken_at: NOW,
        is_manual: false,
    };
    let volume = cluster.state.volume(DATA).expect("a record");
    let recorded = backups::record(&cluster.state, now, volume, saved).expect("it has a policy");
    cluster.commit(&recorded);
    assert_eq!(backups::due(&cluster.state, now), []);
    assert_eq!(backups::due(&cluster.state, now.after(DurationMs::secs(60))).len(), 1);
}

#[test]
fn future_times_are_reset_in_their_order() {
    let ahead = NOW.after(HOUR);
    let mut cluster = with_volume(ahead);
    cluster.apply(&application(&[("db", spec())]));
    cluster.edit("db", |service| {
        service.created_at = ahead;
        service.updated_at = ahead.after(HOUR);
    });
    let next_minute = NOW.after(DurationMs::secs(60));
    assert_eq!(backups::due(&cluster.state, next_minute), []);
    assert_eq!(
        clocks::reset_future_times(&cluster.state, Timestamp(1)),
        [],
        "that clock is implausible"
    );

    let reset = clocks::reset_future_times(&cluster.state, NOW);
    cluster.commit(&Transaction::new(NOW, reset));
    assert_eq!(clocks::reset_future_times(&cluster.state, NOW), []);
    assert_eq!(backups::due(&cluster.state, next_minute).len(), 1);
    let service = cluster.service("db");
    assert!(service.created_at < service.updated_at && service.updated_at == NOW);
    let event = cluster.state.events().next_back().expect("an event");
    assert!(event.message.contains("2h in the future"), "{}", event.message);
}

#[test]
fn a_leader_that_is_behind_resets_nothing_and_one_that_disagrees_deletes_nothing() {
    let cluster = with_volume(NOW);
    let mut reported = NodeClocks::default();
    let allowed = |reported: &mut NodeClocks, now| {
        let agreement = reported.compare(&cluster.state, Clocks { now, monotonic: HOUR });
        (agreement.allows_reset(), agreement.allows_deletions())
    };
    assert_eq!(allowed(&mut reported, NOW), (false, false), "no node has reported");
    let reading = Clocks {
        now: NOW,
        monotonic: DurationMs::ZERO,
    };
    reported.record(NodeId(1), reading);
    assert_eq!(allowed(&mut reported, NOW), (false, false));
    assert_eq!(allowed(&mut reported, NOW.after(HOUR)), (true, true));
    assert_eq!(allowed(&mut reported, NOW.after(HOUR + HOUR)), (true, false));
}
