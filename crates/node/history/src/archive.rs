//! Moves the files that a shim has finished into segments.
//!
//! The shim renames its files at any time, so a file is first claimed under a name that the shim does not use. It is deleted only when its
//! segments are synced. After a crash it is compressed again, into segments of the same names.

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, RwLock, Weak};

use gantry_env::{Env, System, WriteOptions, write_atomic};
use gantry_model::{ByteSize, DurationMs};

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
    /// Locked for reading while a reader finds its start in the files, during which all of them stay.
    pub(crate) opening: Arc<RwLock<()>>,
}

/// What a call of [`History::archive`] has done.
#[derive(Debug, Default)]
pub struct Archived {
    /// The disk space of the new segments.
    pub written: ByteSize,
    /// Whether the time ran out before the files did.
    pub is_behind: bool,
    /// A log that had all the files that its shim keeps, and so may have lost lines.
    pub overflowing: Option<LogSource>,
    /// The first failure, such as a full disk. That file stays, and the next call continues with it.
    pub error: Option<io::Error>,
}

impl History {
    /// Archives the rotated files of the containers that may still write, and all files of the removed ones, for about `time_max`.
    ///
    /// Namespaces take turns with one file each, and each has at least one turn. Within a namespace, the shortest backlog goes first. So
    /// if containers write faster than the node compresses, only those that write most lose lines.
    pub fn archive(&self, logs: &[LogDirectory], time_max: DurationMs) -> Archived {
        let start = System.monotonic();
        let mut archived = Archived::default();
        let mut backlogs = Vec::from_iter(logs.iter().map(Backlog::of).filter(|backlog| backlog.files > 0));
        backlogs.sort_by_key(|backlog| backlog.files);
        let full = backlogs.iter().rfind(|backlog| backlog.is_full());
        archived.overflowing = full.map(|backlog| backlog.log.source.clone());
        let mut queues: BTreeMap<&str, VecDeque<&LogDirectory>> = BTreeMap::new();
        for Backlog { log, .. } in backlogs {
            queues.entry(&log.source.namespace).or_default().push_back(log);
        }
        loop {
            queues.retain(|_, queue| self.take_turn(queue, &mut archived));
            archived.is_behind = !queues.is_empty();
            if !archived.is_behind || System.monotonic() - start >= time_max {
                return archived;
            }
        }
    }

    /// Archives one file of a namespace's next log that has one. Returns whether there was any.
    fn take_turn(&self, queue: &mut VecDeque<&LogDirectory>, archived: &mut Archived) -> bool {
        while let Some(log) = queue.pop_front() {
            match self.archive_oldest(log) {
                Ok(Some(written)) => {
                    archived.written += written;
                    queue.push_back(log);
                    return true;
                }
                Ok(None) => {}
                Err(error) => archived.error = archived.error.take().or(Some(error)),
            }
        }
        false
    }

    /// Returns the disk space of the new segments, or `None` if no file is due.
    fn archive_oldest(&self, log: &LogDirectory) -> io::Result<Option<ByteSize>> {
        let is_claimed = self.claim(&log.path, age_min(log))?;
        is_claimed.then(|| self.archive_claimed(log)).transpose()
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
        if let Some(opening) = holds.get(dir).and_then(Weak::upgrade)
            && (age <= FILES_HELD || opening.try_write().is_err())
        {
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

/// The files of a log that wait for the history.
struct Backlog<'a> {
    log: &'a LogDirectory,
    files: u32,
}

impl<'a> Backlog<'a> {
    fn of(log: &'a LogDirectory) -> Self {
        let names = names_in(&log.path);
        let unclaimed = oldest_age(&names).map_or(0, |age| age.saturating_add(1) - age_min(log));
        let claimed = u32::from(names.iter().any(|name| name == CLAIMED));
        Self {
            log,
            files: unclaimed.saturating_add(claimed),
        }
    }

    /// Returns whether the next rotation deletes a file.
    const fn is_full(&self) -> bool {
        !self.log.is_removed && self.files >= FILES_MAX - 1
    }
}

/// Returns how often a file of a log must have been rotated before it is archived. Nothing writes to that of a removed replica.
const fn age_min(log: &LogDirectory) -> u32 {
    if log.is_removed { 0 } else { 1 }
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
