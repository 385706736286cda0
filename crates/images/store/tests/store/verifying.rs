//! `verify` detects corruption, and repair leaves a clean store.

use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt, PermissionsExt};

use gantry_image_store::{Finding, ImageDraft, UpperLayer};
use gantry_model::{Digest, DurationMs, Timestamp};
use proptest::prelude::*;

use crate::committing::{changes, describe};
use crate::fixtures::{TarBuilder, TestStore, docker_archive, names, reference};

const NONE: BTreeSet<Digest> = BTreeSet::new();

fn world() -> (TestStore, Digest, Digest) {
    let world = TestStore::new();
    let layer = |name: &str| TarBuilder::default().dir("d").file(&format!("d/{name}"), name).end();
    let load = |name: &str, layers: &[Vec<u8>]| {
        let archive = docker_archive(name, layers);
        world.store.load(archive.as_slice()).expect("loaded")[0].digest
    };
    let base = load("base", &[layer("a")]);
    let both = load("both", &[layer("a"), layer("b")]);
    world.store.unpack(both).expect("unpacked");
    assert_eq!(world.store.verify(&NONE, false).expect("read"), []);
    (world, base, both)
}

fn check_repaired(world: &TestStore) {
    assert!(!world.store.verify(&NONE, true).expect("repaired").is_empty());
    assert_eq!(world.store.verify(&NONE, false).expect("read"), []);
    world.assert_no_leftovers();
}

#[test]
fn repairing_a_corrupt_blob_removes_its_images() {
    let (world, base, both) = world();
    let image = world.store.inspect(both).expect("exists");
    let top = image.layers[1].digest;
    let path = world.dir().join("blobs/sha256").join(top.hex());
    let mut bytes = fs::read(&path).expect("the layer");
    bytes[700] ^= 1;
    fs::write(&path, bytes).expect("corrupt");
    let findings = world.store.verify(&NONE, false).expect("read");
    assert!(
        matches!(findings[..], [Finding::DamagedBlob { digest, .. }] if digest == top),
        "{findings:?}"
    );
    assert!(findings[0].to_string().contains(&top.to_string()) && !findings[0].hint().is_empty());
    check_repaired(&world);
    assert_eq!(
        world.store.resolve(&reference("both")),
        None,
        "the image must be fetched again"
    );
    assert_eq!(world.store.resolve(&reference("base")), Some(base));
}

#[test]
fn missing_blob_is_reported_with_its_image() {
    let (world, _, both) = world();
    let top = world.store.inspect(both).expect("exists").layers[1].digest;
    fs::remove_file(world.dir().join("blobs/sha256").join(top.hex())).expect("deleted");
    let findings = world.store.verify(&NONE, false).expect("read");
    let Finding::IncompleteImage {
        digest,
        missing,
        references,
    } = &findings[0]
    else {
        panic!("{findings:?}");
    };
    assert_eq!(
        (*digest, missing.as_slice(), references.as_slice()),
        (both, [top].as_slice(), [reference("both")].as_slice())
    );
    check_repaired(&world);
}

#[test]
fn a_damaged_layer_is_unpacked_again() {
    for damage in [
        |layer: &std::path::Path| fs::remove_file(layer.join("d/b")).expect("deleted"),
        |layer: &std::path::Path| fs::write(layer.join("d/b"), "").expect("truncated"),
        |layer: &std::path::Path| fs::write(layer.join("d/c"), "x").expect("write an extra file"),
    ] {
        let (world, _, both) = world();
        let top = world.store.unpack(both).expect("unpacked").remove(0);
        damage(&top);
        let findings = world.store.verify(&NONE, false).expect("read");
        assert!(matches!(findings[..], [Finding::DamagedLayer { .. }]), "{findings:?}");
        check_repaired(&world);
        assert_eq!(names(&top.join("d")), ["b"]);
    }
}

#[test]
fn a_byte_that_changed_before_the_first_check_is_found_and_restored_under_a_container() {
    let world = TestStore::new();
    let image = world
        .import(
            &TarBuilder::default()
                .file("page", "hello")
                .hard_link("twin", "page")
                .end(),
            "web",
        )
        .unwrap()
        .digest;
    let in_use = BTreeSet::from([image]);
    let page = world.store.unpack(image).unwrap().remove(0).join("page");
    let mounted = File::options().read(true).write(true).open(&page).unwrap();
    let time = mounted.metadata().unwrap().modified().unwrap();
    mounted.write_all_at(b"j", 0).unwrap();
    mounted.set_modified(time).unwrap();
    world.store.sync_layers().unwrap();
    for repair in [false, true] {
        let findings = world.store.verify(&in_use, repair).unwrap();
        assert!(matches!(findings[..], [Finding::DamagedLayer { .. }]), "{findings:?}");
    }
    assert_eq!(world.store.verify(&in_use, false).unwrap(), []);
    assert_eq!(fs::read_to_string(page).unwrap(), "hello");
    assert_eq!(std::io::read_to_string(mounted).unwrap(), "hello");
}

#[test]
fn a_damaged_directory_is_kept_and_reported_while_it_may_be_mounted() {
    let (world, _, both) = world();
    let in_use = BTreeSet::from([both]);
    let top = world.store.unpack(both).unwrap().remove(0);
    fs::write(top.join("added"), "").unwrap();
    assert_eq!(world.store.verify(&in_use, true).unwrap().len(), 2);
    assert_eq!(names(&top), ["d"]);
    world.store.remove_retired_layers(&in_use).unwrap();
    let findings = world.store.verify(&in_use, false).unwrap();
    assert!(matches!(findings[..], [Finding::DamagedMount { .. }]), "{findings:?}");
    world.store.remove_retired_layers(&NONE).unwrap();
    assert_eq!(names(&world.dir().join("retired")), [""; 0]);
    assert_eq!(world.store.verify(&in_use, false).unwrap(), []);
}

#[test]
fn a_repair_lists_a_replaced_directory_that_it_has_restored() {
    let (world, _, both) = world();
    let in_use = BTreeSet::from([both]);
    let path = world.store.unpack(both).unwrap().remove(0).join("d/b");
    let mounted = File::options().write(true).open(path).unwrap();
    mounted.write_all_at(b"1", 0).unwrap();
    world.store.verify(&in_use, true).unwrap();
    mounted.write_all_at(b"2", 0).unwrap();
    let findings = world.store.verify(&in_use, true).unwrap();
    assert!(matches!(findings[..], [Finding::DamagedMount { .. }]), "{findings:?}");
    assert_eq!(world.store.verify(&in_use, false).unwrap(), []);
}

#[test]
fn a_changed_directory_that_a_layer_only_implies_is_found() {
    let world = TestStore::new();
    let layers = [
        TarBuilder::default().dir("d").end(),
        TarBuilder::default().file("d/a", "").end(),
    ];
    let image = world.store.load(docker_archive("x", &layers).as_slice()).unwrap()[0].digest;
    let implied = world.store.unpack(image).unwrap().remove(0).join("d");
    fs::set_permissions(&implied, Permissions::from_mode(0o777)).unwrap();
    check_repaired(&world);
    assert_eq!(fs::metadata(implied).unwrap().permissions().mode() & 0o7777, 0o755);
}

#[test]
fn a_layer_without_an_intact_tar_does_not_pass() {
    let world = TestStore::new();
    let image = world
        .import(&TarBuilder::default().file("a", "1").end(), "x")
        .unwrap()
        .digest;
    let layer = world.store.unpack(image).unwrap().remove(0);
    let blob = world.store.inspect(image).unwrap().layers[0].digest;
    fs::remove_file(world.dir().join("blobs/sha256").join(blob.hex())).unwrap();
    let findings = world.store.verify(&[image].into(), true).unwrap();
    assert!(matches!(findings[0], Finding::UnverifiedLayer { .. }), "{findings:?}");
    assert!(layer.exists(), "a container needs it to restart");
}

#[test]
fn exactly_the_changes_that_a_container_can_read_are_found_and_repaired() {
    proptest!(ProptestConfig::with_cases(64), |(content in changes(16), damage in changes(2))| {
        let world = TestStore::new();
        let lease = world.store.lease_in_memory(DurationMs::secs(600));
        let workspace = world.store.workspace();
        let upper = workspace.create_subdir("upper").unwrap();
        for (path, change) in &content {
            let _ = change.apply(&upper, path);
        }
        let layer = UpperLayer { upper: &upper, parent: None, epoch: Some(Timestamp(5000)) };
        let top = Some(world.store.commit_layer(&lease, &layer).unwrap().chain);
        let image = world.store.write_image(&lease, &ImageDraft { top, ..ImageDraft::default() }).unwrap();
        drop(lease);
        let stored = world.store.unpack(image.digest).unwrap().remove(0);
        let intact = describe(&stored);
        for (path, change) in &damage {
            let _ = change.apply(&stored, path);
        }
        let is_damaged = describe(&stored) != intact;
        prop_assert_eq!(world.store.verify(&NONE, true).unwrap().len(), usize::from(is_damaged));
        prop_assert_eq!(describe(&stored), intact);
        prop_assert_eq!(world.store.verify(&NONE, false).unwrap(), []);
    });
}

#[test]
fn a_changed_file_is_found_in_a_layer_whose_record_was_rebuilt() {
    let (world, _, both) = world();
    world.store.sync_layers().expect("synced");
    let records = world.dir().join("records");
    for name in names(&records) {
        fs::remove_file(records.join(name)).expect("deleted");
    }
    let top = world.store.unpack(both).expect("unpacked").remove(0);
    fs::write(top.join("d/b"), "c").expect("changed");
    let damaged = world.store.damaged_layers(&[both].into()).expect("read");
    assert!(matches!(&damaged[..], [(dir, _)] if *dir == top), "{damaged:?}");
}

#[test]
fn unsynced_layers_are_dropped_after_a_reboot() {
    let (world, _, both) = world();
    let dir = world.dir();
    let TestStore { temp_dir, store } = world;
    let layers = store.unpack(both).expect("unpacked");
    drop(store);
    let records = dir.join("records");
    let unsynced: Vec<_> = names(&records)
        .into_iter()
        .filter(|name| name.ends_with(".unsynced"))
        .collect();
    assert_eq!(unsynced.len(), 2);
    fs::write(records.join(&unsynced[0]), "another-boot-id").expect("written");
    let store = gantry_image_store::Store::open(&dir).expect("opens");
    assert_eq!(layers.iter().filter(|layer| layer.exists()).count(), 1);
    assert_eq!(store.unpack(both).expect("again"), layers);
    store.sync_layers().expect("synced");
    assert!(names(&records).iter().all(|name| name.ends_with(".json")));
    assert_eq!(store.verify(&NONE, false).expect("read"), []);
    drop(temp_dir);
}
