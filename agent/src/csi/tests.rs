//! The order of the calls, the journal and the report. The black-box tests run them against a driver.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use gantry_model::csi::{CsiAccessMode, CsiAttachment, CsiDriver, CsiPhase, CsiVolume, CsiVolumeId};
use gantry_model::{ByteSize, NodeId, ReplicaId, Timestamp, Uid};
use nix::mount::{MsFlags, mount, umount};

use super::plugin::{Capability, Plugin};
use super::state::{Next, State};
use super::volume::{Step, StepError};
use super::{Publication, journal, paths, recovery};

const DRIVER: &str = "disk.example.com";
const CLAIM: &str = "shop_PVC.data";
const STAGE: &str = "NodeStageVolume";
const PUBLISH: &str = "NodePublishVolume";
const UNPUBLISH: &str = "NodeUnpublishVolume";
const UNSTAGE: &str = "NodeUnstageVolume";
const EXPAND: &str = "NodeExpandVolume";

fn volume() -> CsiVolume {
    CsiVolume {
        id: CsiVolumeId {
            driver: DRIVER.to_string(),
            handle: "abc".to_string(),
        },
        name: "pv".to_string(),
        claim: CLAIM.to_string(),
        ..CsiVolume::default()
    }
}

fn publication(replica: u64) -> Publication {
    Publication {
        volume: volume(),
        target: paths::target(Path::new("/nonexistent"), &replica.to_string(), &volume()),
        replica: Some(ReplicaId(replica)),
        ..Publication::default()
    }
}

/// A node with a driver, and the volume attached.
struct Node {
    state: State,
    now: Timestamp,
}

impl Node {
    fn new(mut state: State) -> Self {
        let plugin = Plugin {
            name: DRIVER.to_string(),
            capabilities: [Capability::Stage as i32].into(),
            ..Plugin::default()
        };
        state.register("socket".into(), plugin);
        state.is_current = true;
        let assignment = Arc::make_mut(&mut state.assignment);
        assignment.drivers.insert(DRIVER.to_string(), CsiDriver::default());
        assignment.attachments.push(CsiAttachment {
            uid: Uid(1),
            volume: volume(),
            node: NodeId(1),
            node_name: "alpha".to_string(),
            driver_node_id: "i-1".to_string(),
            is_unverified: false,
            skips_attach: false,
            phase: CsiPhase::Attached,
            since: Timestamp(0),
            publish_context: BTreeMap::new(),
            expand_to: None,
            failure: None,
        });
        Self {
            state,
            now: Timestamp(0),
        }
    }

    /// Replica 1 has requested the volume.
    fn requested() -> Self {
        let mut node = Self::new(State::default());
        node.state.request(&publication(1));
        node
    }

    fn published() -> Self {
        let mut node = Self::requested();
        assert_eq!(node.calls(), [STAGE, PUBLISH]);
        node
    }

    fn attachment(&mut self) -> &mut CsiAttachment {
        &mut Arc::make_mut(&mut self.state.assignment).attachments[0]
    }

    fn settings(&mut self) -> &mut CsiDriver {
        Arc::make_mut(&mut self.state.assignment)
            .drivers
            .get_mut(DRIVER)
            .expect("it is accepted")
    }

    /// Makes the next call that is due, and returns its method.
    fn call(&mut self, outcome: Result<(), &str>) -> Option<&'static str> {
        let (Next::Call(call), _) = self.state.advance(&volume().id, self.now) else {
            return None;
        };
        self.state
            .volumes
            .get_mut(&volume().id)?
            .finish(outcome.map_err(|message| StepError(message.to_string())), self.now);
        Some(call.step.method())
    }

    fn calls(&mut self) -> Vec<&'static str> {
        std::iter::from_fn(|| self.call(Ok(()))).take(10).collect()
    }

    fn is_released(&self) -> bool {
        self.state.report().released.contains(&Uid(1))
    }
}

#[test]
fn a_volume_is_staged_once_and_unstaged_after_its_last_replica_without_a_leader() {
    let mut node = Node::published();
    node.state.request(&publication(2));
    assert_eq!(node.calls(), [PUBLISH]);
    node.state.is_current = false;
    node.state.release(ReplicaId(1));
    assert_eq!(node.calls(), [UNPUBLISH]);
    node.state.release(ReplicaId(2));
    assert_eq!(node.calls(), [UNPUBLISH, UNSTAGE]);
    assert!(node.state.volumes.is_empty());
}

#[test]
fn only_an_attached_volume_of_the_current_session_is_staged() {
    for (phase, is_current, reason) in [
        (CsiPhase::Attaching, true, "to be attached"),
        (CsiPhase::Releasing, true, "to be attached"),
        (CsiPhase::Detaching, true, "to be attached"),
        (CsiPhase::Attached, false, "session"),
    ] {
        let mut node = Node::requested();
        node.attachment().phase = phase;
        node.state.is_current = is_current;
        assert!(node.calls().is_empty(), "{phase:?}");
        assert!(node.state.obstacle(&publication(1)).contains(reason));
        assert_eq!(node.is_released(), phase == CsiPhase::Releasing);
    }
}

#[test]
fn a_failed_stage_is_explained_repeated_and_undone_before_the_release() {
    let mut node = Node::requested();
    assert_eq!(node.call(Err("request 1f failed")), Some(STAGE));
    assert!(node.calls().is_empty());
    node.now = Timestamp(1000);
    assert_eq!(node.call(Err("request 2e failed")), Some(STAGE));
    assert_eq!(
        node.state.obstacle(&publication(1)),
        "NodeStageVolume: request 1f failed"
    );

    node.attachment().phase = CsiPhase::Releasing;
    assert_eq!(node.call(Err("busy")), Some(UNSTAGE));
    assert!(!node.is_released());
    node.now = Timestamp(2000);
    assert_eq!(node.calls(), [UNSTAGE]);
    assert!(node.is_released());
}

#[test]
fn a_new_attachment_is_staged_once_the_users_of_the_old_one_have_ended() {
    let mut node = Node::published();
    node.attachment().uid = Uid(2);
    node.state.request(&publication(2));
    assert!(node.calls().is_empty());
    node.state.release(ReplicaId(1));
    assert_eq!(node.calls(), [UNPUBLISH, UNSTAGE, STAGE, PUBLISH]);
}

#[test]
fn a_volume_for_one_replica_is_not_published_while_an_unpublish_fails() {
    let mut node = Node::published();
    let mut second = publication(2);
    second.volume.access_mode = CsiAccessMode::SingleReplica;
    node.state.request(&second);
    node.state.release(ReplicaId(1));
    assert_eq!(node.call(Err("busy")), Some(UNPUBLISH));
    assert!(node.calls().is_empty());
    node.now = Timestamp(1000);
    assert_eq!(node.calls(), [UNPUBLISH, PUBLISH]);
}

#[test]
fn a_failing_expansion_delays_no_replica() {
    let mut node = Node::published();
    node.attachment().expand_to = Some(ByteSize(9));
    assert_eq!(node.call(Err("no room")), Some(EXPAND));
    node.state.request(&publication(2));
    assert_eq!(node.calls(), [PUBLISH]);
    assert_eq!(node.state.report().volumes[0].expanded_to, None);
    node.now = Timestamp(1000);
    assert_eq!(node.calls(), [EXPAND]);
    assert_eq!(node.state.report().volumes[0].expanded_to, Some(ByteSize(9)));
}

#[test]
fn a_backup_keeps_a_volume_published_with_or_without_a_replica() {
    for (mut node, expected) in [
        (Node::published(), vec![]),
        (Node::new(State::default()), vec![STAGE, PUBLISH]),
    ] {
        assert_eq!(node.state.open("shop_PVC.other"), Ok(None));
        let opened = node.state.open(CLAIM).unwrap().unwrap();
        node.state.release(ReplicaId(1));
        assert_eq!(node.calls(), expected);
        node.attachment().phase = CsiPhase::Releasing;
        assert!(node.calls().is_empty() && !node.is_released());
        node.state.volumes.get_mut(&volume().id).unwrap().close(&opened.target);
        assert_eq!(node.calls(), [UNPUBLISH, UNSTAGE]);
    }
}

#[test]
fn an_inline_volume_needs_its_mode_and_is_only_published() {
    let mut node = Node::new(State::default());
    let inline = Publication {
        is_inline: true,
        ..publication(1)
    };
    node.state.request(&inline);
    assert!(node.calls().is_empty());
    assert!(node.state.obstacle(&inline).contains("Ephemeral"));
    node.settings().allows_inline = true;
    node.settings().requires_republish = true;
    assert_eq!(node.calls(), [PUBLISH]);
    assert!(node.state.report().volumes.is_empty());
    node.now = Timestamp(60_000);
    assert_eq!(node.call(Err("sealed")), Some(PUBLISH));
    assert!(node.state.is_published(&inline));
    let warning = node.state.volumes[&volume().id].republish_warning(&Step::Publish(inline.target));
    assert!(warning.unwrap().1.contains("NodePublishVolume: sealed"));
    node.state.release(ReplicaId(1));
    assert_eq!(node.calls(), [UNPUBLISH]);
}

#[test]
fn a_pod_can_forge_neither_its_identity_nor_a_path() {
    let mut inline = Publication {
        is_inline: true,
        ..publication(1)
    };
    for key in ["color", "csi.storage.k8s.io/pod.namespace"] {
        inline.volume.attributes.insert(key.to_string(), "bank".to_string());
    }
    let context = inline.context(&CsiDriver::default(), String::new());
    assert_eq!(context.into_keys().collect::<Vec<_>>(), ["color"]);
    assert!(inline.check_names().is_ok());
    inline.volume.name = "../other".to_string();
    assert!(inline.check_names().is_err());
}

#[test]
fn the_next_agent_repeats_or_undoes_the_calls_in_the_journal() {
    let dir = tempfile::tempdir().unwrap();
    Node::published().state.volumes[&volume().id]
        .record
        .save(dir.path())
        .unwrap();
    for (exists, expected) in [(true, [STAGE, PUBLISH]), (false, [UNPUBLISH, UNSTAGE])] {
        let state = recovery::load(dir.path(), |_| exists).unwrap();
        assert_eq!(state.report().volumes.len(), 1);
        assert!(
            !state.is_published(&publication(1)),
            "nothing is mounted, as after a reboot"
        );
        assert_eq!(Node::new(state).calls(), expected);
    }
}

#[test]
fn a_volume_whose_record_is_damaged_is_not_released() {
    let mut node = Node::new(State::default());
    node.attachment().phase = CsiPhase::Releasing;
    assert!(node.is_released());
    node.state.damaged.insert(journal::file_name(&volume().id));
    assert!(!node.is_released());
}

#[test]
fn the_group_applies_by_default_to_a_writable_single_node_volume_with_a_type() {
    let node = Node::published();
    for (fs_type, mode, is_read_only, expected) in [
        ("ext4", CsiAccessMode::SingleNode, false, Some(7)),
        ("ext4", CsiAccessMode::SingleReplica, false, Some(7)),
        ("ext4", CsiAccessMode::SingleNode, true, None),
        ("ext4", CsiAccessMode::MultiNodeWriter, false, None),
        ("", CsiAccessMode::SingleNode, false, None),
    ] {
        let mut own = Publication {
            is_read_only,
            fs_group: Some(7),
            ..publication(1)
        };
        own.volume.fs_type = fs_type.to_string();
        own.volume.access_mode = mode;
        assert_eq!(node.state.group_to_apply(&own), expected, "{own:?}");
    }
}

#[test]
fn only_the_empty_directories_of_a_pod_are_removed() {
    let root = tempfile::tempdir().unwrap();
    let target = paths::target(root.path(), "uid", &volume());
    std::fs::create_dir_all(target.join("data")).unwrap();
    paths::remove(root.path(), &target).unwrap();
    std::fs::remove_dir(target.join("data")).expect("the content is kept");
    paths::remove(root.path(), &target).unwrap();
    assert_eq!(std::fs::read_dir(root.path().join("pods")).unwrap().count(), 0);
}

#[test]
fn a_damaged_record_is_not_overwritten() {
    let mut node = Node::requested();
    node.state.damaged.insert(journal::file_name(&volume().id));
    assert!(node.calls().is_empty());
    assert!(node.state.obstacle(&publication(1)).contains("is damaged"));
}

#[test]
fn a_target_of_an_earlier_boot_is_not_used_although_it_looks_published() {
    let dir = tempfile::tempdir().unwrap();
    let lasting = Publication {
        target: "/proc".into(),
        ..publication(1)
    };
    let mut node = Node::new(State::default());
    node.state.request(&lasting);
    assert_eq!(node.calls(), [STAGE, PUBLISH]);
    let mut record = node.state.volumes[&volume().id].record.clone();
    record.save(dir.path()).unwrap();
    assert!(recovery::load(dir.path(), |_| true).unwrap().is_published(&lasting));
    record.boot = Some("earlier".to_string());
    journal::save(dir.path(), &journal::file_name(&record.id), &record).unwrap();
    assert!(!recovery::load(dir.path(), |_| true).unwrap().is_published(&lasting));
}

#[test]
fn a_mount_beneath_the_staging_path_is_not_overlooked() {
    if !nix::unistd::Uid::effective().is_root() {
        return eprintln!("SKIP: needs root");
    }
    let root = tempfile::tempdir().unwrap();
    let staging = paths::staging(root.path(), &volume());
    let point = staging.join("image");
    std::fs::create_dir_all(&point).unwrap();
    mount(Some("tmpfs"), &point, Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
    let removed = paths::remove(root.path(), &staging);
    umount(&point).unwrap();
    assert!(removed.is_err());
    paths::remove(root.path(), &staging).unwrap();
}

#[tokio::test]
async fn an_inline_volume_cannot_take_the_target_of_a_claim() {
    let mut inline = publication(1);
    inline.volume.id.handle = "csi-1".to_string();
    let volumes = super::CsiVolumes::default();
    let published = volumes.publish(&[publication(1), inline]).await;
    assert!(published.is_err_and(|failure| failure.reason.contains("rename it")));
    assert!(!volumes.has_volumes());
}
