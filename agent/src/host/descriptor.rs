//! Registration of arbitrary file descriptors with the event loop.

use std::io;
use std::os::fd::OwnedFd;

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Registers a file descriptor with the event loop.
///
/// # Errors
/// Fails if the kernel rejects the descriptor, e.g. for a regular file.
#[expect(
    deprecated,
    reason = "the constructor is unsound for types that change their descriptor, which an owned one cannot; its unsafe \
              replacement would be this crate's only unsafe code"
)]
pub(crate) fn register_fd(fd: OwnedFd, interest: Interest) -> io::Result<AsyncFd<OwnedFd>> {
    AsyncFd::with_interest(fd, interest)
}
