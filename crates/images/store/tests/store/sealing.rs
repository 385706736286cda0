//! A store that 0.1.0 has written, whose built layers a descriptor may still change.

use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::PathBuf;

use gantry_env::{WriteOptions, read_checksummed, write_checksummed};
use gantry_image_store::{Finding, ImageDraft, LayerCompression, Store};
use gantry_model::{Digest, DurationMs};
use rustix::fs::{Mode, mkdirat};
use serde_json::{Map, Value};

use crate::committing::commit;
use crate::fixtures::{TarBuilder, TestStore, names, noise};

const NONE: BTreeSet<Digest> = BTreeSet::new();

/// Commits a layer with the file `note`.
fn build(world: &TestStore, text: &str) -> Digest {
    let lease = world.store.lease_in_memory(DurationMs::secs(600));
    let workspace = world.store.workspace();
    let upper = workspace.create_subdir("upper").expect("the directory is new");
    fs::write(upper.join("note"), text).expect("the directory is writable");
    commit(&world.store, &lease, &upper)
        .expect("the layer is committed")
        .chain
}

fn image_of(world: &TestStore, top: Digest) -> Digest {
    let lease = world.store.lease_in_memory(DurationMs::secs(600));
    let draft = ImageDraft {
        top: Some(top),
        ..ImageDraft::default()
    };
    world
        .store
        .write_image(&lease, &draft)
        .expect("the image is written")
        .digest
}

fn layer_dir(world: &TestStore, chain: Digest) -> PathBuf {
    world.dir().join("layers").join(chain.hex())
}

/// Leaves only the fields of 0.1.0 in the records, as that release does when it writes one, and opens the store again.
pub fn upgrade(world: TestStore) -> TestStore {
    const FIELDS: [&str; 6] = ["parent", "diff_id", "extent", "blob", "built_locally", "is_assembled"];
    let dir = world.dir();
    let TestStore { temp_dir, store } = world;
    drop(store);
    for name in names(&dir.join("records"))
        .iter()
        .filter(|name| name.ends_with(".json"))
    {
        let path = dir.join("records").join(name);
        let mut record: Map<String, Value> =
            serde_json::from_slice(&read_checksummed(&path).expect("the record is intact")).expect("it is JSON");
        record.retain(|field, _| FIELDS.contains(&field.as_str()));
        write_checksummed(
            &path,
            &serde_json::to_vec(&record).expect("a map serializes"),
            WriteOptions::PUBLIC.unsynced(),
        )
        .expect("the record is writable");
    }
    let store = Store::open(dir).expect("the store opens");
    TestStore { temp_dir, store }
}

#[test]
fn a_built_layer_is_restored_before_its_first_use_and_old_descriptors_miss_it() {
    let world = TestStore::new();
    let chain = build(&world, "genuine");
    let image = image_of(&world, chain);
    let dir = layer_dir(&world, chain);
    let root = File::open(&dir).unwrap();
    let note = File::options().write(true).open(dir.join("note")).unwrap();
    note.write_all_at(b"changed", 0).unwrap();

    let world = upgrade(world);
    assert_eq!(world.store.unpack(image).unwrap(), std::slice::from_ref(&dir));
    world.store.remove_retired_layers(&[image].into()).unwrap();
    note.write_all_at(b"again", 0).unwrap();
    mkdirat(&root, "added", Mode::RWXU).expect("the old directory remains for running containers");
    assert_eq!(names(&dir), ["note"]);
    assert_eq!(fs::read_to_string(dir.join("note")).unwrap(), "genuine");
    assert_eq!(world.store.unsealed_layers(), []);
    assert_eq!(
        world.store.verify(&[image].into(), false).unwrap(),
        [Finding::DamagedMount { chain }]
    );
}

#[test]
fn a_cached_step_is_kept_only_if_it_matches_its_diff_id() {
    let world = TestStore::new();
    let [intact, changed] = ["intact", "changed"].map(|text| build(&world, text));
    fs::write(layer_dir(&world, changed).join("note"), "CHANGED").unwrap();
    let note = File::options()
        .write(true)
        .open(layer_dir(&world, intact).join("note"))
        .unwrap();
    let world = upgrade(world);
    assert!(world.store.has_layer_on(intact, None) && !world.store.has_layer_on(changed, None));
    note.write_all_at(b"late", 0).unwrap();
    assert_eq!(world.store.verify(&NONE, false).unwrap(), []);
}

#[test]
fn only_a_pulled_layer_with_a_link_to_another_is_replaced() {
    let world = TestStore::new();
    let text = noise(10_000, 1);
    let built = build(&world, &text);
    let linked = world.unpack(&TarBuilder::default().file("note", &text).end()).unwrap();
    let apart = world
        .unpack(&TarBuilder::default().file("a", &text).hard_link("b", "a").end())
        .unwrap();
    fs::remove_file(linked.join("note")).unwrap();
    fs::hard_link(layer_dir(&world, built).join("note"), linked.join("note")).unwrap();
    let note = File::options().write(true).open(linked.join("note")).unwrap();
    let inode = fs::metadata(&apart).unwrap().ino();

    let world = upgrade(world);
    // This order hides the link, unless sealing the built layer has looked for it.
    for chain in [built].into_iter().chain(world.store.unsealed_layers()) {
        world.store.seal_layer(chain).unwrap();
        world.store.remove_retired_layers(&NONE).unwrap();
    }
    note.write_all_at(b"late", 0).unwrap();
    assert!(fs::read_to_string(linked.join("note")).unwrap() == text);
    assert_eq!(fs::metadata(&apart).unwrap().ino(), inode);
    assert_eq!(world.store.verify(&NONE, false).unwrap(), []);
}

#[test]
fn an_image_outlives_a_layer_that_cannot_yield_its_blob_again() {
    // Only 0.1.0 has packed the attributes of the root, which unpacking ignores.
    let mut writer = gantry_archive::TarWriter::new(Vec::new());
    writer
        .begin(&gantry_archive::Entry::plain(
            b"./",
            gantry_archive::Kind::Directory,
            0o700,
        ))
        .unwrap();
    let world = TestStore::new();
    let image = world.import(&writer.finish().unwrap(), "x").unwrap().digest;
    let dir = world.store.unpack(image).unwrap().remove(0);
    fs::set_permissions(&dir, Permissions::from_mode(0o700)).unwrap();
    File::open(&dir).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    let chain = world.store.chain_of(image)[0];
    let path = world.dir().join("records").join(format!("{}.json", chain.hex()));
    let mut record: Value = serde_json::from_slice(&read_checksummed(&path).unwrap()).unwrap();
    record["built_locally"] = true.into();
    write_checksummed(&path, record.to_string().as_bytes(), WriteOptions::PUBLIC).unwrap();

    let world = upgrade(world);
    assert_eq!(world.store.verify(&[image].into(), false).unwrap(), []);
    assert!(dir.exists());
    let lease = world.store.lease_in_memory(DurationMs::secs(600));
    world.store.layer_blob(&lease, chain, LayerCompression::Zstd).unwrap();
}
