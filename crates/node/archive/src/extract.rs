//! The tar extractor behind image layers, `cp` in both directions, `ADD`, build contexts and build outputs.

pub(crate) mod attributes;
pub(crate) mod implied;
mod shared;
pub(crate) mod whiteout;

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use gantry_sys::path::Resolve;
use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::sys::stat::{Mode, SFlag, makedev};

use crate::entry_at::{EntryAt, Metadata, ensure_checked};
use crate::limits::LAYER_ENTRIES_MAX;
use crate::tarball::{Kind, Member, PathError, Segment, TarError, TarReader};
use attributes::{XATTR_DEFAULT_ACL, is_allowed_xattr, is_layer_xattr};
use whiteout::WHITEOUT_PREFIX;

/// File data is copied in chunks of this size.
const COPY_BUFFER_BYTES: usize = 128 << 10;
/// The owner's permissions, which an unprivileged process needs in order to fill a directory.
const OWNER_BITS: u32 = 0o700;
/// Maximum estimated memory for the final metadata of directories: about 100,000 of them.
const RETAINED_BYTES_MAX: usize = 32 << 20;
/// Estimated memory per directory or attribute, apart from its path or value.
const ITEM_BYTES: usize = 256;

/// Which existing files a member may replace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Overwrite {
    /// A directory never replaces a non-directory, nor the reverse.
    SameKind,
    /// Anything but a directory.
    NonDirectories,
    /// Anything, including a directory with its content.
    Anything,
}

/// Extraction options.
#[derive(Debug, Clone)]
pub struct ExtractOptions {
    /// The directory below the root that the members' paths are relative to.
    pub destination: PathBuf,
    /// How symlinks in the members' parent directories are treated.
    pub resolve: Resolve,
    /// Which existing files a member may replace.
    pub overwrite: Overwrite,
    /// Apply the members' owners instead of leaving files owned by the current user.
    pub set_owners: bool,
    /// The owner of directories that the archive implies but does not list; the current user if `None`.
    pub implied_owner: Option<(u32, u32)>,
    /// The archive is an image layer: whiteouts are converted, ACLs are kept, and implied directories are left to
    /// [`crate::inherit_directories`].
    pub is_layer: bool,
}

impl Default for ExtractOptions {
    fn default() -> Self {
        Self {
            destination: PathBuf::new(),
            resolve: Resolve::InRoot,
            overwrite: Overwrite::SameKind,
            set_owners: true,
            implied_owner: None,
            is_layer: false,
        }
    }
}

/// An extraction error. Members extracted earlier are left in place.
#[derive(Debug, thiserror::Error)]
pub enum ExtractError {
    /// The archive is corrupt or malicious.
    #[error(transparent)]
    Tar(#[from] TarError),
    /// Creating a member on the file system failed.
    #[error("member '{member}': {source}")]
    Member {
        /// The member's path.
        member: String,
        /// The OS error.
        source: io::Error,
    },
}

impl From<ExtractError> for io::Error {
    fn from(error: ExtractError) -> Self {
        let kind = match &error {
            ExtractError::Tar(_) => io::ErrorKind::InvalidData,
            ExtractError::Member { source, .. } => source.kind(),
        };
        Self::new(kind, error)
    }
}

/// An [`ExtractError`] without the member's name.
pub(crate) enum Failure {
    Tar(TarError),
    Unsafe(PathError),
    System(io::Error),
}

impl Failure {
    fn of(self, member: &Member) -> ExtractError {
        let member = member.name();
        match self {
            Self::Tar(error) => error.into(),
            Self::Unsafe(reason) => TarError::Unsafe { member, reason }.into(),
            Self::System(source) => ExtractError::Member { member, source },
        }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::System(error)
    }
}

/// Statistics of an extraction.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ExtractStats {
    /// Directory entries of any type.
    pub entries: u64,
    /// Bytes of regular files, including holes.
    pub bytes: u64,
    /// An existing file was replaced, so the counts do not describe the resulting tree.
    pub replaced: bool,
}

/// Splits a member's path into components. An absolute path starts at the destination.
///
/// # Errors
/// Returns the reason if `..` escapes the destination.
pub fn clean(path: &[u8]) -> Result<Vec<&[u8]>, PathError> {
    let mut parts = Vec::new();
    for part in path.split(|byte| *byte == b'/') {
        match part {
            b"" | b"." => {}
            b".." => {
                parts.pop().ok_or(PathError::EscapesRoot)?;
            }
            _ => parts.push(part),
        }
    }
    Ok(parts)
}

/// Extracts members below a root. Callers read the members, and may rename them or change their owners first.
#[derive(Debug)]
pub struct Extractor<'a> {
    root: BorrowedFd<'a>,
    options: ExtractOptions,
    /// The parent of the previous member: archives list the members of a directory together.
    cached_parent: Option<(PathBuf, Rc<OwnedFd>)>,
    /// Final modes and times of directories, applied after all members have been extracted.
    directories: BTreeMap<PathBuf, Metadata>,
    /// An upper estimate of the memory of `directories`.
    retained_bytes: usize,
    stats: ExtractStats,
    buffer: Vec<u8>,
    other_layers: shared::OtherLayers,
}

impl<'a> Extractor<'a> {
    /// Creates an extractor that stays below `root`.
    pub fn new(root: &'a impl AsFd, options: ExtractOptions) -> Self {
        Self {
            root: root.as_fd(),
            options,
            cached_parent: None,
            directories: BTreeMap::new(),
            retained_bytes: 0,
            stats: ExtractStats::default(),
            buffer: vec![0; COPY_BUFFER_BYTES],
            other_layers: shared::OtherLayers::default(),
        }
    }

    /// Extracts the member that `tar` has just returned.
    ///
    /// # Errors
    /// Fails if the member is unsafe or truncated, or on a file system error.
    pub fn extract<R: Read>(&mut self, member: &Member, tar: &mut TarReader<R>) -> Result<(), ExtractError> {
        // The reader counts only members, each of which can imply 2,000 directories.
        if self.options.is_layer && self.stats.entries > LAYER_ENTRIES_MAX {
            return Err(ExtractError::Tar(TarError::TooLarge {
                limit: LAYER_ENTRIES_MAX,
                unit: "files and directories",
            }));
        }
        if self.retained_bytes > RETAINED_BYTES_MAX {
            self.finish_early(member)?;
        }
        self.member(member, tar).map_err(|failure| failure.of(member))
    }

    /// Calls `check` with each directory that `member` changes: its missing parents as they are created, the one in which the next call of
    /// [`Self::extract`] creates it even if a container replaces that in between, and an existing one whose attributes it sets.
    ///
    /// # Errors
    /// Fails if `check` does, if the member is unsafe, or on a file system error.
    pub fn check_directories(
        &mut self,
        member: &Member,
        check: &mut dyn FnMut(BorrowedFd<'_>) -> io::Result<()>,
    ) -> Result<(), ExtractError> {
        let Some(path) = self.path_of(&member.path).map_err(|failure| failure.of(member))? else {
            return Ok(());
        };
        let failed = |error| Failure::System(error).of(member);
        let parent = self
            .parent(path.parent().unwrap_or(Path::new("")), check)
            .map_err(failed)?;
        check(parent.as_fd()).map_err(failed)?;
        // It may be the root of another file system.
        if member.kind == Kind::Directory
            && let Ok(existing) = EntryAt::new(parent, path.file_name().unwrap_or_default()).open_directory()
        {
            check(existing.as_fd()).map_err(failed)?;
        }
        Ok(())
    }

    /// Sets the final modes and times of the directories, innermost first.
    ///
    /// # Errors
    /// Fails on a file system error.
    pub fn finish(self) -> Result<ExtractStats, ExtractError> {
        self.finish_directories(&self.directories)?;
        Ok(self.stats)
    }

    /// Frees memory by finishing the directories that do not contain the `next` member. An archive in depth-first order never
    /// returns to them.
    fn finish_early(&mut self, next: &Member) -> Result<(), ExtractError> {
        let next = self.path_of(&next.path).ok().flatten().unwrap_or_default();
        let mut finished = std::mem::take(&mut self.directories);
        self.retained_bytes = 0;
        for ancestor in next.ancestors() {
            if self.retained_bytes < RETAINED_BYTES_MAX / 2
                && let Some((path, metadata)) = finished.remove_entry(ancestor)
            {
                self.retain_directory(path, metadata);
            }
        }
        self.finish_directories(&finished)
    }

    fn retain_directory(&mut self, path: PathBuf, metadata: Metadata) {
        let xattr_bytes: usize = metadata.xattrs.iter().map(|(_, value)| ITEM_BYTES + value.len()).sum();
        self.retained_bytes += ITEM_BYTES + path.capacity() + xattr_bytes;
        self.directories.insert(path, metadata);
    }

    fn finish_directories(&self, directories: &BTreeMap<PathBuf, Metadata>) -> Result<(), ExtractError> {
        for (path, metadata) in directories.iter().rev() {
            let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW;
            let applied = match self.options.resolve.open(self.root, path, flags) {
                // A later member replaced it.
                Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP) => continue,
                Err(errno) => Err(errno.into()),
                Ok(directory) => metadata.apply(directory),
            };
            applied.map_err(|source| ExtractError::Member {
                member: path.display().to_string(),
                source,
            })?;
        }
        Ok(())
    }

    fn member<R: Read>(&mut self, member: &Member, tar: &mut TarReader<R>) -> Result<(), Failure> {
        let Some(path) = self.path_of(&member.path)? else {
            // The member `.` does not change the destination.
            return match member.kind == Kind::Directory {
                true => Ok(()),
                false => Err(Failure::Unsafe(PathError::ReplacesRoot)),
            };
        };
        let name = path.file_name().unwrap_or_default();
        let parent = self.parent(path.parent().unwrap_or(Path::new("")), &mut |_| Ok(()))?;
        let place = EntryAt::new(parent, name);
        if self.options.is_layer && name.as_bytes().starts_with(WHITEOUT_PREFIX) {
            self.stats.entries += u64::from(whiteout::apply(&place, name.as_bytes())?);
            return Ok(());
        }
        let metadata = self.metadata(member);
        let node =
            |kind, major: u32, minor: u32| place.create_node(kind, makedev(major.into(), minor.into()), &metadata);
        match member.kind {
            Kind::Directory => self.directory(&place, path, metadata)?,
            Kind::HardLink => {
                self.hard_link(&place, &member.link)?;
                if self.options.is_layer {
                    self.set_link_metadata(&place, metadata)?;
                }
            }
            Kind::File if let Some(candidate) = self.other_layers.find(&path, member, &metadata) => {
                self.shared_file(&place, member, &candidate, tar)?;
            }
            Kind::File => {
                let mut file = self.create(&place, || place.create_file())?;
                self.write_data(member, &mut file, tar)?;
                metadata.apply(&file)?;
            }
            Kind::Symlink => {
                self.forget_directories(&path);
                let target = Path::new(OsStr::from_bytes(&member.link));
                self.create(&place, || place.create_symlink(target, &metadata))?;
            }
            Kind::CharDevice { major, minor } => self.create(&place, || node(SFlag::S_IFCHR, major, minor))?,
            Kind::BlockDevice { major, minor } => self.create(&place, || node(SFlag::S_IFBLK, major, minor))?,
            Kind::Fifo => self.create(&place, || node(SFlag::S_IFIFO, 0, 0))?,
        }
        Ok(())
    }

    /// Returns the path relative to the root, or `None` for the destination itself.
    fn path_of(&self, path: &[u8]) -> Result<Option<PathBuf>, Failure> {
        let parts = clean(path).map_err(Failure::Unsafe)?;
        Ok((!parts.is_empty()).then(|| self.options.destination.join(OsStr::from_bytes(&parts.join(&b'/')))))
    }

    fn parent(
        &mut self,
        path: &Path,
        check: &mut dyn FnMut(BorrowedFd<'_>) -> io::Result<()>,
    ) -> io::Result<Rc<OwnedFd>> {
        if let Some((recent, directory)) = &self.cached_parent
            && recent == path
        {
            return Ok(Rc::clone(directory));
        }
        let (directory, created) = match self.options.is_layer {
            true => implied::ensure_marked(self.root, path, self.options.resolve)?,
            false => ensure_checked(self.root, path, self.options.resolve, self.options.implied_owner, check)?,
        };
        self.stats.entries += created;
        let directory = Rc::new(directory);
        self.cached_parent = Some((path.to_path_buf(), Rc::clone(&directory)));
        Ok(directory)
    }

    fn metadata(&self, member: &Member) -> Metadata {
        Metadata {
            owner: self.options.set_owners.then_some((member.uid, member.gid)),
            mode: member.mode,
            mtime: match self.options.is_layer {
                true => attributes::layer_mtime(member),
                false => (member.mtime.0, member.mtime.1.into()),
            },
            xattrs: match self.options.is_layer {
                true => attributes::xattrs(member, is_layer_xattr),
                false => attributes::xattrs(member, is_allowed_xattr),
            },
        }
    }

    /// Drops the final metadata of the directories at and below `path`. If a symlink replaces them, their paths lead to others.
    fn forget_directories(&mut self, path: &Path) {
        while let Some((directory, _)) = self.directories.range(path.to_path_buf()..).next()
            && directory.starts_with(path)
        {
            let directory = directory.clone();
            self.directories.remove(&directory);
        }
    }

    /// Creates a non-directory. Conflicts are rare, so they are detected by attempting the creation.
    fn create<T>(&mut self, place: &EntryAt, create: impl Fn() -> io::Result<T>) -> io::Result<T> {
        self.stats.entries += 1;
        match create() {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                self.remove(place)?;
                create()
            }
            outcome => outcome,
        }
    }

    fn remove(&mut self, place: &EntryAt) -> io::Result<()> {
        // The removed file may be the cached parent or a symlink in its path.
        self.cached_parent = None;
        self.stats.replaced = true;
        match self.options.overwrite {
            Overwrite::Anything => place.remove_all(),
            Overwrite::SameKind | Overwrite::NonDirectories => place.remove_file(),
        }
    }

    fn directory(&mut self, place: &EntryAt, path: PathBuf, metadata: Metadata) -> io::Result<()> {
        let existing = place.status()?;
        if existing.as_ref().map(gantry_sys::tree::file_type) != Some(SFlag::S_IFDIR) {
            match (existing, self.options.overwrite) {
                (None, _) => {}
                (Some(_), Overwrite::SameKind) => return Err(Errno::ENOTDIR.into()),
                (Some(_), Overwrite::NonDirectories | Overwrite::Anything) => self.remove(place)?,
            }
            place.create_directory()?;
            self.stats.entries += 1;
            if self.options.is_layer && existing.as_ref().is_some_and(whiteout::is_whiteout) {
                // The whiteout hid the directory of a lower layer, whose content must stay hidden.
                whiteout::set_opaque(place)?;
            }
        }
        // A default ACL is set last, so that the attributes of a file depend only on its own member.
        let (default_acl, xattrs): (Vec<_>, Vec<_>) = metadata
            .xattrs
            .iter()
            .cloned()
            .partition(|(name, _)| name == XATTR_DEFAULT_ACL);
        let last = Metadata {
            mode: metadata.mode,
            mtime: metadata.mtime,
            xattrs: default_acl,
            ..Metadata::default()
        };
        self.retain_directory(path, last);
        let mode = metadata.mode | OWNER_BITS;
        Metadata {
            mode,
            xattrs,
            ..metadata
        }
        .apply(place.open_directory()?)?;
        if self.options.is_layer && existing.is_some() {
            implied::mark_listed(place)?;
        }
        Ok(())
    }

    fn hard_link(&mut self, place: &EntryAt, target: &[u8]) -> Result<(), Failure> {
        let target = self.path_of(target)?.ok_or(Failure::Unsafe(PathError::LinkToRoot))?;
        let target = EntryAt::find(self.root, &target, self.options.resolve)?;
        match target.file_type()? {
            Some(SFlag::S_IFDIR) => Err(Failure::Unsafe(PathError::LinkToDirectory)),
            None => Err(Failure::Unsafe(PathError::LinkToMissingFile)),
            Some(_) if target.is_same_file(place)? => Ok(()),
            Some(_) => Ok(self.create(place, || place.create_hard_link(&target))?),
        }
    }

    /// Gives a file the attributes of its new hard link, as containerd does. Setting the owner clears the file's capabilities, unless
    /// the link repeats them.
    fn set_link_metadata(&mut self, link: &EntryAt, mut metadata: Metadata) -> io::Result<()> {
        let status = link.status()?.ok_or(Errno::ENOENT)?;
        if self.other_layers.is_linked(&status) {
            if shared::is_unchanged_by(&status, &metadata) {
                return Ok(());
            }
            self.stop_sharing()?;
        }
        let kind = gantry_sys::tree::file_type(&status);
        if kind != SFlag::S_IFREG {
            metadata
                .xattrs
                .retain(|(name, _)| !name.as_bytes().starts_with(b"user."));
        }
        let mode = Mode::from_bits_truncate(metadata.mode);
        link.apply_by_name(&metadata, (kind != SFlag::S_IFLNK).then_some(mode))
    }

    fn write_data<R: Read>(&mut self, member: &Member, file: &mut File, tar: &mut TarReader<R>) -> Result<(), Failure> {
        self.stats.bytes = self.stats.bytes.saturating_add(member.size);
        let Some(segments) = &member.sparse else {
            return self.copy(member.size, file, tar);
        };
        for Segment { offset, length } in segments {
            file.seek(SeekFrom::Start(*offset))?;
            self.copy(*length, file, tar)?;
        }
        Ok(file.set_len(member.size)?)
    }

    fn copy<R: Read>(&mut self, mut bytes: u64, file: &mut File, tar: &mut TarReader<R>) -> Result<(), Failure> {
        while bytes > 0 {
            let step = bytes.min(self.buffer.len() as u64) as usize;
            let count = tar.read_body(&mut self.buffer[..step]).map_err(Failure::Tar)?;
            if count == 0 {
                return Err(Failure::Tar(TarError::Truncated { bytes: tar.position() }));
            }
            file.write_all(&self.buffer[..count])?;
            bytes -= count as u64;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::MetadataExt;

    use tar::EntryType;

    use super::*;
    use crate::limits::Limits;

    /// Extracts members of the form (type, path, link target), all with mode 0555.
    fn extract(root: &Path, options: ExtractOptions, members: &[(EntryType, &str, &str)]) -> io::Result<ExtractStats> {
        let mut builder = tar::Builder::new(Vec::new());
        for (kind, path, link) in members {
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(*kind);
            header.set_mode(0o555);
            header.set_size(0);
            header.set_mtime(1000);
            header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
            header.set_link_name_literal(link)?;
            header.set_cksum();
            builder.append(&header, io::empty())?;
        }
        let bytes = builder.into_inner()?;
        let root = File::open(root)?;
        let mut tar = TarReader::new(bytes.as_slice(), Limits::UNLIMITED);
        let set_owners = false;
        let mut extractor = Extractor::new(&root, ExtractOptions { set_owners, ..options });
        while let Some(member) = tar.next_member().unwrap() {
            extractor.extract(&member, &mut tar)?;
        }
        Ok(extractor.finish()?)
    }

    #[test]
    fn paths_cannot_escape_the_root() {
        assert_eq!(clean(b"/a/./b//c/../d/"), Ok(vec![b"a".as_slice(), b"b", b"d"]));
        assert_eq!(clean(b"./"), Ok(vec![]));
        for path in [b"..".as_slice(), b"/..", b"a/../../b", b"../etc/passwd"] {
            assert!(clean(path).is_err(), "{path:?}");
        }
    }

    #[test]
    fn never_writes_through_a_symlink_that_escapes_the_root() {
        let outside = tempfile::tempdir().unwrap();
        let members = [
            (EntryType::Symlink, "link", outside.path().to_str().unwrap()),
            (EntryType::Regular, "link/marker", ""),
        ];
        for resolve in [Resolve::InRoot, Resolve::Beneath, Resolve::NoSymlinks] {
            let root = tempfile::tempdir().unwrap();
            let options = ExtractOptions {
                resolve,
                ..ExtractOptions::default()
            };
            assert_eq!(
                extract(root.path(), options, &members).is_ok(),
                resolve == Resolve::InRoot
            );
            assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 0, "{resolve:?}");
        }
    }

    #[test]
    fn a_refusal_ends_the_creation_of_missing_parents() {
        let mut writer = crate::TarWriter::new(Vec::new());
        writer
            .begin(&crate::Entry::plain(b"a/b/c/d", Kind::Fifo, 0o644))
            .unwrap();
        let bytes = writer.finish().unwrap();
        let mut tar = TarReader::new(bytes.as_slice(), Limits::UNLIMITED);
        let member = tar.next_member().unwrap().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let root = File::open(dir.path()).unwrap();
        let mut extractor = Extractor::new(&root, ExtractOptions::default());
        let refused = extractor.check_directories(&member, &mut |_| Err(io::Error::other("no room")));
        assert!(refused.unwrap_err().to_string().ends_with("no room"));
        assert!(!dir.path().join("a/b").exists());
    }

    #[test]
    fn overwrite_option_controls_conflicts() {
        let file = (EntryType::Regular, "a", "");
        let directory = (EntryType::Directory, "a", "");
        for (overwrite, expected) in [
            (Overwrite::SameKind, [true, false, false]),
            (Overwrite::NonDirectories, [true, true, false]),
            (Overwrite::Anything, [true, true, true]),
        ] {
            let outcomes = [[file, file], [file, directory], [directory, file]].map(|members| {
                let options = ExtractOptions {
                    overwrite,
                    ..ExtractOptions::default()
                };
                extract(tempfile::tempdir().unwrap().path(), options, &members).is_ok()
            });
            assert_eq!(outcomes, expected, "{overwrite:?}");
        }
    }

    #[test]
    fn directory_mode_and_mtime_are_applied_last() {
        let root = tempfile::tempdir().unwrap();
        let members = [(EntryType::Directory, "a", ""), (EntryType::Fifo, "a/implied/fifo", "")];
        assert_eq!(
            extract(root.path(), ExtractOptions::default(), &members)
                .unwrap()
                .entries,
            3
        );
        let status = |path: &str| fs::metadata(root.path().join(path)).unwrap();
        assert_eq!((status("a").mode() & 0o7777, status("a").mtime()), (0o555, 1000));
        assert_eq!(status("a/implied").mode() & 0o7777, 0o755);
        assert_eq!(status("a/implied/fifo").mode() & 0o7777, 0o555);
    }

    #[test]
    fn directories_that_are_finished_early_keep_their_times() {
        let paths = ["a/", "a/b/", "a/b/c/", "a/d/", "e/"];
        let mut writer = crate::TarWriter::new(Vec::new());
        for path in paths {
            let entry = crate::Entry::plain(path.as_bytes(), Kind::Directory, 0o755);
            writer.begin(&crate::Entry { mtime: 1000, ..entry }).unwrap();
        }
        let bytes = writer.finish().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let root = File::open(dir.path()).unwrap();
        let mut tar = TarReader::new(bytes.as_slice(), Limits::UNLIMITED);
        let options = ExtractOptions {
            set_owners: false,
            ..ExtractOptions::default()
        };
        let mut extractor = Extractor::new(&root, options);
        while let Some(member) = tar.next_member().unwrap() {
            extractor.retained_bytes += RETAINED_BYTES_MAX;
            extractor.extract(&member, &mut tar).unwrap();
        }
        assert_eq!(extractor.directories.len(), 1);
        extractor.finish().unwrap();
        for path in paths {
            assert_eq!(fs::metadata(dir.path().join(path)).unwrap().mtime(), 1000, "{path}");
        }
    }
}
