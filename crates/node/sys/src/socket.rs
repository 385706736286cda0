//! File descriptor passing over Unix sockets, and socket options that `nix` lacks.

use std::io::{IoSlice, IoSliceMut};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::time::Duration;

use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, SockFlag, recvmsg, sendmsg};

use crate::Result;

/// Maximum descriptors per message. Enough for three streams, a plan and those passed by an OCI caller (`LISTEN_FDS`).
/// The kernel's limit is 253.
pub const FDS_MAX: usize = 64;

/// Accepts a connection as a non-blocking socket (`accept4(2)`).
///
/// # Errors
/// `EAGAIN` if no connection is pending.
pub fn accept(listener: impl AsFd) -> Result<OwnedFd> {
    nix::sys::socket::accept4(listener, SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK)
}

/// Returns the time since the last packet from the peer of a TCP socket, or `None` if it has acknowledged everything that was sent
/// (`TCP_INFO`).
///
/// # Errors
/// Fails if the descriptor is not a TCP socket.
pub fn unacknowledged_silence(socket: impl AsFd) -> Result<Option<Duration>> {
    // SAFETY: `tcp_info` consists of integers, for which zero is valid.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut length = size_of::<libc::tcp_info>() as libc::socklen_t;
    let fd = socket.as_fd().as_raw_fd();
    let value = (&raw mut info).cast();
    // SAFETY: the kernel writes at most `length` bytes to `value`, which points to that many.
    crate::Errno::result(unsafe { libc::getsockopt(fd, libc::IPPROTO_TCP, libc::TCP_INFO, value, &raw mut length) })?;
    let silence_ms = info.tcpi_last_ack_recv.min(info.tcpi_last_data_recv);
    Ok((info.tcpi_unacked > 0).then(|| Duration::from_millis(silence_ms.into())))
}

/// Waits for a connection and accepts it as a blocking socket (`accept4(2)`).
///
/// # Errors
/// Any error from the kernel.
pub fn accept_blocking(listener: impl AsFd) -> Result<OwnedFd> {
    loop {
        match nix::sys::socket::accept4(&listener, SockFlag::SOCK_CLOEXEC) {
            Err(nix::errno::Errno::EINTR) => {}
            result => return result,
        }
    }
}

/// Sends one message with descriptors.
///
/// # Errors
/// `EPIPE` if the peer has disconnected, `EMSGSIZE` if the message is too long for the socket.
pub fn send(socket: impl AsFd, message: &[u8], fds: &[BorrowedFd<'_>]) -> Result<()> {
    let raw: Vec<RawFd> = fds.iter().map(|fd| fd.as_raw_fd()).collect();
    let control = [ControlMessage::ScmRights(&raw)];
    let control = if raw.is_empty() { &[][..] } else { &control[..] };
    let flags = MsgFlags::MSG_NOSIGNAL;
    loop {
        match sendmsg::<()>(
            socket.as_fd().as_raw_fd(),
            &[IoSlice::new(message)],
            control,
            flags,
            None,
        ) {
            Err(nix::errno::Errno::EINTR) => {}
            result => return result.map(drop),
        }
    }
}

/// Receives one message and its descriptors. An empty message means EOF.
///
/// # Errors
/// `EAGAIN` on a non-blocking socket, `EMSGSIZE` if the message is longer than the buffer.
pub fn receive(socket: impl AsFd, buffer: &mut [u8]) -> Result<(usize, Vec<OwnedFd>)> {
    let mut space = nix::cmsg_space!([RawFd; FDS_MAX]);
    let mut slices = [IoSliceMut::new(buffer)];
    let raw = socket.as_fd().as_raw_fd();
    let message = loop {
        match recvmsg::<()>(raw, &mut slices, Some(&mut space), MsgFlags::MSG_CMSG_CLOEXEC) {
            Err(nix::errno::Errno::EINTR) => {}
            result => break result?,
        }
    };
    let mut fds = Vec::new();
    for control in message.cmsgs()? {
        if let ControlMessageOwned::ScmRights(received) = control {
            // SAFETY: the kernel just created these descriptors for this process, so they have no other owner.
            fds.extend(received.into_iter().map(|fd| unsafe { OwnedFd::from_raw_fd(fd) }));
        }
    }
    if message.flags.contains(MsgFlags::MSG_TRUNC) {
        return Err(nix::errno::Errno::EMSGSIZE);
    }
    Ok((message.bytes, fds))
}

/// Sets the don't-fragment bit on an IPv4 socket and lets it send packets up to the link MTU, ignoring the route's MTU
/// (`IP_PMTUDISC_PROBE`, `ip(7)`).
///
/// # Errors
/// Fails if the socket is not an IPv4 socket.
pub fn enable_pmtu_probe(socket: impl AsFd) -> Result<()> {
    let raw = socket.as_fd().as_raw_fd();
    let mode = libc::IP_PMTUDISC_PROBE;
    let value = (&raw const mode).cast();
    let length = size_of_val(&mode) as libc::socklen_t;
    // SAFETY: pointer and length are those of an integer that outlives the call.
    let result = unsafe { libc::setsockopt(raw, libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, value, length) };
    crate::Errno::result(result).map(drop)
}
