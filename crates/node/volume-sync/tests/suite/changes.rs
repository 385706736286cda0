//! A pass sends what has changed, misses nothing, and sends little else.

use std::io::{BufRead, BufReader, Write};
use std::num::NonZeroU64;
use std::os::unix::fs::FileExt;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use gantry_env::{Env, System};
use gantry_volume_sync::Pass;

use crate::support::{Fixture, MIB, options, shell};

const BLOCK: u64 = 8192;

#[test]
fn only_changed_blocks_are_sent_and_only_changed_files_are_read() {
    let Some(fixture) = Fixture::new("ext4", "tmpfs") else {
        return;
    };
    let file = fixture.create("changed", 33 * MIB);
    fixture.create("constant", MIB);
    assert_eq!(fixture.live().progress.transferred_bytes, 34 * MIB);
    assert_eq!(fixture.live().progress.read_bytes, 0);
    // The second write spans two blocks, which are in different windows.
    for offset in [0, 32 * MIB - 3, 33 * MIB] {
        file.write_all_at(b"12345678", offset).unwrap();
    }
    let progress = fixture.finish().progress;
    assert_eq!(progress.transferred_bytes, 3 * BLOCK + 8);
    assert_eq!(progress.read_bytes, 33 * MIB + 8 + progress.transferred_bytes);
}

#[test]
fn a_file_that_shrinks_and_grows_keeps_no_old_data() {
    let Some(fixture) = Fixture::new("ext4", "ext4") else {
        return;
    };
    fixture.create("large", MIB);
    fixture.create("small", 20_000);
    for change in [
        "truncate -s 10001 *; truncate -s +100000 large; truncate -s 20000 small",
        "truncate -s 0 *",
    ] {
        fixture.live();
        fixture.shell(change);
        fixture.finish();
    }
}

#[test]
fn a_write_that_keeps_the_size_and_the_modification_time_is_found() {
    let Some(fixture) = Fixture::new("ext4", "tmpfs") else {
        return;
    };
    let files = [fixture.create("large", MIB), fixture.create("small", 100)];
    fixture.live();
    for file in files {
        let time = file.metadata().unwrap().modified().unwrap();
        file.write_all_at(b"12345678", 50).unwrap();
        file.set_modified(time).unwrap();
    }
    assert_eq!(fixture.finish().progress.transferred_bytes, BLOCK + 100);
}

#[test]
fn a_file_within_the_settle_time_is_read_again() {
    let Some(fixture) = Fixture::new("ext4", "tmpfs") else {
        return;
    };
    fixture.create("file", MIB);
    let mut options = options(Pass::Live);
    options.settle_time = Duration::from_secs(3600);
    let [sent, _] = fixture.run(&options, &Default::default(), |_, _| Ok(()));
    sent.unwrap();
    let progress = fixture.finish().progress;
    assert_eq!((progress.read_bytes, progress.transferred_bytes), (MIB, 0));
}

/// Stores to one page of a shared mapping before and after a live pass. Only the first store faults by itself.
fn stores_through_a_mapping_are_found(file_system: &str) {
    const WRITER: &str = "import mmap, os, sys
memory = mmap.mmap(os.open('file', os.O_RDWR), 0)
while sys.stdin.readline():
    memory[5000] ^= 1
    print(flush=True)";
    let Some(fixture) = Fixture::new(file_system, "tmpfs") else {
        return;
    };
    fixture.create("file", MIB);
    let mut command = Command::new("python3");
    command.args(["-c", WRITER]).current_dir(&fixture.source);
    let Ok(mut writer) = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn() else {
        return eprintln!("SKIP: python3 is not installed");
    };
    let mut responses = BufReader::new(writer.stdout.take().unwrap()).lines();
    let mut store = || {
        writeln!(writer.stdin.as_ref().unwrap()).unwrap();
        responses.next().unwrap().unwrap();
    };
    store();
    fixture.live();
    let is_skipped = fixture.live().progress.read_bytes == 0;
    assert_eq!(is_skipped, file_system != "tmpfs");
    store();
    assert_eq!(fixture.finish().progress.transferred_bytes, BLOCK);
    assert!(writer.wait().unwrap().success());
}

#[test]
fn stores_through_a_mapping_are_found_on_ext4() {
    stores_through_a_mapping_are_found("ext4");
}

#[test]
fn stores_through_a_mapping_are_found_on_xfs() {
    stores_through_a_mapping_are_found("xfs");
}

#[test]
fn stores_through_a_mapping_are_found_on_btrfs() {
    stores_through_a_mapping_are_found("btrfs");
}

#[test]
fn stores_through_a_mapping_are_found_on_tmpfs() {
    stores_through_a_mapping_are_found("tmpfs");
}

#[test]
fn a_modified_copy_is_repaired_with_or_without_the_state() {
    let Some(fixture) = Fixture::new("ext4", "ext4") else {
        return;
    };
    fixture.create("file", MIB);
    for cleanup in ["", "rm -r ../state"] {
        fixture.live();
        let damage = "printf 12345678 | dd of=file conv=notrunc; mkdir -p extra/tree";
        let time = "touch -r";
        let source = fixture.source.display();
        shell(
            &fixture.staging,
            &format!("{damage}; {time} {source}/file file; {cleanup}"),
        );
        assert_eq!(fixture.finish().progress.transferred_bytes, BLOCK);
    }
}

#[test]
fn live_passes_tolerate_a_tree_that_keeps_changing() {
    const CHANGES: &str = "set +e; for n in {1..12}; do a=d$((RANDOM % 3))/e$((RANDOM % 3)); b=d$((RANDOM % 3))/e$((RANDOM % 3))
        mkdir -p $a; head -c $((RANDOM * 8)) /dev/urandom >$a/f$((n % 3)); ln -f $a/f0 $b/f1; truncate -s $RANDOM $b/f2
        case $((RANDOM % 5)) in 0) rm -r $a;; 1) mv -T $a $b;; 2) rm -r $b; ln -s .. $b;; 3) rm -r ${a%/*};; esac; done; true";
    let Some(fixture) = Fixture::new("ext4", "tmpfs") else {
        return;
    };
    for _ in 0..3 {
        let is_done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    fixture.succeed(Pass::Live);
                }
            });
            let changed = scope.spawn(|| fixture.shell(CHANGES)).join();
            is_done.store(true, Ordering::Relaxed);
            changed.unwrap();
        });
        fixture.finish();
    }
}

#[test]
fn the_rate_limit_delays_the_data() {
    let Some(fixture) = Fixture::new("tmpfs", "tmpfs") else {
        return;
    };
    fixture.create("file", 2 * MIB);
    let mut options = options(Pass::Live);
    options.bytes_per_second_max = NonZeroU64::new(4 * MIB);
    let start_us = System.monotonic_us();
    let [sent, _] = fixture.run(&options, &Default::default(), |_, _| Ok(()));
    assert_eq!(sent.unwrap().progress.transferred_bytes, 2 * MIB);
    assert!(System.monotonic_us() - start_us >= 500_000);
}
