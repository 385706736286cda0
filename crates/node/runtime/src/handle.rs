//! Controls a container launched by this or an earlier process: state, signals, waiting and deletion.
//!
//! **Invariant:** only a shim that responds shows that a container runs. The bundle's records are not synced, apart from the exit, so a
//! damaged one counts as missing. A container of an earlier boot that has recorded no exit is not found, whatever its other files say.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use gantry_cgroup::{Group, Layout};
use gantry_env::{WriteOptions, read_checksummed, write_atomic};
use gantry_model::Timestamp;
use gantry_model::phase::{Exit, OomCause};
use gantry_shim::wire::{MESSAGE_LENGTH_MAX, Request, Response};
use gantry_shim::{EXIT_FILE, ExitRecord, SOCKET_FILE, STATE_FILE};
use gantry_sys::{Errno, socket};
use nix::fcntl::{OFlag, open};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, UnixAddr, connect, socket as make_socket};
use nix::sys::stat::Mode;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::{HandleError, oom_cause};

/// Bundle file with the [`ContainerRecord`].
pub(crate) const CONTAINER_FILE: &str = "container.json";

/// The data that a later agent needs to adopt a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ContainerRecord {
    pub(crate) id: String,
    pub(crate) cgroup_parent: String,
    /// The boot in which the bundle was last prepared.
    pub(crate) boot: String,
}

/// Returns the ID of the current boot; empty if the kernel has none.
pub(crate) fn current_boot() -> &'static str {
    static BOOT: OnceLock<String> = OnceLock::new();
    BOOT.get_or_init(|| gantry_sys::boot_id().unwrap_or_default())
}

/// How long a shim may take to record the exit of a container that was killed.
const SHIM_EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Exit code recorded for a container whose shim was killed. Its real status is unknown, and it is killed as a result.
const CODE_SHIM_LOST: i32 = 128 + nix::libc::SIGKILL;

/// The state of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// The container is set up and waits for [`Handle::start`].
    Created {
        /// PID of the init process in the launcher's PID namespace.
        pid: u32,
    },
    /// The container is running.
    Running {
        /// PID of the init process in the launcher's PID namespace.
        pid: u32,
        /// When the container executed its program.
        started_at: Timestamp,
    },
    /// The container has exited.
    Exited(Exit),
}

/// A handle to one container. Each request uses its own connection, so a handle can be shared between threads.
#[derive(Debug)]
pub struct Handle {
    pub(crate) bundle: PathBuf,
    pub(crate) group: Group,
    is_of_earlier_boot: bool,
    /// A connection that closes when the container exits. `None` if it had already exited.
    watch: Option<OwnedFd>,
    /// The result of [`Handle::pidfd`].
    pidfd: OnceLock<OwnedFd>,
}

impl Handle {
    /// Adopts the running or exited container in `bundle`, regardless of which process launched it. A container that has lost
    /// its record is killed, because it cannot be controlled without the name of its cgroup.
    ///
    /// # Errors
    /// [`HandleError::NotFound`] if no container was ever launched there, or its record is lost.
    pub fn open(bundle: &Path, layout: &Layout) -> Result<Self, HandleError> {
        let Some(record) = read_record::<ContainerRecord>(bundle, CONTAINER_FILE)? else {
            kill_through_shim(bundle).map_err(|source| shim_error("kill the container", bundle, source))?;
            return Err(not_found(bundle));
        };
        let group = Group::at(layout, &record.cgroup_parent, &record.id);
        let watch = match dial(bundle) {
            Ok(connection) => Some(connection),
            Err(Errno::ENOENT | Errno::ECONNREFUSED) => None,
            Err(errno) => return Err(shim_error("connect", bundle, errno.into())),
        };
        Ok(Self {
            bundle: bundle.to_path_buf(),
            group,
            is_of_earlier_boot: record.boot != current_boot(),
            watch,
            pidfd: OnceLock::new(),
        })
    }

    /// Returns whether the host has rebooted since the container was launched.
    #[must_use]
    pub fn is_of_earlier_boot(&self) -> bool {
        self.is_of_earlier_boot
    }

    /// Returns a descriptor that becomes readable once the container's exit is recorded, or `None` if it exited before
    /// [`Handle::open`]. Register it with an event loop to wait for many containers at once, then call
    /// [`Handle::state`].
    #[must_use]
    pub fn exit_fd(&self) -> Option<BorrowedFd<'_>> {
        self.watch.as_ref().map(AsFd::as_fd)
    }

    /// Returns the container's state. If its shim was killed, kills the container and records an exit by SIGKILL.
    ///
    /// # Errors
    /// [`HandleError::NotFound`] if it was never started, or has ended with an earlier boot. Also fails if the records cannot be read.
    pub fn state(&self) -> Result<State, HandleError> {
        if let Some(exit) = self.recorded_exit()? {
            return Ok(State::Exited(exit));
        }
        match self.request("query the state", &Request::State) {
            Ok((Response::Created { pid, .. }, _)) => Ok(State::Created {
                pid: u32::try_from(pid).unwrap_or(0),
            }),
            Ok((Response::Running { pid, started_at_ms, .. }, _)) => Ok(State::Running {
                pid: u32::try_from(pid).unwrap_or(0),
                started_at: Timestamp(started_at_ms),
            }),
            Ok(_) | Err(HandleError::Exited { .. }) => self.exit_without_shim().map(State::Exited),
            Err(error) => Err(error),
        }
    }

    /// Returns a pidfd of the container's init process, or `None` if the container is not running. After the first success, this asks
    /// the shim no more, and returns the same descriptor even if the process has exited.
    ///
    /// # Errors
    /// Fails if the state cannot be read or the descriptor cannot be opened.
    pub fn pidfd(&self) -> Result<Option<BorrowedFd<'_>>, HandleError> {
        if let Some(pidfd) = self.pidfd.get() {
            return Ok(Some(pidfd.as_fd()));
        }
        let state = self.state()?;
        let State::Running { pid, .. } = state else {
            return Ok(None);
        };
        let opened = gantry_sys::process::pidfd_open(nix::unistd::Pid::from_raw(pid.cast_signed()));
        // Otherwise another process may have the PID by now.
        if self.state()? != state {
            return Ok(None);
        }
        let opened = opened.map_err(|errno| shim_error("open the process", &self.bundle, errno.into()))?;
        Ok(Some(self.pidfd.get_or_init(|| opened).as_fd()))
    }

    /// Returns whose memory ran out, given that a process of the container was OOM-killed; `None` if its cgroup is gone.
    #[must_use]
    pub fn oom_cause(&self) -> Option<OomCause> {
        oom_cause::attribute(&self.bundle, &self.group)
    }

    /// Lets the memory limits that the containers of one replica have reached so far explain no later OOM kill. Call it periodically.
    pub fn renew_limit_marks(containers: &[Arc<Self>]) {
        // On cgroup v1, the mark of the shared limit is common to all of them.
        for container in containers {
            oom_cause::attribute(&container.bundle, &container.group);
        }
        for container in containers {
            oom_cause::renew_marks(&container.bundle, &container.group);
        }
    }

    fn recorded_exit(&self) -> Result<Option<Exit>, HandleError> {
        let record: Option<ExitRecord> = read_shim_record(&self.bundle, EXIT_FILE)?;
        let record = record.filter(ExitRecord::is_intact);
        Ok(record.map(|record| Exit {
            code: record.code,
            oom_killed: record.oom_killed,
            oom_cause: record.oom_killed.then(|| self.oom_cause()).flatten(),
            vanished: false,
            at: Timestamp(record.at_ms),
        }))
    }

    /// Returns the exit when no shim responds. The shim has either just recorded the exit or died without doing so.
    fn exit_without_shim(&self) -> Result<Exit, HandleError> {
        if let Some(exit) = self.recorded_exit()? {
            return Ok(exit);
        }
        if self.is_of_earlier_boot {
            return Err(not_found(&self.bundle));
        }
        let path = self.bundle.join(STATE_FILE);
        // The exit time is unknown, so use the time when the state record was last written.
        let started = match fs::metadata(&path).and_then(|found| found.modified()) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Err(not_found(&self.bundle)),
            started => started.map_err(HandleError::io("stat", &path))?,
        };
        self.group.kill_all()?;
        let since_epoch = started.duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
        let at_ms = u64::try_from(since_epoch.as_millis()).unwrap_or(0);
        let record = ExitRecord::new(CODE_SHIM_LOST, false, at_ms);
        let path = self.bundle.join(EXIT_FILE);
        let text = serde_json::to_vec(&record).map_err(io::Error::from);
        // Every waiter wakes when the shim dies, and each of them writes the record.
        let options = WriteOptions::PUBLIC.unsynced().concurrent();
        let written = text.and_then(|text| write_atomic(&path, &text, options));
        // The next call derives the same record, so a disk that cannot be written must not hide the exit.
        if let Err(error) = written {
            tracing::warn!(%error, path = %path.display(), "failed to record the exit of a container");
        }
        Ok(Exit {
            code: record.code,
            oom_killed: false,
            oom_cause: None,
            vanished: false,
            at: Timestamp(at_ms),
        })
    }

    /// Blocks until the container exits.
    ///
    /// # Errors
    /// See [`Handle::state`].
    pub fn wait(&self) -> Result<Exit, HandleError> {
        loop {
            if let Some(exit) = self.wait_timeout(Duration::from_secs(3600))? {
                return Ok(exit);
            }
        }
    }

    /// Blocks until the container exits, with a timeout in whole milliseconds. Returns `None` on timeout or if
    /// interrupted by a signal.
    ///
    /// # Errors
    /// See [`Handle::state`].
    pub fn wait_timeout(&self, timeout: Duration) -> Result<Option<Exit>, HandleError> {
        if let Some(watch) = &self.watch
            && !readable_within(watch, timeout).map_err(|source| shim_error("wait", &self.bundle, source))?
        {
            return Ok(None);
        }
        match self.state()? {
            State::Exited(exit) => Ok(Some(exit)),
            State::Created { .. } | State::Running { .. } => Ok(None),
        }
    }

    /// Starts a created container and returns once it has executed its program. A paused container is resumed first.
    ///
    /// # Errors
    /// [`HandleError::Failed`] if the exec failed or the container was already started, [`HandleError::Exited`] if it
    /// has exited.
    pub fn start(&self) -> Result<Timestamp, HandleError> {
        // The shim waits for the exec, which would block forever in a paused container.
        if self.is_paused().unwrap_or(false) {
            self.resume()?;
        }
        match self.request("start", &Request::Start)? {
            (Response::Running { started_at_ms, .. }, _) => Ok(Timestamp(started_at_ms)),
            _ => Err(shim_error("start", &self.bundle, ErrorKind::InvalidData.into())),
        }
    }

    /// Sends a signal to the container's init process. Succeeds if the container has already exited.
    ///
    /// # Errors
    /// Fails if the shim is unreachable or the signal is invalid.
    pub fn signal(&self, number: i32) -> Result<(), HandleError> {
        match self.request("signal", &Request::Signal(number)) {
            Ok(_) | Err(HandleError::Exited { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Kills all processes of the container and waits up to 10 s for them to exit.
    ///
    /// # Errors
    /// Fails if a process survives.
    pub fn kill_all(&self) -> Result<(), HandleError> {
        Ok(self.group.kill_all()?)
    }

    /// Resizes the container's terminal.
    ///
    /// # Errors
    /// Fails if the container has no terminal or has exited.
    pub fn resize(&self, rows: u16, columns: u16) -> Result<(), HandleError> {
        self.request("resize", &Request::Resize { rows, columns }).map(drop)
    }

    /// Returns a descriptor that writes to the container's stdin or terminal.
    ///
    /// # Errors
    /// Fails if the container was started without `stdin_open` or `tty`, or has exited.
    pub fn stdin(&self) -> Result<OwnedFd, HandleError> {
        let (_, fds) = self.request("open standard input", &Request::Stdin)?;
        let missing = || shim_error("open standard input", &self.bundle, ErrorKind::UnexpectedEof.into());
        fds.into_iter().next().ok_or_else(missing)
    }

    /// Closes the container's stdin. It sees EOF once all descriptors from [`Handle::stdin`] are dropped.
    ///
    /// # Errors
    /// Fails if the container has exited.
    pub fn close_stdin(&self) -> Result<(), HandleError> {
        self.request("close standard input", &Request::CloseStdin).map(drop)
    }

    /// Kills any remaining processes and removes the cgroup and the bundle. The container's mounts disappear with its
    /// processes.
    ///
    /// # Errors
    /// Fails if a process survives or a file cannot be removed. A retry resumes where this call stopped.
    pub fn delete(self) -> Result<(), HandleError> {
        self.delete_or_move(|_| false)
    }

    /// Like [`Handle::delete`], but first offers the bundle to `take`, which returns whether it has moved the bundle away.
    ///
    /// # Errors
    /// Fails like [`Handle::delete`].
    pub fn delete_or_move(self, take: impl FnOnce(&Path) -> bool) -> Result<(), HandleError> {
        self.group.kill_all()?;
        if let Some(watch) = &self.watch {
            // The shim writes the exit record into the bundle before it exits.
            readable_within(watch, SHIM_EXIT_TIMEOUT).map_err(|source| shim_error("wait", &self.bundle, source))?;
        }
        self.group.remove()?;
        if take(&self.bundle) {
            return Ok(());
        }
        let record = self.bundle.join(CONTAINER_FILE);
        remove_bundle(&self.bundle, &record).map_err(HandleError::io("remove", &self.bundle))
    }

    /// Sends one request over a new connection.
    pub(crate) fn request(
        &self,
        action: &'static str,
        request: &Request,
    ) -> Result<(Response, Vec<OwnedFd>), HandleError> {
        let connection = self.connect(action)?;
        send(&connection, request).map_err(|errno| self.connection_error(action, errno))?;
        self.receive(&connection, action)
    }

    pub(crate) fn connect(&self, action: &'static str) -> Result<OwnedFd, HandleError> {
        dial(&self.bundle).map_err(|errno| self.connection_error(action, errno))
    }

    pub(crate) fn receive(
        &self,
        connection: &OwnedFd,
        action: &'static str,
    ) -> Result<(Response, Vec<OwnedFd>), HandleError> {
        let mut buffer = vec![0; MESSAGE_LENGTH_MAX];
        let (length, fds) =
            socket::receive(connection, &mut buffer).map_err(|errno| self.connection_error(action, errno))?;
        if length == 0 {
            return Err(HandleError::Exited {
                path: self.bundle.clone(),
            });
        }
        match serde_json::from_slice(&buffer[..length]) {
            Ok(Response::Failed(failure)) => Err(HandleError::Failed(failure)),
            Ok(response) => Ok((response, fds)),
            Err(error) => Err(shim_error(action, &self.bundle, error.into())),
        }
    }

    /// Maps a connection error. A missing shim means that the container has exited.
    pub(crate) fn connection_error(&self, action: &'static str, errno: Errno) -> HandleError {
        match errno {
            Errno::ENOENT | Errno::ECONNREFUSED | Errno::ECONNRESET | Errno::EPIPE => HandleError::Exited {
                path: self.bundle.clone(),
            },
            errno => shim_error(action, &self.bundle, errno.into()),
        }
    }
}

pub(crate) fn send(connection: &OwnedFd, request: &Request) -> Result<(), Errno> {
    let text = serde_json::to_vec(request).map_err(|_| Errno::EINVAL)?;
    socket::send(connection, &text, &[])
}

pub(crate) fn shim_error(action: &'static str, bundle: &Path, source: io::Error) -> HandleError {
    HandleError::Shim {
        action,
        path: bundle.to_path_buf(),
        source,
    }
}

/// Connects through the directory's descriptor, because a Unix socket address is limited to 108 bytes and the path may
/// be longer.
fn dial(bundle: &Path) -> Result<OwnedFd, Errno> {
    dial_at(bundle, SOCKET_FILE)
}

pub(crate) fn dial_at(bundle: &Path, name: &str) -> Result<OwnedFd, Errno> {
    let dir = open(
        bundle,
        OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC,
        Mode::empty(),
    )?;
    let connection = make_socket(AddressFamily::Unix, SockType::SeqPacket, SockFlag::SOCK_CLOEXEC, None)?;
    let name = format!("/proc/self/fd/{}/{name}", std::os::fd::AsRawFd::as_raw_fd(&dir));
    connect(
        std::os::fd::AsRawFd::as_raw_fd(&connection),
        &UnixAddr::new(name.as_str())?,
    )?;
    Ok(connection)
}

/// Returns whether a shim is listening in the bundle and has not recorded an exit.
pub(crate) fn has_live_shim(bundle: &Path) -> bool {
    dial(bundle).is_ok() && !bundle.join(EXIT_FILE).exists()
}

/// Kills the container of the bundle's shim, if there is one, and waits for the shim to finish.
fn kill_through_shim(bundle: &Path) -> io::Result<()> {
    let (Ok(watch), Ok(connection)) = (dial(bundle), dial(bundle)) else {
        return Ok(());
    };
    tracing::warn!(path = %bundle.join(CONTAINER_FILE).display(), "killing a container that has lost its record");
    // A shim that has exited in the meantime has closed `watch` too.
    let _ = send(&connection, &Request::Signal(nix::libc::SIGKILL));
    match readable_within(watch, SHIM_EXIT_TIMEOUT)? {
        true => Ok(()),
        false => Err(ErrorKind::TimedOut.into()),
    }
}

pub(crate) fn not_found(bundle: &Path) -> HandleError {
    HandleError::NotFound {
        path: bundle.to_path_buf(),
    }
}

pub(crate) fn readable_within(fd: impl AsFd, timeout: Duration) -> io::Result<bool> {
    let timeout = PollTimeout::try_from(timeout).unwrap_or(PollTimeout::MAX);
    let mut polled = [PollFd::new(fd.as_fd(), PollFlags::POLLIN)];
    match poll(&mut polled, timeout) {
        Ok(count) => Ok(count > 0),
        Err(Errno::EINTR) => Ok(false),
        Err(errno) => Err(errno.into()),
    }
}

/// Reads a record of this crate. Returns `None` if it is missing or damaged.
fn read_record<T: DeserializeOwned>(bundle: &Path, name: &str) -> Result<Option<T>, HandleError> {
    let path = bundle.join(name);
    parse_record(&path, read_checksummed(&path))
}

/// Like [`read_record`], for a record of the shim, which has no line with a checksum.
pub(crate) fn read_shim_record<T: DeserializeOwned>(bundle: &Path, name: &str) -> Result<Option<T>, HandleError> {
    let path = bundle.join(name);
    parse_record(&path, fs::read(&path))
}

fn parse_record<T: DeserializeOwned>(path: &Path, content: io::Result<Vec<u8>>) -> Result<Option<T>, HandleError> {
    match content.and_then(|text| Ok(serde_json::from_slice(&text)?)) {
        Ok(record) => Ok(Some(record)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) if matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof) => {
            tracing::warn!(%error, path = %path.display(), "ignoring a damaged record of a container");
            Ok(None)
        }
        Err(source) => Err(HandleError::io("read", path)(source)),
    }
}

/// Removes the container record last, so that [`Handle::open`] can resume an interrupted deletion.
fn remove_bundle(bundle: &Path, record: &Path) -> io::Result<()> {
    for entry in fs::read_dir(bundle)? {
        let path = entry?.path();
        if path != record {
            gantry_sys::tree::remove_all(&path)?;
        }
    }
    fs::remove_file(record)?;
    fs::remove_dir(bundle)
}

/// Reads a record that every container has.
pub(crate) fn require_record<T: DeserializeOwned>(bundle: &Path, name: &str) -> Result<T, HandleError> {
    read_record(bundle, name)?.ok_or_else(|| HandleError::Record {
        path: bundle.join(name),
    })
}
