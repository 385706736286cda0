//! A snapshot is the state of the volume while its writers are frozen.

use std::cell::RefCell;
use std::fs;
use std::io::{self, Write};
use std::time::Duration;

use gantry_volume_backup::Error;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;

use crate::support::{Fixture, Hooks, Process, SERIES, describe};

/// Waits until the change times of the existing files can prove that they are unchanged. There is no event for that.
fn settle() {
    std::thread::sleep(Duration::from_millis(3100));
}

#[test]
fn stores_to_a_dirty_mapped_page_are_not_missed() {
    const WRITER: &str = "import mmap, os, sys
memory = mmap.mmap(os.open('file', os.O_RDWR), 0)
while True:
    memory[0] += 1; print(); sys.stdin.readline()";
    for kind in ["ext4", "tmpfs"] {
        let Some(fixture) = Fixture::new(kind) else { continue };
        fixture.shell("head -c 1M /dev/zero >file");
        let mut writer = Process::python(&fixture.volume, WRITER);
        let mut store = || {
            writeln!(writer.0.stdin.as_mut().unwrap())?;
            writer.wait_for_line();
            Ok(())
        };
        settle();
        // Between the live pass and the last pass.
        fixture.assert_restores_volume(&fixture.attempt(SERIES, &mut Hooks(&mut store, || Ok(()))).unwrap());
        settle();
        fixture.backup();
        // Between two snapshots.
        store().unwrap();
        fixture.assert_restores_volume(&fixture.backup());
    }
}

#[test]
fn only_files_with_a_new_change_time_or_lost_data_are_read_again() {
    let Some(fixture) = Fixture::new("ext4") else { return };
    fixture.shell("mkdir directory; head -c 16M /dev/urandom >directory/large; echo old >small; touch -d @1 small");
    settle();
    fixture.backup();
    fixture.shell("echo new >small; touch -d @1 small");
    let watcher = nix::sys::inotify::Inotify::init(nix::sys::inotify::InitFlags::IN_NONBLOCK).unwrap();
    watcher
        .add_watch(
            &fixture.volume.join("directory/large"),
            nix::sys::inotify::AddWatchFlags::IN_ACCESS,
        )
        .unwrap();
    let snapshot = fixture.attempt(SERIES, &mut Hooks(|| Ok(()), || Ok(()))).unwrap();
    assert!(watcher.read_events().is_err());
    fixture.assert_restores_volume(&snapshot);
    fixture.top.shell("find repository/data -size +1M -delete");
    fixture.assert_restores_volume(&fixture.backup());
}

#[test]
fn a_running_writer_is_captured_at_the_freeze() {
    const WRITER: &str = "import itertools, os, shutil
files = [os.open(name, os.O_RDWR) for name in 'az']
print()
for n in itertools.count():
    for file in files:
        os.pwrite(file, b'%d' % n, n * 4099 % 2000000)
    os.mkdir(f'm{n}'); open(f'm{n}/file', 'w').write(str(n)); shutil.rmtree(f'm{n - 20}', ignore_errors=True)";
    for kind in ["tmpfs", "ext4", "xfs"] {
        let Some(fixture) = Fixture::new(kind) else { continue };
        fixture.shell("head -c 3M /dev/urandom >a; head -c 3M /dev/urandom >z");
        let writer = Process::python(&fixture.volume, WRITER);
        let pid = Pid::from_raw(writer.0.id().cast_signed());
        let expected = RefCell::default();
        // The repository is unavailable during the freeze.
        let freeze = || {
            kill(pid, Signal::SIGSTOP)?;
            waitpid(pid, Some(WaitPidFlag::WUNTRACED))?;
            expected.replace(describe(&fixture.volume));
            fs::rename(fixture.top.join("repository"), fixture.top.join("away"))
        };
        let thaw = || {
            let clones = fixture.shell("find ../scratch -type f -size +1M | wc -l");
            assert_eq!(clones, if kind == "xfs" { "2" } else { "0" });
            fixture.shell("echo later | dd of=a conv=notrunc");
            kill(pid, Signal::SIGCONT)?;
            fs::rename(fixture.top.join("away"), fixture.top.join("repository"))
        };
        let snapshot = fixture.attempt(SERIES, &mut Hooks(freeze, thaw)).unwrap();
        drop(writer);
        assert_eq!(describe(&fixture.restore(&snapshot)), expected.take(), "{kind}");
        assert_eq!(fixture.repository.snapshots(None).unwrap(), [snapshot]);
    }
}

#[test]
fn a_failed_freeze_or_thaw_fails_the_backup() {
    let Some(fixture) = Fixture::new("tmpfs") else { return };
    for [freezes, thaws] in [[false, true], [true, false]] {
        let outcome = |succeeds| {
            if succeeds {
                Ok(())
            } else {
                Err(io::Error::other("failed"))
            }
        };
        let mut thaw_count = 0;
        let thaw = || {
            thaw_count += 1;
            outcome(thaws)
        };
        let result = fixture.attempt(SERIES, &mut Hooks(|| outcome(freezes), thaw));
        assert!(matches!(result, Err(Error::Freeze(_))) && thaw_count == 1);
    }
    assert_eq!(fixture.repository.snapshots(None).unwrap(), []);
}

#[test]
fn a_directory_that_is_swapped_for_a_symlink_leaks_nothing() {
    const WRITER: &str = "import ctypes
print()
while True:
    ctypes.CDLL(None).renameat2(-100, b'directory', -100, b'symlink', 2)";
    let Some(fixture) = Fixture::new("tmpfs") else { return };
    fixture.shell(
        "mkdir directory ../outside; ln -s ../outside symlink
        for name in {1..50}; do touch directory/$name; echo secret >../outside/$name; done",
    );
    let _writer = Process::python(&fixture.volume, WRITER);
    for _ in 0..50 {
        match fixture.attempt(SERIES, &mut Hooks(|| Ok(()), || Ok(()))) {
            Ok(snapshot) => assert_eq!(snapshot.bytes, 0),
            Err(error) => assert!(matches!(error, Error::Changed { .. }), "{error}"),
        }
    }
}

#[test]
fn changes_to_large_files_between_the_passes_are_captured() {
    let Some(fixture) = Fixture::new("ext4") else { return };
    fixture.shell("for name in changed grown shrunk replaced; do head -c 6M /dev/urandom >$name; done");
    let change = || {
        fixture.shell("echo new | dd of=changed bs=1 seek=3000000 conv=notrunc status=none; echo more >>grown");
        fixture.shell("truncate -s 2500000 shrunk; rm replaced; head -c 5M /dev/urandom >replaced");
        Ok(())
    };
    fixture.assert_restores_volume(&fixture.attempt(SERIES, &mut Hooks(change, || Ok(()))).unwrap());
}

#[test]
fn changes_between_the_unchanged_chunks_of_a_snapshot_are_captured() {
    for file_system in ["ext4", "xfs"] {
        let Some(fixture) = Fixture::new(file_system) else {
            continue;
        };
        fixture.shell("head -c 24M /dev/urandom >file");
        fixture.backup();
        for change in [
            "for at in 0 13000000; do echo new | dd of=file bs=1 seek=$at conv=notrunc status=none; done",
            "(head -c 9000000 file; echo inserted; tail -c +9000001 file) >new; mv new file",
            "truncate -s 20000000 file; echo appended >>file",
        ] {
            fixture.shell(change);
            let snapshot = fixture.attempt(SERIES, &mut Hooks(|| Ok(()), || Ok(()))).unwrap();
            assert!(snapshot.added_bytes < 16 << 20, "{change}: {snapshot:?}");
            fixture.assert_restores_volume(&snapshot);
        }
    }
}
