//! Reads the files of a layer directory as a container does: to compare them with a copy, and to restore them from one.
//!
//! The time follows the disk space of the layer, because neither holes nor further hard links are read.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::rc::Rc;

use gantry_archive::xattr::is_node_specific;
use gantry_archive::{EntryAt, Metadata, remove_inherited};
use gantry_image_spec::Hasher;
use gantry_model::Digest;
use gantry_sys::path::Resolve;
use gantry_sys::tree::{Entry, Visit, file_type, walk};
use nix::fcntl::OFlag;
use nix::sys::stat::{FileStat, SFlag, fstat};
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

/// Files are read in aligned blocks of this size. Changing it changes every [`tree_digest`].
const BLOCK_BYTES: u64 = 32 << 10;

/// Hashes the paths, types, content, hard links and metadata of a layer. Two directories that were unpacked from the same tar have the
/// same digest, so it omits the times of directories and whiteouts, and what directories inherit from lower layers.
pub(crate) fn tree_digest(directory: &Path) -> io::Result<Digest> {
    let root = File::open(directory)?;
    let mut tree = TreeHasher {
        hasher: Hasher::default(),
        linked: BTreeMap::new(),
        buffer: vec![0; BLOCK_BYTES as usize],
    };
    tree.add(&Entry {
        visit: Visit::Enter,
        parent: root.as_fd(),
        name: OsStr::new("."),
        path: Path::new(""),
        status: &fstat(&root)?,
    })?;
    walk(&root, |entry| match entry.visit {
        Visit::Enter | Visit::Leaf => tree.add(entry),
        Visit::Leave => Ok(()),
    })?;
    Ok(tree.hasher.digest())
}

struct TreeHasher {
    hasher: Hasher,
    /// For each inode with several links, the digest up to its first path. Links from other layers thus make no difference.
    linked: BTreeMap<u64, Digest>,
    buffer: Vec<u8>,
}

impl TreeHasher {
    fn add(&mut self, entry: &Entry<'_>) -> io::Result<()> {
        let status = entry.status;
        let kind = file_type(status);
        self.add_field(entry.path.as_os_str().as_bytes());
        if kind == SFlag::S_IFCHR && status.st_rdev == 0 {
            self.add_field(b"whiteout");
            return Ok(());
        }
        if kind != SFlag::S_IFDIR && status.st_nlink > 1 {
            if let Some(first) = self.linked.get(&status.st_ino).copied() {
                self.add_field(first.hex().as_bytes());
                return Ok(());
            }
            self.linked.insert(status.st_ino, self.hasher.digest());
        }
        let place = EntryAt::new(Rc::new(entry.parent.try_clone_to_owned()?), entry.name);
        let mut metadata = metadata_of(&place, status)?;
        if kind == SFlag::S_IFDIR {
            metadata.mtime = (0, 0);
            remove_inherited(&mut metadata, entry.path.as_os_str().is_empty());
        }
        self.add_metadata(status, &metadata);
        match kind {
            SFlag::S_IFLNK => self.add_field(place.read_link()?.as_os_str().as_bytes()),
            SFlag::S_IFREG => self.add_content(entry)?,
            _ => {}
        }
        Ok(())
    }

    fn add_metadata(&mut self, status: &FileStat, metadata: &Metadata) {
        let (uid, gid) = metadata.owner.unwrap_or_default();
        let mode = file_type(status).bits() | metadata.mode;
        let seconds = metadata.mtime.0;
        let count = metadata.xattrs.len();
        self.add_field(format!("{mode:o} {uid} {gid} {seconds} {} {count}", status.st_rdev).as_bytes());
        for (name, value) in &metadata.xattrs {
            self.add_field(name.as_bytes());
            self.add_field(value);
        }
    }

    /// Hashes the blocks of a file with their offsets, and its size. Blocks of zeros are left out, whether or not they are stored as holes.
    fn add_content(&mut self, entry: &Entry<'_>) -> io::Result<()> {
        let file = File::from(Resolve::NoSymlinks.open_regular(entry.parent, Path::new(entry.name))?);
        let size = entry.status.st_size.unsigned_abs();
        let mut content = Hasher::default();
        for_each_block(&file, size, |start, length| {
            let block = &mut self.buffer[..length];
            file.read_exact_at(block, start)?;
            if block.iter().any(|byte| *byte != 0) {
                content.update(&start.to_le_bytes());
                content.update(block);
            }
            Ok(())
        })?;
        self.add_field(format!("{size} {}", content.digest()).as_bytes());
        Ok(())
    }

    fn add_field(&mut self, bytes: &[u8]) {
        self.hasher.update(&(bytes.len() as u64).to_le_bytes());
        self.hasher.update(bytes);
    }
}

fn metadata_of(place: &EntryAt, status: &FileStat) -> io::Result<Metadata> {
    let mut xattrs = place.xattrs()?;
    xattrs.retain(|(name, _)| !is_node_specific(name.as_bytes()));
    Ok(Metadata {
        owner: Some((status.st_uid, status.st_gid)),
        mode: status.st_mode & 0o7777,
        mtime: (status.st_mtime, status.st_mtime_nsec),
        xattrs,
    })
}

/// Calls `visit` with the offset and length of each block in the first `size` bytes of a file that is not entirely a hole.
fn for_each_block(file: &File, size: u64, mut visit: impl FnMut(u64, usize) -> io::Result<()>) -> io::Result<()> {
    let mut end = 0;
    while end < size {
        let data = match seek(file, SeekFrom::Data(end)) {
            Err(Errno::NXIO) => break,
            result => result?.min(size),
        };
        let start = data - data % BLOCK_BYTES;
        end = size.min(start + BLOCK_BYTES);
        visit(start, (end - start) as usize)?;
    }
    Ok(())
}

/// Gives the regular files of `damaged`, which may be mounted, the content and time of those in `intact`. Overlayfs caches names, owners
/// and modes, so it would not show other changes. Another layer that has a link to a file has its damage too, and is restored with it.
pub(crate) fn restore_files(damaged: &Path, intact: &Path) -> io::Result<()> {
    let intact = File::open(intact)?;
    let root = File::open(damaged)?;
    let mut linked = BTreeSet::new();
    walk(&root, |entry| -> io::Result<()> {
        if file_type(entry.status) == SFlag::S_IFREG
            && (entry.status.st_nlink == 1 || linked.insert(entry.status.st_ino))
            && let Ok(source) = Resolve::NoSymlinks.open_regular(&intact, entry.path)
        {
            let source = File::from(source);
            let metadata = metadata_of(
                &EntryAt::find(&intact, entry.path, Resolve::NoSymlinks)?,
                &fstat(&source)?,
            )?;
            restore_file(entry, &source, &metadata)?;
        }
        Ok(())
    })?;
    // The new change time ends the node's report of this directory.
    root.set_permissions(root.metadata()?.permissions())
}

fn restore_file(entry: &Entry<'_>, source: &File, metadata: &Metadata) -> io::Result<()> {
    let status = entry.status;
    if metadata.owner != Some((status.st_uid, status.st_gid)) || metadata.mode != status.st_mode & 0o7777 {
        return Ok(());
    }
    let file = File::from(Resolve::NoSymlinks.open(entry.parent, Path::new(entry.name), OFlag::O_RDWR)?);
    let size = source.metadata()?.len();
    if size != status.st_size.unsigned_abs() {
        file.set_len(size)?;
    }
    // Either file can have data where the other has a hole.
    for with_data in [source, &file] {
        for_each_block(with_data, size, |start, length| {
            restore_block(&file, source, start, length)
        })?;
    }
    // Applying metadata clears the set-user-ID bit for a moment, so an intact file is spared.
    match fstat(&file)?.st_mtime == metadata.mtime.0 {
        true => Ok(()),
        false => metadata.apply(&file),
    }
}

fn restore_block(file: &File, source: &File, start: u64, length: usize) -> io::Result<()> {
    let mut wanted = vec![0; length];
    let mut found = vec![0; length];
    source.read_exact_at(&mut wanted, start)?;
    match file.read_exact_at(&mut found, start).is_ok() && found == wanted {
        true => Ok(()),
        false => file.write_all_at(&wanted, start),
    }
}

/// How a layer directory is stored.
pub(crate) struct DiskUse {
    pub(crate) allocated_bytes: u64,
    /// One of its regular files also belongs to another directory.
    pub(crate) shares_inodes: bool,
}

pub(crate) fn disk_use(directory: &Path) -> io::Result<DiskUse> {
    let mut allocated_bytes = 0;
    let mut unseen_links = BTreeMap::new();
    walk(File::open(directory)?, |entry| -> io::Result<()> {
        let status = entry.status;
        if entry.visit != Visit::Leave && !unseen_links.contains_key(&status.st_ino) {
            allocated_bytes += status.st_blocks.unsigned_abs() * 512;
        }
        if file_type(status) == SFlag::S_IFREG && status.st_nlink > 1 {
            let unseen = unseen_links.entry(status.st_ino).or_insert(status.st_nlink);
            *unseen = unseen.saturating_sub(1);
        }
        Ok(())
    })?;
    Ok(DiskUse {
        allocated_bytes,
        shares_inodes: unseen_links.values().any(|count| *count > 0),
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// Returns the bytes that this thread has read (`proc_pid_io(5)`).
    fn bytes_read() -> u64 {
        let counters = fs::read_to_string("/proc/thread-self/io").unwrap();
        counters.split_whitespace().nth(1).unwrap().parse().unwrap()
    }

    #[test]
    fn hashing_reads_neither_holes_nor_further_links() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let file = File::create(&path).unwrap();
        file.set_len(16 << 20).unwrap();
        for number in 0..8 {
            fs::hard_link(&path, dir.path().join(number.to_string())).unwrap();
        }
        let digest_after = |bytes: &[u8], offset| {
            file.write_all_at(bytes, offset).unwrap();
            file.set_modified(std::time::UNIX_EPOCH).unwrap();
            tree_digest(dir.path()).unwrap()
        };
        let before = bytes_read();
        let digest = digest_after(&vec![1; 1 << 20], 8 << 20);
        assert!(bytes_read() - before < 6 << 20);
        assert_eq!(digest_after(&[0], 100), digest);
        assert_ne!(digest_after(&[1], 100), digest);
    }
}
