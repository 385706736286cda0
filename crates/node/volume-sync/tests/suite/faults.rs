//! Broken streams, full disks, power failures, cancellation, and writers that were not stopped.

use std::io;
use std::num::NonZeroU64;

use gantry_volume_sync::{Control, Error, ErrorKind, Pass, Report, Result};

use crate::support::{Fixture, MIB, Tap, options, settle, shell};

fn kinds(outcomes: [Result<Report>; 2]) -> [ErrorKind; 2] {
    outcomes.map(|outcome| outcome.unwrap_err().kind())
}

/// Calls `action` on the first write after 1 MiB.
fn midway(action: impl FnOnce(&mut [u8]) -> io::Result<()>) -> impl Tap {
    let mut action = Some(action);
    move |before: u64, bytes: &mut [u8]| action.take_if(|_| before >= MIB).map_or(Ok(()), |action| action(bytes))
}

/// Copies the target's disk as it is, without the page cache, and mounts the copy in its place.
fn cut_power(fixture: &Fixture) {
    shell(
        fixture.top.path(),
        "cp to.img crashed.img; umount to; mv crashed.img to.img; mount to.img to",
    );
}

#[test]
fn an_interrupted_pass_is_resumed() {
    let Some(fixture) = Fixture::new("ext4", "ext4") else {
        return;
    };
    fixture.create("a", MIB / 2);
    fixture.create("b", 2 * MIB);
    settle();
    let outcomes = fixture.attempt(Pass::Live, midway(|_| Err(io::ErrorKind::ConnectionReset.into())));
    assert_eq!(kinds(outcomes), [ErrorKind::Interrupted; 2]);
    let progress = fixture.finish().progress;
    assert_eq!(progress.transferred_bytes, 3 * MIB / 2);
    assert_eq!(progress.read_bytes, 2 * MIB + progress.transferred_bytes);
}

#[test]
fn a_final_pass_survives_a_power_failure() {
    let Some(fixture) = Fixture::new("tmpfs", "ext4") else {
        return;
    };
    fixture.create("file", 2 * MIB);
    fixture.shell("mkdir d; echo x >d/small; ln file d/link; chown -R 5 .");
    fixture.succeed(Pass::Final);
    cut_power(&fixture);
    fixture.assert_equal();
}

#[test]
fn after_a_power_failure_in_a_pass_every_file_is_compared() {
    let Some(fixture) = Fixture::new("ext4", "ext4") else {
        return;
    };
    fixture.create("a", MIB);
    fixture.live();
    fixture.create("b", 4 * MIB);
    let control = Control::default();
    let cancel = midway(|_| {
        control.cancel();
        Ok(())
    });
    let outcomes = fixture.run(&options(Pass::Live), &[control.clone(), Control::default()], cancel);
    assert_eq!(kinds(outcomes), [ErrorKind::Cancelled; 2]);
    cut_power(&fixture);
    assert!(fixture.finish().progress.read_bytes >= 5 * MIB);
}

#[test]
fn a_full_target_is_reported_on_both_sides() {
    for limit in ["size=1M", "nr_inodes=20"] {
        let Some(fixture) = Fixture::new("tmpfs", "tmpfs") else {
            return;
        };
        fixture.create("file", 4 * MIB);
        fixture.shell("touch {1..30}");
        shell(fixture.top.path(), &format!("mount -o remount,{limit} to"));
        assert_eq!(
            kinds(fixture.attempt(Pass::Final, |_, _| Ok(()))),
            [ErrorKind::NoSpace; 2]
        );
        shell(fixture.top.path(), "mount -o remount,size=16M,nr_inodes=100 to");
        fixture.finish();
    }
}

#[test]
fn a_full_or_read_only_source_can_be_sent() {
    let Some(fixture) = Fixture::new("ext4", "tmpfs") else {
        return;
    };
    fixture.create("file", MIB);
    fixture.shell("! fallocate -l 1G ../filler; ! head -c 8M /dev/zero >../rest; [ $(stat -f -c %a .) = 0 ]");
    fixture.live();
    fixture.shell("mount -o remount,ro ..");
    fixture.finish();
}

#[test]
fn corrupted_data_fails_the_pass() {
    let Some(fixture) = Fixture::new("tmpfs", "tmpfs") else {
        return;
    };
    fixture.create("file", 2 * MIB);
    let flip = midway(|bytes| {
        bytes[bytes.len() / 2] ^= 1;
        Ok(())
    });
    let [sent, received] = fixture.attempt(Pass::Final, flip);
    assert!(matches!(received, Err(Error::Mismatch { .. })), "{received:?}");
    assert!(matches!(sent, Err(Error::Peer { .. })), "{sent:?}");
    fixture.finish();
}

#[test]
fn a_change_during_a_pass_fails_only_a_final_one() {
    for change in [
        "printf 12345678 | dd of=a conv=notrunc",
        "truncate -s 1 a",
        "rm b",
        "rm b; mkfifo b",
    ] {
        for pass in [Pass::Live, Pass::Final] {
            let Some(fixture) = Fixture::new("ext4", "tmpfs") else {
                return;
            };
            fixture.create("a", 2 * MIB);
            fixture.create("b", 10);
            settle();
            let tap = midway(|_| {
                fixture.shell(change);
                Ok(())
            });
            match (pass, fixture.attempt(pass, tap)) {
                (Pass::Final, outcomes) => assert_eq!(kinds(outcomes), [ErrorKind::SourceChanged; 2], "{change}"),
                (Pass::Live, [sent, _]) => assert_eq!(sent.unwrap().vanished, u64::from(change.starts_with("rm"))),
            }
            fixture.finish();
        }
    }
}

#[test]
fn a_target_without_extended_attributes_is_an_error() {
    let Some(fixture) = Fixture::new("ext4", "tmpfs") else {
        return;
    };
    shell(fixture.top.path(), "umount to; mount -t ramfs ramfs to");
    let file = fixture.create("file", 10);
    rustix::fs::fsetxattr(file, "user.note", b"x", rustix::fs::XattrFlags::empty()).unwrap();
    let [sent, _] = fixture.attempt(Pass::Live, |_, _| Ok(()));
    let message = sent.unwrap_err().to_string();
    assert!(
        message.contains(r#"set an extended attribute of "./file""#),
        "{message}"
    );
}

#[test]
fn cancellation_ends_a_wait_for_the_rate_limit() {
    let Some(fixture) = Fixture::new("tmpfs", "tmpfs") else {
        return;
    };
    fixture.create("file", MIB);
    let mut options = options(Pass::Live);
    let controls = <[Control; 2]>::default();
    options.bytes_per_second_max = NonZeroU64::new(1);
    std::thread::scope(|scope| {
        let pass = scope.spawn(|| fixture.run(&options, &controls, |_, _| Ok(())));
        while controls[1].progress().entries == 0 && !pass.is_finished() {
            std::thread::yield_now();
        }
        controls[0].cancel();
        assert_eq!(kinds(pass.join().unwrap()), [ErrorKind::Cancelled; 2]);
    });
}

#[test]
fn a_pass_does_not_start_while_the_state_is_locked() {
    let Some(fixture) = Fixture::new("tmpfs", "tmpfs") else {
        return;
    };
    std::fs::create_dir(&fixture.state).unwrap();
    let lock = std::fs::File::open(&fixture.state).unwrap();
    let controls = <[Control; 2]>::default();
    lock.lock().unwrap();
    controls[1].cancel();
    let outcomes = fixture.run(&options(Pass::Final), &controls, |_, _| Ok(()));
    assert_eq!(kinds(outcomes), [ErrorKind::Cancelled; 2]);
    assert!(!fixture.staging.exists());
}
