//! What is backed up is restored, by this crate and by restic.

use std::fs;
use std::os::unix::fs::MetadataExt;

use gantry_dialer::Dialer;
use gantry_volume_backup::{Error, INTERACTIVE_LOCK_WAIT, Repository};

use crate::support::{Fixture, SERIES, available, credentials, describe};

/// Everything that restic can restore too.
const POPULATE: &str = r#"
mkdir -p a/b empty; head -c 5000000 /dev/urandom >a/random; seq 200000 >a/text; touch a/b/empty
for name in 'quote"' 'back\slash' $'new\nline' $'\xff\xfe' é $'\u200b' 'a b' '<&>'; do echo "$name" >"$name"; done
ln a/text link; ln a/text a/b/link; ln -s /etc/passwd absolute; ln -s ../.. a/up
mkfifo fifo; mknod character c 1 3; mknod block b 259 70000
chown -h 1234:4000000000 . a/random absolute; chmod 6751 a/random; chmod 1770 .; chmod 0 a/b/empty
python3 -c "
import os, struct
acl = struct.pack('<I' + 'HHi' * 5, 2, 1, 7, -1, 2, 5, 77, 4, 5, -1, 16, 5, -1, 32, 0, -1)
os.setxattr('a/text', 'system.posix_acl_access', acl)
os.setxattr('a', 'system.posix_acl_default', acl)
os.setxattr('a/random', 'security.capability', struct.pack('<5I', 0x2000001, 1024, 0, 0, 0))
os.setxattr('.', 'user.binary', bytes(range(256)) * 2)
os.setxattr('empty', 'user.empty', b'')"
touch -d '1969-07-20 20:17:40.123456789' a/random; touch -h -d 2001-01-01 absolute a/b"#;

/// Checks both directions.
pub fn exchange_with_restic(fixture: &Fixture) -> Option<()> {
    fixture.shell(POPULATE);
    let snapshot = fixture.backup();
    assert_eq!((snapshot.files, &snapshot.tags[..]), (18, &["test".to_owned()][..]));
    assert_eq!(fixture.repository.find(SERIES, &snapshot.id[..8]).unwrap(), snapshot);
    fixture.assert_restores_volume(&snapshot);
    fixture.restic("check --read-data")?;
    fixture.restic("restore latest --host gantry --path /shop/data --tag test --target by-restic")?;
    assert_eq!(
        describe(&fixture.top.join("by-restic/shop/data")),
        describe(&fixture.volume)
    );

    let path = fixture.volume.to_str().unwrap();
    fixture.restic(&format!("backup --host gantry {path}"))?;
    fixture.assert_restores_volume(&fixture.repository.find(&path[1..], "latest").unwrap());
    Some(())
}

#[test]
fn restic_and_this_crate_restore_each_others_snapshots() {
    Fixture::new("ext4").and_then(|fixture| exchange_with_restic(&fixture));
}

#[test]
fn a_version_1_repository_from_restic_is_usable() {
    let Some(mut fixture) = available("command -v restic").and_then(|()| Fixture::new("tmpfs")) else {
        return;
    };
    fixture.top.shell("rm -r repository; seq 100000 >disk/volume/file");
    fixture.restic("init --repository-version 1");
    fixture.repository =
        Repository::open_or_create(&fixture.location, &credentials(), &Dialer::unrestricted()).unwrap();
    fixture.assert_restores_volume(&fixture.backup());
    fixture.restic("check --read-data");
}

#[test]
fn sockets_linked_special_files_and_deep_trees_survive() {
    let Some(fixture) = Fixture::new("tmpfs") else { return };
    fixture.shell(
        r#"python3 -c "import socket; socket.socket(socket.AF_UNIX).bind('socket')"
        ln -s $'\xff' symlink; ln -P symlink symlink2; mkfifo fifo; ln fifo fifo2; mkdir -p $(printf 'd/%.0s' {1..2040})"#,
    );
    let restored = fixture.restore(&fixture.backup());
    assert!(describe(&restored) == describe(&fixture.volume));
    fixture.shell("mkdir -p $(printf 'd/%.0s' {1..2100})");
    let result = fixture.attempt(SERIES, &mut crate::support::NoWriters);
    assert!(matches!(result, Err(Error::Unsupported { .. })), "{result:?}");
}

#[test]
fn holes_are_not_read_and_are_restored() {
    let Some(fixture) = Fixture::new("tmpfs") else { return };
    fixture.shell(
        "truncate -s 100G file; for at in 0 1048576 2097152 3145733 50000000001; do
        echo $at | dd of=file seek=$at oflag=seek_bytes conv=notrunc; done",
    );
    let restored = fixture.restore(&fixture.backup());
    let extents = "python3 -c \"
import os
file, at = os.open('file', os.O_RDONLY), 0
for _ in range(5):
    at = os.lseek(file, at, os.SEEK_DATA); print(at, os.pread(file, 4096, at)); at += 4096\"";
    assert_eq!(crate::support::shell(&restored, extents), fixture.shell(extents));
    let size = |directory: &std::path::Path| {
        fs::metadata(directory.join("file"))
            .map(|file| (file.len(), file.blocks()))
            .unwrap()
    };
    assert_eq!(size(&restored), size(&fixture.volume));
}

#[test]
fn an_insertion_adds_little() {
    let Some(fixture) = Fixture::new("tmpfs") else { return };
    fixture.shell("head -c 24M /dev/urandom >file");
    assert!(fixture.backup().added_bytes > 24 << 20);
    assert_eq!(fixture.backup().added_bytes, 0);
    fixture.shell("(echo; cat file) >new; mv new file");
    let snapshot = fixture.backup();
    assert!(snapshot.added_bytes < 12 << 20, "{snapshot:?}");
    fixture.assert_restores_volume(&snapshot);
}

#[test]
fn a_single_file_is_dumped() {
    let Some(fixture) = Fixture::new("tmpfs") else { return };
    let repository = &fixture.repository;
    let mut output = Vec::new();
    let snapshot = repository
        .backup_file("cluster", "state", &b"content"[..], INTERACTIVE_LOCK_WAIT)
        .unwrap();
    repository.dump_file(&snapshot, &mut output).unwrap();
    assert_eq!(output, b"content");
    assert!(matches!(
        repository.dump_file(&fixture.backup(), output),
        Err(Error::WrongContent { .. })
    ));
    assert_eq!(repository.snapshots(Some("cluster")).unwrap(), [snapshot]);
    assert_eq!(repository.snapshots(None).unwrap().len(), 2);
    assert!(
        fixture
            .restic("dump latest --path /cluster /cluster/state")
            .is_none_or(|output| output == "content")
    );
}
