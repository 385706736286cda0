//! `verify` detects corruption, and repair leaves a clean store.

use std::collections::BTreeSet;
use std::fs;

use gantry_image_store::Finding;
use gantry_model::Digest;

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
        let in_use = BTreeSet::from([both]);
        world.store.verify(&in_use, true).expect("read");
        assert!(top.exists(), "layers in use are not removed");
        check_repaired(&world);
        assert_eq!(
            names(&world.store.unpack(both).expect("unpacked").remove(0).join("d")),
            ["b"]
        );
    }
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
