//! Process primitives: `clone3` with a pidfd, `fork`, signalling through a pidfd, and exiting without unwinding.

use std::fs;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::sched::CloneFlags;
use nix::unistd::Pid;

use crate::{Errno, Result, owned_fd};

/// The result of a clone, which differs between parent and child.
#[derive(Debug)]
pub enum CloneResult {
    /// The new process.
    Child,
    /// The calling process.
    Parent {
        /// The child's PID in this process's PID namespace.
        pid: Pid,
        /// The child's pidfd, which becomes readable when the child exits.
        pidfd: OwnedFd,
    },
}

/// `CLONE_INTO_CGROUP` of `linux/sched.h`; libc's constant for glibc has too narrow a type.
const CLONE_INTO_CGROUP: u64 = 1 << 33;

/// Calls `clone3(2)` without shared memory, which forks into the new namespaces in `flags` and returns a pidfd.
///
/// # Errors
/// `EBUSY` if this process is multi-threaded, because locks held by other threads would never be released in the child.
/// Otherwise any error from the kernel.
pub fn clone_process(flags: CloneFlags) -> Result<CloneResult> {
    clone3(flags, None)
}

/// Like [`clone_process`], but starts the child in the cgroup v2 whose directory is open as `group`.
///
/// # Errors
/// Those of [`clone_process`]. Also `EBADF` if the directory is not a v2 cgroup, `EBUSY` or `EOPNOTSUPP` if the cgroup
/// cannot contain processes, `EAGAIN` if it is at its limit, and `EINVAL` before Linux 5.7.
pub fn clone_process_into(flags: CloneFlags, group: impl AsFd) -> Result<CloneResult> {
    clone3(flags, Some(group.as_fd()))
}

fn clone3(flags: CloneFlags, group: Option<BorrowedFd<'_>>) -> Result<CloneResult> {
    require_single_thread()?;
    let mut pidfd: RawFd = -1;
    // SAFETY: all-zero is a valid `clone_args`: no flags, no stack and no exit signal.
    let mut arguments: libc::clone_args = unsafe { std::mem::zeroed() };
    // Avoid sign-extending the 32-bit flags.
    arguments.flags = u64::from((flags.bits() | libc::CLONE_PIDFD).cast_unsigned());
    if let Some(group) = group {
        arguments.flags |= CLONE_INTO_CGROUP;
        arguments.cgroup = group.as_raw_fd() as u64;
    }
    arguments.pidfd = (&raw mut pidfd) as u64;
    arguments.exit_signal = libc::SIGCHLD as u64;
    let size = std::mem::size_of::<libc::clone_args>();
    // SAFETY: `arguments` and `pidfd` outlive the call; without CLONE_VM the child has its own copy of the memory, and with a
    // single thread no lock can be held by a thread that the child lacks.
    let result = unsafe { libc::syscall(libc::SYS_clone3, &raw mut arguments, size) };
    match Errno::result(result)? {
        0 => Ok(CloneResult::Child),
        pid => Ok(CloneResult::Parent {
            pid: Pid::from_raw(libc::pid_t::try_from(pid).map_err(|_| Errno::EOVERFLOW)?),
            // SAFETY: on success the kernel stored a new descriptor there, which has no other owner.
            pidfd: unsafe { OwnedFd::from_raw_fd(pidfd) },
        }),
    }
}

/// Calls `fork(2)`. Returns the child's PID in the parent and `None` in the child. Unlike [`clone_process`], it works
/// under seccomp filters that deny `clone3`.
///
/// # Errors
/// `EBUSY` if this process is multi-threaded, otherwise any error from the kernel.
pub fn fork() -> Result<Option<Pid>> {
    require_single_thread()?;
    // SAFETY: this process has one thread, so the child's memory is consistent and no lock is held by a missing thread.
    match unsafe { nix::unistd::fork() }? {
        nix::unistd::ForkResult::Parent { child } => Ok(Some(child)),
        nix::unistd::ForkResult::Child => Ok(None),
    }
}

/// Fails if the process is multi-threaded. `/proc/self/task` has one subdirectory per thread, and its link count is 2
/// plus that number.
fn require_single_thread() -> Result<()> {
    let Ok(tasks) = fs::metadata("/proc/self/task") else {
        // /proc may not be mounted yet in a container's new root. A process that got there has already passed this
        // check.
        return Ok(());
    };
    if tasks.nlink() == 3 { Ok(()) } else { Err(Errno::EBUSY) }
}

/// `pidfd_open(2)`.
///
/// # Errors
/// `ESRCH` if the process does not exist.
pub fn pidfd_open(pid: Pid) -> Result<OwnedFd> {
    // SAFETY: the call takes only integers.
    owned_fd(unsafe { libc::syscall(libc::SYS_pidfd_open, pid.as_raw(), 0) })
}

/// Calls `pidfd_send_signal(2)`. Unlike `kill`, it cannot hit another process that reused the PID.
///
/// # Errors
/// `ESRCH` if the process has exited, `EINVAL` for an unknown signal.
pub fn pidfd_send_signal(pidfd: impl AsFd, signal: i32) -> Result<()> {
    let raw = pidfd.as_fd().as_raw_fd();
    let no_info = std::ptr::null::<libc::siginfo_t>();
    // SAFETY: the descriptor is borrowed for the call; a null siginfo asks the kernel to fill it in.
    let result = unsafe { libc::syscall(libc::SYS_pidfd_send_signal, raw, signal, no_info, 0) };
    Errno::result(result).map(drop)
}

/// Sets close-on-exec on all descriptors from `first` upwards (`close_range(2)`, `CLOSE_RANGE_CLOEXEC`).
///
/// # Errors
/// Any error from the kernel.
pub fn close_at_exec_from(first: u32) -> Result<()> {
    // SAFETY: only sets a flag on descriptors, closes none.
    let result = unsafe { libc::syscall(libc::SYS_close_range, first, u32::MAX, libc::CLOSE_RANGE_CLOEXEC) };
    Errno::result(result).map(drop)
}

/// Closes all inherited descriptors from `first` upwards (`close_range(2)`). Call this only at process start.
///
/// # Errors
/// `EBUSY` if this process is multi-threaded, otherwise any error from the kernel.
pub fn close_inherited_from(first: u32) -> Result<()> {
    require_single_thread()?;
    // SAFETY: the process has just started, so descriptors from `first` upwards were inherited and have no owner. An
    // owned descriptor would only cause EBADF later, because no memory is tied to descriptors here.
    let result = unsafe { libc::syscall(libc::SYS_close_range, first, u32::MAX, 0) };
    Errno::result(result).map(drop)
}

/// Exits immediately, without destructors or exit handlers. A forked child that does not exec must exit this way.
pub fn exit_now(status: i32) -> ! {
    // SAFETY: never returns and touches no memory.
    unsafe { libc::_exit(status) }
}

/// Resets every signal to its default action (`sigaction(2)`), because ignored signals would stay ignored across exec.
pub fn reset_signal_actions() {
    for number in 1..=libc::SIGRTMAX() {
        // SAFETY: the default action runs no user code. The call fails harmlessly for SIGKILL, SIGSTOP and libc's
        // internal signals.
        unsafe { libc::signal(number, libc::SIG_DFL) };
    }
}

/// Reaps one exited child without blocking. Returns its PID and exit code (128 plus the signal number if it was
/// killed), or `None` if no child has exited.
///
/// # Errors
/// `ECHILD` if there are no children.
pub fn reap() -> Result<Option<(Pid, i32)>> {
    let mut status: libc::c_int = 0;
    // SAFETY: `status` outlives the call.
    let pid = Errno::result(unsafe { libc::waitpid(-1, &raw mut status, libc::WNOHANG) })?;
    if pid == 0 {
        return Ok(None);
    }
    let code = if libc::WIFSIGNALED(status) {
        128 + libc::WTERMSIG(status)
    } else {
        libc::WEXITSTATUS(status)
    };
    Ok(Some((Pid::from_raw(pid), code)))
}

/// Replaces this process's only argument with `text` in process listings (`ps`, `/proc/PID/cmdline`). The text must not
/// be longer than the original argument.
///
/// # Errors
/// `EINVAL` if the process does not have exactly one argument or the text does not fit. Any error from reading `/proc`.
pub fn set_displayed_argument(text: &str) -> Result<()> {
    let stat =
        fs::read_to_string("/proc/self/stat").map_err(|error| Errno::from_raw(error.raw_os_error().unwrap_or(0)))?;
    // The parenthesized name may contain any character. It is followed by field 3, and `arg_start` is field 48
    // (`proc_pid_stat(5)`).
    let (_, fields) = stat.rsplit_once(')').ok_or(Errno::EINVAL)?;
    let mut addresses = fields.split_whitespace().skip(48 - 3).map(str::parse::<usize>);
    let (Some(Ok(start)), Some(Ok(end))) = (addresses.next(), addresses.next()) else {
        return Err(Errno::EINVAL);
    };
    let length = end.checked_sub(start).filter(|_| start > 0).ok_or(Errno::EINVAL)?;
    // SAFETY: this range is the writable memory where the kernel stored the process's NUL-terminated arguments. Nothing
    // else writes to it, and earlier readers made copies.
    let all = unsafe { std::slice::from_raw_parts_mut(std::ptr::with_exposed_provenance_mut::<u8>(start), length) };
    let is_end = |byte: &u8| *byte == 0;
    let program = all.iter().position(is_end).ok_or(Errno::EINVAL)? + 1;
    let argument = &mut all[program..];
    let capacity = argument.iter().position(is_end).ok_or(Errno::EINVAL)?;
    if capacity + 1 != argument.len() || text.len() > capacity {
        return Err(Errno::EINVAL);
    }
    argument.fill(0);
    argument[..text.len()].copy_from_slice(text.as_bytes());
    Ok(())
}

/// Returns whether a file is still locked by a process that was killed or is exiting. The kernel closes a process's
/// files only after its last thread has finished its disk I/O, which can be seconds after its parent was notified of
/// the exit.
#[must_use]
pub fn is_locked_by_exiting_process(file: &Path) -> bool {
    let Ok(inode) = fs::metadata(file).map(|file| file.ino()) else {
        return false;
    };
    let locks = fs::read_to_string("/proc/locks").unwrap_or_default();
    let is_exiting = |pid| {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat"));
        stat.is_ok_and(|stat| stat_shows_exit(&stat).unwrap_or(false))
    };
    lock_owners(&locks, inode).any(is_exiting)
}

/// Returns the PIDs that hold a lock on the given inode number. The device is ignored, because some file systems report
/// a different one here than in `stat`. A line looks like `1: FLOCK ADVISORY WRITE 1234 fe:00:5678 0 EOF`
/// (`proc_locks(5)`).
fn lock_owners(locks: &str, inode: u64) -> impl Iterator<Item = u32> {
    locks.lines().filter_map(move |line| {
        let mut fields = line.split_whitespace().skip(4);
        let owner = fields.next()?.parse().ok()?;
        let locked_inode = fields.next()?.rsplit(':').next()?.parse::<u64>().ok()?;
        (locked_inode == inode).then_some(owner)
    })
}

/// Returns whether `/proc/PID/stat` shows a process that was killed, is exiting or has exited (`proc_pid_stat(5)`).
fn stat_shows_exit(stat: &str) -> Option<bool> {
    /// `PF_EXITING` and `PF_SIGNALED` of the kernel's `linux/sched.h`.
    const EXITING: u64 = 0x4 | 0x400;
    const KILLED: u64 = 1 << (libc::SIGKILL - 1);
    // The parenthesized name may contain any character. It is followed by field 3; the flags are field 9 and the
    // pending signals field 31.
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace().skip(9 - 3);
    let flags: u64 = fields.next()?.parse().ok()?;
    let signals: u64 = fields.nth(31 - 10)?.parse().ok()?;
    Some(flags & EXITING != 0 || signals & KILLED != 0)
}

/// Sets the NIS domain name of the current UTS namespace (`setdomainname(2)`).
///
/// # Errors
/// `EPERM` without CAP_SYS_ADMIN, `EINVAL` when it is longer than 64 bytes.
pub fn set_domain_name(name: &str) -> Result<()> {
    // SAFETY: the pointer and the length are those of one string that outlives the call.
    Errno::result(unsafe { libc::setdomainname(name.as_ptr().cast(), name.len()) }).map(drop)
}

/// Sets the execution domain of this process (`personality(2)`).
///
/// # Errors
/// Any error from the kernel.
pub fn set_personality(persona: u32) -> Result<()> {
    // SAFETY: the call takes only an integer.
    Errno::result(unsafe { libc::personality(libc::c_ulong::from(persona)) }).map(drop)
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use nix::fcntl::{Flock, FlockArg};

    use super::*;

    #[test]
    fn live_lock_owner_is_found() {
        let file = tempfile::NamedTempFile::new().expect("create a file");
        let inode = file.as_file().metadata().expect("stat the file").ino();
        let owners = || {
            let locks = fs::read_to_string("/proc/locks").expect("proc is mounted");
            lock_owners(&locks, inode).collect::<Vec<u32>>()
        };
        assert!(!owners().contains(&std::process::id()));
        let copy = file.reopen().expect("opened");
        let _lock = Flock::lock(copy, FlockArg::LockExclusive).expect("the lock is free");
        assert!(owners().contains(&std::process::id()));
        assert!(!is_locked_by_exiting_process(file.path()));
    }

    #[test]
    fn killed_process_is_exiting_until_reaped() {
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().expect("cat runs");
        let stat = |pid: u32| fs::read_to_string(format!("/proc/{pid}/stat")).expect("the process exists");
        assert_eq!(stat_shows_exit(&stat(child.id())), Some(false));
        child.kill().expect("the child is running");
        // There is a short delay between signal delivery and exit.
        while stat_shows_exit(&stat(child.id())) != Some(true) {
            std::thread::yield_now();
        }
        drop(child.wait());
    }
}
