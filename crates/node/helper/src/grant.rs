//! The files, directories and streams that a call gives to a helper.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

use gantry_sys::mount::{MountChange, attribute, change, clone_tree};
use nix::fcntl::{AT_FDCWD, FcntlArg, fcntl};

/// The capacity of the pipe of a stream, which is the default maximum of Linux (`pipe(7)`). It smooths out a mix of small and large files.
const PIPE_BYTES: i32 = 1 << 20;

/// How much of a stream the agent holds at a time.
const CHUNK_BYTES: usize = 128 << 10;

/// A descriptor for one call. It leads to nothing else: a directory is the root of a mount, at which `..` ends.
#[derive(Debug)]
pub struct Grant(OwnedFd);

impl Grant {
    /// Grants a directory and all below it. Hard links cannot cross from one grant to another.
    ///
    /// # Errors
    /// Fails if the directory does not exist.
    pub fn directory(path: &Path) -> io::Result<Self> {
        // A process without helpers may lack the privilege to clone a mount.
        if !gantry_worker::is_enabled() {
            return File::open(path).map(Self::descriptor);
        }
        Ok(Self(clone_tree(AT_FDCWD, path, true)?))
    }

    /// Like [`Self::directory`], without the right to change anything.
    ///
    /// # Errors
    /// Fails if the directory does not exist.
    pub fn read_only_directory(path: &Path) -> io::Result<Self> {
        let grant = Self::directory(path)?;
        if gantry_worker::is_enabled() {
            let read_only = MountChange {
                set: attribute::READ_ONLY,
                recursive: true,
                ..MountChange::default()
            };
            change(&grant.0, read_only)?;
        }
        Ok(grant)
    }

    /// Grants an open file, or the root of a container or of a detached mount.
    pub fn descriptor(descriptor: impl Into<OwnedFd>) -> Self {
        Self(descriptor.into())
    }
}

impl AsFd for Grant {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Runs `call` with the reading end of a pipe, into which this thread copies `source` until the job stops reading.
///
/// # Errors
/// Fails if `source` does. The job has then seen an early end, and its result is discarded.
pub fn with_input<T: Send>(source: impl Read, call: impl FnOnce(Grant) -> T + Send) -> io::Result<T> {
    let (reader, writer) = pipe()?;
    let (copied, result) = beside(|| call(Grant::descriptor(reader)), || copy(source, writer))?;
    match copied {
        Err(CopyFailure::Read(error)) => Err(error),
        // The job has ended, and its result has the reason.
        Ok(()) | Err(CopyFailure::Write(_)) => Ok(result),
    }
}

/// Runs `call` with the writing end of a pipe, from which this thread copies to `sink`.
///
/// # Errors
/// Fails if `sink` does, which also fails the job.
pub fn with_output<T: Send>(sink: impl Write, call: impl FnOnce(Grant) -> T + Send) -> io::Result<T> {
    let (reader, writer) = pipe()?;
    let (copied, result) = beside(|| call(Grant::descriptor(writer)), || copy(reader, sink))?;
    match copied {
        Ok(()) => Ok(result),
        Err(CopyFailure::Read(error) | CopyFailure::Write(error)) => Err(error),
    }
}

fn pipe() -> io::Result<(io::PipeReader, io::PipeWriter)> {
    let (reader, writer) = io::pipe()?;
    // A smaller pipe is only slower.
    let _ = fcntl(&writer, FcntlArg::F_SETPIPE_SZ(PIPE_BYTES));
    Ok((reader, writer))
}

/// Runs `call` on another thread and `pump` on this one, whose stream therefore need not be `Send`.
fn beside<T: Send, P>(call: impl FnOnce() -> T + Send, pump: impl FnOnce() -> P) -> io::Result<(P, T)> {
    std::thread::scope(|scope| {
        let calling = std::thread::Builder::new().spawn_scoped(scope, call)?;
        let pumped = pump();
        let result = calling.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        Ok((pumped, result))
    })
}

enum CopyFailure {
    Read(io::Error),
    Write(io::Error),
}

/// Like [`io::copy`], but reports which side has failed.
fn copy(mut source: impl Read, mut sink: impl Write) -> Result<(), CopyFailure> {
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        match source.read(&mut buffer) {
            Ok(0) => return Ok(()),
            Ok(length) => sink.write_all(&buffer[..length]).map_err(CopyFailure::Write)?,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(CopyFailure::Read(error)),
        }
    }
}
