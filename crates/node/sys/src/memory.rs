//! Returns free memory to the OS.

/// Returns unused allocator pages to the OS. This covers jemalloc, if it is linked, and the system allocator, which C
/// libraries use even in a server. May block other threads for a few milliseconds per 100 MiB.
pub fn release_unused() {
    #[cfg(feature = "jemalloc")]
    // SAFETY: the name is NUL-terminated, and the call reads and writes no value. 4096 means all arenas
    // (`jemalloc(3)`).
    unsafe {
        use std::ptr::null_mut;
        tikv_jemalloc_sys::mallctl(c"arena.4096.purge".as_ptr(), null_mut(), null_mut(), null_mut(), 0);
    }
    #[cfg(target_env = "gnu")]
    // SAFETY: the call takes no pointer and locks each arena while trimming it.
    unsafe {
        libc::malloc_trim(0);
    }
}
