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

/// Makes all threads that start later share the main arena of the system allocator, so that [`release_unused`] can return what they
/// free. glibc otherwise creates up to eight arenas per core, and `malloc_trim` does not shorten those: each keeps up to 64 MiB
/// (`M_TRIM_THRESHOLD` in `mallopt(3)`). Call it before the process starts a thread. Child processes are not affected.
pub fn use_one_arena() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the call takes no pointer, and only stores a limit.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, 1);
    }
}
