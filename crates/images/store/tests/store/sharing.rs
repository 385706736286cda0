//! Equal files of different layers are stored once.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use tar::EntryType;

use crate::fixtures::{TarBuilder, TestStore, docker_archive, header, noise, reference};

const FILE_BYTES: usize = 300_000;

/// A layer of more than 1 MiB, to which a test adds its files.
fn layer() -> TarBuilder {
    TarBuilder::default().file("large", &noise(1 << 20, 0))
}

fn unpack(world: &TestStore, name: &str, layer: TarBuilder) -> PathBuf {
    let image = world.store.load(docker_archive(name, &[layer.end()]).as_slice());
    let image = image.expect("loaded").remove(0);
    let previous = world.store.previous_version("shop", &reference(name));
    let mut layers = world.store.unpack_after(image.digest, previous).expect("unpacked");
    world.store.record_use(image.digest, "shop", &reference(name));
    layers.remove(0)
}

fn inode(layer: &Path, path: &str) -> u64 {
    fs::metadata(layer.join(path)).expect("exists").ino()
}

fn has_reflinks(world: &TestStore, file: &Path) -> bool {
    let clone = tempfile::tempfile_in(world.dir()).expect("created");
    rustix::fs::ioctl_ficlone(clone, fs::File::open(file).expect("exists")).is_ok()
}

#[test]
fn an_unchanged_file_is_shared_and_outlives_the_old_layer() {
    let world = TestStore::new();
    let content = noise(FILE_BYTES, 1);
    let changed = format!("{}~{}", &content[..200_000], &content[200_001..]);
    let old = unpack(&world, "x:1", layer().file("a", &content));
    let new = unpack(&world, "x:2", layer().file("a", &changed));
    let is_linked = inode(&old, "large") == inode(&new, "large");
    assert_ne!(is_linked, has_reflinks(&world, &old.join("large")));
    assert!(fs::read_to_string(old.join("a")).unwrap() == content);
    let unrelated = unpack(&world, "y:1", layer());
    assert_ne!(inode(&unrelated, "large"), inode(&old, "large"));

    world.store.remove(&reference("x:1").into(), &BTreeSet::new()).unwrap();
    assert!(!old.exists());
    assert!(fs::read_to_string(new.join("a")).unwrap() == changed);
    assert!(fs::read_to_string(new.join("large")).unwrap() == noise(1 << 20, 0));
    assert_eq!(world.store.verify(&BTreeSet::new(), false).unwrap(), []);
}

#[test]
fn a_new_layer_neither_changes_nor_inherits_anything_of_an_old_one() {
    let world = TestStore::new();
    let content = noise(FILE_BYTES, 1);
    let mut common = [layer(), layer()];
    for path in ["etc/crontab", "damaged", "first", "relinked"] {
        common = common.map(|layer| layer.file(path, &content));
    }
    let [old, new] = common;
    let old = unpack(&world, "x:1", old.hard_link("second", "first").file("mode", &content));
    let damaged = fs::File::options().write(true).open(old.join("damaged")).unwrap();
    let mtime = damaged.metadata().unwrap().modified().unwrap();
    damaged.write_all_at(b"~", 150_000).unwrap();
    damaged.set_modified(mtime).unwrap();

    let mut executable = header(EntryType::Regular, "mode", "");
    executable.set_mode(0o4755);
    executable.set_size(content.len() as u64);
    let new = new.file("second", &content).raw(&mut executable, content.as_bytes());
    let new = unpack(&world, "x:2", new.hard_link("link", "relinked"));
    for path in ["etc/crontab", "damaged", "second", "mode"] {
        assert_ne!(inode(&old, path), inode(&new, path), "{path}");
        assert!(fs::read_to_string(new.join(path)).unwrap() == content, "{path}");
    }
    assert_eq!(inode(&new, "link"), inode(&new, "relinked"));
    let is_linked = inode(&old, "relinked") == inode(&new, "relinked");
    assert_ne!(is_linked, has_reflinks(&world, &old.join("large")));
    assert_eq!(fs::metadata(old.join("mode")).unwrap().mode() & 0o4000, 0);
}

#[test]
fn a_hard_link_changes_all_names_in_its_own_layer_and_none_in_another() {
    let world = TestStore::new();
    let old = unpack(&world, "x:1", layer());
    let mut link = header(EntryType::Link, "third", "large");
    link.set_mode(0o4755);
    link.set_uid(7);
    let new = unpack(
        &world,
        "x:2",
        layer().hard_link("d/second", "large").raw(&mut link, b""),
    );
    for path in ["large", "d/second", "third"] {
        let status = fs::metadata(new.join(path)).unwrap();
        assert_eq!(
            (status.mode() & 0o7777, status.uid(), status.nlink()),
            (0o4755, 7, 3),
            "{path}"
        );
    }
    assert!(fs::read_to_string(new.join("large")).unwrap() == noise(1 << 20, 0));
    let status = fs::metadata(old.join("large")).unwrap();
    assert_eq!((status.mode() & 0o7777, status.uid(), status.nlink()), (0o644, 0, 1));
}
