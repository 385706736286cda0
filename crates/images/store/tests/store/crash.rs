//! Recovery from crashes and full disks, and protection against other processes and versions.

use std::fs;

use gantry_image_store::{ImageError, Store};
use gantry_model::ErrorCode;

use crate::fixtures::{TarBuilder, TestStore, names, reference};

#[test]
fn open_clears_temporary_files_and_keeps_images() {
    let TestStore { temp_dir, store } = TestStore::new();
    let dir = temp_dir.path().join("store");
    let tar = TarBuilder::default().file("a", "1").end();
    let image = store
        .import_rootfs(tar.as_slice(), &reference("a"), &Default::default())
        .expect("imported");
    let layers = store.unpack(image.digest).expect("unpacked");
    drop(store);
    fs::create_dir(dir.join("tmp/7")).expect("a half unpacked layer");
    fs::write(dir.join("tmp/7/file"), "half").expect("write file");
    fs::write(dir.join("tmp/tags.json"), "{\"for").expect("a half written index");
    let store = Store::open(&dir).expect("opens");
    assert_eq!(names(&dir.join("tmp")), [""; 0]);
    assert_eq!(store.list(), std::slice::from_ref(&image));
    assert_eq!(store.unpack(image.digest).expect("still unpacked"), layers);
}

#[test]
fn blobs_of_a_crashed_import_are_pruned() {
    let TestStore { temp_dir, store } = TestStore::new();
    let dir = temp_dir.path().join("store");
    let blob = gantry_image_store::Descriptor::new("", crate::fixtures::sha256(b"orphan"), 6);
    store.put_blob(&blob, b"orphan".as_slice()).expect("received");
    assert_eq!(store.prune(&Default::default()).expect("pruned").freed.0, 6);
    assert_eq!(names(&dir.join("blobs/sha256")), [""; 0]);
}

#[test]
fn second_open_is_rejected() {
    let world = TestStore::new();
    let error = Store::open(world.dir()).expect_err("already open");
    assert!(matches!(error, ImageError::Locked { .. }), "{error}");
    assert_eq!(error.to_api_error().code, ErrorCode::Conflict);
}

#[test]
fn newer_store_format_is_not_modified() {
    let TestStore { temp_dir, store } = TestStore::new();
    let dir = temp_dir.path().join("store");
    drop(store);
    let newer = gantry_env::with_checksum(br#"{"format":99,"pictures":[]}"#);
    fs::write(dir.join("tags.json"), newer).expect("a newer index");
    fs::write(dir.join("tmp/precious"), "").expect("write a file of a newer version");
    let error = Store::open(&dir).expect_err("too new");
    assert!(
        matches!(error, ImageError::UnsupportedFormat { found: 99, .. }),
        "{error}"
    );
    assert_eq!(names(&dir.join("tmp")), ["precious"]);
}

#[test]
fn full_disk_is_reported_and_leaves_no_leftovers() {
    let world = TestStore::new();
    let small = world.temp_dir.path().join("small");
    fs::create_dir(&small).expect("create directory");
    let mount = |arguments: &[&str]| {
        let status = std::process::Command::new(arguments[0])
            .args(&arguments[1..])
            .arg(&small)
            .status();
        assert!(status.expect("process runs").success(), "{arguments:?}");
    };
    mount(&["mount", "-t", "tmpfs", "-o", "size=256k", "tmpfs"]);
    let outcome = std::panic::catch_unwind(|| {
        let store = Store::open(small.join("store")).expect("opens");
        let tar = TarBuilder::default().file("a", &"x".repeat(1 << 20)).end();
        let error = store
            .import_rootfs(tar.as_slice(), &reference("a"), &Default::default())
            .expect_err("too large");
        let error = error.to_api_error();
        assert_eq!(error.code, ErrorCode::Exhausted, "{error}");
        assert!(error.hint.contains("free some space"), "{error}");
        assert_eq!(names(&small.join("store/tmp")), [""; 0]);
        assert_eq!(store.list(), []);
        full_while_unpacking(&store);
        full_while_building(&store);
        assert_eq!(store.verify(&Default::default(), false).expect("read"), []);
    });
    mount(&["umount"]);
    fs::remove_dir(&small).expect("unmounted");
    outcome.expect("checks pass");
}

/// The layer fits on the disk when gzipped, but not when unpacked.
fn full_while_unpacking(store: &Store) {
    let layer = TarBuilder::default().file("a", &"x".repeat(180 << 10)).end();
    let digest = crate::fixtures::sha256(&layer);
    let config = format!(r#"{{"os":"linux","rootfs":{{"type":"layers","diff_ids":["{digest}"]}}}}"#);
    let archive = TarBuilder::default()
        .file("c", &config)
        .member(tar::EntryType::Regular, "l", "", &crate::fixtures::gzip(&layer))
        .file("manifest.json", r#"[{"Config":"c","RepoTags":["x:1"],"Layers":["l"]}]"#)
        .end();
    let image = store.load(archive.as_slice()).expect("small enough").remove(0);
    let ballast = store_dir(store).join("ballast");
    fs::write(&ballast, vec![1; 100 << 10]).expect("it fits");
    let error = store.unpack(image.digest).expect_err("too large").to_api_error();
    assert_eq!(error.code, ErrorCode::Exhausted, "{error}");
    assert_eq!(names(&store_dir(store).join("layers")), [""; 0]);
    fs::remove_file(&ballast).expect("removed");
    store.unpack(image.digest).expect("now it fits");
    store
        .remove(&image.digest.into(), &Default::default())
        .expect("removed");
}

fn full_while_building(store: &Store) {
    let lease = store.lease(gantry_model::DurationMs::secs(60)).expect("a lease");
    let workspace = store.workspace();
    let upper = workspace.create_subdir("upper").expect("create directory");
    let noise: Vec<u8> = (0u32..150_000)
        .map(|number| (number.wrapping_mul(2_654_435_761) >> 23) as u8)
        .collect();
    fs::write(upper.join("a"), noise).expect("it fits");
    let layer = gantry_image_store::UpperLayer {
        upper: &upper,
        parent: None,
        epoch: None,
    };
    let error = store.commit_layer(&lease, &layer).expect_err("no room for a copy");
    assert_eq!(error.to_api_error().code, ErrorCode::Exhausted, "{error}");
    assert_eq!(names(&store_dir(store).join("layers")), [""; 0]);
    let elsewhere = tempfile::tempdir().expect("create temp dir");
    let moved = elsewhere.path().join("upper");
    fs::create_dir(&moved).expect("create directory");
    fs::copy(upper.join("a"), moved.join("a")).expect("copied");
    drop(workspace);
    let layer = gantry_image_store::UpperLayer { upper: &moved, ..layer };
    let committed = store.commit_layer(&lease, &layer).expect("one copy fits");
    let error = store
        .layer_blob(&lease, committed.chain, gantry_image_store::LayerCompression::None)
        .expect_err("too large");
    assert_eq!(error.to_api_error().code, ErrorCode::Exhausted, "{error}");
    assert_eq!(names(&store_dir(store).join("blobs/sha256")), [""; 0]);
}

fn store_dir(store: &Store) -> std::path::PathBuf {
    store.dir().to_path_buf()
}
