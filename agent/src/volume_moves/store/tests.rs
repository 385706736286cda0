//! Tests of the files of moves, which reload the store at each point where an agent can crash.

use gantry_model::volume_move::CloneSource;
use gantry_model::{Name, NodeId};

use super::*;

fn transfer() -> Transfer {
    Transfer {
        id: MoveId(9),
        source: NodeId(1),
        target: NodeId(2),
        origin: Origin::Source,
        names: ["a".to_string(), "b".to_string()].into(),
        prefixes: Default::default(),
        adopted: BTreeMap::new(),
        clone_of: None,
    }
}

fn states(store: &MoveStore) -> Vec<CopyState> {
    store.load().unwrap().iter().map(|report| report.state).collect()
}

#[test]
fn activation_never_replaces_a_volume_and_resumes() {
    let dir = tempfile::tempdir().unwrap();
    let transfer = transfer();
    let store = MoveStore::new(dir.path());
    store.save(&transfer, CopyState::Copying).unwrap();
    store.prepare(&transfer, &["a".into(), "b".into()]).unwrap();
    fs::write(store.staged(&transfer, "b").join("file"), "moved").unwrap();
    store.save(&transfer, CopyState::Activating).unwrap();
    fs::create_dir(store.volume("b")).unwrap();
    assert_eq!(
        store.activate(&transfer, &[]).unwrap_err().kind(),
        io::ErrorKind::AlreadyExists
    );
    assert_eq!(states(&store), [CopyState::Activating]);
    fs::remove_dir(store.volume("b")).unwrap();
    store.activate(&transfer, &[]).unwrap();
    assert_eq!(states(&store), [CopyState::Activated]);
    store.forget(&transfer).unwrap();
    assert_eq!(states(&store), []);
    assert_eq!(store.names().unwrap(), ["a", "b"]);
    assert_eq!(fs::read_to_string(store.volume("b").join("file")).unwrap(), "moved");
}

#[test]
fn a_staged_copy_advances_once_and_only_when_it_is_activated() {
    for is_resumed in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let store = MoveStore::new(dir.path());
        let transfer = transfer();
        fill(&store, &transfer, "moved");
        let staged = store.staged(&transfer, "a");
        fs::create_dir(staged.join("_data")).unwrap();
        fs::create_dir_all(store.volume("other").join("_data")).unwrap();
        let source = metadata::ensure_lineage(&staged).unwrap();
        store.stage(&transfer).unwrap();
        assert_eq!(metadata::lineage(&staged).unwrap(), source);
        if is_resumed {
            assert!(metadata::take_next_lineage(&staged).unwrap());
        }
        store.activate(&transfer, &[]).unwrap();
        let reported = store.current_copies(&transfer);
        assert_eq!(Vec::from_iter(reported.keys()), ["a"]);
        let lineage = &reported["a"].lineage;
        assert_eq!(lineage.generation, source.generation + 1);
        assert_eq!(lineage.ancestors, [source.step]);
    }
}

#[test]
fn a_copy_that_was_rolled_back_after_it_was_chosen_is_not_adopted() {
    let dir = tempfile::tempdir().unwrap();
    let store = MoveStore::new(dir.path());
    let volume = store.volume("a");
    fs::create_dir_all(volume.join("_data")).unwrap();
    let mut chosen = metadata::ensure_lineage(&volume).unwrap();
    chosen.checkpoint += 1;
    let adoption = Transfer {
        origin: Origin::Adopted,
        adopted: [("a".to_string(), AdoptedCopy::new("a", &chosen))].into(),
        ..transfer()
    };
    let error = store.check_adopted(&adoption).unwrap_err();
    assert_eq!(error.to_string(), "a was rolled back after it was chosen");
    metadata::update_lineage(&volume, |_| chosen.clone()).unwrap();
    store.check_adopted(&adoption).unwrap();
}

#[test]
fn retiring_keeps_the_data_under_another_name() {
    let dir = tempfile::tempdir().unwrap();
    let transfer = transfer();
    let store = MoveStore::new(dir.path());
    for name in ["a", "other"] {
        fs::create_dir_all(store.volume(name)).unwrap();
    }
    store.save(&transfer, CopyState::Offered).unwrap();
    store.save(&transfer, CopyState::Sealed).unwrap();
    assert_eq!(states(&store), [CopyState::Sealed]);
    store.retire(&transfer).unwrap();
    store.retire(&transfer).unwrap();
    assert_eq!(states(&store), []);
    assert_eq!(store.names().unwrap()[1..], ["other"]);
    assert!(store.volume(&CopyKind::Old.copy_name(transfer.id, "a")).is_dir());
}

fn standby() -> Transfer {
    Transfer {
        origin: Origin::Standby,
        ..transfer()
    }
}

fn in_place() -> Transfer {
    Transfer {
        origin: Origin::Backup,
        source: NodeId(2),
        ..transfer()
    }
}

/// Writes the work copies of both volumes, and their indexes.
fn fill(store: &MoveStore, transfer: &Transfer, content: &str) {
    store.save(transfer, CopyState::Copying).unwrap();
    store.prepare(transfer, &["a".into(), "b".into()]).unwrap();
    for name in ["a", "b"] {
        fs::write(store.staged(transfer, name).join("file"), content).unwrap();
        fs::write(store.index(transfer, name), content).unwrap();
        metadata::ensure_lineage(&store.staged(transfer, name)).unwrap();
    }
}

fn content(dir: &Path) -> String {
    fs::read_to_string(dir.join("file")).unwrap()
}

fn loaded(store: &MoveStore) -> (CopyState, Option<u64>) {
    let report = store.load().unwrap().remove(0);
    (report.state, report.taken_at.map(Timestamp::millis))
}

#[test]
fn a_standby_copy_is_replaced_only_as_a_whole() {
    let dir = tempfile::tempdir().unwrap();
    let transfer = standby();
    let store = MoveStore::new(dir.path());
    fill(&store, &transfer, "first");
    store.complete_work(&transfer, Timestamp(1)).unwrap();
    assert_eq!(loaded(&store), (CopyState::Copying, None));
    store.publish(&transfer, Timestamp(1)).unwrap();
    assert_eq!(loaded(&store), (CopyState::Synced, Some(1)));

    fill(&store, &transfer, "second");
    store.complete_work(&transfer, Timestamp(2)).unwrap();
    assert_eq!(loaded(&store), (CopyState::Synced, Some(1)));
    assert_eq!(content(&store.complete(&transfer).join("volumes/a")), "first");
    store.publish(&transfer, Timestamp(2)).unwrap();
    assert_eq!(loaded(&store), (CopyState::Synced, Some(2)));
    assert_eq!(content(&store.staged(&transfer, "a")), "first");
    assert_eq!(fs::read_to_string(store.index(&transfer, "a")).unwrap(), "first");

    fill(&store, &transfer, "partial");
    store.save(&transfer, CopyState::Staged).unwrap();
    assert_eq!(loaded(&store), (CopyState::Staged, Some(2)));
    store.save(&transfer, CopyState::Copying).unwrap();
    assert_eq!(loaded(&store), (CopyState::Synced, Some(2)));
    store.activate(&transfer, &[]).unwrap();
    store.remove_copies(&transfer).unwrap();
    assert_eq!(names_in(&store.dir(transfer.id)).unwrap(), ["activated.json"]);
    assert_eq!(["a", "b"].map(|name| content(&store.volume(name))), ["second"; 2]);
}

#[test]
fn a_partly_removed_copy_is_not_complete() {
    let dir = tempfile::tempdir().unwrap();
    let transfer = standby();
    let store = MoveStore::new(dir.path());
    fill(&store, &transfer, "first");
    store.publish(&transfer, Timestamp(1)).unwrap();
    fs::remove_file(store.complete(&transfer).join(TAKEN_AT)).unwrap();
    assert_eq!(loaded(&store), (CopyState::Copying, None));
    assert!(store.complete_names(&transfer).unwrap().is_empty());
    fill(&store, &transfer, "second");
    store.publish(&transfer, Timestamp(2)).unwrap();
    assert_eq!(loaded(&store), (CopyState::Synced, Some(2)));
    store.forget(&transfer).unwrap();
    assert_eq!(states(&store), []);
}

#[test]
fn a_clone_has_the_identity_of_the_volume_that_it_replaces() {
    let dir = tempfile::tempdir().unwrap();
    let source = CloneSource {
        namespace: Name::new("live").unwrap(),
        volume: "live_data".to_string(),
        node: None,
    };
    let transfer = Transfer {
        clone_of: Some(Box::new(source)),
        ..in_place()
    };
    let store = MoveStore::new(dir.path());
    let labels = BTreeMap::from([("project".to_string(), "staging".to_string())]);
    fs::create_dir_all(store.volume("a")).unwrap();
    metadata::write_restored(&store.volume("a"), &labels, None).unwrap();
    let former = metadata::lineage(&store.volume("a")).unwrap();
    fill(&store, &transfer, "cloned");
    let foreign = metadata::lineage(&store.staged(&transfer, "a")).unwrap();
    store.publish(&transfer, Timestamp(1)).unwrap();
    store.activate(&transfer, &[]).unwrap();

    let clone = metadata::lineage(&store.volume("a")).unwrap();
    assert_eq!(content(&store.volume("a")), "cloned");
    assert_eq!(metadata::labels(&store.volume("a")).unwrap(), labels);
    assert_eq!(clone.uid, former.uid);
    assert!(clone.supersedes(&former) && !clone.includes(&foreign));
    let old = store.volume(&CopyKind::Old.copy_name(transfer.id, "a"));
    assert_eq!(metadata::lineage(&old).unwrap(), former);
}

#[test]
fn activation_in_place_resumes_after_any_step() {
    for steps in 0..4 {
        let dir = tempfile::tempdir().unwrap();
        let transfer = in_place();
        let store = MoveStore::new(dir.path());
        fill(&store, &transfer, "restored");
        store.publish(&transfer, Timestamp(1)).unwrap();
        assert_eq!(loaded(&store), (CopyState::Synced, None));
        // Only `a` exists, and it is the result of an earlier restore.
        fs::create_dir(store.volume("a")).unwrap();
        fs::write(store.volume("a").join("file"), "former").unwrap();
        fs::write(store.volume("a").join(RESTORED_BY), MoveId(8).to_string()).unwrap();
        store.save(&transfer, CopyState::Activating).unwrap();
        let staged = store.complete(&transfer).join("volumes/a");
        if steps > 0 {
            exchange(&staged, &store.volume("a")).unwrap();
        }
        if steps > 1 {
            store.keep_as_old_copy(&transfer, "a", &staged).unwrap();
        }
        if steps > 2 {
            store.activate(&transfer, &[]).unwrap();
        }
        store.activate(&transfer, &[]).unwrap();
        store.forget(&transfer).unwrap();
        assert_eq!(["a", "b"].map(|name| content(&store.volume(name))), ["restored"; 2]);
        assert_eq!(
            content(&store.volume(&CopyKind::Old.copy_name(transfer.id, "a"))),
            "former"
        );
    }
}

/// Flips a bit of a file, cuts it in half, and deletes it.
const DAMAGES: [fn(&Path); 3] = [
    |path| {
        let mut content = fs::read(path).unwrap();
        content[0] ^= 0x80;
        fs::write(path, content).unwrap();
    },
    |path| {
        let content = fs::read(path).unwrap();
        fs::write(path, &content[..content.len() / 2]).unwrap();
    },
    |path| fs::remove_file(path).unwrap(),
];

/// Returns the contents of the retired standby copies.
fn kept(store: &MoveStore) -> Vec<String> {
    let mut names = store.names().unwrap();
    names.retain(|name| CopyKind::of(name) == CopyKind::Standby);
    names.iter().map(|name| content(&store.volume(name))).collect()
}

#[test]
fn a_standby_copy_with_a_damaged_file_is_kept_but_not_trusted() {
    for file in ["copying.json", "complete/taken_at", "complete/volumes/b/lineage.json"] {
        for damage in DAMAGES {
            let dir = tempfile::tempdir().unwrap();
            let transfer = standby();
            let store = MoveStore::new(dir.path());
            fill(&store, &transfer, "last");
            store.publish(&transfer, Timestamp(1)).unwrap();
            damage(&store.dir(transfer.id).join(file));
            assert!(!states(&store).contains(&CopyState::Synced), "{file}");
            assert_eq!(kept(&store), ["last", "last"], "{file}");
            fill(&store, &transfer, "next");
            store.publish(&transfer, Timestamp(2)).unwrap();
            assert_eq!(loaded(&store), (CopyState::Synced, Some(2)));
        }
    }
}

#[test]
fn a_staged_copy_survives_damage_to_its_record_or_its_next_lineage() {
    for damage in DAMAGES {
        let dir = tempfile::tempdir().unwrap();
        let transfer = transfer();
        let store = MoveStore::new(dir.path());
        fill(&store, &transfer, "moved");
        store.stage(&transfer).unwrap();
        damage(&store.dir(transfer.id).join("staged.json"));
        assert_eq!(states(&store), []);
        assert_eq!(kept(&store), ["moved", "moved"]);

        fill(&store, &transfer, "moved");
        store.stage(&transfer).unwrap();
        let source = metadata::lineage(&store.staged(&transfer, "a")).unwrap();
        damage(&store.staged(&transfer, "a").join("lineage.next.json"));
        store.activate(&transfer, &[]).unwrap();
        assert!(metadata::lineage(&store.volume("a")).unwrap().supersedes(&source));
    }
}

#[test]
fn no_flipped_bit_passes_for_another_lineage() {
    let dir = tempfile::tempdir().unwrap();
    metadata::raise_checkpoint(dir.path());
    let stored = metadata::stored_lineage(dir.path()).unwrap();
    assert_eq!(stored.as_ref().map(|lineage| lineage.checkpoint), Some(1));
    let path = dir.path().join(metadata::LINEAGE);
    let intact = fs::read(&path).unwrap();
    for bit in 0..intact.len() * 8 {
        let mut flipped = intact.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        fs::write(&path, flipped).unwrap();
        assert_eq!(metadata::stored_lineage(dir.path()).unwrap(), None, "bit {bit}");
    }
}

#[test]
fn a_volume_is_missing_only_if_nothing_has_retired_it() {
    let dir = tempfile::tempdir().unwrap();
    let store = MoveStore::new(dir.path());
    for name in ["a", "b", "other"] {
        fs::create_dir_all(store.volume(name).join("_data")).unwrap();
    }
    store.known.update().unwrap();
    for name in ["b", "other"] {
        fs::remove_dir_all(store.volume(name)).unwrap();
    }
    store.known.update().unwrap();
    assert_eq!(Vec::from_iter(store.known.missing()), ["b", "other"]);
    store.retire(&transfer()).unwrap();
    assert_eq!(Vec::from_iter(store.known.missing()), ["other"]);
}

#[test]
fn a_restore_into_a_csi_volume_keeps_its_files_and_creates_no_local_volume() {
    let dir = tempfile::tempdir().unwrap();
    let volume = tempfile::tempdir().unwrap();
    let root = volume.path();
    let control = gantry_volume_sync::Control::default();
    let transfer = in_place();
    let store = MoveStore::new(dir.path());
    fs::write(root.join("file"), "former").unwrap();
    store.save(&transfer, CopyState::Copying).unwrap();
    store.prepare(&transfer, &["a".into()]).unwrap();
    let staged = store.staged(&transfer, "a");
    MoveStore::mark_for_csi(&staged).unwrap();
    fs::create_dir(staged.join("_data")).unwrap();
    fs::write(staged.join("_data/file"), "restored").unwrap();
    store.publish(&transfer, Timestamp(1)).unwrap();
    store.keep_files(&transfer, "a", root, &control).unwrap();

    // What an interrupted attempt leaves.
    fs::write(root.join("file"), "rest").unwrap();
    fs::write(root.join("other"), "").unwrap();
    assert_eq!(store.csi_copies(&transfer).unwrap(), ["a"]);
    store.replace_files(&transfer, "a", root, &control).unwrap();
    assert!(store.csi_copies(&transfer).unwrap().is_empty());
    store.activate(&transfer, &[]).unwrap();
    assert_eq!(names_in(root).unwrap(), ["file"]);
    assert_eq!(content(root), "restored");
    let old = CopyKind::Old.copy_name(transfer.id, "a");
    assert_eq!(content(&store.volume(&old).join("_data")), "former");
    assert_eq!(store.names().unwrap(), [old]);
}
