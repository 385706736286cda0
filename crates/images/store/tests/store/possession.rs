//! Images that name stored content without having it.

use std::fs;

use gantry_image_store::{ImageError, ImageInfo};
use gantry_model::Digest;
use serde_json::json;
use tar::EntryType;

use crate::fixtures::{TarBuilder, TestStore, docker_archive, sha256};

fn private_layer() -> Vec<u8> {
    TarBuilder::default().file("canary", "private").end()
}

fn compressed(layer: &[u8]) -> Vec<u8> {
    zstd::encode_all(layer, 1).expect("compressed in memory")
}

/// Loads and unpacks an image with the private layer.
fn load_private(world: &TestStore) -> ImageInfo {
    let archive = docker_archive("private", &[private_layer()]);
    let image = world.store.load(archive.as_slice()).expect("loaded").remove(0);
    let _ = world.store.unpack(image.digest).expect("unpacked");
    image
}

/// Loads an image whose config lists the diff ID of the private layer for `blob`.
fn load_claiming(world: &TestStore, blob: &[u8]) -> ImageInfo {
    load_with_diff_id(world, blob, sha256(&private_layer()))
}

fn load_with_diff_id(world: &TestStore, blob: &[u8], diff_id: Digest) -> ImageInfo {
    let rootfs = json!({"type": "layers", "diff_ids": [diff_id.to_string()]});
    let config = json!({"architecture": "amd64", "os": "linux", "rootfs": rootfs});
    let archive = TarBuilder::default()
        .member(EntryType::Regular, "layer", "", blob)
        .file("config.json", &config.to_string())
        .file("manifest.json", r#"[{"Config": "config.json", "Layers": ["layer"]}]"#)
        .end();
    world.store.load_untagged(archive.as_slice()).expect("loaded").remove(0)
}

#[test]
fn a_chain_id_is_no_diff_id() {
    let world = TestStore::new();
    let public = TarBuilder::default().file("public", "1").end();
    let archive = docker_archive("private", &[private_layer(), public.clone()]);
    let private = world.store.load(archive.as_slice()).expect("loaded").remove(0);
    let chain = world
        .store
        .top_layer(private.digest)
        .expect("unpacked")
        .expect("a layer");
    let hashed = format!("{} {}", sha256(&private_layer()), sha256(&public));
    assert_eq!(sha256(hashed.as_bytes()), chain);
    // This makes the compressed blob a known source of the upper layer.
    let archive = docker_archive("recompressed", &[private_layer(), compressed(&public)]);
    let recompressed = world.store.load(archive.as_slice()).expect("loaded").remove(0);
    world.store.unpack(recompressed.digest).expect("unpacked");
    for content in [hashed.as_bytes(), &public] {
        let claiming = load_with_diff_id(&world, &compressed(content), chain);
        assert!(world.store.unpack(claiming.digest).is_err());
    }
}

#[test]
fn an_unpacked_layer_is_given_only_for_a_blob_with_its_content() {
    let world = TestStore::new();
    let claiming = load_claiming(&world, &compressed(&TarBuilder::default().end()));
    let _ = load_private(&world);
    let recompressed = load_claiming(&world, &compressed(&private_layer()));
    // The second round uses what the first has recorded.
    for _ in 0..2 {
        let error = world.store.unpack(claiming.digest).expect_err("the blob is empty");
        assert!(matches!(error, ImageError::DigestMismatch { .. }), "{error}");
        let layers = world.store.unpack(recompressed.digest).expect("the same content");
        assert_eq!(fs::read(layers[0].join("canary")).expect("the file"), b"private");
    }
}

#[test]
fn an_untagged_import_must_contain_all_that_it_names() {
    let world = TestStore::new();
    let private = load_private(&world);
    let (info, manifest) = world.store.manifest(private.digest).expect("stored");
    let listing = |document: &[u8]| {
        let entry =
            json!({"mediaType": info.media_type, "digest": sha256(document).to_string(), "size": document.len()});
        json!({"schemaVersion": 2, "manifests": [entry]}).to_string()
    };
    let index = listing(&manifest);
    for (top, reason) in [
        (manifest.as_slice(), "is missing from the archive"),
        (index.as_bytes(), "only single-platform images"),
    ] {
        let archive = TarBuilder::default()
            .member(EntryType::Regular, "manifest", "", &manifest)
            .file("nested", &index)
            .file("index.json", &listing(top))
            .end();
        let error = world.store.load_untagged(archive.as_slice()).expect_err("no blobs");
        assert!(error.to_string().contains(reason), "{error}");
        let _ = world.store.load(archive.as_slice()).expect("the store has the blobs");
    }
}
