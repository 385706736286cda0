//! A small image or archive cannot cost the store much time or memory.

use std::fs;

use gantry_image_store::{ImageError, ManifestInfo};
use gantry_model::limits::MANIFEST_REFERENCES_MAX;
use gantry_model::{Digest, DurationMs};
use serde_json::json;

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
