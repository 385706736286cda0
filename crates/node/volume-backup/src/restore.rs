//! Restores a snapshot, whose content is not trusted.
//!
//! **Invariant:** every entry is newly created under a validated name, in a directory that was looked up from the root
//! without following a symlink. Nothing that existed is modified, except the root's metadata.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::BorrowedFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use gantry_sys::path::{Resolve, proc_path};
use nix::fcntl::OFlag;
use rustix::fs::{self, AtFlags, CWD, FileType, Mode, OFlags};

use crate::error::Context;
use crate::id::Id;
use crate::index::{BlobType, Index};
use crate::lock::{Lock, check_cancel};
use crate::node::{Kind, Node};
use crate::pack::on_large_stack;
use crate::reader::Reader;
use crate::store::Store;
use crate::{Error, Result, Snapshot, metadata, scan, snapshot};

/// Aligned blocks of this size that contain only zeros become holes.
const BLOCK_BYTES: usize = 4096;

pub fn volume(store: &Store, snapshot: &Snapshot, into: BorrowedFd<'_>, cancel: &AtomicBool) -> Result<()> {
    let root = scan::reopen(into)?;
    let path = Path::new(".");
    if !gantry_sys::tree::names(&root).context("list", path)?.is_empty() {
        let target = std::fs::read_link(proc_path(&root)).unwrap_or_default();
        return Err(io::ErrorKind::DirectoryNotEmpty).context("restore into", target);
    }
    with_reader(store, snapshot, &proc_path(&root), cancel, |reader, node| {
        if node.kind != Kind::Dir {
            return Err(wrong_content(snapshot, "a directory"));
        }
        let mut restore = Restore {
            reader,
            root: &root,
            cancel,
            links: HashMap::new(),
            zeros: None,
        };
        on_large_stack(|| restore.directory(&node, path))?;
        metadata::apply(&node, &root, path)?;
        fs::syncfs(&root).context("sync", path)
    })
}

pub fn file(store: &Store, snapshot: &Snapshot, output: &mut dyn Write) -> Result<()> {
    with_reader(
        store,
        snapshot,
        &std::env::temp_dir(),
        &AtomicBool::new(false),
        |mut reader, mut node| {
            if node.kind == Kind::Dir {
                let mut listing = reader.tree(node.subtree()?)?;
                if let (Some(only), None) = (listing.next()?, listing.next::<Node>()?) {
                    node = only;
                }
            }
            if node.kind != Kind::File {
                return Err(wrong_content(snapshot, "exactly one file"));
            }
            for id in node.content.iter().flatten() {
                output
                    .write_all(&reader.blob(BlobType::Data, *id)?)
                    .context("write", &node.name)?;
            }
            output.flush().context("write", &node.name)
        },
    )
}

/// Calls `work` with the entry at the path of the series.
pub fn with_reader<T>(
    store: &Store,
    snapshot: &Snapshot,
    scratch: &Path,
    cancel: &AtomicBool,
    work: impl FnOnce(Reader<'_>, Node) -> Result<T>,
) -> Result<T> {
    while_reading(store, crate::INTERACTIVE_LOCK_WAIT, cancel, || {
        let mut node = Node {
            subtree: Some(snapshot::load(store, snapshot)?.tree),
            ..Node::default()
        };
        let mut reader = Reader::new(store, Index::load(store, scratch)?);
        for name in snapshot.series.split('/') {
            let child = snapshot::child(&mut reader, node.subtree()?, name)?;
            node = child.ok_or_else(|| wrong_content(snapshot, "the path of its series"))?;
        }
        work(reader, node)
    })
}

/// Runs `run` under a shared lock. A repository that is read-only or full is read without one: concurrent pruning can
/// then fail the operation, but not falsify it. An exclusive lock is passed after `wait`, because it may be that of the
/// lost machine whose volume is being restored.
pub fn while_reading<T>(
    store: &Store,
    wait: Duration,
    cancel: &AtomicBool,
    run: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let (lock, conflict) = match Lock::shared(store, wait, cancel) {
        Err(conflict @ Error::Locked { .. }) => (Lock::shared_despite_conflict(store), Some(conflict)),
        lock => (lock, None),
    };
    let result = match lock {
        Ok(lock) => lock.hold(|lock| {
            let result = run();
            if matches!(result, Err(Error::Damaged { .. })) {
                lock.verify()?;
            }
            result
        }),
        Err(Error::Denied { .. } | Error::Io { .. } | Error::Request { .. } | Error::Damaged { .. }) => run(),
        Err(error) => Err(error),
    };
    match (result, conflict) {
        // A file that pruning has just replaced is no damage.
        (Err(Error::Damaged { .. }), Some(conflict)) => Err(conflict),
        (result, _) => result,
    }
}

fn wrong_content(snapshot: &Snapshot, expected: &'static str) -> Error {
    Error::WrongContent {
        id: snapshot.id.clone(),
        expected,
    }
}

struct Restore<'a> {
    reader: Reader<'a>,
    root: &'a File,
    cancel: &'a AtomicBool,
    /// For each device and inode with links that are still to come: the first path, and their number.
    links: HashMap<(u64, u64), (PathBuf, u64)>,
    /// The ID and the length of the last blob that had only zeros.
    zeros: Option<(Id, u64)>,
}

impl Restore<'_> {
    fn directory(&mut self, node: &Node, path: &Path) -> Result<()> {
        let mut listing = self.reader.tree(node.subtree()?)?;
        while let Some(child) = listing.next::<Node>()? {
            check_cancel(self.cancel)?;
            let name = child.file_name()?;
            let parent = self.open(path)?;
            let path = scan::join(path, &name)?;
            if let Some(first) = self.earlier_link(&child, &path) {
                let first = self.open(&first)?;
                fs::linkat(CWD, proc_path(&first), &parent, &name, AtFlags::SYMLINK_FOLLOW).context("link", &path)?;
                continue;
            }
            self.create(&child, parent, &name, &path)?;
            metadata::apply(&child, &self.open(&path)?, &path)?;
        }
        Ok(())
    }

    fn open(&self, path: &Path) -> Result<File> {
        Resolve::NoSymlinks
            .open(self.root, path, OFlag::O_PATH | OFlag::O_NOFOLLOW)
            .map(File::from)
            .context("open", path)
    }

    fn earlier_link(&mut self, node: &Node, path: &Path) -> Option<PathBuf> {
        if node.kind == Kind::Dir || node.links < 2 {
            return None;
        }
        let inode = (node.device_id, node.inode);
        let Some((first, remaining)) = self.links.remove(&inode) else {
            self.links.insert(inode, (path.into(), node.links - 1));
            return None;
        };
        if remaining > 1 {
            self.links.insert(inode, (first.clone(), remaining - 1));
        }
        Some(first)
    }

    /// Creates an entry with its content.
    fn create(&mut self, node: &Node, parent: File, name: &OsStr, path: &Path) -> Result<()> {
        let kind = match node.kind {
            Kind::Dir => {
                // `parent` is closed here, so a deep tree does not exhaust the descriptors.
                fs::mkdirat(parent, name, Mode::RWXU).context("create", path)?;
                return self.directory(node, path);
            }
            Kind::File => {
                let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
                let file = fs::openat(parent, name, flags, Mode::RUSR | Mode::WUSR).context("create", path)?;
                return self.content(node, &file.into(), path);
            }
            Kind::Symlink => {
                let raw = node
                    .linktarget_raw
                    .as_ref()
                    .map(|raw| metadata::decode(node, raw))
                    .transpose()?;
                let target = raw.unwrap_or_else(|| node.linktarget.clone().unwrap_or_default().into_bytes());
                return fs::symlinkat(target, parent, name).context("create", path);
            }
            Kind::Dev => FileType::BlockDevice,
            Kind::Chardev => FileType::CharacterDevice,
            Kind::Fifo => FileType::Fifo,
            Kind::Socket => FileType::Socket,
        };
        let device =
            u32::try_from(node.device.unwrap_or(0)).map_err(|_| node.damaged("its device number is invalid"))?;
        fs::mknodat(parent, name, kind, Mode::empty(), device.into()).context("create", path)
    }

    fn content(&mut self, node: &Node, file: &File, path: &Path) -> Result<()> {
        let mut offset = 0;
        for &id in node.content.iter().flatten() {
            check_cancel(self.cancel)?;
            if let Some((_, length)) = self.zeros.filter(|(zeros, _)| *zeros == id) {
                offset += length;
                continue;
            }
            let blob = self.reader.blob(BlobType::Data, id)?;
            if !write_sparse(file, &blob, offset).context("write", path)? {
                self.zeros = Some((id, blob.len() as u64));
            }
            offset += blob.len() as u64;
        }
        if offset != node.size {
            return Err(node.damaged("its content does not have its size"));
        }
        file.set_len(offset).context("write", path)
    }
}

/// Writes the parts of `data` whose blocks have other bytes than zeros. Returns whether there were any.
fn write_sparse(file: &File, data: &[u8], offset: u64) -> io::Result<bool> {
    let mut unwritten = 0;
    let mut position = 0;
    let mut any = false;
    while position < data.len() {
        let end = data
            .len()
            .min(position + BLOCK_BYTES - (offset as usize + position) % BLOCK_BYTES);
        if data[position..end] == [0; BLOCK_BYTES][..end - position] {
            file.write_all_at(&data[unwritten..position], offset + unwritten as u64)?;
            unwritten = end;
        } else {
            any = true;
        }
        position = end;
    }
    file.write_all_at(&data[unwritten..], offset + unwritten as u64)?;
    Ok(any)
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;

    use super::*;
    use crate::content::Archiver;
    use crate::listing::ListingBuilder;
    use crate::pack::Writer;
    use crate::snapshot::{SnapshotFile, Summary};
    use crate::store::tests::temporary;

    fn node(name: &str, kind: Kind) -> Node {
        let uid = nix::unistd::getuid().as_raw();
        let gid = nix::unistd::getgid().as_raw();
        Node {
            name: name.into(),
            uid,
            gid,
            linktarget: Some("../outside".into()),
            ..Node::synthetic("", kind, crate::now())
        }
    }

    /// Restores a directory with `entries`, in which every directory contains a file, and checks the confinement.
    fn restore(entries: &[Node]) -> Result<()> {
        let (top, store) = temporary();
        let cancel = AtomicBool::new(false);
        let lock = Lock::exclusive(&store)?;
        let writer = Writer::new(&store, &lock);
        let mut archiver = Archiver::new(&store, top.path(), &cancel)?;
        let tree = writer.run(None, |queue| {
            let mut inner = ListingBuilder::new();
            let mut outer = ListingBuilder::new();
            inner.push(&node("file", Kind::File), top.path())?;
            let subtree = Some(archiver.tree(queue, inner)?);
            entries.iter().try_for_each(|entry| {
                outer.push(
                    &Node {
                        subtree,
                        ..entry.clone()
                    },
                    top.path(),
                )
            })?;
            let subtree = Some(archiver.tree(queue, outer)?);
            archiver.root(
                queue,
                "series",
                Node {
                    subtree,
                    ..node("", Kind::Dir)
                },
            )
        })?;
        let summary = Summary::default().finished(crate::now(), writer.finish()?);
        let snapshot = SnapshotFile::new("series", crate::now(), tree, summary).save(&store, &lock)?;
        drop(lock);
        let [into, outside] = ["into", "outside"].map(|name| top.path().join(name));
        [&into, &outside]
            .map(std::fs::create_dir)
            .into_iter()
            .for_each(io::Result::unwrap);
        let result = volume(&store, &snapshot, File::open(into).unwrap().as_fd(), &cancel);
        assert!(!top.path().join("file").exists() && outside.read_dir().unwrap().next().is_none());
        result
    }

    #[test]
    fn names_that_leave_their_directory_are_rejected() {
        restore(&[node("a", Kind::Dir), node("b", Kind::Symlink)]).unwrap();
        for name in [
            "..",
            ".",
            "",
            "../outside/a",
            "/",
            "\\x2e\\x2e",
            "a\\x00",
            "\\",
            "\\é",
            "\\ud800",
        ] {
            assert!(
                matches!(restore(&[node(name, Kind::Dir)]), Err(Error::Damaged { .. })),
                "{name}"
            );
        }
    }

    #[test]
    fn a_symlink_is_not_reused_for_another_entry() {
        let linked = |name, kind| Node {
            links: 2,
            inode: 1,
            ..node(name, kind)
        };
        for kind in [Kind::Dir, Kind::File] {
            restore(&[node("a", Kind::Symlink), node("a", kind)]).unwrap_err();
            restore(&[node("a", Kind::Symlink), node("a/file", kind)]).unwrap_err();
            restore(&[linked("a", Kind::Symlink), linked("b", Kind::File), node("b", kind)]).unwrap_err();
        }
    }

    #[test]
    fn missing_content_is_an_error() {
        restore(&[Node {
            size: 1,
            ..node("a", Kind::File)
        }])
        .unwrap_err();
        restore(&[Node {
            content: Some(vec![Id::of(b"")]),
            ..node("a", Kind::File)
        }])
        .unwrap_err();
    }
}
