//! Reading a blob while it is being received, so that a node unpacks it and passes it on without waiting for its end.
//!
//! Readers follow the file of the download, so a slow reader delays neither the download nor another reader.
//!
//! **Invariant:** a reader reports the end only after the blob has been verified. Until then its bytes are untrusted.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

/// One attempt to receive a blob.
#[derive(Debug, Default)]
pub struct IncomingBlob {
    progress: Mutex<Progress>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Progress {
    file: Option<Arc<File>>,
    written: u64,
    phase: Phase,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Phase {
    #[default]
    Receiving,
    Verified,
    Failed,
}

impl IncomingBlob {
    /// Returns a reader that starts at `offset`, and blocks until more has arrived.
    #[must_use]
    pub fn reader(self: &Arc<Self>, offset: u64) -> impl Read + Send + use<> {
        IncomingReader {
            blob: Arc::clone(self),
            position: offset,
        }
    }

    /// Returns the file with what has arrived. It stays readable after the store has rejected it, so its intact parts can be reused.
    #[must_use]
    pub fn file(&self) -> Option<Arc<File>> {
        self.progress().file.clone()
    }

    /// Makes the readers fail, unless the blob has been verified.
    pub fn abandon(&self) {
        let mut progress = self.progress();
        if progress.phase == Phase::Receiving {
            progress.phase = Phase::Failed;
        }
        self.changed.notify_all();
    }

    pub(crate) fn advance(&self, path: &Path, bytes: usize) {
        let mut progress = self.progress();
        if progress.file.is_none() {
            // Without the file the readers fail, but the download can still succeed.
            progress.file = File::open(path).ok().map(Arc::new);
        }
        progress.written += bytes as u64;
        self.changed.notify_all();
    }

    pub(crate) fn complete(&self, file: File, size: u64) {
        *self.progress() = Progress {
            file: Some(Arc::new(file)),
            written: size,
            phase: Phase::Verified,
        };
        self.changed.notify_all();
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        // Poisoning is harmless: every assignment leaves a valid state.
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct IncomingReader {
    blob: Arc<IncomingBlob>,
    position: u64,
}

impl Read for IncomingReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut progress = self.blob.progress();
        while progress.phase == Phase::Receiving && progress.written <= self.position {
            progress = self.blob.changed.wait(progress).unwrap_or_else(PoisonError::into_inner);
        }
        let Some(file) = progress.file.clone().filter(|_| progress.phase != Phase::Failed) else {
            return Err(io::Error::other("this node has failed to receive the blob"));
        };
        let count = progress.written.saturating_sub(self.position).min(buffer.len() as u64) as usize;
        drop(progress);
        file.read_exact_at(&mut buffer[..count], self.position)?;
        self.position += count as u64;
        Ok(count)
    }
}
