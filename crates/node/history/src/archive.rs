//! Moves the files that a shim has finished into segments.
//!
//! The shim renames its files at any time, so a file is first claimed under a name that the shim does not use. It is deleted only when its
//! segments are synced. After a crash it is compressed again, into segments of the same names.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use gantry_env::{WriteOptions, write_atomic};
use gantry_model::ByteSize;

use crate::chunk::{Blocks, Chunk, Decoder, Encoder, nanoseconds, records};
use crate::source::{LogDirectory, LogSource, SegmentName};
use crate::{History, disk_space, names_in};

/// The size at which a shim should rotate a log that has a history. It bounds what stays uncompressed, and what a search reads in vain.
pub const FILE_BYTES: ByteSize = ByteSize::mib(2);

/// The files that such a shim should keep. They hold what is written while no agent runs: 30 MiB, as without a history.
pub const FILES_MAX: u32 = 15;

/// The rotated files that stay in a directory with a [`Hold`].
const FILES_HELD: u32 = 10;

/// The file that a shim writes. Rotation appends `.1`, `.2` and so on.
pub(crate) const CURRENT: &str = "container.log";

/// The file that is being compressed.
pub(crate) const CLAIMED: &str = "claimed.log";

/// Keeps the rotated files of a log in place for a reader that follows them, unless it falls too far behind.
#[derive(Debug)]
pub struct Hold {
    pub(crate) _alive: Arc<()>,
}

impl History {
    /// Archives the rotated files of a container that may still write. It takes no more than a shim keeps, so that the next log gets its turn.
    /// Returns the disk space of the new segments.
    ///
    /// # Errors
    /// Fails on an I/O error, such as a full disk. The file stays, and the next call continues with it.
    pub fn archive_rotated(&self, log: &LogDirectory) -> io::Result<ByteSize> {
        let mut written = ByteSize(0);
        for _ in 0..FILES_MAX {
            if !self.claim(&log.path, 1)? {
                break;
            }
            written += self.archive_claimed(log)?;
        }
        Ok(written)
    }

    /// Archives all files of a container that has been removed.
    ///
    /// # Errors
    /// As [`Self::archive_rotated`].
    pub fn archive_finished(&self, log: &LogDirectory) -> io::Result<ByteSize> {
        let mut written = ByteSize(0);
        while self.claim(&log.path, 0)? {
            written += self.archive_claimed(log)?;
        }
        Ok(written)
    }

    /// Claims the oldest file if it has been rotated at least `age_min` times. Returns whether there is a claimed file.
    fn claim(&self, dir: &Path, age_min: u32) -> io::Result<bool> {
        let mut holds = self.lock();
        let names = names_in(dir);
        if names.iter().any(|name| name == CLAIMED) {
            return Ok(true);
        }
        let Some(age) = oldest_age(&names).filter(|age| *age >= age_min) else {
            return Ok(false);
        };
        holds.retain(|_, hold| Weak::strong_count(hold) > 0);
        if age <= FILES_HELD && holds.contains_key(dir) {
            return Ok(false);
        }
        match fs::rename(rotated(dir, age), dir.join(CLAIMED)) {
            // The shim has just rotated it, or the replica has been removed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            claimed => claimed.map(|()| true),
        }
    }

    fn archive_claimed(&self, log: &LogDirectory) -> io::Result<ByteSize> {
        let claimed = log.path.join(CLAIMED);
        let dir = self.segment_dir(&log.source);
        let mut names = Vec::new();
        let archived = write_drafts(&log.source, &claimed, &dir, &mut names).and_then(|()| {
            let _moving = self.lock();
            // It is gone if it was purged meanwhile, or has moved with its directory.
            fs::metadata(&claimed)?;
            for name in &names {
                fs::rename(draft(&dir, name), dir.join(name))?;
            }
            fs::remove_file(&claimed)
        });
        let Err(error) = archived else {
            return Ok(ByteSize(names.iter().map(|name| disk_space(&dir.join(name))).sum()));
        };
        for name in &names {
            // What remains is deleted by the next expiry.
            let _ = fs::remove_file(draft(&dir, name));
        }
        if claimed.exists() { Err(error) } else { Ok(ByteSize(0)) }
    }
}

/// Returns how often the oldest of a directory's files has been rotated.
pub(crate) fn oldest_age(names: &[String]) -> Option<u32> {
    let age = |name: &String| match name.strip_prefix(CURRENT)? {
        "" => Some(0),
        suffix => suffix.strip_prefix('.')?.parse().ok(),
    };
    names.iter().filter_map(age).max()
}

pub(crate) fn rotated(dir: &Path, age: u32) -> PathBuf {
    match age {
        0 => dir.join(CURRENT),
        age => dir.join(format!("{CURRENT}.{age}")),
    }
}

fn draft(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("{name}.draft"))
}

/// Compresses a file into segments that no reader sees yet, and adds their names to `names`.
fn write_drafts(source: &LogSource, path: &Path, dir: &Path, names: &mut Vec<String>) -> io::Result<()> {
    let mut blocks = Blocks::of(&Chunk::plain(Arc::new(source.clone()), path)?);
    let mut decoder = Decoder::new()?;
    let mut encoder = Encoder::new()?;
    let mut has_more = true;
    while has_more {
        let mut segment = Segment::default();
        while has_more && segment.plain_bytes <= FILE_BYTES.0 {
            match decoder.next(&mut blocks)? {
                Some(block) => segment.append(block, &mut encoder)?,
                None => has_more = false,
            }
        }
        let Some((first, last)) = segment.times_ns else {
            continue;
        };
        let name = SegmentName::format(source, &(first..=last));
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        write_atomic(&draft(dir, &name), &segment.content, WriteOptions::PRIVATE)?;
        names.push(name);
    }
    Ok(())
}

/// A segment that is being built.
#[derive(Default)]
struct Segment {
    content: Vec<u8>,
    plain_bytes: u64,
    /// The earliest and the latest time. After a step of the clock, they are not those of the first and the last line.
    times_ns: Option<(u64, u64)>,
}

impl Segment {
    fn append(&mut self, block: &[u8], encoder: &mut Encoder) -> io::Result<()> {
        let mut times = Vec::from_iter(records(block).map(|record| record.time));
        times.sort();
        let first = times.iter().copied().find_map(nanoseconds);
        let last = times.iter().copied().rev().find_map(nanoseconds);
        let Some((first, last)) = first.zip(last) else {
            return Ok(());
        };
        let (earliest, latest) = self.times_ns.unwrap_or((first, last));
        self.times_ns = Some((earliest.min(first), latest.max(last)));
        self.plain_bytes += block.len() as u64;
        encoder.append(block, &mut self.content)
    }
}
