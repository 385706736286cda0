//! Retention, pruning and locks.

use std::process::Stdio;
use std::sync::mpsc;
use std::time::Duration;

use gantry_dialer::Dialer;
use gantry_volume_backup::{Error, INTERACTIVE_LOCK_WAIT, Keep, Repository};

use crate::support::{Fixture, Hooks, NoWriters, Process, SERIES, TAG, available, credentials};

pub const LAST: Keep = Keep {
    last: 1,
    hourly: 0,
    daily: 0,
    weekly: 0,
    monthly: 0,
    yearly: 0,
    also_as_of: None,
};

#[test]
fn forgetting_frees_only_what_no_snapshot_uses() {
    let Some(fixture) = Fixture::new("tmpfs") else { return };
    fixture.shell("for name in {1..40}; do head -c 100K /dev/urandom >$name; done");
    let old = fixture.backup();
    fixture.shell("rm {1..20}");
    let other = fixture.attempt("shop/other", &mut NoWriters).unwrap();
    fixture.shell("rm {21..30}");
    fixture.restic("backup --host elsewhere disk/volume");
    let new = fixture.backup();
    let of_another_volume = fixture.repository.forget(SERIES, "other", &LAST).unwrap();
    assert_eq!(of_another_volume.removed, []);
    let forgotten = fixture.repository.forget(SERIES, TAG, &LAST).unwrap();
    assert_eq!(forgotten.removed, [old]);
    assert!(forgotten.freed_bytes > Some(1 << 20), "{forgotten:?}");
    assert_eq!(
        fixture.repository.forget(SERIES, TAG, &LAST).unwrap().freed_bytes,
        Some(0)
    );
    assert_eq!(fixture.restore(&other).read_dir().unwrap().count(), 20);
    fixture.restic("check --read-data");
    fixture.restic("prune --max-unused 0");
    fixture.assert_restores_volume(&new);
}

#[test]
fn a_repository_that_is_opened_read_only_is_restored_without_a_lock() {
    let Some(mut fixture) = Fixture::new("tmpfs") else {
        return;
    };
    fixture.shell("head -c 100K /dev/urandom >file");
    fixture.backup();
    let snapshot = fixture.backup();
    // A lock that is written and deleted again changes the time of its directory.
    let list = "find repository -printf '%p %T@\\n' | sort";
    let before = fixture.top.shell(list);
    fixture.repository =
        Repository::open_read_only(&fixture.location, &credentials(), &Dialer::unrestricted()).unwrap();
    fixture.assert_restores_volume(&snapshot);
    let forgotten = fixture.repository.forget(SERIES, TAG, &LAST);
    assert!(matches!(forgotten, Err(Error::Denied { .. })), "{forgotten:?}");
    assert_eq!(fixture.top.shell(list), before);
}

#[test]
fn nothing_is_pruned_if_the_index_is_incomplete() {
    let Some(fixture) = Fixture::new("tmpfs") else { return };
    fixture.backup();
    let packs = fixture.top.shell("rm repository/index/*; find repository/data");
    assert!(matches!(
        fixture.repository.forget(SERIES, TAG, &LAST),
        Err(Error::Damaged { .. })
    ));
    assert_eq!(fixture.top.shell("find repository/data"), packs);
}

#[test]
fn a_backup_excludes_pruning_and_fails_without_its_lock() {
    let Some(fixture) = Fixture::new("tmpfs") else { return };
    let prune = || {
        assert_eq!(fixture.repository.forget(SERIES, TAG, &LAST).unwrap().freed_bytes, None);
        if available("command -v restic").is_some() {
            let output = fixture.restic_command("prune").output()?;
            assert!(
                String::from_utf8_lossy(&output.stderr).contains("already locked"),
                "{output:?}"
            );
        }
        fixture
            .repository
            .backup_file("other", "file", &b""[..], INTERACTIVE_LOCK_WAIT)
            .unwrap();
        Ok(())
    };
    let unlock = || {
        fixture.top.shell("rm repository/locks/*");
        Ok(())
    };
    assert!(matches!(
        fixture.attempt(SERIES, &mut Hooks(prune, unlock)),
        Err(Error::LockLost)
    ));
    assert_eq!(fixture.repository.snapshots(Some(SERIES)).unwrap(), []);
}

#[test]
fn a_backup_waits_for_an_exclusive_lock_of_restic() {
    let Some(fixture) = available("command -v restic").and_then(|()| Fixture::new("tmpfs")) else {
        return;
    };
    // `key passwd` holds the exclusive lock while it waits for the new password.
    fixture.top.shell("mkfifo password");
    let mut command = fixture.restic_command("key passwd --new-password-file password");
    let _restic = Process(command.stdout(Stdio::null()).spawn().unwrap());
    let password = std::fs::File::create(fixture.top.join("password")).unwrap();
    assert_eq!(fixture.repository.forget(SERIES, TAG, &LAST).unwrap().freed_bytes, None);
    std::thread::scope(|scope| {
        let (sender, finished) = mpsc::channel();
        let fixture = &fixture;
        scope.spawn(move || sender.send(fixture.backup()));
        assert!(finished.recv_timeout(Duration::from_millis(500)).is_err());
        std::io::Write::write_all(&mut { password }, b"new").unwrap();
        finished.recv().unwrap();
    });
}

#[test]
fn a_lock_that_is_never_released_does_not_prevent_a_restore() {
    let Some(fixture) = available("command -v restic").and_then(|()| Fixture::new("tmpfs")) else {
        return;
    };
    fixture.shell("echo data >file");
    let snapshot = fixture.backup();
    fixture.top.shell("mkfifo password");
    let mut command = fixture.restic_command("key passwd --new-password-file password");
    let _restic = Process(command.stdout(Stdio::null()).spawn().unwrap());
    let _password = std::fs::File::create(fixture.top.join("password")).unwrap();
    assert_eq!(fixture.repository.forget(SERIES, TAG, &LAST).unwrap().freed_bytes, None);
    fixture.assert_restores_volume(&snapshot);
}
