//! Tests the allocator in a dedicated binary.
#![cfg(target_env = "gnu")]

use std::process::Command;
use std::sync::Barrier;

use gantry_sys::memory::{release_unused, use_one_arena};

#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: gantry_sys::allocator::Allocator = gantry_sys::allocator::Allocator;

const BURST_KIB: usize = 100_000;

fn resident_kib() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").expect("/proc is mounted");
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:"))
        .expect("since Linux 4.5");
    line.trim_end_matches("kB").trim().parse().expect("a number")
}

/// Re-executes itself with the argument `server`, which also selects this test by name.
#[test]
fn server_uses_jemalloc_if_it_is_linked_and_both_allocators_release_memory() {
    let is_server = std::env::args().any(|argument| argument == "server");
    let mut burst: Vec<Vec<u8>> = (0..BURST_KIB).map(|_| vec![1; 1024]).collect();
    // SAFETY: the call takes no arguments and returns plain integers.
    let by_glibc = unsafe { libc::mallinfo2() }.uordblks / 1024;
    let uses_jemalloc = is_server && cfg!(feature = "jemalloc");
    assert_eq!(by_glibc < BURST_KIB, uses_jemalloc, "{by_glibc} KiB");
    burst.drain(..BURST_KIB - 1);
    release_unused();
    assert!(resident_kib() < BURST_KIB / 4, "{} KiB", resident_kib());
    if !is_server {
        let again = Command::new(std::env::current_exe().expect("locate the test binary"))
            .arg("server")
            .output();
        let stdout = String::from_utf8(again.expect("the test binary runs").stdout).expect("valid UTF-8");
        assert!(stdout.contains("ok. 1 passed"), "{stdout}");
    }
}

/// Each thread frees two large buffers. The first is mapped on its own, and raises glibc's threshold for that; the second then
/// comes from the end of the thread's arena.
#[test]
fn memory_that_threads_have_freed_is_released() {
    const THREADS: usize = 8;
    const BUFFER_KIB: usize = 8 << 10;
    use_one_arena();
    let before = resident_kib();
    let barrier = Barrier::new(THREADS);
    let use_buffers = || {
        for _ in 0..2 {
            let buffer = std::hint::black_box(vec![1_u8; BUFFER_KIB << 10]);
            barrier.wait();
            drop(buffer);
            barrier.wait();
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(use_buffers);
        }
    });
    release_unused();
    let kept = resident_kib().saturating_sub(before);
    // The test's own thread may already have a second arena, which others then share.
    assert!(kept < THREADS * BUFFER_KIB / 2, "{kept} KiB");
}
