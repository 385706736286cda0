//! The receiving side of a pass. It trusts nothing in a message, and reads back what it writes.

use std::ffi::CStr;
use std::fs::DirBuilder;
use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::fd::AsFd;
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};

use rustix::fs::{FallocateFlags, OFlags, fallocate, syncfs};

use crate::blocks::{Content, Digest, Reader, length};
use crate::error::Context;
use crate::index::Index;
use crate::limits::{BATCH_FILES_MAX, PROTOCOL_VERSION, SMALL_FILE_BYTES, WINDOW_BYTES, WINDOW_RANGES_MAX};
use crate::links::Links;
use crate::metadata::Metadata;
use crate::mirror::Mirror;
use crate::stamp::Stamp;
use crate::tree::{FileId, Status, Tree, required};
use crate::wire::{Connection, Leaf, Message, Need, UNEXPECTED};
use crate::{Control, Error, ErrorKind, Pass, Progress, Report, Result};

/// Receives one pass from [`send`](crate::send) into the directory `staging`, and syncs its file system.
///
/// `staging` may hold anything, such as an earlier copy, except mount points and hard links to files outside it.
/// Nothing else may modify it during the pass. `state` is a directory outside it on the same file system, and only a
/// cache: it can be deleted between passes. Both are created if they are missing. Their parents must be accessible to
/// root only, because the sender can create device nodes and set-user-ID files. A second call with the same `state`
/// waits for the first.
///
/// # Errors
/// Any [`Error`], which is also sent to the peer; the caller must then close the stream.
pub fn receive(stream: impl Read + Write, staging: &Path, state: &Path, control: &Control) -> Result<Report> {
    control.update(|progress| *progress = Progress::default());
    let mut connection = Connection::new(stream);
    receive_pass(&mut connection, staging, state, control).inspect_err(|error| connection.report(error))
}

fn receive_pass<S: Read + Write>(
    connection: &mut Connection<S>,
    staging: &Path,
    state: &Path,
    control: &Control,
) -> Result<Report> {
    let Message::Start { version, pass, key } = connection.receive()? else {
        return Err(UNEXPECTED);
    };
    if version != PROTOCOL_VERSION {
        let sender = version;
        let receiver = PROTOCOL_VERSION;
        return Err(Error::Version { sender, receiver });
    }
    ensure_directory(state)?;
    let index = Index::open(state, control)?;
    ensure_directory(staging)?;
    // Opened before any write, because `syncfs(2)` reports the errors since its descriptor was opened.
    let tree = Tree::new(staging)?;
    let receiver = Receiver {
        connection,
        tree: &tree,
        index: &index,
        pass,
        control,
        mirror: Mirror::new(&tree, Links::new(state)?, control)?,
        reader: Reader::new(&key, control),
        batch: Vec::new(),
    };
    let outcome = receiver.run();
    let is_resumable = |error: &Error| error.kind() == ErrorKind::Interrupted && !control.is_cancelled();
    if outcome.as_ref().err().is_none_or(is_resumable) {
        syncfs(&tree).context("sync", staging)?;
        index.mark_clean()?;
    }
    let vanished = outcome?;
    let progress = control.progress();
    connection.send(&Message::Finished)?;
    connection.flush()?;
    Ok(Report {
        pass,
        progress,
        vanished,
    })
}

fn ensure_directory(path: &Path) -> Result<()> {
    match DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        result => result.context("create", path),
    }
}

struct Receiver<'a, S> {
    connection: &'a mut Connection<S>,
    tree: &'a Tree,
    index: &'a Index,
    pass: Pass,
    control: &'a Control,
    mirror: Mirror<'a>,
    reader: Reader<'a>,
    /// The regular files that were offered since the last poll.
    batch: Vec<(PathBuf, Need)>,
}

impl<S: Read + Write> Receiver<'_, S> {
    /// Returns the sender's count of vanished entries.
    fn run(mut self) -> Result<u64> {
        loop {
            match self.next()? {
                Message::Enter(name) => self.mirror.enter(&name)?,
                Message::Leaf { name, id, leaf } => self.place(&name, id, leaf)?,
                Message::Leave(Some(metadata)) => {
                    let (path, directory) = self.mirror.leave()?;
                    self.apply(&metadata, directory, &path)?;
                }
                Message::Leave(None) if self.pass == Pass::Live => drop(self.mirror.leave()?),
                Message::Poll => self.receive_batch()?,
                Message::Finish { vanished } if self.mirror.is_complete() && self.batch.is_empty() => {
                    return Ok(vanished);
                }
                _ => return Err(UNEXPECTED),
            }
        }
    }

    fn next(&mut self) -> Result<Message> {
        self.control.check()?;
        self.connection.receive()
    }

    fn place(&mut self, name: &CStr, id: Option<FileId>, leaf: Leaf) -> Result<()> {
        match leaf {
            Leaf::File(_) if self.batch.len() == BATCH_FILES_MAX => {
                return Err(Error::Protocol("a batch is too large"));
            }
            Leaf::File(stamp) => {
                let offered = match self.mirror.place(name, id, None)? {
                    Some((path, copy)) => (path, self.need(&copy, stamp)?),
                    None => (PathBuf::new(), Need::Link),
                };
                self.batch.push(offered);
            }
            Leaf::Special(special, metadata) => {
                if let Some((path, _)) = self.mirror.place(name, id, Some(&special))? {
                    self.apply(&metadata, required(self.tree.entry(&path)?, &path)?, &path)?;
                }
            }
        }
        Ok(())
    }

    fn need(&self, copy: &Status, stamp: Option<Stamp>) -> Result<Need> {
        if let Some(stamp) = stamp
            && self.index.is_current(copy, stamp)?
        {
            self.control
                .update(|progress| progress.scanned_bytes += copy.data_bytes());
            return Ok(Need::Nothing);
        }
        self.index.record(copy, None)?;
        Ok(if copy.size > SMALL_FILE_BYTES {
            Need::Differences
        } else {
            Need::Everything
        })
    }

    /// Returns whether the metadata was stored exactly. In a live pass it may be contradictory, such as a mode from
    /// before a change and an ACL from after it.
    fn apply(&self, metadata: &Metadata, entry: impl AsFd, path: &Path) -> Result<bool> {
        let is_exact = metadata.apply(entry, path)?;
        if !is_exact && self.pass == Pass::Final {
            let path = path.into();
            let what = "owner, mode or extended attributes";
            return Err(Error::Mismatch { path, what });
        }
        Ok(is_exact)
    }

    fn receive_batch(&mut self) -> Result<()> {
        let batch = std::mem::take(&mut self.batch);
        let needs = batch.iter().map(|(_, need)| *need);
        self.connection.send(&Message::Needs(needs.collect()))?;
        for (path, need) in batch {
            if matches!(need, Need::Link | Need::Nothing) {
                continue;
            }
            match self.next()? {
                Message::Open { size } => self.receive_file(path, size, need)?,
                Message::Vanished if self.pass == Pass::Live => {}
                _ => return Err(UNEXPECTED),
            }
        }
        Ok(())
    }

    fn receive_file(&mut self, path: PathBuf, size: u64, need: Need) -> Result<()> {
        let file = required(self.tree.file(&path, OFlags::RDWR)?, &path)?;
        // Truncating an empty file would make ext4 start writeback when it is closed.
        if need == Need::Everything && Status::of(&file, &path)?.size > 0 {
            file.set_len(0).context("truncate", &path)?;
        }
        file.set_len(size).context("set the size of", &path)?;
        let content = Content { file, path };
        let (metadata, stamp) = loop {
            match self.next()? {
                Message::Hole(range) => punch_hole(&content, within(range, size)?)?,
                Message::Compare(ranges) => self.send_digests(&content, &ranges, size)?,
                Message::Data { offset, digest } => {
                    let bytes = self.connection.payload().len() as u64;
                    self.write(&content, within(offset..offset.saturating_add(bytes), size)?, digest)?;
                    self.control.update(|progress| {
                        progress.transferred_bytes += bytes;
                        progress.scanned_bytes += if need == Need::Everything { bytes } else { 0 };
                    });
                }
                Message::Close { metadata, stamp } => break (metadata, stamp),
                _ => return Err(UNEXPECTED),
            }
        };
        if self.apply(&metadata, &content.file, &content.path)? && stamp.is_some() {
            self.index.record(&Status::of(&content.file, &content.path)?, stamp)?;
        }
        Ok(())
    }

    fn send_digests(&mut self, content: &Content, ranges: &[Range<u64>], size: u64) -> Result<()> {
        let mut bytes = 0_u64;
        for range in ranges {
            bytes = bytes.saturating_add(length(&within(range.clone(), size)?));
        }
        if bytes > WINDOW_BYTES || ranges.len() > WINDOW_RANGES_MAX {
            return Err(Error::Protocol("a comparison is too large"));
        }
        let digests = self.reader.digests(content, ranges)?;
        self.control.update(|progress| progress.scanned_bytes += bytes);
        self.connection.send_with(&Message::Digests, digests.as_flattened())
    }

    /// Writes the payload, and compares what the file then returns with the digest of what the sender read.
    fn write(&mut self, content: &Content, range: Range<u64>, expected: Digest) -> Result<()> {
        let written = content.file.write_all_at(self.connection.payload(), range.start);
        written.context("write", &content.path)?;
        if self.reader.chunk(content, range)?.1 != expected {
            let path = content.path.clone();
            let what = "content";
            return Err(Error::Mismatch { path, what });
        }
        Ok(())
    }
}

fn within(range: Range<u64>, size: u64) -> Result<Range<u64>> {
    if range.is_empty() || range.end > size {
        return Err(Error::Protocol("a range is outside its file"));
    }
    Ok(range)
}

fn punch_hole(content: &Content, range: Range<u64>) -> Result<()> {
    if content.first_extent(range.clone())?.is_empty() {
        return Ok(());
    }
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    fallocate(&content.file, flags, range.start, length(&range)).context("deallocate a range of", &content.path)
}
