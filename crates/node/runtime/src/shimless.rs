//! Shimless containers, which are started and killed through the files that the launch left in the bundle. Only the
//! container's parent, the launcher's nearest child subreaper, learns its exit status.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use gantry_shim::{START_SOCKET_FILE, STATE_FILE, StateRecord, start_held, start_ticks};
use gantry_sys::Errno;
use gantry_sys::process::{pidfd_open, pidfd_send_signal};
use nix::libc;
use nix::unistd::Pid;

use crate::HandleError;
use crate::handle::{dial_at, not_found, read_shim_record, shim_error};

/// The status of a shimless container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShimlessStatus {
    /// The container is set up and waits for [`ShimlessContainer::start`].
    Created,
    /// The init process is running.
    Running,
    /// The init process has exited, and may not have been reaped yet.
    Stopped,
}

/// A container without a shim.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShimlessContainer {
    bundle: PathBuf,
    state: StateRecord,
}

/// Signals that terminate a process by default, but that PID 1 ignores unless it has a handler.
const TERMINATING: [i32; 5] = [libc::SIGTERM, libc::SIGINT, libc::SIGHUP, libc::SIGQUIT, libc::SIGABRT];

impl ShimlessContainer {
    /// Opens the container whose records are in `bundle`.
    ///
    /// # Errors
    /// [`HandleError::NotFound`] if no container was ever launched there.
    pub fn open(bundle: &Path) -> Result<Self, HandleError> {
        let state = read_shim_record(bundle, STATE_FILE)?.ok_or_else(|| not_found(bundle))?;
        Ok(Self {
            bundle: bundle.to_path_buf(),
            state,
        })
    }

    /// Returns the PID of the init process in the launcher's PID namespace.
    #[must_use]
    pub fn pid(&self) -> u32 {
        u32::try_from(self.state.pid).unwrap_or(0)
    }

    /// Returns the container's status. Safe against PID reuse.
    #[must_use]
    pub fn status(&self) -> ShimlessStatus {
        if start_ticks(self.state.pid) != Some(self.state.start_ticks) {
            ShimlessStatus::Stopped
        } else if self.bundle.join(START_SOCKET_FILE).exists() {
            ShimlessStatus::Created
        } else {
            ShimlessStatus::Running
        }
    }

    /// Starts the container and returns once it has executed its program. The caller must run the poststart hooks
    /// ([`crate::run_hooks`]).
    ///
    /// # Errors
    /// [`HandleError::Failed`] if the exec failed, [`HandleError::Exited`] if the container has exited or was already
    /// started.
    pub fn start(&self) -> Result<(), HandleError> {
        let action = "start";
        let connection = dial_at(&self.bundle, START_SOCKET_FILE).map_err(|errno| match errno {
            Errno::ENOENT | Errno::ECONNREFUSED => HandleError::Exited {
                path: self.bundle.clone(),
            },
            errno => shim_error(action, &self.bundle, errno.into()),
        })?;
        let result = start_held(connection).map_err(HandleError::Failed);
        match fs::remove_file(self.bundle.join(START_SOCKET_FILE)) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(shim_error(action, &self.bundle, error)),
            _ => result,
        }
    }

    /// Sends a signal to the init process. A container that has not been started has no handlers and, as PID 1, would
    /// ignore terminating signals, so those are replaced with SIGKILL.
    ///
    /// # Errors
    /// [`HandleError::Exited`] if the container has exited.
    pub fn signal(&self, number: i32) -> Result<(), HandleError> {
        let exited = || HandleError::Exited {
            path: self.bundle.clone(),
        };
        // Open the pidfd before checking the status, because a pidfd always refers to the same process.
        let pidfd = pidfd_open(Pid::from_raw(self.state.pid)).map_err(|_| exited())?;
        let number = match self.status() {
            ShimlessStatus::Stopped => return Err(exited()),
            ShimlessStatus::Created if TERMINATING.contains(&number) => libc::SIGKILL,
            ShimlessStatus::Created | ShimlessStatus::Running => number,
        };
        match pidfd_send_signal(&pidfd, number) {
            Err(Errno::ESRCH) => Err(exited()),
            result => result.map_err(|errno| shim_error("signal", &self.bundle, errno.into())),
        }
    }
}
