//! Streams a command's output until it exits or the build is cancelled.

use std::fs::File;
use std::os::fd::AsFd;
use std::path::Path;

use gantry_model::phase::Exit;
use gantry_runtime::logs::{Range, Reader, Stream};
use gantry_runtime::{Handle, State};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};

use crate::allowance::Allowance;
use crate::cancel::Cancel;
use crate::error::{BuildError, Result};

/// Maximum size of a batch of output lines.
const BATCH_BYTES: usize = 16 << 10;
/// Interval for polling a container whose exit is not signaled.
const POLL_INTERVAL_MS: u16 = 1000;

/// Follows a container's log file.
pub(crate) struct Follower {
    reader: Reader,
    changes: Inotify,
}

impl Follower {
    pub(crate) fn new(log: &Path) -> Result<Self> {
        // The shim appends to the file. Create it here so that it can be watched from the first byte.
        File::options()
            .create(true)
            .append(true)
            .open(log)
            .map_err(BuildError::io("open", log))?;
        let changes = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK);
        let changes = changes.map_err(BuildError::errno("watch", log))?;
        changes
            .add_watch(log, AddWatchFlags::IN_MODIFY)
            .map_err(BuildError::errno("watch", log))?;
        Ok(Self {
            reader: Reader::open(log, Range::default()).map_err(BuildError::io("read", log))?,
            changes,
        })
    }

    /// Forwards output and returns the exit status. After an error, the caller must kill the command.
    pub(crate) fn follow(&mut self, handle: &Handle, allowance: &Allowance, log: &dyn Fn(u8, Vec<u8>)) -> Result<Exit> {
        let cancel = allowance.cancel();
        loop {
            let state = handle.state()?;
            self.forward(allowance, log)?;
            if let State::Exited(exit) = state {
                return Ok(exit);
            }
            cancel.check()?;
            self.wait(handle, cancel)?;
        }
    }

    fn wait(&self, handle: &Handle, cancel: &Cancel) -> Result<()> {
        let mut polled = vec![
            PollFd::new(self.changes.as_fd(), PollFlags::POLLIN),
            PollFd::new(cancel.fd(), PollFlags::POLLIN),
        ];
        polled.extend(handle.exit_fd().map(|fd| PollFd::new(fd, PollFlags::POLLIN)));
        match poll(&mut polled, PollTimeout::from(POLL_INTERVAL_MS)) {
            Ok(_) | Err(nix::Error::EINTR) => {}
            Err(errno) => return Err(BuildError::errno("wait for", "the command")(errno)),
        }
        // The events only serve as a wakeup; drain them.
        let _ = self.changes.read_events();
        Ok(())
    }

    fn forward(&mut self, allowance: &Allowance, log: &dyn Fn(u8, Vec<u8>)) -> Result<()> {
        let mut batch: (u8, Vec<u8>) = (1, Vec::new());
        let path = self.reader.path().to_path_buf();
        while let Some(record) = self.reader.next_record().map_err(BuildError::io("read", &path))? {
            // A command that prints faster than this loop reads never lets it reach the end.
            allowance.charge_line(&record.text)?;
            let stream = match record.stream {
                Stream::Stdout => 1,
                Stream::Stderr => 2,
            };
            let is_full = batch.1.len() >= BATCH_BYTES;
            if (is_full || stream != batch.0) && !batch.1.is_empty() {
                log(batch.0, std::mem::take(&mut batch.1));
            }
            batch.0 = stream;
            batch.1.extend_from_slice(&record.text);
            if !record.is_partial {
                batch.1.push(b'\n');
            }
        }
        if !batch.1.is_empty() {
            log(batch.0, batch.1);
        }
        Ok(())
    }
}
