//! Reads and follows a container's log across rotated files. Records have the form `<time> <stream> <F|P> <text>`.
//!
//! A [`Reader`] returns the records that are currently available and can be polled again later; it detects growth and
//! rotation automatically. It never blocks, so the caller chooses the polling interval.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use gantry_model::Timestamp;
use gantry_shim::{Rotation, format_timestamp};

pub use gantry_shim::Stream;

/// Maximum number of rotated files to check, more than any reasonable setting keeps.
const FILES_MAX: u32 = 1000;
/// Block size for reading a file backwards when tailing.
const BLOCK_LENGTH: u64 = 64 * 1024;

/// A full or partial line of output.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// RFC 3339 in UTC with nanoseconds. Always 30 characters, so lexicographic order equals time order.
    pub time: String,
    /// The stream that the line was written to.
    pub stream: Stream,
    /// Whether the line continues in the next record of this stream.
    pub is_partial: bool,
    /// The text without its line ending. Not necessarily UTF-8.
    pub text: Vec<u8>,
}

impl Record {
    /// Parses one line of a log file, without its line ending.
    #[must_use]
    pub fn parse(line: &[u8]) -> Option<Self> {
        let mut fields = line.splitn(4, |byte| *byte == b' ');
        let time = fields.next()?;
        let stream = fields.next()?;
        let tag = fields.next()?;
        let text = fields.next()?;
        Some(Self {
            time: std::str::from_utf8(time).ok()?.to_string(),
            stream: match stream {
                b"stdout" => Stream::Stdout,
                b"stderr" => Stream::Stderr,
                _ => return None,
            },
            is_partial: match tag {
                b"F" => false,
                b"P" => true,
                _ => return None,
            },
            text: text.to_vec(),
        })
    }
}

/// Selects where reading starts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Range {
    /// Return only this many of the last records. All if unset.
    pub tail: Option<usize>,
    /// Return only records from this time on.
    pub since: Option<Timestamp>,
}

/// Reads records in order, from the oldest file to the newest.
#[derive(Debug)]
pub struct Reader {
    names: Rotation,
    path: PathBuf,
    /// The file being read. `rest` holds the start of an incompletely written record.
    current: Option<BufReader<File>>,
    rest: Vec<u8>,
    since: Option<String>,
    ready: VecDeque<Record>,
    /// The lines of the requested tail that have not been read.
    tail_lines: usize,
    is_closed: bool,
}

impl Reader {
    /// Opens the log at `path` and its rotated files. A log that does not exist yet is treated as empty.
    ///
    /// # Errors
    /// Fails if a file cannot be read.
    pub fn open(path: &Path, range: Range) -> io::Result<Self> {
        let since = range.since.map(|since| {
            let seconds = i64::try_from(since.0 / 1000).unwrap_or(i64::MAX / 1000);
            format_timestamp(seconds, (since.0 % 1000) as u32 * 1_000_000)
        });
        let mut reader = Self {
            names: Rotation::of(path),
            path: path.to_path_buf(),
            current: None,
            rest: Vec::new(),
            since,
            ready: VecDeque::new(),
            tail_lines: 0,
            is_closed: false,
        };
        match range.tail {
            Some(count) => reader.start_with_tail(count)?,
            None => reader.current = reader.oldest()?.map(BufReader::new),
        }
        Ok(reader)
    }

    /// Stops following. A reader opened with `tail` then returns only those records, however fast new ones are written.
    pub const fn close(&mut self) {
        self.is_closed = true;
    }

    /// Returns how many lines of the requested tail are still to be read. At first, that is how many of them the files have.
    #[must_use]
    pub const fn tail_lines(&self) -> usize {
        self.tail_lines
    }

    /// Returns the next record, or `None` if there is none yet. Call again later to follow the log.
    ///
    /// # Errors
    /// Fails if a file cannot be read.
    pub fn next_record(&mut self) -> io::Result<Option<Record>> {
        loop {
            if let Some(record) = self.ready.pop_front() {
                return Ok(Some(record));
            }
            if self.is_closed && self.tail_lines == 0 {
                return Ok(None);
            }
            let Some(file) = &mut self.current else {
                self.current = self.oldest()?.map(BufReader::new);
                if self.current.is_none() {
                    return Ok(None);
                }
                continue;
            };
            let is_incomplete = file.read_until(b'\n', &mut self.rest)? == 0 || self.rest.last() != Some(&b'\n');
            if is_incomplete && !self.advance()? {
                return Ok(None);
            }
            if !is_incomplete {
                self.tail_lines = self.tail_lines.saturating_sub(1);
                let line = std::mem::take(&mut self.rest);
                self.ready
                    .extend(self.parse_matching(line.strip_suffix(b"\n").unwrap_or(&line)));
            }
        }
    }

    fn parse_matching(&self, line: &[u8]) -> Option<Record> {
        let record = Record::parse(line)?;
        let is_late_enough = self.since.as_ref().is_none_or(|since| record.time >= *since);
        is_late_enough.then_some(record)
    }

    /// At the end of a file, moves on to the next one if it was rotated. Returns whether there is more to read.
    fn advance(&mut self) -> io::Result<bool> {
        let Some(file) = &mut self.current else {
            return Ok(false);
        };
        let current_file = file.get_ref().metadata()?;
        if file.stream_position()? > current_file.len() {
            // A log that keeps only one file is truncated in place.
            file.seek(SeekFrom::Start(0))?;
            self.rest.clear();
            return Ok(true);
        }
        let key = (current_file.dev(), current_file.ino());
        let Some(age) = self.age_of(key)? else {
            // The file was deleted by rotation while it was being read.
            self.rest.clear();
            self.current = self.oldest()?.map(BufReader::new);
            return Ok(self.current.is_some());
        };
        if age == 0 {
            return Ok(false);
        }
        // First read what was written between reaching the end and the rotation.
        if let Some(file) = &mut self.current {
            file.read_to_end(&mut self.rest)?;
        }
        let next = File::open(self.names.file(age - 1))?;
        let text = std::mem::take(&mut self.rest);
        for line in text.split(|byte| *byte == b'\n') {
            self.ready.extend(self.parse_matching(line));
        }
        self.current = Some(BufReader::new(next));
        Ok(true)
    }

    fn age_of(&self, key: (u64, u64)) -> io::Result<Option<u32>> {
        for age in 0..FILES_MAX {
            match std::fs::metadata(self.names.file(age)) {
                Ok(found) if (found.dev(), found.ino()) == key => return Ok(Some(age)),
                // The current file may be missing for a moment during a rotation.
                Err(error) if error.kind() == io::ErrorKind::NotFound && age > 0 => return Ok(None),
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                Ok(_) | Err(_) => {}
            }
        }
        Ok(None)
    }

    fn oldest(&self) -> io::Result<Option<File>> {
        Ok(self.all_files()?.pop())
    }

    /// Opens all files, from newest to oldest.
    fn all_files(&self) -> io::Result<Vec<File>> {
        let mut files = Vec::new();
        for age in 0..FILES_MAX {
            match File::open(self.names.file(age)) {
                Ok(file) => files.push(file),
                Err(error) if error.kind() == io::ErrorKind::NotFound && age == 0 => {}
                Err(error) if error.kind() == io::ErrorKind::NotFound => break,
                Err(error) => return Err(error),
            }
        }
        Ok(files)
    }

    /// Seeks to the first of the last `count` lines. They are read on demand, because they may be the whole log.
    fn start_with_tail(&mut self, count: usize) -> io::Result<()> {
        for mut file in self.all_files()? {
            let (start, lines) = last_lines(&file, count - self.tail_lines)?;
            file.seek(SeekFrom::Start(start))?;
            self.current = Some(BufReader::new(file));
            self.tail_lines += lines;
            if self.tail_lines == count {
                break;
            }
        }
        Ok(())
    }

    /// Returns the log's path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// Returns the offset at which the last `count` complete lines of a file start, and how many of them it has.
fn last_lines(file: &File, count: usize) -> io::Result<(u64, usize)> {
    let mut start = file.metadata()?.len();
    let mut buffer = vec![0_u8; BLOCK_LENGTH as usize];
    let mut lines = 0;
    while start > 0 {
        let length = start.min(BLOCK_LENGTH);
        start -= length;
        let block = &mut buffer[..length as usize];
        file.read_exact_at(block, start)?;
        for (index, _) in block.iter().enumerate().rev().filter(|(_, byte)| **byte == b'\n') {
            if lines == count {
                return Ok((start + index as u64 + 1, lines));
            }
            lines += 1;
        }
    }
    Ok((0, lines))
}

#[cfg(test)]
mod tests;
