//! A small image or archive cannot cost the store much time or memory.

use std::fs;

use gantry_image_store::limits::CONFIG_VOLUMES_MAX;
use gantry_image_store::{ImageError, ManifestInfo};
use gantry_model::limits::{IDENTIFIER_BYTES_MAX, MANIFEST_REFERENCES_MAX};
use gantry_model::{Digest, DurationMs};
use serde_json::{Value, json};

use crate::fixtures::{TarBuilder, TestStore};

/// Returns the bytes that this thread has read (`proc_pid_io(5)`).
fn bytes_read() -> u64 {
    let counters = fs::read_to_string("/proc/thread-self/io").expect("readable");
    let first = counters.split_whitespace().nth(1).expect("a counter");
    first.parse().expect("a number")
}

fn index_of(member: Digest, count: usize) -> Vec<u8> {
    let entries = vec![json!({"mediaType": "", "digest": member.to_string(), "size": 1}); count];
    json!({"schemaVersion": 2, "manifests": entries})
        .to_string()
        .into_bytes()
}

#[test]
fn a_member_of_nested_indexes_is_read_once() {
    let world = TestStore::new();
    let lease = world.store.lease(DurationMs::secs(60)).unwrap();
    let image = world
        .import(&TarBuilder::default().file("a", "1").end(), "a")
        .unwrap()
        .digest;
    let before = bytes_read();
    let mut top = image;
    for _ in 0..4 {
        top = world
            .store
            .put_manifest(&lease, &index_of(top, 8), None)
            .unwrap()
            .digest;
    }
    assert!(bytes_read() - before < 200_000);
    assert_eq!(world.store.images_below(top), [image]);

    let parsed = ManifestInfo::parse(&index_of(image, MANIFEST_REFERENCES_MAX + 1));
    assert!(matches!(parsed, Err(ImageError::TooLarge { .. })));
}

/// Returns an archive that lists an image without layers `count` times.
fn archive_of(mut config: Value, count: usize) -> Vec<u8> {
    config["rootfs"] = json!({"type": "layers", "diff_ids": []});
    let images = Value::from(vec![json!({"Config": "config.json"}); count]);
    TarBuilder::default()
        .file("config.json", &config.to_string())
        .file("manifest.json", &images.to_string())
        .end()
}

fn assert_refused(archive: &[u8], reason: &str) {
    let error = TestStore::new().store.load_untagged(archive).expect_err(reason);
    assert!(error.to_string().contains(reason), "{error}");
}

#[test]
fn the_catalog_keeps_no_long_text_of_a_config() {
    // Punctuation in a string does not count as values either.
    let archive = archive_of(json!({"variant": "\"{{".repeat(50_000)}), 1);
    let loaded = TestStore::new().store.load_untagged(archive.as_slice()).unwrap();
    assert_eq!(loaded[0].platform.len(), IDENTIFIER_BYTES_MAX);
}

#[test]
fn the_values_and_volumes_of_a_config_are_limited() {
    let values = vec![json!({}); 50_000];
    assert_refused(&archive_of(json!({"history": values}), 1), "too many JSON values");
    let volumes: Value = (0..=CONFIG_VOLUMES_MAX)
        .map(|number| (format!("/{number}"), json!({})))
        .collect();
    assert_refused(&archive_of(json!({"config": {"Volumes": volumes}}), 1), "volumes");
}

#[test]
fn an_untagged_archive_has_one_image_and_few_files() {
    assert_refused(&archive_of(json!({}), 2), "only one image");
    let mut tar = TarBuilder::default();
    for number in 0..300 {
        let path = format!("{number:04000}");
        tar = tar.pax(&[("path", path.as_bytes())]).symlink("link", "target");
    }
    assert_refused(&tar.end(), "too many files");
}
