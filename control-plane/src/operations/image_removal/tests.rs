//! Races between the steps of an image removal: late inventories, in-flight copies, nodes that are down, and failures.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use gantry_env::ClockHistory;
use gantry_leader::catalog::{Removal, add_location, is_listed};
use gantry_model::event::EventKind;
use gantry_model::net::Ipv4Net;
use gantry_model::object::{
    Availability, ImageRecord, ManifestMetadata, Node, NodeFacts, NodeStatus, RepositoryManifest, TagRecord,
};
use gantry_model::{ByteSize, Digest, DurationMs, NodeId, Timestamp};
use gantry_proto::api::{ImageInfo, NamedImage};
use gantry_proto::internal::{Inventory, SyncImageNamesRequest};
use gantry_state::{Object, Op, RegistryObject, State, Transaction};

use super::requests;
use crate::agents::node_images::sync_names;
use crate::registry::replication::{self, Plan, ReplicationAction};
use crate::session::report::{ReportedImages, inventory, next_baseline, reported_images};

const NOW: Timestamp = Timestamp(1_000_000);
const WEB: &str = "docker.io/library/web:1";

fn digest(number: u8) -> Digest {
    Digest::from_bytes([number; 32])
}

fn node(id: u64, status: NodeStatus, since: Timestamp) -> Object {
    Object::from(Node {
        id: NodeId(id),
        name: format!("n{id}"),
        address: format!("10.0.0.{id}:7601"),
        subnet: Ipv4Net::new(Ipv4Addr::new(10, 128, id as u8, 0), 24),
        labels: BTreeMap::new(),
        availability: Availability::Active,
        status,
        status_since: since,
        facts: NodeFacts::default(),
        metadata: Default::default(),
        joined_at: Timestamp(1),
        keeps_volumes: false,
        ingress_draining_since: None,
    })
}

fn image(nodes: &[u64]) -> ImageRecord {
    let nodes = nodes.iter().copied().map(NodeId);
    ImageRecord {
        digest: digest(1).to_string(),
        config_digest: String::new(),
        size: ByteSize(1),
        platform: String::new(),
        created_at: None,
        pinned_on: nodes.clone().collect(),
        nodes: nodes.collect(),
        removing_since: None,
        manifest: ManifestMetadata::default(),
        verification: None,
    }
}

fn tag(reference: &str, number: u8) -> TagRecord {
    TagRecord {
        reference: reference.to_string(),
        digest: digest(number).to_string(),
        updated_at: Timestamp(1),
        pushed: false,
    }
}

fn commit(state: &mut State, transaction: &Transaction) {
    let (outcome, _) = state.apply(state.revision() + 1, 1, transaction);
    assert!(
        matches!(outcome, gantry_state::Outcome::Committed { .. }),
        "{outcome:?}"
    );
}

fn put(state: &mut State, objects: Vec<Object>) {
    let ops = objects.into_iter().map(|object| Op::Put(Box::new(object))).collect();
    commit(state, &Transaction::new(Timestamp(1), ops));
}

/// Returns a cluster with two ready nodes that pin `web:1`.
fn cluster() -> State {
    let mut state = State::default();
    let nodes = [1, 2].map(|id| node(id, NodeStatus::Ready, Timestamp(1)));
    put(&mut state, nodes.into());
    put(&mut state, vec![Object::from(image(&[1, 2])), Object::Tag(tag(WEB, 1))]);
    state
}

fn begin(state: &mut State, requested: &str) -> Removal {
    let removal = Removal::decide(state, requested, false).expect("removal is allowed");
    let transaction = removal.begin(state, NOW);
    commit(state, &transaction);
    removal
}

/// Returns the inventory of a node that has the tagged image.
fn with_image() -> Inventory {
    Inventory {
        images: vec![ImageInfo {
            digest: digest(1).to_string(),
            references: vec![WEB.to_string()],
            pinned: true,
            ..ImageInfo::default()
        }],
    }
}

fn report(state: &mut State, node: u64, before: Option<&ReportedImages>, reported: &Inventory) {
    let ops = inventory(state, NodeId(node), before, reported);
    commit(state, &Transaction::new(NOW, ops));
}

/// Plans with a clock that has always been right.
fn plan(state: &State, now: Timestamp) -> Plan {
    let mut history = ClockHistory::default();
    history.observe(Timestamp::ZERO, DurationMs::ZERO);
    history.observe(now, DurationMs(now.millis()));
    replication::plan(state, now, &history)
}

#[test]
fn stale_inventory_does_not_restore_removed_image() {
    let mut state = cluster();
    let before = reported_images(&with_image());
    let _ = begin(&mut state, "web:1");
    // In-flight inventories: one from before the node deleted the image, one from before the removal began.
    for late in [1, 2, 1] {
        report(&mut state, late, Some(&before), &with_image());
        assert!(state.tag(WEB).is_none());
        assert!(
            state
                .image(&digest(1).to_string())
                .expect("held")
                .removing_since
                .is_some()
        );
    }
    for node in [1, 2] {
        report(&mut state, node, Some(&before), &Inventory::default());
    }
    assert_eq!(state.images().count(), 0);
}

#[test]
fn image_marked_for_removal_is_not_replicated_or_served() {
    let mut state = cluster();
    let _ = begin(&mut state, "web:1");
    // The first node has deleted the image, so one of the two desired copies is left.
    report(
        &mut state,
        1,
        Some(&reported_images(&with_image())),
        &Inventory::default(),
    );
    assert_eq!(plan(&state, NOW).actions, []);
    assert!(!crate::registry::is_known(&state, &digest(1).to_string()));
}

#[test]
fn leader_resumes_removal_after_server_crash() {
    let mut state = cluster();
    let _ = begin(&mut state, "web:1");
    let later = NOW.after(DurationMs::secs(60));
    let asks = [1, 2].map(|id| ReplicationAction::Remove(NodeId(id), digest(1)));
    assert_eq!(plan(&state, later).actions, asks);
}

#[test]
fn recovered_node_deletes_image_and_tag_removed_while_down() {
    let mut state = cluster();
    put(&mut state, vec![node(2, NodeStatus::Down, Timestamp(2))]);
    let removal = begin(&mut state, "web:1");
    assert_eq!(removal.holders(&state).len(), 1);
    report(
        &mut state,
        1,
        Some(&reported_images(&with_image())),
        &Inventory::default(),
    );
    let left = state.image(&removal.digest).expect("the node that is down has it");
    assert!(!is_listed(&state, left));
    assert_eq!(plan(&state, NOW).actions, []);

    put(&mut state, vec![node(2, NodeStatus::Ready, NOW.after(DurationMs(1)))]);
    report(&mut state, 2, None, &with_image());
    assert!(state.tag(WEB).is_none());
    assert_eq!(
        plan(&state, NOW).actions,
        [ReplicationAction::Remove(NodeId(2), digest(1))]
    );
    let request = SyncImageNamesRequest {
        known: vec![WEB.to_string()],
        created: Vec::new(),
    };
    assert_eq!(sync_names(&state, &request).removed, [WEB]);
}

#[test]
fn failed_removal_is_rolled_back() {
    let mut state = cluster();
    let link = RepositoryManifest {
        repository: "docker.io/library/web".to_string(),
        digest: digest(1),
        pushed_at: Timestamp(1),
    };
    put(
        &mut state,
        vec![Object::Registry(RegistryObject::Manifest(link.clone()))],
    );
    let removal = begin(&mut state, &digest(1).to_string());
    assert!(state.registry_manifest(&link.repository, link.digest).is_none());
    let undone = removal.undo(&state, NOW);
    commit(&mut state, &undone);
    assert_eq!(state.tag(WEB), Some(&tag(WEB, 1)));
    assert_eq!(state.registry_manifest(&link.repository, link.digest), Some(&link));
    assert_eq!(state.image(&digest(1).to_string()), Some(&image(&[1, 2])));
}

#[test]
fn rollback_does_not_overwrite_recreated_tag() {
    let mut state = cluster();
    let removal = begin(&mut state, "web:1");
    put(&mut state, vec![Object::Tag(tag(WEB, 9))]);
    let undone = removal.undo(&state, NOW);
    commit(&mut state, &undone);
    assert_eq!(state.tag(WEB), Some(&tag(WEB, 9)));
}

#[test]
fn removing_multi_tag_image_by_digest_requires_force() {
    let mut state = cluster();
    put(&mut state, vec![Object::Tag(tag("docker.io/library/web:2", 1))]);
    let digest = digest(1).to_string();
    let refused = Removal::decide(&state, &digest, false).expect_err("image has two tags");
    assert!(
        refused.reason.contains("web:1") && refused.reason.contains("web:2"),
        "{refused}"
    );
    let forced = Removal::decide(&state, &digest, true).expect("force removes all tags");
    assert_eq!(forced.tags.len(), 2);
}

#[test]
fn the_removal_of_a_private_tag_never_removes_the_image() {
    const PRIVATE: &str = "gantry.local/shop/web:1";
    let mut state = State::default();
    put(&mut state, vec![Object::from(image(&[])), Object::Tag(tag(PRIVATE, 1))]);
    let removal = Removal::of_private_tag(&state, PRIVATE).expect("removal is allowed");
    assert_eq!(removal, Removal::of_tags(&digest(1).to_string(), vec![tag(PRIVATE, 1)]));

    put(&mut state, vec![Object::Tag(tag(WEB, 1))]);
    for other in [WEB, &digest(1).to_string(), &format!("{PRIVATE}@{}", digest(1))] {
        assert!(Removal::of_private_tag(&state, other).is_err(), "{other}");
    }
}

#[test]
fn concurrently_moved_tag_is_not_deleted() {
    let mut state = cluster();
    let decided = Removal::decide(&state, "web:1", false)
        .expect("removal is allowed")
        .begin(&state, NOW);
    put(&mut state, vec![Object::Tag(tag(WEB, 9))]);
    let (outcome, _) = state.apply(state.revision() + 1, 1, &decided);
    assert!(matches!(outcome, gantry_state::Outcome::Rejected(_)), "{outcome:?}");
    assert_eq!(state.tag(WEB), Some(&tag(WEB, 9)));
}

#[test]
fn removing_one_of_several_tags_keeps_the_others() {
    let mut state = cluster();
    put(&mut state, vec![Object::Tag(tag("docker.io/library/web:2", 1))]);
    let removal = begin(&mut state, "web:1");
    assert!(state.tag(WEB).is_none());
    assert!(state.tag("docker.io/library/web:2").is_some());
    assert_eq!(state.image(&digest(1).to_string()), Some(&image(&[1, 2])));
    assert_eq!(requests(&removal)[0].image, WEB);
    // Current agents send no tags in their inventory.
    let mut late = with_image();
    late.images[0].references.clear();
    report(&mut state, 1, None, &late);
    assert!(state.tag(WEB).is_none());
}

#[test]
fn re_adding_an_image_clears_the_removal_mark() {
    let mut state = cluster();
    let _ = begin(&mut state, "web:1");
    let mut transaction = Transaction::new(NOW, vec![Op::put(Object::Tag(tag(WEB, 1)))]);
    add_location(&state, image(&[1]), NodeId(1), &mut transaction);
    commit(&mut state, &transaction);
    let later = NOW.after(DurationMs::secs(600));
    assert_eq!(state.image(&digest(1).to_string()).expect("held").removing_since, None);
    assert_eq!(plan(&state, later).actions, []);
}

#[test]
fn inventory_applies_before_previous_one_is_committed() {
    let mut state = cluster();
    let reported = reported_images(&with_image());
    // The image is removed and re-added before the removal is committed.
    let mut ops = inventory(&state, NodeId(1), Some(&reported), &Inventory::default());
    ops.extend(inventory(
        &state,
        NodeId(1),
        Some(&reported_images(&Inventory::default())),
        &with_image(),
    ));
    commit(&mut state, &Transaction::new(NOW, ops));
    let nodes = &state.image(&digest(1).to_string()).expect("held").nodes;
    assert_eq!(nodes.len(), 2, "{nodes:?}");
}

#[test]
fn an_agent_cannot_create_a_tag() {
    let mut state = cluster();
    let new = "docker.io/library/new:1";
    let mut reported = with_image();
    reported.images[0].references.push(new.to_string());
    report(&mut state, 1, None, &reported);
    assert!(state.tag(new).is_none());
    let named_image = |reference: &str| NamedImage {
        reference: reference.to_string(),
        digest: digest(1).to_string(),
    };
    let request = SyncImageNamesRequest {
        known: Vec::new(),
        created: vec![named_image(new), named_image(WEB)],
    };
    assert_eq!(sync_names(&state, &request).recorded, [WEB]);
}

#[test]
fn an_oversized_image_is_quarantined_once_and_the_others_are_recorded() {
    let mut state = cluster();
    let image = |number: u8, platform: String| ImageInfo {
        digest: digest(number).to_string(),
        platform,
        ..ImageInfo::default()
    };
    let images = vec![image(2, "x".repeat(4 << 20)), image(3, "linux/amd64".to_string())];
    let reported = Inventory { images };
    report(&mut state, 1, None, &reported);
    report(&mut state, 1, None, &reported);
    assert!(state.image(&digest(2).to_string()).is_none());
    assert!(state.image(&digest(3).to_string()).is_some());
    let events: Vec<_> = state
        .events()
        .filter(|event| event.kind == EventKind::Quarantined)
        .collect();
    assert_eq!(events.len(), 1, "{events:?}");
    assert_eq!(events[0].object.to_string(), "node n1");
}

#[test]
fn stale_inventory_does_not_remove_new_image() {
    let mut state = State::default();
    let _ = state.apply(1, 1, &Transaction::new(NOW, vec![Op::put(Object::from(image(&[1])))]));
    let first = ReportedImages::new();
    let without = Inventory::default();
    assert_eq!(inventory(&state, NodeId(1), Some(&first), &without), []);
    let second = next_baseline(&state, NodeId(1), Some(&first), &without);
    for before in [None, Some(&second)] {
        let ops = inventory(&state, NodeId(1), before, &without);
        assert!(matches!(ops[..], [Op::RemoveImageLocation { .. }]), "{ops:?}");
    }
}
