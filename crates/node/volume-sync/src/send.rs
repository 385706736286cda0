//! The sending side of a pass. It keeps no state between passes, and takes no path from the receiver.

use std::io::{Read, Write};
use std::num::NonZeroU64;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use gantry_env::{Env, System};
use rustix::fs::{FileType, OFlags};

use crate::blocks::{Content, Key, Reader, length, split};
use crate::limits::{BATCH_FILES_MAX, BLOCK_BYTES, CHUNK_BYTES, PROTOCOL_VERSION, WINDOW_BYTES, WINDOW_RANGES_MAX};
use crate::metadata::{Metadata, Special};
use crate::stamp::ChangeDetector;
use crate::tree::{Status, Tree};
use crate::walk::{Entry, Step, Walker};
use crate::wire::{Connection, Leaf, Message, Need, UNEXPECTED};
use crate::{Control, Error, Pass, Progress, Report, Result};

/// How to send a pass.
#[derive(Debug, Clone)]
pub struct SendOptions {
    /// The kind of the pass.
    pub pass: Pass,
    /// The limit on the rate of file data.
    pub bytes_per_second_max: Option<NonZeroU64>,
    /// A file that was changed less than this long before a live pass is read again in the next one. It must exceed
    /// the resolution of the file system's timestamps (up to a second) and the duration of a direct write.
    pub settle_time: Duration,
}

impl SendOptions {
    /// Returns options without a rate limit, and with a settle time of 2 seconds.
    #[must_use]
    pub fn new(pass: Pass) -> Self {
        Self {
            pass,
            bytes_per_second_max: None,
            settle_time: gantry_archive::unchanged::SETTLE_TIME,
        }
    }
}

/// Sends one pass over the directory `source` to [`receive`](crate::receive). Success means that the receiver has made
/// the pass durable. Either side can be silent for minutes, so the stream must not have an idle timeout.
///
/// # Errors
/// Any [`Error`], which is also sent to the peer; the caller must then close the stream. [`Error::SourceChanged`] is a
/// safeguard that detects a change between the listing of a file and the end of its transfer, not every writer.
pub fn send(stream: impl Read + Write, source: &Path, options: &SendOptions, control: &Control) -> Result<Report> {
    control.update(|progress| *progress = Progress::default());
    let mut connection = Connection::new(stream);
    let outcome = Tree::new(source).and_then(|tree| Sender::start(&mut connection, &tree, options, control)?.run());
    outcome.inspect_err(|error| connection.report(error))
}

struct Sender<'a, S> {
    connection: &'a mut Connection<S>,
    tree: &'a Tree,
    pass: Pass,
    control: &'a Control,
    detector: ChangeDetector,
    reader: Reader<'a>,
    limiter: Option<RateLimiter>,
    /// The regular files that were offered since the last poll.
    batch: Vec<(PathBuf, Status)>,
    vanished: u64,
}

impl<'a, S: Read + Write> Sender<'a, S> {
    fn start(
        connection: &'a mut Connection<S>,
        tree: &'a Tree,
        options: &SendOptions,
        control: &'a Control,
    ) -> Result<Self> {
        let version = PROTOCOL_VERSION;
        let pass = options.pass;
        let mut key = Key::default();
        System.fill_random(&mut key);
        connection.send(&Message::Start { version, pass, key })?;
        connection.flush()?;
        let mut detector = ChangeDetector::new(tree);
        if pass == Pass::Live {
            detector.flush(tree, options.settle_time);
        }
        Ok(Self {
            connection,
            tree,
            pass,
            control,
            detector,
            reader: Reader::new(&key, control),
            limiter: options.bytes_per_second_max.map(RateLimiter::new),
            batch: Vec::new(),
            vanished: 0,
        })
    }

    fn run(mut self) -> Result<Report> {
        let mut walker = Walker::new(self.tree)?;
        while let Some(step) = walker.step()? {
            self.control.check()?;
            self.offer(step)?;
            if self.batch.len() == BATCH_FILES_MAX {
                self.send_batch()?;
            }
        }
        self.send_batch()?;
        let pass = self.pass;
        let vanished = self.vanished;
        self.connection.send(&Message::Finish { vanished })?;
        let Message::Finished = self.connection.receive()? else {
            return Err(UNEXPECTED);
        };
        let progress = self.control.progress();
        Ok(Report {
            pass,
            progress,
            vanished,
        })
    }

    fn offer(&mut self, step: Step) -> Result<()> {
        let message = match step {
            Step::Enter(entry) => Message::Enter(entry.name),
            Step::Leaf(Entry { name, path, status }) => {
                let Some(leaf) = self.describe(&path, &status)? else {
                    return self.note_vanished(path);
                };
                if matches!(leaf, Leaf::File(_)) {
                    self.batch.push((path, status));
                }
                let id = (status.links > 1).then_some(status.id);
                Message::Leaf { name, id, leaf }
            }
            Step::Leave(path, Some(directory)) => Message::Leave(Some(Metadata::read(directory, &path)?)),
            Step::Leave(path, None) => self.note_vanished(path).map(|()| Message::Leave(None))?,
            Step::Vanished(path) => return self.note_vanished(path),
        };
        if !matches!(message, Message::Leave(_)) {
            self.control.update(|progress| progress.entries += 1);
        }
        self.connection.send(&message)
    }

    fn describe(&self, path: &Path, status: &Status) -> Result<Option<Leaf>> {
        if status.kind == FileType::RegularFile {
            return Ok(Some(Leaf::File(self.detector.stamp(status))));
        }
        if let Some(entry) = self.tree.entry(path)?
            && let Some(special) = Special::read(&entry, path)?
        {
            return Ok(Some(Leaf::Special(special, Metadata::read(&entry, path)?)));
        }
        Ok(None)
    }

    fn note_vanished(&mut self, path: PathBuf) -> Result<()> {
        self.vanished += 1;
        self.note_changed(path)
    }

    fn note_changed(&self, path: PathBuf) -> Result<()> {
        match self.pass {
            Pass::Live => Ok(()),
            Pass::Final => Err(Error::SourceChanged { path }),
        }
    }

    fn send_batch(&mut self) -> Result<()> {
        self.connection.send(&Message::Poll)?;
        let Message::Needs(needs) = self.connection.receive()? else {
            return Err(UNEXPECTED);
        };
        if needs.len() != self.batch.len() {
            return Err(Error::Protocol("the response does not match the offered files"));
        }
        for ((path, status), need) in std::mem::take(&mut self.batch).into_iter().zip(needs) {
            self.control.check()?;
            match need {
                Need::Link => {}
                Need::Nothing => self
                    .control
                    .update(|progress| progress.scanned_bytes += status.data_bytes()),
                Need::Differences | Need::Everything => self.send_file(path, &status, need)?,
            }
        }
        Ok(())
    }

    fn send_file(&mut self, path: PathBuf, offered: &Status, need: Need) -> Result<()> {
        let Some(file) = self.tree.file(&path, OFlags::RDONLY)? else {
            self.note_vanished(path)?;
            return self.connection.send(&Message::Vanished);
        };
        let size = Status::of(&file, &path)?.size;
        let content = Content { file, path };
        self.connection.send(&Message::Open { size })?;
        self.send_content(&content, size, need)?;
        let metadata = Metadata::read(&content.file, &content.path)?;
        let stamp = if Status::of(&content.file, &content.path)?.version() == offered.version() {
            self.detector.stamp_to_record(offered)
        } else {
            self.note_changed(content.path)?;
            None
        };
        self.connection.send(&Message::Close { metadata, stamp })
    }

    /// Sends the holes, and groups the extents between them into windows.
    fn send_content(&mut self, content: &Content, size: u64, need: Need) -> Result<()> {
        let mut window = Vec::new();
        let mut window_bytes = 0;
        let mut offset = 0;
        while offset < size {
            let extent = content.first_extent(offset..size)?;
            if extent.start > offset && need == Need::Differences {
                self.connection.send(&Message::Hole(offset..extent.start))?;
            }
            for range in split(&extent, WINDOW_BYTES) {
                if window_bytes + length(&range) > WINDOW_BYTES || window.len() == WINDOW_RANGES_MAX {
                    self.send_window(content, std::mem::take(&mut window), need)?;
                    window_bytes = 0;
                }
                window_bytes += length(&range);
                window.push(range);
            }
            offset = extent.end;
        }
        self.send_window(content, window, need)
    }

    fn send_window(&mut self, content: &Content, mut ranges: Vec<Range<u64>>, need: Need) -> Result<()> {
        let bytes: u64 = ranges.iter().map(length).sum();
        if need == Need::Differences {
            ranges = self.differences(content, &ranges)?;
        }
        for chunk in ranges.iter().flat_map(|range| split(range, CHUNK_BYTES)) {
            let offset = chunk.start;
            let bytes = length(&chunk);
            if let Some(limiter) = &mut self.limiter {
                self.control.sleep(limiter.delay(bytes))?;
            }
            let (data, digest) = self.reader.chunk(content, chunk)?;
            self.connection.send_with(&Message::Data { offset, digest }, data)?;
            self.control.update(|progress| progress.transferred_bytes += bytes);
        }
        self.control.update(|progress| progress.scanned_bytes += bytes);
        Ok(())
    }

    /// Returns the parts of `ranges` in which the copy differs. Both sides read their file at the same time.
    fn differences(&mut self, content: &Content, ranges: &[Range<u64>]) -> Result<Vec<Range<u64>>> {
        self.connection.send(&Message::Compare(ranges.to_vec()))?;
        self.connection.flush()?;
        let local = self.reader.digests(content, ranges)?;
        let Message::Digests = self.connection.receive()? else {
            return Err(UNEXPECTED);
        };
        if self.connection.payload().len() != local.as_flattened().len() {
            return Err(Error::Protocol("the digests do not match the requested blocks"));
        }
        let (remote, _) = self.connection.payload().as_chunks();
        let blocks = ranges.iter().flat_map(|range| split(range, BLOCK_BYTES));
        let mut differences: Vec<Range<u64>> = Vec::new();
        for (block, _) in blocks
            .zip(local.iter().zip(remote))
            .filter(|(_, (local, remote))| local != remote)
        {
            match differences.last_mut() {
                Some(last) if last.end == block.start => last.end = block.end,
                Some(_) | None => differences.push(block),
            }
        }
        Ok(differences)
    }
}

/// Spaces out writes.
struct RateLimiter {
    bytes_per_second: NonZeroU64,
    /// The monotonic time at which the bytes so far may have been sent.
    due_us: u64,
}

impl RateLimiter {
    /// Unused time that may be made up for, so that sleeping too long does not lower the rate.
    const BURST_US: u64 = 50_000;

    fn new(bytes_per_second: NonZeroU64) -> Self {
        let due_us = System.monotonic_us();
        Self {
            bytes_per_second,
            due_us,
        }
    }

    /// Returns how long to wait before sending `bytes`.
    fn delay(&mut self, bytes: u64) -> Duration {
        let now_us = System.monotonic_us();
        self.due_us =
            self.due_us.max(now_us.saturating_sub(Self::BURST_US)) + bytes * 1_000_000 / self.bytes_per_second;
        Duration::from_micros(self.due_us.saturating_sub(now_us))
    }
}
