//! The state and exit records in the bundle, which are written atomically.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use nix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

use crate::Failure;
use crate::failure::FailureContext;

/// The shim's socket in the bundle.
pub const SOCKET_FILE: &str = "shim.sock";
/// Bundle file with the [`StateRecord`].
pub const STATE_FILE: &str = "state.json";
/// Bundle file with the [`ExitRecord`].
pub const EXIT_FILE: &str = "exit.json";
/// The socket in the bundle on which a held shimless container waits to be started.
pub const START_SOCKET_FILE: &str = "start.sock";
/// The shim's own log file in the bundle.
pub const SHIM_LOG_FILE: &str = "shim.log";

/// Identifies a container's processes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateRecord {
    /// PID of the container's init process.
    pub pid: i32,
    /// The shim's PID, or 0 if there is no shim.
    pub shim_pid: i32,
    /// When the container executed its program or, if held, was created, in milliseconds since the Unix epoch.
    pub started_at_ms: u64,
    /// The process's start time in clock ticks since boot, which detects PID reuse.
    pub start_ticks: u64,
    /// Whether the container is waiting to be started.
    pub is_held: bool,
}

/// Returns a process's start time in clock ticks since boot, or `None` if the process does not exist or is a zombie.
#[must_use]
pub fn start_ticks(pid: i32) -> Option<u64> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The parenthesized name may contain any character. It is followed by the state (field 3), and the start time is
    // field 22 (`proc_pid_stat(5)`).
    let mut fields = text.rsplit_once(')')?.1.split_whitespace();
    let is_dead = matches!(fields.next()?, "Z" | "X" | "x");
    if is_dead { None } else { fields.nth(18)?.parse().ok() }
}

/// A container's exit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExitRecord {
    /// The exit status, or 128 plus the signal number.
    pub code: i32,
    /// Whether any of the container's processes was OOM-killed.
    pub oom_killed: bool,
    /// The exit time in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The parity of the other fields, which reveals damage to any one of them.
    parity: u64,
}

impl ExitRecord {
    /// Creates the record of an exit.
    #[must_use]
    pub fn new(code: i32, oom_killed: bool, at_ms: u64) -> Self {
        Self {
            code,
            oom_killed,
            at_ms,
            parity: at_ms ^ (u64::from(code.cast_unsigned()) << 1) ^ u64::from(oom_killed),
        }
    }

    /// Returns whether a record that was read from a disk is the one that was written.
    #[must_use]
    pub fn is_intact(&self) -> bool {
        *self == Self::new(self.code, self.oom_killed, self.at_ms)
    }
}

/// Bytes reserved for the exit record; the longest record has 99.
const RESERVED_BYTES: usize = 128;

/// Allocates the temporary file that [`write_durably`] uses for `name`, so that it can be written when the disk is full.
pub(crate) fn reserve(directory: &Path, name: &str) -> Result<(), Failure> {
    let temporary = directory.join(format!("{name}.new"));
    fs::write(&temporary, [b' '; RESERVED_BYTES]).context("write", temporary.display())
}

/// Replaces a file atomically and durably, so that readers see the old or the new content even after a power failure.
pub(crate) fn write_durably(dir: &Path, name: &str, record: &impl Serialize) -> Result<(), Failure> {
    let path = dir.join(name);
    let object = path.display();
    let temporary = dir.join(format!("{name}.new"));
    let text = serde_json::to_vec(record).map_err(|error| Failure::with_reason("encode", &object, error))?;
    // Truncating first would release the block that `reserve` allocated.
    let file = File::options()
        .create(true)
        .write(true)
        .truncate(false)
        .open(&temporary);
    let mut file = file.context("create", temporary.display())?;
    file.write_all(&text).context("write", temporary.display())?;
    file.set_len(text.len() as u64)
        .context("truncate", temporary.display())?;
    file.sync_all().context("sync", temporary.display())?;
    fs::rename(&temporary, &path).context("rename", &object)?;
    File::open(dir)
        .and_then(|dir| dir.sync_all())
        .context("sync", dir.display())
}

/// Replaces a file atomically without syncing it. For files that are only needed until the next reboot.
pub(crate) fn write(dir: &Path, name: &str, record: &impl Serialize) -> Result<(), Failure> {
    let path = dir.join(name);
    let temporary = dir.join(format!("{name}.new"));
    let text = serde_json::to_vec(record).map_err(|error| Failure::with_reason("encode", path.display(), error))?;
    fs::write(&temporary, text).context("write", temporary.display())?;
    fs::rename(&temporary, &path).context("rename", path.display())
}

/// Returns the seconds and nanoseconds since the Unix epoch. The shim reads the clock directly, because it is a
/// separate program that is never simulated, and `gantry-env` would add a tenth to its size.
pub(crate) fn wall_clock() -> (i64, u32) {
    let now = clock_gettime(ClockId::CLOCK_REALTIME).unwrap_or(nix::sys::time::TimeSpec::new(0, 0));
    (now.tv_sec(), u32::try_from(now.tv_nsec()).unwrap_or(0))
}

/// Returns the milliseconds since the Unix epoch.
pub(crate) fn wall_clock_ms() -> u64 {
    let (seconds, nanoseconds) = wall_clock();
    u64::try_from(seconds).unwrap_or(0) * 1000 + u64::from(nanoseconds / 1_000_000)
}
