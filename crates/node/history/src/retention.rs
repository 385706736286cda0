//! Deletes the history by age and by size.
//!
//! # Example
//!
//! The limit is 1 GiB. `shop` has 100 MiB from the last ten days, and `crawler` writes 1 GiB a day. The largest namespace always loses
//! its oldest file, so `crawler` keeps its last 22 hours and `shop` everything. A namespace loses its logs before its measurements.

use std::fs;
use std::path::{Path, PathBuf};

use gantry_model::{ByteSize, Timestamp};

use crate::source::SegmentName;
use crate::{DISK_BLOCK_BYTES, History, disk_space, names_in, usage};

/// What the history may keep.
#[derive(Debug, Clone, Copy)]
pub struct Retention {
    /// A file whose content ends before this time is deleted.
    pub oldest: Timestamp,
    /// The size of all files.
    pub size_max: ByteSize,
}

/// A file of the history. Its fields are in the order of deletion.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct StoredFile {
    is_usage: bool,
    /// Zero for what a crash has left.
    end: Timestamp,
    bytes: u64,
    path: PathBuf,
}

/// The files of one namespace, the next to be deleted last.
struct Share {
    files: Vec<StoredFile>,
    bytes: u64,
}

impl History {
    /// Deletes what exceeds the limits, and returns the size of the rest.
    pub fn expire(&self, retention: Retention) -> ByteSize {
        let mut shares = self.shares();
        for share in &mut shares {
            for file in share
                .files
                .extract_if(.., |file| file.end < retention.oldest || file.end == Timestamp::ZERO)
            {
                share.bytes -= file.bytes;
                self.delete(&file.path);
            }
        }
        let total: u64 = shares.iter().map(|share| share.bytes).sum();
        ByteSize(total - self.free(&mut shares, total.saturating_sub(retention.size_max.0)))
    }

    /// Deletes at least `wanted` bytes if there are that many, and returns how many it has deleted.
    pub fn reclaim(&self, wanted: ByteSize) -> ByteSize {
        ByteSize(self.free(&mut self.shares(), wanted.0))
    }

    /// Returns the disk space of the history.
    pub fn size(&self) -> ByteSize {
        ByteSize(self.shares().iter().map(|share| share.bytes).sum())
    }

    fn free(&self, shares: &mut [Share], wanted: u64) -> u64 {
        let mut freed = 0;
        while freed < wanted
            && let Some(largest) = shares.iter_mut().max_by_key(|share| share.bytes)
            && let Some(file) = largest.files.pop()
        {
            largest.bytes -= file.bytes;
            if self.delete(&file.path) {
                freed += file.bytes;
            }
        }
        freed
    }

    /// Deletes a file, and the directories that it leaves empty. Returns whether it did.
    fn delete(&self, path: &Path) -> bool {
        let is_deleted = fs::remove_file(path).is_ok();
        let mut dirs = path.ancestors().skip(1).take_while(|dir| *dir != self.root);
        let _first_in_use = dirs.find(|dir| fs::remove_dir(dir).is_err());
        is_deleted
    }

    fn shares(&self) -> Vec<Share> {
        let share = |namespace: String| {
            let mut files = self.files_of(&namespace);
            files.sort_by(|first, second| second.cmp(first));
            let bytes = files.iter().map(|file| file.bytes).sum();
            Share { files, bytes }
        };
        names_in(&self.root).into_iter().map(share).collect()
    }

    fn files_of(&self, namespace: &str) -> Vec<StoredFile> {
        let mut files = Vec::new();
        let logs = self.root.join(namespace).join("logs");
        for service in names_in(&logs) {
            let dir = logs.join(&service);
            let names = names_in(&dir);
            if names.is_empty() {
                // A purge has left it. A failure means that it has just got a file.
                let _ = fs::remove_dir(&dir);
            }
            for (index, name) in names.iter().enumerate() {
                let segment = SegmentName::parse(namespace, &service, name);
                let end = segment.map(|segment| Timestamp(segment.times_ns.end() / 1_000_000));
                let mut file = StoredFile::new(dir.join(name), end, false);
                // Each run of a cron job has a directory of its own.
                file.bytes += if index == 0 { DISK_BLOCK_BYTES } else { 0 };
                files.push(file);
            }
        }
        let dir = self.root.join(namespace).join("usage");
        for name in names_in(&dir) {
            files.push(StoredFile::new(dir.join(&name), usage::end_of_file(&name), true));
        }
        files
    }
}

impl StoredFile {
    fn new(path: PathBuf, end: Option<Timestamp>, is_usage: bool) -> Self {
        Self {
            is_usage,
            end: end.unwrap_or_default(),
            bytes: disk_space(&path),
            path,
        }
    }
}
