//! One pass over a volume. It queues new file content, and writes the directories to a local spool as *drafts*.
//!
//! **Invariant:** every lookup starts at the root and follows no symlink, and only regular files are opened for reading.
//! **Invariant:** a pass whose base is a draft does not access the repository.

use std::ffi::OsStr;
use std::fs::{File, Metadata};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use gantry_archive::unchanged::Flush;
use gantry_sys::Errno;
use gantry_sys::path::{Resolve, proc_path};
use gantry_sys::tree::PATH_BYTES_MAX;
use nix::fcntl::OFlag;
use rustix::fs::ioctl_ficlone;
use serde::{Deserialize, Serialize};

use crate::content::Archiver;
use crate::error::Context;
use crate::fingerprint::KnownChunk;
use crate::index::BlobType;
use crate::listing::{Listing, ListingBuilder};
use crate::lock::check_cancel;
use crate::node::{Kind, Node};
use crate::pack::Queue;
use crate::spool::{Extent, Spool};
use crate::{Error, Result, metadata};

/// Smaller files are read instead of cloned, which takes about as long.
const CLONE_BYTES_MIN: u64 = 64 << 10;

/// How many chunks a pass remembers for the next: about 48 GiB of files, in 13 MiB of drafts.
const KNOWN_CHUNKS_MAX: usize = 1 << 16;

/// An entry as a pass or a snapshot found it. A file without content has not been read, or changed while it was read.
#[derive(Serialize, Deserialize)]
pub struct Draft {
    pub node: Node,
    /// The drafts of a directory's entries.
    pub entries: Option<Extent>,
    /// The name of the clone that has a file's content.
    pub clone: Option<u64>,
    /// What was last read of a large file, even if it changed meanwhile.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub known: Vec<KnownChunk>,
}

impl From<Node> for Draft {
    fn from(node: Node) -> Self {
        Self {
            node,
            entries: None,
            clone: None,
            known: Vec::new(),
        }
    }
}

/// What a pass does with a large file that may have changed.
#[derive(Clone, Copy)]
pub enum LargeFiles<'a> {
    Read,
    /// Leaves it to the next pass.
    Skip,
    /// Clones it into this directory, or reads it if that fails.
    Clone(&'a Path),
}

pub struct Scan<'a, 'b> {
    pub archiver: &'a mut Archiver<'b>,
    pub queue: &'a Queue,
    pub root: &'a File,
    pub drafts: &'a Spool,
    pub large_files: LargeFiles<'a>,
    /// The flush before the base was read.
    pub base_flush: Option<&'a Flush>,
    pub clones: u64,
    pub known_chunks: usize,
    /// An entry that disappeared or changed while it was read.
    pub changed: Option<PathBuf>,
}

impl Scan<'_, '_> {
    /// Returns the draft for `path`, or `None` if it has disappeared. `base` is its state in the previous pass or snapshot.
    pub fn entry(&mut self, path: &Path, mut base: Option<Draft>) -> Result<Option<Draft>> {
        check_cancel(self.archiver.cancel)?;
        let entry = match Resolve::NoSymlinks.open(self.root, path, OFlag::O_PATH | OFlag::O_NOFOLLOW) {
            // The last error is for a directory that is moved out of the volume during the lookup.
            Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP | Errno::EXDEV) => {
                self.changed = Some(path.into());
                return Ok(None);
            }
            result => File::from(result.context("open", path)?),
        };
        let status = entry.metadata().context("read the status of", path)?;
        let mut draft = Draft::from(metadata::read(&entry, &status, path)?);
        draft.known = base
            .as_mut()
            .map(|base| std::mem::take(&mut base.known))
            .unwrap_or_default();
        match draft.node.kind {
            Kind::Dir => draft.entries = Some(self.directory(entry, path, base)?),
            Kind::File if self.is_unchanged(base.as_ref(), &draft.node)? => {
                draft.node.content = base.and_then(|base| base.node.content);
            }
            Kind::File => {
                if let Some(content) = base
                    .and_then(|base| base.node.content)
                    .filter(|_| draft.known.is_empty())
                {
                    draft.known = self.archiver.stored_chunks(&content)?;
                }
                self.file(&entry, &status, path, &mut draft)?;
            }
            Kind::Symlink | Kind::Dev | Kind::Chardev | Kind::Fifo | Kind::Socket => {}
        }
        Ok(Some(draft))
    }

    fn directory(&mut self, entry: File, path: &Path, base: Option<Draft>) -> Result<Extent> {
        let names = match gantry_sys::tree::names(entry) {
            Err(Errno::ENOENT) => {
                self.changed = Some(path.into());
                Vec::new()
            }
            result => result.context("list", path)?,
        };
        let mut base = self.base(base)?;
        let mut listing = ListingBuilder::new();
        for name in names {
            if let Some(draft) = self.entry(&join(path, &name)?, base.take(&name)?)? {
                listing.push(&draft, path)?;
            }
        }
        self.drafts.append(&listing.finish())
    }

    fn base(&mut self, directory: Option<Draft>) -> Result<Base> {
        let reader = &mut self.archiver.reader;
        let directory = directory.filter(|_| self.base_flush.is_some());
        let (listing, is_draft) = match directory.map(|draft| (draft.entries, draft.node.subtree)) {
            Some((Some(extent), _)) => (Some(read_drafts(self.drafts, extent)?), true),
            Some((_, Some(id))) if reader.index.contains(BlobType::Tree, id)? => (Some(reader.tree(id)?), false),
            Some(_) | None => (None, false),
        };
        let mut base = Base {
            listing,
            is_draft,
            next: None,
        };
        base.advance()?;
        Ok(base)
    }

    fn is_unchanged(&self, base: Option<&Draft>, node: &Node) -> Result<bool> {
        let base = base
            .zip(self.base_flush)
            .filter(|(base, flush)| node.is_unchanged_since(&base.node, flush));
        let Some(chunks) = base.and_then(|(base, _)| base.node.content.as_ref()) else {
            return Ok(false);
        };
        let index = &self.archiver.reader.index;
        chunks
            .iter()
            .try_fold(true, |all, id| Ok(all && index.contains(BlobType::Data, *id)?))
    }

    fn file(&mut self, entry: &File, status: &Metadata, path: &Path, draft: &mut Draft) -> Result<()> {
        let policy = if status.len() < CLONE_BYTES_MIN {
            LargeFiles::Read
        } else {
            self.large_files
        };
        let open = |flags: OFlag| {
            File::options()
                .read(true)
                .custom_flags(flags.bits())
                .open(proc_path(entry))
        };
        let file = open(OFlag::O_NOATIME)
            .or_else(|_| open(OFlag::empty()))
            .context("open", path)?;
        let bytes = match policy {
            LargeFiles::Skip => return Ok(()),
            LargeFiles::Clone(directory) if clone(&file, &directory.join(self.clones.to_string())) => {
                draft.clone = Some(self.clones);
                self.clones += 1;
                status.len()
            }
            LargeFiles::Clone(_) | LargeFiles::Read => {
                let known = std::mem::take(&mut draft.known);
                let content = self.archiver.file(self.queue, (&file, status.len()), known, path)?;
                if (2..=KNOWN_CHUNKS_MAX - self.known_chunks).contains(&content.known.len()) {
                    self.known_chunks += content.known.len();
                    draft.known = content.known;
                }
                draft.node.content = Some(content.chunks);
                content.bytes
            }
        };
        let version = |status: &Metadata| (status.len(), status.ctime(), status.ctime_nsec());
        if bytes != status.len() || version(&file.metadata().context("read the status of", path)?) != version(status) {
            draft.node.content = None;
            self.changed = Some(path.into());
        }
        Ok(())
    }
}

/// The entries of a directory in the base, in the order of their names.
struct Base {
    listing: Option<Listing>,
    is_draft: bool,
    next: Option<Draft>,
}

impl Base {
    /// Skips the entries before `name`, and returns the one with that name.
    fn take(&mut self, name: &OsStr) -> Result<Option<Draft>> {
        while let Some(next) = &self.next {
            match next.node.file_name()?.as_os_str().cmp(name) {
                std::cmp::Ordering::Less => drop(self.advance()?),
                std::cmp::Ordering::Equal => return self.advance(),
                std::cmp::Ordering::Greater => break,
            }
        }
        Ok(None)
    }

    fn advance(&mut self) -> Result<Option<Draft>> {
        let next = match &mut self.listing {
            Some(listing) if self.is_draft => listing.next()?,
            Some(listing) => listing.next::<Node>()?.map(Draft::from),
            None => None,
        };
        Ok(std::mem::replace(&mut self.next, next))
    }
}

pub fn read_drafts(drafts: &Spool, extent: Extent) -> Result<Listing> {
    Listing::new(drafts.read(extent)?, "a temporary file".into())
}

/// Returns whether `target` now shares the content of `source`.
pub fn clone(source: &File, target: &Path) -> bool {
    File::create(target).is_ok_and(|target| ioctl_ficlone(target, source).is_ok())
}

/// Returns the path of `name` in `directory`, if system calls accept a path of that length.
pub fn join(directory: &Path, name: &OsStr) -> Result<PathBuf> {
    let path = directory.join(name);
    if path.as_os_str().len() <= PATH_BYTES_MAX {
        return Ok(path);
    }
    let start: PathBuf = path.components().take(4).collect();
    Err(Error::unsupported(&start, "a path below it is longer than 4,095 bytes"))
}

/// Opens a directory for reading, from a descriptor of any kind.
pub fn reopen(directory: impl std::os::fd::AsFd) -> Result<File> {
    gantry_sys::tree::open_directory(directory, ".")
        .map(File::from)
        .context("open", ".")
}
