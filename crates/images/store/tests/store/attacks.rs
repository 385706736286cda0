//! Malicious tars that try to escape their root.

use std::fs;
use std::os::unix::fs::FileTypeExt;

use tar::EntryType;

use crate::fixtures::{TarBuilder, TestStore, docker_archive, is_invalid, xattr};

fn assert_rejected_as_unsafe(world: &TestStore, tar: &[u8]) {
    let error = world.unpack(tar).expect_err("malicious tar");
    assert!(is_invalid(&error, "is unsafe: "), "{error}");
    world.assert_untouched();
    world.assert_no_leftovers();
    assert_eq!(crate::fixtures::names(&world.dir().join("layers")), [""; 0]);
}

#[test]
fn paths_that_escape_the_root_are_rejected() {
    for path in [
        "../victim/file",
        "a/../../victim/file",
        "/../../victim/file",
        "..",
        "./../x",
    ] {
        assert_rejected_as_unsafe(&TestStore::new(), &TarBuilder::default().file(path, "owned").end());
    }
}

#[test]
fn absolute_paths_are_relative_to_the_image_root() {
    let world = TestStore::new();
    let victim = world.victim().join("file").display().to_string();
    let layer = world
        .unpack(&TarBuilder::default().file(&victim, "inside").end())
        .expect("valid tar");
    let inside = layer.join(victim.trim_start_matches('/'));
    assert_eq!(fs::read_to_string(inside).expect("the file within the image"), "inside");
    world.assert_untouched();
}

#[test]
fn symlinked_parents_cannot_escape() {
    for target in ["../../..", "/", "../../../victim"] {
        let world = TestStore::new();
        let climb = "../".repeat(8);
        let absolute = world.victim().display().to_string();
        for target in [target, absolute.as_str(), climb.as_str()] {
            let tar = TarBuilder::default()
                .symlink("way", target)
                .file("way/file", "owned")
                .end();
            // Resolved inside the root, the link is either dangling or the root itself. Both are fine; escaping is not.
            let _ = world.unpack(&tar);
            world.assert_untouched();
        }
    }
}

#[test]
fn member_replaces_a_symlink_instead_of_following_it() {
    let world = TestStore::new();
    let victim = world.victim().join("file").display().to_string();
    let tar = TarBuilder::default().symlink("out", &victim).file("out", "mine").end();
    let layer = world.unpack(&tar).expect("valid tar");
    assert!(fs::symlink_metadata(layer.join("out")).expect("the file").is_file());
    let dir = world.victim().display().to_string();
    let tar = TarBuilder::default()
        .symlink("out", &dir)
        .dir("out")
        .file("out/file", "mine")
        .end();
    let layer = world.unpack(&tar).expect("valid tar");
    assert!(fs::symlink_metadata(layer.join("out")).expect("metadata").is_dir());
    world.assert_untouched();
}

#[test]
fn hard_links_cannot_reach_outside_files() {
    let world = TestStore::new();
    let victim = world.victim().join("file").display().to_string();
    assert_rejected_as_unsafe(&world, &TarBuilder::default().hard_link("x", "../victim/file").end());
    let dir = world.victim().display().to_string();
    for tar in [
        TarBuilder::default().hard_link("x", &victim),
        TarBuilder::default().symlink("way", &dir).hard_link("x", "way/file"),
        TarBuilder::default()
            .symlink("way", "../../victim")
            .hard_link("x", "way/file"),
    ] {
        assert!(world.unpack(&tar.end()).is_err());
        world.assert_untouched();
        world.assert_no_leftovers();
    }
    // A hard link to a symlink links the symlink itself, never its target.
    let tar = TarBuilder::default().symlink("s", &victim).hard_link("x", "s").end();
    let layer = world.unpack(&tar).expect("valid tar");
    assert!(fs::symlink_metadata(layer.join("x")).expect("the link").is_symlink());
    world.assert_untouched();
}

#[test]
fn hard_links_to_directories_and_missing_files_are_rejected() {
    let world = TestStore::new();
    for tar in [
        TarBuilder::default().dir("d").hard_link("x", "d"),
        TarBuilder::default().hard_link("x", "absent"),
        TarBuilder::default().hard_link("x", "/"),
    ] {
        assert_rejected_as_unsafe(&world, &tar.end());
    }
}

#[test]
fn whiteouts_cannot_affect_outside_files() {
    let world = TestStore::new();
    for path in [".wh...", ".wh..", ".wh.", "a/.wh..."] {
        assert_rejected_as_unsafe(&world, &TarBuilder::default().file(path, "").end());
    }
    let dir = world.victim().display().to_string();
    let _ = world.unpack(
        &TarBuilder::default()
            .symlink("way", &dir)
            .file("way/.wh.file", "")
            .end(),
    );
    let _ = world.unpack(
        &TarBuilder::default()
            .symlink("way", &dir)
            .file("way/.wh..wh..opq", "")
            .end(),
    );
    world.assert_untouched();
    assert_eq!(xattr(&world.victim(), "trusted.overlay.opaque"), None);
}

#[test]
fn overlay_xattrs_are_stripped() {
    let world = TestStore::new();
    let tar = TarBuilder::default()
        .pax(&[
            ("SCHILY.xattr.trusted.overlay.redirect", b"/etc"),
            ("SCHILY.xattr.user.overlay.opaque", b"y"),
            ("SCHILY.xattr.user.note", b"kept\n\0"),
        ])
        .dir("d")
        .end();
    let layer = world.unpack(&tar).expect("valid tar").join("d");
    assert_eq!(xattr(&layer, "trusted.overlay.redirect"), None);
    assert_eq!(xattr(&layer, "user.overlay.opaque"), None);
    assert_eq!(xattr(&layer, "user.note").as_deref(), Some(b"kept\n\0".as_slice()));
}

#[test]
fn device_nodes_are_created_inside_the_layer() {
    let world = TestStore::new();
    let mut null = crate::fixtures::header(EntryType::Char, "dev/null", "");
    null.set_device_major(1).expect("a gnu header");
    null.set_device_minor(3).expect("a gnu header");
    let tar = TarBuilder::default()
        .raw(&mut null, b"")
        .member(EntryType::Fifo, "pipe", "", b"");
    let layer = world.unpack(&tar.end()).expect("valid tar");
    assert!(
        fs::symlink_metadata(layer.join("dev/null"))
            .expect("the device")
            .file_type()
            .is_char_device()
    );
    assert!(
        fs::symlink_metadata(layer.join("pipe"))
            .expect("the pipe")
            .file_type()
            .is_fifo()
    );
}

#[test]
fn the_root_is_never_replaced() {
    for path in ["/", ".", "./", "a/.."] {
        let world = TestStore::new();
        assert_rejected_as_unsafe(&world, &TarBuilder::default().symlink(path, "/").end());
    }
}

#[test]
fn image_archives_cannot_escape() {
    let world = TestStore::new();
    let hostile = TarBuilder::default().file("../../victim/file", "owned").end();
    assert!(world.store.load(hostile.as_slice()).is_err());
    let hostile = TarBuilder::default()
        .symlink("config.json", "/etc/passwd")
        .file(
            "manifest.json",
            r#"[{"Config":"config.json","RepoTags":null,"Layers":[]}]"#,
        )
        .end();
    assert!(world.store.load(hostile.as_slice()).is_err());
    let layer = TarBuilder::default().file("../../../victim/file", "owned").end();
    let image = world
        .store
        .load(docker_archive("x", &[layer]).as_slice())
        .expect("loads; the layer is not unpacked yet");
    assert!(world.store.unpack(image[0].digest).is_err());
    world.assert_untouched();
    world.assert_no_leftovers();
}

#[test]
fn decompression_bomb_is_rejected() {
    let world = TestStore::new();
    // 2 GiB of zeros compress to about 200 KB of zstd.
    let mut header = crate::fixtures::header(EntryType::Regular, "bomb", "");
    header.set_size(2 << 30);
    header.set_cksum();
    let mut bomb = zstd::Encoder::new(Vec::new(), 1).expect("write to memory");
    std::io::Write::write_all(&mut bomb, header.as_bytes()).expect("write to memory");
    std::io::copy(
        &mut std::io::Read::take(std::io::repeat(0), (2 << 30) + 1024),
        &mut bomb,
    )
    .expect("write to memory");
    let bomb = bomb.finish().expect("write to memory");
    assert!(bomb.len() < 1 << 20, "{}", bomb.len());
    let digest = crate::fixtures::sha256(b"never reached");
    let config = format!(r#"{{"os":"linux","rootfs":{{"type":"layers","diff_ids":["{digest}"]}}}}"#);
    let archive = TarBuilder::default()
        .file("c", &config)
        .member(EntryType::Regular, "l", "", &bomb)
        .file("manifest.json", r#"[{"Config":"c","RepoTags":["x:1"],"Layers":["l"]}]"#)
        .end();
    let image = world
        .store
        .load(archive.as_slice())
        .expect("loads; the layer is not unpacked yet");
    let error = world.store.unpack(image[0].digest).expect_err("a bomb");
    assert!(is_invalid(&error, ": more than "), "{error}");
    world.assert_no_leftovers();
}

#[test]
fn long_paths_are_rejected_and_last_duplicate_wins() {
    let world = TestStore::new();
    let long = "d/".repeat(2100);
    let tar = TarBuilder::default()
        .pax(&[("path", long.as_bytes())])
        .file("x", "")
        .end();
    assert!(world.unpack(&tar).is_err(), "path too long");
    let name = "n".repeat(300);
    let tar = TarBuilder::default()
        .pax(&[("path", name.as_bytes())])
        .file("x", "")
        .end();
    assert!(world.unpack(&tar).is_err(), "file name too long");
    world.assert_no_leftovers();
    let tar = TarBuilder::default()
        .file("twice", "first")
        .dir("was")
        .file("was/inside", "1")
        .file("twice", "second")
        .file("was", "a file now")
        .end();
    let layer = world.unpack(&tar).expect("valid tar");
    assert_eq!(fs::read_to_string(layer.join("twice")).expect("exists"), "second");
    assert_eq!(fs::read_to_string(layer.join("was")).expect("exists"), "a file now");
    assert_eq!(
        world.store.verify(&Default::default(), false).expect("read"),
        [],
        "layer record is still accurate"
    );
}
