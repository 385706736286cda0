//! A stored layer equals its tar, whatever its author has written or still writes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use gantry_image_store::{CommittedLayer, ImageError, LayerCompression, Lease, Store, UpperLayer};
use gantry_model::DurationMs;
use proptest::prelude::*;
use rustix::fs::{
    AtFlags, CWD, FileType, Mode, Timespec, Timestamps, XattrFlags, lsetxattr, makedev, mkdirat, mknodat, utimensat,
};

use crate::fixtures::{ACL, TestStore, is_invalid, names, sha256, xattr};

const XATTRS: [(&str, &[u8]); 8] = [
    ("user.note", b"a=b"),
    ("user.empty", b""),
    ("user.overlay.opaque", b"y"),
    ("trusted.overlay.opaque", b"y"),
    ("trusted.other", b"not in a tar"),
    ("system.posix_acl_access", ACL),
    ("system.posix_acl_default", ACL),
    (
        "security.capability",
        &[1, 0, 0, 2, 0, 4, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0],
    ),
];

/// What a build step does to a path.
#[derive(Debug, Clone)]
pub enum Change {
    Write { offset: u64, byte: u8 },
    Directory,
    Symlink,
    Link(PathBuf),
    Node(FileType, u32),
    Mode(u32),
    Owner(u32),
    Time(i64),
    Xattr(usize),
}

impl Change {
    /// Fails if the change does not suit what is at the path. Symlinks lead nowhere, so it stays below `root`.
    pub fn apply(&self, root: &Path, path: &Path) -> std::io::Result<()> {
        let path = root.join(path);
        match self {
            Self::Write { offset, byte } if path.is_file() || path.symlink_metadata().is_err() => {
                let file = File::options().write(true).create(true).truncate(false).open(path)?;
                file.write_all_at(&[*byte], *offset)
            }
            Self::Write { .. } => Ok(()),
            Self::Directory => fs::create_dir_all(path),
            Self::Symlink => symlink("nowhere", path),
            Self::Link(target) => fs::hard_link(root.join(target), path),
            Self::Node(kind, minor) => Ok(mknodat(CWD, path, *kind, Mode::RUSR, makedev(0, *minor))?),
            Self::Mode(mode) => fs::set_permissions(path, fs::Permissions::from_mode(*mode)),
            Self::Owner(id) => lchown(path, Some(*id), Some(*id)),
            Self::Time(seconds) => {
                let time = Timespec {
                    tv_sec: *seconds,
                    tv_nsec: 0,
                };
                let times = Timestamps {
                    last_access: time,
                    last_modification: time,
                };
                Ok(utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
            }
            Self::Xattr(index) => Ok(lsetxattr(
                path,
                XATTRS[*index].0,
                XATTRS[*index].1,
                XattrFlags::empty(),
            )?),
        }
    }
}

/// Generates up to `count` changes of a few paths, so that they meet.
pub fn changes(count: usize) -> impl Strategy<Value = Vec<(PathBuf, Change)>> {
    let path = || prop::sample::select(vec![".", "a", "b", "c", "a/a", "a/\u{fc}", "b/a"]).prop_map(PathBuf::from);
    let offset = prop_oneof![6 => 0_u64..3, 3 => Just(9000), 1 => Just(5 << 20)];
    let kind = prop::sample::select(vec![FileType::CharacterDevice, FileType::Fifo, FileType::Socket]);
    let change = prop_oneof![
        4 => (offset, 0_u8..3).prop_map(|(offset, byte)| Change::Write { offset, byte }),
        2 => Just(Change::Directory),
        1 => Just(Change::Symlink),
        2 => path().prop_map(Change::Link),
        1 => (kind, 0_u32..2).prop_map(|(kind, minor)| Change::Node(kind, minor)),
        1 => (0_u32..0o10000).prop_map(Change::Mode),
        1 => prop::sample::select(vec![7, 3_000_000]).prop_map(Change::Owner),
        1 => prop::sample::select(vec![-5, 1, 1 << 33, 10_000_000_000]).prop_map(Change::Time),
        3 => (0..XATTRS.len()).prop_map(Change::Xattr),
    ];
    prop::collection::vec((path(), change), 0..=count)
}

/// Returns every path below a directory, and the directory itself.
fn paths(dir: &Path) -> Vec<PathBuf> {
    let mut found = vec![dir.to_path_buf()];
    if dir.symlink_metadata().expect("the path exists").is_dir() {
        found.extend(names(dir).into_iter().flat_map(|name| paths(&dir.join(name))));
    }
    found
}

/// Describes all that a container can read of a layer, apart from the times of directories and whiteouts.
pub fn describe(dir: &Path) -> BTreeMap<PathBuf, String> {
    let mut first_paths = BTreeMap::new();
    let mut found = BTreeMap::new();
    for path in paths(dir) {
        let status = path.symlink_metadata().expect("the entry exists");
        let relative = path.strip_prefix(dir).expect("it is below the root").to_path_buf();
        if FileType::from_raw_mode(status.mode()) == FileType::CharacterDevice && status.rdev() == 0 {
            found.insert(relative, "whiteout".to_string());
            continue;
        }
        let first = first_paths.entry(status.ino()).or_insert_with(|| relative.clone());
        let content = status
            .is_file()
            .then(|| sha256(&fs::read(&path).expect("the file is readable")));
        let time = (!status.is_dir()).then(|| (status.mtime(), status.mtime_nsec()));
        let numbers = (status.mode(), status.uid(), status.gid(), status.rdev(), time);
        let xattrs = XATTRS.map(|(name, _)| xattr(&path, name));
        let target = fs::read_link(&path).ok();
        found.insert(
            relative,
            format!("{numbers:?} {first:?} {content:?} {target:?} {xattrs:?}"),
        );
    }
    found
}

pub fn commit(store: &Store, lease: &Lease, upper: &Path) -> Result<CommittedLayer, ImageError> {
    let layer = UpperLayer {
        upper,
        parent: None,
        epoch: None,
    };
    store.commit_layer(lease, &layer)
}

/// Asserts that a layer packs to its diff ID, and that another node gets the same files from that tar.
fn assert_equals_its_tar(store: &Store, lease: &Lease, layer: &CommittedLayer) {
    let blob = store
        .layer_blob(lease, layer.chain, LayerCompression::None)
        .expect("the layer has a blob");
    let tar = fs::read(store.dir().join("blobs/sha256").join(blob.digest.hex())).expect("the blob is stored");
    assert_eq!((sha256(&tar), tar.len() as u64), (layer.diff_id, layer.size.0));
    let other = TestStore::new();
    let stored = store.chain_dirs(layer.chain).expect("the layer is unpacked").remove(0);
    assert_eq!(
        describe(&stored),
        describe(&other.unpack(&tar).expect("the tar unpacks"))
    );
    assert_eq!(
        store.verify(&BTreeSet::new(), false).expect("the store is readable"),
        []
    );
}

#[test]
fn a_stored_layer_equals_its_tar() {
    proptest!(ProptestConfig::with_cases(64), |(changes in changes(24))| {
        let world = TestStore::new();
        let lease = world.store.lease_in_memory(DurationMs::secs(600));
        let workspace = world.store.workspace();
        let upper = workspace.create_subdir("upper").unwrap();
        for (path, change) in &changes {
            let _ = change.apply(&upper, path);
        }
        let openable = paths(&upper).into_iter().filter(|path| path.is_file() || path.is_dir());
        let kept = openable.map(|path| File::options().read(true).write(path.is_file()).open(path).unwrap());
        let kept: Vec<File> = kept.collect();
        let layer = commit(&world.store, &lease, &upper).unwrap();
        for file in kept {
            let _ = file.write_all_at(b"late", 0);
            let _ = mkdirat(&file, "late", Mode::RWXU);
            file.set_permissions(fs::Permissions::from_mode(0o4777)).unwrap();
        }
        assert_equals_its_tar(&world.store, &lease, &layer);
    });
}

#[test]
fn an_adopted_layer_equals_its_tar() {
    proptest!(ProptestConfig::with_cases(64), |(changes in changes(24))| {
        let world = TestStore::new();
        let lease = world.store.lease_in_memory(DurationMs::secs(600));
        let workspace = world.store.workspace();
        let upper = workspace.create_subdir("upper").unwrap();
        for (path, change) in &changes {
            let _ = change.apply(&upper, path);
        }
        let layer = UpperLayer { upper: &upper, parent: None, epoch: None };
        let layer = world.store.adopt_layer(&lease, &layer).unwrap();
        assert_equals_its_tar(&world.store, &lease, &layer);
    });
}

#[test]
fn writes_during_a_commit_cannot_make_a_layer_differ_from_its_diff_id() {
    const BYTES: u64 = 1 << 20;
    let world = TestStore::new();
    let lease = world.store.lease_in_memory(DurationMs::secs(600));
    let workspace = world.store.workspace();
    let upper = workspace.create_subdir("upper").unwrap();
    let file = File::create(upper.join("file")).unwrap();
    file.set_len(BYTES).unwrap();
    let is_committed = AtomicBool::new(false);
    let layer = std::thread::scope(|scope| {
        scope.spawn(|| {
            for number in (0_u64..).take_while(|_| !is_committed.load(Ordering::Relaxed)) {
                file.write_all_at(&number.to_le_bytes(), number * 4096 % BYTES).unwrap();
            }
        });
        let layer = commit(&world.store, &lease, &upper);
        is_committed.store(true, Ordering::Relaxed);
        layer.unwrap()
    });
    assert_equals_its_tar(&world.store, &lease, &layer);
}

#[test]
fn a_directory_that_a_tar_cannot_hold_leaves_no_layer() {
    for (name, attribute) in [("z/.wh.name", "user.a"), ("z/name", "user.a=b")] {
        let world = TestStore::new();
        let lease = world.store.lease_in_memory(DurationMs::secs(600));
        let workspace = world.store.workspace();
        let upper = workspace.create_subdir("upper").unwrap();
        fs::create_dir(upper.join("z")).unwrap();
        fs::write(upper.join(name), "").unwrap();
        lsetxattr(upper.join(name), attribute, b"", XattrFlags::empty()).unwrap();
        let error = commit(&world.store, &lease, &upper).unwrap_err();
        assert!(is_invalid(&error, "cannot be added to a layer"), "{error}");
        assert_eq!(names(&world.dir().join("layers")), [""; 0]);
    }
}
