//! Tests of the files of moves, which reload the store at each point where an agent can crash.

use gantry_model::NodeId;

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
