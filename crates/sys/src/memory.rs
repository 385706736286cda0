//! The memory of this process.

/// Gives the system back the pages that the allocator holds and nobody uses (`malloc_trim(3)`). Other threads may have to wait for
/// it, some milliseconds for each 100 MiB. Allocators other than glibc's do it by themselves.
pub fn release_unused() {
    #[cfg(target_env = "gnu")]
    // SAFETY: it takes no pointer, and locks each arena while it works on it.
    unsafe {
        libc::malloc_trim(0);
    }
}
