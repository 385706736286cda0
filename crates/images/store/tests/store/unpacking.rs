//! Unpacking layers into directories.

use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::sync::Arc;

use gantry_image_store::ImageError;
use tar::EntryType;

use crate::fixtures::{
    TarBuilder, TestStore, docker_archive, gzip, header, is_invalid, names, reference, sha256, tree, xattr, zstd,
};

#[test]
fn owners_modes_times_and_capabilities_survive() {
    let world = TestStore::new();
    let capability = [1, 0, 0, 2, 0, 4, 0, 0, 0, 0, 0, 0, b'\n', 0, 0, 0, 0, 0, 0, 0];
    let mut program = header(EntryType::Regular, "bin/ping", "");
    program.set_mode(0o4755);
    program.set_uid(12);
    program.set_gid(34);
    program.set_size(2);
    let mut link = header(EntryType::Link, "bin/ping6", "bin/ping");
    link.set_mode(0o4755);
    link.set_uid(12);
    link.set_gid(34);
    let mut directory = header(EntryType::Directory, "bin", "");
    directory.set_mode(0o1777);
    let tar = TarBuilder::default()
        .raw(&mut directory, b"")
        .pax(&[
            ("SCHILY.xattr.security.capability", &capability),
            ("mtime", b"1234567890.5"),
        ])
        .raw(&mut program, b"ok")
        .pax(&[
            ("SCHILY.xattr.security.capability", &capability),
            ("mtime", b"1234567890.5"),
        ])
        .raw(&mut link, b"")
        .symlink("sbin", "bin")
        .file("sbin/late", "through the link")
        .end();
    let layer = world.unpack(&tar).expect("valid tar");
    let ping = fs::metadata(layer.join("bin/ping")).expect("the program");
    assert_eq!((ping.uid(), ping.gid(), ping.nlink()), (12, 34, 2));
    assert_eq!(ping.mode() & 0o7777, 0o4755);
    assert_eq!((ping.mtime(), ping.mtime_nsec()), (1_234_567_890, 500_000_000));
    assert_eq!(
        xattr(&layer.join("bin/ping"), "security.capability").as_deref(),
        Some(capability.as_slice())
    );
    let bin = fs::metadata(layer.join("bin")).expect("metadata");
    assert_eq!((bin.mode() & 0o7777, bin.mtime()), (0o1777, 1_000_000_000));
    assert_eq!(names(&layer.join("bin")), ["late", "ping", "ping6"]);
    assert_eq!(
        fs::metadata(&layer).expect("the root").permissions().mode() & 0o7777,
        0o755
    );
}

#[test]
fn long_names_and_sparse_files_are_supported() {
    let world = TestStore::new();
    let long = format!("{}/{}", "d".repeat(120), "f".repeat(120));
    let mut old = header(EntryType::GNUSparse, "old", "");
    let gnu = old.as_gnu_mut().expect("a gnu header");
    gnu.sparse[0].set_offset(1 << 20);
    gnu.sparse[0].set_length(3);
    gnu.set_real_size(2 << 20);
    old.set_size(3);
    let mut map = b"1\n4096\n3\n".to_vec();
    map.resize(512, 0);
    map.extend_from_slice(b"abc");
    let tar = TarBuilder::default()
        .member(
            EntryType::GNULongName,
            "././@LongLink",
            "",
            format!("{long}\0").as_bytes(),
        )
        .file("short", "gnu")
        .pax(&[("path", format!("{long}2").as_bytes())])
        .file("short", "pax")
        .raw(&mut old, b"xyz")
        .pax(&[
            ("GNU.sparse.major", b"1"),
            ("GNU.sparse.minor", b"0"),
            ("GNU.sparse.name", b"new"),
            ("GNU.sparse.realsize", b"8192"),
        ])
        .member(EntryType::Regular, "GNUSparseFile.0/new", "", &map)
        .end();
    let layer = world.unpack(&tar).expect("valid tar");
    assert_eq!(fs::read_to_string(layer.join(&long)).expect("the file"), "gnu");
    assert_eq!(
        fs::read_to_string(layer.join(format!("{long}2"))).expect("the file"),
        "pax"
    );
    let old = fs::read(layer.join("old")).expect("the sparse file");
    assert_eq!((old.len(), &old[1 << 20..(1 << 20) + 3]), (2 << 20, b"xyz".as_slice()));
    assert!(
        fs::metadata(layer.join("old")).expect("the sparse file").blocks() < 100,
        "holes are preserved"
    );
    let new = fs::read(layer.join("new")).expect("the sparse file");
    assert_eq!((new.len(), &new[4096..4099]), (8192, b"abc".as_slice()));
}

#[test]
fn whiteouts_are_converted_for_overlayfs() {
    let world = TestStore::new();
    let lower = TarBuilder::default()
        .file("gone", "1")
        .file("d/old", "1")
        .file("e/old", "1")
        .end();
    let upper = TarBuilder::default()
        .file(".wh.gone", "")
        .dir("d")
        .file("d/.wh..wh..opq", "")
        .file("d/new", "2")
        .file(".wh.e", "")
        .dir("e")
        .file(".wh..wh.plnk", "")
        .file("kept", "2")
        .file(".wh.kept", "")
        .end();
    let images = world
        .store
        .load(docker_archive("two", &[lower, upper]).as_slice())
        .expect("valid archive");
    let layers = world.store.unpack(images[0].digest).expect("valid layers");
    let top = &layers[0];
    let bottom = &layers[1];
    assert_eq!(names(bottom), ["d", "e", "gone"]);
    assert_eq!(names(top), ["d", "e", "gone", "kept"]);
    let gone = fs::symlink_metadata(top.join("gone")).expect("the whiteout");
    assert!(gone.file_type().is_char_device() && gone.rdev() == 0);
    for directory in ["d", "e"] {
        let opaque = xattr(&top.join(directory), "trusted.overlay.opaque");
        assert_eq!(opaque.as_deref(), Some(b"y".as_slice()), "{directory}");
    }
    assert_eq!(fs::read_to_string(top.join("kept")).expect("the layer's own file"), "2");
}

#[test]
fn mounted_layers_match_docker_semantics() {
    let world = TestStore::new();
    let lower = TarBuilder::default()
        .file("gone", "1")
        .file("d/old", "1")
        .file("same", "1")
        .end();
    let upper = TarBuilder::default()
        .file(".wh.gone", "")
        .dir("d")
        .file("d/.wh..wh..opq", "")
        .file("d/new", "2")
        .end();
    let images = world
        .store
        .load(docker_archive("two", &[lower, upper]).as_slice())
        .expect("valid archive");
    let layers = world.store.unpack(images[0].digest).expect("valid layers");
    let target = world.temp_dir.path().join("merged");
    fs::create_dir(&target).expect("create directory");
    let lower: Vec<_> = layers.iter().map(|path| path.display().to_string()).collect();
    let status = std::process::Command::new("mount")
        .args([
            "-t",
            "overlay",
            "overlay",
            "-o",
            &format!("lowerdir={}", lower.join(":")),
        ])
        .arg(&target)
        .status()
        .expect("mount runs");
    assert!(status.success(), "overlayfs mounts the layers");
    let merged = tree(&target);
    let unmounted = std::process::Command::new("umount")
        .arg(&target)
        .status()
        .expect("umount runs");
    assert!(unmounted.success());
    let expected = [("d", "dir"), ("d/new", "2"), ("same", "1")];
    assert_eq!(
        merged,
        expected
            .map(|(path, content)| (path.to_string(), content.to_string()))
            .into()
    );
}

#[test]
fn implied_directories_have_the_attributes_of_the_layers_below() {
    let world = TestStore::new();
    let mut tmp = header(EntryType::Directory, "tmp", "");
    tmp.set_mode(0o1777);
    tmp.set_uid(1000);
    let layers = [
        TarBuilder::default()
            .pax(&[("SCHILY.xattr.user.note", b"1")])
            .raw(&mut tmp, b"")
            .end(),
        TarBuilder::default().file("tmp/first", "").end(),
        TarBuilder::default().file("tmp/second", "").end(),
    ];
    let images = world.store.load(docker_archive("three", &layers).as_slice());
    let image = images.expect("valid archive")[0].digest;
    let tmp = world.store.unpack(image).expect("valid layers")[0].join("tmp");
    let found = fs::metadata(&tmp).expect("the directory");
    assert_eq!((found.mode() & 0o7777, found.uid()), (0o1777, 1000));
    assert_eq!(xattr(&tmp, "user.note"), Some(b"1".to_vec()));

    // A copy of the layer keeps nothing of its former parents.
    let lease = world.store.lease_in_memory(gantry_model::DurationMs::secs(60));
    let top = world.store.top_layer(image).expect("unpacked").expect("a layer");
    let rebased = world.store.rebase_layer(&lease, top, None).expect("rebased");
    let tmp = world.store.chain_dirs(rebased).expect("unpacked")[0].join("tmp");
    let found = fs::metadata(&tmp).expect("the directory");
    assert_eq!((found.mode() & 0o7777, found.uid()), (0o755, 0));
    assert_eq!(xattr(&tmp, "user.note"), None);
}

#[test]
fn compression_does_not_affect_the_unpacked_tree() {
    let plain = TarBuilder::default().file("a/b", "content").end();
    let mut trees = Vec::new();
    for tar in [plain.clone(), gzip(&plain), zstd(&plain)] {
        let world = TestStore::new();
        trees.push(tree(&world.unpack(&tar).expect("valid tar")));
    }
    assert!(trees.iter().all(|tree| *tree == trees[0] && tree.len() == 2));
}

#[test]
fn layer_with_wrong_diff_id_is_rejected() {
    let world = TestStore::new();
    let good = TarBuilder::default().file("a", "good");
    let evil = TarBuilder::default().file("a", "evil");
    let diff_id = sha256(&good.end());
    let config = format!(r#"{{"os":"linux","rootfs":{{"diff_ids":["{diff_id}"]}}}}"#);
    let forged = TarBuilder::default()
        .file("c", &config)
        .member(EntryType::Regular, "l", "", &gzip(&evil.end()))
        .file("manifest.json", r#"[{"Config":"c","RepoTags":["x:1"],"Layers":["l"]}]"#)
        .end();
    let image = world.store.load(forged.as_slice()).expect("loads without unpacking");
    let error = world.store.unpack(image[0].digest).expect_err("a forged layer");
    assert!(matches!(error, ImageError::DigestMismatch { .. }), "{error}");
    assert_eq!(names(&world.dir().join("layers")), [""; 0]);
    world.assert_no_leftovers();
}

#[test]
fn concurrent_unpacks_share_layers() {
    let world = Arc::new(TestStore::new());
    let big = "x".repeat(1 << 20);
    let layers = [
        TarBuilder::default().file("a", &big).end(),
        TarBuilder::default().file("b", &big).end(),
    ];
    let base = world
        .store
        .load(docker_archive("base", &layers[..1]).as_slice())
        .expect("valid archive");
    let both = world
        .store
        .load(docker_archive("both", &layers).as_slice())
        .expect("valid archive");
    let digests = [base[0].digest, both[0].digest];
    let threads: Vec<_> = (0..8)
        .map(|number| {
            let world = Arc::clone(&world);
            std::thread::spawn(move || world.store.unpack(digests[number % 2]).expect("valid layers").len())
        })
        .collect();
    let counts: Vec<_> = threads
        .into_iter()
        .map(|thread| thread.join().expect("no panic"))
        .collect();
    assert_eq!(counts, [1, 2, 1, 2, 1, 2, 1, 2]);
    assert_eq!(names(&world.dir().join("layers")).len(), 2);
    world.assert_no_leftovers();
}

#[test]
fn truncated_and_non_tar_input_have_distinct_errors() {
    let world = TestStore::new();
    let tar = TarBuilder::default().file("a", &"x".repeat(2000)).truncated();
    let mut wrong_checksum = gzip(&TarBuilder::default().file("a", "1").end());
    let position = wrong_checksum.len() - 8;
    wrong_checksum[position] ^= 1;
    for (input, text) in [
        (tar.clone(), "truncated after"),
        (tar[..1000].to_vec(), "truncated after"),
        (gzip(&tar)[..20].to_vec(), "truncated after"),
        (Vec::new(), "truncated after 0 bytes"),
        (b"#!/bin/sh\n".repeat(100), "invalid tar"),
        (wrong_checksum, "read failed"),
    ] {
        let error = world.import(&input, "x").expect_err("invalid tar").to_api_error();
        assert!(error.reason.contains(text), "{text}: {error}");
        assert!(
            !error.hint.is_empty() && error.object == "the root filesystem",
            "{error}"
        );
        assert_eq!(world.store.resolve(&reference("x")), None);
    }
    world.assert_no_leftovers();
    assert_eq!(names(&world.dir().join("blobs/sha256")), [""; 0]);
}

#[test]
fn bombs_hit_a_limit() {
    let world = TestStore::new();
    let mut huge = header(EntryType::Regular, "huge", "");
    huge.set_size(1 << 62);
    let error = world
        .unpack(&TarBuilder::default().raw(&mut huge, b"").end())
        .expect_err("too large");
    assert!(is_invalid(&error, ": more than "), "{error}");
    let mut long = header(EntryType::GNULongName, "long", "");
    long.set_size(1 << 40);
    let error = world
        .unpack(&TarBuilder::default().raw(&mut long, b"").end())
        .expect_err("too long a name");
    assert!(is_invalid(&error, "invalid tar at byte"), "{error}");
}
