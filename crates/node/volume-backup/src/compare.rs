//! Compares a restored copy with its snapshot, and with the volume that the snapshot was taken of.
//!
//! **Invariant:** every lookup starts at a root and follows no symlink, and only regular files are opened for reading.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::BorrowedFd;
use std::path::Path;
use std::sync::atomic::AtomicBool;

use gantry_archive::unchanged::Flush;
use gantry_sys::Errno;
use gantry_sys::path::{Resolve, proc_path};
use nix::fcntl::OFlag;

use crate::error::Context;
use crate::lock::check_cancel;
use crate::node::{Kind, Node};
use crate::pack::on_large_stack;
use crate::reader::Reader;
use crate::store::Store;
use crate::{Comparison, Error, Result, Snapshot, metadata, restore, scan, snapshot};

const BLOCK_BYTES: u64 = 1 << 20;

pub fn run(
    store: &Store,
    snapshot: &Snapshot,
    [restored, volume]: [BorrowedFd<'_>; 2],
    cancel: &AtomicBool,
) -> Result<Comparison> {
    let flush = snapshot::load(store, snapshot)?.gantry_flush;
    restore::with_reader(store, snapshot, &std::env::temp_dir(), cancel, |reader, node| {
        let mut compare = Compare {
            reader,
            restored: scan::reopen(restored)?,
            volume: scan::reopen(volume)?,
            flush: flush.filter(|flush| flush.applies_to(volume)),
            cancel,
            result: Comparison::default(),
        };
        on_large_stack(|| compare.entry(&node, Path::new(".")))?;
        Ok(compare.result)
    })
}

struct Compare<'a> {
    reader: Reader<'a>,
    restored: File,
    volume: File,
    flush: Option<Flush>,
    cancel: &'a AtomicBool,
    result: Comparison,
}

impl Compare<'_> {
    fn entry(&mut self, node: &Node, path: &Path) -> Result<()> {
        check_cancel(self.cancel)?;
        self.compare(node, path)?;
        if node.kind == Kind::Dir {
            let mut listing = self.reader.tree(node.subtree()?)?;
            while let Some(child) = listing.next::<Node>()? {
                self.entry(&child, &scan::join(path, &child.file_name()?)?)?;
            }
        }
        Ok(())
    }

    /// Compares the metadata of one entry, and the content of a file or the names in a directory.
    fn compare(&mut self, node: &Node, path: &Path) -> Result<()> {
        let differs = |what| Error::Differs {
            path: path.into(),
            what,
        };
        let copy = open(&self.restored, path)?.ok_or_else(|| differs("existence"))?;
        let status = copy.metadata().context("read the status of", path)?;
        if !has_same_metadata(node, &metadata::read(&copy, &status, path)?) {
            return Err(differs("metadata"));
        }
        let original = open(&self.volume, path)?;
        let is_identical = match (node.kind, &original) {
            (Kind::File, Some(original)) => self.has_same_content(&copy, original, path)?,
            (Kind::Dir, Some(original)) => {
                gantry_sys::tree::names(&copy).ok() == gantry_sys::tree::names(original).ok()
            }
            (Kind::File | Kind::Dir, None) => false,
            (Kind::Symlink | Kind::Dev | Kind::Chardev | Kind::Fifo | Kind::Socket, _) => true,
        };
        if !is_identical && original.is_some_and(|original| self.is_unchanged(node, &original, path)) {
            return Err(differs("content"));
        }
        if node.kind == Kind::File {
            self.result.identical_files += u64::from(is_identical);
            self.result.changed_files += u64::from(!is_identical);
        }
        Ok(())
    }

    fn has_same_content(&self, copy: &File, original: &File, path: &Path) -> Result<bool> {
        let size = |entry: &File| entry.metadata().map(|status| status.is_file().then_some(status.len()));
        let [copied_bytes, original_bytes] =
            [copy, original].map(|entry| size(entry).context("read the status of", path));
        if copied_bytes? != original_bytes? {
            return Ok(false);
        }
        let [copy, original] = [copy, original].map(|entry| File::open(proc_path(entry)).context("open", path));
        let copy = copy?;
        let original = original?;
        loop {
            check_cancel(self.cancel)?;
            let block = next_block(&copy).context("read", path)?;
            if block != next_block(&original).context("read", path)? {
                return Ok(false);
            }
            if block.is_empty() {
                return Ok(true);
            }
        }
    }

    /// Returns whether the entry is provably as the snapshot found it. It must be called after the entry was read.
    fn is_unchanged(&self, node: &Node, original: &File, path: &Path) -> bool {
        let (Some(flush), Ok(status)) = (&self.flush, original.metadata()) else {
            return false;
        };
        metadata::read(original, &status, path).is_ok_and(|current| current.is_unchanged_since(node, flush))
    }
}

/// Returns `None` if the entry does not exist.
fn open(root: &File, path: &Path) -> Result<Option<File>> {
    match Resolve::NoSymlinks.open(root, path, OFlag::O_PATH | OFlag::O_NOFOLLOW) {
        Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP | Errno::EXDEV) => Ok(None),
        result => result.map(|entry| Some(entry.into())).context("open", path),
    }
}

fn next_block(file: &File) -> io::Result<Vec<u8>> {
    let mut block = Vec::new();
    file.take(BLOCK_BYTES).read_to_end(&mut block).map(|_| block)
}

/// Compares what a restore sets.
fn has_same_metadata(saved: &Node, copy: &Node) -> bool {
    let [saved, copy] = [saved, copy].map(|node| {
        let numbers = (node.kind, node.mode, node.uid, node.gid, node.size, node.device);
        (numbers, &node.mtime, &node.linktarget, &node.extended_attributes)
    });
    saved == copy
}
