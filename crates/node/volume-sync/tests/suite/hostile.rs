//! Trees that try to make a pass read or write outside them.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};

use gantry_volume_sync::{Control, Error, Pass, measure};
use rustix::fs::{CWD, RenameFlags, renameat_with};

use crate::support::{Fixture, shell, snapshot};

#[test]
fn symlinks_are_followed_on_neither_side() {
    let Some(fixture) = Fixture::new("tmpfs", "tmpfs") else {
        return;
    };
    let outside = fixture.top.path().join("outside");
    shell(fixture.top.path(), "mkdir outside; echo secret >outside/file");
    let before = snapshot(&outside);
    fixture.shell(
        "ln -s ../../outside directory; ln -s $(realpath ../../outside/file) file; ln -s ../../outside removed
        ln -s ../../outside/new dangling; ln -s loop loop; ln -s /proc/self/root magic; ln -P file linked
        chown -h 9:9 *; touch -h -d 2001-01-01 *",
    );
    assert_eq!(fixture.finish().progress.read_bytes, 0);
    fixture.shell("rm *; mkdir directory; echo x >directory/file; echo x >file; echo x >dangling; ln file linked");
    fixture.finish();
    assert_eq!(snapshot(&outside), before);
}

#[test]
fn entries_that_are_exchanged_during_a_pass_leak_nothing() {
    let Some(fixture) = Fixture::new("tmpfs", "tmpfs") else {
        return;
    };
    shell(fixture.top.path(), "mkdir outside; echo secret >outside/file");
    fixture
        .shell("mkdir a; echo public | tee a/file b c; ln -s ../../outside a2; ln -s ../../outside/file b2; mkfifo c2");
    let is_done = AtomicBool::new(false);
    let exchange = || {
        for name in ["a", "b", "c"]
            .iter()
            .cycle()
            .take_while(|_| !is_done.load(Ordering::Relaxed))
        {
            let [left, right] = ["", "2"].map(|suffix| fixture.source.join(format!("{name}{suffix}")));
            renameat_with(CWD, left, CWD, right, RenameFlags::EXCHANGE).unwrap();
        }
    };
    let copy = || {
        for _ in 0..200 {
            let [sent, _] = fixture.attempt(Pass::Live, |_, bytes| {
                assert!(!bytes.windows(6).any(|window| window == b"secret"));
                Ok(())
            });
            sent.unwrap();
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(exchange);
        let copied = scope.spawn(copy).join();
        is_done.store(true, Ordering::Relaxed);
        copied.unwrap();
    });
    fixture.finish();
}

#[test]
fn a_mount_point_is_an_error() {
    for mount in ["mkdir m; mount -t tmpfs tmpfs m", "touch m; mount --bind /etc/passwd m"] {
        let Some(fixture) = Fixture::new("tmpfs", "tmpfs") else {
            return;
        };
        fixture.shell(mount);
        let [sent, _] = fixture.attempt(Pass::Live, |_, _| Ok(()));
        assert!(matches!(sent, Err(Error::MountPoint { .. })), "{sent:?}");
    }
}

#[test]
fn a_deep_tree_is_copied_up_to_the_longest_path() {
    let Some(fixture) = Fixture::new("tmpfs", "tmpfs") else {
        return;
    };
    let deep = "dddd/".repeat(700);
    fs::create_dir_all(fixture.source.join(&deep)).unwrap();
    fs::write(fixture.source.join(&deep).join("file"), "x").unwrap();
    fixture.finish();
    fixture.shell(&format!("mkdir -p {deep}{deep}"));
    let [sent, _] = fixture.attempt(Pass::Live, |_, _| Ok(()));
    assert!(matches!(sent, Err(Error::Limit { .. })), "{sent:?}");
    let measured = measure(&fixture.source, &Control::default());
    assert!(matches!(measured, Err(Error::Limit { .. })), "{measured:?}");
    fixture.shell("rm -r dddd");
    fixture.finish();
}
