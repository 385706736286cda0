//! Stores a file of a layer only once if another layer has the same content at the same path.
//!
//! Suppose that a layer with 10,000 files is rebuilt, and one of them changes. Each member of the new layer is compared with the file
//! of the old one while it is read. An equal file becomes a reflink. If the file system has none, it becomes a hard link, provided that
//! the metadata is equal too. The changed file gets the equal bytes at its start from the old one, and the rest from the archive.
//!
//! **Invariant:** files are compared byte for byte, so neither knowing a hash nor a damaged old file can put other content into a layer.
//!
//! **Invariant:** the inode of a linked file is never modified, because it belongs to another layer too.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use gantry_sys::path::Resolve;
use gantry_sys::tree::{Entry, file_type, walk};
use nix::sys::stat::{FileStat, SFlag, fstat, futimens};
use nix::sys::time::TimeSpec;
use rustix::fs::ioctl_ficlone;

use super::{COPY_BUFFER_BYTES, Extractor, Failure};
use crate::entry_at::{EntryAt, Metadata};
use crate::tarball::{Member, TarError, TarReader};
use crate::xattr::is_node_specific;

/// A smaller file takes at most two blocks, and is written faster than it is looked up.
const SHARED_BYTES_MIN: u64 = 8 << 10;

/// Bounds the paths that [`Extractor::stop_sharing`] keeps in memory.
const SHARED_PATH_BYTES_MAX: usize = 256;

/// Far below the 65,000 links that ext4 allows, so that another layer cannot use up those that this one's own hard links need.
const LINKS_MAX: u64 = 1000;

/// Cron, Postfix and logrotate refuse configuration files, queues and logs that have several links.
const NEVER_LINKED: [&str; 2] = ["etc", "var"];

/// The layers whose files may be shared.
#[derive(Debug, Default)]
pub(super) struct OtherLayers {
    roots: Vec<OwnedFd>,
    lacks_reflinks: bool,
    /// The inodes that have been linked. A second link would make one file out of two members.
    linked: BTreeSet<u64>,
    buffer: Vec<u8>,
}

/// A file of another layer with the path and size of a member.
pub(super) struct Candidate {
    file: File,
    place: EntryAt,
    inode: u64,
    may_link: bool,
}

impl OtherLayers {
    /// Returns the file that a member should be compared with. Errors count as no file, since sharing is optional.
    pub(super) fn find(&self, path: &Path, member: &Member, metadata: &Metadata) -> Option<Candidate> {
        if member.size < SHARED_BYTES_MIN || member.sparse.is_some() || path.as_os_str().len() > SHARED_PATH_BYTES_MAX {
            return None;
        }
        let mut roots = self.roots.iter();
        roots.find_map(|root| self.find_in(root, path, member.size, metadata))
    }

    /// Returns whether a file of this layer belongs to another layer too.
    pub(super) fn is_linked(&self, status: &FileStat) -> bool {
        file_type(status) == SFlag::S_IFREG && self.linked.contains(&status.st_ino)
    }

    fn find_in(&self, root: &OwnedFd, path: &Path, size: u64, metadata: &Metadata) -> Option<Candidate> {
        let file = File::from(Resolve::NoSymlinks.open_regular(root, path).ok()?);
        let status = file.metadata().ok().filter(|status| status.len() == size)?;
        let place = EntryAt::find(root, path, Resolve::NoSymlinks).ok()?;
        let may_link = !NEVER_LINKED.iter().any(|directory| path.starts_with(directory))
            && status.nlink() < LINKS_MAX
            && !self.linked.contains(&status.ino())
            && has_metadata(&place, &status, metadata);
        (may_link || !self.lacks_reflinks).then(|| Candidate {
            file,
            place,
            inode: status.ino(),
            may_link,
        })
    }
}

/// Files with extended attributes are too rare to be worth comparing, and count as different.
fn has_metadata(place: &EntryAt, status: &std::fs::Metadata, metadata: &Metadata) -> bool {
    let Ok(xattrs) = place.xattrs() else { return false };
    metadata.owner == Some((status.uid(), status.gid()))
        && metadata.mode == status.mode() & 0o7777
        && metadata.mtime == (status.mtime(), status.mtime_nsec())
        && metadata.xattrs.is_empty()
        && xattrs.iter().all(|(name, _)| is_node_specific(name.as_bytes()))
}

/// Returns whether a linked file, which has no extended attributes, already has this metadata.
pub(super) fn is_unchanged_by(status: &FileStat, metadata: &Metadata) -> bool {
    metadata.owner == Some((status.st_uid, status.st_gid))
        && metadata.mode == status.st_mode & 0o7777
        && metadata.mtime == (status.st_mtime, status.st_mtime_nsec)
        && metadata.xattrs.is_empty()
}

/// Replaces a name of a linked file with a link to `copy`, or else with a new copy.
fn replace_with_copy(entry: &Entry<'_>, copy: Option<&EntryAt>) -> io::Result<()> {
    let parent = fstat(entry.parent)?;
    let place = EntryAt::new(Rc::new(entry.parent.try_clone_to_owned()?), entry.name);
    let mut original = File::from(Resolve::NoSymlinks.open_regular(entry.parent, Path::new(entry.name))?);
    let metadata = Metadata {
        owner: Some((entry.status.st_uid, entry.status.st_gid)),
        mode: entry.status.st_mode & 0o7777,
        mtime: (entry.status.st_mtime, entry.status.st_mtime_nsec),
        xattrs: place.xattrs()?,
    };
    place.remove_file()?;
    if let Some(copy) = copy {
        place.create_hard_link(copy)?;
    } else {
        let mut file = place.create_file()?;
        io::copy(&mut original, &mut file)?;
        metadata.apply(&file)?;
    }
    // The directory may already have its final time.
    let mtime = TimeSpec::new(parent.st_mtime, parent.st_mtime_nsec);
    Ok(futimens(entry.parent, &mtime, &mtime)?)
}

/// The result of reading a member until it differs from a file.
struct Comparison {
    /// The bytes at the start that are equal.
    equal: u64,
    /// The bytes after those that have been read into the extractor's buffer.
    buffered: usize,
}

impl Extractor<'_> {
    /// Lets regular files share their storage with equal files of these directories, which must never be modified.
    pub fn share_with(&mut self, roots: Vec<OwnedFd>) {
        self.other_layers.roots = roots;
        self.other_layers.buffer = vec![0; COPY_BUFFER_BYTES];
    }

    /// Replaces the linked files with copies, which may be modified. Only a walk finds all names of a file, so all files are replaced
    /// and no more are linked: an archive could otherwise cause a walk for each member.
    pub(super) fn stop_sharing(&mut self) -> io::Result<()> {
        let other_layers = std::mem::take(&mut self.other_layers);
        let root = self.root;
        let mut copies: BTreeMap<u64, PathBuf> = BTreeMap::new();
        walk(root, |entry| -> io::Result<()> {
            if !other_layers.is_linked(entry.status) {
                return Ok(());
            }
            if let Some(path) = copies.get(&entry.status.st_ino) {
                return replace_with_copy(entry, Some(&EntryAt::find(root, path, Resolve::NoSymlinks)?));
            }
            copies.insert(entry.status.st_ino, entry.path.to_path_buf());
            replace_with_copy(entry, None)
        })
    }

    /// Extracts a regular file that may be equal to `candidate`.
    pub(super) fn shared_file<R: Read>(
        &mut self,
        place: &EntryAt,
        member: &Member,
        candidate: &Candidate,
        tar: &mut TarReader<R>,
    ) -> Result<(), Failure> {
        self.stats.bytes = self.stats.bytes.saturating_add(member.size);
        let Comparison { equal, buffered } = self.compare(&candidate.file, member.size, tar)?;
        let mut file = self.create(place, || place.create_file())?;
        if equal == member.size {
            if !self.other_layers.lacks_reflinks && ioctl_ficlone(&file, &candidate.file).is_ok() {
                return Ok(self.metadata(member).apply(&file)?);
            }
            self.other_layers.lacks_reflinks = true;
            place.remove_file()?;
            // Linking fails if the other layer has been deleted meanwhile, or the file has too many links.
            if candidate.may_link && place.create_hard_link(&candidate.place).is_ok() {
                self.other_layers.linked.insert(candidate.inode);
                return Ok(());
            }
            file = place.create_file()?;
        }
        if io::copy(&mut (&candidate.file).take(equal), &mut file)? != equal {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        file.write_all(&self.buffer[..buffered])?;
        self.copy(member.size - equal - buffered as u64, &mut file, tar)?;
        Ok(self.metadata(member).apply(&file)?)
    }

    fn compare<R: Read>(&mut self, file: &File, size: u64, tar: &mut TarReader<R>) -> Result<Comparison, Failure> {
        let mut equal = 0;
        while equal < size {
            let count = tar.read_body(&mut self.buffer).map_err(Failure::Tar)?;
            if count == 0 {
                return Err(Failure::Tar(TarError::Truncated { bytes: tar.position() }));
            }
            let stored = &mut self.other_layers.buffer[..count];
            if file.read_exact_at(stored, equal).is_err() || *stored != self.buffer[..count] {
                return Ok(Comparison { equal, buffered: count });
            }
            equal += count as u64;
        }
        Ok(Comparison { equal, buffered: 0 })
    }
}
