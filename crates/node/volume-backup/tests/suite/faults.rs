//! Failures are reported, and leave neither a snapshot nor a lock.

use std::fs;
use std::io::ErrorKind;
use std::os::fd::AsFd;
use std::sync::atomic::Ordering;

use gantry_dialer::Dialer;
use gantry_volume_backup::{Coverage, Credentials, Error, INTERACTIVE_LOCK_WAIT, Location, Repository, Result};
use nix::unistd::setfsuid;

use crate::support::{Fixture, Hooks, NoWriters, SERIES, Top, credentials, shell};

fn assert_nothing_left(fixture: &Fixture) {
    assert_eq!(
        fixture.top.shell("find repository/snapshots repository/locks -type f"),
        ""
    );
}

#[track_caller]
fn assert_io_error<T: std::fmt::Debug>(result: Result<T>, kind: ErrorKind) {
    assert!(
        matches!(&result, Err(Error::Io { cause, .. }) if cause.kind() == kind),
        "{result:?}"
    );
}

/// Checks concurrent creation, and the errors for a missing repository and a wrong password.
pub fn create_concurrently(location: &Location) {
    assert!(matches!(
        Repository::open(location, &credentials(), &Dialer::unrestricted()),
        Err(Error::NoRepository { .. })
    ));
    std::thread::scope(|scope| {
        for series in ["a", "b", "c"] {
            scope.spawn(move || {
                let repository = Repository::open_or_create(location, &credentials(), &Dialer::unrestricted()).unwrap();
                repository
                    .backup_file(series, "file", series.as_bytes(), INTERACTIVE_LOCK_WAIT)
                    .unwrap();
            });
        }
    });
    assert_eq!(
        Repository::open(location, &credentials(), &Dialer::unrestricted())
            .unwrap()
            .snapshots(None)
            .unwrap()
            .len(),
        3
    );
    let wrong = Credentials {
        password: "wrong".into(),
        ..credentials()
    };
    assert!(matches!(
        Repository::open_or_create(location, &wrong, &Dialer::unrestricted()),
        Err(Error::WrongPassword { .. })
    ));
}

#[test]
fn concurrent_creators_get_one_repository() {
    let Some(top) = Top::new() else { return };
    create_concurrently(&Location::Directory(top.join("new/repository")));
    assert_eq!(top.shell("ls new/repository/keys | wc -l"), "1");
}

#[test]
fn an_unreadable_file_fails_the_backup() {
    let Some(fixture) = Fixture::new("tmpfs") else { return };
    fixture
        .top
        .shell("chown -R 1000 .; echo secret >disk/volume/file; chmod 600 disk/volume/file");
    // This applies to the current thread and those that it starts.
    let root = setfsuid(1000.into());
    let result = fixture.attempt(SERIES, &mut NoWriters);
    setfsuid(root);
    assert!(result.as_ref().is_err_and(|error| error.to_string().contains("./file")));
    assert_io_error(result, ErrorKind::PermissionDenied);
    assert_nothing_left(&fixture);
}

#[test]
fn damage_to_any_file_is_detected() {
    let Some(fixture) = Fixture::new("tmpfs") else { return };
    fixture.shell("head -c 200K /dev/urandom >file");
    let snapshot = fixture.backup();
    for file in fixture
        .top
        .shell("find repository/{data,index,snapshots} -type f")
        .lines()
    {
        let path = fixture.top.join(file);
        let intact = fs::read(&path).unwrap();
        let mut flipped = intact.clone();
        flipped[40] ^= 1;
        for damaged in [&flipped[..], &intact[..40], &[]] {
            fs::write(&path, damaged).unwrap();
            let result = fixture.restore_into(&snapshot, &fixture.top.join("into"));
            assert!(matches!(result, Err(Error::Damaged { .. })), "{file}: {result:?}");
            fixture.top.shell("rm -r into");
            let result = fixture.repository.check(SERIES, Coverage::Sample, &fixture.cancel);
            assert!(matches!(result, Err(Error::Damaged { .. })), "{file}: {result:?}");
        }
        fs::write(&path, intact).unwrap();
    }
    assert_io_error(
        fixture.restore_into(&snapshot, &fixture.volume),
        ErrorKind::DirectoryNotEmpty,
    );
    fixture.top.shell("mount --bind -o ro repository repository");
    fixture.assert_restores_volume(&snapshot);
    fixture
        .repository
        .check(SERIES, Coverage::All, &fixture.cancel)
        .unwrap();
}

#[test]
fn a_comparison_tells_a_wrong_copy_from_a_later_write() {
    let Some(fixture) = Fixture::new("ext4") else { return };
    // The change time proves nothing about a file that was written just before the backup.
    fixture.shell("mkdir directory; echo one | tee old written >removed; ln -s old link; sleep 3");
    let snapshot = fixture.backup();
    let restored = fixture.restore(&snapshot);
    fixture.shell("echo two >written; rm removed");
    let compare = |script: &str| {
        shell(&restored, script);
        let [copy, volume] = [&restored, &fixture.volume].map(|path| fs::File::open(path).unwrap());
        fixture
            .repository
            .compare(&snapshot, copy.as_fd(), volume.as_fd(), &fixture.cancel)
    };
    let found = compare("true").unwrap();
    assert_eq!((found.identical_files, found.changed_files), (1, 2));
    let original = fixture.volume.join("old");
    let result = compare(&format!("echo two >old; touch -r {} old", original.display()));
    assert!(
        matches!(result, Err(Error::Differs { what: "content", .. })),
        "{result:?}"
    );
    let result = compare("chmod 700 directory");
    assert!(
        matches!(result, Err(Error::Differs { what: "metadata", .. })),
        "{result:?}"
    );
}

#[test]
fn a_volume_on_a_full_disk_is_backed_up() {
    for file_system in ["tmpfs", "ext4", "xfs"] {
        let Some(fixture) = Fixture::new(file_system) else {
            continue;
        };
        fixture.shell("mkdir directory; head -c 2M /dev/urandom >file");
        fixture.shell("for size in 16M 1M 4K; do while fallocate -l $size ../$size.$((n++)); do :; done; done");
        let overwrite = || {
            fixture.shell("dd if=/dev/urandom of=file bs=1M count=2 conv=notrunc");
            Ok(())
        };
        let snapshot = fixture.attempt(SERIES, &mut Hooks(overwrite, || Ok(()))).unwrap();
        fixture.assert_restores_volume(&snapshot);
    }
}

#[test]
fn a_full_disk_is_an_error_in_the_repository_and_the_target() {
    let Some(fixture) = Fixture::new("tmpfs") else { return };
    fixture.shell("head -c 20M /dev/urandom >file; mount -o remount,size=2M ../..");
    assert_io_error(fixture.attempt(SERIES, &mut NoWriters), ErrorKind::StorageFull);
    assert_nothing_left(&fixture);

    fixture.shell("mount -o remount,size=200M ../..; mount -o remount,size=22M ..");
    let snapshot = fixture.backup();
    assert_io_error(
        fixture.restore_into(&snapshot, &fixture.top.join("disk/into")),
        ErrorKind::StorageFull,
    );
    fixture.assert_restores_volume(&snapshot);
}

#[test]
fn a_cancelled_backup_thaws_the_writers() {
    let Some(fixture) = Fixture::new("tmpfs") else { return };
    let mut thawed = false;
    let cancel = || {
        fixture.cancel.store(true, Ordering::Relaxed);
        Ok(())
    };
    let thaw = || {
        thawed = true;
        Ok(())
    };
    assert!(matches!(fixture.attempt(SERIES, &mut Hooks(cancel, thaw)), Err(Error::Cancelled)) && thawed);
    assert_nothing_left(&fixture);
}
