//! What a copy preserves, and how much space it takes.

use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::os::unix::net::UnixListener;

use gantry_volume_sync::{Control, Pass, Usage, available, measure};
use rustix::fs::{XattrFlags, lremovexattr, lsetxattr};

use crate::support::{Fixture, MIB, shell};

/// Encodes `user::rwx user:USER:r-- group::r-x mask::r-x other::---` as `linux/posix_acl_xattr.h` specifies.
fn acl(user: u32) -> Vec<u8> {
    let entries = [(1, 7, !0), (2, 4, user), (4, 5, !0), (0x10, 5, !0), (0x20, 0, !0)];
    let words = entries
        .into_iter()
        .flat_map(|(tag, rights, id)| [tag | rights << 16, id]);
    [2].into_iter().chain(words).flat_map(u32::to_le_bytes).collect()
}

fn everything_survives(source: &str, target: &str) {
    let Some(fixture) = Fixture::new(source, target) else {
        return;
    };
    let set =
        |path, name, value: &[u8]| lsetxattr(fixture.source.join(path), name, value, XattrFlags::empty()).unwrap();
    fixture.create("large", MIB + 17);
    fixture.shell(
        r#"mkdir -p a/b/c empty locked shared; echo x >a/b/c/file; : >zero; echo y >locked/file; echo z >shared/plain
        echo odd >$'\xff\n -*'; echo long >$(printf 'n%.0s' {1..255}); echo program >setuid; echo program >capable
        ln -s a/b symlink; ln -s /missing dangling; mkfifo fifo; mknod null c 1 3; mknod disk b 259 70000
        ln large a/large; ln large shared/large; ln fifo a/fifo; ln -P symlink a/symlink
        chown -h 165536:165537 . symlink setuid capable fifo a; chmod 6755 setuid; chmod 0 locked; chmod 3777 shared
        chmod 710 .; touch -h -d '1969-01-02 03:04:05.123456789' symlink zero empty"#,
    );
    UnixListener::bind(fixture.source.join("socket")).unwrap();
    set(".", "user.root", b"");
    set("large", "user.long", &[0xfe; 3000]);
    set("symlink", "trusted.note", b"on the link");
    set("large", "system.posix_acl_access", &acl(1000));
    set("shared", "system.posix_acl_default", &acl(1001));
    set(
        "capable",
        "security.capability",
        &[0x0200_0001_u32, 1 << 10, 0, 0, 0].map(u32::to_le_bytes).concat(),
    );
    fixture.finish();

    // A new file must not keep the ACL that it inherits in the copy.
    fixture.live();
    fixture.shell("echo new >new; mv new shared/; chown 7:8 setuid; chmod 4711 setuid; chmod 600 fifo");
    lremovexattr(fixture.source.join("large"), "user.long").unwrap();
    set("shared/plain", "system.posix_acl_access", &acl(1002));
    fixture.finish();
}

#[test]
fn everything_survives_from_ext4_to_ext4() {
    everything_survives("ext4", "ext4");
}

#[test]
fn everything_survives_from_xfs_to_btrfs() {
    everything_survives("xfs", "btrfs");
}

#[test]
fn everything_survives_from_btrfs_to_xfs() {
    everything_survives("btrfs", "xfs");
}

#[test]
fn holes_are_neither_read_nor_allocated() {
    let Some(fixture) = Fixture::new("ext4", "ext4") else {
        return;
    };
    let file = fixture.create("sparse", 4 * MIB);
    file.set_len(1 << 40).unwrap();
    // More extents than one comparison takes.
    for extent in 1..1500 {
        file.write_all_at(b"data", extent << 29).unwrap();
    }
    let allocated = || fs::metadata(fixture.staging.join("sparse")).unwrap().blocks() * 512;
    assert_eq!(fixture.live().progress.read_bytes, 4 * MIB + 1499 * 4096);
    let before = allocated();
    assert!(before < 11 * MIB, "{before}");
    fixture.shell("fallocate -p -o 1M -l 2M sparse; fallocate -p -o 700G -l 324G sparse");
    assert_eq!(fixture.finish().progress.transferred_bytes, 0);
    assert!(allocated() <= before - 2 * MIB);
}

#[test]
fn every_type_replaces_every_other() {
    let Some(fixture) = Fixture::new("tmpfs", "tmpfs") else {
        return;
    };
    let script = |name: &str| {
        format!(
            "for old in 0 1 2 3 4 5 6; do for new in 0 1 2 3 4 5 6; do n=$old$new; case ${name} in
            0) echo {name} >$n;; 1) mkdir -p $n/{name};; 2) ln -s {name} $n;; 3) mkfifo $n;; 4) mknod $n c 1 ${{RANDOM:0:2}};;
            5) ln 00 $n;; esac; done; done"
        )
    };
    fixture.shell(&script("old"));
    fixture.live();
    fixture.shell(&format!("rm -r *; {}", script("new")));
    fixture.finish();
}

#[test]
fn hard_links_are_split_and_joined() {
    let Some(fixture) = Fixture::new("ext4", "tmpfs") else {
        return;
    };
    fixture.shell("echo 1 >a; ln a b; ln a c; echo 2 >d; cp -p d e; echo 3 >g; ln g h; mkfifo p; ln p q");
    fixture.live();
    for change in [
        "cp -p a new; mv new b",
        "ln -f d e",
        "echo 4 >new; mv new a",
        "ln g f; rm g",
        "rm q; mkfifo -m 600 q",
        "ln -f h b; echo 5 >>h",
    ] {
        fixture.shell(change);
        fixture.finish();
        fixture.live();
    }
}

#[test]
fn usage_agrees_with_du_and_covers_the_copy() {
    let Some(fixture) = Fixture::new("ext4", "ext4") else {
        return;
    };
    fixture.create("file", 3 * MIB);
    fixture.shell("mkdir d; ln file d/1; ln file d/2; truncate -s 1G sparse; ln -s / link; for n in {1..50}; do echo >d/f$n; done");
    let usage = measure(&fixture.source, &Control::default()).unwrap();
    let Usage { bytes, inodes } = usage;
    fixture.shell(&format!(
        "[ $(du -sB1 | cut -f1) = {bytes} ]; [ $(du -s --inodes | cut -f1) = {inodes} ]"
    ));
    let free = || available(&fixture.top.path().join("to")).unwrap();
    let before = free();
    assert_eq!(fixture.live().progress.scanned_bytes, 3 * MIB + 50);
    let used = before.saturating_sub(free());
    assert!(
        usage.fits_in(used) && used.fits_in(usage.with_overhead()),
        "{used:?} {usage:?}"
    );
    assert_eq!(fixture.finish().progress.scanned_bytes, 3 * MIB + 50);
    shell(
        fixture.top.path(),
        "mount -t tmpfs -o size=1M,nr_inodes=0 tmpfs to/state",
    );
    let bytes = MIB;
    let inodes = u64::MAX;
    assert_eq!(available(&fixture.state).unwrap(), Usage { bytes, inodes });
}

#[test]
fn more_files_than_one_batch_are_copied_and_then_skipped() {
    let Some(fixture) = Fixture::new("ext4", "tmpfs") else {
        return;
    };
    fixture.shell("mkdir a b; for n in {1..1100}; do echo $n >a/$n; echo $n >b/$n; done");
    assert_eq!(fixture.live().progress.entries, 2202);
    fixture.shell("rm a/5*; echo new >b/999");
    assert_eq!(fixture.finish().progress.read_bytes, 4);
}

#[test]
#[ignore = "creates a million files twice"]
fn a_million_files_in_one_directory_need_little_memory() {
    let Some(fixture) = Fixture::new("tmpfs", "tmpfs") else {
        return;
    };
    shell(
        fixture.top.path(),
        "mount -o remount,nr_inodes=0 from; mount -o remount,nr_inodes=0 to",
    );
    for number in 0..1_000_000 {
        fs::File::create(fixture.source.join(format!("file-{number}"))).unwrap();
    }
    fixture.live();
    assert_eq!(fixture.succeed(Pass::Final).progress.entries, 1_000_000);
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let peak_kib = status
        .split("VmHWM:")
        .nth(1)
        .unwrap()
        .split_whitespace()
        .next()
        .unwrap();
    eprintln!("peak memory of both sides: {peak_kib} KiB");
    assert!(peak_kib.parse::<u64>().unwrap() < 100 << 10);
    assert_eq!(fs::read_dir(&fixture.staging).unwrap().count(), 1_000_000);
}
