//! Converts an overlayfs layer directory into the layer's tar.
//!
//! **Invariant:** the output is deterministic. Entries are sorted by name, times have whole seconds, and
//! overlayfs-internal attributes are omitted. Whether a file is written as sparse depends on its content, not on how
//! the file system stores it.
//!
//! **Invariant:** nothing outside the directory is read. The kernel resolves every path below it without following
//! symlinks.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use gantry_archive::{
    Entry, Kind, Segment, TarWriter, WHITEOUT_OPAQUE, WHITEOUT_PREFIX, XATTR_OPAQUE, is_layer_xattr, layer_seconds,
    xattr,
};
use gantry_sys::path::{Resolve, proc_path};
use nix::fcntl::OFlag;
use rustix::fs::{
    AtFlags, CWD, Dir, FileType, Mode, OFlags, Stat, Timespec, Timestamps, XattrFlags, lgetxattr, llistxattr,
    lremovexattr, lsetxattr, openat, statat, unlinkat, utimensat,
};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::error::{ImageError, Result};
use crate::layer_record::LayerStats;
use crate::limits::{PATH_BYTES_MAX, SPARSE_SEGMENTS_MAX};

const XATTR_OVERLAY_USER: &[u8] = b"user.overlay.";
const COPY_BUFFER_BYTES: usize = 256 << 10;
/// Smaller files are never written as sparse, because finding holes requires a second read.
const SPARSE_FILE_BYTES_MIN: u64 = 4 << 20;
/// Holes are detected in aligned blocks of this size.
const HOLE_BYTES: u64 = 1 << 20;
/// The default mode of `/`.
const ROOT_MODE: u32 = 0o755;

/// Whether the directory may be modified while its tar is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum DiffMode {
    /// A build step has just written the directory. What a tar does not hold is removed from it, such as overlayfs bookkeeping,
    /// sockets and fractions of a second, and times later than `epoch` (in seconds) are clamped to it.
    Commit { epoch: Option<i64> },
    /// The directory is a stored layer and is not modified.
    ReadOnly,
}

/// Writes the tar of the layer in `dir`. Returns the sink and the directory's entry and byte counts.
pub(crate) fn write_layer<W: Write>(dir: &Path, mode: DiffMode, sink: W) -> Result<(W, LayerStats)> {
    let mut walk = TarWalker::new(dir, mode, sink)?;
    walk.root_dir()?;
    while let Some(path) = walk.pending.pop() {
        walk.visit(&path)?;
    }
    let sink = walk.tar.finish().map_err(ImageError::io("archive", dir))?;
    Ok((sink, walk.extent))
}

/// Writes the given entries as one tar, reading each path from the directory with the given index.
pub(crate) fn write_entries<'a, W: Write>(
    dirs: &[PathBuf],
    entries: impl Iterator<Item = (&'a [u8], usize)>,
    sink: W,
) -> Result<W> {
    let Some(first) = dirs.first() else {
        return TarWriter::new(sink).finish().map_err(|error| ImageError::Sink {
            what: "the tar".to_string(),
            source: error,
        });
    };
    let mut walk = TarWalker::new(first, DiffMode::ReadOnly, sink)?;
    walk.shallow = true;
    let roots: Vec<Rc<OwnedFd>> = dirs.iter().map(|dir| open_root(dir)).collect::<Result<_>>()?;
    for (path, number) in entries {
        if !Rc::ptr_eq(&walk.root, &roots[number]) {
            walk.root = Rc::clone(&roots[number]);
            walk.dir.clone_from(&dirs[number]);
            walk.cached_parent = None;
        }
        walk.visit(path)?;
    }
    walk.tar.finish().map_err(ImageError::io("archive", first))
}

/// Returns whether a directory has the attributes of an unpacked layer's root, which no tar changes.
pub(crate) fn has_default_root(dir: &Path) -> io::Result<bool> {
    let stat = statat(CWD, dir, AtFlags::SYMLINK_NOFOLLOW)?;
    let names = xattr::names(|buffer| llistxattr(dir, buffer))?;
    Ok(has_root_permissions(&stat) && !names.iter().any(|name| is_layer_xattr(name.to_bytes())))
}

const fn has_root_permissions(stat: &Stat) -> bool {
    stat.st_mode & 0o7777 == ROOT_MODE && stat.st_uid == 0 && stat.st_gid == 0
}

fn open_root(dir: &Path) -> Result<Rc<OwnedFd>> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let root = openat(CWD, dir, flags, Mode::empty());
    root.map(Rc::new)
        .map_err(|error| ImageError::io("open", dir)(error.into()))
}

struct TarWalker<W> {
    root: Rc<OwnedFd>,
    dir: PathBuf,
    /// The most recently used parent directory.
    cached_parent: Option<(Vec<u8>, Rc<OwnedFd>)>,
    /// Stack of paths still to visit.
    pending: Vec<Vec<u8>>,
    /// The first path of every hard-linked file, by device and inode.
    hard_links: HashMap<(u64, u64), Vec<u8>>,
    mode: DiffMode,
    extent: LayerStats,
    tar: TarWriter<W>,
    buffer: Vec<u8>,
    /// Write directories without their contents.
    shallow: bool,
}

/// An entry of the directory being archived.
struct DirEntryInfo {
    parent: Rc<OwnedFd>,
    name: Vec<u8>,
    stat: Stat,
}

impl DirEntryInfo {
    fn name(&self) -> &OsStr {
        OsStr::from_bytes(&self.name)
    }

    /// Returns a path for system calls that have no `at` form. They never follow the last component.
    fn proc_path(&self) -> PathBuf {
        proc_path(&self.parent).join(self.name())
    }

    fn attribute(&self, name: &[u8]) -> rustix::io::Result<Vec<u8>> {
        let path = self.proc_path();
        xattr::value(|buffer| lgetxattr(&path, name, buffer))
    }

    fn set_time(&self, seconds: i64, nanos: i64) -> rustix::io::Result<()> {
        let time = Timespec {
            tv_sec: seconds,
            tv_nsec: nanos as _,
        };
        let times = Timestamps {
            last_access: time,
            last_modification: time,
        };
        utimensat(&self.parent, self.name(), &times, AtFlags::SYMLINK_NOFOLLOW)
    }
}

impl<W: Write> TarWalker<W> {
    fn new(dir: &Path, mode: DiffMode, sink: W) -> Result<Self> {
        Ok(Self {
            root: open_root(dir)?,
            dir: dir.to_path_buf(),
            cached_parent: None,
            pending: Vec::new(),
            hard_links: HashMap::new(),
            mode,
            extent: LayerStats::default(),
            tar: TarWriter::new(sink),
            buffer: vec![0; COPY_BUFFER_BYTES],
            shallow: false,
        })
    }

    fn path(&self, path: &[u8]) -> PathBuf {
        self.dir.join(OsStr::from_bytes(path))
    }

    fn io_error(&self, action: &'static str, path: &[u8], error: impl Into<io::Error>) -> ImageError {
        ImageError::io(action, self.path(path))(error.into())
    }

    fn unsupported(path: &[u8], reason: &'static str) -> ImageError {
        ImageError::Upper {
            path: String::from_utf8_lossy(path).into_owned(),
            reason,
        }
    }

    /// Writes no entry for `/`, which unpacking ignores. Only a layer that 0.1.0 has built can have other metadata than the default,
    /// and its diff ID covers that.
    fn root_dir(&mut self) -> Result<()> {
        let stat = statat(&self.root, ".", AtFlags::empty()).map_err(|error| self.io_error("read", b"", error))?;
        let found = DirEntryInfo {
            parent: Rc::clone(&self.root),
            name: b".".to_vec(),
            stat,
        };
        let (xattrs, opaque) = self.attributes(b"", &found)?;
        let names = self.list(b"", &found)?;
        self.clamp_mtime(b"", &found)?;
        let is_default = has_root_permissions(&stat) && xattrs.is_empty();
        if self.mode == DiffMode::ReadOnly && !is_default {
            self.begin(b"./", Kind::Directory, b"", &found, &xattrs)?;
        }
        if opaque {
            self.whiteout(WHITEOUT_OPAQUE)?;
        }
        self.pending.extend(names.into_iter().rev());
        Ok(())
    }

    fn visit(&mut self, path: &[u8]) -> Result<()> {
        if path.len() > PATH_BYTES_MAX {
            return Err(Self::unsupported(path, "path too long"));
        }
        let (parent, name) = match path.iter().rposition(|byte| *byte == b'/') {
            Some(slash) => (&path[..slash], &path[slash + 1..]),
            None => (b"".as_slice(), path),
        };
        if name.starts_with(WHITEOUT_PREFIX) {
            return Err(Self::unsupported(
                path,
                "the prefix .wh. is reserved for whiteouts in image layers",
            ));
        }
        let parent = self.parent(parent)?;
        let stat = statat(&parent, OsStr::from_bytes(name), AtFlags::SYMLINK_NOFOLLOW)
            .map_err(|error| self.io_error("read", path, error))?;
        let found = DirEntryInfo {
            parent,
            name: name.to_vec(),
            stat,
        };
        self.extent.entries += 1;
        match Kind::of_file(stat.st_mode, stat.st_rdev) {
            Some(Kind::Directory) => self.directory(path, &found),
            Some(Kind::File) => self.file(path, &found),
            Some(Kind::CharDevice { major: 0, minor: 0 }) => {
                self.whiteout(&[&path[..path.len() - name.len()], WHITEOUT_PREFIX, name].concat())
            }
            Some(kind) => self.special(path, kind, &found),
            // Sockets are useless without the process that created them.
            None => Ok(()),
        }
    }

    fn directory(&mut self, path: &[u8], found: &DirEntryInfo) -> Result<()> {
        let (xattrs, opaque) = self.attributes(path, found)?;
        let slashed = [path, b"/"].concat();
        if self.shallow {
            return self.begin(&slashed, Kind::Directory, b"", found, &xattrs);
        }
        let names = self.list(path, found)?;
        self.clamp_mtime(path, found)?;
        self.begin(&slashed, Kind::Directory, b"", found, &xattrs)?;
        if opaque {
            self.whiteout(&[&slashed, WHITEOUT_OPAQUE].concat())?;
        }
        self.pending
            .extend(names.into_iter().rev().map(|name| [&slashed, name.as_slice()].concat()));
        Ok(())
    }

    fn special(&mut self, path: &[u8], kind: Kind, found: &DirEntryInfo) -> Result<()> {
        self.clamp_mtime(path, found)?;
        if found.stat.st_nlink > 1 && self.link(path, found)? {
            return Ok(());
        }
        let (xattrs, _) = self.attributes(path, found)?;
        let target = match kind {
            Kind::Symlink => rustix::fs::readlinkat(&found.parent, found.name(), Vec::new())
                .map_err(|error| self.io_error("read", path, error))?
                .into_bytes(),
            _ => Vec::new(),
        };
        self.begin(path, kind, &target, found, &xattrs)
    }

    fn file(&mut self, path: &[u8], found: &DirEntryInfo) -> Result<()> {
        self.clamp_mtime(path, found)?;
        if found.stat.st_nlink > 1 && self.link(path, found)? {
            return Ok(());
        }
        let (xattrs, _) = self.attributes(path, found)?;
        let size = found.stat.st_size as u64;
        self.extent.bytes = self.extent.bytes.saturating_add(size);
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let opened = openat(&found.parent, found.name(), flags, Mode::empty());
        let mut file = File::from(opened.map_err(|error| self.io_error("open", path, error))?);
        let segments = data_segments(&file, size).map_err(|error| self.io_error("read", path, error))?;
        let entry = Entry {
            size,
            segments: segments.as_deref(),
            ..self.entry(path, Kind::File, found, &xattrs)
        };
        self.tar
            .begin(&entry)
            .map_err(|error| self.io_error("archive", path, error))?;
        let whole = [Segment {
            offset: 0,
            length: size,
        }];
        for segment in segments.as_deref().unwrap_or(&whole) {
            self.copy(path, &mut file, *segment)?;
        }
        Ok(())
    }

    fn copy(&mut self, path: &[u8], file: &mut File, segment: Segment) -> Result<()> {
        // The search for holes has moved the file offset.
        file.seek(SeekFrom::Start(segment.offset))
            .map_err(|error| self.io_error("read", path, error))?;
        let mut rest = segment.length;
        while rest > 0 {
            let step = rest.min(self.buffer.len() as u64) as usize;
            let count = match file.read(&mut self.buffer[..step]) {
                Ok(0) => return Err(Self::unsupported(path, "file shrank while being read")),
                Ok(count) => count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(self.io_error("read", path, error)),
            };
            let written = self.tar.data(&self.buffer[..count]);
            written.map_err(|error| self.io_error("archive", path, error))?;
            rest -= count as u64;
        }
        Ok(())
    }

    /// Writes a hard link if the inode has already been seen under another name.
    fn link(&mut self, path: &[u8], found: &DirEntryInfo) -> Result<bool> {
        let id = (found.stat.st_dev, found.stat.st_ino);
        let Some(first) = self.hard_links.get(&id).cloned() else {
            self.hard_links.insert(id, path.to_vec());
            return Ok(false);
        };
        // containerd sets the owner again for each link, which clears the file's capabilities unless the link repeats them.
        let (xattrs, _) = self.attributes(path, found)?;
        self.begin(path, Kind::HardLink, &first, found, &xattrs)?;
        Ok(true)
    }

    fn begin(&mut self, path: &[u8], kind: Kind, link: &[u8], found: &DirEntryInfo, xattrs: &Attributes) -> Result<()> {
        let entry = self.entry(path, kind, found, xattrs);
        let written = self.tar.begin(&Entry { link, ..entry });
        written.map_err(|error| self.io_error("archive", path, error))
    }

    fn entry<'a>(&self, path: &'a [u8], kind: Kind, found: &DirEntryInfo, xattrs: &'a Attributes) -> Entry<'a> {
        Entry {
            uid: found.stat.st_uid,
            gid: found.stat.st_gid,
            mtime: self.mtime(found),
            xattrs,
            ..Entry::plain(path, kind, found.stat.st_mode)
        }
    }

    /// Writes a whiteout: an empty file named after the hidden path. Its time is fixed, because the time of a deletion
    /// is not content.
    fn whiteout(&mut self, path: &[u8]) -> Result<()> {
        let written = self.tar.begin(&Entry::plain(path, Kind::File, 0));
        written.map_err(|error| self.io_error("archive", path, error))
    }

    /// Returns the time for the tar. That of a new layer must survive unpacking, so that the layer yields the same tar again.
    fn mtime(&self, found: &DirEntryInfo) -> i64 {
        let mtime = found.stat.st_mtime;
        match self.mode {
            DiffMode::Commit { epoch } => layer_seconds(epoch.map_or(mtime, |epoch| mtime.min(epoch))).unwrap_or(0),
            DiffMode::ReadOnly => mtime,
        }
    }

    /// Sets the modification time on disk to that in the tar.
    fn clamp_mtime(&self, path: &[u8], found: &DirEntryInfo) -> Result<()> {
        let mtime = self.mtime(found);
        if self.mode == DiffMode::ReadOnly || (mtime == found.stat.st_mtime && found.stat.st_mtime_nsec == 0) {
            return Ok(());
        }
        let set = found.set_time(mtime, 0);
        set.map_err(|error| self.io_error("set the modification time of", path, error))
    }

    /// Returns the extended attributes that belong in an image, sorted, and whether the directory is opaque.
    fn attributes(&self, path: &[u8], found: &DirEntryInfo) -> Result<(Attributes, bool)> {
        let io_error = |error| self.io_error("read the extended attributes of", path, error);
        let mut attributes = Attributes::new();
        let mut opaque = false;
        let place = found.proc_path();
        for name in xattr::names(|buffer| llistxattr(&place, buffer)).map_err(io_error)? {
            let name = name.into_bytes();
            if is_layer_xattr(&name) {
                if name.contains(&b'=') && self.mode != DiffMode::ReadOnly {
                    return Err(Self::unsupported(
                        path,
                        "a tar cannot hold an extended attribute with = in its name; remove it",
                    ));
                }
                let value = found.attribute(&name).map_err(io_error)?;
                attributes.push((name, value));
            } else if let Some(suffix) = overlay_name(&name) {
                opaque |= suffix == b"opaque" && found.attribute(&name).map_err(io_error)? == b"y";
                self.strip_overlay_xattr(path, found, &name, suffix)?;
            } else if name.starts_with(b"trusted.")
                && self.mode != DiffMode::ReadOnly
                && !xattr::is_node_specific(&name)
            {
                lremovexattr(&place, OsStr::from_bytes(&name)).map_err(io_error)?;
            }
        }
        opaque &= FileType::from_raw_mode(found.stat.st_mode) == FileType::Directory;
        if opaque && self.mode != DiffMode::ReadOnly {
            lsetxattr(found.proc_path(), XATTR_OPAQUE, b"y", XattrFlags::empty()).map_err(io_error)?;
        }
        Ok((attributes, opaque))
    }

    /// Removes an overlayfs-internal attribute from an upper directory; a lower directory must not have it.
    fn strip_overlay_xattr(&self, path: &[u8], found: &DirEntryInfo, name: &[u8], suffix: &[u8]) -> Result<()> {
        if self.mode == DiffMode::ReadOnly {
            return Ok(());
        }
        if suffix == b"redirect" || suffix == b"metacopy" {
            return Err(Self::unsupported(
                path,
                "the overlay was mounted with redirect_dir or metacopy; mount it with both off",
            ));
        }
        lremovexattr(found.proc_path(), OsStr::from_bytes(name))
            .map_err(|error| self.io_error("remove an extended attribute of", path, error))
    }

    /// Lists a directory in sorted order. When committing, also deletes its sockets.
    fn list(&mut self, path: &[u8], found: &DirEntryInfo) -> Result<Vec<Vec<u8>>> {
        let dir = self.parent(path)?;
        let place = self.path(path);
        let io_error = |error: Errno| ImageError::io("list", &place)(error.into());
        let mut names = Vec::new();
        let mut removed = false;
        for entry in Dir::read_from(&dir).map_err(io_error)? {
            let entry = entry.map_err(io_error)?;
            let name = entry.file_name();
            if name.to_bytes() == b"." || name.to_bytes() == b".." {
                continue;
            }
            if entry.file_type() == FileType::Socket && self.mode != DiffMode::ReadOnly {
                unlinkat(&dir, name, AtFlags::empty()).map_err(io_error)?;
                removed = true;
                continue;
            }
            names.push(name.to_bytes().to_vec());
        }
        if removed {
            let time = found.set_time(found.stat.st_mtime, found.stat.st_mtime_nsec as i64);
            time.map_err(|error| self.io_error("set the modification time of", path, error))?;
        }
        names.sort_unstable();
        Ok(names)
    }

    /// Opens the directory at this path.
    fn parent(&mut self, path: &[u8]) -> Result<Rc<OwnedFd>> {
        if path.is_empty() {
            return Ok(Rc::clone(&self.root));
        }
        if let Some((recent, dir)) = &self.cached_parent
            && recent == path
        {
            return Ok(Rc::clone(dir));
        }
        let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY;
        let opened = Resolve::NoSymlinks.open(&self.root, Path::new(OsStr::from_bytes(path)), flags);
        let dir = Rc::new(opened.map_err(|error| self.io_error("open", path, error))?);
        self.cached_parent = Some((path.to_vec(), Rc::clone(&dir)));
        Ok(dir)
    }
}

type Attributes = Vec<(Vec<u8>, Vec<u8>)>;

fn overlay_name(name: &[u8]) -> Option<&[u8]> {
    let trusted = name.strip_prefix(b"trusted.overlay.");
    trusted.or_else(|| name.strip_prefix(XATTR_OVERLAY_USER))
}

/// Returns the data segments of a file that is at least half holes, or `None` to write it as a regular file.
fn data_segments(file: &File, size: u64) -> io::Result<Option<Vec<Segment>>> {
    if size < SPARSE_FILE_BYTES_MIN {
        return Ok(None);
    }
    let mut block = vec![0; HOLE_BYTES as usize];
    let mut segments: Vec<Segment> = Vec::new();
    let mut offset = 0;
    let mut data = 0;
    while offset < size {
        // Only an optimization for skipping holes: stored zeros produce the same segments.
        let next = match rustix::fs::seek(file, rustix::fs::SeekFrom::Data(offset)) {
            Err(Errno::NXIO) => break,
            Err(Errno::INVAL) => offset,
            result => result?,
        };
        offset = next - next % HOLE_BYTES;
        let length = HOLE_BYTES.min(size - offset);
        let block = &mut block[..length as usize];
        file.read_exact_at(block, offset)?;
        if block.iter().any(|byte| *byte != 0) {
            data += length;
            if data > size / 2 {
                return Ok(None);
            }
            match segments.last_mut() {
                Some(last) if last.offset + last.length == offset => last.length += length,
                _ => segments.push(Segment { offset, length }),
            }
        }
        offset += length;
    }
    if segments.len() >= SPARSE_SEGMENTS_MAX {
        return Ok(None);
    }
    // GNU tar marks a trailing hole with an empty segment.
    if segments.last().is_none_or(|last| last.offset + last.length < size) {
        segments.push(Segment {
            offset: size,
            length: 0,
        });
    }
    Ok(Some(segments))
}
