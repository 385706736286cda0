//! An unnamed, append-only file for data that is needed again later in the same backup. What does not fit on the disk
//! is kept in memory.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};

use crate::Result;
use crate::error::{Context, is_full};

/// Holds the drafts of about 300,000 files in two passes.
const MEMORY_BYTES_MAX: usize = 256 << 20;

pub struct Spool {
    /// `None` if the disk had no room for it.
    file: Option<File>,
    end: AtomicU64,
    memory: Mutex<Vec<u8>>,
    directory: PathBuf,
}

/// The place of one record.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Extent {
    offset: u64,
    length: usize,
    is_in_memory: bool,
}

impl Spool {
    pub fn new(directory: &Path) -> Result<Self> {
        let file = match tempfile::tempfile_in(directory) {
            Err(error) if is_full(&error) => None,
            file => Some(file.context("create a temporary file in", directory)?),
        };
        Ok(Self {
            file,
            end: AtomicU64::new(0),
            memory: Mutex::default(),
            directory: directory.into(),
        })
    }

    pub fn append(&self, record: &[u8]) -> Result<Extent> {
        let written = match self.append_to_file(record) {
            Err(error) if is_full(&error) => self.append_to_memory(record).ok_or(error),
            written => written,
        };
        written.context("write a temporary file in", &self.directory)
    }

    fn append_to_file(&self, record: &[u8]) -> io::Result<Extent> {
        let file = self.file.as_ref().ok_or(io::ErrorKind::StorageFull)?;
        let offset = self.end.fetch_add(record.len() as u64, Ordering::Relaxed);
        file.write_all_at(record, offset).map(|()| Extent {
            offset,
            length: record.len(),
            is_in_memory: false,
        })
    }

    fn append_to_memory(&self, record: &[u8]) -> Option<Extent> {
        let mut memory = self.memory();
        let offset = memory.len();
        (offset + record.len() <= MEMORY_BYTES_MAX).then(|| {
            memory.extend(record);
            Extent {
                offset: offset as u64,
                length: record.len(),
                is_in_memory: true,
            }
        })
    }

    pub fn read(&self, extent: Extent) -> Result<Vec<u8>> {
        let Some(file) = self.file.as_ref().filter(|_| !extent.is_in_memory) else {
            return Ok(self.memory()[extent.offset as usize..][..extent.length].to_vec());
        };
        let mut record = vec![0; extent.length];
        file.read_exact_at(&mut record, extent.offset)
            .context("read a temporary file in", &self.directory)?;
        Ok(record)
    }

    fn memory(&self) -> MutexGuard<'_, Vec<u8>> {
        self.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
