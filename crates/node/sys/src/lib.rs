//! Safe wrappers for system calls that the standard library and `nix` do not provide.
//!
//! **Invariant:** all `unsafe` code of the workspace is in this crate, and every block documents its precondition and
//! why it holds.
//! **Invariant:** each function makes one system call (or one fixed sequence of calls) and returns the bare [`Errno`];
//! the caller adds context in its own error. The exceptions are [`path`], [`populate`] and [`tree`], the rooted
//! file system operations that the shim and the agent share.
//! Out of scope: any policy, and anything that `nix` already wraps safely.

#[cfg(feature = "jemalloc")]
pub mod allocator;
pub mod bpf;
pub mod capability;
pub mod loopback;
pub mod memory;
pub mod mount;
pub mod path;
pub mod populate;
pub mod process;
pub mod quota;
pub mod schedule;
pub mod seccomp;
pub mod socket;
pub mod terminal;
pub mod tree;
pub mod tun;

pub use nix::errno::Errno;

/// The result type of this crate.
pub type Result<T> = std::result::Result<T, Errno>;

use std::os::fd::{FromRawFd, OwnedFd, RawFd};

/// Returns the kernel's identifier of this boot (`random(4)`), or `None` if it cannot be read.
#[must_use]
pub fn boot_id() -> Option<String> {
    let id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(id.trim().to_string())
}

/// Converts the return value of a raw system call that creates a file descriptor.
fn owned_fd(result: libc::c_long) -> Result<OwnedFd> {
    let raw = Errno::result(result)?;
    let raw = RawFd::try_from(raw).map_err(|_| Errno::EOVERFLOW)?;
    // SAFETY: the kernel just returned this descriptor, so it has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(raw) })
}
