//! Tests of what the kubelet of Kubernetes 1.34 was observed to do with volumes.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::Path;

use gantry_model::Bytes64;
use gantry_model::spec::Propagation;
use gantry_sys::tree::open_directory;
use nix::fcntl::AT_FDCWD;

use super::*;
use crate::replica::values::{FileEntry, Files};

fn files(entries: &[(&str, u32, &str)]) -> Files {
    let file = |&(path, mode, text): &(&str, u32, &str)| {
        let content = Bytes64(text.as_bytes().to_vec());
        let owner = None;
        (path.to_string(), FileEntry { mode, owner, content })
    };
    entries.iter().map(file).collect()
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().mode() & 0o7777
}

fn bind(path: &Path, target: &str) -> ReadyMount {
    let path = path.to_path_buf();
    let propagation = Propagation::Rprivate;
    ReadyMount {
        target: target.to_string(),
        read_only: true,
        source: ReadySource::Bind { path, propagation },
    }
}

#[test]
fn update_replaces_all_files_and_keeps_mount_points_and_retained_versions() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let volume = ProjectedVolume(open_directory(AT_FDCWD, root).unwrap());
    let group = Some(fs::metadata(root).unwrap().gid());
    let first = files(&[("a", 0o400, "1"), ("sub/b", 0o644, "1")]);
    volume.update(1, &first, group).unwrap();
    assert_eq!((mode(&root.join("a")), mode(&root.join("sub/b"))), (0o440, 0o644));
    let mounted = root.join("sub").canonicalize().unwrap();
    volume.retain_for("main").unwrap();
    let all = [bind(root, "/etc/app"), bind(root, "/etc/app/nested/point")];
    paths::create_mount_points(&all[0], &all).unwrap();

    volume.update(2, &files(&[("a", 0o400, "2")]), None).unwrap();
    let second = root.join("..data").canonicalize().unwrap();
    volume.update(3, &files(&[("a", 0o400, "3")]), None).unwrap();
    assert_eq!(fs::read_link(root.join("a")).unwrap(), Path::new("..data/a"));
    assert_eq!(fs::read_to_string(root.join("a")).unwrap(), "3");
    assert!(fs::symlink_metadata(root.join("sub")).is_err() && !second.exists());
    assert!(mounted.join("b").exists() && root.join("nested/point").is_dir());
}

#[test]
fn missing_subpath_is_created_and_none_leaves_its_volume() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().join("volume");
    fs::create_dir(&root).unwrap();
    fs::set_permissions(&root, fs::Permissions::from_mode(0o777)).unwrap();
    symlink("..", root.join("up")).unwrap();
    symlink(directory.path().join("new"), root.join("absolute")).unwrap();
    let select = |subpath: &str| paths::create_subpath(&root, Path::new(subpath));
    select("a/b").unwrap();
    assert_eq!(mode(&root.join("a/b")), 0o777);
    for subpath in ["up/new", "absolute", "../new", "/new"] {
        assert!(select(subpath).is_err(), "{subpath}");
    }
    assert!(!directory.path().join("new").exists());
}

#[test]
fn fs_group_makes_files_writable_and_follows_no_symlink() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().join("volume");
    let outside = directory.path().join("outside");
    fs::create_dir(&root).unwrap();
    for path in [&root.join("file"), &outside] {
        fs::write(path, "").unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o600)).unwrap();
    }
    symlink(&outside, root.join("link")).unwrap();
    paths::set_group(&root, fs::metadata(&root).unwrap().gid()).unwrap();
    assert_eq!(mode(&root) & 0o2070, 0o2070);
    assert_eq!((mode(&root.join("file")), mode(&outside)), (0o660, 0o600));
}

#[test]
fn each_replica_applies_the_group_once_whatever_the_root_shows() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("volume");
    let file = root.join("file");
    fs::create_dir(&root).unwrap();
    fs::write(&file, "").unwrap();
    let group = fs::metadata(&root).unwrap().gid();
    for (replica, expected) in [("first", 0o660), ("first", 0o600), ("second", 0o660)] {
        fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
        paths::set_group_once(&root, group, &dir.path().join(replica)).unwrap();
        assert_eq!(mode(&file), expected, "{replica}");
    }
}
