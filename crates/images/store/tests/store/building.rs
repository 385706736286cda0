//! Locally built layers and images.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Read;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use gantry_image_store::{
    CommittedLayer, ConfigDocument, Format, HistoryEntry, ImageDraft, ImageError, IndexDraft, LayerCompression, Lease,
    ManifestFormat, ManifestInfo, UpperLayer,
};
use gantry_model::{Digest, DurationMs, Timestamp};
use rustix::fs::{CWD, FileType, Gid, Mode, Uid, XattrFlags, chownat, lsetxattr, makedev, mknodat};

use crate::fixtures::{ACL, TestStore, names, reference, tree, xattr};

fn lease(world: &TestStore) -> Lease {
    world.store.lease(DurationMs::secs(600)).expect("a lease")
}

fn run(program: &str, arguments: &[&str]) {
    let status = Command::new(program).args(arguments).status().expect("process runs");
    assert!(status.success(), "{program} {arguments:?}");
}

/// Commits a directory populated by `fill`.
fn layer(
    world: &TestStore,
    lease: &Lease,
    parent: Option<Digest>,
    epoch: Option<Timestamp>,
    fill: impl FnOnce(&Path),
) -> CommittedLayer {
    let workspace = world.store.workspace();
    let upper = workspace.create_subdir("upper").expect("create directory");
    fill(&upper);
    let layer = UpperLayer {
        upper: &upper,
        parent,
        epoch,
    };
    world.store.commit_layer(lease, &layer).expect("committed")
}

fn node(path: &Path, kind: FileType, major: u32, minor: u32) {
    mknodat(CWD, path, kind, Mode::from_raw_mode(0o640), makedev(major, minor)).expect("a node");
}

/// Creates every kind of file that a layer can contain.
fn fill_with_everything(upper: &Path) {
    let long = upper.join("d".repeat(150)).join("e".repeat(150));
    fs::create_dir_all(&long).expect("create directory");
    fs::write(long.join("überlang"), "long").expect("a file");
    fs::create_dir(upper.join("bin")).expect("create directory");
    fs::write(upper.join("bin/ping"), "ping").expect("a file");
    chownat(
        CWD,
        upper.join("bin/ping"),
        Some(Uid::from_raw(12)),
        Some(Gid::from_raw(3_000_000)),
        rustix::fs::AtFlags::empty(),
    )
    .expect("owned");
    fs::set_permissions(upper.join("bin/ping"), fs::Permissions::from_mode(0o4755)).expect("a mode");
    let capability = [1, 0, 0, 2, 0, 4, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    lsetxattr(
        upper.join("bin/ping"),
        "security.capability",
        &capability,
        XattrFlags::empty(),
    )
    .expect("a capability");
    lsetxattr(upper.join("bin/ping"), "user.note", b"a\n=b", XattrFlags::empty()).expect("an attribute");
    fs::hard_link(upper.join("bin/ping"), upper.join("bin/ping6")).expect("a link");
    symlink("ping", upper.join("bin/link")).expect("a link");
    symlink("x".repeat(200), upper.join("bin/longlink")).expect("a link");
    node(&upper.join("null"), FileType::CharacterDevice, 1, 3);
    node(&upper.join("disk"), FileType::BlockDevice, 8, 1);
    node(&upper.join("pipe"), FileType::Fifo, 0, 0);
    drop(std::os::unix::net::UnixListener::bind(upper.join("socket")).expect("a socket"));
    let sparse = fs::File::create(upper.join("sparse")).expect("a file");
    std::os::unix::fs::FileExt::write_at(&sparse, b"far", 64 << 20).expect("written");
    sparse.set_len(100 << 20).expect("extend the file");
    node(&upper.join("gone"), FileType::CharacterDevice, 0, 0);
    fs::create_dir(upper.join("hidden")).expect("create directory");
    fs::write(upper.join("hidden/new"), "new").expect("a file");
    lsetxattr(
        upper.join("hidden"),
        "trusted.overlay.opaque",
        b"y",
        XattrFlags::empty(),
    )
    .expect("opaque");
    lsetxattr(
        upper.join("bin"),
        "trusted.overlay.origin",
        b"somewhere",
        XattrFlags::empty(),
    )
    .expect("an origin");
}

/// Returns the relevant metadata of every file below a directory.
fn details(dir: &Path) -> BTreeMap<PathBuf, String> {
    let mut found = BTreeMap::new();
    let mut pending = vec![dir.to_path_buf()];
    while let Some(directory) = pending.pop() {
        for name in names(&directory) {
            let path = directory.join(name);
            let metadata = fs::symlink_metadata(&path).expect("an entry");
            let content = if metadata.is_file() {
                crate::fixtures::sha256(&fs::read(&path).expect("a file")).to_string()
            } else {
                fs::read_link(&path).map_or(String::new(), |target| target.display().to_string())
            };
            if metadata.file_type().is_char_device() && metadata.rdev() == 0 {
                found.insert(
                    path.strip_prefix(dir)
                        .expect("path is inside the directory")
                        .to_path_buf(),
                    "whiteout".to_string(),
                );
                continue;
            }
            let attributes = [
                "security.capability",
                "user.note",
                "trusted.overlay.opaque",
                "trusted.overlay.origin",
            ];
            let attributes: Vec<_> = attributes.iter().map(|name| xattr(&path, name)).collect();
            let links = if metadata.is_dir() { 0 } else { metadata.nlink() };
            let text = format!(
                "{:o} {}:{} {} {links} {} {content} {attributes:?}",
                metadata.mode(),
                metadata.uid(),
                metadata.gid(),
                metadata.rdev(),
                metadata.mtime()
            );
            found.insert(
                path.strip_prefix(dir)
                    .expect("path is inside the directory")
                    .to_path_buf(),
                text,
            );
            if metadata.is_dir() {
                pending.push(path);
            }
        }
    }
    found
}

fn blob(world: &TestStore, digest: Digest) -> Vec<u8> {
    let mut bytes = Vec::new();
    world
        .store
        .read_blob(digest, 0)
        .expect("exists")
        .read_to_end(&mut bytes)
        .expect("verified");
    bytes
}

#[test]
fn layer_round_trips_through_save_and_load() {
    let from = TestStore::new();
    let to = TestStore::new();
    let lease_from = lease(&from);
    let base = layer(&from, &lease_from, None, None, |upper| {
        fs::write(upper.join("gone"), "").expect("a file");
        fs::create_dir(upper.join("hidden")).expect("create directory");
        fs::write(upper.join("hidden/old"), "").expect("a file");
    });
    let built = layer(&from, &lease_from, Some(base.chain), None, fill_with_everything);
    let dirs = from.store.chain_dirs(built.chain).expect("unpacked");
    let ours = details(&dirs[0]);
    assert!(!ours.contains_key(Path::new("socket")), "sockets are omitted");
    assert!(
        ours[Path::new("bin")].ends_with("None, None]"),
        "overlayfs-internal attributes are stripped"
    );
    for compression in [LayerCompression::Gzip, LayerCompression::Zstd, LayerCompression::None] {
        let draft = ImageDraft {
            top: Some(built.chain),
            compression,
            references: vec![reference("made:1")],
            ..ImageDraft::default()
        };
        let image = from.store.write_image(&lease_from, &draft).expect("written");
        assert_eq!(from.store.write_image(&lease_from, &draft).expect("again"), image);
        let mut archive = Vec::new();
        from.store
            .save(&[reference("made:1").into()], &mut archive, Format::Oci)
            .expect("saved");
        assert!(archive.len() < 2 << 20, "holes are not stored");
        let loaded = to.store.load(archive.as_slice()).expect("loaded");
        assert_eq!(loaded[0].digest, image.digest);
        let theirs = to.store.unpack(image.digest).expect("unpacked");
        assert_eq!(details(&theirs[0]), ours, "{compression:?}");
        to.store
            .remove(&image.digest.into(), &BTreeSet::new())
            .expect("removed");
    }
    assert_eq!(built.entries as usize, ours.len());
    assert_eq!(
        from.store.chain_diff_ids(built.chain).expect("exists"),
        [base.diff_id, built.diff_id]
    );
    let verified = from.store.verify(&BTreeSet::new(), false).expect("verified");
    assert_eq!(verified, []);
}

#[test]
fn image_is_compressed_for_push() {
    let from = TestStore::new();
    let to = TestStore::new();
    let lease = lease(&from);
    let built = layer(&from, &lease, None, None, |upper| {
        fs::write(upper.join("words"), "the same words again and again ".repeat(10_000)).expect("a file");
    });
    let write = |compression, name: &str| {
        let draft = ImageDraft {
            top: Some(built.chain),
            compression,
            references: vec![reference(name)],
            ..ImageDraft::default()
        };
        from.store.write_image(&lease, &draft).expect("written").digest
    };
    let plain = write(LayerCompression::None, "made:1");
    let compressed = from.store.compressed(&lease, plain).expect("compressed");
    assert_ne!(compressed, plain);
    assert_eq!(from.store.compressed(&lease, plain).expect("again"), compressed);
    assert_eq!(
        from.store.compressed(&lease, compressed).expect("already compressed"),
        compressed
    );
    let (manifest, _) = from.store.manifest(compressed).expect("a manifest");
    let size = manifest.layers[0].size.expect("a size");
    assert!(
        manifest.layers[0].media_type.ends_with("+gzip") && size < 30_000,
        "{manifest:?}"
    );

    let mut archive = Vec::new();
    from.store
        .save(&[compressed.into()], &mut archive, Format::Oci)
        .expect("saved");
    let loaded = to.store.load(archive.as_slice()).expect("loaded");
    assert_eq!(loaded[0].digest, compressed);
    let dirs = to.store.unpack(compressed).expect("unpacked");
    assert_eq!(fs::read(dirs[0].join("words")).expect("the file").len(), 310_000);

    let index = IndexDraft {
        images: vec![plain],
        references: vec![reference("made:all")],
        ..IndexDraft::default()
    };
    let index = from.store.write_index(&lease, &index).expect("written");
    let compressed_index = from.store.compressed(&lease, index).expect("compressed");
    assert_eq!(from.store.images_below(compressed_index), [compressed]);
}

#[test]
fn rebasing_a_layer_does_not_copy_files() {
    let world = TestStore::new();
    let lease = lease(&world);
    let base = |name: &'static str| {
        layer(&world, &lease, None, None, |upper| {
            fs::write(upper.join(name), name).expect("a file");
        })
    };
    let old = base("old");
    let new = base("new");
    let built = layer(&world, &lease, Some(old.chain), None, fill_with_everything);
    let rebased = world
        .store
        .rebase_layer(&lease, built.chain, Some(new.chain))
        .expect("rebased");
    let dirs = |chain| world.store.chain_dirs(chain).expect("unpacked");
    let before = dirs(built.chain);
    let after = dirs(rebased);
    assert!(after[1].join("new").exists() && after.len() == 2);
    assert_eq!(details(&after[0]), details(&before[0]));
    let inode = |directory: &Path| fs::metadata(directory.join("bin/ping")).expect("a file").ino();
    assert_eq!(inode(&after[0]), inode(&before[0]), "nothing was copied");
    assert_eq!(
        world.store.chain_diff_ids(rebased).expect("exists"),
        [new.diff_id, built.diff_id]
    );
    // The rebased layer has the same blob, which can be regenerated from its directory.
    let pack = |chain| {
        world
            .store
            .layer_blob(&lease, chain, LayerCompression::Gzip)
            .expect("packed")
    };
    assert_eq!(pack(rebased).digest, pack(built.chain).digest);
    assert_eq!(world.store.verify(&BTreeSet::new(), false).expect("verified"), []);
    let nothing = built.diff_id;
    assert!(world.store.rebase_layer(&lease, nothing, None).is_err());
}

#[test]
fn rebasing_an_image_layer_does_not_unpack_its_parents() {
    let from = TestStore::new();
    let to = TestStore::new();
    let lease_from = lease(&from);
    let write = |name: &'static str| move |upper: &Path| fs::write(upper.join(name), name).expect("a file");
    let below = layer(&from, &lease_from, None, None, write("below"));
    let built = layer(&from, &lease_from, Some(below.chain), None, write("made"));
    let draft = ImageDraft {
        top: Some(built.chain),
        references: vec![reference("made:1")],
        ..ImageDraft::default()
    };
    let image = from.store.write_image(&lease_from, &draft).expect("written").digest;
    let mut archive = Vec::new();
    let saved = from
        .store
        .save(&[reference("made:1").into()], &mut archive, Format::Oci);
    saved.expect("saved");
    to.store.load(archive.as_slice()).expect("loaded");

    let lease = lease(&to);
    let new = layer(&to, &lease, None, None, write("new"));
    let rebased = to.store.rebase_layer_of(&lease, image, built.chain, Some(new.chain));
    let rebased = rebased.expect("rebased");
    assert_eq!(
        to.store.chain_diff_ids(rebased).expect("unpacked"),
        [new.diff_id, built.diff_id]
    );
    let dirs = to.store.chain_dirs(rebased).expect("unpacked");
    assert_eq!(names(&dirs[0]), ["made"]);
    assert_eq!(names(&dirs[1]), ["new"]);
    assert!(!to.store.has_chain(below.chain), "the original parent is not unpacked");
    assert!(
        to.store.rebase_layer_of(&lease, image, new.chain, None).is_err(),
        "not a layer of that image"
    );
    assert_eq!(to.store.verify(&BTreeSet::new(), false).expect("verified"), []);
}

#[test]
fn real_overlayfs_upper_dirs_become_layers() {
    let world = TestStore::new();
    let lease = lease(&world);
    let base = layer(&world, &lease, None, None, |upper| {
        fs::create_dir_all(upper.join("etc/old")).expect("create directory");
        fs::write(upper.join("etc/old/a"), "1").expect("a file");
        fs::write(upper.join("etc/passwd"), "root").expect("a file");
        fs::write(upper.join("removed"), "").expect("a file");
        fs::write(upper.join("kept"), "").expect("a file");
    });
    let workspace = world.store.workspace();
    let [upper, work, merged] =
        ["upper", "work", "merged"].map(|name| workspace.create_subdir(name).expect("create directory"));
    let lower = world.store.chain_dirs(base.chain).expect("unpacked");
    let options = format!(
        "lowerdir={},upperdir={},workdir={},redirect_dir=off,metacopy=off",
        lower[0].display(),
        upper.display(),
        work.display()
    );
    run(
        "mount",
        &[
            "-t",
            "overlay",
            "overlay",
            "-o",
            &options,
            &merged.display().to_string(),
        ],
    );
    fs::remove_file(merged.join("removed")).expect("removed");
    fs::remove_dir_all(merged.join("etc/old")).expect("removed");
    fs::create_dir(merged.join("etc/old")).expect("recreated");
    fs::write(merged.join("etc/old/b"), "2").expect("a file");
    fs::write(merged.join("etc/passwd"), "root:x").expect("a file");
    let seen = tree(&merged);
    run("umount", &[&merged.display().to_string()]);
    let built = world
        .store
        .commit_layer(
            &lease,
            &UpperLayer {
                upper: &upper,
                parent: Some(base.chain),
                epoch: None,
            },
        )
        .expect("committed");
    assert!(!upper.exists(), "committing deletes it");
    let image = world
        .store
        .write_image(
            &lease,
            &ImageDraft {
                top: Some(built.chain),
                ..ImageDraft::default()
            },
        )
        .expect("written");
    let other = TestStore::new();
    let mut archive = Vec::new();
    world
        .store
        .save(&[image.digest.into()], &mut archive, Format::Oci)
        .expect("saved");
    other.store.load(archive.as_slice()).expect("loaded");
    for store in [&world.store, &other.store] {
        let layers: Vec<_> = store.unpack(image.digest).expect("unpacked");
        assert!(
            fs::symlink_metadata(layers[0].join("removed"))
                .expect("exists")
                .file_type()
                .is_char_device()
        );
        let layers: Vec<_> = layers.iter().map(|layer| layer.display().to_string()).collect();
        let options = format!("lowerdir={}", layers.join(":"));
        run(
            "mount",
            &[
                "-t",
                "overlay",
                "overlay",
                "-o",
                &options,
                &merged.display().to_string(),
            ],
        );
        let found = tree(&merged);
        run("umount", &[&merged.display().to_string()]);
        assert_eq!(found, seen);
    }
}

#[test]
fn layer_blobs_are_reproducible() {
    let epoch = Some(Timestamp(1_600_000_000_000));
    let make = || {
        let world = TestStore::new();
        let lease = lease(&world);
        let built = layer(&world, &lease, None, epoch, fill_with_everything);
        let blob = world
            .store
            .layer_blob(&lease, built.chain, LayerCompression::Gzip)
            .expect("created");
        let newest = details(&world.store.chain_dirs(built.chain).expect("exists")[0]);
        assert!(
            newest.values().all(|text| !text.contains(" 17")),
            "mtimes are clamped on disk as in the tar"
        );
        (built, blob)
    };
    assert_eq!(make(), make());
}

#[test]
fn lost_blob_is_regenerated_and_corrupt_layer_is_reported() {
    let world = TestStore::new();
    let lease = lease(&world);
    let built = layer(&world, &lease, None, None, |upper| {
        fs::write(upper.join("a"), "content").expect("a file")
    });
    let first = world
        .store
        .layer_blob(&lease, built.chain, LayerCompression::Gzip)
        .expect("created");
    let path = world.dir().join("blobs/sha256").join(first.digest.hex());
    fs::remove_file(&path).expect("deleted");
    assert_eq!(
        world
            .store
            .layer_blob(&lease, built.chain, LayerCompression::Gzip)
            .expect("again"),
        first
    );
    fs::remove_file(&path).expect("deleted");
    fs::write(
        world.store.chain_dirs(built.chain).expect("exists")[0].join("a"),
        "changed",
    )
    .expect("corrupt");
    let error = world
        .store
        .layer_blob(&lease, built.chain, LayerCompression::Gzip)
        .expect_err("corrupt");
    assert!(matches!(error, ImageError::DigestMismatch { .. }), "{error}");
    world.assert_no_leftovers();
}

#[test]
fn docker_format_uses_docker_media_types() {
    let world = TestStore::new();
    let lease = lease(&world);
    let built = layer(&world, &lease, None, None, |upper| {
        fs::write(upper.join("a"), "").expect("a file")
    });
    let step = |text: &str, empty_layer| HistoryEntry {
        created_by: text.into(),
        empty_layer,
        ..HistoryEntry::default()
    };
    let mut config = ConfigDocument::default();
    config.config.cmd = Some(vec!["/a".into()]);
    config.history = vec![step("COPY a / # buildkit", false), step("CMD [\"/a\"]", true)];
    let draft = ImageDraft {
        config,
        top: Some(built.chain),
        format: ManifestFormat::Docker,
        references: vec![reference("made:docker")],
        ..ImageDraft::default()
    };
    let image = world.store.write_image(&lease, &draft).expect("written");
    let manifest = ManifestInfo::parse(&blob(&world, image.digest)).expect("a manifest");
    assert_eq!(
        manifest.media_type,
        "application/vnd.docker.distribution.manifest.v2+json"
    );
    assert_eq!(
        manifest.config.expect("exists").media_type,
        "application/vnd.docker.container.image.v1+json"
    );
    assert_eq!(
        manifest.layers[0].media_type,
        "application/vnd.docker.image.rootfs.diff.tar.gzip"
    );
    let zstd = ImageDraft {
        compression: LayerCompression::Zstd,
        ..draft.clone()
    };
    assert!(
        world.store.write_image(&lease, &zstd).is_err(),
        "Docker's format has no zstd"
    );
    let mut inconsistent = draft;
    inconsistent.config.history.pop();
    inconsistent.config.history.push(step("RUN x", false));
    assert!(
        world.store.write_image(&lease, &inconsistent).is_err(),
        "history lists two layers, but the image has one"
    );
}

#[test]
fn index_resolves_to_host_platform_and_keeps_other_images() {
    let world = TestStore::new();
    let lease = lease(&world);
    let image = |architecture: &str| {
        let built = layer(&world, &lease, None, None, |upper| {
            fs::write(upper.join(architecture), "").expect("a file")
        });
        let config = ConfigDocument {
            architecture: architecture.into(),
            ..ConfigDocument::default()
        };
        let draft = ImageDraft {
            config,
            top: Some(built.chain),
            ..ImageDraft::default()
        };
        world.store.write_image(&lease, &draft).expect("written")
    };
    let ours = image(&ConfigDocument::default().architecture);
    let theirs = image("z80");
    let draft = IndexDraft {
        images: vec![theirs.digest, ours.digest],
        references: vec![reference("multi:1")],
        ..IndexDraft::default()
    };
    let index = world.store.write_index(&lease, &draft).expect("written");
    drop(lease);
    assert_eq!(world.store.resolve(&reference("multi:1")), Some(ours.digest));
    assert_eq!(world.store.target(&reference("multi:1")), Some(index));
    let z80 = gantry_image_store::Platform::parse("linux/z80");
    assert_eq!(world.store.for_platform(index, &z80), Some(theirs.digest));
    assert_eq!(world.store.prune(&BTreeSet::new()).expect("nothing to do").deleted, []);
    let mut archive = Vec::new();
    world
        .store
        .save(&[reference("multi:1").into()], &mut archive, Format::Oci)
        .expect("saved");
    let other = TestStore::new();
    other.store.load(archive.as_slice()).expect("loaded");
    assert_eq!(
        other.store.target(&reference("multi:1")),
        Some(index),
        "the index is saved with its images"
    );
    assert_eq!(other.store.images_below(index).len(), 2);
    let removed = other
        .store
        .remove(&reference("multi:1").into(), &BTreeSet::new())
        .expect("removed");
    assert_eq!(removed.deleted.len(), 3);
    assert_eq!(names(&other.dir().join("blobs/sha256")), [""; 0]);
}

#[test]
fn layers_that_differ_only_in_an_acl_have_different_diff_ids() {
    let world = TestStore::new();
    let lease = lease(&world);
    let mut diff_ids = BTreeSet::new();
    for name in [None, Some("system.posix_acl_access"), Some("system.posix_acl_default")] {
        let committed = layer(&world, &lease, None, Some(Timestamp(0)), |upper| {
            let dir = upper.join("shared");
            fs::create_dir(&dir).expect("create directory");
            // The mode that the ACL implies.
            fs::set_permissions(&dir, fs::Permissions::from_mode(0o750)).expect("a mode");
            if let Some(name) = name {
                lsetxattr(&dir, name, ACL, XattrFlags::empty()).expect("an ACL");
            }
        });
        assert!(diff_ids.insert(committed.diff_id), "{name:?}");
    }
}
