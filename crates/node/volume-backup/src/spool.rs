//! An unnamed, append-only file for data that is needed again later in the same backup.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use serde::{Deserialize, Serialize};

use crate::Result;
use crate::error::Context;

pub struct Spool {
    file: File,
    end: AtomicU64,
    directory: PathBuf,
}

/// The place of one record.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Extent {
    offset: u64,
    length: usize,
}

impl Spool {
    pub fn new(directory: &Path) -> Result<Self> {
        let file = tempfile::tempfile_in(directory).context("create a temporary file in", directory)?;
        Ok(Self {
            file,
            end: AtomicU64::new(0),
            directory: directory.into(),
        })
    }

    pub fn append(&self, record: &[u8]) -> Result<Extent> {
        let offset = self.end.fetch_add(record.len() as u64, Ordering::Relaxed);
        self.file
            .write_all_at(record, offset)
            .context("write a temporary file in", &self.directory)?;
        Ok(Extent {
            offset,
            length: record.len(),
        })
    }

    pub fn read(&self, extent: Extent) -> Result<Vec<u8>> {
        let mut record = vec![0; extent.length];
        self.file
            .read_exact_at(&mut record, extent.offset)
            .context("read a temporary file in", &self.directory)?;
        Ok(record)
    }
}
