//! Directories that a layer implies but does not list. As in containerd, they get the attributes that the lower layers give them.
//!
//! For example, a layer with only `tmp/seed` must not change `/tmp` from 1777 to 0755, but overlayfs shows the topmost directory. The
//! lower layers may not exist yet during the extraction, which therefore only marks `tmp` and the layer's root. Later,
//! [`inherit_directories`] copies the attributes, and stamps the root to record that.
//!
//! **Invariant:** only directories are changed, and the result does not depend on earlier runs, whether complete or not.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use gantry_sys::path::{Kind, Resolve, kind_of, proc_path};
use gantry_sys::tree::{Entry, Visit, open_directory, walk};
use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::sys::stat::fstat;
use rustix::fs::{XattrFlags, fgetxattr, fremovexattr, fsetxattr, lgetxattr};

use super::attributes::{is_allowed_xattr, is_layer_xattr};
use crate::entry_at::{EntryAt, IMPLIED_DIRECTORY_MODE, Metadata};
use crate::xattr;

/// Marks an implied directory, and holds the stamp on the root of a layer that has any. Overlayfs neither shows nor copies attributes
/// with this prefix, and no archive can set them.
const XATTR_IMPLIED: &str = "trusted.overlay.gantry.implied";

/// Begins the mark of a directory that is listed after its files. The names of its own extended attributes follow, each after a NUL.
const LISTED_PREFIX: &[u8] = b"listed";

/// What an implied directory inherits.
#[derive(PartialEq, Eq)]
struct Attributes {
    owner: (u32, u32),
    mode: u32,
    xattrs: Vec<(OsString, Vec<u8>)>,
}

impl Attributes {
    fn read(directory: &Rc<OwnedFd>) -> io::Result<Self> {
        let status = fstat(directory)?;
        let mut xattrs = EntryAt::new(Rc::clone(directory), OsStr::new(".")).xattrs()?;
        xattrs.retain(|(name, _)| is_layer_xattr(name.as_bytes()));
        Ok(Self {
            owner: (status.st_uid, status.st_gid),
            mode: status.st_mode & 0o7777,
            xattrs,
        })
    }

    /// Returns the attributes of a directory in `parent` that no lower layer has.
    fn default_in(parent: BorrowedFd<'_>) -> io::Result<Self> {
        let status = fstat(parent)?;
        let inherits_group = status.st_mode & nix::libc::S_ISGID != 0;
        Ok(Self {
            owner: (0, if inherits_group { status.st_gid } else { 0 }),
            mode: IMPLIED_DIRECTORY_MODE,
            xattrs: Vec::new(),
        })
    }
}

/// Like [`crate::ensure_directory`], but marks the new directories instead of setting their attributes.
pub(super) fn ensure_marked(root: BorrowedFd<'_>, path: &Path, resolve: Resolve) -> io::Result<(OwnedFd, u64)> {
    let mut count = 0;
    let directory = resolve.ensure(root, path, Kind::Directory, |created| {
        count += 1;
        mark(created).map_err(|error| Errno::from_raw(error.raw_os_error()))
    })?;
    if count > 0 {
        mark(root)?;
    }
    match kind_of(&directory)? {
        Kind::Directory => Ok((directory, count)),
        Kind::File => Err(Errno::ENOTDIR.into()),
    }
}

fn mark(directory: impl AsFd) -> rustix::io::Result<()> {
    fsetxattr(directory, XATTR_IMPLIED, b"y", XattrFlags::empty())
}

/// Records that the layer lists a directory after all, with the extended attributes that it has now.
pub(super) fn mark_listed(place: &EntryAt) -> io::Result<()> {
    let directory = place.open_directory()?;
    if read_mark(|buffer| fgetxattr(&directory, XATTR_IMPLIED, buffer))?.is_none() {
        return Ok(());
    }
    let mut value = LISTED_PREFIX.to_vec();
    for (name, _) in place.xattrs()? {
        if is_allowed_xattr(name.as_bytes()) {
            value.push(0);
            value.extend_from_slice(name.as_bytes());
        }
    }
    Ok(fsetxattr(&directory, XATTR_IMPLIED, &value, XattrFlags::empty())?)
}

/// Returns the value of the mark that `read` reads, if there is one.
fn read_mark(read: impl Fn(&mut [u8]) -> rustix::io::Result<usize>) -> io::Result<Option<Vec<u8>>> {
    match xattr::value(read) {
        Ok(value) => Ok(Some(value)),
        Err(rustix::io::Errno::NODATA | rustix::io::Errno::OPNOTSUPP) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Returns whether a layer has implied directories for which [`inherit_directories`] has not completed with this `stamp`.
///
/// # Errors
/// Returns the OS error.
pub fn has_pending_directories(layer: &Path, stamp: &str) -> io::Result<bool> {
    let found = read_mark(|buffer| lgetxattr(layer, XATTR_IMPLIED, buffer))?;
    Ok(found.is_some_and(|found| found != stamp.as_bytes()))
}

/// Sets the owners, modes and extended attributes of a layer's implied directories from the layers `lower`, topmost first, whose own
/// directories must not be pending. Nothing is synced.
///
/// # Errors
/// Returns the OS error.
pub fn inherit_directories(layer: &Path, lower: &[PathBuf], stamp: &str) -> io::Result<()> {
    let root = File::open(layer)?;
    let lower = lower.iter().map(File::open).collect::<io::Result<Vec<File>>>()?;
    walk(&root, |entry| match entry.visit {
        Visit::Enter => inherit(entry, &lower),
        Visit::Leave | Visit::Leaf => Ok(()),
    })?;
    // The stamp only saves the next walk, so a full disk need not fail a start.
    let _ = fsetxattr(&root, XATTR_IMPLIED, stamp.as_bytes(), XattrFlags::empty());
    Ok(())
}

/// Returns whether the implied directories of a layer have the attributes that [`inherit_directories`] gives them.
///
/// # Errors
/// Returns the OS error.
pub fn has_inherited_attributes(layer: &Path, lower: &[PathBuf]) -> io::Result<bool> {
    let lower = lower.iter().map(File::open).collect::<io::Result<Vec<File>>>()?;
    let mut has_all = true;
    walk(File::open(layer)?, |entry| -> io::Result<()> {
        has_all &= entry.visit != Visit::Enter || has_inherited(entry, &lower)?;
        Ok(())
    })?;
    Ok(has_all)
}

fn has_inherited(entry: &Entry<'_>, lower: &[File]) -> io::Result<bool> {
    let directory = Rc::new(open_directory(entry.parent, entry.name)?);
    let Some(mark) = read_mark(|buffer| fgetxattr(&directory, XATTR_IMPLIED, buffer))? else {
        return Ok(true);
    };
    let source = find_directory(lower, entry.path)?.map(Rc::new);
    Ok(match (mark.strip_prefix(LISTED_PREFIX), source) {
        (Some(listed), Some(source)) => unlisted_xattrs(&directory, listed)? == unlisted_xattrs(&source, listed)?,
        (Some(listed), None) => unlisted_xattrs(&directory, listed)?.is_empty(),
        (None, Some(source)) => Attributes::read(&directory)? == Attributes::read(&source)?,
        (None, None) => Attributes::read(&directory)? == Attributes::default_in(entry.parent)?,
    })
}

/// Removes from the metadata of a directory what [`inherit_directories`] sets, which leaves what the layer's own tar determines.
pub fn remove_inherited(metadata: &mut Metadata, is_root: bool) {
    let Some(index) = metadata.xattrs.iter().position(|(name, _)| name == XATTR_IMPLIED) else {
        return;
    };
    if is_root {
        metadata.xattrs.remove(index);
    } else if let Some(listed) = metadata.xattrs[index].1.clone().strip_prefix(LISTED_PREFIX) {
        let listed: BTreeSet<&[u8]> = listed.split(|byte| *byte == 0).collect();
        metadata
            .xattrs
            .retain(|(name, _)| !is_allowed_xattr(name.as_bytes()) || listed.contains(name.as_bytes()));
    } else {
        metadata.owner = None;
        metadata.mode = 0;
        metadata.xattrs.retain(|(name, _)| !is_layer_xattr(name.as_bytes()));
    }
}

fn inherit(entry: &Entry<'_>, lower: &[File]) -> io::Result<()> {
    let directory = Rc::new(open_directory(entry.parent, entry.name)?);
    let Some(mark) = read_mark(|buffer| fgetxattr(&directory, XATTR_IMPLIED, buffer))? else {
        return Ok(());
    };
    let source = find_directory(lower, entry.path)?.map(Rc::new);
    if let Some(listed) = mark.strip_prefix(LISTED_PREFIX) {
        return inherit_unlisted(&directory, source.as_ref(), listed);
    }
    // containerd copies the time too, and it remains if an opaque marker is the only member below the directory.
    let times = match &source {
        Some(source) if std::fs::read_dir(proc_path(&directory))?.next().is_none() => fstat(source)?,
        Some(_) | None => *entry.status,
    };
    let mtime = (times.st_mtime, times.st_mtime_nsec);
    let wanted = match &source {
        Some(source) => Attributes::read(source)?,
        None => Attributes::default_in(entry.parent)?,
    };
    let current = Attributes::read(&directory)?;
    if current == wanted && mtime == (entry.status.st_mtime, entry.status.st_mtime_nsec) {
        return Ok(());
    }
    for (name, _) in &current.xattrs {
        fremovexattr(&directory, name.as_os_str())?;
    }
    let metadata = Metadata {
        owner: Some(wanted.owner),
        mode: wanted.mode,
        mtime,
        xattrs: wanted.xattrs,
    };
    metadata.apply(&directory)
}

/// Gives a directory those extended attributes of `source` that are not among the NUL-separated names `listed`.
fn inherit_unlisted(directory: &Rc<OwnedFd>, source: Option<&Rc<OwnedFd>>, listed: &[u8]) -> io::Result<()> {
    let wanted = match source {
        Some(source) => unlisted_xattrs(source, listed)?,
        None => Vec::new(),
    };
    let current = unlisted_xattrs(directory, listed)?;
    if current == wanted {
        return Ok(());
    }
    for (name, _) in &current {
        fremovexattr(directory, name.as_os_str())?;
    }
    for (name, value) in &wanted {
        fsetxattr(directory, name.as_os_str(), value, XattrFlags::empty())?;
    }
    Ok(())
}

/// ACLs are left out, because they would grant access that the layer does not list.
fn unlisted_xattrs(directory: &Rc<OwnedFd>, listed: &[u8]) -> io::Result<Vec<(OsString, Vec<u8>)>> {
    let listed: BTreeSet<&[u8]> = listed.split(|byte| *byte == 0).collect();
    let mut xattrs = Attributes::read(directory)?.xattrs;
    xattrs.retain(|(name, _)| is_allowed_xattr(name.as_bytes()) && !listed.contains(name.as_bytes()));
    Ok(xattrs)
}

/// Opens `path` in the first layer that has it, unless it is no directory there. As in containerd, each layer is searched on its own:
/// symlinks are followed within the layer, and opaque directories hide nothing.
fn find_directory(layers: &[File], path: &Path) -> io::Result<Option<OwnedFd>> {
    for layer in layers {
        match Resolve::InRoot.open(layer, path, OFlag::O_RDONLY | OFlag::O_DIRECTORY) {
            Ok(directory) => return Ok(Some(directory)),
            Err(Errno::ENOENT) => {}
            Err(Errno::ENOTDIR | Errno::ELOOP | Errno::ENAMETOOLONG) => break,
            Err(error) => return Err(error.into()),
        }
    }
    Ok(None)
}
