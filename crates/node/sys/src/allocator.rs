//! The global allocator. A server allocates millions of small objects on one thread and frees them on another, which
//! jemalloc does with less time and memory. Agents and CLI commands, which share the binary, use less memory with the
//! system allocator.
//!
//! **Invariant:** the allocator is chosen before the first allocation and never changes.

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::OnceLock;

use tikv_jemallocator::Jemalloc;

static IS_SERVER: OnceLock<bool> = OnceLock::new();

#[inline]
fn is_server() -> bool {
    *IS_SERVER.get_or_init(|| false)
}

/// Chooses the allocator before `main`, by which time the standard library has already allocated. glibc passes the
/// arguments to `.init_array` functions.
#[cfg(target_env = "gnu")]
#[used]
#[unsafe(link_section = ".init_array")]
static SELECT_ALLOCATOR: unsafe extern "C" fn(libc::c_int, *const *const libc::c_char) = {
    unsafe extern "C" fn select_allocator(count: libc::c_int, arguments: *const *const libc::c_char) {
        // SAFETY: there are `count` arguments, each NUL-terminated.
        let argument = |index| unsafe { std::ffi::CStr::from_ptr(*arguments.offset(index)) };
        // Options may precede the subcommand. A false match is harmless, because any command works with either
        // allocator.
        IS_SERVER.get_or_init(|| (1..count as isize).any(|index| argument(index) == c"server"));
    }
    select_allocator
};

/// Uses jemalloc in `gantry server` and the system allocator otherwise.
#[derive(Debug)]
pub struct Allocator;

macro_rules! pass_on {
    ($($name:ident($($argument:ident: $type:ty),*) $(-> $answer:ty)?;)*) => {$(
        #[inline]
        unsafe fn $name(&self, $($argument: $type),*) $(-> $answer)? {
            // SAFETY: both allocators have the same contract, which the caller upholds.
            unsafe { if is_server() { Jemalloc.$name($($argument),*) } else { System.$name($($argument),*) } }
        }
    )*};
}

// SAFETY: all calls of a process go to the same allocator.
unsafe impl GlobalAlloc for Allocator {
    pass_on! {
        alloc(layout: Layout) -> *mut u8;
        alloc_zeroed(layout: Layout) -> *mut u8;
        realloc(block: *mut u8, layout: Layout, size: usize) -> *mut u8;
        dealloc(block: *mut u8, layout: Layout);
    }
}
