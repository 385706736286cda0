//! The steps of a backup: live passes, a last pass while the writers are frozen, the upload, and the snapshot file.
//!
//! Where the file system can clone files, live passes skip large changed files, and the last pass clones them, to be
//! read after the thaw. Elsewhere the last pass reads what has changed since the live pass, into a local spool.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use gantry_archive::unchanged::{Flush, SETTLE_TIME};
use gantry_env::{Env, System};
use jiff::Timestamp;
use tempfile::TempDir;

use crate::content::{Archiver, Content};
use crate::error::Context;
use crate::index::BlobType;
use crate::listing::ListingBuilder;
use crate::location::is_file_name;
use crate::lock::{Lock, check_cancel};
use crate::node::{Kind, Node};
use crate::pack::{Queue, Writer};
use crate::scan::{self, Draft, LargeFiles, Scan};
use crate::snapshot::{self, SnapshotFile, Summary};
use crate::spool::Spool;
use crate::store::Store;
use crate::{BackupRequest, Error, Freeze, Result, Snapshot};

/// A live pass that takes longer than this is repeated, so that less has changed when the writers are frozen.
const LIVE_PASS_MS_MAX: u64 = 10_000;
const LIVE_PASSES_MAX: usize = 3;

/// With less free space, clones are not attempted: if they failed, the last pass would have to read all large files.
const CLONE_FREE_BYTES_MIN: u64 = 16 << 20;

pub fn volume(store: &Store, request: &BackupRequest<'_>, writers: &mut dyn Freeze) -> Result<Snapshot> {
    snapshot::check_series(request.series)?;
    Lock::shared(store, request.lock_wait, request.cancel)?.hold(|lock| {
        let parent = snapshot::list(store, Some(request.series))?.pop().map(|(_, file)| file);
        let sequence = snapshot::next_sequence(parent.as_ref());
        let mut backup = Backup::new(store, lock, request)?;
        if let Some(parent) = parent {
            backup.start_from(parent)?;
        }
        backup.capture(writers)?;
        let mut file = backup.commit()?;
        file.gantry_sequence = sequence;
        check_cancel(request.cancel)?;
        file.save(store, lock)
    })
}

pub fn file(store: &Store, series: &str, name: &str, input: &mut dyn Read, lock_wait: Duration) -> Result<Snapshot> {
    snapshot::check_series(series)?;
    if !is_file_name(name.as_bytes()) {
        return Err(Error::Invalid {
            what: "file name",
            value: name.into(),
            expected: "one component of a path",
        });
    }
    let cancel = AtomicBool::new(false);
    Lock::shared(store, lock_wait, &cancel)?.hold(|lock| {
        let time = crate::now();
        let writer = Writer::new(store, lock);
        let mut content = Content::default();
        let mut archiver = Archiver::new(store, &std::env::temp_dir(), &cancel)?;
        let tree = writer.run_here(None, |queue| {
            archiver.stream(queue, input, name.as_ref(), &mut content)?;
            let node = Node {
                size: content.bytes,
                content: Some(std::mem::take(&mut content.chunks)),
                ..Node::synthetic(name, Kind::File, time)
            };
            archiver.root(queue, &format!("{series}/{name}"), node)
        })?;
        let summary = Summary {
            total_files_processed: 1,
            total_bytes_processed: content.bytes,
            ..Summary::default()
        };
        let latest = snapshot::list(store, Some(series))?.pop().map(|(_, file)| file);
        let mut file = SnapshotFile::new(series, time, tree, summary.finished(time, writer.finish()?));
        file.gantry_sequence = snapshot::next_sequence(latest.as_ref());
        file.save(store, lock)
    })
}

struct Backup<'a> {
    request: &'a BackupRequest<'a>,
    archiver: Archiver<'a>,
    writer: Writer<'a>,
    root: File,
    drafts: Spool,
    /// `None` if files cannot be cloned.
    clones: Option<TempDir>,
    /// The root in the parent snapshot, then in the latest pass.
    latest: Option<Draft>,
    /// The flush before `latest` was read.
    flush: Option<Flush>,
    /// When the latest pass started.
    time: Timestamp,
}

impl<'a> Backup<'a> {
    fn new(store: &'a Store, lock: &'a Lock<'a>, request: &'a BackupRequest<'a>) -> Result<Self> {
        let root = scan::reopen(request.root)?;
        Ok(Self {
            request,
            archiver: Archiver::new(store, request.scratch, request.cancel)?,
            writer: Writer::new(store, lock),
            drafts: Spool::new(request.scratch)?,
            clones: clone_directory(request.scratch, &root),
            root,
            latest: None,
            flush: None,
            time: crate::now(),
        })
    }

    /// Uses a snapshot as the base of the first pass, unless it proves nothing or has lost its trees.
    fn start_from(&mut self, parent: SnapshotFile) -> Result<()> {
        self.flush = parent.gantry_flush.filter(|flush| flush.applies_to(&self.root));
        let reader = &mut self.archiver.reader;
        let mut tree = Some(parent.tree);
        for name in self.request.series.split('/') {
            let node = match tree {
                Some(id) if self.flush.is_some() && reader.index.contains(BlobType::Tree, id)? => {
                    snapshot::child(reader, id, name)?
                }
                Some(_) | None => None,
            };
            tree = node.as_ref().and_then(|node| node.subtree);
            self.latest = node.map(Draft::from);
        }
        Ok(())
    }

    /// Makes `latest` a state that the volume had at one moment.
    fn capture(&mut self, writers: &mut dyn Freeze) -> Result<()> {
        let unchanged = |changed: Option<PathBuf>| changed.map_or(Ok(()), |path| Err(Error::Changed { path }));
        let clones = self.clones.as_ref().map(|directory| directory.path().to_owned());
        if writers.has_writers() {
            self.live_passes(if clones.is_some() {
                LargeFiles::Skip
            } else {
                LargeFiles::Read
            })?;
        } else {
            let changed = self.live_pass(LargeFiles::Read)?;
            if !writers.has_writers() {
                return unchanged(changed);
            }
        }
        let spool = Spool::new(self.request.scratch)?;
        let large_files = clones.as_deref().map_or(LargeFiles::Read, LargeFiles::Clone);
        unchanged(while_frozen(writers, || self.pass(large_files, Some(&spool)))?)?;
        self.writer.upload_spooled(spool, || check_cancel(self.request.cancel))
    }

    fn live_passes(&mut self, large_files: LargeFiles<'_>) -> Result<()> {
        for _ in 0..LIVE_PASSES_MAX {
            let start = System.monotonic().0;
            self.live_pass(large_files)?;
            if self.flush.is_none() || System.monotonic().0 - start <= LIVE_PASS_MS_MAX {
                break;
            }
        }
        Ok(())
    }

    fn live_pass(&mut self, large_files: LargeFiles<'_>) -> Result<Option<PathBuf>> {
        let now = Duration::from_millis(System.now().0);
        let flush = Flush::perform(&self.root, now.saturating_sub(SETTLE_TIME));
        let changed = self.pass(large_files, None)?;
        self.flush = flush;
        Ok(changed)
    }

    /// Replaces `latest`. Returns an entry that changed during the pass, if there is one.
    fn pass(&mut self, large_files: LargeFiles<'_>, spool: Option<&Spool>) -> Result<Option<PathBuf>> {
        self.time = crate::now();
        self.writer.run(spool, |queue| {
            let mut scan = Scan {
                archiver: &mut self.archiver,
                queue,
                root: &self.root,
                drafts: &self.drafts,
                large_files,
                base_flush: self.flush.as_ref(),
                clones: 0,
                known_chunks: 0,
                changed: None,
            };
            self.latest = scan.entry(".".as_ref(), self.latest.take())?;
            Ok(scan.changed)
        })
    }

    /// Stores everything that the snapshot refers to.
    fn commit(mut self) -> Result<SnapshotFile> {
        let root = self.latest.ok_or(Error::Changed { path: ".".into() })?;
        let (tree, summary) = self.writer.run(None, |queue| {
            let clones = self.clones.as_ref().map_or(self.request.scratch, TempDir::path);
            let mut commit = Commit {
                archiver: &mut self.archiver,
                queue,
                drafts: &self.drafts,
                clones,
                summary: Summary::default(),
            };
            let node = commit.entry(root, ".".as_ref())?;
            Ok((commit.archiver.root(queue, self.request.series, node)?, commit.summary))
        })?;
        let summary = summary.finished(self.time, self.writer.finish()?);
        let mut file = SnapshotFile::new(self.request.series, self.time, tree, summary);
        file.tags = Some(self.request.tags.to_vec());
        file.gantry_flush = self.flush;
        Ok(file)
    }
}

/// Creates a directory for clones of the files in `root`, if the file system supports them and has room for them.
fn clone_directory(scratch: &Path, root: &File) -> Option<TempDir> {
    let status = rustix::fs::statvfs(scratch).ok()?;
    let has_room = status.f_bavail.saturating_mul(status.f_frsize) >= CLONE_FREE_BYTES_MIN;
    let directory = TempDir::new_in(scratch).ok().filter(|_| has_room)?;
    let probe = tempfile::tempfile_in(directory.path()).ok()?;
    // No clone crosses file systems, and before Linux 5.18 none crosses mounts. The kernel checks that before the type of the source.
    let is_reachable = rustix::fs::ioctl_ficlone(&probe, root) != Err(rustix::io::Errno::XDEV);
    (is_reachable && scan::clone(&probe, &directory.path().join("probe"))).then_some(directory)
}

/// Runs `work` between a freeze and a thaw. The writers are also thawed after a panic.
fn while_frozen<T>(writers: &mut dyn Freeze, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let frozen = writers.freeze().map_err(Error::Freeze);
    let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| frozen.and_then(|()| work())));
    let thawed = writers.thaw().map_err(Error::Freeze);
    let value = result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
    thawed.map(|()| value)
}

/// Converts the drafts of the last pass to tree blobs.
struct Commit<'a, 'b> {
    archiver: &'a mut Archiver<'b>,
    queue: &'a Queue,
    drafts: &'a Spool,
    clones: &'a Path,
    summary: Summary,
}

impl Commit<'_, '_> {
    fn entry(
        &mut self,
        Draft {
            mut node,
            entries,
            clone,
            known,
        }: Draft,
        path: &Path,
    ) -> Result<Node> {
        check_cancel(self.archiver.cancel)?;
        if let Some(extent) = entries {
            let mut drafts = scan::read_drafts(self.drafts, extent)?;
            let mut listing = ListingBuilder::new();
            while let Some(draft) = drafts.next::<Draft>()? {
                let child = path.join(draft.node.file_name()?);
                listing.push(&self.entry(draft, &child)?, path)?;
            }
            node.subtree = Some(self.archiver.tree(self.queue, listing)?);
            return Ok(node);
        }
        if let Some(number) = clone {
            let clone = self.clones.join(number.to_string());
            let content = self.archiver.file(
                self.queue,
                (&File::open(&clone).context("open", &clone)?, node.size),
                known,
                path,
            )?;
            node.content = (content.bytes == node.size).then_some(content.chunks);
            std::fs::remove_file(&clone).context("delete", &clone)?;
        }
        if node.kind == Kind::File && node.content.is_none() {
            return Err(Error::Changed { path: path.into() });
        }
        self.summary.total_files_processed += 1;
        self.summary.total_bytes_processed = self.summary.total_bytes_processed.saturating_add(node.size);
        Ok(node)
    }
}
